//! Shows where values come from, when they changed, and when their certificates expire. Also lists
//! retained values.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use waxseal_api_types::{
    sources::{Origins, RetainedValue, SecretOrigin},
    versions::{CurrentValue, StoredCertificate, Versions},
};
use waxseal_client::{Client, Error};
use waxseal_cluster::{counted, shell_word};

use super::{CONFIG, Kind, SECRET};
use crate::{
    commands::source::describe_status,
    failure::Failure,
    output::{self, ListFormat, Pairs, Table, ago, shown, until},
};

/// The driver for generated secrets. Every other driver is a source.
pub(super) const GENERATE: &str = "generate";

/// What Docker's API doesn't say about secrets and configs.
pub(super) struct Details {
    pub(super) origins: Origins,
    certificates: Vec<StoredCertificate>,
    values: Vec<CurrentValue>,
}

impl Details {
    /// Reads the details for a command that also works without them.
    pub(super) async fn read(client: &Client, kind: Kind) -> Details {
        let certificates = or_warn(
            client.stored_certificates(kind.api).await,
            "when certificates expire",
        );
        let values = or_warn(
            client.current_values(kind.api).await,
            "when values changed or which services use them",
        );
        let mut origins = Origins::default();
        if kind == SECRET {
            origins = or_warn(client.secret_origins().await, "where secrets come from");
        }
        Details {
            origins,
            certificates,
            values,
        }
    }

    /// Adds the fields `Origin`, `Certificate`, and `Usage` to the objects that have them.
    pub(super) fn attach<'a>(&self, objects: impl IntoIterator<Item = &'a mut Value>) {
        let mut fields = BTreeMap::<&str, Vec<_>>::new();
        for origin in &self.origins.secrets {
            fields
                .entry(&origin.id)
                .or_default()
                .push(("Origin", json!(origin)));
        }
        for certificate in &self.certificates {
            let field = ("Certificate", json!(certificate));
            fields.entry(&certificate.id).or_default().push(field);
        }
        for value in &self.values {
            let field = ("Usage", json!(value));
            fields.entry(&value.id).or_default().push(field);
        }
        for object in objects {
            let own = object["ID"].as_str().and_then(|id| fields.remove(id));
            for (name, value) in own.into_iter().flatten() {
                object[name] = value;
            }
        }
    }
}

fn or_warn<T: Default>(result: Result<T, Error>, what: &str) -> T {
    result.unwrap_or_else(|error| {
        // Docker has none of these routes, and Waxseal 0.5 lacks the one for usage.
        if !error.is_unsupported() {
            let problem = shown(&Failure::from(error).message);
            output::note(format!("warning: can't show {what}: {problem}"));
        }
        T::default()
    })
}

pub(super) fn expiration(certificate: StoredCertificate) -> String {
    let expires_at = certificate.expires_at.as_deref();
    expires_at.map_or_else(|| "not issued yet (placeholder)".to_owned(), until)
}

/// Describes when a value last changed. A rollback must not make an old value look new.
pub(super) fn last_change(value: &CurrentValue, show: fn(&str) -> String) -> String {
    let mut text = value
        .changed_at
        .as_deref()
        .map_or_else(|| "not recorded".to_owned(), show);
    if value.is_restored() {
        text += &format!(" (rolled back to a value from {})", show(&value.created_at));
    }
    if value.rejected {
        text += " (rejected)";
    }
    text
}

/// Warns if a secret has only a placeholder.
pub(super) fn mention_placeholder(found: &Versions) {
    let mut stored = found.versions.iter();
    if stored.any(|stored| stored.placeholder && stored.version == found.version) {
        let name = shell_word(shown(&found.name));
        output::note(format!(
            "warning: {name} has a self-signed placeholder until the CA issues its certificate; to \
             wait for that, run `waxseal secret refresh --wait {name}`"
        ));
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
    let count = origins.retained.iter().filter(|it| !it.is_config).count();
    if count > 0 {
        output::note(format!(
            "\nThe cluster retains the data of {}. Run `waxseal secret ls --retained` \
             for details.",
            counted(count, "removed secret")
        ));
    }
}

/// Returns the retained values of removed secrets, or of removed configs.
pub(super) async fn retained(client: &Client, kind: Kind) -> Result<Vec<RetainedValue>, Error> {
    let mut values = client.secret_origins().await?.retained;
    values.retain(|value| value.is_config == (kind == CONFIG));
    Ok(values)
}

pub(super) async fn list_retained(
    client: &Client,
    kind: Kind,
    shown: ListFormat,
) -> Result<(), Failure> {
    let raw = output::by_name(json!(retained(client, kind).await?), "/name");
    let values = shown.print_or_decode(raw, |values: &Vec<RetainedValue>| {
        values.iter().map(|value| value.name.clone()).collect()
    });
    let Some(values) = values? else {
        return Ok(());
    };
    let mut table = Table::new(&["NAME", "REMOVED", "RETAINED UNTIL", "STACK"]);
    for value in values {
        let (removed, erased) = (ago(&value.removed_at), until(&value.retained_until));
        table.row([value.name, removed, erased, value.stack]);
    }
    table.print()
}
