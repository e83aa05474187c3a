//! Tests `doctor --production`.

use anyhow::{Result, ensure};
use serde_json::json;
use waxseal_simulation::{Node, simulate};

use super::{Code, Critical, Doctor, Notice, Warning, add_worker};

const MANAGER: &str = "node manager";

fn harden(node: &mut Node) {
    node.settings["metrics-addr"] = format!("{}:9323", node.host.address()).into();
}

fn create_network(manager: &Node, options: &serde_json::Value) -> Result<()> {
    let body = json!({"Name": "backend", "Driver": "overlay", "Options": options});
    let response = manager
        .engine
        .call("POST", "/networks/create", Some(&body))?;
    response.expect(201).map(drop)
}

#[test]
#[ignore = "slow; run tests/run"]
fn following_every_fix_completes_the_production_checklist() -> Result<()> {
    simulate(|| {
        let mut manager = Node::start("manager")?;
        manager.init(&[])?;
        let (doctor, cli) = (Doctor::with(&manager, "--production"), manager.cli.clone());
        cli.ok_line("service create --name web --user 1000 -- web")?;
        create_network(&manager, &json!({}))?;
        // None of this is a problem unless you ask for the checklist.
        Doctor::on(&manager).is_green()?;

        let root = doctor.finds(
            Code::RootNativeTasks,
            Critical,
            MANAGER,
            "--native-tasks off",
        )?;
        cli.ok_line("swarm update --native-tasks nonroot")?;
        root.clears()?;
        // A stricter limit doesn't stop a task that is already running.
        cli.ok_line("swarm update --native-tasks off")?;
        let step = "remove its service";
        let running = doctor.finds(Code::RootNativeTasks, Critical, MANAGER, step)?;
        cli.ok_line("swarm update --native-tasks nonroot")?;
        running.says("native task web.1")?.clears()?;
        // The constraint would stop the service while there are no workers.
        let found = doctor.finds(Code::TasksOnManager, Warning, MANAGER, "node.role==worker")?;
        ensure!(
            found.finding.fix.starts_with("add a worker"),
            "{:?}",
            found.finding
        );
        let metrics = doctor.finds(Code::MetricsOff, Warning, MANAGER, "set metrics-addr")?;
        harden(&mut manager);
        manager.reload()?;
        manager.reaches("active")?;
        metrics.clears()?;

        let mut worker = add_worker(&manager)?;
        let unchecked = worker.cli.run(&["doctor", "--production"])?;
        ensure!(unchecked.code == 1 && unchecked.out().contains("check_incomplete"));
        let metrics = doctor.finds(Code::MetricsOff, Warning, "node worker", "set metrics-addr")?;
        harden(&mut worker);
        worker.reload()?;
        metrics.clears()?;

        let found = doctor.finds(Code::TasksOnManager, Warning, MANAGER, "node.role==worker")?;
        let update = "service update --constraint-add node.role==worker web";
        ensure!(
            found.finding.fix == format!("run waxseal {update}"),
            "{:?}",
            found.finding
        );
        cli.ok_line(update)?;
        found.clears()?;

        let step = "create it again with --opt encrypted";
        let found = doctor.finds(Code::UnencryptedNetwork, Notice, "network backend", step)?;
        let removed = manager.engine.call("DELETE", "/networks/backend", None)?;
        removed.expect(204)?;
        create_network(&manager, &json!({"encrypted": ""}))?;
        found.clears()?;

        cli.ok_line("service update --env-add DB_PASSWORD=hunter2 --env-add DB_USER=shop web")?;
        let found = doctor.finds(
            Code::PlaintextPassword,
            Notice,
            "service web",
            "waxseal.env.",
        )?;
        let text = cli.run(&["doctor", "--production"])?.out();
        ensure!(
            text.contains("DB_PASSWORD") && !text.contains("DB_USER"),
            "{text}"
        );
        ensure!(!text.contains("hunter2"), "{text}");
        cli.ok_with_input(&["secret", "create", "db", "-"], b"hunter2")?;
        let label = "--label-add waxseal.env.DB_PASSWORD=db";
        cli.ok_line(&format!(
            "service update --env-rm DB_PASSWORD --secret-add db {label} web"
        ))?;
        found.clears()?;

        doctor
            .finds(Code::AutolockOff, Critical, "cluster", "--autolock true")?
            .clears()?;
        doctor
            .finds(Code::BackupOverdue, Critical, "cluster", "backup create")?
            .clears()?;

        let few = doctor.finds(Code::TooFewManagers, Critical, "cluster", "add managers")?;
        let mut others = ["second", "third"].map(Node::prepare);
        for node in &mut others {
            harden(node);
            node.up()?;
            node.join(&manager.manager_token()?, &manager.remote())?;
        }
        few.clears()?;

        let enable = "unlock-key peers --enable";
        let found = doctor.finds(Code::ManagerWouldStayLocked, Warning, MANAGER, enable)?;
        cli.ok_line(enable)?;
        found.clears()?;
        doctor.is_green()?;
        let findings = doctor.run()?.findings;
        ensure!(findings.is_empty(), "{findings:#?}");
        Ok(())
    })
}
