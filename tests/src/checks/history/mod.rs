//! Checks that the history that clients observed is possible in a correct cluster.
//!
//! The checker is a pure function of the history. It never searches for a valid order, because each
//! kind of object has something that orders its writes. Its time is therefore close to linear in
//! the number of events.
//!
//! | Object | Writes | Ordered by |
//! |---|---|---|
//! | Name of a secret, network, or user | Created once, then removed | Its life cycle |
//! | Register, which is a label | Replaced by supplying the current version | That version |
//! | Data of a secret | Updated or rolled back | The audit log |
//!
//! A backup is checked as a read of all of these objects. If the history has an audit log, the
//! writes to all objects must also fit its order, and every read must fit one position in it.

mod audit;
mod names;
mod order;
mod registers;
mod tasks;
#[cfg(test)]
mod tests;
mod versions;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::{
    audit::{AuditLog, Record},
    tasks::{Task, Tasks},
};

/// The start and end of a call, relative to the start of the run. A call without a response ends
/// when the client gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    /// A time just before the request was sent.
    pub begin: Duration,
    /// A time just after the response arrived.
    pub end: Duration,
}

/// The outcome of a write, as reported to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// The write was acknowledged.
    Done,
    /// The write was definitively rejected, and never takes effect.
    Refused,
    /// The response was missing or inconclusive. The write may have taken effect, or may do so
    /// later.
    Unknown,
}

/// The kinds of objects that clients create, list, and remove.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A secret.
    Secret,
    /// An overlay network.
    Network,
    /// A user.
    User,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 3] = [Kind::Secret, Kind::Network, Kind::User];

    /// Returns the word that the audit log uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Secret => "secret",
            Kind::Network => "network",
            Kind::User => "user",
        }
    }
}

/// What a write asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Creates an object. Each name is requested only once per run.
    Create(Kind, String),
    /// Removes an object. Removal is idempotent, so concurrent requests can all succeed.
    Remove(Kind, String),
    /// Replaces a register's value.
    Replace {
        /// The register.
        key: String,
        /// The version that the client read, and expected to replace.
        expected: u64,
        /// The new value. Each is written only once per run.
        value: u64,
    },
    /// Gives a secret new data.
    Update {
        /// The secret.
        key: String,
        /// Identifies the data. Each value is written only once per secret, and the first is 1.
        value: u64,
        /// The new version, if the write was acknowledged.
        version: Option<u64>,
    },
    /// Makes an earlier version of a secret current.
    Rollback {
        /// The secret.
        key: String,
        /// The version. Each is requested only once per secret.
        version: u64,
    },
    /// Any other change, such as a key rotation. Only the audit log shows whether it took effect.
    Other {
        /// The action in the change's audit record.
        action: &'static str,
        /// The first changed field in that record, or empty if it doesn't list fields.
        field: &'static str,
    },
}

/// What a read returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    /// The names of all objects of one kind.
    List(Kind, BTreeSet<String>),
    /// The state of a register.
    Register {
        /// The register.
        key: String,
        /// The version that was read.
        version: u64,
        /// The value that was read, which is 0 before the first write.
        value: u64,
    },
    /// The versions of a secret.
    Versions {
        /// The secret.
        key: String,
        /// The current version.
        current: u64,
        /// The number and value of all retained versions, including the current one.
        values: Vec<(u64, u64)>,
    },
}

/// One call and its response. Reads without a response are omitted.
#[derive(Debug, Clone)]
pub enum Event {
    /// A write and its outcome.
    Write(Write, Fate, Span),
    /// A read.
    Read(Read, Span),
    /// An acknowledged backup, with its contents or the reason why it failed verification.
    Backup(Result<Vec<Read>, String>, Span),
    /// One manager's audit log. All objects must be read after the clients stop, both before and
    /// after the export.
    Audit(AuditLog),
    /// The tasks at the end of the run, after they had time to converge.
    Tasks(Tasks),
}

/// An observation that is impossible in a correct cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "each variant's comment explains its fields")]
pub enum Violation {
    /// A listing lacks a name that existed before the listing began, and that nobody removed.
    Lost { name: String },
    /// A listing contains a name that was never requested, or whose creation was rejected.
    Phantom { name: String },
    /// A listing contains a name that was gone before the listing began.
    Resurrected { name: String },
    /// The parts of a read or backup are each possible, but not at the same point in time.
    Torn { span: Span },
    /// A call observed `version`, although `known` had replaced it before the call began.
    Stale {
        key: String,
        version: u64,
        known: u64,
    },
    /// A call observed a version that no request had asked for yet.
    Premature { key: String, version: u64 },
    /// One version has two values.
    TwoValues { key: String, version: u64 },
    /// Two acknowledged writes replaced the version `expected`, or one of them left no trace.
    LostUpdate { key: String, expected: u64 },
    /// A read returned a value that was never written, or whose write was rejected.
    Unwritten { key: String, value: u64 },
    /// A write took effect, although the version that it expected wasn't current.
    Overtaken { key: String, value: u64 },
    /// A register returned to a value that had been replaced.
    Reverted { key: String, value: u64 },
    /// A read whose newest version is `newest` lacks a version that the secret must still have had.
    Pruned { key: String, newest: u64 },
    /// One update created two versions.
    AppliedTwice { key: String, value: u64 },
    /// An acknowledged backup failed verification.
    BadBackup { error: String },
    /// A manager's audit log has fewer records of a change than took effect.
    Unrecorded { manager: String, change: String },
    /// A manager's audit log has more records of a change than can have taken effect.
    ExtraRecord { manager: String, change: String },
    /// The audit log records a change after another that was requested only after it took effect.
    Misordered { change: String },
    /// A manager's audit log failed verification.
    BrokenChain { manager: String, error: String },
    /// A manager's record number `seq` differs from the first manager's.
    Diverged { manager: String, seq: usize },
    /// A task or service didn't reach the desired state.
    Unconverged { name: String, problem: String },
}

