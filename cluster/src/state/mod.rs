//! The replicated state and its accessors.
//!
//! Commands change the state in `apply/`. `store.rs` stores and indexes objects, and `lookup.rs`
//! resolves names and ID prefixes.

pub(crate) mod access;
pub(crate) mod activity;
pub(crate) mod address_book;
pub(crate) mod audit;
pub(crate) mod certificates;
pub(crate) mod change;
pub(crate) mod credentials;
pub(crate) mod defaults;
pub(crate) mod feature_level;
pub(crate) mod format;
pub(crate) mod former_services;
pub(crate) mod history;
pub(crate) mod identity;
pub(crate) mod index;
pub(crate) mod last_use;
mod lifetimes;
pub(crate) mod lookup;
pub(crate) mod meta;
mod native_limit;
pub(crate) mod payload;
pub(crate) mod replay_levels;
pub(crate) mod secrecy;
pub(crate) mod sources;
pub(crate) mod store;
pub(crate) mod task_index;
pub(crate) mod upgrade;
pub(crate) mod usage;
pub(crate) mod versions;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use prost_types::Timestamp;
use waxseal_secrets::Kind;
use zeroize::Zeroizing;

use crate::{
    Refusal,
    objects::{
        Cluster, Config, LimitedToken, Network, Node, Secret, Service, Task, networks::NetworkTable,
    },
    state::{
        access::AccessTables,
        activity::Activity,
        address_book::{AddressBook, SubnetUsage},
        audit::Log,
        certificates::{Certificates, Record, removed_nodes::Bans, serial_of},
        credentials::Credentials,
        former_services::FormerServices,
        identity::IdentityTables,
        index::{Groups, Names, Users},
        last_use::LastUses,
        lifetimes::LifetimeCache,
        payload::StoredSecret,
        secrecy::cipher::PayloadCipher,
        sources::{OriginIndex, Retained, SourceTables},
        task_index::TaskIndex,
        usage::Usage,
        versions::EarlierVersions,
    },
};

/// The replicated state of a cluster.
///
/// Objects and sealed payloads are shared with their readers, not copied.
#[derive(Clone)]
pub struct State {
    pub(crate) cipher: Arc<dyn PayloadCipher>,
    pub(crate) version: u64,
    pub(crate) last_time: Option<Timestamp>,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: BTreeMap<String, Arc<Node>>,
    pub(crate) secrets: BTreeSet<StoredSecret>,
    pub(crate) configs: BTreeMap<String, Arc<Config>>,
    pub(crate) earlier_versions: EarlierVersions,
    pub(crate) usage: Usage,
    pub(crate) lifetimes: LifetimeCache,
    /// The secrets and configs that have a version history.
    pub(crate) versioned: BTreeSet<(Kind, String)>,
    pub(crate) services: BTreeMap<String, Arc<Service>>,
    pub(crate) former_services: FormerServices,
    pub(crate) tasks: BTreeMap<String, Arc<Task>>,
    /// Networks by ID, including removed networks that still have tasks.
    pub(crate) networks: BTreeMap<String, Arc<Network>>,
    /// The same networks, in the form that is sent to nodes with each task.
    pub(crate) outgoing_networks: NetworkTable,
    pub(crate) removed_networks: BTreeSet<String>,
    pub(crate) network_names: Names<Network>,
    pub(crate) address_book: AddressBook,
    pub(crate) bans: Bans,
    pub(crate) certificates: Certificates,
    pub(crate) join_tokens: BTreeMap<String, Arc<LimitedToken>>,
    /// IDs of limited tokens with a reserved use, by the node that holds the reservation.
    pub(crate) reserving: BTreeMap<String, String>,
    pub(crate) secret_names: Names<Secret>,
    pub(crate) config_names: Names<Config>,
    pub(crate) service_names: Names<Service>,
    pub(crate) hostnames: Groups,
    /// Nodes by the digest of the key in their latest certificate request.
    pub(crate) node_keys: Groups,
    pub(crate) task_index: TaskIndex,
    pub(crate) activity: Activity,
    pub(crate) secret_users: Users,
    pub(crate) config_users: Users,
    pub(crate) last_uses: LastUses,
    pub(crate) credentials: Credentials,
    pub(crate) access: AccessTables,
    pub(crate) identity: IdentityTables,
    pub(crate) sources: SourceTables,
    pub(crate) with_origin: OriginIndex,
    pub(crate) audit: Option<Log>,
}

