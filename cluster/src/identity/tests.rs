//! Tests labels, names, and changes to the authority.

use std::sync::Arc;

use time::{Duration, OffsetDateTime};
use waxseal_ca::{
    NodeKey,
    service::{JwtKey, ServiceCa, TrustDomain, is_service_certificate},
};

use super::*;
use crate::{
    PlainCipher, Refusal, Restorer,
    objects::{
        Confinement, FileOwner, IdentityAuthority, Mount, Network, NetworkAttachmentConfig,
        NetworkSpec, RemoveService, RenewIdentities, ServiceSpec, TaskState, command::Op,
        task_change::Change,
    },
    testing::{
        annotations, bootstrapped, change_tasks, create_service, create_worker, report, run,
        service_spec, task_of,
    },
};

const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH.saturating_add(Duration::days(20_000));

/// Returns a service with an identity. Each label is `SUFFIX=VALUE`.
fn spec(name: &str, labels: &[&str]) -> ServiceSpec {
    let mut spec = service_spec(name, &[], &[]);
    for label in ["=true"].iter().chain(labels) {
        let (suffix, value) = label.split_once('=').unwrap();
        let labels = &mut spec.annotations.as_mut().unwrap().labels;
        labels.insert(format!("{LABEL}{suffix}"), value.to_owned());
    }
    spec
}

fn container(spec: &mut ServiceSpec) -> &mut crate::objects::ContainerSpec {
    spec.task
        .get_or_insert_default()
        .container
        .as_mut()
        .unwrap()
}

fn change(
    state: &mut State,
    edit: impl FnOnce(&mut IdentityAuthority) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let mut authority = state.identity_authority_or_new(NOW)?;
    edit(&mut authority)?;
    run(state, authority.into_op()).map(drop)
}

fn configure(state: &mut State, edit: impl FnOnce(&mut SettingsChange)) -> Result<(), Refusal> {
    let mut settings = SettingsChange::default();
    edit(&mut settings);
    change(state, |ca| ca.change(&settings, NOW))
}

/// Returns a cluster that allows names below `svc.test`, and whose stack `shop` is confined.
fn cluster() -> State {
    let mut state = bootstrapped();
    configure(&mut state, |change| {
        change.added_suffixes = vec![".SVC.test".into(), "a.svc.test".into()]
    })
    .unwrap();
    let confinement = Confinement {
        stack: "shop".into(),
        ..Confinement::default()
    };
    (state.access.confinements).insert("shop".into(), Arc::new(confinement));
    for name in ["front", "shop_back", "ingress", "example.com"] {
        let network = Network {
            id: name.into(),
            spec: Some(NetworkSpec {
                annotations: annotations(name),
                ingress: name == "ingress",
                ..NetworkSpec::default()
            }),
            ..Network::default()
        };
        state.networks.insert(name.into(), Arc::new(network));
    }
    state
}

/// Returns a cluster with the task `t1` of the service `web` on the worker `w1`.
fn with_task() -> State {
    let mut state = bootstrapped();
    change(&mut state, |_| Ok(())).unwrap();
    run(&mut state, create_worker("w1")).unwrap();
    let spec = spec("web", &[]);
    let identity = settings_of(&spec);
    run(&mut state, create_service("s1", spec)).unwrap();
    let task = Task {
        identity,
        ..task_of(&state, "s1", "t1", "w1")
    };
    run(&mut state, change_tasks([Change::Create(task)])).unwrap();
    state
}

