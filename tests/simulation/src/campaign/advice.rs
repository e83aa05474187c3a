//! An operator who follows the advice from `waxseal status` exactly, if its conditions are met.
//!
//! The checks make no allowance for what this operator does, so advice that costs the quorum or
//! loses data fails the run. Advice with a command that isn't handled here fails the run too.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use super::{
    changes::report,
    cluster::{Cluster, Condition, Member, Membership, Vote},
    say,
    step::{HostName, Role},
};
use crate::Space;

const NODE_ID_LENGTH: usize = 25;
/// Precedes the text of another node's report.
const REPORT: &str = " reports: ";
pub(super) const LAST_RESORT: &str = "only if all remaining managers are permanently lost";
const OVERDUE: &str = "a manager came back after the return window";

#[derive(Clone, Copy)]
enum Action {
    Unlock,
    FreeSpace,
    SetClock,
    /// Correct the clocks on the leader and on the hosts that the advice names.
    SynchronizeClocks,
    Restart,
    /// Leave the cluster, and join again if the advice includes that.
    Rejoin,
    RejoinNamedHosts,
    /// Remove this manager through another manager, and then rejoin.
    Replace,
    NamePeer,
    RunCommands,
    RunCommandsIfGone,
    /// The advice only shows information, is optional, or has a condition that doesn't hold.
    Nothing,
}

/// The first entry that the advice starts with applies.
const ACTIONS: &[(&str, Action)] = &[
    ("run waxseal unlock", Action::Unlock),
    ("free up space", Action::FreeSpace),
    ("check this host's clock", Action::SetClock),
    ("correct the managers' clocks", Action::SetClock),
    ("correct the clock on that host", Action::SetClock),
    ("synchronize the clocks", Action::SynchronizeClocks),
    ("fix the cause, and restart", Action::Restart),
    ("restart the daemon", Action::Restart),
    ("check the disk and its free space", Action::Restart),
    ("restore the ", Action::Restart),
    ("mount the disk", Action::Restart),
    ("stop the program that uses that port", Action::Restart),
    ("on that node: check this host's clock", Action::SetClock),
    (
        "run waxseal swarm leave --force on this node",
        Action::Rejoin,
    ),
    ("or run waxseal swarm leave --force", Action::Rejoin),
    ("otherwise, run waxseal swarm leave --force", Action::Rejoin),
    // `Cluster::recover` rejoins the workers.
    ("if the cluster was restored or recovered", Action::Nothing),
    ("to keep the other host", Action::Rejoin),
    (
        "run waxseal swarm leave --force on",
        Action::RejoinNamedHosts,
    ),
    ("or replace this manager", Action::Replace),
    (
        "if the manager that this node joined through",
        Action::NamePeer,
    ),
    ("if all of the managers that", Action::NamePeer),
    // `Cluster::name_peer_if_advised` follows this advice.
    (OVERDUE, Action::Nothing),
    ("run waxseal node", Action::RunCommands),
    ("run waxseal identity rotate", Action::RunCommands),
    ("start or ", Action::Nothing),
    ("start ", Action::RunCommandsIfGone),
    // `Cluster::recover` follows this advice.
    (
        "if the other managers are permanently lost",
        Action::Nothing,
    ),
    (LAST_RESORT, Action::Nothing),
    ("run waxseal status on a remaining manager", Action::Nothing),
    ("if the other managers' addresses changed", Action::Nothing),
    ("if the managers reject this node", Action::Nothing),
    ("to keep this host", Action::Nothing),
    ("to make this node a worker instead", Action::Nothing),
    ("run waxseal swarm init --autolock", Action::Nothing),
    ("or run the waxseal swarm join command", Action::Nothing),
    ("or run waxseal backup restore", Action::Nothing),
    ("run waxseal swarm join-token manager", Action::Nothing),
    // The workload decides when to change its secrets and services.
    ("run waxseal secret rollback", Action::Nothing),
    ("correct the ", Action::Nothing),
    ("wait for the task", Action::Nothing),
    ("look for the cause", Action::Nothing),
    ("if the container was unhealthy", Action::Nothing),
    ("if the service or its image", Action::Nothing),
    ("all of its tasks are updated", Action::Nothing),
    // The schedule decides when to make a node active.
    ("when ", Action::Nothing),
    ("replace the task", Action::Nothing),
    ("resume the paused update", Action::Nothing),
    ("to restart all of its tasks", Action::Nothing),
    ("save the ", Action::Nothing),
    ("bring back ", Action::Nothing),
    ("make sure that ", Action::Nothing),
    ("keep that manager running", Action::Nothing),
    ("replace the certificate with", Action::Nothing),
    ("shut down the copy", Action::Nothing),
    // The keyring decides when to read the unlock key.
    ("run waxseal swarm unlock-key", Action::Nothing),
    // `approve_rejoins` follows this advice.
    ("on a manager, run waxseal node returns", Action::Nothing),
    ("approve each node", Action::Nothing),
    ("on that node", Action::Nothing),
    ("decide which of the two swarms", Action::Nothing),
    ("if this host is a copy", Action::Nothing),
    ("run waxseal status on another manager", Action::Nothing),
    ("if another manager has a leader but", Action::Nothing),
    ("wait for the rotation", Action::Nothing),
    ("on that manager, run waxseal status", Action::Nothing),
    ("on a manager, run waxseal ca status", Action::Nothing),
    ("run waxseal manager peer", Action::NamePeer),
    ("on the host that you don't want", Action::Nothing),
    ("wait a moment", Action::Nothing),
    ("check again", Action::Nothing),
    // The schedule decides when to create a backup.
    ("run waxseal backup create", Action::Nothing),
    // The schedule also decides when to rotate keys.
    ("run waxseal swarm rotate-keys", Action::Nothing),
    // The operator uses only the daemons' sockets.
    ("run waxseal user ", Action::Nothing),
    ("review the credentials", Action::Nothing),
    ("keep this node running", Action::Nothing),
    ("wait while the node retries", Action::Nothing),
];

