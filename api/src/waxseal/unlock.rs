//! Routes for unlocking managers without entering the unlock key: key shares and peer unlock.
//!
//! Errors are problem documents (RFC 9457).

use std::time::Duration;

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::unlock::{
    DeliveredKey, EnrolledManager, PeerUnlock, PeerUnlockRequest, PeerUnlocked, ShareProgress,
    ShareRequest, SplitRequest, UnlockShares, Unlocked,
};
use waxseal_autolock::{
    UnlockKey,
    unlock::shares::{ShareOwner, split},
};
use waxseal_cluster::{
    hostname,
    objects::{
        Cluster as ClusterObject, Node, NoteUnlockShares, PeerUnlockPolicy, SetPeerUnlock,
        command::Op,
    },
    timestamp,
    trust::{
        peer_unlock::{self, recent_unlocks},
        unlock_key::epoch,
    },
};

use crate::{
    docker::swarm::unlock_key::{acknowledge, key_of},
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{
        common::{time_text, timestamp_text},
        swarm::Concealed,
    },
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/unlocks",
            Permission::Admin,
            doc("List when and how this manager was unlocked").returns::<Vec<Unlocked>>(),
            unlocks,
        )
        .post(
            "/waxseal/v1/unlock/share",
            Permission::Audited("node.unlock_share"),
            doc("Submit a share of the unlock key; this manager unlocks once it has enough shares")
                .returns::<ShareProgress>(),
            add_share,
        )
        .post(
            "/waxseal/v1/unlock-key/split",
            Permission::Audited("unlock_key.split"),
            doc("Split the unlock key into shares").returns::<UnlockShares>(),
            split_key,
        )
        .get(
            "/waxseal/v1/unlock-key/warnings",
            Permission::Admin,
            doc("List invalid shares, and managers that won't be unlocked as configured")
                .returns::<Vec<String>>(),
            warnings,
        )
        .get(
            "/waxseal/v1/unlock-key/peers",
            Permission::Admin,
            doc("Show the policy that lets managers unlock each other").returns::<PeerUnlock>(),
            peers,
        )
        .post(
            "/waxseal/v1/unlock-key/peers",
            Permission::Admin,
            doc("Set the policy that lets managers unlock each other").empty(),
            set_peers,
        )
        .post(
            "/waxseal/v1/unlock-key/delivered",
            Permission::Admin,
            doc("Confirm receipt of the current unlock key").no_content(),
            record_delivery,
        )
        .post(
            "/waxseal/v1/autolock/dismiss",
            Permission::Admin,
            doc("End the warning that autolock was turned off")
                .dry_run()
                .no_content(),
            dismiss,
        )
}

async fn unlocks(State(api): State<ApiState>) -> Result<Response, Problem> {
    let entries = api.node.unlocks().into_iter().map(|entry| Unlocked {
        at: time_text(entry.at),
        way: entry.method,
        from: entry.from,
    });
    Ok(respond::ok(&entries.collect::<Vec<_>>())?)
}

async fn add_share(
    State(api): State<ApiState>,
    Json(body): Json<ShareRequest>,
) -> Result<Response, Problem> {
    let added = api.node.unlock_with_share(body.share.in_one_line()).await?;
    Ok(respond::ok(&added)?)
}

async fn split_key(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<SplitRequest>,
) -> Result<Response, Problem> {
    let cluster = api.cluster_object().await?;
    let (key, epoch) = unlock_key(&cluster)?;
    let owner = ShareOwner {
        cluster_id: &cluster.id,
        epoch,
    };
    let SplitRequest { shares, threshold } = body;
    let made = split(&key, owner, (shares, threshold), |bytes| {
        getrandom::fill(bytes)
    })
    .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let op = Op::NoteUnlockShares(NoteUnlockShares {
        epoch,
        shares: shares.into(),
        threshold: threshold.into(),
    });
    api.propose(actor, op).await?;
    let shares = made.iter().map(|share| Concealed(share.to_text()));
    let shares = shares.collect();
    Ok(respond::ok(&UnlockShares { threshold, shares })?)
}

fn unlock_key(cluster: &ClusterObject) -> Result<(UnlockKey, u64), ApiError> {
    let key = key_of(cluster)?.ok_or_else(|| {
        ApiError::bad_request("autolock is disabled, so there is no unlock key")
            .hint("enable it with `waxseal swarm update --autolock true`")
    })?;
    Ok((key, epoch(cluster)))
}

async fn record_delivery(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<DeliveredKey>,
) -> Result<Response, Problem> {
    let delivered = UnlockKey::parse(&body.unlock_key.0);
    let delivered = delivered.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let cluster = api.cluster_object().await?;
    if cluster.key_change_unacknowledged && key_of(&cluster)? == Some(delivered) {
        acknowledge(&api, actor, &cluster).await?;
    }
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn dismiss(State(api): State<ApiState>, Caller(actor): Caller) -> Result<Response, Problem> {
    let lost = api.read(|state| {
        state
            .cluster()
            .filter(|_| state.has_lost_autolock())
            .cloned()
    });
    if let Some(cluster) = lost.await? {
        acknowledge(&api, actor, &cluster).await?;
    }
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn warnings(State(api): State<ApiState>) -> Result<Response, Problem> {
    let problems = api
        .read(waxseal_cluster::trust::unlock_key::problems)
        .await?;
    let warnings = Vec::from_iter(problems.iter().map(crate::health::with_fix));
    Ok(respond::ok(&warnings)?)
}

async fn peers(State(api): State<ApiState>) -> Result<Response, Problem> {
    let now = timestamp(api.node.now());
    let shown = api.read(move |state| {
        let cluster = state.cluster();
        let policy = cluster.and_then(|cluster| cluster.peer_unlock.clone());
        let policy = policy.unwrap_or_default();
        let absence = policy
            .max_absence
            .and_then(|time| Duration::try_from(time).ok());
        let machine = |node: &std::sync::Arc<Node>| {
            let machine =
                peer_unlock::enrollment(node).filter(|_| peer_unlock::is_current_manager(node))?;
            let unlocks = recent_unlocks(machine, &now).map(|unlock| PeerUnlocked {
                at: timestamp_text(unlock.at.as_ref()),
                addr: unlock.addr.clone(),
            });
            Some(EnrolledManager {
                node_id: node.id.clone(),
                hostname: hostname(node).to_owned(),
                enrolled_at: timestamp_text(machine.enrolled_at.as_ref()),
                unlocks: unlocks.collect(),
            })
        };
        PeerUnlock {
            enabled: cluster.is_some_and(|cluster| peer_unlock::is_on(cluster)),
            max_absence_secs: absence.unwrap_or_default().as_secs(),
            per_day: policy.per_day,
            networks: policy.cidrs,
            managers: state.nodes().filter_map(machine).collect(),
        }
    });
    Ok(respond::ok(&shown.await?)?)
}

async fn set_peers(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<PeerUnlockRequest>,
) -> Result<Response, Problem> {
    if body.enabled {
        unlock_key(&*api.cluster_object().await?)?;
    }
    let policy = body.enabled.then_some(PeerUnlockPolicy {
        max_absence: Some(prost_types::Duration {
            seconds: body.max_absence_secs,
            nanos: 0,
        }),
        per_day: body.per_day,
        cidrs: body.networks,
    });
    api.propose(actor, Op::SetPeerUnlock(SetPeerUnlock { policy }))
        .await?;
    if body.enabled {
        let enrolled = api.node.wait_until_unlockable(None).await;
        enrolled.map_err(ApiError::from)?;
    }
    Ok(respond::empty(StatusCode::OK))
}
