//! Tests origins, grants, retention, sealed files, and imports.

use std::{assert_matches, sync::Arc};

use time::OffsetDateTime;
use waxseal_autolock::{backup::Recipient, sealed_file};
use waxseal_secrets::Kind;

use super::*;
use crate::{
    PayloadId, Refusal, State,
    access::GrantKind,
    audit::start_command,
    backup::protection,
    objects::{
        ChangeVersions, Cluster, ConfineStack, Confinement, Driver, ImportSecrets, OriginChange,
        PurgeSecret, RemoveSecret, RemoveSource, Secret, SecretKeys, SecretOrigin, SecretSource,
        SecretSpec, SetSource, SetUsePolicy, SourceGrant, StackGrant, UpdateCluster, UpdateSecret,
        UsePolicy, VaultSource, VersionChange, command::Op, version_change::Change,
    },
    testing::*,
    version_of,
};

const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;
const MARKER: &str = "MARKER";

pub(super) fn parse(driver: &str, options: &[(&str, &str)]) -> Result<SecretOrigin, Refusal> {
    let options = options.iter().map(|(k, v)| ((*k).into(), (*v).into()));
    let mut spec = SecretSpec {
        driver: Some(Box::new(Driver {
            name: driver.into(),
            options: options.collect(),
        })),
        ..SecretSpec::default()
    };
    take_origin(&mut spec).map(Option::unwrap)
}

pub(crate) fn generated() -> SecretOrigin {
    parse("generate", &[("rotate", "1h")]).unwrap()
}

pub(super) fn sourced(reference: &str) -> SecretOrigin {
    parse("corp", &[("ref", reference)]).unwrap()
}

/// Returns the command that creates or replaces the source `corp`, with grants for stack `shop`.
pub(super) fn set_source(state: &State, prefixes: &[&str]) -> Op {
    let mut vault = VaultSource::default();
    vault.secret_id = MARKER.into();
    let grants = prefixes
        .iter()
        .map(|prefix| SourceGrant::new("Shop", prefix));
    Op::SetSource(SetSource {
        expected_version: version_of(state.source("corp").and_then(|source| source.meta.as_ref())),
        source: Some(SecretSource {
            name: "corp".into(),
            refresh_secs: DEFAULT_REFRESH_SECS,
            vault: Some(vault),
            grants: grants.collect(),
            meta: None,
            acme: None,
        }),
    })
}

pub(super) fn confine(state: &mut State, stack: &str, max_objects: &str) {
    let confinement = Some(Confinement {
        stack: stack.into(),
        grants: vec![StackGrant {
            kind: GrantKind::MaxObjects.into(),
            value: max_objects.into(),
        }],
        meta: None,
    });
    let op = ConfineStack {
        confinement,
        expected_version: 0,
    };
    run(state, Op::ConfineStack(op)).unwrap();
}

/// Returns a cluster in which the stacks `shop` and `bank` may have two secrets each, and `shop`
/// may read `shop/` from the source `corp`.
pub(super) fn cluster() -> State {
    let mut state = bootstrapped();
    let Ok(start) = start_command("cluster1", |_| Ok::<_, !>(()));
    run(&mut state, Op::StartAudit(start)).unwrap();
    confine(&mut state, "shop", "2");
    confine(&mut state, "bank", "2");
    let source = set_source(&state, &["shop/"]);
    run(&mut state, source).unwrap();
    let keys = SecretKeys::generate(&[1; 32], NOW).unwrap();
    run(&mut state, keys.into_op()).unwrap();
    state
}

fn secret(id: &str, name: &str, data: &[u8]) -> Secret {
    let Op::CreateSecret(op) = create_secret(id, name, data) else {
        unreachable!()
    };
    op.secret.unwrap()
}

pub(crate) fn create(id: &str, name: &str, data: &[u8], origin: Option<SecretOrigin>) -> Op {
    let mut secret = secret(id, name, data);
    secret.origin = origin.map(Box::new);
    Op::CreateSecret(crate::objects::CreateSecret {
        secret: Some(secret),
    })
}

pub(super) fn remove(id: &str) -> Op {
    Op::RemoveSecret(RemoveSecret {
        secret_id: id.into(),
    })
}

pub(super) fn purge(name: &str, secret_id: &str, only_if_expired: bool) -> Op {
    Op::PurgeSecret(PurgeSecret {
        name: name.into(),
        secret_id: secret_id.into(),
        only_if_expired,
        is_config: false,
    })
}

