//! Tests the names, placeholders, retention, and rate limits of certificates from an ACME CA.

use std::assert_matches;

use proptest::prelude::*;
use zeroize::Zeroizing;

use crate::sources::{
    tests::{cluster, create, generated, parse, reloaded, remove, versions},
    *,
};
use crate::{
    PayloadId, Refusal, State,
    backup::protection,
    objects::{
        AcmeCertificate, AcmeSource, ChangeVersions, Cluster, OriginChange, RecordOrder,
        SecretOrigin, SecretSource, SetSource, SourceGrant, UpdateSecret, certificate_order::Stage,
        command::Op, version_change::Change,
    },
    testing::*,
    version_of,
};

const DIRECTORY: &str = "https://ca.test/directory";
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

fn set_source(state: &State, dns_program: &str, domains: &[&str]) -> Op {
    let acme = AcmeSource {
        directory: DIRECTORY.into(),
        dns_program: dns_program.into(),
        ..AcmeSource::default()
    };
    Op::SetSource(SetSource {
        expected_version: version_of(
            state
                .source("public")
                .and_then(|source| source.meta.as_ref()),
        ),
        source: Some(SecretSource {
            name: "public".into(),
            refresh_secs: 1,
            acme: Some(Box::new(acme)),
            grants: domains
                .iter()
                .map(|domain| SourceGrant::new("shop", domain))
                .collect(),
            ..SecretSource::default()
        }),
    })
}

/// Returns a cluster in which the stack `shop` may get certificates in `shop.test`.
fn with_source() -> State {
    let mut state = cluster();
    let op = set_source(&state, "dns", &["Shop.test"]);
    run(&mut state, op).unwrap();
    state
}

fn origin(names: &str) -> SecretOrigin {
    parse("public", &[("ref", names)]).unwrap()
}

fn add(state: &mut State, id: &str, names: &str) {
    run(
        state,
        create(id, "shop_pem", b"placeholder", Some(origin(names))),
    )
    .unwrap();
}

fn issue(state: &mut State, id: &str, data: &[u8]) -> Result<(), Refusal> {
    let secret = state.secret(id).unwrap();
    let CertificateRequest { directory, names } = state
        .certificate_request(secret.origin.as_ref().unwrap())
        .unwrap();
    let certificate = Some(Box::new(AcmeCertificate {
        directory,
        names,
        ..AcmeCertificate::default()
    }));
    let value = StoredValue {
        certificate,
        ..Zeroizing::new(data.to_vec()).into()
    };
    let changes = vec![state.supply(secret, &value, false)?];
    run(
        state,
        Op::ChangeVersions(ChangeVersions {
            changes,
            digest_key: vec![7; 32],
        }),
    )
    .map(drop)
}

fn deploy(state: &mut State, id: &str, names: &str) {
    let secret = state.secret(id).unwrap();
    let op = UpdateSecret {
        secret_id: id.into(),
        expected_version: version_of(secret.meta.as_ref()),
        spec: secret.spec.clone(),
        digest_key: vec![7; 32],
        origin_change: Some(OriginChange {
            origin: Some(origin(names)),
        }),
    };
    run(state, Op::UpdateSecret(op)).unwrap();
}

/// Returns a secret's data, and whether it needs no first certificate.
fn contents(state: &State, id: &str) -> (String, bool) {
    let (secret, data) = (state.secret(id).unwrap(), state.secret_payload(id).unwrap());
    assert_eq!(secret.has_placeholder(), *data == b"placeholder");
    (
        String::from_utf8_lossy(&data).into(),
        state.issued_certificate(secret).is_some(),
    )
}

#[test]
fn a_confined_stack_gets_only_names_in_its_domains() {
    let mut state = with_source();
    for names in [
        "bank.test",
        "myshop.test",
        "*.test",
        "test",
        "shop.test.bank.test",
        "shop.test,bank.test",
    ] {
        let error = state.check_origin("SHOP_pem", &origin(names)).unwrap_err();
        assert_matches!(error, Refusal::Denied { .. }, "{names}");
    }
    let error = state
        .check_origin("bank_pem", &origin("*.shop.test"))
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("allow public --stack bank --domain shop.test`"),
        "{error}"
    );
    for names in [
        "a.test,", "a..test", "10.0.0.1", "::1", "*", "a.*.test", "*.*.test", "ä.test", "a b",
        "a.test.",
    ] {
        let error = state.check_origin("other", &origin(names)).unwrap_err();
        assert_matches!(error, Refusal::Invalid { .. }, "{names}");
    }
    let with_field = parse("public", &[("ref", "a.test"), ("field", "key")]).unwrap();
    assert!(state.check_origin("other", &with_field).is_err());
    for domain in ["*.test", "", "10.0.0.1", "a/b"] {
        let op = set_source(&state, "", &[domain]);
        assert!(run(&mut state, op).is_err(), "{domain}");
    }
    add(&mut state, "s", "SHOP.test, *.shop.test,a.b.shop.test");
    // A grant or a program that is removed during an order still applies to its result.
    for (program, domain) in [("dns", "b.shop.test"), ("", "shop.test")] {
        let op = set_source(&state, program, &[domain]);
        run(&mut state, op).unwrap();
        assert!(issue(&mut state, "s", b"real").is_err());
    }
}

