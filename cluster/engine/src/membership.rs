//! Makes the engine join the gate, and leave it when the node leaves the cluster.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::sleep;
use waxseal_cluster::{
    plan::{PLUGIN_ISOLATED, PLUGIN_NO_OVERLAY},
    problem::{Cause, EngineFailure, Problem},
};

use crate::{
    addresses::EngineAddresses,
    context::{ClusterUpdates, GateContext, Membership, OpenJoin, Wanted},
    docker::{DockerSocket, Join, SwarmInfo},
};

/// Interval between checks while the engine is in the desired state.
const INTERVAL: Duration = Duration::from_secs(30);
/// Interval between attempts to reach the desired state.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Time for an engine to update the state that it reports after it has connected.
const SETTLE_DELAY: Duration = Duration::from_millis(500);
/// The first major engine version that is known to support overlay networks between IPv6 addresses.
const OVERLAY_OVER_IPV6: u32 = 26;

#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The engine is in the desired state.
    Stay,
    /// The engine is transitioning to the desired state.
    Wait,
    Join(Membership),
    Leave,
    /// The engine has joined, but its addresses have changed since then.
    Moved {
        to: EngineAddresses,
    },
    /// The engine belongs to a swarm that the gate must not make it leave.
    Foreign {
        is_manager: bool,
    },
}

enum StepOutcome {
    /// The engine is in the desired state. `limit` describes anything that doesn't work.
    Reached {
        limit: Option<Problem>,
    },
    OnItsWay,
    /// While `live-restore` is on, the engine refuses to join, or to start if it has already
    /// joined.
    BlockedByLiveRestore,
}

/// Keeps the engine in the desired state. Never returns.
pub(crate) async fn keep(context: Arc<GateContext>, docker: DockerSocket) {
    let mut wanted = context.wanted.subscribe();
    loop {
        wanted.mark_unchanged();
        let outcome = step(&context, &docker).await;

        let pause = match outcome {
            Ok(StepOutcome::Reached { limit }) => {
                context.set_problem(limit);
                INTERVAL
            }
            Ok(StepOutcome::OnItsWay) => RETRY_INTERVAL,
            Ok(StepOutcome::BlockedByLiveRestore) => {
                context.set_problem(Some(live_restore_problem()));
                RETRY_INTERVAL
            }
            Err(problem) => {
                context.set_problem(Some(problem));
                RETRY_INTERVAL
            }
        };
        tokio::select! {
            () = sleep(pause) => {}
            // A restarted engine may have different settings.
            () = context.described.notified(), if pause == INTERVAL => sleep(SETTLE_DELAY).await,
            changed = wanted.changed() => if changed.is_err() { return },
        }
    }
}

