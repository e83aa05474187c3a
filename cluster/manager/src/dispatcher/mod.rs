//! The dispatcher, which handles node sessions, assignments, and status reports.

mod assignments;
mod clock;
mod clones;
mod description;
pub(crate) mod engine_move;
mod health;
mod leadership;
mod messages;
mod networks;
mod reports;
mod service;
mod session;
mod unsaved;

pub(crate) use health::sanitize_report;
pub(crate) use leadership::OwnLeadership;
pub(crate) use service::{Dispatcher, notify, notify_all};
pub(crate) use session::{RATE_LIMIT, Session, Sessions, invalid_session, try_record_call};