pub(super) fn versions(id: &str, change: Change) -> ChangeVersions {
    ChangeVersions {
        changes: vec![VersionChange {
            object_id: id.into(),
            change: Some(change),
            ..VersionChange::default()
        }],
        digest_key: vec![7; 32],
    }
}

pub(super) fn reloaded(state: &State) -> State {
    let mut restorer = crate::Restorer::new(Arc::new(FlippingCipher));
    for piece in state.freeze().pieces() {
        restorer.add(&piece).unwrap();
    }
    let reloaded = restorer.finish().unwrap();
    assert!(reloaded.snapshot() == state.snapshot());
    reloaded
}

#[test]
fn invalid_options_are_rejected_without_showing_unknown_values() {
    for (driver, option, value, expected) in [
        ("generate", "format", "words", "alphanumeric, hex"),
        ("generate", "length", "7", "8 to 1024"),
        ("generate", "length", "1025", "8 to 1024"),
        ("generate", "rotate", "59s", "from 1m"),
        ("generate", "rotate", "1h30", "a duration"),
        ("generate", "ref", MARKER, "no option \"ref\""),
        ("corp", "token", MARKER, "ref and field"),
    ] {
        let error = parse(driver, &[(option, value)]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains(MARKER), "{error}");
    }
    assert!(parse("generate", &[("rotate", "1h30m")]).is_ok());
    assert!(parse("generate", &[("format", "hex"), ("length", "9")]).is_err());
    assert!(parse("generate", &[("format", "base64"), ("length", "10")]).is_err());
}

#[test]
fn labels_become_options_and_a_driver_survives_a_round_trip() {
    let mut spec = secret("s", "s", b"").spec.unwrap();
    let labels = [("waxseal.source.ref", "a/b"), ("team", "x")];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    spec.annotations.as_mut().unwrap().labels = labels.into();
    spec.driver = Some(Box::new(sourced("other").to_driver()));
    assert!(take_origin(&mut spec.clone()).is_err());
    spec.driver.as_mut().unwrap().options.clear();
    assert_eq!(take_origin(&mut spec), Ok(Some(sourced("a/b"))));
    assert_eq!(spec.annotations.as_ref().unwrap().labels.len(), 1);
    let options = [("format", "hex"), ("length", "64"), ("rotate", "90s")];
    for origin in [generated(), parse("generate", &options).unwrap()] {
        spec.driver = Some(Box::new(origin.to_driver()));
        assert_eq!(take_origin(&mut spec), Ok(Some(origin)));
    }
    (spec.driver, spec.data) = (Some(Box::new(generated().to_driver())), b"x".into());
    assert!(take_origin(&mut spec).is_err());
}

#[test]
fn every_character_of_a_format_is_equally_likely() {
    for (format, letters, length) in [
        ("alphanumeric", 62, 992),
        ("hex", 16, 1024),
        ("base64", 64, 1024),
    ] {
        let origin = parse(
            "generate",
            &[("format", format), ("length", &length.to_string())],
        );
        let mut bytes = (0..=u8::MAX).cycle();
        let Ok(value) = origin.unwrap().generated().unwrap().generate(|buffer| {
            buffer.fill_with(|| bytes.next().unwrap());
            Ok::<_, !>(())
        });
        assert_eq!(value.len(), length);
        for letter in value.iter() {
            let count = value.iter().filter(|byte| *byte == letter).count();
            assert_eq!(count, length / letters, "{format}");
        }
    }
}

#[test]
fn a_confined_stack_reads_only_below_its_prefixes() {
    let state = cluster();
    let check = |name, reference| state.check_origin(name, &sourced(reference));
    for reference in [
        "bank/db",
        "shopping/db",
        "shop/../bank/db",
        "shop/./db",
        "shop//db",
        "/shop/db",
        "Shop/db",
        "shop/%2e%2e/bank",
        "shop/db?version=1",
        "shop/db#x",
        "shop/",
        "-shop",
        "shop\\..",
    ] {
        let error = check("SHOP_db", reference).unwrap_err();
        assert_matches!(error, Refusal::Denied { .. }, "{reference}");
    }
    let error = check("bank_db", "shop/db").unwrap_err().to_string();
    assert!(error.contains("`waxseal source allow corp --stack bank --prefix shop/db`"));
    let option = parse("corp", &[("ref", "shop/db"), ("field", "--help")]).unwrap();
    assert!(state.check_origin("shop_db", &option).is_err());
    assert!(check("other", "").is_err() && check("other", "a\nb").is_err());
    for (name, reference) in [
        ("shop_db", "shop"),
        ("shop_db", "shop/a/b.c"),
        ("other", "arn:aws:x"),
    ] {
        assert_eq!(check(name, reference), Ok(()));
    }
}

