//! Tests that effective specs follow the requests and the current rules, and tests the previews.

use std::sync::Arc;

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;
use crate::{
    access::confinement::request::settings, objects::container_spec::PullOptions,
    testing::FlippingCipher,
};

const WEB: &str = "shop_web";
const ZONE_A: &str = "node.labels.zone==a";
const RULES: [&str; 6] = [
    "--constraint node.labels.zone==a",
    "--constraint node.labels.zone==b",
    "--max-memory 64m",
    "--max-memory 128m",
    "--max-pids 50",
    "--share shop_net",
];

/// Returns a service as `docker stack deploy` sends it.
fn from_file() -> ServiceSpec {
    spec(WEB, |spec| {
        container(spec).capability_drop.clear();
        join(spec, "shop_net").aliases = vec!["web".into()];
    })
}

fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    let placement = task(spec).placement.get_or_insert_default();
    placement.constraints.push(constraint.into());
}

fn limit_memory(spec: &mut ServiceSpec, mebibytes: i64) {
    let resources = task(spec).resources.get_or_insert_default();
    resources.limits.get_or_insert_default().memory_bytes = mebibytes << 20;
}

fn effective(state: &State) -> Vec<String> {
    Vec::from_iter(settings(task(&mut stored(state, WEB))))
}

fn change_rules(state: &mut State, flags: &str) -> Result<Applied, Refusal> {
    follow(state, &format!("waxseal stack confine shop {flags}"))
}

/// Returns a cluster in which `shop` has these rules, and its service has a task.
fn deployed(level: u32, flags: &str) -> State {
    let mut state = confined();
    set_level(&mut state, level);
    change_rules(&mut state, flags).unwrap();
    run(&mut state, create(from_file())).unwrap();
    let op = start_task(&state, WEB, "t1");
    run(&mut state, op).unwrap();
    state
}

/// Returns the spec that `docker service inspect` shows.
fn inspected(state: &State) -> ServiceSpec {
    let spec = state.service(WEB).unwrap().spec.as_ref().unwrap();
    ServiceSpec {
        request: None,
        ..state.labeled_spec(spec).unwrap_or_else(|| spec.clone())
    }
}

fn drop_capability(spec: &mut ServiceSpec, name: &str) {
    container(spec).capability_drop.push(name.into());
}

fn edit(state: &mut State, change: impl FnOnce(&mut ServiceSpec)) -> Result<Applied, Refusal> {
    let mut inspected = inspected(state);
    change(&mut inspected);
    run(state, update(inspected))
}

fn consequences(state: &State, flags: &[(&str, &str)], is_removal: bool) -> String {
    let Ok(Op::ConfineStack(op)) = confine(state, "shop", flags.iter().copied(), is_removal) else {
        panic!("{flags:?} is invalid");
    };
    let new = op.confinement.unwrap();
    let review = state.review_confinement(&new).unwrap();
    let preview = state.preview_confinement(&new, &review, NOW);
    preview.consequences.join("\n")
}

#[test]
fn a_preview_names_limits_that_engines_reject_and_tasks_that_run_again() {
    let mut state = deployed(15, "--max-pids 50");
    for node in state.nodes.values_mut() {
        let description = Arc::make_mut(node).description.get_or_insert_default();
        description.resources.get_or_insert_default().nano_cpus = 2_000_000_000;
    }
    for (flag, value, is_rejected) in [
        ("max-cpus", "2", false),
        ("max-cpus", "4", true),
        ("max-cpus", "0.001", true),
        ("max-memory", "6m", false),
        ("max-memory", "4m", true),
    ] {
        let preview = consequences(&state, &[(flag, value)], false);
        assert_eq!(preview.contains("fail to start"), is_rejected, "{preview}");
        assert!(!preview.contains("finished"), "{preview}");
    }
    let mut finished = crate::objects::Task::clone(state.task("t1").unwrap());
    let status = finished.status.get_or_insert_default();
    status.set_state(crate::objects::TaskState::Complete);
    state.set_task("t1", Some(finished));
    let preview = consequences(&state, &[("max-pids", "60")], false);
    assert!(
        preview.contains("run its finished tasks again"),
        "{preview}"
    );
}

