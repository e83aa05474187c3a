//! Assigns tasks to nodes.
//!
//! Waiting tasks are grouped by service and spec, oldest group first. The scheduler finds the
//! eligible nodes once per group and spreads the group's tasks across them. If no node is eligible,
//! it records the reason in the task's status. Each service has its own limit on changes.

mod addresses;
pub(super) mod constraint;
pub(super) mod engine_options;
pub(super) mod filter;
mod holds;
pub(super) mod load;
pub(super) mod obstacle;
pub(super) mod old_workers;
pub(super) mod returns;
mod spread;

#[cfg(test)]
mod tests;

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, HashSet},
};

use time::OffsetDateTime;

use self::{
    addresses::Addresses,
    filter::{TaskRequirements, Unfit},
    load::{Fleet, Load, relevant_services},
    returns::Returns,
    spread::{Spread, descriptors},
};
use super::{
    build_task,
    changes::{Changes, join_turns},
    check_outgoing_task,
    homes::{next_home, preferred_nodes, volumes::data_volumes},
    task::{Place, created_at},
};
use crate::{
    State, Watchlist,
    objects::{
        Service, Task, TaskChange, TaskOrigin, TaskState, TaskStatus,
        service_spec::Mode,
        tasks::{claims_resources, is_wanted},
    },
    observed_state, timestamp,
};

/// The changes for each service that has waiting tasks, by service ID.
type Turns<'a> = BTreeMap<&'a str, Changes>;

/// Finds a node for every waiting task. Each task becomes ASSIGNED, or stays PENDING with the
/// reason in its status. A task that is unsafe to send to any node is REJECTED.
pub fn schedule(state: &State, now: OffsetDateTime) -> Vec<TaskChange> {
    schedule_due(state, &mut Watchlist::default(), now)
}

/// Like [`schedule`], but reads only the waiting tasks of the services that are due.
pub fn schedule_due(
    state: &State,
    watchlist: &mut Watchlist,
    now: OffsetDateTime,
) -> Vec<TaskChange> {
    let due = watchlist.due(state, now);
    let waiting = due
        .iter()
        .filter(|id| state.task_index.waiting.count(id) > 0);
    let mut turns: Turns<'_> =
        (waiting.map(|id| (&**id, Changes::for_service(state, id)))).collect();
    let groups = waiting_task_groups(state, now, &mut turns);
    let competing = place_groups(state, groups, now, &mut turns);
    for id in due.iter().map(String::as_str) {
        if turns.get(id).is_none_or(Changes::is_empty) && !competing.contains(id) {
            watchlist.rest(id, None);
        }
    }
    join_turns(turns.into_values())
}

/// Places each group in order. Returns the IDs of the services whose result can change even if the
/// service itself doesn't. Those services compete for resources, ports, or networks, or wait for
/// their volumes' node.
fn place_groups<'a>(
    state: &'a State,
    mut groups: Vec<Vec<&'a Task>>,
    now: OffsetDateTime,
    turns: &mut Turns<'_>,
) -> BTreeSet<&'a str> {
    let mut competing = BTreeSet::new();
    if groups.is_empty() {
        return competing;
    }
    let services = relevant_services(state, groups.iter().flat_map(|it| it.first().copied()));
    let mut fleet = Fleet::new(state, &services, now);
    let mut addresses = Addresses::new(state);
    holds::hold_resources(state, &services, &mut fleet);
    holds::hold_addresses(state, &groups, &mut addresses);
    let mut returns = Returns::new(state, now);
    for tasks in &mut groups {
        if let Some(changes) = tasks.first().and_then(|it| turns.get_mut(&*it.service_id)) {
            let with_data = tasks
                .iter()
                .copied()
                .find(|it| preferred_nodes(it).chain(data_volumes(it)).next().is_some());
            competing.extend(with_data.map(|task| task.service_id.as_str()));
            returns.place(tasks, &mut fleet, &mut addresses, changes);
        }
    }
    returns.finish(&mut fleet);
    for tasks in &groups {
        let Some((&first, changes)) = tasks
            .first()
            .and_then(|first| Some((first, turns.get_mut(&*first.service_id)?)))
        else {
            continue;
        };
        if first.node_id.is_empty() {
            place_group(state, tasks, &mut fleet, &mut addresses, now, changes);
        } else {
            confirm_group(state, tasks, &mut fleet, &mut addresses, now, changes);
        }
        if claims_resources(first) || addresses.are_contested(first) {
            competing.insert(first.service_id.as_str());
        }
    }
    competing
}