#[test]
fn mistakes_in_labels_are_rejected() {
    let state = cluster();
    let mut on_container = service_spec("web", &[], &[]);
    (container(&mut on_container).labels).insert(LABEL.into(), "true".into());
    let mut without_switch = spec("web", &[".pkcs12=true"]);
    without_switch
        .annotations
        .as_mut()
        .unwrap()
        .labels
        .remove(LABEL);
    let mut with_secret = service_spec("web", &[("s", "identity")], &[]);
    with_secret.annotations = spec("web", &[]).annotations;
    let with_mount = |target: &str, readonly| {
        let mut spec = spec("web", &[]);
        container(&mut spec).mounts.push(Mount {
            target: target.into(),
            readonly,
            ..Mount::default()
        });
        spec
    };
    for (spec, message) in [
        (spec("web", &["=yes"]), "true or false"),
        (spec("web", &[".lifetime=59s"]), "from 1m to 90d"),
        (spec("web", &[".lifetime=91d"]), "from 1m to 90d"),
        (spec("web", &[".owner=postgres"]), "numeric"),
        (spec("web", &[".owner=-1"]), "numeric"),
        (spec("web", &[".ttl=1h"]), "is unknown"),
        (spec("web", &[".jwt.../x=vault"]), "invalid token name"),
        (spec("web", &[".jwt.vault="]), "an audience"),
        (spec("web", &[".dns=*.svc.test"]), "without wildcards"),
        (spec("web", &[".dns=10.0.0.1"]), "DNS names"),
        (spec("web", &[".dns=svc.test"]), "allowed suffix"),
        (spec("web", &[".dns=websvc.test"]), "allowed suffix"),
        (spec("shop_web", &[".dns=web.svc.test"]), "confined stack"),
        (
            spec("shop_web", &[".dns=shop.bank.svc.test"]),
            "confined stack",
        ),
        (spec("Swarm-Manager", &[]), "another name"),
        (on_container, "deploy.labels"),
        (without_switch, "has no effect without"),
        (with_secret, "conflicts"),
        (
            with_mount("/var/run/secrets//identity/tls.crt", false),
            "conflicts",
        ),
        (with_mount("/var/run/secrets", false), "conflicts"),
        (with_mount("/run/secrets/", true), "conflicts"),
    ] {
        let error = state
            .check_identity_labels(&spec, None)
            .unwrap_err()
            .to_string();
        assert!(error.contains(message), "{message}: {error}");
    }
    let outdated = spec("web", &[".dns=web.gone.test"]);
    state
        .check_identity_labels(&outdated, Some(&outdated))
        .unwrap();
}

#[test]
fn the_owner_defaults_to_a_numeric_user() {
    for (user, labels, owner) in [
        ("", &[][..], None),
        ("postgres", &[], None),
        ("1000", &[], Some((1000, 0))),
        ("1000:staff", &[], Some((1000, 0))),
        ("1000:50", &[], Some((1000, 50))),
        ("1000", &[".owner=999:998"], Some((999, 998))),
    ] {
        let mut spec = spec("web", labels);
        container(&mut spec).user = user.into();
        let owner = owner.map(|(uid, gid)| FileOwner { uid, gid });
        assert_eq!(settings_of(&spec).unwrap().owner, owner, "{user}");
    }
}

/// Returns the names without their `tasks.` forms, and the warnings.
fn names(name: &str, dns: &str, networks: &[(&str, &[&str])]) -> (String, String) {
    let (state, mut spec) = (cluster(), spec(name, &[&format!(".dns={dns}")]));
    let attachments = networks
        .iter()
        .map(|(target, aliases)| NetworkAttachmentConfig {
            target: (*target).into(),
            aliases: aliases.iter().map(|alias| (*alias).into()).collect(),
            ..NetworkAttachmentConfig::default()
        });
    spec.task.get_or_insert_default().networks = attachments.collect();
    let mut names = state.identity_names(&Task {
        identity: settings_of(&spec),
        spec: spec.task.clone(),
        service_annotations: spec.annotations.clone(),
        ..Task::default()
    });
    assert_eq!(names[1], format!("tasks.{}", names[0]));
    assert!(names.len() <= 100);
    names.retain(|name| !name.starts_with("tasks."));
    (
        names.join(" "),
        state.identity_name_warnings(&spec).join("\n"),
    )
}

