//! Measures services on overlay networks whose tasks run on a fleet.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use waxseal_tests::{Engine, Scene};

use super::{Host, drain_manager, raise_descriptors};
use crate::{
    measure::{cpu, memory_kib},
    report::{self, Pairs},
    servers::{
        group::Group,
        server::{Server, Side, order},
    },
    three_managers::failover::kill_leader,
};

/// Number of members that join concurrently.
const AT_ONCE: usize = 250;
/// Time for activity to settle after the joins.
const SETTLE: Duration = Duration::from_secs(9);
/// Timeout for all tasks to arrive.
const PATIENCE: Duration = Duration::from_mins(2);
/// Interval for polling the services.
const LOOK: Duration = Duration::from_millis(10);
/// Number of networks in a stack, and per task in the address benchmark.
const NETWORKS: usize = 3;

/// Number of services in a stack, tasks per service, and members that run them.
const STACK: (usize, usize, usize) = (200, 5, 100);

/// Number of tasks in the address benchmark, and the number of members that receive them.
const TASKS: usize = 10_000;
const MEMBERS: usize = 1_000;
/// Target for the fan-out time with addresses, as a multiple of the time without them.
const TIME_TARGET: f64 = 1.1;
/// Target for the memory per address, in bytes.
const BYTES_TARGET: usize = 100;

/// Timeout for the entire series of leader kills.
const LEADERS_PATIENCE: Duration = Duration::from_mins(10);
/// Number of leaders to kill per round for each kind of stack.
const KILLS_PER_ROUND: usize = 3;

/// Measures the time from creating a stack's first network until all of its tasks are reported as
/// running.
pub(crate) fn stack(scene: &Scene, rounds: usize) -> Result<()> {
    let (services, replicas, members) = STACK;
    raise_descriptors(members)?;
    let mut pairs = Pairs::default();
    for round in 0..rounds {
        for side in order(round) {
            let server = Server::start(scene, side, &format!("stack{round}"), false)?;
            let mut host = Host::gathered(&server, members, AT_ONCE, 1)?;
            drain_manager(&server)?;
            host.rest(SETTLE);
            let took = deploy(&mut host, &server.engine, NETWORKS)?;
            eprintln!("  {side:?}: {:.3} s", took.as_secs_f64());
            match side {
                Side::Ours => pairs.ours.push(took),
                Side::Stock => pairs.other.push(took),
            }
        }
    }
    let title = format!(
        "a stack of {services} services on {NETWORKS} networks, until its {} tasks run",
        services * replicas
    );
    report::figure(&title, "ms", &pairs, None, |took| report::millis(*took));
    Ok(())
}

/// Creates the services one at a time, as `docker stack deploy` does, and waits until all of their
/// tasks are running. The services are otherwise identical with and without networks.
fn deploy(host: &mut Host, engine: &Engine, networks: usize) -> Result<Duration> {
    let (services, replicas, _) = STACK;
    host.fleet.runs_tasks.set(true);
    let begin = Instant::now();
    let creating = engine.clone();
    host.during("the stack is created", PATIENCE, move || {
        create_networks(&creating, networks)?;
        let mut connection = creating.connect()?;
        for number in 0..services {
            let network = (networks > 0).then(|| number % networks);
            let spec = service(number, network, replicas);
            let response = connection.call("POST", "/services/create", Some(&spec))?;
            response.expect(201)?;
        }
        Ok(())
    })?;
    host.until("each task is reported as running", PATIENCE, |fleet| {
        Ok(fleet.running.get() >= services * replicas)
    })?;
    let listing = engine.clone();
    host.during("all tasks run", PATIENCE, move || {
        while running(&listing)? < services * replicas {
            std::thread::sleep(LOOK);
        }
        Ok(())
    })?;
    Ok(begin.elapsed())
}

/// Returns the number of running tasks, as `docker stack services` shows it.
fn running(engine: &Engine) -> Result<usize> {
    let services = engine.get("/services?status=true")?;
    let services = services.as_array().context("not a list")?;
    let tasks = services.iter().map(|service| {
        let running = service["ServiceStatus"]["RunningTasks"].as_u64();
        usize::try_from(running.unwrap_or_default())
    });
    Ok(tasks.sum::<Result<usize, _>>()?)
}

/// Creates the networks `n0`, `n1`, …, each with enough addresses for all tasks.
fn create_networks(engine: &Engine, count: usize) -> Result<()> {
    for number in 0..count {
        let subnet = json!({ "Subnet": format!("10.{}.0.0/16", 100 + number) });
        let spec = json!({
            "Name": format!("n{number}"),
            "Driver": "overlay",
            "IPAM": { "Driver": "default", "Config": [subnet] },
            "CheckDuplicate": true,
        });
        let response = engine.call("POST", "/networks/create", Some(&spec))?;
        response.expect(201)?;
    }
    Ok(())
}

