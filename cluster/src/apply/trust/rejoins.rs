//! Handles nodes that rejoin by proving that they have the key of a previous certificate.

use crate::{
    Refusal,
    apply::effect::Effect,
    objects::{
        ApproveReturn, Certificate, CertificateInUse, Cluster, GrantReturn, IssuanceState,
        IssuanceStatus, LastReturn, Membership, Node, NodeRole, NodeSpec, NoteReturn, RestoredNode,
        ReturnApproval, SetReturnWindow, ids::is_object_id,
    },
    state::{State, meta::Stamp, replay_levels::RELEASE_0_4_LEVEL},
    trust::rejoin::{
        MAX_PENDING_REJOINS, MAX_REJOIN_WINDOW, may_have_lost_record, may_rejoin_with,
        pending_rejoin, unused_key,
    },
};

impl State {
    /// Records the request of a node that proved possession of its previous key.
    ///
    /// # Errors
    /// Returns [`Refusal::Stale`] if the record has changed since the decision, so that if two
    /// hosts hold the key, only one gets a certificate.
    pub(crate) fn grant_rejoin(
        &mut self,
        op: GrantReturn,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let asked = op.certificate.ok_or(Refusal::missing("certificate"))?;
        let node = self.existing_node(&op.node_id)?;
        let known = node.certificate.as_ref();
        let is_approved_worker = self.feature_level() >= RELEASE_0_4_LEVEL
            && node.return_approval.is_some()
            && node.role() == NodeRole::Worker;
        let may_rejoin = may_rejoin_with(&node, &op.presented_serial)
            || unused_key(self, &node.id, &op.presented_serial).is_some()
            || (node.return_approval.is_some() && may_have_lost_record(self, &op.presented_serial));
        let is_expected =
            known.map_or(is_approved_worker, |cert| cert.serial == op.expected_serial);
        if !is_expected || !(may_rejoin || is_approved_worker) {
            return Err(Refusal::Stale);
        }
        if asked.status.as_ref().map(IssuanceStatus::state) != Some(IssuanceState::Renew) {
            return Err(Refusal::invalid(
                "a rejoin can only be granted for a request in state renew",
            ));
        }
        let certificate = super::certificate::requested(&node, asked.clone())?;
        self.admit_rejoin(&node, &op.presented_serial, &asked, stamp)?;
        let mut new = Node::clone(&node);
        // The presented certificate stays valid until the new one is in use.
        if let Some(known) = known.filter(|cert| cert.serial == op.presented_serial) {
            new.in_use = Some(presented(known, stamp));
        }
        new.last_return = Some(LastReturn {
            presented_serial: op.presented_serial,
            granted_serial: asked.serial.clone(),
            addr: op.addr,
            at: Some(stamp.time),
        });
        new.certificate = Some(certificate);
        new.pending_return = None;
        new.return_approval = None;
        new.meta = stamp.updated(node.meta.as_ref());
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    /// Records that a node is waiting for an operator's approval or may have a clone.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if too many nodes are waiting.
    pub(crate) fn record_rejoin(
        &mut self,
        op: NoteReturn,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        if op.adds_node || op.pending.as_ref().is_some_and(|it| it.is_unverified) {
            self.require_level(RELEASE_0_4_LEVEL, "rejoining with a token")?;
        }
        let node = match self.existing_node(&op.node_id) {
            Err(_) if op.adds_node => self.lost_worker(&op.node_id, stamp)?.into(),
            found => found?,
        };
        let mut new = Node::clone(&node);
        if let Some(mut pending) = op.pending {
            match pending_rejoin(&node, &stamp.time) {
                Some(known) if known.public_key_digest == pending.public_key_digest => {
                    pending.since = known.since;
                }
                Some(_) => {}
                None => self.check_pending_rejoin_limit(stamp)?,
            }
            pending.asked_at = Some(stamp.time);
            pending.since.get_or_insert(stamp.time);
            new.pending_return = Some(pending);
        }
        if let Some(mut clone) = op.clone {
            let count = node.possible_clone.as_ref().map_or(0, |known| known.count);
            clone.count = count.saturating_add(clone.count.max(1));
            clone.at = Some(stamp.time);
            new.possible_clone = Some(clone);
        }
        new.meta = stamp.updated(node.meta.as_ref());
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    /// Returns a new record for a worker that joined after the state that was recovered. Like a
    /// restored worker, it waits for approval, and its values are checked before its first session.
    fn lost_worker(&self, node_id: &str, stamp: &Stamp) -> Result<Node, Refusal> {
        // Lookups prefer IDs, so an arbitrary ID could take the place of another node's hostname.
        if !is_object_id(node_id) {
            return Err(
                Refusal::invalid("this cluster can't have issued the node's ID")
                    .hint("leave the cluster and join again"),
            );
        }
        let mut node = Node {
            id: node_id.to_owned(),
            spec: Some(NodeSpec {
                annotations: Some(Default::default()),
                membership: Membership::Accepted.into(),
                ..NodeSpec::default()
            }),
            restored: Some(RestoredNode {
                at: Some(stamp.time),
                approved_at: None,
            }),
            // Otherwise, the record would be removed like a failed join.
            first_session_at: Some(stamp.time),
            ..Node::default()
        };
        node.require_value_check(self.recovered_at().unwrap_or(stamp.time));
        self.prepare_node(node, stamp)
    }

    fn check_pending_rejoin_limit(&self, stamp: &Stamp) -> Result<(), Refusal> {
        let nodes = self.nodes.values();
        let waiting = nodes.filter(|node| pending_rejoin(node, &stamp.time).is_some());
        if waiting.count() < MAX_PENDING_REJOINS {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "{MAX_PENDING_REJOINS} nodes are already waiting for `waxseal node approve`"
        ))
        .hint("approve or remove some of them, and this node will retry"))
    }

