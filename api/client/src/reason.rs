//! Determines the reason for an error response.

use http::HeaderMap;
use waxseal_api_types::ErrorReason;

/// The message prefixes of Docker Engine and older daemons, which don't send a reason. The first
/// match applies.
const RELEASED_MESSAGES: [(&str, ErrorReason); 7] = [
    (
        "Swarm is encrypted and needs to be unlocked",
        ErrorReason::Locked,
    ),
    (
        "The swarm does not have a leader for this manager",
        ErrorReason::ManagerLeftBehind,
    ),
    ("The swarm does not have a leader", ErrorReason::NoLeader),
    ("invalid join token", ErrorReason::JoinTokenInvalid),
    (
        "A valid join token is necessary",
        ErrorReason::JoinTokenInvalid,
    ),
    (
        "remote CA does not match fingerprint",
        ErrorReason::JoinRootMismatch,
    ),
    ("connection error", ErrorReason::JoinUnreachable),
];

pub(crate) fn from_response(headers: &HeaderMap, message: &str) -> Option<ErrorReason> {
    if let Some(value) = headers.get(ErrorReason::HEADER) {
        return ErrorReason::parse(value.to_str().ok()?);
    }
    let message = without_rpc_prefix(message);
    let found = RELEASED_MESSAGES
        .iter()
        .find(|entry| message.starts_with(entry.0));
    found.map(|(_, reason)| *reason)
}

/// Removes `rpc error: code = … desc = ` from the start of a message.
pub fn without_rpc_prefix(message: &str) -> &str {
    match message.split_once(" desc = ") {
        Some((prefix, text)) if prefix.starts_with("rpc error: code = ") => text,
        _ => message.trim(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_matters_only_without_the_header() {
        for (message, reason) in RELEASED_MESSAGES {
            let mut headers = HeaderMap::new();
            assert_eq!(
                from_response(&headers, &format!("no secret {message}")),
                None
            );
            let wrapped = format!("rpc error: code = Unknown desc = {message}.");
            assert_eq!(from_response(&headers, &wrapped), Some(reason));
            headers.insert(ErrorReason::HEADER, "newer".parse().unwrap());
            assert_eq!(from_response(&headers, message), None);
            headers.insert(ErrorReason::HEADER, reason.as_str().parse().unwrap());
            assert_eq!(from_response(&headers, "reworded"), Some(reason));
        }
    }
}
