//! Checks peer unlock against a model, over random sequences of rotations, outages, and disk
//! copies.
//!
//! The model tracks what the cluster can't see: when each disk was last used by a running manager,
//! and which unlock key it holds. After every event, each stopped disk and each copy requests an
//! unlock.

use std::time::Duration;

use proptest::{
    collection::vec,
    prelude::*,
    test_runner::{Config, RngSeed},
};

use super::{
    peer_unlock::{self, EnrollmentStep, OwnEnrollment},
    unlock_key::{self, Pending},
};
use crate::{
    Refusal,
    objects::{
        Cluster, ConfirmMachine, ConfirmUnlockKey, EnrolMachine, MachineRecord, ManagerStatus,
        Membership, Node, NodeRole, NoteUnlockShares, PeerUnlockPolicy, SetPeerUnlock,
        UnlockKeyRecord, UpdateCluster, command::Op,
    },
    state::{State, replay_levels::UNLOCK_LEVEL},
    testing::{MANAGER, at, bootstrapped, command, node},
};

const IDS: [&str; 3] = [MANAGER, "manager2", "manager3"];
const ADDRESS: &str = "192.0.2.1";
/// Seconds between rounds of the running managers.
const TICK: i64 = 5;

#[derive(Clone, Debug)]
enum Event {
    Wait {
        ticks: u32,
    },
    Stop(usize),
    StopAll,
    /// An operator unlocks the manager.
    Start(usize),
    CopyDisk(usize),
    Rotate,
    /// The key is rotated while this manager's enrollment is in flight, and the manager crashes.
    RotateDuringEnrollment(usize),
    AutolockOff,
    /// Sets `max_absence` in seconds, or disables peer unlock.
    Policy(Option<i64>),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let manager = || 0..IDS.len();
    let event = prop_oneof![
        6 => (1..40u32).prop_map(|ticks| Event::Wait { ticks }),
        3 => manager().prop_map(Event::Stop),
        1 => Just(Event::StopAll),
        7 => manager().prop_map(Event::Start),
        2 => manager().prop_map(Event::CopyDisk),
        2 => Just(Event::Rotate),
        1 => manager().prop_map(Event::RotateDuringEnrollment),
        1 => Just(Event::AutolockOff),
        2 => proptest::option::weighted(0.8, 100..400i64).prop_map(Event::Policy),
    ];
    vec(event, 1..50)
}

/// A manager's disk, or a copy of it.
#[derive(Clone, Debug, Default)]
struct Disk {
    secret: Vec<u8>,
    /// Epoch of the unlock key that the secret opens.
    epoch: u64,
}

#[derive(Debug, Default)]
struct Host {
    disk: Disk,
    is_running: bool,
    /// The times at which this process enrolled and last confirmed its presence.
    enrolled: Option<(i64, i64)>,
    /// The last time that this host ran as part of a quorum.
    present_at: i64,
    /// True if its enrollment was complete at `present_at`, and nothing has invalidated it since.
    is_promised: bool,
}

struct World {
    state: State,
    now: i64,
    hosts: [Host; 3],
    copies: Vec<(usize, Disk)>,
    /// Epoch of the last key change. Earlier keys must be useless.
    guarded_epoch: u64,
    secrets: u64,
}

impl World {
    fn new() -> World {
        let mut state = bootstrapped();
        for id in IDS {
            let mut manager = node(id, NodeRole::Manager);
            let spec = manager.spec.as_mut().unwrap();
            spec.set_membership(Membership::Accepted);
            manager.manager_status = Some(ManagerStatus {
                addr: format!("{ADDRESS}:2377"),
                ..ManagerStatus::default()
            });
            state.set_node(id, Some(manager));
        }
        let running = |_| Host {
            is_running: true,
            ..Host::default()
        };
        let mut world = World {
            state,
            now: 1000,
            hosts: std::array::from_fn(running),
            copies: Vec::new(),
            guarded_epoch: 0,
            secrets: 0,
        };
        world.happen(&Event::Rotate);
        world.happen(&Event::Policy(Some(200)));
        world
    }

    fn cluster(&self) -> &Cluster {
        self.state.cluster().unwrap()
    }

    fn node(&self, index: usize) -> &Node {
        self.state.node(IDS[index]).unwrap()
    }

    fn has_quorum(&self) -> bool {
        self.hosts.iter().filter(|host| host.is_running).count() >= 2
    }

    fn apply(&mut self, op: Op) -> Result<(), Refusal> {
        self.state.apply(command(self.now, op)).map(drop)
    }

