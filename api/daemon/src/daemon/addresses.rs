//! Shows and changes this node's addresses: `waxseal node address` and `--force-new-cluster`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use waxseal_api::{ClusterError, InitRequest};
use waxseal_api_types::addresses::{AddressChange, AddressRequest, AddressState, NodeAddresses};
use waxseal_cluster::{State, chain_text, objects::Takeover};
use waxseal_manager::Leader;

use crate::{
    address::{Addresses, Host, Purpose, host_of},
    daemon::{Control, Daemon, status::view::View},
    error::internal,
    member::{Member, node_runtime::NodeRuntime},
};

/// The listen address that the Docker CLI sends if the operator doesn't specify one.
const DEFAULT_LISTEN: &str = "0.0.0.0:2377";
/// How long the leader gets to record a manager's new address, which may include an election.
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the engine gets to stop its containers and join again.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(55);
/// How long the other nodes get to reconnect to the only manager and learn its new address.
const ANNOUNCE_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const NO_LEADER: &str = "there is no leader to record the new address yet; if the other managers \
    don't find this one, run `waxseal manager peer HOST:PORT` on them";
const ONLY_MANAGER: &str = "this is the only manager, so a node that isn't connected to it during \
    the change may not find it again; on such a node, run `waxseal manager peer HOST:PORT`. A stock \
    Docker Engine that can't reach the new address has to leave and join again";
const LOCKED: &str = "this manager uses the new addresses once you unlock it; if its Docker Engine \
    has tasks, run this command again afterward to move the engine too";
const RESTARTING: &str = "the containers are replaced in the background; check them with `docker \
    node ps` on a manager before you change another node";
const ENGINE_OFFLINE: &str = "this host's Docker Engine uses the new addresses once it connects";

impl Daemon {
    /// Returns this node's addresses, whether or not the node is running.
    pub(crate) fn addresses(&self) -> Result<NodeAddresses, ClusterError> {
        let (addresses, _) = self.current_addresses()?;
        Ok(addresses.describe(self.context.gate.is_some()))
    }

