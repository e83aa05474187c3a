//! Tests that data directories and backups from earlier releases open completely.
//! The scripts in `tests/golden/released` recorded them with the released binaries.
//!
//! The daemons' clocks start at the time of the recording, so that no certificate, token, or
//! retention period ever runs out.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt, path::PathBuf, process::Command};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use waxseal_ca::{Clock, SystemClock};
use waxseal_cluster::FEATURE_LEVEL;
use waxseal_tests::{
    DaemonClock, NetworkNamespace, Scene, Waxseal, eventually, fault::NO_BIRTH_TIMES_VARIABLE,
    mounts_below, run, scenario, settled,
};

use super::features::{self, SOON};

/// Fields that describe the present instead of stored data. Each entry has the start of a route,
/// and the end of a field's path.
const LIVE_FIELDS: &[(&str, &str)] = &[
    // The leader raises the feature level, and nodes report their new version and their host.
    ("/swarm", "Version"),
    ("/swarm", "UpdatedAt"),
    ("/nodes", "Version"),
    ("/nodes", "UpdatedAt"),
    ("/nodes", "Engine.EngineVersion"),
    ("/nodes", "Engine.Labels.waxseal.version"),
    ("/nodes", "Engine.Plugins"),
    ("/nodes", "Platform.Architecture"),
    ("/nodes", "Resources.NanoCPUs"),
    ("/nodes", "Resources.MemoryBytes"),
    ("/nodes", "Status.Addr"),
    ("/nodes", "Status.State"),
    ("/nodes", "Status.Message"),
    ("/nodes", "ManagerStatus.Leader"),
    ("/nodes", "ManagerStatus.Reachability"),
    // The worker is still offline.
    ("/waxseal/v1/ca", "nodes.contact"),
    ("/waxseal/v1/nodes/certificates", "ready"),
    ("/waxseal/v1/configs", "tasks.pending"),
    ("/waxseal/v1/configs", "tasks.problem"),
    ("/waxseal/v1/secrets", "tasks.pending"),
    ("/waxseal/v1/secrets", "tasks.problem"),
    ("/waxseal/v1/configs", "tasks.read"),
    ("/waxseal/v1/secrets", "tasks.read"),
    ("/waxseal/v1/keys", "offline_nodes"),
    // Each new leader checks the certificates from ACME sources.
    ("/waxseal/v1/secrets/origins", "status.last_success"),
    ("/waxseal/v1/sources", "status.last_success"),
    // This lists the current managers, and a restore leaves only one.
    ("/waxseal/v1/sources", "managers_without_program"),
    // A manager enrolls again after each start.
    ("/waxseal/v1/unlock-key/peers", "enrolled_at"),
];

/// The list that gets a new entry when a manager opens its directory.
const UNLOCKS: &str = "/waxseal/v1/unlocks";

/// The secrets whose second version was rejected. Each name ends with the failure action.
const REJECTED: [&str; 4] = [
    "snapshot-pause",
    "snapshot-rollback",
    "log-pause",
    "log-rollback",
];