#[test]
fn a_replay_rejects_acme_commands_below_their_level() {
    let mut state = cluster();
    state.set_cluster(Cluster {
        feature_level: 16,
        ..Cluster::clone(state.cluster().unwrap())
    });
    for op in [
        set_source(&state, "", &[]),
        Op::RecordOrder(RecordOrder {
            order: Some(Default::default()),
        }),
    ] {
        assert!(run(&mut state, op).is_err());
    }
}

#[test]
fn nothing_rolls_back_to_a_placeholder() {
    for is_manual in [false, true] {
        let mut state = with_source();
        add(&mut state, "s", "shop.test");
        assert_eq!(contents(&state, "s"), ("placeholder".into(), false));
        let change =
            |state: &mut State, change| run(state, Op::ChangeVersions(versions("s", change)));
        if is_manual {
            change(&mut state, Change::Data(b"real".into())).unwrap();
        } else {
            issue(&mut state, "s", b"real").unwrap();
        }
        assert_eq!(state.history(PayloadId::secret("s")).unwrap().valid_from, 2);
        for target in [0, 1] {
            let error = change(&mut state, Change::Rollback(target)).unwrap_err();
            assert!(error.to_string().contains("placeholder"), "{error}");
        }
        assert_eq!(contents(&state, "s"), ("real".into(), !is_manual));
        // Even if a renewal is rejected, its age still determines when the next order is due.
        issue(&mut state, "s", b"renewed").unwrap();
        change(&mut state, Change::Rollback(0)).unwrap();
        assert_eq!(contents(&reloaded(&state), "s"), ("real".into(), true));
    }
}

#[test]
fn a_deploy_keeps_the_data_and_needs_a_certificate_only_for_other_names() {
    let mut state = with_source();
    run(&mut state, create("s", "shop_pem", b"file", None)).unwrap();
    deploy(&mut state, "s", "shop.test,www.shop.test");
    assert_eq!(contents(&state, "s"), ("file".into(), false));
    issue(&mut state, "s", b"real").unwrap();
    for (names, is_issued) in [
        ("WWW.shop.test,shop.test", true),
        ("shop.test", false),
        ("shop.test,www.shop.test", true),
    ] {
        deploy(&mut state, "s", names);
        assert_eq!(contents(&state, "s"), ("real".into(), is_issued), "{names}");
    }
}

#[test]
fn a_retained_certificate_returns_only_for_the_same_names() {
    let mut state = with_source();
    add(&mut state, "a", "shop.test");
    issue(&mut state, "a", b"real").unwrap();
    run(
        &mut state,
        Op::ChangeVersions(versions("a", Change::Data(b"manual".into()))),
    )
    .unwrap();
    run(&mut state, remove("a")).unwrap();
    assert_eq!(protection(&state).unsaved, [""; 0]);
    add(&mut state, "b", "www.shop.test");
    assert_eq!(contents(&state, "b"), ("placeholder".into(), false));
    run(&mut state, remove("b")).unwrap();
    let mut other = state.clone();
    run(
        &mut other,
        create("g", "shop_pem", b"random", Some(generated())),
    )
    .unwrap();
    assert_eq!(contents(&other, "g"), ("random".into(), false));
    for id in ["c", "d"] {
        state = reloaded(&state);
        add(&mut state, id, "shop.test");
        assert_eq!(contents(&state, id), ("real".into(), true));
        run(&mut state, remove(id)).unwrap();
    }
}

#[test]
fn another_name_gets_a_certificate_only_from_its_own_stack() {
    let create_in = |state: &mut State, name: &str, stack: &str| {
        let Op::CreateSecret(mut op) =
            create(name, name, b"placeholder", Some(origin("shop.test")))
        else {
            unreachable!()
        };
        let annotations = op
            .secret
            .as_mut()
            .unwrap()
            .spec
            .as_mut()
            .unwrap()
            .annotations
            .as_mut();
        annotations
            .unwrap()
            .labels
            .insert(crate::versions::STACK_LABEL.into(), stack.into());
        run(state, Op::CreateSecret(op)).map(|_| contents(state, name).1)
    };
    let mut state = with_source();
    create_in(&mut state, "blog_v1", "blog").unwrap();
    issue(&mut state, "blog_v1", b"real").unwrap();
    for is_removed in [false, true] {
        if is_removed {
            run(&mut state, remove("blog_v1")).unwrap();
        }
        assert_ne!(create_in(&mut state.clone(), "shop_v2", "blog"), Ok(true));
        assert_eq!(create_in(&mut state.clone(), "wiki_v2", "wiki"), Ok(false));
        assert_eq!(create_in(&mut state.clone(), "blog_v2", "blog"), Ok(true));
    }
    run(
        &mut state,
        Op::RetireKeys(crate::objects::RetireKeys { compromised: true }),
    )
    .unwrap();
    assert_eq!(create_in(&mut state, "blog_v1", "blog"), Ok(false));
}

