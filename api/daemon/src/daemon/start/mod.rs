//! Starting the member that the data root describes, when the daemon starts and when a manager is
//! unlocked.

mod retry;

use std::sync::Arc;

use waxseal_autolock::{LocalNodeEvent, UnlockKey};
use waxseal_cluster::chain_text;

use crate::{
    address::{host_of, manager::restart_addresses},
    daemon::{
        Control, Daemon, LOCKED_TEXT,
        status::{next_steps::StateCopy, view::View},
    },
    error::MemberError,
    files::{
        data_root::NODE_FILE,
        keys::Keys,
        node_file::{NodeFile, Phase},
        restore_from_log::{restore_certificates, restore_node_file},
    },
    member::{Member, local_manager::LocalManager},
};

impl Daemon {
    /// Starts the member that the data root describes.
    pub(crate) async fn resume(self: &Arc<Daemon>) {
        let mut control = self.control.lock().await;
        // The API already answers, so an init or join may have come first.
        if matches!(*control, Control::Inactive) {
            self.start_from_data_root(&mut control).await;
        }
        self.settle();
    }

    /// Tries again, unless an operator has acted meanwhile.
    pub(crate) async fn resume_failed(self: &Arc<Daemon>) {
        let mut control = self.control.lock().await;
        if matches!(*control, Control::Error) {
            self.start_from_data_root(&mut control).await;
        }
    }

    async fn start_from_data_root(self: &Arc<Daemon>, control: &mut Control) {
        let file = match self.member_file() {
            Ok(None) => return self.check_empty(control),
            Ok(Some(file)) if file.phase() == Phase::Incomplete => {
                // An init or join was interrupted, and no caller was told that it succeeded.
                tracing::info!("the last init or join was interrupted; its files are removed");
                if let Err(error) = self.context.root.clear_swarm() {
                    tracing::error!(%error, "the files of the interrupted init or join could not be removed");
                }
                return self.release_engine();
            }
            Ok(Some(file)) => file,
            Err(error) => return self.failed(control, &error, ""),
        };
        self.moved(LocalNodeEvent::Begin);
        self.start_member(control, file).await;
    }

    /// The content of `node.pb`. If that is lost, the key file identifies the member: init and join
    /// write `node.pb` first, and leave removes it last.
    pub(crate) fn member_file(&self) -> Result<Option<NodeFile>, MemberError> {
        if let Some(file) = NodeFile::read(&self.context.node_file_path())? {
            return Ok(Some(file));
        }
        let header = Keys::header(&self.context.root.swarm())?;
        Ok(header.map(|header| NodeFile::lost(&header.cluster_id, &header.node_id)))
    }

    /// Without `node.pb` the directory must be empty: other files are not ours to remove, and a
    /// member with an empty directory has lost its disk.
    fn check_empty(self: &Arc<Daemon>, control: &mut Control) {
        let root = &self.context.root;
        let swarm = root.swarm();
        let swarm = swarm.display();
        let cause = match root.has_swarm() {
            Ok(false) if root.was_member().is_none() => return self.release_engine(),
            Ok(false) => format!(
                "{swarm} is empty, and this node was in a swarm when its daemon ran last: is its \
                 disk mounted? Mount it, or put the directory back as it was and start the daemon \
                 again; {}",
                StateCopy::on(&self.context).recovery_hint()
            ),
            Ok(true) => format!(
                "{swarm} holds cluster state, but neither {NODE_FILE} nor a key file; restore \
                 them from a backup; {}",
                StateCopy::on(&self.context).recovery_hint()
            ),
            Err(error) => format!("{swarm} cannot be read: {error}"),
        };
        self.failed_with(control, cause, false, "");
        self.resume_when_repaired(false);
    }

    /// Starts the member that the files describe and sets the node's state to the result.
    async fn start_member(self: &Arc<Daemon>, control: &mut Control, file: NodeFile) {
        let addr = host_of(&file.advertise_addr);
        match self.member_from_files(file, None).await {
            Ok(member) => self.became_member(control, member),
            Err(error) if error.needs_key() => {
                *control = Control::Locked {
                    _tasks: self.adopt_tasks().await,
                };
                self.set_view(View {
                    error: LOCKED_TEXT.to_owned(),
                    node_addr: addr,
                    ..View::bare(self.after(LocalNodeEvent::KeyNeeded))
                });
                tracing::warn!(
                    "this manager is locked; run `docker swarm unlock` or `waxseal unlock`"
                );
                self.unlock_by_itself();
            }
            Err(error) => self.failed(control, &error, &addr),
        }
    }

    pub(crate) async fn member_from_files(
        self: &Arc<Daemon>,
        mut file: NodeFile,
        unlock_key: Option<UnlockKey>,
    ) -> Result<Member, MemberError> {
        let now = self.context.clock.now();
        let disk = &self.context.config.disk;
        let mut keys = Keys::open(disk, &self.context.root.swarm(), unlock_key)?;
        if file.is_lost() {
            file = restore_node_file(&self.context, keys.file()).await?;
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
        if let Some(addresses) = restart_addresses(&self.context, &file) {
            tracing::info!(advertise = %addresses.advertise, former = %file.advertise_addr, "the host's address has changed; the manager advertises the new one");
            addresses.record(&mut file);
            self.context.write_node_file(&file)?;
        }
        Member::start(LocalManager::new(&self.context, keys, trust, credentials)?).await
    }

    fn failed(self: &Arc<Daemon>, control: &mut Control, error: &MemberError, addr: &str) {
        let expired = error.is_expired();
        let mut cause = chain_text(error);
        if error.is_loss() {
            cause = format!("{cause}; {}", StateCopy::on(&self.context).recovery_hint());
        }
        self.failed_with(control, cause, expired, addr);
        if error.is_clock_error() {
            self.set_view(View {
                clock_is_off: true,
                ..self.view().as_ref().clone()
            });
        }
        self.resume_when_repaired(error.is_full());
    }
}
