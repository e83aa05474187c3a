//! Measures the time and memory that an identity adds to a native task on a real worker.

use std::{
    collections::HashSet, fs, os::unix::fs::MetadataExt, path::Path, thread::sleep, time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_ca::{Clock, SystemClock, service::Svid};
use waxseal_cluster::identity::DIRECTORY;
use waxseal_tests::{DaemonOptions, Scene, eventually, processes_below};

use super::{LABEL, MEMBERS, PATIENCE, drain_manager};
use crate::{
    measure::memory_kib,
    report::{self, Pairs},
    servers::server::{Server, Side, order},
};

/// Number of pairs of timed starts per round.
const STARTS_PER_ROUND: usize = 10;
const START_TARGET: Duration = Duration::from_millis(20);
const MEMORY_TARGET_KIB: usize = 32;
/// Number of tasks that run before memory is first read, so that fixed costs aren't counted.
const BASE_TASKS: usize = 10;
/// Time for a daemon to return freed memory to the system.
const SETTLE: Duration = Duration::from_secs(9);
/// A file in a ramfs occupies whole pages.
const PAGE_KIB: u64 = 4;

/// `fleet_tasks` sets the size: memory is measured with twice as many tasks as a member has.
pub(super) fn costs(scene: &Scene, rounds: usize, fleet_tasks: usize) -> Result<()> {
    let manager = Server::start(scene, Side::Ours, "native", false)?;
    drain_manager(&manager)?;
    start_times(&Worker::join(scene, &manager, "starts")?, rounds)?;
    let with = Worker::join(scene, &manager, "with")?;
    let without = Worker::join(scene, &manager, "without")?;
    memory(&with, &without, (2 * fleet_tasks).div_ceil(MEMBERS))
}

fn start_times(worker: &Worker<'_>, rounds: usize) -> Result<()> {
    // The first identity also creates the root.
    worker.time_start(true)?;
    let mut pairs = Pairs::of(["with an identity", "without"]);
    for pair in 0..rounds * STARTS_PER_ROUND {
        for side in order(pair) {
            match side {
                Side::Ours => pairs.ours.push(worker.time_start(true)?),
                Side::Stock => pairs.other.push(worker.time_start(false)?),
            }
        }
    }
    report::figure("start of a native task", "ms", &pairs, None, |ms| *ms);
    let both: Vec<_> = pairs.ours.iter().zip(&pairs.other).collect();
    let added = report::middle(&both, |(with, without)| *with - *without);
    let count = both.len();
    println!(
        "an identity adds {added:.1} ms, median of {count} pairs, target < {START_TARGET:?}\n"
    );
    Ok(())
}

fn memory(with: &Worker<'_>, without: &Worker<'_>, tasks: usize) -> Result<()> {
    let mut services = Vec::new();
    let mut add = |tasks| -> Result<[u64; 3]> {
        services.push((with, with.run(tasks, true)?.0));
        services.push((without, without.run(tasks, false)?.0));
        sleep(SETTLE);
        let root = with.server.exec_root().join("identity");
        let files = files_kib(&root, &mut HashSet::new())?;
        Ok([with.heap_kib()?, without.heap_kib()?, files])
    };
    let (before, after) = (add(BASE_TASKS)?, add(tasks)?);
    let [heap, plain, files] =
        [0, 1, 2].map(|at| (after[at] as f64 - before[at] as f64) / tasks as f64);
    println!(
        "daemon memory per task, {tasks} tasks: with an identity {heap:.1} KiB, without \
         {plain:.1} KiB, files {files:.1} KiB"
    );
    let added = heap - plain + files;
    println!("an identity adds {added:.1} KiB, target < {MEMORY_TARGET_KIB} KiB\n");
    for (worker, service) in services {
        worker.remove(&service)?;
    }
    with.wait_until_idle()?;
    without.wait_until_idle()
}

/// Returns the memory of all files and symbolic links. Tasks share some through hard links, so each
/// inode is counted once.
fn files_kib(dir: &Path, seen: &mut HashSet<u64>) -> Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            total += files_kib(&entry.path(), seen)?;
        } else if seen.insert(metadata.ino()) {
            total += metadata.len().div_ceil(PAGE_KIB * 1024) * PAGE_KIB;
        }
    }
    Ok(total)
}

