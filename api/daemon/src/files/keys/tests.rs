//! Interrupts every key change at every disk operation.

use std::{
    assert_matches,
    fmt::Debug,
    sync::atomic::{AtomicUsize, Ordering},
};

use time::Duration;
use waxseal_ca::{
    CertificateExpiry, Clock, Csr, NodeProfile, PublicKeyDigest, Role, RootAuthority, Serial,
    SystemClock,
};
use waxseal_raft_store::{DiskFile, OpenMode, OsDisk};

use super::*;

/// The real disk, with a simulated power failure after a given number of operations.
#[derive(Debug)]
struct PowerCut {
    left: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct PowerCutFile {
    left: Arc<AtomicUsize>,
    file: Arc<dyn DiskFile>,
}

fn spend(left: &AtomicUsize) -> io::Result<()> {
    let spent = left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
        left.checked_sub(1)
    });
    spent
        .map(drop)
        .map_err(|_| io::Error::other("simulated power failure"))
}

impl Disk for PowerCut {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        spend(&self.left)?;
        Ok(Arc::new(PowerCutFile {
            left: Arc::clone(&self.left),
            file: OsDisk.open(path, mode)?,
        }))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        spend(&self.left)?;
        OsDisk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        spend(&self.left)?;
        OsDisk.remove(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(dir)
    }
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        spend(&self.left)?;
        OsDisk.create_dir(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        spend(&self.left)?;
        OsDisk.sync_dir(dir)
    }
}

impl DiskFile for PowerCutFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        spend(&self.left)?;
        // Write only half, so that a power failure at the next operation tears the write.
        let half = bytes.len().div_ceil(2);
        self.file.write_at(&bytes[..half], offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        spend(&self.left)?;
        self.file.sync_data()
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        spend(&self.left)?;
        self.file.set_len(len)
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}

struct Issued {
    chain_pem: String,
    key: NodeKey,
}

/// A root CA that issues certificates for one node in either role.
struct World {
    authority: RootAuthority,
    now: OffsetDateTime,
}

impl World {
    fn new() -> World {
        let now = SystemClock.now();
        World {
            authority: RootAuthority::generate(now).unwrap(),
            now,
        }
    }

    fn trust(&self) -> TrustBundle {
        TrustBundle::from_pem(self.authority.cert_pem().as_bytes(), self.now).unwrap()
    }

    fn issue(&self, role: Role, serial: u8) -> Issued {
        let key = NodeKey::generate().unwrap();
        let csr = key.csr_pem().unwrap();
        let csr = Csr::parse(csr.as_bytes()).unwrap();
        let profile = NodeProfile {
            cluster_id: "c".to_owned(),
            node_id: "n".to_owned(),
            role,
            expiry: CertificateExpiry::DEFAULT,
        };
        let serial = Serial::from_random([serial; 20]).unwrap();
        let issued = self
            .authority
            .issue(&profile, &csr, serial, self.now + Duration::SECOND)
            .unwrap();
        Issued {
            chain_pem: issued.pem,
            key,
        }
    }

    /// Writes a node's files without a power failure.
    fn files(&self, swarm: &Path, role: Role, unlock_key: Option<UnlockKey>, epoch: u64) -> Keys {
        let issued = self.issue(role, 1);
        let header = KeyFileHeader {
            cluster_id: "c".to_owned(),
            node_id: "n".to_owned(),
            kek_epoch: epoch,
        };
        let raft = (role == Role::Manager).then(|| raft_keys(7));
        let file = KeyFile::new(header, &issued.key.pkcs8_pem(), raft).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let keys = Keys::create(&disk, swarm, file, unlock_key).unwrap();
        keys.save_trust(self.trust().pem()).unwrap();
        keys.save_certificate(&issued.chain_pem).unwrap();
        keys
    }

    /// Opens the node's files with `unlock_key` as the next start would, and returns the node's
    /// role and keys. Checks that the key file has log keys only if the certificate is a manager's.
    fn found(
        &self,
        swarm: &Path,
        unlock_key: Option<UnlockKey>,
    ) -> Result<(Role, Keys), KeysError> {
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let keys = Keys::open(&disk, swarm, unlock_key)?;
        let credentials = keys.credentials(&self.trust(), self.now + Duration::MINUTE)?;
        let role = credentials.identity().role;
        assert_eq!(
            keys.file().raft.is_some(),
            role == Role::Manager,
            "certificate and key file are of one role"
        );
        Ok((role, keys))
    }
}

