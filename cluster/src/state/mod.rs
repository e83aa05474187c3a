//! The replicated state: what it holds and how it is read.
//!
//! Commands change it in `apply/`, objects are put in place and indexed in
//! `store.rs`, names and prefixes are resolved in `lookup.rs`.

pub(crate) mod address_book;
pub(crate) mod certificates;
pub(crate) mod change;
pub(crate) mod credentials;
pub(crate) mod defaults;
pub(crate) mod feature_level;
pub(crate) mod format;
pub(crate) mod history;
pub(crate) mod index;
pub(crate) mod last_use;
pub(crate) mod lookup;
pub(crate) mod meta;
pub(crate) mod payload;
pub(crate) mod removed_nodes;
pub(crate) mod secrecy;
pub(crate) mod store;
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
        Cluster, Config, LimitedToken, Network, Node, Secret, Service, Task, names,
        networks::NetworkTable,
    },
    state::{
        address_book::{AddressBook, SubnetUsage},
        certificates::{Certificates, Record, serial_of},
        credentials::Credentials,
        index::{Groups, Names, Users},
        last_use::LastUses,
        removed_nodes::Bans,
        secrecy::vault::Vault,
        versions::{EarlierVersions, SealedData},
    },
};

/// The replicated state of a cluster.
///
/// Objects and sealed payloads are shared with their readers, not copied.
#[derive(Clone)]
pub struct State {
    pub(crate) vault: Arc<dyn Vault>,
    pub(crate) version: u64,
    pub(crate) last_time: Option<Timestamp>,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: BTreeMap<String, Arc<Node>>,
    pub(crate) secrets: BTreeMap<String, StoredSecret>,
    pub(crate) configs: BTreeMap<String, Arc<Config>>,
    pub(crate) earlier_versions: EarlierVersions,
    /// The secrets and configs with a history.
    pub(crate) versioned: BTreeSet<(Kind, String)>,
    pub(crate) services: BTreeMap<String, Arc<Service>>,
    pub(crate) tasks: BTreeMap<String, Arc<Task>>,
    /// Networks by id, with those that were removed while tasks were in them.
    pub(crate) networks: BTreeMap<String, Arc<Network>>,
    /// The same in the form that is sent to nodes with each task.
    pub(crate) outgoing_networks: NetworkTable,
    pub(crate) removed_networks: BTreeSet<String>,
    pub(crate) network_names: Names,
    pub(crate) address_book: AddressBook,
    pub(crate) bans: Bans,
    pub(crate) certificates: Certificates,
    pub(crate) join_tokens: BTreeMap<String, Arc<LimitedToken>>,
    /// Limited tokens with a reserved use, by the node that it is reserved for.
    pub(crate) reserving: BTreeMap<String, String>,
    pub(crate) secret_names: Names,
    pub(crate) config_names: Names,
    pub(crate) service_names: Names,
    pub(crate) hostnames: Groups,
    /// Nodes by the digest of the key in their latest certificate request.
    pub(crate) node_keys: Groups,
    pub(crate) tasks_by_node: Groups,
    pub(crate) tasks_by_service: Groups,
    pub(crate) secret_users: Users,
    pub(crate) config_users: Users,
    pub(crate) last_uses: LastUses,
    pub(crate) credentials: Credentials,
}

/// A secret: its object, whose data is empty, and its payload as the vault sealed it.
#[derive(Clone)]
pub(crate) struct StoredSecret {
    pub(crate) object: Arc<Secret>,
    pub(crate) data: SealedData,
}

impl State {
    /// An empty state, before the first command.
    pub fn new(vault: Arc<dyn Vault>) -> State {
        State {
            vault,
            version: 0,
            last_time: None,
            cluster: None,
            nodes: BTreeMap::new(),
            secrets: BTreeMap::new(),
            configs: BTreeMap::new(),
            earlier_versions: EarlierVersions::default(),
            versioned: BTreeSet::new(),
            services: BTreeMap::new(),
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
            tasks_by_node: Groups::default(),
            tasks_by_service: Groups::default(),
            secret_users: Users::default(),
            config_users: Users::default(),
            last_uses: LastUses::new(),
            credentials: Credentials::default(),
        }
    }

    /// The counter that object versions come from.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The time of the last applied command; absent before the first.
    pub fn last_time(&self) -> Option<&Timestamp> {
        self.last_time.as_ref()
    }

