//! The body of `POST /swarm/update`, and what its absent fields mean.
//!
//! Go clients send all six sections of the settings and omit zero values, so an update with all
//! six replaces the settings. Other clients, such as docker-py, send only what they change. In such
//! a partial update, every field that is absent or `null` keeps its value.
//!
//! The types have Docker Engine's names, which appear in decoding errors.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;

use super::{
    common::{Driver, Labels},
    swarm::{Concealed, ExternalCa, OrchestrationConfig, Spec},
};

/// The settings that an update specifies.
#[derive(Default, Deserialize)]
#[serde(default, rename = "Spec", rename_all = "PascalCase")]
pub(crate) struct SpecUpdate {
    name: Option<String>,
    labels: Option<Labels>,
    orchestration: Option<OrchestrationConfig>,
    raft: Option<RaftUpdate>,
    dispatcher: Option<DispatcherUpdate>,
    #[serde(rename = "CAConfig")]
    ca_config: Option<CaUpdate>,
    task_defaults: Option<TaskDefaultsUpdate>,
    encryption_config: Option<EncryptionUpdate>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "RaftConfig", rename_all = "PascalCase")]
struct RaftUpdate {
    snapshot_interval: Option<u64>,
    keep_old_snapshots: Option<u64>,
    log_entries_for_slow_followers: Option<u64>,
    election_tick: Option<u32>,
    heartbeat_tick: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "DispatcherConfig", rename_all = "PascalCase")]
struct DispatcherUpdate {
    heartbeat_period: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "CAConfig", rename_all = "PascalCase")]
struct CaUpdate {
    node_cert_expiry: Option<i64>,
    #[serde(rename = "ExternalCAs")]
    external_cas: Option<Vec<ExternalCa>>,
    #[serde(rename = "SigningCACert")]
    signing_ca_cert: String,
    #[serde(rename = "SigningCAKey")]
    signing_ca_key: Concealed,
    force_rotate: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "TaskDefaults", rename_all = "PascalCase")]
struct TaskDefaultsUpdate {
    log_driver: Option<DriverUpdate>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "Driver", rename_all = "PascalCase")]
struct DriverUpdate {
    name: Option<String>,
    options: Option<Labels>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename = "EncryptionConfig", rename_all = "PascalCase")]
struct EncryptionUpdate {
    auto_lock_managers: Option<bool>,
}

impl SpecUpdate {
    /// Returns the settings that result from applying this update to `current`.
    pub(crate) fn applied_to(self, current: Spec) -> Spec {
        let mut spec = if self.has_all_sections() {
            // Go clients never omit `AutoLockManagers`, so its absence doesn't mean `false`.
            let mut blank = Spec {
                encryption_config: current.encryption_config,
                ..Spec::default()
            };
            // This counter isn't a setting. Resetting it would rotate the root.
            blank.ca_config.force_rotate = current.ca_config.force_rotate;
            blank
        } else {
            current
        };
        set(&mut spec.name, self.name);
        set(&mut spec.labels, self.labels);
        if let Some(limit) = self
            .orchestration
            .and_then(|it| it.task_history_retention_limit)
        {
            spec.orchestration.task_history_retention_limit = Some(limit);
        }
        if let Some(given) = self.raft {
            let raft = &mut spec.raft;
            set(&mut raft.snapshot_interval, given.snapshot_interval);
            raft.keep_old_snapshots = given.keep_old_snapshots.or(raft.keep_old_snapshots);
            let entries = given.log_entries_for_slow_followers;
            set(&mut raft.log_entries_for_slow_followers, entries);
            set(&mut raft.election_tick, given.election_tick);
            set(&mut raft.heartbeat_tick, given.heartbeat_tick);
        }
        let period = self.dispatcher.and_then(|it| it.heartbeat_period);
        set(&mut spec.dispatcher.heartbeat_period, period);
        if let Some(given) = self.ca_config {
            let ca = &mut spec.ca_config;
            set(&mut ca.node_cert_expiry, given.node_cert_expiry);
            set(&mut ca.external_cas, given.external_cas);
            set(&mut ca.force_rotate, given.force_rotate);
            ca.signing_ca_cert = given.signing_ca_cert;
            ca.signing_ca_key = given.signing_ca_key;
        }
        if let Some(given) = self.task_defaults.and_then(|it| it.log_driver) {
            given.apply_to(spec.task_defaults.log_driver.get_or_insert_default());
        }
        let auto_lock = self.encryption_config.and_then(|it| it.auto_lock_managers);
        set(&mut spec.encryption_config.auto_lock_managers, auto_lock);
        spec
    }

    fn has_all_sections(&self) -> bool {
        self.orchestration.is_some()
            && self.raft.is_some()
            && self.dispatcher.is_some()
            && self.ca_config.is_some()
            && self.task_defaults.is_some()
            && self.encryption_config.is_some()
    }
}

/// The API reference describes the settings once, for both requests and responses.
impl JsonSchema for SpecUpdate {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        Spec::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        generator.subschema_for::<Spec>()
    }
}

impl DriverUpdate {
    fn apply_to(self, driver: &mut Driver) {
        // A log driver rejects another driver's options, so no container would start.
        if let Some(name) = self.name.filter(|name| *name != driver.name) {
            driver.name = name;
            driver.options.clear();
        }
        set(&mut driver.options, self.options);
    }
}

fn set<T>(field: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *field = given;
    }
}
