//! Decides which records a command produces.
//!
//! A command is described before it is applied, while the objects that it removes still have names.
//! What it changed is added afterward. Records never contain secret data, config data, or the
//! values of environment variables or labels.

use prost_types::Timestamp;

use super::{
    Run,
    deliveries::receiving_stack,
    details, fields,
    identities::describe_authority,
    line::Fields,
    log::{NewRecord, Occasion},
    sources::describe_origin,
};
use crate::{
    Change, PayloadId, State,
    access::role_name,
    current_version,
    objects::{
        AccessNote, Actor, Certificate, ChangeVersions, Confinement, CreateJoinToken, CreateNode,
        CreateUser, IssuanceState, NodeRole, RevokeCertificates, Service, StackGrant,
        VersionHistory, command::Op, give_back::Step, names, version_change::Change as Wanted,
    },
    state::{
        audit::repeats::Delivery, feature_level::RELEASE_0_5_LEVEL,
        replay_levels::AUDIT_DETAILS_LEVEL,
    },
    trust::{removal::LostTokens, unlock_key},
};

/// The records of one command, before they get their sequence numbers.
pub(crate) struct Entries {
    /// The command's `actor` field.
    actor: Fields,
    list: Vec<Entry>,
    is_report: bool,
    /// True if a client sent the command. The API limits those records for each client.
    is_from_api: bool,
    /// True if the cluster had reached [`AUDIT_DETAILS_LEVEL`] before the command.
    has_details: bool,
}

struct Entry {
    fields: Fields,
    /// The object whose change completes the record.
    changed: Option<(Object, String)>,
    /// True if the record is marked when its secret or config stays the same.
    marks_unchanged: bool,
    /// The confined stack whose allowance the record counts toward.
    stack: Option<String>,
    /// Set if the record is left out when it repeats a recent one.
    delivery: Option<Delivery>,
}

/// The kinds of objects that a record can name.
#[derive(Clone, Copy)]
pub(super) enum Object {
    Cluster,
    Config,
    Network,
    Node,
    Secret,
    Service,
    User,
}

impl Object {
    /// Returns the keys of an object's name and ID. The first is also its [`Change::kind`].
    fn keys(self) -> (&'static str, &'static str) {
        match self {
            Object::Cluster => ("cluster", "cluster_id"),
            Object::Config => ("config", "config_id"),
            Object::Network => ("network", "network_id"),
            Object::Node => ("node", "node_id"),
            Object::Secret => ("secret", "secret_id"),
            Object::Service => ("service", "service_id"),
            Object::User => ("user", "user_id"),
        }
    }

    /// Adds an object's ID, and its name if the object exists.
    pub(super) fn name<'a>(self, state: &State, id: &str, to: &'a mut Fields) -> &'a mut Fields {
        let name = match self {
            Object::Cluster => None,
            Object::Config => state.config(id).map(|it| names::config_name(it)),
            Object::Network => state.network(id).map(|it| names::network_name(it)),
            Object::Node => state.node(id).map(|it| names::node_name(it)),
            Object::Secret => state.secret(id).map(|it| names::secret_name(it)),
            Object::Service => state.service(id).map(|it| names::service_name(it)),
            Object::User => state.user(id).map(|it| it.name.as_str()),
        };
        let (name_key, id_key) = self.keys();
        to.text(name_key, name.unwrap_or_default()).text(id_key, id)
    }

    /// Returns the stack whose deployers may have written an object, even if it was released since.
    pub(super) fn stack<'a>(self, state: &'a State, id: &str) -> Option<&'a str> {
        match self {
            Object::Service => state.confining_stack(state.service(id)?.spec.as_ref()?),
            Object::Config => state.confined_owner(names::config_name(state.config(id)?)),
            Object::Secret => {
                let secret = state.secret(id)?;
                let released = secret.origin.as_ref().map(|it| it.released_stack.as_str());
                let owner = state.confined_owner(names::secret_name(secret));
                owner.or(released.filter(|stack| !stack.is_empty()))
            }
            Object::Cluster | Object::Network | Object::Node | Object::User => None,
        }
    }

    fn of_payload(is_config: bool) -> Object {
        if is_config {
            Object::Config
        } else {
            Object::Secret
        }
    }
}

