//! Tests killing a daemon, the leader, or an engine while identities are renewed and the root is
//! rotated.

use std::{
    collections::BTreeMap,
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use waxseal_tests::{Cli, EngineSwarm, Random, eventually, holds_for, long_run, scenario, seed};

use super::{
    SOON, bundle, create,
    files::{Files, certificates, verify},
    leave, run_line, status,
};

const HOSTS: u8 = 3;
/// The name and image of each service. Both have a task on every host.
const SERVICES: [(&str, &str); 2] = [("containers", "bb:1"), ("native", "host")];
const TASKS: usize = SERVICES.len() * HOSTS as usize;
/// Number of times that each kind of victim is killed, normally and in a long run.
const ROUNDS: [usize; 2] = [2, 15];
/// Upper limit of the random delay before a kill, and of the time that the victim stays down.
const DELAY: Duration = Duration::from_millis(800);
/// Pause between the checker's passes.
const CHECK_PAUSE: Duration = Duration::from_millis(20);
/// Pause between renewal requests.
const RENEW_PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Follower,
    Leader,
    Engine,
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn no_kill_leaves_a_task_with_missing_or_mismatched_files() -> Result<()> {
    let seed = seed()?;
    let played = scenario("identity-kills", |scene| {
        let mut swarm = EngineSwarm::gated(scene, HOSTS, 0, &[], &[])?;
        // Restarted managers are locked for a while. The long heartbeat keeps a slow restart from
        // marking the node as down, which would replace its tasks.
        let update = "swarm update --autolock --dispatcher-heartbeat 30s";
        run_line(swarm.docker(), update)?;
        let tasks = Tasks::new();
        let clis: Vec<Cli> = swarm
            .managers
            .nodes
            .iter()
            .map(|waxseal| waxseal.cli.clone())
            .collect();
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let checker = scope.spawn(|| tasks.check_until(&is_over));
            scope.spawn(|| renew_until(&clis, &is_over));
            let result = {
                let _stop = SetOnDrop(&is_over);
                kill_all(&mut swarm, &tasks, &mut Random::new(seed, 0))
            };
            let checked = checker.join().map_err(|_| anyhow!("the checker panicked"));
            println!("the checker read {} identities", checked??);
            result
        })?;
        swarm.managers.nodes.iter().rev().try_for_each(leave)
    });
    played.with_context(|| format!("WAXSEAL_SEED={seed}"))
}

/// Stops the background threads, even after a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn kill_all(swarm: &mut EngineSwarm, tasks: &Tasks, random: &mut Random) -> Result<()> {
    let first = &swarm.managers.nodes[0];
    for (name, image) in SERVICES {
        let command = [image, "sleep", &tasks.seconds];
        create(first, name, "--mode global --restart-delay 0s", &command)?;
    }
    tasks.are_renewed()?;
    let (key, old_root) = (first.unlock_key()?, bundle(first)?);
    run_line(&first.cli, "identity rotate --detach")?;
    for _ in 0..ROUNDS[usize::from(long_run())] {
        let mut victims = vec![Victim::Follower, Victim::Leader, Victim::Engine];
        while !victims.is_empty() {
            let victim = victims.swap_remove(random.below(victims.len()));
            survives(swarm, tasks, victim, &key, random)
                .with_context(|| format!("after killing the {victim:?}"))?;
        }
    }
    let first = &swarm.managers.nodes[0];
    eventually("every task has only the new root", SOON, || {
        let status = status(first)?;
        ensure!(status["rotation"].is_null(), "{status}");
        for files in tasks.read()?.values() {
            ensure!(certificates(&files.bundle)?.len() == 1, "{}", files.bundle);
            ensure!(verify(&files.chain[..1], &old_root).is_err());
        }
        Ok(())
    })
}

