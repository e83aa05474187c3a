//! Generates schedules, one round at a time. A round has changes, at least one fault, and a check.
//!
//! The generator reads what the operator last saw, but never calls a daemon. A run is therefore the
//! same whether its steps are generated or read from a file.

use waxseal_tests::Random;

use super::{
    cluster::{Cluster, Condition, Member},
    step::{Authority, HostName, Key, Revival, Role, Step, Unlock},
};

const MAX_MANAGERS: usize = 5;
const MAX_NODES: usize = 7;
/// Separates the generator's numbers from the kernel's and the clients'.
const LANE: usize = 1000;
const DAY: i64 = 86_400;

const KEYS: [Key; 11] = [
    Key::CompromisedNodeCa,
    Key::UserCa,
    Key::ServiceCa,
    Key::Jwt,
    Key::Unlock,
    Key::Unlock,
    Key::WorkerToken,
    Key::ManagerToken,
    Key::Network,
    Key::Sealing,
    Key::Login,
];

pub(super) struct Generator {
    random: Random,
    /// The number of managers that the cluster tends toward.
    size: usize,
    steps: Vec<Step>,
    /// The roles that the hosts will have if the changes so far succeed.
    managers: Vec<HostName>,
    workers: Vec<HostName>,
    spares: Vec<HostName>,
    /// The leader and the hosts in this round's changes, where faults are most interesting.
    targets: Vec<HostName>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Generator {
        Generator {
            random: Random::new(seed, LANE),
            size: 0,
            steps: Vec::new(),
            managers: Vec::new(),
            workers: Vec::new(),
            spares: Vec::new(),
            targets: Vec::new(),
        }
    }

    pub(super) fn opening(&mut self) -> Vec<Step> {
        use {Authority::*, Unlock::*};
        let managers = self.pick(&[1, 1, 1, 2, 2, 3, 3, 3, 4, 5]);
        self.size = managers.into();
        let workers = self.pick(&[1, 1, 2]);
        let authority = self.pick(&[Generated, Generated, ImportedRoot, Intermediate]);
        let unlock = self.pick(&[NoAutolock, Key, Shares, KeyFile, Peers]);
        vec![Step::Cluster(managers, workers, authority, unlock)]
    }

    pub(super) fn round(&mut self, cluster: &Cluster) -> Vec<Step> {
        let is_settled = cluster.recent_steps.is_empty();
        if is_settled {
            self.managers = cluster.names(|member| member.role == Some(Role::Manager));
            self.workers = cluster.names(|member| member.role == Some(Role::Worker));
            self.spares = cluster
                .names(|member| member.role.is_none() && member.condition == Condition::Healthy);
            let unused = cluster.unused_name().0;
            self.spares.extend([unused, unused + 1].map(HostName));
        }
        self.targets = cluster.names(|member| member.is_healthy() && Member::is_leader(member));
        match self.random.below(30) {
            0 | 1 if is_settled => self.disaster(),
            2 if is_settled => self.months_pass(),
            10 | 11 if is_settled => self.former_manager_returns(),
            3..=9 => self.changes_during_fault(),
            _ => self.fault_during_changes(),
        }
        std::mem::take(&mut self.steps)
    }

    /// Returns a lasting fault for the final check of the findings, unless there already are some.
    pub(super) fn closing(&mut self, cluster: &Cluster) -> Vec<Step> {
        if !cluster.recent_steps.is_empty() {
            return Vec::new();
        }
        let name = self.pick(&cluster.names(|member| member.role.is_some()));
        let seconds = self.pick(&[200, -200, 2_000, -2_000, 2 * DAY]);
        vec![self.pick(&[
            Step::Kill(name),
            Step::Stop(name),
            Step::Pause(name),
            Step::PowerOff(name),
            Step::Isolate(name),
            Step::ExhaustDisk(name),
            Step::Skew(name, seconds),
        ])]
    }

    fn fault_during_changes(&mut self) {
        self.changes();
        self.steps.push(Step::Burst);
        self.wait(600);
        for _ in 0..self.pick(&[1, 1, 2]) {
            self.fault();
            self.wait(8_000);
        }
        self.check(5);
    }

    /// A host misses some changes, and may be needed as soon as it returns.
    fn changes_during_fault(&mut self) {
        self.targets = self.managers.clone();
        let absent = self.fault();
        let time = self.pick(&[0, 0, 100, 1_500, 5_000]);
        self.steps.push(Step::Wait(time));
        self.changes();
        self.steps.extend([Step::Await, Step::Burst]);
        self.wait(8_000);
        if self.one_in(2) {
            self.fault();
            self.wait(4_000);
            self.steps.push(Step::Heal(absent));
        }
        self.check(2);
    }

