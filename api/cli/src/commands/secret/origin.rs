//! Shows where secrets come from, and lists the retained values of removed generated secrets.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use waxseal_api_types::sources::{Origins, RetainedValue, SecretOrigin};
use waxseal_client::Client;
use waxseal_cluster::counted;

use super::{Kind, SECRET};
use crate::{
    commands::source::describe_status,
    failure::Failure,
    output::{self, ListFormat, Pairs, Table, ago, shown, until},
};

/// The driver for generated secrets. Every other driver is a source.
pub(super) const GENERATE: &str = "generate";

/// Reads the origins for a command that also works without them.
pub(super) async fn read_if_supported(client: &Client, kind: Kind) -> Origins {
    if kind.route != SECRET.route {
        return Origins::default();
    }
    client.secret_origins().await.unwrap_or_else(|error| {
        if !error.is_unsupported() {
            let problem = shown(&Failure::from(error).message);
            output::note(format!(
                "warning: can't show where secrets come from: {problem}"
            ));
        }
        Origins::default()
    })
}

/// Adds an `Origin` field to the secrets that have a driver.
pub(super) fn attach<'a>(secrets: impl IntoIterator<Item = &'a mut Value>, origins: &Origins) {
    let by_id = origins.secrets.iter().map(|it| (it.id.as_str(), it));
    let by_id: BTreeMap<_, _> = by_id.collect();
    for secret in secrets {
        if let Some(origin) = secret["ID"].as_str().and_then(|id| by_id.get(id)) {
            secret["Origin"] = json!(origin);
        }
    }
}

pub(super) fn describe(pairs: &mut Pairs, origin: &SecretOrigin) {
    pairs
        .add("Source", &origin.driver)
        .add("Reference", &origin.reference)
        .add("Field", &origin.field)
        .add_all("Next rotation", origin.next_rotation.as_deref().map(until));
    describe_status(pairs, &origin.status);
}

pub(super) fn mention_retained(origins: &Origins) {
    if !origins.retained.is_empty() {
        output::note(format!(
            "\nThe cluster retains the generated data of {}. Run `waxseal secret ls --retained` \
             for details.",
            counted(origins.retained.len(), "removed secret")
        ));
    }
}

pub(super) async fn list_retained(client: &Client, shown: ListFormat) -> Result<(), Failure> {
    let origins = client.secret_origins().await?;
    let raw = output::by_name(json!(origins.retained), "/name");
    let values = shown.print_or_decode(raw, |values: &Vec<RetainedValue>| {
        values.iter().map(|value| value.name.clone()).collect()
    });
    let Some(values) = values? else {
        return Ok(());
    };
    let mut table = Table::new(&["NAME", "REMOVED", "RETAINED UNTIL"]);
    for value in values {
        let (removed, erased) = (ago(&value.removed_at), until(&value.retained_until));
        table.row([value.name, removed, erased]);
    }
    table.print()
}
