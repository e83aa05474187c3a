//! Checks the health model in both directions: a lasting fault always has a finding, and a healed
//! cluster has none.

use anyhow::{Context, Result, ensure};
use time::Duration;
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Coverage, Diagnosis, Finding, Severity},
};

use super::{
    changes::report,
    cluster::{Cluster, Member, Membership, Vote},
    keys::Expected,
    say,
    settle::{TIMEOUT, approve_rejoins},
};
use crate::{Space, elapsed};

/// A check may wait for an election, then for the leader, and then for each manager.
const CHECK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);
/// A clock that is wrong by this much must be reported.
const LARGE_OFFSET: Duration = Duration::MINUTE;
/// The operator's certificate lasts 30 days, and the warning starts a week before it expires.
const USER_WARNING_DAYS: u32 = 23;

/// A fault that doesn't end until the operator acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The daemon isn't running or is paused, or its host is isolated.
    Absent,
    FullDisk,
    WrongClock,
}

impl Cluster {
    /// Requires that every healthy manager reports each lasting fault.
    pub(super) fn expect_findings(&mut self) -> Result<()> {
        let is_observer = |member: &Member| member.is_healthy() && member.vote == Vote::Certain;
        if self.faults().next().is_none() || self.names(is_observer).is_empty() {
            return Ok(());
        }
        self.wait_until(|cluster| {
            // A manager notices a full disk when it writes.
            if cluster.faults().any(|(_, fault)| fault == Fault::FullDisk) {
                report(cluster.write_marker());
            }
            let mut observers = cluster
                .members
                .values()
                .filter(|member| is_observer(member));
            observers.try_for_each(|member| cluster.check_faults_are_reported(member))
        })?;
        for (member, fault) in self.faults() {
            say(format_args!(
                "  {} is reported: {fault:?}",
                member.node.name
            ));
        }
        Ok(())
    }

    /// Requires that no node of a settled cluster reports a problem, except for the operator's own
    /// choices.
    pub(super) fn expect_health(&mut self) -> Result<()> {
        // If a host loses power twice, its task counts as failing until it has run twice as long as
        // its predecessor. That can exceed the ordinary timeout.
        let is_on_probation = |finding: &Finding| {
            finding.explanation.contains("a task is running again")
                && finding.explanation.contains("the host restarted")
        };
        let is_slow = |member: &Member| {
            let mut warnings = member.status.warning_details.iter();
            warnings.any(|warning| warning.code == Code::SlowDisk)
        };
        self.wait_until(|cluster| {
            // A manager notices that its disk has recovered only when it writes.
            if cluster.healthy().any(is_slow) {
                cluster.write_marker()?;
            }
            cluster.discard_reported_values()?;
            cluster.check_health(is_on_probation)
        })?;
        let timeout = TIMEOUT.max(elapsed() * 2);
        self.poll(timeout, |cluster| cluster.check_health(|_| false))
    }

    /// Follows the fix for values that a recovery has lost. That finding lasts until someone acts.
    fn discard_reported_values(&self) -> Result<()> {
        let Some(leader) = self.leader().filter(|_| self.has_recovered) else {
            return Ok(());
        };
        let findings = diagnose(leader)?.findings;
        if findings.iter().any(|it| it.code == Code::TaskHasNewerData) {
            approve_rejoins(leader, self.has_recovered)?;
        }
        Ok(())
    }

    fn check_health(&self, is_ignored: impl Fn(&Finding) -> bool) -> Result<()> {
        for member in self.healthy().filter(|member| member.role.is_some()) {
            let (name, diagnosis) = (&member.node.name, diagnose(member)?);
            let mut problems = problems(&diagnosis);
            let is_due = member.is_manager() && self.key_findings.exposure == Expected::Always;
            ensure!(
                !is_due
                    || problems
                        .iter()
                        .any(|finding| finding.code == Code::KeysExposed),
                "findings: {name} doesn't report the keys of a revoked manager"
            );
            problems.retain(|finding| !self.is_chosen(finding.code) && !self.is_real_gap(finding));
            problems.retain(|finding| !is_ignored(finding));
            ensure!(
                problems.is_empty(),
                "health: {name} still reports {}",
                list(&problems)
            );
            ensure!(
                (diagnosis.coverage == Coverage::Cluster) == member.is_manager(),
                "health: the coverage on {name} is {:?}",
                diagnosis.coverage
            );
        }
        Ok(())
    }

