use std::{collections::BTreeSet, fs, sync::Arc};

use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed},
};

use super::*;
use crate::{
    FirstManager, RestoredRoot,
    audit::start_command,
    backup::{OutdatedBackup, protection},
    objects::{
        AccessAuthority, AcmeAccount, AcmeSource, Certificate, DismissExposure, ExternalCa,
        IdentityAuthority, IdentityRoot, IssuanceState, JoinTokens, JwtSigningKey, ManagerStatus,
        NetworkKey, NetworkKeys, Reachability, RecordBackup, RemoveNode, RetireNetworkKeys,
        RevokeCertificates, RotateAccessAuthority, RotateNetworkKeys, SealingKey, SecretKeys,
        SecretSource, SetSource, StartAudit, UnlockKeyRecord, UpdateCluster, UpdateNode,
    },
    testing::{FlippingCipher, MANAGER, at, bootstrapped, certificate, node, run},
};

const NOW: time::OffsetDateTime = time::OffsetDateTime::UNIX_EPOCH;

/// The fields that hold each credential.
#[rustfmt::skip]
const FIELDS: &[(&str, &str)] = &[
    ("join_tokens", "JoinTokens.worker JoinTokens.manager Command.manager_token_secret"),
    ("node_ca", "RootCa.ca_key RootRotation.ca_key CaConfig.signing_ca_key"),
    ("trust_history_key", "TrustHistory.key ExtendTrustHistory.key"),
    ("network_keys", "NetworkKey.key RotateNetworkKeys.gossip RotateNetworkKeys.ipsec"),
    ("service_root", "IdentityRoot.key"),
    ("token_key", "JwtSigningKey.key"),
    ("sealing_key", "SealingKey.secret"),
    ("login_key", "JwtSigningKey.key"),
    ("acme_keys", "AcmeAccount.key"),
    ("unlock_key", "UnlockKeyRecord.key MachineRecord.secret"),
    ("audit_keys", "StartAudit.signing_key StartAudit.sealing_key AuditLog.earlier_sealing_keys"),
    ("user_ca", "AccessAuthority.key"),
    ("secrets", "SecretSpec.data ConfigSpec.data VersionChange.data SuppliedData.data \
        EarlierVersion.data RetainedValue.data RetainedValue.earlier HeldValue.digest \
        Driver.options ChangeVersions.digest_key UpdateSecret.digest_key \
        UpdateConfigObject.digest_key"),
    ("previous_sealing_keys", "SealingKey.secret"),
    ("registry_passwords", "ContainerSpec.PullOptions.registry_auth"),
    ("store_passwords", "VaultSource.secret_id"),
    ("outside_cas", "RootCa.ca_key IdentityRoot.key"),
];

/// The fields that could be mistaken for credentials.
const NOT_CREDENTIALS: &str = "
    AccessAuthority.cert AccessAuthority.hosts AcmeAccount.url AcmeAccount.thumbprint
    AuditLog.edge AuditLog.deliveries
    CaConfig.signing_ca_cert Driver.name EarlierVersion.object_id HeldValue.object_id HeldValue.name
    HeldValue.task_id HeldValue.task_name HeldValue.stack HeldValue.path IdentityRoot.cert
    IdentityRoot.cross_signed IdentityRoot.cross_signer JwtSigningKey.public_key KeyLedger.retired
    KeyLedger.exposed_to MachineRecord.public_key MachineRecord.hardware PastIssuer.key
    RefreshReport.secret_id RefreshReport.error RefreshReport.detail RetainedValue.name
    RetainedValue.stack RootCa.ca_cert RootCa.ca_cert_hash RootRotation.ca_cert
    RootRotation.cross_signed_ca_cert RootRotation.issuer_chain
    SealingKey.public_key StartAudit.origin TrustHistory.holders
    VaultSource.addresses VaultSource.ca_cert VaultSource.namespace VaultSource.mount
    VaultSource.auth_mount VaultSource.role VersionChange.object_id VersionChange.problem";

