//! `/waxseal/v1/keys`: the progress of replacing all of the cluster's keys.
//!
//! The client performs each step through that key's own route.

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::keys::{ClusterKey, ClusterKeyState, ClusterKeys, ClusterKeysRequest};
use waxseal_cluster::{
    State as ClusterState,
    backup::protection,
    objects::{DismissExposure, Node, NodeRole, NodeState, RetireKeys, command::Op},
    trust::{
        ca_change::is_signer_leaked,
        keys::{self, CREDENTIALS, Credential, Progress},
        unlock_key::name_or_id,
    },
};

use crate::{
    health::describe_exposure,
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Json, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/keys",
            Permission::Admin,
            doc("Show which of the cluster's keys still have to be replaced")
                .dry_run()
                .query(&["compromised"])
                .returns::<ClusterKeys>(),
            inspect,
        )
        .post(
            "/waxseal/v1/keys/retire",
            Permission::Admin,
            doc("Mark all keys as due, unless an earlier rotation is unfinished")
                .dry_run()
                .no_content(),
            retire,
        )
        .post(
            "/waxseal/v1/keys/dismiss",
            Permission::Admin,
            doc("End the warning about the keys that a former manager had").no_content(),
            dismiss,
        )
}

async fn inspect(State(api): State<ApiState>, params: Params) -> Result<Response, Problem> {
    let compromised = params.lenient_bool("compromised");
    let status = api.read(|state| describe(state, compromised)).await?;
    Ok(respond::ok(&status)?)
}

async fn retire(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(ClusterKeysRequest { compromised }): Json<ClusterKeysRequest>,
) -> Result<Response, Problem> {
    let plan = api.read(|state| {
        let plan = keys::plan_rotation(state, compromised);
        keys::check_rotation(state, plan.compromised).map(|()| plan)
    });
    if !plan.await?.map_err(ApiError::from)?.continues {
        let op = Op::RetireKeys(RetireKeys { compromised });
        api.propose(actor, op).await?;
    }
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

async fn dismiss(State(api): State<ApiState>, Caller(actor): Caller) -> Result<Response, Problem> {
    let op = Op::DismissExposure(DismissExposure {});
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

fn describe(state: &ClusterState, compromised: bool) -> ClusterKeys {
    let key = |credential: &Credential| {
        Some(ClusterKey {
            name: credential.name.to_owned(),
            state: match credential.progress(state)? {
                Progress::Due => ClusterKeyState::Due,
                Progress::Staged => ClusterKeyState::Staged,
                Progress::Manual => ClusterKeyState::Manual,
                Progress::Replaced => ClusterKeyState::Replaced,
            },
            imported: credential.is_imported(state),
        })
    };
    let nodes = |is_listed: fn(&Node) -> bool| {
        let nodes = state.nodes().filter(|node| is_listed(node));
        nodes.map(|node| name_or_id(node).to_owned()).collect()
    };
    let plan = keys::plan_rotation(state, compromised);
    let blocker = keys::check_rotation(state, plan.compromised).err();
    ClusterKeys {
        keys: CREDENTIALS.iter().filter_map(key).collect(),
        continues: plan.continues,
        compromised: plan.compromised,
        node_ca_compromised: state.cluster().is_some_and(|it| is_signer_leaked(it)),
        blocker: blocker.map(|refusal| refusal.to_string()),
        exposure: describe_exposure(state),
        outdated_backup: protection(state).outdated.map(|backup| backup.to_string()),
        former_managers: nodes(|node| node.ever_manager && node.role() == NodeRole::Worker),
        manager_token_version: keys::manager_token_version(state),
        offline_nodes: nodes(|node| node.status().state() != NodeState::Ready),
        users: state.users().map(|user| user.name.clone()).collect(),
    }
}