fn raft_keys(raft_id: u64) -> RaftKeys {
    RaftKeys {
        raft_id,
        current: Dek::generate(|bytes| getrandom::fill(bytes)).unwrap(),
        retired: Vec::new(),
    }
}

fn unlock_key(byte: u8) -> UnlockKey {
    UnlockKey::from_slice(&[byte; 32]).unwrap()
}

fn unlock_state(byte: Option<u8>, epoch: u64) -> UnlockState {
    let key = byte.map(unlock_key);
    UnlockState { key, epoch }
}

/// Runs `change` with a power failure after 0, 1, 2, … operations until it completes. After each
/// run, `look` checks the files; its second argument is whether the change completed.
fn at_every_step(
    begin: impl Fn(&Path) -> Keys,
    change: impl Fn(&mut Keys) -> Result<(), KeysError>,
    mut look: impl FnMut(&Path, bool),
) {
    for steps in 0..1000 {
        let dir = tempfile::tempdir().unwrap();
        let mut keys = begin(dir.path());
        keys.disk = Arc::new(PowerCut {
            left: Arc::new(AtomicUsize::new(steps)),
        });
        let done = change(&mut keys).is_ok();
        drop(keys);
        look(dir.path(), done);
        if done {
            assert!(steps > 5, "nothing was cut short");
            return;
        }
    }
    panic!("it is never done");
}

/// Returns the contents of all files in the certificates directory.
fn bytes_on_disk(swarm: &Path) -> String {
    let mut all = String::new();
    for entry in std::fs::read_dir(swarm.join("certificates")).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        all.push_str(&String::from_utf8_lossy(&bytes));
    }
    all
}

#[test]
fn issuer_rules_survive_a_restart_and_damage_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let world = World::new();
    let keys = world.files(dir.path(), Role::Worker, None, 0);
    assert_eq!(
        keys.issuers(&world.trust()).unwrap(),
        IssuerRules::default()
    );
    let path = dir.path().join("certificates/swarm-issuers");
    let nothing = IssuerRules::default();
    keys.save_issuers(&nothing, &world.trust()).unwrap();
    assert!(!path.exists(), "nobody is pinned");
    let rules = IssuerRules {
        only: Some(vec![PublicKeyDigest::from_bytes([1; 32])]),
        refused: vec![PublicKeyDigest::from_bytes([2; 32])],
    };
    keys.save_issuers(&rules, &world.trust()).unwrap();
    drop(keys);
    let (_, keys) = world.found(dir.path(), None).unwrap();
    assert_eq!(keys.issuers(&world.trust()).unwrap(), rules);
    // A manager sends "no rules" explicitly, so a damaged file must not be read as "no rules".
    for text in ["", "format 2\nend\n", "format 1\nonly"] {
        std::fs::write(&path, text).unwrap();
        let refused = keys.issuers(&world.trust()).unwrap_err().to_string();
        assert!(
            refused.contains(&format!("cannot read {}", path.display())),
            "{refused}"
        );
    }
    keys.save_issuers(&IssuerRules::default(), &world.trust())
        .unwrap();
    assert_eq!(
        keys.issuers(&world.trust()).unwrap(),
        IssuerRules::default()
    );
}

#[test]
fn a_node_with_a_history_keeps_its_allowlist_if_it_crashes_during_a_root_change() {
    let dir = tempfile::tempdir().unwrap();
    let (old, new) = (World::new(), World::new());
    let keys = old.files(dir.path(), Role::Worker, None, 0);
    let rules = IssuerRules {
        only: Some(vec![PublicKeyDigest::from_bytes([1; 32])]),
        refused: Vec::new(),
    };
    keys.save_issuers(&rules, &old.trust()).unwrap();
    assert_eq!(keys.issuers(&new.trust()).unwrap().only, None);
    keys.save_checkpoint(&Checkpoint {
        number: 1,
        key: vec![1],
    })
    .unwrap();
    assert_eq!(keys.issuers(&new.trust()).unwrap(), rules);
}

#[test]
fn byte_order_marks_and_carriage_returns_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let world = World::new();
    drop(world.files(dir.path(), Role::Manager, None, 0));
    for name in [KEY, CERTIFICATE, ROOT] {
        let path = dir.path().join("certificates").join(name);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
    }
    let (_, keys) = world.found(dir.path(), None).unwrap();
    let trust = keys.trust(world.now).unwrap();
    assert_eq!(
        trust.digest(),
        world.trust().digest(),
        "as join tokens have it"
    );
}

