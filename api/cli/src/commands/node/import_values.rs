//! `waxseal node import-values`.
//!
//! A worker wrote the file, so it supplies only data. The managers' lists decide what is saved.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufReader, IsTerminal, Read},
    path::{Path, PathBuf},
};

use serde_json::json;
use waxseal_api_types::{
    Base64,
    docker::Labels,
    nodes::{ApproveRequest, ReturningNode, Returns, UnsavedValue},
    versions::{RestoredTask, VersionUpdate, VersionsRequest},
};
use waxseal_client::{Client, Coverage};
use waxseal_cluster::versions::STACK_LABEL;

use super::{
    export_values::{Export, Exported, kind},
    returns, unsaved,
};
use crate::{
    commands::secret::{self, CONFIG, Kind},
    dry_run,
    failure::Failure,
    output::{self, Format, shown},
};

/// Enough for about 400 secrets of the maximum size.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Save the values that a recovery lost, and let their nodes rejoin
///
/// Only values that are newer than the managers' state are saved, and they become the current
/// versions. A missing secret or config is created. If you have files from several nodes, pass all
/// of them to one command.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal node import-values worker1.values worker2.values

Without a file: ssh worker1 sudo waxseal node export-values - | waxseal node import-values -")]
pub(crate) struct Args {
    /// Files from `waxseal node export-values`, or - for standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// If the cluster or other tasks have different data, use this task's data (repeatable)
    #[arg(long = "prefer", value_name = "TASK")]
    preferred: Vec<String>,
    /// Also import this existing secret or config, even if it isn't listed as lost (repeatable)
    #[arg(long, value_name = "NAME")]
    unlisted: Vec<String>,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

/// The values to save, in order, and the reasons that others can't be saved.
#[derive(Debug, Default)]
struct Plan<'a> {
    saves: Vec<Save<'a>>,
    problems: Vec<String>,
}

#[derive(Debug)]
struct Save<'a> {
    exported: &'a Exported,
    task: &'a str,
    /// The value that a node is waiting for, if any.
    awaited: Option<&'a UnsavedValue>,
    /// The running tasks whose newer data this replaces.
    overwrites: Vec<&'a str>,
    /// True if the operator chose this data over the other tasks' data.
    is_preferred: bool,
}

impl Save<'_> {
    fn describe(&self) -> String {
        let Exported {
            name, is_config, ..
        } = self.exported;
        shown(&format!(
            "{} {name} from task {}",
            kind(*is_config).noun,
            self.task
        ))
    }
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<(), Failure> {
    let exports: Result<Vec<_>, _> = args.files.iter().map(|path| read(path)).collect();
    let exports = exports?;
    let (waiting, tasks) = (client.returns().await?, client.restored_tasks().await?);
    let mut plan = Plan::default();
    plan.add_awaited(&exports, &waiting);
    for name in &args.unlisted {
        plan.add_unlisted(&exports, name);
    }
    plan.add_newer(&exports, &tasks, &args.preferred);
    for save in std::mem::take(&mut plan.saves) {
        let (name, mut has_changed) = (&save.exported.name, false);
        if !args.unlisted.contains(name) && save.awaited.is_none_or(|value| value.exists) {
            let found = client.versions(kind(save.exported.is_config).api, name);
            has_changed = found.await?.changed_since_recovery;
        }
        plan.add_unless_superseded(save, has_changed, &args.preferred);
    }
    for problem in &plan.problems {
        output::note(format!("warning: {}", shown(problem)));
    }
    let mut created = BTreeSet::new();
    let verb = if args.dry_run { "would save" } else { "saved" };
    let has_responses = client.coverage().await != Coverage::Unsupported;
    for save in &plan.saves {
        let missing = (save.awaited)
            .filter(|value| !value.exists && created.insert((value.is_config, &value.name)));
        match missing {
            _ if !has_responses => {}
            Some(value) => create(client, value, &save.exported.data).await?,
            None => update(client, save).await?,
        }
        output::line(format!("{verb} {}", save.describe()))?;
    }
    if plan.saves.is_empty() {
        output::line(format!(
            "{verb} nothing; to save a value that the managers don't list, add --unlisted NAME"
        ))?;
    }
    let mut has_waiting = false;
    if client.coverage().await == Coverage::Complete {
        has_waiting = release_nodes(client, &exports, &plan).await?;
    } else {
        let approval = "approve each of these nodes once all of its values are saved";
        dry_run::would(Format::Table, [approval])?;
    }
    if has_waiting || !plan.problems.is_empty() {
        return Err(
            Failure::refused("some of these nodes' values may still be unsaved")
                .hint("keep the files, and follow the steps above"),
        );
    }
    if !args.dry_run
        && !plan.saves.is_empty()
        && args.files.iter().any(|path| path != Path::new("-"))
    {
        output::note("create a backup, and then delete every copy of the unencrypted files");
    }
    Ok(())
}

