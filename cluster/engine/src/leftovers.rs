//! Removes the overlay interfaces that the engine leaves behind.
//!
//! The engine creates a `vx-` interface on the host and immediately moves it into the network's
//! namespace. To delete it, the engine first moves it back. If the engine exits between two of
//! these steps, the interface stays on the host, and no container can join a network with that
//! VXLAN ID again, even in another swarm.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    task::spawn_blocking,
    time::{Instant, interval},
};
use waxseal_cluster::networks::network_vxlan_ids;
use waxseal_net::links::{self, InterfaceInfo};

use crate::context::{ClusterUpdates, GateContext};

const INTERVAL: Duration = Duration::from_secs(3);
/// An interface is a leftover if the engine sends a heartbeat at least this long after the
/// interface was first seen. An engine that is frozen in the middle of a step doesn't send
/// heartbeats.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long to remember a network that this node no longer uses. A leftover interface from that
/// network would block the next network that gets the same VXLAN ID.
const MEMORY: Duration = Duration::from_hours(1);

/// Removes leftovers as they appear. Never returns.
pub(crate) async fn remove(context: Arc<GateContext>) {
    let (mut updates, mut checks) = (context.cluster.subscribe(), interval(INTERVAL));
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut interfaces = Interfaces::default();
    loop {
        // A task that fails because of a leftover may be assigned only briefly, so read every
        // update.
        let is_due = tokio::select! {
            _ = checks.tick() => true,
            _ = updates.changed() => false,
        };
        let cluster = updates.borrow_and_update().clone();
        interfaces.remember(vxlan_ids(&cluster), Instant::now());
        if !is_due || interfaces.ours.is_empty() {
            continue;
        }
        let heard = Some(*context.heard.lock()).filter(|at| *at <= Instant::now());
        let Ok(Ok(all)) = spawn_blocking(links::list).await else {
            continue;
        };
        for InterfaceInfo { name, index, .. } in interfaces.leftovers(all, heard, Instant::now()) {
            match spawn_blocking(move || links::delete(index)).await {
                Ok(Ok(())) => {
                    tracing::info!(
                        interface = name,
                        "removed an overlay interface that the Docker Engine left behind"
                    );
                    context.restart_due.notify_one();
                    context.leftover_removed.notify_one();
                }
                Ok(Err(error)) => {
                    tracing::warn!(
                        %error,
                        "can't remove a leftover overlay interface; run `ip link delete {name}`"
                    );
                    interfaces.idle.insert(index, Instant::now() + MEMORY);
                }
                Err(_) => {}
            }
        }
    }
}

/// Returns the VXLAN IDs of this node's networks.
fn vxlan_ids(cluster: &ClusterUpdates) -> Vec<u32> {
    let tasks = cluster.assigned.iter().flat_map(|set| set.tasks.values());
    let of_node = cluster.node.iter().flat_map(|node| &node.attachments);
    let networks: BTreeMap<_, _> = (tasks.flat_map(|task| &task.networks).chain(of_node))
        .filter_map(|attachment| attachment.network.as_ref())
        .map(|network| (&network.id, network))
        .collect();
    let ids = networks
        .into_values()
        .flat_map(|network| network_vxlan_ids(network));
    ids.collect()
}

/// Returns the VXLAN ID in the name of an engine's interface, `vx-ID-NETWORK`.
fn vxlan_id_in(name: &str) -> Option<u32> {
    let (id, _network) = name.strip_prefix("vx-")?.split_once('-')?;
    u32::from_str_radix(id, 16).ok().filter(|_| id.len() == 6)
}

#[derive(Default)]
struct Interfaces {
    /// The VXLAN IDs of this node's networks, and when it last used each ID.
    ours: BTreeMap<u32, Instant>,
    /// When each unused VXLAN interface was first seen on the host, by index.
    idle: BTreeMap<u32, Instant>,
}

impl Interfaces {
    fn remember(&mut self, ids: Vec<u32>, now: Instant) {
        self.ours.retain(|_, used| now - *used < MEMORY);
        self.ours.extend(ids.into_iter().map(|id| (id, now)));
    }

    /// Returns the leftovers among the host's interfaces. `heard` is the time of the engine's last
    /// heartbeat before they were listed.
    fn leftovers(
        &mut self,
        mut all: Vec<InterfaceInfo>,
        heard: Option<Instant>,
        now: Instant,
    ) -> Vec<InterfaceInfo> {
        // In host mode, Engine 20.10 keeps working interfaces on the host. Those are attached to a
        // bridge.
        all.retain(|it| it.kind.as_deref() == Some("vxlan") && !it.is_up && it.master.is_none());
        let since = |it: &InterfaceInfo| (it.index, *self.idle.get(&it.index).unwrap_or(&now));
        self.idle = all.iter().map(since).collect();
        all.retain(|it| {
            vxlan_id_in(&it.name).is_some_and(|id| self.ours.contains_key(&id))
                && heard >= Some(self.idle[&it.index] + SETTLE_TIME)
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str = "vx-001001-abcde";

    /// Returns the time, in seconds, of the first check that finds a leftover. `on_host` modifies
    /// the host's only interface before each check. The engine's heartbeats stop after
    /// `last_heartbeat`.
    fn found_at(last_heartbeat: u64, on_host: impl Fn(u64, &mut InterfaceInfo)) -> Option<u64> {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut interfaces = Interfaces::default();
        interfaces.remember(vec![0x1001], start);
        (0..60).find(|second| {
            let mut link = InterfaceInfo {
                name: OURS.to_owned(),
                index: 9,
                master: None,
                kind: Some("vxlan".to_owned()),
                is_up: false,
            };
            on_host(*second, &mut link);
            interfaces.remember(Vec::new(), at(*second));
            let heard = Some(at(last_heartbeat.min(*second)));
            !interfaces
                .leftovers(vec![link], heard, at(*second))
                .is_empty()
        })
    }

    #[test]
    fn other_interfaces_and_those_in_use_are_kept() {
        for name in [
            "vx-001002-abcde",
            "vx-1001-lan",
            "vx-001001",
            "flannel.4097",
        ] {
            assert_eq!(found_at(60, |_, it| it.name = name.into()), None, "{name}");
        }
        assert_eq!(found_at(60, |_, it| it.kind = Some("dummy".into())), None);
        assert_eq!(found_at(60, |_, it| it.is_up = true), None);
        assert_eq!(found_at(60, |_, it| it.master = Some(2)), None);
    }

    #[test]
    fn an_interface_that_is_being_set_up_is_kept() {
        // Every check sees a different interface.
        assert_eq!(found_at(60, |second, it| it.index = second as u32), None);
        // The engine is frozen.
        assert_eq!(found_at(2, |_, _| {}), None);
    }

    #[test]
    fn an_earlier_swarms_leftover_is_found_by_its_vxlan_id() {
        let rename = |_, it: &mut InterfaceInfo| it.name = "vx-001001-other".into();
        assert_eq!(found_at(60, rename), Some(3));
    }

    #[test]
    fn a_leftover_is_found_once_the_engine_has_moved_on() {
        assert_eq!(found_at(60, |_, _| {}), Some(3));
        assert_eq!(found_at(60, |second, it| it.is_up = second == 2), Some(6));
    }
}
