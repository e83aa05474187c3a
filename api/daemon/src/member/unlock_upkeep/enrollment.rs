//! Keeps a running manager enrolled for peer unlock, following [`peer_unlock::next_step`].

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use waxseal_autolock::{UnlockKey, keys::SALT_LEN, machine_file::MachineFile};
use waxseal_ca::NodeKey;
use waxseal_cluster::{
    Refusal, chain_text,
    objects::{ConfirmMachine, EnrolMachine, MachineRecord, command::Op},
    trust::peer_unlock::{self, EnrollmentStep, OwnEnrollment},
};
use waxseal_manager::{Manager, ProposeError, component};

use super::{
    peers::{PeersError, hardware, owner, read, write},
    state::EnrollmentTimes,
    stores::{QUORUM_TIMEOUT, catch_up},
};
use crate::{
    files::node_file::NodeFile,
    member::node_runtime::NodeRuntime,
    unlock_methods::{UnlockMethod, cluster_key::cluster_unlock_state},
};

/// Maximum interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Retry interval when there is no quorum or enrollment fails.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// This manager's valid enrollment, as recorded in the cluster state.
struct EnrollmentRecord {
    public_key: Vec<u8>,
    secret: UnlockKey,
}

impl NodeRuntime {
    /// Keeps the enrollment up to date until the member stops.
    pub(crate) async fn run_enrollment(self: Arc<Self>) {
        let mut followed = self.key_followed.subscribe();
        let keeping = async {
            loop {
                followed.mark_unchanged();
                let pause = self.check_enrollment().await;
                let _ = tokio::time::timeout(pause, followed.changed()).await;
            }
        };
        self.stopped.run_until_cancelled(keeping).await;
    }

    /// Checks the enrollment once and returns the time until the next check.
    async fn check_enrollment(&self) -> Duration {
        let is_sealed = self.held_key().await.key.is_some();
        let pause = match self.manager() {
            Some(manager) if is_sealed || self.context.has_machine_file() => {
                self.keep_enrolled(&manager).await
            }
            None if !is_sealed => {
                self.context.remove_machine_file();
                CHECK_INTERVAL
            }
            _ => CHECK_INTERVAL,
        };
        let methods = &self.context.unlock_methods;
        methods.set_peers(
            self.context.has_machine_file() || methods.problem(UnlockMethod::Peers).is_some(),
        );
        pause
    }

    /// Runs the next enrollment step and reports any failure. Returns the time until the next step.
    pub(super) async fn keep_enrolled(&self, manager: &Manager) -> Duration {
        // Stale state could contain an old secret or policy.
        if !catch_up(manager).await {
            return RETRY_INTERVAL;
        }
        let mut times = self.enrollment.lock().await;
        match self.enrollment_step(manager, &mut times).await {
            Ok(()) => self.report_unlock_problem(UnlockMethod::Peers, None),
            Err(PeersError::Enrolment(ProposeError::Refused(Refusal::Stale))) => {
                return RETRY_INTERVAL;
            }
            Err(error) => {
                self.report_unlock_problem(
                    UnlockMethod::Peers,
                    Some(crate::unlock_methods::failed(chain_text(&error))),
                );
                return RETRY_INTERVAL;
            }
        }
        let interval = manager
            .read(|state| peer_unlock::policy(state).map(peer_unlock::confirmation_interval));
        interval
            .zip(*times)
            .map_or(CHECK_INTERVAL, |(interval, times)| {
                interval
                    .saturating_sub(times.confirmed.elapsed())
                    .min(CHECK_INTERVAL)
            })
    }

    async fn enrollment_step(
        &self,
        manager: &Manager,
        times: &mut Option<EnrollmentTimes>,
    ) -> Result<(), PeersError> {
        let node = self.context.storage.node_file()?;
        let held = self.held_key().await;
        let cluster = manager.read(cluster_unlock_state).unwrap_or_default();
        // During a rotation, the key file may be sealed with either key.
        let mut keys: Vec<&UnlockKey> = cluster.key.iter().chain(&held.key).collect();
        keys.dedup();
        let file = read(&self.context.machine_file()).ok();
        let known = file.zip(EnrollmentRecord::of_node(manager, &node.node_id));
        let known = known.filter(|(file, record)| record.belongs_to(file));
        let opened = known
            .as_ref()
            .and_then(|(file, record)| file.open(&record.secret, owner(&node)));
        let is_usable = opened.is_some_and(|opened| keys.iter().all(|key| opened.contains(key)));
        let own = times.filter(|_| is_usable).map(|times| OwnEnrollment {
            enrolled_ago: times.enrolled.elapsed(),
            confirmed_ago: times.confirmed.elapsed(),
        });
        let now = Instant::now();
        match manager.read(|state| peer_unlock::next_step(state, &node.node_id, own)) {
            EnrollmentStep::Nothing => {}
            EnrollmentStep::Forget => self.context.remove_machine_file(),
            EnrollmentStep::Confirm => {
                let node_id = node.node_id.clone();
                propose_unlock_op(manager, Op::ConfirmMachine(ConfirmMachine { node_id })).await?;
                *times = times.map(|times| EnrollmentTimes {
                    confirmed: now,
                    ..times
                });
            }
            EnrollmentStep::Enroll => {
                self.enroll(manager, &node, known, &keys, cluster.epoch)
                    .await?;
                *times = Some(EnrollmentTimes {
                    enrolled: now,
                    confirmed: now,
                });
            }
        }
        Ok(())
    }