#[test]
fn a_preview_separates_restarts_and_merges_the_other_consequences() {
    let mut state = deployed(15, "--max-pids 50");
    for name in ["shop_one", "shop_two"] {
        run(&mut state, crate::testing::create_secret(name, name, b"x")).unwrap();
    }
    let Ok(Op::ConfineStack(op)) = confine(&state, "shop", [("max-pids", "60")].into_iter(), false)
    else {
        panic!("the limit is invalid");
    };
    let new = op.confinement.unwrap();
    let preview = state.preview_confinement(&new, &state.review_confinement(&new).unwrap(), NOW);
    let restart = "service shop_web will replace 1 task".to_owned();
    assert!(preview.disruptions.contains(&restart) && !preview.summary.contains(&restart));
    let sentences = preview.summary.len() + preview.disruptions.len();
    assert_eq!(sentences, preview.consequences.len());
    let summary = state
        .preview_release("shop", NOW)
        .unwrap()
        .summary
        .join("\n");
    assert!(summary.contains("secret shop_one, "), "{summary}");
}

#[test]
fn a_preview_names_the_local_volumes_of_a_service_that_may_move() {
    let mut state = deployed(15, "--max-pids 50");
    let zone = [("constraint", ZONE_A)];
    assert!(!consequences(&state, &zone, false).contains("volumes"));
    let volume = crate::objects::Mount {
        r#type: crate::objects::mount::Type::Volume.into(),
        source: "shop_data".into(),
        target: "/data".into(),
        ..Default::default()
    };
    edit(&mut state, |spec| container(spec).mounts.push(volume)).unwrap();
    let preview = consequences(&state, &zone, false);
    assert!(preview.contains("another node: shop_data"), "{preview}");
    assert!(!consequences(&state, &[("max-pids", "60")], false).contains("volumes"));
}

#[test]
fn removing_a_rules_constraint_from_a_service_causes_a_warning() {
    let state = deployed(15, "--constraint node.labels.zone==a");
    let mut spec = inspected(&state);
    assert_eq!(state.restored_settings_warning(&spec), None);
    assert_eq!(state.restored_settings_warning(&from_file()), None);
    task(&mut spec).placement = None;
    let warning = state.restored_settings_warning(&spec).unwrap();
    assert!(
        warning.ends_with(": constraint node.labels.zone==a"),
        "{warning}"
    );
}

#[test]
fn a_maximum_can_be_lowered_unless_a_service_asks_for_more() {
    let mut state = deployed(15, "--max-memory 128m");
    change_rules(&mut state, "--max-memory 64m").unwrap();
    assert!(effective(&state).contains(&"memory limit 64m".into()));
    edit(&mut state, |spec| limit_memory(spec, 48)).unwrap();
    let error = change_rules(&mut state, "--max-memory 32m").unwrap_err();
    assert!(error.to_string().contains("48m exceeds"), "{error}");
}

#[test]
fn a_setting_from_an_earlier_level_is_kept_and_named_until_the_next_deploy() {
    let mut state = deployed(13, "--constraint node.labels.zone==a --max-pids 9");
    let old = Arc::clone(state.service(WEB).unwrap());
    assert_eq!(old.spec.as_ref().unwrap().request, None);
    set_level(&mut state, 15);
    let named = "may have added them: constraint node.labels.zone==a, dropped capability \
                 CAP_NET_RAW, process limit 9";
    assert!(consequences(&state, &[("constraint", ZONE_A)], true).contains(named));
    let applied = change_rules(&mut state, "--remove --constraint node.labels.zone==a").unwrap();
    assert!(applied.changes.is_empty());
    let new = state.service(WEB).unwrap();
    assert_eq!((new.meta, new.spec_version), (old.meta, old.spec_version));
    assert_eq!(Some(stored(&state, WEB)), old.spec);

    edit(&mut state, |spec| task(spec).force_update += 1).unwrap();
    let preview = consequences(&state, &[("constraint", "node.labels.zone==b")], false);
    assert!(preview.contains(named), "{preview}");
    let stuck = "no suitable node with the constraints [node.labels.zone==a, node.labels.zone==b]";
    assert!(preview.contains(stuck), "{preview}");
    run(&mut state, update(from_file())).unwrap();
    assert_eq!(consequences(&state, &[], false), "");
}

