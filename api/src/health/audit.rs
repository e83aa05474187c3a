//! The rule for how much history the audit log holds.

use time::{Duration, OffsetDateTime};
use waxseal_api_types::{WarningCode as Code, findings::Finding};
use waxseal_cluster::State;

use super::{Inputs, finding, time};

/// An incident is often noticed only weeks later.
const MIN_HISTORY: Duration = Duration::days(30);

pub(super) fn short_history(inputs: &Inputs, state: &State) -> Option<Finding> {
    let oldest = OffsetDateTime::from_unix_timestamp(state.audit_log()?.full_since()?).ok()?;
    (inputs.now - oldest < MIN_HISTORY).then(|| {
        let oldest = time(oldest);
        let text = format!("the audit log is full, and has no records from before {oldest}");
        finding(Code::AuditLogShort, text)
    })
}
