//! Forwards token requests from a task's Workload API socket to the leader.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use waxseal_cluster::identity::check_audiences;
use waxseal_wire::{
    ManagerChannel,
    waxseal::{IdentityRequest, SignIdentitiesRequest, TokenRequest},
};
use waxseal_workload::{TokenError, TokenSigner};

use super::view::View;
use crate::node_certificate::certificate::call_with_timeout;

/// What the sockets know about the leader.
#[derive(Default)]
pub(super) struct Leader {
    /// The current session's connection.
    pub(super) channel: Mutex<Option<ManagerChannel>>,
    /// The latest view. It outlives its session, so that cached tokens stay current.
    pub(super) view: Mutex<Option<Arc<View>>>,
}

/// Gets tokens for one task. The socket determines the task, so it can't ask for another's tokens.
pub(super) struct TaskTokens {
    pub(super) leader: Arc<Leader>,
    pub(super) task_id: String,
    pub(super) service_id: String,
}

impl TaskTokens {
    async fn request(&self, audiences: Vec<String>) -> Result<String, TokenError> {
        check_audiences(&audiences).map_err(TokenError::Invalid)?;
        let unavailable = |reason: &str| {
            TokenError::Unavailable(format!("cannot get a token: {reason}; try again later"))
        };
        let channel = self.leader.channel.lock().clone();
        let channel = channel.ok_or_else(|| unavailable("this node has no manager"))?;
        let request = SignIdentitiesRequest {
            requests: vec![IdentityRequest {
                task_id: self.task_id.clone(),
                csr: Vec::new(),
                tokens: vec![TokenRequest { audiences }],
            }],
        };
        let mut client = channel.identities();
        let response = call_with_timeout(request, |request| client.sign(request)).await;
        let mut response = response.map_err(|status| unavailable(status.message()))?;
        let mut signed = response.identities.pop().unwrap_or_default();
        if !signed.refusal.is_empty() {
            return Err(TokenError::Denied(signed.refusal));
        }
        let token = signed.tokens.pop();
        token.ok_or_else(|| unavailable("the manager's response is incomplete"))
    }
}

impl TokenSigner for TaskTokens {
    fn sign(&self, audiences: Vec<String>) -> BoxFuture<'_, Result<String, TokenError>> {
        Box::pin(self.request(audiences))
    }

    fn generation(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        if let Some(view) = &*self.leader.view.lock() {
            let service = view.service_generation(&self.service_id);
            (view.message.token_generation, service).hash(&mut hasher);
        }
        hasher.finish()
    }
}
