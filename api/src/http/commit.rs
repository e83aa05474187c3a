//! Keeps a request from reporting a committed change as rejected.
//!
//! Every request records its last committed change here. From then on, its reads use this manager's
//! own state, which doesn't need a leader. If a later step fails anyway, the error says that the
//! change took effect. Handlers get both by using the methods of [`Api`](super::shared::Api).

use std::cell::Cell;

use waxseal_cluster::Applied;

use crate::http::error::ApiError;

tokio::task_local! {
    /// The state's version after the last change that the current request committed.
    static COMMITTED: Cell<Option<u64>>;
}

/// Runs the handler of one request.
pub(crate) fn track<F: Future>(handler: F) -> impl Future<Output = F::Output> {
    COMMITTED.scope(Cell::new(None), handler)
}

/// The state version that contains the current request's changes, if it has made any.
pub(super) fn version() -> Option<u64> {
    COMMITTED.try_with(Cell::get).ok().flatten()
}

/// Records the outcome of a proposal.
pub(super) fn record(outcome: Result<Applied, ApiError>) -> Result<Applied, ApiError> {
    let applied = outcome
        .map_err(|error| qualify(error, "part of the change took effect, but the rest failed"))?;
    // Outside of a request, there is no response to protect.
    let _ = COMMITTED.try_with(|committed| committed.set(Some(applied.version)));
    Ok(applied)
}

/// The error to report for a failed read.
pub(super) fn read_error(error: ApiError) -> ApiError {
    qualify(
        error,
        "the change took effect, but this manager can't show the result yet",
    )
}

fn qualify(error: ApiError, effect: &str) -> ApiError {
    if version().is_none() {
        return error;
    }
    // Clients recognize a rejection by the gRPC wrapper, so it must not appear here.
    let wrapped = error.message.split_once(" desc = ");
    let cause = wrapped.map_or(error.message.as_str(), |(_, cause)| cause);
    ApiError::new(error.status, format!("{effect}: {cause}"))
}