#[test]
fn a_damaged_public_file_counts_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    let world = World::new();
    let keys = world.files(dir.path(), Role::Manager, None, 0);
    let certificates = dir.path().join("certificates");
    let root = certificates.join(ROOT);
    let whole = std::fs::read(&root).unwrap();
    for part in [&[][..], &whole[..whole.len() / 2], b"\xff\xfe"] {
        std::fs::write(&root, part).unwrap();
        let error = keys.trust(world.now).unwrap_err();
        assert!(
            matches!(
                error.failure(),
                StartFailure::LostFile | StartFailure::LostRoot
            ),
            "{error}"
        );
    }
    std::fs::remove_file(&root).unwrap();
    assert!(keys.trust(world.now).unwrap_err().is_lost_public_file());
    std::fs::remove_file(certificates.join(CERTIFICATE)).unwrap();
    let lost = keys.credentials(&world.trust(), world.now).unwrap_err();
    assert!(lost.is_lost_public_file(), "{lost}");
    // An intact file is not restored just because it is outside its validity period.
    std::fs::write(&root, whole).unwrap();
    let early = keys.trust(world.now - Duration::days(9)).unwrap_err();
    assert!(
        !early.is_lost_public_file() && early.failure() == StartFailure::Clock,
        "{early}"
    );
    // The private key can't be restored, because it is never in the log.
    std::fs::remove_file(certificates.join(KEY)).unwrap();
    let gone = world.found(dir.path(), None).err().unwrap();
    assert!(
        gone.failure() == StartFailure::LostKeyFile && !gone.is_lost_public_file(),
        "{gone}"
    );
}

#[test]
fn a_promotion_is_atomic_and_sealed_from_the_first_byte() {
    let world = World::new();
    let manager = world.issue(Role::Manager, 2);
    let (mut as_worker, mut as_manager) = (0, 0);
    at_every_step(
        |swarm| world.files(swarm, Role::Worker, None, 0),
        |keys| {
            let unlock = unlock_state(Some(3), 4);
            keys.become_manager(&manager.chain_pem, &manager.key, raft_keys(9), unlock)
        },
        |swarm, done| {
            let private = manager.key.pkcs8_pem();
            let line = private.lines().nth(1).unwrap();
            assert!(!bytes_on_disk(swarm).contains(line), "the key in the clear");
            match world.found(swarm, Some(unlock_key(3))) {
                Ok((role, keys)) => {
                    assert_eq!((role, keys.file().header.kek_epoch), (Role::Manager, 4));
                    assert_eq!(keys.file().raft.as_ref().unwrap().raft_id, 9);
                    as_manager += 1;
                }
                Err(_) => {
                    assert!(!done);
                    let (role, _) = world.found(swarm, None).unwrap();
                    assert_eq!(role, Role::Worker);
                    as_worker += 1;
                }
            }
        },
    );
    assert!(as_worker > 0 && as_manager > 1, "{as_worker} {as_manager}");
}

#[test]
fn a_worker_has_no_log_keys_after_a_demotion() {
    let world = World::new();
    let worker = world.issue(Role::Worker, 2);
    let (mut as_worker, mut as_manager) = (0, 0);
    at_every_step(
        |swarm| world.files(swarm, Role::Manager, Some(unlock_key(3)), 4),
        |keys| keys.become_worker(&worker.chain_pem, &worker.key),
        |swarm, done| match world.found(swarm, None) {
            Ok((role, keys)) => {
                assert_eq!((role, keys.file().header.kek_epoch), (Role::Worker, 0));
                as_worker += 1;
            }
            Err(KeysError::Open {
                source: OpenError::Locked(_),
                ..
            }) => {
                assert!(!done);
                let (role, _) = world.found(swarm, Some(unlock_key(3))).unwrap();
                assert_eq!(role, Role::Manager);
                as_manager += 1;
            }
            Err(error) => panic!("{error}"),
        },
    );
    assert!(as_worker > 1 && as_manager > 0, "{as_worker} {as_manager}");
}

