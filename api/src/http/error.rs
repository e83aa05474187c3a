//! Engine API errors, which consist of a status and `{"message": …}`.
//!
//! This is the only module that converts a [`ClusterError`] or a [`Refusal`] to a status code and a
//! message, both of which match Docker Engine's. Under `/waxseal/v1/`, the same error is sent as a
//! problem document (RFC 9457).

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use http::{HeaderValue, StatusCode, header::CONTENT_TYPE};
use serde::Serialize;
use serde_json::{Value, json};
use waxseal_api_types::{ErrorReason, ProblemDetails, UnknownValue};
use waxseal_cluster::{
    Lookup, Refusal, State,
    access::{Owned, Scope},
    escape_for_display,
};

use crate::{
    cluster::ClusterError,
    http::{APPLICATION_JSON, commit},
};

/// A manager-only call on a node that is not in a swarm or is in the error state.
pub(crate) const NOT_A_MANAGER: &str = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again.";
/// A manager-only call on a worker.
const WORKER: &str = "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager.";
/// A manager-only call on a manager that is starting.
const PREPARING: &str = "This node is not a swarm manager. Manager is being prepared or has trouble connecting to the cluster.";
/// Any call on a locked node.
pub(crate) const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";

/// Init or join on a node that is already in a swarm.
const ALREADY_PART: &str = "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.";
/// Leave on a node that is not in a swarm.
pub(crate) const NOT_PART: &str = "This node is not part of a swarm";
const JOIN_TIMEOUT: &str = "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. Use the \"docker info\" command to see the current swarm status of your node.";
const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are online. Make sure more than half of the managers are online.";

/// The gRPC codes whose names appear in Docker Engine's error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    InvalidArgument,
    AlreadyExists,
    PermissionDenied,
    FailedPrecondition,
    Unimplemented,
    DeadlineExceeded,
    Unknown,
    Internal,
}

impl Code {
    fn status(self) -> StatusCode {
        match self {
            Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
            Code::AlreadyExists => StatusCode::CONFLICT,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::DeadlineExceeded | Code::Unknown | Code::Internal => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        }
    }

    fn name(self) -> &'static str {
        match self {
            Code::InvalidArgument => "InvalidArgument",
            Code::AlreadyExists => "AlreadyExists",
            Code::PermissionDenied => "PermissionDenied",
            Code::FailedPrecondition => "FailedPrecondition",
            Code::Unimplemented => "Unimplemented",
            Code::DeadlineExceeded => "DeadlineExceeded",
            Code::Unknown => "Unknown",
            Code::Internal => "Internal",
        }
    }
}

/// Marks a response that matched no route and therefore has no API headers.
#[derive(Clone, Copy)]
pub(crate) struct PageNotFound;

/// Marks a response that denies access, and holds the reason.
#[derive(Clone)]
pub(crate) struct Denial(pub(crate) String);

const PAGE_NOT_FOUND: &str = "page not found";
/// Maximum number of names that a hint suggests, which keeps it to one line.
const MAX_SUGGESTIONS: usize = 3;

