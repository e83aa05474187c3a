//! Lists how old the values of secrets and configs are, and which services use them.

use std::collections::BTreeSet;

use axum::{extract::State, response::Response};
use waxseal_api_types::versions::CurrentValue;
use waxseal_cluster::{
    PayloadId, State as ClusterState, access::Scope, objects::Service, service_name,
};
use waxseal_secrets::Kind;

use crate::{
    http::{error::Problem, extract::Visible, respond, state::ApiState},
    json::common::timestamp_text,
};

pub(super) async fn list(
    kind: Kind,
    State(api): State<ApiState>,
    Visible(scope): Visible,
) -> Result<Response, Problem> {
    let listed = api.read(move |state| {
        let visible = (state.payloads(kind)).filter(|object| scope.sees_payload(state, *object));
        Vec::from_iter(visible.filter_map(|object| current_value(state, &scope, object)))
    });
    Ok(respond::ok(&listed.await?)?)
}

fn current_value(
    state: &ClusterState,
    scope: &Scope,
    object: PayloadId<'_>,
) -> Option<CurrentValue> {
    let history = state.full_history(object)?;
    let (version, changed_at) = (history.current()?, history.data_changed_at());
    // A version is newer than its value if it repeated the data of the previous version.
    let times = version.created_at.into_iter().chain(changed_at);
    let created_at = times.min_by_key(|at| (at.seconds, at.nanos));
    let services = state
        .current_users(object)
        .filter_map(|id| state.service(id));
    let visible = services.filter(|service| scope.sees::<Service>(state, service));
    let names: BTreeSet<_> = visible.map(|service| service_name(service)).collect();
    Some(CurrentValue {
        id: object.id.to_owned(),
        changed_at: changed_at.map(|at| timestamp_text(Some(&at))),
        created_at: timestamp_text(created_at.as_ref()),
        rejected: version.is_rejected(),
        services: names.into_iter().map(str::to_owned).collect(),
    })
}