    /// The cluster object; absent before the bootstrap command.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// All nodes, ordered by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.values()
    }

    /// A node by its full id.
    pub fn node(&self, id: &str) -> Option<&Arc<Node>> {
        self.nodes.get(id)
    }

    /// The node whose latest certificate request contains the key with this digest.
    pub fn node_by_public_key(&self, digest: &[u8]) -> Option<&Arc<Node>> {
        self.node(self.node_keys.of(&names::digest_hex(digest)).next()?)
    }

    /// Returns true if a node was removed and one of its certificates could still be valid.
    pub fn is_banned(&self, node_id: &str) -> bool {
        self.bans.get(node_id).is_some()
    }

    /// The certificate with a serial, if it is on record.
    pub fn certificate(&self, serial: &[u8]) -> Option<&Arc<Record>> {
        self.certificates.get(&serial_of(serial)?)
    }

    /// All certificates on record, by serial.
    pub fn certificates(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.certificates.iter()
    }

    /// A node's certificates on record, in the order of their requests.
    pub fn certificates_of(&self, node_id: &str) -> impl DoubleEndedIterator<Item = &Arc<Record>> {
        self.certificates.of_node(node_id)
    }

    /// The time, in seconds since the Unix epoch, since which the cluster has managers again.
    /// `None` unless all managers were off recently, for so long that all their certificates
    /// expired.
    pub fn managed_since(&self, now: i64) -> Option<i64> {
        self.certificates.managed_since(now)
    }

    /// All join tokens with limits, by id.
    pub fn join_tokens(&self) -> impl Iterator<Item = &Arc<LimitedToken>> {
        self.join_tokens.values()
    }

    /// A join token with limits by its full id.
    pub fn join_token(&self, id: &str) -> Option<&Arc<LimitedToken>> {
        self.join_tokens.get(id)
    }

    /// Returns true if limited tokens have reservations that expired or can be deleted at `now`
    /// (seconds since the Unix epoch).
    pub fn has_overdue_join_tokens(&self, now: i64) -> bool {
        self.join_tokens.values().any(|token| token.is_overdue(now))
    }

    /// Checks whether a limited token admits a join at `now` (seconds since the Unix epoch). The
    /// same check decides when the join is applied.
    ///
    /// # Errors
    /// [`Refusal`] with the reason for the joiner.
    pub fn check_join(&self, token_id: &str, address: IpAddr, now: i64) -> Result<(), Refusal> {
        self.admit_join(token_id, Some(address), now).map(drop)
    }

    /// All secrets, without payloads.
    pub fn secrets(&self) -> impl Iterator<Item = &Arc<Secret>> {
        self.secrets.values().map(|stored| &stored.object)
    }

    /// A secret by its full id, without payload.
    pub fn secret(&self, id: &str) -> Option<&Arc<Secret>> {
        self.secrets.get(id).map(|stored| &stored.object)
    }

    /// A secret's payload, opened for sending.
    pub fn secret_payload(&self, id: &str) -> Option<Zeroizing<Vec<u8>>> {
        let stored = self.secrets.get(id)?;
        Some(self.vault.open(&stored.data.sealed))
    }

    /// The size of a secret's payload in bytes, known without opening it.
    pub fn secret_payload_bytes(&self, id: &str) -> Option<usize> {
        self.secrets.get(id).map(|stored| stored.data.bytes)
    }

    /// A weakness of the vault that the operator should know about.
    pub fn vault_weakness(&self) -> Option<&'static str> {
        self.vault.weakness()
    }

    /// Total size in bytes of the sealed payloads, those of earlier versions included, and credentials.
    pub fn sealed_bytes(&self) -> usize {
        let secrets = self.secrets.values().map(|stored| stored.data.sealed.len());
        secrets.sum::<usize>()
            + self.earlier_versions.sealed_bytes()
            + self.credentials.sealed.bytes()
    }

    /// All configs, with their data.
    pub fn configs(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.configs.values()
    }

    /// A config by its full id.
    pub fn config(&self, id: &str) -> Option<&Arc<Config>> {
        self.configs.get(id)
    }

    /// All services.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// A service by its full id.
    pub fn service(&self, id: &str) -> Option<&Arc<Service>> {
        self.services.get(id)
    }

    /// All networks but the engines' own.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.values().filter(|network| !network.is_removed)
    }

    /// A network by its full id.
    pub fn network(&self, id: &str) -> Option<&Arc<Network>> {
        self.networks.get(id).filter(|network| !network.is_removed)
    }

    /// The network of the routing mesh, if there is one.
    pub fn ingress_network(&self) -> Option<&Arc<Network>> {
        self.network(self.address_book.ingress.as_deref()?)
    }

    /// The use of each subnet of a network.
    pub fn subnet_usage(&self, network: &Network) -> Vec<SubnetUsage> {
        self.address_book.usage(&network.id)
    }

    /// All tasks.
    pub fn tasks(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.values()
    }

    /// A task by its full id.
    pub fn task(&self, id: &str) -> Option<&Arc<Task>> {
        self.tasks.get(id)
    }

    /// The tasks assigned to a node, by id.
    pub fn tasks_of_node(&self, node_id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_by_node
            .of(node_id)
            .filter_map(|id| self.tasks.get(id))
    }

    /// The tasks of a service, by id.
    pub fn tasks_of_service(&self, service_id: &str) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks_by_service
            .of(service_id)
            .filter_map(|id| self.tasks.get(id))
    }
}
