//! Tests the findings about secrets, their versions, and their sources.

use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::{getegid, geteuid};
use serde_json::json;
use waxseal_simulation::{Node, ROOT, Tasks, simulate, skip};
use waxseal_tests::eventually;

use super::{Code, Critical, Doctor, Notice, Warning, pair};
use crate::scenarios::support::{Managers, RECIPIENT, SOON, back_up};

const SECRET: &str = "secret password";

/// Runs `secret` with these arguments for the secret `password`.
fn write(manager: &Node, arguments: &str, value: &[u8]) -> Result<String> {
    let line = format!("secret {arguments} password -");
    let words: Vec<_> = line.split(' ').collect();
    manager.cli.ok_with_input(&words, value)
}

/// Returns a user that the daemon may run programs as. Simulated hosts have no `/etc/passwd`.
fn program_user() -> String {
    match (geteuid().as_raw(), getegid().as_raw()) {
        (0, _) => "65534:65534".to_owned(),
        (user, group) => format!("{user}:{group}"),
    }
}

#[test]
#[ignore = "slow; run tests/run"]
fn versions_are_reported_until_the_tasks_have_a_working_one() -> Result<()> {
    simulate(|| {
        let (manager, _worker) = pair("")?;
        let (doctor, run) = (Doctor::on(&manager), |line: &str| manager.cli.ok_line(line));
        let create = "create --label com.docker.stack.namespace=shop";
        write(&manager, create, b"first")?;
        run("service create --name web --replicas 2 --secret password \
             --label waxseal.secrets.failure-action=pause -- web")?;
        write(&manager, "update -d", b"second")?;
        let found = doctor.finds(
            Code::VersionRollingOut,
            Notice,
            SECRET,
            "secret ps password",
        )?;
        ensure!(found.finding.in_progress);
        found.clears()?;

        write(&manager, "update -d", Tasks::POISON)?;
        let rollback = "secret rollback password";
        doctor.wait("the version isn't rejected", |all| {
            all.iter().any(|it| it.code == Code::VersionRejected)
        })?;
        // New tasks get a rejected version only on request.
        run("secret rollback --detach --to 3 password")?;
        // The broken service comes after its cause, and has the same fix.
        eventually("the service is sent to the rollback", SOON, || {
            let mut findings = doctor.run()?.findings;
            findings.retain(|finding| finding.severity == Critical);
            let codes = Vec::from_iter(findings.iter().map(|finding| finding.code));
            ensure!(
                codes == [Code::VersionRejected, Code::ServiceBelowReplicas],
                "{findings:#?}"
            );
            ensure!(
                findings
                    .iter()
                    .all(|finding| finding.command.join(" ") == rollback),
                "{findings:#?}"
            );
            Ok(())
        })?;
        doctor
            .finds(Code::VersionRejected, Critical, SECRET, rollback)?
            .clears()?;
        doctor.is_green()?;
        doctor.lacks(Code::SecretRolledBack)?;

        // This is the request that `docker stack deploy` sends. The data is the poison in Base64.
        run("service update --label-add waxseal.secrets.failure-action=rollback web")?;
        let secret = manager.engine.get("/secrets/password")?;
        let path = format!(
            "/secrets/password/update?version={}",
            secret["Version"]["Index"]
        );
        let labels = json!({"com.docker.stack.namespace": "shop"});
        let spec = json!({"Name": "password", "Labels": labels, "Data": "cG9pc29u"});
        let response = manager.engine.call("POST", &path, Some(&spec))?;
        response.expect(200)?;
        let found = doctor.finds(Code::SecretRolledBack, Warning, SECRET, "secret history")?;
        write(&manager, "update --safe", b"third")?;
        found.clears()?;
        doctor.is_green()
    })
}

#[test]
fn a_detached_update_that_is_rolled_back_is_a_notice() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        node.init(&[])?;
        write(&node, "create", b"first")?;
        node.cli
            .ok_line("service create --name web --secret password -- web")?;
        write(&node, "update -d --safe", Tasks::POISON)?;
        let doctor = Doctor::on(&node);
        let found = doctor.finds(Code::SecretRolledBack, Notice, SECRET, "secret history")?;
        write(&node, "update --safe", b"second")?;
        found.clears()
    })
}

