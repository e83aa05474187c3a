//! Placement constraints of the form `key==value` or `key!=value`. As in swarmkit, comparisons are
//! case-insensitive, except for label names.

use std::net::IpAddr;

use crate::objects::{Node, NodeRole};

const KEY_NODE_LABEL: &str = "node.labels.";
const KEY_ENGINE_LABEL: &str = "engine.labels.";

/// A constraint's comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
}

/// A parsed constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint {
    key: String,
    operator: Operator,
    value: String,
}

/// An error from parsing a constraint. The messages match swarmkit's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConstraintError {
    /// The constraint contains neither `==` nor `!=`.
    #[error("constraint expected one operator from ==, !=")]
    NoOperator,
    /// The part before the operator is malformed.
    #[error("key '{key}' is invalid")]
    Key {
        /// The invalid key.
        key: String,
    },
    /// The part after the operator is malformed.
    #[error("value '{value}' is invalid")]
    Value {
        /// The invalid value.
        value: String,
    },
}

/// Parses a placement's constraints. As in swarmkit, an unknown key is accepted but matches no
/// node.
///
/// # Errors
/// Returns a [`ConstraintError`] for the first malformed constraint.
pub fn parse_constraints(constraints: &[String]) -> Result<Vec<Constraint>, ConstraintError> {
    constraints
        .iter()
        .map(|text| Constraint::parse(text))
        .collect()
}

/// Returns true if a node satisfies all constraints. A malformed constraint is never satisfied.
#[must_use]
pub fn satisfies_all(constraints: &[String], node: &Node) -> bool {
    constraints
        .iter()
        .all(|text| Constraint::parse(text).is_ok_and(|constraint| constraint.matches(node)))
}

/// Returns true if the constraints include `node.id==ID`.
pub(in crate::plan) fn requires_node(constraints: &[String], node_id: &str) -> bool {
    let mut parsed = constraints.iter().flat_map(|text| Constraint::parse(text));
    parsed.any(|it| {
        it.operator == Operator::Equal
            && it.key.eq_ignore_ascii_case("node.id")
            && it.value.eq_ignore_ascii_case(node_id)
    })
}

impl Constraint {
    fn parse(text: &str) -> Result<Constraint, ConstraintError> {
        let operators = [("==", Operator::Equal), ("!=", Operator::NotEqual)];
        let split = operators.iter().find_map(|(sign, operator)| {
            let (key, value) = text.split_once(sign)?;
            Some((key.trim(), *operator, value.trim()))
        });
        let (key, operator, value) = split.ok_or(ConstraintError::NoOperator)?;
        if !is_key(key) {
            return Err(ConstraintError::Key {
                key: key.to_owned(),
            });
        }
        if !is_value(value) {
            return Err(ConstraintError::Value {
                value: value.to_owned(),
            });
        }
        Ok(Constraint {
            key: key.to_owned(),
            operator,
            value: value.to_owned(),
        })
    }

    /// Returns true if the node satisfies the constraint. A missing label is treated as empty.
    pub fn matches(&self, node: &Node) -> bool {
        if self.key.eq_ignore_ascii_case("node.ip") {
            return self.matches_address(node);
        }
        let actual = self.value_on(node);
        actual.is_some_and(|actual| self.compare(actual.eq_ignore_ascii_case(&self.value)))
    }

    /// Returns the part before the operator, such as `node.hostname`.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns a node's value for this constraint's key, or `None` if the key is unknown.
    pub fn value_on<'n>(&self, node: &'n Node) -> Option<&'n str> {
        let description = node.description();
        let lower = self.key.to_ascii_lowercase();
        Some(match lower.as_str() {
            "node.id" => &node.id,
            "node.hostname" => &description.hostname,
            "node.ip" => &node.status().addr,
            "node.role" => match node.role() {
                NodeRole::Worker => "worker",
                NodeRole::Manager => "manager",
            },
            "node.platform.os" => &description.platform().os,
            "node.platform.arch" => &description.platform().architecture,
            _ => label_value(node, &self.key, &lower)?,
        })
    }

    fn compare(&self, equal: bool) -> bool {
        equal == (self.operator == Operator::Equal)
    }

    /// Matches `node.ip` against an address or a network in CIDR notation.
    fn matches_address(&self, node: &Node) -> bool {
        let address = node.status().addr.parse::<IpAddr>().ok();
        if let Ok(wanted) = self.value.parse::<IpAddr>() {
            return self.compare(address == Some(wanted));
        }
        let network = self.value.split_once('/').and_then(|(network, length)| {
            Some((network.parse::<IpAddr>().ok()?, length.parse::<u32>().ok()?))
        });
        match network {
            Some((network, length)) if length <= address_bits(network).0 => {
                self.compare(address.is_some_and(|address| is_in_network(address, network, length)))
            }
            _ => false,
        }
    }
}

