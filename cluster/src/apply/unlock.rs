//! Unlocking managers with unlock key shares, or automatically through other managers.

use std::{net::IpAddr, time::Duration};

use zeroize::Zeroize;

use crate::{
    Refusal,
    apply::effect::Effect,
    objects::{
        AcknowledgeKeyChange, Cluster, ConfirmMachine, ConfirmUnlockKey, EnrolMachine,
        MachineUnlock, Node, NodeRole, NoteUnlockShares, PeerUnlockPolicy, SetPeerUnlock,
        UnlockMachine, UnlockShares, cidr::Cidr,
    },
    state::{
        State,
        change::Change,
        meta::Stamp,
        replay_levels::{RELEASE_0_4_LEVEL, TRUST_LEVEL, UNLOCK_LEVEL, UNLOCK_ROTATION_LEVEL},
    },
    trust::{
        peer_unlock::{self, MAX_ABSENCE, MAX_NETWORKS, MAX_PER_DAY, recent_unlocks},
        unlock_key,
    },
};

/// Size of the secret that opens a machine's copy of the unlock key.
const SECRET_BYTES: usize = 32;
/// Size limits for a machine's public key and hardware digest.
const MAX_KEY_BYTES: usize = 256;
const MAX_HARDWARE_BYTES: usize = 32;

impl State {
    /// Records that the unlock key was split into shares.
    ///
    /// # Errors
    /// Returns [`Refusal::Stale`] if the key was rotated in the meantime.
    pub(crate) fn record_unlock_shares(
        &mut self,
        op: &NoteUnlockShares,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(UNLOCK_LEVEL, "recording unlock key shares")?;
        let old = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        let key = old.unlock_key.as_ref();
        if key.is_none_or(|key| key.key.is_empty() || key.epoch != op.epoch) {
            return Err(Refusal::Stale);
        }
        let mut new = Cluster::clone(old);
        new.unlock_shares = Some(UnlockShares {
            epoch: op.epoch,
            shares: op.shares,
            threshold: op.threshold,
            made_at: Some(stamp.time),
        });
        new.key_change_unacknowledged = false;
        new.meta = stamp.updated(old.meta.as_ref());
        Ok(self.set_cluster(new).into())
    }

    /// Records that a client has the current unlock key, or knows that autolock is off.
    ///
    /// # Errors
    /// Returns [`Refusal::Stale`] if the key changed in the meantime.
    pub(crate) fn acknowledge_key_change(
        &mut self,
        op: AcknowledgeKeyChange,
    ) -> Result<Effect, Refusal> {
        self.require_level(RELEASE_0_4_LEVEL, "acknowledging an unlock key change")?;
        let old = self
            .cluster()
            .filter(|cluster| unlock_key::epoch(cluster) == op.epoch);
        let mut new = Cluster::clone(old.ok_or(Refusal::Stale)?);
        new.key_change_unacknowledged = false;
        Ok(self.set_cluster(new).into())
    }

    /// Enables or disables unlocking by other managers.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if the policy is out of range.
    pub(crate) fn set_peer_unlock(
        &mut self,
        op: SetPeerUnlock,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(UNLOCK_LEVEL, "unlocking by other managers")?;
        let old = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        op.policy.as_ref().map_or(Ok(()), check_policy)?;
        let is_off = op.policy.is_none();
        let mut new = Cluster::clone(old);
        new.peer_unlock = op.policy;
        new.meta = stamp.updated(old.meta.as_ref());
        let mut changes = vec![self.set_cluster(new)];
        if is_off {
            changes.extend(self.forget_machines());
        }
        Ok(changes.into())
    }

    /// Deletes all machine records, which makes the copies of the unlock key on disk useless.
    fn forget_machines(&mut self) -> Vec<Change> {
        self.edit_nodes(|node| node.machine.is_some(), |node| node.machine = None)
    }

    /// Erases the secrets that open earlier unlock keys. The records remain, so that the daily
    /// limit still applies and a manager that was offline can report why it stays locked.
    pub(crate) fn invalidate_enrollments(&mut self) -> Vec<Change> {
        let is_enrolled = |node: &Node| peer_unlock::enrollment(node).is_some();
        self.edit_nodes(is_enrolled, |node| {
            if let Some(machine) = &mut node.machine {
                machine.secret.zeroize();
            }
        })
    }

