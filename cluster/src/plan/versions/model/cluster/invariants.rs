//! Checks the invariants that the model lists by number.

use super::*;

impl Simulation {
    pub(super) fn check_rejection(&mut self, change: &VersionChange) {
        let id = &change.object_id;
        let record = self.records.get_mut(id.as_str()).unwrap();
        let version = match change.change {
            Some(Change::Retry(version)) => {
                assert_eq!(
                    record.kept[&version], record.deployed,
                    "10: only the stack's file is retried"
                );
                let is_decided = record.is_decided;
                record.choose(version, false);
                record.is_decided = is_decided;
                return;
            }
            Some(Change::Reject(version)) => version,
            _ => record.current(),
        };
        let mut tasks = self.world.state.tasks();
        let task = tasks
            .find(|task| change.problem.contains(&task.id))
            .unwrap();
        let data = &record.kept[&version];
        // A task that its node has lost fails without ever having had files on that node.
        let seen = self.truth.seen.get(&task.id);
        assert!(
            seen.is_none_or(|seen| seen.contains(data)),
            "1: {} never had {data}",
            task.id
        );
        let earlier = self.truth.slots.get(&(slot_of(task), id.clone()));
        assert!(
            self.has_trials
                || earlier.is_some_and(|earlier| earlier.iter().any(|other| other != data)),
            "1: {data} was not a change for {}",
            task.id
        );
        assert!(
            !record.accepted.contains(&version),
            "1: an overruled failure rejects {version}"
        );
        record.rejected.insert(version);
        if let Some(Change::Rollback(target)) = change.change {
            assert_eq!(Some(target), record.rollback_target(), "1");
            record.timeline.push(target);
        }
    }

    /// Checks that the state's history matches the record.
    pub(super) fn check_history(&mut self) {
        for object in OBJECTS {
            let id = object.id;
            let versions = self.world.state.full_history(object).unwrap().versions;
            self.record(id).safe.extend(
                versions
                    .iter()
                    .filter(|version| !version.trials.is_empty())
                    .map(|version| version.number),
            );
            let (history, record) = (
                self.world.state.full_history(object).unwrap(),
                &self.records[id],
            );
            assert_eq!(history.current, record.current(), "1, 10");
            assert!(history.numbers().eq(record.kept.keys().copied()), "7");
            for (version, data) in &record.kept {
                assert_eq!(
                    history.is_rejected(*version),
                    record.rejected.contains(version),
                    "1"
                );
                assert_eq!(
                    *self.world.state.version_data(object, *version).unwrap(),
                    data.as_bytes(),
                    "2"
                );
                let first = self
                    .truth
                    .versions
                    .entry((id, *version))
                    .or_insert_with(|| data.clone());
                assert_eq!(
                    first, data,
                    "2: version {version} of {id} has had two values"
                );
            }
        }
        for task in self.world.state.tasks().filter(|task| !is_final(task)) {
            for PayloadId { id, .. } in objects_of(task) {
                let data = self.records[id]
                    .kept
                    .get(&wanted_version(task, id))
                    .cloned();
                self.truth
                    .slots
                    .entry((slot_of(task), id.to_owned()))
                    .or_default()
                    .extend(data);
            }
        }
    }

    /// Only a current spec prevents a removal, and no rollback then needs the secret.
    pub(super) fn check_removal(&self) {
        use crate::{
            objects::{RemoveSecret, TaskSpec, UpdateService},
            testing::run,
        };
        let mut state = load(self.world.state.snapshot());
        let uses = |spec: &TaskSpec| crate::secret_ids(spec).next().is_some();
        let service_uses =
            |spec: &Option<ServiceSpec>| uses(spec.as_ref().unwrap().task.as_ref().unwrap());
        let is_needed = state.services().any(|service| service_uses(&service.spec));
        let removed = run(
            &mut state,
            Op::RemoveSecret(RemoveSecret {
                secret_id: "pw".into(),
            }),
        );
        assert_eq!(removed.is_err(), is_needed, "11");
        for service in self.world.state.services().filter(|_| !is_needed) {
            let op = UpdateService {
                service_id: service.id.clone(),
                rollback: true,
                ..UpdateService::default()
            };
            let rolled_back = run(&mut load(state.snapshot()), Op::UpdateService(op));
            assert_eq!(
                rolled_back.is_err(),
                service_uses(&service.previous_spec),
                "11"
            );
        }
    }

    /// Checks that a task is never reported as current while it holds different data.
    pub(super) fn check_status(&self) {
        for task in self.world.state.tasks().filter(|task| !is_final(task)) {
            let process = self
                .process(task)
                .filter(|process| process.state == TaskState::Running);
            for object in objects_of(task) {
                if let Some(process) = process
                    && delivery_state(&self.world.state, task, object) == DeliveryState::Current
                {
                    assert_eq!(
                        process.files[object.id],
                        self.records[object.id].current_data(),
                        "3: {}",
                        task.id
                    );
                }
            }
        }
    }

