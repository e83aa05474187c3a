//! The fields that restricted roles may see. A field that isn't listed is removed, so a field that
//! a later release of Waxseal or Docker Engine adds stays hidden.

use waxseal_cluster::objects::Role;

use super::permission::Permission;

/// The visible fields of an object, or of each object in a list. Names are separated by spaces.
pub(super) struct Fields {
    /// Fields that are kept unchanged.
    pub(super) plain: &'static str,
    /// Hidden fields that become `null`, because clients expect them. Don't list a field that is
    /// sent only when it is set, because its name would reveal that.
    pub(super) null: &'static str,
    /// Fields that are reduced further. The name [`ANY`] matches every key of a map.
    pub(super) nested: &'static [(&'static str, Fields)],
}

pub(super) const ANY: &str = "*";

const fn plain(plain: &'static str) -> Fields {
    Fields {
        plain,
        null: "",
        nested: &[],
    }
}

impl Fields {
    const fn null(self, null: &'static str) -> Fields {
        Fields { null, ..self }
    }

    const fn nested(self, nested: &'static [(&'static str, Fields)]) -> Fields {
        Fields { nested, ..self }
    }
}

/// A hidden object that stays an object, because some clients can't decode `null` in its place.
const EMPTY: Fields = plain("");

const INFO: Fields =
    plain("ID Name OSType Architecture NCPU MemTotal ServerVersion IndexServerAddress SystemTime")
        .null(
            "BridgeNfIp6tables BridgeNfIptables CDISpecDirs CPUSet CPUShares CgroupDriver \
             CgroupVersion ContainerdCommit Containers ContainersPaused ContainersRunning \
             ContainersStopped CpuCfsPeriod CpuCfsQuota Debug DefaultRuntime DockerRootDir Driver \
             DriverStatus ExperimentalBuild GenericResources HttpProxy HttpsProxy IPv4Forwarding \
             Images InitBinary InitCommit Isolation KernelVersion Labels LiveRestoreEnabled \
             LoggingDriver MemoryLimit NEventsListener NFd NGoroutines NoProxy OSVersion \
             OomKillDisable OperatingSystem PidsLimit Plugins RegistryConfig RuncCommit Runtimes \
             SecurityOptions SwapLimit Warnings",
        )
        .nested(&[("Swarm", SWARM_INFO)]);
const SWARM_INFO: Fields = plain("NodeID NodeAddr LocalNodeState ControlAvailable Nodes Managers")
    .null("Cluster Error RemoteManagers");
/// No value is visible, because [`SWARM_INFO`] hides the same object.
const SWARM: Fields = EMPTY.null(
    "ID Version CreatedAt UpdatedAt Spec TLSInfo RootRotationInProgress DefaultAddrPool SubnetSize \
     DataPathPort JoinTokens",
);

const NODE: Fields = plain("ID Version CreatedAt UpdatedAt").nested(&[
    ("Spec", plain("Name Labels Role Availability")),
    ("Description", NODE_DESCRIPTION),
    ("Status", plain("State Addr")),
    ("ManagerStatus", plain("Leader Reachability Addr")),
]);
const NODE_DESCRIPTION: Fields = plain("Hostname Platform Resources").nested(&[
    ("Engine", plain("EngineVersion Labels")),
    ("TLSInfo", EMPTY),
]);

const NETWORK: Fields = plain(
    "Name Id Created Scope Driver EnableIPv4 EnableIPv6 Internal Attachable Ingress ConfigOnly \
     Labels",
)
.null("Containers")
.nested(&[
    // Ansible and Terraform replace a network that seems to lack an option.
    ("Options", plain("encrypted")),
    ("IPAM", plain("Driver Config").null("Options")),
    ("ConfigFrom", EMPTY.null("Network")),
]);

const ATTACHMENTS: Fields = plain("Target Aliases");

/// Lists the fields of a task's spec, given its container's fields.
macro_rules! task_spec {
    ($container:expr) => {
        plain("Resources RestartPolicy Placement ForceUpdate Runtime")
            .nested(&[("ContainerSpec", $container), ("Networks", ATTACHMENTS)])
    };
}

macro_rules! service {
    ($container:expr) => {
        plain("ID Version CreatedAt UpdatedAt Endpoint UpdateStatus ServiceStatus JobStatus")
            .nested(&[(
                "Spec",
                plain("Name Labels Mode UpdateConfig RollbackConfig EndpointSpec").nested(&[
                    ("TaskTemplate", task_spec!($container)),
                    ("Networks", ATTACHMENTS),
                ]),
            )])
    };
}

macro_rules! task {
    ($container:expr, $status:expr) => {
        plain(
            "ID Version CreatedAt UpdatedAt Labels ServiceID Slot NodeID DesiredState JobIteration",
        )
        .null("Volumes")
        .nested(&[
            ("Spec", task_spec!($container)),
            ("Status", $status),
            ("NetworksAttachments", TASK_ATTACHMENT),
        ])
    };
}

