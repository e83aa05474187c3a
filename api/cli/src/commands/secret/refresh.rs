//! `waxseal secret refresh`: reads secrets from their sources without waiting for the schedule.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use waxseal_api_types::sources::{RefreshRequest, SecretOutcome, SyncOutcome};
use waxseal_client::Client;
use waxseal_cluster::counted;

use super::{
    origin,
    versions::{RolloutArgs, WaitArgs},
};
use crate::{
    commands::batch::keep_last,
    failure::Failure,
    output::{self, shown},
    wait::Wait,
};

/// Number of secrets per request. It is below the API's limit so that even a slow store finishes a
/// batch within the API's time limit.
const BATCH_SECRETS: usize = 50;

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("selection").required(true),
    after_help = "\
Examples:
  waxseal secret refresh shop_db_password
  waxseal secret refresh --source corp

A secret gets a new version only if its value in the store has changed. Secrets that have the same
ref option and stack are refreshed together. If a secret can't be read, it keeps its value, and the
command exits with code 1.

As with `waxseal secret update`, the command waits for the tasks, and a value that makes a task fail
is rolled back.

For an ACME source, the command orders a certificate if the secret needs one, and waits for the CA."
)]
pub(crate) struct RefreshArgs {
    /// Names or IDs
    #[arg(value_name = "NAME", group = "selection")]
    names: Vec<String>,
    /// Refresh all secrets that come from this source
    #[arg(long, value_name = "NAME", group = "selection")]
    source: Option<String>,
    /// Refresh all secrets that come from any source
    #[arg(long, group = "selection")]
    all: bool,
    /// Use the store's value even if it hasn't changed, which undoes a rollback or manual update.
    /// For an ACME source, order a new certificate now
    #[arg(long)]
    force: bool,
    /// Accept an older value than the last one read, such as after you restore Vault from a
    /// snapshot
    #[arg(long)]
    accept_older: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(client: &Client, args: RefreshArgs) -> Result<(), Failure> {
    let (format, mut outcomes) = (args.wait.format, Vec::new());
    let result = format.aside(refresh(client, args, &mut outcomes)).await;
    result.and(format.print(&outcomes, || Ok(())))
}

async fn refresh(
    client: &Client,
    args: RefreshArgs,
    reported: &mut Vec<SecretOutcome>,
) -> Result<(), Failure> {
    let names = if args.all || args.source.is_some() {
        select(client, args.source.as_deref()).await?
    } else {
        args.names
    };
    // A response includes other secrets with the same reference, which a later batch may list.
    let mut seen = BTreeSet::new();
    let mut postponed: BTreeMap<String, SecretOutcome> = BTreeMap::new();
    let (mut printed, mut failed) = (Ok(()), 0_usize);
    for (index, batch) in names.chunks(BATCH_SECRETS).enumerate() {
        if names.len() > BATCH_SECRETS {
            let (start, total) = (index * BATCH_SECRETS, names.len());
            let (first, last) = (start + 1, start + batch.len());
            output::note(format!("refreshing secrets {first} to {last} of {total}"));
        }
        let request = RefreshRequest {
            names: batch.to_vec(),
            force: args.force,
            accept_older: args.accept_older,
        };
        let mut outcomes = client.refresh_secrets(&request).await?;
        for outcome in outcomes.iter_mut().filter(|outcome| outcome.is_ordering) {
            *outcome = wait_for_order(client, outcome, args.force, args.wait.flags.timeout).await?;
        }
        let later = &names[index * BATCH_SECRETS + batch.len()..];
        if later.is_empty() {
            // An argument that looked like the start of an ID may have been another secret's name.
            outcomes.extend(postponed.values().cloned());
        }
        for mut outcome in outcomes {
            let earlier = postponed.remove(&outcome.id);
            if outcome.outcome == SyncOutcome::Unchanged
                && earlier.is_some_and(|outcome| outcome.outcome == SyncOutcome::Updated)
            {
                outcome.outcome = SyncOutcome::Updated;
            }
            if !is_listed(batch, &outcome) && is_listed(later, &outcome) {
                postponed.insert(outcome.id.clone(), outcome);
                continue;
            }
            if !seen.insert(outcome.name.clone()) {
                continue;
            }
            reported.push(outcome.clone());
            if outcome.outcome == SyncOutcome::Failed {
                // If another field holds back a requested secret, that secret fails too.
                let is_requested = is_listed(&names, &outcome);
                let level = if is_requested { "error" } else { "warning" };
                output::note(shown(&format!(
                    "{level}: {}: {}",
                    outcome.name, outcome.error
                )));
                failed += usize::from(is_requested);
                continue;
            }
            printed = printed.and(output::line(describe(&outcome)));
            if !outcome.warning.is_empty() {
                output::note(shown(&format!("warning: {}", outcome.warning)));
            }
        }
    }
    let waited = (args.wait).wait_for_secrets(client, reported, RolloutArgs::default());
    let mut result = waited.await;
    if failed > 0 {
        let failure = Failure::refused(format!("failed to refresh {}", counted(failed, "secret")))
            .hint("a secret keeps its last value until a refresh succeeds");
        keep_last(&mut result, failure);
    }
    result.and(printed)
}

/// Waits for an order that outlasted its request. The leader makes each further refresh wait for
/// that order, instead of starting another one.
async fn wait_for_order(
    client: &Client,
    running: &SecretOutcome,
    is_forced: bool,
    timeout: Option<Duration>,
) -> Result<SecretOutcome, Failure> {
    let goal = format!("the certificate of {}", shown(&running.name));
    output::note(format!(
        "waiting for {goal}; the CA is validating its names, or its stack's tasks are still \
         starting"
    ));
    let request = RefreshRequest {
        names: vec![running.id.clone()],
        ..RefreshRequest::default()
    };
    let wait = Wait::new(goal, timeout)
        .hint("the order continues; run `waxseal secret ls` to see its result");
    let started = tokio::time::Instant::now();
    let finished = wait.until(async |_| {
        let left = timeout
            .unwrap_or(Duration::MAX)
            .saturating_sub(started.elapsed());
        let response = tokio::time::timeout(left, client.refresh_secrets(&request)).await;
        let outcomes = response.unwrap_or(Ok(Vec::new()))?;
        Ok(outcomes
            .into_iter()
            .find(|outcome| outcome.id == running.id && !outcome.is_ordering))
    });
    let mut outcome = finished.await?;
    if outcome.outcome != SyncOutcome::Failed && outcome.version > running.version {
        outcome.outcome = SyncOutcome::Updated;
    } else if outcome.outcome != SyncOutcome::Failed && is_forced {
        outcome.outcome = SyncOutcome::Failed;
        "the order ended without a new certificate; try again".clone_into(&mut outcome.error);
    }
    Ok(outcome)
}

/// Returns the IDs of the secrets from one source or all sources, ordered by reference.
async fn select(client: &Client, source: Option<&str>) -> Result<Vec<String>, Failure> {
    let mut secrets = client.secret_origins().await?.secrets;
    secrets.retain(|origin| {
        origin.driver != origin::GENERATE && source.is_none_or(|name| origin.driver == name)
    });
    secrets.sort_by(|a, b| (&a.driver, &a.reference).cmp(&(&b.driver, &b.reference)));
    if secrets.is_empty() {
        if let Some(name) = source {
            return Err(
                Failure::refused(format!("no secrets come from a source named {name}"))
                    .hint("run `waxseal secret ls` to see each secret's source"),
            );
        }
        output::note("no secrets come from a source, so there is nothing to refresh");
    }
    Ok(secrets.into_iter().map(|secret| secret.id).collect())
}

/// Returns true if one of the arguments is the secret's name or the start of its ID.
fn is_listed(arguments: &[String], secret: &SecretOutcome) -> bool {
    arguments
        .iter()
        .any(|name| name.eq_ignore_ascii_case(&secret.name) || secret.id.starts_with(name.as_str()))
}

fn describe(secret: &SecretOutcome) -> String {
    let SecretOutcome {
        name,
        outcome,
        version,
        ..
    } = secret;
    let explanation = if *outcome == SyncOutcome::Overridden {
        " (a rollback or manual update stays until the store's value changes; --force undoes it)"
    } else {
        ""
    };
    shown(&format!(
        "{name}: {outcome}, version {version}{explanation}"
    ))
}
