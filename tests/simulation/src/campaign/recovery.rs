//! Backups, and the manual's procedures for a quorum that is permanently lost.

use std::fs;

use anyhow::{Context, Result, ensure};
use waxseal_api_types::{WarningCode, status::LocalRole};

use super::{
    advice::LAST_RESORT,
    changes::report,
    cluster::{Cluster, Condition, Member, Membership, Vote},
    say,
    step::HostName,
};
use crate::{Node, ROOT, elapsed};

/// An age key pair that protects only simulated backups. A passphrase would be slow by design.
const RECIPIENT: &str = "age1d3a9a40rqxv4r258v7gat2zqrhh7ps3yqs2rmn2t8wfcan8g3a7qrds80l";
const IDENTITY: &str = "AGE-SECRET-KEY-1F93QVHQLCGMT33WEL6KVV4D7K8S3788TWCJKZ7EZVLFL3SRSR34S0ZSSC7";

impl Cluster {
    pub(super) fn back_up(&mut self) -> Result<()> {
        let (Some(leader), Some(load)) = (self.leader(), &self.load) else {
            return Ok(());
        };
        let path = format!("{ROOT}/{}.backup", elapsed().as_micros());
        let floor = leader.node.floor();
        match load.record_backup(|| create_backup(&leader.node, &path)) {
            Ok(()) => {
                self.backup = Some((path, self.markers.clone()));
                self.backup_managers = self.names(|member| member.vote != Vote::None);
                self.backup_floor = floor;
            }
            Err(error) if self.backup.is_none() => return Err(error),
            Err(error) => report(Err(error)),
        }
        Ok(())
    }

    /// Forces a new cluster where `status` advises it, or else restores the latest backup.
    pub(super) fn recover(&mut self) -> Result<()> {
        if self.leader().is_some() && self.write_marker().is_ok() {
            return Ok(());
        }
        self.end_commands();
        let mut survivors = Vec::new();
        self.wait_until(|cluster| {
            let advises = |member: &Member, text: &str| {
                member.is_healthy() && member.status.next.iter().any(|step| step.contains(text))
            };
            let remaining = cluster.names(|member| {
                member.is_healthy() && member.is_manager() && !advises(member, LAST_RESORT)
            });
            survivors = cluster.names(|member| {
                advises(member, "init --force-new-cluster")
                    && (remaining.is_empty() || !advises(member, LAST_RESORT))
            });
            let has_state = cluster
                .healthy()
                .any(|member| member.status.role == Some(LocalRole::Manager));
            let has_advice = !survivors.is_empty() || !has_state;
            ensure!(
                has_advice || cluster.write_marker().is_ok(),
                "advice: no status explains how to regain the quorum"
            );
            Ok(())
        })?;
        match survivors.get(self.markers.len() % survivors.len().max(1)) {
            Some(name) => {
                // The advice must not lose what any surviving manager holds.
                let holders = self.names(|member| member.is_healthy() && member.is_manager());
                self.force(*name, &holders)
            }
            None if self.leader().is_some() => Ok(()),
            None => self.restore(),
        }
    }

    /// Forces a new cluster while all other managers are down.
    pub(super) fn force_new_cluster(&mut self, name: HostName) -> Result<()> {
        let running = self.names(|member| member.vote != Vote::None && member.node.is_running());
        let member = self.member(name)?;
        if running == [name]
            && member.is_healthy()
            && member.vote == Vote::Certain
            && member.observe().is_ok()
            && member.is_manager()
        {
            self.end_commands();
            return self.force(name, &[name]);
        }
        self.skip_step("the host isn't the only running manager")
    }

    fn force(&mut self, name: HostName, holders: &[HostName]) -> Result<()> {
        self.end_load()?;
        self.note(format!("the operator forced a new cluster on {name}"));
        self.markers
            .retain(|marker| holders.iter().any(|host| marker.holders.contains(host)));
        self.recovered_floor.clone_from(&self.settled_floor);
        let cli = &self.member(name)?.node.cli;
        cli.ok_line("swarm init --force-new-cluster")
            .context("recovery")?;
        self.start_over(name)
    }