async fn step(context: &GateContext, docker: &DockerSocket) -> Result<StepOutcome, Problem> {
    let wanted = context.wanted.borrow().clone();
    if wanted == Wanted::Unknown {
        return Ok(StepOutcome::Reached { limit: None });
    }
    let info = match docker.info().await {
        Ok(info) => info,
        // The engine may not be up yet because it starts after the gate.
        Err(_) if context.is_starting() => return Ok(StepOutcome::OnItsWay),
        Err(error) => return Err(unavailable(error.to_string())),
    };
    context.set_authorization_plugins(info.plugins.authorization.clone().unwrap_or_default());
    context.set_root_user(info.root_user());
    context.set_uses_selinux(info.uses_selinux());
    context.set_data_root(&info.docker_root_dir);
    let known_id = context.node_id();
    let next = if *context.wanted.borrow() != wanted {
        // The engine's state may predate the change, such as its release to a stock swarm.
        Step::Wait
    } else if context.former_roots().is_empty() {
        let next = next_step(&info.swarm, &wanted, &context.manager_address(), &known_id);
        let advertised = info.swarm.node_addr.parse().ok();
        context.set_advertised(advertised.filter(|_| next == Step::Stay && !known_id.is_empty()));
        match wanted.addresses() {
            Some(to) if next == Step::Stay && context.has_moved(&to) => Step::Moved { to },
            _ => next,
        }
    } else {
        // During a takeover, the managers redirect the engine to this gate.
        Step::Wait
    };
    // A manager that is locked or can't start looks like an engine that has lost the gate, but
    // leaving would erase its swarm's state.
    let log = Path::new(&info.docker_root_dir).join("swarm/raft/wal-v3-encrypted");
    let next = match next {
        Step::Leave | Step::Moved { .. } if log.exists() && wanted == Wanted::Nothing => Step::Stay,
        Step::Leave | Step::Moved { .. } if log.exists() => Step::Foreign { is_manager: true },
        next => next,
    };
    let is_in_swarm = !["inactive", ""].contains(&info.swarm.local_node_state.as_str());
    context.set_is_in_docker_swarm(is_in_swarm && wanted == Wanted::Nothing && next == Step::Stay);
    let addresses = wanted.addresses();
    let overlay = addresses.map(|it| it.data_path.unwrap_or(it.advertise));
    let limitation = overlay.and_then(|ip| version_limitation(&info.server_version, ip));
    let has_moved = matches!(next, Step::Moved { .. });
    context.set_limitation(PLUGIN_ISOLATED, has_moved || limitation.is_some());
    // An engine creates overlay networks only in the `active` state.
    let has_failed = info.swarm.is_degraded || info.swarm.local_node_state == "error";
    context.set_limitation(PLUGIN_NO_OVERLAY, has_failed);
    let data_root = Path::new(&info.docker_root_dir);
    let was_taken_over = context.read_record(|record| record.engine_address.is_empty());
    match next {
        Step::Stay => {
            let Some(addresses) = addresses else {
                return Ok(StepOutcome::Reached { limit: None });
            };
            // An engine that was taken over reports its previous ID until it restarts. A stock
            // manager keeps its ID, but the gate doesn't know its address yet.
            if info.swarm.node_id != known_id || was_taken_over {
                context.prepare_restart(data_root, &addresses);
            } else {
                context.change_record(|record| record.set_addresses(&addresses));
            }
            context.forced_move.lock().take();
            let degraded = |text| Cause::Engine(EngineFailure::Degraded).problem(text);
            let limit = info.swarm.degradation().map(degraded).or(limitation);
            return Ok(match limit {
                None if info.live_restore_enabled => StepOutcome::BlockedByLiveRestore,
                limit => StepOutcome::Reached { limit },
            });
        }
        Step::Wait => {}
        // The engine has no tasks to lose, or the operator has agreed to lose them.
        Step::Moved { to }
            if context.must_join_again()
                || context.has_no_tasks()
                || *context.forced_move.lock() == Some(to) =>
        {
            leave(context, docker).await?;
        }
        Step::Moved { to } => {
            if was_taken_over {
                context.prepare_restart(data_root, &to);
            }
            let socket = docker.path().display().to_string();
            let cause = Cause::Engine(EngineFailure::PreviousAddress { socket });
            return Err(cause.problem(format!(
                "this host's Docker Engine will use the previous address {} for overlay networks \
                 until it restarts",
                context.previous_address(&to),
            )));
        }
        Step::Join(_) if info.live_restore_enabled => return Ok(StepOutcome::BlockedByLiveRestore),
        Step::Join(membership) => join(context, docker, membership).await?,
        Step::Leave => leave(context, docker).await?,
        Step::Foreign { is_manager } => {
            let text = if is_manager {
                "this host's Docker Engine is a manager of another swarm"
            } else {
                "this host's Docker Engine is already a swarm worker, separately from this node"
            };
            let failure = EngineFailure::OtherSwarm {
                socket: docker.path().display().to_string(),
                worker_id: (!is_manager).then_some(info.swarm.node_id),
            };
            return Err(Cause::Engine(failure).problem(text));
        }
    }
    Ok(StepOutcome::OnItsWay)
}

/// Chooses the next step from the engine's state. `gate` is the address that an engine behind the
/// gate has joined, and `known_id` is the node ID in the certificate that the gate issued to it.
fn next_step(swarm: &SwarmInfo, wanted: &Wanted, gate: &str, known_id: &str) -> Step {
    let managers = swarm.remote_managers.as_deref().unwrap_or_default();
    let lists_gate = managers.iter().any(|manager| manager.addr == gate)
        // An engine that is in an error state or timed out while leaving lists no managers.
        || (managers.is_empty() && !known_id.is_empty());
    // An engine that has just been promoted may still list the gate.
    let is_behind = lists_gate && !swarm.control_available;
    match (swarm.local_node_state.as_str(), wanted) {
        ("inactive" | "", Wanted::Member(membership)) => Step::Join(membership.clone()),
        ("inactive" | "", _) | (_, Wanted::Unknown) => Step::Stay,
        (_, Wanted::Member(_)) if !is_behind => Step::Foreign {
            is_manager: swarm.control_available,
        },
        (_, Wanted::Nothing) if !is_behind => Step::Stay,
        (_, Wanted::Nothing) | ("error", _) => Step::Leave,
        // The leave timed out while containers were still stopping, so it must be requested again.
        ("active", _) if swarm.node_id.is_empty() => Step::Leave,
        // The host's node ID has changed, or the gate has lost its record.
        (_, Wanted::Member(membership)) if known_id != membership.node_id => Step::Leave,
        ("active", _) => Step::Stay,
        _ => Step::Wait,
    }
}

