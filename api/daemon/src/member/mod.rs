//! A cluster member, which consists of the node's agent and, on a manager node, its manager.

mod addresses;
mod certificate_store;
mod file_keeper;
pub(crate) mod local_manager;
mod raft_join;
mod role;
mod supervisor;
pub(crate) mod unlock;
mod unlock_key;

use std::sync::Arc;

use tokio_util::task::TaskTracker;
use waxseal_agent::{Agent, AgentConfig, IdentityStore, LocalCa, ManagerAddress};
use waxseal_api::ClusterError;
use waxseal_cluster::chain_text;
use waxseal_manager::StartError;

use crate::{
    address::{Addresses, Host},
    error::MemberError,
    files::node_file::{NodeFile, Phase},
    member::{
        file_keeper::keep_files, local_manager::LocalManager, supervisor::Supervisor,
        unlock_key::UnlockKeyFollower,
    },
};

pub(crate) struct Member {
    pub(crate) node_file: NodeFile,
    pub(crate) agent: Agent,
    pub(crate) local_manager: Arc<LocalManager>,
    tasks: TaskTracker,
}

impl Member {
    /// Starts the agent. On a manager node, also starts the manager unless it is already running.
    pub(crate) async fn start(local_manager: Arc<LocalManager>) -> Result<Member, MemberError> {
        let context = &local_manager.context;
        if !local_manager.is_manager() {
            local_manager.clear_former_log().await?;
        } else if context.storage.node_file()?.phase() != Phase::JoiningRaft {
            // While the node is joining, the supervisor starts the manager in the background.
            match local_manager.start().await {
                // The supervisor also starts the manager once its interface is up.
                Err(error) if error.awaits_address() => {}
                started => started?,
            }
        }
        // Starting the manager may have changed `node.pb`.
        let node_file = context.storage.remember_node_file()?;
        let agent = start_agent(&node_file, &local_manager)?;
        let tasks = TaskTracker::new();
        let follower = UnlockKeyFollower {
            local_manager: Arc::clone(&local_manager),
            renewals: agent.renewals(),
        };
        tasks.spawn(follower.run(context.changes.subscribe()));
        let supervisor = Supervisor {
            local_manager: Arc::clone(&local_manager),
            renewed: agent.renewed(),
        };
        tasks.spawn(supervisor.run());
        tasks.spawn(Arc::clone(&local_manager).follow_addresses());
        tasks.spawn(Arc::clone(&local_manager).keep_saved_keys());
        tasks.spawn(Arc::clone(&local_manager).run_enrollment());
        tasks.spawn(keep_files(Arc::clone(&local_manager)));
        Ok(Member {
            node_file,
            agent,
            local_manager,
            tasks,
        })
    }

    /// Makes this the only manager, keeping all data in its log. The agent and tasks keep running.
    ///
    /// If this is interrupted, the log stays complete and lists either the old members or only this
    /// one. The next start resumes from there. The caller holds the lock for changing addresses.
    pub(crate) async fn force_new_cluster(
        &mut self,
        addresses: Addresses,
        host: &Host,
    ) -> Result<String, ClusterError> {
        let context = &self.local_manager.context;
        let internal = |error: &(dyn std::error::Error + 'static)| {
            ClusterError::Internal(format!(
                "swarm component could not be started: {}",
                chain_text(error)
            ))
        };
        let storage = &context.storage;
        let former = storage.node_file().map_err(|error| internal(&error))?;
        let mut file = former.clone();
        addresses.store(&mut file);
        file.phase = Phase::ForcingNewCluster.into();
        // This log now defines the cluster, even if it was about to be discarded for a new join.
        file.log_void = false;
        let prepare = || {
            storage.write_node_file(&file)?;
            self.local_manager.addresses.set(addresses, host);
            self.local_manager.move_engine(false);
            Ok(())
        };
        if let Err(error) = self.local_manager.restart(prepare).await {
            if matches!(error, MemberError::Manager(StartError::NothingToForce)) {
                // Go back to trying to join the Raft group.
                let restored = context.storage.change_node_file(|file| {
                    (file.phase, file.log_void) = (former.phase, former.log_void);
                });
                restored.map_err(|error| internal(&error))?;
            }
            return Err(internal(&error));
        }
        self.node_file = storage.node_file().map_err(|error| internal(&error))?;
        Ok(self.node_file.node_id.clone())
    }

    /// Stops the background work.
    pub(crate) async fn stop_background_work(&self) {
        self.local_manager.stopped.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Stops the member. Its tasks keep running under their shims unless `leave` is set.
    pub(crate) async fn stop(self, leave: bool) {
        self.stop_background_work().await;
        if leave {
            // Each task stops within its own grace period.
            for left in self.agent.leave().await {
                tracing::warn!("{left}");
            }
        } else {
            self.agent.shutdown().await;
        }
        // The manager stops even if API requests still have a reference to it.
        self.local_manager.stop().await;
    }
}

fn start_agent(
    node_file: &NodeFile,
    local_manager: &Arc<LocalManager>,
) -> Result<Agent, MemberError> {
    let mut managers: Vec<ManagerAddress> = node_file.managers.iter().map(Into::into).collect();
    if managers.is_empty() && local_manager.is_manager() {
        let own = local_manager.addresses.get().advertise();
        managers.extend(own.map(|own| ManagerAddress::new(&node_file.node_id, &own.to_string())));
    }
    let context = &local_manager.context;
    let config = AgentConfig {
        clock: Arc::clone(&context.clock),
        tls: Arc::clone(&local_manager.tls),
        managers,
        store: Arc::clone(local_manager) as Arc<dyn IdentityStore>,
        local_ca: Some(Arc::clone(local_manager) as Arc<dyn LocalCa>),
        executor: Arc::clone(&context.executor),
        gate: context.gate.clone(),
        identities: Arc::clone(&context.identities),
        facts: context.facts.clone(),
    };
    Agent::start(config).map_err(MemberError::Agent)
}