impl State {
    /// Creates the empty state that precedes the first command.
    pub fn new(cipher: Arc<dyn PayloadCipher>) -> State {
        State {
            cipher,
            version: 0,
            last_time: None,
            cluster: None,
            nodes: BTreeMap::new(),
            secrets: BTreeSet::new(),
            configs: BTreeMap::new(),
            earlier_versions: EarlierVersions::default(),
            usage: Usage::default(),
            lifetimes: LifetimeCache::default(),
            versioned: BTreeSet::new(),
            services: BTreeMap::new(),
            former_services: FormerServices::default(),
            tasks: BTreeMap::new(),
            networks: BTreeMap::new(),
            outgoing_networks: NetworkTable::new(),
            removed_networks: BTreeSet::new(),
            network_names: Names::default(),
            address_book: AddressBook::default(),
            bans: Bans::default(),
            certificates: Certificates::default(),
            join_tokens: BTreeMap::new(),
            reserving: BTreeMap::new(),
            secret_names: Names::default(),
            config_names: Names::default(),
            service_names: Names::default(),
            hostnames: Groups::default(),
            node_keys: Groups::default(),
            task_index: TaskIndex::default(),
            activity: Activity::default(),
            secret_users: Users::default(),
            config_users: Users::default(),
            last_uses: LastUses::new(),
            credentials: Credentials::default(),
            access: AccessTables::default(),
            identity: IdentityTables::default(),
            sources: SourceTables::default(),
            with_origin: OriginIndex::new(),
            audit: None,
        }
    }

    /// Returns the counter that object versions are taken from.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the time of the last applied command, or `None` if there hasn't been one.
    pub fn last_time(&self) -> Option<&Timestamp> {
        self.last_time.as_ref()
    }

    /// Returns the cluster object, or `None` before the bootstrap command.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// Returns all nodes, ordered by ID.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// Returns the node with this full ID.
    pub fn node(&self, id: &str) -> Option<&Arc<Node>> {
        self.nodes.get(id)
    }

    /// Returns the node whose latest certificate request contains the key with this digest.
    pub fn node_by_public_key(&self, digest: &[u8]) -> Option<&Arc<Node>> {
        self.node(self.node_keys.get(&hex::encode(digest)).next()?)
    }

    /// Returns true if a node was removed and one of its certificates could still be valid.
    pub fn is_banned(&self, node_id: &str) -> bool {
        self.bans.get(node_id).is_some()
    }

    /// Returns the record of the certificate with this serial number.
    pub fn certificate(&self, serial: &[u8]) -> Option<&Arc<Record>> {
        self.certificates.get(&serial_of(serial)?)
    }

