//! Explains how to save the values that only nodes have after a recovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal},
    time::Duration,
};

use waxseal_api_types::nodes::{ReturningNode, Returns, UnsavedValue};
use waxseal_client::Client;
use waxseal_cluster::{shell_word, versions::STACK_LABEL};

use crate::{
    failure::Failure,
    input,
    output::{self, shown},
    wait::Wait,
};

/// How long to wait for approved nodes, which try to connect at least every 8 seconds.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(12);
pub(crate) const TIMEOUT_HELP: &str = "Maximum time to wait for the nodes to reconnect, and then \
    to check their tasks' files [default: 12s, and then 20s]";

/// Explains how to copy every task's files, even on a host without Waxseal.
///
/// The script reads the engine's own mount, as the container's parent process sees it. A path
/// inside the container could contain a link to the host's files.
const COPY_ALL: &str = r#"
    (umask 077; result=0; root=$(docker info -f '{{.DockerRootDir}}') &&
    ids=$(docker ps -q --no-trunc -f label=com.docker.swarm.task.id) || exit
    for id in $ids; do
        set -- $(docker inspect -f '{{.State.Pid}} {{.Name}}' $id)
        dir="/proc/$(awk '/^PPid/ {print $2}' /proc/$1/status)/root$root/containers/$id"
        [ -d "$dir" ] || { echo "NOT SAVED: $id; are you root?"; result=1; }
        [ -d "$dir/mounts/secrets" ] || continue
        files=$(ls "$dir/mounts/secrets") && [ "$files" ] || { echo "NOT SAVED: $2"; result=1; }
        for file in $files; do
            target=$(awk -v name=/$file '$4 == name {print $5; exit}' /proc/$1/mountinfo)
            copy="saved$2${target:-/$file}"
            install -Dm600 "$dir/mounts/secrets/$file" "$copy" && printf '%s\n' "$copy" || result=1
        done
    done; exit $result)

This copies the containers' secrets and configs, and lists the copies. For a native task, use
`waxseal node copy-file`. Save each newer value with
`waxseal secret update NAME FILE --keep-newer --detach`. If a generated secret doesn't exist, first
run `waxseal secret create NAME --driver generate`. For a stack's secret, add
`--label com.docker.stack.namespace=STACK`."#;

/// Names the waiting nodes that can't report their values, and explains how to save those values.
/// Returns true if there are such nodes.
pub(crate) fn warn_unreported(returns: &Returns) -> bool {
    let nodes = returns.nodes.iter().filter(|it| it.cannot_report_values);
    let hosts: Vec<_> = nodes.map(|it| shown(&it.hostname)).collect();
    if hosts.is_empty() {
        return false;
    }
    output::note(format!(
        "\nwarning: these workers can't report their tasks' secrets, because they run a stock \
         Docker Engine or\nan older Waxseal: {}\n\nApproving a worker stops the tasks that \
         started after the backup. Those tasks may have the only\ncopy of a secret. To save \
         their secrets, first run this as root on each worker:\n{COPY_ALL}",
        hosts.join(", ")
    ));
    true
}

/// Names the saved values that tasks won't get, because another version is current. Returns true if
/// there are any.
pub(super) fn warn_not_current(returns: &Returns) -> bool {
    let mut values: Vec<_> = (returns.nodes.iter())
        .flat_map(|node| &node.unsaved_values)
        .collect();
    values.sort_by_key(|value| value.version);
    let newest = values
        .into_iter()
        .map(|value| ((kind(value), word(&value.name)), value));
    let mut has_warned = false;
    for ((kind, name), value) in newest.collect::<BTreeMap<_, _>>() {
        if let Some(version) = value.earlier_version {
            output::note(format!(
                "\nwarning: task {} has a saved value of {kind} {name}, but another version is \
                 current.\nIf the current version is newer, do nothing. To go back to this task's \
                 value, run\n`waxseal {kind} rollback {name} --to {version} --keep-newer --detach`.",
                word(&value.task)
            ));
            has_warned = true;
        }
    }
    has_warned
}

