//! The services that run throughout the test, and what their processes see.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, process,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{
    Engine, Scene, Workload, eventually,
    history::{Event, Task, Tasks},
    mounts_below, processes_below,
};

use super::{SOON, cluster::Cluster};
use crate::identity::files::Files;

/// The name, flags, and number of tasks of each service. Promotions and outages move the second
/// service's tasks.
const SERVICES: [(&str, &str, usize); 2] = [
    ("everywhere", "--mode global", 5),
    ("workers", "--replicas 2 --constraint node.role==worker", 2),
];

/// Native services whose tasks have an identity and the secrets that the clients change.
pub(super) struct Services {
    /// The argument for `sleep`, which no other process on this machine has.
    seconds: String,
}

impl Services {
    /// Creates the services, and waits until their tasks are running.
    pub(super) fn create(cluster: &Cluster, load: &Workload) -> Result<Services> {
        let seconds = format!("32{:07}", process::id());
        let secrets = load.secrets().into_iter();
        let secrets: Vec<_> = secrets.map(|name| format!("--secret {name}")).collect();
        for (name, flags, _) in SERVICES {
            // Only clients may roll back, and a task that fails must not pause the rollouts.
            let line = format!(
                "service create --detach --name {name} {flags} {} --restart-delay 100ms \
                 --label waxseal.identity=true --label waxseal.identity.jwt.test=test \
                 --label waxseal.secrets.failure-action=continue -- sleep {seconds}",
                secrets.join(" ")
            );
            let words: Vec<_> = line.split_whitespace().collect();
            cluster.nodes[0].cli.ok(&words)?;
            load.renew_identities(name);
        }
        let services = Services { seconds };
        let desired: usize = SERVICES.iter().map(|service| service.2).sum();
        eventually("the tasks start", SOON, || {
            let pids = services.pids()?;
            ensure!(pids.len() == desired, "the processes are {pids:?}");
            Ok(())
        })?;
        Ok(services)
    }

    /// Waits for the tasks to converge, and records their state even if they don't.
    pub(super) fn record_convergence(&self, engine: &Engine, load: &Workload) -> Result<()> {
        let mut last = None;
        let waited = eventually("the tasks converge", SOON, || {
            let values = load.read_all(engine)?;
            let found = last.insert(self.observe(engine, load)?).violations(&values);
            ensure!(found.is_empty(), "{found:?}");
            Ok(())
        });
        last.into_iter()
            .for_each(|tasks| load.record(Event::Tasks(tasks)));
        waited
    }

    /// Removes the services, and waits until only the daemons are left.
    pub(super) fn remove(&self, scene: &Scene, cluster: &Cluster) -> Result<()> {
        let manager = &cluster.nodes[cluster.managers()[0]];
        eventually("the tasks stop", SOON, || {
            for (name, ..) in SERVICES {
                manager
                    .engine
                    .call("DELETE", &format!("/services/{name}"), None)?;
            }
            let (pids, mounts) = (self.pids()?, mounts_below(scene.dir())?);
            ensure!(pids.is_empty() && mounts.is_empty(), "{pids:?} {mounts:?}");
            let tasks = manager.engine.get("/tasks")?;
            ensure!(tasks.as_array().is_some_and(Vec::is_empty), "{tasks}");
            let processes = processes_below(scene.dir())?;
            ensure!(processes.len() == cluster.nodes.len(), "{processes:?}");
            Ok(())
        })
    }

    fn observe(&self, engine: &Engine, load: &Workload) -> Result<Tasks> {
        let bundle = engine.get("/waxseal/v1/identity/bundle")?;
        let root = bundle["pem"].as_str().context("no bundle")?.to_owned();
        ensure!(
            root.matches("BEGIN").count() == 1,
            "the bundle has several roots"
        );
        let (mut tasks, mut pids) = (Vec::new(), self.pids()?);
        for (service, ..) in SERVICES {
            let id = engine.get(&format!("/services/{service}"))?["ID"].take();
            let all = engine.get("/tasks")?;
            let all = all.as_array().context("no list")?.iter();
            for task in
                all.filter(|task| task["ServiceID"] == id && task["DesiredState"] == "running")
            {
                let pid = task["Status"]["ContainerStatus"]["PID"].as_u64();
                let pid = pid.filter(|pid| pids.remove(pid));
                tasks.push(describe(service, task, pid, load));
            }
        }
        tasks.extend(pids.iter().map(|pid| Task {
            name: format!("process {pid}"),
            ..Task::default()
        }));
        let replicas = SERVICES.map(|(name, _, count)| (name.to_owned(), count));
        Ok(Tasks {
            replicas: replicas.into(),
            root,
            tasks,
        })
    }

    /// Finds the tasks' processes without asking a daemon.
    fn pids(&self) -> Result<BTreeSet<u64>> {
        let entries = fs::read_dir("/proc")?.flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_task = |pid: &u64| {
            let words = fs::read_to_string(format!("/proc/{pid}/cmdline"));
            words.is_ok_and(|words| words.split_terminator('\0').eq(["sleep", &self.seconds]))
        };
        Ok(pids.filter(is_task).collect())
    }
}

fn describe(service: &str, task: &Value, pid: Option<u64>, load: &Workload) -> Task {
    let mut values = BTreeMap::new();
    for name in load.secrets() {
        let data =
            pid.and_then(|pid| fs::read(format!("/proc/{pid}/root/run/secrets/{name}")).ok());
        let value = data.and_then(|data| Workload::value_of(&data));
        values.extend(value.map(|value| (name, value)));
    }
    let files = pid.and_then(|pid| Files::read(pid).ok());
    Task {
        name: task["ID"].as_str().unwrap_or_default().to_owned(),
        service: service.to_owned(),
        is_running: pid.is_some() && task["Status"]["State"] == "running",
        values,
        bundle: files.map(|files| files.bundle).unwrap_or_default(),
    }
}