/// Returns the reason why no node could currently run a task of `service`, worded as in a pending
/// task's status. The reason is empty if there are no nodes. Returns `None` if some node could run
/// it, or if the service has no desired tasks.
///
/// Resources used by the service's own tasks are treated as free, because an update releases them.
pub fn unplaceable(state: &State, service: &Service, now: OffsetDateTime) -> Option<String> {
    if !has_desired_tasks(service) {
        return None;
    }
    let cluster = state.cluster().map(AsRef::as_ref);
    // Invalid specs are rejected elsewhere.
    let mut task = build_task(service, cluster, &Place::Slot(1), String::new(), now).ok()?;
    // A replacement with an unchanged spec may return to an older engine or worker.
    let current = state.tasks_of_service(&service.id).find(|it| is_wanted(it));
    task.home = current
        .and_then(|it| next_home(&[&**it], now))
        .map(Box::new);
    task.slot = current.map_or(task.slot, |it| it.slot);
    let needs = TaskRequirements::from_task(&task, state)?;
    let is_global = matches!(
        service.spec().mode,
        Some(Mode::Global(_) | Mode::GlobalJob(_))
    );
    if !is_global
        && let Some(home) = engine_options::outdated_home(state, service, &task)
        && let Some(unfit) = engine_options::old_engine(state, &task, home)
    {
        return Some(reasons(&BTreeMap::from([(unfit, 1)]), &needs));
    }
    // Node load matters only for tasks with reservations or host ports.
    let claiming = &state.task_index.claiming;
    let competes = claims_resources(&task);
    let rivals = claiming.keys().take_while(|_| competes);
    let others = (rivals.filter(|id| *id != service.id)).flat_map(|id| claiming.get(id));
    let fleet = Fleet::with_tasks(state, others.map(AsRef::as_ref), now);
    let mut unfit: BTreeMap<Unfit, usize> = BTreeMap::new();
    for load in &fleet.loads {
        *unfit.entry(needs.unfit(load)?).or_default() += 1;
    }
    Some(reasons(&unfit, &needs))
}

/// Returns true if the service should have tasks, provided that there are nodes.
fn has_desired_tasks(service: &Service) -> bool {
    match &service.spec().mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas > 0,
        Some(Mode::ReplicatedJob(job)) => job.max_concurrent > 0 && job.total_completions > 0,
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => true,
        None => false,
    }
}

