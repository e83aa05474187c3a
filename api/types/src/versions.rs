//! Versions of secrets and configs, and the tasks that use them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Base64, DateTime, sources::SyncOutcome};

/// Changes that are applied atomically.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VersionsRequest {
    pub changes: Vec<VersionUpdate>,
    /// Tries the new data on one task of each service first and rolls it back if a task fails, even
    /// if the cluster's default or a service's labels say otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub safe: bool,
    /// Delivers the new data by replacing tasks, except for jobs and services with the `inplace` or
    /// `pin` policy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// States that the previous data no longer works, so there is no trial and no automatic
    /// rollback. Conflicts with `safe`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub immediate: bool,
    /// Creates the objects that don't exist. Every change must have `data`, and ID prefixes don't
    /// match. Configs are created one by one, after all changes have been checked.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub create: bool,
    /// Checks everything and reports the outcomes, but doesn't change anything.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// How the cluster rolls out new versions of secrets and configs by default.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretRollout {
    /// True for safe rollouts, and false if all tasks get a new version immediately.
    pub safe: Option<bool>,
}

/// A single change. Exactly one of `data`, `rollback`, `keep`, and `generate` must be set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VersionUpdate {
    /// The object's name or ID.
    pub name: String,
    /// The data for a new version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<Base64>,
    /// The version to roll back to, or 0 for the last version that wasn't rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<u64>,
    /// The number of versions to keep.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<u32>,
    /// Gives a secret that uses the `generate` driver a new value.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub generate: bool,
    /// Leaves a task's file unchanged if it may have data that the managers lost in a recovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_newer: bool,
    /// Accepts data that was already rejected, to save a task's value after a recovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_rejected: bool,
}

/// The current version after a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CurrentVersion {
    /// Empty for an object that a dry run would create.
    pub id: String,
    pub name: String,
    /// After a dry run, the version before the change.
    pub version: u64,
    /// `created`, `updated` if another version became current, or `unchanged`. After its wait, the
    /// CLI can also report `rolled_back`.
    pub outcome: SyncOutcome,
}

/// The versions of a secret or config.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Versions {
    pub id: String,
    pub name: String,
    /// The current version.
    pub version: u64,
    /// True if the cluster was recovered, and the current version was created after that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub changed_since_recovery: bool,
    /// All retained versions, newest first.
    pub versions: Vec<StoredVersion>,
    /// The unfinished tasks that use the object.
    pub tasks: Vec<TaskVersion>,
    /// How a task failed soon after it got the current version, or why no task of a service runs
    /// with that version. Empty if neither happened.
    pub failure: String,
    /// The number of failed tasks that are about to be restarted with the current version, plus
    /// the number of tasks whose exit may still cause the leader to reject that version.
    pub restarting: usize,
    /// True if the current version has a `problem` that the leader hasn't acted on yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rejection_pending: bool,
    /// The longest time that a service with pending tasks is configured to spend between two tasks:
    /// its delays plus its stop grace period.
    pub delay_secs: u64,
    /// The services and tasks that the current version's rollout skips, with the reasons.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

impl Versions {
    /// Returns the current version's details.
    pub fn current(&self) -> Option<&StoredVersion> {
        self.versions.iter().find(|it| it.version == self.version)
    }

    /// Summarizes the rollout of the current version.
    pub fn rollout(&self) -> Rollout {
        let mut rollout = Rollout {
            id: self.id.clone(),
            name: self.name.clone(),
            version: self.version,
            tasks: self.tasks.len(),
            rejected: self.current().is_some_and(StoredVersion::is_rejected),
            ..Rollout::default()
        };
        for task in &self.tasks {
            match task.progress(self.version) {
                Progress::UpToDate => rollout.updated_tasks += 1,
                Progress::Monitoring => {
                    rollout.updated_tasks += 1;
                    rollout.monitored_tasks += 1;
                }
                Progress::Updating => {}
                Progress::Blocked => rollout.blocked_tasks += 1,
            }
        }
        rollout
    }
}

