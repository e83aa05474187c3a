//! Checks how the pages show what a fake daemon reports, and what stays in place when they update.

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use waxseal_tests::{Cli, Console, Scene};

use super::{ENTER, browser::Browser, fake::FakeDaemon};

const PAST: &str = "2020-01-01T00:00:00Z";
const FUTURE: &str = "2120-01-01T00:00:00Z";

pub(super) fn check(scene: &Scene, cli: &Cli, browser: &Browser) -> Result<()> {
    let daemon = FakeDaemon::start(scene)?;
    let host = format!("unix://{}", daemon.socket.display());
    let (cli, log) = (cli.over_tcp(&host, None), scene.dir().join("fake.log"));
    let console = Console::start(&cli, &["console", "--no-browser"], &log)?;
    daemon.set("/waxseal/v1/status", json!({}));
    daemon.set("/waxseal/v1/ca", json!({}));
    browser.open(&console.link()?)?;
    browser.shows(&["Healthy", "Live"])?;
    stall(&console, browser)?;
    acme(&daemon, &console, browser)?;
    vault(&daemon, &console, browser)?;
    external_ca(&daemon, &console, browser)?;
    rollback(&daemon, &console, browser)?;
    incomplete_search(&daemon, &console, browser)?;
    focus_and_selection(&daemon, &console, browser)?;
    half_typed_search(&daemon, browser)?;
    console.stop()
}

fn finding(code: &str, severity: &str, [kind, id, name]: [&str; 3]) -> Value {
    json!({
        "code": code, "severity": severity, "subject": {"kind": kind, "id": id, "name": name},
        "title": format!("Title of {code}"), "explanation": format!("cause of {code}"),
        "fix": format!("fix for {code}"),
    })
}

/// Gives each secret one task that has its current version. A secret's ID is its name.
fn set_secrets(daemon: &FakeDaemon, names: &[&str]) {
    let secret = |name: &&str| json!({"ID": name, "Spec": {"Name": name}});
    daemon.set("/secrets", names.iter().map(secret).collect());
    let rollout = |name: &&str| json!({"id": name, "version": 1, "tasks": 1, "updated_tasks": 1});
    let rollouts = names.iter().map(rollout).collect();
    daemon.set("/waxseal/v1/secrets/rollouts", rollouts);
    for name in names {
        daemon.set(&format!("/secrets/{name}"), secret(name));
    }
}

/// The browser's connections stay open without a response, as they do in a stalled tunnel.
fn stall(console: &Console, browser: &Browser) -> Result<()> {
    browser.visit(console, "")?;
    console.signal(Signal::STOP)?;
    browser.updates_to(&["This page is out of date. It was last updated at"])?;
    browser.lacks(&["Live"])?;
    console.signal(Signal::CONT)?;
    browser.updates_to(&["Live"])?;
    browser.lacks(&["out of date"])
}

fn acme(daemon: &FakeDaemon, console: &Console, browser: &Browser) -> Result<()> {
    set_secrets(daemon, &["site"]);
    let origins = json!({"secrets": [{"id": "site", "driver": "public", "reference": "a.test"}]});
    daemon.set("/waxseal/v1/secrets/origins", origins);
    daemon.set("/waxseal/v1/secrets/certificates", json!([{"id": "site"}]));
    let versions = json!({"version": 1, "versions": [{"version": 1, "placeholder": true}]});
    daemon.set("/waxseal/v1/secrets/site/versions", versions);
    let subject = ["secret", "site", "site"];
    daemon.set_findings(&[finding("certificate_pending", "critical", subject)]);
    browser.visit(console, "secret?id=site")?;
    browser.shows(&[
        "Not issued yet",
        "Placeholder",
        "Fix for certificate_pending",
    ])?;
    browser.is_green("main", false)?;
    browser.visit(console, "secrets?show=attention")?;
    browser.shows(&["Not issued yet", "Cause of certificate_pending"])?;
    browser.is_green("main", false)?;
    browser.visit(console, "secrets")?;
    let issued = json!([{"id": "site", "expires_at": FUTURE}]);
    daemon.set("/waxseal/v1/secrets/certificates", issued);
    daemon.set_findings(&[]);
    browser.updates_now_to(&["Certificate expiration: in", "Needs attention 0"])?;
    browser.is_green("main", true)
}

/// An administrator gets one finding for a source, which applies only to its failing secrets.
fn vault(daemon: &FakeDaemon, console: &Console, browser: &Browser) -> Result<()> {
    set_secrets(daemon, &["db", "mail"]);
    let failing = json!({"failing": true, "last_error": "Vault is sealed", "last_error_at": PAST});
    let origins = json!({"secrets": [
        {"id": "db", "driver": "corp", "status": failing},
        {"id": "mail", "driver": "corp", "status": {"overridden": true, "last_success": PAST}},
    ]});
    daemon.set("/waxseal/v1/secrets/origins", origins);
    daemon.set("/waxseal/v1/secrets/db/versions", json!({"version": 1}));
    let subject = ["source", "", "corp"];
    daemon.set_findings(&[finding("secret_refresh_failing", "warning", subject)]);
    browser.visit(console, "secrets")?;
    browser.shows(&["Needs attention 1", "Vault is sealed", "Overridden"])?;
    browser.is_green("[data-id=db]", false)?;
    browser.is_green("[data-id=mail]", true)?;
    browser.check_page()?;
    browser.visit(console, "secret?id=db")?;
    browser.shows(&["Fix for secret_refresh_failing", "Vault is sealed"])
}