/// A daemon that runs tasks, and its manager.
struct Worker<'m> {
    server: Server,
    manager: &'m Server,
    node_id: String,
}

impl<'m> Worker<'m> {
    fn join(scene: &Scene, manager: &'m Server, name: &str) -> Result<Self> {
        let server = Server::boot(scene, Side::Ours, name, &DaemonOptions::default())?;
        server.join_as("Worker", manager)?;
        let info = server.engine.get("/info")?;
        let node_id = info["Swarm"]["NodeID"].as_str().context("no node ID")?;
        Ok(Worker {
            node_id: node_id.to_owned(),
            server,
            manager,
        })
    }

    /// Returns the milliseconds from creating a service until the worker reports its task as
    /// running. It uses the worker's timestamp, so the polling interval doesn't matter.
    fn time_start(&self, has_identity: bool) -> Result<f64> {
        let begin = SystemClock.now();
        let (service, tasks) = self.run(1, has_identity)?;
        let status = &tasks[0]["Status"];
        let started = status["Timestamp"].as_str().context("no timestamp")?;
        let took = OffsetDateTime::parse(started, &Rfc3339)? - begin;
        if has_identity {
            let pid = &status["ContainerStatus"]["PID"];
            Svid::from_pem(&fs::read(format!("/proc/{pid}/root{DIRECTORY}/tls.pem"))?)?;
        }
        self.remove(&service)?;
        self.wait_until_idle()?;
        Ok(took.as_seconds_f64() * 1e3)
    }

    /// Creates a service on this worker, and returns its ID and tasks once they all run.
    fn run(&self, replicas: usize, has_identity: bool) -> Result<(String, Vec<Value>)> {
        let mut spec = json!({
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "host",
                    "Args": ["sleep", "600"],
                    "StopSignal": "KILL",
                },
                "Placement": { "Constraints": [format!("node.id=={}", self.node_id)] },
                "Networks": [{ "Target": "host" }],
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        });
        if has_identity {
            spec["Labels"] = json!({ LABEL: "true" });
        }
        let engine = &self.manager.engine;
        let created = engine.call("POST", "/services/create", Some(&spec))?;
        let created = created.expect(201)?.json()?;
        let id = created["ID"].as_str().context("no service ID")?;
        let path = format!("/tasks?filters=%7B%22service%22%3A%5B%22{id}%22%5D%7D");
        let tasks = eventually("all tasks run", PATIENCE, || {
            let tasks: Vec<Value> = serde_json::from_value(engine.get(&path)?)?;
            ensure!(tasks.len() == replicas, "there are {} tasks", tasks.len());
            for task in &tasks {
                ensure!(task["Status"]["State"] == "running", "{}", task["Status"]);
            }
            Ok(tasks)
        })?;
        Ok((id.to_owned(), tasks))
    }

    fn remove(&self, service: &str) -> Result<()> {
        let path = format!("/services/{service}");
        let response = self.manager.engine.call("DELETE", &path, None)?;
        response.expect(200).map(drop)
    }

    fn wait_until_idle(&self) -> Result<()> {
        eventually("no task is left", PATIENCE, || {
            let left = processes_below(&self.server.exec_root().join("tasks"))?;
            ensure!(left.is_empty(), "{} processes are left", left.len());
            Ok(())
        })
    }

    /// Returns the daemon's resident memory, excluding its code.
    fn heap_kib(&self) -> Result<u64> {
        memory_kib(self.server.pid()?, "RssAnon")
    }
}
