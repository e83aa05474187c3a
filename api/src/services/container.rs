//! JSON representation of a container spec, which describes a task's process.
//!
//! Field names, field order, and the omission of empty fields match the Engine API. Durations are
//! integer nanoseconds.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::json::common::{Driver, is_default};

/// `ContainerSpec`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "ContainerSpec", rename_all = "PascalCase")]
pub(crate) struct ContainerSpecJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) image: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) command: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) args: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) hostname: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) env: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) dir: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) user: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) groups: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) privileges: Option<PrivilegesJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) init: Option<bool>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) stop_signal: String,
    #[serde(rename = "TTY", skip_serializing_if = "is_default")]
    pub(crate) tty: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) open_stdin: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) read_only: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) mounts: Vec<MountJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stop_grace_period: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) healthcheck: Option<HealthcheckJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) hosts: Vec<String>,
    #[serde(rename = "DNSConfig", skip_serializing_if = "Option::is_none")]
    pub(crate) dns_config: Option<DnsConfigJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) secrets: Vec<SecretReferenceJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) configs: Vec<ConfigReferenceJson>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) isolation: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) sysctls: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) capability_add: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) capability_drop: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) ulimits: Vec<UlimitJson>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) oom_score_adj: i64,
}

/// `Privileges`. The first two fields are serialized even when null.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "Privileges", rename_all = "PascalCase")]
pub(crate) struct PrivilegesJson {
    pub(crate) credential_spec: Option<CredentialSpecJson>,
    #[serde(rename = "SELinuxContext")]
    pub(crate) selinux_context: Option<SeLinuxContextJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seccomp: Option<SeccompJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) app_armor: Option<AppArmorJson>,
    pub(crate) no_new_privileges: bool,
}

/// `CredentialSpec`, which is parsed only so that it can be rejected.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "CredentialSpec", rename_all = "PascalCase")]
pub(crate) struct CredentialSpecJson {
    pub(crate) config: String,
    pub(crate) file: String,
    pub(crate) registry: String,
}

/// `SELinuxContext`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "SELinuxContext", rename_all = "PascalCase")]
pub(crate) struct SeLinuxContextJson {
    pub(crate) disable: bool,
    pub(crate) user: String,
    pub(crate) role: String,
    pub(crate) r#type: String,
    pub(crate) level: String,
}

/// `SeccompOpts`. The profile is base64-encoded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "SeccompOpts", rename_all = "PascalCase")]
pub(crate) struct SeccompJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) mode: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) profile: String,
}

/// `AppArmorOpts`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "AppArmorOpts", rename_all = "PascalCase")]
pub(crate) struct AppArmorJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) mode: String,
}

/// `Mount`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "Mount", rename_all = "PascalCase")]
pub(crate) struct MountJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) r#type: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) source: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) target: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) read_only: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) consistency: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bind_options: Option<BindOptionsJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) volume_options: Option<VolumeOptionsJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tmpfs_options: Option<TmpfsOptionsJson>,
}

/// `BindOptions`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "BindOptions", rename_all = "PascalCase")]
pub(crate) struct BindOptionsJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) propagation: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) non_recursive: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) create_mountpoint: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) read_only_non_recursive: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) read_only_force_recursive: bool,
}

/// `VolumeOptions`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "VolumeOptions", rename_all = "PascalCase")]
pub(crate) struct VolumeOptionsJson {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) no_copy: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) subpath: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) driver_config: Option<Driver>,
}

/// `TmpfsOptions`. Each option is either a flag or a key and a value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "TmpfsOptions", rename_all = "PascalCase")]
pub(crate) struct TmpfsOptionsJson {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) size_bytes: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) mode: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) options: Vec<Vec<String>>,
}

/// `HealthConfig`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "HealthConfig", rename_all = "PascalCase")]
pub(crate) struct HealthcheckJson {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) test: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) timeout: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) start_period: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) start_interval: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) retries: i32,
}

/// `DNSConfig`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "DNSConfig", rename_all = "PascalCase")]
pub(crate) struct DnsConfigJson {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) nameservers: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) search: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) options: Vec<String>,
}

/// The `File` field of a reference, which describes the file for a secret or config.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(
    default,
    rename = "SecretReferenceFileTarget",
    rename_all = "PascalCase"
)]
pub(crate) struct FileTargetJson {
    pub(crate) name: String,
    #[serde(rename = "UID")]
    pub(crate) uid: String,
    #[serde(rename = "GID")]
    pub(crate) gid: String,
    /// Permission bits, written as a decimal number in JSON.
    pub(crate) mode: u32,
}

/// `SecretReference`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "SecretReference", rename_all = "PascalCase")]
pub(crate) struct SecretReferenceJson {
    pub(crate) file: Option<FileTargetJson>,
    #[serde(rename = "SecretID")]
    pub(crate) secret_id: String,
    pub(crate) secret_name: String,
}

/// `ConfigReference`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "ConfigReference", rename_all = "PascalCase")]
pub(crate) struct ConfigReferenceJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) file: Option<FileTargetJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) runtime: Option<RuntimeTargetJson>,
    #[serde(rename = "ConfigID")]
    pub(crate) config_id: String,
    pub(crate) config_name: String,
}

/// The empty `Runtime` field of a config reference, used for credential specs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "ConfigReferenceRuntimeTarget")]
pub(crate) struct RuntimeTargetJson {}

/// `Ulimit`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "Ulimit", rename_all = "PascalCase")]
pub(crate) struct UlimitJson {
    pub(crate) name: String,
    pub(crate) hard: i64,
    pub(crate) soft: i64,
}