#[test]
fn a_label_cannot_change_the_subject_of_a_confined_secret() {
    let state = cluster();
    for (name, label, subject) in [
        ("SHOP_db", Some("bank"), "shop"),
        ("shop_db", None, "shop"),
        ("db", Some("Blog"), "blog"),
        ("blog_db", None, "_cluster"),
    ] {
        let mut named = annotations(name).unwrap();
        let label = label.map(|stack| (crate::versions::STACK_LABEL.to_owned(), stack.to_owned()));
        named.labels.extend(label);
        let fetch = state.fetch_for(Some(&named), &sourced("shop/db"));
        assert_eq!(fetch.unwrap().unwrap().subject, subject);
    }
}

#[test]
fn a_source_is_removed_only_when_unused_and_its_credential_is_then_erased() {
    let mut state = cluster();
    let remove_source = || {
        Op::RemoveSource(RemoveSource {
            name: "corp".into(),
        })
    };
    let created = create("s", "shop_db", MARKER.as_bytes(), Some(sourced("shop/db")));
    let changed = set_source(&state, &["shop", "other"]);
    for op in [created, changed] {
        let applied = run(&mut state, op).unwrap();
        assert_eq!(applied.audit.len(), 1);
        let shown = format!("{:?} {:?}", applied.audit[0].lines, state.source("corp"));
        assert!(shown.contains("corp") && !shown.contains(MARKER), "{shown}");
    }
    let error = run(&mut state, remove_source()).unwrap_err().to_string();
    assert!(error.contains("shop_db"), "{error}");
    run(&mut state, remove("s")).unwrap();
    assert!(run(&mut state, remove_source()).unwrap().changes[0].erases_versions());
    let error = run(&mut state, create("t", "db", b"x", Some(sourced("a")))).unwrap_err();
    assert!(error.to_string().contains("waxseal source add"), "{error}");
}

#[test]
fn removing_and_recreating_a_generated_secret_does_not_drop_its_policy() {
    let mut state = cluster();
    run(
        &mut state,
        create("s", "shop_db", b"first", Some(generated())),
    )
    .unwrap();
    let policy = UsePolicy {
        stacks: Vec::new(),
        services: vec!["shop_postgres".into()],
    };
    let op = SetUsePolicy {
        object_id: "s".into(),
        policy: Some(policy.clone()),
        ..SetUsePolicy::default()
    };
    run(&mut state, Op::SetUsePolicy(op)).unwrap();
    run(&mut state, remove("s")).unwrap();
    let mut state = reloaded(&state);
    run(
        &mut state,
        create("t", "shop_DB", b"second", Some(generated())),
    )
    .unwrap();
    let first = state.version_data(PayloadId::secret("t"), 1);
    assert_eq!(*first.unwrap(), b"first");
    assert_eq!(state.use_policy(PayloadId::secret("t")), Some(&policy));
}

#[test]
fn a_confined_stack_cannot_retain_more_values_than_its_limit() {
    let mut state = cluster();
    for name in ["shop_a", "shop_b", "bank_a", "shop_c"] {
        run(&mut state, create(name, name, b"x", Some(generated()))).unwrap();
        assert_eq!(run(&mut state, remove(name)).is_ok(), name != "shop_c");
    }
    assert!(run(&mut state, purge("shop_a", "", false)).unwrap().changes[0].erases_versions());
    run(&mut state, remove("shop_c")).unwrap();
}

