//! Shows where secrets come from, refreshes them, and purges retained values.

use std::collections::BTreeSet;

use axum::{extract::State, response::Response};
use http::StatusCode;
use prost_types::Timestamp;
use waxseal_api_types::{
    DateTime,
    sources::{
        Origins, PurgeRequest, RefreshRequest, RefreshStatus, RetainedValue, SecretOrigin,
        SecretOutcome, SyncOutcome,
    },
};
use waxseal_cluster::{
    Lookup, State as ClusterState,
    access::Grant,
    objects::{
        Actor, PurgeSecret, RefreshReport, Role, Secret, SourceCause, command::Op,
        refresh_report::Outcome,
    },
    secret_name, shell_word,
    sources::{RefreshOptions, Reports},
};
use waxseal_secrets::Kind;
use waxseal_sources::FetchError;

use crate::{
    access::limits,
    cluster::ClusterError,
    health::{SourceSettings, source_fix},
    http::{
        error::{ApiError, Problem, found, found_visible},
        extract::{Caller, Granted, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::timestamp_text,
};

/// Maximum number of secrets in one request, which must finish within a minute.
const MAX_REFRESHES: usize = 256;

pub(super) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/secrets/origins",
            Permission::ReadVersions,
            doc("List the secrets that have a driver, and the retained values")
                .dry_run()
                .returns::<Origins>(),
            list,
        )
        .post(
            "/waxseal/v1/secrets/refresh",
            Permission::Deploy,
            doc("Read secrets from their sources now").lists::<SecretOutcome>(),
            refresh,
        )
        .post(
            "/waxseal/v1/secrets/purge",
            Permission::Deploy,
            doc("Remove a secret and erase the value that is retained under its name")
                .dry_run()
                .no_content(),
            purge,
        )
}

/// Returns the leader's reports on all secrets.
pub(super) async fn reports(api: &ApiState) -> Result<Reports, ApiError> {
    // Below feature level 13, there are no such secrets, and the leader may not know the call.
    if (api.read(|state| state.secrets_with_origin().next().is_none())).await? {
        return Ok(Reports::new());
    }
    let reports =
        (api.store).refresh_secrets(Actor::default(), Vec::new(), RefreshOptions::default());
    let reports = reports.await?.into_iter();
    Ok(reports
        .map(|report| (report.secret_id.clone(), report))
        .collect())
}

pub(super) fn status(
    source: &str,
    report: Option<&RefreshReport>,
    is_admin: bool,
) -> RefreshStatus {
    let Some(report) = report else {
        return RefreshStatus::default();
    };
    RefreshStatus {
        last_success: report.succeeded_at.map(|at| timestamp_text(Some(&at))),
        last_error_at: report.failed_at.map(|at| timestamp_text(Some(&at))),
        last_error: last_error(source, report, is_admin),
        failing: report.is_failing(),
        overridden: report.outcome() == Outcome::Overridden,
    }
}

/// Returns a report's error, followed by its fix unless the problem has ended.
fn last_error(source: &str, report: &RefreshReport, is_admin: bool) -> String {
    let error = error_text(&report.error, &report.detail, is_admin);
    // A 0.5.0 leader sends no cause, and its message already has a fix.
    if !report.is_failing() || report.cause() == SourceCause::Unclassified {
        return error;
    }
    let fix = source_fix(report.cause(), SourceSettings::Stored(source));
    format!("{error}; {fix}")
}

/// Returns the response to a request that a store or a CA has failed.
pub(super) fn store_error(
    error: &FetchError,
    message: String,
    settings: SourceSettings<'_>,
) -> ApiError {
    let response = if error.is_unavailable {
        ApiError::unavailable(message)
    } else {
        ApiError::bad_request(message)
    };
    match error.cause {
        SourceCause::Unclassified => response,
        cause => response.hint(source_fix(cause, settings)),
    }
}

/// Only administrators see the detail, because a program's standard error can mention other stacks.
pub(super) fn error_text(message: &str, detail: &str, is_admin: bool) -> String {
    if is_admin && !detail.is_empty() {
        format!("{message} (details: {detail})")
    } else {
        message.to_owned()
    }
}

fn seconds_text(seconds: i64) -> DateTime {
    timestamp_text(Some(&Timestamp { seconds, nanos: 0 }))
}

