//! The clients, and the checks that no data is lost.
//!
//! A recovery may lose recent writes, so it ends one history and starts another. Markers are configs
//! that show what must survive it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{
    Engine, Workload,
    history::{AuditLog, Event, Fate, Span, Task, Tasks, Write},
};

use super::{
    cluster::{Cluster, Membership, Vote},
    say,
    step::HostName,
};
use crate::{ROOT, elapsed};

/// Number of managers that have clients at any time.
const CLIENT_GROUPS: usize = 2;
/// Between bursts, the clients pause this many times longer than in the real-time test.
const SLOWDOWN: u32 = 10;
const BURST: Duration = Duration::from_millis(150);
const SERVICE: &str = "everywhere";

pub(super) struct Load {
    clients: Workload,
    /// This secret's audit record precedes the history.
    first_secret: String,
}

#[derive(Clone)]
pub(super) struct Marker {
    name: String,
    /// The managers that have returned this marker.
    pub(super) holders: BTreeSet<HostName>,
    /// The IDs of the nodes that had joined before this marker was written.
    pub(super) nodes: Vec<String>,
}

impl Load {
    pub(super) fn burst(&self) {
        self.clients.burst(BURST);
    }

    /// Tells the history checker to allow an audit record for the operator's backup.
    pub(super) fn record_backup<T>(&self, create: impl FnOnce() -> T) -> T {
        let (begin, result, end) = (self.clients.now(), create(), self.clients.now());
        let write = Write::Other {
            action: "backup.store",
            field: "",
        };
        self.clients
            .record(Event::Write(write, Fate::Unknown, Span { begin, end }));
        result
    }
}

impl Cluster {
    pub(super) fn write_marker(&mut self) -> Result<()> {
        let engine = &self.serving_manager()?.node.engine;
        let name = format!("marker-{}", elapsed().as_micros());
        let created = engine.call(
            "POST",
            "/configs/create",
            Some(&json!({"Name": name, "Data": "eA=="})),
        );
        created
            .and_then(|response| response.expect(201))
            .context("quorum: a write fails")?;
        let nodes = self
            .members
            .values()
            .filter(|member| member.membership == Membership::Required);
        let nodes = nodes.map(|member| member.id().to_owned()).collect();
        self.markers.push(Marker {
            nodes,
            name,
            holders: BTreeSet::new(),
        });
        Ok(())
    }

    /// Requires that the healthy managers have every marker.
    pub(super) fn read_markers(&mut self) -> Result<()> {
        for name in self.names(|member| {
            member.is_healthy() && (member.is_leader() || member.vote == Vote::Certain)
        }) {
            let configs: Vec<Value> = self.members[&name].read("/configs")?;
            for marker in &mut self.markers {
                let is_there = configs
                    .iter()
                    .any(|config| config["Spec"]["Name"] == marker.name);
                ensure!(is_there, "data: {name} has lost {}", marker.name);
                marker.holders.insert(name);
            }
        }
        Ok(())
    }

    /// Points the clients at the leader and at another manager, and starts them if necessary.
    pub(super) fn direct_load(&mut self) -> Result<()> {
        let mut managers: Vec<_> = self
            .healthy()
            .filter(|member| member.is_manager())
            .collect();
        let first = self.markers.len() % managers.len();
        managers.rotate_left(first);
        managers.sort_by_key(|member| !member.is_leader());
        let mut engines = Vec::new();
        for (group, manager) in (0..CLIENT_GROUPS).zip(managers.iter().cycle()) {
            let link = PathBuf::from(format!("{ROOT}/clients-{group}"));
            if link.is_symlink() {
                fs::remove_file(&link)?;
            }
            symlink(manager.node.engine.socket(), &link)?;
            engines.push(Engine::new(&link));
        }
        if self.load.is_none() {
            let (cli, first_secret) = (
                &managers[0].node.cli,
                format!("start-{}", elapsed().as_micros()),
            );
            engines[0].call("DELETE", &format!("/services/{SERVICE}"), None)?;
            cli.ok_with_input(&["secret", "create", &first_secret, "-"], b"x")?;
            let clients = Workload::start_mixed_slowly(&engines, self.seed, SLOWDOWN)?;
            cli.ok_line(&format!(
                "service create -d --name {SERVICE} --mode global --restart-delay 100ms --secret {} \
                 --label waxseal.secrets.failure-action=continue -- sleep infinity",
                clients.secrets().join(" --secret ")
            ))?;
            self.load = Some(Load {
                clients,
                first_secret,
            });
        }
        Ok(())
    }

