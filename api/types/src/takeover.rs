//! Taking over a Docker Swarm, and giving it back.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Concealed, DateTime, docker::NodeRole};

/// What a takeover, or the way back, would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TakeoverPlan {
    pub cluster_id: String,
    pub autolock: bool,
    /// The objects that would move.
    pub counts: ObjectCounts,
    pub nodes: Vec<TakeoverNode>,
    /// Problems that must be fixed first. The move can start only if this is empty.
    pub blockers: Vec<Finding>,
    /// Tasks that would be stopped or replaced.
    pub replaced: Vec<Finding>,
    pub notices: Vec<Finding>,
    /// For the way back, the objects that were created, changed, or removed since the takeover.
    /// For a dry run of `takeover recover`, the managers that the command would remove.
    pub changes: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ObjectCounts {
    pub nodes: usize,
    pub services: usize,
    pub tasks: usize,
    pub networks: usize,
    pub secrets: usize,
    pub configs: usize,
}

/// Something that the operator must know before a move.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Finding {
    /// A stable name for scripts, such as `root-rotation`.
    pub code: String,
    /// The object concerned, such as `service web`. Empty for the swarm as a whole.
    pub object: String,
    pub problem: String,
    /// Empty if there is nothing to do.
    pub fix: String,
}

/// One node's part in a move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TakeoverNode {
    pub id: String,
    pub hostname: String,
    /// `manager` or `worker`.
    pub role: NodeRole,
    /// True for the node that served the request.
    pub local: bool,
    /// `unconfirmed` (a manager on whose host the command must still be run), `waiting`, `moving`,
    /// `done`, or `down` (a node that is offline, which the move doesn't wait for).
    pub progress: MoveState,
}

/// How far a takeover, or the way back, has come on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TakeoverStatus {
    /// One of these values:
    ///
    /// - `none`: no takeover was started, or it was canceled or finished.
    /// - `waiting`: the takeover waits for other managers. Docker still controls the swarm.
    /// - `locked`: the daemon restarted during the takeover and needs the unlock key.
    /// - `switching`: control is passing to Waxseal.
    /// - `taken`: Waxseal controls the swarm, and the way back is open.
    /// - `back-waiting`: the way back waits for other managers. Waxseal still controls the swarm.
    /// - `back-locked`: the daemon restarted on the way back and needs the unlock key.
    /// - `back-switching`: control is passing to Docker.
    /// - `returned`: Docker controls the swarm again.
    pub phase: Phase,
    /// What the daemon is doing or waiting for.
    pub activity: String,
    /// Why the last attempt failed. The daemon keeps trying.
    pub problem: Option<String>,
    /// What the operator must still do on this host after a move.
    pub warning: Option<String>,
    /// When Waxseal took control.
    pub taken_at: Option<DateTime>,
    /// Empty if this host can't see the swarm's nodes at the moment.
    pub nodes: Vec<TakeoverNode>,
    /// Directories on this host that still hold the swarm's keys and secrets from before a move.
    pub leftovers: Vec<String>,
}

string_enums! {
    enum Phase {
        None = "none",
        Waiting = "waiting",
        Locked = "locked",
        Switching = "switching",
        Taken = "taken",
        BackWaiting = "back-waiting",
        BackLocked = "back-locked",
        BackSwitching = "back-switching",
        Returned = "returned",
    }

    enum MoveState {
        Unconfirmed = "unconfirmed",
        Waiting = "waiting",
        Moving = "moving",
        Done = "done",
        Down = "down",
    }
}

impl Phase {
    pub fn is_locked(&self) -> bool {
        matches!(self, Phase::Locked | Phase::BackLocked)
    }
}

/// Starts or resumes a takeover on this host.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RunRequest {
    /// Needed only in the phase `locked`.
    pub unlock_key: Option<Concealed>,
}

/// Ends a move that is still waiting for other managers.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CancelRequest {
    /// Whether to also cancel the way back after the state was frozen. This is safe only if no
    /// Docker Engine has become a manager yet. For a takeover, whether to cancel even if Docker
    /// doesn't respond, in which case this host's copies of the state are kept.
    pub force: bool,
}

/// Continues a move without managers whose hosts are permanently lost.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RecoverRequest {
    /// The hostname or node ID of each lost manager.
    pub lost: Vec<String>,
}

/// Closes the way back.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FinishRequest {
    /// Whether to delete this host's leftover directories.
    pub wipe: bool,
}

/// The result of closing the way back.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Finished {
    /// The directories that were deleted.
    pub wiped: Vec<String>,
    /// The directories on this host that still hold keys and secrets.
    pub leftovers: Vec<String>,
    /// The hostnames of the other stock managers, which have such directories too.
    pub other_hosts: Vec<String>,
}

/// The first line of an import request's body. The state follows it, as the encrypted content of a
/// backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ImportOptions {
    pub listen_addr: String,
    /// If empty, the daemon chooses an address.
    pub advertise_addr: String,
    /// If empty, container traffic uses the advertised address.
    pub data_path_addr: String,
    /// The node ID of the stock manager that this daemon replaces.
    pub node_id: String,
    /// That manager's certificate chain in PEM format, which the import invalidates.
    pub certificate: String,
    /// The key that encrypts the content, in hex.
    pub file_key: Concealed,
}