/// Returns the text and byte fields of the redacted messages, and all bytes that are named like
/// keys.
fn sensitive_fields() -> BTreeSet<String> {
    let (build, mut fields) = (include_str!("../../../codegen/objects.rs"), BTreeSet::new());
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/proto")).unwrap() {
        let (text, mut path) = (
            fs::read_to_string(file.unwrap().path()).unwrap(),
            Vec::new(),
        );
        for line in text.lines().filter_map(|line| line.split("//").next()) {
            let words: Vec<_> = line
                .split([' ', '<', '>', ','])
                .filter(|part| !part.is_empty())
                .collect();
            match words[..] {
                [kind, name, "{"] => path.push((kind == "message").then_some(name)),
                ["}"] => _ = path.pop(),
                [ref types @ .., name, "=", _] => {
                    let message = Vec::from_iter(path.iter().flatten().copied()).join(".");
                    let is_redacted = build.contains(&format!("\n    \"{message}\",\n"));
                    let is_key = ["key", "secret", "password"]
                        .iter()
                        .any(|suffix| name.ends_with(suffix))
                        && !name.ends_with("public_key");
                    if (types.contains(&"bytes") && (is_redacted || is_key))
                        || (types.contains(&"string") && is_redacted)
                    {
                        fields.insert(format!("{message}.{name}"));
                    }
                }
                _ => {}
            }
        }
    }
    fields
}

#[test]
fn every_field_that_may_hold_a_credential_has_a_row() {
    let names = CREDENTIALS.iter().map(|credential| credential.name);
    assert!(names.eq(FIELDS.iter().map(|field| field.0)));
    let known = FIELDS.iter().map(|field| field.1).chain([NOT_CREDENTIALS]);
    let known = known.flat_map(str::split_whitespace).map(str::to_owned);
    let (known, actual) = (known.collect(), sensitive_fields());
    let differences: Vec<_> = actual.symmetric_difference(&known).collect();
    assert!(
        differences.is_empty(),
        "add each new credential to `CREDENTIALS`, and list its fields in this test: {differences:?}"
    );
}

/// A cluster with every kind of key, and a source of keys that never repeat.
struct World {
    state: State,
    last_key: u32,
}

impl World {
    fn new() -> World {
        let (state, last_key) = (bootstrapped(), 0);
        let mut world = World { state, last_key };
        let mut cluster = Cluster::clone(world.state.cluster().unwrap());
        let mut key = |lamport_time| NetworkKey {
            key: world.key()[..16].to_vec(),
            lamport_time,
        };
        cluster.network_keys = Some(NetworkKeys {
            gossip: (1..4).map(&mut key).collect(),
            ipsec: (4..7).map(&mut key).collect(),
            ..NetworkKeys::default()
        });
        world.state.set_cluster(cluster);
        world.add_manager(MANAGER, 1);
        let start = world.audit_settings();
        world.run(Op::StartAudit(start));
        rotations().for_each(|credential| world.replace(credential));
        world.extend();
        world
    }

    fn key(&mut self) -> Vec<u8> {
        self.last_key += 1;
        format!("{:<32}", self.last_key).into_bytes()
    }

    fn audit_settings(&mut self) -> StartAudit {
        let settings = start_command("c", |_| Ok::<_, !>(())).unwrap();
        StartAudit {
            signing_key: self.key(),
            sealing_key: self.key(),
            ..settings
        }
    }

    fn run(&mut self, op: Op) {
        run(&mut self.state, op).unwrap();
    }

    fn extend(&mut self) {
        if let Some(op) = history::next_link(&self.state, MANAGER).unwrap() {
            self.run(Op::ExtendTrustHistory(op));
        }
    }

    fn update(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = Cluster::clone(self.state.cluster().unwrap());
        change(&mut cluster);
        let update = UpdateCluster {
            cluster: Some(cluster),
            expected_version: 0,
        };
        self.run(Op::UpdateCluster(Box::new(update)));
    }

