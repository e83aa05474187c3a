//! Parses flags that several commands share: `-H`, durations, labels, and filters.

use std::time::Duration;

use crate::failure::Failure;
use waxseal_api_types::{check_vocabulary, docker::Labels};
use waxseal_client::{Socket, filters};

/// Returns the client's socket from `-H` or the environment, or `None` if neither specifies one.
pub(crate) fn socket(hosts: Vec<String>) -> Result<Option<Socket>, Failure> {
    let from_environment = |name: &'static str| {
        std::env::var(name)
            .ok()
            .filter(|text| !text.is_empty())
            .map(|text| (text, name))
    };
    match hosts.as_slice() {
        [] => match from_environment("WAXSEAL_HOST").or_else(|| from_environment("DOCKER_HOST")) {
            Some((text, name)) => Ok(Some(Socket::parse(&text, name)?)),
            None => Ok(None),
        },
        [one] => Ok(Some(Socket::parse(one, "-H")?)),
        _ => Err(Failure::usage("-H was specified more than once")
            .hint("a client connects to a single socket; only `waxseal daemon` accepts several")),
    }
}

/// Parses a duration, such as `90s`, `1m30s`, `1.5h`, or `7days`. Every flag uses this grammar.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|error| match error {
        humantime::DurationError::NumberOverflow => "the duration is too long or too precise",
        _ => "expected a number and a unit, such as 90s, 1m30s, 2h, or 30d",
    })
}

/// Parses a duration for a setting that the API counts in seconds.
pub(crate) fn seconds(text: &str) -> Result<u64, &'static str> {
    match duration(text)? {
        whole if whole.subsec_nanos() == 0 => Ok(whole.as_secs()),
        _ => Err("the duration must be a whole number of seconds"),
    }
}

/// Parses a duration for a setting that the API counts in nanoseconds.
pub(crate) fn nanoseconds(text: &str) -> Result<i64, &'static str> {
    let nanos = duration(text)?.as_nanos();
    i64::try_from(nanos).map_err(|_| "the duration is too long; the maximum is 290y")
}

/// Parses `KEY=VALUE` arguments. An argument without `=` gets an empty value.
pub(crate) fn pairs(texts: &[String], flag: &str) -> Result<Labels, Failure> {
    let mut map = Labels::new();
    for text in texts {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        if key.is_empty() {
            return Err(Failure::usage(format!("{flag} {text}: the key is empty"))
                .hint(format!("use {flag} KEY=VALUE")));
        }
        map.insert(key.to_owned(), value.to_owned());
    }
    Ok(map)
}

/// Checks the values of the filter `key`, because Docker's routes match nothing for an unknown one.
/// `known` is separated by spaces.
pub(crate) fn check_filter<T: AsRef<str>>(
    filters: impl IntoIterator<Item = T>,
    key: &str,
    known: &str,
) -> Result<(), Failure> {
    let known: Vec<_> = known.split(' ').collect();
    for filter in filters {
        if let Some((_, value)) = filter.as_ref().split_once('=').filter(|pair| pair.0 == key) {
            check_vocabulary(key, value, &known)?;
        }
    }
    Ok(())
}

/// Converts `KEY=VALUE` filters to a query string. Multiple values for a key are alternatives.
pub(crate) fn filter_query(texts: &[String]) -> Result<String, Failure> {
    let mut by_key: std::collections::BTreeMap<&str, Vec<&str>> = std::collections::BTreeMap::new();
    for text in texts {
        let Some((key, value)) = text.split_once('=') else {
            return Err(Failure::usage(format!("--filter {text}: missing ="))
                .hint("use --filter KEY=VALUE, such as --filter name=db"));
        };
        by_key.entry(key).or_default().push(value);
    }
    if by_key.is_empty() {
        return Ok(String::new());
    }
    let pairs: Vec<(&str, &[&str])> = by_key
        .iter()
        .map(|(key, values)| (*key, values.as_slice()))
        .collect();
    Ok(filters(&pairs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit_and_keep_their_released_meanings() {
        for bad in ["", "5", "m", "-5m", "99999999999999999999s", "5µ", "1.5s"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
        for (text, expected) in [
            ("0s", 0),
            ("1m30s", 90),
            ("1h 30m", 5400),
            ("1.5h", 5400),
            ("7d", 604_800),
            ("7days", 604_800),
            ("1M", 2_630_016),
            ("1y", 31_557_600),
        ] {
            assert_eq!(seconds(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_label_needs_a_key() {
        assert!(pairs(&["=x".to_owned()], "--label").is_err());
        let map = pairs(&["a=b=c".to_owned(), "d".to_owned()], "--label").unwrap();
        assert_eq!((map["a"].as_str(), map["d"].as_str()), ("b=c", ""));
    }

    #[test]
    fn a_filter_needs_a_value() {
        assert!(filter_query(&["name".to_owned()]).is_err());
        assert_eq!(filter_query(&[]).unwrap(), "");
    }
}