impl Entries {
    /// Describes a command that is about to be applied. Returns `None` if there is no audit log.
    pub(crate) fn describe(state: &State, actor: &Actor, op: &Op) -> Option<Entries> {
        if state.audit.is_none() && !matches!(op, Op::StartAudit(_)) {
            return None;
        }
        let mut entries = Entries {
            actor: Fields::new(),
            list: Vec::new(),
            is_report: matches!(op, Op::ReportTasks(_)),
            is_from_api: actor.client.is_some(),
            has_details: state.feature_level() >= AUDIT_DETAILS_LEVEL,
        };
        entries.actor.actor(actor);
        entries.add_command(state, op);
        if entries.has_details && !entries.list.is_empty() {
            let details = details::of_command(state, op);
            for entry in &mut entries.list {
                entry.fields.0.push_str(&details.0);
            }
        }
        Some(entries)
    }

    /// Adds the join tokens that the command invalidates to its first record.
    pub(crate) fn with_lost_tokens(mut self, lost: &LostTokens) -> Entries {
        if let Some(Entry { fields, .. }) = self.list.first_mut() {
            if lost.manager_token {
                fields.text("manager_token", "replaced");
            }
            fields.list("revoked_tokens", &lost.limited);
        }
        self
    }

    /// Appends the records of a command that was applied.
    pub(crate) fn commit(
        mut self,
        state: &mut State,
        changes: &[Change],
        time: &Timestamp,
    ) -> Vec<Run> {
        for entry in &mut self.list {
            entry.complete(state, changes);
        }
        for change in changes {
            let first = self.list.len();
            self.add_deliveries(state, change, self.is_report);
            for entry in self.list[first..].iter_mut().filter(|_| self.has_details) {
                entry.stack = receiving_stack(state, change).map(str::to_owned);
            }
        }
        let records = self.list.iter().map(|entry| NewRecord {
            fields: &entry.fields,
            stack: entry.stack.as_deref(),
            delivery: entry.delivery,
        });
        let occasion = Occasion {
            time,
            dates_segments: state.enforces_versions(),
        };
        let log = state.audit.as_mut();
        log.map_or_else(Vec::new, |log| log.append_all(occasion, records))
    }

