//! Snapshots, which hold the entire state in one message.
//!
//! This is the only place where many payloads are opened together, so a snapshot can be
//! written in pieces, with only one piece in plaintext at a time. Each piece is itself a
//! `StateSnapshot` message. Decoding the pieces one by one or concatenated gives the same state.

use std::{iter, sync::Arc};

use prost::Message;
use prost_types::Timestamp;
use waxseal_secrets::Kind;

use crate::{
    PayloadId, Refusal,
    objects::{
        Ban, Cluster, Config, FormerService, LastUse, LimitedToken, Network, NetworkCursors, Node,
        Secret, Service, StateSnapshot, Task,
    },
    state::{
        State,
        access::AccessTables,
        audit::Log,
        certificates::Record,
        credentials::SealedCredentials,
        format::codec::CodecError,
        identity::IdentityTables,
        payload::StoredSecret,
        secrecy::{
            cipher::PayloadCipher,
            wiped::{Wiped, wipe},
        },
        sources::SourceTables,
        versions::{EarlierVersions, SealedData},
    },
};

/// The newest snapshot format that this binary writes and reads.
pub const SNAPSHOT_FORMAT: u32 = 1;
/// Target size of a snapshot piece in bytes. A piece ends with the object that reaches this size.
const PIECE_BYTES: usize = 256 * 1024;

/// A point-in-time copy of the state's objects, without the indexes. It is cheap to create because
/// objects and sealed payloads are shared. A snapshot is written from it while further commands are
/// applied.
pub struct FrozenState {
    cipher: Arc<dyn PayloadCipher>,
    version: u64,
    last_time: Option<Timestamp>,
    cluster: Option<Arc<Cluster>>,
    nodes: Vec<Arc<Node>>,
    secrets: Vec<StoredSecret>,
    configs: Vec<Arc<Config>>,
    earlier_versions: EarlierVersions,
    last_uses: Vec<LastUse>,
    services: Vec<Arc<Service>>,
    former_services: Vec<Arc<FormerService>>,
    tasks: Vec<Arc<Task>>,
    bans: Vec<Ban>,
    certificates: Vec<Arc<Record>>,
    join_tokens: Vec<Arc<LimitedToken>>,
    /// Each network includes its most recently allocated address.
    networks: Vec<Network>,
    network_cursors: NetworkCursors,
    credentials: SealedCredentials,
    access: AccessTables,
    identity: IdentityTables,
    sources: SourceTables,
    audit: Option<Log>,
}

