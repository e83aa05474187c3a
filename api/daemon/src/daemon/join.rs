//! Joining a cluster: `swarm join`.

use std::{sync::Arc, time::Duration};

use tokio::{sync::oneshot, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use waxseal_agent::{JoinError, Joined, Withdrawal};
use waxseal_api::{ClusterError, JoinRequest};
use waxseal_api_types::ErrorReason;
use waxseal_autolock::{
    LocalNodeEvent,
    key_file::{KeyFile, KeyFileHeader},
    unlock::key_change::UnlockState,
};
use waxseal_ca::{LiveTls, NodeCredentials, Role, TrustBundle};
use waxseal_cluster::chain_text;

use crate::{
    address::{AddressError, Addresses, Host, Purpose, source_toward, with_default_port},
    context::DaemonContext,
    daemon::{Control, Daemon, leave::undo_join, status::view::View},
    error::{MemberError, internal},
    files::{
        keys::{Keys, new_raft_keys},
        node_file::{NodeFile, Phase},
    },
    member::{Member, node_runtime::NodeRuntime},
    unlock_methods::cluster_key::fetch_unlock_key,
};

const NO_TOKEN: &str =
    "rpc error: code = InvalidArgument desc = A valid join token is necessary to join this cluster";
/// How long to wait for a new member's first session. The join succeeds even without one.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the caller waits for a join. As in Docker Engine, the join continues afterward.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

impl Daemon {
    /// Joins a cluster. After [`JOIN_TIMEOUT`] the caller gets an error and the join continues.
    pub(crate) async fn join_cluster(
        self: &Arc<Daemon>,
        request: waxseal_api::JoinRequest,
    ) -> Result<(), ClusterError> {
        let cancel = self.stopped.child_token();
        let mut control = self.control.lock().await;
        if !matches!(*control, Control::Inactive) {
            let not_running = self.view().not_running();
            return Err(not_running.unwrap_or(ClusterError::AlreadyInSwarm));
        }
        self.ensure_no_cluster_state()?;
        let remotes = request
            .remote_addrs
            .iter()
            .map(|addr| (String::new(), addr.clone()));
        let view = View {
            remotes: remotes.collect(),
            node_addr: source_toward(&request.remote_addrs)
                .map(|address| address.to_string())
                .unwrap_or_default(),
            ..View::bare(self.after(LocalNodeEvent::Begin))
        };
        self.set_view(view);
        let (done, outcome) = oneshot::channel();
        let (daemon, told) = (Arc::clone(self), cancel.clone());
        let task = tokio::spawn(async move {
            let joined = join(&daemon.context, request, &told).await;
            let ended = daemon.finish_join(&told, joined, &done).await;
            // The caller may have stopped waiting.
            let _ = done.send(ended);
        });
        *control = Control::Joining { cancel, task };
        drop(control);
        match tokio::time::timeout(JOIN_TIMEOUT, outcome).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(join_cancelled()),
            Err(_) => Err(ClusterError::JoinTimeout),
        }
    }

    /// Applies the result of a join. Code that cancels a join holds the control lock while it waits
    /// for this function. To avoid a deadlock, cancellation must interrupt the wait for that lock.
    async fn finish_join(
        self: &Arc<Daemon>,
        told: &CancellationToken,
        joined: Result<Member, ClusterError>,
        asked: &oneshot::Sender<Result<(), ClusterError>>,
    ) -> Result<(), ClusterError> {
        let control = tokio::select! {
            biased;
            () = told.cancelled() => None,
            control = self.control.lock() => Some(control),
        };
        match (control, joined) {
            (Some(mut control), Ok(member)) => {
                // If the manager is still joining the Raft group, report a timeout; the join
                // continues.
                let goes_on =
                    member.node_runtime.is_manager() && member.node_runtime.manager().is_none();
                self.enter_member_state(&mut control, member);
                if goes_on {
                    Err(ClusterError::JoinTimeout)
                } else {
                    Ok(())
                }
            }
            (Some(mut control), Err(error)) if asked.is_closed() => {
                // The caller timed out and was told to check the node's status for the result.
                let addr = self.view().node_addr.clone();
                self.clear_files();
                self.enter_error_state(
                    &mut control,
                    waxseal_cluster::problem::StartFailure::Other,
                    chain_text(&error),
                    &addr,
                );
                Err(error)
            }
            (Some(mut control), Err(error)) => {
                *control = Control::Inactive;
                self.reset_to_inactive();
                Err(error)
            }
            (None, Ok(member)) => {
                // After a shutdown, the next start resumes the join.
                if !self.stopped.is_cancelled() {
                    undo_join(&member).await;
                }
                member.stop(false).await;
                Err(join_cancelled())
            }
            (None, Err(_)) => Err(join_cancelled()),
        }
    }
}

