//! Joining a cluster: `swarm join`.

use std::{sync::Arc, time::Duration};

use tokio::{sync::oneshot, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use waxseal_agent::{JoinError, Joined, Withdrawal};
use waxseal_api::{ClusterError, JoinRequest};
use waxseal_autolock::{KeyFile, KeyFileHeader, LocalNodeEvent, UnlockState};
use waxseal_ca::{NodeCredentials, Role, TrustBundle};
use waxseal_cluster::chain_text;

use crate::{
    address::{
        local_addresses,
        manager::{ManagerAddresses, is_local, manager_addresses},
        resolve_advertise, resolve_listen, source_address, with_default_port,
    },
    context::DaemonContext,
    daemon::{Control, Daemon, status::view::View},
    error::{MemberError, internal},
    files::{
        keys::{Keys, new_raft_keys},
        node_file::{NodeFile, Phase},
    },
    member::{Member, local_manager::LocalManager},
    unlock::cluster_key::fetch_unlock_key,
};

/// Refusal of a join without a token.
const NO_TOKEN: &str =
    "rpc error: code = InvalidArgument desc = A valid join token is necessary to join this cluster";
/// Timeout for a new member's first session; it is a member without one, too.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a caller of join; the join itself continues, as in a Docker Engine.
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
        self.check_blank()?;
        let remotes = request
            .remote_addrs
            .iter()
            .map(|addr| (String::new(), addr.clone()));
        let view = View {
            remotes: remotes.collect(),
            node_addr: source_text(&request.remote_addrs),
            ..View::bare(self.after(LocalNodeEvent::Begin))
        };
        self.set_view(view);
        let (done, outcome) = oneshot::channel();
        let (daemon, told) = (Arc::clone(self), cancel.clone());
        let task = tokio::spawn(async move {
            let joined = join(&daemon.context, request, &told).await;
            let ended = daemon.join_ended(&told, joined, &done).await;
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

    /// Takes over the result of a join. A transition that cancels the join holds the control lock
    /// and waits for this, so this does not wait for that lock.
    async fn join_ended(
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
                // A manager that still asks to join the Raft group is reported like one that is
                // slow.
                let goes_on =
                    member.local_manager.is_manager() && member.local_manager.manager().is_none();
                self.became_member(&mut control, member);
                match goes_on {
                    true => Err(ClusterError::JoinTimeout),
                    false => Ok(()),
                }
            }
            (Some(mut control), Err(error)) if asked.is_closed() => {
                // The caller got an error that points to the node's status for the result.
                let addr = self.view().node_addr.clone();
                self.clear_files();
                self.failed_with(&mut control, chain_text(&error), false, &addr);
                Err(error)
            }
            (Some(mut control), Err(error)) => {
                *control = Control::Inactive;
                self.undo();
                Err(error)
            }
            (None, Ok(member)) => {
                member.stop(false).await;
                Err(join_cancelled())
            }
            (None, Err(_)) => Err(join_cancelled()),
        }
    }
}

/// Cancels a join and waits until it has ended.
pub(crate) async fn give_up(cancel: CancellationToken, task: JoinHandle<()>) {
    cancel.cancel();
    if let Err(error) = task.await {
        tracing::warn!(%error, "the join ended with an error");
    }
}

/// Joins and starts the role that the token gives this node.
///
/// A failed join is reported to the managers, which remove its record. Until `node.pb` says member,
/// the next start after a crash removes the files: the record that the manager created has no
/// session and is removed there after a day. A manager that may be in the Raft group keeps asking
/// instead, see [`Phase::JoiningRaft`].
///
/// Cancelling `cancelled` ends the join early, but not while a manager starts: that has its own
/// timeouts, and a manager that is half started would continue to write.
async fn join(
    context: &Arc<DaemonContext>,
    request: JoinRequest,
    cancelled: &CancellationToken,
) -> Result<Member, ClusterError> {
    let written = cancelled.run_until_cancelled(begin(context, request)).await;
    let (written, withdrawal) = written.unwrap_or_else(|| Err(join_cancelled()))?;
    let node_id = written.node_file.node_id.clone();
    let is_manager = written.node_file.manager;
    let member = match written.start(context).await {
        Ok(member) => member,
        Err(error) if withdrawal.withdraw().await || !is_manager => return Err(error.into()),
        Err(error) => return Err(leaves_record(error.into(), &node_id)),
    };
    withdrawal.keep();
    let mut status = member.status();
    let registered = status.wait_for(|status| status.session.is_registered());
    let limited = tokio::time::timeout(FIRST_SESSION_TIMEOUT, registered);
    if let Some(Err(_)) = cancelled.run_until_cancelled(limited).await {
        tracing::warn!(
            "this node has joined but has no session with a manager yet; it keeps trying"
        );
    }
    Ok(member)
}

fn join_cancelled() -> ClusterError {
    ClusterError::Internal("the join was cancelled".to_owned())
}

async fn begin(
    context: &Arc<DaemonContext>,
    mut request: JoinRequest,
) -> Result<(WrittenJoin, Withdrawal), ClusterError> {
    // The request is checked before any manager is called.
    Addresses::of(context, &request)?;
    if request.join_token.is_empty() {
        return Err(ClusterError::InvalidArgument(NO_TOKEN.to_owned()));
    }
    context.take_data_path(&request.data_path_addr)?;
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
    let withdrawal = Withdrawal::of(&joined, &context.clock);
    // If the name has several addresses, only now it is known which one answers, and from which
    // local address this node reaches the manager.
    request.remote_addrs = vec![joined.manager_address.to_string()];
    let addresses = Addresses::of(context, &request)?;
    Ok((
        WrittenJoin::write(context, joined, addresses).await?,
        withdrawal,
    ))
}