    fn add_manager(&mut self, id: &str, serial: u8) {
        let mut added = node(id, NodeRole::Manager);
        added.ever_manager = true;
        added.manager_status = Some(ManagerStatus {
            reachability: Reachability::Reachable.into(),
            ..ManagerStatus::default()
        });
        added.certificate = Some(Certificate {
            role: NodeRole::Manager.into(),
            public_key_digest: vec![serial; 32],
            issuer: vec![1; 32],
            ..certificate(IssuanceState::Issued, serial)
        });
        let stamp = Stamp {
            version: self.state.version(),
            time: at(1000),
        };
        self.state.record_first_certificate(&added, &stamp);
        self.state.set_node(id, Some(added));
    }

    fn demote(&mut self, id: &str) {
        let mut demoted = crate::objects::Node::clone(self.state.node(id).unwrap());
        demoted.manager_status = None;
        self.state.set_node(id, Some(demoted));
        self.run(Op::UpdateNode(UpdateNode {
            node_id: id.into(),
            spec: node("", NodeRole::Worker).spec,
            role: Some(NodeRole::Worker.into()),
            expected_version: 0,
        }));
    }

    fn remove(&mut self, id: &str, force: bool) {
        let node_id = id.into();
        self.run(Op::RemoveNode(RemoveNode {
            node_id,
            force,
            ban_expires_at: None,
            is_failed_join: false,
        }));
    }

    fn revoke(&mut self, id: &str) {
        self.run(Op::RevokeCertificates(RevokeCertificates {
            node_id: id.into(),
            force: true,
            ..RevokeCertificates::default()
        }));
    }

    fn retire(&mut self, compromised: bool) {
        self.run(Op::RetireKeys(RetireKeys { compromised }));
    }

    /// Replaces a credential completely, with the command that its rotation ends with.
    fn replace(&mut self, credential: &Credential) {
        let key = self.key();
        let mut signer = JwtSigningKey::default();
        signer.key.clone_from(&key);
        let mut secret = (self.state.sources.keys.as_deref().cloned()).unwrap_or_default();
        let mut identity: IdentityAuthority = self.state.identity_settings();
        identity.root.get_or_insert_default();
        identity.jwt_key.get_or_insert_default();
        let op = match credential.method {
            Method::JoinTokens => {
                let (worker, manager) =
                    (format!("w{}", self.last_key), format!("m{}", self.last_key));
                let tokens = Some(JoinTokens { worker, manager });
                return self
                    .update(|cluster| cluster.root_ca.as_mut().unwrap().join_tokens = tokens);
            }
            Method::NodeCa => {
                let root = waxseal_ca::RootAuthority::generate(NOW + time::Duration::days(1));
                let cert = root.unwrap().cert_pem().into();
                return self.update(|cluster| cluster.root_ca.as_mut().unwrap().ca_cert = cert);
            }
            Method::UnlockKey => {
                let epoch = self.last_key.into();
                return self
                    .update(|cluster| cluster.unlock_key = Some(UnlockKeyRecord { key, epoch }));
            }
            Method::NetworkKeys => {
                self.run(Op::RetireNetworkKeys(RetireNetworkKeys {}));
                return (0..3).for_each(|_| self.rotate_network_keys());
            }
            Method::ServiceRoot => {
                let root: &mut IdentityRoot = identity.root.as_mut().unwrap();
                root.key = key;
                identity.into_op()
            }
            Method::TokenKey => IdentityAuthority {
                jwt_key: Some(signer),
                ..identity
            }
            .into_op(),
            Method::SealingKey => {
                let mut sealing = SealingKey::default();
                sealing.secret = key;
                secret.sealing_keys.insert(0, sealing);
                secret.into_op()
            }
            Method::LoginKey => SecretKeys {
                login_key: Some(signer),
                next_login_key: None,
                ..secret
            }
            .into_op(),
            Method::AcmeKeys => self.acme_source(&key, b""),
            Method::AuditKeys => Op::RotateAuditKeys(self.audit_settings()),
            Method::UserCa => {
                let mut authority = AccessAuthority::default();
                (authority.cert, authority.key) = (key.clone(), key);
                let authority = Some(authority);
                Op::RotateAccessAuthority(RotateAccessAuthority { authority })
            }
            Method::Automatic | Method::Operator => unreachable!("these have no rotation"),
        };
        self.run(op);
    }

