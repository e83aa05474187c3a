//! Tests that different changes give different records, for every kind of command.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost_types::Duration;

use super::{Entries, start_command};
use crate::{
    State,
    objects::{command::Op, give_back::Step, recovery::Cause, version_change::Change, *},
    state::replay_levels::AUDIT_DETAILS_LEVEL,
    testing::*,
};

/// Commands that only the managers send, as reports or as steps of a recorded change, and commands
/// that have the same effect as one in [`changes`].
const NOT_LISTED: &str = "bootstrap observe_nodes change_tasks report_tasks order_versions mark_unread \
    return_reservations note_signer note_return start_networks detach_container offer_gate \
    take_engine confirm_unlock_key confirm_machine extend_trust_history end_trials \
    record_image_checks request_certificate record_leadership record_order require_value_check";

/// Builds a command from some of its fields.
macro_rules! op {
    ($kind:ident $(, $field:ident: $value:expr)*) => { op!($kind as $kind $(, $field: $value)*) };
    ($kind:ident as $message:ident $(, $field:ident: $value:expr)*) => {
        Op::$kind(with(|_it: &mut $message| { $(_it.$field = $value.into();)* }).into())
    };
}

fn with<T: Default>(edit: impl FnOnce(&mut T)) -> T {
    edited(&T::default, edit)
}

fn edited<T>(new: &dyn Fn() -> T, edit: impl FnOnce(&mut T)) -> T {
    let mut value = new();
    edit(&mut value);
    value
}