    /// Changes this node's addresses, and waits until its manager and engine use them.
    pub(crate) async fn change_addresses(
        self: &Arc<Daemon>,
        request: AddressRequest,
    ) -> Result<NodeAddresses, ClusterError> {
        // 1. Check everything that can be checked without changing anything.
        let mut control = self.control.lock().await;
        let gate = self.context.gate.as_deref();
        let is_frozen = (self.view().manager())
            .is_some_and(|it| it.read(|state| state.takeover().is_some_and(Takeover::is_frozen)));
        let is_moving = is_frozen || gate.is_some_and(|gate| gate.is_engine_moving());
        if is_moving || matches!(*control, Control::Joining { .. }) {
            let text = "this node can't change its addresses during a join or a takeover";
            return Err(ClusterError::Unavailable(text.to_owned()));
        }
        let local = self.view().node_runtime.clone();
        let _changing = match &local {
            Some(local) => Some(local.addresses.changing.lock().await),
            None => None,
        };
        let (old, host) = self.current_addresses()?;
        let new = self.plan_addresses(&old, &request.change, &host)?;
        let mut shown = new.describe(gate.is_some());
        let moved_engine = gate.zip(new.engine()).filter(|(gate, addresses)| {
            gate.status().borrow().connected && gate.uses_other_addresses(addresses)
        });
        shown.restarts_containers =
            local.is_some() && moved_engine.is_some_and(|(gate, _)| gate.may_have_tasks());
        let given = [
            (&request.change.advertise_addr, Some(&shown.advertise)),
            (&request.change.data_path_addr, shown.data_path.as_ref()),
        ];
        let given = given
            .into_iter()
            .filter_map(|(flag, it)| flag.as_ref().and(it));
        let external = given
            .filter(|it| it.state == AddressState::External)
            .map(|it| {
                let address = host_of(&it.address);
                format!("this host doesn't have {address}, so your network must forward it here")
            });
        shown.notes = external.collect();
        let source = host.toward_managers().filter(|_| gate.is_some());
        let problem = source.and_then(|source| new.source_problem(source, &host));
        shown
            .notes
            .extend(problem.as_ref().map(waxseal_api::health::with_fix));
        let has_moved = (new.listen(), new.advertise()) != (old.listen(), old.advertise());
        if has_moved && local.as_ref().is_some_and(|local| is_only_way_in(local)) {
            shown.notes.push(ONLY_MANAGER.to_owned());
        }
        if request.dry_run {
            return Ok(shown);
        }
        if shown.restarts_containers && !request.restart_containers {
            let text = "this change would restart the node's service containers";
            return Err(ClusterError::InvalidArgument(text.to_owned())
                .hint("nothing was changed; run the command again to confirm"));
        }
        // 2. A node that isn't running reads its addresses when it starts.
        let Some(local) = &local else {
            let storage = &self.context.storage;
            (storage.change_node_file(|file| new.store(file))).map_err(internal)?;
            if matches!(*control, Control::Locked { .. }) {
                let node_addr = new.advertise().map(|it| it.ip().to_string());
                self.set_view(View {
                    node_addr: node_addr.unwrap_or_default(),
                    ..self.view().as_ref().clone()
                });
                shown.notes.push(LOCKED.to_owned());
                return Ok(shown);
            }
            self.restart_from_files(&mut control).await;
            let failure = matches!(*control, Control::Error).then(|| self.view().error.clone());
            let failure = failure.map(|it| format!("this node still fails to start: {it}"));
            shown.notes.extend(failure);
            return Ok(shown);
        };
        // 3. Move the manager first, because that can fail and be undone.
        let note = move_manager(local, old, new, &host, self.view().has_session()).await?;
        shown.notes.extend(note.map(str::to_owned));
        local.move_engine(moved_engine.is_some());
        if let Some((gate, addresses)) = moved_engine {
            let has_joined = || {
                !gate.uses_other_addresses(&addresses)
                    && gate.status().borrow().advertised.is_some()
            };
            if !wait_until(ENGINE_TIMEOUT, has_joined).await {
                let text = "the addresses have changed, but this host's Docker Engine hasn't \
                            joined again yet";
                return Err(ClusterError::Unavailable(text.to_owned())
                    .hint("the daemon keeps trying; run `waxseal status` to check"));
            }
            shown
                .notes
                .extend(shown.restarts_containers.then(|| RESTARTING.to_owned()));
        } else if gate.is_some_and(|gate| !gate.status().borrow().connected) {
            shown.notes.push(ENGINE_OFFLINE.to_owned());
        }
        Ok(shown)
    }

    /// Makes this the only manager, and changes its addresses.
    pub(super) async fn force_new_cluster(
        &self,
        member: &mut Member,
        change: &AddressChange,
    ) -> Result<String, ClusterError> {
        let local = Arc::clone(&member.node_runtime);
        let _changing = local.addresses.changing.lock().await;
        let (old, host) = self.current_addresses()?;
        let new = self.plan_addresses(&old, change, &host)?;
        let node_id = member.force_new_cluster(new, &host).await?;
        // The client prints a join command with the recorded address.
        wait_until(RECORD_TIMEOUT, || is_recorded(&local)).await;
        Ok(node_id)
    }

    pub(super) fn current_addresses(&self) -> Result<(Addresses, Host), ClusterError> {
        if let Some(local) = &self.view().node_runtime {
            return Ok((local.addresses.get(), local.host()?));
        }
        let file = self.member_file()?.filter(|file| !file.is_lost());
        let file = file.ok_or(ClusterError::NotInSwarm)?;
        let host = self.context.host(&file.other_managers())?;
        Ok((self.context.addresses(&file, &host), host))
    }

    /// Returns the addresses after `change`, or an error if this node couldn't use them.
    pub(super) fn plan_addresses(
        &self,
        old: &Addresses,
        change: &AddressChange,
        host: &Host,
    ) -> Result<Addresses, ClusterError> {
        let new = old.change(change, host)?;
        let is_manager = self.context.storage.node_file().map_err(internal)?.manager;
        new.check(Purpose::Change {
            old,
            change,
            is_manager,
        })?;
        if is_manager || change.listen_addr.is_some() {
            // A worker doesn't open the port, and a running manager may have it already.
            let held = self.view().manager().and_then(|manager| manager.address());
            let address = new.listen().ok_or_else(|| {
                ClusterError::InvalidArgument("the listen interface has no address".to_owned())
                    .hint("choose another address with --listen-addr")
            })?;
            let is_held = held.is_some_and(|held| held.port() == address.port());
            let port = if is_manager && !is_held {
                address.port()
            } else {
                0
            };
            let listening = waxseal_wire::listen(SocketAddr::new(address.ip(), port));
            listening.map_err(|error| {
                ClusterError::InvalidArgument(format!(
                    "cannot listen on {address}: {error}; nothing was changed, so choose another \
                     address with --listen-addr"
                ))
            })?;
        }
        Ok(new)
    }
}

