//! What prevents giving a cluster back, and what is lost or has changed.

use std::sync::Arc;

use waxseal_cluster::{
    PlainCipher, State,
    objects::{
        Annotations, Cluster, Config, ConfigSpec, CreateConfig, EngineMove, LimitedToken,
        ManagerStatus, Node, NodeRole, NodeState, PluginDescription, RemoveService, RestoredNode,
        Secret, SecretSource, StateSnapshot, TaskState, UpdateService, command::Op,
    },
    plan::{PLUGIN_ENGINE, PLUGIN_HOST, PLUGIN_TYPE},
    service_name,
};
use waxseal_takeover::{
    convert::{Severity, changes, check_export, export},
    stock::Kind,
};

use super::{Swarm, codes, web};

/// Returns the state after a takeover and the given change.
fn taken_over(change: impl FnOnce(&mut StateSnapshot)) -> State {
    let mut snapshot = Swarm::new().state(&[]).snapshot();
    let node = &mut snapshot.nodes[0];
    node.manager_status = Some(ManagerStatus::default());
    plugins(node).extend([PLUGIN_HOST, PLUGIN_ENGINE].map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.into(),
        name: name.into(),
    }));
    change(&mut snapshot);
    State::restore(snapshot, Arc::new(PlainCipher)).unwrap()
}

fn plugins(node: &mut Node) -> &mut Vec<PluginDescription> {
    let description = node.description.as_mut().unwrap();
    &mut description.engine.as_mut().unwrap().plugins
}

#[track_caller]
fn reports(severity: Severity, code: &str, change: impl FnOnce(&mut StateSnapshot)) {
    let findings = check_export(&taken_over(change), Swarm::new().now);
    assert_eq!(codes(&findings, severity), [code], "{findings:#?}");
}

#[test]
fn a_ca_that_docker_cannot_use_blocks_the_way_back() {
    let blocks = |code, change: fn(&mut Cluster)| {
        reports(Severity::Blocker, code, |state| {
            change(state.cluster.as_mut().unwrap())
        });
    };
    blocks("root-rotation", |cluster| {
        cluster
            .root_ca
            .as_mut()
            .unwrap()
            .root_rotation
            .get_or_insert_default();
    });
    blocks("external-ca", |cluster| {
        cluster.root_ca.as_mut().unwrap().ca_key.clear()
    });
    blocks("intermediate-ca", |cluster| {
        cluster.issuer_chain = b"chain".into()
    });
}

#[test]
fn a_workers_issuer_allowlist_blocks_the_way_back() {
    let retire = |state: &mut StateSnapshot| {
        let cluster = state.cluster.as_mut().unwrap();
        cluster.past_issuers.push(Default::default());
    };
    reports(Severity::Notice, "retired-issuers", retire);
    reports(Severity::Blocker, "retired-issuers", |state| {
        retire(state);
        let worker = &mut state.nodes[0];
        worker.manager_status = None;
        worker.set_role(NodeRole::Worker);
        worker
            .spec
            .as_mut()
            .unwrap()
            .set_desired_role(NodeRole::Worker);
    });
}

#[test]
fn unsettled_nodes_block_the_way_back() {
    let blocks = |code, change: fn(&mut Node)| {
        reports(Severity::Blocker, code, |state| change(&mut state.nodes[0]));
    };
    blocks("node-approval", |node| {
        node.restored = Some(RestoredNode::default())
    });
    blocks("role-change", |node| node.set_role(NodeRole::Worker));
    blocks("role-change", |node| node.manager_status = None);
    blocks("engine-adoption", |node| {
        node.engine_move = Some(EngineMove::default())
    });
    blocks("manager-not-ready", |node| {
        node.status.as_mut().unwrap().set_state(NodeState::Down);
    });
    blocks("manager-without-engine", |node| {
        plugins(node).retain(|plugin| plugin.name != PLUGIN_ENGINE);
    });
}

#[test]
fn a_task_with_configs_is_named_until_it_runs() {
    for (observed, is_named) in [(TaskState::Starting, true), (TaskState::Running, false)] {
        let state = taken_over(|snapshot| {
            for task in &mut snapshot.tasks {
                task.status.as_mut().unwrap().set_state(observed);
            }
        });
        let findings = check_export(&state, Swarm::new().now);
        assert_eq!(
            findings
                .iter()
                .any(|finding| finding.code == "config-starting"),
            is_named
        );
    }
}

#[test]
fn variables_from_secrets_block_the_way_back_until_their_tasks_are_gone() {
    reports(Severity::Blocker, "variables", |snapshot| {
        let spec = snapshot.services[0].spec.as_mut().unwrap();
        let labels = &mut spec.annotations.as_mut().unwrap().labels;
        labels.insert("waxseal.env.PASSWORD".into(), "db".into());
    });
    reports(Severity::Blocker, "variables", |snapshot| {
        let variables = &mut snapshot.tasks[0].variables;
        variables.insert("PASSWORD".into(), "db".into());
    });
    let state = taken_over(|snapshot| {
        let task = &mut snapshot.tasks[0];
        task.variables.insert("PASSWORD".into(), "db".into());
        task.status.as_mut().unwrap().set_state(TaskState::Shutdown);
    });
    assert_eq!(check_export(&state, Swarm::new().now), []);
}

#[test]
fn a_service_without_networking_blocks_the_way_back() {
    reports(Severity::Blocker, "network-none", |snapshot| {
        let specs = snapshot
            .services
            .iter_mut()
            .flat_map(|service| &mut service.spec);
        for task in specs.flat_map(|spec| &mut spec.task) {
            task.networks
                .iter_mut()
                .for_each(|network| network.target = "none".into());
        }
    });
}

