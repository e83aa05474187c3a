//! The files of a task's identity, and the order in which they're written. See
//! `docs/reference/formats.md`.
//!
//! Changes are computed as a list of [`Step`]s. The daemon can be killed after any step, so every
//! prefix of a list leaves the task with a complete, matching set of files. The certificate, key,
//! and roots are in a *slot*, a subdirectory that isn't modified while it's current. Each name that
//! the task uses is a symbolic link through `..data`. A single rename switches `..data` to the next
//! slot.
//!
//! A ramfs uses a page for each file and symbolic link, so all tasks share the links and `ca.crt`.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown, symlink},
    path::{Path, PathBuf},
};

use prost::Message;
use waxseal_ca::service::{Bundle, Svid, SvidError};
use zeroize::Zeroizing;

use super::{
    plan::PUBLIC_MODE,
    record::{Access, FORMAT, Record},
};

/// Number of slots. A reader that has resolved `..data` can use its slot until it's pruned, or
/// until this many revisions later.
pub(super) const SLOTS: u64 = 8;
/// The link to the current slot.
const CURRENT: &str = "..data";
const ROOTS: &str = "ca.crt";
const CHAIN: &str = "tls.crt";
const COMBINED: &str = "tls.pem";
const KEYSTORE: &str = "keystore.p12";
/// Maximum size of a file that is read back. Real files have a few KiB.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// One file operation.
pub(super) enum Step {
    /// Creates a directory with this mode, unless it exists.
    Directory(PathBuf, u32),
    /// Creates a file. Without an [`Access`], it belongs to the daemon and everyone can read it.
    Write(PathBuf, Zeroizing<Vec<u8>>, Option<Access>),
    /// Creates a symbolic link, unless it exists.
    Symlink {
        target: String,
        link: PathBuf,
    },
    /// Creates a hard link, unless it exists.
    Link {
        from: PathBuf,
        to: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    /// Removes a file or a directory tree, if it exists.
    Remove(PathBuf),
}

/// The contents of a slot.
pub(super) struct Contents<'a> {
    pub(super) svid: &'a Svid,
    pub(super) bundle: &'a Bundle,
    pub(super) pkcs12: bool,
}

/// The paths of one task.
pub(super) struct Layout {
    shared: PathBuf,
    task: PathBuf,
    /// The only directory that the task sees.
    pub(super) files: PathBuf,
}

impl Layout {
    /// Returns `None` if the ID isn't safe to use as a directory name.
    pub(super) fn new(root: &Path, task_id: &str) -> Option<Layout> {
        let is_safe =
            !task_id.is_empty() && task_id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_safe.then(|| Layout {
            shared: root.join(".shared"),
            task: root.join(task_id),
            files: waxseal_engine::identity_directory(root, task_id),
        })
    }

    /// Reads the current revision. Returns `None` if the first files were never completed. If only
    /// the record is unusable, returns a record that causes a renewal.
    pub(super) fn load(&self) -> Option<(Record, Option<Svid>)> {
        let current = fs::read_link(self.files.join(CURRENT)).ok()?;
        let slot = (0..SLOTS).find(|slot| current == Path::new(&slot_name(*slot)))?;
        let record = read(&self.record(slot)).ok();
        let record = record.and_then(|bytes| Record::parse(&bytes));
        let record = record.filter(|record| record.revision % SLOTS == slot);
        let record = record.unwrap_or_else(|| Record {
            format: FORMAT,
            revision: slot,
            ..Record::default()
        });
        let svid = read(&self.files.join(COMBINED)).ok();
        Some((record, svid.and_then(|pem| Svid::from_pem(&pem).ok())))
    }

    /// Returns the existing files of a revision that contain the task's certificate.
    pub(super) fn certificate_files(&self, revision: u64) -> Vec<PathBuf> {
        let slot = self.files.join(slot_name(revision));
        let paths = [CHAIN, COMBINED, KEYSTORE].map(|name| slot.join(name));
        paths.into_iter().filter(|path| path.exists()).collect()
    }

    /// Returns the steps that create the directories. They're never used for a task that has files.
    pub(super) fn create(&self) -> Vec<Step> {
        vec![
            Step::Directory(self.task.clone(), 0o700),
            Step::Directory(self.files.clone(), 0o755),
        ]
    }

    /// Returns the steps that replace `NAME.jwt`, or `None` if the name isn't a plain file name.
    pub(super) fn token(&self, name: &str, token: &str, record: &Record) -> Option<Vec<Step>> {
        let is_safe = !name.contains(['/', '\0']);
        let path = self.files.join(format!("{name}.jwt"));
        is_safe.then(|| self.replace(path, token.as_bytes(), record.access))
    }

    /// Returns the steps that save a revision's record.
    pub(super) fn save(&self, record: &Record) -> Vec<Step> {
        self.replace(self.record(record.revision), &record.encode_to_vec(), None)
    }

