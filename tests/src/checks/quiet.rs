//! Checks that healthy work raises no alarms. The simulator and the scenarios share this work.
//!
//! `stays_quiet` polls the findings while it runs the activities. The simulator runs them in a
//! seeded order, and one scenario runs them with real engines.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use crate::{Engine, eventually};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
const TIMEOUT: Duration = Duration::from_mins(2);

/// Polls each node's findings while `work` runs.
///
/// # Errors
/// Fails if `work` does, or if a node ever has a warning or critical finding whose code isn't in
/// `expected`.
pub fn stays_quiet(
    nodes: &[Engine],
    expected: &[&str],
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let poll = |node: &Engine| -> Result<BTreeMap<String, String>> {
        let mut alarms = BTreeMap::new();
        loop {
            let is_last = is_done.load(Ordering::Relaxed);
            for finding in findings(node)? {
                if finding["severity"] != "notice"
                    && expected.iter().all(|it| finding["code"] != *it)
                {
                    alarms.insert(
                        finding["code"].to_string(),
                        finding["explanation"].to_string(),
                    );
                }
            }
            if is_last {
                return Ok(alarms);
            }
            thread::sleep(POLL_INTERVAL);
        }
    };
    thread::scope(|scope| {
        let pollers = Vec::from_iter(nodes.iter().map(|node| scope.spawn(|| poll(node))));
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        let mut alarms = BTreeMap::new();
        for poller in pollers {
            alarms.extend(poller.join().map_err(|_| anyhow!("a poller panicked"))??);
        }
        result?;
        ensure!(alarms.is_empty(), "false alarms: {alarms:#?}");
        Ok(())
    })
}

fn findings(node: &Engine) -> Result<Vec<Value>> {
    let mut diagnosis = node.get("/waxseal/v1/findings")?;
    Ok(serde_json::from_value(diagnosis["findings"].take())?)
}

/// Runs a `waxseal` command line with this input.
pub type RunCommand<'a> = &'a dyn Fn(&[&str], &[u8]) -> Result<String>;

/// Everyday work on a cluster that has autolock, a worker, and at least one other node.
pub struct EverydayWork<'a> {
    /// A manager's API.
    pub api: &'a Engine,
    /// That manager's `waxseal` command.
    pub run: RunCommand<'a>,
    /// The worker's ID.
    pub worker: String,
    /// The container spec of a server that takes a few seconds to stop.
    pub server: Value,
    /// The container spec of a program that exits with 0.
    pub job: Value,
}

impl EverydayWork<'_> {
    /// The activities, which work in any order. Each is a list of commands. `WORKER` stands for the
    /// worker's ID, and `JOB` runs a job.
    pub const ACTIVITIES: &'static [&'static str] = &[
        "service update --force web",
        "service update --force api",
        "service update --force proxy",
        "service update --force api; service update --rollback api",
        "service scale web=4; service scale web=0; service scale web=2",
        "JOB",
        "node update --availability drain WORKER; node update --availability active WORKER",
        "node renew WORKER",
        "ca rotate",
        "ca rotate --compromised",
        "unlock-key --rotate",
        "swarm join-token --rotate worker",
        "network rotate-keys",
        "identity rotate",
        "identity rotate-jwt",
        "user rotate-ca --yes",
        "swarm rotate-keys --yes",
        "secret update key -",
        "secret update --detach pinned -",
        "secret update --safe key -",
        "secret update --replace key -",
        "secret update key -; secret rollback key",
    ];

    /// Creates a service for each update order and each way of delivering a secret.
    ///
    /// # Errors
    /// Fails if a service doesn't start.
    pub fn deploy(&self) -> Result<()> {
        (self.run)(&["user", "add", "alice", "--role", "viewer"], b"")?;
        for secret in ["key", "pinned"] {
            (self.run)(&["secret", "create", secret, "-"], b"first")?;
        }
        let replicas = |count: u32| json!({"Replicated": {"Replicas": count}});
        for (name, mode, order, port, labels) in [
            ("web", replicas(2), "start-first", None, json!({})),
            (
                "api",
                replicas(1),
                "stop-first",
                Some(8081),
                json!({"waxseal.secrets": "rolling"}),
            ),
            (
                "proxy",
                json!({"Global": {}}),
                "stop-first",
                Some(8080),
                json!({"waxseal.secrets.signal": "HUP"}),
            ),
            (
                "db",
                replicas(1),
                "stop-first",
                None,
                json!({"waxseal.secrets": "pin"}),
            ),
        ] {
            let secret = if name == "db" { "pinned" } else { "key" };
            let id = self.api.get(&format!("/secrets/{secret}"))?["ID"].take();
            let file = json!({"Name": secret, "UID": "0", "GID": "0", "Mode": 0o444});
            let mut container = self.server.clone();
            container["Secrets"] = json!([{"SecretID": id, "SecretName": secret, "File": file}]);
            let mut spec = spec(name, &mode, &container, port);
            spec["Labels"] = labels;
            spec["UpdateConfig"] =
                json!({"Parallelism": 1, "Order": order, "Monitor": 1_000_000_000});
            self.api
                .call("POST", "/services/create", Some(&spec))?
                .expect(201)?;
        }
        self.settle()
    }

    /// Performs an activity. `step` must differ from call to call.
    ///
    /// # Errors
    /// Fails if a command does.
    pub fn perform(&self, activity: &str, step: usize) -> Result<()> {
        for line in activity.replace("WORKER", &self.worker).split("; ") {
            if line == "JOB" {
                self.run_job(&format!("job{step}"))?;
            } else {
                let words = Vec::from_iter(line.split(' '));
                (self.run)(&words, format!("value{step}").as_bytes()).context(line.to_owned())?;
            }
            self.settle()?;
        }
        Ok(())
    }

    /// The host port limits the job to one task on each node, so some of its tasks have to wait.
    fn run_job(&self, name: &str) -> Result<()> {
        let mode = json!({"ReplicatedJob": {"MaxConcurrent": 6, "TotalCompletions": 6}});
        let spec = spec(name, &mode, &self.job, Some(8082));
        self.api
            .call("POST", "/services/create", Some(&spec))?
            .expect(201)?;
        eventually("the job completes", TIMEOUT, || {
            let tasks = self.api.get("/tasks")?;
            let tasks = tasks.as_array().into_iter().flatten();
            let completed = tasks
                .filter(|task| task["Status"]["State"] == "complete")
                .count();
            ensure!(completed == 6, "{completed} tasks have completed");
            Ok(())
        })?;
        (self.run)(&["service", "rm", name], b"").map(drop)
    }

    /// Waits until no task is starting, and no version is rolling out.
    fn settle(&self) -> Result<()> {
        eventually("the work is finished", TIMEOUT, || {
            thread::sleep(POLL_INTERVAL);
            let findings = findings(self.api)?;
            ensure!(
                findings.iter().all(|it| it["in_progress"] == false),
                "{findings:?}"
            );
            Ok(())
        })
    }
}

fn spec(name: &str, mode: &Value, container: &Value, host_port: Option<u16>) -> Value {
    let ports = host_port
        .map(|port| json!({"PublishMode": "host", "PublishedPort": port, "TargetPort": port}));
    json!({
        "Name": name,
        "Mode": mode,
        "TaskTemplate": {"ContainerSpec": container},
        "EndpointSpec": {"Ports": Vec::from_iter(ports)},
    })
}