    /// Records that a manager uses the current unlock key.
    ///
    /// # Errors
    /// Returns [`Refusal::Stale`] if the key changed or the node was demoted in the meantime.
    pub(crate) fn confirm_unlock_key(&mut self, op: &ConfirmUnlockKey) -> Result<Effect, Refusal> {
        self.require_level(UNLOCK_ROTATION_LEVEL, "confirming the unlock key")?;
        let node = self.existing_node(&op.node_id)?;
        let epoch = self.cluster.as_deref().map(unlock_key::epoch);
        if epoch != Some(op.epoch) || node.role() != NodeRole::Manager {
            return Err(Refusal::Stale);
        }
        let mut new = Node::clone(&node);
        new.unlock_key_epoch = op.epoch;
        new.unlock_key_unsaved = op.save_failed && self.feature_level() >= TRUST_LEVEL;
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    /// Records that an enrolled manager is running.
    ///
    /// # Errors
    /// Returns [`Refusal::Stale`] if the manager is no longer enrolled.
    pub(crate) fn confirm_machine(
        &mut self,
        op: &ConfirmMachine,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(UNLOCK_ROTATION_LEVEL, "confirming a manager's presence")?;
        let node = self.existing_node(&op.node_id)?;
        peer_unlock::enrollment(&node).ok_or(Refusal::Stale)?;
        let mut new = Node::clone(&node);
        if let Some(machine) = &mut new.machine {
            machine.seen_at = Some(stamp.time);
        }
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    /// Enrolls the machine of a running manager.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if peer unlocking is off or the node isn't a manager, or
    /// [`Refusal::Stale`] if the unlock key changed in the meantime.
    pub(crate) fn enroll_machine(
        &mut self,
        op: EnrolMachine,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut machine = op.machine.ok_or(Refusal::missing("machine"))?;
        let is_on = self.cluster.as_deref().is_some_and(peer_unlock::is_on);
        let node = self.existing_node(&op.node_id)?;
        if !is_on || node.role() != NodeRole::Manager {
            return Err(Refusal::precondition(
                "this node's machine cannot be enrolled because other managers are not allowed to \
                 unlock it",
            ));
        }
        let is_whole = machine.secret.len() == SECRET_BYTES
            && (1..=MAX_KEY_BYTES).contains(&machine.public_key.len())
            && machine.hardware.len() <= MAX_HARDWARE_BYTES;
        if !is_whole {
            return Err(Refusal::invalid("the machine record is incomplete"));
        }
        let cluster = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        let is_tracked = unlock_key::is_tracked(cluster);
        if is_tracked && op.key_epoch != unlock_key::epoch(cluster) {
            return Err(Refusal::Stale);
        }
        machine.enrolled_at = Some(stamp.time);
        machine.seen_at = is_tracked.then_some(stamp.time);
        // Enrolling again doesn't reset the daily limit.
        let known = node.machine.as_ref();
        machine.unlocks = known.map_or_else(Vec::new, |known| {
            recent_unlocks(known, &stamp.time).cloned().collect()
        });
        let mut new = Node::clone(&node);
        new.machine = Some(machine);
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    /// Records that a locked manager is being given its secret.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] with the reason if the policy doesn't allow it.
    pub(crate) fn unlock_machine(
        &mut self,
        op: UnlockMachine,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let addr: IpAddr = op
            .addr
            .parse()
            .map_err(|_| Refusal::invalid("the machine's address is not an IP address"))?;
        peer_unlock::check(self, &op.node_id, &op.public_key, addr, &stamp.time)
            .map_err(|refusal| Refusal::precondition(refusal.to_string()))?;
        let node = self.existing_node(&op.node_id)?;
        let mut new = Node::clone(&node);
        if let Some(machine) = &mut new.machine {
            let recent: Vec<_> = recent_unlocks(machine, &stamp.time).cloned().collect();
            machine.unlocks = recent;
            machine.unlocks.push(MachineUnlock {
                at: Some(stamp.time),
                addr: op.addr,
            });
        }
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }
}

fn check_policy(policy: &PeerUnlockPolicy) -> Result<(), Refusal> {
    let absence = policy
        .max_absence
        .and_then(|time| Duration::try_from(time).ok());
    if absence.is_none_or(|absence| absence.is_zero() || absence > MAX_ABSENCE) {
        return Err(Refusal::invalid(
            "the maximum time that a manager can be offline and still be unlocked must be between \
             1 s and 8760 h",
        ));
    }
    if !(1..=MAX_PER_DAY).contains(&policy.per_day) {
        return Err(Refusal::invalid(format!(
            "the number of unlocks per day must be between 1 and {MAX_PER_DAY}"
        )));
    }
    if policy.cidrs.len() > MAX_NETWORKS {
        return Err(Refusal::invalid(format!(
            "a policy can list at most {MAX_NETWORKS} networks"
        )));
    }
    let mut networks = policy.cidrs.iter().map(|text| text.parse::<Cidr>());
    match networks.find_map(Result::err) {
        Some(error) => Err(Refusal::invalid(error.to_string())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        objects::{
            MachineRecord, ManagerStatus, Membership, NodeState, NodeStatus, UnlockKeyRecord,
            command::Op,
        },
        testing::{MANAGER, at, bootstrapped, command, create_worker, run},
    };

    const KEY: &[u8] = b"public key";
    const HOUR: i64 = 3600;

    /// Returns a state with a manager that runs at 192.0.2.1 and can be unlocked twice a day.
    fn enrolled(cidrs: &[&str]) -> State {
        let mut state = bootstrapped();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.feature_level = UNLOCK_LEVEL;
        cluster.unlock_key = Some(UnlockKeyRecord {
            key: vec![7; 32],
            epoch: 3,
        });
        state.set_cluster(cluster);
        change(&mut state, |node| {
            node.status = Some(NodeStatus {
                state: NodeState::Ready.into(),
                addr: "192.0.2.1".into(),
                ..NodeStatus::default()
            });
            node.manager_status = Some(ManagerStatus {
                addr: "[2001:db8::1]:2377".into(),
                ..ManagerStatus::default()
            });
            let spec = node.spec.as_mut().unwrap();
            spec.set_membership(Membership::Accepted);
        });
        run(&mut state, Op::SetPeerUnlock(policy(HOUR, 2, cidrs))).unwrap();
        run(&mut state, enrol(MANAGER)).unwrap();
        state
    }

    fn policy(seconds: i64, per_day: u32, cidrs: &[&str]) -> SetPeerUnlock {
        SetPeerUnlock {
            policy: Some(PeerUnlockPolicy {
                max_absence: Some(prost_types::Duration { seconds, nanos: 0 }),
                per_day,
                cidrs: cidrs.iter().map(|&text| text.to_owned()).collect(),
            }),
        }
    }

    fn enrol(node_id: &str) -> Op {
        Op::EnrolMachine(EnrolMachine {
            node_id: node_id.into(),
            machine: Some(MachineRecord {
                public_key: KEY.into(),
                secret: vec![1; 32],
                ..MachineRecord::default()
            }),
            key_epoch: 0,
        })
    }

    fn change(state: &mut State, change: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(state.node(MANAGER).unwrap());
        change(&mut node);
        state.set_node(MANAGER, Some(node));
    }

    /// Attempts an unlock at the given time. Returns the error, or an empty string on success.
    fn unlock(state: &mut State, seconds: i64, key: &[u8], addr: &str) -> String {
        let op = Op::UnlockMachine(UnlockMachine {
            node_id: MANAGER.into(),
            public_key: key.into(),
            addr: addr.into(),
        });
        let applied = state.apply(command(seconds, op));
        applied.map_or_else(|refusal| refusal.to_string(), |_| String::new())
    }

    #[test]
    fn strangers_and_former_managers_are_not_unlocked() {
        let mut state = enrolled(&[]);
        assert!(unlock(&mut state, 1001, b"other", "192.0.2.1").contains("not enrolled"));
        let mut demoted = enrolled(&[]);
        change(&mut demoted, |node| {
            node.spec
                .as_mut()
                .unwrap()
                .set_desired_role(NodeRole::Worker);
        });
        assert!(unlock(&mut demoted, 1001, KEY, "192.0.2.1").contains("no longer a manager"));
        let mut removed = enrolled(&[]);
        removed.set_node(MANAGER, None);
        assert!(unlock(&mut removed, 1001, KEY, "192.0.2.1").contains("not enrolled"));
        run(&mut state, Op::SetPeerUnlock(SetPeerUnlock::default())).unwrap();
        assert!(unlock(&mut state, 1001, KEY, "192.0.2.1").contains("peer unlock is disabled"));
        assert!(state.node(MANAGER).unwrap().machine.is_none());
        assert_matches!(
            run(&mut state, enrol(MANAGER)),
            Err(Refusal::Precondition { .. })
        );
    }

    #[test]
    fn workers_do_not_enrol() {
        let mut state = enrolled(&[]);
        run(&mut state, create_worker("w1")).unwrap();
        assert_matches!(
            run(&mut state, enrol("w1")),
            Err(Refusal::Precondition { .. })
        );
        let hollow = Op::EnrolMachine(EnrolMachine {
            node_id: MANAGER.into(),
            machine: Some(MachineRecord::default()),
            key_epoch: 0,
        });
        assert_matches!(run(&mut state, hollow), Err(Refusal::Invalid { .. }));
    }

    #[test]
    fn only_known_addresses_are_unlocked() {
        let mut state = enrolled(&[]);
        assert!(
            unlock(&mut state, 1001, KEY, "192.0.2.2").contains("from 192.0.2.2 are not allowed")
        );
        assert_eq!(unlock(&mut state, 1001, KEY, "192.0.2.1"), "");
        assert_eq!(unlock(&mut state, 1001, KEY, "2001:db8::1"), "");
        let mut state = enrolled(&["10.0.0.0/8"]);
        assert!(
            unlock(&mut state, 1001, KEY, "192.0.2.1").contains("are not allowed for this manager")
        );
        assert_eq!(unlock(&mut state, 1001, KEY, "::ffff:10.1.2.3"), "");
    }

    #[test]
    fn an_absence_ends_the_help() {
        let mut state = enrolled(&[]);
        let goes_down = |node: &mut Node| {
            node.status.as_mut().unwrap().set_state(NodeState::Down);
            node.state_since = Some(at(2000));
        };
        change(&mut state, goes_down);
        let late = unlock(&mut state, 2001 + HOUR, KEY, "192.0.2.1");
        assert!(late.contains("longer than 1h"), "{late}");
        assert_eq!(unlock(&mut state, 2000 + HOUR, KEY, "192.0.2.1"), "");
        // All managers were offline, so the absence was never recorded.
        let mut state = enrolled(&[]);
        let late = unlock(&mut state, 1001 + 26 * HOUR, KEY, "192.0.2.1");
        assert!(late.contains("longer than 1h"), "{late}");
    }

    #[test]
    fn unlocks_are_counted_for_a_day() {
        let mut state = enrolled(&[]);
        assert_eq!(unlock(&mut state, 1001, KEY, "192.0.2.1"), "");
        // Enrolling again doesn't reset the count.
        run(&mut state, enrol(MANAGER)).unwrap();
        assert_eq!(unlock(&mut state, 1002, KEY, "192.0.2.1"), "");
        assert!(unlock(&mut state, 1003, KEY, "192.0.2.1").contains("unlocks per day (2)"));
        assert_eq!(unlock(&mut state, 1001 + 24 * HOUR, KEY, "192.0.2.1"), "");
        let node = state.node(MANAGER).unwrap();
        assert_eq!(node.machine.as_ref().unwrap().unlocks.len(), 2);
    }

    #[test]
    fn policies_have_limits() {
        let mut state = enrolled(&[]);
        let many = vec!["10.0.0.0/8"; MAX_NETWORKS + 1];
        for refused in [
            policy(0, 1, &[]),
            policy(i64::MAX, 1, &[]),
            policy(HOUR, 0, &[]),
            policy(HOUR, MAX_PER_DAY + 1, &[]),
            policy(HOUR, 1, &["10.0.0.0/33"]),
            policy(HOUR, 1, &many),
        ] {
            let refusal = run(&mut state, Op::SetPeerUnlock(refused)).unwrap_err();
            assert_matches!(refusal, Refusal::Invalid { .. });
        }
    }

    #[test]
    fn shares_belong_to_the_present_key() {
        let mut state = enrolled(&[]);
        let note = |epoch| {
            Op::NoteUnlockShares(NoteUnlockShares {
                epoch,
                shares: 5,
                threshold: 3,
            })
        };
        assert_eq!(run(&mut state, note(2)).unwrap_err(), Refusal::Stale);
        run(&mut state, note(3)).unwrap();
        let noted = state.cluster().unwrap().unlock_shares.unwrap();
        assert_eq!(
            (noted.shares, noted.threshold, noted.made_at),
            (5, 3, Some(at(1000)))
        );
        // Older managers couldn't store this record.
        let mut old = bootstrapped();
        let mut cluster = Cluster::clone(old.cluster().unwrap());
        cluster.feature_level = UNLOCK_LEVEL - 1;
        old.set_cluster(cluster);
        assert_matches!(run(&mut old, note(3)), Err(Refusal::Precondition { .. }));
    }
}