#[test]
fn a_task_that_cannot_get_a_version_is_reported() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        node.init(&[])?;
        write(&node, "create", b"first")?;
        // Replacing a job's task would repeat its work.
        node.cli.ok_line(
            "service create -d --name job --mode replicated-job --secret password \
             --label waxseal.secrets=rolling -- job",
        )?;
        std::thread::sleep(Duration::from_secs(2));
        write(&node, "update -d", b"second")?;
        let found = Doctor::on(&node).finds(Code::VersionBlocked, Warning, SECRET, "secret ps")?;
        node.cli.ok_line("service update -d --force job")?;
        found.says("hasn't reached 1 task")?.clears()
    })
}

#[test]
fn generated_values_and_sources_are_reported() -> Result<()> {
    simulate(|| {
        let mut node = Node::start("node")?;
        node.init(&["--autolock"])?;
        let (doctor, cli) = (Doctor::on(&node), node.cli.clone());
        let (generate, step) = ("secret create password --driver generate", "backup create");
        cli.ok_line(generate)?;
        doctor
            .finds(Code::GeneratedValueWithoutBackup, Warning, "cluster", step)?
            .says("password")?
            .clears()?;

        cli.ok_line("secret rm password")?;
        doctor.lacks(Code::RetainedValueExpiring)?;
        skip(Duration::from_hours(24 * 24));
        let step = "create the secret again";
        let found = doctor.finds(Code::RetainedValueExpiring, Notice, SECRET, step)?;
        cli.ok_line(generate)?;
        found.clears()?;

        cli.ok_line("source add --exec corp")?;
        let step = "add corp to secret-commands in daemon.json and reload the daemon on node";
        let found = doctor.finds(Code::SourceProgramMissing, Warning, "source corp", step)?;
        // No secret uses the source, so the program never runs.
        node.settings["secret-commands"] = json!({"corp": "/bin/false"});
        node.settings["secret-command-user"] = program_user().into();
        node.reload()?;
        found.clears()
    })
}

#[test]
fn the_fix_for_a_generated_value_works_without_autolock() -> Result<()> {
    simulate(|| {
        let node = Node::start("node")?;
        node.init(&[])?;
        node.cli
            .ok_line("secret create password --driver generate")?;
        let (doctor, step) = (Doctor::on(&node), "backup create");
        let found = doctor.finds(Code::GeneratedValueWithoutBackup, Warning, "cluster", step)?;
        node.cli
            .ok(&["backup", "create", "--recipient", RECIPIENT, ROOT])?;
        found.clears()
    })
}

#[test]
fn a_restore_reports_waiting_nodes_and_a_task_with_newer_data() -> Result<()> {
    simulate(|| {
        let (mut old, worker) = pair("")?;
        write(&old, "create", b"first")?;
        old.cli.ok_line(
            "service create --name db --secret password --constraint node.role==worker -- db",
        )?;
        let backup = back_up(&old)?;
        write(&old, "update --wait", b"second")?;
        old.power_off();
        let new = Node::start("restored")?;
        let (doctor, address) = (Doctor::on(&new), new.remote());
        new.cli.ok_line(&format!(
            "backup restore --advertise-addr {address} {backup}"
        ))?;
        worker.cli.ok(&["manager", "peer", &address])?;

        let approve = "node approve --restored";
        let found = doctor.finds(Code::NodesAwaitApproval, Critical, "cluster", approve)?;
        let _waiting =
            doctor.finds(Code::RootRotationWaiting, Notice, "cluster", "approve each")?;
        let unapproved = Doctor::on(&worker).finds(
            Code::NoSession,
            Critical,
            "node worker",
            "how to approve",
        )?;
        // The second approval changes nothing, but it still lists the task.
        for _ in 0..2 {
            let result = new.cli.ok_line(&format!("{approve} --format json"))?;
            let result: serde_json::Value = serde_json::from_str(&result)?;
            ensure!(
                result["restored_tasks"][0]["object"] == "password",
                "{result}"
            );
            ensure!(
                result["nodes_with_unsaved_values"] == serde_json::json!([]),
                "{result}"
            );
        }
        found.clears()?;
        unapproved.clears()?;
        let found = doctor.finds(
            Code::TaskHasNewerData,
            Critical,
            SECRET,
            "secret ps password",
        )?;
        write(&new, "update", b"second")?;
        found.clears()
    })
}

