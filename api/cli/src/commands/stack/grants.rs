//! The flags that describe a confined stack's grants and limits.

use waxseal_api_types::stacks::Grants;
use waxseal_cluster::objects::StackGrant;

use crate::failure::Failure;

const LIMITS: &str = "Limits";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Grants (repeatable)")]
pub(super) struct GrantFlags {
    /// Publish this port or range, such as 8080, 53/udp, or 8000-8010
    #[arg(long)]
    port: Vec<String>,
    /// Join this network outside the stack
    #[arg(long, value_name = "NAME")]
    network: Vec<String>,
    /// Let services and containers outside the stack join this stack-owned network
    #[arg(long, value_name = "NETWORK")]
    share: Vec<String>,
    /// Create a network with this subnet
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<String>,
    /// Create networks with this driver option, with any value
    #[arg(long, value_name = "KEY")]
    network_opt: Vec<String>,
    /// Mount exactly this host path; add :ro to allow only read-only mounts
    #[arg(long, value_name = "PATH[:ro]")]
    bind: Vec<String>,
    /// Mount this volume, even though its name doesn't start with the stack's name
    #[arg(long, value_name = "NAME")]
    volume: Vec<String>,
    /// Use this volume driver, without options
    #[arg(long, value_name = "DRIVER")]
    volume_driver: Vec<String>,
    /// Add this capability, such as NET_ADMIN
    #[arg(long, value_name = "CAPABILITY")]
    cap: Vec<String>,
    /// Override this default: seccomp, apparmor, selinux, isolation, oom-score-adj, or slow-stop
    #[arg(long, value_name = "NAME")]
    privilege: Vec<String>,
    /// Set this sysctl to any value
    #[arg(long, value_name = "NAME")]
    sysctl: Vec<String>,
    /// Set this ulimit to any value
    #[arg(long, value_name = "NAME")]
    ulimit: Vec<String>,
    /// Use this log driver, with any options
    #[arg(long, value_name = "DRIVER")]
    log_driver: Vec<String>,
    /// Reserve generic resources of this kind, such as gpu
    #[arg(long, value_name = "KIND")]
    generic_resource: Vec<String>,
    /// Allow only the listed repositories, such as nginx or example.com/shop/* (repeatable);
    /// '*' allows all of them again [default: all repositories]
    #[arg(long, value_name = "REPOSITORY", help_heading = LIMITS)]
    image: Vec<String>,
    /// Add this placement constraint to every service (repeatable)
    #[arg(long, help_heading = LIMITS)]
    constraint: Vec<String>,
    /// Maximum number of replicas per service
    #[arg(long, value_name = "COUNT", help_heading = LIMITS)]
    max_replicas: Option<String>,
    /// Maximum and default memory limit per task, such as 512m
    #[arg(long, value_name = "SIZE", help_heading = LIMITS)]
    max_memory: Option<String>,
    /// Maximum and default CPU limit per task, such as 1.5
    #[arg(long, value_name = "CPUS", help_heading = LIMITS)]
    max_cpus: Option<String>,
    /// Maximum and default process limit per task
    #[arg(long, value_name = "COUNT", help_heading = LIMITS)]
    max_pids: Option<String>,
    /// Maximum number of networks [default: 16]
    #[arg(long, value_name = "COUNT", help_heading = LIMITS)]
    max_networks: Option<String>,
    /// Maximum number of services, secrets, and configs [default: 500 each]
    #[arg(long, value_name = "COUNT", help_heading = LIMITS)]
    max_objects: Option<String>,
    /// Maximum number of published ports that are chosen automatically [default: 64]
    #[arg(long, value_name = "COUNT", help_heading = LIMITS)]
    max_dynamic_ports: Option<String>,
}

impl GrantFlags {
    /// Returns the flags that were given. An invalid value is a usage error.
    pub(super) fn into_grants(self) -> Result<Grants, Failure> {
        let flags = [
            ("port", self.port),
            ("network", self.network),
            ("share", self.share),
            ("subnet", self.subnet),
            ("network-opt", self.network_opt),
            ("bind", self.bind),
            ("volume", self.volume),
            ("volume-driver", self.volume_driver),
            ("cap", self.cap),
            ("privilege", self.privilege),
            ("sysctl", self.sysctl),
            ("ulimit", self.ulimit),
            ("log-driver", self.log_driver),
            ("generic-resource", self.generic_resource),
            ("image", self.image),
            ("constraint", self.constraint),
            ("max-replicas", Vec::from_iter(self.max_replicas)),
            ("max-memory", Vec::from_iter(self.max_memory)),
            ("max-cpus", Vec::from_iter(self.max_cpus)),
            ("max-pids", Vec::from_iter(self.max_pids)),
            ("max-networks", Vec::from_iter(self.max_networks)),
            ("max-objects", Vec::from_iter(self.max_objects)),
            ("max-dynamic-ports", Vec::from_iter(self.max_dynamic_ports)),
        ];
        let mut grants = Grants::new();
        for (kind, values) in flags.into_iter().filter(|(_, values)| !values.is_empty()) {
            for value in &values {
                StackGrant::parse(kind, value)
                    .map_err(|error| Failure::usage(error.to_string()))?;
            }
            grants.insert(kind.to_owned(), values);
        }
        Ok(grants)
    }
}