const TASK_ATTACHMENT: Fields = plain("Addresses").nested(&[("Network", TASK_NETWORK)]);
const TASK_NETWORK: Fields = plain("ID").nested(&[
    (
        "Spec",
        plain("Name Labels Internal Attachable Ingress Scope"),
    ),
    ("Version", EMPTY),
    ("DriverState", EMPTY),
]);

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

const PAYLOAD: Fields = plain("ID Version CreatedAt UpdatedAt").nested(&[("Spec", PAYLOAD_SPEC)]);
const PAYLOAD_SPEC: Fields = plain("Name Labels")
    .null("Data")
    .nested(&[("Driver", plain("Name")), ("Templating", plain("Name"))]);

const CONTAINER_NETWORKS: Fields = plain("Ports")
    .null(
        "Bridge EndpointID Gateway GlobalIPv6Address GlobalIPv6PrefixLen HairpinMode IPAddress \
         IPPrefixLen IPv6Gateway LinkLocalIPv6Address LinkLocalIPv6PrefixLen MacAddress SandboxID \
         SandboxKey SecondaryIPAddresses SecondaryIPv6Addresses",
    )
    .nested(&[("Networks", EMPTY.nested(&[(ANY, ENDPOINT)]))]);
const ENDPOINT: Fields = plain(
    "NetworkID EndpointID Aliases DNSNames MacAddress Gateway IPAddress IPPrefixLen IPv6Gateway \
     GlobalIPv6Address GlobalIPv6PrefixLen",
)
.null("DriverOpts GwPriority IPAMConfig Links");

const LISTED_CONTAINER: Fields = plain("Id Names Image ImageID Created Ports Labels State Status")
    .null("Command Mounts")
    .nested(&[
        ("Health", HEALTH),
        ("HostConfig", plain("NetworkMode")),
        ("NetworkSettings", CONTAINER_NETWORKS),
    ]);
const HEALTH: Fields = plain("Status").null("FailingStreak Log");

const INSPECTED_CONTAINER: Fields = plain("Id Name Created Image RestartCount")
    .null(
        "AppArmorProfile Args Driver ExecIDs GraphDriver HostnamePath HostsPath LogPath MountLabel \
         Mounts Path Platform ProcessLabel ResolvConfPath",
    )
    .nested(&[
        ("State", CONTAINER_STATE),
        ("Config", CONTAINER_CONFIG),
        ("HostConfig", HOST_CONFIG),
        ("NetworkSettings", CONTAINER_NETWORKS),
    ]);
const CONTAINER_STATE: Fields =
    plain("Status Running Paused Restarting OOMKilled Dead ExitCode StartedAt FinishedAt")
        .null("Error Pid")
        .nested(&[("Health", HEALTH)]);
const CONTAINER_CONFIG: Fields = plain("Hostname Image Labels ExposedPorts").null(
    "AttachStderr AttachStdin AttachStdout Cmd Domainname Entrypoint Env OpenStdin StdinOnce Tty \
     User Volumes WorkingDir",
);
const HOST_CONFIG: Fields = plain("NetworkMode").null(
    "AutoRemove Binds BlkioDeviceReadBps BlkioDeviceReadIOps BlkioDeviceWriteBps \
     BlkioDeviceWriteIOps BlkioWeight BlkioWeightDevice CapAdd CapDrop Cgroup CgroupParent \
     CgroupnsMode ConsoleSize ContainerIDFile CpuCount CpuPercent CpuPeriod CpuQuota \
     CpuRealtimePeriod CpuRealtimeRuntime CpuShares CpusetCpus CpusetMems DeviceCgroupRules \
     DeviceRequests Devices Dns DnsOptions DnsSearch ExtraHosts GroupAdd IOMaximumBandwidth \
     IOMaximumIOps IpcMode Isolation Links LogConfig MaskedPaths Memory MemoryReservation \
     MemorySwap MemorySwappiness NanoCpus OomKillDisable OomScoreAdj PidMode PidsLimit \
     PortBindings Privileged PublishAllPorts ReadonlyPaths ReadonlyRootfs RestartPolicy Runtime \
     SecurityOpt ShmSize UTSMode Ulimits UsernsMode VolumeDriver VolumesFrom",
);

/// Returns the fields that a role may see in a route's response, or `None` for all of them.
pub(super) fn visible(role: Role, permission: Permission) -> Option<&'static Fields> {
    Some(match (permission, role) {
        (_, Role::Admin) => return None,
        (Permission::ReadInfo, _) => &INFO,
        (Permission::ReadSwarm, _) => &SWARM,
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
