//! Tests `swarm rotate-keys`, and the findings about exposed keys and outdated backups.

use std::{cmp::Ordering, fs, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_simulation::{Node, ROOT, simulate};
use waxseal_tests::{eventually, node_id};

use super::{Code, Critical, Doctor, Warning, add_worker, pair};
use crate::scenarios::support::{Managers, SOON, back_up};

/// Commands that print each of the cluster's keys, or its public part.
const KEYS: [&str; 8] = [
    "swarm join-token -q manager",
    "swarm join-token -q worker",
    "swarm unlock-key -q",
    "ca status",
    "identity bundle",
    "secret seal-key",
    "source key",
    "audit key",
];

/// Runs a command that must succeed, and returns everything that it printed.
fn said(node: &Node, line: &str) -> Result<String> {
    let output = node.cli.run(&line.split(' ').collect::<Vec<_>>())?;
    let text = output.out() + &output.err();
    ensure!(output.code == 0, "{line}: {text}");
    Ok(text)
}

fn keys(node: &Node) -> Result<Vec<String>> {
    KEYS.iter().map(|line| node.cli.ok_line(line)).collect()
}

/// Saves the output of a `waxseal audit` command, and returns the file's path.
fn save(node: &Node, command: &str, name: &str) -> Result<String> {
    let path = format!("{ROOT}/{name}");
    fs::write(&path, node.cli.ok(&["audit", command])? + "\n")?;
    Ok(path)
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_command_that_a_demotion_suggests_replaces_every_key() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(2, &["--autolock"])?;
        let first = &group.nodes[0];
        first.cli.ok_line("identity update")?;
        first.cli.ok_line("user add ann --role viewer")?;
        first.cli.ok_line(&format!(
            "user context ann --host a.test --output {ROOT}/ann.tar"
        ))?;
        // The former manager also has the login key that is waiting to be activated.
        first.cli.ok_line("source key --rotate")?;
        let (before, old_key) = (keys(first)?, save(first, "key", "old.key")?);
        let checkpoint = save(first, "checkpoint", "checkpoint")?;
        let advice = said(first, "node demote m1")?;
        let command = advice
            .lines()
            .find_map(|line| line.strip_prefix("    waxseal "));
        let command = command.context("no command is suggested")?;
        let preview = said(first, &format!("{command} --dry-run"))?;
        ensure!(
            preview.contains("users: ann") && preview.contains("first: m1"),
            "{preview}"
        );
        ensure!(keys(first)? == before);
        ensure!(said(first, "node rm --force m1")?.contains(command));

        let output = said(first, command)?;
        let unlock_key = first.unlock_key()?;
        for text in [
            &unlock_key,
            "source key --activate",
            "these users: ann",
            "backup create",
        ] {
            ensure!(output.contains(text), "{text}: {output}");
        }
        for ((old, new), line) in before.iter().zip(keys(first)?).zip(KEYS) {
            ensure!(*old != new, "`{line}` prints the same key");
        }
        let first_step = output.lines().find(|line| line.starts_with("replacing "));
        ensure!(first_step == Some("replacing the CA for users"), "{output}");
        Doctor::on(first).lacks(Code::KeysExposed)?;

        // The records from before the rotation are still readable, and extend the checkpoint.
        let first = &mut group.nodes[0];
        first.restart()?;
        first.reaches("locked")?;
        first.unlock(&unlock_key)?;
        let export = eventually("the log is readable", SOON, || {
            save(first, "export", "export")
        })?;
        let key = save(first, "key", "new.key")?;
        let verify = format!("audit verify {export} --checkpoint {checkpoint}");
        for flags in [
            format!("--key {key}"),
            format!("--key {key} --checkpoint-key {old_key}"),
        ] {
            let text = said(first, &format!("{verify} {flags}"))?;
            ensure!(
                text.contains("starting at record 0") && text.contains("extends"),
                "{text}"
            );
        }
        ensure!(said(first, &format!("{verify} --key {old_key}")).is_err());
        ensure!(
            said(
                first,
                &format!("{verify} --key {key} --checkpoint-key {key}")
            )
            .is_err()
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_revoked_manager_is_reported_until_its_keys_are_replaced() -> Result<()> {
    simulate(|| {
        let mut group = Managers::start(3, &[])?;
        let id = node_id(&group.nodes[2].engine)?;
        let stolen = group.nodes.remove(2);
        let (first, doctor) = (&group.nodes[0], Doctor::on(&group.nodes[0]));
        let worker = add_worker(first)?;
        stolen.host.isolate();
        let text = said(first, "cert revoke --force --node m2")?;
        ensure!(text.contains("swarm rotate-keys --compromised"), "{text}");
        let token = first.manager_token()?;
        for words in [
            &["swarm", "rotate-keys"][..],
            &["swarm", "rotate-keys", "--dry-run"],
        ] {
            let error = first.cli.fails(words)?;
            ensure!(error.contains("m2 is still a manager"), "{error}");
        }
        ensure!(first.manager_token()? == token);
        eventually("the manager is removed", SOON, || {
            first.cli.ok(&["node", "demote", &id])?;
            let removed = first
                .engine
                .call("DELETE", &format!("/nodes/{id}?force=1"), None)?;
            removed.expect(200)
        })?;
        doctor
            .finds(
                Code::KeysExposed,
                Warning,
                "cluster",
                "rotate-keys --compromised",
            )?
            .says("the CA for nodes")?
            .clears()?;
        ensure!(first.manager_token()? != token);
        Doctor::on(&worker).is_green()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_interrupted_rotation_continues_and_prints_the_unlock_key() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("--autolock")?;
        manager.cli.ok_line("identity update")?;
        // An earlier run got this far.
        let retired = manager
            .engine
            .call("POST", "/waxseal/v1/keys/retire", Some(&json!({})))?;
        retired.expect(204)?;
        let unlock_key = manager.cli.ok_line("swarm unlock-key --rotate -q")?;
        manager.cli.ok_line("ca rotate --detach")?;
        let audit_key = manager.cli.ok_line("audit key")?;
        let rotate = || -> Result<Value> {
            let text = manager.cli.ok_line("swarm rotate-keys --format json")?;
            Ok(serde_json::from_str(&text)?)
        };
        let result = rotate()?;
        ensure!(
            result["unlock_key"] == unlock_key && result["finished"] == true,
            "{result}"
        );
        ensure!(
            result["next_steps"]
                .to_string()
                .contains("rotate-jwt --activate"),
            "{result}"
        );
        let ca = manager.engine.get("/waxseal/v1/ca")?;
        ensure!(ca["past_roots"].as_array().map(Vec::len) == Some(1), "{ca}");
        ensure!(manager.cli.ok_line("audit key")? != audit_key);
        // After it has finished, the command starts from the beginning.
        let key = rotate()?["unlock_key"].take();
        ensure!(key != unlock_key && key == manager.unlock_key()?);
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_rotation_continues_after_its_manager_loses_the_leader() -> Result<()> {
    simulate(|| {
        let group = Managers::start(3, &["--autolock"])?;
        let node = &group.nodes[group.followers()?[0]];
        node.cli.ok_line("identity update")?;
        let (before, cli) = (keys(node)?, node.cli.clone());
        // Slow writes keep the command running until its manager is cut off.
        for node in &group.nodes {
            node.host.set_sync_delay(Duration::from_millis(100));
        }
        let command = thread::spawn(move || cli.run(&["swarm", "rotate-keys"]));
        eventually("the first token is replaced", SOON, || {
            ensure!(node.manager_token()? != before[0]);
            Ok(())
        })?;
        node.host.isolate();
        thread::sleep(SOON);
        node.host.reconnect();
        let output = command.join().expect("the command doesn't panic")?;
        let text = output.out() + &output.err();
        ensure!(output.code == 0 && text.contains("still waiting"), "{text}");
        ensure!(text.contains(&node.unlock_key()?), "the key isn't shown");
        for ((old, new), line) in before.iter().zip(keys(node)?).zip(KEYS) {
            ensure!(*old != new, "`{line}` prints the same key");
        }
        Ok(())
    })
}

#[test]
fn a_leak_shortens_only_a_deadline_that_is_more_than_10_minutes_away() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = pair("--autolock")?;
        let deadline = || -> Result<String> {
            let status = manager.engine.get("/waxseal/v1/ca")?;
            Ok(status["deadline"]
                .as_str()
                .context("no deadline")?
                .to_owned())
        };
        for (given, expected) in [("24h", Ordering::Less), ("5m", Ordering::Equal)] {
            worker.stop()?;
            let line = format!("ca rotate --compromised --detach --deadline {given}");
            manager.cli.ok_line(&line)?;
            let (before, cli) = (deadline()?, manager.cli.clone());
            let command = thread::spawn(move || cli.ok_line("swarm rotate-keys --compromised"));
            thread::sleep(Duration::from_secs(20));
            let after = deadline()?;
            ensure!(after.cmp(&before) == expected, "{before} became {after}");
            worker.up()?;
            command.join().expect("the command doesn't panic")?;
        }
        Ok(())
    })
}

#[test]
fn a_backup_is_out_of_date_after_a_root_rotation() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("--autolock")?;
        let doctor = Doctor::with(&manager, "--production");
        back_up(&manager)?;
        // A restore replaces the tokens anyway.
        manager.cli.ok_line("swarm join-token --rotate worker")?;
        doctor.lacks(Code::BackupOutdated)?;
        for (line, reason) in [
            ("ca rotate", "node rejoin"),
            ("network rotate-keys", "bring back a key"),
            ("secret seal-key --rotate", "bring back a key"),
        ] {
            let text = said(&manager, line)?;
            ensure!(text.contains("waxseal backup create"), "{line}: {text}");
            doctor
                .finds(Code::BackupOutdated, Critical, "cluster", "backup create")?
                .says(reason)?
                .clears()?;
            // The next backup's name must have a later time.
            thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    })
}

#[test]
fn an_interrupted_rotation_is_reported_without_a_former_manager() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("--autolock")?;
        let (doctor, body) = (Doctor::on(&manager), json!({"compromised": true}));
        let retired = manager
            .engine
            .call("POST", "/waxseal/v1/keys/retire", Some(&body))?;
        retired.expect(204)?;
        doctor.lacks(Code::KeysExposed)?;
        doctor
            .finds(
                Code::KeyRotationUnfinished,
                Warning,
                "cluster",
                "rotate-keys",
            )?
            .clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn only_a_compromised_rotation_revokes_the_limited_tokens() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("--autolock")?;
        manager.cli.ok_line("join-token create --role manager")?;
        for (flag, standing) in [("--yes", "replaced root"), ("--compromised", "revoked")] {
            said(&manager, &format!("swarm rotate-keys {flag}"))?;
            let tokens = manager.engine.get("/waxseal/v1/join-tokens")?;
            ensure!(tokens[0]["standing"] == standing, "{tokens}");
        }
        Ok(())
    })
}

