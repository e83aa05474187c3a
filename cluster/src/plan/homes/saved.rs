//! Keeps a slot's home while the slot has no tasks, after a scale-down or the service's removal.

use std::collections::BTreeMap;

use time::OffsetDateTime;
use waxseal_secrets::has_actions;

use super::{next_home, volumes::writable_volumes};
use crate::{
    State,
    objects::{Home, Service, Task, TaskState, service_spec::Mode},
    plan::task::created_at,
    service_name,
};

/// The highest slot whose home is saved. It limits the size of a service's record.
pub(in crate::plan) const MAX_SAVED_SLOT: u64 = 100;

/// Returns the homes to record when a service is removed, by slot.
pub fn homes_at_removal(
    state: &State,
    service: &Service,
    now: OffsetDateTime,
) -> BTreeMap<u64, Home> {
    let mut homes =
        (state.former_services.homes(service_name(service)).cloned()).unwrap_or_default();
    let is_replicated = match service.spec().mode {
        Some(Mode::Replicated(_)) => true,
        Some(Mode::ReplicatedJob(_)) => false,
        Some(Mode::Global(_) | Mode::GlobalJob(_)) | None => return homes,
    };
    homes.extend(service.saved_homes.clone());
    let mut slots: BTreeMap<u64, Vec<&Task>> = BTreeMap::new();
    for task in state.tasks_of_service(&service.id) {
        if task.desired_state() < TaskState::Remove {
            slots.entry(task.slot).or_default().push(task);
        }
    }
    // A scale-down can leave gaps, but a new service numbers its slots from 1. Renumber the slots,
    // unless a template may have put the old slot number into a volume's name.
    let is_renumbered = is_replicated
        && !writable_volumes(service.spec().task()).any(|source| has_actions(source.as_bytes()));
    for (position, (slot, mut tasks)) in (1..).zip(slots) {
        tasks.sort_by_key(|task| created_at(task));
        let slot = if is_renumbered { position } else { slot };
        homes.extend(next_home(&tasks, now).map(|home| (slot, home)));
    }
    homes.retain(|slot, home| {
        *slot <= MAX_SAVED_SLOT && home.site.iter().any(|site| !site.volumes.is_empty())
    });
    homes
}

/// Returns the home that was saved when a service with the same name was removed. The new task must
/// mount one of that home's volumes.
pub(in crate::plan) fn former_home(state: &State, service: &Service, new: &Task) -> Option<Home> {
    let home = state
        .former_services
        .homes(service_name(service))?
        .get(&new.slot)?;
    let known = &home.site.as_ref()?.volumes;
    let is_mounted = writable_volumes(new.spec()).any(|source| known.iter().any(|it| it == source));
    (is_mounted && new.node_id.is_empty()).then(|| home.clone())
}
