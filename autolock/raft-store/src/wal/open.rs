//! Opens a store directory or removes its files.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::{Arc, mpsc};

use waxseal_autolock::raft::segment::{SEGMENT_HEADER_LEN, record_disk_len};

use super::core::{Core, State, Tail, new_segment};
use super::index::{Cache, EntryLocation, Index};
use super::leaders::Leaders;
use super::log_store::LogStore;
use super::recovery::{self, RecoveredLog, Recovery};
use super::retired::RetiredFiles;
use super::salvage::{UNUSED_SUFFIX, read_intact_part};
use super::segment_file::{parse_segment_name, segment_name};
use super::spare::SegmentAllocator;
use super::vote_file::{FoundVote, VOTE_FILE, VoteFile};
use super::writer::{Progress, Writer};
use crate::atomic::TEMPORARY_SUFFIX;
use crate::disk::NamedFile;
use crate::keys::Keys;
use crate::options::StoreOptions;
use crate::records::DiskState;
use crate::snapshots::{self, SnapshotStore};
use crate::types::LogId;
use crate::types::StoreConfig;
use crate::{Disk, StoreError};

/// Minimum segment size. A segment must be able to hold a membership entry with many managers.
const MIN_SEGMENT_BYTES: usize = SEGMENT_HEADER_LEN + 8 * 1024;

/// An opened store.
#[derive(Debug)]
pub struct Opened<C: StoreConfig> {
    /// The log and the vote.
    pub log: LogStore<C>,
    /// The snapshot store.
    pub snapshots: SnapshotStore,
    /// The results of checking the files at startup.
    pub recovery: Recovery,
}

/// Opens the log, the vote file, and the snapshots. Blocks while it verifies every record.
///
/// # Errors
/// Can return any [`StoreError`]. The manager must not start after an error.
pub fn open<C: StoreConfig>(options: StoreOptions) -> Result<Opened<C>, StoreError> {
    let (core, snapshots, recovery) = open_all(options)?;
    let log = LogStore::new(Arc::new(core), snapshots.clone());
    Ok(Opened {
        log,
        snapshots,
        recovery,
    })
}

fn open_all(options: StoreOptions) -> Result<(Core, SnapshotStore, Recovery), StoreError> {
    let keys = Arc::new(Keys::new(options.deks.clone()));
    let retired = RetiredFiles::new(options.disk.clone(), &options.dir, options.limits.copy_time);
    // 1. Prepare the directory and remove temporary files left by unfinished writes.
    let names = prepare_dir(&options)?;
    // 2. Read the files.
    let read = match read_all(&options, &keys, &names, &retired) {
        Err(damage @ StoreError::Corrupt { .. }) => {
            open_intact_part(&options, &keys, &names, &retired, damage)?
        }
        Err(damage @ StoreError::UnknownKey { .. }) if options.recover => {
            open_intact_part(&options, &keys, &names, &retired, damage)?
        }
        read => read?,
    };
    // 3. A killed process may leave unsynced directory entries. Sync them before relying on them.
    sync_dir(&*options.disk, &options.dir)?;
    let DirContents {
        vote_file,
        mut state,
        snapshots,
        found,
    } = read;
    state.first_sequence = state.first_sequence.max(1);
    state.closed = false;
    let mut recovery = found.recovery.clone();
    recovery.doubted = state.doubted;
    recovery.unrecorded = state.unrecorded;
    let core = start(options, keys, retired, vote_file, state, found)?;
    Ok((core, snapshots, recovery))
}

struct DirContents {
    vote_file: VoteFile,
    state: DiskState,
    snapshots: SnapshotStore,
    found: RecoveredLog,
}

fn read_all(
    options: &StoreOptions,
    keys: &Arc<Keys>,
    names: &[String],
    retired: &Arc<RetiredFiles>,
) -> Result<DirContents, StoreError> {
    // 1. Read the vote file, which records where the log starts and a position that it reached.
    let FoundVote {
        file: vote_file,
        state,
        ..
    } = open_vote(options, keys, names)?;
    // 2. Open the snapshots, which must cover all purged entries.
    let snapshots = SnapshotStore::open(options, keys, names, retired)?;
    check_purged(options, &state, &snapshots)?;
    // 3. Read the log.
    let found = recovery::read_log(options, keys, names, &state)?;
    Ok(DirContents {
        vote_file,
        state,
        snapshots,
        found,
    })
}

