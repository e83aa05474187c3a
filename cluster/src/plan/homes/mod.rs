//! Remembers where a slot's tasks ran, so that their replacements can return to their volumes.
//!
//! Each new task gets a [`Home`] from its predecessor, because the task history may be too short to
//! show it. The scheduler uses that record, and doesn't change it.

pub(super) mod saved;
pub(super) mod volumes;

#[cfg(test)]
pub(super) mod tests;

use time::{Duration, OffsetDateTime};

use self::volumes::{data_volumes, volume_name};
use super::{
    outcome::has_started,
    scheduler::{constraint::requires_node, engine_options::spec_digest},
    task::{active_since, created_at, running_since, status_time},
    times::opt_date_time,
};
use crate::{
    State, is_final,
    objects::{Home, Node, Site, Task, TaskState, tasks::is_wanted},
    observed_state, timestamp,
};

/// How long a volume that stayed behind is reported. Managers can't see whether it was copied.
pub const LEFT_VOLUME_MEMORY: Duration = Duration::WEEK;
/// Another node becomes a slot's home once a task has run there for this long. Until then, the slot
/// returns to its data when it can, such as after a failed update.
const SETTLING_TIME: Duration = Duration::MINUTE;
/// Limits the size of a record. If a slot keeps moving, its first and its latest homes are kept.
const MAX_LEFT_SITES: usize = 2;
/// Limits the size of a record. One volume is enough to make a slot prefer its node.
const MAX_VOLUMES: usize = 8;
/// A volume's name is a directory name, so it can't be longer.
const MAX_SOURCE_BYTES: usize = 255;
/// The largest encoded size of a [`Home`]. A site needs at most 128 bytes in addition to its volumes.
pub(super) const MAX_HOME_BYTES: usize =
    (2 + MAX_LEFT_SITES) * (MAX_VOLUMES * (MAX_SOURCE_BYTES + 3) + 128);

/// A slot's volumes on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeVolumes {
    /// ID of the node, which may have been removed.
    pub node_id: String,
    /// The names that `docker volume ls` shows on that node.
    pub names: Vec<String>,
}

/// Returns the volumes that a task mounts, but whose data stayed on other nodes. Each entry has the
/// time of the move.
pub fn left_volumes(state: &State, task: &Task) -> Vec<(NodeVolumes, OffsetDateTime)> {
    let has_node = observed_state(task) >= TaskState::Assigned && !task.node_id.is_empty();
    let home = task.home.as_deref().filter(|_| has_node);
    let sites = home.iter().flat_map(|home| {
        let site = home.site.iter().filter(|_| !is_sent_back(home, task));
        site.chain(&home.left)
    });
    let left = sites.filter(|site| site.node_id != task.node_id);
    left.filter_map(|site| {
        let at = opt_date_time(site.left_at.as_ref()).or(running_since(task));
        let at = at.unwrap_or_else(|| created_at(task));
        Some((volumes_at(state, site, task)?, at))
    })
    .collect()
}

/// Returns the volumes that would stay behind if a task's replacement ran on another node.
pub fn home_volumes(state: &State, task: &Task, now: OffsetDateTime) -> Option<NodeVolumes> {
    let home = home_after(task, now)?;
    let sites = home.site.iter().chain(&home.trial);
    let has_node = |site: &&Site| site.node_id == task.node_id;
    let site = sites.clone().find(has_node).or(home.site.as_ref())?;
    volumes_at(state, site, task)
}

/// Returns the home of the task that follows a slot's `tasks`, which are ordered by age.
pub(super) fn next_home(tasks: &[&Task], now: OffsetDateTime) -> Option<Home> {
    let newest_first = || tasks.iter().copied().rev();
    // With `start-first`, the old task outlives the replacements that fail.
    let runs = |task: &&Task| is_wanted(task) && observed_state(task) == TaskState::Running;
    let last = (newest_first().find(runs)).or_else(|| {
        let known = tasks
            .iter()
            .copied()
            .filter(|task| task.home.is_some() || has_started(task));
        known.max_by_key(|task| active_since(task))
    })?;
    home_after(last, now)
}

