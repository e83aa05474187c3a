//! The state of the engine's session with the gate.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use waxseal_cluster::{
    objects::{Node, NodeDescription},
    random_id,
};
use waxseal_wire::swarmkit::SessionRequest;

/// One session of the engine.
pub(crate) struct Session {
    pub(super) id: String,
    pub(super) certified: Certified,
    /// True if this is the first session of the engine's process.
    pub(super) is_first: bool,
    /// How the engine describes itself, until that is passed on.
    pub(super) description: Mutex<Option<NodeDescription>>,
    /// True once the engine knows its node, with its networks and keys: tasks come after that.
    pub(super) knows_node: watch::Sender<bool>,
    /// The networks in which the engine was sent an address, and when the latest was added.
    pub(super) networks: watch::Sender<(BTreeSet<String>, Instant)>,
    /// True once the engine has sent statuses.
    pub(super) has_reported: watch::Sender<bool>,
    pub(super) ended: CancellationToken,
}

/// The certificate that the engine shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Certified {
    /// The gate has issued it.
    Here,
    /// It is from the time when the engine was a node of its own.
    Before,
}

impl Session {
    pub(super) fn new(certified: Certified, request: SessionRequest) -> Result<Session, Status> {
        Ok(Session {
            id: random_id(getrandom::fill).map_err(|_| Status::internal("no random bytes"))?,
            certified,
            is_first: request.session_id.is_empty(),
            description: Mutex::new(request.description),
            knows_node: watch::Sender::default(),
            networks: watch::Sender::new((BTreeSet::new(), Instant::now())),
            has_reported: watch::Sender::default(),
            ended: CancellationToken::new(),
        })
    }

    /// Returns true while the tasks of an engine that is taken over are not this node's yet.
    pub(super) fn is_arriving(&self, node: Option<&Node>) -> bool {
        self.certified == Certified::Before && node.is_none_or(|node| !node.takes_engine.is_empty())
    }

    /// Ends it, so that the engine opens another one.
    pub(crate) fn end(&self) {
        self.ended.cancel();
    }
}
