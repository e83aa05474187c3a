//! Setters for state objects. Only these modify the maps and indexes, which keeps them consistent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use waxseal_secrets::Kind;

use crate::{
    objects::{
        Cluster, Config, LimitedToken, Network, NetworkAddress, Node, PortConfig, Secret, Service,
        Shared, Task, TaskSpec, TaskState, names,
        networks::{PREDEFINED, is_ingress},
        references,
    },
    state::{
        State, address_book::subnet, change::Change, credentials::handle_of, index::User,
        payload::StoredSecret, versions::SealedData,
    },
};

/// Each setter replaces an object, or removes it if `new` is `None`, and returns the change. The
/// caller must have checked that the name is available.
impl State {
    pub(crate) fn set_cluster(&mut self, new: Cluster) -> Change {
        self.touch_all_services();
        let new = Some(Arc::new(new));
        let old = std::mem::replace(&mut self.cluster, new.clone());
        Change::Cluster { old, new }
    }

    pub(crate) fn set_node(&mut self, id: &str, new: Option<Node>) -> Change {
        self.touch_all_services();
        self.replace_node(id, new)
    }

    /// Replaces a node's addresses in overlay networks, which come and go with its tasks.
    pub(crate) fn set_node_addresses(
        &mut self,
        old: &Node,
        addresses: Vec<NetworkAddress>,
    ) -> Change {
        let new = Node {
            addresses,
            ..old.clone()
        };
        self.replace_node(&old.id, Some(new))
    }

    fn replace_node(&mut self, id: &str, new: Option<Node>) -> Change {
        let (old, new) = replace(&mut self.nodes, id, new);
        self.usage.set_node(id, new.as_deref());
        let hostname = |node: &Option<Arc<Node>>| {
            node.as_deref()
                .map_or(String::new(), |node| names::hostname(node).to_owned())
        };
        self.hostnames.shift(id, &hostname(&old), &hostname(&new));
        let key = |node: &Option<Arc<Node>>| {
            node.as_deref().map_or(String::new(), |node| {
                hex::encode(&node.certificate().public_key_digest)
            })
        };
        self.node_keys.shift(id, &key(&old), &key(&new));
        let addresses = |node: &Option<Arc<Node>>| match node {
            Some(node) => node.addresses.clone(),
            None => Vec::new(),
        };
        self.address_book.shift(&addresses(&old), &addresses(&new));
        Change::Node { old, new }
    }

    /// Changes every node that `select` returns true for. Their versions stay the same.
    pub(crate) fn edit_nodes(
        &mut self,
        select: impl Fn(&Node) -> bool,
        edit: impl Fn(&mut Node),
    ) -> Vec<Change> {
        let nodes: Vec<_> = self.nodes().filter(|node| select(node)).cloned().collect();
        let changes = nodes.iter().map(|old| {
            let mut new = Node::clone(old);
            edit(&mut new);
            self.set_node(&old.id, Some(new))
        });
        changes.collect()
    }

    /// Adds or replaces a secret. If `payload` is `None`, the existing payload is kept.
    pub(crate) fn set_secret(&mut self, new: Secret, payload: Option<&[u8]>) -> Change {
        let id = new.id.clone();
        let old = self.secrets.take(id.as_str());
        let data = match (payload, &old) {
            (None, Some(old)) => old.data.clone(),
            _ => SealedData::new(&*self.cipher, payload.unwrap_or_default()),
        };
        let old_bytes = old.as_ref().map_or(0, |old| old.data.bytes);
        self.usage.shift_data(old_bytes, data.bytes);
        let (old, object) = (old.map(|stored| stored.object), Arc::new(new));
        let new = Some(Arc::clone(&object));
        self.secret_names.shift(&old, &new, names::secret_name);
        self.index_payload(Kind::Secret, &id, Some(object.history.is_some()));
        if object.origin.is_some() {
            self.with_origin.insert(id.clone());
        } else {
            self.with_origin.remove(&id);
        }
        self.secrets.insert(StoredSecret { object, data });
        Change::Secret { old, new }
    }

    pub(crate) fn remove_secret_object(&mut self, id: &str) -> Change {
        let old = self.secrets.take(id).map(|stored| {
            self.usage.shift_data(stored.data.bytes, 0);
            stored.object
        });
        self.secret_names.shift(&old, &None, names::secret_name);
        self.index_payload(Kind::Secret, id, None);
        self.with_origin.remove(id);
        Change::Secret { old, new: None }
    }

