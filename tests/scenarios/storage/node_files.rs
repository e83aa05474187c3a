//! Tests node files that appear or disappear while the daemon is running.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{DaemonOptions, Waxseal, eventually, local_scenario, scenario};

const SOON: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_disk_that_is_not_mounted_yet_is_not_mistaken_for_a_new_node() -> Result<()> {
    scenario("late-disk", |scene| {
        let (disk, fstab) = (scene.dir().join("disk"), scene.dir().join("fstab"));
        fs::create_dir(&disk)?;
        fs::write(&fstab, format!("LABEL=data {} ext4 nofail", disk.display()))?;
        let script = r#"mount --bind "$0" /etc/fstab && exec "$@""#;
        let fstab_path = fstab.display().to_string();
        let wrapper = ["unshare", "--mount", "sh", "-c", script, &fstab_path];
        let options = DaemonOptions {
            data_root: Some(disk.join("waxseal")),
            wrapper: wrapper.map(str::to_owned).into(),
            ..DaemonOptions::default()
        };
        let node = Waxseal::start(scene, "node", &options)?;
        node.reaches("inactive")?;
        let advice = format!("RequiresMountsFor={}", disk.display());
        for command in ["status", "doctor"] {
            let said = node.cli.run(&[command])?.out();
            ensure!(
                said.contains(&advice) && !said.contains("swarm init"),
                "{said}"
            );
        }
        let error = (node.cli).fails(&["swarm", "init", "--advertise-addr", &node.remote()])?;
        ensure!(error.contains("isn't mounted"), "{error}");
        fs::write(&fstab, "")?;
        let said = node.cli.run(&["status"])?.out();
        ensure!(said.contains("swarm init"), "{said}");
        Ok(())
    })
}

#[test]
fn a_swarm_that_comes_after_the_start_is_not_replaced() -> Result<()> {
    local_scenario("late-state", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&[])?;
        let create = ["secret", "create", "precious", "-"];
        node.cli.ok_with_input(&create, b"x")?;
        let token = node.worker_token()?;
        node.stop()?;
        // Simulate a disk that is mounted late, or a backup that is copied in.
        let (swarm, away) = (node.data_root().join("swarm"), scene.dir().join("away"));
        fs::rename(&swarm, &away)?;
        fs::remove_file(node.data_root().join("swarm.member"))?;
        node.up()?;
        // The daemon responds to pings before it has looked for its state.
        node.reaches("inactive")?;
        fs::remove_dir(&swarm)?;
        fs::rename(&away, &swarm)?;
        let said = node.cli.run(&["status"])?.out();
        ensure!(
            said.contains("restart the daemon") && !said.contains("swarm init"),
            "{said}"
        );
        let address = node.address.to_string();
        for words in [
            &["swarm", "init", "--advertise-addr", &address][..],
            &[
                "swarm",
                "init",
                "--force-new-cluster",
                "--advertise-addr",
                &address,
            ],
            &["swarm", "join", "--token", &token, "127.0.0.1:1"],
        ] {
            let said = node.cli.fails(words)?;
            ensure!(said.contains("restart the daemon"), "{words:?}: {said}");
        }
        node.restart()?;
        node.reaches("active")?;
        ensure!(node.secret_names()? == ["precious"]);
        Ok(())
    })
}

#[test]
fn files_that_are_removed_under_a_manager_come_back() -> Result<()> {
    local_scenario("removed-files", |scene| {
        let mut node = scene.waxseal("node")?;
        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        let create = ["secret", "create", "precious", "-"];
        node.cli.ok_with_input(&create, b"x")?;
        let swarm = node.data_root().join("swarm");
        fs::remove_dir_all(swarm.join("certificates"))?;
        fs::remove_file(swarm.join("node.pb"))?;
        eventually("they are there again", SOON, || {
            for name in [
                "certificates/swarm-node.key",
                "certificates/swarm-node.crt",
                "certificates/swarm-root-ca.crt",
                "node.pb",
            ] {
                ensure!(swarm.join(name).exists(), "{name}");
            }
            Ok(())
        })?;
        node.restart()?;
        node.unlock(&key)?;
        ensure!(node.secret_names()? == ["precious"]);
        Ok(())
    })
}