#[test]
fn losses_are_listed() {
    reports(Severity::Replaced, "native-task", |snapshot| {
        for spec in snapshot.tasks.iter_mut().flat_map(|task| &mut task.spec) {
            spec.container.as_mut().unwrap().image = "host".into();
        }
    });
    reports(Severity::Notice, "versions-lost", |state| {
        state.secrets[0].history.get_or_insert_default().current = 2;
    });
    reports(Severity::Notice, "source-lost", |state| {
        state.secret_sources.push(SecretSource {
            name: "corp".into(),
            ..SecretSource::default()
        });
    });
    reports(Severity::Notice, "policy-lost", |state| {
        state.secrets[0].policy.get_or_insert_default();
    });
    reports(Severity::Notice, "safe-rollouts", |state| {
        state.cluster.as_mut().unwrap().safe_rollouts = true;
    });
    reports(Severity::Notice, "native-limit", |state| {
        state.cluster.as_mut().unwrap().native_limit = 1;
    });
    reports(Severity::Notice, "recovery-warning", |state| {
        state
            .cluster
            .as_mut()
            .unwrap()
            .recovery
            .get_or_insert_default();
    });
    reports(Severity::Notice, "clone-warning", |state| {
        state.nodes[0].possible_clone.get_or_insert_default();
    });
    reports(Severity::Notice, "limited-tokens", |state| {
        state.join_tokens.push(LimitedToken {
            id: "token".into(),
            ..LimitedToken::default()
        });
    });
    reports(Severity::Notice, "revocation-lost", |state| {
        state.certificates[0].revocation.get_or_insert_default();
    });
    reports(Severity::Notice, "peer-unlock", |state| {
        state
            .cluster
            .as_mut()
            .unwrap()
            .peer_unlock
            .get_or_insert_default();
    });
    reports(Severity::Notice, "network-mtu", |state| {
        state.cluster.as_mut().unwrap().network_mtu = 1400;
    });
}

#[test]
fn a_secret_with_one_version_loses_nothing() {
    let state = taken_over(|state| state.secrets[0].history.get_or_insert_default().current = 1);
    assert_eq!(check_export(&state, Swarm::new().now), []);
}

#[test]
fn docker_gets_none_of_waxseals_own_fields() {
    let mut swarm = Swarm::new();
    let mut before = swarm.all::<Node>(Kind::Node).remove(0);
    assert_eq!(check_export(&taken_over(|_| ()), swarm.now), []);
    let state = taken_over(|state| state.secrets[0].history = Some(Box::default()));
    swarm.store = export(&state).unwrap().store;
    let after = swarm.all::<Node>(Kind::Node).remove(0);
    before.attachments.clone_from(&after.attachments);
    before.certificate.clone_from(&after.certificate);
    before.spec.as_mut().unwrap().membership = 1;
    assert_eq!(after, before);
    assert!(after.certificate.unwrap().certificate.is_empty());
    assert_eq!(swarm.all::<Secret>(Kind::Secret)[0].history, None);
}

#[test]
fn a_generated_value_is_named_and_detached_from_its_stack() {
    use waxseal_cluster::{
        objects::{GeneratedValue, secret_origin},
        versions::{STACK_LABEL, stack_of},
    };
    let mut swarm = Swarm::new();
    let state = taken_over(|state| {
        let secret = &mut state.secrets[0];
        secret.origin.get_or_insert_default().from =
            Some(secret_origin::From::Generated(GeneratedValue::default()));
        secret
            .spec
            .as_mut()
            .unwrap()
            .annotations
            .as_mut()
            .unwrap()
            .labels
            .insert(STACK_LABEL.into(), "shop".into());
    });
    let findings = format!("{:?}", check_export(&state, swarm.now));
    assert!(
        findings.contains("only-copy") && findings.contains("backup create"),
        "{findings}"
    );
    swarm.store = export(&state).unwrap().store;
    let secret = swarm.all::<Secret>(Kind::Secret).remove(0);
    assert_eq!(
        stack_of(secret.spec.as_ref().unwrap().annotations.as_ref()),
        None
    );
}

#[test]
fn only_changes_by_operators_are_listed() {
    let swarm = Swarm::new();
    let mut state = taken_over(|snapshot| {
        snapshot.tasks.clear();
        snapshot.secrets[0].spec.as_mut().unwrap().data = b"new".into();
    });
    for name in ["settings", "waxseal-takeover-node"] {
        let config = Some(Config {
            id: name.into(),
            spec: Some(ConfigSpec {
                annotations: Some(Annotations {
                    name: name.into(),
                    ..Annotations::default()
                }),
                data: b"data".into(),
                templating: None,
            }),
            ..Config::default()
        });
        swarm.apply(&mut state, Op::CreateConfig(CreateConfig { config }));
    }
    let job = state
        .services()
        .find(|service| service_name(service) == "job");
    let service_id = job.unwrap().id.clone();
    swarm.apply(
        &mut state,
        Op::RemoveService(RemoveService {
            service_id,
            ..Default::default()
        }),
    );
    let rollback = UpdateService {
        service_id: web(&state).id,
        rollback: true,
        ..UpdateService::default()
    };
    swarm.apply(&mut state, Op::UpdateService(rollback));
    let expected = [
        "config settings was created",
        "secret db-password was changed",
        "service job was removed",
        "service web was changed",
    ];
    assert_eq!(changes(&swarm.store, &state), expected);
}
