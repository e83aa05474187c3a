//! A method for each route that clients read, which pairs the path with its response type.

use std::{marker::PhantomData, pin::Pin};

use serde::de::DeserializeOwned;
use serde_json::Value;
use waxseal_api_types::{
    audit, ca, certificates, docker, findings, identity, join_tokens, keys, managers, networks,
    nodes, sources, stacks, status, takeover, unlock, users, versions,
};

use crate::{Client, Error, filters, segment};

/// A GET request whose response is a `T`. Await it to send it.
#[must_use = "a request isn't sent until it is awaited"]
#[derive(Debug)]
pub struct Request<'a, T> {
    client: &'a Client,
    path: String,
    response: PhantomData<fn() -> T>,
}

impl<'a, T> Request<'a, T> {
    /// Appends query parameters, which must already be encoded. An empty string adds nothing.
    pub fn query(mut self, query: &str) -> Self {
        if !query.is_empty() {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{separator}{query}", self.path);
        }
        self
    }

    /// Adds the `filters` parameter. Multiple values for a key are alternatives.
    pub fn filters(self, pairs: &[(&str, &[&str])]) -> Self {
        self.query(&filters(pairs))
    }

    /// Keeps the response as JSON, including the fields that `T` doesn't have.
    pub fn raw(self) -> Request<'a, Value> {
        self.client.read(self.path)
    }
}

impl<'a, T: DeserializeOwned + 'a> IntoFuture for Request<'a, T> {
    type Output = Result<T, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.client.get(&self.path).await })
    }
}

impl Client {
    fn read<T>(&self, path: String) -> Request<'_, T> {
        Request {
            client: self,
            path,
            response: PhantomData,
        }
    }
}

/// Defines the methods. An argument is an object's name, ID, or ID prefix.
macro_rules! reads {
    ($($method:ident($($name:ident)?) -> $response:ty = $path:literal;)*) => {
        impl Client {$(
            #[doc = concat!("Returns a request for `GET ", $path, "`.")]
            pub fn $method(&self $(, $name: &str)?) -> Request<'_, $response> {
                self.read(format!($path $(, $name = segment($name))?))
            }
        )*}
    };
}

reads! {
    info() -> docker::InfoSummary = "/info";
    swarm() -> docker::SwarmSummary = "/swarm";
    unlock_key() -> docker::UnlockKeyResponse = "/swarm/unlockkey";
    nodes() -> Vec<docker::Node> = "/nodes";
    node(id) -> docker::Node = "/nodes/{id}";
    services() -> Vec<docker::ServiceSummary> = "/services";
    service(id) -> docker::ServiceSummary = "/services/{id}";
    tasks() -> Vec<docker::TaskSummary> = "/tasks";
    secrets() -> Vec<docker::PayloadSummary> = "/secrets";
    secret(id) -> docker::PayloadSummary = "/secrets/{id}";
    configs() -> Vec<docker::PayloadSummary> = "/configs?omitData=true";
    config(id) -> docker::PayloadSummary = "/configs/{id}";

    status() -> status::NodeStatus = "/waxseal/v1/status";
    health() -> status::Health = "/waxseal/v1/healthz";
    findings() -> findings::Diagnosis = "/waxseal/v1/findings";
    whoami() -> users::ClientRole = "/waxseal/v1/whoami";
    managers() -> managers::Managers = "/waxseal/v1/managers";
    returns() -> nodes::Returns = "/waxseal/v1/returns";
    restored_tasks() -> Vec<versions::RestoredTask> = "/waxseal/v1/restore/tasks";
    task_files() -> nodes::TaskFiles = "/waxseal/v1/task-files";
    peer_unlock() -> unlock::PeerUnlock = "/waxseal/v1/unlock-key/peers";
    root_status() -> ca::RootStatus = "/waxseal/v1/ca";
    certificates() -> certificates::Certificates = "/waxseal/v1/certificates";
    node_certificates() -> Vec<certificates::NodeCertificate> = "/waxseal/v1/nodes/certificates";
    join_tokens() -> Vec<join_tokens::JoinToken> = "/waxseal/v1/join-tokens";
    identity_status() -> identity::IdentityStatus = "/waxseal/v1/identity";
    task_identities(id) -> Vec<identity::TaskIdentity> = "/waxseal/v1/services/{id}/identities";
    users() -> Vec<users::User> = "/waxseal/v1/users";
    stacks() -> Vec<stacks::ConfinedStack> = "/waxseal/v1/stacks";
    audit_status() -> audit::AuditStatus = "/waxseal/v1/audit";
    audit_records() -> audit::AuditPage = "/waxseal/v1/audit/records";
    cluster_keys() -> keys::ClusterKeys = "/waxseal/v1/keys";
    sources() -> Vec<sources::Source> = "/waxseal/v1/sources";
    secret_keys() -> sources::SecretKeys = "/waxseal/v1/secrets/keys";
    secret_origins() -> sources::Origins = "/waxseal/v1/secrets/origins";
    secret_rollouts() -> Vec<versions::Rollout> = "/waxseal/v1/secrets/rollouts";
    config_rollouts() -> Vec<versions::Rollout> = "/waxseal/v1/configs/rollouts";
    secret_certificates() -> Vec<versions::StoredCertificate> = "/waxseal/v1/secrets/certificates";
    config_certificates() -> Vec<versions::StoredCertificate> = "/waxseal/v1/configs/certificates";
    secret_versions(id) -> versions::Versions = "/waxseal/v1/secrets/{id}/versions";
    config_versions(id) -> versions::Versions = "/waxseal/v1/configs/{id}/versions";
    secret_values() -> Vec<versions::CurrentValue> = "/waxseal/v1/secrets/usage";
    config_values() -> Vec<versions::CurrentValue> = "/waxseal/v1/configs/usage";
    unused_secrets() -> Vec<versions::Unused> = "/waxseal/v1/secrets/unused";
    unused_configs() -> Vec<versions::Unused> = "/waxseal/v1/configs/unused";
    network_keys() -> networks::NetworkKeyProgress = "/waxseal/v1/networks/keys";
    takeover_status() -> takeover::TakeoverStatus = "/waxseal/v1/takeover";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Socket;

    #[test]
    fn names_are_escaped_and_parameters_are_joined() {
        let client = Client::new(Socket::at("/unused"));
        assert_eq!(client.node("../a?b").path, "/nodes/..%2Fa%3Fb");
        let request = client.services().query("").query("status=true");
        assert_eq!(
            request.filters(&[("id", &["a"])]).raw().path,
            "/services?status=true&filters=%7B%22id%22%3A%5B%22a%22%5D%7D"
        );
    }
}
