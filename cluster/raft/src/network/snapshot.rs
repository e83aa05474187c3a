//! Sends a snapshot to a member.

use std::time::Duration;

use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use waxseal_raft_store::{Snapshot, SnapshotData, SnapshotReader, StoredSnapshot, Vote};
use waxseal_wire::{
    Sealing,
    waxseal::{SnapshotBegin, SnapshotRequest, snapshot_request::Part},
};

use super::Target;
use crate::{codec, group::Lane};

/// Size of a snapshot piece. Stream messages are limited to 256 KiB.
const PIECE_BYTES: usize = 192 * 1024;
const PIECES_AHEAD: usize = 4;
/// Timeout for a member to accept a piece of a snapshot.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a member to sync, read, and decode a complete snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(2);

impl Target {
    /// Returns the member's vote once it has installed or rejected the snapshot.
    pub(super) async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<Vote, Status> {
        let SnapshotData::Stored(stored) = snapshot.snapshot else {
            return Err(Status::internal("cannot send an incomplete snapshot"));
        };
        let channel = self.channel(Lane::Log).await?;
        let leaders = self.group.log.leaders().into_iter();
        let begin = SnapshotBegin {
            leaders: leaders.map(codec::log_id_out).collect(),
            ..codec::begin_out(self.header(), &vote, &snapshot.meta)
        };
        let (pieces, stream) = mpsc::channel(PIECES_AHEAD);
        let feeding = stream_snapshot(pieces, Part::Begin(begin), stored, channel.sealing());
        let mut client = channel.raft();
        let calling = client.snapshot(ReceiverStream::new(stream));
        tokio::pin!(calling);
        // The member may reject the snapshot before all of it is sent.
        let response = tokio::select! {
            response = &mut calling => response,
            fed = feeding => match fed {
                Ok(()) => timeout(INSTALL_TIMEOUT, calling)
                    .await
                    .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))),
                Err(status) => Err(status),
            },
        };
        codec::vote_in(response?.into_inner().vote)
    }
}

/// Reads a snapshot and sends it in pieces.
async fn stream_snapshot(
    pieces: mpsc::Sender<SnapshotRequest>,
    begin: Part,
    stored: StoredSnapshot,
    sealing: &Sealing,
) -> Result<(), Status> {
    send(&pieces, begin).await?;
    let mut reader = Some(stored.reader());
    while let Some(reading) = reader.take() {
        let (chunk, after) = next_chunk(reading).await?;
        let Some(chunk) = chunk else { break };
        reader = Some(after);
        for piece in chunk.chunks(PIECE_BYTES) {
            send(&pieces, Part::Chunk(sealing.seal(piece))).await?;
        }
    }
    send(&pieces, Part::End(true)).await
}

type Chunk = Option<zeroize::Zeroizing<Vec<u8>>>;

/// Reads the next snapshot chunk on a blocking thread.
async fn next_chunk(mut reader: SnapshotReader) -> Result<(Chunk, SnapshotReader), Status> {
    let reading = move || {
        let chunk = reader.next_chunk();
        waxseal_autolock::scrub::scrub_registers();
        chunk.map(|chunk| (chunk, reader))
    };
    tokio::task::spawn_blocking(reading)
        .await
        .map_err(|_| Status::aborted("failed to read the snapshot"))?
        .map_err(|error| Status::data_loss(error.to_string()))
}

async fn send(pieces: &mpsc::Sender<SnapshotRequest>, part: Part) -> Result<(), Status> {
    let request = SnapshotRequest { part: Some(part) };
    match timeout(PIECE_TIMEOUT, pieces.send(request)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Status::cancelled(
            "the member stopped receiving the snapshot",
        )),
        Err(_) => Err(Status::deadline_exceeded(
            "timed out waiting for the member to accept a piece of the snapshot",
        )),
    }
}
