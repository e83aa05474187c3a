//! Sends SIGKILL to a process at a random moment of a move, while secrets are being created.
//!
//! Rounds alternate between `run` and `back`. `WAXSEAL_SEED` selects the schedule, and
//! `WAXSEAL_ROUNDS` sets the number of rounds for each swarm.

use std::{env, thread::sleep, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use waxseal_tests::{
    Cli, Engine, Move, Random, Running, StockSwarm, Written, eventually, long_run, scenario, seed,
};

use super::{create, live::keeps, node_is, runs, say, snapshot::Snapshot, task_reads};

/// Number of rounds for each swarm in a normal run, and for each of the four swarms in a long run.
const ROUNDS: usize = 3;
const LONG_ROUNDS: usize = 8;
/// The seed of a normal run, which uses the same schedule every time.
const USUAL_SEED: u64 = 11;
/// A downtime that is long enough for managers to mark a node as down.
const LONG_DOWNTIME: Duration = Duration::from_secs(45);
/// Timeout for a move to complete after the killed process is back.
const RECOVERY: Duration = Duration::from_mins(4);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Process {
    Cli,
    Daemon,
    Engine,
}

/// One round's kill.
#[derive(Debug)]
struct Kill {
    process: Process,
    host: usize,
    /// Time from the start of the commands to the kill.
    delay: Duration,
    /// Time until the process is started again.
    downtime: Duration,
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn killing_a_process_loses_nothing_with_one_manager() -> Result<()> {
    play(1, true)?;
    if long_run() { play(1, false) } else { Ok(()) }
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn killing_a_process_loses_nothing_with_three_managers() -> Result<()> {
    play(3, false)?;
    if long_run() { play(3, true) } else { Ok(()) }
}

fn play(managers: u8, autolock: bool) -> Result<()> {
    let rounds = match env::var("WAXSEAL_ROUNDS") {
        Ok(rounds) => rounds.parse().context("WAXSEAL_ROUNDS must be a number")?,
        Err(_) if long_run() => LONG_ROUNDS,
        Err(_) => ROUNDS,
    };
    let is_random = long_run() || env::var_os("WAXSEAL_SEED").is_some();
    let seed = if is_random { seed()? } else { USUAL_SEED };
    println!("managers: {managers}, autolock: {autolock}, WAXSEAL_SEED={seed}");
    let mut random = Random::new(seed, usize::from(2 * managers + u8::from(autolock)));
    let played = scenario("takeover-kill", |scene| {
        let mut swarm = StockSwarm::start(scene, managers, 1, autolock)?;
        let docker = swarm.docker();
        say(docker, "network create -d overlay front")?;
        create(docker, "all", "--mode global --network front", ":")?;
        let flags = "--replicas 2 --network front --constraint node.role==manager";
        create(docker, "admin", flags, ":")?;
        for number in 0..rounds {
            let direction = [Move::Run, Move::Back][number % 2];
            let kill = Kill::choose(&swarm, &mut random);
            println!("round {number}: {direction:?}, {kill:?}");
            round(&mut swarm, direction, &kill, number)
                .with_context(|| format!("round {number}: {direction:?}, {kill:?}"))?;
        }
        Ok(())
    });
    played.with_context(|| format!("repeat with WAXSEAL_SEED={seed} WAXSEAL_ROUNDS={rounds}"))
}

fn round(swarm: &mut StockSwarm, direction: Move, kill: &Kill, number: usize) -> Result<()> {
    let before = converged(swarm)?.without_history();
    let writer = swarm.writer(&number.to_string())?;
    let mut commands = swarm.begin(direction)?;
    sleep(kill.delay);
    let may_replace_tasks = kill.strike(swarm, &mut commands)?;
    resume(swarm, direction, kill, &mut commands)?;
    swarm.completed(direction)?;
    let written = writer.finish()?;
    let after = converged(swarm)?.without_history();
    if may_replace_tasks {
        let before = before.without_host(kill.host);
        before.survives_as(&after.without_host(kill.host).without_replacements(&before))?;
    } else {
        before.survives_as(&after)?;
    }
    keeps(swarm, &written)?;
    has_data(swarm, &written)
}

impl Kill {
    fn choose(swarm: &StockSwarm, random: &mut Random) -> Kill {
        use Process::{Cli, Daemon, Engine};
        let process = [Cli, Daemon, Daemon, Daemon, Engine, Engine][random.below(6)];
        let hosts = match process {
            Cli | Daemon => swarm.daemons.len(),
            Engine => swarm.engines.len(),
        };
        // Control passes in the first seconds. The rest of a move waits for the engines.
        let window = Duration::from_secs([2, 3, 4, 12][random.below(4)]);
        let (host, delay) = (random.below(hosts), random.up_to(window));
        let downtime = match (process, random.below(4)) {
            (Daemon, 0) => LONG_DOWNTIME,
            _ => Duration::ZERO,
        };
        Kill {
            process,
            host,
            delay,
            downtime,
        }
    }

    /// Kills the process, and starts it again unless it is the CLI. Returns true if this would
    /// replace the host's tasks even without a move.
    fn strike(&self, swarm: &mut StockSwarm, commands: &mut [Running]) -> Result<bool> {
        let phase = swarm.phase(self.host.min(swarm.daemons.len() - 1))?;
        println!("  killed in the phase {phase}");
        match self.process {
            Process::Cli => commands[self.host].kill().map(|()| false),
            Process::Engine => {
                swarm.engines[self.host].kill()?;
                swarm.engines[self.host].up().map(|()| true)
            }
            Process::Daemon => {
                swarm.daemons[self.host].kill()?;
                sleep(self.downtime);
                swarm.daemons[self.host].up()?;
                // Except during `run`, the other managers mark a silent node as down.
                let is_managed = !["none", "waiting", "switching"].contains(&&*phase);
                Ok(is_managed && swarm.daemons.len() > 1 && self.downtime == LONG_DOWNTIME)
            }
        }
    }
}

/// Does what an operator would do on the affected host: unlocks what was restarted, runs the
/// command once more if it failed, and restarts a killed engine again if the command says so. The
/// commands on the other hosts must succeed without help once they have started the move.
fn resume(
    swarm: &mut StockSwarm,
    direction: Move,
    kill: &Kill,
    commands: &mut [Running],
) -> Result<()> {
    let (affected, mut may_rerun) = (kill.host, true);
    let mut may_restart = kill.process == Process::Engine && affected < swarm.daemons.len();
    let failure = eventually("the commands finish", RECOVERY, || {
        let daemon = swarm.daemons.get(affected);
        let status = daemon.and_then(|daemon| daemon.engine.get("/waxseal/v1/takeover").ok());
        let problem = status.unwrap_or_default()["problem"].to_string();
        if may_restart && problem.contains("restart the engine") {
            println!("  restarting the engine: {problem}");
            may_restart = false;
            swarm.engines[affected].stop()?;
            swarm.engines[affected].up()?;
        }
        if let (Some(key), Some(daemon)) = (&swarm.unlock_key, swarm.daemons.get(affected)) {
            let engine = &swarm.engines[affected];
            if kill.process == Process::Engine || problem.contains("docker swarm unlock") {
                unlock(&engine.engine, &engine.docker, key)?;
            }
            unlock(&daemon.engine, &daemon.docker, key)?;
        }
        let has_started = |host| {
            !matches!(
                (direction, swarm.phase(host).as_deref()),
                (Move::Run, Ok("none" | "returned")) | (Move::Back, Ok("taken"))
            )
        };
        let mut waiting = Vec::new();
        for (host, command) in commands.iter_mut().enumerate() {
            match command.ended()? {
                Some(status) if status.success() => continue,
                // The kill left the swarm without a leader or a manager, which blocks the start.
                Some(_) if kill.process != Process::Cli && !has_started(host) => {
                    sleep(Duration::from_secs(2));
                    *command = swarm.begin_on(host, direction)?;
                }
                Some(_) if host == affected && may_rerun => {
                    may_rerun = false;
                    *command = swarm.begin_on(host, direction)?;
                }
                Some(_) => return Ok(Some(format!("e{host}: {}", command.tail()))),
                None => {}
            }
            waiting.push(format!("e{host}: {}", command.tail()));
        }
        ensure!(waiting.is_empty(), "{}", waiting.join("\n"));
        Ok(None)
    })?;
    match failure {
        Some(output) => bail!("the command failed on {output}"),
        None => Ok(()),
    }
}

fn unlock(api: &Engine, docker: &Cli, key: &str) -> Result<()> {
    if api.get("/info")?["Swarm"]["LocalNodeState"] == "locked" {
        docker.ok_with_input(&["swarm", "unlock"], format!("{key}\n").as_bytes())?;
    }
    Ok(())
}

/// Waits until all nodes are ready and all tasks run, and records the swarm.
fn converged(swarm: &StockSwarm) -> Result<Snapshot> {
    for host in 0..swarm.engines.len() {
        node_is(swarm, host, "Ready")?;
    }
    // A restarted engine's tasks count as running until it reports otherwise.
    eventually("every task has a container", RECOVERY, || {
        let mut containers = 0;
        for engine in &swarm.engines {
            containers += engine.containers()?.len();
        }
        ensure!(containers == swarm.engines.len() + 2, "{containers} run");
        Ok(())
    })?;
    runs(swarm.docker(), "all", swarm.engines.len())?;
    runs(swarm.docker(), "admin", 2)?;
    Snapshot::settled(swarm).map(Snapshot::without_election_changes)
}

/// Checks the data of a sample of the secrets, from before and after the move.
fn has_data(swarm: &StockSwarm, written: &Written) -> Result<()> {
    let step = written.secrets.len().div_ceil(20);
    let mut sample = Vec::new();
    for secret in written.secrets.iter().step_by(step) {
        sample.push((&*secret.name, str::from_utf8(&secret.data)?));
    }
    task_reads(swarm, "read", "e0", &sample)?;
    say(swarm.docker(), "service rm read").map(drop)
}
