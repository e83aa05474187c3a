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
`waxseal node copy-file`. Save each newer value with `waxseal secret update NAME FILE --keep-newer`.
If a generated secret doesn't exist, first run `waxseal secret create NAME --driver generate`. For a
stack's secret, add `--label com.docker.stack.namespace=STACK`."#;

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
        .flat_map(|it| &it.unsaved_values)
        .collect();
    values.sort_by_key(|it| it.version);
    let newest = values
        .into_iter()
        .map(|it| ((kind(it), word(&it.name)), it));
    let mut has_warned = false;
    for ((kind, name), value) in newest.collect::<BTreeMap<_, _>>() {
        if let Some(version) = value.earlier_version {
            output::note(format!(
                "\nwarning: task {} has a saved value of {kind} {name}, but another version is \
                 current.\nIf the current version is newer, do nothing. To go back to this task's \
                 value, run\n`waxseal {kind} rollback {name} --to {version} --keep-newer`.",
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
    if let Some(node) = node.filter(|_| returns.nodes.iter().any(|it| it.cannot_report_values)) {
        let found = client.node(node).await?;
        returns.nodes.retain(|it| found.id == it.node_id);
    }
    if (warn_unreported(&returns) || is_outdated) && io::stdin().is_terminal() {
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
            .retain(|it| is_selected(&it.node_id) && it.is_held());
        // Each connection attempt rechecks the node's values, so keep waiting in case their tasks
        // are gone.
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

pub(super) fn explain(returns: &Returns) -> Result<(), Failure> {
    let nodes = returns.nodes.iter().filter(|it| it.is_held());
    // Saving a value makes it current, so list the newest version last. The same version number can
    // have different data on two nodes if a secret was removed and created again.
    let mut values = BTreeMap::new();
    for node in nodes.clone() {
        for it in node.unsaved_values.iter().filter(|it| !it.is_saved) {
            let key = (kind(it), &it.name, it.version, &it.object_id);
            let listed = values.entry(key).or_insert((&node.hostname, it));
            if listed.1.is_gone {
                *listed = (&node.hostname, it);
            }
        }
    }
    warn_not_current(returns);
    let mut created = BTreeSet::new();
    for (host, value) in values.values() {
        let must_create = !value.exists && created.insert((kind(value), &value.name));
        output::line(steps(&shown(host), value, must_create))?;
    }
    if !values.is_empty() {
        output::line(
            "\nCopy all of the files first, because a task's files disappear when it exits. If you \
             still have a\nvalue's original file, you can use that file instead. Each value that \
             you save becomes the current\nversion. A value stays in this list until the \
             saved data matches it byte for byte. `--keep-newer`\nprotects newer data in other \
             tasks. Run `waxseal doctor` afterward to find those tasks.",
        )?;
    }
    for node in nodes {
        let host = shown(&node.hostname);
        let id = shell_word(&node.node_id);
        let approve = format!("\n\n    waxseal node approve {id}");
        let discard = format!("\n\n    waxseal node approve --discard-unsaved {id}");
        let mut unsaved = node.unsaved_values.iter().filter(|it| !it.is_saved);
        let next = if node.has_unlisted_values {
            format!(
                "\nwarning: this node's list is incomplete. Either the node has too many values, \
                 or the file that\nlists them is damaged. To copy the rest, run this as root on \
                 {host}:\n{COPY_ALL}\nWhen all values are saved, run:{discard}"
            )
        } else if node.is_saved() {
            format!("The managers have all of this node's values. To let it rejoin, run:{approve}")
        } else if unsaved.clone().all(|it| it.is_gone) {
            format!(
                "Only the exited tasks' values are unsaved. If you have copies, save them \
                 first.\nOtherwise, accept the loss:{discard}"
            )
        } else if unsaved.all(|it| it.is_verifiable) {
            format!(
                "After you save this node's values, run this command, which checks \
                 them:{approve}\n\nIf you don't need the values, run this instead:{discard}"
            )
        } else {
            format!(
                "Waxseal restarted on this node, so it can't verify what you save. Check each file \
                 before you save\nit. When all values are saved, run:{discard}"
            )
        };
        output::line(format!(
            "\nThe tasks on {host} keep running for now, but they aren't restarted if they fail. \
             When the node\nrejoins, it stops any tasks that the managers don't know about. \
             Redeploy any missing services.\n{next}"
        ))?;
    }
    Ok(())
}

pub(super) fn kind(value: &UnsavedValue) -> &'static str {
    if value.is_config { "config" } else { "secret" }
}

/// Quotes a string from a node, so that it isn't interpreted as an option or a path.
fn word(text: &str) -> String {
    shell_word(text.trim_start_matches(['-', '.']).replace('/', "_"))
}

fn steps(host: &str, value: &UnsavedValue, must_create: bool) -> String {
    let (kind, name, task) = (kind(value), word(&value.name), word(&value.task));
    let pid = match value.pid {
        0 => format!("\"$(docker inspect -f '{{{{.State.Pid}}}}' {task})\""),
        pid => pid.to_string(),
    };
    let path = shell_word(format!("/{}", value.path.trim_start_matches('/')));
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
            "The file contains the rendered template. Replace it with the original template. If \
             you have to\nrewrite the template, it won't match the original. Save it, and then \
             approve the node with\n--discard-unsaved.\n",
        )
    } else {
        ("", "")
    };
    let mut save = format!("    waxseal {kind} update {name} {file} --keep-newer");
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
             refresh {name}` instead.\nIf the value is still listed, the source no longer has \
             this value, and you can discard it."
        );
    }
    if value.is_gone {
        return format!(
            "\nTask {task} had version {version} of {kind} {name}, but it has exited.\nThe value \
             is lost unless you have a copy. To save your copy, run:\n\n{save}"
        );
    }
    format!(
        "\nTask {task} has version {version} of {kind} {name}, which the managers lack.\nOn \
         {host}, run this as root:\n\n    waxseal node copy-file {pid} {path} \
         {file}\n\n{edit}Move the file to \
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
            let read =
                r#"copy-file "$(docker inspect -f '{{.State.Pid}}' db.1.x)" /run/secrets/pw "#;
            assert!(steps.contains(read), "{steps}");
            assert_eq!(steps.contains("prune"), !has_retained_values);
        }
    }
}
