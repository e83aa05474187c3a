//! The `waxseal secret` and `waxseal config` subcommands that manage versions. Each update of the
//! data creates a version, which running tasks receive without a restart.

mod progress;
pub(crate) mod restored;
mod wait;

use serde_json::json;
use waxseal_api_types::{
    Base64,
    sources::{SecretOutcome, SyncOutcome},
    versions::{
        CurrentVersion, Progress, StoredVersion, TaskVersion, VersionUpdate, Versions,
        VersionsRequest,
    },
};
use waxseal_client::{Client, Coverage, Error};
use waxseal_cluster::counted;

use super::kind::{Kind, SECRET};
use crate::{
    dry_run,
    failure::Failure,
    input,
    output::{self, Format, ListFormat, Table, ago, decode_response, shown},
    wait::WaitFlags,
};

const KEEP_NEWER_HELP: &str = "After a recovery, skip tasks that may have newer data, unless an \
    earlier update or rollback overwrites it";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
To change several objects together, pass NAME=FILE pairs. Either all of them change or none does.

By default, one task of each service tries the new data first, and the data is rolled back if that
task fails. The file changes inside each running task. If a program read the previous data but
doesn't read the new data, its task is replaced. A service's labels can change these rules.

The command waits for the result. If it exits with code 1, the error says whether the data was
rolled back. Data that was already rejected is refused; `rollback --to` delivers it anyway.

The other tasks keep the old data during the trial. If that data no longer works, such as a
password that has already changed on its server, pass --immediate.")]
pub(crate) struct UpdateArgs {
    /// A name and a file with the new data (default: - for standard input), or NAME=FILE pairs
    #[arg(required = true, value_name = "NAME [FILE] | NAME=FILE")]
    items: Vec<String>,
    /// Create any objects that don't exist; disables matching by ID prefix
    #[arg(long)]
    create: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[command(flatten)]
    rollout: RolloutArgs,
    #[arg(long, help = KEEP_NEWER_HELP, help_heading = "Recovery options")]
    keep_newer: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct RolloutArgs {
    /// Try one task of each service first and roll back if a task fails, even if the cluster's
    /// setting or a service's labels say otherwise
    #[arg(long)]
    pub(super) safe: bool,
    /// Skip the trial, and never roll back automatically; use this if the old data no longer works
    #[arg(long, conflicts_with = "safe")]
    pub(super) immediate: bool,
    /// Replace tasks instead of updating their files, without waiting to see whether they read
    /// them; skips jobs and services with the inplace or pin policy
    #[arg(long)]
    pub(super) replace: bool,
}

impl RolloutArgs {
    fn request(self, changes: Vec<VersionUpdate>) -> VersionsRequest {
        VersionsRequest {
            changes,
            safe: self.safe,
            replace: self.replace,
            immediate: self.immediate,
            ..VersionsRequest::default()
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    /// Names or IDs to roll back together
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Version to restore [default: the most recent previous version that wasn't rejected]
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    #[arg(long, help = KEEP_NEWER_HELP, help_heading = "Recovery options")]
    keep_newer: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal secret regenerate shop_cookie_key

The secrets must use the generate driver. Either all of them change or none does. Only the files in
your tasks change, so a database that stored the previous password still expects it.

As with `waxseal secret update`, the command waits for the tasks, and a value that makes a task fail
is rolled back.")]
pub(crate) struct RegenerateArgs {
    /// Names or IDs of generated secrets
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    rollout: RolloutArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, clap::Args)]
#[command(mut_args = |arg| match arg.get_id().as_str() {
    "wait" => arg.help(
        "Wait until the tasks use the data and have been monitored (the default); exit with code 1 \
         if a task fails or can't receive it",
    ),
    "timeout" => arg.help(
        "Maximum time to wait; a timeout exits with code 1, but doesn't stop the rollout [default: \
         until 5 minutes pass without progress]",
    ),
    _ => arg,
})]
pub(super) struct WaitArgs {
    #[command(flatten)]
    pub(super) flags: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    pub(super) format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Names or IDs
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Number of versions to keep, including the current one. Versions that tasks use, or that a
    /// service's current or previous spec was deployed with, are also kept
    #[arg(long, value_name = "COUNT")]
    keep: u32,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("quiet", |arg| arg.help("Print only the version numbers or task IDs")))]
