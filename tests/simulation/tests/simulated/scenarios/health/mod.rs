//! Triggers each finding, and follows its fix until it clears. Scenarios in other modules use
//! [`Doctor`] too, if they already build the situation.

mod coverage;
mod expirations;
mod fencing;
mod keys;
mod managers;
mod nodes;
mod production;
mod quiet;
mod secrets;
mod services;
mod unlock;
mod waits;

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_api_types::findings::{Diagnosis, Finding, Severity};
pub(super) use waxseal_api_types::{
    WarningCode as Code,
    findings::Severity::{Critical, Notice, Warning},
};
use waxseal_simulation::{Cli, Node};

/// Long enough for a manager to trust its clock after a jump, and then for the longest backoff.
const TIMEOUT: Duration = Duration::from_mins(5);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `waxseal doctor` on one node.
#[derive(Clone)]
pub(super) struct Doctor {
    cli: Cli,
    flags: &'static str,
}

/// A finding that a [`Doctor`] has shown.
#[must_use = "follow the fix, and then call `clears`"]
pub(super) struct Found {
    doctor: Doctor,
    pub(super) finding: Finding,
}

impl Doctor {
    pub(super) fn on(node: &Node) -> Doctor {
        Doctor::with(node, "")
    }

    pub(super) fn with(node: &Node, flags: &'static str) -> Doctor {
        let cli = node.cli.clone();
        Doctor { cli, flags }
    }

    /// Waits for a finding whose fix mentions `step`, and runs its command. `subject` is `cluster`,
    /// or a kind and a name, such as `node m1`.
    pub(super) fn finds(
        &self,
        code: Code,
        severity: Severity,
        subject: &str,
        step: &str,
    ) -> Result<Found> {
        let is_wanted = |finding: &Finding| {
            let name = format!("{} {}", finding.subject.kind, finding.subject.name);
            (finding.code, finding.severity, name.trim_end()) == (code, severity, subject)
                && finding.fix.contains(step)
        };
        let what = format!("no {severity:?} {code:?} about {subject} advises {step:?}");
        let findings = self.wait(&what, |all| all.iter().any(is_wanted))?;
        let finding = findings.into_iter().find(is_wanted).context(what)?;
        let mut words: Vec<_> = finding.command.iter().map(String::as_str).collect();
        // This command asks for confirmation on a terminal.
        if words == ["user", "rotate-ca"] {
            words.push("--yes");
        }
        if !words.is_empty() {
            let output = self.cli.ok(&words);
            output.with_context(|| format!("the command fails: {finding:?}"))?;
        }
        let doctor = self.clone();
        Ok(Found { doctor, finding })
    }

    /// Requires that there is no finding with this code right now.
    pub(super) fn lacks(&self, code: Code) -> Result<()> {
        let findings = self.run()?.findings;
        let found = findings.iter().find(|finding| finding.code == code);
        ensure!(found.is_none(), "unexpected finding: {found:?}");
        Ok(())
    }

    /// Waits until only notices remain.
    pub(super) fn is_green(&self) -> Result<()> {
        let is_green = |all: &[Finding]| all.iter().all(|finding| finding.severity == Notice);
        self.wait("problems remain", is_green).map(drop)
    }

    /// Runs the command once, and checks the order of the findings and the exit code.
    pub(super) fn run(&self) -> Result<Diagnosis> {
        let line = format!("doctor --format json {}", self.flags);
        let output = self.cli.run(&line.split_whitespace().collect::<Vec<_>>())?;
        let diagnosis: Diagnosis =
            serde_json::from_slice(&output.stdout).with_context(|| output.err())?;
        let findings = &diagnosis.findings;
        let is_broken = findings.iter().any(|finding| finding.severity == Critical);
        ensure!(
            output.code == i32::from(is_broken)
                && findings.is_sorted_by_key(|finding| finding.severity),
            "doctor exited with {}: {findings:#?}",
            output.code
        );
        Ok(diagnosis)
    }

    /// Polls less and less often, because each poll costs CPU time.
    fn wait(&self, what: &str, is_done: impl Fn(&[Finding]) -> bool) -> Result<Vec<Finding>> {
        let began = Instant::now();
        loop {
            let findings = self.run()?.findings;
            if is_done(&findings) {
                return Ok(findings);
            }
            ensure!(began.elapsed() < TIMEOUT, "{what}: {findings:#?}");
            sleep(MIN_POLL_INTERVAL + began.elapsed() / 8);
        }
    }
}

impl Found {
    /// Requires that the explanation contains `text`.
    pub(super) fn says(self, text: &str) -> Result<Found> {
        let finding = &self.finding;
        ensure!(finding.explanation.contains(text), "{text:?}: {finding:?}");
        Ok(self)
    }

    /// Waits until the finding is gone. Losing the leader, and with it the reports, doesn't count.
    pub(super) fn clears(self) -> Result<()> {
        let Finding { code, subject, .. } = &self.finding;
        let remains = |finding: &Finding| {
            finding.code == *code && finding.subject == *subject
                || matches!(finding.code, Code::NoQuorum | Code::CheckIncomplete)
        };
        let what = format!("{code:?} doesn't clear");
        (self.doctor.wait(&what, |all| !all.iter().any(remains))).map(drop)
    }
}

/// Starts a manager and a worker with those names. `flags` are for `swarm init`.
fn pair(flags: &str) -> Result<(Node, Node)> {
    let manager = Node::start("manager")?;
    manager.init(&[flags])?;
    let worker = add_worker(&manager)?;
    Ok((manager, worker))
}

fn add_worker(manager: &Node) -> Result<Node> {
    let worker = Node::start("worker")?;
    worker.join(&manager.worker_token()?, &manager.remote())?;
    Ok(worker)
}
