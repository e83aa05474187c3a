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
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::{random_bytes, time_text},
};

const KEY_BYTES: usize = 16;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/networks/keys",
            Permission::Admin,
            doc("Show the progress of a network key rotation").returns::<NetworkKeyProgress>(),
            progress,
        )
        .post(
            "/waxseal/v1/networks/keys/rotate",
            Permission::Admin,
            doc("Rotate the keys that engines use for overlay networks")
                .dry_run()
                .query(&["all"])
                .returns::<NetworkKeyRotation>(),
            rotate,
        )
        .get(
            "/waxseal/v1/networks/mtu",
            Permission::Admin,
            doc("Show the inter-node MTU used for new overlay networks").returns::<NetworkMtu>(),
            mtu,
        )
        .post(
            "/waxseal/v1/networks/mtu",
            Permission::Admin,
            doc("Set the inter-node MTU used for new overlay networks").empty(),
            set_mtu,
        )
}

async fn mtu(State(api): State<ApiState>) -> Result<Response, Problem> {
    let mtu = api.read(|state| state.cluster().map_or(0, |cluster| cluster.network_mtu));
    let mtu = Some(mtu.await?);
    Ok(respond::ok(&NetworkMtu { mtu })?)
}

async fn set_mtu(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<NetworkMtu>,
) -> Result<Response, Problem> {
    let mtu = body.mtu;
    let mtu = mtu.ok_or_else(|| {
        ApiError::bad_request("the mtu field is required").hint("specify a number")
    })?;
    api.propose(actor, Op::SetNetworkMtu(SetNetworkMtu { mtu }))
        .await?;
    Ok(respond::empty(StatusCode::OK))
}

async fn progress(State(api): State<ApiState>) -> Result<Response, Problem> {
    let progress = api.read(|state| {
        let cluster = state.cluster();
        let keys = cluster.and_then(|cluster| cluster.network_keys.as_ref());
        let owned = |names: Vec<&str>| names.into_iter().map(str::to_owned).collect();
        NetworkKeyProgress {
            rotations_left: keys.map_or(0, |keys| keys.rotations_left()),
            waiting: nodes_without_newest_keys(state),
            offline: owned(offline_nodes_with_old_keys(state)),
        }
    });
    Ok(respond::ok(&progress.await?)?)
}

/// Rotates the keys once or, with `all`, retires every key in use.
async fn rotate(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    params: Params,
) -> Result<Response, Problem> {
    let all = params.lenient_bool("all");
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

/// Builds a key rotation. Fails until all connected engines have confirmed the previous one.
async fn single_rotation(api: &ApiState) -> Result<Op, Problem> {
    let random: [u8; 2 * KEY_BYTES] = random_bytes()?;
    let (gossip, ipsec) = random.split_at(KEY_BYTES);
    let keys = [gossip.to_vec(), ipsec.to_vec()];
    let plan = move |state: &waxseal_cluster::State| {
        let behind = nodes_without_newest_keys(state);
        if !behind.is_empty() {
            return Err(Refusal::precondition(format!(
                "the keys were not rotated because the previous rotation has not been confirmed \
                 by {}",
                behind.join(", ")
            ))
            .hint("try again in a few seconds"));
        }
        key_rotation(state, keys).ok_or_else(|| {
            Refusal::precondition("the cluster has no network keys yet")
                .hint("try again in a moment")
        })
    };
    Ok(api.read(plan).await?.map_err(ApiError::from)?)
}
