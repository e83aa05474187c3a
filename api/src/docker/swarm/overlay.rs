//! Overlay network settings for init and join. Values that every Docker Engine rejects get the same
//! error as in Docker Engine.

use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net};
use waxseal_cluster::objects::Cluster;

use crate::{
    http::error::ApiError,
    json::swarm::{DEFAULT_SUBNET_SIZE, InitBody},
};

/// The default address pool, as in Docker Engine. The CLI sends an empty list instead, which is
/// stored as is and also means this pool.
const DEFAULT_POOL: &str = "10.0.0.0/8";
/// The longest IPv4 prefix.
const MAX_SUBNET_SIZE: u32 = 32;
/// The longest prefix that leaves addresses for a gateway and a task.
const SMALLEST_USABLE: u32 = 30;
/// Docker Engine's default VXLAN port.
const DEFAULT_DATA_PATH_PORT: u32 = 4789;
/// The data path ports that Docker Engine allows.
const DATA_PATH_PORTS: RangeInclusive<u32> = 1024..=49151;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) pools: Vec<String>,
    pub(super) subnet_size: u32,
    pub(super) data_path_port: u32,
}

/// Returns the settings from an init request, with defaults filled in.
///
/// # Errors
/// Returns 500 with Docker Engine's message for pools and ports that it also rejects, or 400 for
/// pools that no overlay network could use.
pub(super) fn settings(body: &InitBody) -> Result<Settings, ApiError> {
    let or_default = |value: u32, default: u32| if value == 0 { default } else { value };
    let settings = Settings {
        pools: match &body.default_addr_pool {
            Some(pools) => pools.clone(),
            None => vec![DEFAULT_POOL.to_owned()],
        },
        subnet_size: or_default(body.subnet_size, DEFAULT_SUBNET_SIZE),
        data_path_port: or_default(body.data_path_port, DEFAULT_DATA_PATH_PORT),
    };
    check_pools(&settings.pools, settings.subnet_size)?;
    if !DATA_PATH_PORTS.contains(&settings.data_path_port) {
        return Err(ApiError::internal(format!(
            "Datapath port number is not in valid range (1024-49151) : {}",
            settings.data_path_port
        )));
    }
    Ok(settings)
}

/// Rejects settings that differ from the existing cluster's, which its networks already use.
///
/// # Errors
/// Returns 400 with the name of the flag to omit.
pub(super) fn check_unchanged(body: &InitBody, cluster: &Cluster) -> Result<(), ApiError> {
    let pools = body.default_addr_pool.as_deref().unwrap_or_default();
    let has_default_pool = cluster.default_addr_pool.is_empty() && pools == [DEFAULT_POOL];
    // The Docker CLI sends the default subnet size even if the flag is absent.
    let has_size =
        body.subnet_size != 0 && (body.subnet_size != DEFAULT_SUBNET_SIZE || !pools.is_empty());
    let subnet_size = match cluster.subnet_size {
        // A swarm that was taken over from Docker can store 0 for the default.
        0 => DEFAULT_SUBNET_SIZE,
        size => size,
    };
    let flag = if !pools.is_empty() && pools != cluster.default_addr_pool && !has_default_pool {
        "--default-addr-pool"
    } else if has_size && body.subnet_size != subnet_size {
        "--default-addr-pool-mask-length"
    } else if body.data_path_port != 0 && body.data_path_port != cluster.data_path_port {
        "--data-path-port"
    } else {
        return Ok(());
    };
    Err(ApiError::bad_request(format!(
        "--force-new-cluster can't change {flag}, because existing networks depend on it; leave \
         out the address pool and port flags to keep the cluster's values"
    )))
}

