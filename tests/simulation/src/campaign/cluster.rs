//! The hosts of a simulated cluster, and what the operator knows about them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    thread::{JoinHandle, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use waxseal_api_types::{docker::LocalNodeState, status::NodeStatus};

use super::{
    authority::Issuer,
    former::DataCopy,
    keys::KeyFindings,
    load::{Load, Marker},
    say,
    step::{Authority, HostName, Key, Role, Step, Unlock},
    unlock::Keyring,
};
use crate::{Floor, Node};

/// Timeout for the operator's reads. `status` itself waits up to six seconds for the leader.
const READ_TIMEOUT: Duration = Duration::from_secs(7);
/// One in this many seeds runs the daemons with several runtime threads.
const MULTITHREADED_ONE_IN: u64 = 8;

pub(super) struct Cluster {
    pub(super) seed: u64,
    pub(super) members: BTreeMap<HostName, Member>,
    pub(super) issuer: Issuer,
    pub(super) keyring: Keyring,
    pub(super) key_findings: KeyFindings,
    pub(super) load: Option<Load>,
    pub(super) markers: Vec<Marker>,
    /// The path of the latest backup, and the markers in it.
    pub(super) backup: Option<(String, Vec<Marker>)>,
    /// A floor that the latest backup contains.
    pub(super) backup_floor: Option<Floor>,
    /// The hosts that may be managers in the latest backup, which a restore removes.
    pub(super) backup_managers: Vec<HostName>,
    /// The hosts that may have to join again, because they were down during a rotation after a
    /// compromise.
    pub(super) cut_off: Vec<HostName>,
    /// After a recovery, and until the nodes agree again, a floor that the recovered state has. A
    /// worker with that floor must not need `node rejoin`.
    pub(super) recovered_floor: Option<Floor>,
    /// The time of the last step that set a clock.
    pub(super) clock_set_at: Option<Instant>,
    /// The number of days that the date has jumped since the cluster was created.
    pub(super) skipped_days: u32,
    /// The largest number of days by which a clock has been behind.
    pub(super) set_back_days: u32,
    /// True if a backup was restored, or a new cluster was forced.
    pub(super) has_recovered: bool,
    /// The commands that are running in the background. Each returns its step if it succeeded.
    pub(super) commands: Vec<JoinHandle<Option<Step>>>,
    /// The recent steps whose commands succeeded.
    pub(super) acknowledged: Vec<Step>,
    pub(super) has_failed_command: bool,
    pub(super) last_fault: Option<Instant>,
    /// The leader when the nodes last agreed.
    pub(super) settled_leader: Option<HostName>,
    /// Every node's floor at that time.
    pub(super) settled_floor: Option<Floor>,
    /// The steps since then.
    pub(super) recent_steps: Vec<Step>,
    /// The drastic things that the operator has done since then.
    pub(super) notes: BTreeSet<String>,
}

pub(super) struct Member {
    pub(super) node: Node,
    /// The node's role when the nodes last agreed.
    pub(super) role: Option<Role>,
    /// The node's certificate at that time.
    pub(super) certificate: Option<Vec<u8>>,
    /// The last status that the daemon returned.
    pub(super) status: NodeStatus,
    pub(super) condition: Condition,
    pub(super) vote: Vote,
    /// True if the host may ever have been a manager.
    pub(super) has_had_vote: bool,
    pub(super) membership: Membership,
    /// True if a write has possibly failed since the daemon started.
    pub(super) had_full_disk: bool,
    pub(super) locked_since: Option<Instant>,
    pub(super) copy: Option<DataCopy>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Healthy,
    Faulty,
    Destroyed,
}

/// Whether a node can be counted on for the quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Vote {
    None,
    Certain,
    /// The node is giving up its vote, but the managers knew about all faults when that began. They
    /// must keep the vote if they need it.
    Guarded,
    Uncertain,
}

/// Whether a host is expected to be in the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Membership {
    Required,
    /// The host is joining, leaving, or unused.
    Optional,
    /// A recovery left the host behind, so the manual says to make it leave.
    Ended,
}

