//! Measures what a daemon uses, from `/proc` and its directories.

use std::{
    collections::BTreeSet,
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Waxseal, mounts_below};

/// The disk space that the documentation allows for the Raft log, on top of three times the state.
const RAFT_BYTES: u64 = 200 << 20;
/// The latest snapshot, the one before it, and two that are kept for live copies.
const MAX_SNAPSHOTS: usize = 4;
/// What a record can add to an audit file besides its text (see docs/reference/formats.md).
const AUDIT_RECORD_OVERHEAD: u64 = 37;
/// Allowance for the header of one audit file.
const AUDIT_FILE_OVERHEAD: u64 = 4096;

/// One sample of a daemon's resources.
#[derive(Debug, Clone, Default)]
pub(super) struct Usage {
    /// Resident and swapped memory in bytes, without the pages of the binary.
    pub(super) memory: u64,
    pub(super) threads: u64,
    pub(super) descriptors: u64,
    /// Bytes in the data root and the exec root, without the Raft log and the audit log.
    pub(super) disk: u64,
    /// Number of files and directories in the same places.
    pub(super) files: u64,
    /// Size of the latest snapshot in bytes, which is the size of the replicated state.
    pub(super) state: u64,
    /// Bytes in the Raft log and its snapshots.
    pub(super) raft: u64,
    /// Bytes in the audit log.
    pub(super) audit: u64,
    pub(super) held: Held,
}

/// The resources that must return to exactly their baseline after each round.
#[derive(Debug, Clone, Default)]
pub(super) struct Held {
    /// Open descriptors, except Raft files and connections between the permanent nodes. The number
    /// of those depends on the time and on which manager leads.
    pub(super) descriptors: Vec<String>,
    pub(super) mounts: Vec<String>,
    pub(super) tasks: Vec<PathBuf>,
    /// Child processes, including any that the daemon hasn't reaped.
    pub(super) children: usize,
}

impl Usage {
    /// Takes a sample. Fails if the Raft log exceeds its limits.
    pub(super) fn measure(node: &Waxseal, permanent: &[Ipv4Addr]) -> Result<Usage> {
        let process = PathBuf::from(format!("/proc/{}", node.pid()?));
        let status = fs::read_to_string(process.join("status"))?;
        let field = |name: &str| -> Result<u64> {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let number = line.and_then(|line| line.split_whitespace().next());
            Ok(number.with_context(|| format!("no {name}"))?.parse()?)
        };
        let mut usage = Usage {
            memory: 1024 * (field("RssAnon:")? + field("RssShmem:")? + field("VmSwap:")?),
            threads: field("Threads:")?,
            descriptors: entries(&process.join("fd")).len() as u64,
            held: Held::measure(node, permanent)?,
            ..Usage::default()
        };
        let raft = node.data_root().join("swarm/raft");
        let mut snapshots = BTreeSet::new();
        for (path, bytes) in [walk(node.data_root()), walk(&node.exec_root())].concat() {
            if path.starts_with(raft.join("audit")) {
                usage.audit += bytes;
            } else if path.starts_with(&raft) {
                usage.raft += bytes;
                if path.extension().is_some_and(|name| name == "snap") {
                    snapshots.insert((path, bytes));
                }
            } else {
                usage.disk += bytes;
                usage.files += 1;
            }
        }
        usage.state = snapshots.last().map_or(0, |(_, bytes)| *bytes);
        ensure!(
            usage.raft <= RAFT_BYTES + 3 * usage.state && snapshots.len() <= MAX_SNAPSHOTS,
            "the Raft log exceeds its limits: {:?}",
            walk(&raft)
        );
        Ok(usage)
    }
}

