//! Starts the audit log, appends records to it, and signs its checkpoints.

use std::fmt::Write;

use prost_types::Timestamp;

use super::{
    Checkpoint, Log, Run, SEGMENT_BYTES, SegmentStart, Tree, VerifierKey, line::Fields,
    segment::CHUNK_OVERHEAD,
};
use crate::{
    Refusal, State,
    objects::{
        Actor, StartAudit, actor::Who, api_client::Credential, command::Op, names,
        timestamps::micros,
    },
    state::{
        audit::repeats::{Delivery, Repeats},
        replay_levels::{ACCESS_LEVEL, RELEASE_0_4_LEVEL},
    },
};

/// Number of segments to keep. Together they take 1 GiB and hold about three million records.
pub const MAX_SEGMENTS: u32 = 128;
/// Enough for daily rotations over ten years.
const MAX_EARLIER_KEYS: usize = 4096;
/// Replaces the incarnation of an origin that must not sign anymore.
const RETIRED: u64 = u64::MAX;

/// A record that a command wants to add.
pub(super) struct NewRecord<'a> {
    pub(super) fields: &'a Fields,
    /// The confined stack whose allowance the record counts toward.
    pub(super) stack: Option<&'a str>,
    /// Set if the record is left out when it repeats a recent one.
    pub(super) delivery: Option<Delivery>,
}

/// The command that is adding records.
#[derive(Clone, Copy)]
pub(super) struct Occasion<'a> {
    pub(super) time: &'a Timestamp,
    /// True from feature level 19.
    pub(super) dates_segments: bool,
}

impl Log {
    /// Returns the name that identifies this log in checkpoints.
    pub fn origin(&self) -> &str {
        &self.origin
    }

    /// Returns the tree of all records, including the deleted ones.
    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Returns the sequence numbers of the retained records.
    pub fn retained(&self) -> std::ops::Range<u64> {
        let size = self.tree.size();
        self.segments.front().copied().unwrap_or(size)..size
    }

    /// Returns the time of the oldest record, in seconds since the Unix epoch, if the log is full.
    /// Returns `None` if that record's segment began below feature level 19.
    pub fn full_since(&self) -> Option<i64> {
        let is_full = self.segment_times.len() >= self.max_segments as usize;
        self.segment_times.front().copied().filter(|_| is_full)
    }

    /// Returns the start of a file that would hold the next record.
    pub fn next_start(&self) -> SegmentStart {
        SegmentStart {
            tree: self.tree.clone(),
            key: self.sealing_key.clone(),
        }
    }

    /// Returns the public key that verifies this log's checkpoints.
    pub fn verifier_key(&self) -> VerifierKey {
        VerifierKey::from_seed(&self.origin, &self.signing_key)
    }

    /// Returns a signed checkpoint that covers all records.
    pub fn checkpoint(&self) -> String {
        let checkpoint = Checkpoint {
            origin: self.origin.clone(),
            size: self.tree.size(),
            root: self.tree.root(),
        };
        checkpoint.sign(&self.signing_key)
    }

    /// Marks all records as deleted, because a backup doesn't contain them.
    pub(crate) fn forget_records(&mut self) {
        self.segments.clear();
        self.segment_times.clear();
        self.repeats = Repeats::default();
    }

    /// Makes the log wait for a new origin, although the cluster's incarnation is the same.
    pub(crate) fn retire_origin(&mut self) {
        self.incarnation = RETIRED;
    }