impl Cluster {
    pub(super) fn new(seed: u64, authority: Authority, unlock: Unlock) -> Result<Cluster> {
        Ok(Cluster {
            seed,
            members: BTreeMap::new(),
            issuer: Issuer::new(authority)?,
            keyring: Keyring::new(unlock),
            key_findings: KeyFindings::default(),
            load: None,
            markers: Vec::new(),
            backup: None,
            backup_floor: None,
            backup_managers: Vec::new(),
            cut_off: Vec::new(),
            recovered_floor: None,
            clock_set_at: None,
            skipped_days: 0,
            set_back_days: 0,
            has_recovered: false,
            commands: Vec::new(),
            acknowledged: Vec::new(),
            has_failed_command: false,
            last_fault: None,
            settled_leader: None,
            settled_floor: None,
            recent_steps: Vec::new(),
            notes: BTreeSet::new(),
        })
    }

    pub(super) fn create(&mut self, managers: u8, workers: u8) -> Result<()> {
        let flags = format!(
            "{} {}",
            self.issuer.next_flags("--ca-")?,
            self.keyring.init_flag()
        );
        let first = self.member(HostName(1))?;
        first.node.cli.ok_line(&format!(
            "swarm init --advertise-addr {} {flags}",
            first.node.remote()
        ))?;
        first.vote = Vote::Certain;
        first.observe()?;
        for number in 2..=managers + workers {
            let role = if number <= managers {
                Role::Manager
            } else {
                Role::Worker
            };
            self.join(HostName(number), role)?;
            self.confirm_commands()?;
            self.member(HostName(number))?.membership = Membership::Required;
        }
        let cli = self.member(HostName(1))?.node.cli.clone();
        self.keyring.enable(&cli)?;
        // These keys exist only once they're used, and they can't be rotated before that.
        for line in [
            "user add --role viewer operator",
            "user context --host localhost operator",
            "secret seal-key",
            "source key",
            "service create -d --name identified --replicas 0 --label waxseal.identity=true -- true",
        ] {
            cli.ok_line(line)?;
        }
        self.settle()?;
        self.back_up()
    }