/// Kills and restarts one process, and waits for renewals to resume.
fn survives(
    swarm: &mut EngineSwarm,
    tasks: &Tasks,
    victim: Victim,
    unlock_key: &str,
    random: &mut Random,
) -> Result<()> {
    let host = match victim {
        Victim::Follower => swarm.managers.followers()?[random.below(2)],
        Victim::Leader => swarm.managers.leader(0)?,
        Victim::Engine => random.below(HOSTS.into()),
    };
    let before = (containers(swarm)?, tasks.pids()?);
    thread::sleep(random.up_to(DELAY));
    println!("killing the {victim:?} on host {host}");
    if victim == Victim::Engine {
        swarm.engines[host].kill_with_containerd()?;
        tasks.stay_intact(random.up_to(DELAY))?;
        swarm.engines[host].up()?;
        swarm.runs_containers(host)?;
        // A restarted engine stops the containers that it finds.
        eventually("the container is replaced", SOON, || {
            let now = containers(swarm)?;
            ensure!(now != before.0, "{now:?}");
            Ok(())
        })?;
        return tasks.are_renewed();
    }
    let daemon = &mut swarm.managers.nodes[host];
    daemon.kill()?;
    tasks.stay_intact(random.up_to(DELAY))?;
    daemon.up()?;
    daemon.reaches("locked")?;
    tasks.stay_intact(random.up_to(DELAY))?;
    daemon.unlock(unlock_key)?;
    swarm.managers.settled()?;
    tasks.are_renewed()?;
    let after = (containers(swarm)?, tasks.pids()?);
    ensure!(after == before, "tasks were replaced: {before:?} {after:?}");
    Ok(())
}

fn containers(swarm: &EngineSwarm) -> Result<Vec<String>> {
    let found = swarm.containers("containers", HOSTS.into())?;
    Ok(found.into_iter().map(|container| container.id).collect())
}

/// Requests renewals through each manager in turn.
fn renew_until(clis: &[Cli], is_over: &AtomicBool) {
    for (cli, (service, _)) in clis.iter().cycle().zip(SERVICES.iter().cycle()) {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        // Requests fail while a manager is down. `Tasks::are_renewed` checks their effect.
        let _ = cli.run(&["identity", "renew", "--detach", service]);
        thread::sleep(RENEW_PAUSE);
    }
}

/// Finds this scenario's tasks by their command line, so that it doesn't depend on any daemon and
/// sees a task as soon as its program starts.
struct Tasks {
    /// The argument for `sleep`, which no other process on this machine has.
    seconds: String,
}

impl Tasks {
    fn new() -> Tasks {
        let seconds = format!("31{:07}", std::process::id());
        Tasks { seconds }
    }

    fn is_running(&self, pid: u64) -> bool {
        // An exiting process loses its command line before it loses its root directory.
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline"));
        words.is_ok_and(|words| words.split_terminator('\0').eq(["sleep", &self.seconds]))
    }

    fn pids(&self) -> Result<Vec<u64>> {
        let entries = fs::read_dir("/proc")?.flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(pids.filter(|pid| self.is_running(*pid)).collect())
    }

    /// Reads and verifies the files of every running task.
    fn read(&self) -> Result<BTreeMap<u64, Files>> {
        let mut all = BTreeMap::new();
        for pid in self.pids()? {
            match Files::read(pid) {
                Ok(files) => drop(all.insert(pid, files)),
                Err(error) if self.is_running(pid) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(all)
    }

    /// Reads the files continuously, and returns the number of identities that it verified.
    fn check_until(&self, is_over: &AtomicBool) -> Result<usize> {
        let mut count = 0;
        while !is_over.load(Ordering::Relaxed) {
            count += self.read().context("the checker found a problem")?.len();
            thread::sleep(CHECK_PAUSE);
        }
        Ok(count)
    }

    /// Checks the files at least once, and then for the given time.
    fn stay_intact(&self, time: Duration) -> Result<()> {
        self.read()?;
        holds_for("the files are intact", time, || self.read().map(drop))
    }

    /// Waits until all tasks are running, and each has received a new certificate.
    fn are_renewed(&self) -> Result<()> {
        let mut first = BTreeMap::new();
        eventually("every task gets a new certificate", SOON, || {
            let mut renewed = 0;
            for (pid, files) in self.read()? {
                let first = first.entry(pid).or_insert_with(|| files.chain.clone());
                renewed += usize::from(*first != files.chain);
            }
            ensure!(renewed == TASKS, "{renewed} of {TASKS} tasks did");
            Ok(())
        })
    }
}
