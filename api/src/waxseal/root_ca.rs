//! `/waxseal/v1/ca`: shows and controls root CA rotation.
//!
//! Each node's progress is computed from this manager's state with `rotation::plan`, which the
//! leader also uses. No nodes are contacted.

mod commands;

use axum::{extract::State, response::Response};
use time::{Duration, OffsetDateTime};
use waxseal_api_types::ca::{
    CaCertificate, ChangeOptions, NodeContact, NodeProgress, OpenIssuer, PastRoot, RootStatus,
    RotateResponse, RotationPlan, RotationState, SignerError,
};
use waxseal_ca::{
    BundleDigest, CaKind, CaValidity, Role,
    authority::rotation::{self, Contact, Kind, Member, Plan, Progress, Wait},
};
use waxseal_cluster::{
    RotationOptions, SigningCa, counted, date_time,
    objects::{Cluster as ClusterObject, Laggards, PastIssuer, RootCa},
    plan::{rotation_view, unprepared_nodes},
    trust::{absence::lockout, admission::blockers, ca_change, change_policy, expiry::ClusterCa},
};

pub(crate) use self::commands::rotate_to;
use self::commands::{abort, plan, rotate};
use crate::{
    cluster::ClusterError,
    http::{
        error::{ApiError, Problem},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{
        common::{time_text, timestamp_text},
        enums::SharedEnum,
    },
};

const LEAKED_SIGNER: &str = "the signing key is marked as compromised; replace it with \
    `waxseal ca rotate`, and add --cert and --key if you use your own CA";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/ca",
            Permission::Admin,
            doc("Show the root certificate and the progress of a rotation").returns::<RootStatus>(),
            status,
        )
        .post(
            "/waxseal/v1/ca/rotate",
            Permission::Admin,
            doc("Rotate the root certificate")
                .dry_run()
                .success(http::StatusCode::ACCEPTED)
                .returns::<RotateResponse>(),
            rotate,
        )
        .post(
            "/waxseal/v1/ca/plan",
            Permission::Admin,
            doc("Show what a rotation would do").returns::<RotationPlan>(),
            plan,
        )
        .post(
            "/waxseal/v1/ca/abort",
            Permission::Admin,
            doc("Abort the root rotation").dry_run().accepts(),
            abort,
        )
}

async fn status(State(api): State<ApiState>) -> Result<Response, Problem> {
    let now = api.node.now();
    let status = api.read(move |state| status_of(state, now)).await?;
    let status = status.ok_or_else(|| ApiError::from(ClusterError::Preparing))?;
    Ok(respond::ok(&status)?)
}

fn status_of(state: &waxseal_cluster::State, now: OffsetDateTime) -> Option<RootStatus> {
    let cluster = state.cluster()?;
    let root = cluster.root_ca.as_ref()?;
    // The status must also be available after the signer has expired.
    let chain = SigningCa::of(cluster).chain().ok()?;
    let view = rotation_view(state, cluster, &chain.signer().info, usize::MAX, now);
    let plan = rotation::plan(&view);
    let unprepared = unprepared_nodes(state, cluster, &view);
    let members = view.members.iter();
    let names: Vec<_> = members
        .filter_map(|member| state.node(member.node_id))
        .map(|node| {
            let error = node.certificate().status().err.clone();
            let step = lockout(state, node, now)
                .and_then(|it| crate::health::lockout_step(node, it.way_back));
            (waxseal_cluster::hostname(node).to_owned(), error, step)
        })
        .collect();
    let nodes = view.members.iter().zip(&plan.progress).zip(names).map(
        |((member, progress), (hostname, error, step))| {
            let context = NodeContext {
                rotating: cluster.rotation().is_some(),
                progress: *progress,
                is_unprepared: unprepared.contains(&member.node_id),
                error: &error,
                now,
            };
            let mut node = node_of(member, &context, hostname);
            node.reason = step.unwrap_or(node.reason);
            node
        },
    );
    let nodes = nodes.collect();
    let done = plan
        .progress
        .iter()
        .filter(|progress| **progress == Progress::Done)
        .count();
    let mut status = summary(state, cluster, root, &plan, done, nodes, now);
    if !unprepared.is_empty() {
        let nodes = counted(unprepared.len(), "node");
        let cause = format!("{nodes} to trust the new root");
        let end = status
            .deadline
            .as_deref()
            .map(|at| format!("; the wait ends at {at}"));
        status.waits_for = Some(format!("{cause}{}", end.unwrap_or_default()));
        status.wait_cause = Some(cause);
    }
    Some(status)
}

