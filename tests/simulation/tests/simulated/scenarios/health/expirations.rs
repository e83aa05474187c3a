//! Tests the findings about things that expire or become overdue, and `doctor --at`.

use std::{fs, os::unix::fs::PermissionsExt, time::Duration};

use anyhow::{Context, Result, ensure};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use waxseal_ca::{Clock, SystemClock};
use waxseal_simulation::{Node, ROOT, simulate, skip};

use super::{Code, Critical, Doctor, Notice, Warning, add_worker, pair};
use crate::scenarios::{own_ca::Ca, support::RECIPIENT};

const WORKER: &str = "node worker";
const DAY: Duration = Duration::from_hours(24);

#[test]
fn a_forecast_lists_only_what_nobody_renews() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = pair(&Ca::new("root", 400, None)?.flags("--ca-"))?;
        let (now, later) = (Doctor::on(&manager), Doctor::with(&manager, "--at 100d"));
        // 1. The nodes' certificates last 90 days, but running nodes renew them.
        later.is_green()?;
        worker.stop()?;
        let found = later.finds(
            Code::NodeCertificateExpiring,
            Critical,
            WORKER,
            "start worker",
        )?;
        now.lacks(Code::NodeCertificateExpiring)?;
        worker.up()?;
        found.says("expires at")?.clears()?;

        // 2. A limited token is meant to expire, so only a forecast beyond its end lists it.
        manager.cli.ok_line("join-token create --ttl 2d")?;
        let id = manager.cli.ok_line("join-token ls -q")?;
        now.lacks(Code::JoinTokenExpiring)?;
        Doctor::with(&manager, "--at 1d").lacks(Code::JoinTokenExpiring)?;
        let (doctor, subject) = (
            Doctor::with(&manager, "--at 3d"),
            format!("join-token {id}"),
        );
        let found = doctor.finds(
            Code::JoinTokenExpiring,
            Notice,
            &subject,
            "join-token create",
        )?;
        manager.cli.ok_line("join-token create --ttl 4d")?;
        let revoke = format!("join-token revoke {id}");
        ensure!(found.finding.fix.contains(&revoke));
        manager.cli.ok_line(&revoke)?;
        found.clears()?;

        // 3. Nobody replaces the root automatically.
        later.lacks(Code::NodeCaExpiring)?;
        let doctor = Doctor::with(&manager, "--at 401d");
        let step = "waxseal ca rotate";
        let found = doctor.finds(Code::NodeCaExpiring, Critical, "cluster", step)?;
        manager.cli.ok_line("ca rotate")?;
        found.clears()?;
        doctor.is_green()
    })
}

#[test]
fn backups_and_user_certificates_become_due() -> Result<()> {
    simulate(|| {
        let mut node = Node::prepare("node");
        node.settings["user-api"] = format!("{}:2376", node.host.address()).into();
        node.up()?;
        node.init(&[])?;
        let (doctor, cli) = (Doctor::on(&node), &node.cli);
        cli.ok_line("user add ann --role viewer")?;
        cli.ok_line(&format!("user context ann --output {ROOT}/first.tar"))?;
        skip(DAY);
        doctor.is_green()?;

        skip(DAY);
        let found = doctor.finds(Code::BackupOverdue, Warning, "cluster", "with a recipient")?;
        cli.ok(&["backup", "create", "--recipient", RECIPIENT, ROOT])?;
        found.says("no backup is recorded")?.clears()?;

        // With autolock, each finding's command is the whole fix.
        cli.ok_line("swarm update --autolock true")?;
        skip(22 * DAY);
        doctor
            .finds(Code::BackupOverdue, Warning, "cluster", "backup create")?
            .says("the last backup was created at")?
            .clears()?;
        for (severity, verb) in [(Warning, "expires at"), (Critical, "expired at")] {
            doctor
                .finds(
                    Code::UserCertificateExpiring,
                    severity,
                    "user ann",
                    "user context ann",
                )?
                .says(verb)?
                .clears()?;
            fs::remove_file(format!("{ROOT}/ann.tar"))?;
            skip(31 * DAY);
        }
        Ok(())
    })
}