fn seconds(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

fn fixture(level: u32) -> State {
    let mut state = with_running_service();
    let start = start_command("cluster1", |_| Ok::<_, !>(()));
    run(&mut state, Op::StartAudit(start.unwrap())).unwrap();
    let mut cluster = Cluster::clone(state.cluster().unwrap());
    cluster.feature_level = level;
    state.set_cluster(cluster);
    run(&mut state, op!(SetSecretKeys, keys: SecretKeys::generate(&[1; 32], time::OffsetDateTime::UNIX_EPOCH).unwrap())).unwrap();
    state
}

/// Returns commands that all change the fixture in different ways.
#[rustfmt::skip]
fn changes(state: &State) -> Vec<Op> {
    let cluster = |edit: &dyn Fn(&mut ClusterSpec)| {
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        edit(cluster.spec.as_mut().unwrap());
        op!(UpdateCluster, cluster: cluster)
    };
    let node = |edit: &dyn Fn(&mut NodeSpec)| {
        let spec = edited(&|| state.node("w1").unwrap().spec.clone().unwrap(), edit);
        op!(UpdateNode, node_id: "w1", spec: spec)
    };
    let service = |edit: &dyn Fn(&mut ServiceSpec)| {
        let spec = edited(&|| state.service("svc1").unwrap().spec.clone().unwrap(), edit);
        op!(UpdateService, service_id: "svc1", spec: spec)
    };
    let container = |edit: &dyn Fn(&mut ContainerSpec)| {
        service(&|spec| edit(spec.task.as_mut().unwrap().container.as_mut().unwrap()))
    };
    let version = |change: Change, safe: bool| {
        let change = VersionChange { object_id: "s1".into(), change: Some(change), safe, ..VersionChange::default() };
        op!(ChangeVersions, changes: [change], digest_key: [1; 32])
    };
    let mut ops = vec![
        node(&|spec| spec.set_availability(Availability::Drain)),
        node(&|spec| spec.set_availability(Availability::Pause)),
        node(&|spec| spec.set_desired_role(NodeRole::Manager)),
        op!(UpdateService, service_id: "svc1", rollback: true),
        op!(RemoveService, service_id: "svc1"),
        op!(RemoveSecret, secret_id: "s1"),
        op!(RemoveConfig, config_id: "c1"),
        op!(UpdateSecret, secret_id: "s1"),
        op!(UpdateConfig as UpdateConfigObject, config_id: "c1"),
        version(Change::Pause(true), false),
        version(Change::Reject(1), false),
        version(Change::Retry(1), false),
        version(Change::Rollback(1), false),
        op!(ApproveRestored, node_ids: ["w1".into()]),
        op!(SetUnsavedValues, node_ids: ["w1".into()]),
        op!(MarkForRenewal, node_ids: ["w1".into()]),
        op!(QuarantineNodes, node_ids: ["w1".into()]),
        op!(EnrolMachine, node_id: MANAGER),
        op!(RetireNetworkKeys),
        op!(RotateNetworkKeys),
        op!(SetPeerUnlock),
        op!(RecordBackup),
        op!(FinishTakeover),
        op!(StartAccessAuthority),
        op!(RotateAccessAuthority),
        op!(RenewIdentities, service_id: "svc1"),
        op!(SetUsePolicy, object_id: "s1"),
        op!(SetUsePolicy, object_id: "s1", policy: UsePolicy::default()),
        op!(SetRecovery),
        op!(DismissExposure),
        op!(AcknowledgeKeyChange),
    ];
    ops.extend([Cause::ForceNewCluster, Cause::Copy].map(|other| op!(SetRecovery, cause: other as i32)));
    ops.extend([Step::Confirm, Step::Freeze, Step::Cancel, Step::ForceCancel].map(|other| op!(GiveBack, step: other)));
    for (is_on, number, name) in [(false, 1u8, "a"), (true, 2, "b")] {
        let names = || vec![name.to_owned()];
        let labels = || BTreeMap::from([(name.to_owned(), "MARKER".to_owned())]);
        let annotations = || with(|annotations: &mut Annotations| annotations.labels = labels());
        let task = |edit: &dyn Fn(&mut TaskSpec)| service(&|spec| edit(spec.task.as_mut().unwrap()));
        let driver = || with(|driver: &mut Driver| driver.options = labels());
        let network = |edit: &dyn Fn(&mut NetworkSpec)| {
            op!(CreateNetwork, network: with(|network: &mut Network| network.spec = Some(with(edit))))
        };
        let token = |edit: &dyn Fn(&mut LimitedToken)| op!(CreateJoinToken, token: with(edit));
        let peers = |edit: &dyn Fn(&mut PeerUnlockPolicy)| op!(SetPeerUnlock, policy: with(edit));
        let source = |edit: &dyn Fn(&mut SecretSource)| op!(SetSource, source: with(edit));
        let identities = |edit: &dyn Fn(&mut IdentityAuthority)| op!(SetIdentityAuthority, authority: with(edit));
        let Op::CreateSecret(imported) = create_secret(name, "imported", b"x") else { unreachable!() };
        ops.extend([
            cluster(&|spec| spec.encryption_config = Some(EncryptionConfig { auto_lock_managers: is_on })),
            cluster(&|spec| spec.orchestration.get_or_insert_default().task_history_retention_limit = number.into()),
            cluster(&|spec| spec.raft.get_or_insert_default().snapshot_interval = number.into()),
            cluster(&|spec| spec.dispatcher.get_or_insert_default().heartbeat_period = seconds(number.into())),
            cluster(&|spec| spec.ca_config.get_or_insert_default().node_cert_expiry = seconds(3600 * i64::from(number))),
            cluster(&|spec| spec.ca_config.get_or_insert_default().external_cas = vec![with(|ca: &mut ExternalCa| ca.url = format!("https://u:MARKER@{name}/?MARKER"))]),
            node(&|spec| spec.annotations.get_or_insert_default().labels = labels()),
            node(&|spec| spec.annotations.get_or_insert_default().name = name.into()),
            service(&|spec| spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService { replicas: 7 * u64::from(number) }))),
            service(&|spec| spec.endpoint.get_or_insert_default().ports = vec![with(|port: &mut PortConfig| port.target_port = number.into())]),
            container(&|container| container.image = name.into()),
            container(&|container| container.user = name.into()),
            container(&|container| container.capability_add = names()),
            container(&|container| container.secrets[0].secret_name = name.into()),
            container(&|container| container.configs[0].config_name = name.into()),
            container(&|container| container.mounts = vec![with(|mount: &mut Mount| mount.readonly = is_on)]),
            container(&|container| container.mounts = vec![with(|mount: &mut Mount| mount.volume_options.get_or_insert_default().driver_config = Some(driver()))]),
            container(&|container| container.env = [&format!("{name}=MARKER"), "MARKER", "MARKER==\"\n", "pg://u:MARKER@db?ssl=on"].map(str::to_owned).into()),
            container(&|container| container.labels = labels()),
            container(&|container| container.secrets[0].file.get_or_insert_default().uid = name.into()),
            container(&|container| container.capability_drop = names()),
            container(&|container| container.groups = names()),
            container(&|container| container.hosts = names()),
            container(&|container| container.hostname = name.into()),
            container(&|container| container.init = Some(is_on)),
            container(&|container| container.pids_limit = number.into()),
            container(&|container| container.sysctls = BTreeMap::from([("net.core.somaxconn".into(), number.to_string())])),
            container(&|container| container.dns_config.get_or_insert_default().nameservers = names()),
            container(&|container| container.privileges.get_or_insert_default().seccomp.get_or_insert_default().mode = number.into()),
            container(&|container| container.healthcheck = Some(with(|check: &mut HealthConfig| (check.test, check.retries) = (vec!["MARKER".into()], number.into())))),
            container(&|container| container.stop_grace_period = Some(Duration { seconds: 1, nanos: number.into() })),
            task(&|spec| spec.placement.get_or_insert_default().constraints = vec![format!("node.hostname=={name}")]),
            task(&|spec| spec.resources.get_or_insert_default().limits.get_or_insert_default().memory_bytes = i64::from(number) << 30),
            task(&|spec| spec.restart.get_or_insert_default().max_attempts = number.into()),
            task(&|spec| spec.log_driver = Some(driver())),
            service(&|spec| spec.update.get_or_insert_default().parallelism = number.into()),
            service(&|spec| spec.rollback.get_or_insert_default().parallelism = number.into()),
            service(&|spec| spec.annotations.as_mut().unwrap().labels = labels()),
            cluster(&|spec| spec.annotations.get_or_insert_default().labels = labels()),
            op!(UpdateSecret, secret_id: "s1", spec: with(|spec: &mut SecretSpec| spec.annotations = Some(annotations()))),
            op!(UpdateConfig as UpdateConfigObject, config_id: "c1", spec: with(|spec: &mut ConfigSpec| spec.annotations = Some(annotations()))),
            create_service(name, service_spec(name, &[], &[])),
            create_secret(name, name, b"x"),
            create_config(name, name, b"x"),
            create_worker(name),
            op!(ImportSecrets, created: Vec::from_iter(imported.secret)),
            version(Change::Data(b"MARKER".to_vec()), is_on),
            version(Change::Keep(number.into()), false),
            version(Change::Supplied(with(|data: &mut SuppliedData| data.force = is_on)), false),
            network(&|spec| (spec.attachable, spec.internal) = (is_on, !is_on)),
            network(&|spec| spec.driver_config.get_or_insert_default().options = labels()),
            token(&|token| token.uses = number.into()),
            token(&|token| token.cidrs = names()),
            peers(&|policy| policy.per_day = number.into()),
            peers(&|policy| policy.cidrs = names()),
            peers(&|policy| policy.max_absence = seconds(number.into())),
            source(&|source| source.refresh_secs = number.into()),
            source(&|source| source.vault.get_or_insert_default().role = name.into()),
            source(&|source| source.grants = vec![with(|grant: &mut SourceGrant| grant.stack = name.into())]),
            identities(&|ca| ca.lifetime_secs = number.into()),
            identities(&|ca| ca.dns_suffixes = names()),
            op!(RemoveNode, node_id: "w1", force: is_on),
            op!(RemoveNetwork, network_id: name),
            op!(RemoveSource, name: name),
            op!(PurgeSecret, name: name),
            op!(SetSecretKeys, keys: with(|keys: &mut SecretKeys| keys.sealing_keys = vec![with(|key: &mut SealingKey| key.public_key = name.into())])),
            op!(StoreCertificate, node_id: "w1", certificate: certificate(IssuanceState::Issued, number)),
            op!(RevokeCertificates, node_id: "w1", reason: name),
            op!(RevokeJoinToken, token_id: name),
            op!(ApproveReturn, node_id: "w1", public_key_digest: [number]),
            op!(GrantReturn, node_id: "w1", addr: name),
            op!(UnlockMachine, node_id: MANAGER, addr: name),
            op!(MoveEngine, node_id: "w1", host_node_id: name),
            op!(AttachContainer, node_id: "w1", container_id: name),
            op!(SetReturnWindow, window: seconds(number.into())),
            op!(SetSecretRollout, safe: is_on),
            op!(SetNativeLimit, limit: number),
            op!(SetNetworkMtu, mtu: number),
            op!(NoteUnlockShares, shares: 3u32, threshold: number),
            op!(CreateUser, user: with(|user: &mut User| user.stacks = names())),
            op!(UpdateUser, user_id: "u1", stacks: names()),
            op!(RemoveUser, user_id: name),
            op!(IssueUserCertificate, user_id: "u1", certificate: UserCertificate::default(), host: name),
            op!(RevokeUserCertificates, user_id: "u1", serial: [number]),
            op!(ConfineStack, confinement: with(|stack: &mut Confinement| stack.add(StackGrant::parse("network", name).unwrap()))),
            op!(ReleaseStack, stack: name),
            op!(SetUsePolicy, object_id: "s1", policy: with(|policy: &mut UsePolicy| policy.stacks = names())),
            op!(NoteAccess, notes: [with(|note: &mut AccessNote| note.request = name.into())]),
            op!(NoteIdentities, services: [with(|identities: &mut IssuedIdentities| identities.serials = names())]),
            op!(StartAudit, origin: name),
            op!(RotateAuditKeys as StartAudit, origin: name),
            op!(RetireKeys, compromised: is_on),
        ]);
    }
    ops
}

