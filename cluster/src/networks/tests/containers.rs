//! Tests standalone containers on attachable networks.

use super::*;
use crate::objects::{AttachContainer, DetachContainer};

/// Returns a cluster with the attachable network `open`.
fn with_open(subnet: &str, range: &str) -> State {
    let mut state = started();
    let mut open = network("open", subnet);
    let spec = open.spec.as_mut().unwrap();
    spec.attachable = true;
    spec.ipam.as_mut().unwrap().configs[0].range = range.into();
    create(&mut state, open).unwrap();
    state
}

fn request(task: &str, container: &str, address: &str) -> AttachContainer {
    let addresses = [address.to_owned()].into_iter();
    AttachContainer {
        task_id: task.into(),
        node_id: "w1".into(),
        container_id: container.into(),
        replaces: None,
        network: Some(NetworkAttachmentConfig {
            target: "id-open".into(),
            addresses: addresses.filter(|address| !address.is_empty()).collect(),
            ..NetworkAttachmentConfig::default()
        }),
    }
}

/// Attaches a container on `w1` to `open`. Returns the addresses that the engine receives.
fn attach(state: &mut State, task: &str, container: &str, address: &str) -> Result<String, String> {
    let op = Op::AttachContainer(request(task, container, address));
    run(state, op).map_err(|refusal| refusal.to_string())?;
    let sent = state.task_for_node(state.task(task).unwrap());
    check_outgoing_task(&sent).unwrap();
    Ok(sent.networks[0].addresses.join(" "))
}

fn detach(state: &mut State, task: &str, node: &str) -> Result<Applied, Refusal> {
    let op = DetachContainer {
        task_id: task.into(),
        node_id: node.into(),
    };
    run(state, Op::DetachContainer(op))
}

fn remove_open(state: &mut State) -> Result<Applied, Refusal> {
    let network_id = "id-open".into();
    run(state, Op::RemoveNetwork(RemoveNetwork { network_id }))
}

#[test]
fn containers_join_attachable_networks_only() {
    let mut state = started();
    create(&mut state, network("open", "")).unwrap();
    let refusal = attach(&mut state, "t1", "c1", "").unwrap_err();
    assert_eq!(refusal, "network open not manually attachable");
}

#[test]
fn an_attachment_holds_its_address_and_network_until_its_node_releases_it() {
    let mut state = with_open("10.8.0.0/24", "");
    attach(&mut state, "t1", &"c".repeat(64), "10.8.0.77").unwrap();
    let refusal = attach(&mut state, "t2", "c2", "10.8.0.77").unwrap_err();
    assert!(refusal.contains("is in use in network open"), "{refusal}");
    assert!(state.is_address_held_on_node(&request("t2", "c2", "10.8.0.77")));
    assert!(!state.is_address_held_on_node(&request("t2", "c2", "10.8.0.78")));
    assert!(!state.is_address_held_on_node(&request("t2", &"c".repeat(64), "10.8.0.77")));
    let used = remove_open(&mut state).unwrap_err().to_string();
    assert!(
        used.ends_with("is in use by task t1 (container cccccccccccc on node w1)"),
        "{used}"
    );
    settle(&mut state);
    assert!(state.task("t1").is_some(), "it belongs to no service");
    assert!(detach(&mut state, "t1", "w2").is_err());
    detach(&mut state, "t1", "w1").unwrap();
    assert_eq!(state.address_book.in_use("id-open"), 0);
}

#[test]
fn a_fixed_address_must_be_a_host_address_of_the_subnet() {
    let mut state = with_open("10.8.0.0/24", "10.8.0.128/25");
    for address in ["10.8.0.0", "10.8.0.1", "10.8.0.255", "10.9.0.5", "x"] {
        let refusal = attach(&mut state, "t1", "c1", address).unwrap_err();
        assert!(refusal.contains("host address in 10.8.0.0/24"), "{refusal}");
    }
}

#[test]
fn a_restarted_container_replaces_its_attachment_and_keeps_its_address() {
    for address in ["10.8.0.2", ""] {
        // There are five addresses, so four containers and the node fill the network.
        let mut state = with_open("10.8.0.0/29", "");
        let first = attach(&mut state, "old", "c1", address).unwrap();
        for other in ["c2", "c3", "c4"] {
            attach(&mut state, other, other, "").unwrap();
        }
        let node = state.node("w1").cloned();
        assert_eq!(attach(&mut state, "new", "c1", address), Ok(first));
        assert!(state.task("old").is_none());
        assert_eq!(state.node("w1").cloned(), node);
        check_book(&state);
    }
}