fn read(path: &Path) -> Result<Export, Failure> {
    let name = shown(&path.to_string_lossy());
    let source: Box<dyn Read> = if path != Path::new("-") {
        let file = File::open(path);
        Box::new(file.map_err(|error| Failure::usage(format!("can't read {name}: {error}")))?)
    } else if io::stdin().is_terminal() {
        return Err(Failure::usage("standard input is a terminal").hint("specify a file"));
    } else {
        Box::new(io::stdin())
    };
    // The parser's error could contain a value.
    serde_json::from_reader(BufReader::new(source.take(MAX_FILE_BYTES))).map_err(|_| {
        Failure::usage(format!("{name} isn't a complete export"))
            .hint("create it with `waxseal node export-values` on the worker")
    })
}

impl<'a> Plan<'a> {
    /// Adds the values that nodes are waiting for. The versions of a secret or config are saved
    /// together, because saving an older one later would make it current.
    fn add_awaited(&mut self, exports: &'a [Export], returns: &'a Returns) {
        let missing = unsaved::missing(returns);
        for versions in
            missing.chunk_by(|a, b| (a.1.is_config, &a.1.name) == (b.1.is_config, &b.1.name))
        {
            let (mut saves, mut lacking) = (Vec::new(), None);
            for &(node, value) in versions {
                // Only a node that the managers know to have a value may supply it.
                let has_value = |export: &&Export| {
                    let node = returns.nodes.iter().find(|it| it.node_id == export.node_id);
                    let mut listed = node.into_iter().flat_map(|it| &it.unsaved_values);
                    listed
                        .any(|it| (&it.object_id, it.version) == (&value.object_id, value.version))
                };
                let sources = exports.iter().filter(has_value);
                // A daemon that has restarted no longer knows the version of a task's file. Without
                // a check, the managers have overwritten that file.
                let copies = sources.flat_map(|it| &it.values).filter(|it| {
                    (it.is_config, &it.name, &it.object_id)
                        == (value.is_config, &value.name, &value.object_id)
                        && (it.version == value.version
                            || value.is_gone
                                && !value.is_template
                                && it.check != 0
                                && it.tasks.contains(&value.task))
                });
                match copies
                    .max_by_key(|it| (it.version == value.version, it.tasks.contains(&value.task)))
                {
                    Some(exported) => saves.push(Save {
                        exported,
                        task: &value.task,
                        awaited: Some(value),
                        overwrites: Vec::new(),
                        is_preferred: false,
                    }),
                    None if value.is_gone || unsaved::is_rendered(value) => {}
                    None => lacking = Some((&node.hostname, value)),
                }
            }
            match lacking {
                None => self.saves.extend(saves),
                Some((host, value)) if !saves.is_empty() => self.problems.push(format!(
                    "skipped {} {}, because {host} has another version; pass that node's file too",
                    unsaved::kind(value),
                    value.name
                )),
                Some(_) => {}
            }
        }
    }

    /// Keeps a node that returns late from overwriting data that has changed since the recovery.
    fn add_unless_superseded(&mut self, save: Save<'a>, has_changed: bool, preferred: &[String]) {
        if has_changed && !preferred.iter().any(|task| task == save.task) {
            self.problems.push(format!(
                "skipped {}, because it has already changed since the recovery; to replace the \
                 current version, add --prefer {}",
                save.describe(),
                save.task
            ));
        } else {
            self.saves.push(save);
        }
    }

    /// Adds a secret or config whose task has exited, or whose node can't rejoin.
    fn add_unlisted(&mut self, exports: &'a [Export], name: &str) {
        let values = exports.iter().flat_map(|export| &export.values);
        let newest = values
            .filter(|exported| exported.name == name)
            .max_by_key(|exported| exported.version);
        match newest.and_then(|exported| Some((exported, exported.tasks.first()?))) {
            Some((exported, task)) => self.saves.push(Save {
                exported,
                task,
                awaited: None,
                overwrites: Vec::new(),
                is_preferred: false,
            }),
            None => self
                .problems
                .push(format!("the files don't contain {name}")),
        }
    }

