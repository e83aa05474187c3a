//! Reports when CA certificates expire. This doesn't need a leader, because a cluster whose CA has
//! expired may not have one.

use time::OffsetDateTime;
use waxseal_ca::{CaKind, CaValidity};
use waxseal_cluster::{
    State,
    problem::{Deadline, Holders, Problem},
    trust::expiry::ClusterCa,
};

use super::view::View;

pub(super) fn problems(view: &View, now: OffsetDateTime) -> Vec<Problem> {
    let cas = known_cas(view).into_iter();
    cas.filter_map(|ca| ca.problem(now)).collect()
}

/// Returns the earliest expiration for each kind of certificate, with its metric label.
pub(crate) fn expirations(view: &View) -> Vec<(&'static str, OffsetDateTime)> {
    let cas = known_cas(view).into_iter().map(|ca| {
        let label = match (ca.holders, ca.validity.kind) {
            (Holders::Nodes, CaKind::Root) => "root",
            (Holders::Nodes, CaKind::Intermediate | CaKind::CrossSigned) => "intermediate",
            (Holders::Users, _) => "user_ca",
            (Holders::Services, _) => "service_ca",
        };
        (label, ca.validity.not_after)
    });
    let own = node_expiration(view).map(|end| ("node", end));
    let mut all: Vec<_> = cas.chain(own).collect();
    all.sort_unstable();
    all.dedup_by_key(|(label, _)| *label);
    all
}

/// Returns the earliest expiration in this node's chain.
pub(crate) fn node_expiration(view: &View) -> Option<OffsetDateTime> {
    let tls = &view.node_runtime.as_ref()?.tls;
    Some(tls.credentials()?.not_after(&tls.trust()))
}

/// Returns how much time this node has to renew its certificate, unless that isn't valid yet.
pub(super) fn renewal_deadline(view: &View, now: OffsetDateTime) -> Option<Deadline> {
    let credentials = view.node_runtime.as_ref()?.tls.credentials()?;
    let (start, end) = (credentials.identity().not_before, node_expiration(view)?);
    (start <= now).then(|| Deadline {
        left: end - now,
        lifetime: end - start,
    })
}

/// Returns the CAs in a manager's copy of the state, and any others that this node depends on.
fn known_cas(view: &View) -> Vec<ClusterCa> {
    let mut cas = view
        .manager()
        .map_or_else(Vec::new, |manager| manager.read(State::cas));
    let Some(local) = &view.node_runtime else {
        return cas;
    };
    let (credentials, trust) = (local.tls.credentials(), local.tls.trust());
    let chain = credentials
        .iter()
        .flat_map(|credentials| credentials.cas(&trust));
    for own in chain.chain(trust.validities()) {
        let is_same = |ca: &CaValidity| ca.key == own.key && ca.not_after == own.not_after;
        if !cas.iter().any(|ca| is_same(&ca.validity)) {
            cas.push(ClusterCa::from_node_chain(own.clone()));
        }
    }
    cas
}