#[test]
fn a_release_keeps_the_effective_spec_until_the_next_deploy() {
    let mut state = deployed(15, "--constraint node.labels.zone==a --share shop_net");
    let (before, version) = (effective(&state), state.service(WEB).unwrap().spec_version);
    run(&mut state, release("shop")).unwrap();
    assert_eq!(state.service(WEB).unwrap().spec_version, version);
    edit(&mut state, |spec| task(spec).force_update += 1).unwrap();
    assert_eq!(effective(&state), before);

    let mut again = state.clone();
    change_rules(&mut again, "--constraint node.labels.zone==b").unwrap();
    assert_eq!(effective(&again)[0], "constraint node.labels.zone==b");
    run(&mut state, update(from_file())).unwrap();
    assert_eq!(state.service(WEB).unwrap().spec, Some(from_file()));
}

#[test]
fn only_a_deploy_ends_the_restrictions_of_a_release() {
    let is_restricted = |state: &State| {
        state.is_foreign_to(
            state.service(WEB).unwrap().spec.as_ref().unwrap(),
            "bank_pw",
        )
    };
    for level in [13, 15] {
        for dropped in ["ALL", "CAP_NET_RAW"] {
            let mut state = deployed(level, "--port 80");
            set_level(&mut state, 15);
            let mut file = from_file();
            drop_capability(&mut file, dropped);
            run(&mut state, update(file.clone())).unwrap();
            assert_eq!(consequences(&state, &[], false), "", "nothing is ambiguous");
            run(&mut state, release("shop")).unwrap();
            edit(&mut state, |_| {}).unwrap();
            assert!(is_restricted(&state));
            assert_eq!(stored(&state, WEB), file);
            let copy = inspected(&state);
            run(&mut state, update(file.clone())).unwrap();
            assert!(!is_restricted(&state));
            assert_eq!(inspected(&state), file);
            run(&mut state, update(copy)).unwrap();
            assert!(is_restricted(&state), "a client rolled back");
        }
    }
}

#[test]
fn credentials_stay_in_the_effective_spec_only() {
    let mut state = deployed(15, "--max-pids 9");
    let registry_auth = "token".to_owned();
    let options = Some(PullOptions { registry_auth });
    edit(&mut state, |spec| container(spec).pull_options = options).unwrap();
    change_rules(&mut state, "--max-pids 8").unwrap();
    let spec = state.service(WEB).unwrap().spec.as_ref().unwrap();
    let auth = state.registry_auth(spec.task.as_ref().unwrap());
    assert_eq!(*auth.unwrap(), "token");
    let asked = spec.request.as_ref().unwrap().task.as_ref().unwrap();
    assert!(asked.container.as_ref().unwrap().pull_options.is_none());
}

#[test]
fn cap_add_net_raw_needs_the_grant_and_then_takes_effect() {
    let mut state = deployed(15, "--max-pids 9");
    let mut sent = inspected(&state);
    container(&mut sent).capability_drop.clear();
    state.complete_cap_add(&mut sent);
    let message = denied(&mut state, update(sent.clone()));
    follow(&mut state, hint(&message)).unwrap();
    run(&mut state, update(sent)).unwrap();
    change_rules(&mut state, "--remove --max-pids 9").unwrap();
    let mut web = stored(&state, WEB);
    assert_eq!(container(&mut web).capability_add, ["CAP_NET_RAW"]);
    assert_eq!(container(&mut web).pids_limit, 0);
}