    fn restore(&mut self) -> Result<()> {
        self.end_load()?;
        let name = self.unused_name();
        self.note(format!("the operator restored a backup on {name}"));
        let (path, markers) = self.backup.clone().context("there is no backup")?;
        self.markers = markers;
        for name in self.backup_managers.clone() {
            self.member(name)?.membership = Membership::Optional;
        }
        self.recovered_floor.clone_from(&self.backup_floor);
        restore_backup(&self.member(name)?.node, &path).context("recovery")?;
        self.start_over(name)
    }

    /// Makes one host the only manager, and tells the workers its address.
    fn start_over(&mut self, manager: HostName) -> Result<()> {
        self.has_recovered = true;
        self.key_findings.record_recovery();
        let recorded = self.markers.last().map_or(&[][..], |marker| &marker.nodes);
        for (name, member) in &mut self.members {
            (member.vote, member.membership) = match member.vote {
                _ if *name == manager => (Vote::Certain, Membership::Required),
                Vote::None if recorded.iter().any(|id| id == member.id()) => continue,
                // The recovered state may be older than the node.
                Vote::None => (Vote::None, Membership::Optional),
                _ => (Vote::None, Membership::Ended),
            };
        }
        let node = &self.member(manager)?.node;
        let (cli, address) = (node.cli.clone(), node.remote());
        self.wait_until(|cluster| cluster.keyring.save(&cli).context("recovery"))?;
        for member in self.members.values_mut() {
            if member.condition == Condition::Healthy
                && member.vote == Vote::None
                && !member.is_inactive()
            {
                report(member.node.cli.ok(&["manager", "peer", &address]).map(drop));
            }
        }
        Ok(())
    }

    /// Runs `node rejoin` on a worker that may have seen more than the recovered state, or that
    /// missed a compromise. Returns false if the worker must not need that command.
    pub(super) fn rejoin_if_stranded(&mut self, name: HostName) -> bool {
        let member = &self.members[&name];
        let is_ahead =
            self.recovered_floor.is_some() && member.node.floor() != self.recovered_floor;
        let is_stranded = member.vote == Vote::None && (is_ahead || self.cut_off.contains(&name));
        let mut warnings = member.status.warning_details.iter();
        // This warning means that a rejoin is in progress, unless it suggests `node rejoin`.
        let is_waiting = warnings.any(|warning| {
            warning.code == WarningCode::RejoinPending && !warning.fix.contains("node rejoin")
        });
        if is_stranded && !is_waiting {
            report(self.rejoin_with_token(name));
        }
        is_stranded
    }

    fn rejoin_with_token(&mut self, name: HostName) -> Result<()> {
        let leader = self.leader().filter(|member| member.vote != Vote::None);
        let leader = &leader.context("no leader")?.node;
        let (cli, address, token) = (leader.cli.clone(), leader.remote(), leader.worker_token()?);
        say(format_args!("  {name} is told to rejoin"));
        let words = ["node", "rejoin", "--detach", "--token", &token, &address];
        match self.members[&name].node.cli.ok(&words) {
            // The recovered state has a CA that the worker knows was compromised.
            Err(error) if error.to_string().contains("ca rotate --compromised") => {
                self.note(format!("the operator replaced the CA that {name} rejects"));
                let flags = self.issuer.next_flags("--")?;
                cli.ok_line(&format!("ca rotate --compromised --deadline 10s {flags}"))
            }
            result => result,
        }
        .map(drop)
    }

    /// Waits for all background commands, so that none of them reaches the recovered cluster.
    fn end_commands(&mut self) {
        while self.has_commands() {
            self.await_commands();
        }
    }

    pub(super) fn unused_name(&self) -> HostName {
        HostName(self.members.keys().last().map_or(1, |last| last.0 + 1))
    }
}

pub(super) fn create_backup(manager: &Node, path: &str) -> Result<()> {
    let words = ["backup", "create", "--recipient", RECIPIENT, path];
    manager.cli.ok(&words).map(drop)
}

pub(super) fn restore_backup(node: &Node, path: &str) -> Result<()> {
    let identity = format!("{ROOT}/backup.key");
    fs::write(&identity, IDENTITY)?;
    let line = format!(
        "backup restore --approve-nodes --detach --identity {identity} --advertise-addr {} {path}",
        node.remote()
    );
    node.cli.ok_line(&line).map(drop)
}