/// Returns the condition that a CA change is waiting for, if one is in progress.
pub(crate) fn rotation_wait_reason(
    state: &waxseal_cluster::State,
    now: OffsetDateTime,
) -> Option<String> {
    status_of(state, now)?.waits_for
}

/// Returns true if a node can't renew until an operator lets it rejoin. Such a node may have the
/// only copy of a secret, so the advice must not be to remove or quarantine it.
pub(crate) fn has_blocked_nodes(state: &waxseal_cluster::State, now: OffsetDateTime) -> bool {
    state
        .nodes()
        .any(|node| !blockers(state, node, now).is_empty())
}

fn summary(
    state: &waxseal_cluster::State,
    cluster: &ClusterObject,
    root: &RootCa,
    plan: &Plan,
    done: usize,
    nodes: Vec<NodeProgress>,
    now: OffsetDateTime,
) -> RootStatus {
    let rotation = root.root_rotation.as_ref();
    let time = |at: Option<&_>| at.and_then(date_time);
    let change = change_policy::running(cluster);
    let started_at = change.and_then(|it| date_time(&it.started_at?));
    let stored = change.map(|it| it.options).unwrap_or_default();
    let options = describe(stored);
    let mut warnings = ca_change::warnings(SigningCa::of(cluster), now);
    if rotation.is_none() && ca_change::is_signer_leaked(cluster) {
        warnings.push(LEAKED_SIGNER.to_owned());
    }
    let digest = |pem: &[u8]| BundleDigest::of(pem).to_string();
    let past_roots = cluster.past_roots.iter().map(|past| PastRoot {
        digest: digest(&past.ca_cert),
        retired_at: time(past.retired_at.as_ref()).map(time_text),
        compromised: past.compromised,
        way_kept: !past.cross_signed.is_empty(),
    });
    let trouble = cluster.signer_trouble.as_ref().map(|trouble| SignerError {
        since: timestamp_text(trouble.since.as_ref()),
        error: format!(
            "{}; {}",
            trouble.error,
            crate::health::signer_fix(trouble.cause())
        ),
    });
    let roots = CaValidity::all_from_pem(CaKind::Root, &root.ca_cert);
    RootStatus {
        rotating: rotation.is_some(),
        signer: signer(cluster).to_owned(),
        warnings,
        signer_trouble: trouble,
        root_digest: digest(&root.ca_cert),
        target_digest: rotation.map(|rotation| digest(&rotation.ca_cert)),
        root_expires_at: roots.iter().map(|ca| ca.not_after).min().map(time_text),
        expires_at: state.node_ca_expiration().map(time_text),
        certificates: state
            .cas()
            .iter()
            .map(|ca| ca_certificate(ca, now))
            .collect(),
        started_at: started_at.map(time_text),
        deadline: options.deadline,
        laggards: options.laggards,
        pace: options.pace,
        compromised: options.compromised,
        nodes_total: nodes.len(),
        nodes_done: done,
        waits_for: (plan.wait).map(|wait| wait_text(wait, stored, has_blocked_nodes(state, now))),
        wait_cause: plan.wait.map(wait_cause),
        estimated_end: started_at
            .filter(|_| matches!(plan.wait, Some(Wait::Members { .. })))
            .and_then(|start| estimate(start, now, done, nodes.len()))
            .map(time_text),
        past_roots: past_roots.collect(),
        open_issuers: change_policy::open_issuers(cluster)
            .map(|past| open_issuer(past, &nodes))
            .collect(),
        nodes,
    }
}