/// Cancels a join and waits for it to stop.
pub(crate) async fn cancel_join(cancel: CancellationToken, task: JoinHandle<()>) {
    cancel.cancel();
    if let Err(error) = task.await {
        tracing::warn!(%error, "the join task failed");
    }
}

/// Joins a cluster and starts the role that the token grants.
///
/// A failed join is reported to the managers, which remove the node's record. If the daemon crashes
/// before `node.pb` marks the node as a member, the next start removes the files, and the managers
/// remove the record after a day without a session. If a manager is waiting for a leader or may
/// already be in the Raft group, it keeps retrying instead; see [`Phase::JoiningRaft`].
///
/// `cancelled` aborts the join. A manager that is starting stops itself instead of being dropped,
/// because a partially started manager would keep writing.
async fn join(
    context: &Arc<DaemonContext>,
    request: JoinRequest,
    cancelled: &CancellationToken,
) -> Result<Member, ClusterError> {
    let written = cancelled.run_until_cancelled(begin(context, request)).await;
    let (written, withdrawal) = written.unwrap_or_else(|| Err(join_cancelled()))?;
    let node_id = written.node_file.node_id.clone();
    let is_manager = written.node_file.manager;
    let member = match written.start(context, cancelled).await {
        Ok(member) => member,
        Err(error) if withdrawal.withdraw().await || !is_manager => return Err(error.into()),
        Err(error) => return Err(with_cleanup_hint(error.into(), &node_id)),
    };
    withdrawal.keep();
    let mut status = member.agent.status();
    let registered = status.wait_for(|status| status.session.is_registered());
    let limited = tokio::time::timeout(FIRST_SESSION_TIMEOUT, registered);
    if let Some(Err(_)) = cancelled.run_until_cancelled(limited).await {
        tracing::warn!(
            "this node has joined but has no session with a manager yet; still trying to connect"
        );
    }
    Ok(member)
}

fn join_cancelled() -> ClusterError {
    ClusterError::Internal("the join was canceled".to_owned())
}