    fn update_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = self.cluster().clone();
        change(&mut cluster);
        let update = UpdateCluster {
            cluster: Some(cluster),
            expected_version: 0,
        };
        self.apply(Op::UpdateCluster(Box::new(update))).unwrap();
    }

    fn change_key(&mut self, key: Vec<u8>) {
        let epoch = unlock_key::epoch(self.cluster()) + 1;
        self.update_cluster(|cluster| cluster.unlock_key = Some(UnlockKeyRecord { key, epoch }));
        self.guarded_epoch = epoch;
        self.withdraw_promises();
    }

    fn withdraw_promises(&mut self) {
        for host in &mut self.hosts {
            host.is_promised = false;
        }
    }

    fn stop(&mut self, index: usize) {
        self.hosts[index].is_running = false;
        self.hosts[index].enrolled = None;
    }

    /// Writes a new secret to the manager's disk, and returns the command that registers it.
    fn prepare_enrollment(&mut self, index: usize) -> Op {
        self.secrets += 1;
        let secret = self.secrets.to_be_bytes().repeat(4);
        let epoch = unlock_key::epoch(self.cluster());
        self.hosts[index].disk = Disk {
            secret: secret.clone(),
            epoch,
        };
        Op::EnrolMachine(EnrolMachine {
            node_id: IDS[index].into(),
            machine: Some(MachineRecord {
                public_key: IDS[index].into(),
                secret,
                ..MachineRecord::default()
            }),
            key_epoch: epoch,
        })
    }

    fn step(&self, index: usize) -> EnrollmentStep {
        let host = &self.hosts[index];
        let ago = |time: i64| Duration::from_secs(self.now.abs_diff(time));
        let is_current = host.disk.epoch == unlock_key::epoch(self.cluster());
        let own = host.enrolled.filter(|_| is_current);
        let own = own.map(|(enrolled, confirmed)| OwnEnrollment {
            enrolled_ago: ago(enrolled),
            confirmed_ago: ago(confirmed),
        });
        peer_unlock::next_step(&self.state, IDS[index], own)
    }

    /// Lets every running manager take its next due step.
    fn run_managers(&mut self) {
        if !self.has_quorum() {
            return;
        }
        for (index, id) in IDS.into_iter().enumerate() {
            if !self.hosts[index].is_running {
                continue;
            }
            let node_id = id.to_owned();
            match self.step(index) {
                EnrollmentStep::Forget | EnrollmentStep::Nothing => {}
                EnrollmentStep::Enroll => {
                    let op = self.prepare_enrollment(index);
                    self.apply(op).unwrap();
                    self.hosts[index].enrolled = Some((self.now, self.now));
                }
                EnrollmentStep::Confirm => {
                    let node_id = node_id.clone();
                    self.apply(Op::ConfirmMachine(ConfirmMachine { node_id }))
                        .unwrap();
                    self.hosts[index].enrolled.as_mut().unwrap().1 = self.now;
                }
            }
            let epoch = unlock_key::epoch(self.cluster());
            if self.node(index).unlock_key_epoch != epoch {
                self.apply(Op::ConfirmUnlockKey(ConfirmUnlockKey {
                    node_id,
                    epoch,
                    save_failed: false,
                }))
                .unwrap();
            }
            let step = self.step(index);
            assert!(
                matches!(step, EnrollmentStep::Forget | EnrollmentStep::Nothing),
                "one step is enough, but {step:?} follows"
            );
            assert_eq!(unlock_key::pending(&self.state, self.node(index)), None);
            self.hosts[index].present_at = self.now;
            self.hosts[index].is_promised = step == EnrollmentStep::Nothing;
        }
    }

    fn happen(&mut self, event: &Event) {
        match *event {
            Event::Wait { ticks } => {
                for _ in 0..ticks {
                    self.now += TICK;
                    self.run_managers();
                }
            }
            Event::Stop(index) => self.stop(index),
            Event::StopAll => (0..IDS.len()).for_each(|index| self.stop(index)),
            Event::Start(index) => self.hosts[index].is_running = true,
            Event::CopyDisk(index) => self.copies.push((index, self.hosts[index].disk.clone())),
            _ if !self.has_quorum() => {}
            Event::Rotate => self.change_key(vec![7; 32]),
            Event::RotateDuringEnrollment(index) => {
                if self.hosts[index].is_running {
                    let late = self.prepare_enrollment(index);
                    self.stop(index);
                    self.change_key(vec![7; 32]);
                    assert!(self.apply(late).is_err(), "an enrollment for the old key");
                }
            }
            Event::AutolockOff => self.change_key(Vec::new()),
            Event::Policy(limit) => {
                let policy = limit.map(|seconds| PeerUnlockPolicy {
                    max_absence: Some(prost_types::Duration { seconds, nanos: 0 }),
                    per_day: 1,
                    cidrs: Vec::new(),
                });
                self.apply(Op::SetPeerUnlock(SetPeerUnlock { policy }))
                    .unwrap();
                self.withdraw_promises();
            }
        }
        self.run_managers();
    }

    /// Returns true if the secret that the managers would release now opens this disk.
    fn unlocks(&self, index: usize, disk: &Disk) -> bool {
        let (id, address) = (IDS[index], ADDRESS.parse().unwrap());
        let allowed = peer_unlock::check(&self.state, id, id.as_bytes(), address, &at(self.now));
        let machine = self.node(index).machine.as_ref();
        allowed.is_ok() && machine.is_some_and(|machine| machine.secret == disk.secret)
    }

    fn check(&self) {
        let own = self.hosts.iter().map(|host| &host.disk).enumerate();
        let copies = self.copies.iter().map(|(index, disk)| (*index, disk));
        let Some(policy) = peer_unlock::policy(&self.state) else {
            let mut disks = own.chain(copies);
            assert!(!disks.any(|(index, disk)| self.unlocks(index, disk)));
            return;
        };
        let limit = policy.max_absence.unwrap().seconds;
        let absence = |index: usize| self.now - self.hosts[index].present_at;
        for (index, disk) in own.chain(copies) {
            if self.unlocks(index, disk) {
                assert!(
                    disk.epoch >= self.guarded_epoch,
                    "a disk from before a rotation"
                );
                let has_confirmed = self.node(index).unlock_key_epoch != 0;
                assert!(
                    !has_confirmed || absence(index) <= limit,
                    "absent for too long"
                );
            }
        }
        let margin = i64::try_from(peer_unlock::confirmation_interval(policy).as_secs()).unwrap();
        for (index, host) in self.hosts.iter().enumerate() {
            if host.is_promised && absence(index) + margin <= limit {
                assert!(
                    self.unlocks(index, &host.disk),
                    "an enrolled manager is locked out"
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(Config {
        cases: 500,
        rng_seed: RngSeed::Fixed(0x5eed),
        failure_persistence: None,
        ..Config::default()
    })]

    #[test]
    fn only_recent_disks_with_the_current_key_are_unlocked(events in events()) {
        let mut world = World::new();
        for event in &events {
            world.happen(event);
            world.check();
        }
    }
}

#[test]
fn a_rotation_reports_invalid_shares_and_offline_managers() {
    let mut world = World::new();
    let split = NoteUnlockShares {
        epoch: 1,
        shares: 5,
        threshold: 3,
    };
    world.apply(Op::NoteUnlockShares(split)).unwrap();
    assert_eq!(unlock_key::problems(&world.state), []);
    world.happen(&Event::Stop(2));
    world.happen(&Event::Rotate);
    let pending = unlock_key::pending(&world.state, world.node(2));
    assert_eq!(pending, Some(Pending::PreviousKey));
    let warnings = unlock_key::problems(&world.state);
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(
        warnings[0].text.contains("5 shares are invalid"),
        "{warnings:?}"
    );
    assert!(
        warnings[1]
            .text
            .contains("manager3 has not received the new unlock key"),
        "{warnings:?}"
    );
    assert!(unlock_key::others_need_older_keys(&world.state, MANAGER, 2));
    assert!(!unlock_key::others_need_older_keys(
        &world.state,
        MANAGER,
        1
    ));
    world.happen(&Event::Start(2));
    assert!(!unlock_key::others_need_older_keys(
        &world.state,
        MANAGER,
        2
    ));
    assert_eq!(unlock_key::problems(&world.state).len(), 1);
}

#[test]
fn commands_at_level_9_record_no_presence() {
    let mut world = World::new();
    let mut cluster = world.cluster().clone();
    cluster.feature_level = UNLOCK_LEVEL;
    world.state.set_cluster(cluster);
    let mut node = world.node(2).clone();
    node.machine = None;
    world.state.set_node(IDS[2], Some(node));
    let mut enrollment = world.prepare_enrollment(2);
    if let Op::EnrolMachine(op) = &mut enrollment {
        op.key_epoch = 0;
    }
    world.apply(enrollment).unwrap();
    let machine = peer_unlock::enrollment(world.node(2)).unwrap();
    assert_eq!(machine.seen_at, None);
    let node_id = MANAGER.to_owned();
    let confirmed = world.apply(Op::ConfirmMachine(ConfirmMachine { node_id }));
    assert!(matches!(confirmed, Err(Refusal::Precondition { .. })));
}