impl FrozenState {
    /// Returns the encoded state in pieces, with only one piece's payloads in plaintext at a time.
    /// Concatenated, the pieces are the encoding of [`State::snapshot`].
    pub fn pieces(&self) -> impl Iterator<Item = Wiped> {
        let objects = iter::once_with(|| encode(&self.head()))
            .chain(parts(&self.nodes, |p, node| {
                p.nodes.push(Node::clone(node))
            }))
            .chain(parts(&self.secrets, |p, it| {
                p.secrets.push(self.opened(it))
            }))
            .chain(parts(&self.configs, |p, it| {
                p.configs.push(Config::clone(it))
            }))
            .chain(parts(&self.services, |p, it| {
                p.services.push(self.opened_service(it))
            }))
            .chain(parts(&self.tasks, |p, it| {
                p.tasks.push(self.opened_task(it))
            }))
            .chain(parts(&self.bans, |p, ban| p.bans.push(ban.clone())))
            .chain(parts(self.last_time, |p, time| p.last_time = Some(time)))
            .chain(parts(&self.certificates, |p, it| {
                p.certificates.push(it.to_object())
            }))
            .chain(parts(&self.join_tokens, |p, it| {
                p.join_tokens.push(LimitedToken::clone(it))
            }))
            .chain(parts(&self.networks, |p, it| p.networks.push(it.clone())))
            .chain(parts(self.cursors(), |p, it| p.network_cursors = Some(it)))
            .chain(parts(
                self.earlier_versions.opened(&*self.cipher),
                |p, it| p.earlier_versions.push(it),
            ))
            .chain(parts(&self.last_uses, |p, it| p.last_uses.push(it.clone())))
            .chain(parts(self.access.authority.as_deref(), |p, it| {
                p.access_authority = Some(it.clone())
            }))
            .chain(parts(self.identity.authority.as_deref(), |p, it| {
                p.identity_authority = Some(it.clone());
            }))
            .chain(parts(self.identity.renewals(), |p, it| {
                p.identity_renewals.push(it);
            }))
            .chain(parts(self.access.users.values(), |p, it| {
                p.users.push((**it).clone())
            }))
            .chain(parts(self.access.confinements.values(), |p, it| {
                p.confinements.push((**it).clone())
            }))
            .chain(parts(&self.audit, |p, it| {
                p.audit_log = Some(it.to_object())
            }))
            .chain(parts(self.sources.sources.values(), |p, it| {
                p.secret_sources.push((**it).clone());
            }))
            .chain(parts(self.sources.keys.as_deref(), |p, it| {
                p.secret_keys = Some(it.clone());
            }))
            .chain(parts(self.sources.opened(&*self.cipher), |p, it| {
                p.retained_values.push(it);
            }))
            .chain(parts(&self.sources.orders, |p, order| {
                p.certificate_orders.push(order.clone());
            }))
            .chain(parts(&self.former_services, |p, it| {
                p.former_services.push(FormerService::clone(it));
            }));
        gather(objects)
    }

    fn to_full_snapshot(&self) -> StateSnapshot {
        let mut whole = self.head();
        whole.nodes = self.nodes.iter().map(|node| (**node).clone()).collect();
        whole.secrets = self.secrets.iter().map(|s| self.opened(s)).collect();
        whole.configs = self.configs.iter().map(|c| (**c).clone()).collect();
        whole.services = self
            .services
            .iter()
            .map(|s| self.opened_service(s))
            .collect();
        whole.tasks = self
            .tasks
            .iter()
            .map(|task| self.opened_task(task))
            .collect();
        whole.bans.clone_from(&self.bans);
        whole.last_time = self.last_time;
        let certificates = self.certificates.iter();
        whole.certificates = certificates.map(|record| record.to_object()).collect();
        whole.join_tokens = self.join_tokens.iter().map(|t| (**t).clone()).collect();
        whole.networks.clone_from(&self.networks);
        whole.network_cursors = self.cursors();
        whole.earlier_versions = self.earlier_versions.opened(&*self.cipher).collect();
        whole.last_uses.clone_from(&self.last_uses);
        self.access.add_to(&mut whole);
        whole.identity_authority = self.identity.authority.as_deref().cloned();
        whole.identity_renewals = self.identity.renewals().collect();
        whole.audit_log = self.audit.as_ref().map(Log::to_object);
        let sources = self.sources.sources.values();
        whole.secret_sources = sources.map(|source| (**source).clone()).collect();
        whole.secret_keys = self.sources.keys.as_deref().cloned();
        whole.retained_values = self.sources.opened(&*self.cipher).collect();
        whole.certificate_orders.clone_from(&self.sources.orders);
        whole.former_services = self
            .former_services
            .iter()
            .map(|it| (**it).clone())
            .collect();
        whole
    }

    /// Returns the network allocation cursors. Returns `None` if no network was ever created, to
    /// match snapshots from earlier releases.
    fn cursors(&self) -> Option<NetworkCursors> {
        (self.network_cursors != NetworkCursors::default()).then_some(self.network_cursors)
    }

    fn head(&self) -> StateSnapshot {
        let mut head = StateSnapshot::default();
        head.format = SNAPSHOT_FORMAT;
        head.version = self.version;
        head.cluster = self.cluster.as_deref().cloned();
        head
    }

