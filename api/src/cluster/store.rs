//! The cluster's replicated state, and the logs of its tasks.

use std::{ops::Range, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use time::OffsetDateTime;
use tokio::sync::broadcast;
use waxseal_cluster::{
    Applied, ChangeRecord, State,
    audit::Stored,
    objects::{
        AcmeSource, Actor, Cluster as ClusterObject, HeldIdentity, NodeReport, RefreshReport,
        VaultSource, command::Op,
    },
    sources::{Fetch, RefreshOptions, StoredValue},
};
use waxseal_sources::{FetchError, acme::Acme};

use super::{dry_run, error::ClusterError};

/// A callback that borrows the state, so that a read doesn't copy it. A successful read calls it
/// exactly once.
pub type StateReader<'a> = &'a mut (dyn FnMut(&State) + Send);

/// A source's response to a read.
pub type Fetched = Result<StoredValue, FetchError>;

/// Reads and changes the replicated state through this node's manager.
#[async_trait]
pub trait Store: Send + Sync {
    /// Reads the cluster state, including every change acknowledged before the call.
    async fn with_state(&self, read: StateReader<'_>) -> Result<(), ClusterError>;
    /// Reads this manager's own copy of the state without contacting the leader. Returns false
    /// without calling `read` if that copy hasn't reached `version`.
    fn with_applied_state(&self, version: u64, read: StateReader<'_>) -> bool;
    /// Returns this manager's copy of the cluster object, which may be stale. Needs no leader.
    fn local_cluster_object(&self) -> Option<Arc<ClusterObject>>;
    /// Makes a command durable on a quorum and applies it.
    async fn propose(&self, actor: Actor, op: Op) -> Result<Applied, ClusterError>;
    /// Waits for the work that must finish before a command, and fails if it doesn't.
    /// [`Store::propose`] does this too. By default, a store has no such work.
    async fn wait_until_ready_for(&self, _op: &Op) -> Result<(), ClusterError> {
        Ok(())
    }
    /// Applies a command to a copy of the state, as [`Store::propose`] would to the real one.
    ///
    /// # Errors
    /// Fails if the command is malformed or would be rejected.
    fn rehearse(&self, copy: &mut State, actor: Actor, op: Op) -> Result<Applied, ClusterError>;
    /// Replaces the cluster object. If the unlock key changed, it returns only after this manager's
    /// own files are rewritten.
    async fn update_cluster(
        &self,
        actor: Actor,
        cluster: ClusterObject,
        expected_version: u64,
    ) -> Result<Applied, ClusterError>;
    /// Subscribes to all future changes. A receiver that falls behind gets a lag error.
    fn changes(&self) -> broadcast::Receiver<ChangeRecord>;
    /// Streams log lines. Without `follow`, the stream ends when all tasks have responded.
    async fn logs(
        &self,
        request: LogRequest,
    ) -> Result<BoxStream<'static, Result<LogLine, ClusterError>>, ClusterError>;
    /// Returns what nodes have reported about the identities of one service's tasks, or of all tasks
    /// if the ID is empty. By default, a store has no reports.
    async fn held_identities(&self, _service_id: &str) -> Result<Vec<HeldIdentity>, ClusterError> {
        Ok(Vec::new())
    }
    /// Returns what the connected nodes have reported about their health. By default, a store has no
    /// reports.
    async fn node_reports(&self) -> Result<Vec<NodeReport>, ClusterError> {
        Ok(Vec::new())
    }
    /// Checks a source's Vault settings without contacting the server.
    ///
    /// # Errors
    /// Returns a message for the client.
    fn check_vault(&self, vault: &VaultSource) -> Result<(), String>;
    /// Returns a client for an ACME CA, without contacting it. By default, a store has none.
    ///
    /// # Errors
    /// Returns a message for the client.
    fn acme_client(&self, _source: &AcmeSource) -> Result<Acme, String> {
        Err("this server can't contact a CA".to_owned())
    }
    /// Reads one secret's value from its source.
    async fn fetch_secret(&self, fetch: &Fetch) -> Result<Fetched, ClusterError>;
    /// Has the leader refresh these secrets on behalf of `actor`, and returns its reports on them
    /// and on the secrets that change with them. Without IDs, only returns the reports on all secrets.
    async fn refresh_secrets(
        &self,
        actor: Actor,
        ids: Vec<String>,
        options: RefreshOptions,
    ) -> Result<Vec<RefreshReport>, ClusterError>;
    /// Returns the `wanted` audit records from the file that holds the record with the given
    /// sequence number. By default, a store has no files.
    async fn audit_records(&self, _seq: u64, _wanted: Range<u64>) -> Result<Stored, ClusterError> {
        Ok(Stored::Missing(0..u64::MAX))
    }
}

impl dyn Store + '_ {
    /// Like [`Store::with_state`], but returns the result of `read`, and sees a dry run's copy.
    pub(crate) async fn read<R: Send>(
        &self,
        read: impl FnOnce(&State) -> R + Send,
    ) -> Result<R, ClusterError> {
        let (mut read, mut value) = (Some(read), None);
        let mut reader = |state: &State| value = read.take().map(|read| read(state));
        if !dry_run::read(&mut reader) {
            self.with_state(&mut reader).await?;
        }
        Ok(value.expect("a successful read calls its `StateReader` once"))
    }
}

/// A client's request for log lines.
#[derive(Clone, Debug)]
pub struct LogRequest {
    /// The IDs of the services to read logs from.
    pub service_ids: Vec<String>,
    /// The IDs of the tasks to read logs from.
    pub task_ids: Vec<String>,
    /// Whether to include standard output.
    pub stdout: bool,
    /// Whether to include standard error.
    pub stderr: bool,
    /// Whether to keep streaming new lines.
    pub follow: bool,
    /// The number of lines to return from the end of each task's log, or `None` for all.
    pub tail: Option<u64>,
    /// The earliest timestamp to include.
    pub since: Option<OffsetDateTime>,
}

/// One line of a task's output.
#[derive(Clone, Debug)]
pub struct LogLine {
    /// The ID of the node that sent the line.
    pub node_id: String,
    /// The ID of the task's service.
    pub service_id: String,
    /// The ID of the task that wrote the line.
    pub task_id: String,
    /// The time when the line was written.
    pub time: OffsetDateTime,
    /// True for standard error, false for standard output.
    pub stderr: bool,
    /// The line, including its newline.
    pub data: Bytes,
    /// Keys and values that the log driver adds, such as those named by `--log-opt env=…`.
    pub attributes: Vec<(String, String)>,
}
