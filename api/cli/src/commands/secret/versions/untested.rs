//! Tells the operator when a safe rollout passed without evidence that a program read the value.

use std::collections::BTreeMap;

use waxseal_api_types::versions::{ReadStatus, Versions};

use crate::{commands::secret::Kind, output::shown};

/// Returns a message for each service in which no task is known to have read the current version.
pub(super) fn messages(kind: Kind, found: &Versions) -> Vec<String> {
    let mut services = BTreeMap::<_, ReadStatus>::new();
    for task in found.tasks.iter().filter(|it| it.version == found.version) {
        let best = services.entry(shown(&task.service)).or_default();
        if task.read == ReadStatus::Read || *best == ReadStatus::Unknown {
            *best = task.read;
        }
    }
    let value = format!("version {} of {}", found.version, shown(&found.name));
    let message = |(service, read)| match read {
        ReadStatus::Read => None,
        ReadStatus::Unknown => Some(format!(
            "note: Waxseal can't tell whether service {service} has read {value}, so the value may \
             be untested"
        )),
        ReadStatus::Unread => Some(format!(
            "warning: service {service} hasn't read {value}, so the value is untested"
        )),
    };
    let is_unread = services
        .values()
        .any(|status| *status == ReadStatus::Unread);
    let fixes = format!(
        "hint: to test the value now, send {} again by running `waxseal {} update` with \
         --safe, --replace, and your other flags; for future updates, add the service label \
         waxseal.secrets=rolling, or waxseal.secrets.signal=HUP if the program reloads on that \
         signal",
        shown(&found.name),
        kind.noun
    );
    let messages = services.into_iter().filter_map(message);
    messages.chain(is_unread.then_some(fixes)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::secret::SECRET;

    #[test]
    fn each_service_is_judged_by_its_own_tasks() {
        let tasks = [
            ("a", 2, "unread"),
            ("a", 2, "read"),
            ("b", 1, "read"),
            ("b", 2, "unknown"),
            ("b", 2, "unread"),
            ("c", 2, "a future value"),
        ];
        let tasks = tasks.map(|task| json!({"service": task.0, "version": task.1, "read": task.2}));
        let found = json!({"name": "pw", "version": 2, "tasks": tasks});
        let messages = messages(SECRET, &serde_json::from_value(found).unwrap());
        let [b, c, fixes] = &messages[..] else {
            panic!("{messages:?}");
        };
        assert!(b.starts_with("warning: service b hasn't read version 2 of pw"));
        assert!(
            fixes.contains(
                "send pw again by running `waxseal secret update` with --safe, --replace"
            )
        );
        assert!(c.starts_with("note: Waxseal can't tell whether service c"));
    }
}
