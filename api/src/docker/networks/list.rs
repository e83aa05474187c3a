//! Lists, filters, and prunes networks.

use std::sync::Arc;

use axum::{extract::State as AppState, response::Response};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_cluster::{
    State, date_time, network_name,
    objects::{Network, RemoveNetwork, command::Op},
};

use super::{
    has_networks,
    json::NetworkJson,
    predefined::{LOCAL, PREDEFINED, Predefined, created},
    pruned,
};
use crate::{
    docker::events::unix_time,
    http::{
        error::ApiError,
        extract::{Caller, Params, Visible},
        filters::Filters,
        respond,
        state::ApiState,
        version::ApiVersion,
    },
    json::common::Labels,
};

const FILTERS: [&str; 7] = ["dangling", "driver", "id", "label", "name", "scope", "type"];
const PRUNE_FILTERS: [&str; 3] = ["label", "label!", "until"];

/// Marks a list response that contains the cluster's networks. A worker, or a manager that can't
/// read the state, responds successfully without them.
#[derive(Clone, Copy)]
pub(crate) struct CompleteList;

pub(super) async fn list(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    version: ApiVersion,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    check_filters(&filters)?;
    // Predefined networks belong to the node, whether or not it is in a swarm.
    let created = created(&api).await.unwrap_or_default();
    let predefined = PREDEFINED
        .into_iter()
        .filter(|network| is_predefined_listed(*network, &filters))
        .map(|network| NetworkJson::predefined(network, LOCAL, created, version));
    let predefined: Vec<_> = predefined.collect();
    let select = move |state: &State| {
        let networks = state
            .networks()
            .filter(|of| scope.sees(state, &***of) && is_listed(state, of, &filters));
        networks.cloned().collect::<Vec<_>>()
    };
    let networks = api.store.read(select).await.ok();
    let shown = networks.iter().flatten();
    let shown = shown.map(|network| NetworkJson::from_network(network, None, version));
    let mut response = respond::list(shown.chain(predefined))?;
    if networks.is_some() {
        response.extensions_mut().insert(CompleteList);
    }
    Ok(response)
}

fn check_filters(filters: &Filters) -> Result<(), ApiError> {
    let mut dangling = filters.values("dangling").iter();
    if dangling.any(|value| !["true", "1", "false", "0"].contains(&value.as_str())) {
        return Err(ApiError::bad_request(
            "invalid value for filter 'dangling', must be \"true\" (or \"1\"), or \"false\" (or \
             \"0\")",
        ));
    }
    let mut types = filters.values("type").iter();
    match types.find(|value| !["builtin", "custom"].contains(&value.as_str())) {
        Some(unknown) => Err(ApiError::internal(format!(
            "invalid filter: 'type'='{unknown}'"
        ))),
        None => Ok(()),
    }
}

/// Matches any part of `text`. Of Docker Engine's regular expressions, only `^` and `$` are
/// supported.
fn matches(pattern: &str, text: &str) -> bool {
    format!("^{text}$").contains(pattern)
}

fn is_predefined_listed(network: Predefined, filters: &Filters) -> bool {
    filters.any("name", |part| matches(part, network.name))
        && filters.any("id", |part| matches(part, network.name))
        && filters.any("driver", |driver| driver == network.driver)
        && filters.any("scope", |scope| scope == LOCAL)
        && filters.any("type", |kind| kind == "builtin")
        // Predefined networks are never dangling.
        && filters.any("dangling", is_false_value)
        && filters.labels("label", &Labels::new())
}

fn is_listed(state: &State, network: &Network, filters: &Filters) -> bool {
    let driver = network.driver_state.as_ref();
    filters.any("name", |part| matches(part, network_name(network)))
        && filters.any("id", |part| matches(part, &network.id))
        && filters.any("driver", |name| {
            driver.is_some_and(|driver| driver.name == name)
        })
        && filters.any("scope", |scope| scope == "swarm")
        && filters.any("type", |kind| kind == "custom")
        && filters.any("dangling", |wanted| {
            is_false_value(wanted) != state.check_network_removal(&network.id).is_ok()
        })
        && filters.labels("label", labels(network))
}

fn is_false_value(value: &str) -> bool {
    ["false", "0"].contains(&value)
}

fn labels(network: &Network) -> &Labels {
    &network.spec().annotations().labels
}