fn describe(options: RotationOptions) -> ChangeOptions {
    let laggards = match options.laggards {
        Laggards::Wait => "wait",
        Laggards::Quarantine => "quarantine",
        Laggards::Evict => "evict",
    };
    ChangeOptions {
        deadline: options.deadline.as_ref().and_then(date_time).map(time_text),
        laggards: laggards.to_owned(),
        pace: Some(options.pace).filter(|pace| *pace > 0),
        compromised: options.compromised,
    }
}

fn ca_certificate(ca: &ClusterCa, now: OffsetDateTime) -> CaCertificate {
    CaCertificate {
        signs_for: ca.holders.name().to_owned(),
        kind: ca.validity.kind.name().to_owned(),
        subject: ca.validity.subject.clone(),
        expires_at: time_text(ca.validity.not_after),
        warning: ca.problem(now).as_ref().map(crate::health::with_fix),
    }
}

/// Describes a previous issuer that is still trusted, and the nodes that still depend on it.
fn open_issuer(past: &PastIssuer, nodes: &[NodeProgress]) -> OpenIssuer {
    use RotationState::{Done, Quarantined};
    let holders = (nodes.iter()).filter(|node| !matches!(node.progress, Done | Quarantined));
    OpenIssuer {
        digest: BundleDigest::of(&past.cert).to_string(),
        was_target: past.target,
        compromised: past.compromised,
        retired_at: past.retired_at.as_ref().and_then(date_time).map(time_text),
        closes_at: past.closes_at.as_ref().and_then(date_time).map(time_text),
        kept_open_by: holders.map(|node| node.id.clone()).collect(),
    }
}

fn signer(cluster: &ClusterObject) -> &'static str {
    let ca = SigningCa::of(cluster);
    if ca.is_external(cluster) {
        "external CA"
    } else if ca.has_intermediate() {
        "intermediate"
    } else {
        "root"
    }
}

/// Estimates the completion time at the current rate, or `None` if there isn't enough data.
fn estimate(
    start: OffsetDateTime,
    now: OffsetDateTime,
    done: usize,
    all: usize,
) -> Option<OffsetDateTime> {
    let left = i32::try_from(all.checked_sub(done)?).ok()?;
    let done = i32::try_from(done).ok().filter(|done| *done > 0)?;
    let each = (now - start) / done;
    now.checked_add(each * left)
}

fn wait_text(wait: Wait, options: RotationOptions, has_blocked: bool) -> String {
    // If the operator already set a deadline, show it instead of giving advice.
    let end = options.deadline.as_ref().and_then(date_time).map(|end| {
        let (date, (hour, minute, second)) = (end.date(), end.time().as_hms());
        format!("{date} {hour:02}:{minute:02}:{second:02} UTC")
    });
    let cause = wait_cause(wait);
    match wait {
        Wait::Members { .. } => cause,
        Wait::Absent { .. } if let Some(end) = end => format!("{cause}; the wait ends at {end}"),
        Wait::Absent { .. } if has_blocked => {
            format!("{cause}; first approve the nodes that `waxseal node returns` lists")
        }
        Wait::Absent { .. } => format!(
            "{cause}; start or remove each one, or run `waxseal ca rotate --running --laggards \
             quarantine`"
        ),
        Wait::Quorum { .. } => format!("{cause}; start the other managers"),
    }
}

fn wait_cause(wait: Wait) -> String {
    match wait {
        Wait::Members { count } => format!("{} to renew", counted(count, "node")),
        Wait::Absent { count } => counted(count, "offline node"),
        Wait::Quorum { done, needed } => {
            format!("more managers to renew ({done} renewed, {needed} needed for a majority)")
        }
    }
}

/// Inputs to a node's progress report that `Member` doesn't provide.
struct NodeContext<'a> {
    rotating: bool,
    progress: Progress,
    /// True if the rotation is waiting for the node to trust the new root.
    is_unprepared: bool,
    /// The reason that the node's certificate was not signed.
    error: &'a str,
    now: OffsetDateTime,
}

