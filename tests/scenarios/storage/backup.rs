//! Tests backups and the clusters restored from them.

use std::{collections::BTreeSet, fs, process::Command, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use waxseal_tests::{
    DaemonOptions, Managers, Scene, Waxseal, eventually, golden, holds_for, node_id, run, scenario,
};

const SOON: Duration = Duration::from_secs(60);
const PASSPHRASE: &str = "correct horse battery staple";

/// Writes a file with this content and returns its path.
fn file(scene: &Scene, name: &str, content: &str) -> Result<String> {
    let path = scene.dir().join(name);
    fs::write(&path, content)?;
    Ok(path.display().to_string())
}

fn path(scene: &Scene, name: &str) -> String {
    scene.dir().join(name).display().to_string()
}

fn state(manager: &Waxseal, id: &str) -> Result<String> {
    let node: Value = manager.engine.get(&format!("/nodes/{id}"))?;
    Ok(node["Status"]["State"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

/// Returns the PID of a daemon's only native task.
fn task_pid(daemon: &Waxseal) -> Result<String> {
    let tasks = fs::read_dir(daemon.exec_root().join("tasks"))?;
    let mut pids = Vec::new();
    for task in tasks {
        let meta = fs::read_to_string(task?.path().join("meta.json"))?;
        let meta: Value = serde_json::from_str(&meta)?;
        pids.push(meta["pid"].to_string());
    }
    ensure!(pids.len() == 1, "{pids:?}");
    Ok(pids.remove(0))
}

/// Restores a passphrase-protected backup on a new daemon.
fn restore(scene: &Scene, name: &str, backup: &str, words: &[&str]) -> Result<(Waxseal, String)> {
    let daemon = Waxseal::start(scene, name, &DaemonOptions::default())?;
    let (pass, remote) = (path(scene, "pass"), daemon.remote());
    let mut all = vec!["backup", "restore", "--passphrase-file", &pass];
    all.extend(["--advertise-addr", &remote, "--listen-addr", &remote]);
    all.extend(words);
    all.push(backup);
    let said = daemon.cli.ok(&all)?;
    Ok((daemon, said))
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn all_managers_are_lost_and_nobody_comes_back_unseen() -> Result<()> {
    scenario("backup-lost", |scene| {
        file(scene, "pass", &format!("\u{feff}{PASSPHRASE}\r\n"))?;
        let mut managers = Managers::start(scene, 3, &["--autolock"])?;
        let first = &managers.nodes[0];
        let (token, remote) = (first.worker_token()?, first.remote());
        let quiet = DaemonOptions::default();
        let (kept, removed) = (
            Waxseal::start(scene, "kept", &quiet)?,
            Waxseal::start(scene, "removed", &quiet)?,
        );
        for worker in [&kept, &removed] {
            worker.join(&token, &remote)?;
        }
        let ids = [node_id(&kept.engine)?, node_id(&removed.engine)?];
        for name in ["used", "old"] {
            let create = ["secret", "create", name, "-"];
            first
                .docker
                .ok_with_input(&create, b"marker-of-the-secret")?;
        }
        let here = format!("node.id=={}", ids[0]);
        let service = [
            "service",
            "create",
            "--quiet",
            "--name",
            "web",
            "--secret",
            "used",
            "--network",
            "host",
            "--constraint",
            &here,
            "host",
            "sleep",
            "1000",
        ];
        first.docker.ok(&service)?;
        let before = task_pid(&kept)?;
        // 1. A follower creates the backup. Afterward, a node and a secret are removed.
        let follower = &managers.nodes[managers.followers()?[0]];
        let (pass, backup) = (path(scene, "pass"), path(scene, "one.backup"));
        let create = ["backup", "create", "--passphrase-file", &pass, &backup];
        follower.cli.ok(&create)?;
        let sealed = fs::read(&backup)?;
        let marker = b"marker-of-the-secret";
        ensure!(!sealed.windows(marker.len()).any(|part| part == marker));
        let status = first.cli.ok(&["status"])?;
        let is_age = |line: &str| line.starts_with("Last backup") && line.ends_with(" ago");
        ensure!(status.lines().any(is_age), "{status}");
        let newer = Waxseal::start(scene, "newer", &quiet)?;
        newer.join(&token, &remote)?;
        first.docker.ok(&["secret", "rm", "old"])?;
        first.docker.ok(&["node", "rm", "--force", &ids[1]])?;
        for manager in &mut managers.nodes {
            manager.kill()?;
        }
        // 2. Restore at a different address. Old certificates and tokens grant no access.
        let (new, said) = restore(scene, "new", &backup, &[])?;
        let findings = new.engine.get("/waxseal/v1/findings")?.to_string();
        ensure!(!findings.contains("unlock_key_undelivered"), "{findings}");
        ensure!(
            said.contains("2 workers are waiting")
                && said.lines().nth(2) == Some(&format!("    {}", new.unlock_key()?)),
            "{said}"
        );
        for worker in [&kept, &removed, &newer] {
            worker.cli.ok(&["manager", "peer", &new.remote()])?;
        }
        holds_for("no worker has access", Duration::from_secs(8), || {
            for id in &ids {
                let state = state(&new, id)?;
                ensure!(state == "unknown", "{id}: {state}");
            }
            Ok(())
        })?;
        eventually("a node that is newer than the backup is told", SOON, || {
            let status = newer.cli.ok(&["status"])?;
            ensure!(
                status.contains("no record of node")
                    && status.contains("run waxseal node rejoin --token"),
                "{status}"
            );
            Ok(())
        })?;
        let late = Waxseal::start(scene, "late", &quiet)?;
        ensure!(
            late.join(&token, &new.remote()).is_err(),
            "an old token counts"
        );
        let listed = new.cli.ok(&["node", "returns"])?;
        ensure!(
            ids.iter().all(|id| listed.contains(id.as_str())),
            "{listed}"
        );
        // 3. The operator removes that node again, and approves the other one, which keeps its
        //    task.
        new.docker.ok(&["secret", "rm", "old"])?;
        new.docker.ok(&["node", "rm", "--force", &ids[1]])?;
        new.cli.ok(&["node", "approve", "--restored"])?;
        eventually("the worker is back", SOON, || {
            let state = state(&new, &ids[0])?;
            ensure!(state == "ready", "{state}");
            Ok(())
        })?;
        holds_for("its task runs on", Duration::from_secs(5), || {
            let now = task_pid(&kept)?;
            ensure!(now == before, "{now}, not {before}");
            Ok(())
        })?;
        eventually("the root is replaced", SOON, || {
            let ca = new.engine.get("/waxseal/v1/ca")?;
            ensure!(ca["rotating"] == false, "{ca}");
            Ok(())
        })?;
        // 4. The remains of the previous cluster don't interfere.
        managers.nodes[0].up()?;
        late.join(&new.worker_token()?, &new.remote())?;
        holds_for("there is one manager", Duration::from_secs(5), || {
            let nodes = new.engine.get("/nodes")?;
            let nodes = nodes.as_array().context("no list")?;
            let managers = nodes
                .iter()
                .filter(|node| node["Spec"]["Role"] == "manager");
            ensure!(managers.count() == 1 && nodes.len() == 3, "{nodes:?}");
            Ok(())
        })?;
        new.docker.ok(&["service", "rm", "web"])?;
        eventually("its task is gone", SOON, || {
            ensure!(task_pid(&kept).is_err(), "it is there");
            Ok(())
        })
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_proves_itself_and_is_refused_where_it_must_not_run() -> Result<()> {
    scenario("backup-verify", |scene| {
        let pass = file(scene, "pass", PASSPHRASE)?;
        let manager = Waxseal::start(scene, "manager", &DaemonOptions::default())?;
        let folder = path(scene, "backups");
        fs::create_dir(&folder)?;
        // 1. Invalid requests are rejected.
        let create = |words: &[&str]| manager.cli.fails(&[&["backup", "create"], words].concat());
        let sealed = ["--passphrase-file", pass.as_str()];
        ensure!(create(&[&sealed[..], &["x"]].concat())?.contains("not part of a cluster"));
        manager.init(&[])?;
        let said = create(&["x"])?;
        ensure!(said.contains("no unlock key"), "{said}");
        let mistaken = ["backup", "create", "--recipient", "AGE-SECRET-KEY-1", "x"];
        let said = manager.cli.run(&mistaken)?;
        ensure!(
            said.code == 2 && said.err().contains("is a secret key"),
            "{said:?}"
        );
        let missing = format!("{folder}/missing/x");
        let said = create(&[&sealed[..], &[&missing]].concat())?;
        ensure!(said.contains(&format!("cannot write {missing}")), "{said}");
        let status = manager.cli.ok(&["status"])?;
        ensure!(status.contains("none recorded"), "{status}");
        // The restore at the end must not turn autolock back on.
        for setting in ["--autolock=true", "--autolock=false"] {
            manager.docker.ok(&["swarm", "update", setting])?;
        }
        // 2. Fill a folder with backups as a timer would, also encrypting them to an external key.
        let key = path(scene, "key.txt");
        run(Command::new("age-keygen").args(["-o", &key]), SOON)?;
        let public = run(Command::new("age-keygen").args(["-y", &key]), SOON)?.out();
        let make = || -> Result<String> {
            let words = ["backup", "create", "--keep", "2", "--format", "json"];
            let for_key = ["--recipient", public.trim(), folder.as_str()];
            let told = manager.cli.ok(&[&words[..], &sealed, &for_key].concat())?;
            let told: Value = serde_json::from_str(&told)?;
            Ok(told["file"].as_str().context("no name")?.to_owned())
        };
        // Several managers can share a folder and start at the same time.
        let made = thread::scope(|scope| {
            let making: Vec<_> = (0..4).map(|_| scope.spawn(make)).collect();
            let made = making.into_iter().map(|one| one.join());
            made.map(|one| one.map_err(|_| anyhow!("a client panicked"))?)
                .collect::<Result<BTreeSet<String>>>()
        })?;
        ensure!(made.len() == 4, "a name was given twice: {made:?}");
        let backup = made.last().context("no backup")?.clone();
        ensure!(fs::read_dir(&folder)?.count() == 2, "not two");
        // 3. A backup opens without a daemon, even with third-party tools, and any damage is
        //    reported.
        let verify = ["backup", "verify", "--identity", key.as_str()];
        let said = manager.cli.ok(&[&verify[..], &[&backup]].concat())?;
        ensure!(
            said.contains("1 network") && said.contains("the backup is intact"),
            "{said}"
        );
        let opened = run(Command::new("age").args(["-d", "-i", &key, &backup]), SOON)?;
        ensure!(
            opened.stdout.starts_with(b"WXSBACKU"),
            "not what was sealed"
        );
        let whole = fs::read(&backup)?;
        for (name, bytes, text) in [
            (
                "cut",
                whole[..whole.len() - 9].to_vec(),
                "corrupt between bytes",
            ),
            (
                "head",
                whole[..99].to_vec(),
                "ends in the middle of its header",
            ),
            ("other", b"hello".to_vec(), "not a Waxseal backup"),
        ] {
            let path = path(scene, name);
            fs::write(&path, bytes)?;
            let said = manager.cli.fails(&[&verify[..], &[&path]].concat())?;
            ensure!(said.contains(text), "{name}: {said}");
        }
        // 4. A restore is rejected in a cluster or if the clock is behind, and leaves the host
        //    unchanged.
        let restore = [
            "backup",
            "restore",
            "--identity",
            key.as_str(),
            backup.as_str(),
        ];
        let said = manager.cli.fails(&restore)?;
        ensure!(said.contains("already part of a cluster"), "{said}");
        let clock = waxseal_tests::DaemonClock::new(scene, "past", -time::Duration::DAY)?;
        let past = Waxseal::start(scene, "past", &clock.options())?;
        let own = past.remote();
        let there = [
            "--advertise-addr",
            own.as_str(),
            "--listen-addr",
            own.as_str(),
        ];
        let said = past.cli.fails(&[&restore[..], &there].concat())?;
        ensure!(said.contains("set the clock"), "{said}");
        clock.set(time::Duration::ZERO)?;
        let said = past.cli.ok(&[&restore[..], &there].concat())?;
        ensure!(!said.contains("SWMKEY-"), "autolock was turned on");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_backup_of_version_1_is_restored() -> Result<()> {
    scenario("backup-golden", |scene| {
        let backup = path(scene, "golden.backup");
        fs::write(&backup, golden("backup-v1.backup", Vec::new)?)?;
        file(scene, "pass", "golden")?;
        let (new, said) = restore(scene, "new", &backup, &[])?;
        ensure!(said.contains("only manager"), "{said}");
        let status = new.cli.ok(&["status"])?;
        ensure!(status.contains("from a backup created"), "{status}");
        // A task receives the secret from the backup.
        let print = [
            "service",
            "create",
            "--quiet",
            "--detach",
            "--name",
            "print",
            "--secret",
            "golden",
            "--network",
            "host",
            "--restart-condition",
            "none",
            "host",
            "cat",
            "/run/secrets/golden",
        ];
        new.docker.ok(&print)?;
        eventually("it is printed", SOON, || {
            let printed = new.docker.ok(&["service", "logs", "--raw", "print"])?;
            ensure!(printed == "golden-content", "{printed}");
            Ok(())
        })
    })
}
