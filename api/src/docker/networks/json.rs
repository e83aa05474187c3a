//! JSON representation of networks.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use waxseal_cluster::{
    State, is_final,
    networks::SubnetUsage,
    objects::{
        IpamConfig, Network, NetworkAddress, Node, PortConfig, Service, Task,
        port_config::PublishMode,
    },
    runs_containers, service_name, task_name,
};

use super::predefined::{LOCAL, Predefined};
use crate::{
    http::version::ApiVersion,
    json::{
        address,
        common::{Labels, Time},
    },
};

/// The label that marks predefined networks.
pub(super) const LABEL_PREDEFINED: &str = "com.docker.swarm.predefined";
/// The first API version in which networks report whether IPv4 is enabled.
const IPV4_SINCE: ApiVersion = ApiVersion::new(48);
/// The first API version in which networks report their address usage.
pub(super) const STATUS_SINCE: ApiVersion = ApiVersion::new(52);
/// The length of an engine's name in a network's peer list.
const PEER_NAME_LEN: usize = 12;

/// `NetworkResource`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "Network")]
pub(super) struct NetworkJson {
    name: String,
    id: String,
    created: Time,
    scope: &'static str,
    driver: String,
    #[serde(rename = "EnableIPv4", skip_serializing_if = "Option::is_none")]
    enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    ipam: IpamJson,
    internal: bool,
    attachable: bool,
    ingress: bool,
    config_from: ConfigFromJson,
    config_only: bool,
    /// Always `null` or empty, because only engines track containers.
    #[schemars(with = "Option<BTreeMap<String, serde_json::Value>>")]
    containers: Option<BTreeMap<String, ()>>,
    options: Option<BTreeMap<String, String>>,
    labels: Option<Labels>,
    #[serde(flatten)]
    details: Option<Details>,
}

/// `IPAM`.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "Ipam")]
struct IpamJson {
    driver: String,
    options: Option<BTreeMap<String, String>>,
    config: Vec<IpamConfigJson>,
}

/// `IPAMConfig`.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "IpamConfig")]
struct IpamConfigJson {
    subnet: String,
    #[serde(rename = "IPRange", skip_serializing_if = "String::is_empty")]
    range: String,
    gateway: String,
}

/// `ConfigReference`.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "ConfigFrom")]
struct ConfigFromJson {
    network: String,
}

/// Runtime details that the managers have about a network.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Details {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    peers: Vec<PeerJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    services: Option<BTreeMap<String, ServiceJson>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<StatusJson>,
}

/// An engine that participates in the network.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Peer")]
struct PeerJson {
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "IP")]
    ip: String,
}

#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "NetworkService")]
struct ServiceJson {
    #[serde(rename = "VIP")]
    vip: String,
    #[serde(rename = "Ports")]
    ports: Vec<String>,
    /// An index that each engine assigns locally.
    #[serde(rename = "LocalLBIndex")]
    local_lb_index: u64,
    #[serde(rename = "Tasks")]
    tasks: Vec<TaskJson>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "NetworkTask")]
struct TaskJson {
    #[serde(rename = "Name")]
    name: String,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
    #[serde(rename = "EndpointIP")]
    endpoint_ip: String,
    #[serde(rename = "Info")]
    info: BTreeMap<&'static str, String>,
}

/// `Status`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "NetworkStatus")]
struct StatusJson {
    #[serde(rename = "IPAM")]
    ipam: IpamStatusJson,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "IpamStatus")]
struct IpamStatusJson {
    subnets: BTreeMap<String, SubnetJson>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Subnet")]
struct SubnetJson {
    #[serde(rename = "IPsInUse")]
    in_use: u64,
    #[serde(rename = "DynamicIPsAvailable")]
    available: u64,
}

impl NetworkJson {
    pub(super) fn from_network(
        network: &Network,
        details: Option<Details>,
        version: ApiVersion,
    ) -> NetworkJson {
        let spec = network.spec.clone().unwrap_or_default();
        let annotations = spec.annotations.unwrap_or_default();
        let driver = network.driver_state.clone().unwrap_or_default();
        let ipam = network.ipam.clone().unwrap_or_default();
        let some = |map: BTreeMap<String, String>| (!map.is_empty()).then_some(map);
        let ipam_driver = ipam.driver.unwrap_or_default();
        NetworkJson {
            name: annotations.name,
            id: network.id.clone(),
            created: Time::from_timestamp(network.meta().created_at.as_ref()),
            scope: "swarm",
            driver: driver.name,
            enable_ipv4: (version >= IPV4_SINCE).then_some(true),
            enable_ipv6: spec.ipv6_enabled,
            ipam: IpamJson {
                driver: ipam_driver.name,
                options: some(ipam_driver.options),
                config: ipam
                    .configs
                    .iter()
                    .map(|ipam| ipam_config(ipam, version))
                    .collect(),
            },
            internal: spec.internal,
            attachable: spec.attachable,
            ingress: spec.ingress,
            config_from: ConfigFromJson {
                network: spec.config_from,
            },
            config_only: false,
            containers: (details.is_some() && version.is_engine_29()).then(BTreeMap::new),
            options: some(driver.options),
            labels: some(annotations.labels),
            details,
        }
    }