/// Returns a self-signed certificate that is valid for 90 days from now.
fn certificate() -> Result<String> {
    let mut params = rcgen::CertificateParams::new(["shop.test".to_owned()])?;
    params.not_before = waxseal_ca::Clock::now(&waxseal_ca::SystemClock);
    params.not_after = params.not_before + time::Duration::days(90);
    Ok(params
        .self_signed(&rcgen::KeyPair::generate_for(
            &rcgen::PKCS_ECDSA_P256_SHA256,
        )?)?
        .pem())
}

#[test]
#[ignore = "slow; run tests/run"]
fn a_stored_certificate_is_reported_while_a_service_needs_it() -> Result<()> {
    simulate(|| {
        const CODE: Code = Code::StoredCertificateExpiring;
        let days = |count: u64| skip(Duration::from_secs(count * 24 * 3600));
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let (doctor, run) = (Doctor::on(&manager), |line: &str| manager.cli.ok_line(line));
        let (forecast, first) = (Doctor::with(&manager, "--at 91d"), certificate()?);
        write(&manager, "create", first.as_bytes())?;
        for (line, data) in [
            (
                "config create --label waxseal.expiry=ignore ignored -",
                &first[..],
            ),
            ("config create --template-driver golang template -", &first),
            ("config create damaged -", &first[..400]),
        ] {
            manager
                .cli
                .ok_with_input(&Vec::from_iter(line.split(' ')), data.as_bytes())?;
        }
        ensure!(run("secret ls")?.contains("CERTIFICATE EXPIRES"));
        ensure!(run("config ls")?.matches(" UTC, in ").count() == 1);
        run(
            "service create --name other --config ignored --config template --config damaged -- \
             web",
        )?;
        forecast.lacks(CODE)?;
        run("service create --name web --secret password --label waxseal.secrets=pin -- web")?;
        let found = forecast.finds(CODE, Critical, SECRET, "secret update password FILE")?;
        ensure!(
            !found
                .says("used by web")?
                .finding
                .explanation
                .contains("shop.test")
        );
        days(75);
        doctor.lacks(CODE)?;
        days(2);
        doctor
            .finds(
                Code::StoredCertificateExpiring,
                Warning,
                SECRET,
                "secret update",
            )
            .map(drop)?;
        // The pinned task keeps the old version.
        write(&manager, "update -d", certificate()?.as_bytes())?;
        days(14);
        let found = doctor
            .finds(CODE, Critical, SECRET, "service update --force")?
            .says("version 1")?;
        run("service update --force web")?;
        found.clears()
    })
}

#[test]
fn the_smallest_manager_limits_the_data_and_warns_first() -> Result<()> {
    simulate(|| {
        let mut managers = Managers::with(2, &[], |index, name| {
            let mut node = Node::prepare(name);
            node.host.set_memory_mib([4096, 12][index]);
            node.up().map(|()| node)
        })?;
        let (cli, doctor) = (
            managers.nodes[0].cli.clone(),
            Doctor::on(&managers.nodes[0]),
        );
        let data = vec![b'x'; 900_000];
        let create = |name: &str| cli.run_with_input(&["config", "create", name, "-"], &data);
        ensure!(create("a")?.code == 0);
        doctor.lacks(Code::DataLimitNear)?;
        ensure!(create("b")?.code == 0);
        let found = doctor.finds(Code::DataLimitNear, Warning, "cluster", "more memory")?;
        let found = found.says("the limit is 3.0 MiB")?.says("manager m1")?;
        ensure!(create("c")?.code == 0);
        let error = create("d")?.err();
        ensure!(error.contains("no space for 879 KiB"), "{error}");
        let _full = doctor.finds(Code::DataLimitNear, Critical, "cluster", "remove unused")?;

        let listed = cli.ok_line("config ls --format json")?;
        ensure!(listed.contains("\"c\"") && !listed.contains("\"Data\""));
        cli.ok_line("config rm a")?;
        ensure!(create("d")?.code == 0);
        managers.nodes[1].host.set_memory_mib(64);
        managers.nodes[1].restart()?;
        found.clears()
    })
}
