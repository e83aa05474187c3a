//! Why a version was rejected. `VersionRecord.problem` is for people, and decisions use
//! [`VersionRecord::rejected_for`].

use crate::objects::{Rejection, Task, VersionRecord, rejection::Cause};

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
    fn the_wording_of_a_new_rejection_doesnt_matter() {
        let stored = Rejection::from_cause(Cause::RolledBack);
        let found = record("task web.1.t1 failed", Some(stored.clone())).rejected_for();
        assert_eq!(found, Some(stored));
    }
}
