//! Tells the operator how to finish a restore.

use waxseal_api_types::backup::{Restored, RootOutcome};
use waxseal_client::Client;
use waxseal_cluster::shell_word;

use crate::{
    failure::Failure,
    output::{self, shown},
};

/// Prints the steps that apply to this cluster, and then the other changes. `approves` is true if
/// the command is about to approve the workers.
pub(super) async fn print(
    client: &Client,
    restored: &Restored,
    approves: bool,
) -> Result<(), Failure> {
    let mut unreported = Vec::new();
    // If this request fails, `waxseal node approve` still warns about these workers.
    if restored.waiting > 0
        && let Ok(returns) = client.returns().await
    {
        let nodes = returns.nodes.iter().filter(|it| it.cannot_report_values);
        unreported.extend(nodes.map(|it| it.hostname.clone()));
    }
    output::line("\nNext steps:\n")?;
    for (number, step) in (1..).zip(steps(restored, &unreported, approves)) {
        output::line(format!("{number}. {}", step.replace('\n', "\n   ")))?;
    }
    output::line("\nOther changes:\n")?;
    if restored.root == RootOutcome::Rotating {
        output::line(
            "- the root is being rotated; if you used your own, switch back with `waxseal ca \
             rotate --cert CERT --key KEY`",
        )?;
    }
    (restored.changes.iter()).try_for_each(|change| output::line(format!("- {}", shown(change))))
}

/// Every step that saves data comes before the steps that stop tasks. `unreported` has the
/// hostnames of the workers that can't report their tasks' values.
fn steps(restored: &Restored, unreported: &[String], approves: bool) -> Vec<String> {
    let mut steps = Vec::new();
    if !restored.former_managers.is_empty() {
        steps.push(format!(
            "Don't start or unlock the previous managers, even if their status tells you to: {}",
            shown(&restored.former_managers.join(", "))
        ));
    }
    let has_workers = restored.workers > 0;
    let about_workers = |text| if has_workers { text } else { "" };
    steps.push(format!(
        "Remove anything that you had deleted since the backup. Check `waxseal node ls`, `waxseal \
         secret ls`,\nand `waxseal service ls`{}.",
        about_workers(", whose task counts are from the backup until the workers reconnect")
    ));
    if !unreported.is_empty() {
        steps.push(format!(
            "Copy the secrets from the tasks on {}, because the following steps can stop \
             them.\n`waxseal node returns` prints the command.",
            shown(&unreported.join(", "))
        ));
    }
    if restored.root == RootOutcome::Replaced {
        steps.push(format!(
            "The backup's CA has expired or its key is external, so a new root was generated. To \
             use your\nown CA, run `waxseal ca rotate --cert CHAIN --key KEY`.{}",
            about_workers(
                " Then make any stock Docker Engines\nand any workers that this restore removed \
                 leave and join again."
            )
        ));
    }
    if let Some(address) = restored.new_address.as_ref().filter(|_| has_workers) {
        let stock = match unreported {
            [] => "",
            _ => "\nA stock Docker Engine must leave and join again instead.",
        };
        steps.push(format!(
            "Give each worker this manager's address. On each worker, run:\n    waxseal manager \
             peer {}{stock}",
            shell_word(address)
        ));
    }
    if has_workers {
        steps.push(format!(
            "If a worker joined after the backup, or its `waxseal status` suggests a rejoin, run \
             this there\nbefore you approve it, or its tasks are replaced. `waxseal swarm \
             join-token worker` shows TOKEN.\n    waxseal node rejoin --token TOKEN {}",
            (restored.new_address.as_ref()).map_or("THIS_HOST:PORT".to_owned(), shell_word)
        ));
    } else {
        steps.push(
            "If a node joined after the backup, run `waxseal status` on it, and follow the steps."
                .to_owned(),
        );
    }
    if restored.waiting > 0 && !approves {
        let waiting = match restored.waiting {
            1 => "1 worker is waiting".to_owned(),
            count => format!("{count} workers are waiting"),
        };
        steps.push(format!(
            "Approve the workers ({waiting}). This stops the tasks that started after the \
             backup.\nIf a worker has newer secrets, the command shows how to save them first.\n    \
             waxseal node approve --restored"
        ));
    }
    if !restored.former_managers.is_empty() {
        steps.push(
            "If a previous manager is still running, copy its tasks' secrets with\n`waxseal node \
             export-values FILE`, or with `waxseal node copy-file` if it is locked.\nThen run \
             `waxseal swarm leave --force` on it, and join it again."
                .to_owned(),
        );
    }
    steps.push(
        "If the backup or a previous manager's disk may have leaked, run:\n    waxseal swarm \
         rotate-keys --compromised"
            .to_owned(),
    );
    steps.push(
        match restored.root {
            RootOutcome::Rotating => {
                "Run `waxseal ca status --wait`, and then create a new backup."
            }
            _ => "Create a new backup.",
        }
        .to_owned(),
    );
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_copied_before_any_step_that_stops_tasks() {
        let restored = Restored {
            workers: 1,
            waiting: 1,
            former_managers: vec!["m1".into()],
            new_address: Some("192.0.2.9:2377".into()),
            root: RootOutcome::Replaced,
            ..Restored::default()
        };
        let steps = steps(&restored, &["stock1".into()], false);
        let order = [
            "Don't start or unlock",
            "task counts are from the backup",
            "tasks on stock1",
            "ca rotate",
            "manager peer 192.0.2.9:2377",
            "node rejoin --token TOKEN 192.0.2.9:2377",
            "approve --restored",
            "swarm leave",
            "new backup",
        ];
        let order = order.map(|text| steps.iter().position(|step| step.contains(text)).unwrap());
        assert!(order.is_sorted(), "{steps:#?}");
    }

    #[test]
    fn steps_that_do_not_apply_are_omitted() {
        let restored = Restored {
            workers: 1,
            root: RootOutcome::Kept,
            ..Restored::default()
        };
        let steps = steps(&restored, &[], false).join("\n");
        for text in ["stock", "manager peer", "--restored", "waxseal ca "] {
            assert!(!steps.contains(text), "{text}: {steps}");
        }
    }

    #[test]
    fn a_backup_without_workers_has_no_steps_about_them() {
        for root in [RootOutcome::Rotating, RootOutcome::Replaced] {
            let restored = Restored {
                former_managers: vec!["m1".into()],
                new_address: Some("192.0.2.9:2377".into()),
                root,
                ..Restored::default()
            };
            let steps = steps(&restored, &[], false).join("\n");
            assert!(!steps.contains("worker"), "{steps}");
        }
    }
}