/// Returns the tasks that aren't assigned yet, grouped by service, spec version, and whether they
/// already have a node, as tasks of global services do.
fn waiting_task_groups<'a>(
    state: &'a State,
    now: OffsetDateTime,
    turns: &mut Turns<'_>,
) -> Vec<Vec<&'a Task>> {
    let mut groups: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
    let waiting = &state.task_index.waiting;
    let services: Vec<_> = turns.keys().copied().collect();
    let earlier = services.iter().flat_map(|id| state.tasks_of_service(id));
    let has_run: HashSet<(&str, u64)> = earlier
        .filter(|task| task.desired_state() == TaskState::Shutdown && task.running_since.is_some())
        .map(|task| (task.service_id.as_str(), task.slot))
        .collect();
    let is_restart = |task: &Task| has_run.contains(&(task.service_id.as_str(), task.slot));
    let precedents = LazyCell::new(|| old_workers::Precedents::new(state));
    for task in services.iter().flat_map(|id| waiting.get(id)) {
        if let Err(fault) = check_outgoing_task(task) {
            if let Some(changes) = turns.get_mut(&*task.service_id)
                && changes.has_capacity()
            {
                changes.set_status(task, rejected(fault.to_string(), now));
            }
            continue;
        }
        let version = task.spec_version.map_or(0, |version| version.index);
        let kind = (
            task.node_id.is_empty(),
            is_restart(task),
            task.identity.is_some(),
            task.variables.is_empty(),
            engine_options::excepted_nodes(state, task),
            precedents.nodes(task),
        );
        let key = (&task.service_id, version, kind);
        groups.entry(key).or_default().push(task);
    }
    let mut groups: Vec<Vec<&Task>> = groups.into_values().collect();
    // If an update frees a node by stopping a task, that task's replacement gets the node.
    // Likewise, a replica that was running gets its place back before a new replica can take it.
    let priority = |task: &Task| {
        (
            task.origin() != TaskOrigin::Update,
            !is_restart(task),
            created_at(task),
        )
    };
    for tasks in &mut groups {
        tasks.sort_by_cached_key(|task| (priority(task), task.slot));
    }
    groups.sort_by_key(|tasks| tasks.first().map(|task| priority(task)));
    groups
}

/// Spreads tasks with the same spec across the eligible nodes.
fn place_group<'a>(
    state: &State,
    tasks: &[&'a Task],
    fleet: &mut Fleet<'a>,
    addresses: &mut Addresses<'a>,
    now: OffsetDateTime,
    changes: &mut Changes,
) {
    let Some(first) = tasks.first() else { return };
    let Some(needs) = TaskRequirements::from_task(first, state) else {
        return;
    };
    let descriptors = descriptors(first.spec().placement());
    let mut spread = Spread::default();
    let mut unfit: BTreeMap<Unfit, usize> = BTreeMap::new();
    let (mut isolated, mut has_connected) = (Vec::new(), false);
    for (position, load) in fleet.loads.iter().enumerate() {
        match needs.unfit(load) {
            Some(reason) => *unfit.entry(reason).or_default() += 1,
            None if needs.is_isolated_on(load.node) => isolated.push((position, load)),
            None => {
                has_connected = true;
                spread.add(load, position, &first.service_id, &descriptors);
            }
        }
    }
    // Running without other hosts is better than not running.
    for (position, load) in isolated.into_iter().filter(|_| !has_connected) {
        spread.add(load, position, &first.service_id, &descriptors);
    }
    let networks = addresses.networks_of(first);
    let (mut full, mut known_reason) = (None, None);
    for task in tasks {
        if !changes.has_capacity() {
            return;
        }
        let mut take = |load: &mut Load<'a>, _| {
            if let Some(reason) = needs.unfit_now(load) {
                *unfit.entry(reason).or_default() += 1;
                return false;
            }
            // A node that is already attached to the network needs one fewer address.
            if let Err(reason) = addresses.take(&networks, load.node) {
                full = Some(reason);
                return false;
            }
            assign_to(task, load, now, changes);
            true
        };
        if !spread.place(&mut fleet.loads, &task.service_id, &mut take) {
            // No node is left, so the remaining tasks have the same reason.
            let reason = known_reason
                .get_or_insert_with(|| full.clone().unwrap_or_else(|| explain(&unfit, &needs)));
            set_wait_reason(task, reason, now, changes);
        }
    }
}

/// Assigns tasks of global services to their nodes, if the nodes can run them now.
fn confirm_group<'a>(
    state: &State,
    tasks: &[&'a Task],
    fleet: &mut Fleet<'a>,
    addresses: &mut Addresses<'a>,
    now: OffsetDateTime,
    changes: &mut Changes,
) {
    let Some(needs) = tasks
        .first()
        .and_then(|task| TaskRequirements::from_task(task, state))
    else {
        return;
    };
    for task in tasks {
        if !changes.has_capacity() {
            return;
        }
        // If its node was removed, the task will be replaced.
        let Some(position) = fleet.position(&task.node_id) else {
            continue;
        };
        let load = &mut fleet.loads[position];
        let unfit = needs.unfit(load);
        let unfit = unfit.map(|reason| explain(&BTreeMap::from([(reason, 1)]), &needs));
        let networks = addresses.networks_of(task);
        let reason = unfit.or_else(|| addresses.take(&networks, load.node).err());
        match reason {
            Some(reason) => set_wait_reason(task, &reason, now, changes),
            None => assign_to(task, load, now, changes),
        }
    }
}