/// Removes all unused networks except the ingress network.
pub(super) async fn prune(
    AppState(api): AppState<ApiState>,
    Caller(actor): Caller,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(&PRUNE_FILTERS)?;
    let until = match filters.values("until") {
        [] => None,
        [until] => Some(parse_until(until, api.node.now())?),
        _ => {
            return Err(ApiError::bad_request(
                "more than one until filter specified",
            ));
        }
    };
    let select = move |state: &State| {
        let networks = state
            .networks()
            .filter(|of| is_unused(state, of, &filters, until));
        networks.cloned().collect::<Vec<Arc<Network>>>()
    };
    if !has_networks(&api) {
        return respond::ok(&pruned(&[]));
    }
    let mut removed = Vec::new();
    for network in api.read(select).await? {
        let op = Op::RemoveNetwork(RemoveNetwork {
            network_id: network.id.clone(),
        });
        match api.propose(actor.clone(), op).await {
            Ok(_) => removed.push(network),
            // The network is now in use, or another client removed it.
            Err(error) if error.status.is_client_error() => {}
            Err(error) => return Err(error),
        }
    }
    respond::ok(&pruned(&removed))
}

/// Parses a time given as a duration before now (`24h`), a date, or Unix seconds.
fn parse_until(text: &str, now: OffsetDateTime) -> Result<OffsetDateTime, ApiError> {
    if let Ok(ago) = humantime::parse_duration(text) {
        let time = ago.try_into().ok().and_then(|ago| now.checked_sub(ago));
        return time
            .ok_or_else(|| ApiError::bad_request("the until filter is too far in the past"));
    }
    if let Ok(date) = OffsetDateTime::parse(text, &Rfc3339) {
        return Ok(date);
    }
    let time = unix_time(text)?;
    time.ok_or_else(|| ApiError::bad_request("the until filter is empty"))
}

fn is_unused(
    state: &State,
    network: &Network,
    filters: &Filters,
    until: Option<OffsetDateTime>,
) -> bool {
    let created = network.meta().created_at.as_ref().and_then(date_time);
    let has_unwanted =
        !filters.values("label!").is_empty() && filters.labels("label!", labels(network));
    !network.spec().ingress
        && filters.labels("label", labels(network))
        && !has_unwanted
        && until.is_none_or(|until| created.is_some_and(|created| created < until))
        && state.check_network_removal(&network.id).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(filters: &str, version: ApiVersion) -> Result<Vec<&'static str>, ApiError> {
        let filters = Filters::parse(filters, &FILTERS, version)?;
        check_filters(&filters)?;
        Ok(PREDEFINED
            .into_iter()
            .filter(|network| is_predefined_listed(*network, &filters))
            .map(|network| network.name)
            .collect())
    }

    #[test]
    fn invalid_filters_are_refused_as_by_the_engine() {
        let old = ApiVersion::new(41);
        let error = |filters, version| listed(filters, version).unwrap_err();
        assert_eq!(
            error(r#"{"type":["x"]}"#, old),
            ApiError::internal("invalid filter: 'type'='x'")
        );
        assert_eq!(
            error(r#"{"type":["x"]}"#, ApiVersion::MAX),
            ApiError::internal("invalid filter: 'type'='x'")
        );
        assert_eq!(
            error(r#"{"dangling":[""]}"#, old),
            ApiError::bad_request(
                "invalid value for filter 'dangling', must be \"true\" (or \"1\"), or \"false\" (or \"0\")"
            )
        );
        let hint = waxseal_api_types::check_vocabulary("filter", "bogus", &FILTERS).unwrap_err();
        assert_eq!(
            error(r#"{"bogus":["x"]}"#, old),
            ApiError::bad_request("Invalid filter 'bogus'").header_hint(hint.hint)
        );
    }

    #[test]
    fn an_until_filter_out_of_range_is_rejected() {
        let now = OffsetDateTime::UNIX_EPOCH;
        assert!(parse_until("100000y", now).is_err());
        assert_eq!(parse_until("1s", now).unwrap().unix_timestamp(), -1);
    }

    #[test]
    fn networks_are_listed_by_filters() {
        let all = vec!["host", "none", "bridge"];
        let cases: [(&str, &[&str]); 13] = [
            ("", &all),
            (r#"{"name":["ho"]}"#, &["host"]),
            (r#"{"name":{"host":true,"none":true}}"#, &["host", "none"]),
            (r#"{"name":["^host$","ge$"]}"#, &["host", "bridge"]),
            (r#"{"name":["^ost","hos$"]}"#, &[]),
            (r#"{"driver":["null"]}"#, &["none"]),
            (r#"{"scope":["swarm"]}"#, &[]),
            (r#"{"scope":["local"]}"#, &all),
            (r#"{"type":["builtin"]}"#, &all),
            (r#"{"type":["custom"]}"#, &[]),
            (r#"{"dangling":["true"]}"#, &[]),
            (r#"{"label":["com.docker.stack.namespace=st"]}"#, &[]),
            (r#"{"label":["com.docker.swarm.predefined"]}"#, &[]),
        ];
        for (filters, expected) in cases {
            assert_eq!(
                listed(filters, ApiVersion::MAX).unwrap(),
                expected,
                "{filters}"
            );
        }
    }
}
