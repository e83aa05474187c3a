//! Finds and opens a manager's files, whether they are in a directory or in an archive.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use zeroize::Zeroizing;

use super::{
    archive::{Archive, Input},
    error::{Fault, ReadError, damaged, unsupported},
};

pub(super) const KEY_FILE: &str = "certificates/swarm-node.key";
pub(super) const CERTIFICATE: &str = "certificates/swarm-node.crt";
pub(super) const ENGINE_STATE: &str = "docker-state.json";
pub(super) const WAL_DIRECTORY: &str = "raft/wal-v3-encrypted";
pub(super) const SNAPSHOT_DIRECTORY: &str = "raft/snap-v3-encrypted";
/// Where Docker 1.12 kept its unencrypted log.
const LEGACY_DIRECTORIES: [&str; 2] = ["raft/wal", "raft/wal-v3"];
/// A file that only a Waxseal data directory has.
const WAXSEAL_FILE: &str = "node.pb";

/// Limit for the key file, the certificate, and the addresses, which take about 1 KB each.
pub(super) const MAX_SMALL_FILE_BYTES: u64 = 64 << 10;
/// A manager normally has fewer than ten files that matter.
const MAX_FILES: usize = 1024;

/// The files of one `swarm` directory.
pub(super) struct Files {
    /// The directory, or the archive's path followed by the directory's path inside it.
    root: PathBuf,
    /// Each file's path below the root, and its position in the archive if there is one.
    names: BTreeMap<String, usize>,
    archive: Option<Archive>,
}

impl Files {
    pub(super) fn from_directory(path: &Path) -> Result<Self, ReadError> {
        let nested = path.join("swarm");
        let is_data_root = nested.is_dir() && !path.join(KEY_FILE).exists();
        let mut files = Self {
            root: if is_data_root { nested } else { path.into() },
            names: BTreeMap::new(),
            archive: None,
        };
        let directories = ["", "certificates", WAL_DIRECTORY, SNAPSHOT_DIRECTORY];
        for directory in directories.into_iter().chain(LEGACY_DIRECTORIES) {
            let listed = files.list_directory(directory);
            listed.map_err(|fault| fault.at(files.path(directory)))?;
        }
        files.require_manager()
    }

    pub(super) fn from_archive(path: &Path, input: Box<dyn Input>) -> Result<Self, ReadError> {
        let mut archive = Archive::new(input).map_err(|fault| fault.at(path))?;
        let (prefix, names) = list_archive(&mut archive).map_err(|fault| fault.at(path))?;
        let files = Self {
            root: path.join(prefix.escape_debug().to_string()),
            names,
            archive: Some(archive),
        };
        files.require_manager()
    }

