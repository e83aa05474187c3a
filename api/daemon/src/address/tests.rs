use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use proptest::prelude::*;
use waxseal_api::health::{fix, with_fix};
use waxseal_api_types::addresses::AddressChange;
use waxseal_engine::EngineAddresses;
use waxseal_net::addresses::Stability;

use super::{host::LocalAddress, interfaces::Link, *};
use crate::files::node_file::NodeFile;

const ANY: &str = "0.0.0.0:2377";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns a host with a loopback interface and these addresses, each written as `INTERFACE=IP`.
/// A `~` marks a temporary address, and a `!` marks a deprecated one.
fn host(entries: &str) -> Host {
    let entry = |text: &str| {
        let (interface, address) = text.split_once('=').unwrap();
        let own = ip(address.trim_start_matches(['~', '!']));
        LocalAddress {
            interface: interface.to_owned(),
            address: own,
            stability: match &address[..1] {
                "~" => Stability::Temporary,
                "!" => Stability::Deprecated,
                _ => Stability::Stable,
            },
            subnet: IpNet::new(own, if own.is_ipv6() { 64 } else { 24 }).unwrap(),
            link: match interface {
                "docker0" => Link::Engine,
                "old0" => Link::Down,
                "virbr0" => Link::Inner,
                name if name.starts_with("eth") => Link::Device,
                _ => Link::Virtual,
            },
        }
    };
    let entries = entries.split_whitespace().chain(["lo=127.0.0.1"]);
    Host {
        addresses: entries.map(entry).collect(),
        has_engine: true,
        ..Host::empty()
    }
}

fn choose(listen: &str, advertise: &str, host: &Host) -> Result<String, AddressError> {
    Addresses::new(listen, advertise, "", host).map(|it| it.advertise().unwrap().to_string())
}

/// Returns the listen and advertised addresses.
fn in_use(addresses: &Addresses) -> String {
    let (listen, advertise) = (addresses.listen(), addresses.advertise());
    format!("{} {}", listen.unwrap(), advertise.unwrap())
}

/// Returns the engine's listen and advertised addresses.
fn engine(addresses: &Addresses) -> String {
    let engine = addresses.engine().unwrap();
    format!("{} {}", engine.listen, engine.advertise)
}

fn restart(addresses: &Addresses, host: &Host) -> Addresses {
    let mut file = NodeFile::joining("cluster", "node");
    addresses.store(&mut file);
    let file = NodeFile::parse(&file.to_bytes(), "node.pb".as_ref()).unwrap();
    Addresses::load(&file, &OlderEngine::default(), host)
}

fn change(listen: Option<&str>, advertise: Option<&str>) -> AddressChange {
    AddressChange {
        listen_addr: listen.map(str::to_owned),
        advertise_addr: advertise.map(str::to_owned),
        data_path_addr: None,
    }
}

#[test]
fn anything_but_an_address_or_interface_is_rejected() {
    let here = host("eth0=10.0.0.1 eth1=10.1.0.1 eth1=10.1.0.2");
    assert_eq!(choose("", "eth0", &here), Err(AddressError::EmptyListen));
    for text in ["nonsense", "eth9:1", "1.2.3.4:99999", "[::1", "lo:x"] {
        let chosen = choose(text, "eth0", &here);
        assert_eq!(chosen, Err(AddressError::Listen), "{text}");
    }
    for text in ["0.0.0.0", "nonsense", "[::]:2377"] {
        let chosen = choose(ANY, text, &here);
        assert_eq!(chosen, Err(AddressError::Advertise), "{text}");
    }
    let data_path = |text| Addresses::new(ANY, "eth0", text, &here).map(drop);
    for text in ["0.0.0.0", "::", "10.0.0.1:4789", "eth9", "eth0:1"] {
        assert_eq!(data_path(text), Err(AddressError::DataPath), "{text}");
    }
    assert!(data_path("eth1").is_err());
    for text in ["10.0.0.1", "fd00::1", "eth0"] {
        assert_eq!(data_path(text), Ok(()), "{text}");
    }
}