    /// Adds the newer data of the tasks that kept running. Saving it overwrites the file in every
    /// such task, so they must all have the same data, unless the operator prefers one task.
    fn add_newer(
        &mut self,
        exports: &'a [Export],
        tasks: &'a [RestoredTask],
        preferred: &[String],
    ) {
        let mut objects: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for task in tasks {
            let key = (task.kind == CONFIG.noun, &task.object);
            objects.entry(key).or_default().push(task);
        }
        for ((is_config, name), mut tasks) in objects {
            let is_object =
                |exported: &&Exported| (exported.is_config, &exported.name) == (is_config, name);
            // An export from before the node's check may be older than the task's file.
            let find = |task: &RestoredTask| {
                let export = exports.iter().filter(|it| it.node_id == task.node_id);
                let mut values = export.flat_map(|it| &it.values).filter(is_object);
                values.find(|it| {
                    task.checked && it.check == task.check && it.tasks.contains(&task.name)
                })
            };
            let is_exported =
                |task: &&RestoredTask| exports.iter().any(|export| export.node_id == task.node_id);
            if !tasks.iter().filter(|task| task.checked).any(is_exported) {
                continue;
            }
            let awaited = self.saves.iter().map(|save| save.exported).rfind(is_object);
            let mut expected = awaited.or(find(tasks[0]));
            let overwrites = tasks.iter().map(|task| task.name.as_str()).collect();
            let chosen = tasks
                .iter()
                .copied()
                .find(|task| preferred.contains(&task.name));
            if let Some(task) = chosen {
                (tasks, expected) = (vec![task], find(task));
            }
            let differs = |task: &&&RestoredTask| {
                find(task)
                    .is_none_or(|exported| expected.is_none_or(|other| other.data != exported.data))
            };
            if let Some(task) = tasks.iter().find(differs) {
                let reason = match find(task) {
                    Some(_) => {
                        "has different data than another task; choose one with --prefer TASK"
                    }
                    None if task.checked => {
                        "also has newer data; export that node's values now, and pass all of the \
                         files. For a template, save the original instead"
                    }
                    None => "may also have newer data; try again after that node rejoins",
                };
                self.problems.push(format!(
                    "skipped the newer data of {} {name}, because task {} on {} {reason}",
                    task.kind, task.name, task.node
                ));
            } else if let Some(exported) = expected {
                self.saves.push(Save {
                    exported,
                    task: &tasks[0].name,
                    awaited: None,
                    overwrites,
                    is_preferred: chosen.is_some(),
                });
            }
        }
    }

    /// Returns true if the managers now have all of a node's values, except those that the operator
    /// chose not to keep. They can't verify a value if the node's daemon has restarted, but then the
    /// task's file was the only copy.
    fn has_saved_all(&self, node: &ReturningNode) -> bool {
        let is_imported = |value: &UnsavedValue| {
            let mut saved = self.saves.iter().filter_map(|it| it.awaited);
            saved.any(|it| (&it.object_id, it.version) == (&value.object_id, value.version))
        };
        let is_replaced = |value: &UnsavedValue| {
            self.saves.iter().any(|save| {
                save.exported.object_id == value.object_id
                    && save.overwrites.contains(&value.task.as_str())
                    && (save.is_preferred || !value.is_verifiable)
            })
        };
        let mut values = node.unsaved_values.iter();
        !node.has_unlisted_values
            && values.all(|value| {
                value.is_saved || !value.is_verifiable && is_imported(value) || is_replaced(value)
            })
    }
}