    /// Half or more of the managers are lost.
    fn disaster(&mut self) {
        self.steps.extend([Step::Backup, Step::Burst]);
        if self.one_in(2) {
            self.changes();
        }
        self.wait(2_000);
        let mut managers = self.shuffled(self.managers.clone());
        match self.random.below(3) {
            0 => self.steps.extend(managers.into_iter().map(Step::Destroy)),
            1 => self
                .steps
                .extend(managers.drain(managers.len() / 2..).map(Step::Destroy)),
            _ => {
                self.steps
                    .extend(managers[1..].iter().copied().map(Step::PowerOff));
                self.steps.push(Step::Force(managers[0]));
                self.steps
                    .extend(managers[1..].iter().copied().map(Step::Heal));
                self.steps.push(Step::Reset(managers[0]));
                self.wait(4_000);
            }
        }
        self.steps.push(Step::Settle);
    }

    /// A manager loses trust, and its host then runs from a copy of its data.
    fn former_manager_returns(&mut self) {
        let name = self.take(Role::Manager);
        self.steps.push(Step::Copy(name));
        // Another manager must take over, and a worker must be there to be lured.
        for (role, is_missing) in [
            (Role::Manager, self.managers.is_empty()),
            (Role::Worker, self.workers.is_empty()),
        ] {
            if is_missing {
                let spare = self.spares.remove(0);
                self.steps.extend([Step::Join(spare, role), Step::Settle]);
            }
        }
        let losses = [
            Step::Demote(name),
            Step::Remove(name),
            Step::Leave(name),
            Step::Revoke(name),
            Step::Revoke(name),
            Step::Destroy(name),
        ];
        // The last three need a quorum without this manager.
        let loss = self.pick(&losses[..if self.managers.len() < 2 { 3 } else { 6 }]);
        self.steps.push(loss);
        if self.one_in(2) {
            // The manager keeps everything that it receives while it loses trust.
            self.wait(1_000);
            self.steps.push(Step::Copy(name));
        }
        if !self.managers.is_empty() && self.one_in(3) {
            self.fault();
            self.wait(4_000);
        }
        let revival = self.pick(&[Revival::Start, Revival::Force, Revival::Restore]);
        self.steps
            .extend([Step::Revive(name, revival), Step::Settle]);
    }

    /// The date jumps while some or all hosts are off.
    fn months_pass(&mut self) {
        let nodes = self.shuffled(self.nodes());
        if !self.one_in(4) {
            // The managers' certificates then outlast the jump, but the workers' may not.
            self.steps.extend([Step::CertLifetime(365), Step::Await]);
            self.steps
                .extend(self.managers.iter().copied().map(Step::Renew));
            self.steps.push(Step::Wait(1_000));
        }
        let count = self.pick(&[0, 1, nodes.len()]);
        self.steps
            .extend(nodes[..count].iter().copied().map(Step::PowerOff));
        let days = self.pick(&[30, 60, 85, 100, 200, 330]);
        self.steps.extend([Step::SkipDays(days), Step::Settle]);
    }

    /// Ends a round. In one of `odds` rounds, the faults continue into the next round.
    fn check(&mut self, odds: usize) {
        if self.one_in(3) {
            let nodes = self.shuffled(self.nodes());
            self.steps.extend(nodes.into_iter().map(Step::Advice));
        }
        let step = if self.one_in(odds) {
            Step::Majority
        } else {
            Step::Settle
        };
        self.steps.push(step);
    }

    fn changes(&mut self) {
        for number in 0..self.pick(&[1, 2, 2, 3]) {
            if number > 0 && self.one_in(2) {
                self.steps.push(Step::Await);
            } else if number > 0 {
                self.wait(500);
            }
            self.change();
        }
    }

    fn change(&mut self) {
        let count = self.managers.len();
        let grows =
            count == 1 || (count < MAX_MANAGERS && count + self.random.below(2) <= self.size);
        let has_space =
            self.nodes().len() < MAX_NODES.min(self.size + 3) && !self.spares.is_empty();
        let step = match self.random.below(16) {
            0..=5 if grows && !self.workers.is_empty() => {
                let name = self.take(Role::Worker);
                self.managers.push(name);
                Step::Promote(name)
            }
            0..=7 if grows && has_space => return self.join(Role::Manager),
            0..=5 if count > 1 => {
                let name = self.take(Role::Manager);
                self.workers.push(name);
                Step::Demote(name)
            }
            6 | 7 if count > 1 => self.departure(Role::Manager),
            8 | 9 if self.workers.len() < 2 && has_space => return self.join(Role::Worker),
            8 | 9 if !self.workers.is_empty() => self.departure(Role::Worker),
            10 => Step::Renew(self.pick(&self.nodes())),
            11 | 12 if self.one_in(6) => {
                self.steps.extend([Step::Rotate(Key::NodeCa), Step::Await]);
                Step::Rotate(Key::Abort)
            }
            11 | 12 => Step::Rotate(Key::NodeCa),
            _ => Step::Rotate(self.pick(&KEYS)),
        };
        self.steps.push(step);
    }

