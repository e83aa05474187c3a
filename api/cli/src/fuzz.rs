//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use http::HeaderValue;
use serde_json::Value;
use waxseal_daemon::DaemonConfig;

use crate::{
    commands::{
        secret::SECRET,
        service::{credentials::parse_env_config, logs, reference::Reference},
    },
    daemon,
    point_in_time::PointInTime,
};

/// Returns the configuration in a `daemon.json` file.
pub fn daemon_config(file: &[u8]) -> Result<DaemonConfig, String> {
    daemon::config_from(file).map_err(|failure| failure.message)
}

/// Returns the `X-Registry-Auth` header for a registry in Docker's `config.json`.
pub fn registry_header(config: &[u8], registry: &str) -> Result<Option<HeaderValue>, String> {
    let stored = parse_env_config(config).and_then(|config| config.stored(registry));
    let header =
        stored.and_then(|stored| stored.map(|credentials| credentials.header()).transpose());
    header.map_err(|failure| failure.message)
}

/// Returns what a terminal gets for a log stream, including the details, until the first error.
pub fn log_text<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> String {
    let (mut frames, mut text) = (logs::Frames::default(), Vec::new());
    for chunk in chunks {
        frames.add(chunk);
        while let Ok(Some(line)) = frames.next() {
            logs::put_attributes(&String::from_utf8_lossy(&line.data), &mut text);
        }
    }
    logs::escape_control_chars(&text)
}

/// Returns the API object for the value of a `--secret` flag.
pub fn secret_reference(flag: &str) -> Option<Value> {
    serde_json::to_value(Reference::parse(flag, SECRET).ok()?.secret("id")).ok()
}

/// Returns the value of a `--since` flag in RFC 3339 format.
pub fn point_in_time(flag: &str) -> Option<String> {
    let zone = |_| Some(time::macros::offset!(+1));
    PointInTime::parse(flag, time::OffsetDateTime::UNIX_EPOCH, zone).map(PointInTime::rfc3339)
}