pub(crate) struct ShowArgs {
    /// Name or ID
    name: String,
    #[command(flatten)]
    shown: ListFormat,
}

pub(crate) async fn update(client: &Client, kind: Kind, args: UpdateArgs) -> Result<(), Failure> {
    let mut updates = Vec::new();
    for (name, file) in pairs(&args.items, kind)? {
        updates.push(VersionUpdate {
            name: name.to_owned(),
            data: Some(Base64(input::payload(file, kind, name)?)),
            keep_newer: args.keep_newer,
            ..VersionUpdate::default()
        });
    }
    let request = VersionsRequest {
        create: args.create,
        dry_run: args.dry_run,
        ..args.rollout.request(updates)
    };
    // The request has its own dry run, which reports the outcomes.
    let sent = client
        .without_dry_run()
        .change_versions(kind.api, &request)
        .await;
    let current = sent.map_err(|error| suggest_create(error, kind, args.create))?;
    if args.dry_run {
        return args.wait.format.print(&current, || {
            let line = |it: &CurrentVersion| describe(&it.name, &it.outcome, it.version, true);
            current.iter().map(line).try_for_each(output::line)
        });
    }
    args.wait
        .print_and_wait(client, kind, current, args.rollout)
        .await
}

/// Adds `--create` to the hint for a missing object.
fn suggest_create(error: Error, kind: Kind, creates: bool) -> Failure {
    let noun = kind.noun;
    let hint = match &error {
        Error::Rejected { status, hint, .. } if status.as_u16() == 404 && !creates => {
            match hint.as_deref().unwrap_or_default() {
                "" => format!(
                    "to create it, pass --create; to list the {noun}s, run `waxseal {noun} ls`"
                ),
                suggestion => format!("{suggestion} To create a new {noun}, pass --create"),
            }
        }
        _ => return error.into(),
    };
    Failure::from(error).hint(hint)
}

/// Returns the line for an object's outcome.
pub(super) fn describe(
    name: &str,
    outcome: &SyncOutcome,
    version: u64,
    is_dry_run: bool,
) -> String {
    shown(&match outcome {
        SyncOutcome::Created | SyncOutcome::Updated if is_dry_run => {
            format!("{name}: would be {outcome}")
        }
        _ => format!("{name}: {outcome}, version {version}"),
    })
}

fn pairs(items: &[String], kind: Kind) -> Result<Vec<(&str, &str)>, Failure> {
    let usage = |message: &str| {
        let noun = kind.noun;
        Failure::usage(message.to_owned()).hint(format!(
            "specify one {noun} as NAME FILE, or several as NAME=FILE NAME=FILE, with - for \
             standard input"
        ))
    };
    let pairs: Vec<_> = items
        .iter()
        .filter_map(|item| item.split_once('='))
        .collect();
    if pairs.is_empty() {
        return match items {
            [name] => Ok(vec![(name, "-")]),
            [name, file] => Ok(vec![(name, file)]),
            _ => Err(usage("too many arguments: expected one name and one file")),
        };
    }
    if pairs.len() < items.len() {
        return Err(usage("cannot mix the NAME=FILE and NAME FILE forms"));
    }
    if pairs.iter().filter(|(_, file)| *file == "-").count() > 1 {
        return Err(usage("standard input can be used for only one name"));
    }
    Ok(pairs)
}

