//! Takes over a swarm from Docker's managers, and records the steps of giving it back.
//!
//! A stock manager's node keeps its ID and role, so its tasks keep running. The Waxseal daemon on
//! that host becomes the node, and the host's Docker Engine moves behind the daemon's gate.

use prost_types::Timestamp;

use super::effect::Effect;
use crate::{
    Refusal,
    objects::{
        Certificate, CertificateOrigin, Cluster, EngineMove, GiveBack, ManagerStatus, Node,
        NodeRole, NodeState, ReturningManager, Takeover,
        command::Op,
        give_back::Step,
        names::{hostname, node_name},
        nodes::{desired_role, node_state},
    },
    state::{
        State,
        certificates::{Record, SUPERSEDED_GRACE_SECS},
        meta::Stamp,
    },
    trust::floor,
};

/// A Waxseal daemon that takes over a stock manager's node.
pub struct Successor {
    /// The stock manager's node ID.
    pub node_id: String,
    /// The daemon's manager certificate.
    pub certificate: Certificate,
    /// Set for the one daemon that starts the Raft group. The others join it.
    pub manager_status: Option<ManagerStatus>,
    /// The gate that the running Docker Engine moves to. `None` if the engine was stopped.
    pub gate: Option<EngineMove>,
    /// The engine's own manager certificate, in case the imported state lacks it.
    pub engine_certificate: Option<Certificate>,
}

impl State {
    /// Turns a state that was imported from a stock swarm into the state that Waxseal starts with.
    /// A stock manager without a successor becomes a worker that must join again.
    ///
    /// # Errors
    /// Returns [`Refusal`] if the state has no cluster, or a successor's node isn't a manager.
    pub fn take_over(&mut self, successors: Vec<Successor>, now: Timestamp) -> Result<(), Refusal> {
        let cluster = self.cluster.as_deref().ok_or(Refusal::missing("cluster"))?;
        let mut cluster = cluster.clone();
        let is_manager = |node: &Node| node.role() == NodeRole::Manager;
        for successor in &successors {
            let node = self.existing_node(&successor.node_id)?;
            if !is_manager(&node) {
                let name = node_name(&node);
                return Err(Refusal::precondition(format!("{name} is not a manager")));
            }
        }
        self.version += 1;
        let stamp = Stamp {
            version: self.version,
            time: now,
        };
        let managers = self.nodes().filter(|node| is_manager(node));
        let managers: Vec<_> = managers.map(|node| Node::clone(node)).collect();
        cluster.takeover = Some(Takeover {
            at: Some(now),
            stock_managers: managers.iter().map(|it| hostname(it).to_owned()).collect(),
            ..Takeover::default()
        });
        self.set_cluster(cluster);
        for mut node in managers {
            let successor = successors
                .iter()
                .find(|successor| successor.node_id == node.id);
            let extra = successor.and_then(|successor| successor.engine_certificate.as_ref());
            self.supersede_stock_certificates(&node.id, extra, &stamp);
            match successor {
                Some(successor) => {
                    succeed(&mut node, successor);
                    self.record_first_certificate(&node, &stamp);
                }
                None => self.retire_stock_manager(&mut node, &stamp),
            }
            self.set_node(&node.id.clone(), Some(node));
        }
        // As after a leader change, a node is ready only once it has a session with this cluster.
        let ready = self
            .nodes()
            .filter(|node| node_state(node) == NodeState::Ready);
        for mut node in ready.map(|node| Node::clone(node)).collect::<Vec<_>>() {
            let status = node.status.get_or_insert_default();
            status.set_state(NodeState::Unknown);
            "no contact since the takeover".clone_into(&mut status.message);
            self.set_node(&node.id.clone(), Some(node));
        }
        self.last_time = Some(now);
        Ok(())
    }

    /// Separates a takeover from an earlier attempt on a host that was lost. Managers that have
    /// part of that attempt's log are rejected until they discard it.
    pub fn skip_incarnation(&mut self) {
        if let Some(old) = self.cluster.as_deref() {
            self.set_cluster(Cluster {
                incarnation: old.incarnation + 1,
                ..old.clone()
            });
        }
    }

    /// Invalidates the certificates with which a Docker Engine could act as a manager.
    fn supersede_stock_certificates(
        &mut self,
        node_id: &str,
        extra: Option<&Certificate>,
        stamp: &Stamp,
    ) {
        let known = self.certificates.of_node(node_id);
        let known: Vec<_> = known.map(|record| Record::clone(record)).collect();
        let extra = extra.and_then(|extra| Record::from_certificate(node_id, extra));
        for mut record in extra.into_iter().chain(known) {
            record.origin = CertificateOrigin::Unknown;
            record.superseded_at = stamp.time.seconds - SUPERSEDED_GRACE_SECS;
            self.certificates.put(record);
        }
    }

    fn retire_stock_manager(&self, node: &mut Node, stamp: &Stamp) {
        node.set_role(NodeRole::Worker);
        let spec = node.spec.get_or_insert_default();
        spec.set_desired_role(NodeRole::Worker);
        let status = node.status.get_or_insert_default();
        status.set_state(NodeState::Unknown);
        "this node was a Docker manager: leave the swarm and join again"
            .clone_into(&mut status.message);
        node.meta = stamp.updated(node.meta.as_ref());
        node.spec_changed = self.version_of_spec(stamp);
    }

