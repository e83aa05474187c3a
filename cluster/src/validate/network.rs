//! Validation of network specs.

use std::net::Ipv4Addr;

use ipnet::{Ipv4Net, Ipv6Net};
use waxseal_secrets::check_labels;

use super::{labels_of, service::check_name};
use crate::{
    Refusal,
    objects::{
        IpamConfig, NetworkSpec,
        names::name_of,
        networks::{OVERLAY, automatic_size, requested_driver},
    },
};

/// Label that marks built-in networks.
const LABEL_PREDEFINED: &str = "com.docker.swarm.predefined";
const MAX_SUBNETS: usize = 64;

/// Validates a network spec. Subnet conflicts are checked later, when the network is created.
///
/// # Errors
/// Returns [`Refusal::Invalid`] for the first problem found.
pub fn validate_network_spec(spec: &NetworkSpec) -> Result<(), Refusal> {
    check_name(name_of(spec.annotations.as_ref()))?;
    let labels = || labels_of(spec.annotations.as_ref());
    check_labels(labels())?;
    if labels().any(|(label, _)| label == LABEL_PREDEFINED) {
        return Err(Refusal::precondition(format!(
            "label {LABEL_PREDEFINED} is for internally created predefined networks and cannot be \
             applied by users"
        )));
    }
    let is_overlay = requested_driver(spec) == OVERLAY;
    if spec.ipv6_enabled && is_overlay {
        return Err(Refusal::invalid(
            "overlay networks don't support IPv6, because Docker Engine doesn't carry it between \
             nodes; omit --ipv6",
        ));
    }
    if spec.ingress && spec.attachable {
        return Err(Refusal::invalid("ingress network cannot be attachable"));
    }
    if spec.ingress && !is_overlay {
        return Err(Refusal::invalid(
            "an ingress network must use the overlay driver",
        ));
    }
    let ipam = spec.ipam.as_ref();
    let driver = ipam.and_then(|ipam| ipam.driver.as_ref());
    if let Some(driver) = driver.filter(|driver| !["", "default"].contains(&driver.name.as_str())) {
        return Err(Refusal::invalid(format!(
            "error during lookup of plugin {}",
            driver.name.escape_debug()
        )));
    }
    let configs = ipam.map_or(&[][..], |ipam| &ipam.configs);
    if configs.len() > MAX_SUBNETS {
        return Err(Refusal::invalid(format!(
            "too many subnets ({}); the maximum is {MAX_SUBNETS}",
            configs.len()
        )));
    }
    // Engines ignore the subnets in the spec of a node-local network.
    let is_ipv6 =
        |config: &&IpamConfig| spec.ipv6_enabled && config.subnet.parse::<Ipv6Net>().is_ok();
    configs
        .iter()
        .filter(|config| !is_ipv6(config))
        .try_for_each(check_ipam)
}

fn check_ipam(config: &IpamConfig) -> Result<(), Refusal> {
    let invalid = |fault: String| Refusal::invalid(format!("ipam configuration: {fault}"));
    if automatic_size(config).is_some() {
        return if config.range.is_empty() && config.gateway.is_empty() {
            Ok(())
        } else {
            Err(invalid("a range or gateway requires a subnet".to_owned()))
        };
    }
    let subnet = &config.subnet;
    let net: Ipv4Net = subnet
        .parse()
        .map_err(|_| invalid(format!("invalid subnet {subnet}")))?;
    let address = net.network();
    if address.is_loopback() || address.is_multicast() || address.octets()[0] == 0 {
        return Err(invalid(format!(
            "subnet {subnet} cannot be used between hosts"
        )));
    }
    let range = &config.range;
    if !range.is_empty() {
        let parsed: Ipv4Net = range
            .parse()
            .map_err(|_| invalid(format!("invalid range {range}")))?;
        if !net.contains(&parsed) {
            return Err(invalid(format!(
                "subnet {subnet} does not contain range {range}"
            )));
        }
    }
    let gateway = &config.gateway;
    if !gateway.is_empty() {
        let parsed: Ipv4Addr = gateway
            .parse()
            .map_err(|_| invalid(format!("invalid gateway {gateway}")))?;
        if !net.contains(&parsed) {
            return Err(invalid(format!(
                "subnet {subnet} does not contain gateway {gateway}"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_that_no_host_routes_are_refused() {
        let check = |subnet: &str| {
            check_ipam(&IpamConfig {
                subnet: subnet.to_owned(),
                ..IpamConfig::default()
            })
        };
        for subnet in ["127.0.0.0/24", "224.1.0.0/16", "0.1.0.0/16", "0.0.0.1/24"] {
            assert!(check(subnet).is_err(), "{subnet}");
        }
        assert_eq!(check("192.168.1.0/24"), Ok(()));
    }
}
