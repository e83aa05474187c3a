//! `waxseal audit ls`.

use std::collections::BTreeMap;

use serde_json::Value;
use waxseal_api_types::audit::{AuditRecord, misses_denials};
use waxseal_client::{Client, segment};
use waxseal_cluster::counted;

use super::search::{Search, warn_about_deleted_records};
use crate::{
    failure::Failure,
    output::{self, Format, Table},
    point_in_time::{PointInTime, SINCE_HELP},
};

/// Default number of records in a table. Scripts get all of them.
const TABLE_RECORDS: usize = 50;
/// The kinds of objects that a record can be about, starting with the most specific.
const OBJECTS: [&str; 8] = [
    "secret", "config", "service", "network", "user", "stack", "node", "request",
];

/// List the records that match all of the filters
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
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, help = SINCE_HELP)]
    since: Option<String>,
    /// Stop at this time, in the same formats as --since
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    until: Option<String>,
    /// Show records before this sequence number, to get the next page
    #[arg(long, value_name = "SEQ")]
    before: Option<u64>,
    /// Show only this many of the latest records [default: 50 in a table, otherwise all]
    #[arg(short = 'n', long, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: Option<u32>,
    /// Print only sequence numbers
    #[arg(short, long)]
    quiet: bool,
    /// Output format; json prints one record per line
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let since = PointInTime::from_flag("since", args.since.as_deref())?;
    let until = PointInTime::from_flag("until", args.until.as_deref())?;
    if since.zip(until).is_some_and(|(since, until)| until < since) {
        return Err(Failure::usage("--since is later than --until")
            .hint("a duration counts back from now, so give --since the longer one"));
    }
    let mut query = query(&args, since, until);
    let mut filters = query.split('&').filter_map(|pair| pair.split_once('='));
    if args.denied && filters.any(|(filter, _)| misses_denials(filter)) {
        output::note(
            "warning: a denial names a request instead of an object, so these filters can miss \
             denials; use --denied without the object to see all of them",
        );
    }
    if let Some(name) = &args.node {
        let removed = client.removed_nodes(name).await?;
        if removed.is_partial {
            output::note(
                "warning: many removed nodes had this name, so the records of the oldest ones may \
                 be missing; search for those nodes by ID",
            );
        }
        query += &format!("&node_ids={}", segment(&removed.ids));
    }
    let is_table = args.format == Format::Table && !args.quiet;
    let default_limit = if is_table { TABLE_RECORDS } else { usize::MAX };
    let limit = args.limit.map_or(default_limit, |limit| limit as usize);
    let mut search = Search::new(client, query, args.before);
    if is_table {
        print_table(search.latest(limit, |record| record).await?)?;
    } else {
        // A line takes much less memory than a parsed record.
        let line = |record: AuditRecord| {
            if args.quiet {
                record.seq.to_string()
            } else {
                output::escape_json(&json_line(&record))
            }
        };
        let lines = search.latest(limit, line).await?;
        lines.into_iter().try_for_each(output::line)?;
    }
    if search.missing > 0 {
        output::note(format!(
            "warning: skipped {} that this manager doesn't have; try again later, or use another \
             manager",
            counted(search.missing, "record")
        ));
    }
    match (search.before, since) {
        (Some(before), _) => {
            output::note(format!("to search older records, add --before {before}"))
        }
        (None, Some(since)) => warn_about_deleted_records(client, since).await?,
        (None, None) => {}
    }
    Ok(())
}

fn query(args: &Args, since: Option<PointInTime>, until: Option<PointInTime>) -> String {
    let filters = [
        ("user", &args.user),
        ("secret", &args.secret),
        ("config", &args.config),
        ("service", &args.service),
        ("network", &args.network),
        ("node", &args.node),
        ("action", &args.action),
        ("denied", &args.denied.then(|| "true".to_owned())),
        ("since", &since.map(PointInTime::rfc3339)),
        ("until", &until.map(PointInTime::rfc3339)),
    ];
    let pair =
        |(key, value): (_, &Option<String>)| Some(format!("&{key}={}", segment(value.as_ref()?)));
    filters.into_iter().filter_map(pair).collect()
}

fn json_line(record: &AuditRecord) -> String {
    serde_json::to_string(record).expect("a record's keys are strings")
}

fn print_table(records: Vec<AuditRecord>) -> Result<(), Failure> {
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