    /// Returns a copy of a service with plaintext credentials in its specs.
    fn opened_service(&self, service: &Service) -> Service {
        let mut service = service.clone();
        for spec in [&mut service.spec, &mut service.previous_spec] {
            let task = spec.as_mut().and_then(|spec| spec.task.as_mut());
            self.credentials.open_in(&*self.cipher, task);
        }
        service
    }

    /// Returns a copy of a task with plaintext credentials.
    fn opened_task(&self, task: &Task) -> Task {
        let mut task = task.clone();
        self.credentials.open_in(&*self.cipher, task.spec.as_mut());
        task
    }

    /// Returns a copy of a secret with its plaintext payload.
    fn opened(&self, stored: &StoredSecret) -> Secret {
        let mut secret = (*stored.object).clone();
        let mut payload = self.cipher.open(&stored.data.sealed);
        if let Some(spec) = &mut secret.spec {
            spec.data = std::mem::take(&mut *payload);
        }
        secret
    }
}

impl State {
    /// Returns a point-in-time copy of the objects.
    pub fn freeze(&self) -> FrozenState {
        FrozenState {
            cipher: Arc::clone(&self.cipher),
            version: self.version,
            last_time: self.last_time,
            cluster: self.cluster.clone(),
            nodes: self.nodes.values().cloned().collect(),
            secrets: self.secrets.iter().cloned().collect(),
            configs: self.configs.values().cloned().collect(),
            earlier_versions: self.earlier_versions.clone(),
            last_uses: self.last_uses.values().cloned().collect(),
            services: self.services.values().cloned().collect(),
            former_services: self.former_services.iter().cloned().collect(),
            tasks: self.tasks.values().cloned().collect(),
            bans: self.bans.iter().cloned().collect(),
            certificates: self.certificates.by_nodes().cloned().collect(),
            join_tokens: self.join_tokens.values().cloned().collect(),
            networks: self
                .networks
                .values()
                .map(|of| self.with_cursor(of))
                .collect(),
            network_cursors: self.address_book.cursors,
            credentials: self.credentials.sealed.clone(),
            access: self.access.clone(),
            identity: self.identity.clone(),
            sources: self.sources.clone(),
            audit: self.audit.clone(),
        }
    }

    fn with_cursor(&self, network: &Network) -> Network {
        Network {
            last_address: self.address_book.last_address(&network.id),
            ..network.clone()
        }
    }

    /// Returns the entire state with plaintext payloads, to be written only to the sealed snapshot
    /// file. It is wiped on drop. [`FrozenState::pieces`] uses less memory.
    pub fn snapshot(&self) -> StateSnapshot {
        self.freeze().to_full_snapshot()
    }

    /// Rebuilds the state from the result of [`State::snapshot`].
    ///
    /// # Errors
    /// Returns [`Refusal::TooNew`] for a newer format, or [`Refusal::Invalid`] if objects lack IDs
    /// or specs, or share an ID or name.
    pub fn restore(
        mut snapshot: StateSnapshot,
        cipher: Arc<dyn PayloadCipher>,
    ) -> Result<State, Refusal> {
        let mut restorer = Restorer::new(cipher);
        restorer.take(&mut snapshot)?;
        restorer.finish()
    }
}

/// Restores a state from the pieces of a snapshot.
pub struct Restorer {
    state: State,
    format: u32,
}

impl Restorer {
    /// Creates an empty restorer.
    pub fn new(cipher: Arc<dyn PayloadCipher>) -> Restorer {
        Restorer {
            state: State::new(cipher),
            format: 0,
        }
    }