/// A join whose files are written, except for the mark that the node is a member.
struct WrittenJoin {
    node_file: NodeFile,
    keys: Keys,
    trust: TrustBundle,
    credentials: Arc<NodeCredentials>,
}

impl WrittenJoin {
    /// Writes the files of a join. A manager's key file is sealed from its first write.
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
            listen_addr: addresses.listen_asked.clone(),
            advertise_addr: addresses.as_worker.clone(),
            listen_asked: addresses.listen_asked.clone(),
            advertise_asked: addresses.advertise_asked.clone(),
            managers: managers.iter().map(Into::into).collect(),
            ..NodeFile::joining(&identity.cluster_id, &identity.node_id)
        };
        // 1. The part that only managers have.
        let (mut raft, mut unlock) = (None, UnlockState::default());
        if is_manager {
            let addresses = addresses.as_manager?;
            addresses.record(&mut node_file);
            node_file.advertise_local = is_local(&addresses.advertise);
            let remotes: Vec<_> = managers.into_iter().map(|known| known.address).collect();
            unlock = fetch_unlock_key(&remotes, &trust, &credentials, &context.clock)
                .await
                .map_err(internal)?;
            raft = Some(new_raft_keys().map_err(internal)?);
        }
        let header = KeyFileHeader {
            cluster_id: identity.cluster_id.clone(),
            node_id: identity.node_id.clone(),
            kek_epoch: unlock.epoch,
        };
        // 2. The mark of a join in progress, then keys and certificates.
        context.write_node_file(&node_file).map_err(internal)?;
        let file = KeyFile::new(header, &credentials.key().pkcs8_pem(), raft).map_err(internal)?;
        let keys = Keys::create(
            &context.config.disk,
            &context.root.swarm(),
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

    /// Starts the node. A manager asks to join the Raft group: from before the request on, neither a
    /// crash nor a missing answer undoes the join, as the group may count this node's log for its
    /// quorum. The node is a member then whose manager keeps asking.
    async fn start(mut self, context: &Arc<DaemonContext>) -> Result<Member, MemberError> {
        let is_manager = self.node_file.manager;
        let phase = match is_manager {
            true => Phase::JoiningRaft,
            false => Phase::Member,
        };
        self.node_file.phase = phase.into();
        context.write_node_file(&self.node_file)?;
        let local_manager = LocalManager::new(context, self.keys, self.trust, self.credentials)?;
        if is_manager {
            local_manager.join_group().await?;
        }
        Member::start(local_manager).await
    }
}

/// Adds that the record remains, as managers are not forgotten like workers that never connected.
fn leaves_record(error: ClusterError, node_id: &str) -> ClusterError {
    ClusterError::Internal(format!(
        "{error}; remove the record that this try left on a manager with `docker node demote \
         {node_id}` and `docker node rm --force {node_id}`"
    ))
}

/// The addresses of a node that joins, before its role is known.
struct Addresses {
    listen_asked: String,
    advertise_asked: String,
    /// The advertised address as a worker, which listens nowhere.
    as_worker: String,
    /// The addresses if the token makes this node a manager.
    as_manager: Result<ManagerAddresses, ClusterError>,
}

impl Addresses {
    /// Validates the requested addresses, whatever the role will be.
    fn of(context: &DaemonContext, request: &JoinRequest) -> Result<Addresses, ClusterError> {
        let (listen, advertise) = (&request.listen_addr, &request.advertise_addr);
        let as_worker = advertised(context, request)?;
        let as_manager = manager_addresses(context, listen, advertise, &request.remote_addrs);
        Ok(Addresses {
            listen_asked: listen.clone(),
            advertise_asked: advertise.clone(),
            as_worker,
            as_manager: as_manager.map_err(ClusterError::from),
        })
    }
}

/// The advertised address: the requested one, else the local address from which the manager is
/// reached. A worker listens nowhere, but a requested address must be valid.
fn advertised(context: &DaemonContext, request: &JoinRequest) -> Result<String, ClusterError> {
    let local = local_addresses()?;
    let listen = resolve_listen(&request.listen_addr, &local)?;
    let default = context.config.default_advertise_addr.as_deref();
    if request.advertise_addr.is_empty() && default.is_none() {
        return Ok(source_text(&request.remote_addrs));
    }
    let advertise = resolve_advertise(&request.advertise_addr, default, listen, &local)?;
    Ok(advertise.ip().to_string())
}

/// The API's error for a failed join, with the texts of the Docker Engine.
fn join_error(error: &JoinError) -> ClusterError {
    // Its text already contains the causes.
    let text = error.to_string();
    match error {
        JoinError::NoRemotes => ClusterError::InvalidArgument(text),
        JoinError::Unreachable(_) => ClusterError::Unavailable(text),
        JoinError::Certificate(_) | JoinError::ManagerToken { .. } => {
            ClusterError::InvalidArgument(text)
        }
        _ => ClusterError::Internal(text),
    }
}

/// The local address from which a remote is reached; empty if none is known yet.
fn source_text(remotes: &[String]) -> String {
    source_address(remotes).map_or_else(String::new, |address| address.to_string())
}
