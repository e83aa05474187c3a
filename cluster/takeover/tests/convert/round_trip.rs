//! What an import keeps, and that going back and forth changes nothing.

use std::collections::BTreeMap;

use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed},
};
use waxseal_ca::PublicKeyDigest;
use waxseal_cluster::{
    SigningCa, State, is_final,
    objects::{
        Actor, Annotations, ChangeTasks, Command, CreateNetwork, CreateService, HealthConfig,
        Network, NetworkAttachmentConfig, NetworkSpec, Node, RemoveNetwork, RemoveService,
        ReplicatedService, ReportTasks, Service, Task, TaskReport, TaskState, TaskStatus,
        UpdateService, command::Op, service_spec::Mode,
    },
    observed_state,
    plan::{is_key_rotation_due, orchestrate, plan_versions, schedule},
    timestamp, version_of,
};
use waxseal_takeover::{
    convert::{Counts, changes, export},
    stock::{Kind, Store},
};

use super::{RECORDINGS, Swarm, unlock_key, web};

#[test]
fn recorded_swarms_import_without_findings() {
    for name in RECORDINGS {
        let swarm = Swarm::recorded(name);
        let counts = Counts {
            nodes: 1,
            services: 3,
            tasks: swarm.store.objects(Kind::Task).count(),
            networks: 2,
            secrets: 1,
            configs: 1,
        };
        assert_eq!(swarm.import().counts, counts);
        let state = swarm.state(&[]);
        assert!(state.version() >= swarm.last_index);
        let secret = state.secrets().next().unwrap();
        assert_eq!(*state.secret_payload(&secret.id).unwrap(), b"hunter2");
        let cluster = state.cluster().unwrap();
        let key = cluster.unlock_key.as_ref().map(|record| record.key.clone());
        assert!(key == unlock_key(name).map(|key| key.expose_bytes().to_vec()));
        let root = cluster.root_ca.as_ref().unwrap();
        SigningCa::current(cluster).load(swarm.now).unwrap();
        let record = state.certificates_of(&swarm.own.node_id).next().unwrap();
        let issuer = PublicKeyDigest::of_certificate_pem(&root.ca_cert).unwrap();
        assert_eq!(record.issuer.as_deref().unwrap(), issuer.as_bytes());
        assert!(!is_key_rotation_due(&state, swarm.now));
        assert!(plan_versions(&state, &|_| None, swarm.now).ops.is_empty());
        assert_eq!(changes(&swarm.store, &state), [""; 0]);
    }
}

#[test]
fn engines_get_the_tasks_and_addresses_that_docker_sent() {
    for name in RECORDINGS {
        let swarm = Swarm::recorded(name);
        let state = swarm.state(&[]);
        for stock in swarm.all::<Task>(Kind::Task) {
            let mut sent = state.task_for_node(state.task(&stock.id).unwrap());
            sent.running_since = None;
            assert_eq!(sent, stock);
        }
        let mut stock = swarm.all::<Node>(Kind::Node).remove(0).attachments;
        let mut sent = state.attachments_of_node(state.node(&swarm.own.node_id).unwrap());
        for attachments in [&mut stock, &mut sent] {
            attachments.sort_by_key(|attachment| attachment.addresses.clone());
        }
        assert_eq!(sent, stock);
    }
}

#[test]
fn an_export_has_the_objects_that_were_imported() {
    for name in RECORDINGS {
        let before = Swarm::recorded(name);
        let mut after = before.clone();
        let state = before.state(&[]);
        after.store = export(&state).unwrap().store;
        assert_eq!(after.all::<Task>(Kind::Task), before.all(Kind::Task));
        assert_eq!(
            after.all::<Service>(Kind::Service),
            before.all(Kind::Service)
        );
        for kind in [Kind::Secret, Kind::Config] {
            assert!(after.store.objects(kind).eq(before.store.objects(kind)));
        }
        assert!(after.state(&[]).cluster() == state.cluster());
    }
}

#[test]
fn removed_nodes_stay_banned() {
    let mut swarm = Swarm::new();
    swarm.merge(Kind::Cluster, &[8, 1], b"removed");
    swarm.store = export(&swarm.state(&[])).unwrap().store;
    assert!(swarm.state(&[]).is_banned("removed"));
    // Docker crashes unless the ID is followed by a value, even an empty one.
    let (_, cluster) = swarm.store.objects(Kind::Cluster).next().unwrap();
    assert!(
        cluster
            .windows(9)
            .any(|window| window == b"removed\x12\x00")
    );
}

#[test]
fn a_version_that_was_read_from_docker_is_accepted() {
    let swarm = Swarm::new();
    let state = swarm.state(&[]);
    let service = web(&state);
    let read = version_of(service.meta.as_ref());
    assert_eq!(
        state.service_version_to_replace(&service.id, read),
        Some(read)
    );
    assert_eq!(
        state.service_version_to_replace(&service.id, read - 1),
        None
    );
}