    /// Adds the next piece from [`FrozenState::pieces`], or several concatenated pieces.
    ///
    /// # Errors
    /// Returns the same [`Refusal`] as [`State::restore`], or [`Refusal::Invalid`] if the bytes are
    /// not a snapshot. The restorer must not be used after an error.
    pub fn add(&mut self, piece: &[u8]) -> Result<(), Refusal> {
        let mut piece = StateSnapshot::decode(piece).map_err(|_| {
            Refusal::invalid(CodecError::Malformed { what: "snapshot" }.to_string())
        })?;
        self.take(&mut piece)
    }

    /// Returns the restored state.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] if none of the pieces contained the format.
    pub fn finish(self) -> Result<State, Refusal> {
        match self.format {
            0 => Err(malformed("format")),
            _ => Ok(self.state),
        }
    }

    fn take(&mut self, piece: &mut StateSnapshot) -> Result<(), Refusal> {
        if piece.format > SNAPSHOT_FORMAT {
            return Err(Refusal::TooNew {
                found: piece.format,
                supported: SNAPSHOT_FORMAT,
            });
        }
        if piece.format != 0 {
            self.format = piece.format;
        }
        // The state version and the snapshot format can end up in different pieces.
        if piece.version != 0 {
            self.state.version = piece.version;
        }
        if let Some(cluster) = piece.cluster.take() {
            self.state.set_cluster(cluster);
        }
        for secret in std::mem::take(&mut piece.secrets) {
            self.take_secret(secret)?;
        }
        self.take_open_objects(piece)?;
        self.state.access.take_from(piece);
        self.state.identity.take_from(piece);
        self.state.sources.take_from(piece, &*self.state.cipher);
        if let Some(log) = &piece.audit_log {
            self.state.audit = Some(Log::from_object(log).ok_or(malformed("audit log"))?);
        }
        for service in std::mem::take(&mut piece.former_services) {
            self.state.former_services.insert(service);
        }
        for ban in std::mem::take(&mut piece.bans) {
            self.state.bans.insert(ban);
        }
        if piece.last_time.is_some() {
            self.state.last_time = piece.last_time;
        }
        for record in std::mem::take(&mut piece.certificates) {
            let record = Record::from_object(record).ok_or(malformed("certificate"))?;
            if self.state.certificates.get(&record.serial).is_some() {
                return Err(malformed("certificate"));
            }
            self.state.certificates.put(record);
        }
        for token in std::mem::take(&mut piece.join_tokens) {
            let taken = self.state.join_tokens.contains_key(&token.id);
            checked_id(&token.id, taken, "join token")?;
            self.state.set_join_token(token);
        }
        // Restore networks after the objects that use their addresses. Otherwise, restoring those
        // objects would overwrite each network's last allocated address.
        for mut network in std::mem::take(&mut piece.networks) {
            let taken = self.state.networks.contains_key(&network.id);
            let id = checked_id(&network.id, taken, "network")?;
            let last = std::mem::take(&mut network.last_address);
            self.state.set_network(&id, Some(network));
            self.state.address_book.set_last_address(&id, last);
        }
        if let Some(cursors) = piece.network_cursors {
            self.state.address_book.cursors = cursors;
        }
        for last in std::mem::take(&mut piece.last_uses) {
            let kind = if last.is_config {
                Kind::Config
            } else {
                Kind::Secret
            };
            let key = (kind, last.object_id.clone());
            self.state.last_uses.insert(key, last);
        }
        for mut earlier in std::mem::take(&mut piece.earlier_versions) {
            let data = Wiped::new(std::mem::take(&mut earlier.data));
            let content = SealedData::new(&*self.state.cipher, &data);
            let contents = &mut self.state.earlier_versions;
            contents.insert(&earlier.object_id, earlier.version, content);
        }
        Ok(())
    }

    fn take_secret(&mut self, mut secret: Secret) -> Result<(), Refusal> {
        let spec = secret.spec.as_mut().ok_or(malformed("secret"))?;
        let payload = Wiped::new(std::mem::take(&mut spec.data));
        let name = crate::objects::names::secret_name(&secret);
        let taken = self
            .state
            .is_payload_taken(PayloadId::secret(&secret.id), name);
        checked_id(&secret.id, taken, "secret")?;
        self.state.set_secret(secret, Some(&payload));
        Ok(())
    }