    pub(crate) fn set_config(&mut self, id: &str, new: Option<Config>) -> Change {
        let (old, new) = replace(&mut self.configs, id, new);
        let bytes = |it: &Option<Arc<Config>>| it.as_ref().map_or(0, |it| it.spec().data.len());
        self.usage.shift_data(bytes(&old), bytes(&new));
        self.config_names.shift(&old, &new, names::config_name);
        self.index_payload(
            Kind::Config,
            id,
            new.as_ref().map(|config| config.history.is_some()),
        );
        Change::Config { old, new }
    }

    /// Records whether a secret or config has a history. `None` means that the object was removed.
    fn index_payload(&mut self, kind: Kind, id: &str, has_history: Option<bool>) {
        let key = (kind, id.to_owned());
        self.touch_all_services();
        self.lifetimes.forget(id);
        if has_history.is_none() {
            self.earlier_versions.forget(id);
            self.last_uses.remove(&key);
        }
        if has_history == Some(true) {
            self.versioned.insert(key);
        } else {
            self.versioned.remove(&key);
        }
    }

    pub(crate) fn set_service(&mut self, id: &str, new: Option<Service>) -> Change {
        let (old, new) = replace(&mut self.services, id, new);
        self.touch_service(id);
        self.service_names.shift(&old, &new, names::service_name);
        let (before, after) = (old.as_deref(), new.as_deref());
        let addresses = |service: Option<&Service>| service.map_or(Vec::new(), vip_addresses);
        self.address_book
            .shift(&addresses(before), &addresses(after));
        self.address_book
            .ports
            .shift(id, ports_of(before), ports_of(after));
        let specs = |service| Option::into_iter(service).flat_map(references::task_specs);
        let (from, to): (Vec<_>, Vec<_>) = (specs(before).collect(), specs(after).collect());
        self.shift_users(&User::Service(id.to_owned()), &from, &to);
        Change::Service { old, new }
    }

    pub(crate) fn set_join_token(&mut self, new: LimitedToken) -> Arc<LimitedToken> {
        let new = Arc::new(new);
        if let Some(old) = self.join_tokens.insert(new.id.clone(), Arc::clone(&new)) {
            for reservation in &old.reservations {
                self.reserving.remove(&reservation.node_id);
            }
        }
        for reservation in &new.reservations {
            self.reserving
                .insert(reservation.node_id.clone(), new.id.clone());
        }
        new
    }

    pub(crate) fn set_task(&mut self, id: &str, new: Option<Task>) -> Change {
        let (old, new) = replace(&mut self.tasks, id, new);
        let (before, after) = (old.as_deref(), new.as_deref());
        self.task_index.shift(old.as_ref(), new.as_ref());
        if let Some(task) = after.or(before) {
            self.touch_service(&task.service_id);
        }
        self.shift_task_users(id, before, after);
        self.shift_task_addresses(before, after);
        // A task that is created already terminated never uses its credentials, so drop them.
        if let Some(handle) = after.and_then(|task| handle_of(task.spec.as_deref())) {
            self.credentials.drop_unused(handle);
        }
        Change::Task { old, new }
    }

    /// Adds, replaces, or removes a network. A network that is marked as removed is kept only for
    /// its stopping tasks, and everything else treats it as deleted.
    pub(crate) fn set_network(&mut self, id: &str, new: Option<Network>) -> Option<Change> {
        self.touch_all_services();
        let (old, new) = replace(&mut self.networks, id, new);
        match &new {
            Some(network) => {
                let outgoing = Shared::encoded(Network::clone(network));
                self.outgoing_networks.insert(id.to_owned(), outgoing);
                self.address_book.set_subnets(network);
            }
            None => {
                self.outgoing_networks.remove(id);
            }
        }
        match &new {
            Some(network) if network.is_removed => {
                self.removed_networks.insert(id.to_owned());
            }
            Some(_) => {}
            None => {
                self.removed_networks.remove(id);
                self.address_book.forget(id);
            }
        }
        let shown = |network: Option<Arc<Network>>| network.filter(|network| !network.is_removed);
        let (old, new) = (shown(old), shown(new));
        self.network_names.shift(&old, &new, names::network_name);
        if let Some(old) = &old {
            self.address_book.allocated.remove(old);
            self.address_book.ingress.take_if(|ingress| ingress == id);
        }
        if let Some(new) = &new {
            self.address_book.allocated.insert(new);
            if is_ingress(new) {
                self.address_book.ingress = Some(id.to_owned());
            }
        }
        (old.is_some() || new.is_some()).then_some(Change::Network { old, new })
    }