#[test]
fn several_addresses_are_ambiguous() {
    let two = host("eth0=10.0.0.1 eth1=10.1.0.1");
    assert_eq!(
        choose(ANY, "", &two).unwrap_err().to_string(),
        "could not choose an IP address to advertise since this system has multiple addresses on \
         different interfaces (10.0.0.1 on eth0 and 10.1.0.1 on eth1)"
    );
    assert!(choose(ANY, "eth0", &host("eth0=10.0.0.1 eth0=10.0.0.2")).is_err());
    assert!(choose(ANY, "", &host("bond0=10.0.0.1 bond1=10.1.0.1")).is_err());
    for none in ["", "docker0=172.17.0.1"] {
        assert_eq!(choose(ANY, "", &host(none)), Err(AddressError::None));
    }
}

#[test]
fn a_manager_must_listen_on_a_local_address_that_it_advertises() {
    let here = host("eth0=10.0.0.1 eth1=10.1.0.1 lo=203.0.113.2");
    let check = |listen, advertise| {
        let addresses = Addresses::new(listen, advertise, "", &here).unwrap();
        addresses
            .check(Purpose::NewManager)
            .map_err(|error| fix(&error.obstacle().in_promotion()))
    };
    for listen in ["eth0", "127.0.0.1"] {
        let error = check(listen, "eth1").unwrap_err();
        assert!(error.contains("--listen-addr 10.1.0.1:2377"), "{error}");
    }
    for advertise in ["eth0", "10.0.0.1:7000", "203.0.113.1", "203.0.113.2"] {
        assert_eq!(check("eth0", advertise), Ok(()), "{advertise}");
    }
    assert_eq!(check(ANY, "eth1"), Ok(()));
}

#[test]
fn a_data_path_address_needs_an_engine() {
    let mut here = host("eth0=10.0.0.1");
    let chosen = Addresses::new(ANY, "", "eth0", &here).unwrap();
    here.has_engine = false;
    let rejected = Addresses::new(ANY, "", "eth0", &here);
    assert_eq!(rejected, Err(AddressError::NoEngine));
    // A node whose engine was detached keeps the address.
    assert!(chosen.promoted(&here).is_ok());
    assert!(chosen.change(&change(None, Some("eth0")), &here).is_ok());
}

#[test]
fn only_a_restore_rejects_another_local_port_for_a_new_manager() {
    let here = host("eth0=10.0.0.1");
    let at = |advertise| Addresses::new(ANY, advertise, "", &here).unwrap();
    assert!(at("eth0:7000").check(Purpose::Restore).is_err());
    assert_eq!(at("eth0:7000").check(Purpose::NewManager), Ok(()));
    assert_eq!(at("203.0.113.1:7000").check(Purpose::Restore), Ok(()));
}

#[test]
fn a_change_is_checked_only_for_the_addresses_that_it_names() {
    let here = host("eth0=10.0.0.1 eth1=10.1.0.1");
    // The old listen and advertised addresses, the new ones, and whether a manager and a worker
    // accept them.
    for (old, (listen, advertise), expected) in [
        ((ANY, "eth0"), (Some("10.9.9.9"), None), [false, false]),
        ((ANY, "eth0"), (Some("eth1"), None), [false, true]),
        ((ANY, "eth0"), (None, Some("eth0:7000")), [false, true]),
        ((ANY, "eth1:7000"), (None, Some("eth0:7000")), [true, true]),
        ((ANY, "eth0"), (None, Some("203.0.113.1:7")), [true, true]),
        (("eth1", "eth0"), (None, None), [true, true]),
        (("10.9.9.9", ""), (None, Some("203.0.113.1")), [true, true]),
    ] {
        let old = &Addresses::new(old.0, old.1, "", &here).unwrap();
        let change = &change(listen, advertise);
        let new = old.change(change, &here).unwrap();
        let purposes = [true, false].map(|is_manager| Purpose::Change {
            old,
            change,
            is_manager,
        });
        let accepted = purposes.map(|purpose| new.check(purpose).is_ok());
        assert_eq!(accepted, expected, "{}", in_use(&new));
    }
}

