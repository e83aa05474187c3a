//! Delivers the unlock key, and records that a client has it.

use std::{sync::Arc, time::Duration};

use axum::{extract::State, response::Response};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::timeout;
use waxseal_api_types::ErrorReason;
use waxseal_autolock::UnlockKey;
use waxseal_cluster::{
    State as ClusterState,
    objects::{AcknowledgeKeyChange, Actor, Cluster as ClusterObject, command::Op},
    trust::unlock_key,
};

use crate::{
    cluster::ClusterError,
    http::{
        error::ApiError,
        extract::{Caller, Params},
        respond,
        state::ApiState,
    },
};

/// How long to wait for the leader before using this manager's own copy. It covers an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// How long recording a delivery may delay it.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

const MAY_BE_OUTDATED: &str = "The swarm does not have a leader, so this manager's unlock key may \
    be outdated. To print it anyway, run \"waxseal swarm unlock-key\" on this host.";

/// The cluster's unlock key. It is empty while autolock is off.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "UnlockKey")]
#[serde(rename_all = "PascalCase")]
pub(super) struct Shown<'a> {
    unlock_key: &'a str,
    /// True if this manager has no quorum, so that the others may have changed the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    may_be_outdated: Option<bool>,
}

/// Handles `GET /swarm/unlockkey`.
pub(super) async fn read(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    params: Params,
) -> Result<Response, ApiError> {
    let Some(cluster) = confirmed_cluster(&api, &actor).await? else {
        return read_without_quorum(&api, &actor, params.lenient_bool("allowOutdated"));
    };
    let key = key_of(&cluster)?;
    let response = respond_with(key.as_ref(), false)?;
    // Waxseal's CLI reports the delivery itself, after it has printed the key.
    let delivers = key.is_some() && !params.lenient_bool("keepUndelivered");
    if delivers && cluster.key_change_unacknowledged {
        // The client needs the key even if this fails. The key then still counts as undelivered.
        let _ = timeout(RECORD_TIMEOUT, acknowledge(&api, actor, &cluster)).await;
    }
    Ok(response)
}

/// Returns the cluster's unlock key, or `None` while autolock is off.
pub(crate) fn key_of(cluster: &ClusterObject) -> Result<Option<UnlockKey>, ApiError> {
    let record = cluster.unlock_key.as_ref().filter(|it| !it.key.is_empty());
    let key = record.map(|it| UnlockKey::from_slice(&it.key)).transpose();
    key.map_err(|error| ApiError::internal(error.to_string()))
}

/// Records that a client knows about the latest change to this cluster's unlock key.
pub(crate) async fn acknowledge(
    api: &ApiState,
    actor: Actor,
    cluster: &ClusterObject,
) -> Result<(), ApiError> {
    let epoch = unlock_key::epoch(cluster);
    let op = Op::AcknowledgeKeyChange(AcknowledgeKeyChange { epoch });
    api.propose(actor, op).await.map(drop)
}

/// Returns `None` if there is no quorum and the client may read the key anyway. Only the main socket
/// allows that, because a manager that is cut off can't learn that a remote client lost its access.
async fn confirmed_cluster(
    api: &ApiState,
    actor: &Actor,
) -> Result<Option<Arc<ClusterObject>>, ApiError> {
    if (actor.client.as_ref()).is_none_or(|client| client.credential.is_some()) {
        return api.cluster_object().await.map(Some);
    }
    let reading = api.store.read(|state| state.cluster().cloned());
    match timeout(LEADER_TIMEOUT, reading).await {
        Ok(Err(ClusterError::NoLeader | ClusterError::Unavailable(_))) | Err(_) => Ok(None),
        Ok(outcome) => Ok(Some(outcome?.ok_or(ClusterError::Preparing)?)),
    }
}

/// Returns a possibly outdated key only if the client opts in. The Docker CLI wouldn't show the
/// warning, and a script could overwrite the current key.
fn read_without_quorum(
    api: &ApiState,
    actor: &Actor,
    allows_outdated: bool,
) -> Result<Response, ApiError> {
    let (mut cluster, mut has_others) = (None, false);
    api.store
        .with_applied_state(0, &mut |state: &ClusterState| {
            cluster = state.cluster().cloned();
            has_others = unlock_key::managers(state).count() > 1;
        });
    // Without a quorum, this manager can't confirm that autolock is off.
    let key = cluster.map(|it| key_of(&it)).transpose()?.flatten();
    let key = key.ok_or(ClusterError::NoLeader)?;
    if has_others && !allows_outdated {
        let error = ClusterError::Internal(MAY_BE_OUTDATED.to_owned());
        return Err(error.because(ErrorReason::NoLeader).into());
    }
    // The audit record waits in memory for a leader, so a crash would lose it.
    tracing::warn!(client = ?actor.who, "a client read the unlock key while there was no quorum");
    respond_with(Some(&key), has_others)
}

