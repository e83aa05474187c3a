//! Tests getting the unlock key from a program, such as a KMS client.

use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use waxseal_autolock::UnlockKey;
use waxseal_tests::{
    DaemonOptions, Managers, Switch, Waxseal, eventually, local_scenario, scenario,
};

use super::{SOON, traced, write};

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_unlocks_itself_with_a_command() -> Result<()> {
    local_scenario("unlock-command", |scene| {
        let path = |name: &str| scene.dir().join(name);
        let (vault, fetch, store) = (path("vault"), path("fetch"), path("store"));
        let fetched = format!("#!/bin/sh\nexec cat {}\n", vault.display());
        write(&fetch, &fetched, 0o700)?;
        // Store the key atomically, as a KMS does.
        let stored = format!("#!/bin/sh\ncat >{0}.$$ && mv {0}.$$ {0}\n", vault.display());
        write(&store, &stored, 0o700)?;
        let words = [fetch.display().to_string(), store.display().to_string()];
        let words = [
            "--unlock-key-command",
            &words[0],
            "--unlock-key-save-command",
            &words[1],
        ];
        let mut node = Waxseal::start(scene, "node", &traced(&words))?;
        node.init(&["--autolock"])?;
        // 1. The first key is stored automatically, and so is the next.
        node.engine.can_unlock()?;
        node.restart()?;
        node.reaches("active")?;
        node.cli.ok(&["swarm", "unlock-key", "--rotate"])?;
        let key = node.unlock_key()?;
        ensure!(fs::read_to_string(&vault)?.starts_with(&key));
        node.kill()?;
        node.up()?;
        node.reaches("active")?;
        // 2. If the command fails, its output is shown with keys redacted, and it is retried.
        node.stop()?;
        let failing = format!("#!/bin/sh\necho 'no route to the vault, {key}' >&2\nexit 7\n");
        write(&fetch, &failing, 0o700)?;
        node.up()?;
        node.reaches("locked")?;
        node.engine
            .warns("exit status: 7: no route to the vault, SWMKEY-1-...")?;
        write(&fetch, &fetched, 0o700)?;
        eventually("it unlocks itself", SOON, || node.reaches("active"))?;
        // 3. A command that has started to hang doesn't pass the check before a restart.
        node.cli.ok(&["unlock", "--check"])?;
        write(&fetch, "#!/bin/sh\nexec sleep 12\n", 0o700)?;
        ensure!(
            node.cli
                .fails(&["unlock", "--check"])?
                .contains("would stay locked")
        );
        write(&fetch, &fetched, 0o700)?;
        eventually("the command works again", SOON, || {
            node.cli.ok(&["unlock", "--check"])
        })?;
        let log = fs::read_to_string(node.log())?;
        ensure!(!log.contains(&key), "a key in the log");
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
fn doctor_runs_the_key_command_of_every_manager() -> Result<()> {
    local_scenario("unlock-doctor", |scene| {
        let vaults = ["first", "second"].map(|name| scene.dir().join(name));
        let options = vaults
            .iter()
            .map(|path| traced(&[&format!("--unlock-key-command=/bin/cat {}", path.display())]));
        let group = Managers::with(scene, options.collect(), &["--autolock"])?;
        let key = group.nodes[0].unlock_key()?;
        let failing = || -> Result<usize> {
            let output = group.nodes[0]
                .cli
                .run(&["doctor", "--format", "json"])?
                .out();
            ensure!(output.contains("two_managers") && !output.contains(&key));
            Ok(output.matches("unlock_method_failing").count())
        };
        for vault in &vaults {
            write(vault, &key, 0o600)?;
        }
        ensure!(failing()? == 0);
        for vault in &vaults {
            fs::remove_file(vault)?;
            ensure!(failing()? == 1, "{}", vault.display());
            write(vault, &key, 0o600)?;
            ensure!(failing()? == 0, "{}", vault.display());
        }
        Ok(())
    })
}

#[test]
fn a_save_command_finishes_after_the_daemon_is_killed() -> Result<()> {
    local_scenario("unlock-save-killed", |scene| {
        let path = |name: &str| scene.dir().join(name);
        let (vault, started, store) = (path("vault"), path("started"), path("store"));
        // The command doesn't read the key until the daemon is gone.
        let script = format!(
            "#!/bin/sh\ntouch {}\nwhile [ -e /proc/$PPID ]; do sleep 0.1; done\n\
             sleep 1\ncat >{}\n",
            started.display(),
            vault.display()
        );
        write(&store, &script, 0o700)?;
        write(&vault, "", 0o600)?;
        let fetch = format!("--unlock-key-command=/bin/cat {}", vault.display());
        let save = format!("--unlock-key-save-command={}", store.display());
        let node = Waxseal::start(scene, "node", &traced(&[&fetch, &save]))?;
        node.init(&[])?;
        // This request waits for the command, so it fails when the daemon is killed.
        let cli = node.cli.clone();
        let request = thread::spawn(move || cli.run(&["swarm", "update", "--autolock"]));
        eventually("the command starts", SOON, || Ok(fs::metadata(&started)?))?;
        drop(node);
        UnlockKey::parse(fs::read_to_string(&vault)?.trim()).context("the key wasn't saved")?;
        request.join().expect("the request doesn't panic")?;
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn an_orphaned_save_command_does_not_overwrite_a_newer_key() -> Result<()> {
    local_scenario("unlock-save-orphan", |scene| {
        let path = |name: &str| scene.dir().join(name);
        let (vault, store) = (path("vault"), path("store"));
        // The first run is slow, and the others are fast.
        let script = format!(
            "#!/bin/sh\ncd {}\nif mkdir started; then sleep 6; cat >vault; mkdir finished\n\
             else cat >vault; fi\n",
            scene.dir().display()
        );
        write(&store, &script, 0o700)?;
        write(&vault, "", 0o600)?;
        let fetch = format!("--unlock-key-command=/bin/cat {}", vault.display());
        let save = format!("--unlock-key-save-command={}", store.display());
        let mut node = Waxseal::start(scene, "node", &traced(&[&fetch, &save]))?;
        node.init(&[])?;
        let cli = node.cli.clone();
        let request = thread::spawn(move || cli.run(&["swarm", "update", "--autolock"]));
        eventually("the command starts", SOON, || {
            ensure!(fs::metadata(node.data_root().join("unlock-save.pid"))?.len() > 0);
            Ok(fs::metadata(path("started"))?)
        })?;
        node.kill()?;
        request.join().expect("the request doesn't panic")?;
        node.up()?;
        node.reaches("active")?;
        let key = node.cli.ok(&["swarm", "unlock-key", "--rotate", "-q"])?;
        eventually("the orphan exits", SOON, || {
            Ok(fs::metadata(path("finished"))?)
        })?;
        ensure!(
            fs::read_to_string(&vault)?.starts_with(&key),
            "the key was lost"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_shared_store_holds_exactly_the_keys_that_managers_need() -> Result<()> {
    scenario("unlock-shared-store", |scene| {
        let path = |name: &str| scene.dir().join(name);
        let (vault, fetch, store) = (path("vault"), path("fetch"), path("store"));
        write(
            &fetch,
            &format!("#!/bin/sh\nexec cat {}\n", vault.display()),
            0o700,
        )?;
        let stored = format!("#!/bin/sh\ncat >{0}.$$ && mv {0}.$$ {0}\n", vault.display());
        write(&store, &stored, 0o700)?;
        let switch = Switch::new(scene, 3)?;
        let with_vault = |host| DaemonOptions {
            arguments: vec![
                format!("--unlock-key-command={}", fetch.display()),
                format!("--unlock-key-save-command={}", store.display()),
            ],
            quiet: true,
            ..switch.options(host)
        };
        let mut group = Managers::with(scene, (0..3).map(with_vault).collect(), &["--autolock"])?;
        let first = group.nodes[0].unlock_key()?;
        // 1. An offline manager's key survives two rotations.
        group.nodes[2].stop()?;
        for _ in 0..2 {
            eventually("the key is rotated", SOON, || {
                group.nodes[0]
                    .docker
                    .ok(&["swarm", "unlock-key", "--rotate"])
            })?;
        }
        let current = group.nodes[0].unlock_key()?;
        let keys = fs::read_to_string(&vault)?;
        ensure!(keys.starts_with(&current) && keys.contains(&first));
        // 2. While that manager is cut off, it leaves the store alone, even if its key is missing
        //    from it.
        switch.isolate(2)?;
        fs::write(&vault, &current)?;
        group.nodes[2].up()?;
        group.nodes[2].reaches("locked")?;
        group.nodes[2].unlock(&first)?;
        group.nodes[2]
            .engine
            .warns("the stored key won't be updated")?;
        ensure!(fs::read_to_string(&vault)? == current);
        // 3. Once it has caught up, the earlier keys are removed.
        fs::write(&vault, &keys)?;
        switch.heal()?;
        eventually("only the current key is stored", SOON, || {
            ensure!(
                fs::read_to_string(&vault)?.trim() == current,
                "there are earlier keys"
            );
            Ok(())
        })
    })
}