#[test]
fn a_preview_includes_the_suggested_grants_and_nothing_that_does_not_apply() {
    let mut state = cluster();
    run(&mut state, create(from_file())).unwrap();
    let op = start_task(&state, WEB, "t1");
    run(&mut state, op).unwrap();
    let alias = "service shop_web will no longer be reachable by the alias web on network shop_net";
    let preview = consequences(&state, &[], false);
    assert!(
        preview.contains("shop_web will replace 1 task"),
        "{preview}"
    );
    assert!(!preview.contains(alias) && !preview.contains("bank"));
    run(
        &mut state,
        create(spec("proxy", |spec| _ = join(spec, "shop_net"))),
    )
    .unwrap();
    assert!(consequences(&state, &[], false).contains(alias));
    change_rules(&mut state, "--share shop_net").unwrap();
    assert_eq!(consequences(&state, &[("share", "shop_net")], false), "");
    let preview = consequences(&state, &[("port", "80")], false);
    assert_eq!(preview, "stack shop will have --port 80/tcp");
}

#[derive(Clone, Debug)]
enum Step {
    /// Deploys a file with these of the [`FILE_SETTINGS`].
    Deploy([bool; 5]),
    /// Sends the inspected spec back with one of the [`EDITS`].
    Edit(usize),
    Rollback,
    Rules(&'static str, bool),
    Restore,
}

/// The first two equal rules, and must survive the removal of those rules.
const FILE_SETTINGS: [fn(&mut ServiceSpec); 5] = [
    |spec| constrain(spec, ZONE_A),
    |spec| limit_memory(spec, 64),
    |spec| container(spec).hostname = "web".into(),
    |spec| drop_capability(spec, "ALL"),
    |spec| drop_capability(spec, "CAP_NET_RAW"),
];
const EDITS: [fn(&mut ServiceSpec); 4] = [
    |spec| task(spec).force_update += 1,
    |spec| constrain(spec, "node.role==worker"),
    |spec| limit_memory(spec, 32),
    |spec| container(spec).pids_limit = 7,
];

/// The model applies deploys and edits to the request directly. The stored spec must always be
/// what a new service with that request would get.
fn play(steps: &[Step]) -> Result<(), TestCaseError> {
    let mut state = deployed(15, "--port 80");
    let (mut asked, mut previous) = (from_file(), from_file());
    for step in steps {
        let mut next = asked.clone();
        let outcome = match *step {
            Step::Deploy(chosen) => {
                next = from_file();
                let all = FILE_SETTINGS.iter().zip(chosen);
                all.filter(|probe| probe.1)
                    .for_each(|(set, _)| set(&mut next));
                run(&mut state, update(next.clone()))
            }
            Step::Edit(index) => {
                EDITS[index](&mut next);
                edit(&mut state, EDITS[index])
            }
            Step::Rollback => {
                next = previous.clone();
                run(&mut state, rollback(WEB, false))
            }
            Step::Rules(flags, is_removal) => {
                let remove = if is_removal { " --remove" } else { "" };
                change_rules(&mut state, &format!("{flags}{remove}")).and(Err(Refusal::Stale))
            }
            Step::Restore => {
                state = State::restore(state.snapshot(), Arc::new(FlippingCipher)).unwrap();
                continue;
            }
        };
        if outcome.is_ok() {
            previous = std::mem::replace(&mut asked, next);
        }
        let mut fresh = state.clone();
        fresh.set_service(WEB, None);
        run(&mut fresh, create(asked.clone())).unwrap();
        prop_assert_eq!(effective(&state), effective(&fresh), "{:?}", step);
        prop_assert!(stored(&state, WEB) == stored(&fresh, WEB), "{:?}", step);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 100,
        rng_seed: RngSeed::Fixed(48),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_effective_spec_depends_only_on_the_request_and_the_current_rules(
        steps in vec(prop_oneof![
            2 => any::<[bool; 5]>().prop_map(Step::Deploy),
            3 => (0..EDITS.len()).prop_map(Step::Edit),
            2 => Just(Step::Rollback),
            6 => (select(&RULES[..]), any::<bool>()).prop_map(|(a, b)| Step::Rules(a, b)),
            1 => Just(Step::Restore),
        ], 20..60),
    ) {
        play(&steps)?;
    }
}
