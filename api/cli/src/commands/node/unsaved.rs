//! Explains how to save the values that only running tasks have after a recovery.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal},
    time::Duration,
};

use waxseal_api_types::nodes::{Returns, UnsavedValue};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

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

/// Copies the secrets of every task's container into a directory named after the task.
const COPY_SECRETS: &str = r"
    (umask 077; mkdir -p saved; for id in $(docker ps -q -f label=com.docker.swarm.task.id); do
        set -- $(docker inspect -f '{{.State.Pid}} {{.Name}}' $id)
        [ ! -d /proc/$1/root/run/secrets ] || cp -rT /proc/$1/root/run/secrets saved$2; done)
";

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
         their secrets, first run this as root on each worker:\n{COPY_SECRETS}\nFor a native \
         task, a config, or a secret outside /run/secrets, copy the file from /proc/PID/root.\n\
         Then store each newer value with `waxseal secret update NAME FILE`. If a generated \
         secret doesn't\nexist, create it first with `waxseal secret create NAME --driver \
         generate`. For a stack's secret,\nadd `--label com.docker.stack.namespace=STACK`.",
        hosts.join(", ")
    ));
    true
}

/// Warns before the approval of one node, or of all of them. On a terminal, it also asks whether to
/// continue. Scripts aren't stopped, because there may be nothing to save.
pub(crate) async fn confirm_approval(
    client: &Client,
    node: Option<&str>,
    is_confirmed: bool,
) -> Result<(), Failure> {
    let mut returns = client.returns().await?;
    if let Some(node) = node.filter(|_| returns.nodes.iter().any(|it| it.cannot_report_values)) {
        let found = client.node(node).await?;
        returns.nodes.retain(|it| found.id == it.node_id);
    }
    if warn_unreported(&returns) && io::stdin().is_terminal() {
        input::confirm("Approve now?", is_confirmed).map_err(|_| {
            let nodes = node.map_or("--restored".to_owned(), shell_word);
            Failure::refused("the cluster is restored, but no nodes were approved").hint(format!(
                "run `waxseal node approve {nodes}` once you've saved the secrets"
            ))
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
    let is_selected = |id: &String| node_id.is_none_or(|it| it == id);
    let wait = Wait::new("the nodes", timeout.or(Some(RECONNECT_TIMEOUT)))
        .hint("the nodes keep reconnecting; run `waxseal node returns` to check them");
    let waited = wait.until(async |wait| {
        let mut returns = client.returns().await?;
        returns
            .nodes
            .retain(|it| is_selected(&it.node_id) && !it.unsaved_values.is_empty());
        // Each connection attempt rechecks the node's values, so keep waiting in case they have
        // been saved.
        let is_over = if returns.nodes.is_empty() {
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

/// Fails if [`wait`] found a node with unsaved values.
pub(crate) fn check(waited: Option<&Returns>) -> Result<(), Failure> {
    match waited {
        Some(returns) if returns.nodes.is_empty() => {}
        Some(returns) => {
            explain(returns)?;
            return Err(Failure::refused(
                "some approved nodes can't rejoin until you save or discard their tasks' values",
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

pub(super) fn explain(returns: &Returns) -> Result<(), Failure> {
    let nodes = returns
        .nodes
        .iter()
        .filter(|it| !it.unsaved_values.is_empty());
    // Saving a value makes it current, so list the newest version last. The same version number can
    // have different data on two nodes if a secret was removed and created again.
    let mut values = BTreeMap::new();
    for node in nodes.clone() {
        for it in &node.unsaved_values {
            let key = (kind(it), &it.name, it.version, &it.object_id);
            values.entry(key).or_insert((&node.hostname, it));
        }
    }
    let mut created = BTreeSet::new();
    for (host, value) in values.values() {
        let must_create = !value.exists && created.insert((kind(value), &value.name));
        output::line(steps(&shown(host), value, must_create))?;
    }
    if !values.is_empty() {
        output::line(
            "\nCopy all of the files first, because a task's files disappear when it exits. If you \
             still have a\nvalue's original file, you can use that file instead. Each value that \
             you save becomes the current\nversion. Saving doesn't overwrite newer data in other \
             tasks. Run `waxseal doctor` afterward to\nfind those tasks.",
        )?;
    }
    for node in nodes {
        let host = shown(&node.hostname);
        let next = if node.unsaved_values.iter().all(|it| it.is_verifiable) {
            "The node rejoins within about 30 seconds after you save its values. If it doesn't, \
             the saved data\ndoesn't match. If you don't need the values, run:"
        } else {
            "Waxseal restarted on this node, so it can't verify what you save. Check each file \
             before you save\nit. When all values are saved, run:"
        };
        output::line(format!(
            "\nThe tasks on {host} keep running for now, but they aren't restarted if they fail. \
             When the node\nrejoins, it stops any tasks that the managers don't know about. \
             Redeploy any missing services.\n{next}\n\n    \
             waxseal node approve --discard-unsaved {}",
            shell_word(&node.node_id)
        ))?;
    }
    Ok(())
}

pub(super) fn kind(value: &UnsavedValue) -> &'static str {
    if value.is_config { "config" } else { "secret" }
}

fn steps(host: &str, value: &UnsavedValue, must_create: bool) -> String {
    // These strings come from the node, so they must not be interpreted as options or paths.
    let word = |text: &str| shell_word(text.trim_start_matches(['-', '.']).replace('/', "_"));
    let (kind, name, task) = (kind(value), word(&value.name), word(&value.task));
    let read = match value.pid {
        // Many images don't have `cat`, and `docker exec` would write that error to the file.
        0 => format!(
            "cat /proc/$(docker inspect -f '{{{{.State.Pid}}}}' {task})/root{}",
            shell_word(&value.path)
        ),
        pid => format!(
            "cat {}",
            shell_word(format!("/proc/{pid}/root{}", value.path))
        ),
    };
    let label = match value.stack.as_str() {
        "" => String::new(),
        stack => format!(" --label com.docker.stack.namespace={}", shell_word(stack)),
    };
    let version = value.version;
    let id: String = value
        .object_id
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(6)
        .collect();
    let file = format!("{name}.{id}.{version}.value");
    let (driver, edit) = if value.is_template {
        (
            " --template-driver golang",
            "The file contains the rendered template. Replace it with the original template.\n",
        )
    } else {
        ("", "")
    };
    let mut save = format!("    waxseal {kind} update {name} {file}");
    if must_create && value.is_generated {
        save = format!("    waxseal secret create {name} --driver generate{label}\n{save}");
        // Pruning erases the new secret's initial value. Skip it if that is a retained value, which
        // is still needed.
        if !value.has_retained_values {
            save += &format!("\n    waxseal secret prune --keep 1 {name}");
        }
    } else if must_create {
        save = format!("    waxseal {kind} create{driver}{label} {name} {file}");
    }
    if value.is_from_source {
        save += &format!(
            "\n\nThis value came from a source. If the source is available, run `waxseal secret \
             refresh {name}` instead.\nIf the node still waits after that, the source no longer has \
             this value, and you can discard it."
        );
    }
    format!(
        "\nTask {task} has version {version} of {kind} {name}, which the managers lack.\nOn \
         {host}, run this as root:\n\n    (umask 077; {read} >{file}.tmp && \
         mv {file}.tmp {file})\n\n{edit}Move the file to \
         this manager, and keep it until your next backup. Then run:\n\n{save}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_need_nothing_from_the_image_and_keep_retained_values() {
        for has_retained_values in [false, true] {
            let value = UnsavedValue {
                name: "pw".into(),
                is_generated: true,
                task: "db.1.x".into(),
                path: "/run/secrets/pw".into(),
                has_retained_values,
                ..UnsavedValue::default()
            };
            let steps = steps("w1", &value, true);
            let read = "cat /proc/$(docker inspect -f '{{.State.Pid}}' db.1.x)/root/run/secrets/pw";
            assert!(steps.contains(read), "{steps}");
            assert_eq!(steps.contains("prune"), !has_retained_values);
        }
    }
}
