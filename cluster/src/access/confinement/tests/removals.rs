//! Extends the access model with two properties: removing a permission never widens access, and a
//! preview names every object that its command changes.
//!
//! Access is measured from outside, by trying commands and by asking what the cluster would serve.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{
    PayloadId,
    objects::{
        ApiClient, Role, SecretOrigin, SecretSource, SetSource, SocketCredential, SourceGrant,
        SourcedValue, StateSnapshot, api_client::Credential, names::secret_name,
        secret_origin::From,
    },
    testing::command,
    version_of,
};

const STACKS: [&str; 2] = ["shop", "bank"];
/// Commands that add a permission for `STACK`, or remove it with `--remove`.
const PERMISSIONS: [&str; 11] = [
    "stack confine STACK --image nginx",
    "stack confine STACK --image redis",
    "stack confine STACK --port 80",
    "stack confine STACK --cap NET_RAW",
    "stack confine STACK --network proxy",
    "stack confine STACK --network shop_net",
    "stack confine STACK --network bank_net",
    "stack confine STACK --share STACK_net",
    "secret allow global --stack STACK",
    "secret allow shop_pw --stack STACK",
    "config allow bank_pw --service STACK_web",
];
const PROBES: [fn(&mut ServiceSpec); 11] = [
    |_| (),
    |spec| container(spec).image = "redis:1".into(),
    |spec| container(spec).image = "other:1".into(),
    |spec| _ = publish(spec, 80),
    |spec| container(spec).capability_add = vec!["NET_RAW".into()],
    |spec| _ = join(spec, "proxy"),
    |spec| _ = join(spec, "shop_net"),
    |spec| _ = join(spec, "bank_net"),
    |spec| attach(spec, PayloadId::secret("global"), "global"),
    |spec| attach(spec, PayloadId::secret("shop_pw"), "shop_pw"),
    |spec| attach(spec, PayloadId::config("bank_pw"), "bank_pw"),
];
/// The probes from this index on use a secret or config.
const PAYLOAD_PROBES: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Step {
    Permission(&'static str, bool),
    SourceGrant(bool),
    Confine,
    Release,
    Deploy(usize),
}

fn set_source_grant(state: &State, stack: &str, is_removal: bool) -> Op {
    let old = state
        .source("corp")
        .map(|source| SecretSource::clone(source));
    let mut source = old.unwrap_or_default();
    (source.name, source.refresh_secs) = ("corp".into(), 60);
    source.grants.retain(|grant| grant.stack != stack);
    let grant = (!is_removal).then(|| SourceGrant::new(stack, "team"));
    source.grants.extend(grant);
    Op::SetSource(SetSource {
        expected_version: version_of(source.meta.as_ref()),
        source: Some(source),
    })
}

/// Returns a cluster in which each stack has a secret from a source.
fn with_sources() -> State {
    let mut state = confined();
    for stack in STACKS {
        let op = set_source_grant(&state, stack, false);
        run(&mut state, op).unwrap();
        let name = format!("{stack}_key");
        let mut op = create_secret(&name, &name, b"x");
        if let Op::CreateSecret(op) = &mut op {
            op.secret.as_mut().unwrap().origin = Some(Box::new(SecretOrigin {
                from: Some(From::Sourced(SourcedValue {
                    source: "corp".into(),
                    reference: "team/key".into(),
                    field: String::new(),
                })),
                ..SecretOrigin::default()
            }));
        }
        run(&mut state, op).unwrap();
    }
    state
}

fn deploy_as_deployer(state: &mut State, stack: &str, name: &str, probe: usize) -> bool {
    let mut spec = spec(&format!("{stack}_{name}"), PROBES[probe]);
    let labels = &mut spec.annotations.as_mut().unwrap().labels;
    labels.insert(crate::identity::LABEL.into(), "true".into());
    for network in &mut task(&mut spec).networks {
        network.aliases = Vec::from_iter((network.target != "none").then(|| "db".into()));
    }
    let exists = state.service(&name_of(&spec)).is_some();
    let mut command = command(1000, if exists { update(spec) } else { create(spec) });
    let deployer = ApiClient {
        credential: Some(Credential::Socket(SocketCredential {
            role: Role::Deployer.into(),
            stacks: vec![stack.into()],
            ..SocketCredential::default()
        })),
        ..ApiClient::default()
    };
    command.actor.as_mut().unwrap().client = Some(deployer.into());
    state.apply(command).is_ok()
}

/// Returns pairs of an object and something that it may do.
fn access(state: &State) -> BTreeSet<(String, String)> {
    let mut all = BTreeSet::new();
    for (probe, edit) in PROBES.iter().enumerate() {
        for stack in STACKS {
            if deploy_as_deployer(&mut state.clone(), stack, "web", probe) {
                all.insert((format!("deployer {stack}"), format!("deploy {probe}")));
            }
        }
        if probe >= PAYLOAD_PROBES && state.check_service_rules(&spec("agent", edit)).is_ok() {
            all.insert(("outsider".into(), format!("deploy {probe}")));
        }
    }
    for (secret, origin) in state.secrets_with_origin() {
        let annotations = secret.spec.as_ref().unwrap().annotations.as_ref();
        if let Ok(Some(fetch)) = state.fetch_for(annotations, origin) {
            let object = format!("secret {}", secret_name(secret));
            all.insert((object, format!("read as {}", fetch.subject)));
        }
    }
    for service in state.services() {
        let spec = service.spec.as_ref().unwrap();
        let mut task = task_of(state, &service.id, "t", "w1");
        task.identity = crate::identity::settings_of(spec);
        let own_network = format!(".{}_net", &service.id[..4]);
        // A network that is no longer shared gives the stack's own aliases back.
        let names = state.identity_names(&task).into_iter();
        let names = names.filter(|name| !name.ends_with(&own_network));
        let judges = (!state.is_foreign_to(spec, "global")).then(|| "roll back global".into());
        all.extend(
            names
                .chain(judges)
                .map(|name| (format!("service {}", service.id), name)),
        );
    }
    all
}

/// Checks that a preview names each object whose access or stored record differs afterward.
fn check_preview(preview: &[String], before: &State, after: &State) -> Result<(), TestCaseError> {
    let (old, new) = (access(before), access(after));
    let served = old.symmetric_difference(&new).map(|item| item.0.clone());
    let mut changed: BTreeSet<_> = served.filter(|name| name.starts_with("se")).collect();
    let [mut old, mut new] = [before, after].map(State::snapshot);
    macro_rules! compare {
        ($($table:ident $kind:literal $key:ident),*) => {$(
            for (one, other) in [(&old, &new), (&new, &old)] {
                let differing = one.$table.iter().filter(|stack| {
                    !other.$table.iter().any(|to| to.$key == stack.$key && to.meta == stack.meta)
                });
                changed.extend(differing.map(|stack| format!("{} {}", $kind, stack.$key)));
            }
            (old.$table, new.$table) = (Vec::new(), Vec::new());
        )*};
    }
    compare!(
        services "service" id, secrets "secret" id, configs "config" id,
        secret_sources "source" name, confinements "stack" stack
    );
    for object in changed {
        let is_named = preview
            .iter()
            .any(|item| item.starts_with(&format!("{object} will")));
        prop_assert!(is_named, "{object} is missing from {preview:#?}");
    }
    let rest = |state: &mut StateSnapshot| (state.version, state.last_uses) = (0, Vec::new());
    [&mut old, &mut new].into_iter().for_each(rest);
    prop_assert!(old == new, "a table without a preview changed");
    Ok(())
}

fn play(level: u32, steps: &[(&str, Step)]) -> Result<(), TestCaseError> {
    let mut state = with_sources();
    set_level(&mut state, level);
    for &(stack, step) in steps {
        let before = state.clone();
        let is_confined = state.confinement(stack).is_some();
        let has_removed = match step {
            Step::Permission(command, is_removal) => {
                let remove = if is_removal { " --remove" } else { "" };
                let command = format!("waxseal {command}{remove}").replace("STACK", stack);
                // The API doesn't confine a stack in order to remove a grant.
                let can_run = is_confined || !is_removal;
                let has_run = can_run && follow(&mut state, &command).is_ok();
                has_run && is_removal
            }
            Step::SourceGrant(is_removal) => {
                run(&mut state, set_source_grant(&before, stack, is_removal)).unwrap();
                is_removal
            }
            Step::Confine => {
                let new = without_grants(stack);
                let review = state.review_confinement(&new).unwrap();
                if !is_confined && review.violations.is_empty() {
                    let preview = state.preview_confinement(&new, &review, NOW);
                    follow(&mut state, &format!("waxseal stack confine {stack}")).unwrap();
                    let discarded = preview.services_without_rollback.iter();
                    let mut all =
                        Vec::from_iter(discarded.map(|item| format!("service {item} will")));
                    all.extend(preview.consequences);
                    check_preview(&all, &before, &state)?;
                }
                false
            }
            Step::Release if is_confined => {
                let preview = state.preview_release(stack, NOW).unwrap();
                run(&mut state, release(stack)).unwrap();
                if state.stores_requests() {
                    check_preview(&preview.consequences, &before, &state)?;
                }
                true
            }
            Step::Release => false,
            Step::Deploy(probe) => {
                deploy_as_deployer(&mut state, stack, "app", probe);
                false
            }
        };
        if has_removed {
            let gained = &access(&state) - &access(&before);
            prop_assert!(gained.is_empty(), "{stack} {step:?} allowed {gained:?}");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16,
        rng_seed: RngSeed::Fixed(48),
        ..ProptestConfig::default()
    })]

    #[test]
    fn removing_a_permission_never_widens_access(
        steps in vec((select(&STACKS[..]), prop_oneof![
            12 => (select(&PERMISSIONS[..]), proptest::bool::weighted(0.4))
                .prop_map(|(a, b)| Step::Permission(a, b)),
            2 => any::<bool>().prop_map(Step::SourceGrant),
            2 => Just(Step::Confine),
            1 => Just(Step::Release),
            4 => (0..PROBES.len()).prop_map(Step::Deploy),
        ]), 40..80),
    ) {
        play(crate::FEATURE_LEVEL, &steps)?;
    }
}