    /// Registers a new peer unlock secret with the cluster. Until that change commits,
    /// `machine.key` also keeps the unlock key sealed with the old secret.
    async fn enroll(
        &self,
        manager: &Manager,
        node: &NodeFile,
        known: Option<(MachineFile, EnrollmentRecord)>,
        keys: &[&UnlockKey],
        epoch: u64,
    ) -> Result<(), PeersError> {
        let owner = owner(node);
        let path = self.context.machine_file();
        let disk = &*self.context.config.disk;
        let recorded = known.as_ref().map(|(_, record)| &record.secret);
        let secret = next_secret(&mut self.stores.proposed_secret.lock(), recorded)?;
        let mut file = match known {
            Some((mut file, record)) => {
                file.keep_only(&record.secret, owner);
                file
            }
            // Generate a new machine key, so an old disk copy can't even request the secret.
            None => MachineFile::new(NodeKey::generate()?.pkcs8_pem().as_bytes().to_vec().into()),
        };
        let mut salt = [0; SALT_LEN];
        getrandom::fill(&mut salt).map_err(|_| PeersError::Random)?;
        file.seal(&secret, owner, salt, keys);
        write(disk, &path, &file)?;
        let machine = MachineRecord {
            public_key: NodeKey::from_pkcs8_pem(file.key())?.spki_der().to_vec(),
            secret: secret.expose_bytes().to_vec(),
            hardware: hardware(),
            ..MachineRecord::default()
        };
        let op = Op::EnrolMachine(EnrolMachine {
            node_id: node.node_id.clone(),
            machine: Some(machine),
            key_epoch: epoch,
        });
        // The proposal may still commit after a timeout, so keep both sealed copies on failure.
        propose_unlock_op(manager, op).await?;
        *self.stores.proposed_secret.lock() = None;
        file.keep_only(&secret, owner);
        write(disk, &path, &file)
    }
}

/// Returns the secret to propose, and remembers it. A retry repeats a proposal that may still
/// commit, because `machine.key` has room only for the recorded secret and one more.
fn next_secret(
    proposed: &mut Option<UnlockKey>,
    recorded: Option<&UnlockKey>,
) -> Result<UnlockKey, PeersError> {
    let is_pending = |secret: &UnlockKey| recorded.is_some_and(|key| key != secret);
    let secret = match proposed.take().filter(is_pending) {
        Some(secret) => secret,
        None => {
            UnlockKey::generate(|bytes| getrandom::fill(bytes)).map_err(|_| PeersError::Random)?
        }
    };
    Ok(proposed.insert(secret).duplicate())
}

/// Proposes an unlock-related command and waits for it to be applied.
pub(super) async fn propose_unlock_op(manager: &Manager, op: Op) -> Result<(), PeersError> {
    let recording = manager.propose(component("unlock"), op);
    let recorded = tokio::time::timeout(QUORUM_TIMEOUT, recording).await;
    recorded.map_err(|_| PeersError::Late)??;
    Ok(())
}

impl EnrollmentRecord {
    fn of_node(manager: &Manager, node_id: &str) -> Option<EnrollmentRecord> {
        manager.read(|state| {
            let machine = peer_unlock::enrollment(state.node(node_id)?)?;
            Some(EnrollmentRecord {
                public_key: machine.public_key.clone(),
                secret: UnlockKey::from_slice(&machine.secret).ok()?,
            })
        })
    }

    fn belongs_to(&self, file: &MachineFile) -> bool {
        NodeKey::from_pkcs8_pem(file.key()).is_ok_and(|key| key.spki_der() == self.public_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_proposed_again_until_the_cluster_records_it() {
        let mut proposed = None;
        let old = next_secret(&mut proposed, None).unwrap();
        let new = next_secret(&mut proposed, Some(&old)).unwrap();
        assert!(new != old);
        assert!(next_secret(&mut proposed, Some(&old)).unwrap() == new);
        // Enrolling again after a revocation always uses a new secret.
        assert!(next_secret(&mut proposed, None).unwrap() != new);
    }
}