#[test]
fn the_only_reachable_address_is_advertised() {
    for (entries, expected) in [
        ("eth0=10.0.0.1", "10.0.0.1:2377"),
        ("eth0=fd00::1 eth0=fe80::1", "[fd00::1]:2377"),
        // Physical interfaces are preferred over tunnels, and both over interfaces that are down.
        ("wg0=10.9.0.1 eth0=10.0.0.1", "10.0.0.1:2377"),
        ("bond0=10.0.0.1 old0=10.1.0.1", "10.0.0.1:2377"),
        ("virbr0=192.168.122.1 bond0=10.0.0.1", "10.0.0.1:2377"),
        ("virbr0=192.168.122.1", "192.168.122.1:2377"),
    ] {
        let here = host(&format!("docker0=172.17.0.1 {entries}"));
        assert_eq!(choose(ANY, "", &here).unwrap(), expected, "{entries}");
    }
}

#[test]
fn requests_come_before_defaults_and_routes() {
    let mut here = host("eth0=10.0.0.9 eth1=10.1.0.9");
    here.toward_managers = Some(ip("10.1.0.9"));
    for (listen, advertise, expected) in [
        (ANY, "", "10.1.0.9:2377"),
        (ANY, "eth0", "10.0.0.9:2377"),
        ("10.0.0.9:7000", "", "10.0.0.9:7000"),
        ("lo:7000", "", "10.1.0.9:7000"),
        ("[::]:4000", "10.9.9.9:1", "10.9.9.9:1"),
        ("0.0.0.0:4000", "10.9.9.9:0", "10.9.9.9:4000"),
    ] {
        assert_eq!(choose(listen, advertise, &here).unwrap(), expected);
    }
    here.default_advertise = Some("eth0".to_owned());
    assert_eq!(choose(ANY, "", &here).unwrap(), "10.0.0.9:2377");
    assert_eq!(choose(ANY, "eth1", &here).unwrap(), "10.1.0.9:2377");
    for (remote, expected) in [
        ("10.0.0.1", "10.0.0.1:2377"),
        ("10.0.0.1:1", "10.0.0.1:1"),
        ("::1", "[::1]:2377"),
        ("manager", "manager:2377"),
        ("manager:5", "manager:5"),
    ] {
        assert_eq!(with_default_port(remote), expected);
    }
}

#[test]
fn a_change_keeps_what_it_omits() {
    let old = Addresses::new(ANY, "10.0.0.1", "", &host("eth0=10.0.0.1")).unwrap();
    let here = host("eth0=10.0.0.2 eth1=10.1.0.1");
    let old = old.follow(&here);
    let after = |listen, advertise| in_use(&old.change(&change(listen, advertise), &here).unwrap());
    assert_eq!(after(None, None), "0.0.0.0:2377 10.0.0.2:2377");
    assert_eq!(
        after(Some("eth0:7000"), None),
        "10.0.0.2:7000 10.0.0.2:7000"
    );
    assert_eq!(after(None, Some("eth1")), "0.0.0.0:2377 10.1.0.1:2377");
    let forwarded = Addresses::new(ANY, "203.0.113.1:2377", "", &here).unwrap();
    let moved = forwarded.change(&change(Some("0.0.0.0:7000"), None), &here);
    assert_eq!(in_use(&moved.unwrap()), "0.0.0.0:7000 203.0.113.1:2377");
}

