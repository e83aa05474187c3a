//! A container spec, which describes a task's process.

use std::collections::BTreeMap;

use super::{Driver, Labels, is_default};

objects! {
    /// `ContainerSpec`.
    struct ContainerSpec {
        #[serde(skip_serializing_if = "String::is_empty")]
        image: String,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        labels: Labels,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        command: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        args: Vec<String>,
        #[serde(skip_serializing_if = "String::is_empty")]
        hostname: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        env: Vec<String>,
        #[serde(skip_serializing_if = "String::is_empty")]
        dir: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        user: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        groups: Vec<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        privileges: Option<Privileges>,
        #[serde(skip_serializing_if = "Option::is_none")]
        init: Option<bool>,
        #[serde(skip_serializing_if = "String::is_empty")]
        stop_signal: String,
        #[serde(rename = "TTY", skip_serializing_if = "is_default")]
        tty: bool,
        #[serde(skip_serializing_if = "is_default")]
        open_stdin: bool,
        #[serde(skip_serializing_if = "is_default")]
        read_only: bool,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        mounts: Vec<Mount>,
        #[serde(skip_serializing_if = "Option::is_none")]
        stop_grace_period: Option<i64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        healthcheck: Option<HealthConfig>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        hosts: Vec<String>,
        #[serde(rename = "DNSConfig", skip_serializing_if = "Option::is_none")]
        dns_config: Option<DnsConfig>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        secrets: Vec<SecretReference>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        configs: Vec<ConfigReference>,
        #[serde(skip_serializing_if = "String::is_empty")]
        isolation: String,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        sysctls: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        capability_add: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        capability_drop: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ulimits: Vec<Ulimit>,
        #[serde(skip_serializing_if = "is_default")]
        oom_score_adj: i64,
    }

    /// `Privileges`. The first two fields are serialized even when null.
    struct Privileges {
        credential_spec: Option<CredentialSpec>,
        #[serde(rename = "SELinuxContext")]
        selinux_context: Option<SeLinuxContext>,
        #[serde(skip_serializing_if = "Option::is_none")]
        seccomp: Option<SeccompOpts>,
        #[serde(skip_serializing_if = "Option::is_none")]
        app_armor: Option<AppArmorOpts>,
        no_new_privileges: bool,
    }

    /// `CredentialSpec`, which is parsed only so that it can be rejected.
    struct CredentialSpec {
        config: String,
        file: String,
        registry: String,
    }

    /// `SELinuxContext`.
    #[serde(rename = "SELinuxContext")]
    struct SeLinuxContext {
        disable: bool,
        user: String,
        role: String,
        r#type: String,
        level: String,
    }

    /// `SeccompOpts`. The profile is base64-encoded.
    struct SeccompOpts {
        #[serde(skip_serializing_if = "String::is_empty")]
        mode: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        profile: String,
    }

    /// `AppArmorOpts`.
    struct AppArmorOpts {
        #[serde(skip_serializing_if = "String::is_empty")]
        mode: String,
    }

    /// `Mount`.
    struct Mount {
        #[serde(skip_serializing_if = "String::is_empty")]
        r#type: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        source: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        target: String,
        #[serde(skip_serializing_if = "is_default")]
        read_only: bool,
        #[serde(skip_serializing_if = "String::is_empty")]
        consistency: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        bind_options: Option<BindOptions>,
        #[serde(skip_serializing_if = "Option::is_none")]
        volume_options: Option<VolumeOptions>,
        #[serde(skip_serializing_if = "Option::is_none")]
        tmpfs_options: Option<TmpfsOptions>,
    }

    /// `BindOptions`.
    struct BindOptions {
        #[serde(skip_serializing_if = "String::is_empty")]
        propagation: String,
        #[serde(skip_serializing_if = "is_default")]
        non_recursive: bool,
        #[serde(skip_serializing_if = "is_default")]
        create_mountpoint: bool,
        #[serde(skip_serializing_if = "is_default")]
        read_only_non_recursive: bool,
        #[serde(skip_serializing_if = "is_default")]
        read_only_force_recursive: bool,
    }

    /// `VolumeOptions`.
    struct VolumeOptions {
        #[serde(skip_serializing_if = "is_default")]
        no_copy: bool,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        labels: Labels,
        #[serde(skip_serializing_if = "String::is_empty")]
        subpath: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        driver_config: Option<Driver>,
    }

    /// `TmpfsOptions`. Each option is either a flag or a key and a value.
    struct TmpfsOptions {
        #[serde(skip_serializing_if = "is_default")]
        size_bytes: i64,
        #[serde(skip_serializing_if = "is_default")]
        mode: u32,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        options: Vec<Vec<String>>,
    }

    /// `HealthConfig`.
    struct HealthConfig {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        test: Vec<String>,
        #[serde(skip_serializing_if = "is_default")]
        interval: i64,
        #[serde(skip_serializing_if = "is_default")]
        timeout: i64,
        #[serde(skip_serializing_if = "is_default")]
        start_period: i64,
        #[serde(skip_serializing_if = "is_default")]
        start_interval: i64,
        #[serde(skip_serializing_if = "is_default")]
        retries: i32,
    }

    /// `DNSConfig`.
    #[serde(rename = "DNSConfig")]
    struct DnsConfig {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        nameservers: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        search: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        options: Vec<String>,
    }

    /// The `File` field of a reference, which describes the file for a secret or config.
    #[serde(rename = "SecretReferenceFileTarget")]
    struct FileTarget {
        name: String,
        #[serde(rename = "UID")]
        uid: String,
        #[serde(rename = "GID")]
        gid: String,
        /// Permission bits, written as a decimal number in JSON.
        mode: u32,
    }

    /// `SecretReference`.
    struct SecretReference {
        file: Option<FileTarget>,
        #[serde(rename = "SecretID")]
        secret_id: String,
        secret_name: String,
    }

    /// `ConfigReference`.
    struct ConfigReference {
        #[serde(skip_serializing_if = "Option::is_none")]
        file: Option<FileTarget>,
        #[serde(skip_serializing_if = "Option::is_none")]
        runtime: Option<RuntimeTarget>,
        #[serde(rename = "ConfigID")]
        config_id: String,
        config_name: String,
    }

    /// The empty `Runtime` field of a config reference, used for credential specs.
    #[serde(rename = "ConfigReferenceRuntimeTarget")]
    struct RuntimeTarget {}

    /// `Ulimit`.
    struct Ulimit {
        name: String,
        hard: i64,
        soft: i64,
    }
}