#[test]
fn a_restore_restarts_retention_periods_and_rotation_schedules() {
    let mut state = cluster();
    run(&mut state, create("s", "gone", b"x", Some(generated()))).unwrap();
    run(&mut state, create("t", "kept", b"x", Some(generated()))).unwrap();
    run(&mut state, remove("s")).unwrap();
    let due = |state: &State| state.next_rotation(state.secret("t").unwrap());
    assert_eq!(due(&state), Some(1000 + 3600));
    let later = 1000 + 2 * RETENTION_SECS;
    let mut restored = crate::objects::Cluster::clone(state.cluster().unwrap());
    restored.history_gap = Some(at(later));
    state.set_cluster(restored);
    assert_eq!(due(&state), Some(later + 3600));
    let mut expire = |time| {
        state
            .apply(command(time, purge("gone", "", true)))
            .map(drop)
    };
    assert_eq!(expire(later + RETENTION_SECS - 1), Err(Refusal::Stale));
    assert_eq!(expire(later + RETENTION_SECS), Ok(()));
}

#[test]
fn a_sealed_file_opens_only_for_its_secret_and_while_its_key_is_kept() {
    let mut state = cluster();
    let first = sealed_file::public_key(&[1; 32]);
    let recipient = Recipient::parse(&first).unwrap();
    let random = [9; sealed_file::RANDOM_BYTES];
    let file = sealed_file::seal("bank_key", b"value", &recipient, &random).unwrap();
    let open = |state: &State, kind, name| {
        let mut data = file.clone().into_bytes();
        state.open_if_sealed(kind, name, &mut data).map(|()| data)
    };
    assert!(open(&state, Kind::Secret, "shop_key").is_err());
    assert!(open(&state, Kind::Config, "bank_key").is_err());
    let mut keys = SecretKeys::clone(state.secret_keys().unwrap());
    assert!(keys.remove_sealing_key(&first).is_err());
    keys.rotate_sealing_key(&[2; 32], NOW).unwrap();
    run(&mut state, keys.clone().into_op()).unwrap();
    assert_eq!(run(&mut state, keys.into_op()).unwrap_err(), Refusal::Stale);
    assert_eq!(
        open(&reloaded(&state), Kind::Secret, "bank_key").unwrap(),
        b"value"
    );
    let mut keys = SecretKeys::clone(state.secret_keys().unwrap());
    keys.remove_sealing_key(&first).unwrap();
    assert!(run(&mut state, keys.into_op()).unwrap().changes[0].erases_versions());
    assert!(open(&state, Kind::Secret, "bank_key").is_err());
}

#[test]
fn the_next_login_key_signs_only_after_it_is_activated() {
    let mut keys = SecretKeys::generate(&[1; 32], NOW).unwrap();
    let header = |keys: &SecretKeys| {
        let token = keys.login_token("cluster1", ("corp", "shop"), NOW).unwrap();
        token.split('.').next().unwrap().to_owned()
    };
    let before = header(&keys);
    assert!(keys.activate_login_key().is_err());
    keys.rotate_login_key().unwrap();
    assert!(keys.rotate_login_key().is_err());
    let [_, next] = keys.public_login_keys();
    assert_eq!(header(&keys), before);
    keys.activate_login_key().unwrap();
    assert_ne!(header(&keys), before);
    assert_eq!(keys.public_login_keys(), [next, String::new()]);
}

#[test]
fn an_import_applies_completely_or_not_at_all() {
    let mut state = cluster();
    run(&mut state, create_secret("s", "shop_old", b"old")).unwrap();
    let import = |names: &[&str], data: &[u8]| {
        Op::ImportSecrets(ImportSecrets {
            created: names
                .iter()
                .map(|name| secret(name, name, b"new"))
                .collect(),
            updated: Some(versions("s", Change::Data(data.into()))),
        })
    };
    let before = state.snapshot();
    for (op, expected) in [
        (import(&["a", "_b"], b"new"), "\"_b\""),
        (import(&["a", "A"], b"new"), "twice"),
        (import(&["a", "SHOP_OLD"], b"new"), "twice"),
        (import(&["shop_a", "shop_b"], b"new"), "--max-objects 3"),
        (import(&["a"], b""), "larger than 0"),
    ] {
        let error = run(&mut state, op).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(state.snapshot() == before);
    }
    let applied = run(&mut state, import(&["shop_a", "bank_a"], b"new")).unwrap();
    assert_eq!(
        (applied.current_versions, applied.changes.len()),
        (vec![2], 3)
    );
    assert_eq!(applied.audit[0].lines.lines().count(), 3);
    for id in ["s", "shop_a", "bank_a"] {
        assert_eq!(*state.secret_payload(id).unwrap(), b"new");
    }
}