pub(crate) async fn rollback(
    client: &Client,
    kind: Kind,
    args: RollbackArgs,
) -> Result<(), Failure> {
    let updates = args.names.into_iter().map(|name| VersionUpdate {
        name,
        rollback: Some(args.to.unwrap_or_default()),
        keep_newer: args.keep_newer,
        ..VersionUpdate::default()
    });
    let rollout = RolloutArgs::default();
    let request = rollout.request(updates.collect());
    let current = client.change_versions(kind.api, &request).await?;
    args.wait
        .print_and_wait(client, kind, current, rollout)
        .await
}

pub(crate) async fn regenerate(client: &Client, args: RegenerateArgs) -> Result<(), Failure> {
    let updates = args.names.into_iter().map(|name| VersionUpdate {
        name,
        generate: true,
        ..VersionUpdate::default()
    });
    let request = args.rollout.request(updates.collect());
    let current = client.change_versions(SECRET.api, &request).await?;
    args.wait
        .print_and_wait(client, SECRET, current, args.rollout)
        .await
}

pub(crate) async fn prune(client: &Client, kind: Kind, args: PruneArgs) -> Result<(), Failure> {
    let mut before = Vec::new();
    for name in &args.names {
        before.push(client.versions(kind.api, name).await?);
    }
    let keep = args.keep.max(1) as usize;
    let updates = args.names.into_iter().map(|name| VersionUpdate {
        name,
        keep: Some(args.keep),
        ..VersionUpdate::default()
    });
    let request = RolloutArgs::default().request(updates.collect());
    client.change_versions(kind.api, &request).ignore().await?;
    if args.dry_run {
        let mut actions = Vec::new();
        for found in &before {
            actions.push(preview_prune(client, kind, found, keep).await?);
        }
        return dry_run::would(args.format, actions);
    }
    let mut results = Vec::new();
    for Versions {
        id, name, versions, ..
    } in before
    {
        // Pruning has already succeeded, so if this read fails, only the details are missing.
        let Ok(left) = client.versions(kind.api, &id).await else {
            output::note(format!("{}: pruned", shown(&name)));
            results.push(json!({"id": id, "name": name, "deleted": null}));
            continue;
        };
        let is_gone =
            |old: &&StoredVersion| left.versions.iter().all(|it| it.version != old.version);
        let deleted: Vec<u64> = versions
            .iter()
            .filter(is_gone)
            .map(|version| version.version)
            .collect();
        output::note(match deleted.len() {
            0 => format!("{}: deleted no versions", shown(&name)),
            count => format!(
                "{}: deleted {} ({})",
                shown(&name),
                counted(count, "version"),
                numbers(versions.iter().filter(is_gone))
            ),
        });
        for reason in explain_kept(&left, keep) {
            output::note(format!("{}: {reason}", shown(&name)));
        }
        results.push(json!({"id": id, "name": name, "deleted": deleted}));
    }
    args.format.print(&results, || Ok(()))
}

/// Explains why more than `keep` versions are left.
fn explain_kept(left: &Versions, keep: usize) -> Vec<String> {
    let earlier = (left.versions.iter()).filter(|version| version.version != left.version);
    let (held, others): (Vec<_>, Vec<_>) = earlier.partition(|version| version.tasks > 0);
    let mut reasons = Vec::new();
    if left.versions.len() > keep && !held.is_empty() {
        reasons.push(format!(
            "kept earlier versions that tasks still hold ({}); prune again after those tasks have \
             the current version",
            numbers(held.into_iter())
        ));
    }
    if others.len() >= keep {
        reasons.push(format!(
            "kept earlier versions that are still needed (among {}); a version stays while a \
             service's current or previous spec was deployed with it, or while `waxseal node \
             returns` lists a waiting node",
            numbers(others.into_iter())
        ));
    }
    reasons
}

