//! The initial cluster object and its default settings.

use prost_types::Duration;

use crate::{
    objects::{
        Annotations, CaConfig, Cluster, ClusterSpec, DispatcherConfig, EncryptionConfig,
        OrchestrationConfig, RaftConfig, RootCa, TaskDefaults, UnlockKeyRecord,
    },
    state::feature_level::FEATURE_LEVEL,
};

/// Node certificates are valid for 90 days (swarmkit's default).
const NODE_CERT_EXPIRY_SECS: i64 = 90 * 24 * 60 * 60;
/// Nodes send a heartbeat every 5 seconds (swarmkit's default).
const HEARTBEAT_SECS: i64 = 5;
/// Address pool for overlay networks (Docker Engine's default).
const DEFAULT_ADDRESS_POOL: &str = "10.0.0.0/8";
/// Prefix length of the subnets allocated from the pool (Docker Engine's default).
const DEFAULT_SUBNET_SIZE: u32 = 24;
/// VXLAN port (Docker Engine's default).
pub(crate) const DEFAULT_DATA_PATH_PORT: u32 = 4789;

/// The inputs for a new cluster object.
#[derive(Debug)]
pub struct NewCluster {
    /// The cluster ID, which is the organization in the cluster's certificates.
    pub id: String,
    /// The root certificate, its key, and the join tokens.
    pub root_ca: RootCa,
    /// The user's settings, or [`default_cluster_spec`] if the user didn't provide any.
    pub spec: ClusterSpec,
    /// The operator's unlock key. If set, managers are locked after a restart.
    pub unlock_key: Option<Vec<u8>>,
}

/// Builds the cluster object for a new cluster's first command.
pub fn new_cluster(new: NewCluster) -> Cluster {
    let mut spec = new.spec;
    spec.encryption_config = Some(EncryptionConfig {
        auto_lock_managers: new.unlock_key.is_some(),
    });
    Cluster {
        id: new.id,
        spec: Some(spec),
        root_ca: Some(new.root_ca),
        default_addr_pool: vec![DEFAULT_ADDRESS_POOL.into()],
        subnet_size: DEFAULT_SUBNET_SIZE,
        data_path_port: DEFAULT_DATA_PATH_PORT,
        unlock_key: new.unlock_key.map(|key| UnlockKeyRecord { key, epoch: 1 }),
        feature_level: FEATURE_LEVEL,
        incarnation: 1,
        ..Cluster::default()
    }
}

/// Returns the default cluster settings, which match Docker Engine's.
pub fn default_cluster_spec() -> ClusterSpec {
    ClusterSpec {
        annotations: Some(Annotations {
            name: "default".into(),
            ..Annotations::default()
        }),
        orchestration: Some(OrchestrationConfig {
            task_history_retention_limit: 5,
        }),
        raft: Some(RaftConfig {
            snapshot_interval: 10_000,
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: 500,
            heartbeat_tick: 1,
            election_tick: 10,
        }),
        dispatcher: Some(DispatcherConfig {
            heartbeat_period: Some(Duration {
                seconds: HEARTBEAT_SECS,
                nanos: 0,
            }),
        }),
        ca_config: Some(CaConfig {
            node_cert_expiry: Some(Duration {
                seconds: NODE_CERT_EXPIRY_SECS,
                nanos: 0,
            }),
            ..CaConfig::default()
        }),
        task_defaults: Some(TaskDefaults::default()),
        encryption_config: Some(EncryptionConfig::default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validate::validate_cluster_spec;

    #[test]
    fn the_default_settings_are_valid() {
        assert_eq!(validate_cluster_spec(&default_cluster_spec()), Ok(()));
    }

    #[test]
    fn an_unlock_key_turns_autolock_on() {
        let cluster = |unlock_key: Option<Vec<u8>>| {
            new_cluster(NewCluster {
                id: "c".into(),
                root_ca: RootCa::default(),
                spec: ClusterSpec {
                    encryption_config: Some(EncryptionConfig {
                        auto_lock_managers: unlock_key.is_none(),
                    }),
                    ..default_cluster_spec()
                },
                unlock_key,
            })
        };
        let autolock = |cluster: &Cluster| {
            let spec = cluster.spec.as_ref().unwrap();
            spec.encryption_config.unwrap().auto_lock_managers
        };
        let open = cluster(None);
        assert!(!autolock(&open) && open.unlock_key.is_none());
        let locked = cluster(Some(vec![1; 32]));
        assert!(autolock(&locked));
        assert_eq!(locked.unlock_key.unwrap().epoch, 1);
    }
}
