//! Follows a move until it is complete, and prints what changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::discriminant,
    time::Duration,
};

use tokio::time::Instant;
use waxseal_api_types::{
    Concealed,
    docker::{LocalNodeState, NodeRole},
    takeover::{MoveState, Phase, RunRequest, TakeoverNode, TakeoverStatus},
};
use waxseal_autolock::unlock::saved_text::EntryKind;
use waxseal_client::Client;
use zeroize::Zeroizing;

use crate::{
    failure::{Exit, Failure},
    input::KeyFile,
    output::{self, shown},
    wait::Wait,
};

/// Timeout for workers after the managers have moved. An engine retries at least every 8 seconds.
const WORKER_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a starting daemon's temporary states, such as being locked before it unlocks itself.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// One direction of a move.
pub(super) struct Move {
    command: &'static str,
    /// The phases in which the move is in progress.
    phases: &'static [Phase],
    /// The phase once control has passed.
    goal: Phase,
}

pub(super) static RUN: Move = Move {
    command: "waxseal takeover run",
    phases: &[Phase::Waiting, Phase::Locked, Phase::Switching],
    goal: Phase::Taken,
};

pub(super) static BACK: Move = Move {
    command: "waxseal takeover back",
    phases: &[Phase::BackWaiting, Phase::BackLocked, Phase::BackSwitching],
    goal: Phase::Returned,
};

/// The state of a move, which determines whether the command keeps waiting.
#[derive(Debug)]
enum Progress {
    Complete,
    /// The managers are moving or waiting for the operator, which can take any amount of time.
    Managers,
    /// These workers haven't reconnected. Empty if this host can't list the nodes.
    Workers(Vec<String>),
    Canceled,
    Locked,
}

impl Move {
    /// Returns true if the operator has already confirmed this move on this host.
    pub(super) fn has_started(&self, status: &TakeoverStatus) -> bool {
        let is_unconfirmed =
            |node: &TakeoverNode| node.local && node.progress == MoveState::Unconfirmed;
        self.covers(&status.phase) && !status.nodes.iter().any(is_unconfirmed)
    }

    pub(super) fn covers(&self, phase: &Phase) -> bool {
        *phase == self.goal || self.phases.contains(phase)
    }

    /// Waits for the move to complete. `before` is the status when the command started.
    pub(super) async fn watch(
        &self,
        client: &Client,
        before: &TakeoverStatus,
        timeout: Option<Duration>,
    ) -> Result<(), Failure> {
        let command = self.command;
        output::line(if before.phase == self.goal {
            "This host has already completed the move. Checking the nodes.\n".to_owned()
        } else {
            let start = if self.has_started(before) {
                "This move is already in progress."
            } else {
                "\nStarted."
            };
            format!(
                "{start} If you interrupt this command, the move continues.\nTo watch it again, \
                 run `{command}`. To withdraw while it waits for other managers,\nrun `waxseal \
                 takeover cancel`.\n"
            )
        })?;
        self.follow(client, timeout).await
    }

    /// Prints the progress until the move is complete.
    pub(super) async fn follow(
        &self,
        client: &Client,
        timeout: Option<Duration>,
    ) -> Result<(), Failure> {
        let mut report = Report::default();
        let mut keys = Vec::new();
        let mut since = (discriminant(&Progress::Managers), Instant::now());
        let mut wait = Wait::new("the move", timeout).hint(format!(
            "the move continues while the daemon is running; run `{}` to watch it again",
            self.command
        ));
        // A check may prompt for the unlock key.
        wait.check_timeout = Duration::MAX;
        wait.until(async |_| {
            let progress = match client.takeover_status().await {
                Ok(status) => {
                    let changes = report.changes(self, &status);
                    changes.iter().try_for_each(output::line)?;
                    let needs_key = status.phase.is_locked();
                    if needs_key {
                        send_key(client, &mut keys).await?;
                    }
                    match self.progress(&status, &report.seen_online) {
                        Progress::Complete => return print_warnings(&status).map(Some),
                        _ if !needs_key && is_locked(client).await => Progress::Locked,
                        progress => progress,
                    }
                }
                Err(_) if is_locked(client).await => Progress::Locked,
                Err(error) => {
                    // After a restart, the daemon needs time to settle again.
                    since = (discriminant(&Progress::Managers), Instant::now());
                    return Err(error.into());
                }
            };
            if discriminant(&progress) != since.0 {
                since = (discriminant(&progress), Instant::now());
            }
            // With --timeout, the workers get as much time as the operator allows.
            if timeout.is_none() || !matches!(progress, Progress::Workers(_)) {
                self.check_patience(progress, since.1.elapsed())?;
            }
            Ok(None)
        })
        .await
    }