#[test]
fn nothing_is_stored_below_the_feature_level() {
    let mut state = bootstrapped();
    let mut old = crate::objects::Cluster::clone(state.cluster().unwrap());
    old.feature_level = crate::state::replay_levels::SOURCES_LEVEL - 1;
    state.set_cluster(old);
    for op in [
        set_source(&state, &[]),
        create("s", "s", b"x", Some(generated())),
    ] {
        let error = run(&mut state, op).unwrap_err().to_string();
        assert!(error.contains("requires feature level 13"), "{error}");
    }
}

#[test]
fn releasing_a_stack_protects_its_retained_values_and_removes_its_grants() {
    let mut state = cluster();
    run(&mut state, create("s", "shop_db", b"x", Some(generated()))).unwrap();
    run(&mut state, remove("s")).unwrap();
    let stack = "shop".to_owned();
    run(
        &mut state,
        Op::ReleaseStack(crate::objects::ReleaseStack { stack }),
    )
    .unwrap();
    run(&mut state, create("t", "shop_db", b"y", Some(generated()))).unwrap();
    assert_eq!(
        state.use_policy(PayloadId::secret("t")).unwrap().stacks,
        ["shop"]
    );
    assert_eq!(state.source("corp").unwrap().grants, []);
}

#[test]
fn confining_a_stack_never_gives_it_another_stacks_retained_value() {
    let mut state = cluster();
    for (name, stack) in [("web_eu_pw", "web_eu"), ("web_pw", "web"), ("web_key", "")] {
        let mut secret = secret(name, name, b"x");
        secret.origin = Some(Box::new(generated()));
        let annotations = secret.spec.as_mut().unwrap().annotations.as_mut().unwrap();
        let label = (crate::versions::STACK_LABEL.into(), stack.into());
        annotations
            .labels
            .extend((!stack.is_empty()).then_some(label));
        let secret = Some(secret);
        let create = Op::CreateSecret(crate::objects::CreateSecret { secret });
        run(&mut state, create).unwrap();
        run(&mut state, remove(name)).unwrap();
    }
    let mut state = reloaded(&state);
    let adopted = state.objects_without_stack_label("web");
    assert_eq!(adopted, ["removed secret web_key"]);
    let op = ConfineStack {
        confinement: Some(Confinement {
            stack: "web".into(),
            ..Confinement::default()
        }),
        expected_version: 0,
    };
    let refusal = run(&mut state, Op::ConfineStack(op)).unwrap_err();
    assert!(refusal.to_string().contains("--retained web_eu_pw"));
    run(&mut state, purge("web_eu_pw", "", false)).unwrap();
    confine(&mut state, "web", "2");
}

#[test]
fn a_retained_value_that_two_stacks_could_own_blocks_confinement_until_it_has_a_label() {
    let mut state = cluster();
    run(
        &mut state,
        create("s", "web_eu_pw", b"x", Some(generated())),
    )
    .unwrap();
    run(&mut state, remove("s")).unwrap();
    let web = Confinement {
        stack: "web".into(),
        ..Confinement::default()
    };
    let violations = state.review_confinement(&web).unwrap().violations;
    let fix = "waxseal secret create web_eu_pw --driver generate --label";
    assert!(violations[0].problem.contains(fix));
    let mut shadowed = state.clone();
    run(&mut shadowed, create_secret("u", "web_eu_pw", b"z")).unwrap();
    let problem = &shadowed.review_confinement(&web).unwrap().violations[0].problem;
    assert!(!problem.contains(fix) && problem.contains("now has this name"));
    let mut secret = secret("t", "web_eu_pw", b"y");
    secret.origin = Some(Box::new(generated()));
    let annotations = secret.spec.as_mut().unwrap().annotations.as_mut().unwrap();
    let label = crate::versions::STACK_LABEL.into();
    annotations.labels.insert(label, "web".into());
    let secret = Some(secret);
    run(
        &mut state,
        Op::CreateSecret(crate::objects::CreateSecret { secret }),
    )
    .unwrap();
    assert!(
        state
            .review_confinement(&web)
            .unwrap()
            .violations
            .is_empty()
    );
    assert_eq!(
        *state.version_data(PayloadId::secret("t"), 1).unwrap(),
        b"x"
    );
}

