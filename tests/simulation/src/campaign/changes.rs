//! The changes that the operator requests. Any of them may fail during a fault.

use std::{
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use waxseal_api_types::docker::LocalNodeState;
use waxseal_tests::eventually;

use super::{
    cluster::{Cluster, Member, Membership, Vote},
    keys::Expected,
    say,
    step::{HostName, Key, Role, Step},
};
use crate::Cli;

/// The pause before each attempt at a command, in milliseconds.
const PAUSES: [u64; 5] = [0, 20, 100, 400, 1_000];
/// How long the operator waits for a command or its effect before moving on.
const PATIENCE: Duration = Duration::from_secs(10);
/// The time that managers get to notice a fault.
const DETECTION_TIME: Duration = Duration::from_secs(5);

/// Runs commands on the hosts that may be managers.
pub(super) struct Operator(Vec<(String, Cli)>);

impl Operator {
    /// Tries a command on each manager in turn, and returns the host and the output.
    pub(super) fn run(&self, line: &str) -> Result<(&str, String)> {
        let mut result = None;
        let began = Instant::now();
        for (pause, (name, cli)) in PAUSES.iter().zip(self.0.iter().cycle()) {
            sleep(Duration::from_millis(*pause));
            let attempt = result.insert(cli.ok_line(line).map(|output| (name.as_str(), output)));
            if attempt.is_ok() || began.elapsed() > PATIENCE {
                break;
            }
        }
        let (name, output) = result.context("no manager is available")??;
        say(format_args!("  {name}: {line}"));
        Ok((name, output))
    }
}

impl Cluster {
    pub(super) fn operator(&self) -> Operator {
        let managers = self.healthy().filter(|member| member.vote != Vote::None);
        let mut managers: Vec<&Member> = managers.collect();
        let first = (self.markers.len() + self.recent_steps.len()) % managers.len().max(1);
        managers.rotate_left(first);
        managers.sort_by_key(|member| !member.is_manager());
        Operator(
            managers
                .iter()
                .map(|member| (member.node.name.clone(), member.node.cli.clone()))
                .collect(),
        )
    }

    /// Runs commands on a manager in the background, and stops at the first failure.
    pub(super) fn request(&mut self, lines: impl IntoIterator<Item: ToString>) {
        let lines: Vec<_> = lines.into_iter().map(|line| line.to_string()).collect();
        self.spawn(move |operator| {
            lines
                .iter()
                .try_for_each(|line| operator.run(line).map(drop))
        });
    }

    pub(super) fn await_commands(&mut self) {
        let began = Instant::now();
        while self.has_commands() && began.elapsed() < PATIENCE {
            sleep(Duration::from_millis(1) + began.elapsed() / 8);
        }
    }

    pub(super) fn confirm_commands(&mut self) -> Result<()> {
        self.await_commands();
        ensure!(
            !self.has_commands() && !self.has_failed_command,
            "command: a change failed or was skipped"
        );
        Ok(())
    }

    pub(super) fn has_commands(&mut self) -> bool {
        for command in self.commands.extract_if(.., |handle| handle.is_finished()) {
            match command.join() {
                Ok(Some(step)) => self.acknowledged.push(step),
                _ => self.has_failed_command = true,
            }
        }
        !self.commands.is_empty()
    }

    pub(super) fn join(&mut self, name: HostName, role: Role) -> Result<()> {
        let member = self.member(name)?;
        if !member.is_healthy() || member.observe().is_err() || !member.is_inactive() {
            return self.skip_step("the host is faulty or already in a cluster");
        }
        let (cli, own) = (member.node.cli.clone(), member.node.remote());
        self.spawn(move |operator| {
            let (manager, token) =
                operator.run(&format!("swarm join-token -q {}", role.as_str()))?;
            cli.ok_line(&format!(
                "swarm join --advertise-addr {own} --token {token} {manager}:2377"
            ))?;
            say(format_args!("  {name} joined"));
            Ok(())
        });
        let member = self.member(name)?;
        if role == Role::Manager && member.vote == Vote::None {
            member.vote = Vote::Uncertain;
        }
        Ok(())
    }

    pub(super) fn cancel_join(&mut self, name: HostName) -> Result<()> {
        // Repeating the command would override the warning that the quorum needs the node.
        let note = format!("the operator canceled the join of {name}");
        if self.notes.iter().any(|other| other.starts_with(&note)) {
            return self.skip_step("the join was already canceled");
        }
        let member = self.member(name)?;
        if member.role.is_none()
            && member.observe().is_ok()
            && member.status.state == LocalNodeState::Pending
        {
            let cli = member.node.cli.clone();
            let is_calm = self.members.values().all(|member| {
                member.is_healthy() || member.role.is_none() && member.vote == Vote::None
            });
            let when = if is_calm { "" } else { " during a fault" };
            self.note(format!("{note}{when}"));
            self.spawn(move |_| cli.ok_line("swarm leave --force").map(drop));
            return Ok(());
        }
        self.skip_step("the host isn't joining")
    }

    pub(super) fn promote(&mut self, name: HostName) -> Result<()> {
        if let Some(id) = self.node_id(name)? {
            self.request([format!("node promote {id}")]);
            let member = self.member(name)?;
            if member.vote == Vote::None {
                member.vote = Vote::Uncertain;
            }
        }
        Ok(())
    }

    /// Demotes a node, and continues as the manual describes if the step is `leave` or `remove`.
    pub(super) fn demote(&mut self, name: HostName, step: Step) -> Result<()> {
        let Some(id) = self.node_id(name)? else {
            return Ok(());
        };
        let are_faults_known = self
            .last_fault
            .is_none_or(|at| at.elapsed() >= DETECTION_TIME);
        let member = self.member(name)?;
        if member.vote == Vote::Certain {
            member.vote = if are_faults_known {
                Vote::Guarded
            } else {
                Vote::Uncertain
            };
        }
        if step != Step::Demote(name) && member.membership == Membership::Required {
            member.membership = Membership::Optional;
        }
        let (cli, engine) = (member.node.cli.clone(), member.node.engine.clone());
        self.spawn(move |operator| {
            operator.run(&format!("node demote {id}"))?;
            if step == Step::Remove(name) {
                operator.run(&format!("node rm --force {id}"))?;
            } else if step == Step::Leave(name) {
                eventually("the demotion", PATIENCE, || {
                    ensure!(engine.get("/info")?["Swarm"]["ControlAvailable"] == false);
                    Ok(())
                })?;
                cli.ok_line("swarm leave")?;
                say(format_args!("  {name} left"));
            }
            Ok(())
        });
        Ok(())
    }

    /// Revokes a manager's certificate. That takes its vote away immediately, so the operator does
    /// it only while the other managers have a quorum without it.
    pub(super) fn revoke(&mut self, name: HostName) -> Result<()> {
        let managers = self.names(|member| member.vote != Vote::None);
        let certain = self.names(|member| member.is_healthy() && member.vote == Vote::Certain);
        if managers != certain || managers.len() < 3 || !managers.contains(&name) {
            return self.skip_step("the host isn't one of at least three healthy managers");
        }
        let member = self.member(name)?;
        (member.vote, member.membership) = (Vote::Uncertain, Membership::Ended);
        let line = format!("cert revoke --force --node {}", member.id());
        // The revoked manager is cut off before it can report the result.
        let mut operator = self.operator();
        operator.0.retain(|(host, _)| *host != name.to_string());
        let revoked = operator.run(&line).map(drop);
        self.has_failed_command |= revoked.is_err();
        self.key_findings.allow_exposure();
        if revoked.is_ok() {
            self.key_findings.exposure = Expected::Always;
        }
        report(revoked);
        Ok(())
    }

    pub(super) fn renew(&mut self, name: HostName) -> Result<()> {
        let id = self.node_id(name)?;
        self.request(id.map(|id| format!("node renew -d {id}")));
        Ok(())
    }

    pub(super) fn rotate(&mut self, key: Key) -> Result<()> {
        let lines: &[&str] = match key {
            Key::Unlock => return self.rotate_unlock_key(),
            Key::NodeCa => &[&format!("ca rotate -d {}", self.issuer.next_flags("--")?)],
            Key::CompromisedNodeCa => &[&format!(
                "ca rotate -d --compromised {}",
                self.issuer.next_flags("--")?
            )],
            Key::Abort => &["ca rotate -d --abort"],
            Key::UserCa => &["user rotate-ca --yes"],
            Key::ServiceCa => &["identity rotate -d"],
            Key::Jwt => &["identity rotate-jwt", "identity rotate-jwt --activate"],
            Key::WorkerToken => &["swarm join-token -q --rotate worker"],
            Key::ManagerToken => &["swarm join-token -q --rotate manager"],
            Key::Network => &["network rotate-keys --once"],
            Key::Sealing => &["secret seal-key --rotate"],
            Key::Login => &["source key --rotate", "source key --activate"],
        };
        self.request(lines);
        Ok(())
    }

    /// Waits until the new key is saved. If the response were lost and then all managers restarted,
    /// nobody could unlock them.
    fn rotate_unlock_key(&mut self) -> Result<()> {
        if !self.keyring.is_used() || !self.must_have_quorum() {
            return self.skip_step("autolock is off, or too few managers are healthy");
        }
        self.check_majority()?;
        let Some((_, cli)) = self
            .operator()
            .0
            .pop()
            .filter(|(_, it)| it.ok_line("unlock-key -q").is_ok())
        else {
            return self.skip_step("the manager can't read the unlock key");
        };
        let rotated = cli.ok_line("unlock-key -q --rotate");
        self.has_failed_command |= rotated.is_err();
        report(rotated.map(drop));
        self.wait_until(|cluster| {
            let cli = cluster.serving_manager()?.node.cli.clone();
            cluster.keyring.save(&cli)
        })
    }

    /// Records that the current step doesn't apply, so that `confirm` fails.
    pub(super) fn skip_step(&mut self, reason: &str) -> Result<()> {
        say(format_args!("  skipped: {reason}"));
        self.has_failed_command = true;
        Ok(())
    }

    fn node_id(&mut self, name: HostName) -> Result<Option<String>> {
        let member = self.member(name)?;
        if member.status.node_id.is_none() && member.is_healthy() {
            report(member.observe());
        }
        let id = member.status.node_id.clone();
        if id.is_none() {
            self.skip_step("the host isn't in the cluster")?;
        }
        Ok(id)
    }

    fn spawn(&mut self, work: impl FnOnce(&Operator) -> Result<()> + Send + 'static) {
        let operator = self.operator();
        let step = self.recent_steps.last().copied().unwrap_or(Step::Settle);
        self.commands.push(thread::spawn(move || {
            work(&operator)
                .map(|()| step)
                .map_err(|error| report(Err(error)))
                .ok()
        }));
    }
}

/// Adds a tolerated error to the transcript.
pub(super) fn report(result: Result<()>) {
    if let Err(error) = result {
        say(format!("  failed: {error:#}").replace('\n', "; "));
    }
}
