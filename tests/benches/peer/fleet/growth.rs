//! Measures how the manager's costs grow with ten times the work.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::Scene;

use super::{Host, drain_manager, fanout::deliver, raise_descriptors};
use crate::{
    clients::http,
    measure::{ThreadTimes, size},
    one_manager::secrets::Gets,
    report::{Comparison, millis},
    servers::server::{Program, Server},
};

/// Number of members that join concurrently.
const AT_ONCE: usize = 250;
/// Number of members for the benchmark with many services, and for the benchmark with one large
/// service.
const SERVICE_MEMBERS: usize = 100;
const TASK_MEMBERS: usize = 1_000;
/// Number of tasks for each of the services.
const REPLICAS: usize = 2;
/// Number of requests for `docker info`.
const INFO_REQUESTS: usize = 200;
/// Time for activity to settle after the joins.
const SETTLE: Duration = Duration::from_secs(2);
/// How long an update monitors its tasks.
const MONITOR: Duration = Duration::from_millis(300);
/// The manager has finished when it is idle for this long, which exceeds its pauses and `MONITOR`.
const QUIET: Duration = Duration::from_millis(600);
/// Timeout for each step.
const PATIENCE: Duration = Duration::from_mins(5);

/// Runs one of the `growth-` parts.
pub(crate) fn growth(scene: &Scene, name: &str, rounds: usize) -> Result<()> {
    let sizes = |variable, default| size(variable, default).map(|small| [small, 10 * small]);
    let print = |runs: &Comparison<Duration>, title: &str| {
        runs.costs(title, "ms", None, |cost| millis(*cost));
    };
    match name {
        "services" => {
            let sizes = sizes("WAXSEAL_GROWTH_SERVICES", 100)?;
            let runs = Comparison::run(&sizes, rounds, |count| {
                Server::with_fresh(scene, Program::Current, |server| services(server, count))
            })?;
            let titles = ["deploy", "200 × docker info", "change", "remove"];
            for (index, title) in titles.into_iter().enumerate() {
                let title = format!("{title}: CPU time, by number of services");
                print(&runs.map(|costs| costs[index]), &title);
            }
        }
        "tasks" => {
            let sizes = sizes("WAXSEAL_GROWTH_TASKS", 10_000)?;
            raise_descriptors(TASK_MEMBERS)?;
            for (members, kind) in [(TASK_MEMBERS, "running"), (0, "pending")] {
                let runs = Comparison::run(&sizes, rounds, |count| {
                    let create = |server: &mut Server| tasks(server, members, count);
                    Server::with_fresh(scene, Program::Current, create)
                })?;
                print(
                    &runs,
                    &format!("create: CPU time, by number of {kind} tasks"),
                );
            }
        }
        _ => {
            let sizes = sizes("WAXSEAL_GROWTH_NODES", 1_000)?;
            raise_descriptors(sizes[1])?;
            let runs = Comparison::run(&sizes, rounds, |count| {
                let time = |server: &mut Server| Ok(deliver(server, count)?.1);
                Server::with_fresh(scene, Program::Current, time)
            })?;
            print(&runs, "deliver a secret: elapsed time, by number of nodes");
        }
    }
    Ok(())
}

/// Returns the CPU time to deploy the services, respond to `docker info`, replace their tasks, and
/// remove them. Like `docker stack deploy`, it sends one request at a time.
fn services(server: &Server, count: usize) -> Result<[Duration; 4]> {
    let mut host = gather(server, SERVICE_MEMBERS)?;
    let total = count * REPLICAS;
    let numbered = |request: &dyn Fn(usize) -> Request| (0..count).map(request).collect();
    let deploy = cost(server, &mut host, |host| {
        let path = || "/services/create".to_owned();
        let create = |number| ("POST", path(), Some(service(number, REPLICAS, "old")));
        send(server, host, numbered(&create))?;
        host.until(
            "the tasks run",
            PATIENCE,
            |it| Ok(it.running.get() == total),
        )
    })?;
    let socket = server.engine.socket().to_owned();
    let before = ThreadTimes::read(server.pid()?)?;
    host.during("docker info", PATIENCE, move || {
        let requests = Gets::of(std::iter::once("/info".to_owned()));
        http::run(&socket, 1, INFO_REQUESTS, requests)
    })?;
    let info = ThreadTimes::read(server.pid()?)?.since(&before);
    let updates = list(server, &mut host, "/services")?
        .into_iter()
        .map(|old| {
            let (name, version) = (old["Spec"]["Name"].as_str(), &old["Version"]["Index"]);
            let name = name.context("no name")?;
            let number = name.trim_start_matches("service").parse()?;
            let path = format!("/services/{name}/update?version={version}");
            Ok(("POST", path, Some(service(number, REPLICAS, "new"))))
        });
    let updates = updates.collect::<Result<_>>()?;
    let change = cost(server, &mut host, |host| {
        send(server, host, updates)?;
        host.until("the new tasks run", PATIENCE, |fleet| {
            Ok(fleet.running.get() == 2 * total)
        })
    })?;
    let is_updated = |service: &Value| service["UpdateStatus"]["State"] == "completed";
    let updated = list(server, &mut host, "/services")?;
    ensure!(updated.iter().all(is_updated), "an update is incomplete");
    let remove = cost(server, &mut host, |host| {
        let remove = |number| ("DELETE", format!("/services/service{number}"), None);
        send(server, host, numbered(&remove))
    })?;
    let left = list(server, &mut host, "/tasks")?.len();
    ensure!(left == 0, "{left} tasks weren't removed");
    Ok([deploy, info, change, remove])
}