    /// Returns the kind of recovery that makes this log need a new origin.
    pub(super) fn restart_cause(&self) -> &'static str {
        match self.incarnation {
            _ if self.retained().is_empty() => "restore",
            RETIRED => "copy",
            _ => "force-new-cluster",
        }
    }

    /// Adds a command's records, except for repeats and those that exceed a stack's allowance.
    pub(super) fn append_all<'a>(
        &mut self,
        occasion: Occasion<'_>,
        records: impl Iterator<Item = NewRecord<'a>>,
    ) -> Vec<Run> {
        let (mut runs, now, seconds) = (Vec::new(), micros(occasion.time), occasion.time.seconds);
        for record in records {
            if (record.delivery).is_some_and(|delivery| self.repeats.contains(delivery, seconds)) {
                continue;
            }
            let count = 1 + record.fields.extra_records() as u64;
            if (record.stack).is_none_or(|stack| self.allowances.take(stack, count, now)) {
                self.append(occasion, record.fields, &mut runs);
                if let Some(delivery) = record.delivery {
                    self.repeats.insert(delivery, seconds);
                }
            }
        }
        for (stack, count) in self.allowances.take_reports(now) {
            let mut record = own_record("secret.overflow");
            record.text("stack", &stack).number("count", count);
            self.append(occasion, &record, &mut runs);
        }
        runs
    }

    /// Adds a record, and deletes the oldest segment if there are too many.
    fn append(&mut self, occasion: Occasion<'_>, record: &Fields, runs: &mut Vec<Run>) {
        let mut line = Fields(String::with_capacity(record.0.len() + 64));
        // Writing to a string can't fail.
        let _ = write!(line.0, "{{\"seq\":{}", self.tree.size());
        line.time("time", Some(occasion.time))
            .0
            .extend([&record.0, "}"]);
        let mut line = line.0;
        // In the worst case, each record is sealed separately.
        let bytes = (line.len() + 1 + CHUNK_OVERHEAD) as u64;
        let is_full = self.last_segment_bytes.saturating_add(bytes) > self.segment_bytes;
        let begins_segment = is_full || self.segments.is_empty();
        if begins_segment {
            self.segments.push_back(self.tree.size());
            (self.segment_times).extend(occasion.dates_segments.then_some(occasion.time.seconds));
            self.last_segment_bytes = 0;
        }
        // A new key begins a file but not a segment, so rotations don't push out old records.
        let has_new_key = self.sealing_key.earlier.contains_key(&self.tree.size());
        let start = (begins_segment || has_new_key).then(|| self.next_start());
        self.last_segment_bytes += bytes;
        self.tree.push(line.as_bytes());
        line.push('\n');
        match runs.last_mut() {
            Some(run) if start.is_none() => {
                run.lines.push_str(&line);
                run.count += 1;
            }
            _ => runs.push(Run {
                start,
                count: 1,
                lines: line,
            }),
        }
        if self.segments.len() > self.max_segments as usize {
            self.delete_oldest(occasion, runs);
        }
    }

    fn delete_oldest(&mut self, occasion: Occasion<'_>, runs: &mut Vec<Run>) {
        let first = self.segments.pop_front().unwrap_or_default();
        if self.segment_times.len() > self.segments.len() {
            self.segment_times.pop_front();
        }
        let mut record = own_record("audit.delete");
        record.number("first", first);
        record.number("count", self.retained().start - first);
        self.append(occasion, &record, runs);
    }
}

/// Begins a record of something that the log itself did.
fn own_record(action: &str) -> Fields {
    let actor = Actor {
        who: Some(Who::Component("audit".to_owned())),
        client: None,
    };
    let mut record = Fields::new();
    record.text("action", action).actor(&actor);
    record
}

/// Builds the command that gives the audit log a new origin and new keys.
///
/// # Errors
/// Returns any error from `fill`, which writes random bytes.
pub fn start_command<E>(
    cluster_id: &str,
    fill: impl Fn(&mut [u8]) -> Result<(), E>,
) -> Result<StartAudit, E> {
    let random = |length| {
        let mut bytes = vec![0; length];
        fill(&mut bytes).map(|()| bytes)
    };
    Ok(StartAudit {
        origin: format!("waxseal/{cluster_id}/{}", hex::encode(random(8)?)),
        signing_key: random(32)?,
        sealing_key: random(32)?,
        segment_bytes: SEGMENT_BYTES,
        max_segments: MAX_SEGMENTS,
    })
}

impl State {
    /// Returns the audit log, for storing its records. Use [`State::signing_audit_log`] for
    /// checkpoints.
    pub fn audit_log(&self) -> Option<&Log> {
        self.audit.as_ref()
    }

