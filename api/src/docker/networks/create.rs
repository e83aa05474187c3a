//! Network creation.

use std::{collections::BTreeMap, net::IpAddr};

use axum::{extract::State as AppState, response::Response};
use http::StatusCode;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use waxseal_cluster::{
    State,
    access::Scope,
    network_name,
    objects::{
        Annotations, CreateNetwork, Driver, IpamConfig, IpamOptions, Network, NetworkSpec,
        command::Op,
    },
};

use super::{has_networks, json::LABEL_PREDEFINED, predefined};
use crate::{
    cluster::LocalNodeState,
    health::encryption_finding,
    http::{
        error::{ApiError, Code, NOT_A_MANAGER},
        extract::{Caller, Granted, Json, parse_bool},
        respond,
        state::ApiState,
        version::ApiVersion,
    },
    json::{
        address,
        common::{Labels, new_id},
    },
};

/// The driver for networks that span nodes.
const OVERLAY: &str = "overlay";
/// The bridge that each engine creates for its overlay networks.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The driver option that applies if a request doesn't set `EnableIPv4`.
const IPV4_OPTION: &str = "com.docker.network.enable_ipv4";
/// Node-local drivers whose networks services can use in the swarm scope.
const LOCAL_DRIVERS: [&str; 3] = ["bridge", "ipvlan", "macvlan"];

/// `NetworkCreateRequest`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename = "NetworkCreateRequest", rename_all = "PascalCase")]
pub(super) struct CreateJson {
    name: String,
    driver: String,
    scope: String,
    internal: bool,
    attachable: bool,
    ingress: bool,
    config_only: bool,
    config_from: Option<ConfigFromJson>,
    #[serde(rename = "IPAM")]
    ipam: Option<IpamJson>,
    #[serde(rename = "EnableIPv4")]
    enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    enable_ipv6: Option<bool>,
    options: Option<BTreeMap<String, String>>,
    labels: Option<Labels>,
}

impl CreateJson {
    fn ipam_configs(&self) -> &[IpamConfigJson] {
        let configs = self.ipam.as_ref().and_then(|ipam| ipam.config.as_deref());
        configs.unwrap_or_default()
    }
}

/// `ConfigReference`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
#[schemars(rename = "ConfigFromRequest")]
struct ConfigFromJson {
    network: String,
}

/// `IPAM`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
#[schemars(rename = "IpamRequest")]
struct IpamJson {
    driver: String,
    options: Option<BTreeMap<String, String>>,
    config: Option<Vec<IpamConfigJson>>,
}

/// `IPAMConfig`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
#[schemars(rename = "IpamConfigRequest")]
struct IpamConfigJson {
    subnet: String,
    #[serde(rename = "IPRange")]
    range: String,
    gateway: String,
    auxiliary_addresses: Option<BTreeMap<String, String>>,
}

/// `NetworkCreateResponse`.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "NetworkCreated")]
pub(super) struct CreatedJson {
    id: String,
    warning: String,
}

pub(super) async fn create(
    AppState(api): AppState<ApiState>,
    Caller(actor): Caller,
    Granted(grant): Granted,
    version: ApiVersion,
    Json(request): Json<CreateJson>,
) -> Result<Response, ApiError> {
    // Check this first, so that a name conflict doesn't reveal another stack's network.
    grant.check_name("network", &request.name)?;
    if grant.scope != Scope::All && request.driver != "overlay" {
        return Err(ApiError::denied(
            "a deployer can create only overlay networks; add --driver overlay",
        ));
    }
    check_name(&request.name, version)?;
    if has_networks(&api) {
        api.read(|state| check_name_unused(state, &request.name))
            .await??;
    }
    check(&request, version)?;
    check_ipv4(&request)?;
    check_role(&api, version)?;
    let mut warnings = tolerated(&request);
    let id = new_id()?;
    let network = network(id.clone(), request);
    api.read(|state| check_conflicts(state, &network)).await??;
    let op = Op::CreateNetwork(CreateNetwork {
        network: Some(network),
    });
    api.propose(actor, op).await?;
    let of_cluster = api.read(|state| cluster_warnings(state, &id)).await;
    warnings.extend(of_cluster.unwrap_or_default());
    let created = CreatedJson {
        id,
        warning: warnings.join("; "),
    };
    respond::json(StatusCode::CREATED, &created)
}

fn forbidden(text: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, text)
}

/// Builds an invalid input error. Docker Engine 24 and earlier return 500, and later ones return
/// 400 with a different message.
fn invalid(version: ApiVersion, old: &str, modern: &str) -> ApiError {
    if version.is_modern() {
        ApiError::bad_request(modern)
    } else {
        ApiError::internal(old)
    }
}

