//! Tests entering shares of the unlock key one at a time.

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, local_scenario};

use super::traced;

fn split(node: &Waxseal) -> Result<Vec<String>> {
    let words = [
        "unlock-key",
        "split",
        "-q",
        "--shares",
        "5",
        "--threshold",
        "3",
    ];
    let said = node.cli.ok(&words)?;
    Ok(said.lines().map(str::to_owned).collect())
}

fn enter(node: &Waxseal, share: &str) -> Result<String> {
    let share = format!("{share}\n");
    node.cli
        .ok_with_input(&["unlock", "--share"], share.as_bytes())
}

fn refused(node: &Waxseal, share: &str, why: &str) -> Result<()> {
    let input = format!("{share}\n");
    let said = node
        .cli
        .fails_with_input(&["unlock", "--share"], input.as_bytes())?;
    ensure!(said.contains(why), "{said}");
    ensure!(
        share.is_empty() || !said.contains(share),
        "it repeats the share: {said}"
    );
    Ok(())
}

#[test]
fn shares_unlock_a_manager_together_until_the_key_is_rotated() -> Result<()> {
    local_scenario("unlock-shares", |scene| {
        let mut node = Waxseal::start(scene, "node", &traced(&[]))?;
        node.init(&[])?;
        let said = node.cli.fails(&["unlock-key", "split"])?;
        ensure!(said.contains("autolock is disabled"), "{said}");
        node.cli.ok(&["swarm", "update", "--autolock=true"])?;
        let said = node
            .cli
            .fails(&["unlock-key", "split", "--threshold", "1"])?;
        ensure!(said.contains("cannot require 1 of 5 shares"), "{said}");
        let old = split(&node)?;
        ensure!(node.cli.ok(&["status"])?.contains("3 of 5 shares"));
        // Enough shares also open a backup.
        let [backup, file] =
            ["backup", "shares"].map(|name| scene.dir().join(name).display().to_string());
        node.cli.ok(&["backup", "create", &backup])?;
        let verify = ["backup", "verify", "--unlock-key-file", &file, &backup];
        std::fs::write(&file, old[..2].join("\n"))?;
        let said = node.cli.run(&verify)?;
        ensure!(
            said.code == 2 && said.err().contains("only 2 of the 3 required shares"),
            "{said:?}"
        );
        std::fs::write(&file, old[2..].join("\n"))?;
        node.cli.ok(&verify)?;
        node.cli.ok(&["swarm", "unlock-key", "--rotate"])?;
        ensure!(!node.cli.ok(&["status"])?.contains("3 of 5 shares"));
        node.engine.warns("its 5 shares are invalid")?;
        let said = node.cli.run(&["unlock-key", "--rotate", "-q"])?.err();
        ensure!(said.contains("its 5 shares are invalid"), "{said}");
        let (new, other) = (split(&node)?, split(&node)?);
        ensure!(new.len() == 5 && new != other, "{} shares", new.len());
        node.restart()?;
        node.reaches("locked")?;
        refused(&node, "", "copy the entire share")?;
        refused(&node, &old[0], "share 1 is no longer valid")?;
        let typo = if new[0].ends_with('7') {
            format!("{}8", &new[0][..new[0].len() - 1])
        } else {
            format!("{}7", &new[0][..new[0].len() - 1])
        };
        refused(&node, &typo, "contains a typo")?;
        ensure!(enter(&node, &new[4].to_lowercase())?.contains("2 more are needed"));
        ensure!(enter(&node, &new[4])?.contains("2 more are needed"));
        ensure!(enter(&node, &other[0])?.contains("2 more are needed"));
        // Docker's route can't take a share, but the command doesn't need `--share`.
        let body = serde_json::json!({"UnlockKey": new[1]});
        let said = node.engine.call("POST", "/swarm/unlock", Some(&body))?;
        let said = said.expect(400)?.message()?;
        ensure!(
            said.contains("a share of the unlock key") && !said.contains(&new[1]),
            "{said}"
        );
        let said = node.cli.ok_with_input(&["unlock"], new[1].as_bytes())?;
        ensure!(said.contains("1 more is needed"), "{said}");
        let said = node.cli.run(&["status"])?.out();
        ensure!(said.contains("2 of 3 required shares"), "{said}");
        ensure!(enter(&node, &new[2])?.contains("unlocked"));
        node.reaches("active")?;
        let log = node.cli.ok(&["unlock-key", "log"])?;
        ensure!(log.contains("shares") && log.contains("3 shares"), "{log}");
        // An unlock by another method also wipes the shares.
        let key = node.unlock_key()?;
        node.restart()?;
        node.reaches("locked")?;
        enter(&node, &new[0])?;
        ensure!(enter(&node, &key)?.contains("unlocked"));
        let status = node.engine.get("/waxseal/v1/status")?;
        ensure!(status["unlock_shares"].is_null(), "{status}");
        let text = std::fs::read_to_string(node.log())?;
        for share in old.iter().chain(&new).chain(&other) {
            ensure!(!text.contains(share.as_str()), "a share in the log");
        }
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
