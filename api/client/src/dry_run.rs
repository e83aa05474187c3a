//! What a client remembers during a dry run. The daemon keeps nothing between requests, so each
//! request repeats the earlier changes.

use bytes::Bytes;
use waxseal_api_types::{
    MAX_BODY_BYTES,
    dry_run::{DryRunRequest, DryRunStep},
};

use crate::{client::json, error::Error};

/// How much of a dry run the daemon has checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Coverage {
    /// Every change was tried after all earlier ones.
    #[default]
    Complete,
    /// Every change was tried, but there were too many to try them all together.
    Partial,
    /// The daemon doesn't support dry runs. Changes aren't sent, and their response is `null`.
    Unsupported,
}

#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// The changes that succeeded, oldest first.
    pub(crate) changes: Vec<DryRunStep>,
    pub(crate) coverage: Coverage,
}

impl Journal {
    /// Returns the body that tries `step` after as many of the latest changes as fit.
    pub(crate) fn wrap(&mut self, step: &DryRunStep) -> Result<Bytes, Error> {
        loop {
            let body = json(&DryRunRequest {
                earlier: self.changes.clone(),
                request: step.clone(),
            })?;
            let fits =
                body.len() <= MAX_BODY_BYTES && self.changes.len() <= DryRunRequest::MAX_EARLIER;
            if fits || self.changes.is_empty() {
                return Ok(body);
            }
            self.changes.remove(0);
            self.coverage = Coverage::Partial;
        }
    }
}

#[cfg(test)]
mod tests {
    use waxseal_api_types::Concealed;

    use super::*;

    #[test]
    fn changes_that_do_not_fit_make_the_coverage_partial() {
        for (count, bytes, kept) in [(100, 1, 100), (101, 1, 100), (2, MAX_BODY_BYTES / 2, 1)] {
            let step = DryRunStep {
                body: Concealed("x".repeat(bytes).into()),
                ..DryRunStep::default()
            };
            let mut journal = Journal {
                changes: vec![step; count],
                ..Journal::default()
            };
            journal.wrap(&DryRunStep::default()).unwrap();
            assert_eq!(journal.changes.len(), kept);
            assert_eq!(journal.coverage == Coverage::Partial, kept < count);
        }
    }
}
