//! Tests how a CA change ends while a node is offline, and the advice that the operator gets.

use std::{thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_simulation::{Node, simulate};
use waxseal_tests::eventually;

use super::{cluster, recovers, set_role};
use crate::scenarios::{
    health::{Code, Critical, Doctor, Warning},
    own_ca::Ca,
    support::SOON,
};

/// Longer than it takes for a node to be marked as down.
const LONG: Duration = Duration::from_secs(60);

fn ca_status(manager: &Node) -> Result<Value> {
    manager.engine.get("/waxseal/v1/ca")
}

/// Returns the flags that start a cluster with an intermediate, and the flags that replace it.
fn intermediates() -> Result<(String, String)> {
    let root = Ca::new("root", 3650, None)?;
    let first = Ca::new("first", 900, Some(&root))?.flags("--ca-");
    Ok((first, Ca::new("second", 900, Some(&root))?.flags("--")))
}

/// Runs a command that waits for the default deadline, and shortens that deadline while it runs.
fn run_past_deadline(manager: &Node, line: &str) -> Result<()> {
    let (cli, line) = (manager.cli.clone(), line.to_owned());
    let command = thread::spawn(move || cli.ok_line(&line));
    eventually("only the offline node is left", SOON, || {
        let status = ca_status(manager)?;
        let is_waiting = status["wait_cause"] == "1 offline node" && status["compromised"] == true;
        ensure!(is_waiting && status["deadline"].is_string(), "{status}");
        Ok(())
    })?;
    ensure!(!command.is_finished(), "the command didn't wait");
    (manager.cli).ok_line("ca rotate --running --deadline 1s --detach")?;
    command
        .join()
        .ok()
        .context("the command panicked")?
        .map(drop)
}

/// `replacement` has the flags for a new CA, if `rotate-keys` can't replace the cluster's CA.
fn recover_from_theft(init: &str, replacement: Option<&str>) -> Result<()> {
    const ROTATE_KEYS: &str = "swarm rotate-keys --compromised";
    let [manager, mut stolen, mut worker] = cluster(2, init)?;
    let doctor = Doctor::on(&manager);
    let exposure = || {
        let findings = doctor.run()?.findings;
        let found = findings.into_iter().find(|it| it.code == Code::KeysExposed);
        found.context("no keys are exposed")
    };
    worker.power_off();
    set_role(&manager, &stolen, false)?;
    stolen.power_off();
    manager.cli.ok(&["node", "rm", "--force", &stolen.name])?;
    ensure!(exposure()?.fix.contains(ROTATE_KEYS));
    match replacement {
        None => run_past_deadline(&manager, ROTATE_KEYS)?,
        Some(flags) => {
            manager.cli.ok_line(ROTATE_KEYS)?;
            let step = "ca rotate --compromised --cert FILE --key FILE";
            let found = doctor.finds(Code::KeysExposed, Warning, "cluster", step)?;
            ensure!(!found.finding.fix.contains("rotate-keys"));
            // The cluster already knows about the leak, so the operator can forget that flag.
            run_past_deadline(&manager, &format!("ca rotate {flags}"))?;
            found.clears()?;
        }
    }
    // The managers reject the worker now, so no message may claim that it will rejoin
    // automatically.
    let (subject, step) = (format!("node {}", worker.name), "node rejoin --token-file");
    let down = doctor.finds(Code::NodeDown, Critical, &subject, step)?;
    let nodes = manager.cli.ok_line("node ls")?;
    ensure!(
        nodes.contains(step) && !nodes.contains("will rejoin"),
        "{nodes}"
    );
    worker.up()?;
    let own = Doctor::on(&worker);
    eventually("the worker's first fix is to rejoin", LONG, || {
        let findings = own.run()?.findings;
        ensure!(
            findings.iter().take(1).any(|it| it.fix.contains(step)),
            "{findings:?}"
        );
        Ok(())
    })?;
    let (token, address) = (manager.worker_token()?, manager.remote());
    let asked = (worker.cli).ok_line(&format!("node rejoin --detach --token {token} {address}"))?;
    let approval = asked.split('`').nth(1).context(asked.clone())?;
    manager.cli.ok_line(&approval.replace("waxseal ", ""))?;
    down.clears()?;
    recovers(&[&manager, &worker])?;
    doctor.is_green()?;
    own.is_green()
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_hints_lead_from_a_theft_to_a_clean_doctor_with_a_generated_root() -> Result<()> {
    simulate(|| recover_from_theft("", None))
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_hints_lead_from_a_theft_to_a_clean_doctor_with_an_imported_root() -> Result<()> {
    simulate(|| recover_from_theft(&Ca::new("root", 3650, None)?.flags("--ca-"), None))
}

#[test]
#[ignore = "slow; run tests/run"]
fn the_hints_lead_from_a_theft_to_a_clean_doctor_with_an_intermediate() -> Result<()> {
    simulate(|| {
        let (first, second) = intermediates()?;
        recover_from_theft(&first, Some(&second))
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_returns_before_the_deadline_follows_a_new_intermediate() -> Result<()> {
    simulate(|| {
        let (first, second) = intermediates()?;
        let [a, b, mut c] = cluster(3, &first)?;
        c.power_off();
        thread::sleep(LONG);
        let line = format!("ca rotate --compromised --deadline 1h --pace 1 {second}");
        let plan = a.cli.ok_line(&format!("{line} --plan"))?;
        a.cli.ok_line(&format!("{line} --detach"))?;
        thread::sleep(LONG);
        for text in [plan, a.cli.ok_line("ca status")?] {
            let has_options = text.contains("late nodes: quarantine") && text.contains("Pace: 1");
            ensure!(has_options && text.contains("compromised"), "{text}");
        }
        c.up()?;
        recovers(&[&a, &b, &c])?;
        a.cli.ok_line("ca status --watch")?;
        ensure!(ca_status(&a)?["open_issuers"][0].is_null());
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_new_intermediate_evicts_a_late_worker() -> Result<()> {
    simulate(|| {
        let (first, second) = intermediates()?;
        let [manager, mut worker] = cluster(1, &first)?;
        worker.power_off();
        let line = format!("ca rotate --deadline 40s --laggards evict {second}");
        manager.cli.ok_line(&line)?;
        ensure!(!manager.cli.ok_line("node ls")?.contains(&worker.name));
        ensure!(ca_status(&manager)?["open_issuers"][0].is_null());
        Ok(())
    })
}

#[test]
fn a_second_rotation_keeps_the_options_of_the_first() -> Result<()> {
    simulate(|| {
        let [manager, mut worker] = cluster(1, "")?;
        worker.power_off();
        let options = || {
            let status = ca_status(&manager)?;
            anyhow::Ok(["deadline", "laggards", "pace", "compromised"].map(|it| status[it].clone()))
        };
        let line = "ca rotate --compromised --deadline 24h --laggards evict --pace 1 --detach";
        manager.cli.ok_line(line)?;
        let chosen = options()?;
        for line in ["ca rotate --detach", "ca rotate --compromised --detach"] {
            manager.cli.ok_line(line)?;
            ensure!(options()? == chosen, "{line}: {:?}", options());
        }
        // This is what `docker swarm ca --rotate` sends.
        let mut swarm = manager.engine.get("/swarm")?;
        swarm["Spec"]["CAConfig"]["ForceRotate"] = 100.into();
        let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
        let updated = manager.engine.call("POST", &path, Some(&swarm["Spec"]))?;
        updated.expect(200)?;
        ensure!(options()? == chosen, "{:?}", options());
        Ok(())
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_worker_is_not_evicted_because_the_deadline_passed_without_a_leader() -> Result<()> {
    simulate(|| {
        let [mut manager, worker] = cluster(1, "")?;
        worker.host.cut_to(manager.host);
        (manager.cli).ok_line("ca rotate --deadline 10s --laggards evict --detach")?;
        thread::sleep(Duration::from_secs(2));
        manager.kill();
        thread::sleep(LONG);
        manager.up()?;
        thread::sleep(Duration::from_secs(3));
        worker.host.mend_to(manager.host);
        recovers(&[&manager, &worker])
    })
}

#[test]
fn a_canceled_rotation_leaves_a_finding_about_the_leaked_key() -> Result<()> {
    simulate(|| {
        let [manager, mut worker] = cluster(1, "")?;
        worker.power_off();
        manager.cli.ok_line("ca rotate --compromised --detach")?;
        manager.cli.ok_line("ca rotate --abort")?;
        let doctor = Doctor::on(&manager);
        let found = doctor.finds(Code::NodeCaCompromised, Warning, "cluster", "ca rotate")?;
        eventually("the preview mentions the deadline", LONG, || {
            let preview = manager.cli.ok_line("swarm rotate-keys --dry-run")?;
            ensure!(preview.contains("cut off these nodes unless"), "{preview}");
            Ok(())
        })?;
        run_past_deadline(&manager, "ca rotate")?;
        found.clears()
    })
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_manager_that_missed_the_deadline_is_told_to_join_again() -> Result<()> {
    simulate(|| {
        let (first, second) = intermediates()?;
        let [a, _b, mut c] = cluster(3, &first)?;
        c.power_off();
        (a.cli).ok_line(&format!("ca rotate --compromised --deadline 1s {second}"))?;
        c.up()?;
        eventually("the manager knows that it's rejected", LONG, || {
            let said = c.cli.run(&["status"])?.out();
            ensure!(said.contains("the managers reject this node"), "{said}");
            ensure!(!said.contains("--force-new-cluster"), "{said}");
            Ok(())
        })
    })
}
