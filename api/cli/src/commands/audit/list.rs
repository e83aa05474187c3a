//! `waxseal audit ls`.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
};

use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_api_types::audit::AuditRecord;
use waxseal_client::{Client, segment};
use waxseal_cluster::counted;

use crate::{
    commands::events::unix_time,
    failure::Failure,
    output::{self, Format, Table},
};

/// Maximum number of records that the daemon returns per request.
const PAGE_RECORDS: usize = 1000;
/// Maximum number of removed nodes with one name whose joins are found. Their IDs go into a URL.
const MAX_REMOVED_NODES: usize = 100;
/// The kinds of objects that a record can be about, starting with the most specific.
const OBJECTS: [&str; 8] = [
    "secret", "config", "service", "network", "user", "stack", "node", "request",
];

/// List the latest records that match all of the filters
///
/// Objects are matched by exact name or full ID, so the filters also find removed objects.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal audit ls --secret db_pw --since 24h")]
pub(crate) struct Args {
    /// Show what this user did, and changes to this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Show changes to this secret, and the tasks that received it
    #[arg(long, value_name = "NAME")]
    secret: Option<String>,
    /// Show changes to this config
    #[arg(long, value_name = "NAME")]
    config: Option<String>,
    /// Show changes to this service, and the secrets that its tasks received
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Show changes to this network
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// Show changes to this node, and the secrets that it received
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Show one action, such as secret.update, or a group of actions, such as secret
    #[arg(long)]
    action: Option<String>,
    /// Show only denied requests
    #[arg(long)]
    denied: bool,
    /// Show records since this time: a duration such as 10m, a timestamp such as
    /// 2026-02-18T09:00:00Z, or Unix seconds
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show records until this time, in the same formats as --since
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show records before this sequence number, to get the next page
    #[arg(long, value_name = "SEQ")]
    before: Option<u64>,
    /// Maximum number of records
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
    /// Print only sequence numbers
    #[arg(short, long)]
    quiet: bool,
    /// Output format; json prints one record per line
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let (mut query, limit) = (query(&args)?, args.limit as usize);
    let objects = [
        &args.secret,
        &args.config,
        &args.service,
        &args.network,
        &args.node,
    ];
    if args.denied && objects.iter().any(|name| name.is_some()) {
        output::note(
            "warning: a denial names a request instead of an object, so these filters can miss \
             denials; use --denied without the object to see all of them",
        );
    }
    if let Some(name) = &args.node {
        query += &format!(
            "&node_ids={}",
            segment(&removed_node_ids(client, name).await?)
        );
    }
    let (mut records, mut before, mut missing) = (Vec::new(), args.before, 0);
    loop {
        let wanted = (limit - records.len()).min(PAGE_RECORDS);
        let mut page_query = format!("limit={wanted}{query}");
        page_query.extend(before.map(|before| format!("&before={before}")));
        let page = client.audit_records().query(&page_query).await?;
        let is_short = page.records.len() < wanted;
        records.extend(page.records);
        (before, missing) = (page.before, page.missing.saturating_add(missing));
        let Some(before) = before.filter(|_| records.len() < limit) else {
            break;
        };
        if is_short && io::stderr().is_terminal() {
            output::note(format!("searching the records before {before}"));
        }
    }
    records.reverse();
    print(&args, records)?;
    if missing > 0 {
        output::note(format!(
            "warning: skipped {} that this manager doesn't have; try again later, or use another \
             manager",
            counted(missing, "record")
        ));
    }
    if let Some(before) = before.filter(|_| args.format == Format::Table && !args.quiet) {
        output::note(format!("to search older records, add --before {before}"));
    }
    Ok(())
}