    fn take_open_objects(&mut self, piece: &mut StateSnapshot) -> Result<(), Refusal> {
        let state = &mut self.state;
        for node in std::mem::take(&mut piece.nodes) {
            let id = checked_id(&node.id, state.nodes.contains_key(&node.id), "node")?;
            state.set_node(&id, Some(node));
        }
        for config in std::mem::take(&mut piece.configs) {
            let name = crate::objects::names::config_name(&config);
            let taken = state.is_payload_taken(PayloadId::config(&config.id), name);
            let id = checked_id(&config.id, taken, "config")?;
            state.set_config(&id, Some(config));
        }
        for mut service in std::mem::take(&mut piece.services) {
            let name = crate::objects::names::service_name(&service);
            let taken =
                state.services.contains_key(&service.id) || state.service_names.get(name).is_some();
            let id = checked_id(&service.id, taken, "service")?;
            state.seal_in_service(&mut service);
            state.set_service(&id, Some(service));
        }
        for mut task in std::mem::take(&mut piece.tasks) {
            let id = checked_id(&task.id, state.tasks.contains_key(&task.id), "task")?;
            state.import_task_spec(&mut task);
            // A decoded list may have spare capacity.
            task.addresses.shrink_to_fit();
            state.set_task(&id, Some(task));
        }
        Ok(())
    }
}

fn checked_id(id: &str, taken: bool, kind: &'static str) -> Result<String, Refusal> {
    if id.is_empty() || taken {
        return Err(malformed(kind));
    }
    Ok(id.to_owned())
}

fn malformed(part: &'static str) -> Refusal {
    Refusal::invalid(format!("malformed snapshot: {part}"))
}

/// Lazily encodes each object as a separate snapshot, using `add` to insert the object.
fn parts<T>(
    objects: impl IntoIterator<Item = T>,
    add: impl Fn(&mut StateSnapshot, T),
) -> impl Iterator<Item = Wiped> {
    objects.into_iter().map(move |object| {
        let mut part = StateSnapshot::default();
        add(&mut part, object);
        encode(&part)
    })
}

/// Encodes into an exactly sized buffer, because growing it would leave copies of payloads behind.
fn encode(piece: &StateSnapshot) -> Wiped {
    Wiped::new(piece.encode_to_vec())
}

/// Joins small parts into pieces of about [`PIECE_BYTES`].
fn gather(parts: impl Iterator<Item = Wiped>) -> impl Iterator<Item = Wiped> {
    let mut parts = parts.filter(|part| !part.is_empty());
    iter::from_fn(move || {
        let mut held = vec![parts.next()?];
        let mut bytes = held[0].len();
        while bytes < PIECE_BYTES {
            let Some(part) = parts.next() else { break };
            bytes += part.len();
            held.push(part);
        }
        let mut piece = Wiped::new(Vec::with_capacity(bytes));
        for part in &held {
            piece.extend_from_slice(part);
        }
        Some(piece)
    })
}

