//! Inspects or removes several objects, and continues after an error.

use waxseal_client::{Client, segment};

use crate::{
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
        output::report(&earlier);
    }
}

/// Removes each object, continuing after errors. Returns the last failure and prints the others.
pub(crate) async fn remove_each(
    client: &Client,
    route: &str,
    names: &[String],
    query: &str,
) -> Result<(), Failure> {
    let mut outcome = Ok(());
    for name in names {
        match client
            .delete(&format!("{route}/{}{query}", segment(name)))
            .await
        {
            Ok(()) => output::line(output::shown(name))?,
            Err(error) => keep_last(&mut outcome, error.into()),
        }
    }
    outcome
}