/// Approves the exporting nodes whose values are saved. Returns true if any of them still waits.
async fn release_nodes(
    client: &Client,
    exports: &[Export],
    plan: &Plan<'_>,
) -> Result<bool, Failure> {
    let mut returns = client.returns().await?;
    let is_outdated = unsaved::warn_not_current(&returns);
    let mut has_waiting = false;
    for node in std::mem::take(&mut returns.nodes) {
        if !exports.iter().any(|export| export.node_id == node.node_id) {
            returns.nodes.push(node);
        } else if node.restored || node.waiting.as_ref().is_some_and(|it| !it.approved) {
            output::note(format!(
                "{} hasn't reported its values yet; run `waxseal node approve {}`, and import again",
                shown(&node.hostname),
                shown(&node.node_id)
            ));
            has_waiting = true;
        } else if is_outdated || !plan.has_saved_all(&node) {
            has_waiting |= node.has_values();
            returns.nodes.push(node);
        } else if node.has_values() {
            let request = ApproveRequest {
                key: String::new(),
                discard_unsaved: !node.is_saved(),
            };
            if client.is_dry_run() {
                client
                    .approve_node(&node.node_id, &request)
                    .ignore()
                    .await?;
                dry_run::would(Format::Table, [format!("approve node {}", node.node_id)])?;
            } else {
                returns::approve_node(client, &node.node_id, &request).await?;
            }
        }
    }
    unsaved::explain(&returns)?;
    Ok(has_waiting)
}

async fn update(client: &Client, save: &Save<'_>) -> Result<(), Failure> {
    let change = VersionUpdate {
        name: save.exported.name.clone(),
        data: Some(save.exported.data.clone()),
        keep_newer: save.overwrites.is_empty(),
        // This may be the only copy of a value that worked after the backup was created.
        allow_rejected: true,
        ..VersionUpdate::default()
    };
    send(client, kind(save.exported.is_config), change).await
}

async fn create(client: &Client, value: &UnsavedValue, data: &Base64) -> Result<(), Failure> {
    let (kind, name) = (kind(value.is_config), &value.name);
    let stack = (!value.stack.is_empty()).then(|| (STACK_LABEL.to_owned(), value.stack.clone()));
    let labels: Labels = stack.into_iter().collect();
    if !value.is_generated {
        let driver = value.is_template.then_some("golang");
        return secret::send(client, kind, name, labels, driver, &data.0)
            .await
            .map(drop);
    }
    let spec = json!({"Name": name, "Labels": labels, "Driver": {"Name": "generate"}});
    client.post("/secrets/create", &spec).await?;
    let change = || VersionUpdate {
        name: name.clone(),
        ..VersionUpdate::default()
    };
    let (data, keep_newer) = (Some(data.clone()), true);
    send(
        client,
        kind,
        VersionUpdate {
            data,
            keep_newer,
            allow_rejected: true,
            ..change()
        },
    )
    .await?;
    // Pruning erases the new secret's earlier values, which are still needed if they were retained.
    if value.has_retained_values {
        return Ok(());
    }
    let keep = Some(1);
    send(client, kind, VersionUpdate { keep, ..change() }).await
}

