//! Has the engine join the gate, and leave it with the node.

use std::{net::IpAddr, path::Path, sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{
    adopt::correct_addresses,
    context::{FromCluster, GateContext, Membership, OpenJoin, Wanted},
    docker::{DockerError, DockerSocket, Info, Join, SwarmInfo},
};

/// Interval between checks while the engine is where it should be.
const INTERVAL: Duration = Duration::from_secs(30);
/// Interval between attempts to bring it there.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The first major version of engines whose overlay networks work between IPv6 addresses.
const OVERLAY_OVER_IPV6: u32 = 29;

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// The engine is where it should be.
    Stay,
    /// It is on its way.
    Wait,
    Join(Membership),
    Leave,
    /// It is where it should be, but the host has another address since it joined.
    Moved {
        to: IpAddr,
    },
    /// It belongs to a swarm that is not ours to leave.
    Foreign {
        is_manager: bool,
    },
}

/// Where a step has left the engine.
enum Place {
    /// Where it should be, and what does not work there.
    Reached {
        limit: Option<String>,
    },
    OnItsWay,
}

/// Keeps the engine where it should be. Never returns.
pub(crate) async fn keep(context: Arc<GateContext>, docker: DockerSocket) {
    let mut wanted = context.wanted.subscribe();
    loop {
        wanted.mark_unchanged();
        let pause = match step(&context, &docker).await {
            Ok(Place::Reached { limit }) => {
                context.set_problem(limit);
                INTERVAL
            }
            Ok(Place::OnItsWay) => RETRY_INTERVAL,
            Err(problem) => {
                context.set_problem(Some(problem));
                RETRY_INTERVAL
            }
        };
        tokio::select! {
            () = sleep(pause) => {}
            // A restarted engine may have other settings.
            () = reconnected(&context), if pause == INTERVAL => {}
            changed = wanted.changed() => if changed.is_err() { return },
        }
    }
}

/// Completes when the engine has disconnected and then connected again.
async fn reconnected(context: &GateContext) {
    let mut status = context.status.subscribe();
    for connected in [false, true] {
        // The gate keeps the sender.
        let _ = status
            .wait_for(|status| status.connected == connected)
            .await;
    }
}

/// Takes one step.
async fn step(context: &GateContext, docker: &DockerSocket) -> Result<Place, String> {
    let wanted = context.wanted.borrow().clone();
    if wanted == Wanted::Unknown {
        return Ok(Place::Reached { limit: None });
    }
    let info = match docker.info().await {
        Ok(info) => info,
        // Engines start after their gate.
        Err(_) if context.is_starting() => return Ok(Place::OnItsWay),
        Err(error) => return Err(unreachable(&error)),
    };
    context.set_authorization_plugins(info.plugins.authorization.clone().unwrap_or_default());
    let known_id = context.node_id();
    let next = match context.former_roots().is_empty() {
        true => next_step(&info.swarm, &wanted, &context.manager_address(), &known_id),
        // The managers send it here.
        false => Step::Wait,
    };
    match next {
        Step::Stay => {
            let Some(address) = wanted.address() else {
                return Ok(Place::Reached { limit: None });
            };
            // An engine that was taken over shows its former id until it starts again.
            if info.swarm.node_id != known_id {
                correct(context, &info, address);
            }
            return Ok(Place::Reached {
                limit: limit_of(&info.server_version, address),
            });
        }
        Step::Wait => {}
        // Nothing ends by that.
        Step::Moved { .. } if context.must_join_again() || context.has_no_tasks() => {
            leave(context, docker).await?;
        }
        Step::Moved { to } => {
            correct(context, &info, to);
            return Err(format!(
                "the Docker Engine of this host uses the former address {} for overlay networks until it \
                 starts again. Have it join again at once with `docker -H unix://{} swarm leave --force`, \
                 which ends its service tasks",
                info.swarm.node_addr,
                docker.path().display()
            ));
        }
        Step::Join(membership) => join(context, docker, membership).await?,
        Step::Leave => leave(context, docker).await?,
        Step::Foreign { is_manager } => {
            let what = match is_manager {
                true => "manages a swarm of its own".to_owned(),
                false => format!(
                    "is a worker by itself. If that is in this cluster, `waxseal engine adopt {}` on a \
                     manager moves it to this node with its containers",
                    info.swarm.node_id
                ),
            };
            return Err(format!(
                "the Docker Engine of this host {what}. Take it out of its swarm with `docker -H \
                 unix://{} swarm leave --force`, which ends its service tasks",
                docker.path().display()
            ));
        }
    }
    Ok(Place::OnItsWay)
}

/// Decides by the engine's state. `gate` is the address that it joined if it is behind the gate, and
/// `known_id` the node id that the gate has certified it for.
fn next_step(swarm: &SwarmInfo, wanted: &Wanted, gate: &str, known_id: &str) -> Step {
    let managers = swarm.remote_managers.as_deref().unwrap_or_default();
    let is_behind = managers.iter().any(|manager| manager.addr == gate)
        // An engine in error, or one that was too slow to leave, names no managers.
        || (managers.is_empty() && !known_id.is_empty());
    match (swarm.local_node_state.as_str(), wanted) {
        ("inactive" | "", Wanted::Member(membership)) => Step::Join(membership.clone()),
        ("inactive" | "", _) | (_, Wanted::Unknown) => Step::Stay,
        (_, Wanted::Member(_)) if !is_behind => Step::Foreign {
            is_manager: swarm.control_available,
        },
        (_, Wanted::Nothing) if !is_behind => Step::Stay,
        (_, Wanted::Nothing) | ("error", _) => Step::Leave,
        // It gave up to leave while its containers still ended, and has to be asked again.
        ("active", _) if swarm.node_id.is_empty() => Step::Leave,
        // The host's node is another one by now, or the gate has lost its record.
        (_, Wanted::Member(membership)) if known_id != membership.node_id => Step::Leave,
        ("active", Wanted::Member(membership)) if has_moved(swarm, membership) => Step::Moved {
            to: membership.address,
        },
        ("active", _) => Step::Stay,
        _ => Step::Wait,
    }
}