fn node_of(member: &Member<'_>, context: &NodeContext<'_>, hostname: String) -> NodeProgress {
    // Before a rotation starts, flag offline nodes because they would block it.
    let matters = match (context.rotating, context.progress, member.contact) {
        (false, Progress::Done | Progress::Queued, Contact::Away(_)) => Progress::Away,
        (false, Progress::Done | Progress::Queued, Contact::Never) => Progress::NeverSeen,
        (_, progress, _) => progress,
    };
    let since = match (matters, member.contact) {
        (Progress::Quarantined, _) => member.quarantined_at,
        (_, Contact::Away(since)) => since,
        (Progress::Asked | Progress::Silent | Progress::Renewing, _) => member.asked_at,
        _ => None,
    };
    NodeProgress {
        id: member.node_id.to_owned(),
        hostname,
        role: match member.role {
            Role::Worker => "worker",
            Role::Manager => "manager",
        }
        .to_owned(),
        kind: match member.kind {
            Kind::Waxseal => "waxseal",
            Kind::Engine => "docker engine",
            Kind::Unknown => "unknown",
        }
        .to_owned(),
        contact: match member.contact {
            Contact::Here => NodeContact::Here,
            Contact::Away(_) => NodeContact::Away,
            Contact::Never => NodeContact::NeverSeen,
        },
        progress: context.progress.to_json(),
        reason: if context.is_unprepared && member.contact == Contact::Here {
            "hasn't confirmed that it trusts the new root; if this persists, check its log"
                .to_owned()
        } else {
            reason(member, matters, context.error, context.now)
        },
        since: since.map(time_text),
    }
}