    fn progress(&self, status: &TakeoverStatus, seen_online: &BTreeSet<String>) -> Progress {
        if !self.covers(&status.phase) {
            return Progress::Canceled;
        }
        // A worker that goes down during the move has failed to reconnect.
        let pending = status.nodes.iter().filter(|node| match node.progress {
            MoveState::Done => false,
            MoveState::Down => seen_online.contains(&node.id),
            _ => true,
        });
        let (managers, workers): (Vec<_>, Vec<_>) =
            pending.partition(|node| node.role == NodeRole::Manager);
        if status.phase != self.goal || !managers.is_empty() {
            Progress::Managers
        } else if workers.is_empty() && !status.nodes.is_empty() {
            Progress::Complete
        } else {
            Progress::Workers(workers.into_iter().map(name).collect())
        }
    }

    /// Fails if the move has been stuck at `progress` for too long.
    fn check_patience(&self, progress: Progress, waited: Duration) -> Result<(), Failure> {
        let again = format!("then run `{}` again", self.command);
        Err(match progress {
            Progress::Workers(names) if waited >= WORKER_TIMEOUT && names.is_empty() => {
                Failure::refused("this host has moved, but it can't list the swarm's nodes").hint(
                    format!("check that the other managers are running, {again}"),
                )
            }
            Progress::Workers(names) if waited >= WORKER_TIMEOUT => Failure::refused(format!(
                "the managers have moved, but these workers didn't reconnect within {} s: {}",
                WORKER_TIMEOUT.as_secs(),
                names.join(", ")
            ))
            .hint(format!(
                "check that their engines are running and can reach the managers, {again}"
            )),
            Progress::Canceled if waited >= SETTLE_TIMEOUT => {
                Failure::refused("the move was canceled")
                    .hint("run `waxseal takeover status` to see who controls the swarm")
            }
            Progress::Locked if waited >= SETTLE_TIMEOUT => {
                Failure::new(Exit::Locked, "this manager restarted and is locked")
                    .hint(format!("run `waxseal unlock`, {again}"))
            }
            _ => return Ok(()),
        })
    }
}

/// Remembers what was printed, so that only changes are printed.
#[derive(Default)]
struct Report {
    activity: String,
    problem: String,
    progress: BTreeMap<String, MoveState>,
    /// IDs of the nodes that were online at some point.
    seen_online: BTreeSet<String>,
}

impl Report {
    fn changes(&mut self, direction: &Move, status: &TakeoverStatus) -> Vec<String> {
        let mut lines = Vec::new();
        if status.activity != self.activity && !status.activity.is_empty() {
            lines.push(shown(&status.activity));
            (self.activity, self.problem) = (status.activity.clone(), String::new());
        }
        // The daemon clears a problem before each retry, so its absence isn't a change.
        if let Some(problem) = status.problem.as_ref().filter(|it| **it != self.problem) {
            lines.push(format!(
                "problem: {} (the daemon keeps trying)",
                shown(problem)
            ));
            self.problem.clone_from(problem);
        }
        for node in &status.nodes {
            if node.progress != MoveState::Down {
                self.seen_online.insert(node.id.clone());
            }
            let old = self.progress.insert(node.id.clone(), node.progress.clone());
            if old.as_ref() != Some(&node.progress) {
                let text = match node.progress {
                    MoveState::Unconfirmed => format!("run `{}` on that host", direction.command),
                    _ => shown(node.progress.as_str()),
                };
                let role = shown(node.role.as_str());
                lines.push(format!("{role} {}: {text}", name(node)));
            }
        }
        lines
    }
}

fn name(node: &TakeoverNode) -> String {
    shown(if node.hostname.is_empty() {
        &node.id
    } else {
        &node.hostname
    })
}

fn print_warnings(status: &TakeoverStatus) -> Result<(), Failure> {
    if let Some(warning) = &status.warning {
        output::line(format!("\nWarning: {}", shown(warning)))?;
    }
    let nodes = status.nodes.iter();
    let offline = nodes.filter(|node| node.progress == MoveState::Down);
    let offline: Vec<_> = offline.map(name).collect();
    if offline.is_empty() {
        return Ok(());
    }
    output::line(format!(
        "\nThe move didn't wait for these offline nodes: {}",
        offline.join(", ")
    ))
}

async fn is_locked(client: &Client) -> bool {
    let status = client.status().await;
    status.is_ok_and(|status| status.state == LocalNodeState::Locked)
}