/// Returns a problem if this engine version can't run overlay networks at this address.
fn version_limitation(version: &str, address: IpAddr) -> Option<Problem> {
    let major: u32 = version.split('.').next()?.parse().ok()?;
    let is_old = address.is_ipv6() && major < OVERLAY_OVER_IPV6;
    is_old.then(|| {
        Cause::Engine(EngineFailure::NoIpv6 {
            needed: OVERLAY_OVER_IPV6,
        })
        .problem(format!(
            "overlay networks cannot reach other hosts because Docker Engine {version} connects \
             hosts only over IPv4"
        ))
    })
}

async fn leave(context: &GateContext, docker: &DockerSocket) -> Result<(), Problem> {
    tracing::info!("this host's Docker Engine is leaving the swarm, which stops its service tasks");
    let left = docker.leave().await;
    left.map_err(|error| {
        unavailable(format!(
            "this host's Docker Engine failed to leave the swarm: {error}"
        ))
    })?;
    context.forget_engine();
    Ok(())
}

async fn join(
    context: &GateContext,
    docker: &DockerSocket,
    membership: Membership,
) -> Result<(), Problem> {
    let Some(addresses) = membership.addresses else {
        let text = "this host's Docker Engine can't join until this node has an address for it";
        return Err(Cause::Engine(EngineFailure::NoAddress).problem(text));
    };
    let token = context.certificates.new_token();
    let token = token.map_err(|_| unavailable("the system's random number generator failed"))?;
    let text = zeroize::Zeroizing::new(token.expose_text().to_owned());
    // The engine opens its session before the join call returns.
    context.change_record(|record| {
        record.node_id.clone_from(&membership.node_id);
        record.set_addresses(&addresses);
    });
    *context.joining.lock() = Some(OpenJoin {
        token: Some(token),
        node_id: membership.node_id,
        issued: None,
    });
    let join = Join {
        // Without these, the engine would listen on every address, including the gate's, and
        // advertise the loopback interface, which breaks overlay networks.
        listen_addr: SocketAddr::new(addresses.listen, 2377).to_string(),
        advertise_addr: addresses.advertise.to_string(),
        data_path_addr: &context.read_record(|record| record.data_path.clone()),
        remote_addrs: [context.manager_address()],
        join_token: &text,
        availability: "active",
    };
    context.awaits_new_member.store(true, Ordering::Relaxed);
    let joined = docker.join(&join).await;
    context.awaits_new_member.store(false, Ordering::Relaxed);
    if joined.is_ok() {
        context.joining.lock().take();
        tracing::info!("this host's Docker Engine is now running this node's containers");
    }
    joined
        .map_err(|error| unavailable(format!("this host's Docker Engine failed to join: {error}")))
}

fn unavailable(text: impl Into<String>) -> Problem {
    Cause::Engine(EngineFailure::Unavailable).problem(text)
}

/// Returns the problem to report when an engine has `live-restore` turned on.
pub fn live_restore_problem() -> Problem {
    Cause::Engine(EngineFailure::LiveRestore).problem(
        "this host's Docker Engine can't join a cluster, or restart as a member, while \
         live-restore is on",
    )
}

impl GateContext {
    pub(crate) fn forget_engine(&self) {
        // Do this first, or a caller that waits for the engine to rejoin would think that it has.
        self.set_advertised(None);
        self.change_record(|record| {
            record.node_id.clear();
            record.engine_address.clear();
            record.public_address.clear();
        });
        self.status.send_modify(|status| status.other_source = None);
        *self.keys_given.lock() = None;
        self.statuses.clear();
        self.cluster.send_replace(ClusterUpdates::default());
        // Do this last because it wakes anyone who is waiting for the engine to leave.
        self.disconnect();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
    };
    use waxseal_cluster::objects::NodeDescription;

    use super::*;
    use crate::{docker::RemoteManager, testing};

    const GATE: &str = "127.0.0.2:237";

    fn swarm(state: &str, manager: &str) -> SwarmInfo {
        let managers = [manager].into_iter().filter(|addr| !addr.is_empty());
        let node_id = managers.clone().map(|_| "n").collect();
        let managers = managers.map(|addr| RemoteManager {
            addr: addr.to_owned(),
            ..RemoteManager::default()
        });
        SwarmInfo {
            node_id,
            local_node_state: state.to_owned(),
            remote_managers: Some(managers.collect()),
            ..SwarmInfo::default()
        }
    }