    /// Approves a node that is waiting to rejoin with this key.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] if the node isn't waiting, or is waiting with another key.
    pub(crate) fn approve_rejoin(
        &mut self,
        op: ApproveReturn,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let node = self.existing_node(&op.node_id)?;
        let waits = pending_rejoin(&node, &stamp.time)
            .is_some_and(|pending| pending.public_key_digest == op.public_key_digest);
        if !waits {
            return Err(Refusal::precondition(format!(
                "node {} is not waiting to rejoin with this key",
                op.node_id
            ))
            .hint("run `waxseal node returns` to list the nodes that are waiting"));
        }
        let mut new = Node::clone(&node);
        new.return_approval = Some(ReturnApproval {
            public_key_digest: op.public_key_digest,
            until: Some(
                op.until
                    .ok_or(Refusal::missing("expiration of the approval"))?,
            ),
        });
        new.possible_clone = None;
        new.meta = stamp.updated(node.meta.as_ref());
        Ok(self.set_node(&op.node_id, Some(new)).into())
    }

    pub(crate) fn set_rejoin_window(
        &mut self,
        op: &SetReturnWindow,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let window = op.window.ok_or(Refusal::missing("window"))?;
        let allowed =
            std::time::Duration::try_from(window).is_ok_and(|window| window <= MAX_REJOIN_WINDOW);
        if !allowed {
            return Err(Refusal::invalid("the rejoin window is out of range")
                .hint("specify a value from 0 s to 876000 h"));
        }
        let old = self.cluster.as_deref().ok_or(Refusal::Stale)?;
        let mut new = Cluster::clone(old);
        new.return_window = Some(window);
        new.meta = stamp.updated(old.meta.as_ref());
        Ok(self.set_cluster(new).into())
    }
}