    fn list_directory(&mut self, directory: &str) -> Result<(), Fault> {
        let entries = match fs::read_dir(self.path(directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let name = Path::new(directory).join(entry?.file_name());
            if let Some(("", name)) = name.to_str().and_then(split_known) {
                check_count(self.names.len())?;
                self.names.insert(name.to_owned(), 0);
            }
        }
        Ok(())
    }

    /// Explains what the directory is if it isn't a manager's.
    fn require_manager(self) -> Result<Self, ReadError> {
        let has_log = |directory| !self.numbered(directory).is_empty();
        let cause = if has_log(WAL_DIRECTORY) {
            return Ok(self);
        } else if !self.numbered(SNAPSHOT_DIRECTORY).is_empty() {
            return Err(damaged("the Raft log is missing").at(self.path(WAL_DIRECTORY)));
        } else if LEGACY_DIRECTORIES.into_iter().any(has_log) {
            "it has the unencrypted Raft log of Docker 1.12; start Docker Engine 20.10 or later \
             on it once to convert it"
        } else if self.contains(WAXSEAL_FILE) {
            "it holds Waxseal's own data; use a Docker manager's directory, usually \
             /var/lib/docker/swarm"
        } else if self.contains(KEY_FILE) {
            "it has no Raft log, so it belongs to a worker; use a manager's swarm directory"
        } else {
            "it doesn't contain a swarm's state; use a Docker manager's directory, usually \
             /var/lib/docker/swarm, or a tar archive of it"
        };
        Err(unsupported(cause).at(self.root))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    /// Returns the log segments or snapshots in a directory, ordered by the numbers in their names.
    pub(super) fn numbered(&self, directory: &str) -> Vec<(u64, u64, String)> {
        let numbered = self.names.keys().filter_map(|name| {
            let (first, second) = parse_numbers(name.strip_prefix(directory)?.strip_prefix('/')?)?;
            Some((first, second, name.clone()))
        });
        numbered.collect()
    }

    /// Passes a file's contents and size to `consume`.
    pub(super) fn stream<T>(
        &mut self,
        name: &str,
        consume: impl FnOnce(&mut dyn Read, u64) -> Result<T, Fault>,
    ) -> Result<T, ReadError> {
        let path = self.path(name);
        let result = match (&mut self.archive, self.names.get(name)) {
            (Some(archive), Some(&position)) => archive.stream(position, consume),
            (Some(_), None) => Err(io::Error::from(io::ErrorKind::NotFound).into()),
            (None, _) => open_regular(&path).and_then(|mut file| {
                let size = file.metadata()?.len();
                consume(&mut file, size)
            }),
        };
        result.map_err(|fault| fault.at(path))
    }

    pub(super) fn read(&mut self, name: &str, limit: u64) -> Result<Zeroizing<Vec<u8>>, ReadError> {
        self.stream(name, |file, size| read_limited(file, size, limit))
    }
}

/// Reads a file of a known size into a buffer that never grows.
pub(super) fn read_limited(
    file: &mut dyn Read,
    size: u64,
    limit: u64,
) -> Result<Zeroizing<Vec<u8>>, Fault> {
    if size > limit {
        let cause = format!("it has {size} bytes, and the limit is {limit}");
        return Err(unsupported(cause));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(size as usize));
    file.take(size).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Opening a pipe could block forever, and an archive must be read more than once.
pub(super) fn open_regular(path: &Path) -> Result<File, Fault> {
    if !fs::metadata(path)?.is_file() {
        return Err(unsupported("it isn't a regular file"));
    }
    Ok(File::open(path)?)
}

/// Returns the path of the only `swarm` directory in an archive, and the files in it.
fn list_archive(archive: &mut Archive) -> Result<(String, BTreeMap<String, usize>), Fault> {
    let mut found = Vec::new();
    archive.list(|position, path| {
        let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
        let path = parts.collect::<Vec<_>>().join("/");
        if path.contains("GNUSparseFile.") && path.ends_with(".wal") {
            return Err(unsupported(
                "it stores the Raft log as a sparse file; extract it and use the directory",
            ));
        }
        let Some((prefix, name)) = split_known(&path) else {
            return Ok(false);
        };
        check_count(found.len())?;
        found.push((prefix.to_owned(), name.to_owned(), position));
        Ok(true)
    })?;
    let is_swarm = |name: &str| name == KEY_FILE || name.starts_with(WAL_DIRECTORY);
    let swarms = found.iter().filter(|(_, name, _)| is_swarm(name));
    let mut swarms: BTreeSet<_> = swarms.map(|(prefix, ..)| prefix).collect();
    let prefix = swarms.pop_first().or(found.first().map(|file| &file.0));
    let prefix = prefix.cloned().unwrap_or_default();
    if let Some(other) = swarms.first() {
        return Err(unsupported(format!(
            "it contains more than one swarm directory ({prefix:?} and {other:?}); extract it \
             and use one of them"
        )));
    }
    // As with `tar -x`, a later copy of a file replaces an earlier copy.
    let files = found.into_iter().filter(|file| file.0 == prefix);
    let names = files.map(|(_, name, position)| (name, position)).collect();
    Ok((prefix, names))
}

fn check_count(count: usize) -> Result<(), Fault> {
    if count >= MAX_FILES {
        let cause = format!("it has more than {MAX_FILES} log and snapshot files");
        return Err(unsupported(cause));
    }
    Ok(())
}

/// Splits the path of a file that matters into the `swarm` directory and the path below it.
fn split_known(path: &str) -> Option<(&str, &str)> {
    let split = |head: &str, suffix: &str| {
        let prefix = head.strip_suffix(suffix)?;
        (prefix.is_empty() || prefix.ends_with('/')).then(|| path.split_at(prefix.len()))
    };
    let small = [KEY_FILE, CERTIFICATE, ENGINE_STATE, WAXSEAL_FILE];
    small.iter().find_map(|name| split(path, name)).or_else(|| {
        let (directory, file) = path.rsplit_once('/')?;
        parse_numbers(file)?;
        match file.split_once('.')?.1 {
            "snap" => split(directory, SNAPSHOT_DIRECTORY),
            "wal" => split(directory, WAL_DIRECTORY)
                .or_else(|| LEGACY_DIRECTORIES.iter().find_map(|d| split(directory, d))),
            _ => None,
        }
    })
}

/// Parses a name that starts with two 16-digit hexadecimal numbers.
fn parse_numbers(file: &str) -> Option<(u64, u64)> {
    let (first, second) = file.split_once('.')?.0.split_once('-')?;
    let parse = |text: &str| {
        let number = u64::from_str_radix(text, 16).ok()?;
        (format!("{number:016x}") == text).then_some(number)
    };
    parse(first).zip(parse(second))
}