/// Warns before the approval of one node, or of all of them. On a terminal, it also asks whether to
/// continue. Scripts aren't stopped, because there may be nothing to save.
pub(crate) async fn confirm_approval(
    client: &Client,
    node: Option<&str>,
    is_confirmed: bool,
) -> Result<(), Failure> {
    let mut returns = client.returns().await?;
    // Check all nodes, because the current version may be another node's newer value.
    let is_outdated = warn_not_current(&returns);
    if let Some(node) = node.filter(|_| returns.nodes.iter().any(|node| node.cannot_report_values))
    {
        let found = client.node(node).await?;
        returns.nodes.retain(|node| found.id == node.node_id);
    }
    if (warn_unreported(&returns) || is_outdated) && io::stdin().is_terminal() {
        input::confirm("Approve now?", is_confirmed).map_err(|_| {
            // If no node was specified, the command may be a restore, which must not be repeated.
            let command = match node {
                Some(_) => "the command again",
                None => "`waxseal node approve --restored`",
            };
            Failure::refused("the cluster is restored, but no nodes were approved")
                .hint(format!("run {command} once you've saved the secrets"))
        })?;
    }
    Ok(())
}

/// Waits for one approved node, or for all of them. Returns the nodes that have unsaved values, or
/// `None` if some nodes haven't reconnected.
pub(crate) async fn wait(
    client: &Client,
    node_id: Option<&str>,
    timeout: Option<Duration>,
) -> Option<Returns> {
    let is_selected = |id: &String| node_id.is_none_or(|other| other == id);
    let wait = Wait::new("the nodes", timeout.or(Some(RECONNECT_TIMEOUT)))
        .hint("the nodes keep reconnecting; run `waxseal node returns` to check them");
    let waited = wait.until(async |wait| {
        let mut returns = client.returns().await?;
        returns
            .nodes
            .retain(|node| is_selected(&node.node_id) && node.has_values());
        // Each connection attempt rechecks the node's values, so keep waiting in case their tasks
        // are gone.
        let is_over = if !returns.nodes.iter().any(ReturningNode::is_blocked) {
            !returns.reconnecting.iter().any(is_selected)
        } else {
            wait.is_late()
        };
        if !is_over {
            wait.note("waiting for the approved nodes to reconnect");
        }
        Ok(is_over.then_some(returns))
    });
    waited.await.ok()
}

/// Explains the unsaved values that [`wait`] found. Fails if they keep a node waiting.
pub(crate) fn check(waited: Option<&Returns>) -> Result<(), Failure> {
    match waited {
        Some(returns) if !returns.nodes.iter().any(ReturningNode::is_blocked) => explain(returns)?,
        Some(returns) => {
            warn_not_current(returns);
            explain(returns)?;
            return Err(Failure::refused(
                "some nodes are still waiting, because their tasks have values from before the \
                 recovery",
            )
            .hint("follow the steps above; `waxseal node returns` shows them again"));
        }
        // The approval has already succeeded, so this isn't an error.
        None => output::note(
            "some nodes haven't reconnected yet; if they don't, run `waxseal node returns`",
        ),
    }
    Ok(())
}

/// Lists each value that the managers lack once. Saving a value makes it current, so the versions
/// of a secret or config are in ascending order.
pub(super) fn missing(returns: &Returns) -> Vec<(&ReturningNode, &UnsavedValue)> {
    let mut values = BTreeMap::new();
    for node in &returns.nodes {
        for it in node.unsaved_values.iter().filter(|value| !value.is_saved) {
            // A version number can have different data if a secret was removed and created again.
            let key = (kind(it), &it.name, it.version, &it.object_id);
            let listed = values.entry(key).or_insert((node, it));
            if listed.1.is_gone {
                *listed = (node, it);
            }
        }
    }
    values.into_values().collect()
}

/// Returns the commands that save the values of the tasks on these hosts.
pub(crate) fn transfer_steps(hosts: &BTreeSet<&str>) -> String {
    let file = |host: &&str| format!("{}.values", word(host));
    let exports = hosts.iter().map(|host| {
        let (host, file) = (shown(host), file(host));
        format!("\nOn {host}, run this as root:\n\n    waxseal node export-values {file}\n")
    });
    format!(
        "{}\nMove the {} to this manager, and run:\n\n    waxseal node import-values {}",
        exports.collect::<String>(),
        if hosts.len() == 1 { "file" } else { "files" },
        hosts.iter().map(file).collect::<Vec<_>>().join(" ")
    )
}