/// One version of a secret or config.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoredVersion {
    pub version: u64,
    pub created_at: DateTime,
    /// Who created the version. Absent if it was created below feature level 11.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub created_by: String,
    pub bytes: usize,
    /// The number of tasks that have this version.
    pub tasks: usize,
    /// The reason that this version was rejected, or empty if it wasn't.
    pub problem: String,
    /// True if the version was created with a safe rollout.
    pub safe: bool,
    /// True if the secret's store or an immediate update has invalidated this value.
    pub invalidated: bool,
    /// True if the version is the self-signed certificate that a secret from an ACME source starts
    /// with.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub placeholder: bool,
}

impl StoredVersion {
    pub fn is_rejected(&self) -> bool {
        !self.problem.is_empty()
    }

    /// Returns the reason that the version isn't a working value, or an empty string.
    pub fn note(&self) -> &str {
        match self {
            _ if self.placeholder => "placeholder",
            _ if self.invalidated && !self.is_rejected() => {
                "invalidated by its store or by --immediate"
            }
            _ => &self.problem,
        }
    }
}

/// The version of a secret or config that one task has.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TaskVersion {
    pub id: String,
    pub name: String,
    pub service: String,
    pub node_id: String,
    pub node: String,
    /// The version in the task's files, or 0 if it matches no version that the managers have.
    pub version: u64,
    /// The time when the files last changed, or else the task's start or creation time.
    pub since: DateTime,
    /// True if no operator action is needed: the task will get the current version or stop.
    pub pending: bool,
    /// True if the rollout doesn't wait for this task, because the task is stopping, has no node,
    /// or keeps failing for another reason.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skipped: bool,
    /// True if the task doesn't have to use the current version for a rollout to succeed, because
    /// it belongs to a job, or its policy is `pin` or `inplace`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exempt: bool,
    /// Whether the reload signal was sent.
    pub signal: String,
    /// Whether the task has read the version in its files.
    pub read: ReadStatus,
    /// The reason that the task lacks the current version.
    pub problem: String,
    /// True if the task has newer data than the managers, which it keeps until an operator acts.
    pub newer: bool,
    /// Present while the task is watched for a failure: the seconds left in its monitoring period,
    /// or 0 if the managers are waiting to hear from its node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub monitoring_secs: Option<u64>,
    /// Why the leader can't read the task's image. Present only if a safe rollout has to estimate
    /// how long the task's health check takes to fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_problem: Option<String>,
}

impl TaskVersion {
    /// Returns the task's progress toward the `current` version.
    pub fn progress(&self, current: u64) -> Progress {
        if self.pending {
            Progress::Updating
        } else if self.newer || self.version != current || !self.problem.is_empty() {
            Progress::Blocked
        } else if self.monitoring_secs.is_some() {
            Progress::Monitoring
        } else {
            Progress::UpToDate
        }
    }

    /// Returns the reason that the task lacks the current version, or else the state of its signal.
    pub fn note(&self) -> &str {
        match (self.problem.as_str(), self.pending) {
            ("", true) => Progress::Updating.label(),
            ("", false) => &self.signal,
            (problem, _) => problem,
        }
    }
}

/// The progress of a task, or of a whole rollout, toward the current version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The version won't be used until an operator acts.
    Blocked,
    /// The version is on its way.
    Updating,
    /// The version has arrived, but a failure would still count against it.
    Monitoring,
    UpToDate,
}

impl Progress {
    /// Returns the words that tables show.
    pub fn label(self) -> &'static str {
        match self {
            Progress::Blocked => "not updated",
            Progress::Updating => "updating",
            Progress::Monitoring => "monitoring",
            Progress::UpToDate => "up to date",
        }
    }
}

/// Whether a task has read a version of a secret or config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReadStatus {
    /// The task has read the version, or received it in an environment variable.
    Read,
    /// The task hasn't opened the file since it received the version.
    Unread,
    /// The task's node can't tell.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ReadStatus {
    /// Returns the word that tables show for whether the task has read the version.
    pub fn label(self) -> &'static str {
        match self {
            ReadStatus::Read => "yes",
            ReadStatus::Unread => "no",
            ReadStatus::Unknown => "unknown",
        }
    }
}

