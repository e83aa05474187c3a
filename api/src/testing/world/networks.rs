//! Sets up the network state of a recorded cluster where Waxseal managers would choose differently.

use std::net::Ipv4Addr;

use serde_json::Value;
use waxseal_api_types::docker;
use waxseal_cluster::{network_name, objects, plan::is_attachment};

use super::{super::fake::plain_init, FakeCluster, text};
use crate::{cluster::InitRequest, services::service_spec};

/// Returns a request that creates a cluster with the recorded ports and address pools.
pub(in super::super) fn init_request(shown: Option<&Value>) -> InitRequest {
    let mut request = plain_init();
    if let Some(shown) = shown {
        let number = |key: &str| u32::try_from(shown[key].as_u64().unwrap()).unwrap();
        let pools = shown["DefaultAddrPool"].as_array();
        request.default_addr_pool = pools.into_iter().flatten().map(text).collect();
        request.subnet_size = number("SubnetSize");
        request.data_path_port = number("DataPathPort");
    }
    request
}

/// Sets the ingress network's ID to the one in these responses.
pub(in super::super) fn ingress<'a>(
    cluster: &FakeCluster,
    responses: impl Iterator<Item = &'a Value>,
) {
    let Some(id) = responses.into_iter().find_map(ingress_id) else {
        return;
    };
    cluster.edit(|snapshot| {
        let is_ingress = |network: &&mut objects::Network| {
            let spec = network.spec.as_ref();
            spec.is_some_and(|spec| spec.ingress)
        };
        let Some(network) = snapshot.networks.iter_mut().find(is_ingress) else {
            return;
        };
        let addresses = snapshot.nodes.iter_mut().flat_map(|of| &mut of.addresses);
        addresses
            .filter(|address| address.network_id == network.id)
            .for_each(|address| id.clone_into(&mut address.network_id));
        id.clone_into(&mut network.id);
    });
}

/// Replaces all network attachments with attachments for these containers, as engines request them.
pub(in super::super) fn attached(cluster: &FakeCluster, containers: &Value) {
    cluster.edit(|snapshot| {
        snapshot.tasks.retain(|task| !is_attachment(task));
        for container in containers.as_array().into_iter().flatten() {
            let mut networks = snapshot.networks.iter();
            let network = networks.find(|of| network_name(of) == container["Network"]);
            let mut task = objects::Task {
                id: text(&container["Task"]),
                meta: snapshot.nodes[0].meta,
                node_id: snapshot.nodes[0].id.clone(),
                spec: Some(objects::Shared::from(objects::TaskSpec {
                    networks: vec![objects::NetworkAttachmentConfig {
                        target: network.unwrap().id.clone(),
                        ..objects::NetworkAttachmentConfig::default()
                    }],
                    attachment: Some(objects::ContainerAttachmentSpec {
                        container_id: text(&container["Container"]),
                    }),
                    ..objects::TaskSpec::default()
                })),
                ..objects::Task::default()
            };
            task.set_desired_state(objects::TaskState::Running);
            snapshot.tasks.push(task);
        }
    });
}

/// Returns the ingress network's ID if the response contains it, either directly or inside a task.
fn ingress_id(value: &Value) -> Option<&str> {
    if value["Ingress"] == true
        && let Some(id) = value["Id"].as_str()
    {
        return Some(id);
    }
    if value["Spec"]["Ingress"] == true {
        return value["ID"].as_str();
    }
    match value {
        Value::Object(object) => object.values().find_map(ingress_id),
        Value::Array(values) => values.iter().find_map(ingress_id),
        _ => None,
    }
}

/// Returns the addresses of a recorded task.
pub(super) fn addresses(task: &Value) -> Vec<objects::NetworkAddress> {
    let attachments = task["NetworksAttachments"].as_array();
    let address = |attachment: &Value| {
        let address = attachment["Addresses"][0].as_str()?;
        let address: Ipv4Addr = address.split('/').next()?.parse().ok()?;
        Some(objects::NetworkAddress {
            network_id: text(&attachment["Network"]["ID"]),
            address: address.to_bits(),
        })
    };
    let attachments = attachments.into_iter().flatten();
    attachments.filter_map(address).collect()
}

/// Returns the ports that a recorded task has opened on its node.
pub(super) fn port_status(status: &Value) -> Option<objects::PortStatus> {
    let ports = status["PortStatus"].get("Ports")?;
    let spec = serde_json::json!({
        "TaskTemplate": {"ContainerSpec": {"Image": "any"}},
        "EndpointSpec": {"Ports": ports},
    });
    let spec: docker::ServiceSpec = serde_json::from_value(spec).unwrap();
    let endpoint = service_spec(spec).unwrap().endpoint?;
    Some(objects::PortStatus {
        ports: endpoint.ports,
    })
}