/// Rejects pools that are invalid, overlap, or are smaller than the requested subnets.
fn check_pools(pools: &[String], subnet_size: u32) -> Result<(), ApiError> {
    if subnet_size > MAX_SUBNET_SIZE {
        return Err(ApiError::internal(format!(
            "subnet size is out of range: {subnet_size}"
        )));
    }
    if subnet_size > SMALLEST_USABLE {
        return Err(ApiError::bad_request(format!(
            "a /{subnet_size} subnet is too small for a gateway and a task; use a mask length of \
             {SMALLEST_USABLE} or less"
        )));
    }
    let mut known: Vec<Ipv4Net> = Vec::new();
    for pool in pools {
        let net: IpNet = pool.parse().map_err(|_| {
            ApiError::internal(format!(
                "invalid base pool {pool}: invalid CIDR address: {pool}"
            ))
        })?;
        if subnet_size < u32::from(net.prefix_len()) {
            return Err(ApiError::internal(format!(
                "invalid CIDR: \"{pool}\". Subnet size is too small for pool: {subnet_size}"
            )));
        }
        let IpNet::V4(net) = net else {
            return Err(ApiError::bad_request(format!(
                "invalid address pool {pool}: overlay networks support only IPv4"
            )));
        };
        if let Some(other) = known
            .iter()
            .find(|other| other.contains(&net) || net.contains(*other))
        {
            return Err(ApiError::bad_request(format!(
                "address pools {other} and {pool} overlap"
            )));
        }
        known.push(net);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn init(body: Value) -> Result<Settings, ApiError> {
        settings(&serde_json::from_value(body).unwrap())
    }

    #[test]
    fn a_stored_subnet_size_of_zero_matches_the_default() {
        let check = |size: u32| {
            let body = json!({"DefaultAddrPool": [DEFAULT_POOL], "SubnetSize": size});
            check_unchanged(&serde_json::from_value(body).unwrap(), &Cluster::default())
        };
        check(24).unwrap();
        assert!(check(26).unwrap_err().message.contains("mask-length"));
    }

    #[test]
    fn invalid_pools_and_ports_are_refused() {
        let pool = |pools: &[&str], size: u32| {
            let body = json!({"DefaultAddrPool": pools, "SubnetSize": size});
            let error = init(body).unwrap_err();
            (error.status.as_u16(), error.message)
        };
        let cases = [
            (
                pool(&["foo"], 24),
                500,
                "invalid base pool foo: invalid CIDR address: foo",
            ),
            (
                pool(&["10.0.0.0/8"], 4),
                500,
                "invalid CIDR: \"10.0.0.0/8\". Subnet size is too small for pool: 4",
            ),
            (
                pool(&["10.0.0.0/8"], 33),
                500,
                "subnet size is out of range: 33",
            ),
            (pool(&["10.0.0.0/33"], 24), 500, "invalid base pool"),
            (pool(&["10.0.0.0/8"], 31), 400, "is too small for a gateway"),
            (
                pool(&["fd00::/16"], 24),
                400,
                "overlay networks support only IPv4",
            ),
            (pool(&["10.0.0.0/8", "10.1.0.0/16"], 24), 400, "overlap"),
        ];
        for ((status, message), expected, text) in cases {
            assert!(
                status == expected && message.contains(text),
                "{status} {message}"
            );
        }
        for port in [80, 1023, 49152] {
            let error = init(json!({"DataPathPort": port})).unwrap_err();
            assert!(error.message.starts_with("Datapath port number"), "{port}");
        }
    }

    /// Covers what the CLI sends with and without these flags, and what client libraries send.
    #[test]
    fn settings_are_kept_and_defaults_filled_in() {
        /// Address pools, subnet size, and port.
        type Kept<'a> = (&'a [&'a str], u32, u32);
        let cases: [(Value, Kept<'_>); 4] = [
            (
                json!({"DataPathPort": 0, "DefaultAddrPool": [], "SubnetSize": 24}),
                (&[], 24, 4789),
            ),
            (
                json!({"DataPathPort": 0, "DefaultAddrPool": null, "SubnetSize": 0}),
                (&[DEFAULT_POOL], 24, 4789),
            ),
            (json!({}), (&[DEFAULT_POOL], 24, 4789)),
            (
                json!({"DataPathPort": 7777, "DefaultAddrPool": ["10.20.0.0/16"], "SubnetSize": 26}),
                (&["10.20.0.0/16"], 26, 7777),
            ),
        ];
        for (body, (pools, size, port)) in cases {
            let settings = init(body).unwrap();
            assert_eq!(settings.pools, pools);
            assert_eq!(
                (settings.subnet_size, settings.data_path_port),
                (size, port)
            );
        }
    }
}