    /// Returns the record of the takeover, until an operator finishes it.
    pub fn takeover(&self) -> Option<&Takeover> {
        self.cluster.as_deref()?.takeover.as_ref()
    }

    /// Returns the managers on whose hosts the operator must still confirm the way back.
    pub fn unconfirmed_managers(&self) -> impl Iterator<Item = &Node> {
        let confirmed = self
            .takeover()
            .map_or(&[][..], |takeover| &takeover.returning);
        let nodes = self.nodes.values().map(|node| &**node);
        nodes
            .filter(|node| [node.role(), desired_role(node)].contains(&NodeRole::Manager))
            .filter(move |node| confirmed.iter().all(|manager| manager.node_id != node.id))
    }

    /// Rejects changes while the state is being handed to Docker, which would never see them.
    pub(super) fn check_not_frozen(&self, op: &Op) -> Result<(), Refusal> {
        let Some(cluster) = self.cluster.as_deref() else {
            return Ok(());
        };
        let is_frozen = self.takeover().is_some_and(Takeover::is_frozen);
        let is_allowed = match op {
            Op::GiveBack(_) => true,
            // These change only the audit log, which Docker doesn't get.
            Op::NoteAccess(_) | Op::NoteIdentities(_) | Op::StartAudit(_) => true,
            // Docker doesn't get these either.
            Op::SetRecovery(_) | Op::RecordLeadership(_) => true,
            // `--force-new-cluster` restores the quorum that canceling needs.
            Op::UpdateCluster(op) => {
                let new = op.cluster.as_ref();
                new.is_some_and(|new| new.incarnation > cluster.incarnation)
            }
            _ => false,
        };
        if is_frozen && !is_allowed {
            return Err(Refusal::precondition(
                "the swarm is being given back to Docker and accepts no changes",
            )
            .hint("try again with Docker's managers, or run `waxseal takeover status`"));
        }
        Ok(())
    }

    pub(super) fn give_back(&mut self, op: GiveBack) -> Result<Effect, Refusal> {
        let mut takeover = self.takeover().cloned().ok_or_else(|| {
            Refusal::precondition(
                "this swarm wasn't taken over from Docker, or the takeover was finished",
            )
        })?;
        match op.step() {
            Step::Confirm | Step::Freeze if takeover.is_frozen() => {}
            Step::Confirm => {
                self.existing_node(&op.node_id)?;
                takeover
                    .returning
                    .retain(|manager| manager.node_id != op.node_id);
                takeover.returning.push(ReturningManager {
                    node_id: op.node_id,
                    can_start_alone: op.can_start_alone,
                });
            }
            Step::Freeze => takeover.first_to_return = self.choose_first_to_return(&takeover)?,
            Step::Cancel if takeover.is_frozen() => {
                return Err(Refusal::precondition(
                    "the swarm is already being given back to Docker. If the first host to return \
                     is lost and no Docker Engine has become a manager, add --force",
                ));
            }
            Step::Cancel | Step::ForceCancel => {
                takeover.returning.clear();
                takeover.first_to_return.clear();
            }
        }
        Ok(self.set_takeover(Some(takeover)))
    }

    fn choose_first_to_return(&self, takeover: &Takeover) -> Result<String, Refusal> {
        if floor::is_release_due(self) || self.unconfirmed_managers().next().is_some() {
            return Err(Refusal::Stale);
        }
        let is_manager = |manager: &&ReturningManager| {
            let node = self.node(&manager.node_id);
            node.is_some_and(|node| {
                node.role() == NodeRole::Manager && desired_role(node) == NodeRole::Manager
            })
        };
        let managers = takeover.returning.iter().filter(is_manager);
        let first = managers.max_by_key(|manager| manager.can_start_alone);
        Ok(first.ok_or(Refusal::Stale)?.node_id.clone())
    }

    pub(super) fn finish_takeover(&mut self) -> Result<Effect, Refusal> {
        if self.takeover().is_some_and(|it| !it.returning.is_empty()) {
            return Err(Refusal::precondition(
                "a manager is waiting to give the swarm back to Docker",
            )
            .hint("run `waxseal takeover cancel` first"));
        }
        Ok(self.set_takeover(None))
    }

    fn set_takeover(&mut self, takeover: Option<Takeover>) -> Effect {
        let Some(old) = self.cluster.as_deref() else {
            return Effect::default();
        };
        let new = Cluster {
            takeover,
            ..old.clone()
        };
        self.set_cluster(new).into()
    }
}

fn succeed(node: &mut Node, successor: &Successor) {
    let certificate = successor.certificate.clone();
    let ends = [node.certified_until, certificate.not_after].into_iter();
    node.certified_until = ends.flatten().max_by_key(|end| end.seconds);
    node.certificate = Some(certificate);
    node.in_use = None;
    node.manager_status.clone_from(&successor.manager_status);
    node.engine_move.clone_from(&successor.gate);
    if successor.gate.is_some() {
        node.takes_engine.clone_from(&node.id);
    }
}
