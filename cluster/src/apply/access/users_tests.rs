//! Tests for users, their certificates, and the access CA.

use std::{assert_matches, sync::Arc};

use crate::{
    FirstManager, Lookup, Refusal, RestoredRoot, State,
    backup::{BackupReader, restore_changes, write_backup},
    objects::{api_client::Credential, command::Op, *},
    state::replay_levels::ACCESS_LEVEL,
    testing::{FlippingCipher, at, bootstrapped, command, node, run},
};

const DAY: i64 = 86_400;

fn authority(name: &str) -> Option<AccessAuthority> {
    Some(AccessAuthority {
        cert: name.into(),
        key: b"key".to_vec(),
        hosts: Vec::new(),
    })
}

fn start() -> Op {
    let authority = authority("first");
    Op::StartAccessAuthority(StartAccessAuthority { authority })
}

fn rotate() -> Op {
    let authority = authority("second");
    Op::RotateAccessAuthority(RotateAccessAuthority { authority })
}

fn create(id: &str, name: &str, role: Role, stacks: &[&str]) -> Op {
    let user = User {
        id: id.into(),
        name: name.into(),
        role: role.into(),
        stacks: stacks.iter().map(|stack| (*stack).into()).collect(),
        ..User::default()
    };
    Op::CreateUser(CreateUser { user: Some(user) })
}

fn update(expected_version: u64, role: Role) -> Op {
    Op::UpdateUser(UpdateUser {
        user_id: "u1".into(),
        expected_version,
        role: role.into(),
        stacks: Vec::new(),
    })
}

fn issue(user_id: &str, serial: u8, host: &str, not_after: i64) -> Op {
    Op::IssueUserCertificate(IssueUserCertificate {
        user_id: user_id.into(),
        certificate: Some(UserCertificate {
            serial: vec![serial; 20],
            not_after: Some(at(not_after)),
            ..UserCertificate::default()
        }),
        host: host.into(),
    })
}

fn revoke(serial: Option<u8>) -> Op {
    Op::RevokeUserCertificates(RevokeUserCertificates {
        user_id: "u1".into(),
        serial: serial.map_or_else(Vec::new, |serial| vec![serial; 20]),
    })
}

fn remove(id: &str) -> Op {
    Op::RemoveUser(RemoveUser { user_id: id.into() })
}

/// Returns a cluster with the viewer `u1`, who has certificate 1.
fn with_alice() -> State {
    let mut state = bootstrapped();
    let alice = create("u1", "alice", Role::Viewer, &[]);
    for op in [start(), alice, issue("u1", 1, "a.test", DAY)] {
        run(&mut state, op).unwrap();
    }
    state
}

fn role_of(state: &State, serial: u8) -> Option<Role> {
    let credential = UserCredential {
        user_id: "u1".into(),
        serial: vec![serial; 20],
        name: String::new(),
    };
    let client = ApiClient {
        credential: Some(Credential::User(credential)),
        ..ApiClient::default()
    };
    state.grant_for(&client, 1000).ok().map(|grant| grant.role)
}

/// Asserts that the command is rejected with this text and changes nothing.
#[track_caller]
fn rejects(state: &mut State, op: Op, text: &str) {
    let before = state.snapshot();
    let refusal = run(state, op).unwrap_err().to_string();
    assert!(refusal.contains(text), "{refusal}");
    assert!(state.snapshot() == before, "{refusal}");
}

#[test]
fn invalid_commands_change_nothing() {
    let mut state = with_alice();
    let long = "a".repeat(65);
    for (op, text) in [
        (start(), "out of sequence"),
        (Op::RotateAccessAuthority(Default::default()), "missing"),
        (create("u2", "ALICE", Role::Admin, &[]), "already exists"),
        (create("u1", "bob", Role::Admin, &[]), "already exists"),
        (create("u2", "", Role::Admin, &[]), "name is not valid"),
        (create("u2", "a/b", Role::Admin, &[]), "name is not valid"),
        (create("u2", &long, Role::Admin, &[]), "name is not valid"),
        (create("u2", "bob", Role::Unknown, &[]), "role is missing"),
        (create("u2", "bob", Role::Admin, &["a"]), "can't be limited"),
        (create("u2", "bob", Role::Viewer, &["a_b"]), "Underscores"),
        (update(0, Role::Deployer), "at least one stack"),
        (update(1, Role::Admin), "out of sequence"),
        (issue("u1", 1, "b.test", DAY), "out of sequence"),
        (issue("u1", 2, "*.test", DAY), "not a valid host"),
        (issue("u2", 2, "b.test", DAY), "user u2 not found"),
        (revoke(Some(2)), "not found"),
        (remove("u2"), "user u2 not found"),
    ] {
        rejects(&mut state, op, text);
    }
}

