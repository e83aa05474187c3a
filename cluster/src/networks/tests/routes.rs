//! Tests how the nodes' routes affect subnets.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::*;
use crate::objects::{HostRoute, HostRoutes, NodeObservation, ObserveNodes};

fn table(routes: &str) -> HostRoutes {
    let nets = routes
        .split_whitespace()
        .map(|it| it.parse::<Ipv4Net>().unwrap());
    HostRoutes::from_tables(nets.map(|net| (net.addr(), net.prefix_len())))
}

fn observe(state: &mut State, node_id: &str, routes: HostRoutes) {
    let nodes = vec![NodeObservation {
        node_id: node_id.into(),
        routes: Some(routes),
        ..NodeObservation::default()
    }];
    run(state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
}

/// Returns each overlap as the network, the node, the route, and whether it's deliberate.
fn overlaps(state: &State) -> Vec<String> {
    let found = state.overlaps(state.networks().map(|it| &**it)).into_iter();
    found
        .map(|it| {
            format!(
                "{} {} {} {}",
                it.network.id, it.node.id, it.route, it.is_deliberate
            )
        })
        .collect()
}

#[test]
fn routes_have_no_effect_below_level_19() {
    let mut state = started();
    set_level(&mut state, crate::RELEASE_0_5_LEVEL);
    observe(&mut state, "w1", table("10.0.1.0/24"));
    assert!(state.node("w1").unwrap().routes.is_empty());
    create(&mut state, network("a", "")).unwrap();
    assert_eq!(subnet_of(&state, "a"), "10.0.1.0/24");
}

#[test]
fn a_report_is_limited_and_validated() {
    let route = |prefix_length| HostRoute {
        address: 0x0a00_0000,
        prefix_length,
        is_summary: false,
    };
    let mut routes = vec![route(0), route(33), route(256 + 24), route(u32::MAX)];
    routes.resize(10_000, route(24));
    assert_eq!(HostRoutes { routes }.sanitized().routes, [route(24); 252]);
    let ignored = table("0.0.0.0/0 0.0.0.0/1 128.0.0.0/1 8.0.0.0/6 127.0.0.0/8 239.0.0.0/8");
    assert!(ignored.routes.is_empty());
}

#[test]
fn a_subnet_avoids_the_routes_of_all_nodes() {
    let mut state = started();
    let version = version_of(state.node("w1").unwrap().meta.as_ref());
    observe(&mut state, "w1", table("10.0.1.0/24 10.0.2.9/32"));
    observe(&mut state, "w2", table("10.0.3.0/24 10.0.4.0/22"));
    assert_eq!(version_of(state.node("w1").unwrap().meta.as_ref()), version);
    let mut state = restored(&state);
    create(&mut state, network("a", "")).unwrap();
    assert_eq!(subnet_of(&state, "a"), "10.0.8.0/24");
    assert!(overlaps(&state).is_empty());
    // A VPN comes up later, and goes down again.
    observe(&mut state, "w2", table("10.0.8.128/25"));
    assert_eq!(overlaps(&state), ["id-a w2 10.0.8.128/25 false"]);
    observe(&mut state, "w2", table(""));
    assert!(overlaps(&state).is_empty());
}

#[test]
fn a_route_to_the_whole_pool_is_reported_and_does_not_expose_other_routes() {
    let mut state = started();
    observe(&mut state, "w1", table("10.0.2.0/24"));
    observe(&mut state, "w2", table("10.0.0.0/8"));
    for (name, subnet) in [
        ("a", ""),
        ("b", ""),
        ("c", "10.9.0.0/24"),
        ("d", "10.0.2.0/24"),
    ] {
        create(&mut state, network(name, subnet)).unwrap();
    }
    assert_eq!(subnet_of(&state, "a"), "10.0.1.0/24");
    assert_eq!(subnet_of(&state, "b"), "10.0.3.0/24");
    let expected = [
        "id-a w2 10.0.0.0/8 false",
        "id-b w2 10.0.0.0/8 false",
        "id-c w2 10.0.0.0/8 true",
        "id-d w1 10.0.2.0/24 false",
        "id-ingress w2 10.0.0.0/8 false",
    ];
    assert_eq!(overlaps(&state), expected);
}

fn route(addresses: std::ops::Range<u32>) -> impl Strategy<Value = Ipv4Net> {
    (addresses, 8..=32u8)
        .prop_map(|(address, length)| Ipv4Net::new_assert(address.into(), length).trunc())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_summary_is_small_and_covers_every_route(
        near in vec(route(0x0a00_0000..0x0a10_0000), 0..600),
        far in vec(route(0x0b00_0000..0x7f00_0000), 0..600),
    ) {
        let all = [near, far].concat();
        let summary = HostRoutes::from_tables(all.iter().map(|net| (net.addr(), net.prefix_len())));
        prop_assert_eq!(&summary.sanitized(), &summary);
        let nets: Vec<_> = summary.routes.iter().map(|it| it.net().unwrap()).collect();
        prop_assert!(all.iter().all(|route| nets.iter().any(|net| net.contains(route))));
        for (net, route) in nets.iter().zip(&summary.routes) {
            prop_assert_eq!(route.is_summary, !all.contains(net));
        }
    }

    #[test]
    fn a_subnet_overlaps_a_route_only_if_every_free_subnet_does(
        routes in vec((0..4096u32, 20..=26u8), 0..8),
    ) {
        let pool: Ipv4Net = "10.0.0.0/20".parse().unwrap();
        let mut state = started();
        let mut cluster = crate::objects::Cluster::clone(state.cluster().unwrap());
        cluster.default_addr_pool = vec![pool.to_string()];
        state.set_cluster(cluster);
        let routes = routes.into_iter().map(|(at, length)| (Ipv4Addr::from(0x0a00_0000 + at), length));
        let routes = HostRoutes::from_tables(routes);
        observe(&mut state, "w1", routes.clone());
        let is_clear = |subnet: &Ipv4Net| {
            let mut nets = routes.routes.iter().map(|it| it.net().unwrap());
            !nets.any(|net| net.contains(subnet) || subnet.contains(&net))
        };
        // The ingress network has the first of the 16 subnets.
        let clear = pool.subnets(24).unwrap().skip(1).filter(is_clear).count();
        for index in 0..15 {
            let name = format!("n{index}");
            create(&mut state, network(&name, "")).unwrap();
            prop_assert_eq!(is_clear(&subnet_of(&state, &name).parse().unwrap()), index < clear);
            let is_reported = overlaps(&state).iter().any(|it| it.starts_with(&format!("id-{name} ")));
            prop_assert_eq!(is_reported, index >= clear);
        }
    }
}