#[test]
fn an_engine_behind_nat_listens_privately_and_advertises_the_public_address() {
    let mut here = host("eth0=10.0.0.1 eth1=10.1.0.1");
    let unknown = Addresses::new(ANY, "203.0.113.1", "", &here).unwrap();
    assert_eq!(unknown.engine(), None);
    assert!(with_fix(&unknown.missing(false, true).unwrap()).contains("--listen-addr"));
    let told = Addresses::new("eth1", "203.0.113.1", "", &here).unwrap();
    assert_eq!(engine(&told), "10.1.0.1 203.0.113.1");
    here.route = |_| Some(ip("10.0.0.1"));
    let routed = unknown.follow(&here);
    assert_eq!(engine(&routed), "10.0.0.1 203.0.113.1");
    assert_eq!(routed.missing(true, true), None);
    // The private address follows DHCP, but not a change of routes.
    let mut later = host("eth0=10.0.0.2 eth1=10.1.0.1");
    later.route = |_| Some(ip("10.1.0.1"));
    assert_eq!(engine(&restart(&routed, &later)), "10.0.0.2 203.0.113.1");
}

#[test]
fn the_advertised_port_follows_the_listen_port_unless_it_is_forwarded() {
    let here = host("eth0=10.0.0.1");
    let after = |asked, listen, advertise| {
        let old = Addresses::new(ANY, asked, "", &here).unwrap();
        let new = old.change(&change(listen, advertise), &here).unwrap();
        new.advertise().unwrap().port()
    };
    assert_eq!(after("10.0.0.1:2377", Some("0.0.0.0:7000"), None), 7000);
    assert_eq!(after("10.0.0.1:1", None, Some("10.0.0.1")), 2377);
    assert_eq!(after("203.0.113.1:9", None, Some("203.0.113.1")), 9);
    assert_eq!(after("203.0.113.1:9", None, Some("203.0.113.2")), 2377);
}

#[test]
fn a_public_address_on_the_loopback_interface_may_be_behind_nat() {
    let mut here = host("eth0=10.0.0.1 lo=203.0.113.1");
    here.route = |to| {
        Some(if to == ip("203.0.113.1") {
            to
        } else {
            ip("10.0.0.1")
        })
    };
    let aliased = Addresses::new(ANY, "203.0.113.1", "", &here).unwrap();
    let rebooted = restart(&aliased, &host("eth0=10.0.0.1"));
    for addresses in [aliased, rebooted] {
        assert_eq!(engine(&addresses), "10.0.0.1 203.0.113.1");
        assert_eq!(addresses.missing(true, true), None);
    }
    // If the network routes the address to this host, the host's packets come from it too.
    here.route = |_| Some(ip("203.0.113.1"));
    let routed = Addresses::new(ANY, "203.0.113.1", "", &here).unwrap();
    assert_eq!(engine(&routed), "203.0.113.1 203.0.113.1");
}

#[test]
fn a_move_to_another_interface_waits_and_names_the_command() {
    let old = Addresses::new("wg0", "wg0", "wg0", &host("wg0=172.31.0.1")).unwrap();
    let here = host("eth0=172.31.0.7");
    let waiting = restart(&old, &here);
    assert_eq!(in_use(&waiting), in_use(&old));
    assert_eq!(
        with_fix(&waiting.missing(true, false).unwrap()),
        "this node is waiting for 172.31.0.1 on wg0, which its host doesn't have; bring up this \
         host's interface or VPN; the node then continues automatically; if this host has moved, \
         run waxseal node address --advertise-addr ADDRESS --listen-addr ADDRESS"
    );
    let moved = waiting.change(&change(Some("eth0"), Some("eth0")), &here);
    let moved = moved.unwrap();
    assert_eq!(moved.missing(true, false), None);
    assert!(with_fix(&moved.missing(true, true).unwrap()).contains("--data-path-addr"));
}

