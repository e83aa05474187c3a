//! Tells the operator when a safe rollout passed without evidence that a program read the value.

use std::collections::BTreeMap;

use waxseal_api_types::versions::{ReadStatus, Versions};

use crate::{commands::secret::Kind, output::shown};

/// Returns a message for each service in which no task is known to have read the current version,
/// followed by a hint if a restart could help. `was_replaced` is true after `--replace`.
pub(super) fn messages(kind: Kind, found: &Versions, was_replaced: bool) -> Vec<String> {
    let mut services = BTreeMap::<_, ReadStatus>::new();
    for task in found.tasks.iter().filter(|it| it.version == found.version) {
        let best = services.entry(shown(&task.service)).or_default();
        if task.read == ReadStatus::Read || *best == ReadStatus::Unknown {
            *best = task.read;
        }
    }
    let any = |wanted| services.values().any(|status| *status == wanted);
    let (is_tested, is_unread) = (any(ReadStatus::Read), any(ReadStatus::Unread));
    let value = format!("version {} of {}", found.version, shown(&found.name));
    let result = |untested| {
        if is_tested {
            "but another service has read it"
        } else {
            untested
        }
    };
    let message = |(service, read)| match read {
        ReadStatus::Read => None,
        ReadStatus::Unknown => Some(format!(
            "note: Waxseal can't tell whether service {service} has read {value}, {}",
            result("so the value may be untested")
        )),
        ReadStatus::Unread => Some(format!(
            "warning: service {service} hasn't read {value}, {}",
            result("so the value is untested")
        )),
    };
    // `--replace` restarts every service, including those that already use the value.
    let fix = if is_tested {
        "restart a service only if it needs the new value, with `docker service update \
         --force SERVICE`"
            .to_owned()
    } else {
        format!(
            "to test the value by restarting its services, send {} again by running `waxseal {} \
             update` with --safe, --replace, and your other flags",
            shown(&found.name),
            kind.noun
        )
    };
    let hint = format!(
        "hint: {fix}; for future updates of such a service, add the label waxseal.secrets=rolling, \
         or waxseal.secrets.signal=HUP if the program reloads on that signal"
    );
    let messages = services.into_iter().filter_map(message);
    let hint = (is_unread && !was_replaced).then_some(hint);
    messages.chain(hint).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::secret::SECRET;

    /// Each task has a service, a version, and a read status. The current version is 2.
    fn judge(tasks: &[(&str, u64, &str)], was_replaced: bool) -> Vec<String> {
        let tasks = tasks.iter();
        let tasks = tasks.map(|it| json!({"service": it.0, "version": it.1, "read": it.2}));
        let tasks = Vec::from_iter(tasks);
        let found = json!({"name": "pw", "version": 2, "tasks": tasks});
        messages(
            SECRET,
            &serde_json::from_value(found).unwrap(),
            was_replaced,
        )
    }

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
        let messages = judge(&tasks, false);
        let [b, c, _hint] = &messages[..] else {
            panic!("{messages:?}");
        };
        assert!(b.starts_with("warning: service b hasn't read version 2 of pw"));
        assert!(c.starts_with("note: Waxseal can't tell whether service c"));
    }

    #[test]
    fn replacing_tasks_is_suggested_only_if_that_would_test_the_value() {
        let said = judge(&[("api", 1, "read"), ("db", 2, "unread")], false).join("\n");
        let resend = "send pw again by running `waxseal secret update` with --safe, --replace";
        assert!(said.contains("is untested") && said.contains(resend));
        for (tasks, was_replaced) in [
            (&[("api", 2, "read"), ("db", 2, "unread")][..], false),
            (&[("db", 2, "unread")], true),
        ] {
            let said = judge(tasks, was_replaced).join("\n");
            assert!(said.contains("service db hasn't read"), "{said}");
            assert!(!said.contains("--replace"), "{said}");
            assert_eq!(said.contains("untested"), was_replaced, "{said}");
        }
    }
}