/// The power fails both before and after the key file is renamed.
#[test]
fn a_key_rotation_opens_with_the_old_or_the_new_key_and_keeps_every_dek() {
    let world = World::new();
    let (mut old, mut new) = (0, 0);
    at_every_step(
        |swarm| world.files(swarm, Role::Manager, Some(unlock_key(1)), 1),
        |keys| keys.follow(unlock_state(Some(2), 2)).map(drop),
        |swarm, done| match world.found(swarm, Some(unlock_key(2))) {
            Ok((_, keys)) => {
                let raft = keys.file().raft.as_ref().unwrap();
                assert_eq!((keys.file().header.kek_epoch, raft.retired.len()), (2, 1));
                assert!(
                    keys.unfinished_rotation().is_some(),
                    "the log goes on to follow"
                );
                new += 1;
            }
            Err(_) => {
                assert!(!done);
                let (_, mut keys) = world.found(swarm, Some(unlock_key(1))).unwrap();
                assert!(keys.file().raft.as_ref().unwrap().retired.is_empty());
                // The manager catches up when it reads the new key from the cluster state again.
                keys.follow(unlock_state(Some(2), 2)).unwrap();
                world.found(swarm, Some(unlock_key(2))).unwrap();
                old += 1;
            }
        },
    );
    assert!(old > 0 && new > 1, "{old} {new}");
}

#[test]
fn turning_autolock_on_and_off_is_atomic() {
    let world = World::new();
    for (held, becomes) in [(None, Some(5)), (Some(5), None)] {
        at_every_step(
            |swarm| world.files(swarm, Role::Manager, held.map(unlock_key), 1),
            |keys| keys.follow(unlock_state(becomes, 2)).map(drop),
            |swarm, done| match world.found(swarm, becomes.map(unlock_key)) {
                Ok((_, keys)) => {
                    assert_eq!(keys.file().header.kek_epoch, 2);
                    let text = std::fs::read_to_string(swarm.join("certificates").join(KEY));
                    let says_so = text.unwrap().starts_with("ENCRYPTED ");
                    assert_eq!(says_so, becomes.is_some());
                }
                Err(_) => {
                    assert!(!done);
                    let (_, keys) = world.found(swarm, held.map(unlock_key)).unwrap();
                    assert_eq!(keys.file().header.kek_epoch, 1);
                }
            },
        );
    }
}

/// Once there is a snapshot under the new key, the power fails both before and after the old key is
/// discarded.
#[test]
fn a_finished_rotation_forgets_old_keys_or_is_repeated() {
    let world = World::new();
    at_every_step(
        |swarm| {
            let mut keys = world.files(swarm, Role::Manager, Some(unlock_key(1)), 1);
            keys.follow(unlock_state(Some(2), 2)).unwrap();
            keys
        },
        |keys| {
            let sealing = keys.unfinished_rotation().unwrap().id();
            keys.forget_retired_deks(sealing)
        },
        |swarm, done| {
            let (_, keys) = world.found(swarm, Some(unlock_key(2))).unwrap();
            assert!(!done || keys.unfinished_rotation().is_none());
        },
    );
}

/// A rotation that finishes after the next one has started must not discard the key that still
/// encrypts the log.
#[test]
fn an_overtaken_rotation_keeps_all_keys() {
    let world = World::new();
    let dir = tempfile::tempdir().unwrap();
    let mut keys = world.files(dir.path(), Role::Manager, Some(unlock_key(1)), 1);
    keys.follow(unlock_state(Some(2), 2)).unwrap();
    let first = keys.unfinished_rotation().unwrap().id();
    keys.follow(unlock_state(Some(3), 3)).unwrap();
    keys.forget_retired_deks(first).unwrap();
    let (_, mut keys) = world.found(dir.path(), Some(unlock_key(3))).unwrap();
    let retired = &keys.file().raft.as_ref().unwrap().retired;
    assert!(retired.iter().any(|dek| dek.id() == first));
    let second = keys.unfinished_rotation().unwrap().id();
    assert_ne!(first, second);
    keys.forget_retired_deks(second).unwrap();
    assert!(keys.unfinished_rotation().is_none());
}

/// A manager was offline while autolock was turned off and on again. Its data key is replaced too,
/// which Docker Engine doesn't always do.
#[test]
fn a_manager_that_missed_changes_applies_the_last_and_rotates() {
    let world = World::new();
    let dir = tempfile::tempdir().unwrap();
    let mut keys = world.files(dir.path(), Role::Manager, Some(unlock_key(1)), 1);
    let change = keys.follow(unlock_state(Some(9), 3)).unwrap();
    assert!(change.rotates_dek());
    drop(keys);
    assert!(world.found(dir.path(), Some(unlock_key(1))).is_err());
    let (_, mut keys) = world.found(dir.path(), Some(unlock_key(9))).unwrap();
    // An older epoch changes nothing. The same epoch with a different key is an error.
    assert_eq!(
        keys.follow(unlock_state(None, 2)).unwrap(),
        KeyChange::Nothing
    );
    assert_matches!(
        keys.follow(unlock_state(Some(1), 3)),
        Err(KeysError::Conflict(_))
    );
}
