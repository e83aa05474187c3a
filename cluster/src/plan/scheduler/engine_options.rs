//! Lists the options that older Docker Engines silently ignore, and keeps tasks off those engines.
//!
//! The versions come from `daemon/cluster/executor/container/container.go` in moby/moby, which
//! converts a task to a container. `docker run` accepted some of these options earlier.

use prost::Message;
use sha2::{Digest, Sha256};

use super::{
    filter::{EngineRequirements, Unfit},
    old_workers::is_too_old,
};
use crate::{
    State,
    objects::{
        Node, Privileges, Service, Task, TaskSpec, TaskState,
        mount::BindOptions,
        nodes::parse_release,
        privileges::{app_armor_opts::AppArmorMode, seccomp_opts::SeccompMode},
        tasks::is_host_image,
    },
    observed_state,
    plan::{homes, orchestrator::is_eligible},
};

/// A service option that older Docker Engines don't support.
#[derive(Debug)]
pub struct EngineOption {
    /// The option's name in messages.
    pub name: &'static str,
    /// The oldest Docker Engine that applies the option to a task.
    pub since: &'static str,
    /// True for mount and security options. Other options don't affect scheduling.
    pub is_required: bool,
    is_used: fn(&TaskSpec) -> bool,
}

/// Newest first. `ReadOnlyNonRecursive` is omitted, because older engines always behave that way.
#[rustfmt::skip]
static OPTIONS: [EngineOption; 15] = [
    optional("the swap settings", "29.0", |spec| {
        spec.resources().swap_bytes.is_some() || spec.resources().memory_swappiness.is_some()
    }),
    optional("--oom-score-adj", "27.0", |spec| spec.container().oom_score_adj != 0),
    required("the tmpfs mount options", "27.0", |spec| {
        let mut tmpfs = spec.container().mounts.iter().filter_map(|it| it.tmpfs_options.as_ref());
        // The field holds a JSON list.
        tmpfs.any(|it| !matches!(&*it.options, "" | "null" | "[]"))
    }),
    required("volume-subpath", "26.1", |spec| {
        let mut volumes = spec.container().mounts.iter().filter_map(|it| it.volume_options.as_ref());
        volumes.any(|it| !it.subpath.is_empty())
    }),
    optional("--health-start-interval", "25.0.1", |spec| {
        let interval = spec.container().healthcheck.as_ref().and_then(|it| it.start_interval);
        interval.is_some_and(|it| it != Default::default())
    }),
    required("no-new-privileges", "25.0", |spec| has_privilege(spec, |it| it.no_new_privileges)),
    required("the seccomp profile", "25.0", |spec| {
        has_privilege(spec, |it| it.seccomp.iter().any(|it| it.mode() != SeccompMode::Default))
    }),
    required("the AppArmor mode", "25.0", |spec| {
        has_privilege(spec, |it| it.apparmor.iter().any(|it| it.mode() != AppArmorMode::Default))
    }),
    required("bind-recursive=readonly", "25.0", |spec| has_bind(spec, |it| it.readonlyforcerecursive)),
    required("CreateMountpoint", "25.0", |spec| has_bind(spec, |it| it.createmountpoint)),
    required("bind-recursive=disabled", "20.10", |spec| has_bind(spec, |it| it.nonrecursive)),
    required("--cap-add and --cap-drop", "20.10", |spec| {
        !spec.container().capability_add.is_empty() || !spec.container().capability_drop.is_empty()
    }),
    optional("--limit-pids", "20.10", |spec| spec.container().pids_limit > 0),
    optional("--ulimit", "20.10", |spec| !spec.container().ulimits.is_empty()),
    optional("--sysctl", "19.03", |spec| !spec.container().sysctls.is_empty()),
];

impl EngineOption {
    /// Returns true if a node's engine is known to be too old for this option.
    pub fn is_ignored_by(&self, node: &Node) -> bool {
        let release = node.engine_release();
        release.is_some() && release < parse_release(self.since)
    }
}

/// Returns the options in a spec that a node would ignore, newest first.
pub fn ignored_options(spec: &TaskSpec, node: &Node) -> Vec<&'static EngineOption> {
    let used = used_options(spec);
    used.filter(|option| option.is_ignored_by(node)).collect()
}

/// Returns the newest option that an engine must support to run a spec's tasks.
pub fn required_option(state: &State, spec: &TaskSpec) -> Option<&'static EngineOption> {
    // Before this level, a replacement has no record that lets it return to its node.
    let option = used_options(spec).find(|option| option.is_required);
    option.filter(|_| state.enforces_versions())
}