/// Older managers must still apply a release as they always did, so these cases also show that the
/// property notices wider access.
#[test]
fn a_release_widens_access_only_below_the_feature_level() {
    let unshared = Step::Permission("stack confine STACK --network shop_net", false);
    for (step, gain) in [
        (("bank", unshared), "deployer bank"),
        (("shop", Step::Deploy(6)), "tasks.db"),
        (("shop", Step::Deploy(0)), "roll back global"),
        (("shop", Step::Confine), "read as _cluster"),
    ] {
        let steps = [step, ("shop", Step::Release)];
        let error = play(13, &steps).unwrap_err().to_string();
        assert!(error.contains(gain), "{error}");
        play(15, &steps).unwrap();
    }
}

#[test]
fn a_revoked_source_stays_revoked_after_a_release_until_it_is_granted_again() {
    let mut state = with_sources();
    let op = set_source_grant(&state, "shop", true);
    run(&mut state, op).unwrap();
    let reads = ("secret shop_key".to_owned(), "read as shop".to_owned());
    run(&mut state, release("shop")).unwrap();
    assert!(!access(&state).contains(&reads));
    let op = set_source_grant(&state, "shop", false);
    run(&mut state, op).unwrap();
    assert!(access(&state).contains(&reads));
}

#[test]
fn all_images_must_be_allowed_explicitly() {
    let mut state = confined();
    let command = "waxseal stack confine shop --image nginx";
    follow(&mut state, command).unwrap();
    let error = follow(&mut state, &format!("{command} --remove")).unwrap_err();
    follow(&mut state, hint(&error.to_string())).unwrap();
    assert_eq!(state.confinement("shop").unwrap().grants, []);
}

#[test]
fn a_deployers_task_keeps_its_identity_restrictions_until_it_is_replaced() {
    let mut state = with_sources();
    assert!(deploy_as_deployer(&mut state, "shop", "app", 6));
    let task_now = |state: &State| {
        let mut task = task_of(state, "shop_app", "t", "w1");
        let spec = state.service("shop_app").unwrap().spec.as_ref();
        task.identity = crate::identity::settings_of(spec.unwrap());
        task
    };
    let has_alias = |state: &State, task| state.identity_names(task).contains(&"db".to_owned());
    let old = task_now(&state);
    run(&mut state, release("shop")).unwrap();
    let mut administrators = Vec::new();
    for image in ["nginx:2", "nginx:3"] {
        let mut spec = state.service("shop_app").unwrap().spec.clone().unwrap();
        (spec.request, container(&mut spec).image) = (None, image.into());
        run(&mut state, update(spec)).unwrap();
        administrators.push(task_now(&state));
    }
    assert!(!has_alias(&state, &old));
    assert!(administrators.iter().all(|task| has_alias(&state, task)));
}