#[test]
fn a_certificate_never_displaces_a_generated_value() {
    let mut state = with_source();
    run(
        &mut state,
        create("g", "shop_pem", b"random", Some(generated())),
    )
    .unwrap();
    run(&mut state, remove("g")).unwrap();
    add(&mut state, "a", "shop.test");
    assert_eq!(contents(&state, "a"), ("placeholder".into(), false));
    issue(&mut state, "a", b"real").unwrap();
    run(&mut state, remove("a")).unwrap();
    run(
        &mut state,
        create("h", "shop_pem", b"other", Some(generated())),
    )
    .unwrap();
    let first = state.version_data(crate::PayloadId::secret("h"), 1);
    assert_eq!(*first.unwrap(), b"random");
}

#[test]
fn renewal_follows_a_usable_window_and_otherwise_two_thirds_of_the_lifetime() {
    let certificate = AcmeCertificate {
        start: 0,
        not_after: 90 * DAY,
        ..AcmeCertificate::default()
    };
    let at = |days: std::ops::Range<i64>, now| {
        certificate.renewal(Some(&(days.start * DAY..days.end * DAY)), now * DAY)
    };
    assert_eq!(certificate.renewal(None, 0), Renewal::At(60 * DAY));
    for (start, end) in [(89, 91), (20, 20), (30, 20)] {
        assert_eq!(at(start..end, 0), Renewal::At(60 * DAY));
    }
    for (start, end) in [(20, 22), (68, 70)] {
        assert_matches!(at(start..end, 19), Renewal::At(time) if (start..end).contains(&(time / DAY)));
    }
    assert_eq!(at(89..90, 61), Renewal::At(75 * DAY));
    assert_eq!(at(-2..-1, 0), Renewal::Due(OrderPurpose::Suggested));
    assert_eq!(at(-2..-1, 60), Renewal::Due(OrderPurpose::Needed));
}

fn request(names: &str) -> CertificateRequest {
    CertificateRequest {
        directory: DIRECTORY.into(),
        names: names.split(',').map(str::to_owned).collect(),
    }
}

#[test]
fn retries_slow_down_to_six_hours_and_honor_the_cas_delay() {
    let (mut state, names) = (with_source(), request("a"));
    let (mut now, mut minutes) = (DAY, Vec::new());
    for _ in 0..8 {
        let order = state
            .plan_order(("public", &names), OrderPurpose::Needed, 90 * DAY, now)
            .unwrap();
        run(&mut state, order.to_op()).unwrap();
        let until = state
            .plan_order(("public", &names), OrderPurpose::Needed, 0, now)
            .unwrap_err()
            .until;
        minutes.push((until - now) / 60);
        now = until;
    }
    assert_eq!(minutes, [2, 15, 30, 60, 120, 240, 360, 360]);
    let mut order = state
        .plan_order(("public", &names), OrderPurpose::Requested, 0, now - HOUR)
        .unwrap();
    order.retry_at = now + DAY;
    run(&mut state, order.to_op()).unwrap();
    let delay = reloaded(&state)
        .plan_order(("public", &names), OrderPurpose::Requested, 0, now)
        .unwrap_err();
    assert_eq!(
        (delay.limit, delay.until),
        (OrderLimit::RetryAfter, now + DAY)
    );
    // The CA's delay applies to other sources too, but not to other names or after a clock's
    // correction.
    assert!(
        state
            .plan_order(("dns", &names), OrderPurpose::Needed, 0, now)
            .is_err()
    );
    assert!(
        state
            .plan_order(("public", &request("b")), OrderPurpose::Needed, 0, now)
            .is_ok()
    );
    assert!(
        state
            .plan_order(("public", &names), OrderPurpose::Needed, 0, HOUR)
            .is_ok()
    );
}

#[test]
fn short_lived_certificates_renew_without_reaching_the_weekly_limit() {
    let mut state = with_source();
    for renewal in 0..300 {
        let mut order = state
            .plan_order(
                ("public", &request("a")),
                OrderPurpose::Needed,
                DAY,
                renewal * 16 * HOUR,
            )
            .unwrap();
        order.set_stage(Stage::Complete);
        run(&mut state, order.to_op()).unwrap();
    }
    assert_eq!(state.sources.orders.len(), 11);
}