fn assign_to<'a>(task: &'a Task, load: &mut Load<'a>, now: OffsetDateTime, changes: &mut Changes) {
    let given = load.pick(task.spec().resources().reservations());
    load.add(task, &given);
    changes.assign(task, &load.node.id, given, assigned(now));
}

/// Records why a task is pending, unless the reason is unchanged.
fn set_wait_reason(task: &Task, reason: &str, now: OffsetDateTime, changes: &mut Changes) {
    set_pending(task, "pending task scheduling", reason, now, changes);
}

fn set_pending(task: &Task, message: &str, err: &str, now: OffsetDateTime, changes: &mut Changes) {
    let known = task.status();
    if (observed_state(task), &*known.message, &*known.err) != (TaskState::Pending, message, err) {
        let status = status(TaskState::Pending, message.to_owned(), err.to_owned(), now);
        changes.set_status(task, status);
    }
}

fn explain(unfit: &BTreeMap<Unfit, usize>, needs: &TaskRequirements<'_>) -> String {
    match reasons(unfit, needs) {
        reasons if reasons.is_empty() => "no suitable node".to_owned(),
        reasons => format!("no suitable node ({reasons})"),
    }
}

/// Joins the reasons, most frequent first. Returns an empty string if there are no nodes.
fn reasons(unfit: &BTreeMap<Unfit, usize>, needs: &TaskRequirements<'_>) -> String {
    let mut reasons: Vec<(&Unfit, &usize)> = unfit.iter().collect();
    reasons.sort_by(|(_, one), (_, other)| other.cmp(one));
    let reasons: Vec<String> = reasons
        .into_iter()
        .map(|(reason, nodes)| reason.explain(*nodes))
        .chain(
            needs
                .engine_hint(unfit.contains_key(&Unfit::NativeOnly))
                .filter(|_| !unfit.is_empty())
                .map(str::to_owned),
        )
        .chain(
            unfit
                .contains_key(&Unfit::EngineOffline)
                .then(|| "run `waxseal status` on such a node to see the fix".to_owned()),
        )
        .chain(
            (needs
                .option
                .filter(|_| unfit.contains_key(&Unfit::OldEngine)))
            .map(|it| format!("Docker Engine ignores {} before {}", it.name, it.since)),
        )
        .chain(unfit.contains_key(&Unfit::NoIdentities).then(|| {
            "identities need an up-to-date Waxseal daemon that runs as root; to put one in front \
             of a Docker Engine, use `waxseal engine adopt`"
                .to_owned()
        }))
        .chain(unfit.contains_key(&Unfit::NoVariables).then(|| {
            "`waxseal.env` labels need an up-to-date Waxseal daemon on x86-64 or arm64; to put one \
             in front of a Docker Engine, use `waxseal engine adopt`"
                .to_owned()
        }))
        .collect();
    reasons.join("; ")
}

fn assigned(now: OffsetDateTime) -> TaskStatus {
    let message = "scheduler assigned task to node".to_owned();
    status(TaskState::Assigned, message, String::new(), now)
}

fn rejected(fault: String, now: OffsetDateTime) -> TaskStatus {
    let message = "the task cannot be sent to a node".to_owned();
    status(TaskState::Rejected, message, fault, now)
}

fn status(state: TaskState, message: String, err: String, now: OffsetDateTime) -> TaskStatus {
    TaskStatus {
        timestamp: Some(timestamp(now)),
        applied_at: Some(timestamp(now)),
        state: state as i32,
        message,
        err,
        ..TaskStatus::default()
    }
}
