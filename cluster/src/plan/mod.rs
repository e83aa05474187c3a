//! Plans are pure functions that take the state, the time, and randomness, and return changes that
//! bring the cluster closer to its desired state. They are idempotent. The leader runs them after
//! every change and at the wake-up times that they return.
//!
//! - [`orchestrate`] turns services into tasks (replicas, global services, rolling updates,
//!   restarts, and history).
//! - [`plan_versions`] delivers new versions of secrets and configs to running tasks.
//! - [`schedule`] assigns tasks to nodes, and an [`Obstacle`] is the reason why no node fits a task.
//! - [`outcome`] classifies what has happened to a task.
//! - [`check_nodes`] derives node states from heartbeats and handles nodes that stay offline.
//! - [`Fence`] keeps a locked manager's tasks from running twice.
//! - [`shortfall`] finds the tasks that a service is missing.
//! - [`plan_roles`] reconciles recorded roles and Raft membership with the desired roles.
//! - [`rotation_view`] converts the node table into input for root rotation plans in `waxseal_ca`.
//! - [`build_task`] and [`attachments`] build a task, and [`check_outgoing_task`] validates it
//!   before it is sent to a node.
//!
//! Plans keep no state of their own. Each run returns a bounded number of changes for each service.
//! Once those are applied, later runs return the rest, until nothing is left.
//!
//! The leader calls [`orchestrate_due`], [`plan_versions_due`], and [`schedule_due`], each with its
//! own [`Watchlist`](crate::Watchlist). They give the same results, but skip the services that had
//! nothing to do and haven't changed since.

mod changes;
mod confinement_preview;
#[cfg(test)]
mod fairness_tests;
mod fencing;
mod homes;
#[cfg(test)]
mod identity_tests;
mod images;
mod networks;
mod nodes;
mod orchestrator;
mod outcome;
mod outgoing;
mod reaper;
mod roles;
mod rotation;
mod scheduler;
mod shortfall;
mod task;
mod task_size;
#[cfg(test)]
mod testing;
mod times;
#[cfg(test)]
mod variable_tests;
mod versions;

pub use crate::objects::nodes::MemberView;
pub use changes::{MAX_CHANGES, MAX_TASK_BYTES, into_commands};
pub use confinement_preview::Preview;
pub use fencing::{FENCE_INTERVAL, Fence, FenceOrders};
pub use homes::{
    LEFT_VOLUME_MEMORY, NodeVolumes, home_volumes, left_volumes, saved::homes_at_removal,
};
pub use images::{ImageLookup, ServiceImage};
pub use networks::{
    is_key_rotation_due, key_rotation, new_ingress, nodes_without_ingress,
    nodes_without_newest_keys, offline_nodes_with_old_keys,
};
pub use nodes::{
    Heartbeat, MISSED_PERIODS, NodesPlan, PERIOD_SPREAD, check_nodes, heartbeat_period,
    is_rejected_join,
};
pub use orchestrator::{
    MAX_REPLICAS, Planned, TaskListing, orchestrate, orchestrate_due, rollback_blocker,
};
pub use outcome::{Outcome, may_have_been_unhealthy, outcome, task_error, was_interrupted};
pub use outgoing::{OutgoingFault, check_outgoing_networks, check_outgoing_task};
pub use roles::{
    RoleStep, RolesPlan, is_being_demoted, joins, keeps_quorum, plan_roles, request_role,
};
pub use rotation::{rotation_view, unprepared_nodes};
pub use scheduler::{
    constraint::{Constraint, ConstraintError, Operator, parse_constraints, satisfies_all},
    engine_options::{EngineOption, ignored_options, required_option},
    filter::breaks_native_policy,
    obstacle::{Obstacle, obstacle_on_available_nodes, service_obstacle},
    returns::ENGINE_TIMEOUT,
    schedule, schedule_due, unplaceable,
};
pub use shortfall::{
    Shortfall, ShortfallCause, has_only_finished, has_working_previous_spec, is_fully_updated,
    shortfall, stalled_update, update_failure,
};
pub use task::{Place, attachments, build_task, is_current, stop_grace_period};
pub use versions::{
    Contact, Contacts, DeliveryState, Exclusion, RestartBlocker, RolloutStatus, VersionPlan,
    check_version_labels, delivery_state, exclusion, has_health_check, held_withdrawn_version,
    image_check_problem, is_exempt, is_replaced, monitoring_left, pending_rejection, plan_versions,
    plan_versions_due, reported_update_status, restart_blocker, rollout_status, unverified_tasks,
};

pub use crate::{
    objects::{
        nodes::{
            LABEL_NATIVE_TASKS, LABEL_VERSION, PLUGIN_ENGINE, PLUGIN_ENGINE_LOST,
            PLUGIN_ENGINE_OFFLINE, PLUGIN_HOST, PLUGIN_IDENTITY, PLUGIN_ISOLATED, PLUGIN_LIMITS,
            PLUGIN_NO_OVERLAY, PLUGIN_ROOTLESS, PLUGIN_TYPE, PLUGIN_VARIABLES, PLUGIN_VERSIONS,
            has_limitation, is_engine_joining, is_uncertified, shown_state,
        },
        tasks::{is_attachment, is_host_image, is_job, is_wanted},
    },
    trust::rejoin::is_revoked,
};
