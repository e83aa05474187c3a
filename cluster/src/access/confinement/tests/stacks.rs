//! Tests confining stacks, overrides, and what the rest of the cluster may use of a stack.

use std::sync::Arc;

use super::*;
use crate::{
    PayloadId,
    access::Scope,
    objects::{AttachContainer, Cluster, RemoveNetwork, ReplicatedJob, service_spec::Mode},
    testing::FlippingCipher,
    versions::STACK_LABEL,
};

fn label(spec: &mut ServiceSpec, stack: &str) {
    let labels = &mut spec.annotations.as_mut().unwrap().labels;
    labels.insert(STACK_LABEL.into(), stack.into());
}

/// Returns a service as `docker stack deploy` sends it, on its own network and on `proxy`.
fn proxied() -> ServiceSpec {
    spec("shop_web", |spec| {
        label(spec, "shop");
        container(spec).capability_drop.clear();
        container(spec).hostname = "db".into();
        join(spec, "shop_net").aliases = vec!["web".into()];
        join(spec, "proxy").aliases = vec!["web".into()];
    })
}

#[test]
fn invalid_names_and_grants_are_rejected() {
    let mut state = cluster();
    for (arguments, expected) in [
        ("shop_eu", "Underscores aren't allowed"),
        ("shop --port 0", "a port or a range"),
        ("shop --port 9-8", "a port or a range"),
        ("shop --port 80/icmp", "a port or a range"),
        ("shop --bind srv", "an absolute path"),
        ("shop --image nginx:1", "without a tag"),
        ("shop --privilege root", "seccomp, apparmor"),
        ("shop --max-memory 1k", "at least 4m"),
        ("shop --max-memory 99999999999g", "at least 4m"),
        ("shop --max-cpus 0", "at least 0.001"),
        ("shop --constraint worker", "expected one operator"),
        ("shop --share proxy", "doesn't own it"),
        ("shop --root yes", "not a kind of grant"),
        ("shop --remove --port 80", "doesn't have the grant"),
        ("shop --bind /srv --bind /srv/a:ro", "could replace /srv/a"),
    ] {
        let command = format!("waxseal stack confine {arguments}");
        let error = follow(&mut state, &command).unwrap_err().to_string();
        assert!(error.contains(expected), "{arguments}: {error}");
    }
    assert_eq!(state.confinements().count(), 0);
    follow(&mut state, "waxseal stack confine bank --bind /srv/bank").unwrap();
    follow(&mut state, "waxseal stack confine shop --bind /srv").unwrap_err();
    follow(&mut state, "waxseal stack confine shop --bind /srv:ro").unwrap();
}

#[test]
fn grants_have_one_spelling() {
    for (kind, value, expected) in [
        ("port", "080", "--port 80/tcp"),
        ("port", "1-2/udp", "--port 1-2/udp"),
        ("bind", "/srv/:rw", "--bind /srv"),
        ("cap", "cap_net_admin", "--cap NET_ADMIN"),
        (
            "image",
            "index.docker.io/nginx",
            "--image docker.io/library/nginx",
        ),
        ("image", "shop/*", "--image 'docker.io/shop/*'"),
        ("image", "localhost:5000/*", "--image 'localhost:5000/*'"),
        (
            "constraint",
            "node.role!=manager",
            "--constraint 'node.role!=manager'",
        ),
        ("max-memory", "2048MB", "--max-memory 2g"),
        ("max-cpus", ".50", "--max-cpus 0.5"),
        ("max-cpus", "10", "--max-cpus 10"),
    ] {
        let grant = StackGrant::parse(kind, value).unwrap();
        assert_eq!(grant.flag(), expected);
        assert_eq!(StackGrant::parse(kind, &grant.value).unwrap(), grant);
    }
}

#[test]
fn a_value_is_rejected_if_its_stored_form_could_not_be_parsed_again() {
    // With `docker.io/` in front, this name exceeds the limit of 255 bytes.
    let long = format!("{}/*", "a".repeat(250));
    for (kind, value) in [("image", long.as_str()), ("cap", "cap_cap_chown")] {
        StackGrant::parse(kind, value).unwrap_err();
    }
}

#[test]
fn confining_needs_the_feature_level_and_a_current_version() {
    let mut state = cluster();
    let early = confine(&state, "shop", [("port", "80")].into_iter(), false).unwrap();
    follow(&mut state, "waxseal stack confine SHOP --port 81").unwrap();
    assert_eq!(rejected(&mut state, early.clone()), Refusal::Stale);
    let restored = State::restore(state.snapshot(), Arc::new(FlippingCipher)).unwrap();
    assert_eq!(restored.confinement("shop"), state.confinement("shop"));

    let mut state = cluster();
    let mut old = Cluster::clone(state.cluster().unwrap());
    old.feature_level = 10;
    state.set_cluster(old);
    let error = rejected(&mut state, early).to_string();
    assert!(error.contains("feature level 11"), "{error}");
}