async fn list(State(api): State<ApiState>, Granted(grant): Granted) -> Result<Response, Problem> {
    let reports = reports(&api).await?;
    let origins = api.read(|state| origins(state, &grant, &reports)).await?;
    Ok(respond::ok(&origins)?)
}

fn origins(state: &ClusterState, grant: &Grant, reports: &Reports) -> Origins {
    let secrets = state.secrets_with_origin();
    let secrets = secrets.filter(|(secret, _)| grant.scope.owns(secret_name(secret)));
    let secrets = secrets.map(|(secret, origin)| {
        let sourced = origin.sourced().cloned().unwrap_or_default();
        SecretOrigin {
            id: secret.id.clone(),
            name: secret_name(secret).to_owned(),
            driver: origin.driver_name().to_owned(),
            reference: sourced.reference,
            field: sourced.field,
            next_rotation: state.next_rotation(secret).map(seconds_text),
            status: status(
                origin.driver_name(),
                reports.get(&secret.id),
                grant.role == Role::Admin,
            ),
        }
    });
    let retained = state
        .retained_values()
        .filter(|retained| grant.scope.owns(retained.name));
    let retained = retained.map(|retained| RetainedValue {
        name: retained.name.to_owned(),
        is_config: retained.kind == Kind::Config,
        stack: retained.stack.to_owned(),
        removed_at: timestamp_text(Some(&retained.removed_at)),
        retained_until: seconds_text(retained.until),
    });
    let mut secrets: Vec<_> = secrets.collect();
    secrets.sort_by(|one, other| one.name.cmp(&other.name));
    Origins {
        secrets,
        retained: retained.collect(),
    }
}

async fn refresh(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Granted(grant): Granted,
    Json(request): Json<RefreshRequest>,
) -> Result<Response, Problem> {
    if !(1..=MAX_REFRESHES).contains(&request.names.len()) {
        let message = format!("specify 1 to {MAX_REFRESHES} secrets");
        return Err(ApiError::bad_request(message).into());
    }
    let find = |state: &ClusterState, input: &String| {
        let secret = found_visible::<Secret>(state, &grant.scope, "secret", input)?;
        let name = secret_name(&secret);
        grant.check_name("secret", name)?;
        let instead = match secret.origin.as_deref() {
            Some(origin) if origin.sourced().is_some() => return Ok(secret),
            Some(_) => "regenerate",
            None => "update",
        };
        Err(
            ApiError::bad_request(format!("secret {name} doesn't come from a source")).hint(
                format!(
                    "to change its value, run `waxseal secret {instead} {}`",
                    shell_word(name)
                ),
            ),
        )
    };
    let secrets = api.read(|state| {
        let secrets = request.names.iter().map(|name| find(state, name));
        secrets.collect::<Result<Vec<_>, _>>()
    });
    let secrets = secrets.await??;
    let ids = secrets.iter().map(|secret| secret.id.clone()).collect();
    let options = RefreshOptions {
        force: request.force,
        accept_older: request.accept_older,
    };
    let reports = refresh_groups(&api, actor, ids, options).await?;
    // This manager's own state has the names, so losing the leader now doesn't hide the outcomes.
    let mut outcomes = Vec::new();
    api.store.with_applied_state(0, &mut |state| {
        let known = reports.iter().filter_map(|report| {
            let requested = secrets.iter().find(|secret| secret.id == report.secret_id);
            let secret = requested.or(state.secret(&report.secret_id))?;
            (grant.scope.owns(secret_name(secret))).then(|| outcome(state, secret, report, &grant))
        });
        outcomes = known.collect();
    });
    if outcomes.is_empty() {
        return Err(
            ApiError::unavailable("the manager stopped during the refresh")
                .hint("run the command again")
                .into(),
        );
    }
    outcomes.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(respond::ok(&outcomes)?)
}