/// Returns the addresses that a request for a forced cluster changes.
pub(super) fn forced_change(request: &InitRequest) -> AddressChange {
    let given = |text: &String, default| Some(text.clone()).filter(|text| text != default);
    AddressChange {
        listen_addr: given(&request.listen_addr, DEFAULT_LISTEN),
        advertise_addr: given(&request.advertise_addr, ""),
        data_path_addr: given(&request.data_path_addr, ""),
    }
}

/// Saves the new addresses, and restarts this node's manager if it has one. If the cluster had a
/// leader but doesn't record the new address, the old addresses are restored, so that a mistake
/// doesn't cost the quorum. Returns any advice for the operator.
async fn move_manager(
    local: &NodeRuntime,
    old: Addresses,
    new: Addresses,
    host: &Host,
    has_session: bool,
) -> Result<Option<&'static str>, ClusterError> {
    let has_leader =
        || (local.manager()).is_some_and(|it| *it.raft.leader().borrow() != Leader::None);
    let (had_leader, was_running) = (has_leader() || has_session, local.manager().is_some());
    local.save_addresses(new.clone(), host).map_err(internal)?;
    if !local.is_manager() || new.manager() == old.manager() {
        return Ok(None);
    }
    let advertise = new.advertise().map(|it| it.to_string()).unwrap_or_default();
    let moving = async {
        if new.listen() != old.listen()
            && new.advertise() != old.advertise()
            && is_only_way_in(local)
        {
            // Keep listening on the old address for now, because the other nodes must connect to
            // it to learn the new address.
            local.addresses.set(new.listening_like(&old), host);
            if local.move_manager().await.is_ok() {
                sleep(ANNOUNCE_TIME).await;
            }
            local.addresses.set(new.clone(), host);
        }
        // If the manager isn't running, the supervisor starts it.
        local.move_manager().await
    };
    let timeout = if had_leader {
        RECORD_TIMEOUT
    } else {
        RECORD_TIMEOUT / 4
    };
    let failure = match moving.await {
        Err(error) => chain_text(&error),
        Ok(()) if wait_until(timeout, || has_leader() && is_recorded(local)).await => {
            return Ok(None);
        }
        Ok(()) => match local.start_error() {
            Some(error) => format!("this manager can't start: {error}"),
            None if had_leader => {
                format!("the other managers haven't reached this manager at {advertise}")
            }
            None => return Ok(Some(NO_LEADER)),
        },
    };
    let outcome = if was_running && old.missing(true, false).is_none() {
        local.save_addresses(old, host).map_err(internal)?;
        local.move_manager().await?;
        local.start_manager().await?;
        // Otherwise, an immediate second attempt would find no leader, and skip the check.
        wait_until(RECORD_TIMEOUT, || !had_leader || has_leader()).await;
        "it went back to its previous addresses"
    } else {
        "it keeps trying with the new addresses"
    };
    Err(
        ClusterError::InvalidArgument(format!("{failure}; {outcome}"))
            .hint("check the addresses and the firewall, and try again"),
    )
}

/// Returns true if the cluster's state has this manager's advertised address.
fn is_recorded(local: &NodeRuntime) -> bool {
    local.manager().is_some_and(|manager| {
        let recorded = |state: &State| {
            let status = state.node(manager.node_id())?.manager_status.as_ref()?;
            Some(status.addr == manager.advertise_addr())
        };
        manager.read(recorded) == Some(true)
    })
}

/// Returns true if this node runs the only manager, and the cluster has other nodes.
fn is_only_way_in(local: &NodeRuntime) -> bool {
    local.manager().is_some_and(|manager| {
        manager.raft.members().len() == 1 && manager.read(|state| state.nodes().count() > 1)
    })
}

/// Returns false if `is_done` isn't true within `timeout`.
async fn wait_until(timeout: Duration, is_done: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !is_done() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
