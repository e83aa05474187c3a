//! Recognizes the commands that rotate a key that only managers hold.

use crate::{
    State,
    objects::{Cluster, IdentityAuthority, SecretKeys, command::Op},
};

/// Returns true if `op` gives the managers a new key or join token. Creating an authority on first
/// use, activating a key, and renewing a certificate with the same key don't count.
pub fn rotates_key(state: &State, op: &Op) -> bool {
    match op {
        Op::UpdateCluster(op) => adds(
            state.cluster().map(|it| &**it),
            op.cluster.as_ref(),
            cluster_keys,
        ),
        Op::SetIdentityAuthority(op) => adds(
            state.identity_authority().map(|it| &**it),
            op.authority.as_ref(),
            identity_keys,
        ),
        Op::SetSecretKeys(op) => adds(
            state.secret_keys().ok().map(|it| &**it),
            op.keys.as_ref(),
            secret_keys,
        ),
        Op::RotateAccessAuthority(_) => true,
        _ => false,
    }
}

fn adds<T>(old: Option<&T>, new: Option<&T>, keys: fn(&T) -> Vec<&[u8]>) -> bool {
    old.map(keys)
        .zip(new.map(keys))
        .is_some_and(|(old, new)| new.iter().any(|key| !key.is_empty() && !old.contains(key)))
}

fn cluster_keys(cluster: &Cluster) -> Vec<&[u8]> {
    let mut keys: Vec<_> = cluster.unlock_key.iter().map(|it| &it.key[..]).collect();
    if let Some(root) = &cluster.root_ca {
        keys.push(&root.ca_key);
        keys.extend(root.root_rotation.iter().map(|it| &it.ca_key[..]));
        let tokens = root.join_tokens.iter();
        keys.extend(tokens.flat_map(|it| [it.worker.as_bytes(), it.manager.as_bytes()]));
    }
    keys
}

fn identity_keys(authority: &IdentityAuthority) -> Vec<&[u8]> {
    let roots = authority.root.iter().chain(&authority.next_root);
    let signers = authority.jwt_key.iter().chain(&authority.next_jwt_key);
    roots
        .map(|it| &it.key[..])
        .chain(signers.map(|it| &it.key[..]))
        .collect()
}

fn secret_keys(keys: &SecretKeys) -> Vec<&[u8]> {
    let sealing = keys.sealing_keys.iter().map(|it| &it.secret[..]);
    let login = keys.login_key.iter().chain(&keys.next_login_key);
    sealing.chain(login.map(|it| &it.key[..])).collect()
}