    /// The match has no wildcard, so that every new command needs a decision.
    #[rustfmt::skip]
    fn add_command(&mut self, state: &State, op: &Op) {
        use Object::{Cluster, Config, Network, Node, Secret, Service, User};
        let cluster_id = state.cluster().map_or("", |cluster| &cluster.id);
        let is_from_api = self.is_from_api;
        let mut change = |action, object, id: &str| _ = self.change(state, action, object, id);
        macro_rules! id { ($object:expr) => { $object.as_ref().map_or("", |network| &network.id) } }
        match op {
            Op::UpdateCluster(_) => change("swarm.update", Cluster, cluster_id),
            Op::CreateSecret(op) => self.add_new_secret(state, op.secret.as_ref()),
            Op::UpdateSecret(op) => _ = self.update(state, "secret.update", Secret, &op.secret_id),
            Op::RemoveSecret(op) => self.add_removed_secret(state, &op.secret_id),
            Op::PurgeSecret(op) => self.add_purge(op),
            Op::ImportSecrets(op) => self.add_import(state, op),
            Op::SetSource(op) => self.add_source(state, op.source.as_ref()),
            Op::RemoveSource(op) => _ = self.add("source.remove").text("source", &op.name),
            Op::SetSecretKeys(op) => self.add_keys(state, op.keys.as_ref()),
            Op::CreateConfig(op) => self.add_new_config(state, op.config.as_ref()),
            Op::UpdateConfig(op) => _ = self.update(state, "config.update", Config, &op.config_id),
            Op::RemoveConfig(op) => self.add_removed_config(state, &op.config_id),
            Op::ChangeVersions(op) => self.add_versions(state, op),
            Op::CreateService(op) => change("service.create", Service, id!(op.service)),
            Op::UpdateService(op) if op.rollback => change("service.rollback", Service, &op.service_id),
            Op::UpdateService(op) if op.spec.is_some() => change("service.update", Service, &op.service_id),
            Op::RemoveService(op) => change("service.remove", Service, &op.service_id),
            Op::CreateNetwork(op) => change("network.create", Network, id!(op.network)),
            Op::RemoveNetwork(op) => change("network.remove", Network, &op.network_id),
            Op::UpdateNode(op) => change("node.update", Node, &op.node_id),
            Op::CreateNode(op) => self.add_join(op),
            Op::RemoveNode(op) => self.nodes(state, "node.remove", [&op.node_id]),
            Op::RequestCertificate(op) if is_from_api => self.nodes(state, "node.renew", [&op.node_id]),
            Op::MarkForRenewal(op) if is_from_api => self.nodes(state, "node.renew", &op.node_ids),
            Op::QuarantineNodes(op) => self.nodes(state, "node.quarantine", &op.node_ids),
            Op::ApproveReturn(op) => self.nodes(state, "node.approve", [&op.node_id]),
            Op::ApproveRestored(op) => self.nodes(state, "node.approve", &op.node_ids),
            Op::GrantReturn(op) => _ = self.about(state, "node.rejoin", Node, &op.node_id).text("address", &op.addr),
            Op::MoveEngine(op) => self.nodes(state, "engine.adopt", [&op.node_id]),
            Op::StoreCertificate(op) => self.add_issuance(state, &op.node_id, op.certificate.as_ref()),
            Op::RevokeCertificates(op) => self.add_revocation(state, op),
            Op::CreateJoinToken(op) => self.add_token(op),
            Op::RevokeJoinToken(op) => _ = self.add("join_token.revoke").text("token_id", &op.token_id),
            Op::SetReturnWindow(_) => self.add_setting("ReturnWindow"),
            Op::SetSecretRollout(_) => self.add_setting("SecretRollout"),
            Op::SetNativeLimit(_) => self.add_setting("NativeTasks"),
            // The request that delivers an unlock key has its own record.
            Op::AcknowledgeKeyChange(_) if state.cluster().is_some_and(|cluster| unlock_key::is_on(cluster)) => {}
            Op::AcknowledgeKeyChange(_) => _ = self.add("autolock.dismiss"),
            Op::SetUnsavedValues(op) if is_from_api => self.nodes(state, "node.approve", &op.node_ids),
            Op::SetUnsavedValues(_) | Op::EndTrials(_) | Op::RecordImageChecks(_) => {}
            Op::SetNetworkMtu(_) => self.add_setting("NetworkMTU"),
            Op::SetPeerUnlock(_) => self.add_setting("PeerUnlock"),
            Op::RetireNetworkKeys(_) => _ = self.add("network.rotate_keys"),
            Op::RotateNetworkKeys(_) if is_from_api => _ = self.add("network.rotate_keys"),
            Op::AttachContainer(op) => {
                let network_id = op.network.as_ref().map_or("", |network| &network.target);
                let fields = self.about(state, "network.attach", Network, network_id);
                Node.name(state, &op.node_id, fields).text("container_id", &op.container_id);
            }
            Op::NoteUnlockShares(_) => _ = self.add("unlock_key.split"),
            Op::EnrolMachine(op) => self.nodes(state, "manager.enroll", [&op.node_id]),
            Op::UnlockMachine(op) => _ = self.about(state, "manager.unlock", Node, &op.node_id).text("address", &op.addr),
            Op::SetRecovery(op) if op.cause.is_none() => _ = self.add("recovery.dismiss"),
            Op::SetRecovery(op) => _ = self.add("recovery.start").text("cause", &details::word(op.cause().as_str_name())),
            Op::RecordBackup(_) => _ = self.add("backup.store"),
            Op::GiveBack(op) => _ = self.about(state, takeover_action(op.step()), Node, &op.node_id),
            Op::FinishTakeover(_) => _ = self.add("takeover.finish"),
            Op::StartAccessAuthority(_) => _ = self.add("user.ca.create"),
            Op::RotateAccessAuthority(_) => _ = self.add("user.ca.rotate"),
            Op::CreateUser(op) => self.add_user(op),
            Op::UpdateUser(op) => {
                let fields = self.about(state, "user.update", User, &op.user_id);
                fields.text("role", role_name(op.role())).list("stacks", &op.stacks);
            }
            Op::RemoveUser(op) => _ = self.about(state, "user.remove", User, &op.user_id),
            Op::IssueUserCertificate(op) => {
                let Some(issued) = &op.certificate else { return };
                let fields = self.about(state, "certificate.issue", User, &op.user_id);
                fields.serial(&issued.serial).time("not_after", issued.not_after.as_ref());
            }
            Op::RevokeUserCertificates(op) => _ = self.about(state, "certificate.revoke", User, &op.user_id).serial(&op.serial),
            Op::ConfineStack(op) => self.add_confinement(state, op.confinement.as_ref()),
            Op::ReleaseStack(op) => _ = self.add("stack.release").text("stack", &op.stack),
            Op::SetUsePolicy(op) => {
                let action = if op.is_config { "config.allow" } else { "secret.allow" };
                let fields = self.about(state, action, Object::of_payload(op.is_config), &op.object_id);
                let Some(policy) = &op.policy else { return };
                fields.list("stacks", &policy.stacks).list("services", &policy.services);
            }
            Op::SetIdentityAuthority(op) => {
                let (old, Some(new)) = (state.identity_authority(), &op.authority) else { return };
                describe_authority(self.add("identity.update"), old.map(|ca| &**ca), new);
            }
            Op::RenewIdentities(op) => _ = self.about(state, "identity.renew", Service, &op.service_id),
            Op::NoteIdentities(op) => op.services.iter().for_each(|identities| self.add_issued_identities(state, identities)),
            Op::NoteAccess(op) => op.notes.iter().for_each(|note| self.add_note(note)),
            Op::StartAudit(op) => self.add_start(state, &op.origin, None),
            Op::RotateAuditKeys(op) => self.add_start(state, &op.origin, Some("rotation")),
            Op::RetireKeys(op) => _ = self.add("keys.retire").text("cause", if op.compromised { "compromised" } else { "routine" }),
            Op::DismissExposure(_) => _ = self.add("keys.dismiss"),
            // The secrets that these commands deliver are derived from the changed tasks.
            Op::ChangeTasks(_) | Op::ReportTasks(_) | Op::OrderVersions(_) | Op::MarkUnread(_) => {}
            // Progress reports, and steps that the managers take as part of a recorded change.
            Op::UpdateService(_) | Op::RequestCertificate(_) | Op::MarkForRenewal(_)
            | Op::Bootstrap(_) | Op::ObserveNodes(_) | Op::ReturnReservations(_) | Op::NoteSigner(_)
            | Op::ExtendTrustHistory(_) | Op::RecordLeadership(_) | Op::RequireValueCheck(_)
            | Op::RecordOrder(_)
            | Op::NoteReturn(_) | Op::StartNetworks(_) | Op::RotateNetworkKeys(_)
            | Op::DetachContainer(_) | Op::OfferGate(_) | Op::TakeEngine(_)
            | Op::ConfirmUnlockKey(_) | Op::ConfirmMachine(_) => {}
        }
    }

