//! Replicated services: slots 1 to N.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Draft, MAX_REPLICAS, Settled, View, clear, fill_vacancy, maintain,
    slot::{Slot, SlotState, settle, slots_of},
    succession::save_home,
};
use crate::{
    objects::{Service, TaskState},
    observed_state,
    plan::{Place, reaper},
};

pub(super) fn plan(view: &View<'_>, service: &Service, replicas: u64, draft: &mut Draft<'_>) {
    let tasks = view.state.tasks_of_service(&service.id);
    let slots = slots_of(tasks.map(|task| &**task), |task| Place::Slot(task.slot));
    let mut settled = Vec::new();
    let mut empty = BTreeMap::new();
    for (place, slot) in slots {
        if !draft.changes.has_capacity() {
            return;
        }
        match settle(view, service, &slot, &mut draft.changes) {
            Some(standing) => settled.push(Settled { slot, standing }),
            None => {
                empty.insert(place, slot);
            }
        }
    }
    let replicas = usize::try_from(replicas.min(MAX_REPLICAS)).unwrap_or(usize::MAX);
    if settled.len() > replicas {
        for surplus in split_surplus(&mut settled, replicas) {
            if !draft.changes.has_capacity() {
                return;
            }
            save_home(view, service, &surplus.slot, draft);
            clear(&surplus.slot, draft);
        }
    } else {
        fill(view, service, &settled, &mut empty, replicas, draft);
    }
    maintain(view, service, &settled, &|_| true, draft);
    for slot in settled.iter().map(|it| &it.slot).chain(empty.values()) {
        reaper::trim_retired(
            view.state,
            service,
            &slot.tasks,
            &slot.leaving,
            &mut draft.changes,
        );
    }
}

/// Removes and returns the slots in excess of `replicas`. It picks slots without a running task
/// first, then slots on the nodes with the most tasks of this service, then the highest numbers.
fn split_surplus<'a>(settled: &mut Vec<Settled<'a>>, replicas: usize) -> Vec<Settled<'a>> {
    let mut on_node: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked = Vec::with_capacity(settled.len());
    for (index, Settled { standing, .. }) in settled.iter().enumerate() {
        let rank = match standing {
            SlotState::Held { current, stale } => {
                let running = [current, stale]
                    .into_iter()
                    .flatten()
                    .find(|task| observed_state(task) == TaskState::Running);
                match running {
                    Some(task) => {
                        let neighbours = on_node.entry(&task.node_id).or_default();
                        *neighbours += 1;
                        (0, *neighbours)
                    }
                    None => (1, 0),
                }
            }
            SlotState::Due { .. } => (2, 0),
            SlotState::Ended(_) => (3, 0),
        };
        ranked.push((rank, index));
    }
    ranked.sort_unstable();
    let beyond: BTreeSet<usize> = ranked
        .iter()
        .skip(replicas)
        .map(|(_, index)| *index)
        .collect();
    let all = std::mem::take(settled).into_iter().enumerate();
    let (surplus, kept): (Vec<_>, Vec<_>) = all.partition(|(index, _)| beyond.contains(index));
    settled.extend(kept.into_iter().map(|(_, one)| one));
    surplus.into_iter().map(|(_, one)| one).collect()
}

/// Adds tasks to the lowest free slots until there are `replicas` slots in total.
fn fill<'a>(
    view: &View<'a>,
    service: &Service,
    settled: &[Settled<'a>],
    empty: &mut BTreeMap<Place, Slot<'a>>,
    replicas: usize,
    draft: &mut Draft<'_>,
) {
    let taken: BTreeSet<&Place> = settled.iter().map(|one| &one.slot.place).collect();
    let free = (1..=MAX_REPLICAS)
        .map(Place::Slot)
        .filter(|place| !taken.contains(place));
    for place in free.take(replicas - settled.len()) {
        if !draft.changes.has_capacity() {
            return;
        }
        let slot = empty.remove(&place).unwrap_or_else(|| Slot::new(place));
        fill_vacancy(view, service, &slot, draft);
    }
}
