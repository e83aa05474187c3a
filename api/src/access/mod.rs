//! The one place where requests are authorized, whether the cluster or the engine handles them.
//!
//! [`Guard::respond`] identifies the client, checks the route's [`Permission`], records the request
//! if it is sensitive or denied, and removes the fields that the client's role may not see. Which
//! objects a client sees, and what its commands may contain, is decided in
//! `waxseal_cluster::access`.

pub(crate) mod dry_run;
mod fields;
mod hidden;
pub(crate) mod limits;
pub(crate) mod notes;
pub(crate) mod peer;
pub(crate) mod permission;
mod policy;
mod reduce;
pub(crate) mod schema;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::{
    body::Body,
    extract::Request,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use waxseal_cluster::{
    access::role_name,
    objects::{AccessNote, Role},
    timestamp,
};

use self::{
    limits::Limits,
    notes::Notes,
    peer::{Peer, Principal},
    permission::Permission,
    policy::Policy,
};
use crate::{
    cluster::dry_run::is_active as is_dry_run,
    http::{
        error::{ApiError, Denial},
        respond::Streamed,
        routes::Operation,
        server::service::ApiBackend,
        state::ApiState,
        swarm_api::fallback,
        version::unversioned,
    },
};

/// The action recorded for a request that was denied.
const DENIED: &str = "request.deny";
/// The only headers that are kept when a restricted client reads something. Others could change the
/// response's encoding, or make the engine take over the connection.
const READ_HEADERS: [HeaderName; 3] = [
    header::HOST,
    header::USER_AGENT,
    HeaderName::from_static("x-registry-auth"),
];

/// Returns true if a role sees only some fields of the responses that need this permission.
pub(crate) fn is_reduced(role: Role, permission: Permission) -> bool {
    fields::visible(role, permission).is_some()
}

/// Decides which requests reach the routes.
pub(crate) struct Guard {
    api: ApiState,
    policy: Policy,
    limits: Limits,
    pub(crate) notes: Notes,
}

/// A request's method and target, kept for the audit log.
struct Call {
    method: Method,
    uri: Uri,
}

impl Call {
    fn path(&self) -> &str {
        unversioned(self.uri.path())
    }

    fn is_read(&self) -> bool {
        [Method::GET, Method::HEAD, Method::OPTIONS].contains(&self.method)
    }

    /// Returns true if the request must be recorded before the response. A read from the cluster
    /// is recorded afterward instead, and only if it succeeds.
    fn is_recorded_first(&self, permission: Option<Permission>) -> bool {
        permission.is_none() || !self.is_read()
    }

    fn fail(&self, error: ApiError) -> Response {
        if self.path().starts_with("/waxseal/") {
            error.into_problem()
        } else {
            error.into_response()
        }
    }
}

impl Guard {
    pub(crate) fn new(api: ApiState, operations: &[Operation]) -> Guard {
        Guard {
            api,
            policy: Policy::new(operations),
            limits: Limits::default(),
            notes: Notes::default(),
        }
    }

    /// Responds to a request whose path has been normalized.
    pub(crate) async fn respond(
        &self,
        peer: &Peer,
        backend: &ApiBackend,
        request: Request,
    ) -> Response {
        let call = Call {
            method: request.method().clone(),
            uri: request.uri().clone(),
        };
        let permission = self.policy.permission(&call.method, call.path());
        let response = match peer.unrestricted() {
            Some(principal) => {
                self.respond_unrestricted(principal, backend, request, call, permission)
                    .await
            }
            // Boxed, so that the futures of the main socket's requests stay small.
            None => Box::pin(self.respond_checked(peer, backend, request, call, permission)).await,
        };
        if permission == Some(Permission::LEAVE) && response.status().is_success() && !is_dry_run()
        {
            self.notes.log_all_locally();
        }
        response
    }

    /// Responds to a client of the main socket or with `--tlscacert`. These clients don't wait for
    /// the audit log, because they must work without a quorum.
    async fn respond_unrestricted(
        &self,
        principal: &Arc<Principal>,
        backend: &ApiBackend,
        mut request: Request,
        call: Call,
        permission: Option<Permission>,
    ) -> Response {
        // A request that starts or unlocks a manager is recorded afterward, once there is a log.
        let is_first = |_: &mut &str| {
            let has_log = || self.api.store.local_cluster_object().is_some();
            call.is_recorded_first(permission) && (permission.is_none() || has_log())
        };
        let mut action = audited_action(backend, &call, permission, Role::Admin);
        if let Some(action) = action.take_if(is_first) {
            self.notes.add(self.note(principal, &call, action));
        }
        request.extensions_mut().insert(Arc::clone(principal));
        let response = backend.respond(request).await;
        if let Some(action) = action.filter(|_| response.status().is_success()) {
            self.notes.add(self.note(principal, &call, action));
        }
        if let Some(Denial(reason)) = response.extensions().get() {
            self.notes.add(self.denial(principal, &call, reason));
        }
        response
    }

    /// Responds to a user or a client of a restricted socket.
    async fn respond_checked(
        &self,
        peer: &Peer,
        backend: &ApiBackend,
        request: Request,
        call: Call,
        permission: Option<Permission>,
    ) -> Response {
        let principal = match peer.identify(&self.api).await {
            Ok(principal) => principal,
            Err(error) => return call.fail(error),
        };
        let reply = self.admit(peer, &principal, backend, request, (&call, permission));
        let response = reply.await.unwrap_or_else(|error| call.fail(error));
        let reason = match (response.extensions().get(), principal.grant()) {
            (Some(Denial(reason)), _) => Some(reason.clone()),
            (None, Ok(grant)) if grant.role != Role::Admin => {
                self.hidden_denial(grant, (&call, permission), response.status())
            }
            (None, _) => None,
        };
        if let Some(reason) = reason {
            self.notes.add(self.denial(&principal, &call, &reason));
        }
        response
    }