#[test]
fn a_late_command_does_not_replace_a_newer_attachment() {
    let mut state = with_open("10.8.0.0/24", "");
    attach(&mut state, "first", "c1", "").unwrap();
    let mut replace = |task, expected: &str| {
        let op = AttachContainer {
            replaces: Some(expected.into()),
            ..request(task, "c1", "")
        };
        run(&mut state, Op::AttachContainer(op)).map(drop)
    };
    assert_eq!(replace("late", ""), Err(crate::Refusal::Stale));
    assert_eq!(replace("second", "first"), Ok(()));
    assert_eq!(replace("late", "first"), Err(crate::Refusal::Stale));
    assert!(state.task("second").is_some());
}

#[test]
fn a_rejected_request_leaves_the_earlier_attachment() {
    let mut state = with_open("10.8.0.0/24", "");
    attach(&mut state, "t1", "c1", "10.8.0.77").unwrap();
    attach(&mut state, "t2", "c2", "10.8.0.78").unwrap();
    let before = state.snapshot();
    attach(&mut state, "t3", "c1", "10.8.0.78").unwrap_err();
    let mut elsewhere = request("t3", "c1", "10.8.0.77");
    elsewhere.node_id = "w2".into();
    run(&mut state, Op::AttachContainer(elsewhere)).unwrap_err();
    assert_eq!(state.snapshot(), before);
}

#[test]
fn fixed_addresses_outside_the_range_do_not_use_it_up() {
    let mut state = with_open("10.8.0.0/24", "10.8.0.128/31");
    for (name, address) in [("below", "10.8.0.53"), ("above", "10.8.0.254")] {
        let sent = attach(&mut state, name, name, address);
        assert_eq!(sent, Ok(format!("{address}/24")));
    }
    let mut state = restored(&state);
    assert_eq!(attach(&mut state, "a", "a", "").unwrap(), "10.8.0.129/24");
    let full = attach(&mut state, "b", "b", "").unwrap_err();
    assert!(full.contains("is full"), "{full}");
    attach(&mut state, "c", "c", "10.8.0.54").unwrap();
    attach(&mut state, "d", "d", "10.8.0.54").unwrap_err();
}

#[test]
fn dynamic_addresses_do_not_follow_fixed_ones() {
    let mut state = with_open("10.8.0.0/24", "");
    for (fixed, dynamic) in [(101, 3), (102, 4), (103, 5)] {
        let (one, other) = (format!("c{fixed}"), format!("c{dynamic}"));
        attach(&mut state, &one, &one, &format!("10.8.0.{fixed}")).unwrap();
        state = restored(&state);
        let sent = attach(&mut state, &other, &other, "");
        assert_eq!(sent, Ok(format!("10.8.0.{dynamic}/24")));
    }
}

/// Returns a cluster in which `open` is a macvlan network.
fn with_macvlan() -> State {
    let mut state = started();
    let mut open = network("open", "");
    let spec = open.spec.as_mut().unwrap();
    spec.attachable = true;
    spec.driver_config.get_or_insert_default().name = "macvlan".into();
    create(&mut state, open).unwrap();
    state
}

#[test]
fn node_local_networks_leave_addresses_to_the_engine() {
    let mut state = with_macvlan();
    let node = state.node("w1").cloned();
    assert_eq!(attach(&mut state, "t1", "c1", "").unwrap(), "");
    let fixed = attach(&mut state, "t2", "c1", "198.51.100.7");
    assert_eq!(fixed.unwrap(), "198.51.100.7/32");
    attach(&mut state, "t3", "c3", "x").unwrap_err();
    assert_eq!(state.node("w1").cloned(), node);
    remove_open(&mut state).unwrap_err();
    detach(&mut state, "t2", "w1").unwrap();
    remove_open(&mut state).unwrap();
    assert!(!state.networks.contains_key("id-open"));
}

/// Log entries from before feature level 10 must produce the same results as they did then.
#[test]
fn attachments_at_level_9_are_applied_as_older_managers_apply_them() {
    let mut state = with_open("10.8.0.0/24", "10.8.0.128/25");
    set_level(&mut state, 9);
    attach(&mut state, "t1", "c1", "10.8.0.53").unwrap_err();
    attach(&mut state, "t1", "c1", "10.8.0.200").unwrap();
    attach(&mut state, "t2", "c1", "10.8.0.200").unwrap_err();
    assert_eq!(attach(&mut state, "t2", "c1", "").unwrap(), "10.8.0.202/24");
    assert!(state.task("t1").is_some());
    let mut state = with_macvlan();
    set_level(&mut state, 9);
    attach(&mut state, "t1", "c1", "").unwrap_err();
}