/// Loads what a daemon before 0.5.0 stored. `joined` has the engine's listen and advertised address.
fn upgrade(file: &NodeFile, joined: Option<(&str, &str)>, here: &str) -> Addresses {
    let joined = joined.map(|(listen, advertise)| EngineAddresses {
        listen: ip(listen),
        advertise: ip(advertise),
        data_path: None,
    });
    let engine = OlderEngine {
        joined,
        data_path: String::new(),
    };
    let upgraded = Addresses::load(file, &engine, &host(here));
    assert_eq!(restart(&upgraded, &host(here)), upgraded);
    upgraded
}

fn older_worker(advertised: &str, asked: &str) -> NodeFile {
    NodeFile {
        listen_addr: ANY.to_owned(),
        listen_asked: ANY.to_owned(),
        advertise_addr: advertised.to_owned(),
        advertise_asked: asked.to_owned(),
        ..NodeFile::default()
    }
}

#[test]
fn an_older_workers_engine_keeps_its_address_and_follows_dhcp() {
    let (own, public) = ("10.0.0.2", "203.0.113.1");
    let here = "eth0=10.0.0.2 eth1=10.1.0.2";
    for (advertised, asked, engine_advertised, later) in [
        (own, own, own, "10.0.0.3"),
        // DHCP had already replaced the address that the worker joined with.
        ("10.0.0.1", "10.0.0.1", own, "10.0.0.3"),
        ("10.0.0.1", "", own, "10.0.0.3"),
        ("10.0.0.1", "eth0", own, "10.0.0.3"),
        // Behind NAT, only an engine that was taken over advertised the public address.
        (public, public, own, "10.0.0.3"),
        (public, public, public, public),
    ] {
        let (file, joined) = (
            older_worker(advertised, asked),
            Some((own, engine_advertised)),
        );
        let upgraded = upgrade(&file, joined, here);
        assert_eq!(engine(&upgraded), format!("{own} {engine_advertised}"));
        assert_eq!(upgraded.missing(false, true), None);
        let (moved, expected) = ("eth0=10.0.0.3 eth1=10.1.0.2", format!("10.0.0.3 {later}"));
        assert_eq!(engine(&upgraded.follow(&host(moved))), expected);
        // The address may also change during the reboot that completes the upgrade.
        assert_eq!(engine(&upgrade(&file, joined, moved)), expected);
        let fixed = upgraded.change(&change(None, Some(public)), &host("eth0=10.0.0.2"));
        assert_eq!(engine(&fixed.unwrap()), format!("{own} {public}"));
    }
}

#[test]
fn an_older_worker_keeps_its_data_path_and_can_be_promoted() {
    let here = host("eth0=10.0.0.2 eth0=10.0.0.1");
    let file = NodeFile {
        listen_addr: "10.0.0.1:2377".to_owned(),
        ..older_worker("10.0.0.2", "")
    };
    let engine = OlderEngine {
        joined: None,
        data_path: "eth0".to_owned(),
    };
    let upgraded = Addresses::load(&file, &engine, &here);
    assert_eq!(upgraded.engine().unwrap().data_path, Some(ip("10.0.0.2")));
    let promoted = upgraded.promoted(&here).unwrap();
    assert_eq!(in_use(&promoted), "10.0.0.1:2377 10.0.0.1:2377");
    let asked = Addresses::new("10.0.0.1", "10.0.0.2", "", &here).unwrap();
    assert!(asked.promoted(&here).is_err());
}

