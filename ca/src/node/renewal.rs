//! Certificate renewal timing and retry backoff.

use std::time::Duration;

use time::OffsetDateTime;

use crate::{NodeCredentials, TrustBundle};

/// Constant part of the maximum retry delay. Matches swarmkit.
const BACKOFF_BASE: Duration = Duration::from_secs(5);
/// Growing part of the maximum retry delay, which doubles with each consecutive failure.
const BACKOFF_FACTOR: Duration = Duration::from_secs(5);
/// Upper limit on the delay.
const BACKOFF_MAX: Duration = Duration::from_hours(1);

/// Minimum time between renewals of a short-lived certificate, capped at half of its remaining
/// lifetime.
const MIN_RENEWAL_AGE: time::Duration = time::Duration::minutes(10);
/// Minimum time between renewals while a CA expires before the leaf. Such a renewal helps only if
/// the CA was replaced in the meantime.
const MIN_RENEWAL_AGE_UNDER_EXPIRING_CA: time::Duration = time::Duration::HOUR;

/// Returns when to renew a node's certificate, based on the earliest expiration in its chain.
/// `renewed_at` is the time of the last renewal, if this process made one.
pub fn next_renewal(
    credentials: &NodeCredentials,
    trust: &TrustBundle,
    renewed_at: Option<OffsetDateTime>,
    random: u64,
) -> OffsetDateTime {
    let end = credentials.not_after(trust);
    let due = renewal_time(credentials.identity().not_before, end, random);
    let Some(renewed_at) = renewed_at else {
        return due;
    };
    // Because of backdating, a certificate that lasts only minutes is already past its halfway
    // point when issued. Don't renew it again immediately.
    let age = if credentials.cas(trust).any(|ca| ca.not_after == end) {
        MIN_RENEWAL_AGE_UNDER_EXPIRING_CA
    } else {
        let half: time::Duration = (end - renewed_at) / 2;
        half.clamp(time::Duration::ZERO, MIN_RENEWAL_AGE)
    };
    due.max(renewed_at.saturating_add(age))
}

/// Returns when to renew a certificate. `random` picks a whole number of minutes after
/// `not_before`, between 50% and 80% of the lifetime. swarmkit uses the same range.
///
/// The lifetime includes the backdate, so the result for a very short-lived certificate may be in
/// the past, which means renew now. The result is never before `not_before`.
pub fn renewal_time(
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
    random: u64,
) -> OffsetDateTime {
    let minutes = u64::try_from((not_after - not_before).whole_minutes()).unwrap_or(0);
    let lower = minutes / 2;
    let upper = minutes * 4 / 5;
    let after = match upper.checked_sub(lower) {
        None | Some(0) => lower,
        Some(window) => lower + random % window,
    };
    let after = time::Duration::minutes(i64::try_from(after).unwrap_or(i64::MAX / 60));
    not_before.checked_add(after).unwrap_or(not_after)
}

/// Returns the delay after `failures` consecutive failed renewals, or zero if there were none. As
/// in swarmkit, `random` picks a delay below `min(5 s + 5 s × 2^(failures − 1), 1 h)`.
pub fn renewal_backoff(failures: u32, random: u64) -> Duration {
    if failures == 0 {
        return Duration::ZERO;
    }
    let growth = 1u32.checked_shl(failures - 1).unwrap_or(u32::MAX);
    let ceiling = BACKOFF_FACTOR
        .saturating_mul(growth)
        .saturating_add(BACKOFF_BASE);
    let ceiling = ceiling.min(BACKOFF_MAX).as_millis() as u64; // The ceiling is at most an hour, so the cast can't overflow.
    Duration::from_millis(random % ceiling)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Role;
    use crate::test_roots::{NOW, credentials, foreign_root, profile};

    const START: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

    fn after(span: time::Duration, random: u64) -> time::Duration {
        renewal_time(START, START + span, random) - START
    }

    #[test]
    fn a_certificate_without_validity_is_due_at_once() {
        assert_eq!(after(time::Duration::ZERO, 7), time::Duration::ZERO);
        assert_eq!(after(-time::Duration::HOUR, 7), time::Duration::ZERO);
    }

    #[test]
    fn a_three_minute_certificate_is_due_after_one_minute() {
        for random in [0, 1, u64::MAX] {
            assert_eq!(
                after(time::Duration::minutes(3), random),
                time::Duration::MINUTE
            );
        }
    }

    #[test]
    fn the_default_certificate_is_due_between_half_and_four_fifths() {
        let span = time::Duration::hours(2161);
        assert_eq!(after(span, 0), time::Duration::minutes(2161 * 30));
        let window = 2161 * 48 - 2161 * 30;
        assert_eq!(
            after(span, window - 1),
            time::Duration::minutes(2161 * 48 - 1)
        );
        assert_eq!(after(span, window), time::Duration::minutes(2161 * 30));
    }

    #[test]
    fn an_expiring_ca_causes_early_renewals_but_no_storm() {
        let root = foreign_root(Duration::from_hours(40 * 24));
        let (mut now, mut renewals) = (NOW, 0);
        while now <= root.not_after() {
            let held = credentials(&root, &profile("n", Role::Worker), now);
            let due = next_renewal(&held, root.trust(), Some(now), 0);
            assert!(due >= now + time::Duration::HOUR);
            (now, renewals) = (due, renewals + 1);
        }
        assert!((2..=12).contains(&renewals), "{renewals}");
    }

    #[test]
    fn the_wait_grows_to_an_hour() {
        assert_eq!(renewal_backoff(0, u64::MAX), Duration::ZERO);
        let longest = |failures| renewal_backoff(failures, most_below(failures));
        assert_eq!(longest(1), Duration::from_millis(9_999));
        assert_eq!(longest(2), Duration::from_millis(14_999));
        assert_eq!(longest(3), Duration::from_millis(24_999));
        assert_eq!(longest(40), Duration::from_millis(3_599_999));
        assert_eq!(longest(u32::MAX), Duration::from_millis(3_599_999));
    }

    fn most_below(failures: u32) -> u64 {
        let growth = 2u64.saturating_pow(failures - 1);
        growth
            .saturating_mul(5_000)
            .saturating_add(5_000)
            .min(3_600_000)
            - 1
    }

    proptest! {
        #[test]
        fn renewal_lies_in_whole_minutes_within_the_window(
            minutes in 10i64..6_000_000, random: u64,
        ) {
            let span = time::Duration::minutes(minutes);
            let after = after(span, random);
            prop_assert_eq!(after.whole_seconds() % 60, 0);
            prop_assert!(after.whole_minutes() >= minutes / 2);
            prop_assert!(after.whole_minutes() < minutes * 4 / 5);
        }

        #[test]
        fn nothing_panics(from: i32, to: i32, failures: u32, random: u64) {
            let at = |secs: i32| START + time::Duration::seconds(secs.into());
            prop_assert!(renewal_time(at(from), at(to), random) >= at(from));
            prop_assert!(renewal_backoff(failures, random) < BACKOFF_MAX);
        }
    }
}
