//! The cluster object: the root, tokens, keys, and the list of removed nodes.

use time::OffsetDateTime;
use waxseal_ca::{JoinTokens, Role, RootAuthority, import::signing_pair};
use waxseal_cluster::{
    FEATURE_LEVEL, SigningCa, chain_text,
    networks::KEYS_IN_USE,
    objects::{Ban, Cluster, NetworkKey, NetworkKeys, RootCa, UnlockKeyRecord},
    timestamp, version_of,
};
use zeroize::{Zeroize, Zeroizing};

use super::{
    findings::Findings,
    wire::{BlacklistEntry, Blacklisted, ClusterExtras, EncryptionKey, encode_with},
};

const GOSSIP: &str = "networking:gossip";
const IPSEC: &str = "networking:ipsec";
const UNLOCK: &str = "swarm-manager";
const NETWORK_KEY_BYTES: usize = 16;
const UNLOCK_KEY_BYTES: usize = 32;
const ROTATE_ROOT: &str = "run `docker swarm ca --rotate` and wait for it to finish";

/// Converts the cluster, and returns it with its CA if that is usable.
pub(super) fn import(
    stock: Cluster,
    extras: &ClusterExtras,
    now: OffsetDateTime,
    findings: &mut Findings,
) -> (Cluster, Option<RootAuthority>) {
    let mut cluster = Cluster {
        feature_level: FEATURE_LEVEL,
        incarnation: 1,
        // Docker doesn't record when a spec changed, so assume that the last change included it.
        spec_changed: version_of(stock.meta.as_ref()),
        specs_recorded: 1,
        network_keys: network_keys(extras, now, findings),
        ..shared_fields(stock)
    };
    if extras.fips {
        let problem = "the swarm requires FIPS mode, which Waxseal doesn't support";
        let fix = "create a new swarm without FIPS mode, and deploy your services there";
        findings.block("fips", "", problem, fix);
    }
    cluster.unlock_key = unlock_key(&cluster, extras, findings);
    let authority = authority(&cluster, now, findings);
    if let (Some(authority), Some(root)) = (&authority, &mut cluster.root_ca) {
        root.ca_key.zeroize();
        root.ca_key = authority.key_pem().as_bytes().to_vec();
        check_tokens(root, findings);
    }
    (cluster, authority)
}

pub(super) fn bans(extras: &ClusterExtras) -> Vec<Ban> {
    let ban = |entry: &BlacklistEntry| Ban {
        node_id: entry.node_id.clone(),
        expires_at: entry.value.expiry,
    };
    extras.blacklist.iter().map(ban).collect()
}

pub(super) fn export(cluster: &Cluster, bans: Vec<Ban>) -> Zeroizing<Vec<u8>> {
    let key = |subsystem: &str, key: &[u8], lamport_time| EncryptionKey {
        subsystem: subsystem.to_owned(),
        key: key.to_vec(),
        lamport_time,
    };
    let mut extras = ClusterExtras::default();
    if let Some(set) = cluster.network_keys.as_ref().and_then(NetworkKeys::current) {
        for (subsystem, keys) in [(GOSSIP, set.gossip), (IPSEC, set.ipsec)] {
            let keys = keys
                .iter()
                .map(|network_key| key(subsystem, &network_key.key, network_key.lamport_time));
            extras.network_keys.extend(keys);
        }
    }
    let times = extras.network_keys.iter().map(|key| key.lamport_time);
    extras.lamport_clock = times.max().unwrap_or(0);
    let unlock = cluster.unlock_key.iter().filter(|it| !it.key.is_empty());
    extras.unlock_keys = unlock.map(|it| key(UNLOCK, &it.key, 0)).collect();
    for ban in bans {
        let (node_id, value) = (
            ban.node_id,
            Blacklisted {
                expiry: ban.expires_at,
            },
        );
        extras.blacklist.push(BlacklistEntry { node_id, value });
    }
    let mut stock = shared_fields(cluster.clone());
    let bytes = encode_with(&stock, &extras);
    wipe_root_key(&mut stock);
    bytes
}

/// Keeps the fields that Docker and Waxseal both have. The root's key is kept only in `root_ca`.
pub(super) fn shared_fields(mut cluster: Cluster) -> Cluster {
    if let Some(unlock) = &mut cluster.unlock_key {
        unlock.key.zeroize();
    }
    if let Some(ca) = cluster.spec.as_mut().and_then(|it| it.ca_config.as_mut()) {
        ca.signing_ca_cert.clear();
        ca.signing_ca_key.zeroize();
    }
    Cluster {
        id: cluster.id,
        meta: cluster.meta,
        spec: cluster.spec,
        root_ca: cluster.root_ca,
        default_addr_pool: cluster.default_addr_pool,
        subnet_size: cluster.subnet_size,
        data_path_port: cluster.data_path_port,
        ..Cluster::default()
    }
}