#[test]
fn a_stack_cannot_be_confined_while_another_stack_has_its_prefix() {
    let mut state = cluster();
    let other = || create(spec("shop_eu_web", |spec| label(spec, "shop_eu")));
    run(&mut state, other()).unwrap();
    let error = follow(&mut state, "waxseal stack confine shop").unwrap_err();
    assert!(error.to_string().contains("rename that stack"), "{error}");
    denied(&mut confined(), other());
}

#[test]
fn a_review_lists_the_commands_that_an_existing_stack_needs() {
    let mut state = cluster();
    let mut web = proxied();
    publish(&mut web, 8080);
    attach(&mut web, PayloadId::secret("global"), "global");
    run(&mut state, create(web)).unwrap();
    let outsider = spec("backup", |spec| {
        join(spec, "shop_net");
        attach(spec, PayloadId::config("shop_pw"), "shop_pw");
    });
    run(&mut state, create(outsider)).unwrap();
    let op = start_task(&state, "shop_web", "t1");
    run(&mut state, op).unwrap();

    let review = state.review_confinement(&without_grants("shop")).unwrap();
    assert_eq!(review.violations.len(), 5, "{:?}", review.violations);
    let commands = review.commands(without_grants("shop"));
    assert_eq!(
        commands,
        [
            "waxseal config allow shop_pw --stack shop --service backup",
            "waxseal secret allow global --stack shop",
            "waxseal stack confine shop --port 8080/tcp --network proxy --share shop_net",
        ]
    );
    let preview = state.preview_confinement(&without_grants("shop"), &review, NOW);
    assert_eq!(preview.updated_services, ["shop_web"]);
    let closed = "secret global will no longer be available to new services that aren't confined";
    assert!(preview.consequences.iter().any(|item| item == closed));
    let before = state.clone();
    follow(&mut state, &commands.join(" && ")).unwrap();
    let actual = crate::plan::Preview::new(&before, &state, "shop", NOW);
    assert_eq!(preview.consequences, actual.consequences);
}

#[test]
fn names_and_raw_sockets_are_dropped_on_shared_networks() {
    let mut state = confined();
    follow(&mut state, "waxseal stack confine shop --network proxy").unwrap();
    assert!(state.dropped_names_warning(&proxied()).is_some());
    run(&mut state, create(proxied())).unwrap();
    let op = start_task(&state, "shop_web", "t1");
    run(&mut state, op).unwrap();
    let sent = state.task_for_node(state.task("t1").unwrap());
    let aliases: Vec<_> = sent
        .networks
        .iter()
        .map(|attachment| attachment.aliases.len())
        .collect();
    assert_eq!(aliases, [1, 0]);
    let sent = sent.spec.unwrap();
    assert!(sent.networks[1].aliases.is_empty());
    let sent = sent.container.as_ref().unwrap();
    assert_eq!(sent.hostname, "");
    assert_eq!(sent.capability_drop, ["CAP_NET_RAW"]);

    // Neither the same file nor the stored spec replaces the task.
    for again in [proxied(), stored(&state, "shop_web")] {
        run(&mut state, update(again)).unwrap();
        let (service, task) = (state.service("shop_web"), state.task("t1"));
        assert!(crate::plan::is_current(
            service.unwrap(),
            task.unwrap(),
            None
        ));
    }
}

#[test]
fn raw_sockets_are_dropped_on_private_networks_too() {
    let mut state = confined();
    let private = spec("shop_web", |spec| {
        container(spec).capability_drop.clear();
        join(spec, "shop_net");
    });
    run(&mut state, create(private)).unwrap();
    let mut web = stored(&state, "shop_web");
    assert_eq!(container(&mut web).capability_drop, ["CAP_NET_RAW"]);
}

#[test]
fn sharing_a_network_updates_the_services_on_it() {
    let mut state = confined();
    let job = spec("shop_job", |spec| {
        spec.mode = Some(Mode::ReplicatedJob(ReplicatedJob::default()));
        container(spec).hostname = "job".into();
        join(spec, "shop_net").aliases = vec!["db".into()];
    });
    run(&mut state, create(job.clone())).unwrap();
    run(&mut state, update(job.clone())).unwrap();
    assert_eq!(stored(&state, "shop_job"), job);
    let before = Arc::clone(state.service("shop_job").unwrap());
    let planned = start_task(&state, "shop_job", "t1");

    follow(&mut state, "waxseal stack confine shop --share shop_net").unwrap();
    let after = state.service("shop_job").unwrap();
    assert_ne!(after.spec_version, before.spec_version);
    assert_eq!(
        (&after.previous_spec, after.job_status),
        (&None, before.job_status)
    );
    assert!(
        task(&mut stored(&state, "shop_job")).networks[0]
            .aliases
            .is_empty()
    );
    assert_eq!(run(&mut state, planned).unwrap().skipped, 1);
}

