//! `/waxseal/v1/backup` and `/waxseal/v1/restore`: the entire cluster state as an encrypted file.
//!
//! The client identifies a backup's recipients only by their public keys, and sends the backup's
//! file key to restore it. As a result, no passphrase or plaintext secret passes through this API.

use std::{
    io::{self, Write as _},
    time::{Duration, Instant},
};

use axum::{body::Body, extract::State, response::Response};
use bytes::{Bytes, BytesMut};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use http::{HeaderValue, Request, StatusCode, header::CONTENT_TYPE};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio_stream::wrappers::ReceiverStream;
use waxseal_api_types::{
    Concealed,
    backup::{BackupRecipient, BackupRequest, RestoreOptions, Restored},
};
use waxseal_autolock::{
    UnlockKey,
    backup::{
        ClusterMark, FileKey, Recipient, SealWriter, check_passphrase_cost, seal_marked_header,
    },
    scrub::scrub_stack,
};
use waxseal_cluster::{
    FEATURE_LEVEL, FrozenState,
    audit::Log,
    backup::{BACKUP_FORMAT, cluster_mark, write_backup},
    hostname,
    objects::{BackupHead, RecordBackup, command::Op},
    timestamp,
};
use zeroize::Zeroizing;

use crate::{
    cluster::{ClusterError, RestoreRequest, RestoreSource, dry_run},
    http::{
        error::{ApiError, Problem},
        extract::{Caller, Json, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::time_text,
};

const MAX_RECIPIENTS: usize = 64;
/// The number of 64 KiB chunks that are queued for a slow client.
const MAX_QUEUED_CHUNKS: usize = 4;
/// Nice value of the backup thread, so that it uses only spare CPU time.
const BACKUP_NICE: i32 = 19;
/// Ratio of pause time to work time, which leaves capacity for the client and the disk.
const PAUSE_FACTOR: u32 = 2;
/// Maximum length of a single pause.
const MAX_PAUSE: Duration = Duration::from_millis(10);
/// Idle timeout for the body of a restore request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a request's options line. For an import, it includes a certificate chain.
const MAX_OPTIONS_BYTES: usize = 16 << 10;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .post(
            "/waxseal/v1/backup",
            Permission::Audited("backup.create"),
            doc("Back up the cluster, encrypted for the given recipients")
                .dry_run()
                .media_type("application/octet-stream"),
            create,
        )
        .post(
            "/waxseal/v1/backup/stored",
            Permission::Admin,
            doc("Record that a backup was stored completely")
                .query(&["state_version", "piped"])
                .empty(),
            record,
        )
        .post(
            "/waxseal/v1/restore",
            Permission::Audited("backup.restore"),
            doc("Restore a cluster from a backup, with this node as its only manager")
                .returns::<Restored>(),
            restore,
        )
}

struct Source {
    head: BackupHead,
    mark: Option<ClusterMark>,
    state: FrozenState,
    state_version: u64,
    unlock_key: Option<Zeroizing<Vec<u8>>>,
}

async fn create(
    State(api): State<ApiState>,
    Json(body): Json<BackupRequest>,
) -> Result<Response, Problem> {
    if body.recipients.len() > MAX_RECIPIENTS {
        let text = format!("a backup can have at most {MAX_RECIPIENTS} recipients");
        return Err(ApiError::bad_request(text)
            .hint("remove some recipients")
            .into());
    }
    let recipients: Result<Vec<_>, _> = body.recipients.into_iter().map(recipient).collect();
    let mut recipients = recipients?;
    check_passphrase_cost(&recipients).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let has_recipients = !recipients.is_empty();
    let (now, node_id) = (api.node.now(), api.node.local().node_id);
    let source = api
        .read(move |state| {
            let cluster = state.cluster();
            let key = cluster.and_then(|cluster| cluster.unlock_key.as_ref());
            let maker = state.node(&node_id);
            Source {
                head: BackupHead {
                    format: BACKUP_FORMAT,
                    made_at: Some(timestamp(now)),
                    cluster_id: cluster.map_or_else(String::new, |cluster| cluster.id.clone()),
                    hostname: maker.map_or_else(String::new, |node| hostname(node).to_owned()),
                    node_id,
                    binary: env!("CARGO_PKG_VERSION").to_owned(),
                    feature_level: cluster.map_or(FEATURE_LEVEL, |cluster| cluster.feature_level),
                    audit_checkpoint: state
                        .signing_audit_log()
                        .map(Log::checkpoint)
                        .unwrap_or_default(),
                    has_recipients,
                },
                mark: cluster.map(|cluster| cluster_mark(cluster)),
                unlock_key: key.map(|key| Zeroizing::new(key.key.clone())),
                state: state.freeze(),
                state_version: state.version(),
            }
        })
        .await?;
    if body.unlock_key {
        let key = source
            .unlock_key
            .as_ref()
            .and_then(|key| UnlockKey::from_slice(key).ok());
        let key = key.ok_or_else(|| {
            ApiError::bad_request("the cluster has no unlock key because autolock is disabled")
                .hint("specify a different recipient for the backup")
        })?;
        recipients.push(Recipient::of_unlock_key(&key));
    }
    if recipients.is_empty() {
        let text = "the backup has no recipients, so it could never be decrypted";
        return Err(ApiError::bad_request(text)
            .hint("specify at least one recipient")
            .into());
    }
    let mark = source.mark.as_ref().ok_or(ClusterError::NotInSwarm)?;
    if dry_run::is_active() {
        return Ok(respond::empty(StatusCode::OK));
    }
    let sealed = sealed_header(mark, recipients);
    scrub_stack();
    let (header, key, salt) = sealed?;
    let (sender, parts) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let mut reply = BackupBodyWriter {
        sender,
        is_whole: false,
        resumed_at: Instant::now(),
    };
    let writing = move || {
        // On Linux, this affects only the calling thread. A failure is harmless.
        let _ = rustix::process::setpriority_process(None, BACKUP_NICE);
        let written = reply.write_all(&header).and_then(|()| {
            let mut sealing = SealWriter::new(reply, &key, salt)?;
            write_backup(&mut sealing, &source.head, &source.state)?;
            sealing.finish()?.is_whole = true;
            Ok(())
        });
        if let Err(error) = written {
            tracing::warn!(%error, "the client did not receive the complete backup");
        }
    };
    let thread = std::thread::Builder::new().name("backup".to_owned());
    thread.spawn(writing).map_err(|error| {
        ApiError::unavailable(format!("failed to start the backup thread: {error}"))
    })?;
    api.backups.add(RecordBackup {
        state_version: source.state_version,
        has_recipients,
        is_piped: false,
    });
    let mut response = Response::new(Body::from_stream(ReceiverStream::new(parts)));
    let kind = HeaderValue::from_static("application/octet-stream");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
        .headers_mut()
        .insert("waxseal-state-version", source.state_version.into());
    Ok(response)
}

/// Records a stored backup. Only the client can confirm that the backup reached its disk.
async fn record(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    params: Params,
) -> Result<Response, Problem> {
    let state_version = match params.text("state_version") {
        "" => None,
        text => Some(text.parse().map_err(|_| {
            ApiError::bad_request("invalid state_version")
                .hint("use the number in the backup's Waxseal-State-Version header")
        })?),
    };
    let backup = RecordBackup {
        is_piped: params.lenient_bool("piped"),
        ..api.backups.find(state_version)
    };
    api.propose(actor, Op::RecordBackup(backup)).await?;
    Ok(respond::empty(StatusCode::OK))
}

/// Writes a response body from a blocking thread. An incomplete body ends with an error, so that
/// the client doesn't mistake it for a complete backup.
struct BackupBodyWriter {
    sender: mpsc::Sender<io::Result<Bytes>>,
    is_whole: bool,
    /// The time when work on the next chunk began.
    resumed_at: Instant,
}

impl io::Write for BackupBodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let worked = self.resumed_at.elapsed();
        let sent = self.sender.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        std::thread::sleep((worked * PAUSE_FACTOR).min(MAX_PAUSE));
        self.resumed_at = Instant::now();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for BackupBodyWriter {
    fn drop(&mut self) {
        if !self.is_whole
            && let Err(TrySendError::Full(error)) =
                self.sender.try_send(Err(io::ErrorKind::Interrupted.into()))
        {
            // Wait for space so that a slow client gets the error. Only the backup thread gets
            // here.
            let _ = self.sender.blocking_send(error);
        }
    }
}

fn recipient(body: BackupRecipient) -> Result<Recipient, ApiError> {
    let malformed = |text: String| ApiError::bad_request(text);
    let mut key = [0; 32];
    hex::decode_to_slice(&body.key, &mut key).map_err(|_| {
        malformed("invalid recipient key: expected 32 bytes in hexadecimal".to_owned())
    })?;
    Recipient::from_parts(body.words, key).map_err(|error| malformed(error.to_string()))
}

/// Returns the sealed header, along with the key and salt for the content.
#[inline(never)]
fn sealed_header(
    mark: &ClusterMark,
    recipients: Vec<Recipient>,
) -> Result<(Vec<u8>, FileKey, [u8; 16]), ApiError> {
    let random = |bytes: &mut [u8]| {
        getrandom::fill(bytes)
            .map_err(|_| ApiError::internal("failed to get random bytes from the system"))
    };
    let (mut key, mut salt) = (Zeroizing::new([0; 16]), [0; 16]);
    random(&mut *key)?;
    random(&mut salt)?;
    let mut sealed_for = Vec::with_capacity(recipients.len());
    for recipient in recipients {
        let mut secret = Zeroizing::new([0; 32]);
        random(&mut *secret)?;
        sealed_for.push((recipient, secret));
    }
    let key = FileKey::new(&key);
    Ok((seal_marked_header(mark, &key, &sealed_for), key, salt))
}

async fn restore(State(api): State<ApiState>, request: Request<Body>) -> Result<Response, Problem> {
    let (options, content): (RestoreOptions, _) = split_options(request).await?;
    let request = RestoreRequest {
        listen_addr: options.listen_addr,
        advertise_addr: options.advertise_addr,
        source: RestoreSource::Backup {
            keep_root: options.keep_root,
            approve_nodes: options.approve_nodes,
        },
        file_key: file_key(&options.file_key)?,
        content,
    };
    start_cluster(&api, request).await
}

/// Splits a request's body into its first line, which has the options, and the encrypted content.
pub(super) async fn split_options<T: DeserializeOwned>(
    request: Request<Body>,
) -> Result<(T, BoxStream<'static, io::Result<Bytes>>), ApiError> {
    let body = request.into_body().into_data_stream();
    let body = body.map(|part| part.map_err(io::Error::other)).boxed();
    // A restore blocks the node, so don't let an idle client hold it up.
    let body = tokio_stream::StreamExt::timeout(body, IDLE_TIMEOUT);
    let late = || Err(io::ErrorKind::TimedOut.into());
    let mut body = body
        .map(move |part| part.unwrap_or_else(|_| late()))
        .boxed();
    let mut line = BytesMut::new();
    let end = loop {
        if let Some(end) = line.iter().position(|byte| *byte == b'\n') {
            break end;
        }
        match body.next().await {
            Some(Ok(part)) if line.len() <= MAX_OPTIONS_BYTES => line.extend_from_slice(&part),
            _ => {
                let text = "the request body must start with a line of restore options";
                return Err(ApiError::bad_request(text));
            }
        }
    };
    let content = line.split_off(end + 1).freeze();
    let options = serde_json::from_slice(&line[..end]).map_err(|_| malformed_options())?;
    let first = stream::once(async move { Ok::<Bytes, io::Error>(content) });
    Ok((options, first.chain(body).boxed()))
}

pub(super) fn file_key(text: &Concealed) -> Result<FileKey, ApiError> {
    let mut key = Zeroizing::new([0; 16]);
    hex::decode_to_slice(text.0.as_bytes(), &mut *key).map_err(|_| malformed_options())?;
    Ok(FileKey::new(&key))
}

/// Omits the parser's error, which could contain part of the key.
fn malformed_options() -> ApiError {
    ApiError::bad_request("the restore options are malformed")
}

pub(super) async fn start_cluster(
    api: &ApiState,
    request: RestoreRequest,
) -> Result<Response, Problem> {
    let restored = api.node.restore(request).await?;
    let response = Restored {
        node_id: restored.node_id,
        backup_at: restored.backup_at.map(time_text),
        former_managers: restored.former_managers,
        workers: restored.workers,
        waiting: restored.waiting,
        root: restored.root,
        autolock: restored.unlock_key.is_some(),
        unlock_key: restored.unlock_key,
        new_address: restored.new_address,
        changes: restored.changes,
    };
    Ok(respond::json(StatusCode::OK, &response)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::testing::{Client, FakeCluster};

    #[tokio::test]
    async fn a_backup_that_could_never_be_opened_is_rejected() {
        let client = Client::of(&FakeCluster::manager().await);
        let words = ["waxseal/argon2id", "AQEBAQEBAQEBAQEBAQEBAQ", "65536", "3"];
        let recipient = json!({"words": words, "key": "09".repeat(32)});
        let body = json!({"recipients": vec![recipient; 20]});
        let response = client.post("/waxseal/v1/backup", &body).await;
        assert_eq!(response.status, 400);
        assert!(
            response.text.contains("20 passphrases"),
            "{}",
            response.text
        );
    }
}
