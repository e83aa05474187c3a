//! Limits how many records the managers add to the log for a confined stack.
//!
//! They produce these records whenever a task starts or a secret rotates, so no limit on requests
//! covers them. Without this one, a deployer's failing service could push all history out of the
//! log. The numbers are part of feature level 15.

use std::collections::BTreeMap;

use crate::objects::DeliveryUsage;

/// Records that a stack can add without waiting, which is less than 1% of the log.
pub(crate) const BURST: u64 = 20_000;
/// After the burst, a stack can add five records per second, as a client can.
const MICROS_PER_RECORD: u64 = 200_000;
/// Minimum time between two records that count a stack's omitted records.
const REPORT_INTERVAL_MICROS: u64 = 10_000_000;

/// The usage of each stack that doesn't have its full allowance. Times are in microseconds.
#[derive(Clone, Default)]
pub(crate) struct Allowances(pub(in crate::state) BTreeMap<String, DeliveryUsage>);

impl Allowances {
    /// Charges the stack `count` records for one record, and returns true if its allowance covers
    /// them. Otherwise, counts the record as omitted.
    pub(crate) fn take(&mut self, stack: &str, count: u64, now: u64) -> bool {
        let usage = self.0.entry(stack.to_owned()).or_default();
        let limit = now.saturating_add(BURST * MICROS_PER_RECORD);
        // The upper bound applies after an earlier leader's clock was ahead.
        usage.full_at = usage.full_at.clamp(now, limit);
        let is_allowed = limit - usage.full_at >= count * MICROS_PER_RECORD;
        if is_allowed {
            usage.full_at += count * MICROS_PER_RECORD;
        } else {
            usage.omitted += 1;
        }
        is_allowed
    }

    /// Returns the stacks whose omitted records must be reported now, with their numbers.
    pub(crate) fn take_reports(&mut self, now: u64) -> Vec<(String, u64)> {
        let mut reports = Vec::new();
        self.0.retain(|stack, usage| {
            if usage.omitted > 0 && now.abs_diff(usage.reported_at) >= REPORT_INTERVAL_MICROS {
                reports.push((stack.clone(), std::mem::take(&mut usage.omitted)));
                usage.reported_at = now;
            }
            usage.omitted > 0 || usage.full_at > now
        });
        reports
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn records_stay_within_the_limit_and_the_rest_are_counted(
            steps in prop::collection::vec((0..30_000_000u64, 0..9_000u64), 1..12),
            count in 1..12u64,
        ) {
            let (mut allowances, start) = (Allowances::default(), 1 << 50);
            let (mut now, mut sent, mut kept, mut counted) = (start, 0, 0, 0);
            for (pause, records) in steps {
                now += pause;
                sent += records;
                kept += (0..records).filter(|_| allowances.take("shop", count, now)).count() as u64;
                counted += allowances.take_reports(now).iter().map(|entry| entry.1).sum::<u64>();
                prop_assert!(kept * count <= BURST + (now - start) / MICROS_PER_RECORD);
                prop_assert!(kept >= sent.min(BURST / count));
                prop_assert!(allowances.take("bank", count, now));
            }
            let last = allowances.take_reports(now + BURST * MICROS_PER_RECORD);
            prop_assert_eq!(kept + counted + last.iter().map(|entry| entry.1).sum::<u64>(), sent);
            prop_assert!(allowances.0.is_empty());
        }
    }
}