    fn member(node_id: &str) -> Membership {
        Membership {
            node_id: node_id.to_owned(),
            addresses: Some(EngineAddresses {
                listen: IpAddr::from([192, 0, 2, 1]),
                advertise: IpAddr::from([192, 0, 2, 1]),
                data_path: None,
            }),
        }
    }

    #[test]
    fn an_engine_of_another_swarm_is_left_alone() {
        let other = swarm("active", "10.0.0.1:2377");
        let foreign = Step::Foreign { is_manager: false };
        let wanted = Wanted::Member(member("n"));
        assert_eq!(next_step(&other, &wanted, GATE, "n"), foreign);
        assert_eq!(next_step(&other, &Wanted::Nothing, GATE, ""), Step::Stay);
    }

    #[test]
    fn a_node_that_starts_or_is_locked_does_not_move_its_engine() {
        for state in ["inactive", "pending", "active", "error"] {
            let engine = swarm(state, GATE);
            assert_eq!(next_step(&engine, &Wanted::Unknown, GATE, "n"), Step::Stay);
        }
    }

    #[test]
    fn the_engine_follows_its_node() {
        let wanted = Wanted::Member(member("n"));
        let step = |engine: &SwarmInfo, id: &str| next_step(engine, &wanted, GATE, id);
        assert_eq!(step(&swarm("inactive", ""), ""), Step::Join(member("n")));
        assert_eq!(step(&swarm("pending", GATE), "n"), Step::Wait);
        assert_eq!(step(&swarm("active", GATE), "n"), Step::Stay);
        assert_eq!(step(&swarm("active", GATE), "former"), Step::Leave);
        assert_eq!(step(&swarm("error", GATE), "n"), Step::Leave);
        assert_eq!(step(&swarm("error", ""), "n"), Step::Leave);
        for manager in [GATE, ""] {
            let engine = swarm("active", manager);
            let left = next_step(&engine, &Wanted::Nothing, GATE, "n");
            assert_eq!(left, Step::Leave);
        }
    }

    #[test]
    fn old_engines_connect_hosts_over_ipv4_only() {
        let (old, new) = (IpAddr::from([192, 0, 2, 1]), "2001:db8::1".parse().unwrap());
        let limit = version_limitation("20.10.24+dfsg1", new).unwrap();
        assert_eq!(
            limit.cause,
            Cause::Engine(EngineFailure::NoIpv6 { needed: 26 })
        );
        for (version, address) in [("20.10.24", old), ("26.1.5", new), ("dev", new)] {
            assert_eq!(
                version_limitation(version, address),
                None,
                "{version} {address}"
            );
        }
    }

    #[tokio::test]
    async fn the_description_shows_whether_overlay_networks_work() {
        let dir = tempfile::tempdir().unwrap();
        let context = testing::context(dir.path());
        let docker = context.docker.clone();
        let listener = UnixListener::bind(docker.path()).unwrap();
        context.wanted.send_replace(Wanted::Member(member("n")));
        context.set_description(NodeDescription::default());
        for (state, address, expected) in [
            ("error", "192.0.2.1", &[PLUGIN_NO_OVERLAY][..]),
            ("active", "192.0.2.9", &[PLUGIN_ISOLATED]),
            ("active", "192.0.2.1", &[]),
        ] {
            let respond = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert_ne!(stream.read(&mut [0; 4096]).await.unwrap(), 0);
                let swarm = json!({"NodeID": "n", "LocalNodeState": state, "NodeAddr": address});
                let response = format!("HTTP/1.1 200 OK\r\n\r\n{}", json!({"Swarm": swarm}));
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            let _ = tokio::join!(step(&context, &docker), respond);
            // A limitation outlasts the engine's session.
            context.set_description(NodeDescription::default());
            let description = context.status.borrow().description.clone().unwrap();
            let plugins = &description.engine.as_ref().unwrap().plugins;
            let names: Vec<&str> = plugins.iter().map(|plugin| &*plugin.name).collect();
            assert_eq!(names, expected, "{state} at {address}");
        }
    }

    #[test]
    fn an_engine_that_was_too_slow_to_leave_is_asked_again() {
        let wanted = Wanted::Member(member("n"));
        let engine = swarm("active", "");
        assert_eq!(next_step(&engine, &wanted, GATE, "n"), Step::Leave);
    }
}
