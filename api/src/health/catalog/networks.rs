//! The code and the fix for each reason that an encrypted network doesn't work as requested.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, abridged, network_name,
    networks::{EncryptionFault, Exposure},
    objects::{Network, Node},
};

use super::finding;
use crate::health::{Refine, subject};

const MAX_NAMED_NODES: usize = 5;

/// Returns the finding that describes a fault of an existing or a requested network.
pub(crate) fn encryption_finding(
    state: &State,
    network: &Network,
    fault: &EncryptionFault<'_>,
) -> Finding {
    let name = network_name(network);
    let labels = |nodes: &[&Node]| {
        let labels = Vec::from_iter(nodes.iter().map(|node| state.node_label(node)));
        abridged(&labels, MAX_NAMED_NODES)
    };
    let found = match fault {
        EncryptionFault::Driver(driver) => {
            let text = format!("the {driver} driver doesn't encrypt traffic on network {name}");
            finding(Code::NetworkEncryptionUnsupported, text)
                .fix("to encrypt it, use a network with --driver overlay instead")
        }
        EncryptionFault::OldEngines {
            port,
            nodes,
            exposure,
        } => {
            let nodes = labels(nodes);
            let effect = match exposure {
                Exposure::Cleartext => {
                    "the tasks that are already running there send cleartext, which other hosts drop"
                }
                Exposure::Alone => "the network can't extend to another host",
                _ if network.spec().ingress => "the routing mesh can't be used there",
                _ => "tasks that use the network can't run there",
            };
            let text = format!(
                "Docker Engine on {nodes} doesn't encrypt network {name} on data path port {port}, \
                 so {effect}"
            );
            let found =
                finding(Code::NetworkEncryptionUnsupported, text).fix(encryption_upgrade(&nodes));
            found.severity(match exposure {
                Exposure::Absent => Severity::Notice,
                Exposure::Alone | Exposure::Prevented => Severity::Warning,
                Exposure::Cleartext => Severity::Critical,
            })
        }
        EncryptionFault::Incompatible(nodes) => {
            let nodes = labels(nodes);
            let text = format!(
                "encrypted traffic on network {name} can't pass between Docker Engine on \
                 {nodes} and the other engines"
            );
            finding(Code::NetworkEncryptionIncompatible, text).fix(format!(
                "upgrade Docker Engine on {nodes} to 25.0.15, 28.3.0, 29.2.1, or a later release of \
                 the same major version"
            ))
        }
    };
    found.about(subject("network", &network.id, name))
}

/// Returns the fix for engines that encrypt only the default data path port.
pub(crate) fn encryption_upgrade(nodes: &str) -> String {
    format!("upgrade Docker Engine on {nodes} to 24.0.3 or later")
}
