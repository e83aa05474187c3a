//! `waxseal status --wait`: waits until it is safe to reboot the next host.

use std::time::Duration;

use waxseal_api_types::{
    WarningCode,
    docker::{LocalNodeState, Reachability},
    managers::{Manager, Managers},
    status::{LocalRole, NodeStatus},
};
use waxseal_client::Client;
use waxseal_cluster::counted;

use crate::{
    failure::{Exit, Failure},
    wait::Wait,
};

/// Each check on a manager opens a connection to every other manager.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until this node is ready and, on a manager, the cluster can lose another manager.
pub(super) async fn wait(client: &Client, timeout: Option<Duration>) -> Result<(), Failure> {
    let wait = Wait::new("this node to be ready", timeout)
        .hint("run `waxseal status` to see the cause and the fix before you reboot another host")
        .every(POLL_INTERVAL);
    wait.until(async |wait| {
        let status = client.status().await?;
        if status.state == LocalNodeState::Locked {
            if status.unlocking && !wait.is_late() {
                wait.note("this manager is trying to unlock automatically");
                return Ok(None);
            }
            // An operator may unlock it, or a key command that failed at boot may work later.
            return Err(Failure::new(Exit::Locked, "this manager is locked").transient());
        }
        client.health().await?;
        let mut obstacle = node_obstacle(&status);
        if obstacle.is_none() && status.role != Some(LocalRole::Worker) {
            obstacle = quorum_obstacle(&client.managers().query("probe=true").await?);
        }
        obstacle.iter().for_each(|obstacle| wait.note(obstacle));
        Ok(obstacle.is_none().then_some(()))
    })
    .await
}

/// Returns the reason why a node isn't ready, even if it passes its health check.
fn node_obstacle(status: &NodeStatus) -> Option<String> {
    let is_current = status
        .group
        .as_ref()
        .is_some_and(|it| it.managers_up.is_some());
    let obstacle = match (&status.role, &status.engine) {
        (None | Some(LocalRole::BecomingManager), _) => "this node is starting",
        (Some(LocalRole::Manager), _) if !is_current => {
            "this manager hasn't caught up with a leader"
        }
        _ if status.has_session == Some(false) => "this node has no session with a manager",
        (_, Some(engine)) if let Some(problem) = &engine.problem => problem,
        (_, Some(engine)) if !engine.connected || engine.version.is_none() => {
            "Docker Engine isn't connected"
        }
        (_, Some(engine)) if engine.catching_up => "Docker Engine is checking this node's tasks",
        // The leader can reach managers that can't elect a new one without it.
        _ if let Some(text) = broken_link(status) => text,
        _ => return None,
    };
    Some(obstacle.to_owned())
}

fn broken_link(status: &NodeStatus) -> Option<&str> {
    let own = status
        .warning_details
        .iter()
        .map(|it| (it.code, &it.message));
    let mut all = own.chain(status.findings.iter().map(|it| (it.code, &it.explanation)));
    Some(
        all.find(|(code, _)| *code == WarningCode::ManagerLinkDown)?
            .1,
    )
}

/// Returns the reason why the cluster can't lose another manager.
fn quorum_obstacle(group: &Managers) -> Option<String> {
    if group.leader.is_none() {
        return Some("this manager isn't in contact with a leader".to_owned());
    }
    let is_up = |it: &&Manager| it.reachability == Reachability::Reachable && !it.unwritable;
    let voters = group.managers.iter().filter(|it| it.voter);
    let (up, down): (Vec<_>, Vec<_>) = voters.partition(is_up);
    let name = |it: &&Manager| {
        if it.hostname.is_empty() {
            it.addr.clone()
        } else {
            it.hostname.clone()
        }
    };
    group.quorum.is_at_risk(up.len()).then(|| {
        format!(
            "the cluster can't lose another manager, with {} of {} up; waiting for {}",
            up.len(),
            counted(group.quorum.voters, "manager"),
            Vec::from_iter(down.iter().map(name)).join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};
    use waxseal_api_types::managers::Quorum;

    use super::*;

    #[test]
    fn a_node_is_ready_only_when_all_of_its_parts_are() {
        let engine = |connected, problem: Option<&str>| json!({"version": "28", "connected": connected, "problem": problem});
        for (field, value, is_ready) in [
            ("role", Value::Null, false),
            ("role", json!("becoming a manager"), false),
            ("group", json!({"leader": "a"}), false),
            ("has_session", json!(false), false),
            ("engine", engine(false, None), false),
            ("engine", engine(true, Some("hung")), false),
            ("engine", json!({"connected": true}), false),
            (
                "engine",
                json!({"version": "28", "connected": true, "catching_up": true}),
                false,
            ),
            ("findings", json!([{"code": "manager_link_down"}]), false),
            ("engine", engine(true, None), true),
            ("role", json!("worker"), true),
        ] {
            let mut status = json!({"role": "manager", "group": {"managers_up": 3}});
            status[field] = value;
            let obstacle = node_obstacle(&from_value(status.clone()).unwrap());
            assert_eq!(obstacle.is_none(), is_ready, "{status}");
        }
    }

    #[test]
    fn only_voters_that_can_store_changes_count_toward_the_quorum() {
        // Each letter is a manager that is up, down, unknown, full, or a learner.
        let is_safe = |letters: &str, leader: Option<&str>| {
            let manager = |letter| Manager {
                voter: letter != 'l',
                unwritable: letter == 'f',
                reachability: match letter {
                    'd' => Reachability::Unreachable,
                    '?' => Reachability::Unknown,
                    _ => Reachability::Reachable,
                },
                ..Manager::default()
            };
            let group = Managers {
                leader: leader.map(str::to_owned),
                quorum: Quorum::of(letters.replace('l', "").len()),
                managers: letters.chars().map(manager).collect(),
                ..Managers::default()
            };
            quorum_obstacle(&group).is_none()
        };
        for letters in ["ud", "uud", "uu?", "uuf", "uudl", "uuud", "uuudd"] {
            assert!(!is_safe(letters, Some("a")), "{letters}");
        }
        for letters in ["u", "uu", "uuu", "uuul", "uuuu", "uuuud", "uuuuudd"] {
            assert!(is_safe(letters, Some("a")), "{letters}");
            assert!(!is_safe(letters, None), "{letters}");
        }
    }
}
