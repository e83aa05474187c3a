//! The rule that checks the total size of secrets and configs.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::State;
use waxseal_secrets::MAX_CONFIG_BYTES;

use super::{Refine, finding};

/// Reports data above half of the limit. The finding is critical once a large config won't fit.
pub(super) fn check(state: &State) -> Option<Finding> {
    let usage = state.data_usage()?;
    let is_full = usage.used_bytes + MAX_CONFIG_BYTES as u64 > usage.limit_bytes;
    (usage.used_bytes > usage.limit_bytes / 2).then(|| {
        let found = finding(Code::DataLimitNear, usage.to_string());
        if is_full {
            found.severity(Severity::Critical)
        } else {
            found
        }
    })
}