/// Returns the IDs of the latest removed nodes with this name, separated by commas.
async fn removed_node_ids(client: &Client, name: &str) -> Result<String, Failure> {
    let query = format!(
        "limit={MAX_REMOVED_NODES}&action=node.remove&node={}",
        segment(name)
    );
    let (mut ids, mut before) = (Vec::new(), Some(u64::MAX));
    while let Some(end) = before.filter(|_| ids.len() < MAX_REMOVED_NODES) {
        let page_query = format!("{query}&before={end}");
        let page = client.audit_records().query(&page_query).await?;
        let records = page
            .records
            .iter()
            .filter(|record| record.details.get("node").is_some_and(|node| node == name));
        ids.extend(records.filter_map(|record| record.details.get("node_id").map(text)));
        before = page.before;
    }
    Ok(ids.join(","))
}

fn query(args: &Args) -> Result<String, Failure> {
    let time =
        |flag, text: &Option<String>| text.as_ref().map(|text| rfc3339(flag, text)).transpose();
    let (since, until) = (time("since", &args.since)?, time("until", &args.until)?);
    let filters = [
        ("user", &args.user),
        ("secret", &args.secret),
        ("config", &args.config),
        ("service", &args.service),
        ("network", &args.network),
        ("node", &args.node),
        ("action", &args.action),
        ("denied", &args.denied.then(|| "true".to_owned())),
        ("since", &since),
        ("until", &until),
    ];
    let pair =
        |(key, value): (_, &Option<String>)| Some(format!("&{key}={}", segment(value.as_ref()?)));
    Ok(filters.into_iter().filter_map(pair).collect())
}

fn rfc3339(flag: &str, text: &str) -> Result<String, Failure> {
    let unix = unix_time(flag, text)?;
    let (seconds, fraction) = unix.split_once('.').unwrap_or((&unix, ""));
    let nanos = format!("{seconds}{fraction:0<9.9}").parse().ok();
    let time = nanos.and_then(|nanos| OffsetDateTime::from_unix_timestamp_nanos(nanos).ok());
    time.and_then(|time| time.format(&Rfc3339).ok())
        .ok_or_else(|| Failure::usage(format!("--{flag} {text}: the time is out of range")))
}

fn print(args: &Args, records: Vec<AuditRecord>) -> Result<(), Failure> {
    if args.quiet {
        return (records.iter()).try_for_each(|record| output::line(record.seq.to_string()));
    }
    if args.format == Format::Json {
        return records.iter().try_for_each(|record| {
            let line = serde_json::to_string(record);
            let line = line.map_err(|error| Failure::refused(error.to_string()))?;
            output::line(output::escape_json(&line))
        });
    }
    let mut table = Table::new(&["SEQ", "TIME", "ACTOR", "ACTION", "OBJECT", "DETAILS"]);
    for record in records {
        let mut details = record.details;
        // An ID is shown only if there is no name.
        for kind in OBJECTS {
            if let Some(id) = details.remove(&format!("{kind}_id")) {
                details.entry(kind.to_owned()).or_insert(id);
            }
        }
        details.retain(|key, _| !["cluster_id", "requested_at"].contains(&key.as_str()));
        let object = OBJECTS.iter().find_map(|kind| details.remove(*kind));
        let changes = ["before", "after"].map(|key| {
            let settings = details.remove(key)?;
            Some(format!("{key}: {}", text(&settings)))
        });
        let details = details
            .iter()
            .map(|(key, it)| format!("{key}={}", text(it)))
            .chain(changes.into_iter().flatten());
        table.row([
            record.seq.to_string(),
            record.time,
            actor(&record.actor),
            record.action,
            object.as_ref().map(text).unwrap_or_default(),
            details.collect::<Vec<_>>().join(" "),
        ]);
    }
    table.print()
}

fn actor(actor: &BTreeMap<String, Value>) -> String {
    let forms = [
        ("user", ""),
        ("user_id", "user "),
        ("socket", "socket "),
        ("admin_certificate", "certificate "),
        ("uid", "uid "),
        ("node_id", "node "),
    ];
    let describe = |(key, prefix)| Some(format!("{prefix}{}", text(actor.get(key)?)));
    // The JSON output names the part of the manager that acted.
    let automatic = || actor.get("component").map(|_| "Waxseal".to_owned());
    let described = forms.into_iter().find_map(describe).or_else(automatic);
    described.unwrap_or_default()
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}