async fn send(client: &Client, kind: Kind, change: VersionUpdate) -> Result<(), Failure> {
    let request = VersionsRequest {
        changes: vec![change],
        ..VersionsRequest::default()
    };
    Ok(client.change_versions(kind.api, &request).ignore().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the export of a node whose task has the same name as the node.
    fn export(node: &str, version: u64, data: &str) -> Export {
        let value = Exported {
            tasks: [node.to_owned()].into(),
            name: "pw".into(),
            version,
            check: 7,
            data: Base64(data.as_bytes().to_vec().into()),
            ..Exported::default()
        };
        Export {
            node_id: node.into(),
            values: vec![value],
        }
    }

    fn waiting(node: &str, version: u64) -> ReturningNode {
        let value = UnsavedValue {
            name: "pw".into(),
            version,
            task: node.into(),
            ..UnsavedValue::default()
        };
        ReturningNode {
            node_id: node.into(),
            unsaved_values: vec![value],
            ..ReturningNode::default()
        }
    }

    fn newer(node: &str, check: u64, checked: bool) -> RestoredTask {
        RestoredTask {
            name: node.into(),
            node_id: node.into(),
            kind: "secret".into(),
            object: "pw".into(),
            check,
            checked,
            ..RestoredTask::default()
        }
    }

    /// Returns the tasks whose data is saved, and the number of problems.
    fn outcome<'a>(plan: &Plan<'a>) -> (Vec<&'a str>, usize) {
        (
            plan.saves.iter().map(|save| save.task).collect(),
            plan.problems.len(),
        )
    }

    #[test]
    fn versions_are_saved_together_with_the_newest_last() {
        let returns = Returns {
            nodes: vec![waiting("a", 3), waiting("b", 2)],
            ..Returns::default()
        };
        let exports = [export("a", 3, "three"), export("b", 2, "two")];
        for (count, expected) in [(1, (vec![], 1)), (2, (vec!["b", "a"], 0))] {
            let mut plan = Plan::default();
            plan.add_awaited(&exports[..count], &returns);
            assert_eq!(outcome(&plan), expected);
            assert_eq!(plan.has_saved_all(&returns.nodes[0]), count == 2);
        }
    }

    #[test]
    fn a_late_node_overwrites_newer_data_only_on_request() {
        let returns = Returns {
            nodes: vec![waiting("b", 3)],
            ..Returns::default()
        };
        let exports = [export("b", 3, "three")];
        for (has_changed, preferred, saves) in [(false, "", 1), (true, "", 0), (true, "b", 1)] {
            let mut plan = Plan::default();
            plan.add_awaited(&exports, &returns);
            let save = plan.saves.remove(0);
            plan.add_unless_superseded(save, has_changed, &[preferred.to_owned()]);
            assert_eq!((plan.saves.len(), plan.problems.len()), (saves, 1 - saves));
        }
    }

    #[test]
    fn a_node_can_supply_only_its_own_values() {
        let returns = Returns {
            nodes: vec![waiting("a", 3)],
            ..Returns::default()
        };
        let exports = [export("b", 3, "forged")];
        let mut plan = Plan::default();
        plan.add_awaited(&exports, &returns);
        assert_eq!(outcome(&plan), (vec![], 0));
    }

    #[test]
    fn a_value_that_the_managers_do_not_list_is_ignored() {
        let returns = Returns {
            nodes: vec![waiting("a", 3)],
            ..Returns::default()
        };
        let mut exports = [export("a", 1, "old"), export("a", 3, "other")];
        exports[1].values[0].name = "other".into();
        let mut plan = Plan::default();
        plan.add_awaited(&exports, &returns);
        plan.add_newer(&exports, &[], &[]);
        assert_eq!(outcome(&plan), (vec![], 0));
        plan.add_unlisted(&exports, "other");
        plan.add_unlisted(&exports, "typo");
        assert_eq!(outcome(&plan), (vec!["a"], 1));
    }

    #[test]
    fn a_file_with_another_number_is_imported_only_if_it_was_not_overwritten() {
        let mut returns = Returns {
            nodes: vec![waiting("a", 2)],
            ..Returns::default()
        };
        returns.nodes[0].unsaved_values[0].is_gone = true;
        for (check, expected) in [(0, vec![]), (7, vec!["a"])] {
            let mut exports = [export("a", 1, "x")];
            exports[0].values[0].check = check;
            let mut plan = Plan::default();
            plan.add_awaited(&exports, &returns);
            assert_eq!(outcome(&plan), (expected, 0));
        }
    }

    #[test]
    fn saving_newer_data_settles_only_unverifiable_or_rejected_values() {
        let exports = [export("a", 1, "x"), export("b", 1, "x")];
        let tasks = [newer("a", 7, true), newer("b", 7, true)];
        for (node, is_verifiable, preferred, expected) in [
            ("b", true, "", false),
            ("other", false, "a", false),
            ("b", false, "", true),
            ("b", true, "a", true),
        ] {
            let mut node = waiting(node, 2);
            node.unsaved_values[0].is_verifiable = is_verifiable;
            let mut plan = Plan::default();
            plan.add_newer(&exports, &tasks, &[preferred.to_owned()]);
            assert_eq!(plan.has_saved_all(&node), expected, "{node:?}");
        }
    }

    #[test]
    fn newer_data_is_saved_only_if_no_other_data_is_overwritten() {
        let exports = [
            export("a", 1, "x"),
            export("b", 1, "x"),
            export("c", 1, "y"),
        ];
        for (other, preferred, expected) in [
            (newer("b", 7, true), "", (vec!["a"], 0)),
            (newer("b", 7, false), "", (vec![], 1)),
            (newer("b", 8, true), "", (vec![], 1)),
            (newer("c", 7, true), "", (vec![], 1)),
            (newer("c", 7, true), "c", (vec!["c"], 0)),
            (newer("absent", 7, true), "", (vec![], 1)),
        ] {
            let tasks = [newer("a", 7, true), other];
            let mut plan = Plan::default();
            plan.add_newer(&exports, &tasks, &[preferred.to_owned()]);
            assert_eq!(outcome(&plan), expected, "{tasks:?}");
        }
    }
}