    /// Returns the lasting faults of the hosts that are known to be in the cluster.
    fn faults(&self) -> impl Iterator<Item = (&Member, Fault)> {
        let members = self.members.values();
        let members = members.filter(|member| member.membership == Membership::Required);
        members.filter_map(|member| Some((member, lasting_fault(member)?)))
    }

    fn check_faults_are_reported(&self, observer: &Member) -> Result<()> {
        let diagnosis = diagnose(observer)?;
        let problems = problems(&diagnosis);
        let group = observer.status.group.as_ref();
        let leader = group.and_then(|status| status.leader.as_deref());
        for (member, fault) in self.faults() {
            let name = &member.node.name;
            let explains = |finding: &&Finding| match finding.code {
                Code::NoQuorum => true,
                // Without a healthy majority, the leader may be a faulty host.
                Code::CheckIncomplete => !self.must_have_quorum(),
                // These findings don't depend on a fault.
                Code::ManagerWouldStayLocked | Code::NodeCertificateExpiring => false,
                // Clocks are compared with the leader's.
                Code::ClockSkew if leader == Some(member.id()) => fault == Fault::WrongClock,
                _ => finding.subject.id == member.id() && finding.subject.name == *name,
            };
            ensure!(
                problems.iter().any(explains),
                "findings: {} doesn't report {name} ({fault:?}), only {}",
                observer.node.name,
                list(&problems)
            );
        }
        Ok(())
    }

    /// Returns true for the warning about a gap in the log that the schedule really caused. Fewer
    /// than three managers can't tell such a gap from a wrong clock, so they warn for an hour.
    fn is_real_gap(&self, finding: &Finding) -> bool {
        let claim = (finding.explanation).split_once(" days ahead of the last log entry");
        let days = claim.and_then(|(start, _)| start.rsplit(' ').next()?.parse::<u32>().ok());
        finding.code == Code::ClockSkew
            && self.healthy().filter(|member| member.is_manager()).count() < 3
            && days.is_some_and(|days| days <= self.skipped_days + self.set_back_days)
    }

    /// Returns true if a finding with this code follows from what the operator did or didn't do.
    fn is_chosen(&self, code: Code) -> bool {
        let managers = self.healthy().filter(|member| member.is_manager()).count();
        match code {
            Code::TwoManagers => managers == 2,
            // Peer unlock needs a quorum without the manager that restarts.
            Code::PeerUnlockUnavailable | Code::ManagerWouldStayLocked => {
                self.keyring.uses_peers() && managers < 3
            }
            // The operator doesn't create backups or replace certificates as the date advances.
            // A backup also looks older if the clock was behind when it was created.
            Code::BackupOverdue => self.skipped_days + self.set_back_days > 1,
            Code::UserCertificateExpiring => self.skipped_days >= USER_WARNING_DAYS,
            // The operator never runs `swarm dismiss-recovery`.
            Code::CredentialsMayBeStale => self.has_recovered,
            // A fault can interrupt a rotation before the operator has read the new key.
            Code::UnlockKeyUndelivered => self.keyring.is_used(),
            _ => self.expectation(code) != Expected::Never,
        }
    }
}

fn diagnose(member: &Member) -> Result<Diagnosis> {
    let engine = member.node.engine.clone().with_limit(CHECK_TIMEOUT);
    let response = engine.get("/waxseal/v1/findings");
    let response = response.with_context(|| format!("read: findings on {}", member.node.name))?;
    Ok(serde_json::from_value(response)?)
}

fn lasting_fault(member: &Member) -> Option<Fault> {
    let (node, host) = (&member.node, member.node.host);
    if !node.is_running() || node.is_paused() || host.is_isolated() {
        Some(Fault::Absent)
    } else if host.clock_offset().abs() >= LARGE_OFFSET {
        Some(Fault::WrongClock)
    } else {
        // `low_disk_space` isn't simulated, so only a failed Raft write shows this fault.
        (host.space() == Space::Exhausted && member.vote == Vote::Certain)
            .then_some(Fault::FullDisk)
    }
}

fn problems(diagnosis: &Diagnosis) -> Vec<&Finding> {
    let findings = diagnosis.findings.iter();
    findings
        .filter(|finding| finding.severity != Severity::Notice)
        .collect()
}

fn list(findings: &[&Finding]) -> String {
    let describe = |finding: &&Finding| format!("{}: {}", finding.code.name(), finding.explanation);
    format!("{:?}", findings.iter().map(describe).collect::<Vec<_>>())
}
