//! Connects to other managers, and checks their certificates.

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::RwLock;
use waxseal_ca::{LiveTls, Role};
use waxseal_cluster::{
    State,
    trust::{
        admission::{Admission, Call},
        history,
    },
};
use waxseal_raft::{Dialer, PeerError};
use waxseal_wire::{Credentials, ManagerChannel};

use crate::replica::trust::{Trust, may_have_missed_certificate};

pub(crate) struct ManagerDialer {
    pub(crate) tls: Arc<LiveTls>,
    pub(crate) state: Arc<RwLock<State>>,
    pub(crate) trust: Arc<Trust>,
}

impl Dialer for ManagerDialer {
    fn dial<'a>(
        &'a self,
        addr: &'a str,
        expected: Option<&'a str>,
    ) -> BoxFuture<'a, Result<ManagerChannel, PeerError>> {
        Box::pin(async move {
            let dialed = ManagerChannel::dial(addr, Credentials::Member(&self.tls)).await;
            let channel = dialed.map_err(|error| PeerError::Dial(Arc::new(error)))?;
            let server = channel.server();
            let node_id = server.map_or("", |server| &server.node_id);
            if server.is_none_or(|identity| identity.role != Role::Manager)
                || expected.is_some_and(|id| id != node_id)
            {
                let text = format!("a different node responded at {addr} ({node_id})");
                return Err(PeerError::Unreachable(text));
            }
            if !self.accepts(&channel) {
                return Err(PeerError::Refused(format!(
                    "the certificate of the manager at {addr} is no longer accepted"
                )));
            }
            Ok(channel)
        })
    }

    /// The certificate may have been revoked or superseded since the channel was opened.
    fn accepts(&self, channel: &ManagerChannel) -> bool {
        channel.server().is_none_or(|manager| {
            let leader = self.trust.leader();
            let state = self.state.read();
            let may_be_missed =
                !history::exists(&state) && may_have_missed_certificate(&state, &leader, manager);
            self.trust
                .admit(&state, manager, Call::Serve, may_be_missed)
                == Admission::Accept
        })
    }

    fn credentials_id(&self) -> Vec<u8> {
        let identity = self.tls.identity();
        identity.map_or_else(Vec::new, |identity| identity.serial.as_bytes().to_vec())
    }
}