fn reason(member: &Member<'_>, progress: Progress, error: &str, now: OffsetDateTime) -> String {
    let id = member.node_id;
    let text = match progress {
        Progress::Done | Progress::Queued | Progress::Asked | Progress::Renewing => String::new(),
        Progress::Silent => {
            let waited = member.asked_at.map_or(Duration::ZERO, |at| now - at);
            format!(
                "has not renewed since it was asked {} s ago; check its log",
                waited.whole_seconds()
            )
        }
        Progress::Failed => format!("its certificate was not signed: {error}"),
        Progress::Away if member.role == Role::Manager => format!(
            "no session; start the node, or remove it with `docker node demote {id}` and `docker \
             node rm --force {id}`"
        ),
        Progress::Away if member.kind == Kind::Engine => format!(
            "no session; start the node, or remove it with `docker node rm --force {id}`; if it \
             is running, `waxseal node ls` shows whether it must join again"
        ),
        Progress::Away => {
            format!("no session; start the node, or remove it with `docker node rm --force {id}`")
        }
        Progress::NeverSeen => {
            "joined but never connected; it will be removed one day after it joined".to_owned()
        }
        Progress::Quarantined if member.kind == Kind::Engine => {
            "missed the rotation; run `docker swarm leave` on the node and join again".to_owned()
        }
        Progress::Quarantined => {
            "missed the rotation; `waxseal node ls` shows how it can return".to_owned()
        }
    };
    match member.clock_ahead {
        Some(ahead) if member.clock_is_off() => format!(
            "its clock is {} s {}; {text}",
            ahead.abs().whole_seconds(),
            if ahead.is_positive() {
                "ahead"
            } else {
                "behind"
            }
        ),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use waxseal_cluster::{objects::Actor, timestamp, version_of};

    use super::*;
    use crate::{
        cluster::{NodeControl, Store},
        testing::{Client, FakeCluster},
    };

    #[tokio::test]
    async fn options_that_contradict_each_other_are_refused() {
        let cluster = FakeCluster::manager().await;
        let client = Client::of(&cluster);
        for body in [
            json!({"laggards": "wait", "deadline_secs": 5}),
            json!({"laggards": "shoot"}),
            json!({"deadline_secs": u64::MAX}),
            json!({"running": true}),
            json!({"cert": "x", "key": "y"}),
            json!({"colour": "red"}),
        ] {
            let response = client.post("/waxseal/v1/ca/rotate", &body).await;
            assert_eq!(response.status, 400, "{body}");
        }
        let response = client.post("/waxseal/v1/ca/abort", &json!({})).await;
        assert_eq!(response.status, 400);
    }

    #[tokio::test]
    async fn a_rotation_is_shown_changed_and_aborted() {
        let cluster = FakeCluster::manager().await;
        let client = Client::of(&cluster);
        cluster.add_worker("w", true);
        let status = async || -> Value { client.get("/waxseal/v1/ca").await.json() };
        let before = status().await;
        assert_eq!(before["rotating"], false);
        assert_eq!(
            (&before["signer"], &before["signer_trouble"]),
            (&json!("root"), &Value::Null)
        );

        let rotate = async |body: Value| {
            let response = client.post("/waxseal/v1/ca/rotate", &body).await;
            assert_eq!(response.status, 202, "{}", response.text);
        };
        rotate(json!({"pace": 5})).await;
        let during = status().await;
        assert_eq!(
            (&during["rotating"], &during["pace"]),
            (&json!(true), &json!(5))
        );
        assert_eq!(during["root_digest"], before["root_digest"]);
        assert_ne!(during["target_digest"], before["root_digest"]);
        assert_eq!(during["laggards"], "wait");
        assert_eq!(during["nodes"].as_array().unwrap().len(), 2);
        // Sending the settings back unchanged doesn't start another rotation.
        let swarm = client.get("/swarm").await.json();
        assert_eq!(swarm["Spec"]["CAConfig"]["ForceRotate"], 1);

        rotate(json!({"running": true, "deadline_secs": 60})).await;
        let changed = status().await;
        assert_eq!(changed["laggards"], "quarantine");
        assert_eq!(changed["target_digest"], during["target_digest"]);

        let response = client.post("/waxseal/v1/ca/abort", &json!({})).await;
        assert_eq!(response.status, 202);
        assert_eq!(status().await["rotating"], false);
    }

    #[tokio::test]
    async fn an_external_ca_in_trouble_is_shown() {
        let cluster = FakeCluster::manager().await;
        let client = Client::of(&cluster);
        let mut new = cluster.look(|state| ClusterObject::clone(state.cluster().unwrap()));
        let version = version_of(new.meta.as_ref());
        new.root_ca.as_mut().unwrap().ca_key.clear();
        cluster
            .update_cluster(Actor::default(), new, version)
            .await
            .unwrap();
        let trouble = waxseal_cluster::objects::SignerTrouble {
            cause: waxseal_cluster::objects::signer_trouble::Cause::Unreachable.into(),
            since: Some(timestamp(cluster.now())),
            error: "no response within 5 s".to_owned(),
        };
        let op = waxseal_cluster::objects::NoteSigner {
            trouble: Some(trouble),
        };
        let op = waxseal_cluster::objects::command::Op::NoteSigner(op);
        cluster.propose(Actor::default(), op).await.unwrap();
        let status: Value = client.get("/waxseal/v1/ca").await.json();
        assert_eq!(status["signer"], "external CA");
        let error = status["signer_trouble"]["error"].as_str().unwrap();
        assert!(error.starts_with("no response within 5 s; make sure that the external CA is"));
        assert!(status["signer_trouble"]["since"].is_string());
    }

    #[test]
    fn a_rotation_with_a_deadline_gets_no_hint_to_set_one() {
        let waits = |deadline| {
            let options = RotationOptions {
                deadline,
                ..RotationOptions::default()
            };
            wait_text(Wait::Absent { count: 2 }, options, false)
        };
        assert!(waits(None).contains("--laggards quarantine"));
        assert!(
            !wait_text(Wait::Absent { count: 1 }, RotationOptions::default(), true)
                .contains("quarantine")
        );
        let end = timestamp(OffsetDateTime::UNIX_EPOCH + Duration::seconds(61));
        assert_eq!(
            waits(Some(end)),
            "2 offline nodes; the wait ends at 1970-01-01 00:01:01 UTC"
        );
    }

    #[test]
    fn the_end_is_estimated_from_past_progress() {
        let start = OffsetDateTime::UNIX_EPOCH;
        let now = start + Duration::seconds(10);
        assert_eq!(estimate(start, now, 0, 9), None);
        assert_eq!(
            estimate(start, now, 50, 100),
            Some(start + Duration::seconds(20))
        );
        assert_eq!(estimate(start, now, 9, 9), Some(now));
    }
}