/// Compares an object's versions before and after a dry run.
async fn preview_prune(
    client: &Client,
    kind: Kind,
    before: &Versions,
    keep: usize,
) -> Result<String, Failure> {
    let name = &before.name;
    let left = client.versions(kind.api, &before.id).await?;
    if client.coverage().await != Coverage::Complete {
        return Ok(format!(
            "delete unused versions of {name}, keeping at least {keep}"
        ));
    }
    for reason in explain_kept(&left, keep) {
        output::note(format!("{}: would have {reason}", shown(name)));
    }
    let is_gone = |old: &&StoredVersion| left.versions.iter().all(|it| it.version != old.version);
    Ok(match numbers(before.versions.iter().filter(is_gone)) {
        none if none.is_empty() => format!("delete no versions of {name}"),
        numbers => format!("delete these versions of {name}: {numbers}"),
    })
}

fn numbers<'a>(versions: impl Iterator<Item = &'a StoredVersion>) -> String {
    let numbers: Vec<String> = versions
        .map(|version| version.version.to_string())
        .collect();
    numbers.join(", ")
}

pub(crate) async fn history(client: &Client, kind: Kind, args: ShowArgs) -> Result<(), Failure> {
    let mut raw = client.versions(kind.api, &args.name).raw().await?;
    let (current, mut list) = (raw["version"].take(), raw["versions"].take());
    for version in list.as_array_mut().into_iter().flatten() {
        version["current"] = (version["version"] == current).into();
    }
    let versions = args
        .shown
        .print_or_decode(list, |list: &Vec<StoredVersion>| {
            list.iter()
                .map(|version| version.version.to_string())
                .collect()
        });
    let Some(versions) = versions? else {
        return Ok(());
    };
    let mut table = Table::new(&["VERSION", "CREATED", "BYTES", "TASKS", "CREATED BY", "NOTE"]);
    for version in versions {
        let note = match (current == version.version, version.note()) {
            (true, "") => "current".to_owned(),
            (true, note) => format!("current; {note}"),
            (false, note) => note.to_owned(),
        };
        table.row([
            version.version.to_string(),
            ago(&version.created_at),
            version.bytes.to_string(),
            version.tasks.to_string(),
            version.created_by,
            note,
        ]);
    }
    table.print()
}

pub(crate) async fn tasks(client: &Client, kind: Kind, args: ShowArgs) -> Result<(), Failure> {
    let mut raw = client.versions(kind.api, &args.name).raw().await?;
    let found: Versions = decode_response(raw.clone())?;
    super::origin::mention_placeholder(&found);
    let list = output::by_name(raw["tasks"].take(), "/name");
    let tasks = args.shown.print_or_decode(list, |list: &Vec<TaskVersion>| {
        list.iter().map(|version| version.id.clone()).collect()
    });
    let Some(tasks) = tasks? else {
        return Ok(());
    };
    let mut table = Table::new(&["TASK", "NODE", "VERSION", "SINCE", "READ", "NOTE"]);
    let newer = tasks.iter().filter(|task| task.newer);
    let hosts: Vec<_> = newer.map(|task| task.node.clone()).collect();
    let current = found.version;
    for task in tasks {
        let note = match (task.note(), task.progress(current)) {
            ("", Progress::UpToDate) => String::new(),
            ("", progress) => progress.label().to_owned(),
            (note, _) => note.to_owned(),
        };
        let since = ago(&task.since);
        let version = shown_version(&task);
        let read = task.read.label().to_owned();
        table.row([task.name, task.node, version, since, read, note]);
    }
    table.print()?;
    let object = (kind.noun, &*args.name, current);
    restored::explain(
        &hosts.iter().map(String::as_str).collect(),
        &[object].into(),
    );
    Ok(())
}

fn shown_version(task: &TaskVersion) -> String {
    match task.version {
        0 => "unknown".to_owned(),
        version => version.to_string(),
    }
}

