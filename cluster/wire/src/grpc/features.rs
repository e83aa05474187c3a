//! gRPC metadata that Waxseal nodes add to swarmkit calls to announce their features and time.

use time::OffsetDateTime;
use tonic::{Request, Status, metadata::MetadataValue};

use crate::text::peer_text;

pub use waxseal_cluster::FEATURE_LEVEL;

const NANOS_PER_MILLI: i128 = 1_000_000;

/// Names of the features that this binary has and a stock Docker Engine lacks.
pub const FEATURES: &[&str] = &["native-tasks", FEATURE_MANAGER];

/// The feature that indicates support for multiple managers.
pub const FEATURE_MANAGER: &str = "manager";

/// Metadata key in the join call for the caller's comma-separated features. A stock Docker Engine
/// doesn't send it.
const FEATURES_METADATA: &str = "waxseal-features";

/// Metadata key in the session call for the caller's time in milliseconds since the Unix epoch. A
/// stock Docker Engine doesn't send it.
const TIME_METADATA: &str = "waxseal-time";

/// Maximum number of announced features to read.
const FEATURE_LIMIT: usize = 64;

/// Adds this binary's features to the request.
pub fn announce_features<T>(request: &mut Request<T>) {
    // The names are constants that are valid in a header.
    if let Ok(value) = MetadataValue::try_from(FEATURES.join(",")) {
        request.metadata_mut().insert(FEATURES_METADATA, value);
    }
}

/// Returns the features that the caller announced, or `None` for a stock Docker Engine.
///
/// The caller makes this claim itself, so use it to determine capabilities, never permissions.
///
/// # Errors
/// Returns `InvalidArgument` if the announcement is not text.
pub fn announced_features<T>(request: &Request<T>) -> Result<Option<Vec<String>>, Status> {
    let Some(value) = request.metadata().get(FEATURES_METADATA) else {
        return Ok(None);
    };
    let text = value
        .to_str()
        .map_err(|_| Status::invalid_argument("the feature list is not printable ASCII"))?;
    let features = text
        .split(',')
        .filter(|name| !name.is_empty())
        .take(FEATURE_LIMIT);
    Ok(Some(features.map(peer_text).collect()))
}

/// Adds this node's time to the request.
pub fn announce_time<T>(request: &mut Request<T>, now: OffsetDateTime) {
    let millis = now.unix_timestamp_nanos() / NANOS_PER_MILLI;
    if let Ok(value) = MetadataValue::try_from(millis.to_string()) {
        request.metadata_mut().insert(TIME_METADATA, value);
    }
}

/// Returns the caller's time, or `None` if it is missing or invalid.
pub fn announced_time<T>(request: &Request<T>) -> Option<OffsetDateTime> {
    let value = request.metadata().get(TIME_METADATA)?.to_str().ok()?;
    let millis: i64 = value.parse().ok()?;
    OffsetDateTime::from_unix_timestamp_nanos(i128::from(millis) * NANOS_PER_MILLI).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stock_engine_announces_nothing() {
        assert_eq!(announced_features(&Request::new(())).unwrap(), None);
    }

    #[test]
    fn announced_features_are_read_back() {
        let mut request = Request::new(());
        announce_features(&mut request);
        let found = announced_features(&request).unwrap().unwrap();
        assert_eq!(found, FEATURES);
    }

    #[test]
    fn a_valid_time_is_read_back_and_an_invalid_one_is_ignored() {
        let mut request = Request::new(());
        assert_eq!(announced_time(&request), None);
        let now = OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap();
        announce_time(&mut request, now);
        assert_eq!(announced_time(&request), Some(now));
        for wrong in ["", "soon", "99999999999999999999", "9223372036854775807"] {
            let value = MetadataValue::try_from(wrong).unwrap();
            request.metadata_mut().insert(TIME_METADATA, value);
            assert_eq!(announced_time(&request), None, "{wrong}");
        }
    }
}
