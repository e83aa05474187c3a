//! The addresses that a node listens on and advertises.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node's addresses.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NodeAddresses {
    /// Where the node listens if it's a manager.
    pub listen: AddressInUse,
    /// Where other nodes reach this node and its Docker Engine.
    pub advertise: AddressInUse,
    /// The address for container traffic. Omitted if that is the advertised address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path: Option<AddressInUse>,
    /// Where the Docker Engine listens for other engines. Omitted if no engine is attached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine: Option<AddressInUse>,
    /// True if the requested change restarts the node's service containers.
    pub restarts_containers: bool,
    /// Advice about the requested change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// One address: what was asked for, what is in use, and why.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AddressInUse {
    /// The address or interface that the operator asked for. Empty if the node chose the address.
    pub requested: String,
    /// The IP address, with a port if one applies. Empty if the node has none yet.
    pub address: String,
    /// The interface that has the address, or last had it.
    pub interface: String,
    pub state: AddressState,
    /// An explanation of the state.
    pub reason: String,
}

string_enums! {
    /// Whether the host has an address.
    enum AddressState {
        Local = "local",
        Replaced = "replaced",
        External = "external",
        Missing = "missing",
        Any = "any",
    }
}

/// A request to change a node's addresses.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AddressRequest {
    pub change: AddressChange,
    /// Whether to check the change without making it.
    pub dry_run: bool,
    /// Whether the change may restart the node's service containers.
    pub restart_containers: bool,
}

/// The addresses to change. Each is an IP address or an interface, and an omitted one is unchanged.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct AddressChange {
    /// Can include a port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen_addr: Option<String>,
    /// Can include a port. If empty, the node chooses an address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise_addr: Option<String>,
    /// If empty, containers use the advertised address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_addr: Option<String>,
}