#[test]
fn a_rescued_value_is_protected_although_its_secret_isnt_generated() {
    let mut state = cluster();
    run(&mut state, create("s", "pw", b"from a file", None)).unwrap();
    let held = crate::objects::HeldValue {
        name: "pw".into(),
        digest: crate::objects::HeldValue::digest_of(b"rescued"),
        ..Default::default()
    };
    let mut node = crate::objects::Node::clone(state.nodes().next().unwrap());
    node.unsaved_values.get_or_insert_default().values = vec![held.clone()];
    state.set_node(&node.id.clone(), Some(node));
    assert!(protection(&state).unsaved.is_empty());
    for (data, is_saved) in [("wrong", false), ("rescued", true)] {
        let update = versions("s", Change::Data(data.into()));
        run(&mut state, Op::ChangeVersions(update)).unwrap();
        assert_eq!(state.unsaved().has_saved("n", &held), is_saved);
        assert_eq!(protection(&state).unsaved, ["pw"]);
    }
    run(&mut state, remove("s")).unwrap();
    assert!(state.unsaved().has_saved("n", &held));
}

#[test]
fn a_node_waits_for_a_sourced_value_until_the_source_has_been_read_again() {
    let mut state = cluster();
    let held = crate::objects::HeldValue {
        name: "pw".into(),
        is_from_source: true,
        ..Default::default()
    };
    assert!(state.unsaved().has_saved("n", &held));
    run(
        &mut state,
        create("s", "pw", b"x", Some(sourced("kv/db#pw"))),
    )
    .unwrap();
    for (recovered_at, waits) in [(2_000_000_000, true), (0, false)] {
        let mut restored = Cluster::clone(state.cluster().unwrap());
        restored.history_gap = Some(at(recovered_at));
        state.set_cluster(restored);
        assert_eq!(state.unsaved().has_saved("n", &held), !waits);
    }
}

#[test]
fn adding_a_schedule_does_not_rotate_an_old_value_immediately() {
    let mut state = cluster();
    run(&mut state, create_secret("s", "db", b"x")).unwrap();
    let op = Op::UpdateSecret(crate::objects::UpdateSecret {
        secret_id: "s".into(),
        expected_version: state.version(),
        spec: secret("s", "db", b"").spec,
        digest_key: vec![1; 32],
        origin_change: Some(crate::objects::OriginChange {
            origin: Some(generated()),
        }),
    });
    state.apply(command(9000, op)).unwrap();
    assert_eq!(
        state.next_rotation(state.secret("s").unwrap()),
        Some(9000 + 3600)
    );
}

#[test]
fn the_first_generated_value_survives_any_number_of_rotations() {
    let mut state = cluster();
    run(
        &mut state,
        create("s1", "shop_db", b"first", Some(generated())),
    )
    .unwrap();
    let mut rotate = |now: i64| {
        let op = versions("s1", Change::Data(now.to_string().into()));
        state.apply(command(now, Op::ChangeVersions(op))).unwrap();
        assert_eq!(
            *state.version_data(PayloadId::secret("s1"), 1).unwrap(),
            b"first"
        );
        state
            .history(PayloadId::secret("s1"))
            .unwrap()
            .versions
            .len()
    };
    assert_eq!((1000..1200).map(&mut rotate).max(), Some(100));
    // Ten recent versions, the first one, and the one that has just left the recent ones.
    assert_eq!(rotate(1200 + RETENTION_SECS), 12);
}

/// A path is written and recreated in every possible order, and any earlier write can be served.
#[test]
fn only_later_writes_are_accepted_from_a_store() {
    let state = cluster();
    for recreations in 0..64_u32 {
        for reads in 1..64_u32 {
            let mut version = 0;
            let writes: Vec<_> = (0..6)
                .map(|index| {
                    version = if recreations >> index & 1 == 1 {
                        1
                    } else {
                        version + 1
                    };
                    crate::objects::StoreRevision {
                        version,
                        written_at: (index + 1) * 10_000_000,
                        ..Default::default()
                    }
                })
                .collect();
            let mut origin = sourced("shop/db");
            for read in (0..6).filter(|index| reads >> index & 1 == 1) {
                origin.revision = state.revision_to_record(&origin, Some(&writes[read]));
                assert_eq!(state.revision_to_record(&origin, Some(&writes[read])), None);
                for (index, write) in writes.iter().enumerate() {
                    assert_eq!(
                        write.precedes(origin.revision.as_ref().unwrap()),
                        index < read
                    );
                }
            }
        }
    }
}