pub(super) fn explain(returns: &Returns) -> Result<(), Failure> {
    let values = missing(returns);
    if !values.is_empty() {
        output::line(
            "\nThe managers lack these values. Don't restart the nodes' tasks or daemons, because \
             they may have\nthe only copies.\n",
        )?;
    }
    for (node, value) in &values {
        output::line(describe(&shown(&node.hostname), value))?;
    }
    let can_export =
        |value: &UnsavedValue| !(value.is_saved || value.is_gone || is_rendered(value));
    let exporting =
        (returns.nodes.iter()).filter(|node| node.unsaved_values.iter().any(can_export));
    let hosts: BTreeSet<_> = exporting.map(|node| &*node.hostname).collect();
    if !hosts.is_empty() {
        output::line(transfer_steps(&hosts))?;
    }
    for node in returns.nodes.iter().filter(|node| node.has_values()) {
        let (host, id) = (shown(&node.hostname), shell_word(&node.node_id));
        let discard = format!("\n\n    waxseal node approve --discard-unsaved {id}");
        output::line(if node.has_unlisted_values {
            format!(
                "\nwarning: this node's list is incomplete. Either the node has too many values, \
                 or the file that\nlists them is damaged. To copy the rest, run this as root on \
                 {host}:\n{COPY_ALL}\nWhen all values are saved, run:{discard}"
            )
        } else if node.may_rejoin && node.is_saved() {
            format!(
                "\nThe managers have all of the values from {host}. To remove them from this list, \
                 run:\n\n    waxseal node approve {id}"
            )
        } else if node.may_rejoin {
            format!("\nTo discard the unsaved values from {host}, run:{discard}")
        } else if node.is_saved() {
            format!(
                "\nThe managers have all of the values on {host}. To let it rejoin, run:\n\n    \
                 waxseal node approve {id}"
            )
        } else if node.unsaved_values.iter().all(|value| value.is_verifiable) {
            format!("\nTo let {host} rejoin and lose its unsaved values, run:{discard}")
        } else {
            format!(
                "\nWaxseal restarted on {host}, so it can't verify values that you save manually. \
                 After you save\nthem that way, or to lose them, run:{discard}"
            )
        })?;
    }
    Ok(())
}

pub(super) fn kind(value: &UnsavedValue) -> &'static str {
    if value.is_config { "config" } else { "secret" }
}

/// Returns true if a node may be able to export only a template's output.
pub(super) fn is_rendered(value: &UnsavedValue) -> bool {
    value.is_template && !value.is_kept
}

/// Quotes a string from a node, so that it isn't interpreted as an option or a path.
fn word(text: &str) -> String {
    shell_word(text.trim_start_matches(['-', '.']).replace('/', "_"))
}

/// Names a value, and explains how to save it if an export won't have it.
fn describe(host: &str, value: &UnsavedValue) -> String {
    let (kind, name, task) = (kind(value), word(&value.name), word(&value.task));
    let save = if value.exists {
        format!("waxseal {kind} update {name} FILE --keep-newer --detach")
    } else {
        let mut flags = String::new();
        if value.is_template {
            flags += " --template-driver golang";
        }
        if !value.stack.is_empty() {
            flags += &format!(" --label {STACK_LABEL}={}", shell_word(&value.stack));
        }
        format!("waxseal {kind} create{flags} {name} FILE")
    };
    let note = if is_rendered(value) && !value.is_gone {
        format!("\n  The task has only the template's output. Save the original with `{save}`.")
    } else if value.is_gone {
        format!(
            "\n  The node no longer has this value. Import an earlier export, or save a copy with \
             `{save}`.\n  Then run `waxseal node returns` to see the last step."
        )
    } else if value.is_from_source {
        format!("\n  If its source is available, run `waxseal secret refresh {name}` instead.")
    } else {
        String::new()
    };
    let version = value.version;
    format!("- {kind} {name}, version {version}, in task {task} on {host}{note}")
}
