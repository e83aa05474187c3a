//! Why a version was rejected. `VersionRecord.problem` is for people, and decisions use
//! [`VersionRecord::rejected_for`].

use super::Versions;
use crate::{
    PayloadId, Refusal,
    objects::{
        Rejection, Task, VersionChange, VersionRecord, names::name_of, rejection::Cause,
        version_change::Change,
    },
    shell_word,
};

/// The reason recorded for a version that an operator rolled back.
pub(crate) const ROLLED_BACK: &str = "rolled back manually";

impl Rejection {
    pub(crate) fn from_task(task: &Task) -> Rejection {
        Rejection {
            cause: Cause::TaskFailed.into(),
            service_name: task.service_annotations().name.clone(),
            task_id: task.id.clone(),
        }
    }

    pub(crate) fn from_cause(cause: Cause) -> Rejection {
        Rejection {
            cause: cause.into(),
            ..Rejection::default()
        }
    }

    /// Reads a sentence that was stored below feature level 17. These formats can't change.
    fn parse(problem: &str) -> Rejection {
        match problem
            .strip_prefix("task ")
            .and_then(|part| part.split(' ').next())
        {
            Some(name) => Rejection {
                cause: Cause::TaskFailed.into(),
                service_name: name.split('.').next().unwrap_or(name).to_owned(),
                task_id: name.rsplit('.').next().unwrap_or(name).to_owned(),
            },
            None if problem == ROLLED_BACK => Rejection::from_cause(Cause::RolledBack),
            None => Rejection::from_cause(Cause::Other),
        }
    }
}

impl VersionRecord {
    /// Returns true if a task failure or an operator has rejected this version.
    pub fn is_rejected(&self) -> bool {
        !self.problem.is_empty()
    }

    pub(crate) fn rejected_for(&self) -> Option<Rejection> {
        let stored = || self.rejection.clone();
        (self.is_rejected()).then(|| stored().unwrap_or_else(|| Rejection::parse(&self.problem)))
    }

    /// Returns the rejection if a task's failure caused it.
    pub fn failed_task(&self) -> Option<Rejection> {
        (self.rejected_for()).filter(|rejection| rejection.cause() == Cause::TaskFailed)
    }
}

impl<'a> Versions<'a> {
    /// Checks that an operator doesn't send data that has already been rejected, as a script that
    /// runs again would. Versions that change together are rejected together, although only one may
    /// be bad. Correcting one of them therefore gives the others another try.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`], which explains how to deliver the data anyway.
    pub fn check_not_rejected<'c>(
        self,
        changes: impl IntoIterator<Item = &'c VersionChange>,
    ) -> Result<(), Refusal> {
        let (mut repeated, mut corrected) = (Vec::new(), Vec::new());
        for change in changes {
            let object = PayloadId::new(change.kind(), &change.object_id);
            if let Some(Change::Data(data)) = &change.change {
                match self.rejected_version_with(object, data) {
                    Some(version) => repeated.push((object, version)),
                    None => corrected.extend(self.records(object).filter(|it| it.is_rejected())),
                }
            }
        }
        let is_retried = |version: &VersionRecord| {
            corrected.iter().any(|other| {
                other.created_at == version.created_at
                    || version.failed_task().is_some() && other.rejection == version.rejection
            })
        };
        let Some((object, version)) = repeated.into_iter().find(|it| !is_retried(it.1)) else {
            return Ok(());
        };
        let (kind, number) = (object.kind, version.number);
        let name = name_of(self.state.payload_annotations(object));
        Err(Refusal::precondition(format!(
            "this data was already rejected as version {number} of {kind} {name}, so nothing was \
             changed"
        ))
        .hint(format!(
            "run `waxseal {kind} history {0}` to see why; to deliver the data anyway, run `waxseal \
             {kind} rollback {0} --to {number}`",
            shell_word(name)
        )))
    }

    /// Returns the newest version with this data, provided that all such versions were rejected.
    fn rejected_version_with(
        self,
        object: PayloadId<'_>,
        data: &[u8],
    ) -> Option<&'a VersionRecord> {
        let has_data = |version: &&VersionRecord| self.state.has_data(object, version.number, data);
        let mut same: Vec<_> = self.records(object).filter(has_data).collect();
        let is_rejected = same.iter().all(|version| version.is_rejected());
        same.pop().filter(|_| is_rejected)
    }

    fn records(self, object: PayloadId<'_>) -> std::slice::Iter<'a, VersionRecord> {
        let history = self.state.history(object);
        history.map_or_else(Default::default, |history| history.versions.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(problem: &str, rejection: Option<Rejection>) -> VersionRecord {
        VersionRecord {
            problem: problem.into(),
            rejection,
            ..VersionRecord::default()
        }
    }

    #[test]
    fn sentences_of_earlier_releases_are_understood() {
        for name in ["shop_web.2.t1", "shop_web.node1.t1"] {
            let problem = format!("task {name} failed with this version: task: a.b exit (1)");
            let found = record(&problem, None).failed_task().unwrap();
            assert_eq!((&*found.service_name, &*found.task_id), ("shop_web", "t1"));
        }
        for (problem, cause) in [
            ("", None),
            ("rolled back manually", Some(Cause::RolledBack)),
            ("an old value", Some(Cause::Other)),
        ] {
            let found = record(problem, None).rejected_for();
            assert_eq!(found.map(|rejection| rejection.cause()), cause);
        }
    }

    #[test]
    fn rejected_data_is_tried_again_only_with_a_correction() {
        use crate::{
            objects::{ChangeVersions, command::Op},
            testing::{bootstrapped, command, create_secret, run},
        };
        let mut state = bootstrapped();
        let change = |id: &str, change| VersionChange {
            object_id: id.into(),
            change: Some(change),
            ..VersionChange::default()
        };
        let data = |(id, data): &(&str, &str)| change(id, Change::Data((*data).into()));
        for id in ["cert", "key", "other"] {
            run(&mut state, create_secret(id, id, b"old")).unwrap();
        }
        let rollback = |id| change(id, Change::Rollback(0));
        for (seconds, changes) in (2000..).zip([
            vec![data(&("cert", "good")), data(&("key", "bad"))],
            vec![data(&("other", "bad"))],
            ["cert", "key", "other"].map(rollback).into(),
        ]) {
            let digest_key = Vec::new();
            let op = Op::ChangeVersions(ChangeVersions {
                changes,
                digest_key,
            });
            state.apply(command(seconds, op)).unwrap();
        }
        for (request, is_accepted) in [
            (&[("key", "bad")][..], false),
            (&[("cert", "good"), ("key", "bad")], false),
            (&[("key", "bad"), ("other", "fixed")], false),
            (&[("cert", "good"), ("key", "fixed")], true),
            (&[("cert", "good"), ("key", "old")], true),
        ] {
            let changes = Vec::from_iter(request.iter().map(data));
            let checked = state.versions().check_not_rejected(&changes);
            assert_eq!(checked.is_ok(), is_accepted, "{request:?}");
        }
    }

    #[test]
    fn the_wording_of_a_new_rejection_doesnt_matter() {
        let stored = Rejection::from_cause(Cause::RolledBack);
        let found = record("task web.1.t1 failed", Some(stored.clone())).rejected_for();
        assert_eq!(found, Some(stored));
    }
}