    /// Returns the command that gives a source this account key, and stages another one.
    fn acme_source(&self, key: &[u8], next: &[u8]) -> Op {
        let [account, next_account] = [key, next].map(|key| {
            let mut account = AcmeAccount::default();
            account.key = key.to_vec();
            Some(account)
        });
        let old = self.state.source("public");
        Op::SetSource(SetSource {
            expected_version: crate::version_of(old.and_then(|source| source.meta.as_ref())),
            source: Some(SecretSource {
                name: "public".into(),
                refresh_secs: 1,
                acme: Some(Box::new(AcmeSource {
                    account,
                    next_account,
                    ..AcmeSource::default()
                })),
                ..SecretSource::default()
            }),
        })
    }

    fn rotate_network_keys(&mut self) {
        let keys = self.state.cluster().unwrap().network_keys.as_ref().unwrap();
        let expected = keys.current().unwrap().time;
        let [gossip, ipsec] = [(); 2].map(|()| self.key()[..16].to_vec());
        self.run(Op::RotateNetworkKeys(RotateNetworkKeys {
            gossip,
            ipsec,
            expected,
        }));
    }

    fn back_up(&mut self) -> State {
        let (backup, state_version) = (self.state.clone(), self.state.version());
        self.run(Op::RecordBackup(RecordBackup {
            state_version,
            has_recipients: true,
            is_piped: false,
        }));
        backup
    }

    /// Returns a backup's state after a restore that keeps the root.
    fn restore(&mut self, backup: &State) -> State {
        let mut restored = backup.clone();
        let first = FirstManager {
            node: node("new", NodeRole::Manager),
            now: at(5000),
            backup_at: Some(at(1000)),
            has_recipients: true,
            tokens: JoinTokens::default(),
            unlock_key: None,
            root: RestoredRoot::Kept,
            approves_nodes: false,
        };
        restored.restart_with(first).unwrap();
        run(&mut restored, Op::StartAudit(self.audit_settings())).unwrap();
        restored
    }

    fn exposed(&self) -> Vec<&'static str> {
        let keys = exposure(&self.state).into_iter().flat_map(|key| key.1);
        keys.map(|credential| credential.name).collect()
    }

    fn plan(&self, compromised: bool) -> (bool, bool) {
        let plan = plan_rotation(&self.state, compromised);
        (plan.continues, plan.compromised)
    }
}

fn rotations() -> impl Iterator<Item = &'static Credential> {
    let rows = CREDENTIALS.iter();
    rows.filter(|credential| !matches!(credential.method, Method::Automatic | Method::Operator))
}

fn row(method: Method) -> &'static Credential {
    rotations()
        .find(|credential| credential.method == method)
        .unwrap()
}

fn with_managers() -> World {
    let mut world = World::new();
    world.add_manager("m2", 2);
    world.add_manager("m3", 3);
    world.extend();
    world
}

#[test]
fn the_rotations_end_with_the_ones_that_a_resumed_run_relies_on() {
    let methods: Vec<_> = rotations().map(|credential| credential.method).collect();
    assert!(methods.starts_with(&[Method::JoinTokens, Method::NodeCa]));
    assert!(methods.ends_with(&[Method::UnlockKey, Method::AuditKeys, Method::UserCa]));
}

