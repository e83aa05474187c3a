//! Resolves a client's network name or ID.

use serde::Deserialize;

use crate::http::error::ApiError;

/// The scope of cluster networks.
pub(super) const SWARM: &str = "swarm";

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Network {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) scope: String,
}

/// The purpose of a lookup. Docker uses a different search order for each.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose<'a> {
    /// `scope` is empty if the client didn't specify one.
    Inspect {
        scope: &'a str,
    },
    Remove,
}

/// Looks for `input` in the same order as a Docker manager.
///
/// # Errors
/// Returns 404 if no network matches, or 400 if several do.
pub(super) fn find<'a>(
    engine: &'a [Network],
    cluster: &'a [Network],
    input: &str,
    purpose: Purpose<'_>,
) -> Result<&'a Network, ApiError> {
    let scope = match purpose {
        Purpose::Inspect { scope } => scope,
        Purpose::Remove => "",
    };
    let in_scope = |network: &&Network| scope.is_empty() || network.scope == scope;
    let engine = || engine.iter().filter(in_scope);
    let cluster = || cluster.iter().filter(in_scope);
    // 1. A full ID.
    if let Some(network) = engine()
        .chain(cluster())
        .find(|network| network.id == input)
    {
        return Ok(network);
    }
    // 2. Inspect prefers the cluster: a name if the scope is `swarm`, or a unique ID prefix that
    //    isn't also the name of a cluster network.
    if let Purpose::Inspect { .. } = purpose {
        let named = cluster().find(|network| network.name == input);
        let mut prefixed = cluster().filter(|network| network.id.starts_with(input));
        match (named, prefixed.next(), prefixed.next()) {
            (Some(network), ..) if scope == SWARM => return Ok(network),
            (None, Some(network), None) => return Ok(network),
            _ => {}
        }
    }
    // 3. A unique name, then a unique ID prefix, among all networks.
    let is_new = |network: &&Network| !cluster().any(|other| other.id == network.id);
    let all = || cluster().chain(engine().filter(is_new));
    let by_name: Vec<_> = all().filter(|network| network.name == input).collect();
    let by_id: Vec<_> = all()
        .filter(|network| network.id.starts_with(input))
        .collect();
    for (matches, way) in [(by_name, "name"), (by_id, "ID prefix")] {
        match matches[..] {
            [] => {}
            [network] => return Ok(network),
            _ => {
                return Err(ApiError::bad_request(format!(
                    "network {input} is ambiguous ({} matches found based on {way})",
                    matches.len()
                )));
            }
        }
    }
    Err(ApiError::not_found("network", input))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(id: &str, name: &str, scope: &str) -> Network {
        Network {
            id: id.to_owned(),
            name: name.to_owned(),
            scope: scope.to_owned(),
        }
    }

    #[test]
    fn a_name_wins_over_an_id_prefix() {
        let engine = [
            network("db1", "own", "local"),
            network("ee1", "ca", "local"),
        ];
        let cluster = [
            network("ca1", "precious", "swarm"),
            network("ff1", "db", "swarm"),
            network("e01", "ff", "swarm"),
        ];
        let id = |input, purpose| {
            let found = find(&engine, &cluster, input, purpose);
            found.map_or("none", |network| network.id.as_str())
        };
        for (input, found) in [("db", "ff1"), ("ff", "e01"), ("ca", "ee1"), ("e", "none")] {
            assert_eq!(id(input, Purpose::Remove), found, "{input}");
        }
        for (input, found) in [("db", "ff1"), ("ff", "e01")] {
            assert_eq!(id(input, Purpose::Inspect { scope: "" }), found, "{input}");
        }
    }

    #[test]
    fn networks_are_found_in_the_engines_order() {
        let engine = [
            network("aa1", "bridge", "local"),
            network("ab2", "both", "local"),
            network("ca1", "web", "swarm"),
            network("da1", "twice", "local"),
            network("da2", "twice", "local"),
            network("ee1", "cb", "local"),
        ];
        let cluster = [
            network("ca1", "web", "swarm"),
            network("cb1", "both", "swarm"),
            network("cc1", "other", "swarm"),
            network("cc2", "more", "swarm"),
        ];
        let id = |input, scope| match find(&engine, &cluster, input, Purpose::Inspect { scope }) {
            Ok(network) => network.id.clone(),
            Err(error) => error.message,
        };
        for (input, scope, found) in [
            ("aa1", "", "aa1"),
            ("bridge", "", "aa1"),
            ("web", "", "ca1"),
            ("both", "swarm", "cb1"),
            ("both", "local", "ab2"),
            ("cb", "", "cb1"),
            ("cb", "local", "ee1"),
            ("aa", "", "aa1"),
            ("none", "", "network none not found"),
            ("web", "local", "network web not found"),
            (
                "both",
                "",
                "network both is ambiguous (2 matches found based on name)",
            ),
            (
                "twice",
                "",
                "network twice is ambiguous (2 matches found based on name)",
            ),
            (
                "cc",
                "",
                "network cc is ambiguous (2 matches found based on ID prefix)",
            ),
            (
                "a",
                "",
                "network a is ambiguous (2 matches found based on ID prefix)",
            ),
        ] {
            assert_eq!(id(input, scope), found, "{input} {scope}");
        }
    }
}
