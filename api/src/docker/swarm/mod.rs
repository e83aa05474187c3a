//! The `/swarm` routes.

mod address;
pub(crate) mod ca;
mod forced;
mod join;
mod overlay;
pub(crate) mod signer;
pub(crate) mod unlock_key;
mod update;

pub(crate) use address::normalize_remote_addr;

use axum::{extract::State, response::Response};
use http::StatusCode;

use crate::{
    LeaveMode,
    cluster::{ClusterError, dry_run},
    http::{
        error::{ApiError, NOT_A_MANAGER, NOT_PART},
        extract::{Json, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::swarm::{Swarm, UnlockBody},
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/swarm",
            Permission::ReadSwarm,
            doc("Inspect the cluster").dry_run().returns::<Swarm>(),
            inspect,
        )
        .post(
            "/swarm/init",
            Permission::Audited("swarm.init"),
            doc("Create a cluster and return this node's ID")
                .dry_run()
                .returns::<String>(),
            join::init,
        )
        .post(
            "/swarm/join",
            Permission::Audited("node.join"),
            doc("Join a cluster").empty(),
            join::join,
        )
        .post(
            "/swarm/leave",
            Permission::LEAVE,
            doc("Leave the cluster")
                .dry_run()
                .query(&["force", "discardUnsaved"])
                .empty(),
            leave,
        )
        .post(
            "/swarm/update",
            Permission::Admin,
            doc("Update the cluster's settings, or rotate tokens or the unlock key")
                .dry_run()
                .query(&[
                    "version",
                    "rotateWorkerToken",
                    "rotateManagerToken",
                    "rotateManagerUnlockKey",
                ])
                .empty(),
            update::update,
        )
        .get(
            "/swarm/unlockkey",
            Permission::Audited("unlock_key.read"),
            doc("Get the unlock key")
                .query(&["allowOutdated", "keepUndelivered"])
                .returns::<unlock_key::Shown>(),
            unlock_key::read,
        )
        .post(
            "/swarm/unlock",
            Permission::Audited("node.unlock"),
            doc("Unlock this manager").empty(),
            unlock,
        )
}

async fn inspect(State(api): State<ApiState>) -> Result<Response, ApiError> {
    let cluster = api.cluster_object().await?;
    if dry_run::is_active() {
        // Reading the tokens would need an audit record.
        return respond::ok(&Swarm::with_empty_tokens(&cluster, api.node.now()));
    }
    respond::ok(&Swarm::with_tokens(&cluster, api.node.now()))
}

async fn leave(State(api): State<ApiState>, params: Params) -> Result<Response, ApiError> {
    let [force, discard_unsaved] = ["force", "discardUnsaved"].map(|key| params.lenient_bool(key));
    let mode = LeaveMode::new(force, discard_unsaved);
    let outcome = if dry_run::is_active() {
        api.node.check_leave(mode).await
    } else {
        api.node.leave(mode).await.map(|()| api.hub.forget())
    };
    match outcome {
        Ok(()) => Ok(respond::empty(StatusCode::OK)),
        Err(ClusterError::NotInSwarm) => Err(ApiError::unavailable(NOT_PART)),
        // After a forced leave, docker-py and Ansible take 503 to mean that the node isn't a member.
        Err(ClusterError::LeaveRefused(text)) if force => {
            Err(ApiError::new(StatusCode::CONFLICT, text))
        }
        Err(error) => Err(error.into()),
    }
}

async fn unlock(
    State(api): State<ApiState>,
    Json(body): Json<UnlockBody>,
) -> Result<Response, ApiError> {
    match api.node.unlock(body.unlock_key.in_one_line()).await {
        Ok(()) => Ok(respond::empty(StatusCode::OK)),
        Err(ClusterError::NotInSwarm) => Err(ApiError::unavailable(NOT_A_MANAGER)),
        Err(error) => Err(error.into()),
    }
}
