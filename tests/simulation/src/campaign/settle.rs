//! The liveness checks, and the routine work that the operator does while waiting for them.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use waxseal_api_types::{docker::LocalNodeState, nodes::Returns, status::LocalRole};

use super::{
    changes::report,
    cluster::{Cluster, Member, Membership, Vote},
    say,
    step::{HostName, Key, Role, Step},
};

/// The time that a healed cluster gets to recover. It covers the longest retry intervals.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);
/// Extra time after a clock has jumped, because a manager then distrusts its clock for two minutes.
const CLOCK_TIMEOUT: Duration = Duration::from_mins(3);
/// How long the operator waits for a leader before treating destroyed managers as a lost quorum.
const LEADER_TIMEOUT: Duration = Duration::from_secs(12);
/// How long the operator waits for a join before asking `status` for advice.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(150);

impl Cluster {
    /// Heals every host that still exists, and requires that all nodes agree.
    pub(super) fn settle(&mut self) -> Result<()> {
        for name in self.names(|_| true) {
            self.heal(name)?;
        }
        if !self.must_have_quorum()
            && self
                .poll(LEADER_TIMEOUT, Cluster::remove_lost_nodes)
                .is_err()
        {
            self.recover()?;
        }
        let began = Instant::now();
        self.wait_until(|cluster| {
            if began.elapsed() > JOIN_TIMEOUT {
                for name in cluster.names(Member::is_joining) {
                    cluster.follow_advice(name)?;
                }
            }
            cluster.remove_lost_nodes()?;
            cluster.check_agreement()?;
            cluster.check_effects()?;
            cluster.write_marker()
        })?;
        self.wait_until(|cluster| cluster.read_markers())?;
        if self
            .recent_steps
            .contains(&Step::Rotate(Key::CompromisedNodeCa))
        {
            // The rotation may have just finished, with every node still on the old checkpoint.
            sleep(MIN_POLL_INTERVAL);
            self.wait_until(|cluster| cluster.check_agreement())?;
        }
        for member in self.members.values_mut() {
            member.certificate = member.read_certificate();
            (member.role, member.vote, member.membership) =
                if !member.is_healthy() || member.is_inactive() {
                    (None, Vote::None, Membership::Optional)
                } else if member.is_manager() {
                    (Some(Role::Manager), Vote::Certain, Membership::Required)
                } else {
                    (Some(Role::Worker), Vote::None, Membership::Required)
                };
            member.record_lost_trust();
        }
        self.direct_load()?;
        self.settled_leader = self
            .names(|member| member.is_healthy() && member.is_leader())
            .pop();
        // The floor can still be on its way to some nodes, so take the oldest one.
        let floors = self.healthy().filter_map(|member| member.node.floor());
        self.settled_floor = floors.min_by_key(|floor| floor.number);
        self.recovered_floor = None;
        self.recent_steps.clear();
        self.cut_off.clear();
        self.notes.clear();
        self.acknowledged.clear();
        self.has_failed_command = false;
        Ok(())
    }

    /// Requires progress among the healthy hosts, while the faults on the others continue.
    pub(super) fn check_majority(&mut self) -> Result<()> {
        self.wait_until(Cluster::write_marker)?;
        self.wait_until(|cluster| {
            let mut nodes = cluster
                .healthy()
                .filter(|member| member.membership == Membership::Required);
            nodes.try_for_each(|member| cluster.check_session(member))?;
            drop(nodes);
            cluster.read_markers()
        })
    }