/// Opens a damaged directory up to the last intact entry, provided that the directory was copied
/// while in use or the operator requested recovery.
///
/// # Errors
/// Returns `damage` otherwise, or if a copy lacks entries committed before the copying began.
fn open_intact_part(
    options: &StoreOptions,
    keys: &Arc<Keys>,
    names: &[String],
    retired: &Arc<RetiredFiles>,
    damage: StoreError,
) -> Result<DirContents, StoreError> {
    let found = match VoteFile::open(&*options.disk, &options.dir, &options.owner, keys) {
        Ok(found) => found,
        Err(StoreError::Corrupt { .. }) => None,
        Err(err) => return Err(err),
    };
    let has_time = !options.limits.copy_time.is_zero();
    let is_live_copy = |found: &FoundVote| has_time && found.copied && !found.state.closed;
    if !options.recover && !found.as_ref().is_some_and(is_live_copy) {
        return Err(damage);
    }
    let snapshots = SnapshotStore::open_readable(options, keys, names, retired)?;
    let base = snapshots
        .latest()
        .and_then(|latest| latest.meta().last_log_id);
    let mut state = match &found {
        Some(found) => found.state.clone(),
        None => DiskState::default(),
    };
    let at_least = if options.recover { 0 } else { state.settled };
    let part = read_intact_part(options, keys, names, &mut state, base, at_least)?.ok_or(damage)?;
    let vote_file = match found {
        Some(found) => found.file,
        None => VoteFile::create(
            &*options.disk,
            &options.dir,
            &options.owner,
            keys,
            &mut state,
        )?,
    };
    Ok(DirContents {
        vote_file,
        state,
        snapshots,
        found: part,
    })
}

/// Opens only the log.
#[cfg(test)]
pub(super) fn open_core(options: StoreOptions) -> Result<Core, StoreError> {
    open_all(options).map(|(core, ..)| core)
}

/// Removes a store's files from a directory when a manager is demoted or leaves. Blocks.
///
/// # Errors
/// Returns [`StoreError::Io`], in which case some files may remain.
pub fn remove_all(disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
    let names = match disk.list(dir) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names.map_err(|err| StoreError::io(dir, "list", err))?,
    };
    for name in names.iter().filter(|name| is_store_file(name)) {
        let path = dir.join(name);
        disk.remove(&path)
            .map_err(|err| StoreError::io(&path, "remove", err))?;
    }
    sync_dir(disk, dir)
}

/// Returns whether a directory is missing or contains no store files, in which case [`open`] would
/// start a new log. An existing Raft member must not do that because its votes and acknowledged
/// entries have been lost. Blocks.
///
/// # Errors
/// Returns [`StoreError::Io`] if the directory can't be read.
pub fn is_blank(disk: &dyn Disk, dir: &Path) -> Result<bool, StoreError> {
    match disk.list(dir) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(true),
        names => {
            let names = names.map_err(|err| StoreError::io(dir, "list", err))?;
            let is_complete =
                |name: &String| !name.ends_with(TEMPORARY_SUFFIX) && is_store_file(name);
            Ok(!names.iter().any(is_complete))
        }
    }
}

/// Returns whether a file name belongs to the store, including temporary and unused files.
fn is_store_file(name: &str) -> bool {
    let base = name
        .strip_suffix(TEMPORARY_SUFFIX)
        .or_else(|| name.strip_suffix(UNUSED_SUFFIX))
        .unwrap_or(name);
    base == VOTE_FILE || parse_segment_name(base).is_some() || snapshots::is_snapshot_name(base)
}

fn sync_dir(disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
    disk.sync_dir(dir)
        .map_err(|err| StoreError::io(dir, "sync", err))
}

/// Creates the directory if needed, removes temporary files, and lists the remaining store files.
fn prepare_dir(options: &StoreOptions) -> Result<Vec<String>, StoreError> {
    let StoreOptions {
        dir, disk, limits, ..
    } = options;
    if (limits.segment_bytes as usize) < MIN_SEGMENT_BYTES.max(record_disk_len(0)) {
        let err = io::Error::new(io::ErrorKind::InvalidInput, "the segment size is too small");
        return Err(StoreError::io(dir, "open", err));
    }
    disk.create_dir(dir)
        .map_err(|err| StoreError::io(dir, "create", err))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.is_empty()) {
        sync_dir(&**disk, parent)?;
    }
    let mut names = disk
        .list(dir)
        .map_err(|err| StoreError::io(dir, "list", err))?;
    for name in &names {
        if name.ends_with(TEMPORARY_SUFFIX) && is_store_file(name) {
            let path = dir.join(name);
            disk.remove(&path)
                .map_err(|err| StoreError::io(&path, "remove", err))?;
        }
    }
    let is_other = |name: &str| name.ends_with(TEMPORARY_SUFFIX) || name.ends_with(UNUSED_SUFFIX);
    names.retain(|name| !is_other(name) && is_store_file(name));
    Ok(names)
}

fn open_vote(
    options: &StoreOptions,
    keys: &Arc<Keys>,
    names: &[String],
) -> Result<FoundVote, StoreError> {
    let StoreOptions {
        dir, disk, owner, ..
    } = options;
    if let Some(found) = VoteFile::open(&**disk, dir, owner, keys)? {
        return Ok(found);
    }
    // The vote file is always created first.
    if let Some(other) = names.first() {
        let what = format!("the vote file is missing, but {other} exists");
        return Err(StoreError::corrupt(&dir.join(VOTE_FILE), 0, what));
    }
    let mut state = DiskState {
        format: crate::records::STATE_FORMAT,
        first_sequence: 1,
        ..DiskState::default()
    };
    Ok(FoundVote {
        file: VoteFile::create(&**disk, dir, owner, keys, &mut state)?,
        state,
        copied: false,
    })
}