pub(super) fn wipe_root_key(cluster: &mut Cluster) {
    if let Some(root) = &mut cluster.root_ca {
        root.ca_key.zeroize();
    }
}

fn authority(
    cluster: &Cluster,
    now: OffsetDateTime,
    findings: &mut Findings,
) -> Option<RootAuthority> {
    let root = cluster.root_ca();
    if root.root_rotation.is_some() {
        let fix = "wait for it to finish; it can't finish while a node is down, so start those \
                   nodes or remove them with `docker node rm`";
        findings.block("root-rotation", "", "a root rotation is in progress", fix);
        return None;
    }
    if SigningCa::current(cluster).is_external(cluster) {
        let problem = "an external CA signs the swarm's certificates, or the root's key is missing";
        let fix = format!("while the external CA is reachable, {ROTATE_ROOT}");
        findings.block("external-ca", "", problem, &fix);
        return None;
    }
    // Docker stores the key in SEC1 format. The certificate's bytes must stay as they are, because
    // the join tokens pin them.
    let pair = signing_pair(&root.ca_cert, &root.ca_key).map_err(|error| chain_text(&error));
    let loaded = pair.and_then(|pair| {
        RootAuthority::import(&root.ca_cert, pair.key_pem.as_bytes(), now)
            .map_err(|error| chain_text(&error))
    });
    let report = |error: &String| {
        let problem = format!("Waxseal can't use the swarm's root CA: {error}");
        let fix = format!(
            "check this host's clock; if the root has really expired, create a new swarm, and \
             otherwise {ROTATE_ROOT}"
        );
        findings.block("root-unusable", "", &problem, &fix);
    };
    loaded.inspect_err(report).ok()
}

fn check_tokens(root: &RootCa, findings: &mut Findings) {
    let texts = root.join_tokens.as_ref();
    let tokens = texts.and_then(|tokens| JoinTokens::parse(&tokens.worker, &tokens.manager).ok());
    let match_root = tokens.is_some_and(|tokens| {
        let matches = |role| tokens.token(role).check_bundle(&root.ca_cert).is_ok();
        matches(Role::Worker) && matches(Role::Manager)
    });
    if !match_root {
        let problem = "the join tokens are malformed or don't match the root CA";
        let fix = "run `docker swarm join-token --rotate worker` and `docker swarm join-token \
                   --rotate manager`";
        findings.block("join-token", "", problem, fix);
    }
}

fn unlock_key(
    cluster: &Cluster,
    extras: &ClusterExtras,
    findings: &mut Findings,
) -> Option<UnlockKeyRecord> {
    if !cluster.spec().encryption_config().auto_lock_managers {
        return None;
    }
    let mut keys = extras.unlock_keys.iter();
    let found = keys.find(|key| key.subsystem == UNLOCK && key.key.len() == UNLOCK_KEY_BYTES);
    if found.is_none() {
        let problem = "autolock is on, but the swarm has no valid unlock key";
        let fix = "run `docker swarm unlock-key --rotate`";
        findings.block("unlock-key", "", problem, fix);
    }
    found.map(|found| UnlockKeyRecord {
        key: found.key.clone(),
        epoch: 1,
    })
}

/// Returns `None` for a swarm that has no keys yet, so that the leader generates them.
fn network_keys(
    extras: &ClusterExtras,
    now: OffsetDateTime,
    findings: &mut Findings,
) -> Option<NetworkKeys> {
    extras.network_keys.first()?;
    let [gossip, ipsec] = [GOSSIP, IPSEC].map(|subsystem| {
        let keys = extras.network_keys.iter();
        let keys =
            keys.filter(|key| key.subsystem == subsystem && key.key.len() == NETWORK_KEY_BYTES);
        let convert = |other: &EncryptionKey| NetworkKey {
            key: other.key.clone(),
            lamport_time: other.lamport_time,
        };
        let mut keys: Vec<_> = keys.map(convert).collect();
        keys.sort_by_key(|key| key.lamport_time);
        keys
    });
    let can_rotate = |key: &EncryptionKey| i64::try_from(key.lamport_time).is_ok();
    if [gossip.len(), ipsec.len()] != [KEYS_IN_USE; 2]
        || extras.network_keys.len() != 2 * KEYS_IN_USE
        || !extras.network_keys.iter().all(can_rotate)
    {
        let problem = "the swarm doesn't have exactly three valid gossip keys and three valid \
                       IPsec keys";
        let fix = "use the state of another manager, or restore the swarm from a backup";
        findings.block("network-keys", "", problem, fix);
    }
    Some(NetworkKeys {
        gossip,
        ipsec,
        rotated_at: Some(timestamp(now)),
        retired_through: 0,
    })
}