    /// Returns the steps that fill the slot of a new revision and then switch to it. The last step
    /// makes both the files and the record current.
    pub(super) fn switch(
        &self,
        record: &Record,
        contents: &Contents<'_>,
    ) -> Result<Vec<Step>, SvidError> {
        let Contents { svid, bundle, .. } = contents;
        let secret = |pem: Zeroizing<String>| Zeroizing::new(pem.as_bytes().to_vec());
        let mut files = vec![
            (CHAIN, svid.chain_pem().into_bytes().into(), None),
            ("tls.key", secret(svid.key_pem()), record.access),
            (COMBINED, secret(svid.combined_pem()), record.access),
        ];
        if contents.pkcs12 {
            files.push((KEYSTORE, svid.keystore()?, record.access));
            files.push(("truststore.p12", bundle.truststore()?.into(), None));
        }
        let slot = self.files.join(slot_name(record.revision));
        let mut steps = vec![
            Step::Directory(self.shared.clone(), 0o700),
            Step::Remove(slot.clone()),
            Step::Directory(slot.clone(), 0o755),
        ];
        let (shared_roots, roots) = (self.shared.join(ROOTS), bundle.roots_pem());
        if !read(&shared_roots).is_ok_and(|shared| *shared == roots.as_bytes()) {
            steps.extend(self.replace(shared_roots.clone(), roots.as_bytes(), None));
        }
        steps.push(Step::Link {
            from: shared_roots,
            to: slot.join(ROOTS),
        });
        for name in files.iter().map(|(name, ..)| *name).chain([ROOTS]) {
            steps.extend(self.link(format!("{CURRENT}/{name}"), self.files.join(name)));
        }
        let files = files.into_iter();
        steps.extend(files.map(|(name, data, access)| Step::Write(slot.join(name), data, access)));
        steps.extend(self.save(record));
        steps.push(Step::Remove(self.scratch()));
        steps.extend(self.link(slot_name(record.revision), self.scratch()));
        steps.push(Step::Rename {
            from: self.scratch(),
            to: self.files.join(CURRENT),
        });
        Ok(steps)
    }

    /// Returns the steps that delete everything except this revision.
    pub(super) fn prune(&self, revision: u64) -> Vec<Step> {
        let others = (0..SLOTS).filter(|slot| *slot != revision % SLOTS);
        let paths = others.flat_map(|slot| [self.files.join(slot_name(slot)), self.record(slot)]);
        paths.chain([self.scratch()]).map(Step::Remove).collect()
    }

    /// Returns the steps that delete the task's directory.
    pub(super) fn remove(&self) -> Vec<Step> {
        // Without the link, a partly deleted directory isn't loaded again.
        let paths = [self.files.join(CURRENT), self.task.clone()];
        paths.map(Step::Remove).into()
    }

    fn replace(&self, path: PathBuf, data: &[u8], access: Option<Access>) -> Vec<Step> {
        vec![
            Step::Remove(self.scratch()),
            Step::Write(self.scratch(), data.to_vec().into(), access),
            Step::Rename {
                from: self.scratch(),
                to: path,
            },
        ]
    }

    /// Returns the steps that give `path` the shared symbolic link to `target`.
    fn link(&self, target: String, path: PathBuf) -> [Step; 2] {
        let shared = self.shared.join(target.replace('/', "_"));
        let link = shared.clone();
        [
            Step::Symlink { target, link },
            Step::Link {
                from: shared,
                to: path,
            },
        ]
    }

    fn record(&self, revision: u64) -> PathBuf {
        self.task.join(format!("record.{}", revision % SLOTS))
    }

    /// Returns the temporary path where a file is written. The task can't see this path.
    fn scratch(&self) -> PathBuf {
        self.task.join("new")
    }
}

fn slot_name(revision: u64) -> String {
    format!("..{}", revision % SLOTS)
}

/// Performs the steps in order, up to the first error.
pub(super) fn apply(steps: &[Step]) -> io::Result<()> {
    steps.iter().try_for_each(Step::apply)
}

impl Step {
    fn apply(&self) -> io::Result<()> {
        match self {
            Step::Directory(path, mode) => {
                ignore(ErrorKind::AlreadyExists, fs::create_dir(path))?;
                fs::set_permissions(path, Permissions::from_mode(*mode))
            }
            Step::Write(path, data, access) => {
                let mut options = OpenOptions::new();
                let mut file = options.write(true).create_new(true).mode(0o0).open(path)?;
                file.write_all(data)?;
                if let Some(access) = access {
                    fchown(&file, Some(access.uid), Some(access.gid))?;
                }
                let mode = access.map_or(PUBLIC_MODE, |access| access.mode);
                file.set_permissions(Permissions::from_mode(mode))
            }
            Step::Symlink { target, link } => {
                ignore(ErrorKind::AlreadyExists, symlink(target, link))
            }
            Step::Link { from, to } => ignore(ErrorKind::AlreadyExists, fs::hard_link(from, to)),
            Step::Rename { from, to } => fs::rename(from, to),
            Step::Remove(path) => match fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::IsADirectory => fs::remove_dir_all(path),
                removed => ignore(ErrorKind::NotFound, removed),
            },
        }
    }
}

fn ignore(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == kind => Ok(()),
        result => result,
    }
}

/// Reads a file into memory that is allocated once and wiped on drop.
fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len().min(MAX_FILE_BYTES);
    let mut bytes = Zeroizing::new(vec![0; usize::try_from(length).map_err(io::Error::other)?]);
    file.read_exact(&mut bytes)?;
    Ok(bytes)
}
