//! Operator-facing messages about clock skew.

use time::{Duration, OffsetDateTime};

use crate::BACKDATE;

/// Describes the direction and amount of skew between this host's clock and a peer's. Returns
/// `None` if the skew is at most `BACKDATE`, which certificates tolerate.
pub fn describe_skew(local_now: OffsetDateTime, remote_now: OffsetDateTime) -> Option<String> {
    let ahead = local_now - remote_now;
    if ahead.unsigned_abs() <= BACKDATE {
        return None;
    }
    Some(format!(
        "this host's clock is {} {} the manager's ({} here, {} on the manager), but the maximum \
         difference is {}; correct whichever clock is wrong, then try again",
        format_skew_duration(ahead),
        if ahead.is_positive() {
            "ahead of"
        } else {
            "behind"
        },
        time_text(local_now),
        time_text(remote_now),
        format_skew_duration(Duration::try_from(BACKDATE).unwrap_or(Duration::HOUR)),
    ))
}

/// Describes the skew if a manager's certificate isn't valid according to this host's clock.
/// Returns `None` if it is valid.
///
/// The manager's exact time is unknown. It is at least `not_before` plus `BACKDATE`, and it is
/// before `not_after` unless the certificate really has expired. Use this only for leaves, which
/// renew automatically. An expired CA isn't a sign of skew; see [`crate::ChainError::CaExpired`].
pub fn describe_validity_skew(
    local_now: OffsetDateTime,
    not_before: OffsetDateTime,
    not_after: OffsetDateTime,
) -> Option<String> {
    if local_now < not_before {
        let signed = not_before.checked_add(Duration::HOUR).unwrap_or(not_before);
        return Some(format!(
            "this host's clock is at least {} behind the manager's: it reads {}, but the manager \
             signed its certificate at {}",
            format_skew_duration(signed - local_now),
            time_text(local_now),
            time_text(signed),
        ));
    }
    if local_now > not_after {
        return Some(format!(
            "the manager's certificate expired at {}, which was {} ago according to this host's \
             clock ({})",
            time_text(not_after),
            format_skew_duration(local_now - not_after),
            time_text(local_now),
        ));
    }
    None
}

/// Describes the skew if the cluster's root isn't valid yet according to this host's clock. Returns
/// `None` otherwise. The skew is a lower bound because the root may have been backdated by an hour
/// (Waxseal) or five minutes (swarmkit).
pub fn describe_root_skew(local_now: OffsetDateTime, not_before: OffsetDateTime) -> Option<String> {
    (local_now < not_before).then(|| {
        format!(
            "this host's clock is at least {} behind the cluster's: it reads {}, but the \
             cluster's root certificate is not valid until {}; correct this host's clock, then \
             try again",
            format_skew_duration(not_before - local_now),
            time_text(local_now),
            time_text(not_before),
        )
    })
}

/// Describes the skew if a manager's clock is more than `BACKDATE` behind `newest`, the latest time
/// recorded in the cluster. Returns `None` otherwise.
pub fn describe_set_back(local_now: OffsetDateTime, newest: OffsetDateTime) -> Option<String> {
    let behind = newest - local_now;
    (behind > BACKDATE).then(|| {
        format!(
            "this manager is not signing certificates because its clock is {} behind the latest \
             time recorded in the swarm ({} here, {} recorded)",
            format_skew_duration(behind),
            time_text(local_now),
            time_text(newest),
        )
    })
}

/// Formats a duration in hours and minutes, or in days and hours if it is at least two days.
pub(crate) fn format_skew_duration(span: Duration) -> String {
    let minutes = span.unsigned_abs().as_secs() / 60;
    let (days, hours, minutes) = (minutes / 1440, minutes / 60, minutes % 60);
    if days >= 2 {
        format!("{days} d {} h", hours % 24)
    } else if hours > 0 {
        format!("{hours} h {minutes} min")
    } else {
        format!("{minutes} min")
    }
}

/// Formats a time like `2026-11-20T07:00:00Z`.
pub fn time_text(at: OffsetDateTime) -> String {
    let at = at.to_offset(time::UtcOffset::UTC);
    format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}Z",
        at.year(),
        u8::from(at.month()),
        at.day(),
        at.hour(),
        at.minute(),
        at.second()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: OffsetDateTime = time::macros::datetime!(2026-11-20 07:00 UTC);

    #[test]
    fn the_message_has_direction_and_amount() {
        let ahead = describe_skew(NOW + Duration::minutes(150), NOW).unwrap();
        assert!(
            ahead.contains("2 h 30 min ahead of the manager's"),
            "{ahead}"
        );
        assert!(ahead.contains("2026-11-20T09:30:00Z here"), "{ahead}");
        let behind = describe_skew(NOW - Duration::days(3), NOW).unwrap();
        assert!(behind.contains("3 d 0 h behind the manager's"), "{behind}");
    }

    #[test]
    fn an_hour_is_tolerated() {
        assert_eq!(describe_skew(NOW + Duration::HOUR, NOW), None);
        assert_eq!(describe_skew(NOW, NOW + Duration::HOUR), None);
        assert!(describe_skew(NOW, NOW + Duration::HOUR + Duration::SECOND).is_some());
    }

    #[test]
    fn a_manager_whose_clock_was_set_back_gets_a_message() {
        assert_eq!(describe_set_back(NOW, NOW - Duration::days(9)), None);
        assert_eq!(describe_set_back(NOW, NOW + BACKDATE), None);
        let said = describe_set_back(NOW, NOW + Duration::days(3)).unwrap();
        assert!(said.contains("3 d 0 h behind"), "{said}");
        assert!(said.contains("2026-11-23T07:00:00Z recorded"), "{said}");
    }

    #[test]
    fn a_root_that_is_not_valid_yet_shows_the_least_difference() {
        assert_eq!(describe_root_skew(NOW, NOW), None);
        let behind = describe_root_skew(NOW - Duration::minutes(175), NOW).unwrap();
        assert!(behind.contains("at least 2 h 55 min behind"), "{behind}");
    }

    #[test]
    fn an_invalid_certificate_shows_the_direction_of_the_skew() {
        let (from, to) = (NOW, NOW + Duration::days(90));
        assert_eq!(describe_validity_skew(NOW, from, to), None);
        let behind = describe_validity_skew(NOW - Duration::HOUR, from, to).unwrap();
        assert!(behind.contains("at least 2 h 0 min behind"), "{behind}");
        let ahead = describe_validity_skew(to + Duration::days(5), from, to).unwrap();
        assert!(ahead.contains("5 d 0 h ago"), "{ahead}");
    }
}
