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

pub(crate) struct Session {
    pub(crate) id: String,
    pub(crate) certified: CertificateOrigin,
    /// Whether this is the engine process's first session.
    pub(super) is_first: bool,
    /// Whether the engine has just joined, so that it has no tasks to report or restart.
    pub(super) is_new_member: bool,
    /// The engine's description of itself, until it is forwarded.
    pub(crate) description: Mutex<Option<NodeDescription>>,
    /// True once the engine has been sent its node, networks, and keys. Tasks are sent after that.
    pub(super) knows_node: watch::Sender<bool>,
    /// The networks in which the engine has been sent an address, and when the latest was added.
    pub(super) networks: watch::Sender<(BTreeSet<String>, Instant)>,
    /// True once the engine has sent its statuses, if it can have any.
    pub(super) has_reported: watch::Sender<bool>,
    /// Canceled once the session's stream has ended, such as when the engine stops.
    pub(crate) closed: CancellationToken,
    pub(super) ended: CancellationToken,
}

/// The origin of the certificate that the engine presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CertificateOrigin {
    /// The gate issued the certificate.
    Here,
    /// The certificate dates from when the engine was a separate node.
    Before,
}

impl Session {
    pub(super) fn new(
        certified: CertificateOrigin,
        request: SessionRequest,
        is_new_member: bool,
    ) -> Result<Session, Status> {
        Ok(Session {
            id: random_id(getrandom::fill)
                .map_err(|_| Status::internal("the system's random number generator failed"))?,
            certified,
            is_first: request.session_id.is_empty(),
            is_new_member,
            description: Mutex::new(request.description),
            knows_node: watch::Sender::default(),
            networks: watch::Sender::new((BTreeSet::new(), Instant::now())),
            has_reported: watch::Sender::new(is_new_member),
            closed: CancellationToken::new(),
            ended: CancellationToken::new(),
        })
    }

    /// Returns true during a takeover, until the engine's tasks are reassigned to this node.
    pub(super) fn is_arriving(&self, node: Option<&Node>) -> bool {
        self.certified == CertificateOrigin::Before
            && node.is_none_or(|node| !node.takes_engine.is_empty())
    }

    /// Ends the session so that the engine opens a new one.
    pub(crate) fn end(&self) {
        self.ended.cancel();
    }
}
