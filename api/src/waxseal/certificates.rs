//! `/waxseal/v1/certificates`: lists and revokes recorded certificates.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use time::OffsetDateTime;
use waxseal_api_types::{
    DateTime,
    certificates::{
        Certificate, CertificateStatus as StatusName, Certificates, Revocation, RevokeRequest,
        Revoked,
    },
    docker::NodeRole as NodeRoleName,
};
use waxseal_cluster::{
    CertificateStatus, Lookup, Record, State as ClusterState, hostname,
    objects::{CertificateOrigin, NodeRole, RevokeCertificates, command::Op},
    trust::admission::certificate_statuses,
};

use crate::{
    http::{
        error::{ApiError, Problem, found},
        extract::{Caller, Id, Json, Params},
        filters::Filters,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{common::time_text, enums::SharedEnum},
};

const KIND: &str = "certificate";
/// The filter keys, each with its values if they are fixed. `status` is an alias for `standing`.
const FILTERS: &[(&str, Option<&[&str]>)] = &[
    ("node", None),
    ("role", Some(NodeRoleName::NAMES)),
    ("status", Some(StatusName::NAMES)),
    ("standing", Some(StatusName::NAMES)),
    ("origin", Some(ORIGINS)),
    ("token", None),
    ("serial", None),
];
/// The results of [`origin`], and `init`, which is an alias for `founding`.
const ORIGINS: &[&str] = &[
    "init", "join", "renewal", "operator", "rotation", "return", "founding", "unknown",
];
/// Default number of certificates in a response.
const DEFAULT_SHOWN: usize = 1000;
/// Maximum number of certificates in a response, which is about 5 MB of JSON.
const MAX_SHOWN: usize = 10_000;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/certificates",
            Permission::Admin,
            doc("List certificates")
                .query(&["filters", "limit"])
                .returns::<Certificates>(),
            list,
        )
        .post(
            "/waxseal/v1/certificates/revoke",
            Permission::Admin,
            doc("Revoke certificates").dry_run().returns::<Revocation>(),
            revoke,
        )
        .get(
            "/waxseal/v1/certificates/{id}",
            Permission::Admin,
            doc("Inspect a certificate").returns::<Certificate>(),
            inspect,
        )
}

/// Lists certificates, newest first, up to `?limit=`.
async fn list(State(api): State<ApiState>, params: Params) -> Result<Response, Problem> {
    let filters = match params.text("filters") {
        "" => Filters::default(),
        text => Filters::parse_any(text).ok_or_else(|| ApiError::bad_request("invalid filter"))?,
    };
    filters.check(FILTERS)?;
    let limit = match params.text("limit") {
        "" => DEFAULT_SHOWN,
        text => text
            .parse()
            .ok()
            .filter(|limit| (1..=MAX_SHOWN).contains(limit))
            .ok_or_else(|| {
                ApiError::bad_request(format!("limit must be between 1 and {MAX_SHOWN}"))
            })?,
    };
    let now = api.node.now();
    let list = api
        .read(move |state| {
            let status = certificate_statuses(state, now);
            let nodes = filters.values("node").iter();
            let nodes: Vec<_> = nodes
                .map(|wanted| NodeSelector::resolve(state, wanted))
                .collect();
            let is_of_node = |record: &Record| {
                nodes.is_empty() || nodes.iter().any(|node| node.matches_record(record))
            };
            let mut matching: Vec<_> = state
                .certificates()
                .filter(|record| is_of_node(record) && passes(&filters, record, &status))
                .collect();
            let total = matching.len();
            // Within the same second, a certificate sorts before the certificate that it replaced.
            matching.sort_by_key(|record| {
                let is_superseded = record.superseded_at != 0;
                (std::cmp::Reverse(record.requested_at), is_superseded)
            });
            matching.truncate(limit);
            let shown = |record| describe(state, record, &status);
            let certificates = matching.into_iter().map(|record| shown(record)).collect();
            Certificates {
                certificates,
                total,
            }
        })
        .await?;
    Ok(respond::ok(&list)?)
}

