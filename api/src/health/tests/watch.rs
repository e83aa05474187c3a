//! Compares repeated checks, which skip healthy services, with full checks.

use serde_json::json;
use waxseal_cluster::{
    Watchlist,
    access::Grant,
    objects::{
        Actor, ChangeTasks, RemoveService, ReportTasks, Service, TaskReport, TaskState, TaskStatus,
        UpdateService, command::Op,
    },
    plan::{is_wanted, orchestrate, schedule},
    timestamp,
};

use super::World;
use crate::{
    cluster::{NodeControl, Store},
    testing::Client,
};

/// A linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.0 >> 33) as usize % bound
    }

    fn pick<T>(&mut self, mut items: Vec<T>) -> Option<T> {
        (!items.is_empty()).then(|| items.swap_remove(self.below(items.len())))
    }
}

async fn create_service(world: &World, random: &mut Random, name: &str) {
    let mode = match random.below(3) {
        0 => json!({"Global": {}}),
        replicas => json!({"Replicated": {"Replicas": replicas}}),
    };
    // Each node has two CPUs.
    let reserved = json!({"Reservations": {"NanoCPUs": random.below(2) * 1_500_000_000}});
    let task = json!({"ContainerSpec": {"Image": "web"}, "Resources": reserved});
    let service = json!({"Name": name, "TaskTemplate": task, "Mode": mode});
    let client = Client::of(&world.cluster);
    let response = client.post("/services/create", &service).await;
    assert_eq!(response.status, 201, "{}", response.text);
}

/// Returns the commands for one action by a user, a node, or the leader.
fn random_ops(world: &World, random: &mut Random, step: usize) -> Vec<Op> {
    let now = world.cluster.now();
    let change = |changes| Op::ChangeTasks(ChangeTasks { changes });
    world.cluster.look(|state| {
        let service = random.pick(state.services().collect()).map(AsRef::as_ref);
        let report = |task: &waxseal_cluster::objects::Task, status| {
            Op::ReportTasks(ReportTasks {
                node_id: task.node_id.clone(),
                reports: vec![TaskReport {
                    task_id: task.id.clone(),
                    status: Some(status),
                }],
            })
        };
        let status = |state: TaskState| TaskStatus {
            state: state.into(),
            ..TaskStatus::default()
        };
        match (random.below(16), service) {
            (0, Some(Service { id, .. })) => vec![Op::RemoveService(RemoveService {
                service_id: id.clone(),
                ..Default::default()
            })],
            (1, Some(service)) => {
                let mut spec = service.spec().clone();
                spec.task.get_or_insert_default().force_update += 1;
                vec![Op::UpdateService(UpdateService {
                    service_id: service.id.clone(),
                    spec: Some(spec),
                    ..UpdateService::default()
                })]
            }
            (kind @ (2 | 3), _) => {
                let stale = TaskStatus {
                    stale_identity_expiry: Some(timestamp(now + time::Duration::minutes(5))),
                    ..status(TaskState::Running)
                };
                let status = if kind == 2 {
                    status(TaskState::Failed)
                } else {
                    stale
                };
                let task = random.pick(state.tasks().collect());
                Vec::from_iter(task.map(|task| report(task, status)))
            }
            (4..=7, _) => {
                let mut numbers = 0..;
                let mut ids = || format!("t{step}-{}", numbers.next().unwrap());
                let mut planned = orchestrate(state, now, &mut ids);
                planned.service_updates.push(change(planned.changes));
                planned.service_updates
            }
            (8..=11, _) => vec![change(schedule(state, now))],
            _ => {
                let obey = |task| {
                    let wanted = if is_wanted(task) {
                        TaskState::Running
                    } else {
                        TaskState::Shutdown
                    };
                    report(task, status(wanted))
                };
                state.tasks().map(AsRef::as_ref).map(obey).collect()
            }
        }
    })
}

#[tokio::test]
async fn skipping_healthy_services_changes_no_finding() {
    let (mut skipped, mut found) = (0, 0);
    for seed in 0..12 {
        let (world, mut random) = (World::new().await, Random(seed));
        let mut watchlist = Watchlist::default();
        for step in 0..100 {
            match random.below(12) {
                0 => create_service(&world, &mut random, &format!("s{step}")).await,
                1 | 2 => world.cluster.advance(400),
                _ => {
                    for op in random_ops(&world, &mut random, step) {
                        world.cluster.propose(Actor::default(), op).await.unwrap();
                    }
                }
            }
            let full = world.findings(Grant::ADMIN);
            let repeated = world.findings_in(Grant::ADMIN, &mut watchlist);
            assert_eq!(repeated, full, "seed {seed}, step {step}");
            found += full
                .iter()
                .filter(|it| it.subject.kind == "service")
                .count();
            let now = world.cluster.now();
            skipped += world.cluster.look(|state| {
                let due = watchlist.due(state, now);
                state.services().filter(|it| !due.contains(&it.id)).count()
            });
        }
    }
    assert!(skipped > 100 && found > 100, "{skipped}, {found}");
}
