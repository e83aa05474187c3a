//! Confined stacks, and the use policies of secrets and configs.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DateTime;

/// Values by kind of grant. The kinds are the flags of `waxseal stack confine`, such as `port`.
pub type Grants = BTreeMap<String, Vec<String>>;

/// A confined stack.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfinedStack {
    pub name: String,
    /// Values by kind of grant. The kinds are the flags of `waxseal stack confine`, such as `port`.
    pub grants: Grants,
    pub created_at: DateTime,
    pub updated_at: DateTime,
}

/// Confines a stack or changes its grants. Grants that aren't mentioned stay as they are.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfineRequest {
    /// Grants to add, such as `{"port": ["8080"]}`. A limit replaces the previous limit.
    pub add: Grants,
    /// Grants to remove. The stack must have them.
    pub remove: Grants,
    /// If true, the response describes the consequences, and nothing changes.
    pub dry_run: bool,
}

/// The consequences of confining a stack or changing its grants.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ConfineResult {
    pub name: String,
    /// All of the stack's grants after the change.
    pub grants: Grants,
    /// The settings that prevent the change. Always empty except in a dry run.
    pub violations: Vec<Violation>,
    /// For a dry run, the commands that add the requested grants and all missing ones, in order.
    pub commands: Vec<String>,
    /// Services whose effective specs change, which can replace their tasks.
    pub updated_services: Vec<String>,
    /// Services whose previous spec is discarded.
    pub services_without_rollback: Vec<String>,
    /// When a stack is first confined, the objects that weren't deployed with it but belong to it
    /// because of their names, such as `secret shop_key`.
    pub adopted: Vec<String>,
    /// One sentence for each other consequence. A dry run assumes that the stack also gets the
    /// grants that it lacks. The wording can change.
    pub consequences: Vec<String>,
    /// The consequences that restart tasks, or keep them from running as they do now.
    pub disruptions: Vec<String>,
    /// The remaining consequences. Objects with the same consequence share a sentence.
    pub summary: Vec<String>,
}

/// The consequences of releasing a stack.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReleasePreview {
    /// One sentence for each consequence. The wording can change.
    pub consequences: Vec<String>,
}

/// A setting that a stack's confinement or a use policy forbids.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Violation {
    /// The kind and name of the object, such as `service shop_web`.
    pub object: String,
    /// The field and what is wrong with it.
    pub problem: String,
    /// The command that allows the setting. Absent if no grant can allow it.
    pub command: Option<String>,
}

/// The services that may use a secret or config.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UsePolicy {
    /// Name of the secret or config.
    pub name: String,
    /// True if the object has no policy of its own.
    pub is_default: bool,
    /// True if every service outside the confined stacks may use the object.
    pub unconfined_services: bool,
    /// Stacks whose services may all use the object.
    pub stacks: Vec<String>,
    /// Individual services that may use the object.
    pub services: Vec<String>,
}

/// Changes a use policy. The default policy is first replaced by a list of the object's own stack
/// and the services that use it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct UsePolicyRequest {
    /// Stacks to add or remove.
    pub stacks: Vec<String>,
    /// Services to add or remove.
    pub services: Vec<String>,
    /// If true, the stacks and services are removed instead of added.
    pub remove: bool,
    /// If true, the default policy applies again. The other fields must not be set.
    pub reset: bool,
}