/// Gives the unlock key to a daemon that restarted during the takeover. `keys` keeps the input for
/// another restart, because a pipe can be read only once.
async fn send_key(client: &Client, keys: &mut Vec<Zeroizing<String>>) -> Result<(), Failure> {
    if keys.is_empty() {
        output::line("the daemon restarted and needs the swarm's unlock key to continue")?;
        *keys = KeyFile::from_stdin("unlock key")?.entries(EntryKind::UnlockKey)?;
    }
    let mut rejection = Failure::new(Exit::Locked, "the move needs the swarm's unlock key")
        .hint("run this command in a terminal, or pipe the key to its standard input");
    for key in keys.iter().filter(|key| !key.is_empty()) {
        let body = RunRequest {
            unlock_key: Some(Concealed(key.clone())),
        };
        let sent = client.take_over(&body).await;
        match sent.map_err(Failure::from) {
            Err(failure) if failure.exit != Exit::Unreachable => {
                // A rejected key must end the wait, whatever the status code is.
                rejection = Failure {
                    is_transient: false,
                    ..failure
                };
            }
            // The next poll shows whether the daemon still needs the key.
            _ => return Ok(()),
        }
    }
    Err(rejection)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a status from nodes such as `m1:done`. `m1` is local, and `w` starts a worker's name.
    fn status(phase: &str, nodes: &[&str]) -> TakeoverStatus {
        let node = |text: &&str| {
            let (name, progress) = text.split_once(':').unwrap();
            TakeoverNode {
                id: format!("id-{name}"),
                hostname: name.to_owned(),
                role: if name.starts_with('w') {
                    NodeRole::Worker
                } else {
                    NodeRole::Manager
                },
                local: name == "m1",
                progress: progress.to_owned().into(),
            }
        };
        TakeoverStatus {
            phase: phase.to_owned().into(),
            nodes: nodes.iter().map(node).collect(),
            ..TakeoverStatus::default()
        }
    }

    #[test]
    fn another_hosts_confirmation_does_not_confirm_this_host() {
        assert!(!BACK.has_started(&status("back-waiting", &["m1:unconfirmed", "m2:waiting"])));
        assert!(BACK.has_started(&status("back-waiting", &["m1:waiting", "m2:unconfirmed"])));
        assert!(!BACK.has_started(&status("taken", &["m1:done"])));
        assert!(!RUN.has_started(&status("returned", &["m1:done"])));
        assert!(RUN.has_started(&status("locked", &[])));
    }

    #[test]
    fn a_move_is_complete_only_when_every_online_node_is_done() {
        let seen_online = BTreeSet::from(["id-w1".to_owned()]);
        for (phase, nodes, expected) in [
            ("none", &[][..], "Canceled"),
            ("switching", &["m1:done"], "Managers"),
            ("taken", &["m1:done", "m2:moving", "w1:moving"], "Managers"),
            ("taken", &[], "Workers([])"),
            ("taken", &["m1:done", "w1:moving"], r#"Workers(["w1"])"#),
            ("taken", &["m1:done", "w1:down"], r#"Workers(["w1"])"#),
            ("taken", &["m1:done", "w1:done", "w2:down"], "Complete"),
        ] {
            let progress = RUN.progress(&status(phase, nodes), &seen_online);
            assert_eq!(format!("{progress:?}"), expected, "{phase} {nodes:?}");
        }
    }

    #[test]
    fn only_the_wait_for_managers_is_unlimited() {
        let hour = Duration::from_hours(1);
        assert!(RUN.check_patience(Progress::Managers, hour).is_ok());
        let stuck = || {
            [
                (
                    Progress::Workers(vec!["w1".to_owned()]),
                    Exit::Refused,
                    ": w1",
                ),
                (Progress::Canceled, Exit::Refused, "canceled"),
                (Progress::Locked, Exit::Locked, "locked"),
            ]
        };
        for (progress, ..) in stuck() {
            assert!(RUN.check_patience(progress, Duration::from_secs(1)).is_ok());
        }
        for (progress, exit, end) in stuck() {
            let failure = RUN.check_patience(progress, hour).unwrap_err();
            assert!(
                failure.exit == exit && failure.message.ends_with(end),
                "{failure:?}"
            );
        }
    }

    #[test]
    fn only_changes_are_printed() {
        let mut report = Report::default();
        let first = status("waiting", &["m1:waiting", "m2:unconfirmed"]);
        let expected = [
            "manager m1: waiting",
            "manager m2: run `waxseal takeover run` on that host",
        ];
        assert_eq!(report.changes(&RUN, &first), expected);
        assert!(report.changes(&RUN, &first).is_empty());
        let second = TakeoverStatus {
            problem: Some("disk\u{1b} full".to_owned()),
            ..status("waiting", &["m1:waiting", "m2:waiting"])
        };
        let expected = [
            "problem: disk\\u{1b} full (the daemon keeps trying)",
            "manager m2: waiting",
        ];
        assert_eq!(report.changes(&RUN, &second), expected);
        assert!(report.changes(&RUN, &second).is_empty());
    }
}