pub(crate) fn name_conflict(name: &str) -> ApiError {
    ApiError::new(
        StatusCode::CONFLICT,
        format!("network with name {name} already exists"),
    )
}

/// Rejects an empty name and the names of Docker Engine's built-in networks.
fn check_name(name: &str, version: ApiVersion) -> Result<(), ApiError> {
    if name.is_empty() {
        return Err(invalid(
            version,
            "invalid name: ",
            "invalid name: name is empty",
        ));
    }
    if ["none", "default"].contains(&name) {
        return Err(forbidden(format!(
            "operation is not permitted on predefined {name} network "
        )));
    }
    if name == GATEWAY_BRIDGE || predefined::find(name).is_some() {
        Err(name_conflict(name))
    } else {
        Ok(())
    }
}

/// Rejects a name that is already in use, regardless of the driver.
fn check_name_unused(state: &State, name: &str) -> Result<(), ApiError> {
    if state.is_network_name_taken(name) {
        return Err(name_conflict(name));
    }
    Ok(())
}

/// Checks the network against the cluster's existing networks and its engines.
fn check_conflicts(state: &State, network: &Network) -> Result<(), ApiError> {
    if network.spec().ingress
        && !network.spec().attachable
        && let Some(current) = state.ingress_network()
    {
        return Err(ApiError::rpc(
            Code::AlreadyExists,
            format!("ingress network ({}) is already present", current.id),
        ));
    }
    state.check_network(network)?;
    if let Some(option) = network.misspelled_encryption() {
        let text =
            format!("the option {option} has no effect, so this network wouldn't be encrypted");
        return Err(ApiError::bad_request(text)
            .hint("to encrypt it, use --opt encrypted; otherwise, remove the option"));
    }
    // A warning wouldn't be enough, because the Docker CLI doesn't print this route's warnings.
    let mut faults = state.encryption_faults(network).into_iter();
    match faults.find(|fault| fault.would_send_cleartext()) {
        Some(fault) => {
            let found = encryption_finding(state, network, &fault);
            Err(ApiError::bad_request(found.explanation).hint(found.fix))
        }
        None => Ok(()),
    }
}

/// Rejects requests that are invalid in any cluster, with Docker Engine's order and messages.
fn check(request: &CreateJson, version: ApiVersion) -> Result<(), ApiError> {
    let name = request.name.as_str();
    for config in request.ipam_configs() {
        let subnet = &config.subnet;
        let address = subnet.split_once('/').map(|(address, _)| address);
        if address.is_none_or(|address| address.parse::<IpAddr>().is_err()) {
            return Err(invalid(
                version,
                &format!("Invalid subnet {subnet} : invalid CIDR address: {subnet}"),
                &format!(
                    "invalid network config:\ninvalid subnet {subnet}: invalid CIDR block notation"
                ),
            ));
        }
    }
    let driver = request.driver.as_str();
    if request.config_only && request.config_from.is_some() {
        return Err(forbidden(
            "a configuration network cannot depend on another configuration network",
        ));
    }
    if request.config_only {
        return Err(ApiError::not_implemented(format!(
            "config-only network {name} was not created, because each Docker Engine stores its \
             own networks for --config-from; create it on each engine"
        )));
    }
    if driver == OVERLAY {
        return match request.scope.as_str() {
            "local" => Err(forbidden(
                "cannot downgrade network scope for overlay networks",
            )),
            _ => check_labels(request),
        };
    }
    if !driver.is_empty() && !LOCAL_DRIVERS.contains(&driver) {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("plugin \"{driver}\" not found"),
        ));
    }
    if request.ingress {
        return Err(forbidden(
            "Ingress network can only be global scope network",
        ));
    }
    if request.scope != "swarm" {
        let driver = if driver.is_empty() { "bridge" } else { driver };
        return Err(ApiError::not_implemented(format!(
            "network {name} was not created, because {driver} networks belong to a single Docker \
             Engine and this node doesn't run containers; to create a cluster network, run the \
             command again with --driver overlay"
        )));
    }
    check_labels(request)
}

/// Engines always enable IPv4 on a cluster network. A warning wouldn't be enough, because the
/// Docker CLI doesn't print the warnings from this route.
fn check_ipv4(request: &CreateJson) -> Result<(), ApiError> {
    let option = request
        .options
        .as_ref()
        .and_then(|all| all.get(IPV4_OPTION));
    let option = option.and_then(|text| parse_bool(text));
    if request.enable_ipv4.or(option) == Some(false) {
        return Err(ApiError::bad_request(
            "IPv4 cannot be disabled in a Swarm scoped network",
        ));
    }
    Ok(())
}