/// An error for the client: a status code and a message that contains no secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    /// See [`ProblemDetails::hint`].
    pub(super) hint: Option<String>,
    /// True if the audit log should record this error.
    is_denial: bool,
    reason: Option<ErrorReason>,
    /// See [`UnknownValue::HINT_HEADER`].
    header_hint: Option<String>,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> ApiError {
        ApiError {
            status,
            message: message.into(),
            hint: None,
            is_denial: false,
            reason: None,
            header_hint: None,
        }
    }
    /// Returns a 400 error without the RPC wrapper, for errors in the HTTP layer.
    pub(crate) fn bad_request(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, message)
    }
    /// Returns a 403 error that is recorded in the audit log.
    pub(crate) fn denied(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::FORBIDDEN, message).audited()
    }
    /// Appends the fix to the message, and keeps it as a separate value.
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> ApiError {
        let hint = self.hint.insert(hint.into());
        self.message = format!("{}; {hint}", self.message);
        self
    }
    /// States that the message has no hint, even if a value in it contains a semicolon.
    pub(crate) fn without_hint(mut self) -> ApiError {
        self.hint = Some(String::new());
        self
    }
    /// Adds a fix that only Waxseal's CLI shows, so that the message still matches Docker's.
    pub(crate) fn header_hint(mut self, hint: String) -> ApiError {
        self.header_hint = Some(hint);
        self
    }
    fn audited(mut self) -> ApiError {
        self.is_denial = true;
        self
    }
    fn because(mut self, reason: ErrorReason) -> ApiError {
        self.reason = Some(reason);
        self
    }
    fn mark(self, mut response: Response) -> Response {
        if let Some(reason) = self.reason {
            let value = HeaderValue::from_static(reason.as_str());
            response.headers_mut().insert(ErrorReason::HEADER, value);
        }
        if let Some(value) = (self.header_hint).and_then(|value| HeaderValue::try_from(value).ok())
        {
            response
                .headers_mut()
                .insert(UnknownValue::HINT_HEADER, value);
        }
        if self.is_denial {
            response.extensions_mut().insert(Denial(self.message));
        }
        response
    }
    /// Returns a 500 error without the RPC wrapper.
    pub(crate) fn internal(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
    /// Returns a 501 error without the RPC wrapper.
    pub(crate) fn not_implemented(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::NOT_IMPLEMENTED, message)
    }
    /// Returns a 503 error without the RPC wrapper.
    pub(crate) fn unavailable(message: impl Into<String>) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
    /// Returns `rpc error: code = <code> desc = <text>` with the code's HTTP status.
    pub(crate) fn rpc(code: Code, text: impl std::fmt::Display) -> ApiError {
        ApiError::new(
            code.status(),
            format!("rpc error: code = {} desc = {text}", code.name()),
        )
    }
    /// Returns a 400 error with `rpc error: code = InvalidArgument desc = …`.
    pub(crate) fn invalid_argument(text: impl std::fmt::Display) -> ApiError {
        ApiError::rpc(Code::InvalidArgument, text)
    }
    /// Returns a 404 error with `<kind> <input> not found`, unless the request has already
    /// committed a change.
    pub(crate) fn not_found(kind: &str, input: &str) -> ApiError {
        let missing = ApiError::new(StatusCode::NOT_FOUND, format!("{kind} {input} not found"));
        let error = commit::removed_error(kind, input).unwrap_or(missing);
        error.without_hint()
    }
    /// Returns a 404 error with `page not found`, which is sent without API headers.
    pub(crate) fn page_not_found() -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, PAGE_NOT_FOUND)
    }
    /// Converts this error to a problem document (RFC 9457) for `/waxseal/v1/`.
    pub(crate) fn into_problem(self) -> Response {
        let response = problem(self.status, &self.message, self.hint.clone(), &());
        self.mark(response)
    }
}

/// An error of a `/waxseal/v1/` route, which is sent as a problem document.
pub(crate) struct Problem(ApiError);

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Problem {
        Problem(error)
    }
}

impl From<ClusterError> for Problem {
    fn from(error: ClusterError) -> Problem {
        Problem(error.into())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        self.0.into_problem()
    }
}

/// Builds a problem document (RFC 9457) with `members` added to the standard fields.
pub(crate) fn problem<M: Serialize>(
    status: StatusCode,
    detail: &str,
    hint: Option<String>,
    members: &M,
) -> Response {
    let mut body = json!(ProblemDetails {
        r#type: "about:blank".to_owned(),
        title: status.canonical_reason().unwrap_or("error").to_owned(),
        status: status.as_u16(),
        detail: detail.to_owned(),
        hint,
    });
    if let (Value::Object(body), Value::Object(members)) = (&mut body, json!(members)) {
        body.extend(members);
    }
    let body = body.to_string();
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/problem+json"),
    );
    response
}

/// Returns the object from a lookup. Fails with 404 if it is missing or 400 if it is ambiguous.
pub(crate) fn found<T>(
    lookup: Lookup<T>,
    kind: &str,
    input: &str,
) -> Result<std::sync::Arc<T>, ApiError> {
    match lookup {
        Lookup::Found(object) => Ok(object),
        Lookup::NotFound => Err(ApiError::not_found(kind, input)),
        Lookup::Ambiguous(matches) => Err(ApiError::bad_request(format!(
            "{kind} {input} is ambiguous ({matches} matches found)"
        ))),
    }
}

/// Like [`found`], for an object that the client can see.
pub(crate) fn found_visible<T: Owned>(
    state: &State,
    scope: &Scope,
    kind: &str,
    input: &str,
) -> Result<std::sync::Arc<T>, ApiError> {
    match scope.find(state, input) {
        Lookup::NotFound => Err(not_visible::<T>(state, scope, kind, input)),
        lookup => found(lookup, kind, input),
    }
}

