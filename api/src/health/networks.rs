//! Rules for overlay networks.

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{State, network_name, networks::Overlap};

use super::{Refine, encryption_finding, finding, subject};

pub(super) fn check(state: &State, findings: &mut Vec<Finding>) {
    let overlaps = state.overlaps(state.networks().map(|network| &**network));
    findings.extend(overlaps.iter().map(|it| overlap(state, it)));
    for network in state.networks() {
        let faults = state.encryption_faults(network);
        findings.extend(
            faults
                .iter()
                .map(|it| encryption_finding(state, network, it)),
        );
    }
}

fn overlap(state: &State, overlap: &Overlap<'_>) -> Finding {
    let name = network_name(overlap.network);
    let text = format!(
        "subnet {} of network {name} overlaps with {} on node {}, so its tasks can't reach outside \
         addresses in that subnet",
        overlap.subnet,
        overlap.route,
        state.node_label(overlap.node)
    );
    let mut found = finding(Code::SubnetOverlap, text);
    if overlap.network.spec().ingress {
        found = found.fix(
            "unpublish all ports, remove the ingress network, and create it again with an unused \
             subnet (docker network create --ingress)",
        );
    }
    if overlap.is_deliberate {
        found = found.severity(Severity::Notice);
    }
    found.about(subject("network", &overlap.network.id, name))
}