fn respond_with(key: Option<&UnlockKey>, may_be_outdated: bool) -> Result<Response, ApiError> {
    let text = key.map(UnlockKey::to_text);
    respond::ok(&Shown {
        unlock_key: text.as_ref().map_or("", |text| text),
        may_be_outdated: may_be_outdated.then_some(true),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use waxseal_cluster::objects::{Role, SocketCredential};

    use super::*;
    use crate::{
        Server,
        access::peer::Peer,
        testing::{Client, FakeCluster},
    };

    async fn update(client: &Client, spec: Value) {
        let version = client.get("/swarm").await.json()["Version"]["Index"].take();
        let path = format!("/swarm/update?version={version}");
        assert_eq!(client.post(&path, &spec).await.status, 200);
    }

    async fn with_autolock() -> (Arc<FakeCluster>, Client) {
        let cluster = FakeCluster::manager().await;
        let client = Client::of(&cluster);
        let spec = json!({"EncryptionConfig": {"AutoLockManagers": true}});
        update(&client, spec).await;
        (cluster, client)
    }

    #[tokio::test]
    async fn reading_the_unlock_key_delivers_it_but_does_not_dismiss_its_loss() {
        let (cluster, client) = with_autolock().await;
        let dismiss = async || {
            let response = client.send("POST", "/waxseal/v1/autolock/dismiss", "");
            assert_eq!(response.await.status, 204);
        };
        dismiss().await;
        assert!(cluster.look(ClusterState::is_unlock_key_undelivered));
        client.get("/swarm/unlockkey").await;
        assert!(!cluster.look(ClusterState::is_unlock_key_undelivered));

        for _ in 0..2 {
            let spec = json!({"EncryptionConfig": {"AutoLockManagers": false}});
            update(&client, spec).await;
            let key = client.get("/swarm/unlockkey").await.json();
            assert_eq!(key, json!({"UnlockKey": ""}));
            assert!(cluster.look(ClusterState::has_lost_autolock));
        }
        dismiss().await;
        assert!(!cluster.look(ClusterState::has_lost_autolock));
    }

    #[tokio::test]
    async fn a_client_can_report_the_delivery_after_it_has_read_the_key() {
        let (cluster, client) = with_autolock().await;
        let read = client.get("/swarm/unlockkey?keepUndelivered=1").await;
        let other = UnlockKey::from_slice(&[7; 32]).unwrap().to_text();
        for key in [json!(*other), read.json()["UnlockKey"].take()] {
            assert!(cluster.look(ClusterState::is_unlock_key_undelivered));
            let body = json!({"unlock_key": key});
            let response = client.post("/waxseal/v1/unlock-key/delivered", &body);
            assert_eq!(response.await.status, 204);
        }
        assert!(!cluster.look(ClusterState::is_unlock_key_undelivered));
    }

    #[tokio::test]
    async fn only_the_main_socket_gets_the_unlock_key_without_a_quorum() {
        let (cluster, client) = with_autolock().await;
        let server = Server::new(Arc::clone(&cluster).into());
        let socket = SocketCredential {
            role: Role::Admin.into(),
            ..SocketCredential::default()
        };
        let peers = [
            Peer::unix(Some(0), Some(socket)),
            Peer::admin_certificate([1; 8], None),
        ];
        let others = peers.map(|peer| Client::over(server.service_for(peer)));
        let key = client.get("/swarm/unlockkey").await.json();
        for other in &others {
            assert_eq!(other.get("/swarm/unlockkey").await.json(), key);
        }
        cluster.refuse(|| ClusterError::NoLeader);
        assert_eq!(client.get("/swarm/unlockkey").await.json(), key);
        for other in &others {
            assert!(other.get("/swarm/unlockkey").await.status.is_server_error());
        }
        cluster.refuse(|| ClusterError::Locked);
        assert_eq!(client.get("/swarm/unlockkey").await.status, 503);
    }
}