    fn join(&mut self, role: Role) {
        let name = self.spares.remove(0);
        self.steps.push(Step::Join(name, role));
        self.targets.push(name);
        if self.one_in(3) {
            // A worker joins in about 80 ms, and a manager takes about 100 ms longer.
            let time = self.random.below(100) as u32 + 70 * u32::from(role == Role::Manager);
            self.steps
                .extend([Step::Wait(time), Step::CancelJoin(name), Step::Await]);
        } else if role == Role::Manager {
            self.managers.push(name);
        } else {
            self.workers.push(name);
        }
    }

    fn departure(&mut self, role: Role) -> Step {
        let name = self.take(role);
        self.pick(&[Step::Leave(name), Step::Remove(name)])
    }

    /// Adds a fault, and returns the host that it affects most.
    fn fault(&mut self) -> HostName {
        let name = self.pick(&[self.nodes(), self.targets.clone(), self.targets.clone()].concat());
        let others: Vec<_> = self
            .nodes()
            .into_iter()
            .filter(|host| *host != name)
            .collect();
        let steps = match self.random.below(25) {
            0..=2 => vec![Step::Kill(name)],
            3 => vec![Step::Stop(name)],
            4..=6 => vec![Step::PowerOff(name)],
            7 => vec![Step::Destroy(name)],
            8 => self.nodes().into_iter().map(Step::PowerOff).collect(),
            9 => vec![Step::FillDisk(name)],
            10 => vec![Step::FillDisk(name), Step::Kill(name), Step::Start(name)],
            11 => vec![Step::ExhaustDisk(name)],
            12 if self.random.below(2) == 0 => {
                // Hosts often share their storage.
                let delay = self.pick(&[100, 450, 550, 1_000]);
                let all = self.nodes().into_iter();
                all.map(|host| Step::SlowDisk(host, delay)).collect()
            }
            12 => vec![Step::SlowDisk(
                name,
                self.pick(&[30, 200, 450, 700, 1_000, 2_500]),
            )],
            13 | 14 => vec![Step::Isolate(name)],
            15 if !others.is_empty() => others.iter().map(|host| Step::Cut(name, *host)).collect(),
            16 if !others.is_empty() => vec![Step::Cut(self.pick(&others), name)],
            17 if !others.is_empty() => return self.flap(name, &others),
            18 => vec![Step::LoseResponses(name)],
            19 => vec![
                Step::LoseResponses(name),
                Step::Wait(50),
                Step::Reset(name),
                Step::Heal(name),
            ],
            20 => vec![Step::Reset(name)],
            21 => {
                let seconds = self.pick(&[2, 20, 200, 2_000, 2 * DAY, 120 * DAY]);
                vec![Step::Skew(name, self.pick(&[seconds, -seconds]))]
            }
            _ => vec![Step::Pause(name)],
        };
        self.steps.extend(steps);
        name
    }

    /// Cuts a host's links one by one, and then mends them in another order.
    fn flap(&mut self, name: HostName, others: &[HostName]) -> HostName {
        let links: Vec<_> = others
            .iter()
            .flat_map(|host| [(name, *host), (*host, name)])
            .collect();
        for step in [Step::Cut, Step::Mend] {
            for (from, to) in self.shuffled(links.clone()) {
                self.steps.push(step(from, to));
                self.wait(1_000);
            }
        }
        name
    }

    /// Waits for up to this many milliseconds. Races need short waits and timeouts need long ones,
    /// so every scale is equally likely.
    fn wait(&mut self, longest: usize) {
        let limit = longest >> self.random.below(6);
        self.steps.push(Step::Wait(self.random.below(limit) as u32));
    }

    fn take(&mut self, role: Role) -> HostName {
        let names = if role == Role::Manager {
            &mut self.managers
        } else {
            &mut self.workers
        };
        let name = names.remove(self.random.below(names.len()));
        self.targets.push(name);
        name
    }

    fn nodes(&self) -> Vec<HostName> {
        [&self.managers[..], &self.workers].concat()
    }

    fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for last in 1..items.len() {
            items.swap(last, self.random.below(last + 1));
        }
        items
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len())]
    }

    fn one_in(&mut self, odds: usize) -> bool {
        self.random.below(odds) == 0
    }
}
