//! Tests `exec` sources on three managers, including a program that hangs and a leader change
//! during a refresh.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use waxseal_tests::{Managers, Running, Scene, Waxseal, eventually, leader, scenario};

use super::{
    SOON, create_line, first_refreshes, has_value, leaks::Leaks, leave, manager_options, ok,
    refresh_status, rejects, stack, version, warns, words, write,
};

/// `nobody` on Debian.
const NOBODY: u32 = 65534;

/// Prints the file that the reference names. If `NAME.hang` exists, one run reads the file and then
/// waits until `NAME.hanging` is removed.
const PROGRAM: &str = r#"#!/bin/sh
cd "$(dirname "$0")/store" || exit
request=$(cat)
name=$(echo "$request" | sed 's/.*"ref": *"\([^"]*\)".*/\1/')
printf '%s\n' "$request" "$(id -u) $#" "$(env)" >"$name.call"
value=$(cat "$name") || { echo only-for-administrators >&2; exit 3; }
if mv "$name.hang" "$name.hanging" 2>/dev/null; then
    while test -e "$name.hanging"; do sleep 0.1; done
fi
test "$value" != fresh || value=$(date +%s%N)
printf %s "$value"
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_hanging_program_delays_nothing_and_a_former_leader_changes_nothing() -> Result<()> {
    scenario("sources-programs", |scene| {
        let store = Store::new(scene)?;
        let managers = start_managers(scene)?;
        let node = &managers.nodes[managers.followers()?[0]];
        ok(&node.cli, "source add store --exec --refresh 1h")?;
        let secrets = json!({
            "slow": {"driver": "store", "driver_opts": {"ref": "slow", "field": "password"}},
            "fast": {"driver": "store", "driver_opts": {"ref": "fast"}},
        });
        store.put("slow", "one")?;
        store.put("fast", "one")?;
        ok(&node.docker, &stack(scene, "app", &secrets)?)?;
        has_value(node, "app_slow", &store.leaks.value("one"))?;
        first_refreshes(&managers.nodes)?;
        the_program_gets_only_its_request(&store)?;
        failures_keep_the_value(node, &store)?;
        a_new_field_brings_the_others_up_to_date(&managers, &store)?;
        a_missing_program_is_reported(node)?;
        other_work_continues(scene, node, &store)?;
        a_former_leader_changes_nothing(scene, &managers, &store)?;
        for node in &managers.nodes {
            store.leaks.check(scene, node)?;
        }
        managers.nodes.iter().try_for_each(leave)
    })
}

fn a_new_field_brings_the_others_up_to_date(group: &Managers, store: &Store) -> Result<()> {
    let node = &group.nodes[group.followers()?[0]];
    for field in ["cert", "key"] {
        store.put("pair", field)?;
        ok(
            &node.cli,
            &format!("secret create {field} --driver store --opt ref=pair --opt field={field}"),
        )?;
    }
    ensure!(version(node, "cert")? == 2);
    first_refreshes(&group.nodes)?;
    // If every run creates new values, the fields can't be read consistently.
    fs::write(store.dir.join("pair"), "fresh")?;
    let refresh = node.cli.run(&words("secret refresh key"))?;
    ensure!(
        refresh.code == 0 && refresh.err().contains("key may not match"),
        "{refresh:?}"
    );
    warns(node, "secret_fields_mismatched", true)?;
    node.finds("secret_fields_mismatched")?;
    store.put("pair", "stable")?;
    ok(&node.cli, "secret refresh key")?;
    warns(node, "secret_fields_mismatched", false)?;
    node.clears("secret_fields_mismatched")?;
    ok(&node.cli, "secret rm cert key").map(drop)
}

/// The directory that the program reads.
struct Store {
    dir: PathBuf,
    leaks: Leaks,
}

impl Store {
    fn new(scene: &Scene) -> Result<Store> {
        let dir = scene.dir().join("store");
        fs::create_dir(&dir)?;
        chown(&dir, Some(NOBODY), None)?;
        let leaks = Leaks::new()?;
        Ok(Store { dir, leaks })
    }

    fn put(&self, name: &str, word: &str) -> Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, self.leaks.value(word))?;
        Ok(chown(path, Some(NOBODY), None)?)
    }

    /// Starts a refresh of `app_slow`, and waits until the program has read the value and hangs.
    fn hang(&self, scene: &Scene, node: &Waxseal) -> Result<Running> {
        fs::write(self.dir.join("slow.hang"), "")?;
        let (line, log) = ("secret refresh app_slow", scene.dir().join("commands.log"));
        let refresh = node.cli.start(&words(line), b"", &log)?;
        eventually("the program hangs", SOON, || {
            Ok(fs::metadata(self.dir.join("slow.hanging"))?)
        })?;
        Ok(refresh)
    }

    fn release(&self) -> Result<()> {
        Ok(fs::remove_file(self.dir.join("slow.hanging"))?)
    }
}