/// How many of a secret's or config's unfinished tasks have its current version.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Rollout {
    pub id: String,
    pub name: String,
    /// The current version.
    pub version: u64,
    /// The number of unfinished tasks that use the object.
    pub tasks: usize,
    /// How many of those have the current version.
    pub updated_tasks: usize,
    /// How many of the updated tasks are still watched for a failure.
    pub monitored_tasks: usize,
    /// How many of the tasks that aren't updated won't get the current version automatically.
    pub blocked_tasks: usize,
    /// True if the current version was rejected because a task failed.
    pub rejected: bool,
}

impl Rollout {
    /// Returns the overall progress of the tasks.
    pub fn progress(&self) -> Progress {
        if self.blocked_tasks > 0 {
            Progress::Blocked
        } else if self.monitored_tasks > 0 {
            Progress::Monitoring
        } else if self.updated_tasks < self.tasks {
            Progress::Updating
        } else {
            Progress::UpToDate
        }
    }
}

/// A task's secret or config whose data may be newer than the restored backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestoredTask {
    pub id: String,
    pub name: String,
    pub node_id: String,
    pub node: String,
    /// `secret` or `config`.
    pub kind: String,
    /// The name of the secret or config.
    pub object: String,
    /// The object's current version on the managers.
    pub version: u64,
    /// True if the node has compared the file and found different data.
    pub checked: bool,
    /// The ID of that comparison, which is different after each recovery, or 0.
    pub check: u64,
    /// False while the node is waiting for `waxseal node approve`.
    pub approved: bool,
}

/// The age of a secret's or config's value, and the services that use it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CurrentValue {
    /// The ID of the secret or config.
    pub id: String,
    /// When the value last changed, which includes rollbacks. Null if a rollback restored the value
    /// below feature level 19, which didn't record the time.
    pub changed_at: Option<DateTime>,
    /// When the value was stored. This is earlier than `changed_at` if a rollback restored it.
    pub created_at: DateTime,
    /// True if the value was rejected, but hasn't been rolled back.
    pub rejected: bool,
    /// The sorted names of the visible services whose spec or unfinished tasks use the object.
    pub services: Vec<String>,
}

impl CurrentValue {
    /// Returns true if a rollback restored the value.
    pub fn is_restored(&self) -> bool {
        self.changed_at.as_ref() != Some(&self.created_at)
    }
}

/// A secret or config that is not in use.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Unused {
    pub id: String,
    pub name: String,
    pub created_at: DateTime,
    /// The time of its last use, if recorded.
    pub last_used: Option<DateTime>,
    /// The service that last used it.
    pub service: String,
}

/// A secret or config whose current version contains a certificate.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoredCertificate {
    /// The ID of the secret or config.
    pub id: String,
    /// When the leaf expires. In a bundle of CA certificates, when the last one expires. Absent
    /// if the secret has only a placeholder, because its ACME source hasn't issued one yet.
    pub expires_at: Option<DateTime>,
    /// True if no service or task needs the secret or config, so its expiration has no effect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unused: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rollout_is_up_to_date_only_if_every_task_is() {
        use Progress::{Blocked, Monitoring, UpToDate, Updating};
        let tasks = [
            (json!({"version": 1}), Blocked),
            (json!({"version": 2, "problem": "unread"}), Blocked),
            (json!({"version": 2, "newer": true}), Blocked),
            (json!({"version": 2, "monitoring_secs": 0}), Monitoring),
            (json!({"version": 1, "pending": true}), Updating),
            (json!({"version": 2, "pending": true}), Updating),
            (json!({"version": 2, "signal": "sent"}), UpToDate),
        ];
        // The list starts with the states that matter most.
        for (index, (task, expected)) in tasks.iter().enumerate() {
            for (other, _) in &tasks[index..] {
                let found = json!({"version": 2, "tasks": [other, task]});
                let found: Versions = serde_json::from_value(found).unwrap();
                assert_eq!(found.tasks[1].progress(2), *expected, "{task}");
                assert_eq!(found.rollout().progress(), *expected, "{task} {other}");
            }
        }
    }
}