#[test]
fn a_revoked_manager_blocks_the_rotation_and_is_reported_until_every_key_is_replaced() {
    let mut world = with_managers();
    assert_eq!(check_rotation(&world.state, true), Ok(()));
    world.revoke("m2");
    assert_eq!(exposure(&world.state).unwrap().0, "m2");
    let refusal = check_rotation(&world.state, false).unwrap_err().to_string();
    assert!(refusal.contains("m2 is still a manager"), "{refusal}");
    // It may have received this key before its demotion.
    world.replace(row(Method::JoinTokens));
    world.demote("m2");
    assert_eq!(check_rotation(&world.state, true), Ok(()));
    for credential in rotations().filter(|credential| credential.method != Method::LoginKey) {
        assert_eq!(world.exposed()[0], credential.name);
        world.replace(credential);
    }
    assert!(exposure(&world.state).is_none());
    // The login key matters once a store can trust it.
    let source = Some(SecretSource {
        name: "corp".into(),
        refresh_secs: 60,
        ..SecretSource::default()
    });
    world.run(Op::SetSource(SetSource {
        source,
        expected_version: 0,
    }));
    assert_eq!(world.exposed(), ["login_key"]);
    world.replace(row(Method::LoginKey));
    world.retire(false);
    assert!(exposure(&world.state).is_none());
}

#[test]
fn a_forced_removal_is_reported_unless_the_keys_were_replaced_after_the_demotion() {
    for (force, replaces) in [(true, false), (true, true), (false, false)] {
        let mut world = with_managers();
        world.demote("m2");
        assert!(exposure(&world.state).is_none());
        rotations()
            .filter(|_| replaces)
            .for_each(|credential| world.replace(credential));
        world.remove("m2", force);
        let is_reported = force && !replaces;
        assert_eq!(exposure(&world.state).is_some(), is_reported);
        let dismissed = run(&mut world.state, Op::DismissExposure(DismissExposure {}));
        assert_eq!(dismissed.is_ok(), is_reported);
        assert!(exposure(&world.state).is_none());
    }
}

#[test]
fn nothing_is_tracked_below_the_level_but_an_earlier_demotion_still_counts() {
    let mut world = with_managers();
    let mut cluster = Cluster::clone(world.state.cluster().unwrap());
    (cluster.feature_level, cluster.key_ledger) = (RELEASE_0_4_LEVEL - 1, None);
    world.state.set_cluster(cluster);
    world.revoke("m3");
    world.demote("m2");
    world.replace(row(Method::SealingKey));
    assert!(ledger(&world.state).is_none() && check_rotation(&world.state, false).is_err());
    world.update(|cluster| cluster.feature_level = RELEASE_0_4_LEVEL);
    world.remove("m2", true);
    assert_eq!(world.exposed().len(), rotations().count() - 1);
}

#[test]
fn a_rotation_continues_unless_its_new_keys_may_have_leaked_too() {
    let mut world = with_managers();
    assert_eq!(world.plan(false), (false, false));
    world.retire(false);
    world.replace(row(Method::NodeCa));
    assert_eq!(
        [world.plan(false), world.plan(true)],
        [(true, false), (false, true)]
    );
    world.retire(true);
    world.replace(row(Method::NodeCa));
    assert_eq!([world.plan(false), world.plan(true)], [(true, true); 2]);
    world.demote("m2");
    // The rotation keeps its mode, and the keys that it had replaced are due again.
    assert_eq!([world.plan(false), world.plan(true)], [(true, true); 2]);
    let progress = row(Method::NodeCa).progress(&world.state);
    assert_eq!(progress, Some(Progress::Due));
    rotations().for_each(|credential| world.replace(credential));
    assert_eq!(world.plan(false), (false, false));
    world.demote("m3");
    assert_eq!(world.plan(false), (false, false));
}