async fn begin(
    context: &Arc<DaemonContext>,
    mut request: JoinRequest,
) -> Result<(WrittenJoin, Withdrawal), ClusterError> {
    // Validate the request before contacting any manager.
    let host = context.host(&request.remote_addrs)?.with_unknown_route();
    choose_addresses(&request, &host)?;
    if request.join_token.is_empty() {
        return Err(ClusterError::InvalidArgument(NO_TOKEN.to_owned())
            .because(ErrorReason::JoinTokenInvalid));
    }
    let remotes: Vec<String> = request
        .remote_addrs
        .iter()
        .map(|remote| with_default_port(remote))
        .collect();
    let asked = waxseal_agent::JoinRequest {
        token: std::mem::take(&mut request.join_token),
        remotes,
        availability: request.availability,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let joined = waxseal_agent::join(asked, Arc::clone(&context.clock))
        .await
        .map_err(|error| join_error(&error))?;
    let withdrawal = Withdrawal::for_join(&joined, &context.clock);
    // A hostname can have several addresses. Only now do we know which one responded, and therefore
    // which local address routes to the manager.
    let host = context.host(&[joined.manager_address.to_string()])?;
    let addresses = choose_addresses(&request, &host)?;
    Ok((
        WrittenJoin::write(context, joined, addresses).await?,
        withdrawal,
    ))
}

/// A join whose files are written, but whose node isn't marked as a member yet.
struct WrittenJoin {
    node_file: NodeFile,
    keys: Keys,
    trust: TrustBundle,
    credentials: Arc<NodeCredentials>,
}

impl WrittenJoin {
    /// Writes the new node's files. A manager's key file is sealed from the first write.
    async fn write(
        context: &Arc<DaemonContext>,
        joined: Joined,
        addresses: Addresses,
    ) -> Result<WrittenJoin, ClusterError> {
        let Joined {
            trust,
            credentials,
            managers,
            ..
        } = joined;
        let identity = credentials.identity();
        let is_manager = identity.role == Role::Manager;
        let mut node_file = NodeFile {
            manager: is_manager,
            managers: managers.iter().map(Into::into).collect(),
            ..NodeFile::joining(&identity.cluster_id, &identity.node_id)
        };
        addresses.store(&mut node_file);
        // 1. Prepare the state that only managers have.
        let (mut raft, mut unlock) = (None, UnlockState::default());
        if is_manager {
            addresses.check(Purpose::NewManager)?;
            let remotes: Vec<_> = managers.into_iter().map(|known| known.address).collect();
            let tls = LiveTls::new(Arc::clone(&trust), None, Arc::clone(&context.clock));
            let fetched = fetch_unlock_key(&remotes, &tls, &trust, &credentials).await;
            unlock = fetched.map_err(internal)?;
            raft = Some(new_raft_keys().map_err(internal)?);
        }
        let header = KeyFileHeader {
            cluster_id: identity.cluster_id.clone(),
            node_id: identity.node_id.clone(),
            kek_epoch: unlock.epoch,
        };
        // 2. Mark the join as in progress, then write the keys and certificates.
        let storage = &context.storage;
        storage.write_node_file(&node_file).map_err(internal)?;
        let file = KeyFile::new(header, &credentials.key().pkcs8_pem(), raft).map_err(internal)?;
        let keys = Keys::create(
            &context.config.disk,
            &context.storage.root.swarm(),
            file,
            unlock.key,
        )
        .map_err(internal)?;
        let saved = keys
            .save_trust(trust.pem())
            .and_then(|()| keys.save_certificate(credentials.chain_pem()));
        saved.map_err(internal)?;
        let trust = TrustBundle::from_pem(trust.pem(), context.clock.now()).map_err(internal)?;
        Ok(WrittenJoin {
            node_file,
            keys,
            trust,
            credentials,
        })
    }

    /// Starts the node. A manager also requests to join the Raft group. Once that request may have
    /// been sent, the group may count this node toward its quorum, so neither a crash nor a lost
    /// response undoes the join. The node stays a member, and its manager keeps retrying.
    async fn start(
        mut self,
        context: &Arc<DaemonContext>,
        canceled: &CancellationToken,
    ) -> Result<Member, MemberError> {
        let is_manager = self.node_file.manager;
        let phase = if is_manager {
            Phase::JoiningRaft
        } else {
            Phase::Member
        };
        self.node_file.phase = phase.into();
        context.storage.write_node_file(&self.node_file)?;
        let node_runtime = NodeRuntime::new(context, self.keys, self.trust, self.credentials)?;
        if is_manager {
            node_runtime.join_group(canceled).await?;
        }
        Member::start(node_runtime).await
    }
}

/// Adds cleanup instructions to an error. Unlike a worker's record, the record of a manager that
/// never connected isn't removed automatically.
fn with_cleanup_hint(error: ClusterError, node_id: &str) -> ClusterError {
    ClusterError::Internal(format!(
        "{error}; to remove the node record left by this attempt, run `docker node demote \
         {node_id}` and `docker node rm --force {node_id}` on a manager"
    ))
}

fn choose_addresses(request: &JoinRequest, host: &Host) -> Result<Addresses, AddressError> {
    let (listen, advertise) = (&request.listen_addr, &request.advertise_addr);
    Addresses::new(listen, advertise, &request.data_path_addr, host)
}

/// Converts a join error to an API error with Docker Engine's messages.
fn join_error(error: &JoinError) -> ClusterError {
    // The message already includes the causes.
    let text = error.to_string();
    match error {
        JoinError::NoRemotes => ClusterError::InvalidArgument(text),
        JoinError::Token(waxseal_ca::TokenError::BundleMismatch { .. }) => {
            ClusterError::Internal(text).because(ErrorReason::JoinRootMismatch)
        }
        JoinError::Token(_) => ClusterError::Internal(text).because(ErrorReason::JoinTokenInvalid),
        JoinError::Unreachable(error) if error.is_certificate_failure() => {
            ClusterError::Unavailable(text)
        }
        JoinError::Unreachable(_) => {
            ClusterError::Unavailable(text).because(ErrorReason::JoinUnreachable)
        }
        JoinError::Certificate(_) | JoinError::ManagerToken { .. } => {
            ClusterError::InvalidArgument(text)
        }
        _ => ClusterError::Internal(text),
    }
}