/// Returns a command's records. A command whose conditions the fixture doesn't meet is described
/// without being applied, which can only give fewer details.
fn records(state: &State, op: &Op) -> String {
    let actor = with(|actor: &mut Actor| actor.client = Some(Box::default()));
    let mut state = state.clone();
    let entries = Entries::describe(&state, &actor, op).unwrap();
    let applied = state
        .clone()
        .apply(Command::new(actor, at(1000), op.clone()));
    let runs = applied.map_or_else(
        |_| entries.commit(&mut state, &[], &at(1000)),
        |applied| applied.audit,
    );
    runs.into_iter().map(|run| run.lines).collect()
}

#[test]
fn different_changes_give_different_records() {
    let state = fixture(AUDIT_DETAILS_LEVEL);
    let mut seen = BTreeMap::new();
    for op in changes(&state) {
        let records = records(&state, &op);
        assert!(!records.is_empty(), "{} has no record", op.kind());
        assert!(!records.contains("MARKER"), "{records}");
        if let Some(other) = seen.insert(records.clone(), op.kind()) {
            panic!("{other} and {} both give {records}", op.kind());
        }
    }
    // Decoding an empty message under each field number yields every kind of command.
    let all = (10..1000).filter_map(|number| {
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(number, &Vec::<u8>::new(), &mut bytes);
        Some(Command::decode(&bytes[..]).ok()?.op?.kind())
    });
    let covered = seen.into_values().chain(NOT_LISTED.split_whitespace());
    let (all, covered) = (BTreeSet::from_iter(all), BTreeSet::from_iter(covered));
    assert_eq!(Vec::from_iter(all.symmetric_difference(&covered)), [&""; 0]);
}

