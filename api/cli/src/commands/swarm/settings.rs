//! Cluster settings that `waxseal swarm init` and `update` share.

use std::time::Duration;

use serde_json::{Value, json};
use waxseal_cluster::exact_duration;

use crate::flags::nanoseconds;

/// Cluster settings. An omitted flag leaves its value unchanged.
#[derive(Debug, Default, clap::Args)]
pub(super) struct SettingFlags {
    /// Lifetime of node certificates, such as 12h [default: 90d in a new cluster]
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    cert_expiry: Option<i64>,
    /// Interval between node heartbeats [default: 5s in a new cluster]
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    dispatcher_heartbeat: Option<i64>,
    /// Number of finished tasks to keep for each replica [default: 5 in a new cluster]
    #[arg(long, value_name = "COUNT")]
    task_history_limit: Option<i64>,
}

impl SettingFlags {
    /// Returns a dry run's action for each flag that is set.
    pub(super) fn preview(&self) -> impl Iterator<Item = String> {
        let span = |nanos: i64| exact_duration(Duration::from_nanos(nanos.unsigned_abs()));
        let history = self.task_history_limit.map(|limit| limit.to_string());
        let settings = [
            ("lifetime of node certificates", self.cert_expiry.map(span)),
            ("heartbeat interval", self.dispatcher_heartbeat.map(span)),
            ("task history limit", history),
        ];
        let action = |(name, value): (_, Option<_>)| Some(format!("set the {name} to {}", value?));
        settings.into_iter().filter_map(action)
    }

    pub(super) fn write(&self, spec: &mut Value) {
        let history = self.task_history_limit;
        for (object, key, value) in [
            ("CAConfig", "NodeCertExpiry", self.cert_expiry),
            ("Dispatcher", "HeartbeatPeriod", self.dispatcher_heartbeat),
            ("Orchestration", "TaskHistoryRetentionLimit", history),
        ] {
            if let Some(value) = value {
                part(spec, &[object])[key] = json!(value);
            }
        }
    }
}

/// Returns the nested object at `path` in a spec, creating it if necessary.
pub(super) fn part<'a>(spec: &'a mut Value, path: &[&str]) -> &'a mut Value {
    path.iter().fold(spec, |value, key| {
        if !value.is_object() {
            *value = json!({});
        }
        let inner = &mut value[*key];
        if !inner.is_object() {
            *inner = json!({});
        }
        inner
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_settings_are_kept() {
        let mut spec =
            json!({"CAConfig": {"NodeCertExpiry": 1, "ForceRotate": 2}, "Name": "default"});
        let flags = SettingFlags {
            cert_expiry: Some(7),
            dispatcher_heartbeat: Some(8),
            ..SettingFlags::default()
        };
        flags.write(&mut spec);
        assert_eq!(
            spec,
            json!({
                "CAConfig": {"NodeCertExpiry": 7, "ForceRotate": 2},
                "Dispatcher": {"HeartbeatPeriod": 8},
                "Name": "default",
            })
        );
    }
}