#[test]
fn an_upgrade_protects_values_that_were_generated_before_a_change_of_supplier() {
    let first = b"0123456789abcdef".as_slice();
    // The last file repeats the secret's second value, so it doesn't create a version.
    for (origin, first, supplier, file, is_retained) in [
        (Some(generated()), first, None, "typed", true),
        (
            Some(generated()),
            first,
            Some(sourced("shop/db")),
            "stored",
            true,
        ),
        (None, b"0123456789abcdef\n", None, "typed", false),
        (Some(generated()), first, None, "second", true),
    ] {
        let Op::Bootstrap(mut old) = bootstrap() else {
            unreachable!()
        };
        old.cluster.as_mut().unwrap().feature_level = 13;
        let mut state = State::new(Arc::new(FlippingCipher));
        let source = set_source(&state, &["shop/"]);
        let second = versions("s", Change::Data("second".into()));
        for op in [
            Op::Bootstrap(old),
            source,
            create("s", "db", first, origin),
            Op::ChangeVersions(second),
        ] {
            run(&mut state, op).unwrap();
        }
        let switch = UpdateSecret {
            secret_id: "s".into(),
            expected_version: state.version(),
            spec: secret("s", "db", file.as_bytes()).spec,
            digest_key: vec![3; 32],
            origin_change: Some(OriginChange { origin: supplier }),
        };
        run(&mut state, Op::UpdateSecret(switch)).unwrap();

        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = 15;
        let upgrade = UpdateCluster {
            cluster: Some(cluster),
            expected_version: 0,
        };
        run(&mut state, Op::UpdateCluster(Box::new(upgrade))).unwrap();
        state = reloaded(&state);
        run(&mut state, remove("s")).unwrap();
        run(&mut state, create("t", "db", b"new", Some(generated()))).unwrap();
        assert_eq!(*state.secret_payload("t").unwrap(), b"new");
        state = reloaded(&state);
        run(
            &mut state,
            Op::ChangeVersions(versions("t", Change::Rollback(1))),
        )
        .unwrap();
        assert_eq!(
            *state.secret_payload("t").unwrap() == first,
            is_retained,
            "{file}"
        );
    }
}

#[test]
fn a_generated_secret_outside_a_stack_gets_a_new_value_and_can_roll_back() {
    let mut state = cluster();
    let value = |state: &State| state.secret_payload("s").unwrap().to_vec();
    let recreate = |state: &mut State, data: &[u8]| {
        run(state, remove("s")).unwrap();
        *state = reloaded(state);
        let created = run(state, create("s", "pw", data, Some(generated()))).unwrap();
        assert_matches!(created.changes[0], crate::Change::Secret { old: None, .. });
        assert_eq!(value(state), data);
        assert_eq!(state.secret("s").unwrap().generated_in, created.version);
    };
    let roll_back = |state: &mut State, version| {
        let op = versions("s", Change::Rollback(version));
        run(state, Op::ChangeVersions(op)).unwrap();
        value(state)
    };
    run(&mut state, create("s", "pw", b"first", Some(generated()))).unwrap();
    for data in [b"second", b"third!"] {
        recreate(&mut state, data);
        assert_eq!(roll_back(&mut state, 0), b"first");
    }
    // The history's limit doesn't make an old value current or erase the first one.
    (0..150).for_each(|round| recreate(&mut state, &[round]));
    assert_eq!(state.secret("s").unwrap().history().versions.len(), 100);
    assert_eq!(roll_back(&mut state, 0), [148]);
    assert_eq!(roll_back(&mut state, 1), b"first");
}

#[test]
fn a_stack_and_an_earlier_level_reuse_a_generated_value() {
    for (level, stack) in [(18, ""), (19, "blog")] {
        let mut state = cluster();
        state.set_cluster(Cluster {
            feature_level: level,
            ..Cluster::clone(state.cluster().unwrap())
        });
        for data in [b"old", b"new"] {
            let mut secret = secret("s", "blog_pw", data);
            secret.origin = Some(Box::new(generated()));
            let annotations = secret.spec.as_mut().unwrap().annotations.as_mut().unwrap();
            annotations.labels = [(crate::versions::STACK_LABEL.into(), stack.into())].into();
            let secret = Some(secret);
            let create = crate::objects::CreateSecret { secret };
            run(&mut state, Op::CreateSecret(create)).unwrap();
            assert_eq!(**state.secret_payload("s").unwrap(), *b"old");
            run(&mut state, remove("s")).unwrap();
        }
    }
}