/// The routes whose objects a restore keeps. It replaces the managers, the tokens, and the keys.
const RESTORED_ROUTES: [&str; 10] = [
    "/configs",
    "/networks",
    "/secrets",
    "/services",
    "/tasks",
    "/waxseal/v1/configs",
    "/waxseal/v1/networks",
    "/waxseal/v1/secrets",
    "/waxseal/v1/sources",
    "/waxseal/v1/stacks",
];

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_directories_of_f5ee72f_open_completely() -> Result<()> {
    directories_open("f5ee72f")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_directories_of_62ec03a_open_completely() -> Result<()> {
    directories_open("62ec03a")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_directories_of_4d508e7_open_completely() -> Result<()> {
    directories_open("4d508e7")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_directories_of_b1ebaf7_open_completely() -> Result<()> {
    directories_open("b1ebaf7")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_directories_of_47da60b9_open_completely() -> Result<()> {
    directories_open("47da60b9")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_directories_of_6798e580_open_completely() -> Result<()> {
    directories_open("6798e580")
}

/// The earlier release couldn't create backups.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_of_62ec03a_is_restored_completely() -> Result<()> {
    backup_is_restored("62ec03a")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_of_4d508e7_is_restored_completely() -> Result<()> {
    backup_is_restored("4d508e7")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_of_b1ebaf7_is_restored_completely() -> Result<()> {
    backup_is_restored("b1ebaf7")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_of_47da60b9_is_restored_completely() -> Result<()> {
    backup_is_restored("47da60b9")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_of_6798e580_is_restored_completely() -> Result<()> {
    backup_is_restored("6798e580")
}

fn backup_is_restored(release: &str) -> Result<()> {
    scenario("released-backup", |scene| {
        let recording = Recording::unpack(scene, release)?;
        let manager = recording.start("new")?;
        let (identity, key) = (scene.dir().join("identity"), scene.dir().join("key"));
        fs::write(&identity, &recording.expected.identity)?;
        fs::write(&key, &recording.expected.unlock_key)?;
        let backup = recording.dir.join("cluster.backup");
        let [identity, key, backup] =
            [identity, key, backup].map(|path| path.display().to_string());
        let verify = ["backup", "verify", "--unlock-key-file", &key, &backup];
        manager.cli.ok(&verify)?;
        // The worker looks for a manager at this address.
        let restore = "backup restore --listen-addr 127.77.0.1:2377 \
                       --advertise-addr 127.77.0.1:2377 --identity";
        let restore = restore.split_whitespace().chain([&*identity, &*backup]);
        manager.cli.ok(&restore.collect::<Vec<_>>())?;
        recording.compare(&manager, |route| {
            RESTORED_ROUTES
                .iter()
                .any(|prefix| route.starts_with(prefix))
        })?;
        // `waxseal node approve` would wait for the worker, which hasn't started yet.
        let approve = "/waxseal/v1/returns/approve-restored";
        manager.engine.call("POST", approve, None)?.expect(200)?;
        let worker = recording.start_worker(&manager)?;
        recording.sealed_file_opens(&manager)?;
        recording.rejected_data_is_refused(&manager)?;
        features::work(&manager, "log-binary")?;
        stop_tasks(&manager, &worker)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_log_from_every_release_replays_to_the_same_state() -> Result<()> {
    scenario("replay", |scene| {
        let recording = Recording::unpack(scene, "history")?;
        let manager = recording.start("m1")?;
        manager.reaches("active")?;
        recording.compare(&manager, |_| true)?;
        reaches_level(&manager, FEATURE_LEVEL)?;
        let create = ["secret", "create", "new", "-"];
        manager.docker.ok_with_input(&create, b"new")?;
        recording.audit_log_continues(&manager)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_frozen_state_keeps_its_level_until_the_way_back_is_canceled() -> Result<()> {
    scenario("replay", |scene| {
        let recording = Recording::unpack(scene, "frozen")?;
        let manager = recording.start("m1")?;
        reaches_level(&manager, 16)?;
        recording.compare(&manager, |_| true)?;
        let create = ["secret", "create", "new", "-"];
        let said = manager.docker.fails_with_input(&create, b"new")?;
        ensure!(said.contains("being given back to Docker"), "{said}");
        manager.cli.ok_line("takeover cancel --force")?;
        reaches_level(&manager, FEATURE_LEVEL)?;
        manager.docker.ok_with_input(&create, b"new")?;
        recording.audit_log_continues(&manager)
    })
}

fn reaches_level(manager: &Waxseal, level: u32) -> Result<()> {
    eventually(format!("the feature level is {level}"), SOON, || {
        let status = manager.engine.get("/waxseal/v1/status")?;
        ensure!(status["group"]["feature_level"] == level, "{status}");
        Ok(())
    })
}

fn directories_open(release: &str) -> Result<()> {
    scenario("released", |scene| {
        let recording = Recording::unpack(scene, release)?;
        let Expected {
            unlock_key, shares, ..
        } = &recording.expected;
        // Each manager uses another unlock method, if the release has shares and peer unlock.
        let [first, second] = [recording.start("m1")?, recording.start("m2")?];
        first.reaches("locked")?;
        first.unlock(unlock_key)?;
        second.reaches("locked")?;
        if shares.is_empty() {
            second.unlock(unlock_key)?;
        }
        for share in shares.iter().skip(1) {
            let unlock = ["unlock", "--share"];
            second.cli.ok_with_input(&unlock, share.as_bytes())?;
        }
        eventually("a manager leads", SOON, || first.engine.get("/swarm"))?;
        recording.compare(&first, |_| true)?;
        recording.compare(&second, |route| route != UNLOCKS)?;
        ensure!(first.unlock_key()? == *unlock_key, "the unlock key changed");
        let worker = recording.start_worker(&first)?;
        // This manager was killed, and has missed everything above.
        let third = recording.start("m3")?;
        if shares.is_empty() {
            third.reaches("locked")?;
            third.unlock(unlock_key)?;
        }
        settled(&[&first, &second, &third].map(|node| node.engine.clone()))?;
        recording.sealed_file_opens(&third)?;
        recording.rejected_data_is_refused(&third)?;
        recording.audit_log_continues(&third)?;
        features::work(&third, "log-binary")?;
        stop_tasks(&first, &worker)
    })
}

/// The contents of `expected.json`.
#[derive(Deserialize)]
struct Expected {
    /// When the recording ended, in Unix seconds.
    time: i64,
    unlock_key: String,
    /// Three shares, any two of which unlock a manager. Empty if the release has no shares.
    shares: Vec<String>,
    /// The age identity that opens the backup.
    identity: String,
    /// The mode, owner, and data of each file that a task saw, by service and file name.
    files: BTreeMap<String, BTreeMap<String, String>>,
}

/// A release's recording, unpacked in a scene.
struct Recording<'a> {
    scene: &'a Scene,
    dir: PathBuf,
    /// The released API's response for each route.
    api: BTreeMap<String, Value>,
    expected: Expected,
    clock: DaemonClock,
    /// The recorded addresses are fixed, so the daemons get their own network.
    network: NetworkNamespace,
}

impl<'a> Recording<'a> {
    fn unpack(scene: &'a Scene, release: &str) -> Result<Recording<'a>> {
        let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
            .join("golden/released")
            .join(release);
        let nodes = scene.dir().join("nodes");
        fs::create_dir(&nodes)?;
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(nodes).arg("-xf");
        let output = run(tar.arg(dir.join("nodes.tar.gz")), SOON)?;
        ensure!(output.code == 0, "{}", output.err());
        let expected: Expected = serde_json::from_slice(&fs::read(dir.join("expected.json"))?)?;
        let offset = OffsetDateTime::from_unix_timestamp(expected.time + 60)? - SystemClock.now();
        let mut api: BTreeMap<String, Value> =
            serde_json::from_slice(&fs::read(dir.join("api.json"))?)?;
        // A cluster from before overlay networks gets an ingress network once its level rises.
        api.retain(|route, recorded| !route.starts_with("/networks") || *recorded != json!([]));
        // The scheduler updates the reason why a task is pending whenever the nodes change.
        let tasks = api.get_mut("/tasks").and_then(Value::as_array_mut);
        for task in tasks.context("no tasks were recorded")? {
            if task["Status"]["State"] == "pending" {
                task["Status"] = json!({"State": "pending"});
                let fields = task.as_object_mut().context("a task is not an object")?;
                fields.retain(|name, _| name != "Version" && name != "UpdatedAt");
            }
        }
        // A replaced certificate stays valid for a minute, which has passed on the daemons' clocks.
        let list = api.get_mut("/waxseal/v1/certificates");
        let certificates = list.and_then(|list| list["certificates"].as_array_mut());
        for certificate in certificates.context("no certificates were recorded")? {
            if certificate["standing"] == "valid" && !certificate["superseded_at"].is_null() {
                certificate["standing"] = "superseded".into();
            }
        }
        Ok(Recording {
            scene,
            api,
            dir,
            expected,
            clock: DaemonClock::new(scene, "recording", offset)?,
            network: NetworkNamespace::new(scene)?,
        })
    }

    fn data_root(&self, name: &str) -> PathBuf {
        self.scene.dir().join("nodes").join(name)
    }

    /// Starts a daemon with its recorded directory and flags.
    fn start(&self, name: &str) -> Result<Waxseal> {
        let mut options = self.clock.options();
        options.data_root = Some(self.data_root(name));
        options.arguments.push(format!("--label=name={name}"));
        options.wrapper = self.network.enter();
        // An upgrade happens in place, so the daemon must not notice that it runs on a copy.
        let in_place = (NO_BIRTH_TIMES_VARIABLE, "1".to_owned());
        options.environment.push(in_place);
        if name == "w" {
            let resource = "--node-generic-resource=gpu=4";
            options.arguments.push(resource.to_owned());
        } else {
            // Peer unlock compares the hardware ID, and the recording has none.
            let script = "mount -t tmpfs dmi /sys/class/dmi 2>/dev/null; exec \"$@\"";
            let hidden = ["unshare", "--mount", "sh", "-c", script, "sh"];
            options.wrapper.extend(hidden.map(str::to_owned));
        }
        if self.data_root(name).join("engine.pb").exists() {
            let stopped = self.scene.dir().join("engine.sock");
            let flag = format!("--engine=unix://{}", stopped.display());
            options.arguments.push(flag);
        }
        Waxseal::start(self.scene, name, &options.with_hostname("released"))
    }

    /// Verifies that a manager still returns every recorded field of the selected routes.
    fn compare(&self, node: &Waxseal, selects: impl Fn(&str) -> bool) -> Result<()> {
        let mut found = Vec::new();
        for (route, recorded) in self.api.iter().filter(|(route, _)| selects(route)) {
            let current = node.engine.get(route).context(route.clone())?;
            found.extend(differences(route, "", recorded, &current));
        }
        ensure!(found.is_empty(), "{}", found.join("\n"));
        Ok(())
    }

    /// Verifies that the recorded sealed file, if there is one, still gives a task its value.
    fn sealed_file_opens(&self, manager: &Waxseal) -> Result<()> {
        let file = self.dir.join("value.sealed");
        if !file.exists() {
            return Ok(());
        }
        manager
            .cli
            .ok_with_input(&["secret", "create", "recorded", "-"], &fs::read(file)?)?;
        manager
            .docker
            .ok_line("service update --detach --secret-add recorded log-reader")?;
        let expected = format!("444 0:0 {}", STANDARD.encode("sealed-value"));
        eventually("a task has the sealed value", SOON, || {
            ensure!(task_files(manager, "log-reader")?.get("recorded") == Some(&expected));
            Ok(())
        })
    }

    /// Verifies that the recorded rejections, if there are any, still apply to their data.
    fn rejected_data_is_refused(&self, manager: &Waxseal) -> Result<()> {
        for name in REJECTED {
            let versions = format!("/waxseal/v1/secrets/{name}/versions");
            if self.api.contains_key(&versions) {
                let update = ["secret", "update", name, "-"];
                let said = manager.cli.fails_with_input(&update, b"bad")?;
                ensure!(said.contains("already rejected as version 2"), "{said}");
            }
        }
        Ok(())
    }

    /// Verifies the recorded audit log, if there is one, and that today's log has all its records.
    fn audit_log_continues(&self, manager: &Waxseal) -> Result<()> {
        let path = |name| self.dir.join(name).display().to_string();
        let [key, checkpoint, recorded] =
            ["audit.key", "audit.checkpoint", "audit.export"].map(path);
        if !fs::exists(&recorded)? {
            return Ok(());
        }
        let export = manager.cli.ok_line("audit export")? + "\n";
        let current = self.scene.dir().join("audit.export").display().to_string();
        fs::write(&current, &export)?;
        for file in [&recorded, &current] {
            manager.cli.ok(&[
                "audit",
                "verify",
                "--key",
                &key,
                "--checkpoint",
                &checkpoint,
                file,
            ])?;
        }
        // The last line is a checkpoint.
        for line in fs::read_to_string(recorded)?.lines().rev().skip(1) {
            ensure!(export.contains(line), "the log lacks {line}");
        }
        Ok(())
    }

    /// Starts the recorded worker, and verifies the files and logs of its tasks.
    fn start_worker(&self, manager: &Waxseal) -> Result<Waxseal> {
        let kept = ["engine.pb", "daemon-id"];
        let kept = kept.map(|file| self.data_root("w").join(file));
        let before = kept.each_ref().map(|path| fs::read(path).ok());
        let worker = self.start("w")?;
        worker.reaches("active")?;
        // The daemon would replace an `engine.pb` that it can't read.
        for (path, before) in kept.iter().zip(before) {
            ensure!(fs::read(path).ok() == before, "{} changed", path.display());
        }
        for (service, files) in &self.expected.files {
            eventually(format!("{service} gets its files"), SOON, || {
                let seen = task_files(manager, service)?;
                ensure!(seen == *files, "{seen:?}, not {files:?}");
                Ok(())
            })?;
        }
        for set in ["snapshot", "log"] {
            let logs = format!("service logs --raw {set}-job");
            let logs = manager.docker.ok_line(&logs)?;
            ensure!(logs == format!("{set} is done"), "{logs}");
            let versions = format!("/waxseal/v1/secrets/{set}-text/versions");
            if self.api.contains_key(&versions) {
                earlier_versions_are_intact(manager, set)?;
            }
        }
        Ok(worker)
    }
}

/// Rolls a secret back to each version that the recording replaced.
fn earlier_versions_are_intact(manager: &Waxseal, set: &str) -> Result<()> {
    for (version, data) in [(1, "first"), (2, "second")] {
        let rollback = format!("secret rollback --detach --to {version} {set}-text");
        manager.cli.ok_line(&rollback)?;
        eventually(format!("{set}-reader has version {version}"), SOON, || {
            let files = task_files(manager, &format!("{set}-reader"))?;
            let expected = format!("444 0:0 {}", STANDARD.encode(data));
            ensure!(files.values().any(|value| *value == expected), "{files:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Removes the services whose tasks would outlive the daemons.
fn stop_tasks(manager: &Waxseal, worker: &Waxseal) -> Result<()> {
    let remove = "service rm snapshot-reader log-reader snapshot-job log-job identified";
    manager.docker.ok_line(remove)?;
    eventually("the tasks have stopped", SOON, || {
        for node in [manager, worker] {
            let mut tasks = fs::read_dir(node.exec_root().join("tasks"))?;
            ensure!(tasks.next().is_none() && mounts_below(node.dir())?.is_empty());
        }
        Ok(())
    })
}

/// Returns the files of a service's running task, in the format of [`Expected::files`].
fn task_files(manager: &Waxseal, service: &str) -> Result<BTreeMap<String, String>> {
    let id = &manager.engine.get(&format!("/services/{service}"))?["ID"];
    let tasks: Vec<Value> = serde_json::from_value(manager.engine.get("/tasks")?)?;
    let mut own = tasks.iter().filter(|task| task["ServiceID"] == *id);
    let task = own.find(|task| task["Status"]["State"] == "running");
    let pid = &task.context("no task is running")?["Status"]["ContainerStatus"]["PID"];
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(format!("/proc/{pid}/root/run/secrets"))? {
        let entry = entry?;
        let file = fs::metadata(entry.path())?;
        let (mode, data) = (
            file.mode() & 0o777,
            STANDARD.encode(fs::read(entry.path())?),
        );
        let text = format!("{mode:o} {}:{} {data}", file.uid(), file.gid());
        files.insert(entry.file_name().display().to_string(), text);
    }
    Ok(files)
}

/// Describes each recorded value that the current response lacks. The response may have additional
/// fields, and may list objects in another order.
fn differences(route: &str, path: &str, recorded: &Value, current: &Value) -> Vec<String> {
    let is_live = |(start, end): &(&str, &str)| {
        route.starts_with(start) && path.ends_with(&format!(".{end}"))
    };
    match (recorded, current) {
        _ if recorded == current || LIVE_FIELDS.iter().any(is_live) => Vec::new(),
        (Value::Array(old), Value::Array(new))
            if path == ".skipped"
                && old
                    .iter()
                    .map(without_reasons)
                    .eq(new.iter().map(without_reasons)) =>
        {
            Vec::new()
        }
        (Value::Object(fields), Value::Object(_)) => fields
            .iter()
            .flat_map(|(name, value)| {
                differences(route, &format!("{path}.{name}"), value, &current[name])
            })
            .collect(),
        (Value::Array(old), Value::Array(new))
            if old.iter().all(Value::is_object)
                && (old.len() == new.len() || (route == UNLOCKS && old.len() < new.len())) =>
        {
            let closest = |old| {
                let all = new.iter().map(|new| differences(route, path, old, new));
                all.min_by_key(Vec::len).unwrap_or_default()
            };
            old.iter().flat_map(closest).collect()
        }
        _ => vec![format!("{route} {path}: {recorded} became {current}")],
    }
}

/// Returns a line about a skipped task, without the scheduler's reasons. The reasons depend on the
/// current state of the nodes. After a manager starts, each node is unavailable until it
/// reconnects.
fn without_reasons(line: &Value) -> Option<&str> {
    line.as_str()?.split_inclusive("no suitable node").next()
}

#[test]
fn only_the_schedulers_reasons_may_change_for_a_skipped_task() {
    let recorded = json!({"skipped": ["task a can't start: no suitable node (one)"]});
    let count = |lines| differences("/", "", &recorded, &json!({"skipped": lines})).len();
    let line = |task| format!("task {task} can't start: no suitable node (two)");
    assert_eq!(count(json!([])), 1);
    assert_eq!(count(json!([line("b")])), 1);
    assert_eq!(count(json!([line("a"), line("b")])), 1);
    assert_eq!(count(json!(["task a can't start: "])), 1);
    assert_eq!(count(json!([line("a")])), 0);
}

#[test]
fn lost_and_changed_fields_are_differences_but_new_fields_are_not() {
    let recorded = json!([{"ID": "a", "Args": ["x", "y"]}, {"ID": "b", "Version": 1}]);
    let count = |route, current| differences(route, "", &recorded, &current).len();
    let (a, b) = (&recorded[0], &recorded[1]);
    assert_eq!(count("/tasks", json!([a])), 1);
    assert_eq!(count("/tasks", json!([a, b, {"ID": "removed"}])), 1);
    assert_eq!(count("/tasks", json!([{"ID": "a"}, b])), 1);
    assert_eq!(
        count("/tasks", json!([{"ID": "a", "Args": ["y", "x"]}, b])),
        1
    );
    assert_eq!(count("/tasks", json!([a, {"ID": "b", "Version": 2}])), 1);
    assert_eq!(count("/nodes", json!([a, {"ID": "b", "Version": 2}])), 0);
    assert_eq!(
        count("/tasks", json!([{"ID": "b", "Version": 1, "New": 1}, a])),
        0
    );
}
