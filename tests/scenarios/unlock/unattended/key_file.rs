//! Tests reading the unlock key from a file and from a systemd credential.

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, eventually, local_scenario};

use super::{SOON, options, traced, write};

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_unlocks_itself_with_a_file() -> Result<()> {
    local_scenario("unlock-file", |scene| {
        let file = scene.dir().join("unlock key");
        let shown = file.display().to_string();
        let mut node = Waxseal::start(scene, "node", &traced(&["--unlock-key-file", &shown]))?;
        node.init(&["--autolock"])?;
        let first = node.unlock_key()?;
        // 1. A missing file causes a warning both before and after a restart. A manual unlock still
        //    works.
        node.engine.warns("unlock key does not exist")?;
        node.restart()?;
        node.reaches("locked")?;
        node.engine.warns("unlock key does not exist")?;
        let said = node.cli.run(&["status"])?.out();
        ensure!(said.contains("(not ready)"), "{said}");
        node.unlock(&first)?;
        // 2. The daemon fills an empty file, which then unlocks the manager.
        write(&file, "", 0o600)?;
        node.engine.can_unlock()?;
        ensure!(fs::read_to_string(&file)?.trim() == first);
        node.restart()?;
        node.reaches("active")?;
        let info = node.engine.get("/info")?.to_string();
        ensure!(!info.contains(&first), "a key in docker info");
        // 3. The file is updated immediately after a rotation.
        node.cli.ok(&["swarm", "unlock-key", "--rotate"])?;
        let second = node.unlock_key()?;
        ensure!(fs::read_to_string(&file)?.starts_with(&second));
        node.kill()?;
        node.up()?;
        node.reaches("active")?;
        // 4. A file that others can read is rejected with a fix that doesn't need a restart.
        node.stop()?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640))?;
        node.up()?;
        node.reaches("locked")?;
        node.engine.warns(&format!("chmod 600 '{shown}'"))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        eventually("it unlocks itself", SOON, || node.reaches("active"))?;
        // 5. A file that the daemon doesn't manage is outdated after a rotation.
        write(&file, &format!("\u{feff}KEY = \"{second}\"\r\n"), 0o600)?;
        node.engine.can_unlock()?;
        node.cli.ok(&["swarm", "unlock-key", "--rotate"])?;
        let third = node.unlock_key()?;
        node.engine.warns("is not the current unlock key")?;
        node.restart()?;
        node.reaches("locked")?;
        node.engine
            .warns("possibly because the unlock key was rotated")?;
        node.unlock(&third)?;
        write(&file, &third, 0o600)?;
        node.engine.can_unlock()?;
        // 6. With autolock off, there is nothing to unlock.
        node.cli.ok(&["swarm", "update", "--autolock=false"])?;
        eventually("nothing is shown", SOON, || {
            let status = node.engine.get("/waxseal/v1/status")?;
            ensure!(status["unlock_ways"].is_null(), "{status}");
            Ok(())
        })?;
        let log = fs::read_to_string(node.log())?;
        for key in [&first, &second, &third] {
            ensure!(!log.contains(key.as_str()), "a key in the log");
        }
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
fn a_manager_unlocks_itself_with_a_credential() -> Result<()> {
    local_scenario("unlock-credential", |scene| {
        let credentials = scene.dir().join("credentials");
        fs::create_dir(&credentials)?;
        let credential = credentials.join("key");
        write(&credential, "", 0o440)?;
        let mut with = options(&["--unlock-key-file", "credential:key"]);
        let variable = ("CREDENTIALS_DIRECTORY", credentials.display().to_string());
        with.environment = vec![variable];
        let mut node = Waxseal::start(scene, "node", &with)?;
        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        let empty = format!("invalid key file {}: it is empty", credential.display());
        node.engine.warns(&empty)?;
        write(&credential, &key, 0o440)?;
        node.engine.can_unlock()?;
        node.restart()?;
        node.reaches("active")?;
        // systemd passes a copy, so the daemon explains how to recreate the original.
        node.cli.ok(&["swarm", "unlock-key", "--rotate"])?;
        node.engine.warns("systemd-creds encrypt --name=key")?;
        ensure!(fs::read_to_string(&credential)? == key);
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