/// What an engine of this version cannot do at this address.
fn limit_of(version: &str, address: IpAddr) -> Option<String> {
    let major: u32 = version.split('.').next()?.parse().ok()?;
    let is_old = address.is_ipv6() && major < OVERLAY_OVER_IPV6;
    is_old.then(|| {
        format!(
            "overlay networks end at this host, as Docker Engine {version} connects hosts over IPv4 only. \
             Use Docker Engine {OVERLAY_OVER_IPV6} or newer, or let this host join with an IPv4 address"
        )
    })
}

/// Has an engine that was taken over, or whose host has moved, use this address from its next start on.
fn correct(context: &GateContext, info: &Info, address: IpAddr) {
    let (root, address) = (Path::new(&info.docker_root_dir), address.to_string());
    match correct_addresses(root, &address, &context.manager_address()) {
        Ok(()) => context.change_record(|record| record.engine_address = address),
        Err(error) => {
            tracing::warn!(%error, "the addresses of the Docker Engine cannot be corrected; overlay networks may \
                                    fail after its next start");
        }
    }
}

/// Returns true if the engine has joined with another address than the host's present one.
fn has_moved(swarm: &SwarmInfo, membership: &Membership) -> bool {
    let joined = swarm.node_addr.parse::<IpAddr>();
    joined.is_ok_and(|joined| joined != membership.address)
}

async fn leave(context: &GateContext, docker: &DockerSocket) -> Result<(), String> {
    tracing::info!("the Docker Engine of this host leaves; its service tasks end");
    let left = docker.leave().await;
    left.map_err(|error| format!("the Docker Engine of this host does not leave: {error}"))?;
    context.forget_engine();
    Ok(())
}

async fn join(
    context: &GateContext,
    docker: &DockerSocket,
    membership: Membership,
) -> Result<(), String> {
    let token = context.certificates.new_token();
    let token = token.map_err(|_| "the system gave no random bytes".to_owned())?;
    let text = zeroize::Zeroizing::new(token.expose_text().to_owned());
    // The engine opens its session before the join is answered.
    context.change_record(|record| {
        record.node_id.clone_from(&membership.node_id);
        record.engine_address = membership.address.to_string();
    });
    *context.joining.lock() = Some(OpenJoin {
        token: Some(token),
        node_id: membership.node_id,
        issued: None,
    });
    let join = Join {
        // Without them it would listen on every address, also on that of the gate, and advertise the
        // loopback interface: no overlay network would work.
        listen_addr: std::net::SocketAddr::new(membership.address, 2377).to_string(),
        advertise_addr: membership.address.to_string(),
        data_path_addr: &context.data_path(),
        remote_addrs: [context.manager_address()],
        join_token: &text,
        availability: "active",
    };
    let joined = docker.join(&join).await;
    if joined.is_ok() {
        context.joining.lock().take();
        tracing::info!("the Docker Engine of this host runs the containers of this node");
    }
    joined.map_err(|error| {
        let cure = match error.to_string() {
            text if text.contains("live-restore") => {
                ": set \"live-restore\" to false in its daemon.json and reload it with `systemctl \
                 reload docker`"
            }
            _ => "",
        };
        format!("the Docker Engine of this host does not join: {error}{cure}")
    })
}

fn unreachable(error: &DockerError) -> String {
    format!("{error}; start it, or see `journalctl -u docker`")
}

impl GateContext {
    /// Forgets an engine that has left.
    fn forget_engine(&self) {
        self.change_record(|record| {
            record.node_id.clear();
            record.engine_address.clear();
        });
        *self.keys_given.lock() = None;
        self.statuses.clear();
        self.cluster.send_replace(FromCluster::default());
        // Last, as who waits until it has left looks then.
        self.disconnect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::RemoteManager;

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
            address: IpAddr::from([192, 0, 2, 1]),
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
        let mut moved = swarm("active", GATE);
        moved.node_addr = "192.0.2.1".to_owned();
        assert_eq!(step(&moved, "n"), Step::Stay);
        moved.node_addr = "192.0.2.9".to_owned();
        let to = IpAddr::from([192, 0, 2, 1]);
        assert_eq!(step(&moved, "n"), Step::Moved { to });
        for manager in [GATE, ""] {
            let engine = swarm("active", manager);
            let left = next_step(&engine, &Wanted::Nothing, GATE, "n");
            assert_eq!(left, Step::Leave);
        }
    }

    #[test]
    fn old_engines_connect_hosts_over_ipv4_only() {
        let (old, new) = (IpAddr::from([192, 0, 2, 1]), "2001:db8::1".parse().unwrap());
        let limit = limit_of("20.10.24+dfsg1", new).unwrap();
        assert!(limit.contains("Docker Engine 29 or newer"), "{limit}");
        for (version, address) in [("20.10.24", old), ("29.0.0", new), ("dev", new)] {
            assert_eq!(limit_of(version, address), None, "{version} {address}");
        }
    }

    #[test]
    fn an_engine_that_was_too_slow_to_leave_is_asked_again() {
        let wanted = Wanted::Member(member("n"));
        let engine = swarm("active", "");
        assert_eq!(next_step(&engine, &wanted, GATE, "n"), Step::Leave);
    }
}