fn external_ca(daemon: &FakeDaemon, console: &Console, browser: &Browser) -> Result<()> {
    let mut root = json!({
        "signer": "external CA", "signer_trouble": {"since": PAST, "error": "timed out"},
        "warnings": ["old engines reject this CA"], "nodes_total": 1,
        "certificates": [{"subject": "Corp", "expires_at": FUTURE, "warning": "replace it soon"}],
        "nodes": [{"id": "n1", "hostname": "w1", "progress": "failed", "reason": "no signature"}],
    });
    daemon.set("/waxseal/v1/ca", root.clone());
    let subject = ["cluster", "", ""];
    daemon.set_findings(&[finding("external_ca_failing", "warning", subject)]);
    browser.visit(console, "certificates")?;
    browser.shows(&[
        "Cause of external_ca_failing",
        "Not signing",
        "Old engines reject this CA",
        "Replace it soon",
        "0 of 1 node renewed",
        "No signature",
    ])?;
    (root["signer_trouble"], root["nodes_done"]) = (Value::Null, 1.into());
    daemon.set("/waxseal/v1/ca", root);
    daemon.set_findings(&[]);
    browser.updates_now_to(&["External CA", "Signs node certificates"])?;
    browser.lacks(&["external_ca_failing", "No signature"])
}

fn rollback(daemon: &FakeDaemon, console: &Console, browser: &Browser) -> Result<()> {
    set_secrets(daemon, &["db"]);
    let value = json!({
        "id": "db", "changed_at": "2026-03-02T00:00:00Z", "created_at": "2026-03-01T00:00:00Z",
        "services": ["nightly_report"],
    });
    daemon.set("/waxseal/v1/secrets/usage", json!([value]));
    daemon.set("/waxseal/v1/secrets/db/versions", json!({"version": 1}));
    let subject = ["secret", "db", "db"];
    daemon.set_findings(&[finding("secret_rolled_back", "notice", subject)]);
    browser.visit(console, "secrets")?;
    browser.shows(&["Rolled back to a value from"])?;
    browser.visit(console, "secret?id=db")?;
    browser.shows(&["Rolled back to a value from", "nightly_report"])?;
    browser.visit(console, "")?;
    browser.shows(&["Title of secret_rolled_back"])?;
    browser.lacks(&["Nothing needs your attention"])
}

fn incomplete_search(daemon: &FakeDaemon, console: &Console, browser: &Browser) -> Result<()> {
    let found =
        json!({"records": [{"seq": 9, "action": "secret.send"}], "before": 5, "missing": 3});
    daemon.set("/waxseal/v1/audit/records", found);
    daemon.set_findings(&[finding("audit_log_short", "warning", ["cluster", "", ""])]);
    browser.visit(console, "audit?field=secret&q=db&denied=true")?;
    browser.shows(&[
        "This search can miss denials",
        "missing 3 records",
        "Older records may match too",
        "Cause of audit_log_short",
    ])?;
    daemon.set("/waxseal/v1/audit/records", json!({}));
    daemon.set("/waxseal/v1/audit", json!({"first": 7}));
    browser.visit(console, "audit?hours=168")?;
    browser.shows(&["The log doesn't go back that far"])
}

fn focus_and_selection(daemon: &FakeDaemon, console: &Console, browser: &Browser) -> Result<()> {
    const FOCUS: &str = "return document.activeElement.textContent";
    const SELECTION: &str = "return String(getSelection())";
    set_secrets(daemon, &["bb", "cc", "dd"]);
    browser.visit(console, "secrets")?;
    browser.run("document.querySelector('[data-id=cc] a').focus()")?;
    set_secrets(daemon, &["aa", "cc", "dd"]);
    browser.updates_now_to(&["aa"])?;
    ensure!(browser.run(FOCUS)? == "cc");
    browser.run("getSelection().selectAllChildren(document.querySelector('[data-id=cc] a'))")?;
    // A rename moves the first row past the selected one.
    let secrets = [("aa", "zz"), ("cc", "cc"), ("dd", "dd")];
    let secrets = secrets.map(|(id, name)| json!({"ID": id, "Spec": {"Name": name}}));
    daemon.set("/secrets", json!(secrets));
    browser.updates_now_to(&["zz"])?;
    ensure!(browser.run(FOCUS)? == "cc" && browser.run(SELECTION)? == "cc");
    let order = "return [...document.querySelectorAll('td a')].map((it) => it.text).join()";
    ensure!(browser.run(order)? == "cc,dd,zz");
    // Nothing inherits the focus of a removed secret.
    set_secrets(daemon, &["bb", "dd"]);
    browser.updates_now_to(&["bb"])?;
    ensure!(browser.run("return document.activeElement.tagName")? != "A");
    Ok(())
}

fn half_typed_search(daemon: &FakeDaemon, browser: &Browser) -> Result<()> {
    browser.press("/d")?;
    daemon.set_findings(&[finding("node_down", "critical", ["node", "n1", "w1"])]);
    browser.updates_now_to(&["1 critical problem"])?;
    // This manager can't know whether the others have a leader.
    daemon.reject("/secrets", "503 Unavailable\r\nwaxseal-reason: no_leader");
    browser.updates_now_to(&["Other managers may still work", "Cause of node_down"])?;
    browser.lacks(&["quorum", "leader", "own words"])?;
    set_secrets(daemon, &["bb", "dd", "de"]);
    browser.updates_now_to(&["3 secrets"])?;
    browser.press(&format!("d{ENTER}"))?;
    browser.shows_rows(1)
}
