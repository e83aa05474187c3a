use std::assert_matches;

use super::*;
use crate::{
    objects::{RemoveSecret, RemoveService, SecretSpec, TaskState, UpdateService, command::Op},
    state::change::{Applied, Change},
    testing::{
        annotations, at, bootstrapped, command, create_config, create_secret, create_service,
        report, run, service_spec, with_running_service,
    },
};

fn update(
    state: &mut State,
    name: &str,
    data: &[u8],
    labels: &[(&str, &str)],
    version: u64,
) -> Result<Applied, Refusal> {
    let mut annotations = annotations(name);
    annotations.as_mut().unwrap().labels = labels
        .iter()
        .map(|(key, value)| ((*key).into(), (*value).into()))
        .collect();
    let op = Op::UpdateSecret(UpdateSecret {
        origin_change: None,
        digest_key: Vec::new(),
        secret_id: "s1".into(),
        expected_version: version,
        spec: Some(SecretSpec {
            annotations,
            data: data.into(),
            ..SecretSpec::default()
        }),
    });
    state.apply(command(2000, op))
}

fn remove(state: &mut State, id: &str) -> Result<Applied, Refusal> {
    let op = Op::RemoveSecret(RemoveSecret {
        secret_id: id.into(),
    });
    run(state, op)
}

#[test]
fn invalid_secrets_are_refused() {
    let mut state = bootstrapped();
    run(&mut state, create_secret("s1", "DB", b"x")).unwrap();
    let cases: [(&str, &str, &[u8], &str); 6] = [
        ("s2", "", b"x", "name must be provided"),
        ("s2", "-", b"x", "invalid name, only 64"),
        ("s2", "a", b"", "secret data must be larger than 0"),
        ("", "a", b"x", "malformed command: secret id is missing"),
        ("s2", "db", b"x", "secret db already exists"),
        ("s1", "a", b"x", "secret a already exists"),
    ];
    for (id, name, data, text) in cases {
        let refusal = run(&mut state, create_secret(id, name, data)).unwrap_err();
        assert!(refusal.to_string().starts_with(text), "{refusal}");
    }
    let too_large = vec![0; 512_000];
    assert!(run(&mut state, create_secret("s2", "a", &too_large)).is_err());
    run(&mut state, create_secret("s2", "a", &too_large[1..])).unwrap();
    assert_eq!(state.secret_payload_bytes("s2"), Some(511_999));
}

#[test]
fn templates_wait_until_all_managers_accept_them() {
    let mut state = bootstrapped();
    let template = |mut op: Op| {
        let driver = Some(Box::new(crate::objects::Driver {
            name: "golang".into(),
            ..Default::default()
        }));
        match &mut op {
            Op::CreateSecret(op) => {
                let spec = op.secret.as_mut().unwrap().spec.as_mut();
                spec.unwrap().templating = driver;
            }
            Op::CreateConfig(op) => {
                let spec = op.config.as_mut().unwrap().spec.as_mut();
                spec.unwrap().templating = driver;
            }
            _ => panic!("neither"),
        }
        op
    };
    // The template isn't checked here, because a later binary may accept it.
    let secret = || template(create_secret("s1", "db", b"{{ range .Later }}"));
    let config = || template(create_config("c1", "app", b"{{ range .Later }}"));
    let mut cluster = state.cluster().unwrap().as_ref().clone();
    cluster.feature_level = TEMPLATES_LEVEL - 1;
    let mut old = state.clone();
    old.set_cluster(cluster);
    for op in [secret(), config()] {
        let refusal = run(&mut old, op).unwrap_err().to_string();
        assert!(refusal.contains("requires feature level 4"), "{refusal}");
    }
    for op in [secret(), config()] {
        run(&mut state, op).unwrap();
    }
}

#[test]
fn the_stored_object_has_no_payload() {
    let mut state = bootstrapped();
    let applied = run(&mut state, create_secret("s1", "db", b"payload")).unwrap();
    let Change::Secret {
        old: None,
        new: Some(new),
    } = &applied.changes[0]
    else {
        panic!("not a new secret");
    };
    assert!(new.spec.as_ref().unwrap().data.is_empty());
    assert!(
        state
            .secret("s1")
            .unwrap()
            .spec
            .as_ref()
            .unwrap()
            .data
            .is_empty()
    );
    assert_eq!(state.secret_payload("s1").unwrap().as_slice(), b"payload");
    assert!(state.secret_payload("none").is_none());
}

