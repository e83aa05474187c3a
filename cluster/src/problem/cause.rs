//! The causes of problems. Nodes send them to the leader by name, so don't rename one.

#![expect(missing_docs, reason = "each variant's comment describes its fields")]

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};

/// The cause of a problem, with the details that its fix depends on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    // Why the node is in its current state.
    /// The node failed to start, or its manager stopped.
    Failed {
        failure: StartFailure,
        copy: StateCopy,
    },
    /// A takeover, or the way back, keeps the node from running.
    Takeover,
    /// The manager is locked. `managers` is the number of managers when it last ran.
    Locked {
        managers: usize,
    },
    /// The node is starting from the state on its disk.
    Loading,
    /// The disk that holds the data directory isn't mounted at this path yet.
    DiskNotMounted {
        path: String,
    },
    /// The engine is in a swarm that Docker manages.
    InDockerSwarm,
    /// This manager was demoted while it was offline.
    MissedDemotion,
    /// The join is unfinished, but the quorum may already depend on this node.
    JoiningVoter,
    /// These managers, given by ID and address, came back after the return window.
    OverdueManagers(Vec<(String, String)>),

    // The node's membership.
    /// An attempt to work with the managers failed.
    Link {
        attempt: Attempt,
        obstacle: Obstacle,
        is_manager: bool,
    },
    /// The node ignores something that its manager sent.
    Ignored(Instruction),
    /// The node has the manager role, but its manager can't start.
    ManagerNotRunning(StartFailure),
    /// The cluster was re-created without this manager.
    LeftBehind,
    /// Another host continued a takeover without this manager.
    LeftInTakeover,
    /// Another host is running as this manager.
    IdentityInUse,
    /// A node's identity is in use by a second host, or by an old copy of its disk.
    PossibleClone,
    /// A CA certificate has expired, or expires soon.
    CaExpiring {
        holders: Holders,
        replacement: CaReplacement,
        has_expired: bool,
    },

    // The host.
    /// This manager's clock is probably wrong.
    WrongClock,
    /// This manager's clock is behind the latest time in its log.
    ClockBehindLog,
    Tls12Allowed,
    /// A disk is full, read-only, or failing.
    LowDiskSpace,
    DiskFilling,
    SlowDisk,
    DataDirectoryOpen,
    LeftoverState,
    /// A cluster's files appeared after the daemon had started.
    StateAppearedLate,
    MemoryUnprotected,
    MetricsOff,
    UserApiOff,
    ReadDetectionOff,
    IdentityRenewalOverdue,
    IdentityMountUnlabeled,
    /// The host lacks some of the addresses that the node uses.
    AddressMissing {
        advertise: bool,
        listen: bool,
        data_path: bool,
    },
    /// The manager doesn't use the addresses that the operator asked for, which are given here.
    AddressNotRequested {
        advertise: Option<String>,
        listen: Option<String>,
    },
    /// Container traffic leaves from this address instead of the advertised one.
    OverlaySource {
        source: IpAddr,
    },
    /// Container traffic leaves this interface from a temporary address instead of the stable one.
    TemporaryOverlaySource {
        interface: String,
        stable: IpAddr,
    },
    /// The engine of the node at this address advertises another one, which is unreachable.
    EngineUnreachable {
        node: IpAddr,
    },
    Engine(EngineFailure),
    EngineAuthorizationBypassed,

    // Unlocking.
    UnlockMethod(UnlockFailure),
    /// The unlock key has changed since it was split with these settings.
    SharesInvalid {
        shares: u32,
        threshold: u32,
    },
    /// A manager still needs the previous unlock key.
    UnlockKeyOutdated,
    UnlockKeyNotSaved,
    /// A manager hasn't enrolled for peer unlock.
    NotEnrolled,
    /// A manager's address is outside the networks that peer unlock allows.
    OutsideUnlockNetworks,
    TooFewForPeerUnlock,

    // The managers.
    /// A manager's log is missing entries that it had acknowledged.
    LogRolledBack,
    /// A manager's data directory is a copy, and these managers haven't responded to it.
    LogUnverified {
        unreachable: Vec<String>,
    },
    /// Only this manager has some of the acknowledged entries.
    LogDiverged(AffectedManager),
    /// The disk with a manager's Raft log or audit log is full.
    LogDiskFull,
    /// A manager can't create files.
    LogDiskFails,
    LogRemoved(AffectedManager),
    /// This manager's log files are gone, and no other manager has the data.
    OnlyLogRemoved,
    LogDamaged,
    /// This manager forced a new cluster, but the previous one is still running.
    RecreatedHere,
    /// The named manager forced a new cluster, but this one is still running.
    RecreatedElsewhere {
        name: String,
    },
    ManagerLinkDown,
    OverlayPortsClosed,
    IngressFull,
    AuditGap,
    LeaderLoopFailing,
    /// This node's demotion is waiting for the other managers.
    DemotionWaiting {
        node_id: String,
    },
}

/// What a node was trying to do. An earlier variant's failure is usually the cause of a later one's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Attempt {
    Rejoin,
    Renewal,
    Session,
}

