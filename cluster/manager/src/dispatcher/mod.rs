//! The dispatcher, which handles node sessions, assignments, and status reports.

mod assignments;
mod awake_clock;
mod clock;
mod clones;
mod description;
pub(crate) mod engine_move;
mod health;
mod leadership;
mod messages;
mod networks;
mod registrations;
mod reports;
mod routes;
mod service;
mod session;
mod unsaved;

pub(crate) use awake_clock::{AwakeClock, signed};
pub(crate) use health::sanitize_report;
pub(crate) use leadership::OwnLeadership;
pub(crate) use service::{Dispatcher, notify, notify_all};
pub(crate) use session::{Session, Sessions, invalid_session};