    fn push(&mut self, fields: Fields) -> &mut Entry {
        self.list.push_mut(Entry {
            fields,
            changed: None,
            marks_unchanged: false,
            stack: None,
            delivery: None,
        })
    }

    /// Adds a record that names an object. What the managers do for a stack counts toward its
    /// allowance, because its deployers decide how often that happens.
    fn push_about(&mut self, state: &State, action: &str, object: Object, id: &str) -> &mut Entry {
        let is_limited = self.has_details && !self.is_from_api;
        let entry = self.push(self.begin(action));
        object.name(state, id, &mut entry.fields);
        if is_limited {
            entry.stack = object.stack(state, id).map(str::to_owned);
        }
        entry
    }

    fn begin(&self, action: &str) -> Fields {
        let mut fields = Fields(String::with_capacity(320));
        fields.text("action", action).0.push_str(&self.actor.0);
        fields
    }

    pub(super) fn add(&mut self, action: &str) -> &mut Fields {
        &mut self.push(self.begin(action)).fields
    }

    /// Adds a record that names an object.
    pub(super) fn about(
        &mut self,
        state: &State,
        action: &str,
        object: Object,
        id: &str,
    ) -> &mut Fields {
        &mut self.push_about(state, action, object, id).fields
    }

    /// Adds a record about a secret, unless the log has just recorded the same delivery.
    pub(super) fn unless_repeated(
        &mut self,
        state: &State,
        action: &str,
        secret_id: &str,
        delivery: Delivery,
    ) -> &mut Fields {
        let entry = self.push_about(state, action, Object::Secret, secret_id);
        entry.delivery = state.enforces_versions().then_some(delivery);
        &mut entry.fields
    }

