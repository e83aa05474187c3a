//! JSON representation of the cluster object and of the `/swarm` requests.

use std::{collections::BTreeMap, fmt};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use waxseal_cluster::{objects, signing_issuer};

use super::{
    address::subnet,
    common::{
        Base64, Driver, Labels, Meta, Time, annotations, driver_json, driver_object,
        duration_unless_zero, is_default, nanos,
    },
};
use crate::http::version::ApiVersion;

pub(crate) use waxseal_api_types::Concealed;

/// Docker Engine's default prefix length for subnets allocated from the pool.
pub(crate) const DEFAULT_SUBNET_SIZE: u32 = 24;

/// The cluster object. Join tokens are included only in `GET /swarm`.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Swarm<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    #[serde(flatten)]
    meta: Meta,
    spec: Spec,
    #[serde(rename = "TLSInfo")]
    tls_info: ClusterTlsInfo<'a>,
    root_rotation_in_progress: bool,
    default_addr_pool: Option<Vec<String>>,
    subnet_size: u32,
    data_path_port: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    join_tokens: Option<JoinTokens<'a>>,
    /// A Waxseal extension: the error that prevents the external CA from signing.
    #[serde(skip_serializing_if = "Option::is_none")]
    signer_trouble: Option<SignerTrouble<'a>>,
}

/// An external CA error and the time when it began.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct SignerTrouble<'a> {
    since: Time,
    error: &'a str,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
struct JoinTokens<'a> {
    worker: &'a str,
    manager: &'a str,
}

impl<'a> Swarm<'a> {
    /// Converts the cluster for `GET /info`, omitting the join tokens.
    pub(crate) fn without_tokens(cluster: &'a objects::Cluster, now: OffsetDateTime) -> Swarm<'a> {
        let pools = cluster.default_addr_pool.iter();
        let pool: Vec<_> = pools.map(|pool| subnet(pool, ApiVersion::MIN)).collect();
        Swarm {
            id: &cluster.id,
            meta: Meta::from_object(cluster.meta()),
            spec: cluster.spec.as_ref().map(Spec::from).unwrap_or_default(),
            tls_info: ClusterTlsInfo::from_cluster(cluster, now),
            root_rotation_in_progress: cluster.root_ca().root_rotation.is_some(),
            default_addr_pool: (!pool.is_empty()).then_some(pool),
            subnet_size: match cluster.subnet_size {
                // A swarm that was taken over from Docker can store 0 for the default.
                0 => DEFAULT_SUBNET_SIZE,
                size => size,
            },
            data_path_port: cluster.data_path_port,
            join_tokens: None,
            signer_trouble: cluster
                .signer_trouble
                .as_ref()
                .map(|trouble| SignerTrouble {
                    since: Time::from_timestamp(trouble.since.as_ref()),
                    error: &trouble.error,
                }),
        }
    }

    /// Converts the cluster for `GET /swarm`.
    pub(crate) fn with_tokens(cluster: &'a objects::Cluster, now: OffsetDateTime) -> Swarm<'a> {
        let tokens = cluster.root_ca().join_tokens();
        Swarm {
            join_tokens: Some(JoinTokens {
                worker: &tokens.worker,
                manager: &tokens.manager,
            }),
            ..Swarm::without_tokens(cluster, now)
        }
    }

    /// Converts the cluster for `GET /swarm` in a dry run.
    pub(crate) fn with_empty_tokens(
        cluster: &'a objects::Cluster,
        now: OffsetDateTime,
    ) -> Swarm<'a> {
        let (worker, manager) = ("", "");
        Swarm {
            join_tokens: Some(JoinTokens { worker, manager }),
            ..Swarm::without_tokens(cluster, now)
        }
    }
}

/// The root that nodes trust, and the issuer of their certificates.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "ClusterTLSInfo")]
struct ClusterTlsInfo<'a> {
    trust_root: std::borrow::Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert_issuer_subject: Option<Base64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert_issuer_public_key: Option<Base64>,
}

impl<'a> ClusterTlsInfo<'a> {
    fn from_cluster(cluster: &'a objects::Cluster, now: OffsetDateTime) -> ClusterTlsInfo<'a> {
        // During a root rotation, the new root signs while the old one is still trusted. If the
        // root has expired, its PEM is still shown, but the other fields are empty.
        let issuer = signing_issuer(cluster, now);
        let (subject, key) = match issuer {
            Some(issuer) => (Some(issuer.subject_der), Some(issuer.public_key_der)),
            None => (None, None),
        };
        ClusterTlsInfo {
            trust_root: String::from_utf8_lossy(&cluster.root_ca().ca_cert),
            cert_issuer_subject: subject.map(|bytes| Base64(bytes.into())),
            cert_issuer_public_key: key.map(|bytes| Base64(bytes.into())),
        }
    }
}

/// The cluster settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Spec {
    /// Always `default`.
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) orchestration: OrchestrationConfig,
    /// Stored for clients, but has no effect on the Raft log.
    pub(crate) raft: RaftConfig,
    pub(crate) dispatcher: DispatcherConfig,
    #[serde(rename = "CAConfig")]
    pub(crate) ca_config: CaConfig,
    /// Default settings for services.
    pub(crate) task_defaults: TaskDefaults,
    pub(crate) encryption_config: EncryptionConfig,
}

