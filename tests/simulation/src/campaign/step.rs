//! Schedules and their text format.
//!
//! Each line is a step's name followed by its arguments, such as `cut n1 n2`. A step that doesn't
//! apply does nothing, so a schedule stays valid when you delete any step except the first.

use std::{fmt, str::FromStr};

use anyhow::{Context, Error, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A sequence of steps that starts by creating a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule(pub Vec<Step>);

/// One thing that happens to a cluster. A fault lasts until `heal` or `settle`. Changes run in the
/// background and can overlap, except for `rotate unlock`, `revoke`, `backup`, and `force`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Creates a cluster with this many managers and workers. The managers are the first hosts.
    Cluster(u8, u8, Authority, Unlock),

    /// Joins a host that isn't in the cluster.
    Join(HostName, Role),
    /// Runs `swarm leave --force` on a host that is still joining.
    CancelJoin(HostName),
    /// Demotes a node if necessary, and then runs `swarm leave` on it.
    Leave(HostName),
    /// Demotes a node if necessary, and then removes it with `node rm --force`.
    Remove(HostName),
    /// Makes a worker a manager.
    Promote(HostName),
    /// Makes a manager a worker.
    Demote(HostName),
    /// Revokes a manager's certificate, provided that at least three managers are healthy. The next
    /// check makes its host leave.
    Revoke(HostName),
    /// Renews a node's certificate.
    Renew(HostName),
    /// Rotates a key.
    Rotate(Key),
    /// Sets the lifetime of node certificates, in days.
    CertLifetime(u32),
    /// Saves a backup, which is restored if all managers are destroyed.
    Backup,
    /// Runs `--force-new-cluster` on a manager, provided that no other manager is running.
    Force(HostName),

    /// Keeps a copy of a manager's data directory, for `revive`.
    Copy(HostName),
    /// Settles, and then runs a host from its `copy` if that manager has lost trust. Requires that
    /// the workers reject it while they can't reach any other host, and that they return.
    Revive(HostName, Revival),

    /// Kills a daemon.
    Kill(HostName),
    /// Stops a daemon cleanly.
    Stop(HostName),
    /// Pauses a daemon.
    Pause(HostName),
    /// Cuts a host's power.
    PowerOff(HostName),
    /// Cuts a host's power permanently.
    Destroy(HostName),
    /// Keeps a host's files from growing.
    FillDisk(HostName),
    /// Makes all writes fail for lack of space.
    ExhaustDisk(HostName),
    /// Delays each sync by this many milliseconds.
    SlowDisk(HostName, u32),
    /// Drops the packets from the first host to the second.
    Cut(HostName, HostName),
    /// Drops all packets to and from a host.
    Isolate(HostName),
    /// Drops a host's responses, although it still receives requests.
    LoseResponses(HostName),
    /// Resets a host's connections.
    Reset(HostName),
    /// Makes a host's clock wrong by this many seconds.
    Skew(HostName, i64),
    /// Moves the date forward by this many days.
    SkipDays(u16),

    /// Undoes one `cut`.
    Mend(HostName, HostName),
    /// Starts a daemon that isn't running, without ending its host's other faults.
    Start(HostName),
    /// Ends a host's faults, and starts its daemon.
    Heal(HostName),
    /// Waits for this many milliseconds.
    Wait(u32),
    /// Waits for the commands that are running in the background.
    Await,
    /// Like `await`, but requires that all commands since the last `settle` succeeded.
    Confirm,
    /// Speeds up the clients briefly, so that the next fault interrupts many requests.
    Burst,
    /// Does what `waxseal status` advises on a host.
    Advice(HostName),
    /// Requires writes and sessions on the healthy hosts, without healing the others. If too few
    /// managers are healthy, this is the same as `settle`.
    Majority,
    /// Heals all hosts, recovers from losses, and requires that all nodes agree.
    Settle,
    /// Requires that every healthy manager has a finding for each lasting fault.
    ExpectFindings,
    /// Like `settle`, and then requires that no problem is reported.
    ExpectHealth,
}