/// Writes a certificate and a key for a node's TLS port, and configures the node to use them.
fn install_api_certificate(node: &mut Node, ca: &Ca, days: i64) -> Result<()> {
    let (key, now) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        SystemClock.now(),
    );
    let mut params = CertificateParams::new([node.name.clone()])?;
    params.not_before = now - time::Duration::HOUR;
    params.not_after = now + time::Duration::days(days);
    let certificate = params.signed_by(&key, &ca.issuer)?.pem();
    for (setting, pem) in [
        ("tlscacert", &ca.chain),
        ("tlscert", &certificate),
        ("tlskey", &key.serialize_pem()),
    ] {
        let path = node.host.dir().join(setting);
        fs::write(&path, pem)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        node.settings[setting] = json!(path);
    }
    Ok(())
}

#[test]
fn a_manager_shows_that_a_workers_api_certificate_expires() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = pair("")?;
        let (ca, address) = (Ca::new("clients", 3650, None)?, worker.host.address());
        install_api_certificate(&mut worker, &ca, 10)?;
        let hosts = worker.settings["hosts"].as_array_mut();
        (hosts.context("no hosts")?).push(format!("tcp://{address}:2376").into());
        worker.settings["tlsverify"] = true.into();
        worker.restart()?;
        let (doctor, step) = (Doctor::on(&manager), "reload its daemon");
        let soon = doctor.finds(Code::ApiCertificateExpiring, Warning, WORKER, step)?;
        let doctor = Doctor::with(&manager, "--at 11d");
        let later = doctor.finds(Code::ApiCertificateExpiring, Critical, WORKER, step)?;
        install_api_certificate(&mut worker, &ca, 365)?;
        worker.reload()?;
        soon.clears()?;
        later.clears()
    })
}

#[test]
fn a_root_rotation_becomes_a_warning_when_it_takes_long() -> Result<()> {
    simulate(|| {
        let (manager, mut worker) = pair("")?;
        let doctor = Doctor::on(&manager);
        worker.stop()?;
        manager.cli.ok_line("ca rotate --detach")?;
        let new = doctor.finds(Code::RootRotationWaiting, Notice, "cluster", "ca status")?;
        skip(Duration::from_mins(11));
        let old = doctor.finds(Code::RootRotationWaiting, Warning, "cluster", "ca status")?;
        ensure!(new.finding.in_progress && !old.finding.in_progress);
        worker.up()?;
        old.clears()?;
        doctor.is_green()
    })
}

/// Does what `docker swarm update --external-ca` does.
fn set_external_cas(manager: &Node, cas: Value) -> Result<()> {
    let mut swarm = manager.engine.get("/swarm")?;
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    swarm["Spec"]["CAConfig"]["ExternalCAs"] = cas;
    let response = manager.engine.call("POST", &path, Some(&swarm["Spec"]))?;
    response.expect(200).map(drop)
}

#[test]
fn an_external_ca_that_does_not_respond_is_reported() -> Result<()> {
    simulate(|| {
        let manager = Node::start("manager")?;
        manager.init(&[])?;
        let (doctor, worker) = (Doctor::on(&manager), add_worker(&manager)?);
        // Nothing listens on this port of the simulated worker.
        let url = format!("https://{}:8888/api/v1/cfssl/sign", worker.host.address());
        let root = &manager.engine.get("/swarm")?["TLSInfo"]["TrustRoot"];
        set_external_cas(
            &manager,
            json!([{"Protocol": "cfssl", "URL": url, "CACert": root}]),
        )?;
        manager.cli.ok_line("node renew --detach worker")?;
        let step = "make sure that the external CA is running";
        let found = doctor.finds(Code::ExternalCaFailing, Warning, "cluster", step)?;
        // A certificate that can't be renewed counts in a forecast.
        let later = Doctor::with(&manager, "--at 100d").run()?.findings;
        let mut codes = later.iter().map(|finding| finding.code);
        ensure!(
            codes.any(|code| code == Code::NodeCertificateExpiring),
            "{later:#?}"
        );
        // The cluster still has the root's key, so it can go back to signing certificates.
        set_external_cas(&manager, json!([]))?;
        found.clears()?;
        doctor.is_green()
    })
}
