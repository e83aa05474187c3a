//! The verbs that `waxseal secret` and `waxseal config` share, and what other commands use as well:
//! filters, `KEY=VALUE` flags, and loops over the objects that a command names.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    client::{Client, filters, segment},
    failure::Failure,
    info::{Created, Named},
    input,
    output::{self, Format, ListFormat, Pairs, Table, ago},
};

/// Secret or config.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    /// The word for one object.
    pub(crate) noun: &'static str,
    /// Its route.
    pub(crate) route: &'static str,
    /// Limit for the payload, as in the Docker Engine.
    pub(crate) max_bytes: usize,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Name of up to 64 letters, digits, dots, dashes and underscores
    name: String,
    /// File with the data; - is standard input
    #[arg(default_value = "-")]
    file: String,
    /// A label (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Treat the data as a template that is expanded for each task; the only driver is golang
    #[arg(long, value_name = "DRIVER")]
    template_driver: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
    /// Only those that match: id, name (or its start), label
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
    /// Only those that no service or task has used for this time, such as 90d
    #[arg(long, value_name = "TIME", conflicts_with = "filters", value_parser = humantime::parse_duration)]
    unused_for: Option<std::time::Duration>,
}

/// A secret or config that nobody uses.
#[derive(Deserialize)]
struct Unused {
    id: String,
    name: String,
    created_at: String,
    last_used: Option<String>,
    service: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Names, ids or starts of ids
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Names, ids or starts of ids
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// The body of a creation.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Spec<'a> {
    name: &'a str,
    labels: serde_json::Map<String, serde_json::Value>,
    data: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    templating: Option<Driver<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Driver<'a> {
    name: &'a str,
}

pub(crate) async fn create(client: &Client, kind: Kind, args: CreateArgs) -> Result<(), Failure> {
    let labels = pairs(&args.labels, "--label")?;
    let data = input::payload(&args.file, kind.noun, kind.max_bytes)?;
    let driver = args.template_driver.as_deref();
    let created = send(client, kind, &args.name, labels, driver, &data).await?;
    output::line(&created.id)
}

/// Creates an object from bytes.
pub(crate) async fn send(
    client: &Client,
    kind: Kind,
    name: &str,
    labels: serde_json::Map<String, serde_json::Value>,
    template_driver: Option<&str>,
    data: &[u8],
) -> Result<Created, Failure> {
    let data = Zeroizing::new(STANDARD.encode(data));
    client
        .post(
            &format!("{}/create", kind.route),
            &Spec {
                name,
                labels,
                data: &data,
                templating: template_driver.map(|name| Driver { name }),
            },
        )
        .await
}

pub(crate) async fn list(client: &Client, kind: Kind, args: ListArgs) -> Result<(), Failure> {
    if let Some(time) = args.unused_for {
        return list_unused(client, kind, args.shown, time).await;
    }
    let path = format!("{}?{}", kind.route, filter_query(&args.filters)?);
    let raw: serde_json::Value = client.get(&path).await?;
    let objects = args.shown.print_or_decode(raw, |objects: &Vec<Named>| {
        objects.iter().map(|object| object.id.as_str()).collect()
    });
    let Some(objects) = objects? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "CREATED", "UPDATED"]);
    for object in objects {
        let (created, updated) = (ago(&object.created_at), ago(&object.updated_at));
        table.row([object.id, object.spec.name, created, updated]);
    }
    table.print()
}

async fn list_unused(
    client: &Client,
    kind: Kind,
    shown: ListFormat,
    time: std::time::Duration,
) -> Result<(), Failure> {
    let path = format!(
        "/waxseal/v1{}/unused?seconds={}",
        kind.route,
        time.as_secs()
    );
    let raw: serde_json::Value = client.get(&path).await?;
    let objects = shown.print_or_decode(raw, |objects: &Vec<Unused>| {
        objects.iter().map(|object| object.id.as_str()).collect()
    });
    let Some(objects) = objects? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "CREATED", "LAST USED", "BY SERVICE"]);
    for object in objects {
        let last = object
            .last_used
            .as_deref()
            .map_or_else(|| "not on record".to_owned(), ago);
        let created = ago(&object.created_at);
        table.row([object.id, object.name, created, last, object.service]);
    }
    table.print()
}

