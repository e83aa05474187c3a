//! Opens the intact part of a damaged or inconsistent log.
//!
//! If the directory was copied file by file while in use, each file reflects a different point in
//! time. The latest segments may be missing, a segment may be staler than the one after it, and the
//! vote file may be newer than all of them. Such a copy still contains the state up to some entry:
//! the latest snapshot plus the entries that follow it without a gap.

use super::index::Index;
use super::recovery::{Opened, RecoveredLog, Replay, Stop, link_to, open_segment};
use super::segment_file::parse_segment_name;
use crate::keys::Keys;
use crate::options::StoreOptions;
use crate::records::DiskState;
use crate::types::LogId;
use crate::{OpenMode, StoreError};

/// Suffix for files that were excluded from the log during recovery. These files can no longer be
/// decrypted after the next key rotation.
pub(crate) const UNUSED_SUFFIX: &str = ".unused";

/// A run of consecutive intact segments and their entries.
struct Run {
    segments: Vec<Opened>,
    index: Index,
    found: Replay,
    end: (waxseal_autolock::raft::segment::ChainLink, u64),
}

/// Reads the entries that follow `base` (the last entry in the latest snapshot) and updates `state`
/// so that the log ends after them. Returns `None` without changing any files if the log would be
/// empty or would end before entry `at_least`.
pub(crate) fn read_intact_part(
    options: &StoreOptions,
    keys: &Keys,
    names: &[String],
    state: &mut DiskState,
    base: Option<LogId>,
    at_least: u64,
) -> Result<Option<RecoveredLog>, StoreError> {
    let mut present: Vec<_> = names
        .iter()
        .filter_map(|name| Some((parse_segment_name(name)?, name)))
        .collect();
    present.sort_unstable();
    // 1. Open the segments that have a valid header. The others were just allocated, or are left
    //    over from a purge and use an old key.
    let mut opened = Vec::new();
    for (sequence, name) in &present {
        match open_segment(options, keys, *sequence, name) {
            Ok(segment) => opened.push(segment),
            Err(StoreError::Corrupt { .. } | StoreError::UnknownKey { .. }) => {}
            Err(err) => return Err(err),
        }
    }
    // 2. Pick the segment run that continues from the snapshot and reaches the highest index.
    let mut best: Option<Run> = None;
    while !opened.is_empty() {
        let later = opened.split_off(run_len(&opened));
        let run = read_run(std::mem::replace(&mut opened, later), base)?;
        let last = |run: &Run| run.index.last();
        if let Some(run) = run.filter(|run| last(run) > best.as_ref().map_or(base, last)) {
            best = Some(run);
        }
    }
    let last = best.as_ref().map_or(base, |run| run.index.last());
    if last.is_none_or(|last| last.index < at_least) {
        return Ok(None);
    }
    // 3. Rename the other segments so that they don't conflict with new ones.
    let is_used = |sequence: u64| {
        let mut used = best.iter().flat_map(|run| &run.segments);
        used.any(|opened| opened.header.sequence == sequence)
    };
    for (sequence, name) in &present {
        if !is_used(*sequence) {
            set_aside(options, name)?;
        }
    }
    let newest = present.last().map_or(0, |(sequence, _)| *sequence);
    let first = best.as_ref().and_then(|run| run.segments.first());
    state.first_sequence = first.map_or(newest + 1, |first| first.header.sequence);
    state.purged = base.map(Into::into);
    state.head = None;
    state.doubted = true;
    state.settled = 0;
    let Some(run) = best else {
        return Ok(Some(RecoveredLog {
            index: Index::new(base),
            committed: base,
            segments: Vec::new(),
            end: None,
            spare: None,
            recovery: super::Recovery {
                cut_after: last.map(|last| last.index),
                ..super::Recovery::default()
            },
        }));
    };
    let mut recovery = run.found.recovery;
    recovery.segments = run.segments.len();
    recovery.entries = run.index.len() as u64;
    recovery.cut_after = last.map(|last| last.index);
    Ok(Some(RecoveredLog {
        committed: run.found.committed.min(last).max(base),
        index: run.index,
        segments: run.segments.into_iter().map(|one| one.segment).collect(),
        end: Some(run.end),
        spare: None,
        recovery,
    }))
}

/// Returns the number of consecutive leading segments. All but the last must be intact.
fn run_len(opened: &[Opened]) -> usize {
    let follows = |[this, next]: &[Opened; 2]| {
        next.header.sequence == this.header.sequence + 1
            && link_to(this, next)
                .and_then(|link| Replay::default().segment(this, Stop::After(link)))
                .is_ok()
    };
    1 + opened
        .array_windows()
        .take_while(|pair| follows(pair))
        .count()
}

/// Reads the entries in a run. Returns `None` if the run doesn't continue from `base`.
fn read_run(segments: Vec<Opened>, base: Option<LogId>) -> Result<Option<Run>, StoreError> {
    let mut found = Replay::default();
    let mut end = None;
    for (number, segment) in segments.iter().enumerate() {
        let stop = match segments.get(number + 1) {
            Some(next) => Stop::After(link_to(segment, next)?),
            None => Stop::Anywhere,
        };
        end = Some(found.segment(segment, stop)?);
    }
    let Some(end) = end else { return Ok(None) };
    let Ok(index) = found.index(base) else {
        return Ok(None);
    };
    // Without a snapshot, the run must start at the first entry.
    let first = index.range(0..u64::MAX).next();
    if base.is_none() && first.is_none_or(|first| first.header.index != 0) {
        return Ok(None);
    }
    Ok(Some(Run {
        segments,
        index,
        found,
        end,
    }))
}

/// Renames an unused file, or removes it if it is blank.
pub(crate) fn set_aside(options: &StoreOptions, name: &str) -> Result<(), StoreError> {
    let path = options.dir.join(name);
    let io = |err| StoreError::io(&path, "set aside", err);
    let mut head = [0; 64];
    let file = options.disk.open(&path, OpenMode::Read).map_err(io)?;
    let read = file.read_full_at(&mut head, 0).map_err(io)?;
    if head[..read].iter().all(|byte| *byte == 0) {
        return options.disk.remove(&path).map_err(io);
    }
    let mut aside = path.as_os_str().to_owned();
    aside.push(UNUSED_SUFFIX);
    options.disk.rename(&path, aside.as_ref()).map_err(io)
}
