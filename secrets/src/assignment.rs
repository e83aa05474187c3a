//! The secrets and configs that a node needs.

use std::collections::BTreeSet;

/// The secrets and configs that one task needs on its node.
#[derive(Clone, Copy, Debug)]
pub struct TaskNeeds<S, C> {
    /// True if the task has reported a terminal state. The desired state is irrelevant, because a
    /// task needs its secrets for as long as it runs.
    pub is_final: bool,
    /// IDs of the secrets that the task refers to.
    pub secrets: S,
    /// IDs of the configs that the task refers to.
    pub configs: C,
}

/// The IDs of exactly those secrets and configs that a node's live tasks refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignmentSet {
    secrets: BTreeSet<String>,
    configs: BTreeSet<String>,
}

impl AssignmentSet {
    /// Builds the set for a node with these tasks.
    pub fn of_tasks<S, C>(tasks: impl IntoIterator<Item = TaskNeeds<S, C>>) -> AssignmentSet
    where
        S: IntoIterator<Item: Into<String>>,
        C: IntoIterator<Item: Into<String>>,
    {
        let mut set = AssignmentSet::default();
        for task in tasks.into_iter().filter(|task| !task.is_final) {
            set.secrets.extend(task.secrets.into_iter().map(Into::into));
            set.configs.extend(task.configs.into_iter().map(Into::into));
        }
        set
    }

    /// Returns the secret IDs in sorted order.
    pub fn secrets(&self) -> impl ExactSizeIterator<Item = &str> {
        self.secrets.iter().map(String::as_str)
    }

    /// Returns the config IDs in sorted order.
    pub fn configs(&self) -> impl ExactSizeIterator<Item = &str> {
        self.configs.iter().map(String::as_str)
    }

    /// Returns true if the node needs this secret.
    pub fn needs_secret(&self, id: &str) -> bool {
        self.secrets.contains(id)
    }

    /// Returns true if the node needs this config.
    pub fn needs_config(&self, id: &str) -> bool {
        self.configs.contains(id)
    }

    /// Returns true if the node needs nothing.
    pub fn is_empty(&self) -> bool {
        self.secrets.is_empty() && self.configs.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    type Task = (bool, Vec<String>, Vec<String>);

    fn set(tasks: &[Task]) -> AssignmentSet {
        AssignmentSet::of_tasks(tasks.iter().map(|(is_final, secrets, configs)| TaskNeeds {
            is_final: *is_final,
            secrets: secrets.iter().map(String::as_str),
            configs: configs.iter().map(String::as_str),
        }))
    }

    fn tasks() -> impl Strategy<Value = Vec<Task>> {
        let ids = || vec("[a-e]", 0..4);
        vec((any::<bool>(), ids(), ids()), 0..6)
    }

    #[test]
    fn a_final_task_needs_nothing() {
        let tasks = [(true, vec!["s".into()], vec!["c".into()])];
        assert!(set(&tasks).is_empty());
    }

    #[test]
    fn objects_that_another_task_needs_stay() {
        let needs = |is_final| (is_final, vec!["s".into()], vec![]);
        let before = set(&[needs(false), needs(false)]);
        let after = set(&[needs(true), needs(false)]);
        assert_eq!(before, after);
        assert!(after.needs_secret("s"));
        assert!(!set(&[needs(true), needs(true)]).needs_secret("s"));
    }

    proptest! {
        #[test]
        fn the_set_is_exactly_what_running_tasks_refer_to(tasks in tasks()) {
            let set = set(&tasks);
            let live = || tasks.iter().filter(|task| !task.0);
            for id in ["a", "b", "c", "d", "e"] {
                let refers = |ids: &Vec<String>| ids.iter().any(|other| other == id);
                prop_assert_eq!(set.needs_secret(id), live().any(|task| refers(&task.1)));
                prop_assert_eq!(set.needs_config(id), live().any(|task| refers(&task.2)));
            }
        }
    }
}