pub(crate) async fn inspect(client: &Client, kind: Kind, args: InspectArgs) -> Result<(), Failure> {
    let read = async |name: &str| client.get_one(kind.route, name).await;
    inspect_each(&args.names, args.format, read, print).await
}

fn print(raw: serde_json::Value) -> Result<(), Failure> {
    let data = raw.pointer("/Spec/Data").and_then(|data| data.as_str());
    let data = data.and_then(|data| STANDARD.decode(data).ok());
    let object = typed::<Named>(raw)?;
    let mut pairs = Pairs::default();
    pairs
        .add("ID", object.id)
        .add("Name", object.spec.name)
        .add("Labels", output::labels(&object.spec.labels.0))
        .add("Created", object.created_at)
        .add("Updated", object.updated_at);
    if let Some(data) = data {
        pairs.add("Data", String::from_utf8_lossy(&data));
    }
    pairs.print()
}

pub(crate) async fn remove(client: &Client, kind: Kind, args: RemoveArgs) -> Result<(), Failure> {
    remove_each(client, kind.route, &args.names, "").await
}

/// Shows as many objects as possible. Returns the last failure and prints the others.
pub(crate) async fn inspect_each(
    names: &[String],
    format: Format,
    read: impl AsyncFn(&str) -> Result<serde_json::Value, Failure>,
    print: impl Fn(serde_json::Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut found = Vec::with_capacity(names.len());
    let mut outcome = Ok(());
    for name in names {
        match read(name).await {
            Ok(object) => found.push(object),
            Err(failure) => keep_last(&mut outcome, failure),
        }
    }
    match format {
        Format::Json => output::json(&found)?,
        Format::Table => found.into_iter().try_for_each(print)?,
    }
    outcome
}

/// Replaces the failure of an earlier object and prints it.
fn keep_last(outcome: &mut Result<(), Failure>, failure: Failure) {
    if let Err(earlier) = std::mem::replace(outcome, Err(failure)) {
        earlier.report();
    }
}

/// Removes as many objects as possible. Returns the last failure and prints the others.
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
            Err(failure) => keep_last(&mut outcome, failure),
        }
    }
    outcome
}

/// Decodes a response.
pub(crate) fn typed<T: serde::de::DeserializeOwned>(raw: serde_json::Value) -> Result<T, Failure> {
    serde_json::from_value(raw).map_err(|error| {
        Failure::refused(format!("the daemon's answer is not understood: {error}"))
    })
}

/// Parses `KEY=VALUE` texts; one without `=` has an empty value.
pub(crate) fn pairs(
    texts: &[String],
    flag: &str,
) -> Result<serde_json::Map<String, serde_json::Value>, Failure> {
    let mut map = serde_json::Map::new();
    for text in texts {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if key.is_empty() {
            return Err(Failure::usage(format!("{flag} {text}: the key is empty"))
                .hint(format!("write it as {flag} KEY=VALUE")));
        }
        map.insert(key.to_owned(), value.into());
    }
    Ok(map)
}

/// Turns `KEY=VALUE` filters into a query; values of one key are alternatives.
pub(crate) fn filter_query(texts: &[String]) -> Result<String, Failure> {
    let mut by_key: std::collections::BTreeMap<&str, Vec<&str>> = std::collections::BTreeMap::new();
    for text in texts {
        let Some((key, value)) = text.split_once('=') else {
            return Err(
                Failure::usage(format!("--filter {text}: there is no = in it"))
                    .hint("write it as --filter KEY=VALUE, for example --filter name=db"),
            );
        };
        by_key.entry(key).or_default().push(value);
    }
    if by_key.is_empty() {
        return Ok(String::new());
    }
    let pairs: Vec<(&str, &[&str])> = by_key
        .iter()
        .map(|(key, values)| (*key, values.as_slice()))
        .collect();
    Ok(filters(&pairs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_needs_a_key() {
        assert!(pairs(&["=x".to_owned()], "--label").is_err());
        let map = pairs(&["a=b=c".to_owned(), "d".to_owned()], "--label").unwrap();
        assert_eq!(
            (map["a"].as_str(), map["d"].as_str()),
            (Some("b=c"), Some(""))
        );
    }

    #[test]
    fn a_filter_needs_a_value() {
        assert!(filter_query(&["name".to_owned()]).is_err());
        assert_eq!(filter_query(&[]).unwrap(), "");
    }
}