    pub(super) fn perform(&mut self, step: Step) -> Result<()> {
        self.recent_steps.push(step);
        self.predict_key_findings(step);
        if step == Step::Rotate(Key::CompromisedNodeCa) {
            self.cut_off
                .extend(self.names(|member| !member.is_healthy()));
        }
        if let Step::Skew(_, seconds) = step {
            // A leader whose clock jumps past the deadline finishes without the remaining nodes.
            if seconds > 0
                && self
                    .recent_steps
                    .contains(&Step::Rotate(Key::CompromisedNodeCa))
            {
                self.cut_off
                    .extend(self.names(|member| member.vote == Vote::None));
            }
            self.clock_set_at = Some(Instant::now());
            let days = -time::Duration::seconds(seconds).whole_days();
            self.set_back_days = self.set_back_days.max(days.try_into().unwrap_or(0));
        }
        match step {
            Step::Cluster(..) => unreachable!("a schedule creates only one cluster"),
            Step::Join(name, role) => self.join(name, role)?,
            Step::CancelJoin(name) => self.cancel_join(name)?,
            Step::Leave(name) | Step::Remove(name) | Step::Demote(name) => {
                self.demote(name, step)?
            }
            Step::Promote(name) => self.promote(name)?,
            Step::Revoke(name) => self.revoke(name)?,
            Step::Renew(name) => self.renew(name)?,
            Step::Rotate(key) => self.rotate(key)?,
            Step::CertLifetime(days) => {
                self.request([format!("swarm update --cert-expiry {days}d")])
            }
            Step::Backup => self.back_up()?,
            Step::Force(name) => self.force_new_cluster(name)?,
            Step::Copy(name) => self.copy_data(name)?,
            Step::Revive(name, revival) => self.revive(name, revival)?,
            Step::Kill(name) => self.fault(name)?.kill(),
            Step::Stop(name) => self.stop(name)?,
            Step::Pause(name) => self.fault(name)?.pause(),
            Step::PowerOff(name) => self.fault(name)?.power_off(),
            Step::Destroy(name) => self.destroy(name)?,
            Step::FillDisk(name) => self.fill_disk(name, crate::Space::Full)?,
            Step::ExhaustDisk(name) => self.fill_disk(name, crate::Space::Exhausted)?,
            Step::SlowDisk(name, delay) => self.fault(name)?.host.set_sync_delay(millis(delay)),
            Step::Cut(from, to) => self.cut(from, to)?,
            Step::Isolate(name) => self.fault(name)?.host.isolate(),
            Step::LoseResponses(name) => self.fault(name)?.host.lose_responses(),
            Step::Reset(name) => self.member(name)?.node.host.reset_connections(),
            Step::Skew(name, seconds) => self
                .fault(name)?
                .host
                .set_clock(time::Duration::seconds(seconds)),
            Step::SkipDays(days) => {
                self.skipped_days += u32::from(days);
                // The certificates in the copies may expire, and then they prove nothing.
                self.members
                    .values_mut()
                    .for_each(|member| member.copy = None);
                crate::skip(Duration::from_hours(24) * days.into());
            }
            Step::Mend(from, to) => self.mend(from, to)?,
            Step::Start(name) => self.start(name)?,
            Step::Heal(name) => self.heal(name)?,
            Step::Wait(time) => sleep(millis(time)),
            Step::Await => self.await_commands(),
            Step::Confirm => self.confirm_commands()?,
            Step::Burst => self.load.iter().for_each(Load::burst),
            Step::Advice(name) => self.follow_advice(name)?,
            Step::Majority if self.must_have_quorum() => self.check_majority()?,
            Step::Majority | Step::Settle => self.settle()?,
            Step::ExpectFindings => self.expect_findings()?,
            Step::ExpectHealth => self.settle().and_then(|()| self.expect_health())?,
        }
        Ok(())
    }

    /// Returns a host, and creates it first if it's new.
    pub(super) fn member(&mut self, name: HostName) -> Result<&mut Member> {
        if !self.members.contains_key(&name) {
            let mut node = Node::prepare(&name.to_string());
            node.is_multithreaded = self.seed.is_multiple_of(MULTITHREADED_ONE_IN);
            node.engine = node.engine.with_limit(READ_TIMEOUT);
            self.keyring.configure(&mut node)?;
            node.up()?;
            let member = Member {
                node,
                role: None,
                certificate: None,
                status: NodeStatus::default(),
                condition: Condition::Healthy,
                vote: Vote::None,
                has_had_vote: false,
                membership: Membership::Optional,
                had_full_disk: false,
                locked_since: None,
                copy: None,
            };
            self.members.insert(name, member);
        }
        self.members.get_mut(&name).context("the host is missing")
    }

    pub(super) fn names(&self, select: impl Fn(&Member) -> bool) -> Vec<HostName> {
        let selected = self.members.iter().filter(|(_, member)| select(member));
        selected.map(|(name, _)| *name).collect()
    }

