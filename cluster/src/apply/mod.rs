//! Applies commands. Every replica runs this code on the same commands in the same order and
//! reaches the same state.
//!
//! A handler validates before it changes anything, so a rejected command leaves the state
//! unchanged. Commands with many independent parts (task changes, task reports, and node
//! observations) are never rejected because of one part. An outdated part is skipped and counted.

mod access;
mod attachment;
mod backup;
mod cluster;
mod deployed;
mod effect;
mod engine;
mod identity;
mod network;
mod node;
mod payload;
#[cfg(test)]
mod properties;
mod recovery;
mod restored;
mod rollout;
mod service;
mod takeover;
mod task;
mod trust;
mod unlock;
mod versions;

pub use restored::{FirstManager, RestoredRoot};
pub use takeover::Successor;
pub use task::bound_task_status;
pub use trust::records::{MAX_LIVE_CERTIFICATES, UNASKED_RENEWAL_SECS};

use crate::{
    PayloadId, Refusal, Wiped,
    apply::effect::Effect,
    audit::Entries,
    objects::{Actor, Command, command::Op},
    state::{State, change::Applied, format::codec::COMMAND_FORMAT, meta::Stamp},
    trust::floor::distrusts_manager,
};

impl State {
    /// Applies a command atomically.
    ///
    /// Increments the state's version and assigns it to every object that the command changed. Then
    /// drops any bans that have expired as of the command's time.
    ///
    /// # Errors
    /// Returns [`Refusal`] and leaves the state unchanged. A replica that gets [`Refusal::TooNew`]
    /// must stop, because it can't apply a command that the others apply.
    pub fn apply(&mut self, command: Command) -> Result<Applied, Refusal> {
        let stamp = self.check_command_header(&command)?;
        let token_secret = Wiped::new(command.manager_token_secret);
        let Some(op) = command.op else {
            // An unknown operation decodes to `None`.
            return Err(Refusal::TooNew {
                found: command.format.max(COMMAND_FORMAT + 1),
                supported: COMMAND_FORMAT,
            });
        };
        if self.cluster.is_none() && !matches!(op, Op::Bootstrap(_)) {
            return Err(Refusal::precondition("the cluster does not exist yet")
                .hint("its first command must create it"));
        }
        self.check_not_frozen(&op)?;
        let actor = command.actor.unwrap_or_default();
        self.authorize(&actor, &op, stamp.time.seconds)?;
        let lost = self.lost_tokens(&op, stamp.time.seconds);
        let manager_token = self.next_manager_token(&lost, &token_secret)?;
        let entries = Entries::describe(self, &actor, &op).map(|it| it.with_lost_tokens(&lost));
        let watch = self.watch_keys(&op);
        self.record_activity(&op);
        let mut effect = self.dispatch(op, &actor, &stamp)?;
        (effect.changes).extend(self.invalidate_tokens(&lost, manager_token, &stamp));
        if effect.changes.iter().any(distrusts_manager) {
            self.record_former_manager();
        }
        if let Some(watch) = watch {
            self.track_keys(watch, &effect.changes, &stamp);
        }
        self.version = stamp.version;
        self.last_time = Some(stamp.time);
        self.bans.expire(&stamp.time);
        self.prune_certificate_records(&stamp.time);
        self.forget_removed_networks();
        self.record_last_uses(&effect.changes, stamp.time);
        let audit = entries.map(|entries| entries.commit(self, &effect.changes, &stamp.time));
        Ok(Applied {
            version: stamp.version,
            changes: effect.changes,
            skipped: effect.skipped,
            current_versions: effect.current_versions,
            audit: audit.unwrap_or_default(),
        })
    }

    fn check_command_header(&self, command: &Command) -> Result<Stamp, Refusal> {
        if command.format > COMMAND_FORMAT {
            return Err(Refusal::TooNew {
                found: command.format,
                supported: COMMAND_FORMAT,
            });
        }
        if command.format == 0 {
            return Err(Refusal::missing("format"));
        }
        Ok(Stamp {
            version: self.version + 1,
            time: command.time.ok_or(Refusal::missing("time"))?,
        })
    }