#[test]
fn only_valid_and_allowed_names_are_included() {
    let aliases = [
        "WWW",
        "*.example.com",
        "a b",
        "swarm-ca",
        "bank.com",
        "x.svc.test",
    ];
    let networks: [(&str, &[&str]); 3] =
        [("front", &aliases), ("ingress", &[]), ("example.com", &[])];
    let (included, warnings) = names("Web", "web.svc.test", &networks);
    assert_eq!(
        included,
        "web web.svc.test web.front www www.front x.svc.test"
    );
    assert!(
        warnings.contains(r#""*.example.com", "a b", "bank.com", "swarm-ca""#),
        "{warnings}"
    );
    let many: Vec<String> = (0..60).map(|n| format!("a{n}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert!(
        names("web", "web.svc.test", &[("front", &many)])
            .1
            .contains("more")
    );
}

#[test]
fn a_confined_stack_gets_only_its_own_names() {
    let aliases = [
        "web",
        "bank_db",
        "shop_www",
        "db.svc.test",
        "shop.x.a.svc.test",
        "www.shop.svc.test",
    ];
    let networks: [(&str, &[&str]); 2] = [("shop_back", &aliases), ("front", &["db"])];
    assert_eq!(
        names("shop_web", "shop.svc.test", &networks).0,
        "shop_web shop.svc.test shop_web.shop_back web.shop_back bank_db.shop_back shop_www \
         shop_www.shop_back www.shop.svc.test shop_web.front"
    );
}

#[test]
fn removing_a_nested_suffix_never_gives_its_names_to_a_confined_stack() {
    let mut state = cluster();
    let nested = ["shop.svc.test", "eu.shop.svc.test"];
    configure(&mut state, |change| {
        change.added_suffixes = nested.map(Into::into).into()
    })
    .unwrap();
    for (removed, is_allowed) in [
        (&["shop.svc.test"][..], false),
        (&["shop.svc.test", "svc.test"], true),
        (&["eu.shop.svc.test"], true),
        (&["a.svc.test"], true),
    ] {
        let mut new = state.identity_settings();
        new.dns_suffixes
            .retain(|suffix| !removed.contains(&suffix.as_str()));
        assert_eq!(
            state.check_removed_suffixes(&new).is_ok(),
            is_allowed,
            "{removed:?}"
        );
    }
}

#[test]
fn only_a_tasks_own_node_gets_its_identity_and_only_until_it_stops() {
    let mut state = with_task();
    assert!(state.identity_subject("w2", "t1").is_err());
    assert!(state.identity_subject("w1", "t2").is_err());
    let subject = state.identity_subject("w1", "t1").unwrap();
    assert_eq!(
        subject.id.as_str(),
        "spiffe://cluster1.swarm.internal/service/web"
    );
    let signer = Signer::new(&state.identity_settings(), NOW).unwrap();
    assert!(signer.certificate(&subject, b"not a request", NOW).is_err());
    assert!(signer.token(&subject, &[], NOW).is_err());
    let csr = NodeKey::generate().unwrap().csr_pem().unwrap();
    let (leaf, cross_signed) = signer.certificate(&subject, csr.as_bytes(), NOW).unwrap();
    assert_eq!(
        (leaf.not_after - NOW, cross_signed),
        (Duration::hours(72), None)
    );
    assert!(is_service_certificate(&leaf.der));

    let mut failed = state.clone();
    run(&mut failed, report("w1", "t1", TaskState::Failed)).unwrap();
    assert!(failed.identity_subject("w1", "t1").is_err());
    let service_id = "s1".to_owned();
    run(
        &mut state,
        Op::RemoveService(RemoveService {
            service_id,
            ..Default::default()
        }),
    )
    .unwrap();
    assert!(state.identity_subject("w1", "t1").is_err());
}

#[test]
fn invalid_settings_are_rejected() {
    let mut state = with_task();
    let mistakes: [fn(&mut SettingsChange); 8] = [
        |change| change.trust_domain = Some("Example.com".into()),
        |change| change.trust_domain = Some("in.use.test".into()),
        |change| change.lifetime_secs = Some(u64::MAX),
        |change| change.jwt_lifetime_secs = Some(0),
        |change| change.issuer = Some("id.example.com".into()),
        |change| change.issuer = Some("https://".into()),
        |change| change.added_suffixes = vec!["*.test".into()],
        |change| change.removed_suffixes = vec!["absent.test".into()],
    ];
    for (index, mistake) in mistakes.into_iter().enumerate() {
        assert!(configure(&mut state, mistake).is_err(), "{index}");
    }
    let dotted = |change: &mut SettingsChange| change.trust_domain = Some("a.test.".into());
    assert!(configure(&mut bootstrapped(), dotted).is_err());
    let stale = state.identity_settings();
    configure(&mut state, |change| {
        change.issuer = Some("https://id.test/a/".into())
    })
    .unwrap();
    assert_eq!(
        state.identity_settings().token_issuer(),
        "https://id.test/a"
    );
    assert_eq!(
        run(&mut state, stale.into_op()).unwrap_err(),
        Refusal::Stale
    );
}

#[test]
fn a_root_must_have_a_key_of_its_own() {
    let mut state = bootstrapped();
    let ca = ServiceCa::generate(&TrustDomain::parse("old.test").unwrap(), NOW).unwrap();
    let copy = || ServiceCa::from_pem(ca.cert_pem().as_bytes(), ca.key_pem().as_bytes(), NOW).ok();
    let mut shared = state.clone();
    let cluster = Arc::make_mut(shared.cluster.as_mut().unwrap());
    cluster.root_ca.as_mut().unwrap().ca_cert = ca.cert_pem().into();
    assert!(shared.check_identity_root(&ca).is_err());

    state.check_identity_root(&ca).unwrap();
    change(&mut state, |ca| ca.rotate_root(copy(), false, NOW)).unwrap();
    configure(&mut state, |change| {
        change.trust_domain = Some("new.test".into())
    })
    .unwrap();
    let authority = state.identity_settings();
    assert_eq!(
        Vec::from_iter(authority.roots()),
        [(ca.cert_pem().as_bytes(), "signing")]
    );
    assert!(state.check_identity_root(&ca).is_err());
    let as_token_key = JwtKey::import(ca.key_pem().as_bytes()).unwrap();
    assert!(state.check_jwt_key(&as_token_key).is_err());
    let too_late = ca.not_after() - Duration::days(29);
    assert!(
        bootstrapped()
            .identity_authority_or_new(too_late)
            .unwrap()
            .rotate_root(copy(), false, too_late)
            .is_err()
    );
    // Chains still lead to the retired root, so nodes must not start to trust it.
    change(&mut state, |ca| ca.rotate_root(None, false, NOW)).unwrap();
    let rotated = state.identity_settings().advanced(NOW).advanced(NOW);
    assert!(rotated.shares_a_key_with(ca.cert_pem().as_bytes()));
}

#[test]
fn a_certificate_that_its_root_cuts_short_still_chains_to_the_previous_root() {
    let mut state = with_task();
    configure(&mut state, |change| {
        change.lifetime_secs = Some(90 * 24 * 3600)
    })
    .unwrap();
    let long_ago = NOW - Duration::days(3650 - 35);
    let ending = ServiceCa::generate(&TrustDomain::parse("a.test").unwrap(), long_ago).ok();
    change(&mut state, |ca| ca.rotate_root(ending, false, NOW)).unwrap();
    let signer = Signer::new(&state.identity_settings().advanced(NOW), NOW).unwrap();
    let subject = state.identity_subject("w1", "t1").unwrap();
    let csr = NodeKey::generate().unwrap().csr_pem().unwrap();
    let (leaf, cross_signed) = signer.certificate(&subject, csr.as_bytes(), NOW).unwrap();
    assert!(leaf.not_after < NOW + Duration::days(40) && cross_signed.is_some());
}

#[test]
fn either_root_can_expire_at_each_step_of_a_rotation() {
    let long_ago = NOW - Duration::days(3650 - 35);
    let ending = || ServiceCa::generate(&TrustDomain::parse("a.test").unwrap(), long_ago).ok();
    let later = NOW + Duration::days(35);
    let csr = NodeKey::generate().unwrap().csr_pem().unwrap();
    for steps in 0..=2 {
        let rotating = |old, new| {
            let mut state = with_task();
            change(&mut state, |ca| ca.rotate_root(old, true, NOW)).unwrap();
            change(&mut state, |ca| {
                ca.rotate_root(new, false, NOW)?;
                (0..steps).for_each(|_| *ca = ca.advanced(NOW));
                // Keep the step from timing out.
                ca.step_started_at = Some(crate::timestamp(later));
                Ok(())
            })
            .unwrap();
            state
        };
        // If the old root expires, the rotation stops waiting, and chains stop leading to it.
        let state = rotating(ending(), None);
        let blockers = |now| state.identity_rotation_blockers(&Reports::new(), now).len();
        assert_eq!(
            (blockers(NOW), blockers(later)),
            (usize::from(steps < 2), 0)
        );
        let signer = Signer::new(&state.identity_settings().advanced(later), later).unwrap();
        let subject = state.identity_subject("w1", "t1").unwrap();
        let (_, cross_signed) = signer.certificate(&subject, csr.as_bytes(), later).unwrap();
        assert_eq!(cross_signed, None);

        // If the new root expires, an ordinary rotation replaces it and keeps the token key.
        let mut state = rotating(None, ending());
        let before = state.identity_settings().generations();
        change(&mut state, |ca| ca.rotate_root(None, false, later)).unwrap();
        let authority = state.identity_settings();
        assert!(Signer::new(&authority, later).is_ok());
        assert!(Signer::new(&authority.advanced(later), later).is_ok());
        assert_eq!(authority.generations().token, before.token);
    }
}

#[test]
fn a_token_key_stays_published_until_its_longest_token_expires() {
    let mut state = with_task();
    assert!(change(&mut state, |ca| ca.activate_jwt_key(NOW)).is_err());
    let first = state.identity_settings().generations();
    change(&mut state, |ca| ca.publish_jwt_key(None)).unwrap();
    assert_eq!(state.identity_settings().generations(), first);
    configure(&mut state, |change| change.jwt_lifetime_secs = Some(60)).unwrap();
    change(&mut state, |ca| ca.activate_jwt_key(NOW)).unwrap();
    let authority = state.identity_settings();
    assert!(authority.previous_jwt_keys[0].key.is_empty());
    assert_eq!(
        authority.without_expired_jwt_keys(NOW + Duration::HOUR),
        None
    );
    let later = authority.without_expired_jwt_keys(NOW + 2 * Duration::HOUR);
    assert_eq!(later.unwrap().jwt_keys().count(), 1);
    // The second key has signed only short-lived tokens, so it's withdrawn before the first.
    change(&mut state, |ca| ca.publish_jwt_key(None)).unwrap();
    change(&mut state, |ca| ca.activate_jwt_key(NOW)).unwrap();
    let authority = state.identity_settings();
    let later = authority.without_expired_jwt_keys(NOW + Duration::HOUR);
    let expected = &authority.previous_jwt_keys[..1];
    assert!(later.unwrap().previous_jwt_keys == expected);
}

#[test]
fn nothing_from_before_a_compromise_stays_trusted() {
    let mut state = with_task();
    change(&mut state, |ca| ca.publish_jwt_key(None)).unwrap();
    change(&mut state, |ca| ca.activate_jwt_key(NOW)).unwrap();
    change(&mut state, |ca| ca.rotate_root(None, false, NOW)).unwrap();
    let before = state.identity_settings();
    let old = before.bundle().unwrap();
    change(&mut state, |ca| ca.rotate_root(None, true, NOW)).unwrap();
    let authority = state.identity_settings();
    let new = authority.bundle().unwrap();
    assert_eq!((new.roots.len(), new.jwt_keys.len()), (1, 1));
    assert!(!old.roots.contains(&new.roots[0]) && !old.jwt_keys.contains(&new.jwt_keys[0]));
    assert!(new.sequence > old.sequence);
    let leaked_key = JwtKey::import(&before.jwt_key.as_ref().unwrap().key).unwrap();
    assert!(state.check_jwt_key(&leaked_key).is_err());
    assert!(
        state
            .check_identity_root(&before.signing_root(NOW).unwrap())
            .is_err()
    );
    assert!(authority.root.as_ref().unwrap().cross_signed.is_empty());
}

#[test]
fn a_snapshot_keeps_the_keys_but_debug_output_hides_them() {
    let mut state = with_task();
    let service_id = "s1".to_owned();
    run(
        &mut state,
        Op::RenewIdentities(RenewIdentities { service_id }),
    )
    .unwrap();
    let mut restorer = Restorer::new(Arc::new(PlainCipher));
    for piece in state.freeze().pieces() {
        restorer.add(&piece).unwrap();
    }
    let restored = restorer.finish().unwrap();
    assert_eq!(restored.identity_settings(), state.identity_settings());
    assert_ne!(restored.identity_generation("s1"), 0);
    assert_eq!(restored.identity_tasks().count(), 1);
    let authority = state.identity_settings();
    let key = format!("{:?}", authority.root.as_ref().unwrap().key);
    assert!(!format!("{authority:?}").contains(&key[..100]));
}
