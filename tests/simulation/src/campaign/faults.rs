//! Injects and heals faults, and tracks their effect on the quorum.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::{
    cluster::{Cluster, Condition, Vote},
    step::HostName,
};
use crate::{Host, Node, Space};

impl Cluster {
    /// Marks a host as faulty, and returns it.
    pub(super) fn fault(&mut self, name: HostName) -> Result<&mut Node> {
        self.last_fault = Some(Instant::now());
        for member in self.members.values_mut() {
            if member.vote == Vote::Guarded {
                member.vote = Vote::Uncertain;
            }
        }
        let member = self.member(name)?;
        if member.is_healthy() {
            member.condition = Condition::Faulty;
        }
        member.locked_since = None;
        Ok(&mut member.node)
    }

    pub(super) fn stop(&mut self, name: HostName) -> Result<()> {
        let node = self.fault(name)?;
        if node.is_running() {
            node.stop().with_context(|| format!("shutdown: {name}"))?;
        }
        Ok(())
    }

    pub(super) fn destroy(&mut self, name: HostName) -> Result<()> {
        self.fault(name)?.power_off();
        self.member(name)?.condition = Condition::Destroyed;
        Ok(())
    }

    pub(super) fn fill_disk(&mut self, name: HostName, space: Space) -> Result<()> {
        self.fault(name)?.host.set_space(space);
        self.member(name)?.had_full_disk = true;
        Ok(())
    }

    /// Marks the sender as faulty, unless the receiver is already faulty.
    pub(super) fn cut(&mut self, from: HostName, to: HostName) -> Result<()> {
        let receiver = self.member(to)?;
        let (host, blamed) = (
            receiver.node.host,
            if receiver.is_healthy() { from } else { to },
        );
        self.fault(blamed)?;
        self.member(from)?.node.host.cut_to(host);
        Ok(())
    }

    pub(super) fn mend(&mut self, from: HostName, to: HostName) -> Result<()> {
        let receiver = self.member(to)?.node.host;
        self.member(from)?.node.host.mend_to(receiver);
        Ok(())
    }

    pub(super) fn heal(&mut self, name: HostName) -> Result<()> {
        let member = self.member(name)?;
        if member.condition != Condition::Faulty {
            return Ok(());
        }
        member.condition = Condition::Healthy;
        repair(member.node.host);
        member.node.resume();
        self.start(name)
    }

    /// Starts a daemon without healing its host.
    pub(super) fn start(&mut self, name: HostName) -> Result<()> {
        let member = self.member(name)?;
        if member.condition != Condition::Destroyed && !member.node.is_running() {
            member.had_full_disk = member.node.host.space() != Space::Free;
            let started = member.node.up();
            if !member.had_full_disk {
                started.with_context(|| format!("startup: {name}"))?;
            }
        }
        Ok(())
    }
}

/// Ends the faults of a host's network, disk, and clock.
pub(super) fn repair(host: Host) {
    host.reconnect();
    host.set_space(Space::Free);
    host.set_sync_delay(Duration::ZERO);
    host.set_clock(time::Duration::ZERO);
}