#[test]
fn an_older_manager_keeps_its_addresses() {
    let manager = |used: &str, asked: &str, advertise_local| NodeFile {
        manager: true,
        listen_addr: format!("{used}:2377"),
        listen_asked: asked.to_owned(),
        advertise_addr: format!("{used}:2377"),
        advertise_asked: asked.to_owned(),
        advertise_local,
        ..NodeFile::default()
    };
    let (vpn, public) = ("172.31.0.1", "192.0.2.1");
    let late = upgrade(&manager(vpn, vpn, true), None, "eth0=192.0.2.1");
    assert_eq!(in_use(&late), "172.31.0.1:2377 172.31.0.1:2377");
    assert!(late.missing(true, false).is_some());
    // The older daemon had already moved to the public address.
    let both = "eth0=192.0.2.1 wg0=172.31.0.1";
    let moved = upgrade(&manager(public, vpn, true), None, both);
    assert_eq!(in_use(&moved), "192.0.2.1:2377 192.0.2.1:2377");
    let warning = with_fix(&moved.displaced(&host(both)).unwrap());
    assert!(warning.contains("--advertise-addr 172.31.0.1 --listen-addr 172.31.0.1"));
    assert_eq!(late.follow(&host(both)).displaced(&host(both)), None);
    let behind_nat = NodeFile {
        listen_addr: ANY.to_owned(),
        ..manager("203.0.113.1", "203.0.113.1", false)
    };
    let upgraded = upgrade(&behind_nat, Some((public, public)), both);
    assert_eq!(in_use(&upgraded), "0.0.0.0:2377 203.0.113.1:2377");
    assert_eq!(engine(&upgraded), "192.0.2.1 192.0.2.1");
}

/// The addresses that a random host can have. The node starts with the first one.
const POOL: [&str; 9] = [
    "wg0=172.31.0.1",
    "wg0=172.31.0.2",
    "wg0=172.31.0.3",
    "wg0=fd00::1",
    "wg0=169.254.0.1",
    "eth0=192.0.2.1",
    "eth0=192.0.2.2",
    "eth0=172.31.0.4",
    "docker0=172.17.0.1",
];

fn pool_host(has: &BTreeSet<usize>) -> Host {
    let entries: Vec<_> = has.iter().map(|index| POOL[*index]).collect();
    host(&entries.join(" "))
}

proptest! {
    #[test]
    fn only_a_manager_that_traffic_can_reach_is_accepted(
        listen in prop::sample::select(&["0.0.0.0", "10.0.0.1", "10.1.0.1", "127.0.0.1"][..]),
        advertise in prop::sample::select(&["10.0.0.1", "10.1.0.1", "203.0.113.1"][..]),
        ports in [2377..2379, 2377..2379],
    ) {
        let is_nat = advertise == "203.0.113.1";
        let has_address = is_nat || ["0.0.0.0", advertise].contains(&listen);
        let has_port = is_nat || ports[0] == ports[1];
        let listen = format!("{listen}:{}", ports[0]);
        let advertise = format!("{advertise}:{}", ports[1]);
        let here = host("eth0=10.0.0.1 eth1=10.1.0.1");
        let new = Addresses::new(&listen, &advertise, "", &here).unwrap();
        prop_assert_eq!(new.check(Purpose::NewManager).is_ok(), has_address);
        prop_assert_eq!(new.promoted(&here).is_ok(), has_address);
        prop_assert_eq!(new.check(Purpose::Restore).is_ok(), has_address && has_port);
        let moved = Purpose::Change {
            old: &Addresses::new(ANY, "eth0", "", &here).unwrap(),
            change: &change(Some(&listen), Some(&advertise)),
            is_manager: true,
        };
        prop_assert_eq!(new.check(moved).is_ok(), has_address && has_port);
    }

    /// Compares the choice with a model that knows only the first three entries of the pool, which
    /// are the usable addresses on the chosen network.
    #[test]
    fn a_node_stays_on_the_network_that_the_operator_chose(
        asked in prop::sample::select(&["172.31.0.1", "wg0", ""][..]),
        steps in prop::collection::vec(
            (prop::collection::btree_set(0..POOL.len(), 0..5), any::<bool>()),
            1..12,
        ),
    ) {
        let first = host("wg0=172.31.0.1 eth0=192.0.2.1");
        let mut node = Addresses::new("172.31.0.1", asked, "wg0", &first).unwrap();
        let mut behind_nat = Addresses::new(ANY, "203.0.113.1", "", &first).unwrap();
        let (mut current, mut beside) = (0, BTreeSet::new());
        for (has, restarts) in steps {
            let usable: BTreeSet<_> = has.iter().copied().filter(|index| *index < 3).collect();
            let new: Vec<_> = usable.difference(&beside).copied().collect();
            if usable.contains(&0) {
                current = 0;
            } else if !usable.contains(&current) && new.len() == 1 {
                current = new[0];
            }
            let is_present = usable.contains(&current);
            if is_present {
                beside = usable.into_iter().filter(|index| *index != current).collect();
            }
            let here = pool_host(&has);
            node = if restarts { restart(&node, &here) } else { node.follow(&here) };
            let expected = ip(POOL[current].split_once('=').unwrap().1);
            prop_assert_eq!(in_use(&node), format!("{expected}:2377 {expected}:2377"));
            prop_assert_eq!(node.engine(), Some(EngineAddresses {
                listen: expected,
                advertise: expected,
                data_path: Some(expected),
            }));
            prop_assert_eq!(node.missing(true, true).is_none(), is_present);
            prop_assert_eq!(&node.follow(&here), &node);
            behind_nat = restart(&behind_nat, &here);
            prop_assert_eq!(in_use(&behind_nat), "0.0.0.0:2377 203.0.113.1:2377");
            prop_assert_eq!(behind_nat.missing(true, false), None);
        }
    }
}

