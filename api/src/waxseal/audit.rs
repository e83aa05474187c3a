//! `/waxseal/v1/audit`: queries, exports, and checkpoints of the audit log.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use axum::{extract::State, response::Response};
use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderValue, StatusCode};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_api_types::{
    audit::{AuditPage, AuditStatus},
    check_vocabulary,
};
use waxseal_cluster::{
    State as ClusterState,
    audit::{Excerpt, ExportLine, Filter, Log, Stored, Tree, start_command},
    hostname, node_name,
    objects::command::Op,
    timestamp,
};

use crate::{
    access::limits::StreamKind,
    http::{
        bounded_stream::{ChunkSender, queue},
        error::{ApiError, Problem},
        extract::{Caller, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::timestamp_text,
};

const JSON_LINES: &str = "application/x-ndjson";
const DEFAULT_PAGE_RECORDS: u64 = 100;
const MAX_PAGE_RECORDS: u64 = 1000;
/// A query returns after searching this many bytes, which takes about a tenth of a second.
const MAX_SEARCHED_BYTES: usize = 64 << 20;
/// The number of records that an export reads at a time, typically about 1 MiB.
const EXPORT_BATCH_RECORDS: u64 = 4096;
/// How often an export with `--follow` checks for new records.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// Every action that a record can have. Never remove one, because older records keep it.
const ACTIONS: &str = "\
    audit.delete audit.start autolock.dismiss backup.create backup.restore backup.store \
    certificate.issue certificate.revoke config.allow config.create config.prune config.purge \
    config.refresh config.reject config.remove config.retry config.rollback config.update \
    engine.adopt engine.call identity.issue identity.renew identity.update join_token.create \
    join_token.revoke keys.dismiss keys.retire logs.read manager.contact manager.enroll \
    manager.unlock network.attach network.create network.remove network.rotate_keys node.address \
    node.approve node.join node.leave node.quarantine node.rejoin node.remove node.renew \
    node.unlock node.unlock_share node.update recovery.dismiss recovery.start request.deny \
    request.overflow secret.allow secret.confirm secret.create secret.grant secret.keys \
    secret.overflow secret.prune secret.purge secret.refresh secret.reject secret.remove \
    secret.retry secret.rollback secret.send secret.update service.create service.remove \
    service.rollback service.update source.create source.remove source.update stack.confine \
    stack.release swarm.init swarm.tokens.read swarm.update takeover.back takeover.cancel \
    takeover.finish takeover.freeze takeover.import takeover.recover takeover.run unlock_key.read \
    unlock_key.split user.ca.create user.ca.rotate user.create user.remove user.update";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/audit",
            Permission::ReadAudit,
            doc("Get the audit log's public key and a signed checkpoint").returns::<AuditStatus>(),
            status,
        )
        .get(
            "/waxseal/v1/audit/records",
            Permission::ReadAudit,
            doc("Search the audit log, starting with the newest records")
                .query(&[
                    "user",
                    "secret",
                    "config",
                    "service",
                    "network",
                    "node",
                    "node_ids",
                    "action",
                    "denied",
                    "by_client",
                    "since",
                    "until",
                    "before",
                    "limit",
                ])
                .returns::<AuditPage>(),
            search,
        )
        .get(
            "/waxseal/v1/audit/export",
            Permission::ReadAudit,
            doc("Export the audit log as JSON lines with a signed checkpoint")
                .query(&["from", "follow"])
                .media_type(JSON_LINES),
            export,
        )
        .post(
            "/waxseal/v1/audit/rotate",
            Permission::Admin,
            doc("Replace the keys that sign and encrypt the audit log").no_content(),
            rotate,
        )
}

