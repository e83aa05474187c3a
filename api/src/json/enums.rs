//! The names of enum values in the Engine API and in Waxseal's own API.

use waxseal_api_types::{ca, certificates, docker, identity, join_tokens};
use waxseal_cluster::{
    CertificateStatus, LimitedTokenStatus,
    identity::{Progress, RotationStep},
    objects::{
        Availability, NodeRole, NodeState, Reachability, TaskState,
        container_spec::Isolation,
        endpoint_spec::ResolutionMode,
        mount::{self, bind_options::Propagation},
        port_config::{Protocol, PublishMode},
        privileges::{app_armor_opts::AppArmorMode, seccomp_opts::SeccompMode},
        restart_policy::Condition,
        update_config::{FailureAction, Order},
    },
};

use crate::cluster::LocalNodeState;

/// An enum that appears as a string in JSON.
pub(crate) trait JsonName: Sized {
    fn json_name(self) -> &'static str;
    /// The match is case-sensitive.
    fn from_json_name(name: &str) -> Option<Self>;
}

/// Implements `JsonName`. Responses use a variant's first name; requests may use any of them.
macro_rules! json_names {
    ($($type:ty { $($variant:ident => $name:literal $(| $alias:literal)?,)* })*) => {$(
        impl JsonName for $type {
            fn json_name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            fn from_json_name(name: &str) -> Option<Self> {
                match name {
                    $($name $(| $alias)? => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    )*};
}

json_names! {
    Isolation {
        Default => "default" | "",
        Process => "process",
        Hyperv => "hyperv",
    }
    SeccompMode {
        Default => "default" | "",
        Unconfined => "unconfined",
        Custom => "custom",
    }
    AppArmorMode {
        Default => "default" | "",
        Disabled => "disabled",
    }
    mount::Type {
        Bind => "bind" | "",
        Volume => "volume",
        Tmpfs => "tmpfs",
        Npipe => "npipe",
        Cluster => "cluster",
    }
    mount::Consistency {
        Default => "" | "default",
        Consistent => "consistent",
        Cached => "cached",
        Delegated => "delegated",
    }
    Propagation {
        Rprivate => "rprivate" | "",
        Private => "private",
        Rshared => "rshared",
        Shared => "shared",
        Rslave => "rslave",
        Slave => "slave",
    }
    Condition {
        Any => "any" | "",
        None => "none",
        OnFailure => "on-failure",
    }
    FailureAction {
        Pause => "pause" | "",
        Continue => "continue",
        Rollback => "rollback",
    }
    Order {
        StopFirst => "stop-first" | "",
        StartFirst => "start-first",
    }
    ResolutionMode {
        Vip => "vip" | "",
        Dnsrr => "dnsrr",
    }
    Protocol {
        Tcp => "tcp" | "",
        Udp => "udp",
        Sctp => "sctp",
    }
    PublishMode {
        Ingress => "ingress" | "",
        Host => "host",
    }
}

/// An internal enum whose JSON form is an enum that clients also use.
pub(crate) trait SharedEnum: Sized {
    type Json;
    fn to_json(self) -> Self::Json;
    fn from_json(json: &Self::Json) -> Option<Self>;
}

/// Implements `SharedEnum` for enums that have the same variant names in both forms.
macro_rules! shared_enums {
    ($($type:ty => $json:ty { $($variant:ident),* $(,)? })*) => {$(
        impl SharedEnum for $type {
            type Json = $json;

            fn to_json(self) -> $json {
                match self {
                    $(Self::$variant => Self::Json::$variant,)*
                }
            }

            fn from_json(json: &$json) -> Option<Self> {
                match json {
                    $(Self::Json::$variant => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    )*};
}

shared_enums! {
    Availability => docker::Availability { Active, Pause, Drain }
    NodeRole => docker::NodeRole { Worker, Manager }
    NodeState => docker::NodeState { Unknown, Down, Ready, Disconnected }
    Reachability => docker::Reachability { Unknown, Unreachable, Reachable }
    TaskState => docker::TaskState {
        New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete, Shutdown,
        Failed, Rejected, Remove, Orphaned,
    }
    LocalNodeState => docker::LocalNodeState { Inactive, Pending, Active, Locked, Error }
    CertificateStatus => certificates::CertificateStatus {
        Requested, NotYetValid, Valid, Superseded, Revoked, Expired,
    }
    LimitedTokenStatus => join_tokens::TokenStatus {
        Open, Reserved, Spent, Expired, Revoked, ReplacedRoot,
    }
    waxseal_ca::authority::rotation::Progress => ca::RotationState {
        Done, Queued, Asked, Renewing, Silent, Failed, Away, NeverSeen, Quarantined,
    }
    Progress => identity::IdentityState { Current, Renewing, Waiting, Expired, Stopping }
    RotationStep => identity::RotationStep { Publishing, Renewing }
}
