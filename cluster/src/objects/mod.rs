//! Objects and commands, generated from `proto/`, and functions that interpret their fields.

mod accessors;
pub(crate) mod cidr;
pub(crate) mod durations;
pub(crate) mod error_text;
pub mod generic_resources;
mod health_check;
pub(crate) mod ids;
pub(crate) mod image;
pub(crate) mod names;
mod native_policy;
pub(crate) mod networks;
pub(crate) mod nodes;
mod payload_id;
pub(crate) mod port_status;
pub(crate) mod references;
mod shared;
pub(crate) mod tasks;
pub(crate) mod templates;
pub(crate) mod timestamps;

include!("../../generated/waxseal.objects.v1.rs");
pub use payload_id::PayloadId;
pub use port_status::PortStatus;
pub use shared::{Shared, Summary};