fn presented(known: &Certificate, stamp: &Stamp) -> CertificateInUse {
    CertificateInUse {
        serial: known.serial.clone(),
        public_key_digest: known.public_key_digest.clone(),
        since: Some(stamp.time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            NodeObservation, ObserveNodes, PendingReturn, PossibleClone, RequestCertificate,
            StoreCertificate, command::Op,
        },
        state::change::Applied,
        testing::{at, bootstrapped, command, create_worker, run},
        trust::rejoin::{is_approved, rejoin_window},
    };

    fn certificate(state: IssuanceState, serial: u8) -> Certificate {
        Certificate {
            csr: vec![serial, 1],
            serial: vec![serial],
            public_key_digest: vec![serial, 9],
            certificate: b"pem".to_vec(),
            not_after: Some(at(900)),
            status: Some(IssuanceStatus {
                state: state.into(),
                err: String::new(),
            }),
            ..Certificate::default()
        }
    }

    fn issue(state: &mut State, serial: u8) {
        let request = Op::RequestCertificate(RequestCertificate {
            node_id: "w1".into(),
            certificate: Some(certificate(IssuanceState::Renew, serial)),
        });
        // Respect the minimum interval between renewals.
        let now = 1000 + 10 * i64::from(serial);
        state.apply(command(now, request)).unwrap();
        store(state, serial);
    }

    fn store(state: &mut State, serial: u8) {
        let store = StoreCertificate {
            node_id: "w1".into(),
            certificate: Some(certificate(IssuanceState::Issued, serial)),
        };
        run(state, Op::StoreCertificate(store)).unwrap();
    }

    fn session(state: &mut State, serial: u8) {
        let nodes = vec![NodeObservation {
            node_id: "w1".into(),
            session_started: true,
            session_serial: vec![serial],
            ..NodeObservation::default()
        }];
        run(state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
    }

    fn grant(state: &mut State, presented: u8, expected: u8, new: u8) -> Result<Applied, Refusal> {
        let op = Op::GrantReturn(GrantReturn {
            node_id: "w1".into(),
            presented_serial: vec![presented],
            certificate: Some(certificate(IssuanceState::Renew, new)),
            addr: "192.0.2.7".into(),
            expected_serial: vec![expected],
        });
        run(state, op)
    }

    fn note(state: &mut State, id: &str, key: u8, clone: bool) -> Result<Applied, Refusal> {
        let pending = PendingReturn {
            public_key_digest: vec![key],
            ..PendingReturn::default()
        };
        let op = Op::NoteReturn(NoteReturn {
            node_id: id.into(),
            pending: (!clone).then_some(pending),
            clone: clone.then(|| PossibleClone {
                serial: vec![key],
                ..PossibleClone::default()
            }),
            adds_node: false,
        });
        run(state, op)
    }

    fn with_worker(serial: u8) -> State {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        issue(&mut state, serial);
        state
    }

    fn worker(state: &State) -> Node {
        state.node("w1").unwrap().as_ref().clone()
    }

    #[test]
    fn a_replaced_certificate_cannot_be_used_to_rejoin() {
        let mut state = with_worker(1);
        session(&mut state, 1);
        issue(&mut state, 2);
        session(&mut state, 2);
        assert_eq!(grant(&mut state, 1, 2, 3).unwrap_err(), Refusal::Stale);
        assert_eq!(grant(&mut state, 9, 2, 3).unwrap_err(), Refusal::Stale);
        assert!(grant(&mut state, 2, 2, 3).is_ok());
    }

    #[test]
    fn an_unused_certificate_does_not_replace_the_one_in_use() {
        let mut state = with_worker(1);
        session(&mut state, 1);
        issue(&mut state, 2);
        // Neither an unsigned request nor an unused certificate replaces the certificate in use.
        grant(&mut state, 1, 2, 3).unwrap();
        assert_eq!(worker(&state).in_use.unwrap().serial, [1]);
        grant(&mut state, 1, 3, 4).unwrap();
        store(&mut state, 4);
        session(&mut state, 4);
        assert_eq!(grant(&mut state, 1, 4, 5).unwrap_err(), Refusal::Stale);
    }

    #[test]
    fn only_one_of_two_holders_of_a_key_is_granted() {
        let mut state = with_worker(1);
        grant(&mut state, 1, 1, 2).unwrap();
        assert_eq!(grant(&mut state, 1, 1, 3).unwrap_err(), Refusal::Stale);
        let record = worker(&state);
        assert_eq!(record.certificate.unwrap().serial, [2]);
        let last = record.last_return.unwrap();
        assert_eq!(
            (last.presented_serial, last.granted_serial),
            (vec![1], vec![2])
        );
    }

    #[test]
    fn a_session_with_an_older_certificate_changes_nothing() {
        let mut state = with_worker(1);
        issue(&mut state, 2);
        session(&mut state, 1);
        assert_eq!(worker(&state).in_use, None);
        session(&mut state, 2);
        session(&mut state, 1);
        assert_eq!(worker(&state).in_use.unwrap().serial, [2]);
    }

    #[test]
    fn an_operator_approves_a_node_by_its_key() {
        let mut state = with_worker(1);
        let approve = |state: &mut State, key: u8, at_second| {
            let op = Op::ApproveReturn(ApproveReturn {
                node_id: "w1".into(),
                public_key_digest: vec![key],
                until: Some(at(1_500)),
            });
            state.apply(command(at_second, op))
        };
        assert!(approve(&mut state, 7, 1000).is_err(), "nobody waits");
        note(&mut state, "w1", 7, false).unwrap();
        note(&mut state, "w1", 7, true).unwrap();
        assert!(approve(&mut state, 8, 1000).is_err(), "another key");
        let late =
            1001 + i64::try_from(crate::trust::rejoin::PENDING_REJOIN_LIFETIME.as_secs()).unwrap();
        assert!(approve(&mut state, 7, late).is_err(), "long ago");
        approve(&mut state, 7, 1000).unwrap();
        let record = worker(&state);
        assert_eq!(record.possible_clone, None);
        assert!(is_approved(&record, &[7], &at(1_499)));
        assert!(!is_approved(&record, &[7], &at(1_500)));
        assert!(!is_approved(&record, &[8], &at(1_001)));
        grant(&mut state, 1, 1, 2).unwrap();
        let record = worker(&state);
        assert_eq!(
            (record.pending_return, record.return_approval),
            (None, None)
        );
    }

    #[test]
    fn the_number_of_waiting_nodes_is_limited() {
        let mut state = bootstrapped();
        let id = |number: usize| format!("n{number}");
        for number in 0..=MAX_PENDING_REJOINS {
            run(&mut state, create_worker(&id(number))).unwrap();
        }
        for number in 0..MAX_PENDING_REJOINS {
            note(&mut state, &id(number), 1, false).unwrap();
        }
        assert!(note(&mut state, &id(MAX_PENDING_REJOINS), 1, false).is_err());
        // Nodes that are already waiting can retry, and a possible clone is always recorded.
        note(&mut state, &id(3), 1, false).unwrap();
        note(&mut state, &id(MAX_PENDING_REJOINS), 1, true).unwrap();
        note(&mut state, &id(MAX_PENDING_REJOINS), 1, true).unwrap();
        let noted = state.node(&id(MAX_PENDING_REJOINS)).unwrap();
        assert_eq!(noted.possible_clone.as_ref().unwrap().count, 2);
    }

    const LOST: &str = "0123456789abcdefghijklmno";

    fn claim(state: &mut State, id: &str) -> Result<Applied, Refusal> {
        let op = Op::NoteReturn(NoteReturn {
            node_id: id.into(),
            pending: Some(PendingReturn {
                public_key_digest: vec![7],
                is_unverified: true,
                ..PendingReturn::default()
            }),
            clone: None,
            adds_node: true,
        });
        run(state, op)
    }

    #[test]
    fn a_lost_worker_is_not_added_with_a_removed_id_or_a_hostname_or_for_older_managers() {
        let mut state = bootstrapped();
        claim(&mut state, "db1").unwrap_err();
        let mut old = bootstrapped();
        let mut cluster = Cluster::clone(old.cluster().unwrap());
        cluster.feature_level = RELEASE_0_4_LEVEL - 1;
        old.set_cluster(cluster);
        claim(&mut old, LOST).unwrap_err();
        claim(&mut state, LOST).unwrap();
        let removal = crate::objects::RemoveNode {
            node_id: LOST.into(),
            ..Default::default()
        };
        run(&mut state, Op::RemoveNode(removal)).unwrap();
        claim(&mut state, LOST).unwrap_err();
    }

    #[test]
    fn a_lost_worker_gets_one_certificate_after_its_key_is_approved() {
        let mut state = bootstrapped();
        claim(&mut state, LOST).unwrap();
        let added = state.node(LOST).unwrap();
        assert!(crate::awaits_approval(added) && added.unsaved_values.is_some());
        assert_eq!(added.role(), NodeRole::Worker);
        let grant = |serial| {
            Op::GrantReturn(GrantReturn {
                node_id: LOST.into(),
                presented_serial: vec![1],
                certificate: Some(certificate(IssuanceState::Renew, serial)),
                addr: "192.0.2.7".into(),
                expected_serial: vec![1],
            })
        };
        assert_eq!(run(&mut state, grant(2)).unwrap_err(), Refusal::Stale);
        let approval = ApproveReturn {
            node_id: LOST.into(),
            public_key_digest: vec![7],
            until: Some(at(1_500)),
        };
        run(&mut state, Op::ApproveReturn(approval)).unwrap();
        run(&mut state, grant(2)).unwrap();
        assert_eq!(run(&mut state, grant(3)).unwrap_err(), Refusal::Stale);
    }

    #[test]
    fn the_window_is_bounded() {
        let mut state = bootstrapped();
        let set = |state: &mut State, seconds| {
            let window = Some(prost_types::Duration { seconds, nanos: 0 });
            run(state, Op::SetReturnWindow(SetReturnWindow { window }))
        };
        assert!(set(&mut state, -1).is_err());
        assert!(set(&mut state, i64::MAX).is_err());
        let window = |state: &State| rejoin_window(state.cluster().unwrap());
        assert_eq!(window(&state), crate::trust::rejoin::DEFAULT_REJOIN_WINDOW);
        set(&mut state, 0).unwrap();
        assert!(window(&state).is_zero());
    }
}