async fn rotate(State(api): State<ApiState>, Caller(actor): Caller) -> Result<Response, Problem> {
    current_log(&api).await?;
    let op = start_command(&api.cluster_object().await?.id, getrandom::fill)
        .map_err(|_| ApiError::internal("failed to get random bytes from the system"))?;
    api.propose(actor, Op::RotateAuditKeys(op)).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

/// Returns the log as of now, including every acknowledged change.
async fn current_log(api: &ApiState) -> Result<Log, ApiError> {
    api.read(|state: &ClusterState| {
        let log = state.signing_audit_log().cloned();
        log.ok_or_else(|| ApiError::unavailable("the audit log is starting").hint("try again"))
    })
    .await?
}

async fn status(State(api): State<ApiState>) -> Result<Response, Problem> {
    let log = current_log(&api).await?;
    let recovered_at = api.read(ClusterState::recovered_at).await?;
    Ok(respond::ok(&AuditStatus {
        origin: log.origin().to_owned(),
        key: log.verifier_key().to_string(),
        first: log.retained().start,
        size: log.retained().end,
        checkpoint: log.checkpoint(),
        recovered_at: recovered_at.map(|at| timestamp_text(Some(&at))),
    })?)
}

async fn search(State(api): State<ApiState>, params: Params) -> Result<Response, Problem> {
    let mut filter = filter(&params)?;
    if let Some(name) = params.get("node") {
        let ids = api.read(|state| {
            let named = state
                .nodes()
                .filter(|node| [node_name(node), hostname(node)].contains(&name));
            named.map(|node| node.id.clone()).collect::<Vec<_>>()
        });
        let (ids, removed) = (ids.await?, params.text("node_ids").split(','));
        let ids = ids.iter().map(String::as_str).chain(removed);
        filter.node(name, ids.filter(|id| !id.is_empty()));
    }
    let before = number(&params, "before")?.unwrap_or(u64::MAX);
    let limit = number(&params, "limit")?.unwrap_or(DEFAULT_PAGE_RECORDS);
    if !(1..=MAX_PAGE_RECORDS).contains(&limit) {
        let text = format!("limit is {limit}");
        return Err(ApiError::bad_request(text)
            .hint(format!("specify a number from 1 to {MAX_PAGE_RECORDS}"))
            .into());
    }
    let retained = current_log(&api).await?.retained();
    // The records that remain to be searched.
    let mut left = retained.start..retained.end.min(before);
    let (mut page, mut searched) = (AuditPage::default(), 0);
    while !left.is_empty() && searched < MAX_SEARCHED_BYTES && page.records.len() as u64 != limit {
        let stored = api.store.audit_records(left.end - 1, left.clone()).await;
        match stored.map_err(ApiError::from)? {
            Stored::Missing(gap) => {
                page.missing += left.end - gap.start.max(left.start);
                left.end = gap.start;
            }
            Stored::Records(Excerpt { records, lines, .. }) => {
                let wanted = limit as usize - page.records.len();
                for line in filter.select(&lines).take(wanted) {
                    page.records
                        .push(serde_json::from_str(line).map_err(|error| {
                            ApiError::internal(format!("an audit record is malformed: {error}"))
                        })?);
                }
                let last = page.records.get(limit as usize - 1);
                left.end = last.map_or(records.start, |record| record.seq);
                searched += lines.len();
            }
        }
    }
    page.before = (!left.is_empty()).then_some(left.end);
    Ok(respond::ok(&page)?)
}

/// Returns the actions and their groups, such as `user`, `user.ca`, and `user.ca.rotate`.
fn actions_and_groups() -> Vec<&'static str> {
    let mut all = BTreeSet::new();
    for action in ACTIONS.split(' ') {
        all.extend(action.match_indices('.').map(|(end, _)| &action[..end]));
        all.insert(action);
    }
    all.into_iter().collect()
}

fn filter(params: &Params) -> Result<Filter, Problem> {
    let mut filter = Filter::default();
    for kind in ["user", "secret", "config", "service", "network"] {
        if let Some(name) = params.get(kind) {
            filter.object(kind, name);
        }
    }
    if let Some(action) = params.get("action") {
        check_vocabulary("action", action, &actions_and_groups())?;
        filter.action(action);
    }
    if params.flag("denied")? {
        filter.denied();
    }
    if params.flag("by_client")? {
        filter.by_client();
    }
    let time = |key| {
        let parse = |text| match OffsetDateTime::parse(text, &Rfc3339) {
            Ok(time) => Ok(timestamp(time)),
            Err(_) => Err(ApiError::bad_request(format!("{key} is {text:?}"))
                .hint("specify a time such as 2026-02-18T09:00:00Z")),
        };
        params.get(key).map(parse).transpose()
    };
    filter.between(time("since")?, time("until")?);
    Ok(filter)
}

fn number(params: &Params, key: &str) -> Result<Option<u64>, ApiError> {
    let parse = |text: &str| {
        let invalid = format!("{key} is {text:?}");
        text.parse()
            .map_err(|_| ApiError::bad_request(invalid).hint("specify a non-negative number"))
    };
    params.get(key).map(parse).transpose()
}

