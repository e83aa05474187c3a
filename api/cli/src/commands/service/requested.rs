//! Checks that a service still has the settings that a command requested.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use waxseal_api_types::docker::ServiceSpec;

/// The settings that a command depends on. They can contain credentials.
pub(super) struct Requested {
    before: Value,
    after: Value,
    /// The paths of settings that must match even if the command didn't change them.
    pinned: Vec<Vec<String>>,
}

impl Requested {
    /// Requires every setting that differs between the two specs.
    pub(super) fn new(before: &ServiceSpec, after: &ServiceSpec) -> Requested {
        Requested {
            before: json!(before),
            after: json!(after),
            pinned: Vec::new(),
        }
    }

    /// Requires every setting under `path` to keep its value, even if the command didn't change it.
    /// If `path` is unset, it must stay unset.
    pub(super) fn pin(&mut self, path: &[&str]) {
        self.pinned
            .push(path.iter().map(|path| (*path).to_owned()).collect());
    }

    /// Returns the path of the first setting that `stored` no longer has.
    pub(super) fn replaced_in(&self, stored: &ServiceSpec) -> Option<String> {
        let stored = json!(stored);
        let is_set =
            |spec: &Value, path: &[String]| !path.iter().fold(spec, |it, key| &it[key]).is_null();
        let restored = self
            .pinned
            .iter()
            .find(|path| !is_set(&self.after, path) && is_set(&stored, path));
        restored
            .map(|path| path.join("."))
            .or_else(|| self.compare(&[], &self.before, &self.after, &stored))
    }

    fn compare(
        &self,
        path: &[String],
        before: &Value,
        after: &Value,
        stored: &Value,
    ) -> Option<String> {
        if before.is_object() || after.is_object() {
            let objects = [before, after].into_iter().filter_map(Value::as_object);
            let keys: BTreeSet<_> = objects.flat_map(|object| object.keys()).collect();
            return keys.into_iter().find_map(|key| {
                let path = [path, std::slice::from_ref(key)].concat();
                self.compare(&path, &before[key], &after[key], &stored[key])
            });
        }
        let is_pinned = !after.is_null() && self.pinned.iter().any(|other| path.starts_with(other));
        // A confined stack's rules add constraints of their own.
        let matches = if path.ends_with(&["Placement".into(), "Constraints".into()]) {
            let has = |list, item| items(list).contains(item);
            (items(before).iter().chain(items(after)))
                .all(|item| has(after, item) == has(stored, item))
        } else {
            after == stored
        };
        (!matches && (is_pinned || before != after)).then(|| path.join("."))
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(labels: &str, constraints: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.labels
            .extend(labels.chars().map(|c| (c.into(), String::new())));
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints = constraints.chars().map(String::from).collect();
        spec
    }

    #[test]
    fn only_the_requested_changes_must_survive() {
        let requested = Requested::new(&spec("ab", "xy"), &spec("bc", "yz"));
        let constraints = Some("TaskTemplate.Placement.Constraints");
        for (stored, expected) in [
            (spec("abc", "yz"), Some("Labels.a")),
            (spec("", "yz"), Some("Labels.c")),
            (spec("bc", "xyz"), constraints),
            (spec("bc", "y"), constraints),
            (spec("bc", "yz"), None),
            (spec("cd", "zyw"), None),
        ] {
            assert_eq!(requested.replaced_in(&stored).as_deref(), expected);
        }
    }

    #[test]
    fn a_pinned_setting_must_survive_even_if_it_did_not_change() {
        let mut requested = Requested::new(&spec("ab", ""), &spec("ab", ""));
        requested.pin(&["Labels", "b"]);
        assert_eq!(requested.replaced_in(&spec("a", "")).unwrap(), "Labels.b");
        assert_eq!(requested.replaced_in(&spec("b", "")), None);
    }
}
