//! A cluster member, which consists of the node's agent and, on a manager node, its manager.

mod addresses;
mod certificate_store;
mod file_keeper;
pub(crate) mod node_runtime;
mod raft_join;
mod role;
mod supervisor;
mod unlock_key;
pub(crate) mod unlock_upkeep;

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
        file_keeper::keep_files, node_runtime::NodeRuntime, supervisor::Supervisor,
        unlock_key::UnlockKeyFollower,
    },
};

pub(crate) struct Member {
    pub(crate) node_file: NodeFile,
    pub(crate) agent: Agent,
    pub(crate) node_runtime: Arc<NodeRuntime>,
    tasks: TaskTracker,
}

impl Member {
    /// Starts the agent. On a manager node, also starts the manager unless it is already running.
    pub(crate) async fn start(node_runtime: Arc<NodeRuntime>) -> Result<Member, MemberError> {
        let context = &node_runtime.context;
        if !node_runtime.is_manager() {
            node_runtime.clear_former_log().await?;
        } else if context.storage.node_file()?.phase() != Phase::JoiningRaft {
            // While the node is joining, the supervisor starts the manager in the background.
            match node_runtime.start_manager().await {
                // The supervisor also starts the manager once its interface is up.
                Err(error) if error.awaits_address() => {}
                started => started?,
            }
        }
        // Starting the manager may have changed `node.pb`.
        let node_file = context.storage.remember_node_file()?;
        let agent = start_agent(&node_file, &node_runtime)?;
        let tasks = TaskTracker::new();
        let follower = UnlockKeyFollower {
            node_runtime: Arc::clone(&node_runtime),
            renewals: agent.renewals(),
        };
        tasks.spawn(follower.run(context.changes.subscribe()));
        let supervisor = Supervisor {
            node_runtime: Arc::clone(&node_runtime),
            renewed: agent.renewed(),
        };
        tasks.spawn(supervisor.run());
        tasks.spawn(Arc::clone(&node_runtime).follow_addresses());
        tasks.spawn(Arc::clone(&node_runtime).keep_saved_keys());
        tasks.spawn(Arc::clone(&node_runtime).run_enrollment());
        tasks.spawn(keep_files(Arc::clone(&node_runtime)));
        Ok(Member {
            node_file,
            agent,
            node_runtime,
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
        let context = &self.node_runtime.context;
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
            self.node_runtime.addresses.set(addresses, host);
            self.node_runtime.move_engine(false);
            Ok(())
        };
        if let Err(error) = self.node_runtime.restart_manager(prepare).await {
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
        self.node_runtime.stopped.cancel();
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
        self.node_runtime.stop_manager().await;
    }
}

fn start_agent(
    node_file: &NodeFile,
    node_runtime: &Arc<NodeRuntime>,
) -> Result<Agent, MemberError> {
    let mut managers: Vec<ManagerAddress> = node_file.managers.iter().map(Into::into).collect();
    if managers.is_empty() && node_runtime.is_manager() {
        let own = node_runtime.addresses.get().advertise();
        managers.extend(own.map(|own| ManagerAddress::new(&node_file.node_id, &own.to_string())));
    }
    let context = &node_runtime.context;
    let config = AgentConfig {
        clock: Arc::clone(&context.clock),
        tls: Arc::clone(&node_runtime.tls),
        managers,
        store: Arc::clone(node_runtime) as Arc<dyn IdentityStore>,
        local_ca: Some(Arc::clone(node_runtime) as Arc<dyn LocalCa>),
        executor: Arc::clone(&context.executor),
        gate: context.gate.clone(),
        identities: Arc::clone(&context.identities),
        facts: context.facts.clone(),
    };
    Agent::start(config).map_err(MemberError::Agent)
}