    fn dispatch(&mut self, op: Op, actor: &Actor, stamp: &Stamp) -> Result<Effect, Refusal> {
        let author = self.author(actor, &op);
        match op {
            Op::Bootstrap(op) => self.bootstrap(*op, stamp),
            Op::UpdateCluster(op) => self.update_cluster(*op, stamp),
            Op::CreateNode(op) => self.create_node(*op, stamp),
            Op::UpdateNode(op) => self.update_node(op, stamp),
            Op::RemoveNode(op) => self.remove_node(op, stamp),
            Op::RequestCertificate(op) => self.request_certificate(op, actor, stamp),
            Op::StoreCertificate(op) => self.store_certificate(op, stamp),
            Op::ObserveNodes(op) => Ok(self.observe_nodes(op, stamp)),
            Op::CreateSecret(op) => self.create_secret(op, author, stamp),
            Op::UpdateSecret(op) => self.update_payload(op.into(), &author, stamp),
            Op::RemoveSecret(op) => self.remove_and_retain(PayloadId::secret(&op.secret_id), stamp),
            Op::PurgeSecret(op) => self.purge_secret(&op, stamp),
            Op::ImportSecrets(op) => self.import_secrets(op, &author, stamp),
            Op::SetSource(op) => self.set_source(op, stamp),
            Op::RemoveSource(op) => self.remove_source(&op),
            Op::SetSecretKeys(op) => self.set_secret_keys(op),
            Op::RecordOrder(op) => self.record_order(op).map(|()| Effect::default()),
            Op::CreateConfig(op) => self.create_config(op, author, stamp),
            Op::UpdateConfig(op) => self.update_payload(op.into(), &author, stamp),
            Op::RemoveConfig(op) => self.remove_and_retain(PayloadId::config(&op.config_id), stamp),
            Op::CreateService(op) => self.create_service(*op, stamp),
            Op::UpdateService(op) => self.update_service(op, stamp),
            Op::RemoveService(op) => self.remove_service(&op, stamp),
            Op::ChangeTasks(op) => Ok(self.change_tasks(op, stamp)),
            Op::ReportTasks(op) => Ok(self.report_tasks(op, stamp)),
            Op::MarkForRenewal(op) => Ok(self.mark_for_renewal(op, actor, stamp)),
            Op::QuarantineNodes(op) => Ok(self.quarantine_nodes(&op, stamp)),
            Op::RevokeCertificates(op) => self.revoke_certificates(op, actor, stamp),
            Op::CreateJoinToken(op) => self.create_join_token(op, actor, stamp),
            Op::RevokeJoinToken(op) => self.revoke_join_token(&op, stamp),
            Op::ReturnReservations(_) => Ok(self.return_reservations(stamp)),
            Op::ExtendTrustHistory(op) => self.extend_trust_history(op),
            Op::NoteSigner(op) => self.record_signer(op),
            Op::GrantReturn(op) => self.grant_rejoin(op, stamp),
            Op::NoteReturn(op) => self.record_rejoin(op, stamp),
            Op::ApproveReturn(op) => self.approve_rejoin(op, stamp),
            Op::SetReturnWindow(op) => self.set_rejoin_window(&op, stamp),
            Op::StartNetworks(op) => self.start_networks(op, stamp),
            Op::CreateNetwork(op) => self.create_network(op, stamp),
            Op::RemoveNetwork(op) => self.remove_network(&op),
            Op::RotateNetworkKeys(op) => self.rotate_network_keys(op, stamp),
            Op::RetireNetworkKeys(_) => self.retire_network_keys(),
            Op::AttachContainer(op) => self.attach_container(op, stamp),
            Op::DetachContainer(op) => self.detach_container(&op),
            Op::SetNetworkMtu(op) => self.set_network_mtu(op, stamp),
            Op::MoveEngine(op) => self.move_engine(op),
            Op::OfferGate(op) => self.offer_gate(op),
            Op::TakeEngine(op) => self.take_engine(&op, stamp),
            Op::ApproveRestored(op) => self.approve_restored(&op, stamp),
            Op::GiveBack(op) => self.give_back(op),
            Op::FinishTakeover(_) => self.finish_takeover(),
            Op::SetRecovery(op) => self.set_recovery(op, stamp),
            Op::RecordBackup(op) => self.record_backup(op, stamp),
            Op::SetSecretRollout(op) => self.set_secret_rollout(op),
            Op::SetNativeLimit(op) => self.set_native_limit(op),
            Op::EndTrials(op) => self.end_trials(&op),
            Op::MarkUnread(op) => self.mark_unread(&op),
            Op::RecordImageChecks(op) => Ok(self.record_image_checks(op)),
            Op::SetUnsavedValues(op) => Ok(self.set_unsaved_values(&op, stamp)),
            Op::RequireValueCheck(op) => Ok(self.check_values_of(&op, stamp)),
            Op::RecordLeadership(op) => self.record_leadership(op).map(|()| Effect::default()),
            Op::ChangeVersions(op) => self.change_versions(op, &author, stamp),
            Op::OrderVersions(op) => Ok(self.order_versions(op, stamp)),
            Op::NoteUnlockShares(op) => self.record_unlock_shares(&op, stamp),
            Op::SetPeerUnlock(op) => self.set_peer_unlock(op, stamp),
            Op::EnrolMachine(op) => self.enroll_machine(op, stamp),
            Op::UnlockMachine(op) => self.unlock_machine(op, stamp),
            Op::ConfirmUnlockKey(op) => self.confirm_unlock_key(&op),
            Op::AcknowledgeKeyChange(op) => self.acknowledge_key_change(op),
            Op::ConfirmMachine(op) => self.confirm_machine(&op, stamp),
            Op::StartAccessAuthority(op) => self.start_access_authority(op),
            Op::RotateAccessAuthority(op) => self.rotate_access_authority(op, stamp),
            Op::CreateUser(op) => self.create_user(op, stamp),
            Op::UpdateUser(op) => self.update_user(op, stamp),
            Op::RemoveUser(op) => self.remove_user(&op),
            Op::IssueUserCertificate(op) => self.issue_user_certificate(op, stamp),
            Op::RevokeUserCertificates(op) => self.revoke_user_certificates(&op, stamp),
            Op::ConfineStack(op) => self.confine_stack(op, stamp),
            Op::ReleaseStack(op) => self.release_stack(&op, stamp),
            Op::SetUsePolicy(op) => self.set_use_policy(op, stamp),
            Op::StartAudit(op) => self.start_audit(&op).map(|()| Effect::default()),
            Op::RotateAuditKeys(op) => self.rotate_audit_keys(&op).map(|()| Effect::default()),
            Op::RetireKeys(op) => self.start_key_rotation(op).map(|()| Effect::default()),
            Op::DismissExposure(_) => self.dismiss_exposure().map(|()| Effect::default()),
            Op::SetIdentityAuthority(op) => self.set_identity_authority(op, stamp),
            Op::RenewIdentities(op) => self.renew_identities(op, stamp),
            Op::NoteAccess(_) | Op::NoteIdentities(_) => Ok(Effect::default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, sync::Arc};

    use super::*;
    use crate::{
        objects::{RemoveSecret, StateSnapshot},
        state::secrecy::cipher::PlainCipher,
        testing::{at, bootstrap, bootstrapped, command, create_secret, run},
    };

    fn refused(state: &mut State, command: Command) -> Refusal {
        let before = state.snapshot();
        let refusal = state.apply(command).unwrap_err();
        assert_eq!(
            state.snapshot(),
            before,
            "a refused command changed the state"
        );
        refusal
    }

    #[test]
    fn newer_formats_and_unknown_operations_stop_the_binary() {
        let mut state = bootstrapped();
        let op = create_secret("s1", "db", b"x");
        let mut newer = command(1000, op);
        newer.format = COMMAND_FORMAT + 1;
        let too_new = Refusal::TooNew {
            found: COMMAND_FORMAT + 1,
            supported: COMMAND_FORMAT,
        };
        assert_eq!(refused(&mut state, newer), too_new);
        let mut unknown = command(1000, create_secret("s1", "db", b"x"));
        unknown.op = None;
        assert_eq!(refused(&mut state, unknown), too_new);
    }

    #[test]
    fn commands_without_head() {
        let mut state = bootstrapped();
        let mut no_format = command(1000, create_secret("s1", "db", b"x"));
        no_format.format = 0;
        assert_matches!(refused(&mut state, no_format), Refusal::Invalid { .. });
        let mut no_time = command(1000, create_secret("s1", "db", b"x"));
        no_time.time = None;
        assert_matches!(refused(&mut state, no_time), Refusal::Invalid { .. });
    }

    #[test]
    fn operations_without_their_parts_are_invalid() {
        let mut state = bootstrapped();
        let hollow = [
            Op::CreateSecret(Default::default()),
            Op::CreateConfig(Default::default()),
            Op::CreateService(Default::default()),
            Op::CreateNode(Default::default()),
            Op::UpdateCluster(Default::default()),
            Op::UpdateSecret(Default::default()),
            Op::UpdateConfig(Default::default()),
            Op::RequestCertificate(Default::default()),
            Op::StoreCertificate(Default::default()),
        ];
        for op in hollow {
            let kind = op.kind();
            let refusal = refused(&mut state, command(1000, op));
            assert_matches!(refusal, Refusal::Invalid { .. }, "{kind}: {refusal}");
        }
    }

    #[test]
    fn only_bootstrap_works_without_a_cluster() {
        let mut state = State::new(Arc::new(PlainCipher));
        let refusal = refused(&mut state, command(1, create_secret("s1", "db", b"x")));
        assert_matches!(refusal, Refusal::Precondition { .. });
        assert_eq!(state.snapshot(), {
            let mut empty = StateSnapshot::default();
            empty.format = crate::SNAPSHOT_FORMAT;
            empty
        });
    }

    #[test]
    fn a_cluster_is_created_once() {
        let mut state = bootstrapped();
        let refusal = refused(&mut state, command(1, bootstrap()));
        assert_matches!(refusal, Refusal::Precondition { .. });
    }

    #[test]
    fn versions_and_times_come_from_the_command() {
        let mut state = bootstrapped();
        assert_eq!(state.version(), 1);
        let applied = state
            .apply(command(77, create_secret("s1", "db", b"x")))
            .unwrap();
        assert_eq!((applied.version, state.version()), (2, 2));
        let meta = state.secret("s1").unwrap().meta.unwrap();
        assert_eq!(meta.version.unwrap().index, 2);
        assert_eq!(
            (meta.created_at, meta.updated_at),
            (Some(at(77)), Some(at(77)))
        );
        assert_eq!(state.last_time(), Some(&at(77)));
        // A rejected command doesn't increment the version.
        let missing = Op::RemoveSecret(RemoveSecret {
            secret_id: "none".into(),
        });
        run(&mut state, missing).unwrap_err();
        assert_eq!(state.version(), 2);
    }
}
