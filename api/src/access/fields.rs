//! The fields that restricted roles may see. A field that isn't listed is removed, so a field that
//! a later release of Waxseal or Docker Engine adds stays hidden.

use waxseal_cluster::objects::Role;

use super::permission::Permission;

/// The visible fields of an object, or of each object in a list.
pub(super) struct Fields {
    /// Names of the fields that are kept unchanged, separated by spaces.
    pub(super) plain: &'static str,
    /// Fields that are reduced further. The name [`ANY`] matches every key of a map.
    pub(super) nested: &'static [(&'static str, Fields)],
}

pub(super) const ANY: &str = "*";

const fn plain(plain: &'static str) -> Fields {
    Fields { plain, nested: &[] }
}

const INFO: Fields = Fields {
    plain: "ID Name OSType Architecture NCPU MemTotal ServerVersion IndexServerAddress SystemTime",
    nested: &[(
        "Swarm",
        plain("NodeID NodeAddr LocalNodeState ControlAvailable Nodes Managers"),
    )],
};

const NODE: Fields = Fields {
    plain: "ID Version CreatedAt UpdatedAt",
    nested: &[
        ("Spec", plain("Name Labels Role Availability")),
        (
            "Description",
            Fields {
                plain: "Hostname Platform Resources",
                nested: &[("Engine", plain("EngineVersion Labels"))],
            },
        ),
        ("Status", plain("State Addr")),
        ("ManagerStatus", plain("Leader Reachability Addr")),
    ],
};

const NETWORK: Fields = Fields {
    plain: "Name Id Created Scope Driver EnableIPv4 EnableIPv6 Internal Attachable Ingress \
            ConfigOnly Labels",
    nested: &[("IPAM", plain("Driver Config"))],
};

const ATTACHMENTS: Fields = plain("Target Aliases");

/// Lists the fields of a task's spec, given its container's fields.
macro_rules! task_spec {
    ($container:expr) => {
        Fields {
            plain: "Resources RestartPolicy Placement ForceUpdate Runtime",
            nested: &[("ContainerSpec", $container), ("Networks", ATTACHMENTS)],
        }
    };
}

macro_rules! service {
    ($container:expr) => {
        Fields {
            plain: "ID Version CreatedAt UpdatedAt Endpoint UpdateStatus ServiceStatus JobStatus",
            nested: &[(
                "Spec",
                Fields {
                    plain: "Name Labels Mode UpdateConfig RollbackConfig EndpointSpec",
                    nested: &[
                        ("TaskTemplate", task_spec!($container)),
                        ("Networks", ATTACHMENTS),
                    ],
                },
            )],
        }
    };
}

macro_rules! task {
    ($container:expr, $status:expr) => {
        Fields {
            plain: "ID Version CreatedAt UpdatedAt Labels ServiceID Slot NodeID DesiredState \
                    JobIteration",
            nested: &[
                ("Spec", task_spec!($container)),
                ("Status", $status),
                ("NetworksAttachments", TASK_NETWORK),
            ],
        }
    };
}

const TASK_NETWORK: Fields = Fields {
    plain: "Addresses",
    nested: &[(
        "Network",
        Fields {
            plain: "ID",
            nested: &[(
                "Spec",
                plain("Name Labels Internal Attachable Ingress Scope"),
            )],
        },
    )],
};

const DISCOVERED_CONTAINER: Fields = plain("Image Labels Hostname");
/// `docker service logs` needs `TTY`. The references name secrets and configs without their data.
const VIEWED_CONTAINER: Fields = plain("Image Labels Hostname TTY Secrets Configs");

const DISCOVERED_SERVICE: Fields = service!(DISCOVERED_CONTAINER);
const VIEWED_SERVICE: Fields = service!(VIEWED_CONTAINER);
/// A task's error can quote its command, so only viewers, who can also read logs, get it.
const DISCOVERED_TASK: Fields = task!(
    DISCOVERED_CONTAINER,
    plain("Timestamp State ContainerStatus PortStatus")
);
const VIEWED_TASK: Fields = task!(
    VIEWED_CONTAINER,
    plain("Timestamp State Message Err ContainerStatus PortStatus")
);

const PAYLOAD: Fields = Fields {
    plain: "ID Version CreatedAt UpdatedAt",
    nested: &[(
        "Spec",
        Fields {
            plain: "Name Labels",
            nested: &[("Driver", plain("Name")), ("Templating", plain("Name"))],
        },
    )],
};

const CONTAINER_NETWORKS: Fields = Fields {
    plain: "Ports",
    nested: &[(
        "Networks",
        Fields {
            plain: "",
            nested: &[(
                ANY,
                plain(
                    "NetworkID EndpointID Aliases DNSNames MacAddress Gateway IPAddress \
                     IPPrefixLen IPv6Gateway GlobalIPv6Address GlobalIPv6PrefixLen",
                ),
            )],
        },
    )],
};

const LISTED_CONTAINER: Fields = Fields {
    plain: "Id Names Image ImageID Created Ports Labels State Status",
    nested: &[
        ("Health", plain("Status")),
        ("HostConfig", plain("NetworkMode")),
        ("NetworkSettings", CONTAINER_NETWORKS),
    ],
};

const INSPECTED_CONTAINER: Fields = Fields {
    plain: "Id Name Created Image RestartCount",
    nested: &[
        (
            "State",
            Fields {
                plain: "Status Running Paused Restarting OOMKilled Dead ExitCode StartedAt \
                        FinishedAt",
                nested: &[("Health", plain("Status"))],
            },
        ),
        ("Config", plain("Hostname Image Labels ExposedPorts")),
        ("HostConfig", plain("NetworkMode")),
        ("NetworkSettings", CONTAINER_NETWORKS),
    ],
};

/// Returns the fields that a role may see in a route's response, or `None` for all of them.
pub(super) fn visible(role: Role, permission: Permission) -> Option<&'static Fields> {
    Some(match (permission, role) {
        (_, Role::Admin) => return None,
        (Permission::ReadInfo, _) => &INFO,
        (Permission::ReadNodes, _) => &NODE,
        (Permission::ReadNetworks, _) => &NETWORK,
        (Permission::ListContainers, _) => &LISTED_CONTAINER,
        (Permission::InspectContainers, _) => &INSPECTED_CONTAINER,
        // A deployer sends a spec back to update it, so it needs every field.
        (
            Permission::ReadServices | Permission::ReadTasks | Permission::ReadPayloads,
            Role::Deployer,
        ) => return None,
        (Permission::ReadServices, Role::Viewer) => &VIEWED_SERVICE,
        (Permission::ReadServices, _) => &DISCOVERED_SERVICE,
        (Permission::ReadTasks, Role::Viewer) => &VIEWED_TASK,
        (Permission::ReadTasks, _) => &DISCOVERED_TASK,
        (Permission::ReadPayloads, _) => &PAYLOAD,
        (
            Permission::Admin
            | Permission::Audited(_)
            | Permission::Connect
            | Permission::ReadVersions
            | Permission::ReadIdentities
            | Permission::ReadFindings
            | Permission::ReadStacks
            | Permission::ReadEvents
            | Permission::ReadLogs
            | Permission::ReadAudit
            | Permission::ReadContainerStats
            | Permission::LookUpImages
            | Permission::Deploy,
            _,
        ) => return None,
    })
}