#[test]
fn orders_that_fail_before_a_validation_leave_room_for_renewals() {
    let mut state = with_source();
    let plan = |state: &State, lifetime| {
        state.plan_order(
            ("public", &request("a")),
            OrderPurpose::Requested,
            lifetime,
            DAY,
        )
    };
    for _ in 0..200 {
        let mut order = plan(&state, 0).unwrap();
        order.failed_name = Some(String::new());
        run(&mut state, order.to_op()).unwrap();
    }
    assert_eq!(plan(&state, 0).unwrap_err().limit, OrderLimit::Orders);
    assert!(plan(&state, 90 * DAY).is_ok());
}

#[test]
fn a_name_that_fails_blocks_only_the_orders_that_include_it() {
    let mut state = with_source();
    let plan = |state: &State, names| {
        state.plan_order(("public", &request(names)), OrderPurpose::Requested, 0, DAY)
    };
    for _ in 0..4 {
        let mut order = plan(&state, "a,b").unwrap();
        order.failed_name = Some("b".into());
        run(&mut state, order.to_op()).unwrap();
    }
    for names in ["a,b", "b", "*.b"] {
        assert_eq!(plan(&state, names).unwrap_err().limit, OrderLimit::Failures);
    }
    assert!(plan(&state, "a").is_ok());
}

#[test]
fn a_broken_source_does_not_delay_another_one() {
    let (mut state, names) = (with_source(), request("a"));
    let plan =
        |state: &State, source| state.plan_order((source, &names), OrderPurpose::Needed, 0, DAY);
    let failed = plan(&state, "http").unwrap();
    run(&mut state, failed.to_op()).unwrap();
    assert!(plan(&state, "http").is_err() && plan(&state, "dns").is_ok());
}

#[test]
fn a_reused_certificate_keeps_its_names_policy_or_else_its_keys() {
    use crate::objects::{SetUsePolicy, UsePolicy};
    let mut state = with_source();
    let add = |state: &mut State, name: &str| {
        run(
            state,
            create(name, name, b"placeholder", Some(origin("shop.test"))),
        )
        .unwrap();
        state
            .use_policy(PayloadId::secret(name))
            .map(|policy| policy.services.concat())
    };
    for (name, inherited) in [("a", None), ("b", Some("for_a"))] {
        assert_eq!(add(&mut state, name).as_deref(), inherited);
        issue(&mut state, name, name.as_bytes()).unwrap();
        let policy = Some(UsePolicy {
            stacks: Vec::new(),
            services: vec![format!("for_{name}")],
        });
        run(
            &mut state,
            Op::SetUsePolicy(SetUsePolicy {
                object_id: name.into(),
                policy,
                ..SetUsePolicy::default()
            }),
        )
        .unwrap();
    }
    for name in ["a", "b"] {
        run(&mut state, remove(name)).unwrap();
    }
    for name in ["a", "b"] {
        assert_eq!(add(&mut state, name), Some(format!("for_{name}")));
    }
    assert_eq!(state.retained_values().count(), 0);
}

proptest! {
    /// The model is a CA that counts what it sees. Any order may be interrupted at any stage.
    #[test]
    fn no_sequence_of_orders_reaches_the_cas_limits(
        attempts in prop::collection::vec((0..3usize, 0..3usize, 0..3usize, prop_oneof![0..60i64, 0..HOUR, 0..2 * DAY]), 1..200),
    ) {
        let mut state = with_source();
        let (mut now, mut failed, mut issued) = (0, Vec::new(), Vec::new());
        for (names, purpose, stage, pause) in attempts {
            now += pause;
            let names = request(["a", "a,b", "b"][names]);
            let purpose = [OrderPurpose::Needed, OrderPurpose::Suggested, OrderPurpose::Requested][purpose];
            let mut order = match state.plan_order(("public", &names), purpose, 90 * DAY, now) {
                Ok(order) => order,
                Err(delay) => {
                    prop_assert!(state.plan_order(("public", &names), purpose, 0, delay.until - 1).is_err());
                    prop_assert!(state.plan_order(("public", &names), purpose, 0, delay.until).is_ok());
                    continue;
                }
            };
            for stage in &[Stage::Validating, Stage::Issuing, Stage::Complete][..=stage] {
                order.set_stage(*stage);
                run(&mut state, order.to_op()).unwrap();
            }
            let (events, keys, period) = match stage {
                0 => (&mut failed, names.names, HOUR),
                _ => (&mut issued, vec![names.names.join(",")], 7 * DAY),
            };
            for key in keys {
                events.push((key.clone(), now));
                let recent = events.iter().filter(|(other, at)| *other == key && now - at < period);
                prop_assert!(recent.count() < 5, "{events:?}");
            }
        }
    }
}