/// Refreshes secrets together with the other members of their groups. Each member counts toward the
/// client's limit on audit records, unless it turns out to be unchanged.
pub(super) async fn refresh_groups(
    api: &ApiState,
    actor: Actor,
    ids: Vec<String>,
    options: RefreshOptions,
) -> Result<Vec<RefreshReport>, ApiError> {
    let members = api.read(|state| {
        let wanted = ids
            .iter()
            .filter_map(|id| state.group_of(state.secret(id)?));
        let wanted: BTreeSet<_> = wanted.collect();
        let groups = state
            .secrets_with_origin()
            .filter_map(|(it, _)| state.group_of(it));
        groups.filter(|group| wanted.contains(group)).count()
    });
    let (members, is_forced) = (members.await?, options.force);
    limits::reserve_records(members)?;
    let reports = api.store.refresh_secrets(actor, ids, options).await;
    let reports = reports.map_err(|error| match error {
        ClusterError::NoLeader => ApiError::unavailable(
            "the leader changed during the refresh, so some secrets may already have their new \
             values",
        )
        .hint("run the command again"),
        other => other.into(),
    })?;
    if !is_forced {
        let unchanged = reports
            .iter()
            .filter(|report| matches!(report.outcome(), Outcome::Unchanged | Outcome::Overridden));
        // The request itself always counts.
        limits::refund_records(unchanged.count().min(members.saturating_sub(1)));
    }
    Ok(reports)
}

pub(crate) fn mismatch(secret: &Secret, report: &RefreshReport) -> Option<String> {
    report.may_be_mismatched.then(|| {
        format!(
            "{} may not match the other secrets with the same ref, because the source's program \
             runs once for each secret and returns a new value every time; put related values in \
             one secret, or give unrelated values different refs",
            secret_name(secret)
        )
    })
}

fn outcome(
    state: &ClusterState,
    secret: &Secret,
    report: &RefreshReport,
    grant: &Grant,
) -> SecretOutcome {
    let is_ordering = report.outcome() == Outcome::Unfinished
        && secret
            .origin
            .iter()
            .any(|origin| state.certificate_request(origin).is_some());
    let (outcome, error) = match report.outcome() {
        Outcome::Unchanged => (SyncOutcome::Unchanged, String::new()),
        Outcome::Updated => (SyncOutcome::Updated, String::new()),
        Outcome::Overridden => (SyncOutcome::Overridden, String::new()),
        Outcome::Failed => {
            let is_admin = grant.role == Role::Admin;
            let source = secret.origin.as_ref().map_or("", |it| it.driver_name());
            (SyncOutcome::Failed, last_error(source, report, is_admin))
        }
        Outcome::Unfinished if is_ordering => {
            (SyncOutcome::Failed, "the order is still running".to_owned())
        }
        Outcome::Unfinished => {
            let error = "the refresh didn't finish in time because the source is slow; try again, \
                         or wait for the next scheduled refresh";
            (SyncOutcome::Failed, error.to_owned())
        }
    };
    SecretOutcome {
        id: secret.id.clone(),
        name: secret_name(secret).to_owned(),
        outcome,
        warning: mismatch(secret, report).unwrap_or_default(),
        is_ordering,
        version: if error.is_empty() {
            report.version
        } else {
            waxseal_cluster::current_version(secret.history.as_deref())
        },
        error,
    }
}

async fn purge(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Granted(grant): Granted,
    Json(PurgeRequest {
        name,
        retained_only,
        is_config,
    }): Json<PurgeRequest>,
) -> Result<Response, Problem> {
    let retained_only = retained_only || is_config;
    let is_retained = |state: &ClusterState| {
        let mut values = state.retained_values();
        grant.scope.owns(&name)
            && values.any(|value| {
                (value.kind == Kind::Config) == is_config && value.name.eq_ignore_ascii_case(&name)
            })
    };
    let lookup = api.read(|state| {
        // The name of a retained value must not be mistaken for the prefix of another secret's ID.
        if retained_only || is_retained(state) && state.secret_named(&name).is_none() {
            return None;
        }
        Some::<Lookup<Secret>>(grant.scope.find(state, &name))
    });
    let secret = lookup
        .await?
        .map(|lookup| found(lookup, "secret", &name))
        .transpose()?;
    let op = PurgeSecret {
        name: secret.as_deref().map_or(&*name, secret_name).to_owned(),
        secret_id: secret.map(|secret| secret.id.clone()).unwrap_or_default(),
        only_if_expired: false,
        is_config,
    };
    if retained_only && !api.read(is_retained).await? {
        return Err(ApiError::not_found("retained value", &name).into());
    }
    api.propose(actor, Op::PurgeSecret(op)).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}
