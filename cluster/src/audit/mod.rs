//! The audit log: its records, Merkle tree, signed checkpoints, exports, and sealed segments.
//!
//! [`State::apply`](crate::State::apply) derives the records, so a change and its record commit
//! together. Each record is one line of JSON, and its exact bytes are a leaf of the tree. The state
//! holds only the tree's right edge, and the managers store the lines.
//!
//! Every replica must produce the same bytes. Changing which records a command produces, or how
//! they are written, therefore requires a new feature level.

mod checkpoint;
mod commands;
mod deliveries;
mod details;
#[cfg(test)]
mod details_tests;
mod export;
mod fields;
mod filter;
mod identities;
mod line;
mod log;
mod segment;
mod service_details;
mod sources;
#[cfg(test)]
mod tests;

pub use checkpoint::{Checkpoint, CheckpointError, VerifierKey};
pub(crate) use commands::Entries;
pub use export::{ExportError, ExportLine, Verified, Verifier};
pub use filter::Filter;
pub use line::MAX_LINE_BYTES;
pub use log::{MAX_SEGMENTS, start_command};
pub use segment::{Excerpt, MAX_SEGMENT_FILE_BYTES, OpenedSegment, SegmentCipher, Stored};

pub use crate::state::audit::{
    Log, Run, SEGMENT_BYTES, SealingKey, SegmentStart,
    tree::{Hash, Tree},
};
