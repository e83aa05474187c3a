//! Formats durations for people.

use std::time::Duration;

/// Formats a setting to the millisecond, in the form that flags and labels accept, such as `1h30m`.
pub fn exact_duration(duration: Duration) -> String {
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1000, "s"),
        (1, "ms"),
    ];
    let (mut rest, mut text) = (duration.as_millis(), String::new());
    for (length, unit) in units {
        if rest >= length {
            text += &format!("{}{unit}", rest / length);
            rest %= length;
        }
    }
    if text.is_empty() {
        "0s".to_owned()
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_shown_in_a_form_that_labels_accept() {
        for text in ["0s", "500ms", "1m30s", "1d12h", "90d"] {
            let duration = waxseal_secrets::parse_duration(text).unwrap();
            assert_eq!(exact_duration(duration), text);
        }
    }
}