/// Part of [`Spec`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct OrchestrationConfig {
    /// The number of finished tasks to keep per slot. A negative value keeps all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) task_history_retention_limit: Option<i64>,
}

/// Part of [`Spec`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct RaftConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) snapshot_interval: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) keep_old_snapshots: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) log_entries_for_slow_followers: u64,
    pub(super) election_tick: u32,
    pub(super) heartbeat_tick: u32,
}

/// Part of [`Spec`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct DispatcherConfig {
    /// In nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) heartbeat_period: i64,
}

/// Part of [`Spec`]. The signing certificate and key are never returned to clients.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "CAConfig", rename_all = "PascalCase")]
pub(crate) struct CaConfig {
    /// In nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) node_cert_expiry: i64,
    #[serde(rename = "ExternalCAs", skip_serializing_if = "Vec::is_empty")]
    pub(crate) external_cas: Vec<ExternalCa>,
    /// The signing certificate, as PEM.
    #[serde(rename = "SigningCACert", skip_serializing)]
    pub(crate) signing_ca_cert: String,
    /// The signing key, as PEM.
    #[serde(rename = "SigningCAKey", skip_serializing)]
    pub(crate) signing_ca_key: Concealed,
    /// A counter that clients increment to request a new root.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) force_rotate: u64,
}

impl fmt::Debug for CaConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CaConfig { .. }")
    }
}

/// Part of [`CaConfig`], which omits it from `Debug` because the URL may contain a password.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename = "ExternalCA", rename_all = "PascalCase")]
pub(crate) struct ExternalCa {
    /// Must be `cfssl`.
    pub(crate) protocol: String,
    #[serde(rename = "URL")]
    pub(crate) url: String,
    /// Protocol-specific options.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) options: BTreeMap<String, String>,
    /// The CA certificate, as PEM.
    #[serde(rename = "CACert")]
    pub(crate) ca_cert: String,
}

/// Part of [`Spec`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct TaskDefaults {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) log_driver: Option<Driver>,
}

/// Part of [`Spec`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct EncryptionConfig {
    /// True if managers lock when they restart.
    pub(crate) auto_lock_managers: bool,
}

impl From<&objects::ClusterSpec> for Spec {
    fn from(spec: &objects::ClusterSpec) -> Spec {
        let (raft, ca) = (spec.raft(), spec.ca_config());
        Spec {
            name: spec.annotations().name.clone(),
            labels: spec.annotations().labels.clone(),
            orchestration: OrchestrationConfig {
                task_history_retention_limit: Some(
                    spec.orchestration().task_history_retention_limit,
                ),
            },
            raft: RaftConfig {
                snapshot_interval: raft.snapshot_interval,
                keep_old_snapshots: Some(raft.keep_old_snapshots),
                log_entries_for_slow_followers: raft.log_entries_for_slow_followers,
                election_tick: raft.election_tick,
                heartbeat_tick: raft.heartbeat_tick,
            },
            dispatcher: DispatcherConfig {
                heartbeat_period: nanos(spec.dispatcher().heartbeat_period.as_ref()),
            },
            ca_config: CaConfig {
                node_cert_expiry: nanos(ca.node_cert_expiry.as_ref()),
                external_cas: ca.external_cas.iter().map(ExternalCa::from).collect(),
                force_rotate: ca.force_rotate,
                ..CaConfig::default()
            },
            task_defaults: TaskDefaults {
                log_driver: spec.task_defaults().log_driver.as_ref().map(driver_json),
            },
            encryption_config: EncryptionConfig {
                auto_lock_managers: spec.encryption_config().auto_lock_managers,
            },
        }
    }
}

impl From<&objects::ExternalCa> for ExternalCa {
    fn from(ca: &objects::ExternalCa) -> ExternalCa {
        ExternalCa {
            protocol: "cfssl".to_owned(),
            url: objects::ExternalCa::masked_url(&ca.url),
            options: ca.options.clone(),
            ca_cert: String::from_utf8_lossy(&ca.ca_cert).into_owned(),
        }
    }
}