    /// Adds a record that names an object and lists what the command changed in it.
    pub(super) fn change(
        &mut self,
        state: &State,
        action: &str,
        object: Object,
        id: &str,
    ) -> &mut Fields {
        let entry = self.push_about(state, action, object, id);
        entry.changed = Some((object, id.to_owned()));
        &mut entry.fields
    }

    /// Like [`Entries::change`], for an update of a secret or config. Every deploy sends one, even
    /// if nothing has changed.
    fn update(&mut self, state: &State, action: &str, object: Object, id: &str) -> &mut Fields {
        let entry = self.push_about(state, action, object, id);
        entry.changed = Some((object, id.to_owned()));
        entry.marks_unchanged = state.feature_level() >= RELEASE_0_5_LEVEL;
        &mut entry.fields
    }

    fn nodes<'a>(
        &mut self,
        state: &State,
        action: &str,
        ids: impl IntoIterator<Item = &'a String>,
    ) {
        for id in ids.into_iter().filter(|id| state.node(id).is_some()) {
            self.about(state, action, Object::Node, id);
        }
    }

    fn add_setting(&mut self, name: &str) {
        self.add("swarm.update").list("fields", &[name]);
    }

    pub(super) fn add_versions(&mut self, state: &State, op: &ChangeVersions) {
        for change in &op.changes {
            let (object, id) = (Object::of_payload(change.is_config), &change.object_id);
            let (verb, rejected) = match change.change {
                Some(Wanted::Data(_)) | None => ("update", None),
                Some(Wanted::Supplied(_)) => ("refresh", None),
                Some(Wanted::Rollback(_)) => ("rollback", None),
                Some(Wanted::Retry(_)) => ("retry", None),
                Some(Wanted::Keep(_)) => ("prune", None),
                Some(Wanted::Reject(version)) => ("reject", Some(version)),
                Some(Wanted::Pause(_)) => (
                    "reject",
                    Some(state.current_version(PayloadId::new(change.kind(), id))),
                ),
            };
            let action = format!("{}.{verb}", object.keys().0);
            let details = self.has_details.then(|| details::of_version_change(change));
            let fields = match rejected {
                Some(version) => self
                    .about(state, &action, object, id)
                    .number("version", version),
                None if matches!(change.change, Some(Wanted::Data(_))) => {
                    self.update(state, &action, object, id)
                }
                None => self.change(state, &action, object, id),
            };
            fields.0.push_str(&details.unwrap_or_default().0);
        }
    }

    fn add_user(&mut self, op: &CreateUser) {
        let Some(user) = &op.user else { return };
        let fields = self
            .add("user.create")
            .text("user", &user.name)
            .text("user_id", &user.id);
        fields
            .text("role", role_name(user.role()))
            .list("stacks", &user.stacks);
    }

    fn add_join(&mut self, op: &CreateNode) {
        let Some(node) = &op.node else { return };
        let fields = self.add("node.join").text("node_id", &node.id);
        fields.text("role", node_role_name(node.role()));
        if let Some(source) = &node.certificate().source {
            // This is `worker`, `manager`, or the ID of a limited token.
            fields.text("token_id", &source.token);
            fields.text("address", &source.address);
        }
    }

    fn add_issuance(&mut self, state: &State, node_id: &str, certificate: Option<&Certificate>) {
        let is_issued = |signed: &&Certificate| signed.status().state() == IssuanceState::Issued;
        let Some((issued, node)) = certificate.filter(is_issued).zip(state.node(node_id)) else {
            return;
        };
        let serial = match issued.foreign_serial.as_slice() {
            [] => &issued.serial,
            foreign => foreign,
        };
        let fields = self.about(state, "certificate.issue", Object::Node, node_id);
        fields.text("role", node_role_name(node.role()));
        fields.serial(serial);
        fields.time("not_after", issued.not_after.as_ref());
    }

    fn add_revocation(&mut self, state: &State, op: &RevokeCertificates) {
        if op.serials.is_empty() {
            self.about(state, "certificate.revoke", Object::Node, &op.node_id);
        }
        for serial in &op.serials {
            let node_id = state
                .certificate(serial)
                .map_or("", |record| &record.node_id);
            let fields = self.about(state, "certificate.revoke", Object::Node, node_id);
            fields.serial(serial);
        }
    }

    fn add_token(&mut self, op: &CreateJoinToken) {
        let Some(token) = &op.token else { return };
        let fields = self.add("join_token.create").text("token_id", &token.id);
        fields.text("role", node_role_name(token.role()));
        fields.time("not_after", token.expires_at.as_ref());
    }

    fn add_confinement(&mut self, state: &State, new: Option<&Confinement>) {
        let Some(new) = new else { return };
        let old = state
            .confinement(&new.stack)
            .map_or(&[][..], |stack| &stack.grants);
        let only_in = |these: &[StackGrant], others: &[StackGrant]| -> Vec<String> {
            let grants = these.iter().filter(|grant| !others.contains(grant));
            let kind = |grant: &StackGrant| details::word(grant.kind().as_str_name());
            grants
                .map(|grant| format!("{}={}", kind(grant), grant.value))
                .collect()
        };
        let fields = self.add("stack.confine").text("stack", &new.stack);
        fields.list("added", &only_in(&new.grants, old));
        fields.list("removed", &only_in(old, &new.grants));
    }

    fn add_note(&mut self, note: &AccessNote) {
        let mut fields = Fields::new();
        fields.text("action", &note.action);
        fields.actor(note.actor.as_ref().unwrap_or(&Actor::default()));
        fields.text("request", &note.request);
        fields.time("requested_at", note.time.as_ref());
        fields.text("denied", &note.denial);
        if note.count > 1 {
            fields.number("count", note.count.into());
        }
        self.push(fields);
    }

    fn add_start(&mut self, state: &State, origin: &str, cause: Option<&str>) {
        let fields = self.add("audit.start").text("origin", origin);
        if let Some(old) = state.audit_log() {
            fields.text("previous_origin", old.origin());
            fields.text("cause", cause.unwrap_or(old.restart_cause()));
        }
    }
}