#[test]
fn constraints_and_limits_are_added_once() {
    let mut state = confined();
    let flags = "--constraint node.role==worker --max-memory 64m --max-cpus 1 --max-pids 9";
    follow(&mut state, &format!("waxseal stack confine shop {flags}")).unwrap();
    let unlimited = spec("shop_web", |spec| container(spec).pids_limit = -1);
    run(&mut state, create(unlimited)).unwrap();
    let again = update(stored(&state, "shop_web"));
    run(&mut state, again).unwrap();
    let mut web = stored(&state, "shop_web");
    assert_eq!(container(&mut web).pids_limit, 9);
    let task = task(&mut web);
    assert_eq!(
        task.placement.as_ref().unwrap().constraints,
        ["node.role==worker"]
    );
    let limits = task.resources.as_ref().unwrap().limits.as_ref().unwrap();
    assert_eq!(
        (limits.memory_bytes, limits.nano_cpus),
        (64 << 20, 1_000_000_000)
    );
}

#[test]
fn outsiders_join_only_shared_networks() {
    let standalone = Op::AttachContainer(AttachContainer {
        replaces: None,
        task_id: "t1".into(),
        node_id: "w1".into(),
        container_id: "shop_container".into(),
        network: Some(join(&mut spec("a", |_| ()), "shop_net").clone()),
    });
    let service = create(spec("traefik", |spec| _ = join(spec, "shop_net")));
    for op in [standalone, service] {
        let mut state = confined();
        let message = denied(&mut state, op.clone());
        assert_eq!(
            hint(&message),
            "waxseal stack confine shop --share shop_net"
        );
        follow(&mut state, hint(&message)).unwrap();
        run(&mut state, op).unwrap();
        follow(&mut state, &format!("{} --remove", hint(&message))).unwrap_err();
        let network_id = "shop_net".into();
        let error = rejected(&mut state, Op::RemoveNetwork(RemoveNetwork { network_id }));
        assert_eq!(
            error.to_string(),
            "network shop_net is in use outside its stack"
        );
    }
}

#[test]
fn outsiders_cannot_have_the_label_of_a_confined_stack() {
    let message = denied(
        &mut confined(),
        create(spec("web", |spec| label(spec, "Shop"))),
    );
    assert!(message.contains("doesn't start with Shop_"), "{message}");
}

#[test]
fn a_dynamic_port_cannot_keep_a_port_whose_grant_is_removed() {
    let mut state = confined();
    follow(&mut state, "waxseal stack confine shop --port 443").unwrap();
    run(
        &mut state,
        create(spec("shop_web", |spec| _ = publish(spec, 443))),
    )
    .unwrap();
    run(
        &mut state,
        update(spec("shop_web", |spec| _ = publish(spec, 0))),
    )
    .unwrap();
    let error = follow(&mut state, "waxseal stack confine shop --port 443 --remove").unwrap_err();
    assert!(error.to_string().contains("443/tcp"), "{error}");
}

#[test]
fn a_port_conflict_does_not_name_another_stack() {
    let mut state = confined();
    follow(&mut state, "waxseal stack confine shop --port 443").unwrap();
    run(
        &mut state,
        create(spec("traefik", |spec| _ = publish(spec, 443))),
    )
    .unwrap();
    let op = create(spec("shop_web", |spec| _ = publish(spec, 443)));
    let error = rejected(&mut state, op).to_string();
    assert_eq!(error, "port '443' is already in use outside this stack");
}

#[test]
fn image_lookups_follow_the_repository_lists() {
    let mut state = confined();
    follow(&mut state, "waxseal stack confine shop --image nginx").unwrap();
    let check = |stacks: &[&str], image| {
        let scope = Scope::Stacks(stacks.iter().map(|stack| (*stack).to_owned()).collect());
        state.check_image_lookup(&scope, image)
    };
    let error = check(&["shop"], "example.com/a:1").unwrap_err().to_string();
    assert_eq!(
        hint(&error),
        "waxseal stack confine shop --image example.com/a"
    );
    check(&["shop"], "not an image").unwrap_err();
    check(&["blog"], "nginx").unwrap_err();
    check(&["shop"], "docker.io/nginx:1").unwrap();
    check(&["shop", "bank"], "example.com/a:1").unwrap();
    state
        .check_image_lookup(&Scope::All, "example.com/a:1")
        .unwrap();
}
