//! The other managers unlock this one.
//!
//! While it runs, it has the unlock key sealed on its disk under a secret that it gives to the
//! cluster's state, with the public key of its machine. After a restart it proves that it has the
//! machine's key and gets the secret back, if the cluster's policy allows it
//! (`waxseal_cluster::trust::peer_unlock`). Then it makes a new one.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use sha2::{Digest, Sha256};
use waxseal_agent::{ConnectError, connect_without_certificate};
use waxseal_autolock::{FormatError, MAX_MACHINE_FILE_BYTES, MachineFile, MachineOwner, UnlockKey};
use waxseal_ca::{KeyError, LiveTls, NodeKey, machine::MachineStatement};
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
/// Timeout for one manager, which first has the others agree.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// What identifies the hardware and is not on its disk; only root can read it.
const HARDWARE_ID: &str = "/sys/class/dmi/id/product_uuid";

/// Reasons why the others did not unlock this manager, or cannot do so after a restart.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum PeersError {
    #[error("{} cannot be used", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error("the machine's key cannot be used")]
    Key(#[from] KeyError),
    #[error(transparent)]
    NodeFile(#[from] NodeFileError),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("no other manager is known here")]
    NoManager,
    #[error("no other manager answers: {0}")]
    Unreachable(#[from] ConnectError),
    #[error("the other managers do not unlock this one: {0}")]
    Refused(String),
    #[error("the secret from the other managers does not open the unlock key on this disk")]
    WrongSecret,
    #[error("the system gave no random bytes")]
    Random,
    #[error("the other managers did not confirm this manager's enrollment in time; retrying")]
    Late,
    #[error("this manager could not enroll, so the others may not unlock it after a restart")]
    Enrolment(#[from] ProposeError),
}

impl DaemonContext {
    pub(super) fn machine_file(&self) -> PathBuf {
        self.root.swarm().join(FILE)
    }

    /// Returns true if this manager ran under a policy that lets the others unlock it.
    pub(crate) fn has_machine_file(&self) -> bool {
        self.machine_file().exists()
    }

    /// Forgets what the others could unlock.
    pub(super) fn remove_machine_file(&self) {
        let path = self.machine_file();
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "a file that is no longer needed cannot be removed");
        }
    }

    /// Asks each known manager once for the secret that opens the unlock key on this disk.
    pub(crate) async fn ask_managers(&self) -> Result<Vec<UnlockKey>, PeersError> {
        let file = read(&self.machine_file())?;
        let key = NodeKey::from_pkcs8_pem(file.key())?;
        let node = self.node_file()?;
        let now = self.clock.now();
        let (trust, rules) = Keys::public_trust(&self.root.swarm(), now)?;
        let tls = LiveTls::new(Arc::new(trust), None, Arc::clone(&self.clock));
        tls.set_issuer_rules(rules);
        let mut failed = PeersError::NoManager;
        for manager in node.other_managers() {
            match self.ask(&tls, &node, &manager, &key).await {
                Ok(secret) => {
                    let keys = file.open(&secret, owner(&node));
                    return keys.ok_or(PeersError::WrongSecret);
                }
                // An answer tells more than none.
                Err(PeersError::Unreachable(_)) if matches!(failed, PeersError::Refused(_)) => {}
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    async fn ask(
        &self,
        tls: &LiveTls,
        node: &NodeFile,
        manager: &str,
        key: &NodeKey,
    ) -> Result<UnlockKey, PeersError> {
        let channel =
            connect_without_certificate(tls, &self.clock, &node.cluster_id, manager).await?;
        let refused = |text: &str| PeersError::Refused(peer_text(text));
        let binding = channel.binding();
        let binding = binding.ok_or_else(|| refused("they do not speak TLS 1.3"))?;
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
        let answer = tokio::time::timeout(CALL_TIMEOUT, machines.unlock(request)).await;
        let answer = answer.map_err(|_| refused("they did not answer in time"))?;
        let answer = answer.map_err(|status| refused(status.message()))?;
        let secret = Zeroizing::new(answer.into_inner().secret);
        UnlockKey::from_slice(&secret).map_err(|_| PeersError::WrongSecret)
    }
}

pub(super) fn owner(node: &NodeFile) -> MachineOwner<'_> {
    MachineOwner {
        cluster_id: &node.cluster_id,
        node_id: &node.node_id,
    }
}

/// SHA-256 of what identifies the hardware; empty without it, as in most containers.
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