    async fn admit(
        &self,
        peer: &Peer,
        principal: &Arc<Principal>,
        backend: &ApiBackend,
        mut request: Request,
        (call, permission): (&Call, Option<Permission>),
    ) -> Result<Response, ApiError> {
        // 1. Check the credential.
        let grant = principal.grant()?;
        // 2. Check the role. Routes that aren't listed are only for administrators.
        let needed = match permission {
            // The Docker CLI would print an empty join token and exit with 0.
            Some(Permission::ReadSwarm) if is_docker_cli(&request) => Permission::Admin,
            listed => listed.unwrap_or(Permission::Admin),
        };
        if !needed.is_held_by(grant.role) {
            return Err(role_denial(call, grant.role, needed));
        }
        // 3. Check the limits.
        let is_admin = grant.role == Role::Admin;
        let reader = if is_admin {
            None
        } else {
            self.limits.admit(&principal.actor, needed)?
        };
        // 4. Record a sensitive request before it has any effect.
        let mut action = audited_action(backend, call, permission, grant.role);
        if let Some(action) = action.take_if(|_| call.is_recorded_first(permission)) {
            let note = self.note(principal, call, action);
            notes::commit(&self.api, note).await?;
        }
        // 5. Respond. The engine may take over the connection without returning a response.
        if permission.is_none() {
            peer.watch(grant);
        }
        if !is_admin && call.is_read() {
            strip(&mut request);
        }
        request.extensions_mut().insert(Arc::clone(principal));
        let responding = async {
            if needed.reaches_engine(grant.role) {
                backend.respond(request).await
            } else {
                backend.swarm.respond(request).await
            }
        };
        let response = if !is_admin && needed == Permission::Deploy {
            self.limits.meter(&principal.actor, responding).await
        } else {
            responding.await
        };
        if response.extensions().get::<Streamed>().is_some() {
            peer.watch(grant);
        }
        // 6. Record a sensitive read before the client gets the response.
        if let Some(action) = action.filter(|_| response.status().is_success()) {
            notes::commit(&self.api, self.note(principal, call, action)).await?;
        }
        // 7. Remove what the role may not see.
        let response = reduce::reduce(response, grant, needed).await?;
        Ok(match reader {
            Some(reader) => reader.hold_during(response),
            None => response,
        })
    }

    fn note(&self, principal: &Principal, call: &Call, action: &str) -> AccessNote {
        let path = call.path();
        let path = &path[..path.floor_char_boundary(notes::MAX_PATH_BYTES)];
        AccessNote {
            actor: Some(principal.actor.clone()),
            time: Some(timestamp(self.api.node.now())),
            action: action.to_owned(),
            request: format!("{:.16} {path}", call.method.as_str()),
            denial: String::new(),
            count: 1,
        }
    }

    fn denial(&self, principal: &Principal, call: &Call, reason: &str) -> AccessNote {
        let end = reason.floor_char_boundary(notes::MAX_DENIAL_BYTES);
        // A denial is recorded even in a dry run, or a client could probe its limits unnoticed.
        let prefix = if is_dry_run() { "dry run: " } else { "" };
        AccessNote {
            denial: format!("{prefix}{}", &reason[..end]),
            ..self.note(principal, call, DENIED)
        }
    }
}

/// Returns the action to record for a request that the audit log wouldn't otherwise show.
fn audited_action(
    backend: &ApiBackend,
    call: &Call,
    permission: Option<Permission>,
    role: Role,
) -> Option<&'static str> {
    match permission {
        _ if is_dry_run() => None,
        Some(permission) => permission.audited_action(role),
        None if backend.combined.is_none() => None,
        None => {
            let path = call.path();
            let ends_with = |ends: &[&str]| ends.iter().any(|end| path.ends_with(end));
            let is_audited = if call.is_read() {
                ends_with(&["/archive", "/export", "/attach/ws", "/logs", "/get"])
            } else {
                call.method != Method::POST || !ends_with(&["/wait", "/resize"])
            };
            is_audited.then_some("engine.call")
        }
    }
}

fn role_denial(call: &Call, role: Role, needed: Permission) -> ApiError {
    let role = role_name(role);
    // `docker inspect` tries containers first, and continues only after a 404.
    if call.method == Method::GET
        && let Some(missing) = fallback::missing_object(call.path())
    {
        let text = format!("{missing}; the {role} role can't see objects of this kind");
        return ApiError::new(StatusCode::NOT_FOUND, text);
    }
    ApiError::denied(format!(
        "the {role} role doesn't allow {} {}; this needs the role {}",
        call.method,
        call.path(),
        needed.role_names().join(" or ")
    ))
}

fn is_docker_cli(request: &Request) -> bool {
    let agent = request.headers().get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Docker-Client/"))
}

/// Reduces a read request to its target and a few headers.
fn strip(request: &mut Request) {
    let mut headers = HeaderMap::new();
    for name in READ_HEADERS {
        if let Some(value) = request.headers_mut().remove(&name) {
            headers.insert(name, value);
        }
    }
    *request.headers_mut() = headers;
    *request.body_mut() = Body::empty();
}