impl Cluster {
    pub(super) fn follow_advice(&mut self, name: HostName) -> Result<()> {
        if self.member(name)?.observe().is_err() {
            return Ok(());
        }
        for advice in self.members[&name].status.next.clone() {
            let action = ACTIONS.iter().find(|(start, _)| advice.starts_with(start));
            let action = action
                .map(|step| step.1)
                .or(commands(&advice).is_empty().then_some(Action::Nothing));
            let action = action.with_context(|| format!("advice: add an action for {advice:?}"))?;
            let member = self.member(name)?;
            // An earlier step may have solved the problem.
            if !matches!(action, Action::Nothing)
                && member.observe().is_ok()
                && member.status.next.contains(&advice)
            {
                say(format_args!("  {name} advises: {advice}"));
                let keepers = self.names(|member| {
                    member.vote != Vote::None && member.condition != Condition::Destroyed
                });
                let has_only_copy = keepers == [name] && self.members[&name].vote == Vote::Certain;
                ensure!(
                    !(has_only_copy && matches!(action, Action::Rejoin)),
                    "advice: {name} has the only copy, but advises {advice:?}"
                );
                report(self.act(name, action, &advice));
            }
        }
        Ok(())
    }

    /// Runs `manager peer` where only an operator can help: to admit an overdue manager, or to give
    /// the leader's address to a node that knows no available manager. Returns the latter's error.
    pub(super) fn name_peer_if_advised(&self, name: HostName) -> Option<String> {
        let member = &self.members[&name];
        for advice in member
            .status
            .next
            .iter()
            .filter(|step| step.starts_with(OVERDUE))
        {
            let address = advice.rsplit(' ').next().unwrap_or_default();
            report(member.node.cli.ok(&["manager", "peer", address]).map(drop));
        }
        let is_known = |other: &Member| {
            let addresses = [other.node.remote(), format!("{}:2377", other.node.name)];
            other.id() != member.id()
                && member
                    .status
                    .managers
                    .iter()
                    .any(|manager| addresses.contains(&manager.addr))
        };
        if member
            .status
            .next
            .iter()
            .any(|step| step.contains("manager peer"))
            && !self
                .healthy()
                .any(|member| member.is_manager() && member.vote != Vote::None && is_known(member))
            && let Some(leader) = self.leader()
        {
            say(format_args!("  {name} is given the leader's address"));
            let named = member
                .node
                .cli
                .ok(&["manager", "peer", &leader.node.remote()]);
            return named.err().map(|error| format!("{error:#}"));
        }
        None
    }