/// Returns true if a task may run on a node even if the engine ignores one of its options, because
/// the task or a predecessor with the same spec has already run there.
pub(in crate::plan) fn may_return(task: &Task, node: &Node) -> bool {
    task.node_id == node.id && observed_state(task) >= TaskState::Assigned
        || homes::sites(task)
            .any(|site| site.node_id == node.id && site.spec_digest == spec_digest(task.spec()))
}

/// Returns the IDs of the nodes that can run a task only because of [`may_return`].
pub(super) fn excepted_nodes<'a>(state: &'a State, task: &Task) -> Vec<&'a str> {
    let nodes = homes::sites(task).filter_map(|site| state.node(&site.node_id));
    let excepted = nodes.filter(|node| {
        required_option(state, task.spec()).is_some_and(|option| option.is_ignored_by(node))
            && may_return(task, node)
    });
    excepted.map(|node| node.id.as_str()).collect()
}

/// Returns the node that has a task's data, if that node is too old for the task. The task waits
/// for an upgrade there, instead of starting elsewhere without its data.
pub(in crate::plan) fn outdated_home<'a>(
    state: &'a State,
    service: &Service,
    task: &Task,
) -> Option<&'a Node> {
    let node = state.node(homes::node_with_mounted_data(task)?)?;
    (old_engine(state, task, node).is_some() && is_eligible(service, node)).then_some(&**node)
}

/// Returns the reason that a node's engine or daemon is too old for a task, if it is.
pub(super) fn old_engine(state: &State, task: &Task, node: &Node) -> Option<Unfit> {
    let encryption = EngineRequirements::from_task(task, state).unfit_for_encryption(node);
    let is_ignored = required_option(state, task.spec()).is_some_and(|it| it.is_ignored_by(node));
    (encryption.filter(|unfit| *unfit == Unfit::Cleartext))
        .or((is_ignored && !may_return(task, node)).then_some(Unfit::OldEngine))
        .or_else(|| is_too_old(state, task, node).then_some(Unfit::OldWorker))
}

/// Returns a spec's digest, or an empty value if the spec has no required options.
pub(in crate::plan) fn spec_digest(spec: &TaskSpec) -> Vec<u8> {
    if !used_options(spec).any(|option| option.is_required) {
        return Vec::new();
    }
    Sha256::digest(normalized(spec).encode_to_vec()).to_vec()
}

/// Returns true if two specs have the same requirements for a node.
pub(in crate::plan) fn is_same_spec(one: &TaskSpec, other: &TaskSpec) -> bool {
    one == other || normalized(one) == normalized(other)
}

/// Removes `--force`, the placement, the restart policy, and the registry credentials from a spec,
/// and sorts the lists that the Docker CLI reorders.
fn normalized(spec: &TaskSpec) -> TaskSpec {
    let mut spec = spec.clone();
    (spec.force_update, spec.placement, spec.restart) = (0, None, None);
    let container = spec.container.get_or_insert_default();
    container.pull_options = None;
    container.mounts.sort_by_cached_key(Message::encode_to_vec);
    container.secrets.sort_by_cached_key(Message::encode_to_vec);
    container.configs.sort_by_cached_key(Message::encode_to_vec);
    container.ulimits.sort_by_cached_key(Message::encode_to_vec);
    spec
}

/// Native tasks don't use the engine.
fn used_options(spec: &TaskSpec) -> impl Iterator<Item = &'static EngineOption> {
    let is_container = !is_host_image(&spec.container().image);
    (OPTIONS.iter()).filter(move |option| is_container && (option.is_used)(spec))
}

const fn required(
    name: &'static str,
    since: &'static str,
    is_used: fn(&TaskSpec) -> bool,
) -> EngineOption {
    EngineOption {
        name,
        since,
        is_required: true,
        is_used,
    }
}

const fn optional(
    name: &'static str,
    since: &'static str,
    is_used: fn(&TaskSpec) -> bool,
) -> EngineOption {
    EngineOption {
        is_required: false,
        ..required(name, since, is_used)
    }
}

fn has_privilege(spec: &TaskSpec, is_set: fn(&Privileges) -> bool) -> bool {
    spec.container().privileges.as_ref().is_some_and(is_set)
}

fn has_bind(spec: &TaskSpec, is_set: fn(&BindOptions) -> bool) -> bool {
    let mut mounts = spec.container().mounts.iter();
    mounts.any(|mount| mount.bind_options.as_ref().is_some_and(is_set))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_a_plain_spec_uses_none_of_it() {
        let releases = OPTIONS.iter().map(|it| parse_release(it.since).unwrap());
        assert!(releases.rev().is_sorted());
        assert_eq!(used_options(&TaskSpec::default()).count(), 0);
    }
}
