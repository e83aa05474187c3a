//! Plans: pure functions from a view of the state, the time and randomness to the changes that
//! bring the cluster closer to its desired state. They are idempotent; the leader runs them after
//! every change and at the wake-up times that they return.
//!
//! - [`orchestrate`]: services to tasks (replicas, global, rolling updates,
//!   restarts, history);
//! - [`plan_versions`]: new versions of secrets and configs to running tasks;
//! - [`schedule`]: tasks to nodes, and [`unplaceable`]: why no node could take one;
//! - [`check_nodes`]: heartbeats to node states, and what follows from a node
//!   that stays away;
//! - [`plan_roles`]: desired roles of nodes to their recorded roles and the Raft group;
//! - [`rotation_view`]: the node table as input for the plan of a root rotation in `waxseal_ca`;
//! - [`build_task`], [`attachments`], [`check_outgoing_task`]: the content of a task, and the
//!   checks before it is sent to a node.
//!
//! Plans have no memory: everything that they need is in the state. A plan returns a bounded number
//! of changes ([`MAX_CHANGES`]); further runs after they are applied give the rest, and finally
//! nothing.

mod changes;
mod networks;
mod nodes;
mod orchestrator;
mod outgoing;
mod reaper;
mod roles;
mod rotation;
mod scheduler;
mod task;
#[cfg(test)]
mod testing;
mod times;
mod versions;

pub use crate::objects::nodes::{
    LABEL_NATIVE_TASKS, PLUGIN_ENGINE, PLUGIN_HOST, PLUGIN_LIMITS, PLUGIN_TYPE, PLUGIN_VERSIONS,
    is_uncertified,
};
pub use crate::objects::tasks::{is_attachment, is_host_image, is_job, is_wanted};
pub use crate::trust::reclaim::is_revoked;
pub use changes::{MAX_CHANGES, MAX_TASK_BYTES};
pub use networks::{
    is_key_rotation_due, key_rotation, new_ingress, nodes_without_ingress,
    nodes_without_newest_keys, offline_nodes_with_old_keys,
};
pub use nodes::{
    Heartbeat, MISSED_PERIODS, NodesPlan, PERIOD_SPREAD, check_nodes, heartbeat_period,
    is_refused_join,
};
pub use orchestrator::{MAX_REPLICAS, Planned, orchestrate};
pub use outgoing::{OutgoingFault, check_outgoing_networks, check_outgoing_task};
pub use roles::{MemberView, RoleStep, RolesPlan, joins, keeps_quorum, plan_roles};
pub use rotation::rotation_view;
pub use scheduler::constraint::{Constraint, ConstraintError, Operator, parse_constraints};
pub use scheduler::{schedule, unplaceable};
pub use task::{Place, attachments, build_task, is_current};
pub use versions::{
    Outlook, VersionPlan, check_version_labels, is_replaced, outlook, pending_rejection,
    plan_versions,
};