/// Returns the nodes on which a task's predecessors last ran, best first.
pub(super) fn sites(task: &Task) -> impl Iterator<Item = &Site> {
    let home = task.home.as_deref().into_iter();
    home.flat_map(|home| home.site.iter().chain(&home.trial))
}

/// Returns the IDs of the nodes that have a task's data, best first.
pub(super) fn preferred_nodes(task: &Task) -> impl Iterator<Item = &str> {
    let with_data = sites(task).filter(|site| !site.volumes.is_empty());
    with_data.map(|site| site.node_id.as_str())
}

/// Returns the ID of the most preferred node that has a volume that the task still mounts.
pub(super) fn node_with_mounted_data(task: &Task) -> Option<&str> {
    let is_mounted =
        |source: &String| volumes::writable_volumes(task.spec()).any(|it| it == source);
    let site = sites(task).find(|site| site.volumes.iter().any(is_mounted))?;
    Some(&site.node_id)
}

/// Returns a task's home, updated with where the task itself ran. Most tasks don't need a home.
fn home_after(task: &Task, now: OffsetDateTime) -> Option<Home> {
    let mut home = task.home.as_deref().cloned().unwrap_or_default();
    if has_started(task) {
        add_run(&mut home, task, now);
    }
    let is_recent = |at| now - at < LEFT_VOLUME_MEMORY;
    (home.left).retain(|site| opt_date_time(site.left_at.as_ref()).is_some_and(is_recent));
    let is_needed = |site: &Site| !site.volumes.is_empty() || !site.spec_digest.is_empty();
    let is_needed = home.site.iter().chain(&home.trial).any(is_needed);
    is_needed.then_some(home)
}

/// Returns true if a constraint moved a task back to a node where it had left a volume. That node
/// immediately becomes the task's home. The volume on the other node isn't reported as left behind.
fn is_sent_back(home: &Home, task: &Task) -> bool {
    home.left.iter().any(|left| left.node_id == task.node_id)
        && requires_node(&task.spec().placement().constraints, &task.node_id)
}

fn add_run(home: &mut Home, task: &Task, now: OffsetDateTime) {
    let end = status_time(task).filter(|_| is_final(task)).unwrap_or(now);
    let settled_since = running_since(task).filter(|since| end - *since >= SETTLING_TIME);
    let volumes = data_volumes(task).filter(|source| source.len() <= MAX_SOURCE_BYTES);
    let mut site = Site {
        node_id: task.node_id.clone(),
        volumes: volumes.take(MAX_VOLUMES).map(str::to_owned).collect(),
        spec_digest: spec_digest(task.spec()),
        left_at: None,
    };
    home.trial = None;
    match (home.site.take(), settled_since) {
        _ if is_sent_back(home, task) => home.left.retain(|left| left.node_id != site.node_id),
        (Some(old), None) if old.node_id != site.node_id => {
            (home.site, home.trial) = (Some(old), Some(site));
            return;
        }
        // An update that changed the mounts may still be rolled back.
        (Some(mut old), None) => {
            old.volumes.retain(|source| !site.volumes.contains(source));
            site.volumes.append(&mut old.volumes);
            site.volumes.truncate(MAX_VOLUMES);
        }
        (Some(old), Some(since)) if old.node_id != site.node_id => {
            home.left.retain(|left| left.node_id != site.node_id);
            home.left.truncate(MAX_LEFT_SITES - 1);
            let left_at = Some(timestamp(since));
            home.left.push(Site { left_at, ..old });
        }
        _ => {}
    }
    home.site = Some(site);
}

/// Returns a site's volumes that a task still mounts, if there are any.
fn volumes_at(state: &State, site: &Site, task: &Task) -> Option<NodeVolumes> {
    let node: Option<&Node> = state.node(&site.node_id).map(AsRef::as_ref);
    let mounted = volumes::writable_volumes(task.spec());
    let shared = mounted.filter(|source| site.volumes.iter().any(|known| known == source));
    let mut names: Vec<_> = shared.map(|it| volume_name(it, task, node)).collect();
    names.sort();
    names.dedup();
    (!names.is_empty()).then(|| NodeVolumes {
        node_id: site.node_id.clone(),
        names,
    })
}