    /// Updates the address book. A task uses its addresses until it terminates, but the Docker
    /// Engine on its node keeps the task's networks until the task is deleted.
    fn shift_task_addresses(&mut self, before: Option<&Task>, after: Option<&Task>) {
        fn live(task: Option<&Task>) -> &[NetworkAddress] {
            let task = task.filter(|task| !references::is_final(task));
            task.map_or(&[], |task| &task.addresses)
        }
        self.address_book.shift(live(before), live(after));
        let placed = |task: &&Task| !task.node_id.is_empty();
        let (before, after) = (before.filter(placed), after.filter(placed));
        if let (Some(before), Some(after)) = (before, after)
            && (&before.node_id, &before.addresses) == (&after.node_id, &after.addresses)
        {
            return;
        }
        if let Some(task) = after {
            // The network may not be known yet, because a snapshot lists tasks first.
            let networks = references::network_ids(task);
            let networks = networks.filter(|id| !PREDEFINED.contains(id));
            self.address_book.add_task(&task.node_id, networks);
        }
        if let Some(task) = before {
            let networks = references::network_ids(task);
            self.address_book.remove_task(&task.node_id, networks);
        }
    }

    /// A task uses the objects that it refers to until it terminates. Its spec never changes.
    fn shift_task_users(&mut self, id: &str, before: Option<&Task>, after: Option<&Task>) {
        let (before, after) = (before.and_then(live_spec), after.and_then(live_spec));
        if before.is_some() != after.is_some() {
            self.shift_users(
                &User::Task(id.to_owned()),
                before.as_slice(),
                after.as_slice(),
            );
        }
    }

    /// Replaces the specs whose secrets, configs, and credentials a service or task uses.
    fn shift_users(&mut self, user: &User, from: &[&TaskSpec], to: &[&TaskSpec]) {
        let (secrets, configs) = (references::secret_ids, references::config_ids);
        self.secret_users
            .shift(user, &ids(from, secrets), &ids(to, secrets));
        self.config_users
            .shift(user, &ids(from, configs), &ids(to, configs));
        let handles = |spec| handle_of(Some(spec));
        self.credentials
            .shift(user, &ids(from, handles), &ids(to, handles));
    }
}

fn replace<T>(
    objects: &mut BTreeMap<String, Arc<T>>,
    id: &str,
    new: Option<T>,
) -> (Option<Arc<T>>, Option<Arc<T>>) {
    let new = new.map(Arc::new);
    let old = match &new {
        Some(object) => objects.insert(id.to_owned(), Arc::clone(object)),
        None => objects.remove(id),
    };
    (old, new)
}

fn ids<'a, I: IntoIterator<Item = &'a str>>(
    specs: &[&'a TaskSpec],
    ids_of: impl Fn(&'a TaskSpec) -> I,
) -> BTreeSet<&'a str> {
    specs.iter().copied().flat_map(ids_of).collect()
}

fn ports_of(service: Option<&Service>) -> &[PortConfig] {
    service.map_or(&[], |service| &service.endpoint().ports)
}

/// Returns a task's spec if the task still counts as using its secrets and configs. A task that is
/// marked for removal doesn't count: its node can stop it without them, and `docker stack rm`
/// removes secrets right after services.
pub(crate) fn live_spec(task: &Task) -> Option<&TaskSpec> {
    Some(task)
        .filter(|task| !references::is_final(task) && task.desired_state() < TaskState::Remove)?
        .spec
        .as_deref()
}

pub(crate) fn vip_addresses(service: &Service) -> Vec<NetworkAddress> {
    let ips = service.endpoint().virtual_ips.iter();
    ips.filter_map(|ip| {
        Some(NetworkAddress {
            network_id: ip.network_id.clone(),
            address: subnet::without_prefix(&ip.addr)?,
        })
    })
    .collect()
}