fn service(number: usize, networks: impl IntoIterator<Item = usize>, replicas: usize) -> Value {
    let attached = networks.into_iter().map(
        |network| json!({ "Target": format!("n{network}"), "Aliases": [format!("alias{number}")] }),
    );
    json!({
        "Name": format!("service{number}"),
        "TaskTemplate": {
            "ContainerSpec": { "Image": "none:1" },
            "Networks": attached.collect::<Vec<_>>(),
        },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}

/// The cost of fanning out a service with many tasks.
struct FanOut {
    took: Duration,
    /// The manager's CPU time during the fan-out.
    server_cpu: Duration,
    /// The manager's resident memory afterward.
    memory_kib: u64,
}

/// Measures the time and memory cost of task addresses by running the same service with and without
/// networks. Waxseal only.
pub(crate) fn addresses(scene: &Scene, rounds: usize) -> Result<()> {
    raise_descriptors(MEMBERS)?;
    let mut pairs = Pairs::of(["with networks", "without"]);
    for round in 0..rounds {
        for side in order(round) {
            let (networks, runs) = match side {
                Side::Ours => (NETWORKS, &mut pairs.ours),
                Side::Stock => (0, &mut pairs.other),
            };
            let run = fan_out(scene, round, networks)?;
            eprintln!(
                "  {networks} networks: {:.3} s, processor {:.2} s, {} KiB",
                run.took.as_secs_f64(),
                run.server_cpu.as_secs_f64(),
                run.memory_kib
            );
            runs.push(run);
        }
    }
    let title = format!("a service of {TASKS} tasks, until each is at its node");
    report::figure(&title, "ms", &pairs, None, |run| report::millis(run.took));
    report::figure("the manager's processor time", "ms", &pairs, None, |run| {
        report::millis(run.server_cpu)
    });
    println!("target of both: ratio ≤ {TIME_TARGET}×");
    // Each network has one address per task and one per member.
    let addresses = (TASKS + MEMBERS) * NETWORKS;
    let middle = |runs: &[FanOut]| report::middle(runs, |run| run.memory_kib as f64 * 1024.0);
    let each = (middle(&pairs.ours) - middle(&pairs.other)) / addresses as f64;
    println!(
        "memory for each of {addresses} addresses: {each:.0} bytes, target ≤ {BYTES_TARGET}\n"
    );
    Ok(())
}

fn fan_out(scene: &Scene, round: usize, networks: usize) -> Result<FanOut> {
    let name = format!("addresses{round}-{networks}");
    let server = Server::start(scene, Side::Ours, &name, false)?;
    let mut host = Host::gathered(&server, MEMBERS, AT_ONCE, 1)?;
    create_networks(&server.engine, networks)?;
    host.rest(SETTLE);
    let spec = service(0, 0..networks, TASKS);
    let engine = server.engine.clone();
    let pid = server.pid()?;
    let (cpu_before, begin) = (cpu(pid)?, Instant::now());
    let creating = std::thread::spawn(move || {
        let response = engine.call("POST", "/services/create", Some(&spec))?;
        response.expect(201).map(drop)
    });
    host.until("each task is at its node", PATIENCE, |fleet| {
        Ok(fleet.tasks.borrow().len() == TASKS)
    })?;
    creating.join().map_err(|_| anyhow!("it panicked"))??;
    let last = host.fleet.last_task.get().context("nobody has a task")?;
    let server_cpu = cpu(pid)?.saturating_sub(cpu_before);
    host.rest(SETTLE);
    Ok(FanOut {
        took: last - begin,
        server_cpu,
        memory_kib: memory_kib(pid, "VmRSS")?,
    })
}

/// Kills Waxseal leaders while a stack is running, with and without networks.
pub(crate) fn failover(scene: &Scene, rounds: usize) -> Result<()> {
    let (_, _, members) = STACK;
    raise_descriptors(members)?;
    for networks in [NETWORKS, 0] {
        let mut group = Group::start(scene, Side::Ours, &format!("networks{networks}"), false)?;
        let leader = group.leader(0)?;
        let mut host = Host::gathered(&group.servers[leader], members, AT_ONCE, 1)?;
        let engine = group.servers[leader].engine.clone();
        deploy(&mut host, &engine, networks)?;
        let kills = rounds * KILLS_PER_ROUND;
        let times = host.during("leaders go", LEADERS_PATIENCE, move || {
            (0..kills)
                .map(|round| kill_leader(&mut group, round))
                .collect::<Result<Vec<_>>>()
        })?;
        let title = format!("next write after the leader was killed, {networks} networks");
        report::times(&title, &times);
    }
    Ok(())
}