impl WaitArgs {
    /// Prints the current versions as text before the wait, or as JSON after it.
    async fn print_and_wait(
        self,
        client: &Client,
        kind: Kind,
        mut current: Vec<CurrentVersion>,
        rollout: RolloutArgs,
    ) -> Result<(), Failure> {
        let steps = async {
            let printed = current.iter().try_for_each(|object| {
                let name = shown(&object.name);
                output::line(format!("{name}: version {}", object.version))?;
                if [SyncOutcome::Created, SyncOutcome::Unchanged].contains(&object.outcome) {
                    output::note(format!("{name}: {}", object.outcome));
                }
                Ok(())
            });
            let waited = self.wait(client, kind, &mut current, rollout).await;
            waited.and(printed)
        };
        let result = self.format.aside(steps).await;
        result.and(self.format.print(&current, || Ok(())))
    }

    /// Like [`WaitArgs::wait`], for the secrets of an import or a refresh.
    pub(super) async fn wait_for_secrets(
        &self,
        client: &Client,
        secrets: &mut [SecretOutcome],
        rollout: RolloutArgs,
    ) -> Result<(), Failure> {
        let secrets = (secrets.iter_mut()).filter(|secret| secret.outcome != SyncOutcome::Failed);
        let secrets: Vec<_> = secrets.collect();
        let mut current = Vec::from_iter(secrets.iter().map(|secret| CurrentVersion {
            id: secret.id.clone(),
            name: secret.name.clone(),
            version: secret.version,
            outcome: secret.outcome.clone(),
        }));
        let result = self.wait(client, SECRET, &mut current, rollout).await;
        for (secret, object) in secrets.into_iter().zip(current) {
            (secret.version, secret.outcome) = (object.version, object.outcome);
        }
        result
    }

    /// Waits for the tasks unless `--detach` is set, and marks the objects that are rolled back.
    async fn wait(
        &self,
        client: &Client,
        kind: Kind,
        current: &mut [CurrentVersion],
        rollout: RolloutArgs,
    ) -> Result<(), Failure> {
        if !self.flags.detach {
            return wait::for_tasks(client, kind, current, self.flags.timeout).await;
        }
        let mut skipped = Vec::new();
        for object in current.iter().filter(|_| rollout.replace) {
            // The update has already succeeded, so if this read fails, only warnings are missing.
            let found = client.versions(kind.api, &object.id).await;
            skipped.extend(found.into_iter().flat_map(|versions| versions.skipped));
        }
        wait::report_warnings(&skipped);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(items: &[&str]) -> Result<Vec<(String, String)>, String> {
        let items: Vec<String> = items.iter().map(|&item| item.to_owned()).collect();
        let owned = |(name, file): &(&str, &str)| ((*name).to_owned(), (*file).to_owned());
        let pairs = pairs(&items, SECRET).map_err(|failure| failure.message)?;
        Ok(pairs.iter().map(owned).collect())
    }

    #[test]
    fn pruning_explains_the_versions_that_no_task_holds() {
        let explain = |tasks: &[usize], keep| {
            let versions = (1..)
                .zip(tasks)
                .map(|it| json!({"version": it.0, "tasks": it.1}));
            let left = json!({"version": tasks.len(), "versions": Vec::from_iter(versions)});
            explain_kept(&serde_json::from_value(left).unwrap(), keep).join("\n")
        };
        assert_eq!(explain(&[0, 3], 2), "");
        assert!(!explain(&[1, 3], 1).contains("previous spec"));
        let both = explain(&[0, 1, 3], 1);
        assert!(both.contains("still hold (2)"), "{both}");
        assert!(both.contains("(among 1)") && both.contains("previous spec"));
    }

    #[test]
    fn names_and_files_are_told_apart() {
        for wrong in [&["a", "b", "c"][..], &["a=x", "b"], &["a=-", "b=-"]] {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
        let pair = |name: &str, file: &str| (name.to_owned(), file.to_owned());
        assert_eq!(read(&["a"]).unwrap(), [pair("a", "-")]);
        assert_eq!(read(&["a", "f"]).unwrap(), [pair("a", "f")]);
        assert_eq!(
            read(&["a=f", "b=-"]).unwrap(),
            [pair("a", "f"), pair("b", "-")]
        );
    }
}
