//! Builds a stock swarm's objects from Waxseal's state, one snapshot piece at a time.

use std::{collections::BTreeMap, mem::take};

use prost::Message;
use waxseal_cluster::{
    State, current_version,
    objects::{NodeRole, StateSnapshot},
    versions::STACK_LABEL,
};

use super::{
    Exported, Finding, Severity, cluster, findings::finding, networks, nodes, services, tasks,
    wire::encode,
};
use crate::stock::{Kind, Store};

/// Converts the state for stock managers, leaving out what [`check_export`](super::check_export)
/// reports as lost.
///
/// # Errors
/// Returns a blocker if the state can't be converted, for example because it has no cluster.
pub fn export(state: &State) -> Result<Exported, Box<Finding>> {
    let damaged = |cause: &str| {
        let problem = format!("the cluster's state can't be converted: {cause}");
        let fix = "try again on another manager";
        Box::new(finding(
            Severity::Blocker,
            "damaged-state",
            "",
            &problem,
            fix,
        ))
    };
    let cluster = state.cluster().ok_or_else(|| damaged("it is empty"))?;
    let predefined = networks::predefined(cluster);
    let managers = state
        .nodes()
        .filter(|node| node.role() == NodeRole::Manager);
    let releases = managers.filter_map(|node| nodes::engine_release(node));
    let (engine, _) = releases.min().unwrap_or_default();
    let spec_versions: BTreeMap<_, _> = state
        .services()
        .map(|service| (&service.id, services::stock_spec_version(service, state)))
        .collect();
    let mut store = Store::default();
    let mut bans = Vec::new();
    for network in state.networks().map(|it| &**it).chain(predefined.values()) {
        store.insert(Kind::Network, network.id.clone(), encode(network));
    }
    // Unlike the state, a snapshot has secrets and registry credentials in plaintext.
    for piece in state.freeze().pieces() {
        let piece = StateSnapshot::decode(piece.as_slice());
        let mut piece = piece.map_err(|error| damaged(&error.to_string()))?;
        for node in &piece.nodes {
            let bytes = encode(&nodes::export(node, state));
            store.insert(Kind::Node, node.id.clone(), bytes);
        }
        for secret in &mut piece.secrets {
            // Without the label, `docker stack rm` doesn't remove the only copy of a generated
            // value.
            if secret.is_generated_version(current_version(secret.history.as_deref()))
                && let Some(annotations) = secret
                    .spec
                    .as_mut()
                    .and_then(|spec| spec.annotations.as_mut())
            {
                annotations.labels.remove(STACK_LABEL);
            }
            secret.generated_in = 0;
            secret.history = None;
            secret.policy = None;
            secret.origin = None;
            secret.created_by.clear();
            store.insert(Kind::Secret, secret.id.clone(), encode(secret));
        }
        for config in &mut piece.configs {
            config.history = None;
            config.policy = None;
            config.created_by.clear();
            store.insert(Kind::Config, config.id.clone(), encode(config));
        }
        for service in take(&mut piece.services) {
            let id = service.id.clone();
            let bytes = services::export(service, state, &predefined, engine);
            store.insert(Kind::Service, id, bytes);
        }
        for task in take(&mut piece.tasks) {
            let spec_version = spec_versions.get(&task.service_id).copied().flatten();
            let task = tasks::export(task, spec_version, state, &predefined, engine);
            store.insert(Kind::Task, task.id.clone(), encode(&task));
        }
        bans.append(&mut piece.bans);
    }
    let bytes = cluster::export(cluster, bans);
    store.insert(Kind::Cluster, cluster.id.clone(), bytes);
    Ok(Exported {
        store,
        index: state.version() + 1,
    })
}