/// What keeps a node from working with the managers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// The node knows no manager's address.
    NoManager,
    /// No manager responded.
    Unreachable,
    /// Something other than one of this cluster's managers responded.
    WrongServer,
    /// The two hosts disagree about the time, or the manager's certificate has expired.
    Clock,
    /// A CA certificate in the manager's chain has expired.
    CaExpired,
    /// The node needs a new certificate, which it requests automatically.
    NeedsCertificate,
    /// The node and the managers have no CA or trust history in common.
    Untrusted,
    /// The managers no longer trust the CA that issued the node's certificate.
    UntrustedIssuer,
    /// The managers permanently reject the node.
    Rejected,
    /// An operator must let the node rejoin.
    AwaitsApproval,
    /// Another host has a session as this node.
    IdentityInUse,
    /// The managers can't replace an invalid certificate, as in a swarm that Docker manages.
    CannotRejoin,
    /// The CA didn't sign the request.
    NotSigned,
    /// The node can't save its files.
    Disk,
    /// As a manager, the node wouldn't listen on its advertised address.
    NotListening {
        address: SocketAddr,
    },
    /// The node can't choose the addresses that it needs as a manager.
    NoAddress,
    /// The node couldn't get the unlock key that it needs as a manager.
    NoUnlockKey,
    MalformedUnlockKey,
    /// A Docker manager promoted the node.
    PromotedByDocker,
    /// The node can't classify the error.
    Other,
}

/// Something from a manager that a node ignores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Instruction {
    NetworkKeys,
    Promotion,
    IssuerRules,
    Root,
}

/// Why a node or its manager can't start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartFailure {
    Disk,
    Clock,
    /// The state directory or the Raft log is empty, although the node has used it.
    MissingDirectory,
    LostKeyFile,
    LostRoot,
    DamagedNodeFile,
    /// Another file is missing or damaged.
    LostFile,
    CorruptLog,
    /// The Raft log belongs to another node.
    ForeignLog,
    /// A log segment is encrypted with a key that the key file lacks.
    UnknownSegmentKey,
    /// Another file is encrypted with a key that the key file lacks.
    UnknownKey,
    /// A newer version wrote the data.
    NewerFormat,
    /// Another manager runs a version from before the previous release.
    OldManager,
    /// This version can't apply an entry or a snapshot.
    UnreadableState,
    /// The process may not lock any memory.
    MemoryLock,
    /// The manager has no address to listen on.
    NoAddress,
    /// Another program uses the manager's port.
    PortInUse,
    /// The other managers can't connect to the advertised address.
    NotReachable,
    Other,
}

/// Whether a node has a copy of the cluster state, which leaving would delete.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateCopy {
    /// The node is not a manager, so it has no copy.
    None,
    /// Other managers also have a copy.
    OneOfSeveral { node_id: String },
    /// No other managers are known.
    Only,
}

/// Why a host's Docker Engine can't run some or all of the node's containers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EngineFailure {
    Unavailable,
    LiveRestore,
    /// Its swarm component restarted after an error.
    Degraded,
    /// This version can't connect hosts over IPv6, but the given major version can.
    NoIpv6 {
        needed: u32,
    },
    /// The node has no address for it.
    NoAddress,
    /// The engine on this socket still uses the node's previous address.
    PreviousAddress {
        socket: String,
    },
    /// The engine on this socket is in a swarm on its own. It has `worker_id` if it's a worker.
    OtherSwarm {
        socket: String,
        worker_id: Option<String>,
    },
}

/// Why an unlock method doesn't work.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnlockFailure {
    MissingFile {
        path: String,
    },
    MissingCredential {
        name: String,
    },
    NotAFile,
    /// Other users have access to this file.
    OpenFile {
        path: String,
    },
    /// Another user owns this file.
    ForeignFile {
        path: String,
    },
    /// The method provides a wrong or outdated key.
    WrongKey {
        store: KeyStore,
        is_locked: bool,
    },
    /// The manager must catch up before it can store the current key.
    Behind,
    /// The test of the method hasn't finished.
    Slow,
    Other,
}

/// Where an unlock method gets its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyStore {
    /// A store that the daemon's save command writes to.
    Saved,
    File {
        path: String,
    },
    Credential {
        name: String,
    },
    /// A store that only the operator writes to.
    Other,
}

/// Whose certificates a CA signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holders {
    /// Managers and workers.
    Nodes,
    /// Users of the API.
    Users,
    /// Tasks that have a service identity.
    Services,
}

impl Holders {
    /// Returns `nodes`, `users`, or `services`.
    pub fn name(self) -> &'static str {
        match self {
            Holders::Nodes => "nodes",
            Holders::Users => "users",
            Holders::Services => "services",
        }
    }
}

/// Where the replacement for a CA certificate comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaReplacement {
    /// The cluster can generate one.
    Generated,
    /// An external CA has the key.
    External,
    /// The operator's own CA must issue one.
    Imported,
    /// A rotation is already replacing it.
    InProgress,
    /// The node knows the certificate only from its own chain.
    Unknown,
}

/// The manager that has a problem, from the point of view of the manager that found it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AffectedManager {
    This,
    /// Another manager, with its hostname and address.
    Other {
        name: String,
    },
}

impl fmt::Display for AffectedManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AffectedManager::This => f.write_str("this manager"),
            AffectedManager::Other { name } => write!(f, "manager {name}"),
        }
    }
}