#[test]
fn a_temporary_address_is_not_chosen_while_there_is_a_stable_one() {
    let mut here = host("eth0=~fd00:1::aa eth0=fd00:1::2 eth0=~fd00:1::bb eth0=fe80::1");
    for asked in ["", "eth0"] {
        assert_eq!(choose(ANY, asked, &here).unwrap(), "[fd00:1::2]:2377");
    }
    here.addresses.extend(host("eth0=fd00::2").addresses);
    here.toward_managers = Some(ip("fd00:1::bb"));
    let joined = Addresses::new(ANY, "", "", &here).unwrap();
    assert_eq!(engine(&joined), "fd00:1::2 fd00:1::2");
    assert!(joined.is_secondary_to(ip("fd00:1::bb")));
    assert!(
        with_fix(&joined.source_problem(ip("fd00:1::bb"), &here).unwrap())
            .contains("eth0/use_tempaddr=0")
    );
    let behind_nat = Addresses::new(ANY, "2001:db8::9", "", &here).unwrap();
    assert_eq!(engine(&behind_nat), "fd00:1::2 2001:db8::9");
    let floating = host("eth0=~fd00:1::aa eth0=!fd00:1::1 eth0=fd00:1::2");
    assert_eq!(floating.stable(ip("fd00:1::aa")), ip("fd00:1::2"));
    let only = host("eth0=~fd00:1::aa");
    assert_eq!(choose(ANY, "", &only).unwrap(), "[fd00:1::aa]:2377");
}

#[test]
fn only_a_stable_address_replaces_a_lost_one() {
    let here = host("eth0=~fd00:1::aa eth0=fd00:1::2");
    let advertised = |asked, later| {
        let addresses = Addresses::new(ANY, asked, "", &here).unwrap();
        restart(&addresses, &host(later)).advertise().unwrap().ip()
    };
    let renumbered = "eth0=~fd00:2::bb eth0=fd00:2::2";
    assert_eq!(advertised("", renumbered), ip("fd00:2::2"));
    // A node keeps a temporary address that it already uses until the address expires.
    let overlapping = "eth0=~fd00:1::aa eth0=~fd00:1::bb eth0=fd00:1::2";
    assert_eq!(advertised("fd00:1::aa", overlapping), ip("fd00:1::aa"));
    let expired = "eth0=~fd00:1::bb eth0=fd00:1::2";
    assert_eq!(advertised("fd00:1::aa", expired), ip("fd00:1::2"));
}