#[test]
fn only_labels_change_and_the_payload_stays() {
    let mut state = bootstrapped();
    run(&mut state, create_secret("s1", "db", b"payload")).unwrap();
    for (name, data) in [
        ("DB", &b""[..]),
        ("other", b""),
        ("db", b"other"),
        ("", b""),
    ] {
        let refusal = update(&mut state, name, data, &[], 2).unwrap_err();
        assert_eq!(refusal, Refusal::OnlyLabels);
    }
    // The labels-only check runs before the version check.
    let refusal = update(&mut state, "x", b"", &[], 9).unwrap_err();
    assert_eq!(refusal, Refusal::OnlyLabels);
    for version in [0, 1, 3] {
        let refusal = update(&mut state, "db", b"payload", &[], version).unwrap_err();
        assert_eq!(refusal, Refusal::Stale);
    }
    update(&mut state, "db", b"payload", &[("k", "v")], 2).unwrap();
    let secret = state.secret("s1").unwrap();
    let labels = &secret
        .spec
        .as_ref()
        .unwrap()
        .annotations
        .as_ref()
        .unwrap()
        .labels;
    assert_eq!(labels["k"], "v");
    let meta = secret.meta.unwrap();
    assert_eq!(
        (meta.created_at, meta.updated_at),
        (Some(at(1000)), Some(at(2000)))
    );
    assert_eq!(state.secret_payload("s1").unwrap().as_slice(), b"payload");
    assert_matches!(
        run(&mut state, create_secret("s9", "Db", b"x")),
        Err(Refusal::NameTaken { .. })
    );
}

#[test]
fn a_secret_in_use_is_kept_and_the_users_are_named() {
    let mut state = with_running_service();
    let spec = service_spec("api", &[("s1", "db")], &[]);
    run(&mut state, create_service("svc0", spec)).unwrap();
    assert_eq!(
        remove(&mut state, "s1").unwrap_err().to_string(),
        "secret 'db' is in use by the following services: api, web"
    );
    assert_eq!(
        remove(&mut state, "none").unwrap_err().to_string(),
        "secret none not found"
    );
}

#[test]
fn a_previous_spec_prevents_the_removal_only_below_level_15() {
    let mut state = with_running_service();
    let in_use = "secret 'db' is in use by the following service: web";
    let without = || {
        Op::UpdateService(UpdateService {
            service_id: "svc1".into(),
            spec: Some(service_spec("web", &[], &[])),
            ..UpdateService::default()
        })
    };
    run(&mut state, without()).unwrap();
    remove(&mut state.clone(), "s1").unwrap();
    let mut cluster = state.cluster().unwrap().as_ref().clone();
    cluster.feature_level = 14;
    state.set_cluster(cluster);
    // The task has finished, but the rollback target still uses the secret.
    run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap();
    assert_eq!(remove(&mut state, "s1").unwrap_err().to_string(), in_use);
    run(&mut state, without()).unwrap();
    remove(&mut state, "s1").unwrap();
    assert!(state.secret("s1").is_none() && state.secret_payload("s1").is_none());
    run(&mut state, create_secret("s2", "db", b"new")).unwrap();
}

#[test]
fn a_task_uses_it_until_it_ends_or_its_service_is_removed() {
    let mut state = with_running_service();
    let mut ended = state.clone();
    run(&mut ended, report("w1", "t1", TaskState::Shutdown)).unwrap();
    assert!(ended.secret_users != state.secret_users);
    let gone = Op::RemoveService(RemoveService {
        service_id: "svc1".into(),
        ..Default::default()
    });
    assert_eq!(
        remove(&mut state, "s1").unwrap_err().to_string(),
        "secret 'db' is in use by the following service: web"
    );
    run(&mut state, gone).unwrap();
    remove(&mut state, "s1").unwrap();
}
