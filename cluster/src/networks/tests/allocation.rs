//! Compares the index of subnets and VXLAN IDs with a linear search of all networks.

use ipnet::Ipv4Net;

use super::*;
use crate::objects::{Cluster, Node, networks::VXLAN_IDS};

/// Sixteen subnets, so that allocation wraps around and runs out.
const POOL: &str = "10.0.0.0/20";
const NODE: &str = "10.0.5.9/32";

fn allocated(network: &Network) -> (Ipv4Net, u32) {
    let subnet = &network.ipam.as_ref().unwrap().configs[0].subnet;
    let id = &network.driver_state.as_ref().unwrap().options[VXLAN_IDS];
    (
        subnet.parse::<Ipv4Net>().unwrap().trunc(),
        id.parse().unwrap(),
    )
}

/// Returns the subnet and VXLAN ID that a new network should get, or `None` if it is rejected.
fn model(state: &State, subnet: Option<Ipv4Net>, id: Option<u32>) -> Option<(Ipv4Net, u32)> {
    let overlap = |one: &Ipv4Net, other: &Ipv4Net| one.contains(other) || other.contains(one);
    let live: Vec<_> = state.networks().map(|of| allocated(of)).collect();
    let all: Vec<_> = state.networks.values().map(|of| allocated(of)).collect();
    let cursors = state.address_book.cursors;
    let subnet = match subnet {
        Some(net) if !net.addr().is_unspecified() => {
            (!live.iter().any(|(other, _)| overlap(&net, other))).then_some(net)
        }
        _ => {
            let size = subnet.map_or(24, |net| net.prefix_len());
            let pool: Ipv4Net = POOL.parse().unwrap();
            let mut nets: Vec<_> = pool.subnets(size).ok()?.collect();
            nets.sort_by_key(|net| net.network().to_bits() <= cursors.subnet);
            nets.retain(|net| !overlap(net, &NODE.parse().unwrap()));
            nets.into_iter()
                .find(|net| !all.iter().any(|(other, _)| overlap(net, other)))
        }
    };
    let id = match id {
        Some(id) => live.iter().all(|(_, other)| *other != id).then_some(id),
        None => (cursors.vxlan_id + 1..5000).find(|id| all.iter().all(|(_, other)| other != id)),
    };
    subnet.zip(id)
}

#[derive(Clone, Debug)]
enum Step {
    Create(Option<Ipv4Net>, Option<u32>),
    /// Removes a network, which lingers if it still has a task.
    Remove(usize, bool),
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    let subnet = (0..4096u32, 22..27u8)
        .prop_map(|(offset, length)| Ipv4Net::new((0x0a00_0000 + offset).into(), length).unwrap());
    let size = (19..28u8).prop_map(|length| Ipv4Net::new(0.into(), length).unwrap());
    let subnet = proptest::option::weighted(0.6, prop_oneof![2 => subnet, 1 => size]);
    let id = proptest::option::weighted(0.3, 4096..4130u32);
    prop_oneof![
        6 => (subnet, id).prop_map(|(subnet, id)| Step::Create(subnet, id)),
        3 => (0..16usize, any::<bool>()).prop_map(|(at, lingers)| Step::Remove(at, lingers)),
        1 => Just(Step::Restore),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn allocation_matches_a_search_through_all_networks(steps in vec(step(), 1..80)) {
        let mut state = started();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.default_addr_pool = vec![POOL.into()];
        state.set_cluster(cluster);
        let mut node = Node::clone(state.node("w1").unwrap());
        node.status.get_or_insert_default().addr = NODE.trim_end_matches("/32").into();
        state.set_node("w1", Some(node));
        for (index, step) in steps.into_iter().enumerate() {
            match step {
                Step::Create(subnet, id) => {
                    let text = subnet.map_or_else(String::new, |net| net.to_string());
                    let mut new = network(&format!("n{index}"), &text);
                    let driver = new.spec.as_mut().unwrap().driver_config.get_or_insert_default();
                    driver.options.extend(id.map(|id| (VXLAN_IDS.to_owned(), id.to_string())));
                    let expected = model(&state, subnet.map(|net| net.trunc()), id);
                    let _ = create(&mut state, new);
                    let created = state.network(&format!("id-n{index}")).map(|of| allocated(of));
                    prop_assert_eq!(created, expected);
                }
                Step::Remove(at, lingers) => {
                    let Some(network_id) = state.networks().nth(at).map(|of| of.id.clone()) else {
                        continue;
                    };
                    if lingers {
                        state.address_book.add_task("w1", [network_id.as_str()].into_iter());
                    }
                    run(&mut state, Op::RemoveNetwork(RemoveNetwork { network_id })).unwrap();
                }
                Step::Restore => state = restored(&state),
            }
        }
    }
}

/// Reading every network would make creating many of them, and replaying that log, quadratic.
#[test]
fn allocation_reads_no_other_network() {
    let mut state = started();
    create(&mut state, network("a", "10.0.1.0/24")).unwrap();
    state.networks.clear();
    state.outgoing_networks.clear();
    state.address_book.cursors = crate::objects::NetworkCursors::default();
    let refusal = create(&mut state, network("b", "10.0.1.0/25")).unwrap_err();
    assert!(refusal.to_string().ends_with("network a"), "{refusal}");
    create(&mut state, network("b", "")).unwrap();
    assert_eq!(subnet_of(&state, "b"), "10.0.2.0/24");
    assert_eq!(vxlan_of(&state, "b"), "4098");
}