    /// Stops the clients, and checks what they have seen so far.
    pub(super) fn end_load(&mut self) -> Result<()> {
        let Some(mut load) = self.load.take() else {
            return Ok(());
        };
        load.clients.stop()?;
        say(format_args!(
            "  checking a history with {} acknowledged writes",
            load.clients.acknowledged()
        ));
        let events = load.clients.take_history();
        let checked = Workload::check(&events).context("history");
        checked.inspect_err(|_| drop(Workload::save(&events, Path::new(ROOT))))
    }

    /// Like `end_load`, but first adds the final state, the tasks, and every manager's audit log.
    pub(super) fn finish_load(&mut self) -> Result<()> {
        self.wait_until(|cluster| {
            let (leader, load) = cluster
                .leader()
                .zip(cluster.load.as_ref())
                .context("load: no leader")?;
            let values = load.clients.read_all(&leader.node.engine).context("load")?;
            // Otherwise, the checks below would have nothing to find.
            load.burst();
            ensure!(
                values.values().any(|value| *value > 1),
                "load: no secret was updated"
            );
            Ok(())
        })?;
        self.load.as_mut().context("no clients")?.clients.stop()?;
        self.wait_until(|cluster| cluster.check_tasks().context("tasks"))?;
        self.wait_until(|cluster| cluster.record_audit_logs().context("audit"))?;
        self.end_load()
    }

    fn check_tasks(&self) -> Result<()> {
        let (leader, load) = self.leader().zip(self.load.as_ref()).context("no leader")?;
        let values = load.clients.read_all(&leader.node.engine)?;
        let mut running: BTreeMap<_, _> = self
            .healthy()
            .flat_map(|member| member.node.tasks.running())
            .collect();
        let mut tasks = Vec::new();
        for record in leader.read::<Vec<Value>>("/tasks")? {
            if record["DesiredState"] == "running" {
                let name = record["ID"].as_str().unwrap_or_default().to_owned();
                let files = running.remove(&name);
                let is_running = files.is_some() && record["Status"]["State"] == "running";
                let values = files.into_iter().flatten().filter_map(|(path, data)| {
                    Some((
                        path.file_name()?.to_str()?.to_owned(),
                        Workload::value_of(&data)?,
                    ))
                });
                let (service, values) = (SERVICE.to_owned(), values.collect());
                tasks.push(Task {
                    name,
                    service,
                    is_running,
                    values,
                    ..Task::default()
                });
            }
        }
        tasks.extend(running.into_keys().map(|name| Task {
            name,
            ..Task::default()
        }));
        let replicas = [(
            SERVICE.to_owned(),
            self.names(|member| member.role.is_some()).len(),
        )]
        .into();
        let violations = Tasks {
            replicas,
            root: String::new(),
            tasks,
        }
        .violations(&values);
        ensure!(violations.is_empty(), "{violations:?}");
        Ok(())
    }

    fn record_audit_logs(&self) -> Result<()> {
        let (leader, load) = self.leader().zip(self.load.as_ref()).context("no leader")?;
        let status: Value = leader.read("/waxseal/v1/audit")?;
        let key = status["key"].as_str().context("no key")?.parse()?;
        let mut logs = Vec::new();
        for manager in self.healthy().filter(|member| member.is_manager()) {
            let (engine, begin) = (&manager.node.engine, load.clients.now());
            let export = engine
                .call("GET", "/waxseal/v1/audit/export", None)?
                .expect(200)?
                .body;
            let mut log = AuditLog::parse(&manager.node.name, begin, &key, &export);
            // A backup doesn't include the log, so a restored cluster lacks the earlier records.
            let is_restored = manager
                .status
                .group
                .as_ref()
                .is_some_and(|status| status.backup_at.is_some());
            log.error
                .take_if(|error| is_restored && error.starts_with("it starts at record"));
            // A new manager can't export the log until it has fetched the earlier records.
            ensure!(log.error.is_none(), "{}: {:?}", log.manager, log.error);
            let start = log
                .records
                .iter()
                .position(|record| record.subject == load.first_secret);
            log.records
                .drain(..start.context("the first record is missing")?);
            logs.push(Event::Audit(log));
            load.clients.read_all(engine)?;
        }
        logs.into_iter().for_each(|log| load.clients.record(log));
        Ok(())
    }
}
