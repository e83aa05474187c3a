//! Rules for secrets and configs: what they may contain, how a service refers to them, and which
//! ones a node needs.
//!
//! This example expands a template that builds a connection string from another secret:
//!
//! ```
//! use std::collections::BTreeMap;
//! use waxseal_secrets::{MAX_SECRET_BYTES, Place, TaskFiles, TaskNames, Template};
//!
//! struct Files;
//!
//! impl TaskFiles for Files {
//!     fn secret(&self, target: &[u8]) -> Option<&[u8]> {
//!         (target == b"password").then_some(b"example")
//!     }
//!     fn config(&self, _: &[u8]) -> Option<&[u8]> { None }
//!     fn env(&self, _: &[u8]) -> Option<&[u8]> { None }
//! }
//!
//! let task = TaskNames {
//!     service_name: "shop",
//!     service_labels: &BTreeMap::new(),
//!     // The other names are omitted here.
//! #   service_id: "", node_id: "", node_hostname: "", node_architecture: "", node_os: "",
//! #   task_id: "", task_name: "", task_slot: "",
//! };
//! let text = br#"postgres://{{ .Service.Name }}:{{ secret "password" }}@db"#;
//! let template = Template::parse(text, Place::Payload)?;
//!
//! // The result is wiped from memory when it is dropped.
//! let url = template.expand(&task, &Files, MAX_SECRET_BYTES)?;
//! assert_eq!(url.as_slice(), b"postgres://shop:example@db");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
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

pub use assignment::{AssignmentSet, TaskNeeds};
pub use following::{FollowingError, Mode, OnFailure, RolloutPolicy, parse_duration};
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
