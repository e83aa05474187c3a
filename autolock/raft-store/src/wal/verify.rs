//! Reads an open log back from disk, to find damage while the state is still intact in memory.
//!
//! This check runs regularly, so it doesn't decrypt. Otherwise, every stored secret would keep
//! reappearing in memory as plaintext.

use waxseal_autolock::raft::segment::{
    RECORD_HEADER_LEN, RecordHeader, SEGMENT_HEADER_LEN, SegmentCipher, SegmentHeader,
};

use super::core::Core;
use super::recovery::Records;
use super::segment_file::Segment;
use crate::StoreError;

impl Core {
    /// Authenticates every record that has been synced. Writes can continue in the meantime.
    pub(super) fn verify(&self) -> Result<(), StoreError> {
        let synced = self.progress.synced();
        let segments = self.lock().segments.clone();
        // Each header has the number of records in the previous segment, so start at the newest.
        let mut records = None;
        for segment in segments
            .iter()
            .rev()
            .filter(|segment| segment.sequence <= synced.sequence)
        {
            let head = read(segment, 0, SEGMENT_HEADER_LEN)?;
            let (header, _) = SegmentHeader::open(&head, &self.keys.ring(), &self.owner)
                .map_err(|err| StoreError::format(&segment.path, 0, err))?;
            self.verify_records(segment, |number, offset| {
                records.map_or(offset < u64::from(synced.offset), |records| {
                    number < records
                })
            })?;
            records = header.previous.map(|link| link.records);
        }
        Ok(())
    }

    /// Reads one record at a time while `has_more` accepts the record's number and offset.
    fn verify_records(
        &self,
        segment: &Segment,
        has_more: impl Fn(u64, u64) -> bool,
    ) -> Result<(), StoreError> {
        let cipher = &segment.cipher;
        let (mut number, mut at, mut tag) = (0, SEGMENT_HEADER_LEN as u64, cipher.header_tag());
        while has_more(number, at) {
            let damaged = || {
                StoreError::corrupt(
                    &segment.path,
                    at,
                    format!("record {number} cannot be decrypted"),
                )
            };
            let header = RecordHeader::decode(&read(segment, at, RECORD_HEADER_LEN)?, segment.id());
            let header = header.filter(|header| header.body_len <= self.limits.segment_bytes);
            let bytes = &read(segment, at, header.ok_or_else(damaged)?.disk_len() as usize)?;
            let mut reader = Records {
                bytes,
                cipher,
                offset: 0,
                number,
                tag,
            };
            reader
                .next_with(SegmentCipher::verify)
                .ok_or_else(damaged)?;
            (number, at, tag) = (reader.number, at + reader.offset as u64, reader.tag);
        }
        Ok(())
    }
}

/// Returns fewer bytes if the file is truncated.
fn read(segment: &Segment, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
    let mut bytes = vec![0; len];
    let read = segment
        .file()
        .ok_or(StoreError::Stopped)?
        .read_full_at(&mut bytes, offset);
    bytes.truncate(read.map_err(|err| StoreError::io(&segment.path, "read", err))?);
    Ok(bytes)
}
