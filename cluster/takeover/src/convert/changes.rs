//! Lists the changes that operators made since a takeover.

use std::collections::BTreeMap;

use prost::Message;
use waxseal_cluster::{
    State, config_name,
    objects::{Cluster, Config, Membership, Network, Node, Secret, Service},
    secret_name,
};
use zeroize::{Zeroize, Zeroizing};

use super::{
    cluster, export,
    findings::{Findings, printable},
    networks::{self, Networks},
    nodes, services,
    wire::{ServiceExtras, encode},
};
use crate::{
    OFFER_PREFIX,
    stock::{Kind, Store},
};

/// The label and the encoded spec of each object, by type and ID.
type Specs = BTreeMap<(Kind, String), (String, Zeroizing<Vec<u8>>)>;

/// Describes each node, service, network, secret, and config that differs from `before`, such as
/// `secret db-password was created`, and any change to the swarm's settings.
pub fn changes(before: &Store, state: &State) -> Vec<String> {
    let Ok(exported) = export(state) else {
        return Vec::new();
    };
    let (mut before, after) = (specs(before), specs(&exported.store));
    let mut changes = Vec::new();
    for (key, (label, spec)) in after {
        match before.remove(&key) {
            None if key.0 == Kind::Node => changes.push(format!("{label} joined")),
            None => changes.push(format!("{label} was created")),
            Some((_, old)) if old != spec => changes.push(format!("{label} was changed")),
            Some(_) => {}
        }
    }
    let removed = before.into_values();
    changes.extend(removed.map(|(label, _)| format!("{label} was removed")));
    changes.sort();
    changes.iter().map(|change| printable(change)).collect()
}

fn specs(store: &Store) -> Specs {
    let mut specs = Specs::new();
    let mut add = |kind, id: &str, label, spec| specs.insert((kind, id.to_owned()), (label, spec));
    let mut networks = Networks::default();
    for (_, network) in decoded::<Network>(store, Kind::Network) {
        networks.add(network, &mut Findings::default());
    }
    for (id, network) in &networks.imported {
        let spec = encode(network.spec());
        add(Kind::Network, id, networks::label(network), spec);
    }
    for (_, stock) in decoded::<Cluster>(store, Kind::Cluster) {
        let mut stock = cluster::shared_fields(stock);
        cluster::wipe_root_key(&mut stock);
        let label = "the swarm's configuration".to_owned();
        add(Kind::Cluster, "", label, encode(stock.spec()));
    }
    for (_, node) in decoded::<Node>(store, Kind::Node) {
        let mut spec = node.spec().clone();
        spec.set_membership(Membership::Accepted);
        // An adopted worker keeps its name but gets another ID.
        let label = format!("{} ({})", nodes::label(&node), node.id);
        add(Kind::Node, &node.id, label, encode(&spec));
    }
    for (bytes, service) in decoded::<Service>(store, Kind::Service) {
        let extras = ServiceExtras::decode(bytes).unwrap_or_default();
        let service = services::import(service, extras, &networks);
        let mut spec = service.spec().clone();
        // Docker and Waxseal store a zero duration differently.
        for config in [&mut spec.update, &mut spec.rollback].into_iter().flatten() {
            config.delay.get_or_insert_default();
            config.monitor.get_or_insert_default();
        }
        add(
            Kind::Service,
            &service.id,
            services::label(&service),
            encode(&spec),
        );
    }
    for (_, secret) in decoded::<Secret>(store, Kind::Secret) {
        let label = format!("secret {}", secret_name(&secret));
        let mut spec = secret.spec.unwrap_or_default();
        add(Kind::Secret, &secret.id, label, encode(&spec));
        spec.data.zeroize();
    }
    for (_, config) in decoded::<Config>(store, Kind::Config) {
        if !config_name(&config).starts_with(OFFER_PREFIX) {
            let label = format!("config {}", config_name(&config));
            add(Kind::Config, &config.id, label, encode(config.spec()));
        }
    }
    specs
}

/// Skips malformed objects, which the import has already ruled out.
fn decoded<T: Message + Default>(store: &Store, kind: Kind) -> impl Iterator<Item = (&[u8], T)> {
    let objects = store.objects(kind);
    objects.filter_map(|(_, bytes)| Some((bytes, T::decode(bytes).ok()?)))
}