    /// Looks after the healthy hosts until `check` succeeds.
    pub(super) fn wait_until(
        &mut self,
        check: impl FnMut(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        let is_jump = |step: &Step| matches!(step, Step::Skew(..) | Step::SkipDays(_));
        let has_jumped = self.recent_steps.iter().any(is_jump)
            || self
                .clock_set_at
                .is_some_and(|at| at.elapsed() < CLOCK_TIMEOUT);
        self.poll(TIMEOUT + CLOCK_TIMEOUT * has_jumped.into(), check)
    }

    pub(super) fn poll(
        &mut self,
        timeout: Duration,
        mut check: impl FnMut(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        let began = Instant::now();
        loop {
            // A status is stale if a command finishes after the status was read.
            self.has_commands();
            let names = self.names(Member::is_healthy);
            let tended: Vec<_> = names.into_iter().map(|name| self.tend(name)).collect();
            match tended
                .into_iter()
                .collect::<Result<()>>()
                .and_then(|()| check(self))
            {
                Err(_) if began.elapsed() < timeout => {
                    sleep(MIN_POLL_INTERVAL + began.elapsed() / 4)
                }
                result => return result,
            }
        }
    }

    /// Reads a host's status, and does what only an operator can do.
    fn tend(&mut self, name: HostName) -> Result<()> {
        let peer_error = self.name_peer_if_advised(name);
        let has_leader = self.leader().is_some() && self.must_have_quorum();
        let has_lost_host = (self.recent_steps.iter()).any(|step| matches!(step, Step::Destroy(_)));
        let member = self.member(name)?;
        member.observe()?;
        let messages = [&member.status.warnings[..], peer_error.as_slice()].concat();
        let mentions = |text: &str| messages.iter().any(|message| message.contains(text));
        let is_rejoining = mentions("node rejoin") && self.rejoin_if_stranded(name);
        let member = self.members.get_mut(&name).context("the host is missing")?;
        if self.cut_off.contains(&name)
            && !is_rejoining
            && member.vote == Vote::None
            && (mentions("join again") || mentions("then join"))
        {
            say(format_args!(
                "  {name} was cut off, and is told to join again"
            ));
            member.membership = Membership::Ended;
        }
        match member.status.state {
            LocalNodeState::Locked if member.membership != Membership::Ended => {
                self.keyring.unlock(member, has_leader)?
            }
            _ if member.membership == Membership::Ended => {
                if !member.is_inactive() {
                    member.node.cli.ok_line("swarm leave --force")?;
                }
                member.membership = Membership::Optional;
            }
            LocalNodeState::Error if std::mem::take(&mut member.had_full_disk) => {
                say(format_args!("  restarting {name} after its disk was full"));
                member.node.restart()?;
            }
            // A join that continues in the background fails if its only manager is gone.
            LocalNodeState::Error
                if has_lost_host && member.role.is_none() && member.id().is_empty() =>
            {
                say(format_args!("  the join of {name} has failed"));
                member.node.cli.ok_line("swarm leave --force")?;
            }
            _ => return Ok(()),
        }
        member.observe()
    }

    /// Removes the records of nodes that are gone, and makes removed nodes leave. Fails unless
    /// there was nothing to do.
    fn remove_lost_nodes(&mut self) -> Result<()> {
        let leader = self.leader().context("quorum: no manager is the leader")?;
        let records: Vec<Value> = leader.read("/nodes")?;
        ensure!(
            self.commands.is_empty(),
            "command: a command is still running"
        );
        let is_known = |id: &str| records.iter().any(|record| record["ID"] == id);
        let is_removed = |member: &Member| {
            member.membership == Membership::Optional
                && !member.id().is_empty()
                && !is_known(member.id())
        };
        if let Some(name) = self
            .names(|member| member.is_healthy() && is_removed(member))
            .pop()
        {
            self.member(name)?.membership = Membership::Ended;
            bail!("removal: {name} hasn't left");
        }
        if let Some(member) = self
            .healthy()
            .find(|member| member.status.state != LocalNodeState::Active && !member.is_inactive())
        {
            bail!("state: {} is {}", member.node.name, self.summarize(member));
        }
        let ids = records.iter().filter_map(|record| record["ID"].as_str());
        let lost: Vec<_> = ids
            .filter(|id| self.healthy().all(|member| member.id() != *id))
            .collect();
        if !lost.is_empty() {
            let is_worker = |id: &&str| {
                self.members
                    .values()
                    .any(|member| member.id() == *id && !member.has_had_vote)
            };
            let (cli, are_workers) = (leader.node.cli.clone(), lost.iter().all(is_worker));
            if !are_workers {
                self.key_findings.allow_exposure();
            }
            let lost = lost.join(" ");
            cli.ok_line(&format!("node demote {lost}"))
                .context("removal")?;
            cli.ok_line(&format!("node rm --force {lost}"))
                .context("removal")?;
            bail!("removal: {lost} is still listed");
        }
        if self
            .healthy()
            .any(|member| !member.status.warnings.is_empty())
        {
            approve_rejoins(leader, self.has_recovered)?;
        }
        Ok(())
    }
}

impl Member {
    fn is_joining(&self) -> bool {
        let is_entering = self.status.role == Some(LocalRole::BecomingManager);
        self.is_healthy()
            && self.role.is_none()
            && (self.status.state == LocalNodeState::Pending || is_entering)
    }
}

/// Admits the nodes that were offline for longer than the return window, or whose values or
/// certificate records a recovery lost.
pub(super) fn approve_rejoins(leader: &Member, has_recovered: bool) -> Result<()> {
    let returns: Returns = leader.read("/waxseal/v1/returns")?;
    for node in returns.nodes {
        let name = &node.hostname;
        let waiting = node.waiting.as_ref().filter(|waiting| !waiting.approved);
        let has_values = !node.unsaved_values.is_empty() || node.has_unlisted_values;
        let is_unrecorded = waiting.is_some_and(|waiting| waiting.reason.contains("no record"));
        ensure!(
            has_recovered || !(has_values || is_unrecorded),
            "approval: {name} waits for something that only a recovery can lose: {node:?}"
        );
        let mut words = vec!["node", "approve", "--detach", &node.node_id];
        words.extend(waiting.iter().flat_map(|waiting| ["--key", &waiting.key]));
        if has_values {
            say(format_args!("  discarding the values on {name}"));
            words.push("--discard-unsaved");
        } else if waiting.is_some() {
            say(format_args!("  approving {name}"));
        } else {
            continue;
        }
        report(leader.node.cli.ok(&words).map(drop));
    }
    Ok(())
}
