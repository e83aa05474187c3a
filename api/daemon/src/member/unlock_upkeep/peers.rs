//! Peer unlock, in which the other managers unlock this one.
//!
//! A running manager seals the unlock key on its disk with a secret, then stores that secret and
//! its machine's public key in the cluster state. After a restart, it proves possession of the
//! machine key and gets the secret back if the cluster's policy allows it
//! (`waxseal_cluster::trust::peer_unlock`). It then generates a new secret.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use sha2::{Digest, Sha256};
use waxseal_agent::{ConnectError, ManagerAddress, connect_without_certificate, fetch_managers};
use waxseal_autolock::{
    FormatError, UnlockKey,
    machine_file::{MAX_MACHINE_FILE_BYTES, MachineFile, MachineOwner},
};
use waxseal_ca::{KeyError, LiveTls, NodeKey, node::machine::MachineStatement};
use waxseal_manager::ProposeError;
use waxseal_raft_store::{Disk, write_atomically};
use waxseal_wire::{peer_text, waxseal::UnlockMachineRequest};
use zeroize::Zeroizing;

use crate::{
    context::DaemonContext,
    files::{
        keys::{Keys, KeysError},
        node_file::{NodeFile, NodeFileError},
    },
};

const FILE: &str = "machine.key";
/// Timeout for an unlock request to one manager, which needs a quorum before it can respond.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A hardware identifier that is not stored on disk. Only root can read it.
const HARDWARE_ID: &str = "/sys/class/dmi/id/product_uuid";