/// Returns warnings about values that Waxseal accepts but current Docker Engines reject.
fn tolerated(request: &CreateJson) -> Vec<String> {
    let mut warnings = Vec::new();
    for config in request.ipam_configs() {
        for (what, text) in [("subnet", &config.subnet), ("ip-range", &config.range)] {
            let canonical = address::subnet(text, ApiVersion::MAX);
            if canonical != *text {
                warnings.push(format!("{what} {text} is treated as {canonical}"));
            }
        }
        let net = config.subnet.parse::<IpNet>().ok();
        for (name, text) in config.auxiliary_addresses.iter().flatten() {
            let parsed = net.zip(text.parse::<IpAddr>().ok());
            if !parsed.is_some_and(|(net, address)| net.contains(&address)) {
                warnings.push(format!(
                    "auxiliary address {name:?} has no effect, because {text:?} is not an address \
                     in subnet {}",
                    config.subnet
                ));
            }
        }
    }
    let options = request.options.as_ref().filter(|all| !all.is_empty());
    let ipv4 = options.and_then(|all| all.get(IPV4_OPTION));
    if ipv4.is_some_and(|text| parse_bool(text).is_none()) {
        warnings.push(format!(
            "option {IPV4_OPTION} has no effect, because it is not true or false"
        ));
    }
    let from = request.config_from.as_ref();
    if from.is_some_and(|from| !from.network.is_empty())
        && (options.is_some() || !request.ipam_configs().is_empty())
    {
        warnings.push(
            "a network with --config-from can't have its own subnets or driver options; set them \
             on the configuration network"
                .to_owned(),
        );
    }
    warnings
}

fn check_labels(request: &CreateJson) -> Result<(), ApiError> {
    let mut labels = request.labels.iter().flat_map(|labels| labels.keys());
    if labels.any(|label| label == LABEL_PREDEFINED) {
        Err(ApiError::rpc(
            Code::PermissionDenied,
            format!(
                "label {LABEL_PREDEFINED} is for internally created predefined networks and \
                 cannot be applied by users"
            ),
        ))
    } else {
        Ok(())
    }
}

/// Fails if this node is not a manager, as Docker Engine does.
fn check_role(api: &ApiState, version: ApiVersion) -> Result<(), ApiError> {
    let local = api.node.local();
    match local.state {
        LocalNodeState::Inactive if version.is_modern() => Err(forbidden(NOT_A_MANAGER)),
        LocalNodeState::Inactive => Err(ApiError::internal(NOT_A_MANAGER)),
        LocalNodeState::Active if !local.control_available => Err(forbidden(
            "Cannot create a multi-host network from a worker node. Please create the network \
             from a manager node.",
        )),
        _ => Ok(()),
    }
}

fn network(id: String, request: CreateJson) -> Network {
    // Engines can't parse a prefix length like `/08`. Text that isn't a subnet is rejected later.
    let plain = |text: String| text.parse::<IpNet>().map_or(text, |net| net.to_string());
    let config = |config: IpamConfigJson| IpamConfig {
        subnet: plain(config.subnet),
        range: plain(config.range),
        gateway: config.gateway,
        reserved: config.auxiliary_addresses.unwrap_or_default(),
        ..IpamConfig::default()
    };
    let ipam = request.ipam.map(|ipam| IpamOptions {
        driver: Some(Driver {
            name: ipam.driver,
            options: ipam.options.unwrap_or_default(),
        }),
        configs: ipam.config.into_iter().flatten().map(config).collect(),
    });
    let driver = match request.driver.as_str() {
        "" => "bridge",
        driver => driver,
    };
    Network {
        id,
        spec: Some(NetworkSpec {
            annotations: Some(Annotations {
                name: request.name,
                labels: request.labels.unwrap_or_default(),
            }),
            driver_config: Some(Driver {
                name: driver.to_owned(),
                options: request.options.unwrap_or_default(),
            }),
            ipv6_enabled: request.enable_ipv6.unwrap_or_default(),
            internal: request.internal,
            ipam,
            attachable: request.attachable,
            ingress: request.ingress,
            config_from: request.config_from.unwrap_or_default().network,
        }),
        ..Network::default()
    }
}

/// Returns warnings about problems that would surface only when services use the new network.
fn cluster_warnings(state: &State, id: &str) -> Vec<String> {
    let Some(network) = state.network(id) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    let overlaps = state.overlaps([&**network].into_iter()).into_iter();
    warnings.extend(overlaps.filter(|it| !it.is_deliberate).map(|overlap| {
        format!(
            "the subnet of network {} overlaps with an address or route of node {}, so its tasks \
             can't reach those addresses; recreate the network with a different --subnet",
            network_name(network),
            state.node_label(overlap.node)
        )
    }));
    warnings.extend(state.encryption_faults(network).iter().map(|fault| {
        let found = encryption_finding(state, network, fault);
        format!("{}; {}", found.explanation, found.fix)
    }));
    warnings
}