/// Returns a 404 error, which suggests the full name if `input` lacks its stack's prefix.
pub(crate) fn not_visible<T: Owned>(
    state: &State,
    scope: &Scope,
    kind: &str,
    input: &str,
) -> ApiError {
    let error = ApiError::not_found(kind, input);
    let names = scope.full_names::<T>(state, input);
    let names = Vec::from_iter(
        names
            .iter()
            .take(MAX_SUGGESTIONS)
            .map(|it| format!("{it:?}")),
    );
    if names.is_empty() {
        return error;
    }
    error.header_hint(format!("did you mean {}?", names.join(" or ")))
}

impl From<UnknownValue> for Problem {
    fn from(error: UnknownValue) -> Problem {
        Problem(ApiError::bad_request(error.problem).hint(error.hint))
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> ApiError {
        match error {
            ClusterError::NotInSwarm => ApiError::unavailable(NOT_A_MANAGER),
            ClusterError::NotManager => ApiError::unavailable(WORKER),
            ClusterError::Preparing => ApiError::unavailable(PREPARING),
            ClusterError::Locked => ApiError::unavailable(LOCKED).because(ErrorReason::Locked),

            ClusterError::AlreadyInSwarm => ApiError::unavailable(ALREADY_PART),
            ClusterError::NotLocked => ApiError::new(StatusCode::CONFLICT, "swarm is not locked"),
            ClusterError::WrongUnlockKey => ApiError::new(
                StatusCode::UNAUTHORIZED,
                "swarm could not be unlocked: invalid key provided",
            )
            .audited(),
            ClusterError::MalformedUnlockKey => ApiError::bad_request("invalid key string"),
            ClusterError::LeaveRefused(text) => ApiError::unavailable(text),
            ClusterError::JoinTimeout => ApiError::unavailable(JOIN_TIMEOUT),
            ClusterError::NoLeader => {
                ApiError::rpc(Code::Unknown, NO_LEADER).because(ErrorReason::NoLeader)
            }
            ClusterError::Storage(text) => ApiError::internal(text),
            ClusterError::Refused(refusal) => refusal.into(),
            ClusterError::InvalidArgument(text) => ApiError::bad_request(text),
            ClusterError::NotImplemented(text) => ApiError::not_implemented(text),
            ClusterError::Unavailable(text) => ApiError::unavailable(text),
            ClusterError::Internal(text) => ApiError::internal(text),
            ClusterError::WithReason(reason, error) => ApiError::from(*error).because(reason),
            ClusterError::WithHint(error, hint) => ApiError::from(*error).hint(hint),
        }
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> ApiError {
        let hint = refusal.known_hint().map(str::to_owned);
        let error = ApiError::from_refusal(refusal);
        ApiError { hint, ..error }
    }
}

impl ApiError {
    fn from_refusal(refusal: Refusal) -> ApiError {
        let code = match &refusal {
            Refusal::NotFound { .. } => {
                return ApiError::new(StatusCode::NOT_FOUND, refusal.to_string());
            }
            // Docker Engine checks network names itself, so this error has no RPC wrapper.
            Refusal::NameTaken {
                kind: "network", ..
            } => return ApiError::new(StatusCode::CONFLICT, refusal.to_string()),
            Refusal::NameTaken { .. } => Code::AlreadyExists,
            Refusal::Stale => Code::Unknown,
            Refusal::InUse { .. } | Refusal::OnlyLabels | Refusal::Invalid { .. } => {
                Code::InvalidArgument
            }
            Refusal::Precondition { .. } => Code::FailedPrecondition,
            Refusal::Exhausted { .. } => {
                return ApiError::new(StatusCode::TOO_MANY_REQUESTS, refusal.to_string());
            }
            Refusal::Denied { .. } => return ApiError::denied(refusal.to_string()),
            Refusal::Unimplemented { .. } => Code::Unimplemented,
            Refusal::TooNew { .. } => return ApiError::internal(refusal.to_string()),
            // `Refusal` is non-exhaustive. Each new variant should get its own arm above.
            _ => Code::Unknown,
        };
        ApiError::rpc(code, refusal)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        #[derive(Serialize)]
        struct Message<'a> {
            message: &'a str,
        }
        let mut body = serde_json::to_vec(&Message {
            // Docker clients print this unchanged, and it can quote another client's text.
            message: &escape_for_display(&self.message, &['\n', '\t']),
        })
        .unwrap_or_default();
        body.push(b'\n');
        let mut response = Response::new(Body::from(body));
        *response.status_mut() = self.status;
        response
            .headers_mut()
            .insert(CONTENT_TYPE, APPLICATION_JSON);
        if self.message == PAGE_NOT_FOUND {
            response.extensions_mut().insert(PageNotFound);
        }
        self.mark(response)
    }
}