/// Error from peer unlock or from enrolling for it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum PeersError {
    #[error("failed to access {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("the machine key is unusable")]
    Key(#[from] KeyError),
    #[error(transparent)]
    NodeFile(#[from] NodeFileError),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("no other managers are known")]
    NoManager,
    #[error("no other manager is reachable: {0}")]
    Unreachable(#[from] ConnectError),
    #[error("the other managers did not unlock this manager: {0}")]
    Refused(String),
    #[error("the secret from the other managers does not decrypt the unlock key on this disk")]
    WrongSecret,
    #[error("failed to get random bytes from the system")]
    Random,
    #[error("the other managers did not confirm this manager's enrollment in time; retrying")]
    Late,
    #[error(
        "this manager failed to enroll, so the other managers might not unlock it after a restart"
    )]
    Enrolment(#[from] ProposeError),
}

impl DaemonContext {
    pub(super) fn machine_file(&self) -> PathBuf {
        self.storage.root.swarm().join(FILE)
    }

    /// Returns true if this manager has run under a policy that allows peer unlock.
    pub(crate) fn has_machine_file(&self) -> bool {
        self.machine_file().exists()
    }

    /// Deletes the sealed copy of the unlock key that peer unlock uses.
    pub(super) fn remove_machine_file(&self) {
        let path = self.machine_file();
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove an obsolete file");
        }
    }

    /// Asks each known manager once for the secret that opens the unlock key on this disk.
    pub(crate) async fn ask_managers(&self) -> Result<Vec<UnlockKey>, PeersError> {
        let file = read(&self.machine_file())?;
        let key = NodeKey::from_pkcs8_pem(file.key())?;
        let node = self.storage.node_file()?;
        let tls = self.locked_tls()?;
        let mut failed = PeersError::NoManager;
        for manager in node.other_managers() {
            match self.ask(&tls, &node, &manager, &key).await {
                Ok(secret) => {
                    let keys = file.open(&secret, owner(&node));
                    return keys.ok_or(PeersError::WrongSecret);
                }
                // A rejection is more informative than a connection error, so keep it.
                Err(PeersError::Unreachable(_)) if matches!(failed, PeersError::Refused(_)) => {}
                Err(error @ PeersError::Refused(_)) => {
                    // That manager may be cut off from a leader that this one doesn't know yet.
                    let listed = fetch_managers(&tls, &node.cluster_id, &manager).await;
                    if let Err(error) = self.add_managers(listed) {
                        tracing::warn!(%error, "failed to save the other managers' addresses");
                    }
                    failed = error;
                }
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Verifies and saves a manager's address while this manager is locked.
    pub(crate) async fn add_locked_peer(&self, addr: &str) -> Result<(), PeersError> {
        let (tls, node) = (self.locked_tls()?, self.storage.node_file()?);
        let channel = connect_without_certificate(&tls, &node.cluster_id, addr).await?;
        let manager = channel
            .server()
            .map(|identity| ManagerAddress::new(&identity.node_id, addr));
        self.add_managers(manager.into_iter().collect())
    }

    fn add_managers(&self, mut added: Vec<ManagerAddress>) -> Result<(), PeersError> {
        let node = self.storage.node_file()?;
        added.retain(|manager| {
            manager.node_id != node.node_id && !node.other_managers().contains(&manager.address)
        });
        if !added.is_empty() {
            self.storage.change_node_file(|file| {
                file.managers.splice(..0, added.iter().map(Into::into));
            })?;
        }
        Ok(())
    }

    /// Loads the files that verify other managers, which aren't encrypted.
    pub(crate) fn locked_tls(&self) -> Result<Arc<LiveTls>, KeysError> {
        let (trust, rules) = Keys::public_trust(&self.storage.root.swarm(), self.clock.now())?;
        let tls = LiveTls::new(Arc::new(trust), None, Arc::clone(&self.clock));
        tls.set_issuer_rules(rules);
        Keys::load_history(&self.storage.root.swarm(), &tls);
        Ok(tls)
    }

    async fn ask(
        &self,
        tls: &LiveTls,
        node: &NodeFile,
        manager: &str,
        key: &NodeKey,
    ) -> Result<UnlockKey, PeersError> {
        let channel = connect_without_certificate(tls, &node.cluster_id, manager).await?;
        let refused = |text: &str| PeersError::Refused(peer_text(text));
        let binding = channel.binding();
        let binding = binding.ok_or_else(|| refused("the peer does not support TLS 1.3"))?;
        let hardware = hardware();
        let unix_seconds = self.clock.now().unix_timestamp();
        let statement = MachineStatement {
            binding,
            cluster_id: &node.cluster_id,
            node_id: &node.node_id,
            hardware: &hardware,
            unix_seconds,
        };
        let signature = statement.sign(key)?;
        let request = UnlockMachineRequest {
            node_id: node.node_id.clone(),
            hardware,
            unix_seconds,
            signature,
        };
        let mut machines = channel.machines();
        let response = tokio::time::timeout(CALL_TIMEOUT, machines.unlock(request)).await;
        let response = response.map_err(|_| refused("the request timed out"))?;
        let response = response.map_err(|status| refused(status.message()))?;
        let secret = Zeroizing::new(response.into_inner().secret);
        UnlockKey::from_slice(&secret).map_err(|_| PeersError::WrongSecret)
    }
}

pub(super) fn owner(node: &NodeFile) -> MachineOwner<'_> {
    MachineOwner {
        cluster_id: &node.cluster_id,
        node_id: &node.node_id,
    }
}

/// Returns the SHA-256 of the hardware ID. Empty if there is no ID, as in most containers.
pub(super) fn hardware() -> Vec<u8> {
    let id = std::fs::read_to_string(HARDWARE_ID).unwrap_or_default();
    match id.trim() {
        "" => Vec::new(),
        id => Sha256::digest(id.to_ascii_lowercase().as_bytes()).to_vec(),
    }
}

pub(super) fn read(path: &Path) -> Result<MachineFile, PeersError> {
    let io = |source| PeersError::File {
        path: path.to_owned(),
        source,
    };
    let length = std::fs::metadata(path).map_err(io)?.len();
    if usize::try_from(length).is_ok_and(|length| length > MAX_MACHINE_FILE_BYTES) {
        return Err(io(io::ErrorKind::FileTooLarge.into()));
    }
    let bytes = Zeroizing::new(std::fs::read(path).map_err(io)?);
    Ok(MachineFile::decode(&bytes)?)
}

pub(super) fn write(disk: &dyn Disk, path: &Path, file: &MachineFile) -> Result<(), PeersError> {
    write_atomically(disk, path, &file.encode()).map_err(|source| PeersError::File {
        path: path.to_owned(),
        source,
    })
}
