//! Applies the records of a Raft log to a snapshot.
//!
//! A new leader can replace entries that aren't committed, so each entry waits in memory until the
//! log shows that it is committed. The commit index on disk can lag behind writes that a client saw
//! succeed, so the entries that are still waiting at the end of the log are applied too.
//!
//! An entry of type 0 is a transaction with an ID (1) and actions (2). Field 1 of an action is 1 to
//! create, 2 to update, or 3 to remove, and the entire object follows. A transaction is skipped and
//! reported if it creates an existing object, or updates or removes a missing object.
//!
//! An entry of type 1 changes the membership. It has an ID (1), a change (2), a Raft ID (3), and a
//! member (4). The change is 0 to add, 1 to remove, or 2 to update.

use std::collections::{BTreeMap, VecDeque};

use super::{
    EngineAddresses, Kind, LogEnd, RaftKey, RaftMember, StockState,
    error::{Fault, damaged, unsupported},
    protobuf::{self, fields, next_field},
    raft_key::decrypt,
    snapshot::{Snapshot, object_id, parse_member},
    wal,
};

/// Limit for uncommitted entries. A leader proposes only one transaction at a time.
const MAX_UNCOMMITTED_BYTES: usize = 256 << 20;
/// Swarmkit puts at most 200 changes in a batch, but deleting a node changes all of its tasks.
const MAX_ACTIONS: usize = 100_000;

/// The object types in the order of their field numbers in an action, which start at 2.
const ACTION_KINDS: [Kind; 10] = [
    Kind::Node,
    Kind::Service,
    Kind::Task,
    Kind::Network,
    Kind::Cluster,
    Kind::Secret,
    Kind::Resource,
    Kind::Extension,
    Kind::Config,
    Kind::Volume,
];
const CREATE: u64 = 1;
const REMOVE: u64 = 3;

struct Entry {
    kind: u64,
    term: u64,
    index: u64,
    record: Vec<u8>,
}

impl Entry {
    fn size(&self) -> usize {
        size_of::<Self>() + self.record.len()
    }
}

pub(super) struct Replay<'a> {
    keys: &'a [RaftKey],
    /// The state after the last applied entry.
    state: Snapshot,
    /// The index and term of the snapshot that the replay started from.
    start: (u64, u64),
    has_start_marker: bool,
    /// True if the entries read so far don't lead to the snapshot. This happens when a leader sends
    /// a snapshot that replaces a follower's log.
    has_diverged: bool,
    uncommitted: VecDeque<Entry>,
    uncommitted_bytes: usize,
    own: Option<RaftMember>,
    term: u64,
    commit: u64,
    /// The number of entries that conflict with the state before them.
    conflicts: u64,
    /// True if the log records that its own manager was removed from the Raft group.
    is_removed: bool,
}

impl<'a> Replay<'a> {
    pub(super) fn new(snapshot: Snapshot, keys: &'a [RaftKey]) -> Self {
        Self {
            keys,
            start: (snapshot.index, snapshot.term),
            state: snapshot,
            has_start_marker: false,
            has_diverged: false,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            own: None,
            term: 0,
            commit: 0,
            conflicts: 0,
            is_removed: false,
        }
    }

    pub(super) fn start_index(&self) -> u64 {
        self.start.0
    }

    pub(super) fn record(&mut self, kind: u64, data: &[u8]) -> Result<(), Fault> {
        match kind {
            wal::METADATA => {
                let own = parse_member(data)?;
                if *self.own.get_or_insert_with(|| own.clone()) != own {
                    return Err(damaged("the segments belong to different managers"));
                }
            }
            wal::ENTRY => self.append(data)?,
            wal::HARD_STATE => {
                let [term, _vote, commit] = fields(data)?;
                (self.term, self.commit) = (term.number()?, commit.number()?);
                self.apply_through(self.commit)?;
            }
            wal::SNAPSHOT_MARKER => {
                let [index, term, _voters] = fields(data)?;
                if (index.number()?, term.number()?) == self.start {
                    self.has_start_marker = true;
                    if std::mem::take(&mut self.has_diverged) {
                        self.discard_from(0);
                    }
                }
            }
            wal::CHECKSUM => {}
            other => return Err(protobuf::unknown("record type", other)),
        }
        Ok(())
    }

    fn append(&mut self, data: &[u8]) -> Result<(), Fault> {
        let [kind, term, index, record] = fields(data)?;
        let (term, index, record) = (term.number()?, index.number()?, record.bytes()?);
        if record.is_empty() {
            return Err(damaged(format!("entry {index} has no data")));
        }
        if index <= self.state.index && self.state.index > self.start.0 {
            return Err(damaged(format!("committed entry {index} is overwritten")));
        }
        self.discard_from(index);
        if index <= self.start.0 {
            // The snapshot includes this entry, whose key may no longer exist.
            self.has_diverged = !self.has_start_marker && (index, term) != self.start;
            return Ok(());
        }
        let last = self.state.index + self.uncommitted.len() as u64;
        if index - 1 != last {
            let cause = format!("the entries between {last} and {index} are missing");
            return Err(damaged(cause));
        }
        let entry = Entry {
            kind: kind.number()?,
            term,
            index,
            record: record.to_vec(),
        };
        self.uncommitted_bytes += entry.size();
        self.uncommitted.push_back(entry);
        if self.uncommitted_bytes > MAX_UNCOMMITTED_BYTES {
            let cause = format!("its uncommitted entries exceed {MAX_UNCOMMITTED_BYTES} bytes");
            return Err(unsupported(cause));
        }
        Ok(())
    }

