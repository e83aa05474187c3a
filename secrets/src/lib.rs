//! Rules for secrets and configs: what they may contain, how a service refers to them, and which
//! ones a node needs.
//!
//! This crate is pure and independent of the cluster. It validates names, sizes, file targets, and
//! sets of IDs. Other crates encrypt, send, and mount the payloads.

mod assignment;
pub mod env_file;
mod following;
mod object;
mod reference;
mod target;
mod task_files;
mod template;
pub mod variables;
mod versions;

pub use assignment::{AssignmentDiff, AssignmentSet, TaskNeeds};
pub use following::{
    Following, FollowingError, Mode, OnFailure, is_compound_duration, parse_duration,
};
pub use object::{
    Kind, MAX_CONFIG_BYTES, MAX_LABELS_BYTES, MAX_NAME_BYTES, MAX_SECRET_BYTES, ObjectError,
    check_driver, check_labels, check_name, check_payload, check_update,
};
pub use reference::{Reference, ReferenceError, Target, TargetFiles};
pub use target::{FileTarget, TargetError, target_path};
pub use task_files::{MAX_TASK_BYTES, TaskFilesError, check_task_files};
pub use template::{
    MAX_FIELD_BYTES, MAX_TEMPLATE_ACTIONS, MAX_TEMPLATE_DEPTH, MAX_TEMPLATE_WORK_BYTES, NoFiles,
    Place, TEMPLATE_DRIVER, TaskFiles, TaskNames, Template, TemplateError, TemplateFault,
    has_actions,
};
pub use versions::{KEPT_VERSIONS, MAX_VERSIONS, surplus_versions};