#[test]
fn only_a_key_that_was_generated_after_the_retirement_is_staged() {
    let mut world = World::new();
    let stage = |world: &mut World| {
        let mut keys = SecretKeys::clone(world.state.secret_keys().unwrap());
        keys.next_login_key.get_or_insert_default().key = world.key();
        world.run(keys.into_op());
    };
    let progress = |world: &World, method| row(method).progress(&world.state).unwrap();
    stage(&mut world);
    world
        .update(|cluster| cluster.issuer_chain = cluster.root_ca.as_ref().unwrap().ca_cert.clone());
    world.retire(true);
    assert_eq!(progress(&world, Method::LoginKey), Progress::Due);
    stage(&mut world);
    assert_eq!(progress(&world, Method::LoginKey), Progress::Staged);
    assert_eq!(progress(&world, Method::NodeCa), Progress::Manual);
}

#[test]
fn routine_network_keys_and_a_backup_that_overlaps_a_change_are_judged_correctly() {
    let mut world = World::new();
    world.replace(row(Method::NodeCa));
    world.extend();
    assert_eq!(protection(&world.state).outdated, None);
    world.back_up();
    world.rotate_network_keys();
    assert_eq!(protection(&world.state).outdated, None);
    let state_version = world.state.version();
    world.replace(row(Method::TokenKey));
    world.run(Op::RecordBackup(RecordBackup {
        state_version,
        has_recipients: true,
        is_piped: false,
    }));
    assert_eq!(
        protection(&world.state).outdated,
        Some(OutdatedBackup::RevivesKey)
    );
}

#[test]
fn only_a_compromised_rotation_is_a_loss_of_trust() {
    for compromised in [false, true] {
        let mut world = World::new();
        let before = history::of(&world.state).unwrap().clone();
        world.retire(compromised);
        world.extend();
        let after = history::of(&world.state).unwrap();
        assert_eq!(after.has_former_manager, compromised);
        assert_eq!(after.floor > before.floor, compromised);
        assert_eq!(after.key != before.key, compromised);
    }
}

#[test]
fn a_canceled_join_is_not_reported_as_an_exposure() {
    for is_failed_join in [false, true] {
        let mut world = World::new();
        world.add_manager("m2", 2);
        world.demote("m2");
        world.run(Op::RemoveNode(RemoveNode {
            node_id: "m2".into(),
            force: true,
            ban_expires_at: None,
            is_failed_join,
        }));
        assert_eq!(exposure(&world.state).is_none(), is_failed_join);
    }
}

#[test]
fn the_operator_must_replace_an_external_ca() {
    let mut world = World::new();
    let mut cluster = Cluster::clone(world.state.cluster().unwrap());
    let (root, external) = (
        cluster.root_ca.as_mut().unwrap(),
        waxseal_ca::RootAuthority::generate(NOW + time::Duration::days(1)),
    );
    root.ca_cert = external.unwrap().cert_pem().into();
    root.ca_key.clear();
    let settings = cluster
        .spec
        .as_mut()
        .unwrap()
        .ca_config
        .get_or_insert_default();
    settings.external_cas.push(ExternalCa::default());
    world.state.set_cluster(cluster);
    world.retire(true);
    let progress = row(Method::NodeCa).progress(&world.state);
    assert_eq!(progress, Some(Progress::Manual));
    world
        .state
        .edit_ledger(|ledger| ledger.exposed_to = "m2".into());
    let (_, exposed) = exposure(&world.state).unwrap();
    assert!(
        exposed
            .iter()
            .any(|credential| credential.method == Method::NodeCa)
    );
}

#[test]
fn moving_the_same_root_to_an_external_ca_and_back_does_not_replace_it() {
    let mut world = with_managers();
    world.revoke("m2");
    for key in [Vec::new(), world.key()] {
        world.update(|cluster| cluster.root_ca.as_mut().unwrap().ca_key = key);
        assert!(world.exposed().contains(&"node_ca"));
    }
}