/// Returns the value of the node or engine label that `key` refers to, or an empty string if it
/// isn't set. Returns `None` if `key` doesn't refer to a label. `lower` is `key` in lowercase.
pub(super) fn label_value<'n>(node: &'n Node, key: &str, lower: &str) -> Option<&'n str> {
    let (labels, prefix) = if lower.starts_with(KEY_NODE_LABEL) {
        (&node.spec().annotations().labels, KEY_NODE_LABEL)
    } else if lower.starts_with(KEY_ENGINE_LABEL) {
        (&node.description().engine().labels, KEY_ENGINE_LABEL)
    } else {
        return None;
    };
    let name = key.get(prefix.len()..)?;
    Some(labels.get(name).map_or("", String::as_str))
}

/// Returns the address's width in bits and its numeric value.
fn address_bits(address: IpAddr) -> (u32, u128) {
    match address {
        IpAddr::V4(four) => (32, u128::from(four.to_bits())),
        IpAddr::V6(six) => (128, six.to_bits()),
    }
}

fn is_in_network(address: IpAddr, network: IpAddr, length: u32) -> bool {
    let (width, address) = address_bits(address);
    let (network_width, network) = address_bits(network);
    let shared = |bits: u128| bits.checked_shr(width - length).unwrap_or(0);
    width == network_width && shared(address) == shared(network)
}

/// A key is a letter or underscore followed by one or more letters, digits, or any of `_-.`.
fn is_key(key: &str) -> bool {
    let mut bytes = key.bytes();
    let first = bytes.next();
    first.is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_')
        && key.len() > 1
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn is_value(value: &str) -> bool {
    let allowed = |byte: u8| {
        byte.is_ascii_alphanumeric()
            || byte.is_ascii_whitespace()
            || b":-_.*()?+[]\\^$|/".contains(&byte)
    };
    !value.is_empty() && value.bytes().all(allowed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::objects::{
        Annotations, EngineDescription, NodeDescription, NodeSpec, NodeStatus, Platform,
    };

    fn node() -> Node {
        let labels =
            |name: &str, value: &str| BTreeMap::from([(name.to_owned(), value.to_owned())]);
        Node {
            id: "n1".to_owned(),
            role: NodeRole::Manager as i32,
            spec: Some(NodeSpec {
                annotations: Some(Annotations {
                    labels: labels("Zone", "East"),
                    ..Annotations::default()
                }),
                ..NodeSpec::default()
            }),
            description: Some(
                NodeDescription {
                    hostname: "box".to_owned(),
                    platform: Some(Platform {
                        architecture: "x86_64".to_owned(),
                        os: "linux".to_owned(),
                    }),
                    engine: Some(EngineDescription {
                        labels: labels("disk", "ssd"),
                        ..EngineDescription::default()
                    }),
                    ..NodeDescription::default()
                }
                .into(),
            ),
            status: Some(NodeStatus {
                addr: "10.1.2.3".to_owned(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        }
    }

    #[test]
    fn malformed_constraints_are_refused_with_swarmkits_texts() {
        let table = [
            ("node.foo", "constraint expected one operator from ==, !="),
            ("node.id=1", "constraint expected one operator from ==, !="),
            ("", "constraint expected one operator from ==, !="),
            ("==a", "key '' is invalid"),
            ("n==a", "key 'n' is invalid"),
            ("1node==a", "key '1node' is invalid"),
            ("node id==a", "key 'node id' is invalid"),
            ("node.id==", "value '' is invalid"),
            ("node.id!=a;b", "value 'a;b' is invalid"),
        ];
        for (text, message) in table {
            let refused = parse_constraints(&[text.to_owned()]).unwrap_err();
            assert_eq!(refused.to_string(), message, "{text}");
            assert!(!satisfies_all(&[text.to_owned()], &node()), "{text}");
        }
    }

    #[test]
    fn constraints_on_a_node() {
        let table = [
            ("node.id==n1", true),
            ("node.id == N1", true),
            ("NODE.ID==n1", true),
            ("node.id!=n1", false),
            ("node.hostname==BOX", true),
            ("node.hostname!=other", true),
            ("node.role==manager", true),
            ("node.role==worker", false),
            ("node.platform.os==Linux", true),
            ("node.platform.arch==x86_64", true),
            ("node.labels.Zone==east", true),
            ("node.labels.zone==east", false),
            ("node.labels.none!=x", true),
            ("node.labels.none==x", false),
            ("engine.labels.disk==ssd", true),
            ("engine.labels.disk!=ssd", false),
            ("node.foo==1", false),
            ("node.foo!=1", false),
            ("node.ip==10.1.2.3", true),
            ("node.ip==10.1.0.0/16", true),
            ("node.ip==10.2.0.0/16", false),
            ("node.ip!=10.2.0.0/16", true),
            ("node.ip==0.0.0.0/0", true),
            ("node.ip==::/0", false),
            ("node.ip==10.1.0.0/33", false),
            ("node.ip!=nonsense", false),
        ];
        for (text, expected) in table {
            let parsed = parse_constraints(&[text.to_owned()]).unwrap();
            assert_eq!(parsed[0].matches(&node()), expected, "{text}");
        }
    }

    #[test]
    fn a_node_without_description_only_matches_exclusions() {
        let bare = Node::default();
        assert!(satisfies_all(&["node.hostname!=box".to_owned()], &bare));
        assert!(!satisfies_all(&["node.hostname==box".to_owned()], &bare));
    }
}
