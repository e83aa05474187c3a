//! Loses one of three managers' hosts permanently, at each step of a move.
//!
//! A long run plays every step with both kinds of host. `WAXSEAL_CASE` selects the cases whose
//! names contain its value, such as `FirstLeads/Key`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Move, Running, Scene, StockSwarm, eventually, long_run, scenario, stretched};

use super::{SOON, create, runs, say};

const MANAGERS: [usize; 3] = [0, 1, 2];
const WORKER: usize = 3;
const LOG: &str = "raft/wal-v3-encrypted";
/// Timeout for the survivors to finish, including an engine's restart of its swarm component.
const RECOVERY: Duration = Duration::from_mins(4);

/// The step of a move that has just happened when the host is lost.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Moment {
    ConfirmedRun,
    OneRemoved,
    FollowersRemoved,
    LeaderRemoved,
    OneJoining,
    ConfirmedBack,
    Frozen,
    FirstLeads,
    SecondJoined,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Host {
    /// Docker's leader, or on the way back, the host whose engine becomes the first manager.
    Key,
    Other,
}

enum Recovered {
    InPhase(String),
    ByImportOn(usize),
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_survivors_finish_a_takeover() -> Result<()> {
    use Moment::{ConfirmedRun, FollowersRemoved, LeaderRemoved, OneJoining, OneRemoved};
    let all = [
        ConfirmedRun,
        OneRemoved,
        FollowersRemoved,
        LeaderRemoved,
        OneJoining,
    ];
    play_all(Move::Run, &all, FollowersRemoved)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_survivors_finish_or_cancel_the_way_back() -> Result<()> {
    use Moment::{ConfirmedBack, FirstLeads, Frozen, SecondJoined};
    play_all(
        Move::Back,
        &[ConfirmedBack, Frozen, FirstLeads, SecondJoined],
        FirstLeads,
    )
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_forced_cancel_keeps_the_last_copies() -> Result<()> {
    scenario("takeover-last-copy", |scene| {
        let mut swarm = StockSwarm::start(scene, 3, 1, false)?;
        eventually("the status suggests a takeover", SOON, || {
            let status = swarm.daemons[0].cli.run(&["status"])?.out();
            ensure!(status.contains("waxseal takeover check"), "{status}");
            Ok(())
        })?;
        let _commands = lose(&mut swarm, Move::Run, Moment::FollowersRemoved, 0)?;
        // If a removed manager doesn't know of any other managers, it creates an empty swarm with
        // its old node ID. `--force-new-cluster` can do the same. The daemon must not mistake that
        // swarm for a copy of the original.
        swarm.engines[2].kill_with_containerd()?;
        fs::remove_file(swarm.state_dir(2).join("state.json"))?;
        let addresses = swarm.state_dir(2).join("docker-state.json");
        let mut state: Value = serde_json::from_slice(&fs::read(&addresses)?)?;
        state["RemoteAddr"] = "".into();
        fs::write(addresses, state.to_string())?;
        swarm.engines[2].up()?;
        eventually("the daemon notices the empty swarm", SOON, || {
            let recover = ["takeover", "recover", "-y", "--lost", "e0"];
            let error = swarm.daemons[2].cli.fails_with_input(&recover, b"")?;
            ensure!(error.contains("an empty one"), "{error}");
            Ok(())
        })?;
        for daemon in &swarm.daemons[1..] {
            ensure!(daemon.cli.run(&["takeover", "cancel"])?.code == 1);
            let output = say(&daemon.cli, "takeover cancel --force")?;
            ensure!(output.contains("last copies"), "{output}");
            let newest = output.rsplit_once("  - ").context("no directory")?.1;
            let plan = say(&daemon.cli, &format!("takeover import --dry-run {newest}"))?;
            ensure!(plan.contains("1 secret"), "{plan}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_operator_chooses_between_two_logs_without_a_quorum() -> Result<()> {
    scenario("takeover-two-logs", |scene| {
        let mut swarm = StockSwarm::start(scene, 4, 0, true)?;
        let commands = [swarm.begin_on(2, Move::Run)?, swarm.begin_on(3, Move::Run)?];
        await_confirmations(&swarm, [2, 3])?;
        // A command that keeps watching would unlock its daemon.
        drop(commands);
        (swarm.docker()).ok_with_input(&["secret", "create", "precious", "-"], b"last")?;
        for lost in [0, 1] {
            swarm.daemons[lost].kill()?;
            swarm.engines[lost].kill_with_containerd()?;
            swarm.switch.isolate(u8::try_from(lost)?)?;
        }
        let recover = |swarm: &StockSwarm, host: usize, lost: &str| {
            let (daemon, line) = (&swarm.daemons[host], format!("takeover recover -y {lost}"));
            let words: Vec<_> = line.split(' ').collect();
            (daemon.cli).start(&words, b"", &daemon.dir().join("recover.log"))
        };
        let end = |mut command: Running| {
            let status = eventually("the command ends", RECOVERY, || {
                command.ended()?.context("it is still running")
            });
            anyhow::Ok((status?.success(), command.tail()))
        };
        // A daemon that restarts can't get the unlock key from a Docker manager without a leader.
        let key = swarm.unlock_key.clone().context("autolock is off")?;
        swarm.daemons[3].restart()?;
        let (_, output) = end(recover(&swarm, 3, "--lost e0 --lost e1")?)?;
        ensure!(output.contains("waxseal unlock"), "{output}");
        (swarm.daemons[3].cli).ok_with_input(&["unlock"], key.as_bytes())?;
        // 1. Each survivor reports where its log ends.
        let mut ends = Vec::new();
        for (host, command) in
            [2, 3].map(|index| (index, recover(&swarm, index, "--lost e0 --lost e1")))
        {
            let (has_succeeded, output) = end(command?)?;
            let (_, rest) = output.split_once("ends at term ").context(output.clone())?;
            let numbers = rest.split([' ', '.']).filter_map(|part| part.parse().ok());
            ends.push((numbers.take(2).collect::<Vec<u64>>(), host));
            ensure!(!has_succeeded, "{output}");
        }
        // 2. The host with the shorter log leaves, and the other host completes the takeover.
        ends.sort();
        let (other, chosen) = (ends[0].1, ends[1].1);
        say(&swarm.daemons[other].cli, "takeover cancel --force")?;
        say(&swarm.engines[other].docker, "swarm leave --force")?;
        let lost = format!("--lost e0 --lost e1 --lost e{other}");
        let (has_succeeded, output) = end(recover(&swarm, chosen, &lost)?)?;
        ensure!(has_succeeded, "{output}");
        let docker = &swarm.daemons[chosen].docker;
        let script = "grep -qx last /run/secrets/precious || exit";
        create(docker, "app", "--secret precious", script)?;
        runs(docker, "app", 1)
    })
}

fn await_confirmations(swarm: &StockSwarm, hosts: [usize; 2]) -> Result<()> {
    eventually("two hosts have confirmed", SOON, || {
        for host in hosts {
            let status = swarm.daemons[host].engine.get("/waxseal/v1/takeover")?;
            ensure!(
                status["activity"] == "waiting for the other managers",
                "{status}"
            );
        }
        Ok(())
    })
}

fn play_all(direction: Move, moments: &[Moment], usual: Moment) -> Result<()> {
    let cases = moments
        .iter()
        .flat_map(|&moment| [(moment, Host::Key), (moment, Host::Other)]);
    for (index, (moment, host)) in cases.enumerate() {
        let name = format!("{moment:?}/{host:?}");
        let is_selected = match env::var("WAXSEAL_CASE") {
            Ok(part) => name.contains(&part),
            Err(_) => long_run() || (moment, host) == (usual, Host::Key),
        };
        if is_selected {
            println!("{name}");
            let autolock = index % 4 == 0 || moment == Moment::SecondJoined;
            scenario("takeover-lost", |scene| {
                play(scene, direction, moment, host, autolock)
            })
            .with_context(|| format!("repeat with WAXSEAL_CASE={name}"))?;
        }
    }
    Ok(())
}

fn play(scene: &Scene, direction: Move, moment: Moment, host: Host, autolock: bool) -> Result<()> {
    let mut swarm = StockSwarm::start(scene, 3, 1, autolock)?;
    create(swarm.docker(), "app", "--constraint node.role==worker", ":")?;
    runs(swarm.docker(), "app", 1)?;
    let containers = swarm.engines[WORKER].containers()?;
    if direction == Move::Back {
        swarm.perform(Move::Run)?;
    }
    // The first host created the swarm, so it leads, and it is the first to return.
    let lost = usize::from(host == Host::Other);
    let _commands = lose(&mut swarm, direction, moment, lost)?;
    let survivors: Vec<_> = MANAGERS
        .into_iter()
        .filter(|index| *index != lost)
        .collect();
    // 1. The survivors report the problem.
    eventually("the survivors report the lost host", SOON, || {
        for &host in &survivors {
            let status = say(&swarm.daemons[host].cli, "takeover status")?;
            let is_named = status.contains(&format!("no response from e{lost}"));
            ensure!(
                is_named && status.contains("takeover recover --lost"),
                "{status}"
            );
        }
        Ok(())
    })?;
    let cli = &swarm.daemons[survivors[0]].cli;
    let misspelled = ["takeover", "recover", "--dry-run", "--lost", "typo"];
    let error = cli.fails_with_input(&misspelled, b"")?;
    ensure!(error.contains("doesn't identify one manager"), "{error}");
    let plan = say(cli, &format!("takeover recover --dry-run --lost e{lost}"))?;
    let removal = format!("would remove manager e{lost} ");
    ensure!(plan.contains(&removal), "{plan}");
    // 2. The operator follows the instructions, and the survivors agree on who is in control.
    let (old, [first, second]) = (
        u8::try_from(lost)?,
        [0, 1].map(|index| survivors[index] as u8),
    );
    swarm.switch.redirect_manager(WORKER as u8, old, first)?;
    // In a takeover, the managers' hosts must recover both with and without a redirect. Before
    // version 27, an engine needs it, because it keeps using the address at which it joined.
    let version = say(
        &swarm.engines[WORKER].docker,
        "version --format {{.Server.Version}}",
    )?;
    let needs_redirect = version.as_str() < "27";
    if needs_redirect || ![Moment::FollowersRemoved, Moment::LeaderRemoved].contains(&moment) {
        swarm.switch.redirect_manager(first, old, second)?;
        swarm.switch.redirect_manager(second, old, first)?;
    }
    let phase = match recover(&swarm, &survivors, lost)? {
        Recovered::InPhase(phase) => phase,
        Recovered::ByImportOn(host) => return import(&mut swarm, &survivors, host),
    };
    println!("  the survivors are in the phase {phase}");
    ensure!(direction == Move::Back || phase == "taken");
    // 3. They have the state, and accept changes.
    for &host in &survivors {
        let docker = match phase.as_str() {
            "taken" => &swarm.daemons[host].docker,
            _ => &swarm.engines[host].docker,
        };
        eventually("all other nodes are ready", SOON, || {
            let nodes = say(docker, "node ls --format {{.Status}}{{.ManagerStatus}}")?;
            let mut nodes: Vec<_> = nodes.lines().collect();
            nodes.sort_unstable();
            ensure!(
                nodes == ["Ready", "ReadyLeader", "ReadyReachable"],
                "{nodes:?}"
            );
            Ok(())
        })?;
        if let Some(key) = &swarm.unlock_key {
            ensure!(
                say(docker, "swarm unlock-key -q")? == *key,
                "the unlock key changed"
            );
        }
        let (name, flags) = (format!("on-e{host}"), "--secret precious --constraint");
        let script = "grep -qx last /run/secrets/precious || exit";
        create(
            docker,
            &name,
            &format!("{flags} node.hostname==e{host}"),
            script,
        )?;
        runs(docker, &name, 1)?;
    }
    ensure!(
        swarm.engines[WORKER].containers()? == containers,
        "the worker's task was replaced"
    );
    Ok(())
}

/// Starts a move, and kills a host at this moment. The secret `precious` is created just before the
/// last confirmation, so a copy from the start of the move doesn't have it.
fn lose(
    swarm: &mut StockSwarm,
    direction: Move,
    moment: Moment,
    lost: usize,
) -> Result<Vec<Running>> {
    let mut commands = vec![swarm.begin_on(0, direction)?, swarm.begin_on(1, direction)?];
    await_confirmations(swarm, [0, 1])?;
    (swarm.docker()).ok_with_input(&["secret", "create", "precious", "-"], b"last")?;
    commands.push(swarm.begin_on(2, direction)?);
    if [Moment::ConfirmedRun, Moment::ConfirmedBack].contains(&moment) {
        // The host is lost before it can act on the last confirmation.
        swarm.daemons[lost].kill()?;
    }
    let deadline = Instant::now() + stretched(SOON);
    while !moment.has_come(swarm) {
        ensure!(Instant::now() < deadline, "{moment:?} never came");
        sleep(Duration::from_millis(1));
    }
    if ![Moment::ConfirmedRun, Moment::ConfirmedBack].contains(&moment) {
        swarm.daemons[lost].kill()?;
    }
    swarm.engines[lost].kill_with_containerd()?;
    swarm.switch.isolate(u8::try_from(lost)?)?;
    Ok(commands)
}

impl Moment {
    fn has_come(self, swarm: &StockSwarm) -> bool {
        let lacks_log = |host: &usize| !swarm.state_dir(*host).join(LOG).exists();
        let has_files =
            |path: PathBuf| fs::read_dir(path).is_ok_and(|mut dir| dir.next().is_some());
        let has_state = |host| has_files(swarm.state_dir(host).join("raft/snap-v3-encrypted"));
        let data = |host: usize, path| swarm.daemons[host].data_root().join(path);
        match self {
            Moment::ConfirmedRun => swarm.phase(2).is_ok_and(|phase| phase != "none"),
            Moment::OneRemoved => [1, 2].iter().any(lacks_log),
            Moment::FollowersRemoved => [1, 2].iter().all(lacks_log),
            Moment::LeaderRemoved => lacks_log(&0),
            Moment::OneJoining => [1, 2]
                .iter()
                .any(|&index| has_files(data(index, "swarm/raft"))),
            // The last host can't confirm while a manager is down.
            Moment::ConfirmedBack => true,
            Moment::Frozen => data(0, "takeover/final-state").exists(),
            Moment::FirstLeads => {
                has_state(0)
                    && [1, 2]
                        .iter()
                        .any(|&index| is_returning(&data(index, "takeover/progress.pb")))
            }
            Moment::SecondJoined => has_state(1) || has_state(2),
        }
    }
}

/// Reads the step from `progress.pb`, whose first two fields are the format and the step.
fn is_returning(progress: &Path) -> bool {
    fs::read(progress).is_ok_and(|bytes| bytes.starts_with(&[8, 1, 16, 3]))
}

/// Runs `takeover recover` on each survivor until it succeeds there, and does what its errors say.
fn recover(swarm: &StockSwarm, survivors: &[usize], lost: usize) -> Result<Recovered> {
    let name = format!("e{lost}");
    let key = swarm.unlock_key.as_ref().map(|key| format!("{key}\n"));
    let begin = |host: usize| {
        let (daemon, words) = (
            &swarm.daemons[host],
            ["takeover", "recover", "-y", "--lost", &name],
        );
        daemon
            .cli
            .start(&words, b"", &daemon.dir().join("recover.log"))
    };
    let mut commands = survivors
        .iter()
        .map(|&index| begin(index))
        .collect::<Result<Vec<_>>>()?;
    let importer = eventually("the recovery succeeds on both hosts", RECOVERY, || {
        let mut waiting = Vec::new();
        for (&host, command) in survivors.iter().zip(&mut commands) {
            let (ended, output) = (command.ended()?, command.tail());
            if ended.is_some_and(|status| status.success()) {
                continue;
            } else if ended.is_some() {
                let error = output.rsplit_once("\nerror: ").unwrap_or_default().1;
                println!("  e{host}: {error}");
                if error.contains("waxseal takeover import") {
                    return Ok(Some(host));
                } else if let Some(key) = key.as_ref().filter(|_| error.contains("unlock")) {
                    (swarm.daemons[host].cli).ok_with_input(&["unlock"], key.as_bytes())?;
                } else if error.contains("Docker controls the swarm, but has no leader") {
                    let printed = error.split('`').nth(1).context("no command")?;
                    let words = printed.split_once(" swarm ").context("no command")?.1;
                    say(&swarm.engines[host].docker, &format!("swarm {words}"))?;
                }
                sleep(Duration::from_secs(2));
                *command = begin(host)?;
            }
            waiting.push(format!("e{host}: {output}"));
        }
        ensure!(waiting.is_empty(), "{}", waiting.join("\n"));
        Ok(None)
    })?;
    if let Some(host) = importer {
        return Ok(Recovered::ByImportOn(host));
    }
    let phases = [swarm.phase(survivors[0])?, swarm.phase(survivors[1])?];
    ensure!(phases[0] == phases[1], "{phases:?}");
    Ok(Recovered::InPhase(phases[0].clone()))
}

/// Imports the state of a Docker manager that has autolock but no quorum, as the error says to.
fn import(swarm: &mut StockSwarm, survivors: &[usize], host: usize) -> Result<()> {
    let key = swarm.unlock_key.clone().context("autolock is off")?;
    for &survivor in survivors {
        swarm.daemons[survivor].stop()?;
        swarm.engines[survivor].stop()?;
    }
    let directory = swarm.state_dir(host).display().to_string();
    let daemon = &mut swarm.daemons[host];
    fs::rename(daemon.data_root(), daemon.dir().join("old-data"))?;
    daemon.up()?;
    let words = ["takeover", "import", "--yes", &directory];
    let output = daemon.cli.run_with_input(&words, key.as_bytes())?;
    ensure!(output.code == 0, "{}{}", output.out(), output.err());
    ensure!(daemon.secret_names()? == ["precious"] && daemon.unlock_key()? == key);
    Ok(())
}