/// Starts three managers that have the program `store`. Only the first also has `spare`.
fn start_managers(scene: &Scene) -> Result<Managers> {
    let program = write(scene, "fetch", PROGRAM)?;
    for path in [scene.dir(), program.as_ref()] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    let mut all = Vec::new();
    for index in 0..3 {
        let mut config = json!({"secret-commands": {"store": program}});
        if index == 0 {
            config["secret-commands"]["spare"] = json!(program);
        }
        let file = write(scene, &format!("daemon{index}.json"), &config.to_string())?;
        let mut options = manager_options(scene);
        options.arguments.push(format!("--config-file={file}"));
        options.environment.push(("OF_THE_DAEMON", "1".to_owned()));
        all.push(options);
    }
    Managers::with(scene, all, &["--autolock"])
}

fn the_program_gets_only_its_request(store: &Store) -> Result<()> {
    let call = fs::read_to_string(store.dir.join("slow.call"))?;
    let mut lines = call.lines().filter(|line| !line.is_empty());
    let request: Value = serde_json::from_str(lines.next().context("no request")?)?;
    let expected =
        json!({"ref": "slow", "field": "password", "secret": "app_slow", "stack": "app"});
    ensure!(request == expected, "{request}");
    let user_and_arguments = format!("{NOBODY} 0");
    ensure!(lines.next() == Some(&user_and_arguments), "{call}");
    let is_clean = lines.all(|line| !line.contains("slow") && !line.contains("OF_THE_DAEMON"));
    ensure!(is_clean, "{call}");
    Ok(())
}

fn failures_keep_the_value(node: &Waxseal, store: &Store) -> Result<()> {
    let refresh = "secret refresh app_fast";
    let file = store.dir.join("fast");
    fs::write(&file, "")?;
    rejects(&node.cli, refresh, "empty")?;
    fs::write(&file, store.leaks.value("large").repeat(20_000))?;
    rejects(&node.cli, refresh, "limit for a secret")?;
    fs::remove_file(&file)?;
    rejects(&node.cli, refresh, "only-for-administrators")?;
    ensure!(version(node, "app_fast")? == 1);
    // A follower shows the leader's status, but only administrators see standard error.
    let status = refresh_status(node, "app_fast")?;
    ensure!(status.last_error.contains("only-for-admin"), "{status:?}");
    let viewer = node.add_user("viewer", &["--role", "viewer"])?;
    let listed = ok(&viewer.cli, "secret ls --format json")?;
    ensure!(listed.contains("exit status: 3"), listed);
    ensure!(!listed.contains("only-for-admin"), listed);
    Ok(())
}

fn a_missing_program_is_reported(node: &Waxseal) -> Result<()> {
    warns(node, "source_program_missing", false)?;
    ok(&node.cli, "source add spare --exec")?;
    warns(node, "source_program_missing", true)?;
    let source = node.engine.get("/waxseal/v1/sources/spare")?;
    let managers = source["managers_without_program"].as_array();
    ensure!(managers.is_some_and(|all| all.len() == 2), "{source}");
    let create = create_line("other", "spare", "slow");
    rejects(&node.docker, &create, "secret-commands")?;
    ok(&node.cli, "source rm spare").map(drop)
}

/// The program's time limit is tested in `waxseal-sources`.
fn other_work_continues(scene: &Scene, node: &Waxseal, store: &Store) -> Result<()> {
    store.put("slow", "two")?;
    store.put("fast", "two")?;
    let mut refresh = store.hang(scene, node)?;
    store.leaks.check_processes()?;
    ok(&node.cli, "secret refresh app_fast")?;
    ok(&node.docker, "service scale --detach app_reader=2")?;
    has_value(node, "app_fast", &store.leaks.value("two"))?;
    has_value(node, "app_slow", &store.leaks.value("one"))?;
    ensure!(refresh.ended()?.is_none(), "{}", refresh.tail());
    store.release()?;
    ensure!(refresh.wait(SOON)?.success(), "{}", refresh.tail());
    has_value(node, "app_slow", &store.leaks.value("two"))
}

/// The leader freezes after its program has read a value. When it wakes up, that value is outdated.
fn a_former_leader_changes_nothing(scene: &Scene, group: &Managers, store: &Store) -> Result<()> {
    let (old, followers) = (&group.nodes[group.leader(0)?], group.followers()?);
    let node = &group.nodes[followers[0]];
    store.put("slow", "outdated")?;
    let mut refresh = store.hang(scene, old)?;
    let pid = Pid::from_raw(i32::try_from(old.pid()?)?).context("no PID")?;
    kill_process(pid, Signal::STOP)?;
    store.put("slow", "three")?;
    leader(&group.engines(followers), 0)?;
    ok(&node.cli, "secret refresh app_slow")?;
    ensure!(version(node, "app_slow")? == 3);
    store.release()?;
    kill_process(pid, Signal::CONT)?;
    refresh.wait(SOON)?;
    group.settled()?;
    ensure!(version(old, "app_slow")? == 3, "{}", refresh.tail());
    has_value(old, "app_slow", &store.leaks.value("three"))?;
    // The new leader also refreshes without a request.
    ok(&node.cli, "source update store --refresh 1s")?;
    store.put("fast", "three")?;
    has_value(node, "app_fast", &store.leaks.value("three"))
}