#[test]
fn a_compromised_rotation_warns_before_it_replaces_an_rsa_token_key() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("--autolock")?;
        let key = include_bytes!("../../../../../../ca/testdata/import/rsa.key");
        fs::write(format!("{ROOT}/rsa.key"), key)?;
        said(
            &manager,
            &format!("identity rotate-jwt --key {ROOT}/rsa.key"),
        )?;
        said(&manager, "identity rotate-jwt --activate")?;
        for (line, warns) in [
            ("swarm rotate-keys --dry-run", false),
            ("identity rotate --compromised --dry-run", true),
            ("swarm rotate-keys --compromised --dry-run", true),
            ("swarm rotate-keys --compromised", true),
        ] {
            let text = said(&manager, line)?;
            ensure!(text.contains("needs RS256") == warns, "{line}: {text}");
        }
        Ok(())
    })
}

#[test]
fn a_restore_explains_how_to_replace_leaked_keys_and_rejoin_workers() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("--autolock")?;
        let backup = back_up(&manager)?;
        manager.host.isolate();
        let restored = Node::start("restored")?;
        let address = restored.remote();
        let line = format!("backup restore --detach --advertise-addr {address} {backup}");
        let text = said(&restored, &line)?;
        for advice in ["swarm rotate-keys --compromised", "node rejoin --token"] {
            ensure!(text.contains(advice), "{advice}: {text}");
        }
        Ok(())
    })
}