impl Held {
    pub(super) fn measure(node: &Waxseal, permanent: &[Ipv4Addr]) -> Result<Held> {
        let pid = node.pid()?;
        let process = PathBuf::from(format!("/proc/{pid}"));
        let targets = entries(&process.join("fd")).into_iter().map(fs::read_link);
        let targets: Vec<PathBuf> = targets.flatten().collect();
        let connections = connections_between(&process, permanent)?;
        let raft = node.data_root().join("swarm/raft");
        let mut descriptors: Vec<String> = targets
            .iter()
            .filter(|target| !(target.starts_with(&raft) && target.exists()))
            .map(|target| target.display().to_string())
            .filter(|target| !connections.contains(target))
            .collect();
        descriptors.sort();
        let is_child = |process: &PathBuf| {
            let stat = fs::read_to_string(process.join("stat")).unwrap_or_default();
            let (_, fields) = stat.rsplit_once(") ").unwrap_or_default();
            fields.split(' ').nth(1) == Some(&*pid.to_string())
        };
        let processes = entries(Path::new("/proc"));
        Ok(Held {
            descriptors,
            mounts: mounts_below(node.dir())?,
            tasks: task_directories(node),
            children: processes.into_iter().filter(is_child).count(),
        })
    }

    /// Returns the number of descriptors, mounts, task directories, and child processes.
    pub(super) fn counts(&self) -> [usize; 4] {
        [
            self.descriptors.len(),
            self.mounts.len(),
            self.tasks.len(),
            self.children,
        ]
    }
}

/// Returns the directories with the logs, sockets, and identities of a node's tasks.
pub(super) fn task_directories(node: &Waxseal) -> Vec<PathBuf> {
    let roots = [
        node.data_root().join("tasks"),
        node.exec_root().join("tasks"),
        node.exec_root().join("identity"),
    ];
    let all = roots.iter().flat_map(|root| entries(root));
    all.filter(|path| !path.ends_with(".shared")).collect()
}

/// Verifies that a manager's audit files contain nothing but the records that it exports. The log
/// grows by design, and its limit of 1 GiB is out of this test's reach.
pub(super) fn audit_log_is_accounted_for(node: &Waxseal) -> Result<()> {
    let files = walk(&node.data_root().join("swarm/raft/audit"));
    let stored: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    let export = node.engine.call("GET", "/waxseal/v1/audit/export", None)?;
    let export = export.expect(200)?.body;
    let lines = export.split(|byte| *byte == b'\n');
    let records = lines.filter(|line| line.starts_with(b"{\"seq\":"));
    let needed: u64 = records
        .map(|record| record.len() as u64 + AUDIT_RECORD_OVERHEAD)
        .sum();
    let allowed = needed + files.len() as u64 * AUDIT_FILE_OVERHEAD;
    ensure!(
        (1..=allowed).contains(&stored),
        "the audit log needs at most {allowed} bytes, but has {files:?}"
    );
    Ok(())
}

/// Returns the established TCP connections between `hosts`, as `/proc/PID/fd` names them.
fn connections_between(process: &Path, hosts: &[Ipv4Addr]) -> Result<BTreeSet<String>> {
    const ESTABLISHED: &str = "01";
    let is_listed = |endpoint: &str| {
        let prefix = |host: &Ipv4Addr| format!("{:08X}:", u32::from_ne_bytes(host.octets()));
        hosts.iter().any(|host| endpoint.starts_with(&prefix(host)))
    };
    let inode = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, ESTABLISHED, _, _, _, _, _, inode, ..] => {
            (is_listed(local) && is_listed(remote)).then(|| format!("socket:[{inode}]"))
        }
        _ => None,
    };
    let table = fs::read_to_string(process.join("net/tcp"))?;
    Ok(table.lines().filter_map(inode).collect())
}

/// Lists a directory. A missing directory is empty, because the daemon may have just removed it.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Returns everything below a directory, with the size of each file.
fn walk(dir: &Path) -> Vec<(PathBuf, u64)> {
    let mut found = Vec::new();
    for path in entries(dir) {
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => {
                found.extend(walk(&path));
                found.push((path, 0));
            }
            Ok(metadata) => found.push((path, metadata.len())),
            Err(_) => {}
        }
    }
    found
}