#[test]
fn a_record_names_only_the_variables_that_changed() {
    let mut state = fixture(AUDIT_DETAILS_LEVEL);
    let with_env = |state: &State, env: [&str; 3]| {
        let service = state.service("svc1").unwrap();
        let mut spec = service.spec.clone().unwrap();
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.env = env.map(str::to_owned).into();
        let version = service.meta.unwrap().version.unwrap().index;
        op!(UpdateService, service_id: "svc1", spec: spec, expected_version: version)
    };
    let first = with_env(&state, ["KEPT=1", "CHANGED=1", "REMOVED=1"]);
    run(&mut state, first).unwrap();
    let records = records(
        &state,
        &with_env(&state, ["KEPT=1", "CHANGED=2", "ADDED=1"]),
    );
    let lists = r#""before":["env=CHANGED","env=REMOVED"],"after":["env=CHANGED","env=ADDED"]"#;
    assert!(records.contains(lists), "{records}");
    let undone = self::records(
        &state,
        &op!(UpdateService, service_id: "svc1", rollback: true),
    );
    assert!(undone.contains(r#""before":["env=KEPT","#), "{undone}");
}

#[test]
fn a_confined_service_is_described_as_it_is_stored() {
    let mut state = fixture(AUDIT_DETAILS_LEVEL);
    let rule = StackGrant::parse("constraint", "node.role==worker").unwrap();
    let confinement = with(|stack: &mut Confinement| {
        stack.stack = "shop".into();
        stack.add(rule);
    });
    run(&mut state, op!(ConfineStack, confinement: confinement)).unwrap();
    let mut spec = service_spec("shop_web", &[], &[]);
    let task = spec.task.as_mut().unwrap();
    task.container.as_mut().unwrap().image = "nginx".into();
    task.networks = vec![with(|network: &mut NetworkAttachmentConfig| {
        network.target = "none".into()
    })];
    let create = create_service("shop_web", spec.clone());
    let created = records(&state, &create);
    assert!(
        created.contains("constraint=node.role==worker"),
        "{created}"
    );
    run(&mut state, create).unwrap();
    let deployed = records(
        &state,
        &op!(UpdateService, service_id: "shop_web", spec: spec),
    );
    assert!(
        !deployed.contains("\"before\":") && !deployed.contains("\"after\":"),
        "{deployed}"
    );
}

/// If this fails, managers of different versions would build different trees.
#[test]
fn records_have_no_details_while_older_managers_run() {
    let state = fixture(AUDIT_DETAILS_LEVEL - 1);
    for op in changes(&state) {
        let records = records(&state, &op);
        assert!(
            !records.contains("\"before\":") && !records.contains("\"after\":"),
            "{records}"
        );
    }
}