/// Checks that a snapshot covers all purged entries.
fn check_purged(
    options: &StoreOptions,
    state: &DiskState,
    snapshots: &SnapshotStore,
) -> Result<(), StoreError> {
    match &state.purged {
        Some(purged) if !snapshots.covers(purged.index) => {
            let what = format!(
                "no snapshot covers entry {}, which was purged",
                purged.index
            );
            Err(StoreError::corrupt(&options.dir, 0, what))
        }
        _ => Ok(()),
    }
}

/// Starts a new segment and the writer thread.
fn start(
    options: StoreOptions,
    keys: Arc<Keys>,
    retired: Arc<RetiredFiles>,
    vote_file: VoteFile,
    mut state: DiskState,
    found: RecoveredLog,
) -> Result<Core, StoreError> {
    let StoreOptions {
        dir,
        owner,
        disk,
        limits,
        ..
    } = options;
    let RecoveredLog {
        index,
        committed,
        mut segments,
        end,
        spare: blank,
        ..
    } = found;
    let progress = Arc::new(Progress::default());
    progress.set_committed(committed);
    if let (Some(last), Some((_, used))) = (segments.last(), end)
        && let Some(file) = last.file()
    {
        // Drop the previous segment's torn tail and free its unused space, which may be needed to
        // start on a full disk. A failure here is harmless.
        let _ = file.set_len(used);
    }
    let spare = SegmentAllocator::start(
        disk.clone(),
        dir.clone(),
        limits.segment_bytes,
        retired.clone(),
        limits.prepare_in_background,
    )?;
    let vote = state.vote.map(Into::into);
    let sequence = segments
        .last()
        .map_or(state.first_sequence, |last| last.sequence + 1);
    let first_index = index.next_index().unwrap_or(0);
    let link = end.map(|(link, _)| link);
    let capacity = limits.segment_bytes;
    let (mut tail, header) =
        new_segment(&dir, &owner, &keys, sequence, first_index, link, capacity)?;
    if let Some((blank_sequence, file)) = blank.filter(|(number, _)| *number == sequence) {
        spare.offer(blank_sequence, file);
    }
    let leaders = known_leaders(&state, &index);
    state.leaders = leaders.iter().map(Into::into).collect();
    let mut writer = Writer {
        disk: disk.clone(),
        vote_file,
        state,
        spare: spare.clone(),
        progress: progress.clone(),
        retired: retired.clone(),
        committed: VecDeque::new(),
        copy_time: limits.copy_time,
        zeroed_to: (0, 0),
    };
    begin_tail(&mut writer, &mut tail, &header).inspect_err(|_| spare.stop())?;
    segments.push(tail.segment.clone());
    let (queue, receiver) = mpsc::channel();
    let thread = std::thread::Builder::new()
        .name("raft-log".into())
        .spawn(move || writer.run(&receiver))
        .map_err(|err| {
            StoreError::io(&dir.join(segment_name(sequence)), "start a thread for", err)
        })?;
    let state = State {
        index,
        cache: Cache::default(),
        leaders,
        vote,
        committed,
        committed_unwritten: false,
        tail,
        segments,
        closed: false,
    };
    Ok(Core {
        owner,
        limits,
        keys,
        state: Mutex::new(state),
        progress,
        vote_file: NamedFile::at(&*disk, &dir.join(VOTE_FILE)),
        disk,
        dir,
        spare,
        retired,
        queue: Some(queue),
        writer: Some(thread),
    })
}

/// Rebuilds the leader history from the vote file (for purged entries) and the log.
fn known_leaders(state: &DiskState, index: &Index) -> Leaders {
    let purged = index.purged();
    let known = state.leaders.iter().map(|first| LogId::from(*first));
    let known = known.filter(|first| purged.is_some_and(|purged| first.index <= purged.index));
    let here = index.range(0..u64::MAX).map(EntryLocation::log_id);
    Leaders::from_entries(known.chain(purged).chain(here))
}

/// Allocates the file of the new segment and writes its header.
fn begin_tail(
    writer: &mut Writer,
    tail: &mut Tail,
    header: &[u8; SEGMENT_HEADER_LEN],
) -> Result<(), StoreError> {
    let sequence = tail.segment.sequence;
    let (file, bytes) = match writer.spare.take(sequence) {
        // A small segment is enough for reads and elections. Commands have to wait for space.
        Err(err) if err.is_full() => writer.spare.take_small(sequence)?,
        file => (file?, tail.capacity),
    };
    tail.capacity = bytes;
    writer.begin_in(file, &tail.segment, header)
}
