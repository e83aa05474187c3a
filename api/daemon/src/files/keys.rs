//! The node's keys and certificate, in memory and in `swarm/certificates`.

use std::{
    fs::Permissions,
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use time::OffsetDateTime;
use waxseal_autolock::{
    UnlockKey,
    key_file::{KeyFile, KeyFileHeader, OpenError, RaftKeys, TooManyRetiredDeks},
    keys::{Dek, DekId},
    unlock::key_change::{KeyChange, KeyConflict, UnlockState, plan_key_change},
};
use waxseal_ca::{
    CaKind, CaValidity, Checkpoint, CredentialsError, IssuerRules, LiveTls, NodeCredentials,
    NodeKey, TrustBundle, TrustError, TrustFloor, node::chain::ChainError,
};
use waxseal_cluster::problem::StartFailure;
use waxseal_raft_store::{Disk, write_atomically};
use zeroize::Zeroizing;

use crate::files::issuer_rules;

/// The file names match Docker Engine's so that `openssl` commands and scripts keep working.
const KEY: &str = "swarm-node.key";
/// First line of a sealed key file. External tools detect autolock by searching for `ENCRYPTED`,
/// which also appears in Docker Engine's key file.
const SEALED_NOTE: &str = "ENCRYPTED with the unlock key of the swarm\n";
const CERTIFICATE: &str = "swarm-node.crt";
const NEXT_CERTIFICATE: &str = ".swarm-node.crt";
const ROOT: &str = "swarm-root-ca.crt";
const ISSUERS: &str = "swarm-issuers";
/// The root of this node's certificate, while the node trusts a newer root and has yet to rejoin.
const PREVIOUS_ROOT: &str = ".swarm-root-ca.crt";
const CHECKPOINT: &str = "swarm-trust";
const FLOOR: &str = "swarm-trust-floor";

/// Maximum certificate file size, enough for four certificates and a root bundle.
const MAX_PEM_BYTES: u64 = 1 << 20;

/// This node's keys and the files that store them.
///
/// Every key change replaces the key file atomically. To replace the certificate and key together,
/// the certificate is written under a temporary name, then the key is written, and then the
/// certificate is renamed. Readers use whichever certificate matches the key.
pub(crate) struct Keys {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: KeyFile,
    unlock_key: Option<UnlockKey>,
}

/// Errors from reading or writing keys and certificates.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeysError {
    /// The key file cannot be opened.
    #[error("{}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: OpenError,
    },
    /// A file cannot be read or written.
    #[error("cannot access {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The key file is missing.
    #[error(
        "{} is missing: it contains this node's private key and, on a manager, the keys for the \
         Raft log",
        path.display()
    )]
    NoKeyFile {
        /// The file.
        path: PathBuf,
    },
    /// A certificate file is missing.
    #[error("{} is missing", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// The certificate doesn't match the key or the trusted roots.
    #[error("cannot use {}", path.display())]
    Certificate {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: CredentialsError,
    },
    /// The root certificate cannot be used.
    #[error("cannot use {}{}", path.display(), match source {
        TrustError::NotValidYet { .. } | TrustError::Expired { .. } => " at the time shown by this host's clock",
        _ => "",
    })]
    Root {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: waxseal_ca::TrustError,
    },
    /// The issuer rules are damaged or were written by a newer binary.
    #[error(
        "cannot read {}, which lists the CAs that this node must no longer accept",
        path.display()
    )]
    Issuers {
        /// The file.
        path: PathBuf,
    },
    /// The key in the key file is malformed.
    #[error("the private key in the key file is invalid")]
    Key(#[from] waxseal_ca::KeyError),
    /// This node's unlock key conflicts with the cluster's.
    #[error(transparent)]
    Conflict(#[from] KeyConflict),
    /// Too many rotations of the Raft log's data encryption key (DEK) are unfinished.
    #[error(transparent)]
    Rotations(#[from] TooManyRetiredDeks),
    /// The system's random number generator failed.
    #[error("failed to get random bytes from the operating system")]
    Random,
}

impl KeysError {
    /// Returns true if a certificate file is missing or damaged. A certificate that is only outside
    /// its validity period is considered intact.
    pub(crate) fn is_lost_public_file(&self) -> bool {
        let is_of_time = |problem: &TrustError| {
            matches!(
                problem,
                TrustError::NotValidYet { .. } | TrustError::Expired { .. }
            )
        };
        match self {
            KeysError::Root { source, .. } => !is_of_time(source),
            KeysError::Certificate { source, .. } => !matches!(
                source,
                CredentialsError::Chain(
                    ChainError::NoValidRoot { .. } | ChainError::CaExpired { .. }
                )
            ),
            KeysError::Io { path, source } => {
                let is_public = path.extension().is_some_and(|extension| extension == "crt");
                let is_other_content = matches!(
                    source.kind(),
                    io::ErrorKind::InvalidData | io::ErrorKind::FileTooLarge
                );
                is_public && is_other_content
            }
            KeysError::Missing { .. } => true,
            _ => false,
        }
    }

    /// Classifies the error for a node that can't start.
    pub(crate) fn failure(&self) -> StartFailure {
        let is_lost = self.is_lost_public_file();
        match self {
            KeysError::Root { .. } | KeysError::Certificate { .. } if !is_lost => {
                StartFailure::Clock
            }
            KeysError::Root { path, .. }
            | KeysError::Missing { path }
            | KeysError::Io { path, .. }
                if is_lost && path.ends_with(ROOT) =>
            {
                StartFailure::LostRoot
            }
            KeysError::Open {
                source: OpenError::TooNew { .. },
                ..
            } => StartFailure::NewerFormat,
            KeysError::Open {
                source: OpenError::Damaged { .. },
                ..
            }
            | KeysError::NoKeyFile { .. }
            | KeysError::Key(_) => StartFailure::LostKeyFile,
            KeysError::Issuers { .. } => StartFailure::LostFile,
            _ if is_lost => StartFailure::LostFile,
            KeysError::Io { .. } => StartFailure::Disk,
            _ => StartFailure::Other,
        }
    }
}

impl Keys {
    /// Writes a node's first key file.
    pub(crate) fn create(
        disk: &Arc<dyn Disk>,
        swarm: &Path,
        file: KeyFile,
        unlock_key: Option<UnlockKey>,
    ) -> Result<Keys, KeysError> {
        let dir = swarm.join("certificates");
        crate::files::data_root::make_dir(&dir).map_err(io_error(&dir))?;
        let keys = Keys {
            disk: Arc::clone(disk),
            dir,
            file,
            unlock_key,
        };
        keys.write()?;
        Ok(keys)
    }

    /// Opens the key file.
    ///
    /// # Errors
    /// [`OpenError::Locked`] and [`OpenError::WrongKey`] mean that the node is locked.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        swarm: &Path,
        unlock_key: Option<UnlockKey>,
    ) -> Result<Keys, KeysError> {
        let dir = swarm.join("certificates");
        let path = dir.join(KEY);
        let Some(text) = read_text(&path)? else {
            return Err(KeysError::NoKeyFile { path });
        };
        let file = KeyFile::open(&text, unlock_key.as_ref())
            .map_err(|source| KeysError::Open { path, source })?;
        Ok(Keys {
            disk: Arc::clone(disk),
            dir,
            file,
            unlock_key,
        })
    }

    /// Makes the node's files durable. A killed daemon may have renamed the key file without
    /// syncing its directory, and a power failure must not lose a DEK that the log uses.
    pub(crate) fn sync(&self) -> Result<(), KeysError> {
        let mut dirs = self.dir.ancestors().take(2);
        dirs.try_for_each(|dir| self.disk.sync_dir(dir).map_err(io_error(dir)))
    }

    /// Reads the key file's header, which identifies the node and is readable even if the file is
    /// sealed. Returns `None` if the file doesn't exist.
    ///
    /// # Errors
    /// Fails if the file can't be read.
    pub(crate) fn header(swarm: &Path) -> Result<Option<KeyFileHeader>, KeysError> {
        let path = swarm.join("certificates").join(KEY);
        let Some(text) = read_text(&path)? else {
            return Ok(None);
        };
        match KeyFile::peek(&text) {
            Ok((header, _)) => Ok(Some(header)),
            Err(source) => Err(KeysError::Open { path, source }),
        }
    }

    pub(crate) fn file(&self) -> &KeyFile {
        &self.file
    }

    /// Returns the key that seals the key file, or `None` while autolock is off.
    pub(crate) fn unlock_key(&self) -> Option<&UnlockKey> {
        self.unlock_key.as_ref()
    }

    /// Reads the trust bundle from disk.
    pub(crate) fn trust(&self, now: OffsetDateTime) -> Result<TrustBundle, KeysError> {
        read_trust(&self.dir, now)
    }

    /// Reads the latest issuer rules for this trust bundle. If there are none, every issuer under
    /// the bundle is accepted.
    pub(crate) fn issuers(&self, trust: &TrustBundle) -> Result<IssuerRules, KeysError> {
        read_issuers(&self.dir, trust)
    }

    /// Reads the trust bundle and issuer rules for verifying managers, without the node's keys.
    pub(crate) fn public_trust(
        swarm: &Path,
        now: OffsetDateTime,
    ) -> Result<(TrustBundle, IssuerRules), KeysError> {
        let dir = swarm.join("certificates");
        let trust = read_trust(&dir, now)?;
        let rules = read_issuers(&dir, &trust)?;
        Ok((trust, rules))
    }

    /// Saves the issuer rules for this trust bundle.
    pub(crate) fn save_issuers(
        &self,
        rules: &IssuerRules,
        trust: &TrustBundle,
    ) -> Result<(), KeysError> {
        let path = self.dir.join(ISSUERS);
        let text = issuer_rules::encode(&trust.digest(), rules);
        let is_known = match read_bounded(&path) {
            Ok(known) => known == text,
            // A missing file is equivalent to having no rules.
            Err(KeysError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                *rules == IssuerRules::default()
            }
            Err(_) => false,
        };
        if is_known {
            return Ok(());
        }
        self.write_public(&path, text.as_bytes())
    }

    /// Loads the certificate that matches the key, even if it has expired. Completes an interrupted
    /// replacement.
    pub(crate) fn credentials(
        &self,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<NodeCredentials>, KeysError> {
        let load = |name: &str| {
            self.load_certificate(name, trust, now).or_else(|error| {
                let previous = self.stored_root(PREVIOUS_ROOT);
                previous
                    .and_then(|root| self.load_certificate(name, &root, now).ok())
                    .ok_or(error)
            })
        };
        let current = load(CERTIFICATE);
        if current.is_ok() {
            return current;
        }
        match load(NEXT_CERTIFICATE) {
            Ok(credentials) => {
                self.rename_next()?;
                Ok(credentials)
            }
            Err(_) => current,
        }
    }

    fn load_certificate(
        &self,
        name: &str,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Arc<NodeCredentials>, KeysError> {
        let path = self.dir.join(name);
        let pem = read_certificates(&path)?;
        let key = NodeKey::from_pkcs8_pem(self.file.node_key_pkcs8_pem().as_bytes())?;
        NodeCredentials::new_or_expired(pem.as_bytes(), key, trust, now)
            .map_err(|source| KeysError::Certificate { path, source })
    }

    fn stored_root(&self, name: &str) -> Option<TrustBundle> {
        parse_root(read_text(&self.dir.join(name)).ok()??.as_bytes())
    }

    /// Saves a renewed key and certificate for the current role.
    pub(crate) fn save_identity(
        &mut self,
        chain_pem: &str,
        key: &NodeKey,
    ) -> Result<(), KeysError> {
        self.replace_identity(chain_pem, key, |_| None)
    }

    /// Saves a manager's key, certificate, and Raft keys. If there is an unlock key, they are
    /// sealed from the first write.
    pub(crate) fn become_manager(
        &mut self,
        chain_pem: &str,
        key: &NodeKey,
        raft: RaftKeys,
        unlock: UnlockState,
    ) -> Result<(), KeysError> {
        self.replace_identity(chain_pem, key, |keys| {
            Some(keys.replace_chain(Some(raft), unlock))
        })
    }

    /// Saves a worker's key and certificate and removes the Raft keys. The file is never sealed.
    pub(crate) fn become_worker(
        &mut self,
        chain_pem: &str,
        key: &NodeKey,
    ) -> Result<(), KeysError> {
        self.replace_identity(chain_pem, key, |keys| {
            Some(keys.replace_chain(None, UnlockState::default()))
        })
    }

    /// Replaces the key and certificate and applies `change`, which returns the values to restore
    /// on failure.
    fn replace_identity(
        &mut self,
        chain_pem: &str,
        key: &NodeKey,
        change: impl FnOnce(&mut Keys) -> Option<(Option<RaftKeys>, UnlockState)>,
    ) -> Result<(), KeysError> {
        // 1. Write the new certificate next to the old one.
        let next = self.dir.join(NEXT_CERTIFICATE);
        self.write_public(&next, chain_pem.as_bytes())?;
        // 2. Write the key. From this point on, the new pair is used.
        let former = self.file.node_key_pkcs8_pem();
        self.replace_node_key(&key.pkcs8_pem())?;
        let former_chain = change(self);
        if let Err(error) = self.write() {
            self.replace_node_key(&former)?;
            if let Some((raft, unlock)) = former_chain {
                self.replace_chain(raft, unlock);
            }
            return Err(error);
        }
        // 3. Rename the certificate.
        self.rename_next()?;
        // A leftover file is harmless, because it never verifies a peer.
        let _ = std::fs::remove_file(self.dir.join(PREVIOUS_ROOT));
        Ok(())
    }

    /// Replaces the Raft keys after this node has left a Raft group.
    pub(crate) fn renew_raft_keys(&mut self, raft: RaftKeys) -> Result<(), KeysError> {
        let former = self.file.raft.replace(raft);
        self.write().inspect_err(|_| self.file.raft = former)
    }

    /// Replaces the Raft keys and unlock state in memory, and returns the previous values.
    fn replace_chain(
        &mut self,
        raft: Option<RaftKeys>,
        unlock: UnlockState,
    ) -> (Option<RaftKeys>, UnlockState) {
        let former = std::mem::replace(&mut self.file.raft, raft);
        (former, self.replace_unlock_state(unlock))
    }

    fn replace_unlock_state(&mut self, unlock: UnlockState) -> UnlockState {
        UnlockState {
            key: std::mem::replace(&mut self.unlock_key, unlock.key),
            epoch: std::mem::replace(&mut self.file.header.kek_epoch, unlock.epoch),
        }
    }

    fn replace_node_key(&mut self, pkcs8_pem: &str) -> Result<(), KeysError> {
        let path = self.dir.join(KEY);
        self.file
            .replace_node_key(pkcs8_pem)
            .map_err(|source| KeysError::Open { path, source })
    }

    /// Recreates missing files and returns their names.
    pub(crate) fn restore(
        &self,
        credentials: Option<&NodeCredentials>,
        trust: &TrustBundle,
        rules: &IssuerRules,
    ) -> Result<Vec<&'static str>, KeysError> {
        let is_gone = |name: &str| {
            let path = self.dir.join(name);
            path.try_exists()
                .map(|exists| !exists)
                .map_err(io_error(&path))
        };
        let mut restored = Vec::new();
        if is_gone(KEY)? {
            crate::files::data_root::make_dir(&self.dir).map_err(io_error(&self.dir))?;
            self.write()?;
            restored.push(KEY);
        }
        if is_gone(ROOT)? {
            self.save_trust(trust.pem())?;
            restored.push(ROOT);
        }
        if let Some(credentials) = credentials
            && is_gone(CERTIFICATE)?
        {
            self.save_certificate(credentials.chain_pem())?;
            restored.push(CERTIFICATE);
        }
        if is_gone(ISSUERS)? && *rules != IssuerRules::default() {
            self.save_issuers(rules, trust)?;
            restored.push(ISSUERS);
        }
        Ok(restored)
    }

    /// Writes the first certificate of a node whose key is already on disk.
    pub(crate) fn save_certificate(&self, chain_pem: &str) -> Result<(), KeysError> {
        self.write_public(&self.dir.join(CERTIFICATE), chain_pem.as_bytes())
    }

    fn rename_next(&self) -> Result<(), KeysError> {
        let next = self.dir.join(NEXT_CERTIFICATE);
        let renamed = self
            .disk
            .rename(&next, &self.dir.join(CERTIFICATE))
            .and_then(|()| self.disk.sync_dir(&self.dir));
        renamed.map_err(io_error(&next))
    }

    /// Loads what this node knows about the trust history. The next session replaces a missing
    /// file. If the floor is damaged, the checkpoint takes its place, because the checkpoint is
    /// never older than the floor.
    pub(crate) fn load_history(swarm: &Path, tls: &LiveTls) {
        let read = |name| read_text(&swarm.join("certificates").join(name)).transpose();
        let checkpoint =
            read(CHECKPOINT).and_then(|saved| issuer_rules::decode_checkpoint(&saved.ok()?));
        if let Some(text) = read(FLOOR) {
            let floor = text
                .ok()
                .and_then(|saved| issuer_rules::decode_floor(&saved));
            tls.set_floor(floor.unwrap_or_else(|| TrustFloor {
                link: checkpoint.clone(),
                compromised: Vec::new(),
            }));
        }
        if let Some(checkpoint) = checkpoint {
            tls.set_checkpoint(checkpoint);
        }
    }

    /// Forgets a trust history that no manager will continue.
    pub(crate) fn forget_history(&self) -> Result<(), KeysError> {
        let remove = |name| super::data_root::remove_durably(&self.dir, name);
        let removed = remove(FLOOR).and_then(|()| remove(CHECKPOINT));
        removed.map_err(io_error(&self.dir))
    }

    pub(crate) fn save_checkpoint(&self, checkpoint: &Checkpoint) -> Result<(), KeysError> {
        self.update_public(CHECKPOINT, &issuer_rules::encode_checkpoint(checkpoint))
    }

    pub(crate) fn save_floor(&self, floor: &TrustFloor) -> Result<(), KeysError> {
        self.update_public(FLOOR, &issuer_rules::encode_floor(floor))
    }

    fn update_public(&self, name: &str, text: &str) -> Result<(), KeysError> {
        let path = self.dir.join(name);
        if read_bounded(&path).is_ok_and(|known| known == text) {
            return Ok(());
        }
        self.write_public(&path, text.as_bytes())
    }

    /// Replaces the trusted root. Keeps the previous root if the certificate needs it to load.
    pub(crate) fn save_trust(&self, pem: &[u8]) -> Result<(), KeysError> {
        let fits = |root: &TrustBundle| {
            self.load_certificate(CERTIFICATE, root, root.not_after())
                .is_ok()
        };
        if let Some(old) = self.stored_root(ROOT)
            && old.pem() != pem
            && fits(&old)
            && !parse_root(pem).is_some_and(|new| fits(&new))
        {
            self.write_public(&self.dir.join(PREVIOUS_ROOT), old.pem())?;
        }
        self.write_public(&self.dir.join(ROOT), pem)
    }

    /// Applies the cluster's unlock key by atomically rewriting the key file, with a new data
    /// encryption key (DEK) if necessary. Returns the change that was made.
    pub(crate) fn follow(&mut self, cluster: UnlockState) -> Result<KeyChange, KeysError> {
        let change = self.due(cluster.as_ref())?;
        if !change.rewrites_file() {
            return Ok(change);
        }
        if change.rotates_dek() {
            let dek =
                Dek::generate(|bytes| getrandom::fill(bytes)).map_err(|_| KeysError::Random)?;
            self.file.rotate_dek(dek)?;
        }
        let former = self.replace_unlock_state(cluster);
        if let Err(error) = self.write() {
            // The old file is still on disk. Roll back, because an unsaved DEK must never be used.
            self.replace_unlock_state(former);
            if let Some(raft) = self.file.raft.as_mut().filter(|_| change.rotates_dek()) {
                raft.current = raft.retired.remove(0);
            }
            return Err(error);
        }
        Ok(change)
    }

    /// Returns the change to the key file that the cluster's unlock key requires.
    pub(crate) fn due(&self, cluster: UnlockState<&UnlockKey>) -> Result<KeyChange, KeysError> {
        let held = UnlockState {
            key: self.unlock_key.as_ref(),
            epoch: self.file.header.kek_epoch,
        };
        Ok(plan_key_change(held, cluster)?)
    }

    /// Returns the current DEK if log files sealed with an earlier DEK may still exist.
    pub(crate) fn unfinished_rotation(&self) -> Option<Dek> {
        let raft = self.file.raft.as_ref()?;
        (!raft.retired.is_empty()).then(|| raft.current.duplicate())
    }

    /// Discards the retired DEKs once all log files use the DEK `sealing`. Does nothing if another
    /// rotation has retired `sealing` in the meantime, because the log still needs that key. The
    /// later rotation then discards all retired DEKs.
    pub(crate) fn forget_retired_deks(&mut self, sealing: DekId) -> Result<(), KeysError> {
        if let Some(raft) = &mut self.file.raft
            && raft.current.id() == sealing
            && !raft.retired.is_empty()
        {
            let retired = std::mem::take(&mut raft.retired);
            if let Err(error) = self.write() {
                if let Some(raft) = &mut self.file.raft {
                    raft.retired = retired;
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn write(&self) -> Result<(), KeysError> {
        let text = match &self.unlock_key {
            None => self.file.encode_open(),
            Some(key) => {
                let mut salt = [0u8; waxseal_autolock::keys::SALT_LEN];
                getrandom::fill(&mut salt).map_err(|_| KeysError::Random)?;
                let sealed = self.file.encode_sealed(key, &salt);
                // PEM readers ignore text before the first block.
                Zeroizing::new([SEALED_NOTE, &sealed].concat())
            }
        };
        let path = self.dir.join(KEY);
        write_atomically(&*self.disk, &path, text.as_bytes()).map_err(io_error(&path))
    }

    fn write_public(&self, path: &Path, bytes: &[u8]) -> Result<(), KeysError> {
        write_atomically(&*self.disk, path, bytes)
            .and_then(|()| std::fs::set_permissions(path, Permissions::from_mode(0o644)))
            .map_err(io_error(path))
    }
}

/// Generates Raft keys with a new Raft ID, because an ID is valid for only one membership.
pub(crate) fn new_raft_keys() -> Result<RaftKeys, KeysError> {
    let mut raft_id = [0u8; 8];
    getrandom::fill(&mut raft_id).map_err(|_| KeysError::Random)?;
    Ok(RaftKeys {
        raft_id: u64::from_be_bytes(raft_id),
        current: Dek::generate(|bytes| getrandom::fill(bytes)).map_err(|_| KeysError::Random)?,
        retired: Vec::new(),
    })
}

fn read_trust(dir: &Path, now: OffsetDateTime) -> Result<TrustBundle, KeysError> {
    let path = dir.join(ROOT);
    let pem = read_certificates(&path)?;
    TrustBundle::from_pem_or_expired(pem.as_bytes(), now)
        .map_err(|source| KeysError::Root { path, source })
}

/// Parses a trust bundle regardless of the current time.
fn parse_root(pem: &[u8]) -> Option<TrustBundle> {
    let roots = CaValidity::all_from_pem(CaKind::Root, pem);
    TrustBundle::from_pem(pem, roots.iter().map(|ca| ca.not_before).max()?).ok()
}

fn read_issuers(dir: &Path, trust: &TrustBundle) -> Result<IssuerRules, KeysError> {
    let path = dir.join(ISSUERS);
    match read_text(&path)? {
        Some(text) => {
            // A node with a trust history keeps its allowlist when the root changes, because it can
            // always fetch a newer one. Without a history, an outdated list would lock it out.
            let current = (!dir.join(CHECKPOINT).exists()).then(|| trust.digest());
            issuer_rules::decode(&text, current.as_ref()).ok_or(KeysError::Issuers { path })
        }
        None => Ok(IssuerRules::default()),
    }
}

/// Returns `None` if the file doesn't exist.
fn read_text(path: &Path) -> Result<Option<Zeroizing<String>>, KeysError> {
    match read_bounded(path) {
        Err(KeysError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(Some(unix_text(text?))),
    }
}

fn read_bounded(path: &Path) -> Result<String, KeysError> {
    let metadata = std::fs::metadata(path).map_err(io_error(path))?;
    if metadata.len() > MAX_PEM_BYTES {
        return Err(io_error(path)(io::ErrorKind::FileTooLarge.into()));
    }
    std::fs::read_to_string(path).map_err(io_error(path))
}

/// Reads a certificate file.
fn read_certificates(path: &Path) -> Result<Zeroizing<String>, KeysError> {
    let text = read_text(path)?;
    let path = path.to_owned();
    text.ok_or(KeysError::Missing { path })
}

/// Removes the byte order mark and carriage returns that editors on other systems may add.
fn unix_text(text: String) -> Zeroizing<String> {
    let text = Zeroizing::new(text);
    let unmarked = text.trim_prefix('\u{feff}');
    if unmarked.len() == text.len() && !text.contains('\r') {
        text
    } else {
        Zeroizing::new(unmarked.replace("\r\n", "\n"))
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> KeysError + use<> {
    let path = path.to_owned();
    move |source| KeysError::Io { path, source }
}

#[cfg(test)]
mod tests;
