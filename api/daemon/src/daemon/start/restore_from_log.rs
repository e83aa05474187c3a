//! Restores a manager's lost certificate, roots, and `node.pb` from its Raft log.
//!
//! The log is authoritative, and the key file decrypts it. The other files are copies for external
//! tools, for use before the log is open, and for workers, which have no log.

use std::{net::SocketAddr, sync::Arc};

use waxseal_autolock::{Owner, key_file::KeyFile};
use waxseal_ca::{LiveTls, NodeCredentials, NodeKey, TrustBundle};
use waxseal_manager::{LogContent, StartError};

use crate::{
    context::DaemonContext,
    error::MemberError,
    files::{
        keys::{Keys, KeysError},
        node_file::{ManagerAddress, NodeFile, Phase},
    },
};

/// Restores a manager's roots and certificate from its log and writes them to disk.
///
/// Uses the certificate recorded in the log. If that certificate's key was never saved, this
/// manager signs a new certificate for the key that it has.
///
/// # Errors
/// Returns `lost` if the log doesn't have them either.
pub(crate) async fn restore_certificates(
    context: &DaemonContext,
    keys: &mut Keys,
    lost: KeysError,
) -> Result<(TrustBundle, Arc<NodeCredentials>), MemberError> {
    let Some(content) = read_log(context, keys.file()).await? else {
        return Err(lost.into());
    };
    let now = context.clock.now();
    let trust = content
        .root_pem()
        .and_then(|pem| TrustBundle::from_pem_or_expired(&pem, now).ok());
    let Some(trust) = trust else {
        return Err(lost.into());
    };
    // 1. Restore the roots, which may be enough to make the existing certificate valid.
    keys.save_trust(trust.pem())?;
    if let Ok(credentials) = keys.credentials(&trust, now) {
        tracing::warn!(
            "the root certificates were missing or damaged and have been restored from the Raft \
             log"
        );
        return Ok((trust, credentials));
    }
    // 2. Restore the certificate.
    let own_key = || NodeKey::from_pkcs8_pem(keys.file().node_key_pkcs8_pem().as_bytes());
    let key = own_key().map_err(KeysError::from)?;
    let csr_pem = key.csr_pem().map_err(KeysError::from)?;
    let recorded = content
        .chain_pem()
        .and_then(|chain| NodeCredentials::new_or_expired(&chain, key, &trust, now).ok());
    let credentials = match recorded {
        Some(credentials) => credentials,
        None => {
            let tls = LiveTls::new(Arc::new(trust.clone()), None, Arc::clone(&context.clock));
            let certified = content.certify_temporarily(&tls, csr_pem.as_bytes());
            let Some(Ok(certified)) = certified else {
                return Err(lost.into());
            };
            // This certificate is temporary. Renew it as soon as the manager is running.
            let storage = &context.storage;
            storage.change_node_file(|file| file.renewal_due = true)?;
            let key = own_key().map_err(KeysError::from)?;
            match NodeCredentials::new(&certified.chain_pem, key, &trust, now) {
                Ok(credentials) => credentials,
                Err(_) => return Err(lost.into()),
            }
        }
    };
    keys.save_certificate(credentials.chain_pem())?;
    tracing::warn!(
        "this manager's certificate was missing or damaged and has been restored from the Raft log"
    );
    Ok((trust, credentials))
}

/// Rebuilds a manager's `node.pb` from its key file and its Raft log.
///
/// # Errors
/// Returns [`MemberError::NotInLog`] if the log doesn't list this manager as a voter, because there
/// is then no way to tell whether it finished joining.
pub(crate) async fn restore_node_file(
    context: &DaemonContext,
    keys: &KeyFile,
) -> Result<(), MemberError> {
    let content = read_log(context, keys).await?;
    let content = content.filter(LogContent::is_voter);
    let content = content.ok_or(MemberError::NotInLog)?;
    let own_id = keys.header.node_id.as_str();
    let mut file = NodeFile::joining(&keys.header.cluster_id, own_id);
    let voters = content.voters().iter();
    file.managers = voters
        .map(|(node_id, addr)| ManagerAddress {
            node_id: node_id.clone(),
            addr: addr.clone(),
            weight: 1,
        })
        .collect();
    let own = file.managers.iter().find(|voter| voter.node_id == own_id);
    let advertise = own.and_then(|own| own.addr.parse::<SocketAddr>().ok());
    let advertise = advertise.ok_or(MemberError::NotInLog)?;
    // The listen address isn't recorded elsewhere, and only the advertised address is known to be on
    // a network that the operator chose. If the host doesn't have it, the manager waits.
    let restored = NodeFile {
        phase: Phase::Member.into(),
        manager: true,
        listen_addr: advertise.to_string(),
        advertise_addr: advertise.to_string(),
        advertise_local: true,
        incarnation: content.incarnation().unwrap_or_default(),
        ..file
    };
    context.storage.write_node_file(&restored)?;
    tracing::warn!("node.pb was missing and has been restored from the Raft log");
    Ok(())
}

/// Reads the Raft log. Returns `None` on a worker or if there is no log.
async fn read_log(
    context: &DaemonContext,
    keys: &KeyFile,
) -> Result<Option<LogContent>, MemberError> {
    let Some(raft) = &keys.raft else {
        return Ok(None);
    };
    let disk = &context.config.disk;
    if waxseal_raft_store::is_blank(&**disk, &context.storage.raft_dir())
        .map_err(StartError::from)?
    {
        return Ok(None);
    }
    let owner = Owner {
        cluster_id: keys.header.cluster_id.clone(),
        node_id: keys.header.node_id.clone(),
        raft_id: raft.raft_id,
    };
    let level = context.config.feature_level();
    let dir = context.storage.raft_dir();
    let content = LogContent::read(Arc::clone(disk), dir, owner, raft.deks(), level).await?;
    Ok(Some(content))
}
