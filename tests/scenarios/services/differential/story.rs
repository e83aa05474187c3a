//! Generates the changes to one service.
//!
//! Stock Swarm updates slots in random order, so a story interrupts an update only while all
//! replicas are alike. The next change then makes them alike again. Stories also avoid the
//! differences in `docs/reference/docker-compatibility.md`.

use serde_json::{Value, json};
use waxseal_tests::Random;

const SECOND: u64 = 1_000_000_000;
/// Longer than any story.
const HOUR: u64 = 3600 * SECOND;
/// More than any update's parallelism. Stock Swarm notices a failure in an update's last batch only
/// after the delay.
const MIN_REPLICAS: usize = 3;
/// Number of episodes in a story. Each has up to three steps.
const EPISODES: usize = 3;
/// The variable that makes a release exit with an error.
pub(super) const BROKEN: &str = "BROKEN=1";

#[derive(Debug)]
pub(super) enum Action {
    /// Creates the service with this spec, or updates it.
    Deploy(Value),
    Rollback,
    /// Kills one of the service's containers.
    Kill,
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) action: Action,
    /// The state in which the service's update comes to rest, or `None` if there is no update.
    pub(super) state: Option<&'static str>,
    /// True if the step isn't over until a task has failed.
    pub(super) awaits_failure: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    Never,
    Soon,
    Late,
}

struct Story {
    random: Random,
    restart: Restart,
    spec: Value,
    steps: Vec<Step>,
}

/// Returns the steps for a seed. The first one creates a service with this name.
pub(super) fn steps(seed: u64, name: &str) -> Vec<Step> {
    let mut random = Random::new(seed, 0);
    let restart = [Restart::Never, Restart::Soon, Restart::Late][random.below(3)];
    let policy = match restart {
        Restart::Never => json!({"Condition": "none"}),
        Restart::Soon => json!({"Condition": "any", "Delay": 3 * SECOND}),
        Restart::Late => json!({"Condition": "on-failure", "Delay": HOUR}),
    };
    let script = "[ -z $BROKEN ] && exec sleep 1000; sleep 1; exit 1";
    let spec = json!({
        "Name": name,
        "Mode": {"Replicated": {"Replicas": MIN_REPLICAS}},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "bb:1",
                "Command": ["sh", "-c", script],
                "Env": ["RELEASE=0"],
                "StopGracePeriod": SECOND / 10,
            },
            "Networks": [{"Target": "host"}],
            "RestartPolicy": policy,
        },
        "EndpointSpec": {"Mode": "vip"},
        "RollbackConfig": {"Parallelism": 2, "Monitor": SECOND},
    });
    let mut story = Story {
        random,
        restart,
        spec,
        steps: Vec::new(),
    };
    story.deploy("create", None);
    for _ in 0..EPISODES {
        story.episode();
    }
    story.steps
}

impl Story {
    /// Adds steps that begin and end with `MIN_REPLICAS` running tasks of one release.
    fn episode(&mut self) {
        let working = self.spec.clone();
        match self.random.below(6) {
            0 => {
                self.slow_release(false, "pause");
                self.deploy("release slowly", Some("updating"));
                self.repair(working);
            }
            1 => {
                self.slow_release(false, "pause");
                self.scale(MIN_REPLICAS + 1);
                self.deploy("scale up and release slowly", Some("updating"));
                self.scale(MIN_REPLICAS);
                self.release();
                if self.restart == Restart::Never {
                    // Make stock Swarm forget the removed replica. See `repair` for the reason.
                    self.release();
                }
            }
            2 => {
                self.slow_release(true, "continue");
                self.deploy("release a crash and continue", Some("updating"));
                self.repair(working);
            }
            // In stock Swarm, an automatic rollback sometimes waits for the restart delay.
            3 if self.restart != Restart::Late => {
                self.slow_release(true, "rollback");
                self.deploy("release a crash and roll back", Some("rollback_completed"));
                self.spec = working;
            }
            3 | 4 => {
                self.slow_release(true, "pause");
                self.deploy("release a crash and pause", Some("paused"));
                self.repair(working);
            }
            _ => {
                self.spec["Labels"] = json!({"step": self.steps.len().to_string()});
                self.deploy("label", None);
                self.push("kill", Action::Kill, None, true);
                match self.restart {
                    Restart::Never => self.roll_back(working),
                    Restart::Soon | Restart::Late => self.release(),
                }
            }
        }
    }

    /// Ends an interrupted update.
    fn repair(&mut self, working: Value) {
        match self.random.below(3) {
            0 => self.roll_back(working),
            1 => self.release(),
            // Without restarts, stock Swarm doesn't always start a replica that is added again.
            _ if self.restart == Restart::Never => self.release(),
            _ => {
                self.spec = working;
                self.scale(0);
                self.deploy("scale to zero", None);
                self.scale(MIN_REPLICAS);
                self.deploy("scale up", None);
            }
        }
    }

    fn roll_back(&mut self, previous: Value) {
        self.spec = previous;
        let state = Some("rollback_completed");
        self.push("roll back", Action::Rollback, state, false);
    }

    fn release(&mut self) {
        self.next_release(false);
        self.spec["UpdateConfig"] = json!({
            "Parallelism": self.random.below(3),
            "Order": (["stop-first", "start-first"][self.random.below(2)]),
            "Monitor": SECOND,
        });
        self.deploy("release", Some("completed"));
    }

    /// Prepares an update that doesn't get past its first batch.
    fn slow_release(&mut self, is_broken: bool, failure_action: &str) {
        self.next_release(is_broken);
        self.spec["UpdateConfig"] = json!({
            "Parallelism": 1 + self.random.below(MIN_REPLICAS - 1),
            "FailureAction": failure_action,
            "Delay": HOUR,
            "Monitor": HOUR,
        });
    }

    fn next_release(&mut self, is_broken: bool) {
        let mut env = vec![format!("RELEASE={}", self.steps.len())];
        env.extend(is_broken.then(|| BROKEN.to_owned()));
        self.spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(env);
    }

    fn scale(&mut self, replicas: usize) {
        self.spec["Mode"]["Replicated"]["Replicas"] = json!(replicas);
    }

    fn deploy(&mut self, name: &'static str, state: Option<&'static str>) {
        let is_broken = self.spec["TaskTemplate"]["ContainerSpec"]["Env"][1] == BROKEN;
        let awaits_failure = is_broken && state == Some("updating");
        let action = Action::Deploy(self.spec.clone());
        self.push(name, action, state, awaits_failure);
    }

    fn push(
        &mut self,
        name: &'static str,
        action: Action,
        state: Option<&'static str>,
        awaits_failure: bool,
    ) {
        self.steps.push(Step {
            name,
            action,
            state,
            awaits_failure,
        });
    }
}