async fn inspect(State(api): State<ApiState>, Id(serial): Id) -> Result<Response, Problem> {
    let now = api.node.now();
    let wanted = serial.clone();
    let lookup = api
        .read(move |state| match find(state, &wanted) {
            Lookup::Found(record) => {
                let status = certificate_statuses(state, now);
                Lookup::Found(Arc::new(describe(state, &record, status)))
            }
            Lookup::NotFound => Lookup::NotFound,
            Lookup::Ambiguous(count) => Lookup::Ambiguous(count),
        })
        .await?;
    Ok(respond::ok(&*found(lookup, KIND, &serial)?)?)
}

async fn revoke(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<RevokeRequest>,
) -> Result<Response, Problem> {
    let RevokeRequest {
        serials,
        node,
        reason,
        force,
    } = body;
    // 1. Find the certificates.
    let mut op = RevokeCertificates {
        reason,
        force,
        ..RevokeCertificates::default()
    };
    if serials.is_empty() == node.is_empty() {
        return Err(
            ApiError::bad_request("specify either serial numbers or a node, but not both").into(),
        );
    }
    for serial in serials {
        let wanted = serial.clone();
        let lookup = api.read(move |state| find(state, &wanted)).await?;
        op.serials.push(match lookup {
            // A certificate issued before records were kept can be revoked only by its full serial.
            Lookup::NotFound => parse_full_serial(&serial)?,
            lookup => found(lookup, KIND, &serial)?.serial.to_vec(),
        });
    }
    if !node.is_empty() {
        let node = api
            .find("node", &node, |state, id| state.find_node(id))
            .await?;
        op.node_id.clone_from(&node.id);
    }
    // 2. Revoke and record.
    api.propose(actor, Op::RevokeCertificates(op.clone()))
        .await?;
    // 3. Describe the consequences.
    let now = api.node.now().unix_timestamp();
    let response = api.read(move |state| revocation(state, &op, now)).await?;
    Ok(respond::ok(&response)?)
}

fn revocation(state: &ClusterState, op: &RevokeCertificates, now: i64) -> Revocation {
    let mut records: Vec<&Arc<Record>> = op
        .serials
        .iter()
        .filter_map(|serial| state.certificate(serial))
        .collect();
    if op.serials.is_empty() {
        records.extend(state.certificates_of(&op.node_id));
    }
    records.retain(|record| record.status_at(now) == CertificateStatus::Revoked);
    let mut cut_off: Vec<String> = records
        .iter()
        .map(|record| record.node_id.to_string())
        .filter(|node_id| {
            let mut left = state.certificates_of(node_id);
            state.node(node_id).is_some()
                && !left.any(|record| record.status_at(now) == CertificateStatus::Valid)
        })
        .collect();
    cut_off.dedup();
    let is_manager = |id: &&String| {
        let node = state.node(id);
        node.is_some_and(|node| node.role() == NodeRole::Manager)
    };
    Revocation {
        managers: cut_off.iter().filter(is_manager).cloned().collect(),
        revoked: records
            .iter()
            .map(|record| hex::encode(record.serial))
            .collect(),
        cut_off,
    }
}

fn describe(
    state: &ClusterState,
    record: &Record,
    status: impl Fn(&Record) -> CertificateStatus,
) -> Certificate {
    let node = state.node(&record.node_id);
    Certificate {
        serial: hex::encode(record.serial),
        node_id: record.node_id.to_string(),
        hostname: node.map_or(String::new(), |node| hostname(node).to_owned()),
        role: record.role.to_json(),
        standing: status(record).to_json(),
        origin: origin(record.origin).to_owned(),
        address: record.address.map(|address| address.to_string()),
        token: record.token.as_deref().map(str::to_owned),
        issuer: record.issuer.as_deref().map(hex::encode),
        public_key: hex::encode(record.public_key),
        requested_at: time(record.requested_at),
        not_before: time(record.not_before),
        not_after: time(record.not_after),
        used_at: time(record.used_at),
        superseded_at: time(record.superseded_at),
        revoked: record.revoked.as_ref().map(|revoked| Revoked {
            at: time(revoked.at),
            by: revoked.by.clone(),
            reason: revoked.reason.clone(),
        }),
    }
}