/// Returns an operator's command. It may be one that the state rejects.
fn operation(state: &State, step: usize, [action, pick, size]: [usize; 3]) -> Op {
    let annotations = Some(Annotations {
        name: format!("object{step}"),
        ..Annotations::default()
    });
    let mut targets: Vec<_> = state.networks().map(|network| network.id.clone()).collect();
    targets.extend(["host", "bridge"].map(String::from));
    let target = targets[pick % targets.len()].clone();
    let services: Vec<_> = state.services().collect();
    let old = services[pick % services.len()];
    let mut spec = old.spec.clone().unwrap();
    if let Some(Mode::Replicated(ReplicatedService { replicas })) = &mut spec.mode {
        *replicas = size as u64;
    }
    if action % 2 == 0 {
        spec.networks_beside_task = size == 1;
        spec.task.as_mut().unwrap().networks = vec![NetworkAttachmentConfig {
            target: target.clone(),
            ..NetworkAttachmentConfig::default()
        }];
    }
    match action {
        0 | 1 => {
            (spec.annotations, spec.endpoint) = (annotations, None);
            let service = Some(Service {
                id: format!("service{step}"),
                spec: Some(spec),
                ..Service::default()
            });
            Op::CreateService(Box::new(CreateService { service }))
        }
        2 => Op::CreateNetwork(CreateNetwork {
            network: Some(Network {
                id: format!("network{step}"),
                spec: Some(NetworkSpec {
                    annotations,
                    ..NetworkSpec::default()
                }),
                ..Network::default()
            }),
        }),
        3 => Op::RemoveNetwork(RemoveNetwork { network_id: target }),
        4 if services.len() > 1 => Op::RemoveService(RemoveService {
            service_id: old.id.clone(),
            ..Default::default()
        }),
        _ => Op::UpdateService(UpdateService {
            service_id: old.id.clone(),
            spec: Some(spec),
            rollback: action == 5,
            ..UpdateService::default()
        }),
    }
}

/// Acts as the leader and the node until all updates have finished.
fn settle(swarm: &mut Swarm, state: &mut State) {
    let mut next = state.version() * 1000;
    for _ in 0..30 {
        swarm.now += time::Duration::seconds(10);
        let planned = orchestrate(state, swarm.now, &mut || {
            next += 1;
            format!("task{next}")
        });
        let changes = planned.changes;
        swarm.apply(state, Op::ChangeTasks(ChangeTasks { changes }));
        for update in planned.service_updates {
            swarm.apply(state, update);
        }
        let changes = schedule(state, swarm.now);
        swarm.apply(state, Op::ChangeTasks(ChangeTasks { changes }));
        let tasks = state.tasks().filter(|task| !is_final(task));
        let tasks = tasks.filter(|task| observed_state(task) >= TaskState::Assigned);
        let reports = tasks.map(|task| TaskReport {
            task_id: task.id.clone(),
            status: Some(TaskStatus {
                state: task.desired_state.min(TaskState::Shutdown.into()),
                ..TaskStatus::default()
            }),
        });
        let (node_id, reports) = (swarm.own.node_id.clone(), reports.collect());
        swarm.apply(state, Op::ReportTasks(ReportTasks { node_id, reports }));
    }
}

fn objects<T: prost::Message + Default>(store: &Store, kind: Kind) -> BTreeMap<&str, T> {
    let objects = store.objects(kind);
    objects
        .map(|(id, it)| (id, T::decode(it).unwrap()))
        .collect()
}

proptest! {
    #![proptest_config(Config { cases: 48, rng_seed: RngSeed::Fixed(0x5eed), ..Config::default() })]

    #[test]
    fn going_back_and_forth_is_stable_and_plans_nothing(
        steps in vec([0..8_usize, 0..60_usize, 0..4_usize], 1..12),
    ) {
        let mut swarm = Swarm::new();
        let mut state = swarm.state(&[]);
        for (step, choice) in steps.into_iter().enumerate() {
            let op = operation(&state, step, choice);
            let command = Command::new(Actor::default(), timestamp(swarm.now), op);
            if state.apply(command).is_ok() {
                settle(&mut swarm, &mut state);
            }
        }
        let first = export(&state).unwrap();
        for service in objects::<Service>(&first.store, Kind::Service).values() {
            // Docker uses the object's version as the version of the next spec.
            prop_assert_ne!(service.spec_version, service.meta.unwrap().version);
        }
        (swarm.store, swarm.last_index) = (first.store.clone(), first.index);
        let again = swarm.state(&[]);
        prop_assert!(again.version() > state.version());
        prop_assert_eq!(changes(&first.store, &again), [""; 0]);
        let second = export(&again).unwrap().store;
        prop_assert_eq!(objects::<Task>(&second, Kind::Task), objects(&first.store, Kind::Task));
        prop_assert!(second == first.store);
    }
}

#[test]
fn unset_settings_take_the_form_that_the_next_update_gives_them() {
    let variants = [
        ("20.10-snapshot", &[2, 3, 5][..], ""),
        ("28.5-unlocked", &[2, 3, 5, 6][..], "null"),
    ];
    for (name, durations, options) in variants {
        let mut swarm = Swarm::recorded(name);
        for (kind, container) in [(Kind::Service, &[3, 2, 1][..]), (Kind::Task, &[3, 1][..])] {
            for duration in durations {
                swarm.merge(kind, &[container, &[16, *duration]].concat(), b"");
            }
            swarm.merge(kind, &[container, &[8, 7, 3]].concat(), options.as_bytes());
        }
        let state = swarm.state(&[]);
        let service = web(&state);
        let tasks = state.tasks_of_service(&service.id).map(|task| &task.spec);
        for spec in tasks.chain([&service.spec.as_ref().unwrap().task]) {
            let container = spec.as_ref().unwrap().container.as_ref().unwrap();
            assert_eq!(container.healthcheck, Some(HealthConfig::default()));
            let tmpfs = container.mounts[0].tmpfs_options.as_ref();
            assert_eq!(tmpfs.unwrap().options, "");
        }
        let exported = export(&state).unwrap().store;
        let (before, after) = (&swarm.store, &exported);
        assert_eq!(
            objects::<Task>(after, Kind::Task),
            objects(before, Kind::Task)
        );
        assert_eq!(
            objects::<Service>(after, Kind::Service),
            objects(before, Kind::Service)
        );
    }
}
