//! Keeps a request from reporting a committed change as rejected.
//!
//! Every request records its last committed change here. After that, its reads use this manager's
//! own state, which doesn't need a leader. If a later step still fails, the error states that the
//! change took effect. Handlers get both behaviors by using the methods of
//! [`Api`](super::state::Api).

use std::cell::Cell;

use http::StatusCode;
use waxseal_cluster::Applied;

use crate::{cluster::dry_run, http::error::ApiError};

tokio::task_local! {
    /// The state version after the last change that the current request committed.
    static COMMITTED: Cell<Option<u64>>;
}

/// Runs a request handler with commit tracking.
pub(crate) fn track<F: Future>(handler: F) -> impl Future<Output = F::Output> {
    COMMITTED.scope(Cell::new(None), handler)
}

/// Returns the state version that contains the current request's changes, if it made any.
pub(super) fn version() -> Option<u64> {
    COMMITTED.try_with(Cell::get).ok().flatten()
}

/// Records the outcome of a proposal.
pub(super) fn record(outcome: Result<Applied, ApiError>) -> Result<Applied, ApiError> {
    let applied = outcome.map_err(proposal_error)?;
    if !dry_run::is_active() {
        // This fails outside of a request, where there is nothing to track.
        let _ = COMMITTED.try_with(|committed| committed.set(Some(applied.version)));
    }
    Ok(applied)
}

/// Returns the error for a failed read. After a commit, the cause is omitted, because clients would
/// interpret its text as a rejection.
pub(super) fn read_error(error: ApiError) -> ApiError {
    if version().is_none() {
        return error;
    }
    ApiError::unavailable(
        "the change took effect, but this manager lost contact with the others before it could \
         read the result",
    )
    .hint("don't repeat the change, and run `waxseal status` to check the managers")
}

/// Returns the error for an object that is missing after a commit, or `None` before a commit.
pub(super) fn removed_error(kind: &str, input: &str) -> Option<ApiError> {
    version()?;
    let text = format!(
        "the change took effect, but another request removed {kind} {input} before this manager \
         could read the result"
    );
    Some(ApiError::new(StatusCode::CONFLICT, text))
}

fn proposal_error(error: ApiError) -> ApiError {
    if version().is_none() {
        return error;
    }
    // Strip the `rpc error:` prefix, which clients interpret as a rejected change.
    let wrapped = error.message.split_once(" desc = ");
    let cause = wrapped.map_or(error.message.as_str(), |(_, cause)| cause);
    let text = format!("part of the change took effect, but the rest failed: {cause}");
    let mut partial = ApiError::new(error.status, text);
    partial.hint = error.hint;
    partial
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_object_that_is_removed_after_the_commit_is_not_a_rejection() {
        track(async {
            let before = ApiError::not_found("user", "alice");
            assert_eq!(before.status, StatusCode::NOT_FOUND);
            assert!(record(Ok(Applied::default())).is_ok());
            let after = ApiError::not_found("user", "alice");
            assert_eq!(after.status, StatusCode::CONFLICT);
            assert!(after.message.starts_with("the change took effect"));
        })
        .await;
    }
}
