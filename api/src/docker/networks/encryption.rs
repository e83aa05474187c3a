//! Detects Docker Engine versions that are incompatible on encrypted networks.

use waxseal_cluster::{EngineRelease, State, node_name, objects::Network, runs_containers};

/// The VXLAN port on which every engine version encrypts traffic.
const DEFAULT_PORT: u32 = 4789;

/// Returns a warning if an encrypted network would not work on some of the cluster's engines.
pub(super) fn warning(state: &State, network: &Network) -> Option<String> {
    let driver = network.driver_state.as_ref()?;
    driver.options.get("encrypted")?;
    let engines = state.nodes().filter(|node| runs_containers(node));
    let engines: Vec<_> = engines
        .filter_map(|node| Some((&**node, node.engine_release()?)))
        .collect();
    let names = |is_one: &dyn Fn(EngineRelease) -> bool| {
        let nodes = engines.iter().filter(|(_, release)| is_one(*release));
        nodes.map(|(node, _)| node_name(node)).collect::<Vec<_>>()
    };
    let port = state.cluster().map_or(0, |cluster| cluster.data_path_port);
    let old = names(&|release| !encrypts_other_ports(release));
    if ![0, DEFAULT_PORT].contains(&port) && !old.is_empty() {
        return Some(format!(
            "Docker Engine on {} does not encrypt traffic on data path port {port}; upgrade to \
             24.0.3 or later",
            old.join(", ")
        ));
    }
    let odd = names(&numbers_differently);
    (!odd.is_empty() && odd.len() < engines.len()).then(|| {
        format!(
            "encrypted traffic can't pass between Docker Engine on {} and the other engines; \
             upgrade the listed engines",
            odd.join(", ")
        )
    })
}

/// Docker Engine encrypts traffic on non-default ports since 23.0.7 and 24.0.3.
fn encrypts_other_ports(release: EngineRelease) -> bool {
    release >= (24, 0, 3) || release.0 == 23 && release >= (23, 0, 7)
}

/// Returns true for versions whose IPsec connection IDs (SPIs) don't match other versions'.
fn numbers_differently(release: EngineRelease) -> bool {
    matches!(
        release,
        (25, 0, 13 | 14) | (28, 2, 2) | (29, 0..=1, _) | (29, 2, 0)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_differ_are_known() {
        for odd in [(25, 0, 14), (28, 2, 2), (29, 0, 0), (29, 1, 9), (29, 2, 0)] {
            assert!(numbers_differently(odd), "{odd:?}");
        }
        for fine in [(20, 10, 24), (25, 0, 15), (28, 3, 0), (29, 2, 1)] {
            assert!(!numbers_differently(fine), "{fine:?}");
        }
        assert!(!encrypts_other_ports((24, 0, 2)) && !encrypts_other_ports((20, 10, 24)));
        assert!(encrypts_other_ports((23, 0, 7)) && encrypts_other_ports((24, 0, 3)));
    }
}