    /// Converts a predefined network in the given scope.
    pub(super) fn predefined(
        network: Predefined,
        scope: &'static str,
        created: Time,
        version: ApiVersion,
    ) -> NetworkJson {
        let is_local = scope == LOCAL;
        let label = || (LABEL_PREDEFINED.to_owned(), "true".to_owned());
        NetworkJson {
            name: network.name.to_owned(),
            id: network.name.to_owned(),
            created,
            scope,
            driver: network.driver.to_owned(),
            // Docker Engine reports this even for predefined networks that have no addresses.
            enable_ipv4: (version >= IPV4_SINCE).then_some(true),
            enable_ipv6: false,
            ipam: IpamJson {
                driver: if is_local { "default" } else { "" }.to_owned(),
                ..IpamJson::default()
            },
            internal: false,
            attachable: false,
            ingress: false,
            config_from: ConfigFromJson::default(),
            config_only: false,
            containers: is_local.then(BTreeMap::new),
            options: is_local.then(BTreeMap::new),
            labels: Some(if is_local {
                Labels::new()
            } else {
                Labels::from([label()])
            }),
            details: None,
        }
    }
}

fn ipam_config(config: &IpamConfig, version: ApiVersion) -> IpamConfigJson {
    IpamConfigJson {
        subnet: address::subnet(&config.subnet, version),
        range: address::subnet(&config.range, version),
        gateway: address::address(&config.gateway),
    }
}

impl Details {
    /// Collects a network's peers and, if requested, its services and status.
    pub(super) fn for_network(
        state: &State,
        network: &Network,
        is_verbose: bool,
        has_status: bool,
    ) -> Details {
        let is_in = |address: &&NetworkAddress| address.network_id == network.id;
        // Waxseal nodes also get an address, but they don't carry container traffic.
        let nodes = state
            .nodes()
            .filter(|node| runs_containers(node) && node.addresses.iter().any(|one| is_in(&one)));
        let peer = |node: &Node| PeerJson {
            name: node.id.chars().take(PEER_NAME_LEN).collect(),
            ip: address::address(node.engine_address()),
        };
        let usage = || state.subnet_usage(network);
        Details {
            peers: nodes.map(|node| peer(node)).collect(),
            services: is_verbose.then(|| services(state, network)),
            status: has_status.then(|| status(usage())),
        }
    }
}

fn status(usage: Vec<SubnetUsage>) -> StatusJson {
    let subnets = usage.into_iter().map(|subnet| {
        let counts = SubnetJson {
            in_use: subnet.in_use,
            available: subnet.free,
        };
        (address::subnet(&subnet.subnet, STATUS_SINCE), counts)
    });
    StatusJson {
        ipam: IpamStatusJson {
            subnets: subnets.collect(),
        },
    }
}

/// Lists a network's services. Published ports are listed only for the ingress network.
fn services(state: &State, network: &Network) -> BTreeMap<String, ServiceJson> {
    let in_network = |service: &Service| {
        let ips = state.virtual_ips(service);
        let vip = ips.iter().find(|ip| ip.network_id == network.id);
        let mut tasks: Vec<_> = state
            .tasks_of_service(&service.id)
            .filter(|task| !is_final(task))
            .collect();
        tasks.sort_by_key(|task| task.slot);
        let tasks: Vec<TaskJson> = tasks
            .into_iter()
            .filter_map(|task| task_json(state, network, task))
            .collect();
        if vip.is_none() && tasks.is_empty() {
            return None;
        }
        let ports = service.endpoint().ports.iter();
        let meshed = ports
            .filter(|port| network.spec().ingress && port.publish_mode() == PublishMode::Ingress);
        let service = ServiceJson {
            vip: vip.map_or("", |ip| without_prefix(&ip.addr)).to_owned(),
            ports: meshed.map(port_text).collect(),
            local_lb_index: 0,
            tasks,
        };
        Some(service)
    };
    let all = state.services();
    all.filter_map(|service| Some((service_name(service).to_owned(), in_network(service)?)))
        .collect()
}

/// Formats a routing mesh port as Docker Engine does.
fn port_text(port: &PortConfig) -> String {
    format!(
        "Target: {}, Publish: {}",
        port.target_port, port.published_port
    )
}

fn task_json(state: &State, network: &Network, task: &Task) -> Option<TaskJson> {
    let attachments = state.attachments_of(task);
    let attachment = attachments
        .iter()
        .find(|attachment| attachment.network().id == network.id)?;
    let host_ip = state
        .node(&task.node_id)
        .map(|node| node.engine_address().to_owned());
    Some(TaskJson {
        name: task_name(task),
        endpoint_id: String::new(),
        endpoint_ip: without_prefix(attachment.addresses.first()?).to_owned(),
        info: BTreeMap::from([("Host IP", host_ip.unwrap_or_default())]),
    })
}

fn without_prefix(address: &str) -> &str {
    address
        .split_once('/')
        .map_or(address, |(address, _)| address)
}