    pub(super) fn check_settled(&self) {
        let state = &self.world.state;
        assert_eq!(self.version_plan().wake_at, None, "6");
        for (id, record) in &self.records {
            let mut failed = record
                .failed
                .iter()
                .filter(|version| record.kept.contains_key(version));
            assert!(
                failed.all(|version| record.rejected.contains(version)),
                "1: a failure with {id} was missed"
            );
        }
        for task in state
            .tasks()
            .filter(|task| !is_final(task) && is_wanted(task))
        {
            let files = &self.process(task).unwrap().files;
            for object in objects_of(task) {
                let id = object.id;
                let held = held_version(task, id);
                if held != UNKNOWN_VERSION && !crate::versions::has_unverified_files(task) {
                    assert_eq!(
                        self.truth.versions[&(id, held)],
                        files[id],
                        "3: {}",
                        task.id
                    );
                }
                let delivery = delivery_state(state, task, object);
                assert!(
                    self.is_justified(task, delivery),
                    "4: {} is {delivery:?} for {id}",
                    task.id
                );
            }
        }
    }

    /// Returns true if a settled task has a valid reason for this delivery state.
    fn is_justified(&self, task: &Task, delivery: DeliveryState) -> bool {
        let rules = &self.rules[task.service_id.as_str()];
        let files = &self.process(task).unwrap().files;
        // The managers can't tell whether data lost in a restore matches a stored version.
        let mut lacking = files.iter().filter_map(|(id, data)| {
            let record = &self.records[id.as_str()];
            (data != record.current_data() || held_version(task, id) == UNKNOWN_VERSION)
                .then_some(record)
        });
        match delivery {
            DeliveryState::Current => true,
            DeliveryState::Pinned => rules.mode == "pin",
            DeliveryState::Unable => {
                rules.mode == "inplace" && (task.node_id != "n1" || !task.variables.is_empty())
            }
            DeliveryState::Paused => {
                (rules.on_failure != "continue" || self.has_trials)
                    && lacking.any(|record| record.rejected.contains(&record.current()))
            }
            DeliveryState::UpdatePaused => self
                .world
                .update_status(&task.service_id)
                .unwrap()
                .message
                .contains("paused"),
            DeliveryState::Newer => objects_of(task).any(|object| {
                let record = &self.records[object.id];
                !record.is_decided
                    && record.kept.get(&wanted_version(task, object.id)) != Some(&files[object.id])
            }),
            _ => false,
        }
    }
}

impl Truth {
    /// Checks and records new data in a task's files. Returns true if the program crashes.
    pub(super) fn observe(
        &mut self,
        written: &Written,
        rules: &Rules,
        records: &mut Records,
        is_connected: bool,
    ) -> bool {
        let Written {
            task,
            before,
            after,
        } = written;
        let mut crashes = false;
        for (id, data) in after {
            let (record, old) = (records.get_mut(id.as_str()).unwrap(), before.get(id));
            self.seen
                .entry(task.id.clone())
                .or_default()
                .insert(data.clone());
            self.slots
                .entry((slot_of(task), id.clone()))
                .or_default()
                .insert(data.clone());
            if old == Some(data) {
                continue;
            }
            let version_of = |data: &String| {
                let mut versions = self.versions.iter();
                versions
                    .find(|((object, _), known)| object == id && *known == data)
                    .map(|((_, version), _)| *version)
            };
            let is_lost = old
                .and_then(version_of)
                .is_some_and(|old| !record.timeline.contains(&old));
            assert!(
                !is_connected || !is_lost || record.is_decided,
                "9: {} lost {old:?}",
                task.id
            );
            let Some(left) = self.bad.get_mut(data).filter(|left| **left > 0) else {
                continue;
            };
            *left -= 1;
            crashes = true;
            let old = old.or_else(|| self.replaced.get(&task.id)?.get(id));
            let (old, new) = (old.and_then(version_of), version_of(data));
            let is_watched = rules.on_failure != "continue" && rules.mode != "pin";
            // The managers may not know yet that the task had started with different data. In a
            // crash loop, they judge the next task instead.
            let is_traceable = before.is_empty()
                || task.contents.as_ref().is_some_and(|order| {
                    !order.precedes_start && order.predecessor_exit() != TaskState::Failed
                });
            // The same goes for a task whose previous version was on trial.
            let is_traceable = is_traceable
                && (before.is_empty() || old.is_none_or(|old| !record.safe.contains(&old)));
            // A replica that was already failing proves nothing.
            let is_traceable = is_traceable && !self.failing.contains(&task.id);
            if is_connected && is_watched && is_traceable && old.is_some() && old < new {
                record.failed.extend(new);
            }
        }
        crashes
    }
}