    pub(super) fn healthy(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.is_healthy())
    }

    /// Returns a healthy host that reported itself as the leader.
    pub(super) fn leader(&self) -> Option<&Member> {
        self.healthy().find(|member| member.is_leader())
    }

    /// Returns a healthy manager that has a leader. The leader itself may be on a faulty host,
    /// because it keeps its role as long as it can do its work.
    pub(super) fn serving_manager(&self) -> Result<&Member> {
        let has_leader = |member: &&Member| {
            member
                .status
                .group
                .iter()
                .any(|status| status.leader.is_some())
        };
        let manager = self.healthy().filter(has_leader).last();
        manager.context("quorum: no manager has a leader")
    }

    /// Returns true if the healthy hosts have a quorum at every stage of the role changes.
    pub(super) fn must_have_quorum(&self) -> bool {
        let counts = |member: &&Member| matches!(member.vote, Vote::Certain | Vote::Guarded);
        let missing = self
            .names(|member| !member.is_healthy() && member.vote != Vote::None)
            .len();
        missing == 0 || self.healthy().filter(counts).count() > missing
    }

    pub(super) fn note(&mut self, note: String) {
        say(format_args!("  {note}"));
        self.notes.insert(note);
    }

    /// Describes the situation, for a failure report.
    pub(super) fn describe(&self) -> String {
        let steps: Vec<_> = self.recent_steps.iter().map(Step::to_string).collect();
        let mut text = format!("  since the nodes last agreed: {}", steps.join(", "));
        for note in &self.notes {
            let _ = write!(text, "\n  {note}");
        }
        for (name, member) in &self.members {
            let _ = write!(text, "\n  {name}: {}", self.summarize(member));
        }
        text
    }

    /// Describes a host by its last status.
    pub(super) fn summarize(&self, member: &Member) -> String {
        if !member.is_healthy() {
            let mut leaders = self
                .healthy()
                .filter_map(|member| member.status.group.as_ref()?.leader.as_deref());
            let leads = if leaders.any(|id| id == member.id()) {
                ", but still the leader"
            } else {
                ""
            };
            return format!("{:?}{leads}", member.condition).to_lowercase();
        }
        let status = &member.status;
        let host_at = |addr: &String| {
            let mut members = self.members.values();
            members.find(|member| {
                member.node.remote() == *addr || format!("{}:2377", member.node.name) == *addr
            })
        };
        let known: Vec<_> = status
            .managers
            .iter()
            .filter_map(|manager| host_at(&manager.addr))
            .collect();
        let mut parts = vec![match (&status.state, &status.role) {
            (LocalNodeState::Active, Some(role)) => role.to_string(),
            (state, _) => state.to_string(),
        }];
        if let Some(group) = &status.group {
            let standing = if member.is_leader() {
                "leading"
            } else {
                "following"
            };
            parts.push(
                group
                    .leader
                    .as_ref()
                    .map_or("no leader", |_| standing)
                    .to_owned(),
            );
        }
        if !known.is_empty() {
            let names: Vec<_> = known
                .iter()
                .map(|member| member.node.name.as_str())
                .collect();
            let mut others = known.iter().filter(|other| other.id() != member.id());
            let is_current = member.is_leader()
                || others.any(|member| member.is_healthy() && member.is_manager());
            let which = if is_current {
                "managers"
            } else {
                "no available manager among"
            };
            parts.push(format!("knows {which} {}", names.join(" ")));
        }
        parts.extend(Some(status.error.clone()).filter(|error| !error.is_empty()));
        parts.extend(status.warnings.iter().cloned());
        parts.join(" | ")
    }
}

impl Member {
    pub(super) fn observe(&mut self) -> Result<()> {
        self.status = self.read("/waxseal/v1/status")?;
        Ok(())
    }

    pub(super) fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let response = self
            .node
            .engine
            .call("GET", path, None)
            .and_then(|response| response.expect(200));
        let response = response.with_context(|| format!("read: {path} on {}", self.node.name))?;
        Ok(serde_json::from_slice(&response.body)?)
    }

    pub(super) fn read_certificate(&self) -> Option<Vec<u8>> {
        std::fs::read(
            self.node
                .data_root()
                .join("swarm/certificates/swarm-node.crt"),
        )
        .ok()
    }

    /// Returns the node ID, or an empty string if the host isn't in a cluster.
    pub(super) fn id(&self) -> &str {
        self.status.node_id.as_deref().unwrap_or_default()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.condition == Condition::Healthy
    }

    pub(super) fn is_inactive(&self) -> bool {
        self.status.state == LocalNodeState::Inactive
    }

    pub(super) fn is_manager(&self) -> bool {
        self.status.group.is_some()
    }

    pub(super) fn is_leader(&self) -> bool {
        let group = self.status.group.as_ref();
        group.is_some_and(|group| group.leader.as_deref() == Some(self.id()))
    }
}

fn millis(count: u32) -> Duration {
    Duration::from_millis(count.into())
}