impl Drop for StateSnapshot {
    fn drop(&mut self) {
        for spec in self.secrets.iter_mut().filter_map(|s| s.spec.as_mut()) {
            wipe(&mut spec.data);
        }
        for earlier in &mut self.earlier_versions {
            wipe(&mut earlier.data);
        }
        if let Some(root) = self.cluster.as_mut().and_then(|c| c.root_ca.as_mut()) {
            wipe(&mut root.ca_key);
        }
        if let Some(key) = self.cluster.as_mut().and_then(|c| c.unlock_key.as_mut()) {
            wipe(&mut key.key);
        }
        if let Some(settings) = self.audit_log.as_mut().and_then(|l| l.settings.as_mut()) {
            wipe(&mut settings.signing_key);
            wipe(&mut settings.sealing_key);
        }
        for machine in self.nodes.iter_mut().filter_map(|n| n.machine.as_mut()) {
            wipe(&mut machine.secret);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        objects::Task,
        testing::{FlippingCipher, bootstrapped, create_secret, run, with_running_service},
    };

    fn restore(change: impl FnOnce(&mut StateSnapshot)) -> Result<State, Refusal> {
        let mut snapshot = with_running_service().snapshot();
        change(&mut snapshot);
        State::restore(snapshot, Arc::new(FlippingCipher))
    }

    #[test]
    fn broken_and_newer_snapshots_are_refused() {
        let newer = restore(|snapshot| snapshot.format = SNAPSHOT_FORMAT + 1);
        assert_matches!(newer.err(), Some(Refusal::TooNew { found: 2, .. }));
        let faults: [fn(&mut StateSnapshot); 7] = [
            |snapshot| snapshot.format = 0,
            |snapshot| snapshot.secrets.push(snapshot.secrets[0].clone()),
            |snapshot| snapshot.secrets[0].id.clear(),
            |snapshot| snapshot.secrets[0].spec = None,
            |snapshot| {
                let mut same_name = snapshot.services[0].clone();
                same_name.id = "other".into();
                snapshot.services.push(same_name);
            },
            |snapshot| snapshot.tasks.push(Task::default()),
            |snapshot| snapshot.nodes.push(snapshot.nodes[0].clone()),
        ];
        for (index, fault) in faults.into_iter().enumerate() {
            let refusal = restore(fault).err();
            assert_matches!(refusal, Some(Refusal::Invalid { .. }), "fault {index}");
        }
        let mut restorer = Restorer::new(Arc::new(FlippingCipher));
        assert!(restorer.add(b"\xff\xff").is_err());
    }

    #[test]
    fn restored_payloads_are_sealed() {
        let state = restore(|_| {}).unwrap();
        assert_eq!(state.secret_payload("s1").unwrap().as_slice(), b"payload");
        assert_ne!(&*state.secrets.get("s1").unwrap().data.sealed, b"payload");
        assert_eq!(state.secret_payload_bytes("s1"), Some(7));
        assert!(
            state
                .secret("s1")
                .unwrap()
                .spec
                .as_ref()
                .unwrap()
                .data
                .is_empty()
        );
    }

    /// A reader splits the snapshot wherever a chunk of the file ends.
    #[test]
    fn pieces_may_be_cut_between_any_fields() {
        let state = with_running_service();
        let whole = state.snapshot().encode_to_vec();
        let mut restorer = Restorer::new(Arc::new(FlippingCipher));
        let mut rest = whole.as_slice();
        let mut fields = 0;
        while !rest.is_empty() {
            let mut after = rest;
            let (tag, wire_type) = prost::encoding::decode_key(&mut after).unwrap();
            let context = prost::encoding::DecodeContext::default();
            prost::encoding::skip_field(wire_type, tag, &mut after, context).unwrap();
            let (field, later) = rest.split_at(rest.len() - after.len());
            restorer.add(field).unwrap();
            rest = later;
            fields += 1;
        }
        assert!(fields > 5, "{fields}");
        let restored = restorer.finish().unwrap();
        assert_eq!(restored.snapshot().encode_to_vec(), whole);
    }

    #[test]
    fn pieces_are_bounded_and_allocated_once() {
        let mut state = bootstrapped();
        for index in 0..20 {
            let name = format!("name{index}");
            run(&mut state, create_secret(&name, &name, &vec![7; 100_000])).unwrap();
        }
        let pieces: Vec<_> = state.freeze().pieces().collect();
        assert!(pieces.len() >= 7);
        for piece in &pieces {
            assert!(piece.len() < PIECE_BYTES + 101_000);
            assert_eq!(piece.capacity(), piece.len());
        }
    }
}
