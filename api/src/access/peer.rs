//! The client at the other end of a connection, and the principal that its requests act as.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    sync::SetOnce,
    time::{sleep, timeout},
};
use waxseal_cluster::{
    Refusal,
    access::{Grant, user_actor_name},
    objects::{
        Actor, ApiClient, Role, SocketCredential, UserCredential, actor::Who,
        api_client::Credential,
    },
};

use crate::http::{error::ApiError, state::Api};

/// How often the credential behind an open stream is checked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A stream is closed if the managers can't confirm its credential for this long, because a manager
/// that is cut off would never learn of a revocation.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Who a request acts as.
#[derive(Debug)]
pub(crate) struct Principal {
    /// The identity that commands and audit records carry.
    pub(crate) actor: Actor,
    /// Holds the reason if the credential isn't valid.
    grant: Result<Grant, Refusal>,
}

impl Principal {
    /// Returns what the client may do.
    ///
    /// # Errors
    /// Returns 403 if the credential was revoked or has expired.
    pub(crate) fn grant(&self) -> Result<&Grant, ApiError> {
        self.grant.as_ref().map_err(|why| why.clone().into())
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.grant
            .as_ref()
            .is_ok_and(|grant| grant.role == Role::Admin)
    }
}

/// The client of one connection.
#[derive(Debug)]
pub(crate) struct Peer {
    actor: Actor,
    /// Set if the grant doesn't depend on the cluster's state.
    fixed: Option<Arc<Principal>>,
    /// The grant under which the connection's first stream was opened.
    streaming: SetOnce<Grant>,
}

impl Peer {
    /// A local process on the main socket, or on the restricted socket `socket`.
    pub(crate) fn unix(uid: Option<u32>, socket: Option<SocketCredential>) -> Peer {
        let who = uid.map_or_else(|| Who::Component("api".to_owned()), Who::SocketUid);
        Peer::new(who, None, socket.map(Credential::Socket))
    }

    /// A client that `--tlscacert` accepts, identified by the start of its certificate's hash.
    pub(crate) fn admin_certificate(digest: [u8; 8], address: Option<IpAddr>) -> Peer {
        let digest = hex::encode(digest);
        let who = Who::Component(format!("client certificate sha256:{digest}"));
        Peer::new(who, address, Some(Credential::AdminCertificate(digest)))
    }

    /// A client with a certificate from the access CA.
    pub(crate) fn user(user_id: String, serial: Vec<u8>, address: Option<IpAddr>) -> Peer {
        let who = Who::Component(user_actor_name(&user_id));
        let credential = UserCredential {
            user_id,
            serial,
            name: String::new(),
        };
        Peer::new(who, address, Some(Credential::User(credential)))
    }

    fn new(who: Who, address: Option<IpAddr>, credential: Option<Credential>) -> Peer {
        let client = ApiClient {
            node_id: String::new(),
            address: address.map_or_else(String::new, |ip| ip.to_canonical().to_string()),
            credential,
        };
        let grant = Grant::without_state(&client);
        let actor = Actor {
            who: Some(who),
            client: Some(Box::new(client)),
        };
        let fixed = grant.map(|grant| Principal {
            actor: actor.clone(),
            grant: Ok(grant),
        });
        Peer {
            actor,
            fixed: fixed.map(Arc::new),
            streaming: SetOnce::new(),
        }
    }

    /// Returns the principal of a client that is an administrator regardless of the cluster's
    /// state.
    pub(crate) fn unrestricted(&self) -> Option<&Arc<Principal>> {
        self.fixed.as_ref().filter(|principal| principal.is_admin())
    }

    /// Looks up the client in the current state.
    ///
    /// # Errors
    /// Fails if this node isn't an unlocked manager with a quorum, unless the grant is fixed.
    pub(crate) async fn identify(&self, api: &Api) -> Result<Arc<Principal>, ApiError> {
        if let Some(principal) = &self.fixed {
            return Ok(Arc::clone(principal));
        }
        let now = api.node.now().unix_timestamp();
        let mut actor = self.actor.clone();
        let reading = api.read(move |state| {
            let client = actor.client.get_or_insert_default();
            if let Some(Credential::User(credential)) = &mut client.credential
                && let Some(user) = state.user(&credential.user_id)
            {
                credential.name.clone_from(&user.name);
                actor.who = Some(Who::Component(user_actor_name(&user.name)));
            }
            let grant = state.grant_for(client, now);
            Arc::new(Principal { actor, grant })
        });
        reading.await
    }

    /// Records that the connection carries a stream, which must end if `grant` no longer applies.
    pub(crate) fn watch(&self, grant: &Grant) {
        if self.fixed.is_none() {
            // The first stream's grant decides, since that stream may still be open.
            let _ = self.streaming.set(grant.clone());
        }
    }

    /// Completes when the connection has carried a stream and the client's grant has changed or
    /// can't be confirmed. Requests without a stream don't need this, because each one is checked.
    pub(crate) async fn lost_access(&self, api: &Api) {
        let granted = self.streaming.wait().await;
        loop {
            sleep(RECHECK_INTERVAL).await;
            let confirming = async {
                loop {
                    match self.identify(api).await {
                        Ok(principal) => return principal,
                        // An election takes a moment.
                        Err(_) => sleep(RECHECK_INTERVAL).await,
                    }
                }
            };
            let current = timeout(RECHECK_TIMEOUT, Box::pin(confirming)).await;
            if !current.is_ok_and(|current| current.grant.as_ref() == Ok(granted)) {
                return;
            }
        }
    }
}
