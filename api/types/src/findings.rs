//! The result of checking the cluster's health.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{DateTime, Warning, WarningCode};

/// The health of a cluster, as one node sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Diagnosis {
    /// The hostname of the node that ran the checks.
    pub checked_by: String,
    /// What the checks covered.
    pub coverage: Coverage,
    /// The time for which expirations were checked.
    pub at: DateTime,
    /// The findings that the client's role may see, worst first, with causes before their effects.
    pub findings: Vec<Finding>,
}

/// What a diagnosis is based on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// The cluster's current state, and the reports of all connected nodes.
    Cluster,
    /// This manager's copy of the state, which may be outdated because no leader confirmed it.
    LocalState,
    /// Only this node, because it isn't a running manager.
    #[default]
    Node,
}

/// Something that is wrong or worth knowing, and what to do about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "HealthFinding")]
pub struct Finding {
    pub code: WarningCode,
    pub severity: Severity,
    /// A short heading, which is the same for every finding with this code.
    pub title: String,
    pub subject: Subject,
    /// What is wrong. The wording can change, so programs should use the code.
    pub explanation: String,
    /// What to do, starting with the harmless steps.
    pub fix: String,
    /// The arguments of the `waxseal` command to run first. Empty if the fix is on another host.
    pub command: Vec<String>,
    /// True if the cluster is working on it, so the finding should clear without help.
    pub in_progress: bool,
}

impl Finding {
    /// Returns the finding as one sentence that starts with the first step of the fix.
    pub fn to_warning(&self) -> Warning {
        let (first, rest) = self
            .fix
            .split_at(self.fix.find("; ").unwrap_or(self.fix.len()));
        let message = format!("{first}, because {}{rest}", self.explanation);
        self.code.warning(message)
    }
}

/// How serious a finding is. The most serious sorts first.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something is broken now, and Waxseal won't repair it in time.
    Critical,
    /// You need to act before long.
    #[default]
    Warning,
    /// You don't need to act, such as when work is going as planned, or a retry has plenty of time.
    Notice,
}

impl Severity {
    /// Returns the severity that has this name.
    pub fn from_name(name: &str) -> Option<Severity> {
        let all = [Severity::Critical, Severity::Warning, Severity::Notice];
        all.into_iter().find(|severity| severity.name() == name)
    }

    /// Returns the name that JSON and metrics use.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Notice => "notice",
        }
    }
}

/// The object that a finding is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Subject {
    /// `cluster`, `node`, `service`, `secret`, `config`, `network`, `source`, `user`, or
    /// `join-token`.
    pub kind: String,
    /// Empty if the object has no ID.
    pub id: String,
    /// Empty for the cluster.
    pub name: String,
}