/// A node filter for certificates. As elsewhere, it matches a full ID, then a name, then an ID
/// prefix. Removed nodes still have certificate records.
enum NodeSelector<'a> {
    Ids(Vec<&'a str>),
    Start(&'a str),
}

impl<'a> NodeSelector<'a> {
    fn resolve(state: &'a ClusterState, wanted: &'a str) -> NodeSelector<'a> {
        if state.node(wanted).is_some() || state.certificates_of(wanted).next().is_some() {
            return NodeSelector::Ids(vec![wanted]);
        }
        let named = state.nodes().filter(|node| hostname(node) == wanted);
        let ids: Vec<_> = named.map(|node| node.id.as_str()).collect();
        if ids.is_empty() || wanted.is_empty() {
            NodeSelector::Start(wanted)
        } else {
            NodeSelector::Ids(ids)
        }
    }

    fn matches_record(&self, record: &Record) -> bool {
        match self {
            NodeSelector::Ids(ids) => ids.contains(&&*record.node_id),
            NodeSelector::Start(start) => record.node_id.starts_with(start),
        }
    }
}

fn passes(
    filters: &Filters,
    record: &Record,
    status: impl Fn(&Record) -> CertificateStatus,
) -> bool {
    let has_status = |key| filters.any(key, |wanted| status(record).as_str() == wanted);
    filters.any("role", |wanted| record.role.to_json().as_str() == wanted)
        && has_status("status")
        && has_status("standing")
        && filters.any("origin", |wanted| match wanted {
            "init" => record.origin == CertificateOrigin::Founding,
            _ => origin(record.origin) == wanted,
        })
        && filters.any("token", |wanted| {
            let token = record.token.as_deref();
            token.is_some_and(|token| token.starts_with(wanted))
        })
        && filters.prefix_any_case("serial", &hex::encode(record.serial))
}

/// Finds a record by its serial or a unique prefix of it.
fn find(state: &ClusterState, text: &str) -> Lookup<Record> {
    let wanted = normalize_serial(text);
    if wanted.is_empty() {
        return Lookup::NotFound;
    }
    let mut matching = state
        .certificates()
        .filter(|record| hex::encode(record.serial).starts_with(&wanted));
    match (matching.next(), matching.count()) {
        (None, _) => Lookup::NotFound,
        (Some(record), 0) => Lookup::Found(Arc::clone(record)),
        (Some(_), more) => Lookup::Ambiguous(1 + more),
    }
}

/// Normalizes a serial. `openssl` prints serials in uppercase, and other tools add colons.
fn normalize_serial(text: &str) -> String {
    text.replace(':', "").to_ascii_lowercase()
}

fn parse_full_serial(text: &str) -> Result<Vec<u8>, ApiError> {
    let digits = normalize_serial(text);
    let byte = |pair: &[u8]| {
        let digits = std::str::from_utf8(pair).ok()?;
        u8::from_str_radix(digits, 16).ok()
    };
    let is_whole = digits.len() == 40 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_whole
        .then(|| digits.as_bytes().chunks(2).filter_map(byte).collect())
        .ok_or_else(|| ApiError::not_found(KIND, text))
}

fn origin(origin: CertificateOrigin) -> &'static str {
    match origin {
        CertificateOrigin::Unknown => "unknown",
        CertificateOrigin::Founding => "founding",
        CertificateOrigin::Join => "join",
        CertificateOrigin::Renewal => "renewal",
        CertificateOrigin::Operator => "operator",
        CertificateOrigin::Rotation => "rotation",
        CertificateOrigin::Return => "return",
    }
}

fn time(seconds: i64) -> Option<DateTime> {
    if seconds == 0 {
        return None;
    }
    OffsetDateTime::from_unix_timestamp(seconds)
        .ok()
        .map(time_text)
}
