//! Starts this node from its stored state, at daemon startup and when a manager is unlocked.

mod old_managers;
mod restore_from_log;
mod retry;

use std::sync::Arc;

use waxseal_autolock::{LocalNodeEvent, LocalNodeState, UnlockKey};
use waxseal_cluster::{chain_text, problem::StartFailure};

use self::{
    old_managers::check_other_managers,
    restore_from_log::{restore_certificates, restore_node_file},
};
use crate::{
    address::host_of,
    daemon::{Control, Daemon, LOCKED_TEXT, status::view::View},
    error::MemberError,
    files::{
        data_root::NODE_FILE,
        keys::Keys,
        node_file::{NodeFile, Phase},
    },
    member::{Member, node_runtime::NodeRuntime},
};

impl Daemon {
    pub(crate) async fn resume(self: &Arc<Daemon>) {
        let mut control = self.control.lock().await;
        // The API is already serving, so an init or join may have run first.
        if matches!(*control, Control::Inactive) {
            self.start_from_data_root(&mut control).await;
        }
        self.settled.cancel();
        self.start_fencing();
    }

    /// Retries a failed start, unless an operator has intervened in the meantime.
    pub(crate) async fn resume_failed(self: &Arc<Daemon>) {
        let mut control = self.control.lock().await;
        if matches!(*control, Control::Error) {
            // A disk with the node's state may have been mounted since the daemon started.
            let sockets = self.context.config.socket_paths();
            self.context.storage.root.close_to_others(&sockets);
            self.start_from_data_root(&mut control).await;
        }
    }

    /// Resets the node's state, and starts whatever its files describe.
    pub(super) async fn restart_from_files(self: &Arc<Daemon>, control: &mut Control) {
        *control = Control::Inactive;
        self.set_view(View::bare(LocalNodeState::Inactive));
        self.start_from_data_root(control).await;
    }

    async fn start_from_data_root(self: &Arc<Daemon>, control: &mut Control) {
        match self.resume_move(control) {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => {
                let cause = format!("cannot resume the takeover: {}", chain_text(&*error));
                self.enter_error_state(control, StartFailure::Other, cause, "");
                return self.resume_when_repaired(false);
            }
        }
        let file = match self.member_file() {
            Ok(None) => return self.check_empty(control),
            Ok(Some(file)) if file.phase() == Phase::Incomplete => {
                // No caller was told that the interrupted command succeeded.
                tracing::info!("the last init, join, or leave was interrupted; cleaning up");
                self.release_engine();
                // Remove the files last, so that the next start retries an interrupted cleanup.
                let removed = self.stopped.run_until_cancelled(self.remove_tasks()).await;
                if removed.is_some()
                    && let Err(error) = self.context.storage.root.clear_swarm()
                {
                    tracing::error!(%error, "failed to remove the files left by the interrupted command");
                }
                return;
            }
            Ok(Some(file)) => file,
            Err(error) => return self.handle_start_error(control, &error, ""),
        };
        self.publish_transition(LocalNodeEvent::Begin);
        self.start_member(control, file).await;
    }

    /// Reads `node.pb`, or identifies the node from its key file if `node.pb` is lost. Init and
    /// join write `node.pb` first, and leave removes it last, so a key file alone implies
    /// membership.
    pub(crate) fn member_file(&self) -> Result<Option<NodeFile>, MemberError> {
        if let Some(file) = NodeFile::read(&self.context.storage.node_file_path())? {
            return Ok(Some(file));
        }
        let header = Keys::header(&self.context.storage.root.swarm())?;
        Ok(header.map(|header| NodeFile::lost(&header.cluster_id, &header.node_id)))
    }

    /// Checks a state directory that has no `node.pb`. Enters the error state if the directory has
    /// other files, or if it is empty although this node was a member (a sign of a missing disk).
    fn check_empty(self: &Arc<Daemon>, control: &mut Control) {
        let root = &self.context.storage.root;
        let swarm = root.swarm();
        let swarm = swarm.display();
        let (failure, cause) = match root.has_swarm() {
            Ok(false) if root.read_role_marker().is_none() => {
                self.context.identities.clear();
                return self.release_engine();
            }
            Ok(false) => (
                StartFailure::MissingDirectory,
                format!(
                    "{swarm} is empty, but this node was part of a swarm when the daemon last ran"
                ),
            ),
            Ok(true) => (
                StartFailure::LostFile,
                format!(
                    "{swarm} contains cluster state, but {NODE_FILE} and the key file are missing"
                ),
            ),
            Err(error) => (StartFailure::Disk, format!("cannot read {swarm}: {error}")),
        };
        self.enter_error_state(control, failure, cause, "");
        self.resume_when_repaired(false);
    }

    /// Starts the member from its files and updates the node's state with the result.
    async fn start_member(self: &Arc<Daemon>, control: &mut Control, file: NodeFile) {
        let addr = host_of(&file.advertise_addr);
        match self.member_from_files(file, None).await {
            Ok(member) => self.enter_member_state(control, member),
            Err(error) if error.needs_key() => {
                *control = Control::Locked {
                    tasks: Arc::new(self.adopt_tasks().await.unwrap_or_default()),
                };
                self.set_view(View {
                    error: LOCKED_TEXT.to_owned(),
                    node_addr: addr,
                    ..View::bare(self.after(LocalNodeEvent::KeyNeeded))
                });
                tracing::warn!(
                    "this manager is locked; run `docker swarm unlock` or `waxseal unlock`"
                );
                self.start_auto_unlock();
            }
            Err(MemberError::Manager(waxseal_manager::StartError::Listen { .. }))
                if self.await_manager_port(control) => {}
            Err(error) => self.handle_start_error(control, &error, &addr),
        }
    }

    pub(crate) async fn member_from_files(
        self: &Arc<Daemon>,
        file: NodeFile,
        unlock_key: Option<UnlockKey>,
    ) -> Result<Member, MemberError> {
        check_other_managers(&self.context, &file).await?;
        let now = self.context.clock.now();
        let disk = &self.context.config.disk;
        let mut keys = Keys::open(disk, &self.context.storage.root.swarm(), unlock_key)?;
        keys.sync()?;
        if file.is_lost() {
            restore_node_file(&self.context, keys.file()).await?;
        }
        let public = keys.trust(now).and_then(|trust| {
            let credentials = keys.credentials(&trust, now)?;
            Ok((trust, credentials))
        });
        let (trust, credentials) = match public {
            Err(lost) if lost.is_lost_public_file() => {
                restore_certificates(&self.context, &mut keys, lost).await?
            }
            public => public?,
        };
        Member::start(NodeRuntime::new(&self.context, keys, trust, credentials)?).await
    }

    fn handle_start_error(
        self: &Arc<Daemon>,
        control: &mut Control,
        error: &MemberError,
        addr: &str,
    ) {
        self.enter_error_state(control, error.failure(), chain_text(error), addr);
        self.resume_when_repaired(error.is_full() || error.failure() == StartFailure::OldManager);
    }
}