async fn export(State(api): State<ApiState>, params: Params) -> Result<Response, Problem> {
    let (from, follow) = (number(&params, "from")?, params.flag("follow")?);
    let log = current_log(&api).await?;
    let retained = log.retained();
    let from = from.unwrap_or(retained.start);
    if !(retained.start..=retained.end).contains(&from) {
        return Err(
            ApiError::bad_request(format!("the export can't start at record {from}"))
                .hint(format!(
                    "specify a number from {} to {}",
                    retained.start, retained.end
                ))
                .into(),
        );
    }
    let permit = api.reserve_reader(StreamKind::AuditRecords)?;
    let start = if from == retained.end {
        log.tree().clone()
    } else {
        read(&api, from, 0..from).await?.end()
    };
    let (sender, chunks) = queue();
    tokio::spawn(async move {
        let _permit = permit;
        let error = tokio::select! {
            sent = send_export(&api, &sender, (start, log), follow) => sent.err(),
            () = api.stopped() => Some(ApiError::unavailable("the daemon is shutting down")),
        };
        if let Some(error) = error {
            sender.send_last(ExportLine::Error(error.message).to_bytes().into());
        }
    });
    let media_type = HeaderValue::from_static(JSON_LINES);
    Ok(respond::stream(Some(media_type), chunks.map(Ok)))
}

/// Sends the records between `start` and the end of `log`. Returns early if the client leaves.
async fn send_export(
    api: &ApiState,
    sender: &ChunkSender,
    (start, mut log): (Tree, Log),
    follow: bool,
) -> Result<(), ApiError> {
    let (mut next, origin) = (start.size(), log.origin().to_owned());
    let send = async |line: ExportLine<'_>| sender.send(line.to_bytes().into()).await;
    send(ExportLine::Start(start)).await;
    loop {
        let size = log.tree().size();
        while next < size {
            let excerpt = read(api, next, next..size.min(next + EXPORT_BATCH_RECORDS)).await?;
            next = excerpt.records.end;
            if !sender.send(Bytes::from(excerpt.lines)).await {
                return Ok(());
            }
        }
        send(ExportLine::Checkpoint(log.checkpoint())).await;
        while log.tree().size() == size {
            if !follow || sender.is_closed() {
                return Ok(());
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            // This manager's own state is enough, so the export continues during an election.
            let mut latest = None;
            let mut look = |state: &ClusterState| latest = state.signing_audit_log().cloned();
            api.store.with_applied_state(0, &mut look);
            let is_same = |log: &Log| log.origin() == origin && log.tree().size() >= size;
            log = latest.filter(is_same).ok_or_else(|| {
                ApiError::unavailable(
                    "this manager has stopped or restarted, or the log has a new key",
                )
                .hint(format!("resume the export from record {size}"))
            })?;
        }
    }
}

/// Reads the `wanted` records from the file that holds record `seq`.
async fn read(api: &ApiState, seq: u64, wanted: Range<u64>) -> Result<Excerpt, ApiError> {
    match api.store.audit_records(seq, wanted).await? {
        Stored::Records(excerpt) => Ok(excerpt),
        Stored::Missing(gap) => Err(ApiError::unavailable(format!(
            "this manager doesn't have audit records {seq} to {}",
            gap.end - 1
        ))
        .hint(format!(
            "wait until it has fetched them, use another manager, or export from record {}",
            gap.end
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_recorded_action_can_be_searched() {
        let known = actions_and_groups();
        for operation in crate::http::server::routes().into_parts().1 {
            let admin = waxseal_cluster::objects::Role::Admin;
            if let Some(action) = operation.permission.audited_action(admin) {
                assert!(known.contains(&action), "add {action} to ACTIONS");
            }
        }
        let sources = [
            include_str!("../access/mod.rs"),
            include_str!("../access/notes.rs"),
            include_str!("../../../cluster/src/audit/commands.rs"),
            include_str!("../../../cluster/src/audit/deliveries.rs"),
            include_str!("../../../cluster/src/audit/identities.rs"),
            include_str!("../../../cluster/src/audit/log.rs"),
            include_str!("../../../cluster/src/audit/sources.rs"),
        ];
        let is_word =
            |text: &str| !text.is_empty() && text.bytes().all(|b| matches!(b, b'_'..=b'z'));
        for source in sources {
            let texts = source.split('"');
            let actions = texts.filter(|text| text.contains('.') && text.split('.').all(is_word));
            let actions: Vec<_> = actions.collect();
            assert!(!actions.is_empty());
            for action in actions {
                assert!(known.contains(&action), "add {action} to ACTIONS");
            }
        }
    }
}
