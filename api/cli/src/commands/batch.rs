//! Inspects or removes several objects, and continues after an error.

use waxseal_client::Request;

use crate::{
    dry_run,
    failure::Failure,
    output::{self, Format},
};

/// Prints each object, continuing after errors. Returns the last failure and prints the others.
pub(crate) async fn inspect_each<E: Into<Failure>>(
    names: &[String],
    format: Format,
    read: impl AsyncFn(&str) -> Result<serde_json::Value, E>,
    print: impl Fn(serde_json::Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut found = Vec::with_capacity(names.len());
    let mut outcome = Ok(());
    for name in names {
        match read(name).await {
            Ok(object) => found.push(object),
            Err(error) => keep_last(&mut outcome, error.into()),
        }
    }
    match format {
        Format::Json => output::json(&found)?,
        Format::Table => found.into_iter().try_for_each(print)?,
    }
    outcome
}

/// Stores `failure` in `outcome`, and prints the failure that it replaces.
pub(crate) fn keep_last(outcome: &mut Result<(), Failure>, failure: Failure) {
    if let Err(earlier) = std::mem::replace(outcome, Err(failure)) {
        output::error(&earlier);
    }
}

/// A command that removes objects.
pub(crate) struct Removal<'a> {
    /// What the command does and what it did, such as `remove secret` and `removed secret`.
    pub(crate) action: [&'a str; 2],
    pub(crate) dry_run: bool,
}

impl Removal<'_> {
    /// Removes each object, continuing after errors. Returns the last failure and prints the others.
    pub(crate) async fn each<'a>(
        &self,
        names: &[String],
        remove: impl Fn(&str) -> Request<'a>,
    ) -> Result<(), Failure> {
        let ([action, done], mut outcome) = (self.action, Ok(()));
        for name in names {
            match remove(name).await {
                Err(error) => keep_last(&mut outcome, error.into()),
                Ok(()) if self.dry_run => {
                    dry_run::would(Format::Table, [format!("{action} {name}")])?;
                }
                Ok(()) => {
                    output::line(output::shown(name))?;
                    output::note(output::shown(&format!("{done} {name}")));
                }
            }
        }
        outcome
    }
}
