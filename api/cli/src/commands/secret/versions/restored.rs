//! Lists the tasks that may hold newer data than a restored backup, and explains what to do.

use std::{collections::BTreeSet, time::Duration};

use waxseal_api_types::versions::RestoredTask;
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use crate::{
    commands::node::unsaved::transfer_steps,
    failure::Failure,
    output::{self, shown},
    wait::Wait,
};

/// How long `node approve` waits for nodes to reconnect and check their tasks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of entries to print in each list.
const MAX_LISTED: usize = 20;

/// Lists the tasks whose secret or config files may be newer than the backup. First gives
/// approved nodes up to `timeout` to compare those files with the backup.
///
/// The restore or approval has already succeeded, so a failed request only prints a message.
/// Returns the tasks, or `None` after such a failure.
pub(crate) async fn report(
    client: &Client,
    timeout: Option<Duration>,
) -> Result<Option<Vec<RestoredTask>>, Failure> {
    let wait = Wait::new("the nodes", timeout.or(Some(CHECK_TIMEOUT)))
        .hint("run `waxseal secret ps NAME` to see whether tasks have newer data than the backup");
    let checked = wait.until(async |wait| {
        let tasks = client.restored_tasks().await?;
        if wait.is_late() || tasks.iter().all(|task| !task.approved || task.checked) {
            return Ok(Some(tasks));
        }
        wait.note("waiting for the nodes to compare their tasks' files with the backup");
        Ok(None)
    });
    let tasks = checked.await.inspect_err(|failure| {
        output::note(format!(
            "can't list tasks with newer data than the backup: {}; run `waxseal secret ps NAME` \
             later",
            failure.message
        ));
    });
    let Ok(tasks) = tasks else { return Ok(None) };
    let (newer, unchecked): (Vec<_>, Vec<_>) = tasks.iter().partition(|task| task.checked);
    list(
        "These running tasks may hold newer data than the backup. They keep their files, which \
         their nodes\ncheck after reconnecting. `waxseal secret ps NAME` and `waxseal config ps \
         NAME` show the result\nand how to resolve it:",
        &unchecked,
    )?;
    list(
        "These running tasks hold newer data than the backup, and keep it until you choose a \
         version:",
        &newer,
    )?;
    let objects = newer
        .iter()
        .map(|task| (&*task.kind, &*task.object, task.version));
    explain(
        &newer.iter().map(|task| &*task.node).collect(),
        &objects.collect(),
    );
    Ok(Some(tasks))
}

fn list(heading: &str, tasks: &[&RestoredTask]) -> Result<(), Failure> {
    if tasks.is_empty() {
        return Ok(());
    }
    output::line(format!("\n{heading}\n"))?;
    for RestoredTask {
        name,
        node,
        kind,
        object,
        ..
    } in tasks.iter().take(MAX_LISTED)
    {
        output::line(shown(&format!("    {name} on {node}: {kind} {object}")))?;
    }
    if tasks.len() > MAX_LISTED {
        output::line(format!("    and {} more", tasks.len() - MAX_LISTED))?;
    }
    Ok(())
}

/// Explains how to keep or overwrite the newer data on these hosts. Each object has its kind, its
/// name, and the managers' version.
pub(super) fn explain(hosts: &BTreeSet<&str>, objects: &BTreeSet<(&str, &str, u64)>) {
    if hosts.is_empty() {
        return;
    }
    output::note(format!(
        "\nThese tasks may have the only copy of the newest data. Follow these steps to keep \
         it.\n{}\n\nTo overwrite it with the managers' data instead, run:\n",
        transfer_steps(hosts)
    ));
    for (kind, name, version) in objects.iter().take(MAX_LISTED) {
        let (kind, name) = (shown(kind), shell_word(name));
        output::note(format!("    waxseal {kind} rollback {name} --to {version}"));
    }
}