type Found = BTreeSet<Violation>;

/// The calls that concern one kind of name, one register, or one secret's data.
#[derive(Default)]
struct Calls<'a> {
    writes: Vec<(&'a Write, Fate, Span)>,
    /// Sorted by the time at which they began.
    reads: Vec<(&'a Read, Span)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Object<'a> {
    Names(Kind),
    Register(&'a str),
    Data(&'a str),
    Other(&'a str, &'a str),
}

/// Returns all violations in a history, sorted and without duplicates.
#[must_use]
pub fn violations(events: &[Event]) -> Vec<Violation> {
    let mut found = Found::new();
    let objects = group(events);
    let mut logs = Vec::new();
    for event in events {
        match event {
            Event::Backup(Err(error), _) => {
                let error = error.clone();
                found.insert(Violation::BadBackup { error });
            }
            Event::Audit(log) => logs.push(audit::Index::new(log)),
            Event::Tasks(tasks) => tasks.check(&current_values(&objects), &mut found),
            _ => {}
        }
    }
    audit::check_chains(&logs, &mut found);
    // Each check returns the object's changes in the last log.
    let mut changes = order::Changes::new();
    for (object, calls) in &objects {
        let recorded = match *object {
            Object::Names(kind) => names::check(kind, calls, &logs, &mut found),
            Object::Register(key) => registers::check(key, calls, &logs, &mut found),
            Object::Data(key) => versions::check(key, calls, &logs, &mut found),
            Object::Other(action, field) => {
                audit::check_count(action, field, calls, &logs, &mut found);
                continue;
            }
        };
        changes.insert(*object, recorded);
    }
    // Without violations, the logs agree with each other, and their records match the writes.
    if let Some(last) = logs.last()
        && found.is_empty()
    {
        order::check(events, &changes, last.log, &mut found);
    }
    found.into_iter().collect()
}

fn group(events: &[Event]) -> BTreeMap<Object<'_>, Calls<'_>> {
    let mut objects: BTreeMap<Object<'_>, Calls<'_>> = BTreeMap::new();
    for event in events {
        if let Event::Write(write, fate, span) = event {
            let calls = objects.entry(write.object()).or_default();
            calls.writes.push((write, *fate, *span));
        }
        let Some((reads, span)) = event.reads() else {
            continue;
        };
        for read in reads {
            let calls = objects.entry(read.object()).or_default();
            calls.reads.push((read, span));
        }
    }
    for calls in objects.values_mut() {
        calls.reads.sort_by_key(|(_, span)| span.begin);
    }
    objects
}

/// Returns each secret's value according to the last read.
fn current_values(objects: &BTreeMap<Object<'_>, Calls<'_>>) -> BTreeMap<String, u64> {
    let last_reads = objects.values().filter_map(|calls| calls.reads.last());
    let values = last_reads.filter_map(|(read, _)| read.current_value());
    values.collect()
}

impl Event {
    /// Returns the contents and span of a read or a valid backup.
    fn reads(&self) -> Option<(&[Read], Span)> {
        match self {
            Event::Read(read, span) => Some((std::slice::from_ref(read), *span)),
            Event::Backup(Ok(reads), span) => Some((reads, *span)),
            _ => None,
        }
    }
}

impl Write {
    fn object(&self) -> Object<'_> {
        match self {
            Write::Create(kind, _) | Write::Remove(kind, _) => Object::Names(*kind),
            Write::Replace { key, .. } => Object::Register(key),
            Write::Update { key, .. } | Write::Rollback { key, .. } => Object::Data(key),
            Write::Other { action, field } => Object::Other(action, field),
        }
    }
}

impl Read {
    /// Returns the secret and the value of its current version, if this read returned versions.
    #[must_use]
    pub fn current_value(&self) -> Option<(String, u64)> {
        let Read::Versions {
            key,
            current,
            values,
        } = self
        else {
            return None;
        };
        let (_, value) = values.iter().find(|(version, _)| version == current)?;
        Some((key.clone(), *value))
    }

    fn object(&self) -> Object<'_> {
        match self {
            Read::List(kind, _) => Object::Names(*kind),
            Read::Register { key, .. } => Object::Register(key),
            Read::Versions { key, .. } => Object::Data(key),
        }
    }
}

/// Lowers a time to `at`. `None` means never.
fn lower(time: &mut Option<Duration>, at: Duration) {
    *time = Some(time.map_or(at, |time| time.min(at)));
}
