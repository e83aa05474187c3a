//! `/waxseal/v1/returns`: nodes that rejoin by proving possession of their key, or that are waiting
//! for approval. `/waxseal/v1/rejoin` starts such a rejoin on a worker.
//!
//! Errors are problem documents (RFC 9457).

use std::{collections::BTreeSet, time::Duration};

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::nodes::{
    Approval, Approvals, ApproveRequest, PossibleClone, RejoinProgress, RejoinRequest,
    ReturnWindowRequest, ReturningNode, Returns, TaskFiles, UnsavedValue, Waiting,
};
use waxseal_ca::JoinToken;
use waxseal_cluster::{
    Lookup, awaits_approval, hostname,
    objects::{
        Actor, ApproveRestored, ApproveReturn, HeldValue, Node, SetReturnWindow, SetUnsavedValues,
        api_client::Credential, command::Op,
    },
    timestamp,
    trust::{
        admission::{Blocker, blockers},
        rejoin,
    },
};

use crate::{
    docker::swarm::normalize_remote_addr,
    http::{
        error::{ApiError, Code, Problem},
        extract::{Caller, Id, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::timestamp_text,
};

/// Minimum number of hex digits to approve an unverified key. Nobody can generate a second key with
/// the same 64 bits while a node waits.
const MIN_KEY_DIGITS: usize = 16;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .post(
            "/waxseal/v1/rejoin",
            Permission::Audited("node.rejoin"),
            doc("Make this worker rejoin a recovered cluster").returns::<RejoinProgress>(),
            start_rejoin,
        )
        .get(
            "/waxseal/v1/rejoin",
            Permission::Admin,
            doc("Show the progress of this worker's rejoin").returns::<RejoinProgress>(),
            progress,
        )
        .get(
            "/waxseal/v1/task-files",
            Permission::Admin,
            doc("List the secret and config files of this node's tasks (main socket only)")
                .returns::<TaskFiles>(),
            task_files,
        )
        .get(
            "/waxseal/v1/returns",
            Permission::Admin,
            doc("List nodes that are waiting to rejoin or may have been cloned")
                .dry_run()
                .returns::<Returns>(),
            list,
        )
        .post(
            "/waxseal/v1/returns/window",
            Permission::Admin,
            doc("Set how long a node can rejoin after its certificate expires").empty(),
            set_window,
        )
        .post(
            "/waxseal/v1/nodes/{id}/approve",
            Permission::Admin,
            doc("Approve a node that is waiting to rejoin")
                .dry_run()
                .returns::<Approval>(),
            approve,
        )
        .post(
            "/waxseal/v1/returns/approve-restored",
            Permission::Admin,
            doc("Approve all nodes that await approval after a restore or another recovery")
                .dry_run()
                .returns::<Approvals>(),
            approve_restored,
        )
}

async fn start_rejoin(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<RejoinRequest>,
) -> Result<Response, Problem> {
    // The new managers can run anything as root on this host.
    let credential = actor.client.and_then(|client| client.credential);
    if !matches!(credential, None | Some(Credential::Socket(_))) {
        let text = "rejoining requires the local socket";
        return Err(ApiError::denied(text)
            .hint("run this command on the worker's host")
            .into());
    }
    let addr = normalize_remote_addr(&body.addr)?;
    let token = JoinToken::parse(&body.token.in_one_line());
    let token = token.map_err(|error| ApiError::bad_request(error.to_string()))?;
    api.node.rejoin(addr, token).await?;
    progress(State(api)).await
}

async fn progress(State(api): State<ApiState>) -> Result<Response, Problem> {
    Ok(respond::ok(&api.node.rejoin_progress())?)
}

async fn task_files(
    State(api): State<ApiState>,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    if actor.client.is_some_and(|it| it.credential.is_some()) {
        let text = "listing the tasks' files requires the daemon's main socket";
        return Err(ApiError::denied(text)
            .hint("run this command as root on the node's host")
            .into());
    }
    let files = api.node.task_files().await?;
    Ok(respond::ok(&files)?)
}

async fn list(State(api): State<ApiState>) -> Result<Response, Problem> {
    let now = api.node.now();
    let listed = api
        .read(move |state| {
            let window = state
                .cluster()
                .map(|cluster| rejoin::rejoin_window(cluster));
            Returns {
                window_secs: window.unwrap_or(rejoin::DEFAULT_REJOIN_WINDOW).as_secs(),
                nodes: state
                    .nodes()
                    .filter_map(|node| rejoining_node(state, node, now))
                    .chain(removed_nodes(state))
                    .collect(),
                reconnecting: state
                    .nodes()
                    .filter(|node| {
                        node.unsaved_values.is_some() && blockers(state, node, now).is_empty()
                    })
                    .map(|node| node.id.clone())
                    .collect(),
            }
        })
        .await?;
    Ok(respond::ok(&listed)?)
}

fn rejoining_node(
    state: &waxseal_cluster::State,
    node: &Node,
    now: time::OffsetDateTime,
) -> Option<ReturningNode> {
    let (blockers, now) = (blockers(state, node, now), &timestamp(now));
    let waiting = rejoin::pending_rejoin(node, now).map(|pending| Waiting {
        key: hex::encode(&pending.public_key_digest),
        addr: pending.addr.clone(),
        since: timestamp_text(pending.since.as_ref()),
        asked_at: timestamp_text(pending.asked_at.as_ref()),
        reason: pending.reason.clone(),
        approved: !blockers.contains(&Blocker::KeyApproval),
        is_unverified: pending.is_unverified,
    });
    let possible_clone = rejoin::possible_clone(node, now).map(|clone| PossibleClone {
        serial: hex::encode(&clone.serial),
        addr: clone.addr.clone(),
        at: timestamp_text(clone.at.as_ref()),
        count: clone.count,
        replaced: Some(!rejoin::may_rejoin_with(node, &clone.serial)),
    });
    let restored = blockers.contains(&Blocker::Restored);
    let held = node
        .unsaved_values
        .as_ref()
        .filter(|_| blockers.contains(&Blocker::UnsavedValues));
    let at_risk = held.map_or(&[][..], |held| &held.values);
    let at_risk_keys: BTreeSet<_> = at_risk.iter().map(HeldValue::key).collect();
    let kept = state.unsaved().detached(&node.id);
    let kept = kept.filter(|value| !at_risk_keys.contains(&value.key()));
    let kept = kept.map(|value| UnsavedValue {
        is_kept: !value.is_gone,
        ..unsaved_value(state, &node.id, value)
    });
    let at_risk = at_risk.iter().map(|it| unsaved_value(state, &node.id, it));
    let unsaved: Vec<_> = at_risk.chain(kept).collect();
    let may_rejoin = held.is_none() && !unsaved.is_empty();
    let shown =
        waiting.is_some() || possible_clone.is_some() || restored || held.is_some() || may_rejoin;
    shown.then(|| ReturningNode {
        node_id: node.id.clone(),
        hostname: shown_hostname(node).to_owned(),
        waiting,
        possible_clone,
        restored,
        cannot_report_values: restored
            && !node.reports_values()
            && !rejoin::has_unverified_key(node, now),
        unsaved_values: unsaved,
        has_unlisted_values: held.is_some_and(|held| held.is_partial),
        may_rejoin,
    })
}

/// Lists the nodes that were removed before their values were saved.
fn removed_nodes(state: &waxseal_cluster::State) -> impl Iterator<Item = ReturningNode> {
    let removed = state.unsaved().kept().iter();
    let removed = removed.filter(|it| state.node(&it.node_id).is_none());
    removed.map(|it| ReturningNode {
        node_id: it.node_id.clone(),
        hostname: it.hostname.clone(),
        unsaved_values: (it.values.iter())
            .map(|value| unsaved_value(state, &it.node_id, value))
            .collect(),
        may_rejoin: true,
        ..ReturningNode::default()
    })
}

fn unsaved_value(state: &waxseal_cluster::State, node_id: &str, value: &HeldValue) -> UnsavedValue {
    UnsavedValue {
        name: value.name.clone(),
        object_id: value.object_id.clone(),
        is_from_source: value.is_from_source,
        is_config: value.is_config,
        exists: state.payload_id(value.kind(), &value.name).is_some(),
        is_generated: !value.is_supplied,
        is_template: value.is_template,
        has_retained_values: (state.retained_values().filter(|value| value.is_only_copy))
            .any(|kept| kept.name.eq_ignore_ascii_case(&value.name)),
        is_verifiable: !value.digest.is_empty(),
        is_gone: value.is_gone,
        is_kept: value.is_detached && !value.is_gone,
        is_saved: state.unsaved().has_saved(node_id, value),
        earlier_version: state.unsaved().earlier_version_with(value),
        stack: value.stack.clone(),
        task: value.task_name.clone(),
        path: value.path.clone(),
        pid: value.pid,
        version: value.version,
    }
}

/// Returns a node's hostname. A node without a description uses the name in its rejoin request.
fn shown_hostname(node: &Node) -> &str {
    match (&node.description, &node.pending_return) {
        (None, Some(pending)) => &pending.hostname,
        _ => hostname(node),
    }
}

/// Finds a node, falling back to the hostname that it claims. Only the node's key shows whether it
/// is the right node.
fn find_waiting(state: &waxseal_cluster::State, name: &str) -> Lookup<Node> {
    let claimant = state.nodes().find(|node| shown_hostname(node) == name);
    match (state.find_node(name), claimant) {
        (Lookup::NotFound, Some(node)) => Lookup::Found(node.clone()),
        (found, _) => found,
    }
}

async fn set_window(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<ReturnWindowRequest>,
) -> Result<Response, Problem> {
    let secs = body.secs.ok_or_else(|| {
        ApiError::bad_request("the secs field is required")
            .hint("specify the rejoin window in seconds")
    })?;
    let window = prost_types::Duration::try_from(Duration::from_secs(secs)).map_err(|_| {
        ApiError::bad_request("the rejoin window is too long").hint("the maximum is 876000h")
    })?;
    let window = Some(window);
    let op = Op::SetReturnWindow(SetReturnWindow { window });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Approves a waiting node, which retries its request within seconds.
async fn approve(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
    Json(body): Json<ApproveRequest>,
) -> Result<Response, Problem> {
    let name = id.clone();
    let removed = api.read(move |state| {
        let mut removed = removed_nodes(state);
        let found = removed.find(|it| it.node_id == name || it.hostname == name);
        found.filter(|_| matches!(state.find_node(&name), Lookup::NotFound))
    });
    if let Some(removed) = removed.await? {
        let is_saved = removed.is_saved();
        return release_values(&api, actor, removed.node_id, is_saved, &body).await;
    }
    let node = api.find("node", &id, find_waiting).await?;
    let node_id = node.id.clone();
    let (has_kept, is_saved) = api
        .read(move |state| {
            let (unsaved, id) = (state.unsaved(), &*node_id);
            let is_saved = unsaved.detached(id).all(|it| unsaved.has_saved(id, it));
            (!unsaved.kept_by(id).is_empty(), is_saved)
        })
        .await?;
    let now = api.node.now();
    let pending = rejoin::pending_rejoin(&node, &timestamp(now));
    let readmit = Op::ApproveRestored(ApproveRestored {
        node_ids: vec![node.id.clone()],
    });
    let discard = async || {
        if body.discard_unsaved {
            let op = SetUnsavedValues {
                node_ids: vec![node.id.clone()],
                discards_kept: has_kept,
                ..SetUnsavedValues::default()
            };
            api.propose(actor.clone(), Op::SetUnsavedValues(op)).await?;
        }
        Ok::<_, ApiError>(())
    };
    let refuse = |text: String| ApiError::rpc(Code::FailedPrecondition, text);
    let is_blocked = node.is_blocked() || body.discard_unsaved && node.unsaved_values.is_some();
    if (awaits_approval(&node) || is_blocked) && pending.is_none() {
        let held = node.clone();
        if !awaits_approval(&node)
            && !body.discard_unsaved
            && !api
                .read(move |state| state.unsaved().has_saved_all(&held))
                .await?
        {
            return Err(has_only_copy(&node.id));
        }
        discard().await?;
        api.propose(actor, readmit).await?;
        let approved = Approval {
            node_id: node.id.clone(),
            key: String::new(),
            addr: node.status().addr.clone(),
        };
        return Ok(respond::ok(&approved)?);
    }
    if has_kept && pending.is_none() {
        return release_values(&api, actor, node.id.clone(), is_saved, &body).await;
    }
    let Some(pending) = pending else {
        return Err(refuse(format!("node {} is not waiting to rejoin", node.id))
            .hint("run `waxseal node returns` to list the nodes that are")
            .into());
    };
    let key = hex::encode(&pending.public_key_digest);
    let said = body.key.trim_start_matches("sha256:").to_ascii_lowercase();
    if pending.is_unverified && said.len() < MIN_KEY_DIGITS {
        return Err(refuse(format!(
            "the cluster can't verify the key of node {}",
            node.id
        ))
        .hint(format!(
            "add --key with at least {MIN_KEY_DIGITS} digits of the key that `waxseal status` \
             shows on that node"
        ))
        .into());
    }
    if !key.starts_with(&said) {
        return Err(refuse(format!(
            "node {} is waiting with key sha256:{key}, which doesn't match the key you specified",
            node.id
        ))
        .hint("compare it with the key that `waxseal status` shows on that node")
        .into());
    }
    discard().await?;
    if awaits_approval(&node) || is_blocked {
        api.propose(actor.clone(), readmit).await?;
    }
    let op = Op::ApproveReturn(ApproveReturn {
        node_id: node.id.clone(),
        public_key_digest: pending.public_key_digest.clone(),
        until: Some(timestamp(now + rejoin::APPROVAL_LIFETIME)),
    });
    let approved = Approval {
        node_id: node.id.clone(),
        addr: pending.addr.clone(),
        key,
    };
    api.propose(actor, op).await?;
    Ok(respond::ok(&approved)?)
}

/// Releases or discards the kept values of a node that isn't waiting.
async fn release_values(
    api: &ApiState,
    actor: Actor,
    node_id: String,
    is_saved: bool,
    body: &ApproveRequest,
) -> Result<Response, Problem> {
    let node_ids = vec![node_id.clone()];
    let op = if body.discard_unsaved {
        Op::SetUnsavedValues(SetUnsavedValues {
            node_ids,
            discards_kept: true,
            ..SetUnsavedValues::default()
        })
    } else if is_saved {
        Op::ApproveRestored(ApproveRestored { node_ids })
    } else {
        return Err(has_only_copy(&node_id));
    };
    api.propose(actor, op).await?;
    let approved = Approval {
        node_id,
        key: String::new(),
        addr: String::new(),
    };
    Ok(respond::ok(&approved)?)
}

fn has_only_copy(node_id: &str) -> Problem {
    let text = format!("node {node_id} may have the only copy of some secret or config values");
    ApiError::rpc(Code::FailedPrecondition, text)
        .hint("run `waxseal node returns` to see how to save them")
        .into()
}

async fn approve_restored(
    State(api): State<ApiState>,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let now = timestamp(api.node.now());
    let waiting = move |state: &waxseal_cluster::State| {
        let nodes = state
            .nodes()
            .filter(|node| !rejoin::has_unverified_key(node, &now))
            .filter(|node| {
                let unsaved = state.unsaved();
                let mut kept = unsaved.kept_by(&node.id).iter();
                awaits_approval(node)
                    || unsaved.has_saved_all(node)
                    || kept.any(|value| unsaved.has_saved(&node.id, value))
            });
        nodes.map(|node| node.id.clone()).collect::<Vec<_>>()
    };
    let node_ids = api.read(waiting).await?;
    if !node_ids.is_empty() {
        let op = Op::ApproveRestored(ApproveRestored {
            node_ids: node_ids.clone(),
        });
        api.propose(actor, op).await?;
    }
    Ok(respond::ok(&Approvals { node_ids })?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use http::Request;
    use http_body_util::{BodyExt, Full};
    use serde_json::{Value, json};
    use waxseal_cluster::objects::{Actor, NoteReturn, PendingReturn, Role, SocketCredential};

    use super::*;
    use crate::{
        Server,
        access::peer::Peer,
        cluster::Store,
        testing::{Client, FakeCluster},
    };

    async fn call(cluster: &Arc<FakeCluster>, path: &str, body: Option<&Value>) -> (u16, Value) {
        let request = Request::builder().uri(format!("/waxseal/v1/{path}"));
        let request = match body {
            None => request.method("GET").body(Full::<Bytes>::default()),
            Some(body) => request
                .method("POST")
                .header("content-type", "application/json")
                .body(Full::from(body.to_string())),
        };
        let service = Server::new(Arc::clone(cluster).into()).service(Some(0));
        let response = service.respond(request.unwrap()).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap_or_default())
    }

    async fn with_waiting() -> (Arc<FakeCluster>, String) {
        let cluster = FakeCluster::manager().await;
        let id = cluster.add_worker("w", true);
        let pending = PendingReturn {
            public_key_digest: vec![0xab; 32],
            addr: "192.0.2.7".to_owned(),
            reason: "away for long".to_owned(),
            ..PendingReturn::default()
        };
        let op = Op::NoteReturn(NoteReturn {
            node_id: id.clone(),
            pending: Some(pending),
            clone: None,
            adds_node: false,
        });
        cluster.propose(Actor::default(), op).await.unwrap();
        (cluster, id)
    }

    #[tokio::test]
    async fn only_a_waiting_node_with_the_same_key_is_approved() {
        let cluster = FakeCluster::manager().await;
        cluster.add_worker("w", true);
        let approve = json!({});
        let (status, body) = call(&cluster, "nodes/w/approve", Some(&approve)).await;
        assert_eq!(status, 400, "{body}");
        assert_eq!(
            call(&cluster, "nodes/x/approve", Some(&approve)).await.0,
            404
        );
        let (cluster, _) = with_waiting().await;
        let other = json!({ "key": "sha256:abac" });
        let (status, body) = call(&cluster, "nodes/w/approve", Some(&other)).await;
        assert_eq!(status, 400);
        let detail = body["detail"].as_str().unwrap();
        assert!(detail.contains("sha256:abab"), "{detail}");
    }

    #[tokio::test]
    async fn an_unverified_key_is_approved_only_by_name_and_with_a_long_prefix() {
        let cluster = FakeCluster::manager().await;
        let op = Op::NoteReturn(NoteReturn {
            node_id: "0123456789abcdefghijklmno".to_owned(),
            pending: Some(PendingReturn {
                public_key_digest: vec![0xab; 32],
                is_unverified: true,
                hostname: "lost".to_owned(),
                ..PendingReturn::default()
            }),
            clone: None,
            adds_node: true,
        });
        cluster.propose(Actor::default(), op).await.unwrap();
        let all = call(&cluster, "returns/approve-restored", Some(&json!({}))).await;
        assert_eq!(all, (200, json!({"node_ids": []})));
        for (key, status) in [
            ("", 400),
            ("sha256:abababababababa", 400),
            ("abababababababac", 400),
            ("abababababababab", 200),
        ] {
            let body = json!({ "key": key });
            let response = call(&cluster, "nodes/lost/approve", Some(&body)).await;
            assert_eq!(response.0, status, "{key}: {response:?}");
            let shown = &call(&cluster, "returns", None).await.1["nodes"][0];
            assert_eq!(shown["waiting"]["approved"], status == 200, "{key}");
            assert_eq!(shown["restored"], status != 200, "{key}");
        }
    }

    #[tokio::test]
    async fn a_waiting_node_is_listed_and_approved() {
        let (cluster, id) = with_waiting().await;
        let (status, shown) = call(&cluster, "returns", None).await;
        assert_eq!(
            (status, shown["window_secs"].as_u64()),
            (200, Some(2_592_000))
        );
        let waiting = &shown["nodes"][0]["waiting"];
        assert_eq!(waiting["addr"], "192.0.2.7");
        assert_eq!(waiting["approved"], false);
        let start = json!({ "key": "SHA256:ABab" });
        assert_eq!(call(&cluster, "nodes/w/approve", Some(&start)).await.0, 400);
        let start = json!({ "key": "ABab" });
        let (status, approved) = call(&cluster, "nodes/w/approve", Some(&start)).await;
        assert_eq!(
            (status, approved["node_id"].as_str()),
            (200, Some(id.as_str()))
        );
        let shown = call(&cluster, "returns", None).await.1;
        assert_eq!(shown["nodes"][0]["waiting"]["approved"], true);
        // The Engine API shows it too.
        let request = Request::get(format!("/nodes/{id}")).body(Full::<Bytes>::default());
        let service = Server::new(Arc::clone(&cluster).into()).service(Some(0));
        let response = service.respond(request.unwrap()).await.into_body();
        let node: Value =
            serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap();
        let message = node["Status"]["Message"].as_str().unwrap();
        assert!(message.contains("waxseal node approve"), "{message}");
    }

    #[tokio::test]
    async fn only_the_main_socket_lists_the_files_of_tasks() {
        let server = Server::new(FakeCluster::manager().await.into());
        let socket = SocketCredential {
            role: Role::Admin.into(),
            ..SocketCredential::default()
        };
        for (peer, status) in [
            (Peer::unix(Some(0), None), 200),
            (Peer::unix(Some(0), Some(socket)), 403),
            (Peer::admin_certificate([0; 8], None), 403),
        ] {
            let client = Client::over(server.service_for(peer));
            assert_eq!(client.get("/waxseal/v1/task-files").await.status, status);
        }
    }

    #[tokio::test]
    async fn the_window_is_set_and_required() {
        let cluster = FakeCluster::manager().await;
        let set = async |body: Value| call(&cluster, "returns/window", Some(&body)).await.0;
        assert_eq!(set(json!({})).await, 400);
        assert_eq!(set(json!({ "secs": u64::MAX })).await, 400);
        assert_eq!(set(json!({ "secs": 0 })).await, 200);
        let shown = call(&cluster, "returns", None).await.1;
        assert_eq!(shown["window_secs"], 0);
    }
}