#[test]
fn a_backup_is_out_of_date_once_the_new_level_sets_the_floor() {
    let mut world = World::new();
    let mut cluster = Cluster::clone(world.state.cluster().unwrap());
    (cluster.feature_level, cluster.key_ledger) = (RELEASE_0_4_LEVEL - 1, None);
    cluster.trust_history.as_mut().unwrap().floor = 0;
    world.state.set_cluster(cluster);
    world.back_up();
    world.add_manager("m2", 2);
    world.extend();
    assert_eq!(protection(&world.state).outdated, None);
    world.update(|cluster| cluster.feature_level = RELEASE_0_4_LEVEL);
    assert_eq!(
        protection(&world.state).outdated,
        Some(OutdatedBackup::StrandsWorkers)
    );
}

proptest! {
    #![proptest_config(Config { cases: 48, rng_seed: RngSeed::Fixed(17), ..Config::default() })]

    /// Compares the decision with what a restore really does.
    #[test]
    fn a_backup_is_out_of_date_exactly_if_a_restore_would_lose_the_floor_or_revive_a_key(
        steps in vec(0..16usize, 1..14),
    ) {
        let mut world = World::new();
        let mut backup = world.back_up();
        for (serial, step) in (2..).zip(steps) {
            let id = format!("n{serial}");
            match (rotations().nth(step), step % 3) {
                (Some(credential), _) => world.replace(credential),
                (None, 0) => backup = world.back_up(),
                (None, kind) => {
                    world.add_manager(&id, serial);
                    world.extend();
                    if kind == 1 {
                        world.demote(&id);
                    }
                }
            }
            world.extend();
            world.state = State::restore(world.state.snapshot(), Arc::new(FlippingCipher)).unwrap();
            let restored = world.restore(&backup);
            let [old, new, now] = [&backup, &restored, &world.state].map(Holdings::of);
            let revives = CREDENTIALS.iter().any(|credential| {
                let is_revived = |key| credential.all_keys(&new).contains(key) && !credential.all_keys(&now).contains(key);
                credential.all_keys(&old).iter().any(is_revived)
            });
            let floor = |state| history::of(state).unwrap().floor;
            let expected = if floor(&backup) == floor(&world.state) {
                revives.then_some(OutdatedBackup::RevivesKey)
            } else {
                Some(OutdatedBackup::StrandsWorkers)
            };
            prop_assert_eq!(protection(&world.state).outdated, expected);
        }
    }

    #[test]
    fn exactly_the_keys_that_were_not_replaced_since_the_retirement_are_due(
        steps in vec(0..12usize, 1..24),
    ) {
        let (mut world, mut due) = (World::new(), BTreeSet::new());
        for step in steps {
            if let Some(credential) = rotations().nth(step) {
                world.replace(credential);
                due.remove(credential.name);
            } else {
                world.retire(true);
                due.extend(rotations().map(|credential| credential.name));
            }
            for it in rotations() {
                let expected = if due.contains(it.name) { Progress::Due } else { Progress::Replaced };
                prop_assert_eq!(it.progress(&world.state), Some(expected), "{}", it.name);
            }
            prop_assert_eq!(world.plan(true).0, !due.is_empty());
        }
    }
}

#[test]
fn a_new_acme_key_is_only_staged_until_its_account_replaces_the_old_one() {
    let mut world = World::new();
    let [old, new] = [world.key(), world.key()];
    let progress = |world: &World| row(Method::AcmeKeys).progress(&world.state).unwrap();
    world.run(world.acme_source(&old, b""));
    world.retire(false);
    assert_eq!(progress(&world), Progress::Due);
    assert!(rotates_key(&world.state, &world.acme_source(&old, &new)));
    world.run(world.acme_source(&old, &new));
    assert_eq!(progress(&world), Progress::Staged);
    assert!(is_retired_key(&world.state, &old) && !is_retired_key(&world.state, &new));
    world.extend();
    world.back_up();
    world.run(world.acme_source(&new, b""));
    assert_eq!(progress(&world), Progress::Replaced);
    assert_eq!(
        protection(&world.state).outdated,
        Some(OutdatedBackup::RevivesKey)
    );
}