/// Returns the CPU time to create a service's tasks. Without members, the tasks stay pending.
fn tasks(server: &Server, members: usize, count: usize) -> Result<Duration> {
    let mut host = gather(server, members)?;
    let took = cost(server, &mut host, |host| {
        let path = "/services/create".to_owned();
        send(
            server,
            host,
            vec![("POST", path, Some(service(0, count, "old")))],
        )?;
        host.until("the tasks run", PATIENCE, |fleet| {
            Ok(members == 0 || fleet.running.get() == count)
        })
    })?;
    // Slots are filled and scheduled in order, so the last one shows that all work is done.
    let filter = format!("%7B%22name%22%3A%5B%22service0.{count}%22%5D%7D");
    let last = list(server, &mut host, &format!("/tasks?filters={filter}"))?;
    let state = &last.first().context("the last task is missing")?["Status"]["State"];
    ensure!(state == "running" || state == "pending", "it is {state}");
    Ok(took)
}

fn gather(server: &Server, members: usize) -> Result<Host> {
    let mut host = Host::gathered(server, members, AT_ONCE, 1)?;
    host.fleet.runs_tasks.set(true);
    drain_manager(server)?;
    host.rest(SETTLE);
    Ok(host)
}

/// Returns the manager's CPU time from the start of `work` until the manager is idle again.
fn cost(
    server: &Server,
    host: &mut Host,
    work: impl FnOnce(&mut Host) -> Result<()>,
) -> Result<Duration> {
    let pid = server.pid()?;
    let idle_start = ThreadTimes::read(pid)?;
    host.rest(QUIET);
    let before = ThreadTimes::read(pid)?;
    // Even an idle manager responds to heartbeats.
    let idle_limit = before.since(&idle_start) + QUIET / 10;
    work(host)?;
    let mut last = ThreadTimes::read(pid)?;
    for _ in 0..PATIENCE.as_millis() / QUIET.as_millis() {
        host.rest(QUIET);
        let now = ThreadTimes::read(pid)?;
        if now.since(&last) < idle_limit {
            return Ok(now.since(&before));
        }
        last = now;
    }
    anyhow::bail!("the manager is still busy")
}

/// A method, a path, and a body.
type Request = (&'static str, String, Option<Value>);

fn send(server: &Server, host: &mut Host, requests: Vec<Request>) -> Result<()> {
    let mut connection = server.engine.connect()?;
    host.during("the requests are sent", PATIENCE, move || {
        for (method, path, body) in requests {
            let status = if path.ends_with("/create") { 201 } else { 200 };
            connection
                .call(method, &path, body.as_ref())?
                .expect(status)?;
        }
        Ok(())
    })
}

fn list(server: &Server, host: &mut Host, path: &str) -> Result<Vec<Value>> {
    let (engine, path) = (server.engine.clone(), path.to_owned());
    host.during("a list is read", PATIENCE, move || {
        Ok(serde_json::from_value(engine.get(&path)?)?)
    })
}

fn service(number: usize, replicas: usize, release: &str) -> Value {
    let container = json!({ "Image": "none:1", "Env": [format!("RELEASE={release}")] });
    json!({
        "Name": format!("service{number}"),
        "TaskTemplate": { "ContainerSpec": container },
        "Mode": { "Replicated": { "Replicas": replicas } },
        "UpdateConfig": { "Parallelism": 1, "Monitor": MONITOR.as_nanos() as u64 },
    })
}