    fn discard_from(&mut self, index: u64) {
        while let Some(entry) = self.uncommitted.pop_back_if(|entry| entry.index >= index) {
            self.uncommitted_bytes -= entry.size();
        }
    }

    fn apply_through(&mut self, index: u64) -> Result<(), Fault> {
        while let Some(entry) = self.uncommitted.pop_front_if(|entry| entry.index <= index) {
            self.uncommitted_bytes -= entry.size();
            let applied = decrypt(self.keys, &entry.record).and_then(|data| match entry.kind {
                0 => self.apply_transaction(&data),
                1 => self.apply_membership_change(&data),
                other => Err(protobuf::unknown("entry type", other)),
            });
            applied.map_err(|fault| fault.within(format_args!("entry {}", entry.index)))?;
            (self.state.index, self.state.term) = (entry.index, entry.term);
        }
        Ok(())
    }

    /// Each action holds the entire object, with the version and times that the API reports.
    fn apply_transaction(&mut self, mut data: &[u8]) -> Result<(), Fault> {
        let mut changes = BTreeMap::new();
        let mut has_conflict = false;
        while let Some((number, value)) = next_field(&mut data)? {
            let (action, kind, object) = match number {
                1 => continue,
                2 => parse_action(value.bytes()?)?,
                other => return Err(protobuf::unknown("field", other)),
            };
            let id = object_id(object)?;
            let exists = match changes.insert((kind, id), (action != REMOVE).then_some(object)) {
                Some(earlier) => earlier.is_some(),
                None => self.state.store.get(kind, id).is_some(),
            };
            has_conflict |= exists == (action == CREATE);
            if changes.len() > MAX_ACTIONS {
                let cause = format!("it changes more than {MAX_ACTIONS} objects");
                return Err(unsupported(cause));
            }
        }
        // A stock manager skips the entire transaction too.
        if has_conflict {
            self.conflicts += 1;
            return Ok(());
        }
        for ((kind, id), object) in changes {
            match object {
                Some(object) => self.state.put(kind, id, object)?,
                None => self.state.remove(kind, id),
            }
        }
        Ok(())
    }

    fn apply_membership_change(&mut self, data: &[u8]) -> Result<(), Fault> {
        let [_id, change, raft_id, member] = fields(data)?;
        let raft_id = raft_id.number()?;
        // The changes are add, remove, and update. Raft ID 0 marks a canceled change.
        match change.number()? {
            0 if raft_id != 0 => self.state.put_member(member.bytes()?)?,
            1 if self.own.as_ref().is_some_and(|own| own.raft_id == raft_id) => {
                self.is_removed = true;
            }
            1 => drop(self.state.members.remove(&raft_id)),
            2 if self.state.members.contains_key(&raft_id) => {
                self.state.put_member(member.bytes()?)?;
            }
            0 | 2 => {}
            other => return Err(protobuf::unknown("membership change", other)),
        }
        Ok(())
    }

    /// Applies the remaining entries, and checks that the result is a complete swarm.
    pub(super) fn finish(
        mut self,
        certificate: Vec<u8>,
        addresses: EngineAddresses,
        mut notes: Vec<String>,
    ) -> Result<StockState, Fault> {
        if !self.has_start_marker {
            let cause = format!("it doesn't record the snapshot at entry {}", self.start.0);
            return Err(damaged(cause));
        }
        self.apply_through(u64::MAX)?;
        let (state, commit) = (self.state, self.commit);
        if commit > state.index {
            let cause = format!(
                "it ends at entry {}, but {commit} is committed",
                state.index
            );
            return Err(damaged(cause));
        }
        let own = self.own.and_then(|own| state.members.get(&own.raft_id));
        let own = own.cloned().ok_or_else(|| {
            unsupported(
                "this manager was removed from the swarm or hasn't finished joining; use another \
                 manager's directory",
            )
        })?;
        let clusters = state.store.objects(Kind::Cluster).count();
        if clusters != 1 {
            let cause = format!("it has {clusters} cluster objects instead of one");
            return Err(damaged(cause));
        }
        if self.is_removed {
            let note =
                "this manager was removed from the Raft group, so it lacks any later changes";
            notes.push(note.to_owned());
        }
        if self.conflicts > 0 {
            notes.push(format!(
                "Raft log entries that conflict with earlier entries were skipped, as Docker \
                 skips them ({} in total)",
                self.conflicts
            ));
        }
        Ok(StockState {
            own,
            members: state.members.into_values().collect(),
            log: LogEnd {
                last_index: state.index,
                last_term: state.term,
                term: self.term.max(state.term),
            },
            store: state.store,
            certificate,
            addresses,
            notes,
        })
    }
}

/// Returns what an action does, and the type and encoding of its object.
fn parse_action(mut encoded: &[u8]) -> Result<(u64, Kind, &[u8]), Fault> {
    let (mut action, mut target) = (0, None);
    while let Some((number, value)) = next_field(&mut encoded)? {
        if number == 1 {
            action = value.number()?;
            continue;
        }
        let kind = (2..).zip(ACTION_KINDS).find(|kind| kind.0 == number);
        let (_, kind) = kind.ok_or_else(|| protobuf::unknown("object type", number))?;
        target = Some((kind, value.bytes()?));
    }
    if !(CREATE..=REMOVE).contains(&action) {
        return Err(protobuf::unknown("action", action));
    }
    let (kind, object) = target.ok_or_else(|| damaged("an action has no object"))?;
    Ok((action, kind, object))
}
