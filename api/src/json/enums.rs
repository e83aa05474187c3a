//! The names of enum values in the Engine API.

use waxseal_cluster::objects::{
    Availability, NodeRole, TaskState,
    container_spec::Isolation,
    endpoint_spec::ResolutionMode,
    mount::{self, bind_options::Propagation},
    port_config::{Protocol, PublishMode},
    privileges::{app_armor_opts::AppArmorMode, seccomp_opts::SeccompMode},
    restart_policy::Condition,
    update_config::{FailureAction, Order},
};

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
    Availability {
        Active => "active",
        Pause => "pause",
        Drain => "drain",
    }
    NodeRole {
        Worker => "worker",
        Manager => "manager",
    }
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
    TaskState {
        New => "new",
        Pending => "pending",
        Assigned => "assigned",
        Accepted => "accepted",
        Preparing => "preparing",
        Ready => "ready",
        Starting => "starting",
        Running => "running",
        Complete => "complete",
        Shutdown => "shutdown",
        Failed => "failed",
        Rejected => "rejected",
        Remove => "remove",
        Orphaned => "orphaned",
    }
}
