//! The part of the audit log that is in the replicated state. [`crate::audit`] derives the records.

pub(crate) mod allowance;
pub(crate) mod repeats;
pub(crate) mod tree;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::Arc,
};

use zeroize::Zeroizing;

use self::{allowance::Allowances, repeats::Repeats, tree::Tree};
use crate::objects::{AuditLog, StartAudit};

/// Size of a segment. A reader holds one segment in memory, and a peer sends one per call.
pub const SEGMENT_BYTES: u64 = 8 << 20;
/// Smallest segment size. A segment must hold more than the record of a deletion.
const MIN_SEGMENT_BYTES: u64 = 1024;
/// Maximum length of an origin. Waxseal's origins have 50 characters.
const MAX_NAME_BYTES: usize = 255;

/// The audit log's keys, tree, and segment boundaries.
#[derive(Clone)]
pub struct Log {
    pub(crate) origin: String,
    /// The cluster incarnation that the origin belongs to.
    pub(crate) incarnation: u64,
    pub(crate) signing_key: Zeroizing<[u8; 32]>,
    pub(crate) sealing_key: SealingKey,
    pub(crate) tree: Tree,
    /// The sequence number of the first record in each retained segment.
    pub(crate) segments: VecDeque<u64>,
    /// When the newest segments began, in seconds. Earlier feature levels didn't record this.
    pub(crate) segment_times: VecDeque<i64>,
    /// An upper bound on the size of the last segment's records on disk.
    pub(crate) last_segment_bytes: u64,
    pub(crate) segment_bytes: u64,
    pub(crate) max_segments: u32,
    pub(crate) allowances: Allowances,
    pub(crate) repeats: Repeats,
}

/// Consecutive records that one command added to one segment.
#[derive(Clone, Debug)]
pub struct Run {
    /// Set if the first record begins a file, because its segment or its key is new.
    pub start: Option<SegmentStart>,
    /// The number of records.
    pub count: u64,
    /// The records, each followed by a line feed.
    pub lines: String,
}

/// What a manager needs to begin a segment file.
#[derive(Clone, Debug)]
pub struct SegmentStart {
    /// The tree of all earlier records.
    pub tree: Tree,
    /// The key for the log's files.
    pub key: SealingKey,
}

/// The keys from which each segment file's key is derived.
#[derive(Clone)]
pub struct SealingKey {
    pub(crate) current: Zeroizing<[u8; 32]>,
    /// Replaced keys, each indexed by the sequence number after its last record.
    pub(crate) earlier: BTreeMap<u64, Zeroizing<[u8; 32]>>,
}

impl SealingKey {
    /// Returns the key for the file that begins with record `first`.
    pub(crate) fn for_file(&self, first: u64) -> &[u8; 32] {
        let mut earlier = self.earlier.range(first.saturating_add(1)..);
        earlier.next().map_or(&self.current, |(_, key)| key)
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealingKey(..)")
    }
}

impl Log {
    pub(crate) fn to_object(&self) -> AuditLog {
        let earlier = self.sealing_key.earlier.iter();
        AuditLog {
            settings: Some(StartAudit {
                origin: self.origin.clone(),
                signing_key: self.signing_key.to_vec(),
                sealing_key: self.sealing_key.current.to_vec(),
                segment_bytes: self.segment_bytes,
                max_segments: self.max_segments,
            }),
            incarnation: self.incarnation,
            size: self.tree.size(),
            edge: self.tree.edge().to_vec(),
            segments: self.segments.iter().copied().collect(),
            last_segment_bytes: self.last_segment_bytes,
            deliveries: self.allowances.0.clone(),
            earlier_sealing_keys: earlier.map(|(end, key)| (*end, key.to_vec())).collect(),
            segment_times: self.segment_times.iter().copied().collect(),
            recent_deliveries: self.repeats.0.as_deref().cloned(),
        }
    }

    /// Returns `None` if the object is malformed.
    pub(crate) fn from_object(object: &AuditLog) -> Option<Log> {
        let starts = object.segments.iter().chain([&object.size]);
        (starts.is_sorted() && object.segment_times.len() <= object.segments.len()).then_some(())?;
        let mut log = Log::new(object.settings.as_ref()?, object.incarnation)?;
        for (end, key) in &object.earlier_sealing_keys {
            let key = Zeroizing::new(*key.as_array()?);
            log.sealing_key.earlier.insert(*end, key);
        }
        Some(Log {
            tree: Tree::from_edge(object.size, &object.edge)?,
            segments: object.segments.iter().copied().collect(),
            last_segment_bytes: object.last_segment_bytes,
            allowances: Allowances(object.deliveries.clone()),
            segment_times: object.segment_times.iter().copied().collect(),
            repeats: Repeats(object.recent_deliveries.clone().map(Arc::new)),
            ..log
        })
    }

    /// Creates an empty log. Returns `None` if the settings are malformed.
    pub(crate) fn new(settings: &StartAudit, incarnation: u64) -> Option<Log> {
        let is_valid = is_key_name(&settings.origin)
            && (MIN_SEGMENT_BYTES..=SEGMENT_BYTES).contains(&settings.segment_bytes)
            && settings.max_segments >= 2;
        let key = |bytes: &[u8]| bytes.try_into().ok().map(Zeroizing::new);
        is_valid.then_some(Log {
            origin: settings.origin.clone(),
            incarnation,
            signing_key: key(&settings.signing_key)?,
            sealing_key: SealingKey {
                current: key(&settings.sealing_key)?,
                earlier: BTreeMap::new(),
            },
            tree: Tree::default(),
            segments: VecDeque::new(),
            last_segment_bytes: 0,
            segment_bytes: settings.segment_bytes,
            max_segments: settings.max_segments,
            allowances: Allowances::default(),
            segment_times: VecDeque::new(),
            repeats: Repeats::default(),
        })
    }
}

/// Returns true if a signed note can use this name for a key.
pub(crate) fn is_key_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b'+';
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}