    /// Returns all certificate records, ordered by serial number.
    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.certificates.iter()
    }

    /// Returns a node's certificate records in request order.
    pub fn certificates_of(&self, node_id: &str) -> impl DoubleEndedIterator<Item = &Arc<Record>> {
        self.certificates.of_node(node_id)
    }

    /// Returns when the cluster regained a manager, in seconds since the Unix epoch. Returns `None`
    /// unless all managers were recently offline long enough for their certificates to expire.
    pub fn managed_since(&self, now: i64) -> Option<i64> {
        self.certificates.managed_since(now)
    }

    /// Returns all limited tokens, ordered by ID.
    pub fn join_tokens(&self) -> impl Iterator<Item = &Arc<LimitedToken>> {
        self.join_tokens.values()
    }

    /// Returns the limited token with this full ID.
    pub fn join_token(&self, id: &str) -> Option<&Arc<LimitedToken>> {
        self.join_tokens.get(id)
    }

    /// Returns true if any limited token has an expired reservation or can be deleted at `now`
    /// (seconds since the Unix epoch).
    pub fn has_overdue_join_tokens(&self, now: i64) -> bool {
        self.join_tokens.values().any(|token| token.is_overdue(now))
    }

    /// Checks whether a limited token allows a join at `now` (seconds since the Unix epoch). The
    /// same check runs again when the join is applied.
    ///
    /// # Errors
    /// Returns a [`Refusal`] with the reason to give the joining node.
    pub fn check_join(&self, token_id: &str, address: IpAddr, now: i64) -> Result<(), Refusal> {
        self.admit_join(token_id, Some(address), now).map(drop)
    }

    /// Returns all secrets, without their payloads.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.secrets.iter().map(|stored| &stored.object)
    }

    /// Returns the secret with this full ID, without its payload.
    pub fn secret(&self, id: &str) -> Option<&Arc<Secret>> {
        self.secrets.get(id).map(|stored| &stored.object)
    }

    /// Returns a secret's plaintext payload for sending.
    pub fn secret_payload(&self, id: &str) -> Option<Zeroizing<Vec<u8>>> {
        let stored = self.secrets.get(id)?;
        Some(self.cipher.open(&stored.data.sealed))
    }

    /// Returns the size of a secret's payload in bytes without opening it.
    pub fn secret_payload_bytes(&self, id: &str) -> Option<usize> {
        self.secrets.get(id).map(|stored| stored.data.bytes)
    }

    /// Returns a warning for the operator if the cipher's key isn't fully protected.
    pub fn cipher_weakness(&self) -> Option<&'static str> {
        self.cipher.weakness()
    }

    /// Returns the total size in bytes of all sealed payloads, earlier versions, and credentials.
    pub fn sealed_bytes(&self) -> usize {
        let secrets = self.secrets.iter().map(|stored| stored.data.sealed.len());
        let retained = self.sources.retained.values();
        (secrets.chain(
            retained
                .flat_map(Retained::all_data)
                .map(|data| data.sealed.len()),
        ))
        .sum::<usize>()
            + self.earlier_versions.sealed_bytes()
            + self.credentials.sealed.bytes()
    }

    /// Returns all configs, including their data.
    pub fn configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.configs.values()
    }

    /// Returns the config with this full ID.
    pub fn config(&self, id: &str) -> Option<&Arc<Config>> {
        self.configs.get(id)
    }

    /// Returns all services.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Returns the service with this full ID.
    pub fn service(&self, id: &str) -> Option<&Arc<Service>> {
        self.services.get(id)
    }

    /// Returns all networks except the engines' built-in ones.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values().filter(|network| !network.is_removed)
    }

    /// Returns the network with this full ID.
    pub fn network(&self, id: &str) -> Option<&Arc<Network>> {
        self.networks.get(id).filter(|network| !network.is_removed)
    }

    /// Returns the routing mesh network, if there is one.
    pub fn ingress_network(&self) -> Option<&Arc<Network>> {
        self.network(self.address_book.ingress.as_deref()?)
    }

    /// Returns the address usage of each of a network's subnets.
    pub fn subnet_usage(&self, network: &Network) -> Vec<SubnetUsage> {
        self.address_book.usage(&network.id)
    }

    /// Returns all tasks.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// Returns the task with this full ID.
    pub fn task(&self, id: &str) -> Option<&Arc<Task>> {
        self.tasks.get(id)
    }

    /// Returns the tasks assigned to a node, ordered by ID.
    pub fn tasks_of_node(&self, node_id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.task_index.by_node.get(node_id)
    }

    /// Returns a service's tasks, ordered by ID.
    pub fn tasks_of_service(&self, service_id: &str) -> impl Iterator<Item = &Arc<Task>> {
        let tasks = self.task_index.by_service.get(service_id);
        tasks.take_while(|task| !task.service_id.is_empty())
    }
}