impl Spec {
    /// Converts the settings to a complete replacement, in which missing fields are zero.
    pub(crate) fn into_replacement(self) -> objects::ClusterSpec {
        objects::ClusterSpec {
            annotations: Some(annotations(self.name, self.labels)),
            orchestration: Some(objects::OrchestrationConfig {
                task_history_retention_limit: self
                    .orchestration
                    .task_history_retention_limit
                    .unwrap_or(0),
            }),
            raft: Some(objects::RaftConfig {
                snapshot_interval: self.raft.snapshot_interval,
                keep_old_snapshots: self.raft.keep_old_snapshots.unwrap_or(0),
                log_entries_for_slow_followers: self.raft.log_entries_for_slow_followers,
                heartbeat_tick: self.raft.heartbeat_tick,
                election_tick: self.raft.election_tick,
            }),
            dispatcher: Some(objects::DispatcherConfig {
                heartbeat_period: duration_unless_zero(self.dispatcher.heartbeat_period),
            }),
            ca_config: Some(objects::CaConfig {
                node_cert_expiry: duration_unless_zero(self.ca_config.node_cert_expiry),
                force_rotate: self.ca_config.force_rotate,
                ..objects::CaConfig::default()
            }),
            task_defaults: Some(objects::TaskDefaults {
                log_driver: self.task_defaults.log_driver.map(driver_object),
            }),
            encryption_config: Some(objects::EncryptionConfig {
                auto_lock_managers: self.encryption_config.auto_lock_managers,
            }),
        }
    }

    /// Merges the settings into existing ones, as init does. Missing and zero fields keep their
    /// values, except that the task history and snapshot retention limits can be set to zero.
    pub(crate) fn merged_into(self, mut spec: objects::ClusterSpec) -> objects::ClusterSpec {
        if let Some(limit) = self.orchestration.task_history_retention_limit {
            spec.orchestration
                .get_or_insert_default()
                .task_history_retention_limit = limit;
        }
        if let Some(count) = self.raft.keep_old_snapshots {
            spec.raft.get_or_insert_default().keep_old_snapshots = count;
        }
        let given = self.into_replacement();
        if let (Some(over), Some(under)) = (given.annotations, &mut spec.annotations) {
            merge(&mut under.labels, over.labels);
        }
        if let (Some(over), Some(under)) = (given.raft, &mut spec.raft) {
            merge(&mut under.snapshot_interval, over.snapshot_interval);
            merge(
                &mut under.log_entries_for_slow_followers,
                over.log_entries_for_slow_followers,
            );
            merge(&mut under.heartbeat_tick, over.heartbeat_tick);
            merge(&mut under.election_tick, over.election_tick);
        }
        if let (Some(over), Some(under)) = (given.dispatcher, &mut spec.dispatcher) {
            merge(&mut under.heartbeat_period, over.heartbeat_period);
        }
        if let (Some(over), Some(under)) = (given.ca_config, &mut spec.ca_config) {
            merge(&mut under.node_cert_expiry, over.node_cert_expiry);
            merge(&mut under.force_rotate, over.force_rotate);
        }
        if let (Some(over), Some(under)) = (given.task_defaults, &mut spec.task_defaults) {
            merge(&mut under.log_driver, over.log_driver);
        }
        if let (Some(over), Some(under)) = (given.encryption_config, &mut spec.encryption_config) {
            merge(&mut under.auto_lock_managers, over.auto_lock_managers);
        }
        spec
    }
}

/// Overwrites `kept` with `given`, unless `given` is the zero value.
fn merge<T: Default + PartialEq>(kept: &mut T, given: T) {
    if given != T::default() {
        *kept = given;
    }
}

/// The body of `POST /swarm/init`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename = "InitRequest", rename_all = "PascalCase")]
pub(crate) struct InitBody {
    /// An address or interface, with an optional port.
    pub(crate) listen_addr: String,
    /// If empty, the daemon chooses an address.
    pub(crate) advertise_addr: String,
    /// The address or interface for overlay network traffic.
    pub(crate) data_path_addr: String,
    /// The port for overlay network traffic, or 0 for the default.
    pub(crate) data_path_port: u32,
    /// Address pools for overlay networks, in CIDR notation.
    pub(crate) default_addr_pool: Option<Vec<String>>,
    /// Whether to recreate the cluster from this node's state, with a single manager.
    pub(crate) force_new_cluster: bool,
    /// The cluster settings. Zero values select the defaults.
    pub(crate) spec: Spec,
    /// True if managers lock when they restart.
    pub(crate) auto_lock_managers: bool,
    /// The availability of the first node.
    pub(crate) availability: String,
    /// The prefix length of subnets allocated from the pools.
    pub(crate) subnet_size: u32,
}

/// The body of `POST /swarm/join`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename = "JoinRequest", rename_all = "PascalCase")]
pub(crate) struct JoinBody {
    /// An address or interface, with an optional port.
    pub(crate) listen_addr: String,
    /// If empty, the daemon chooses an address.
    pub(crate) advertise_addr: String,
    /// The address or interface for overlay network traffic.
    pub(crate) data_path_addr: String,
    /// Manager addresses.
    pub(crate) remote_addrs: Vec<String>,
    pub(crate) join_token: Concealed,
    pub(crate) availability: String,
}

/// The body of `POST /swarm/unlock`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename = "UnlockRequest", rename_all = "PascalCase")]
pub(crate) struct UnlockBody {
    /// The key in the form `SWMKEY-1-…`.
    pub(crate) unlock_key: Concealed,
}