/// A host, from `n1` to `n200`. It exists once a step mentions it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(pub(super) u8);

/// A node's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Manager,
    Worker,
}

/// What a former manager does with the copy of its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Revival {
    /// Only starts the daemon.
    Start,
    /// Also runs `--force-new-cluster`.
    Force,
    /// Also creates a backup of that cluster, and restores it.
    Restore,
}

/// Where the CA for nodes comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Authority {
    Generated,
    ImportedRoot,
    Intermediate,
}

/// How managers are unlocked after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unlock {
    NoAutolock,
    Key,
    Shares,
    KeyFile,
    Peers,
}

/// What a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    NodeCa,
    CompromisedNodeCa,
    /// Cancels a rotation of the CA for nodes.
    Abort,
    UserCa,
    ServiceCa,
    Jwt,
    /// Also replaces each manager's data key.
    Unlock,
    WorkerToken,
    ManagerToken,
    Network,
    Sealing,
    Login,
}

impl Schedule {
    /// Returns the number of rounds, each of which ends with a check.
    #[must_use]
    pub fn rounds(&self) -> usize {
        let is_check =
            |step: &&Step| matches!(step, Step::Settle | Step::Majority | Step::ExpectHealth);
        // A schedule ends with an implicit `settle`.
        self.0.iter().rev().skip(1).filter(is_check).count() + 1
    }
}

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Schedule> {
        let mut steps = Vec::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            let line = line.split('#').next().unwrap_or_default().trim();
            if !line.is_empty() {
                let step = line.parse().with_context(|| {
                    format!("line {number}, `{line}`, isn't a step in {}", file!())
                })?;
                let is_cluster = matches!(step, Step::Cluster(..));
                ensure!(
                    is_cluster == steps.is_empty(),
                    "line {number}: {FIRST_STEP}"
                );
                steps.push(step);
            }
        }
        ensure!(
            matches!(steps.first(), Some(Step::Cluster(1..=9, 0..=99, ..))),
            FIRST_STEP
        );
        Ok(Schedule(steps))
    }
}

const FIRST_STEP: &str = "a schedule must start with its only `cluster` step, such as `cluster 3 1 \
                          generated key`, with 1 to 9 managers and up to 99 workers";

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl Step {
    pub(super) fn changes_role_of(self, host: HostName) -> bool {
        use Step::{Demote, Join, Leave, Promote, Remove, Revoke};
        matches!(
            self,
            Join(it, _) | Promote(it) | Demote(it) | Leave(it) | Remove(it) | Revoke(it) if it == host
        )
    }
}

impl FromStr for Step {
    type Err = serde_json::Error;

    fn from_str(line: &str) -> serde_json::Result<Step> {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap_or_default();
        let value = |word: &str| {
            word.parse::<i64>()
                .map_or_else(|_| word.into(), Value::from)
        };
        serde_json::from_value(match &words.map(value).collect::<Vec<_>>()[..] {
            [] => json!(name),
            [argument] => json!({name: argument}),
            arguments => json!({name: arguments}),
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = json!(self).to_string().replace([':', ','], " ");
        f.write_str(&json.replace(['{', '}', '[', ']', '"'], ""))
    }
}

impl HostName {
    pub(super) const MAX: u8 = 200;
}

impl TryFrom<String> for HostName {
    type Error = String;

    fn try_from(name: String) -> Result<HostName, String> {
        match name.strip_prefix('n').map(str::parse) {
            Some(Ok(number @ 1..=HostName::MAX)) => Ok(HostName(number)),
            _ => Err(format!(
                "`{name}` is not a host; use n1 to n{}",
                HostName::MAX
            )),
        }
    }
}

impl From<HostName> for String {
    fn from(name: HostName) -> String {
        name.to_string()
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl Role {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Role::Manager => "manager",
            Role::Worker => "worker",
        }
    }
}