impl Entry {
    /// Adds the changed fields, the image, and the version.
    fn complete(&mut self, state: &State, changes: &[Change]) {
        let Some((object, id)) = &self.changed else {
            return;
        };
        let (kind, fields) = (object.keys().0, &mut self.fields);
        let change = changes
            .iter()
            .find(|change| change.kind() == kind && change.id() == id);
        if self.marks_unchanged && !change.is_some_and(changes_payload) {
            fields.text("result", "unchanged");
        }
        match change {
            Some(Change::Cluster {
                old: Some(old),
                new: Some(new),
            }) => _ = fields.list("fields", &fields::of_cluster(old, new)),
            Some(Change::Node {
                old: Some(old),
                new: Some(new),
            }) => {
                let role = new.spec.as_ref().map_or(new.role(), |it| it.desired_role());
                fields.list("fields", &fields::of_node(old, new));
                fields.text("role", node_role_name(role));
            }
            Some(Change::Service {
                old,
                new: Some(new),
            }) => complete_service(fields, old.as_deref(), new),
            Some(Change::Secret {
                old,
                new: Some(new),
            }) => {
                let had_origin = old.as_ref().is_some_and(|secret| secret.origin.is_some());
                match &new.origin {
                    Some(origin) => describe_origin(fields, origin),
                    None if had_origin => _ = fields.text("driver", "none"),
                    None => {}
                }
                let old = old.as_ref().map(|old| {
                    let annotations = old.spec().annotations.as_ref();
                    (annotations, current_version(old.history.as_deref()))
                });
                complete_payload(fields, state, PayloadId::secret(&new.id), old);
            }
            Some(Change::Config {
                old,
                new: Some(new),
            }) => {
                let old = old.as_ref().map(|old| {
                    let annotations = old.spec().annotations.as_ref();
                    (annotations, current_version(old.history.as_deref()))
                });
                complete_payload(fields, state, PayloadId::config(&new.id), old);
            }
            Some(Change::Network {
                old: None,
                new: Some(new),
            }) => _ = fields.text("network", names::network_name(new)),
            _ => {}
        }
    }
}