    /// Returns the audit log, unless its origin belongs to an earlier incarnation of the cluster.
    /// That cluster may still be running, and a log must never sign two different histories.
    pub fn signing_audit_log(&self) -> Option<&Log> {
        let incarnation = self.cluster()?.incarnation;
        self.audit_log()
            .filter(|log| log.incarnation == incarnation)
    }

    /// Returns true if the leader must propose [`Op::StartAudit`].
    pub fn needs_audit_start(&self) -> bool {
        self.feature_level() >= ACCESS_LEVEL && self.signing_audit_log().is_none()
    }

    /// Starts the log, or continues its tree under a new origin.
    pub(crate) fn start_audit(&mut self, op: &StartAudit) -> Result<(), Refusal> {
        if !self.needs_audit_start() {
            return Err(Refusal::Stale);
        }
        let incarnation = self.cluster().map_or(0, |cluster| cluster.incarnation);
        let mut log = Log::new(op, incarnation)
            .ok_or_else(|| Refusal::invalid("the audit log's settings are malformed"))?;
        if let Some(old) = self.audit.take() {
            if !old.segments.is_empty() {
                // The retained segments must stay readable.
                log.sealing_key = old.sealing_key;
            }
            (log.tree, log.segments) = (old.tree, old.segments);
            log.last_segment_bytes = old.last_segment_bytes;
            log.segment_times = old.segment_times;
        }
        self.audit = Some(log);
        Ok(())
    }

    /// Continues the log under a new origin, and seals later records with a new key.
    pub(crate) fn rotate_audit_keys(&mut self, op: &StartAudit) -> Result<(), Refusal> {
        self.require_level(RELEASE_0_4_LEVEL, "replacing the audit log's keys")?;
        let old = self.signing_audit_log().ok_or(Refusal::Stale)?;
        let mut new = Log::new(op, old.incarnation)
            .ok_or_else(|| Refusal::invalid("the audit log's settings are malformed"))?;
        let (retained, earlier) = (old.retained(), &mut new.sealing_key.earlier);
        earlier.clone_from(&old.sealing_key.earlier);
        earlier.insert(retained.end, old.sealing_key.current.clone());
        earlier.retain(|end, _| *end > retained.start);
        if earlier.len() > MAX_EARLIER_KEYS {
            return Err(Refusal::precondition(format!(
                "the audit log's records already need {MAX_EARLIER_KEYS} earlier keys"
            ))
            .hint("try again after the oldest records have been deleted"));
        }
        self.audit = Some(Log {
            origin: new.origin,
            signing_key: new.signing_key,
            sealing_key: new.sealing_key,
            ..old.clone()
        });
        Ok(())
    }

    /// Returns the name to store with a version that `op` creates. It is empty until the audit log
    /// starts, because older managers don't store it.
    pub(crate) fn author(&self, actor: &Actor, op: &Op) -> String {
        let creates_version = matches!(
            op,
            Op::CreateSecret(_)
                | Op::UpdateSecret(_)
                | Op::CreateConfig(_)
                | Op::UpdateConfig(_)
                | Op::ChangeVersions(_)
                | Op::ImportSecrets(_)
        );
        if !creates_version || self.audit.is_none() {
            return String::new();
        }
        let client = actor.client.as_deref();
        match (client.and_then(|it| it.credential.as_ref()), &actor.who) {
            (Some(Credential::User(user)), _) => user.name.clone(),
            (Some(Credential::Socket(socket)), _) => format!("socket {}", socket.path),
            (Some(Credential::AdminCertificate(digest)), _) => format!("certificate {digest}"),
            (None, Some(Who::SocketUid(uid))) => {
                let node = client.and_then(|client| self.node(&client.node_id));
                match node.map(|node| (names::node_name(node), node.id.as_str())) {
                    Some(("", name) | (name, _)) => format!("uid {uid} on {name}"),
                    None => format!("uid {uid}"),
                }
            }
            (None, Some(Who::NodeId(node_id))) => format!("node {node_id}"),
            (None, Some(Who::Component(name))) => name.clone(),
            (None, None) => String::new(),
        }
    }
}