    fn act(&mut self, name: HostName, action: Action, advice: &str) -> Result<()> {
        let named = without_report(advice)
            .split([' ', ','])
            .flat_map(|step| HostName::try_from(step.to_owned()));
        let named: BTreeSet<_> = named.collect();
        // Advice about another node's report applies to that node's host.
        let reporter = named.first().filter(|_| advice.contains(REPORT));
        let host = self.members[reporter.unwrap_or(&name)].node.host;
        let are_gone = !named.is_empty()
            && named
                .iter()
                .all(|host| self.members[host].condition == Condition::Destroyed);
        if advice.contains("node rm --force") {
            self.key_findings.allow_exposure();
        }
        let (operator, peer) = (
            self.operator(),
            self.leader().map(|member| member.node.remote()),
        );
        let member = self.members.get_mut(&name).context("the host is missing")?;
        match action {
            Action::Unlock => self.keyring.unlock(member, false)?,
            Action::FreeSpace => host.set_space(Space::Free),
            Action::SetClock => host.set_clock(time::Duration::ZERO),
            Action::SynchronizeClocks => {
                let leader = member.status.group.clone().and_then(|status| status.leader);
                for (name, member) in &self.members {
                    if named.contains(name) || leader.as_deref() == Some(member.id()) {
                        member.node.host.set_clock(time::Duration::ZERO);
                    }
                }
            }
            Action::Restart => {
                member.node.host.set_space(Space::Free);
                member.node.restart()?;
            }
            Action::Rejoin => self.rejoin(name, advice)?,
            Action::RejoinNamedHosts => named
                .iter()
                .try_for_each(|host| self.rejoin(*host, advice))?,
            Action::Replace => {
                member.membership = Membership::Optional;
                if member.vote == Vote::Certain {
                    member.vote = Vote::Guarded;
                }
                for line in commands(advice)
                    .iter()
                    .filter(|line| line.starts_with("node"))
                {
                    operator.run(line)?;
                }
                self.rejoin(name, advice)?;
            }
            Action::NamePeer => {
                drop(
                    member
                        .node
                        .cli
                        .ok(&["manager", "peer", &peer.context("no leader")?])?,
                )
            }
            Action::RunCommandsIfGone if !are_gone => {}
            Action::RunCommands | Action::RunCommandsIfGone => {
                for line in commands(advice) {
                    member.node.cli.ok_line(&line)?;
                }
            }
            Action::Nothing => {}
        }
        Ok(())
    }

    fn rejoin(&mut self, name: HostName, advice: &str) -> Result<()> {
        let member = self.member(name)?;
        member.observe()?;
        let role = if member.vote == Vote::None {
            Role::Worker
        } else {
            Role::Manager
        };
        if member.vote == Vote::Certain {
            member.vote = Vote::Guarded;
        }
        member.membership = Membership::Optional;
        let (cli, status) = (
            member.node.cli.clone(),
            self.summarize(&self.members[&name]),
        );
        self.note(format!(
            "the operator followed the advice {advice:?} on {name}: {status}"
        ));
        cli.ok_line("swarm leave --force")?;
        if advice.contains("join") {
            self.join(name, role)?;
        }
        Ok(())
    }
}

/// Removes the text of another node's report, which explains the advice but isn't part of it.
fn without_report(advice: &str) -> &str {
    advice.split(REPORT).next().unwrap_or_default()
}

/// Returns the complete commands in a piece of advice, without the program's name.
fn commands(advice: &str) -> Vec<String> {
    let command = |text: &str| {
        if let Some((quoted, _)) = text.split_once('`').filter(|(it, _)| !it.ends_with(' ')) {
            return Some(quoted.to_owned());
        }
        let words: Vec<_> = text.split([',', ';']).next()?.split(' ').collect();
        let is_argument = |word: &&&str| word.starts_with("--") || word.len() == NODE_ID_LENGTH;
        let words = &words[..2 + words.get(2..)?.iter().take_while(is_argument).count()];
        let lacks_node = matches!(words, ["node", _] | ["node", _, "--force"]);
        (!["unlock", "status"].contains(&words[0]) && !lacks_node).then(|| words.join(" "))
    };
    without_report(advice)
        .split("waxseal ")
        .skip(1)
        .filter_map(command)
        .collect()
}
