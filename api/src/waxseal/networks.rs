//! Routes for the keys that protect gossip and encrypted networks, and for the default MTU of new
//! networks.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::networks::{NetworkKeyProgress, NetworkKeyRotation, NetworkMtu};
use waxseal_cluster::{
    Refusal,
    objects::{RetireNetworkKeys, SetNetworkMtu, command::Op},
    plan::{key_rotation, nodes_without_newest_keys, offline_nodes_with_old_keys},
};

use crate::{
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Json, Params},
        respond,
        routes::{Routes, doc},
        shared::Shared,
    },
    json::common::{random_bytes, time_text},
};

/// Bytes of a key.
const KEY_BYTES: usize = 16;

/// The routes of this module.
pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/networks/keys",
            doc("Show the progress of a network key rotation").answers::<NetworkKeyProgress>(),
            progress,
        )
        .post(
            "/waxseal/v1/networks/keys/rotate",
            doc("Give the engines new keys for overlay networks")
                .query(&["all"])
                .answers::<NetworkKeyRotation>(),
            rotate,
        )
        .get(
            "/waxseal/v1/networks/mtu",
            doc("The MTU between nodes, for new overlay networks").answers::<NetworkMtu>(),
            mtu,
        )
        .post(
            "/waxseal/v1/networks/mtu",
            doc("Set the MTU between nodes, for new overlay networks").empty(),
            set_mtu,
        )
}

async fn mtu(State(api): State<Shared>) -> Result<Response, Problem> {
    let mtu = api.read(|state| state.cluster().map_or(0, |cluster| cluster.network_mtu));
    let mtu = Some(mtu.await?);
    Ok(respond::ok(&NetworkMtu { mtu })?)
}

async fn set_mtu(
    State(api): State<Shared>,
    Caller(actor): Caller,
    Json(body): Json<NetworkMtu>,
) -> Result<Response, Problem> {
    let mtu = body.mtu;
    let mtu = mtu.ok_or_else(|| ApiError::bad_request("mtu is missing; give a number"))?;
    api.read(|state| state.check_networks_offered())
        .await?
        .map_err(ApiError::from)?;
    api.propose(actor, Op::SetNetworkMtu(SetNetworkMtu { mtu }))
        .await?;
    Ok(respond::empty(StatusCode::OK))
}

async fn progress(State(api): State<Shared>) -> Result<Response, Problem> {
    let progress = api.read(|state| {
        let cluster = state.cluster();
        let keys = cluster.and_then(|cluster| cluster.network_keys.as_ref());
        let owned = |names: Vec<&str>| names.into_iter().map(str::to_owned).collect();
        NetworkKeyProgress {
            rotations_left: keys.map_or(0, |keys| keys.rotations_left()),
            waiting: owned(nodes_without_newest_keys(state)),
            offline: owned(offline_nodes_with_old_keys(state)),
        }
    });
    Ok(respond::ok(&progress.await?)?)
}

/// Rotates once, or with `all` retires every key in use. A cluster whose feature level doesn't
/// support `all` rotates once, and the response shows that.
async fn rotate(
    State(api): State<Shared>,
    Caller(actor): Caller,
    params: Params,
) -> Result<Response, Problem> {
    let all = params.loose("all") && api.read(|state| state.can_retire_network_keys()).await?;
    let op = if all {
        Op::RetireNetworkKeys(RetireNetworkKeys {})
    } else {
        single_rotation(&api).await?
    };
    api.propose(actor, op).await?;
    let rotated = NetworkKeyRotation {
        rotated_at: time_text(api.node.now()),
        all,
    };
    Ok(respond::ok(&rotated)?)
}

/// An engine follows one rotation at a time, so all connected engines must have confirmed the last.
async fn single_rotation(api: &Shared) -> Result<Op, Problem> {
    let random: [u8; 2 * KEY_BYTES] = random_bytes()?;
    let (gossip, ipsec) = random.split_at(KEY_BYTES);
    let keys = [gossip.to_vec(), ipsec.to_vec()];
    let plan = move |state: &waxseal_cluster::State| {
        let behind = nodes_without_newest_keys(state);
        if !behind.is_empty() {
            return Err(Refusal::precondition(format!(
                "the keys were not changed: {} did not confirm the last ones yet; try again in some seconds",
                behind.join(", ")
            )));
        }
        key_rotation(state, keys).ok_or_else(|| {
            Refusal::precondition(
                "the cluster has no network keys yet: update waxseal on all managers",
            )
        })
    };
    Ok(api.read(plan).await?.map_err(ApiError::from)?)
}