/// Returns true if a secret or config got other labels, another version, or another origin, or if
/// an operator chose its version after a recovery.
fn changes_payload(change: &Change) -> bool {
    let choice = |history: Option<&VersionHistory>| {
        (
            current_version(history),
            history.and_then(|it| it.decided_at),
        )
    };
    match change {
        Change::Secret {
            old: Some(old),
            new: Some(new),
        } => {
            old.spec().annotations != new.spec().annotations
                || old.origin != new.origin
                || choice(old.history.as_deref()) != choice(new.history.as_deref())
        }
        Change::Config {
            old: Some(old),
            new: Some(new),
        } => {
            old.spec().annotations != new.spec().annotations
                || choice(old.history.as_deref()) != choice(new.history.as_deref())
        }
        _ => true,
    }
}

fn complete_service(fields: &mut Fields, old: Option<&Service>, new: &Service) {
    let Some(spec) = &new.spec else { return };
    match old.and_then(|old| old.spec.as_ref()) {
        Some(old) => fields.list("fields", &fields::of_service(old, spec)),
        None => fields.text("service", names::service_name(new)),
    };
    fields.text("image", &spec.task().container().image);
    fields.number("version", crate::version_of(new.meta.as_ref()));
}

/// `old` has the earlier annotations and version, unless the object is new.
fn complete_payload(
    fields: &mut Fields,
    state: &State,
    object: PayloadId<'_>,
    old: Option<(Option<&crate::objects::Annotations>, u64)>,
) {
    let Some(new) = state.payload(object) else {
        return;
    };
    let version = current_version(new.history);
    match old {
        Some((annotations, old_version)) => {
            let labels = (annotations != new.annotations).then_some("Labels");
            let data = (old_version != version).then_some("Data");
            fields.list("fields", &Vec::from_iter(labels.into_iter().chain(data)))
        }
        None => fields.text(object.kind.as_str(), names::name_of(new.annotations)),
    };
    fields.number("version", version);
}

fn node_role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    }
}

fn takeover_action(step: Step) -> &'static str {
    match step {
        Step::Confirm => "takeover.back",
        Step::Freeze => "takeover.freeze",
        Step::Cancel | Step::ForceCancel => "takeover.cancel",
    }
}