#[test]
fn users_need_the_feature_level() {
    let mut state = with_alice();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = ACCESS_LEVEL - 1;
    state.set_cluster(cluster);
    let bob = create("u2", "bob", Role::Admin, &[]);
    for op in [start(), rotate(), bob, revoke(None), remove("u1")] {
        rejects(&mut state, op, "requires feature level");
    }
}

#[test]
fn stacks_are_lowercase_and_names_ignore_case() {
    let mut state = with_alice();
    let bob = create("u2", "Bob", Role::Deployer, &["Shop", "blog", "shop"]);
    run(&mut state, bob).unwrap();
    let Lookup::Found(bob) = state.find_user("bOB") else {
        panic!("the user wasn't found");
    };
    assert_eq!(bob.stacks, ["blog", "shop"]);
    assert_matches!(state.find_user("u"), Lookup::Ambiguous(2));
}

#[test]
fn changes_apply_to_existing_certificates() {
    let mut state = with_alice();
    run(&mut state, issue("u1", 2, "a.test", DAY)).unwrap();
    run(&mut state, update(0, Role::Auditor)).unwrap();
    run(&mut state, revoke(Some(1))).unwrap();
    assert_eq!(role_of(&state, 1), None);
    assert_eq!(role_of(&state, 2), Some(Role::Auditor));
    for op in [revoke(None), rotate(), remove("u1")] {
        let mut state = state.clone();
        run(&mut state, op).unwrap();
        assert_eq!(role_of(&state, 2), None);
    }
}

#[test]
fn only_invalid_certificates_and_their_hosts_give_way_to_new_ones() {
    let mut state = with_alice();
    run(&mut state, create("u2", "bob", Role::Admin, &[])).unwrap();
    for serial in 2..=64 {
        run(&mut state, issue("u1", serial, &format!("h{serial}"), DAY)).unwrap();
    }
    rejects(&mut state, issue("u1", 65, "h2", DAY), "64 valid");
    rejects(&mut state, issue("u2", 65, "new", DAY), "64 different");
    run(&mut state, revoke(Some(1))).unwrap();
    run(&mut state, issue("u2", 65, "New", DAY)).unwrap();
    run(&mut state, issue("u1", 66, "new", DAY)).unwrap();
    assert_eq!(role_of(&state, 1), None);
    let hosts = |state: &State| state.access_authority().unwrap().hosts.join(" ");
    assert!(hosts(&state).ends_with(" new") && !hosts(&state).contains("a.test"));
    let later = command(32 * DAY, issue("u1", 67, "late", 33 * DAY));
    state.apply(later).unwrap();
    assert_eq!(state.user("u1").unwrap().certificates.len(), 1);
    assert_eq!(hosts(&state), "late new");
}

#[test]
fn a_backup_holds_the_maximum_number_of_users() -> Result<(), Refusal> {
    let mut state = with_alice();
    let stacks: Vec<_> = (0..64).map(|number| format!("{number:061}")).collect();
    let stacks: Vec<_> = stacks.iter().map(String::as_str).collect();
    for number in 2..=1000 {
        let (id, name) = (format!("u{number}"), format!("{number:064}"));
        let op = create(&id, &name, Role::Viewer, &stacks);
        run(&mut state, op)?;
        run(&mut state, issue(&id, 1, &["a"; 120].join("."), DAY))?;
    }
    rejects(&mut state, create("x", "x", Role::Admin, &[]), "1000 users");
    let head = BackupHead {
        format: 1,
        ..BackupHead::default()
    };
    let mut bytes = Vec::new();
    write_backup(&mut bytes, &head, &state.freeze()).unwrap();
    assert!(bytes.len() > 4 << 20, "one piece would be large enough");
    let reader = BackupReader::new(bytes.as_slice()).unwrap();
    let read = reader.into_state(Arc::new(FlippingCipher)).unwrap();
    assert!(read.users().eq(state.users()));
    assert_eq!(read.access_authority(), state.access_authority());
    Ok(())
}

#[test]
fn a_restore_keeps_users_but_not_their_certificates() {
    let backup = with_alice();
    let mut state = backup.clone();
    let first = FirstManager {
        node: node("new", NodeRole::Manager),
        now: at(1000),
        backup_at: None,
        has_recipients: true,
        tokens: JoinTokens::default(),
        unlock_key: None,
        root: RestoredRoot::Kept,
        approves_nodes: true,
    };
    state.restart_with(first).unwrap();
    assert_eq!(role_of(&backup, 1), Some(Role::Viewer));
    assert_eq!(role_of(&state, 1), None);
    assert_eq!(state.user("u1").unwrap().role(), Role::Viewer);
    assert!(state.access_authority().is_none());
    let changes = restore_changes(&backup, &state).join("\n");
    assert!(changes.contains("still needs access: alice"), "{changes}");
}
