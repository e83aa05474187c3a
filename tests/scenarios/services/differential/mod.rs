//! Makes the same changes to a service in stock Swarm and in Waxseal, and compares the results.
//!
//! The regular run uses fixed seeds, and `tests/run --long` adds new ones. To repeat one seed, set
//! `WAXSEAL_SEED`.
//!
//! A seed selects the restart policy and a series of updates, crashes, rollbacks, and scaling
//! steps. After each step, both clusters must have the same running tasks and update state. Each
//! cluster has only one engine, so the orchestrator's unit tests cover drains and host ports.

mod story;

use std::{
    collections::BTreeSet,
    env, thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use waxseal_tests::{Dockerd, Engine, Switch, eventually, long_run, scenario, seed};

use self::story::{Action, BROKEN, Step};
use crate::engines::worker::Pair;

/// Together, these stories have every kind of step and restart policy.
const USUAL_SEEDS: [u64; 3] = [3, 51, 649];
/// Number of new seeds in a long run.
const LONG_SEEDS: u64 = 60;
/// Timeout for both clusters to reach the same outcome on a busy machine.
const CONVERGE: Duration = Duration::from_mins(2);
/// How long the outcome must stay the same.
const STEADY: Duration = Duration::from_secs(3);
/// The pause between two comparisons, which leaves processor time for the engines.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn services_change_as_they_do_on_a_stock_engine() -> Result<()> {
    let mut seeds = USUAL_SEEDS.to_vec();
    if env::var_os("WAXSEAL_SEED").is_some() {
        seeds = vec![seed()?];
    } else if long_run() {
        let first = seed()?;
        seeds.extend((0..LONG_SEEDS).map(|index| first.wrapping_add(index)));
    }
    scenario("differential", |scene| {
        let switch = Switch::new(scene, 1)?;
        let stock = Dockerd::on_switch(scene, "stock", &switch, 0, &[])?;
        let address = stock.address.to_string();
        (stock.docker).ok(&["swarm", "init", "--advertise-addr", &address])?;
        let pair = Pair::new(scene, &[])?;
        let clusters = [
            (&stock.engine, &stock.engine),
            (&pair.manager.engine, &pair.engine.engine),
        ];
        for batch in seeds.chunks(USUAL_SEEDS.len()) {
            thread::scope(|scope| {
                let start = |&seed| {
                    scope.spawn(move || {
                        play(clusters, seed).with_context(|| format!("WAXSEAL_SEED={seed}"))
                    })
                };
                let stories: Vec<_> = batch.iter().map(start).collect();
                (stories.into_iter()).try_for_each(|handle| {
                    handle.join().map_err(|_| anyhow!("a story panicked"))?
                })
            })?;
        }
        Ok(())
    })
}

/// Plays a seed's story. Each cluster is a manager and the engine that runs its containers.
fn play(clusters: [(&Engine, &Engine); 2], seed: u64) -> Result<()> {
    let name = format!("story-{seed}");
    let [mut stock, mut waxseal] = clusters.map(|(manager, engine)| Service {
        manager,
        engine,
        name: &name,
        earlier: Vec::new(),
    });
    let mut played = Vec::new();
    for step in story::steps(seed, &name) {
        played.push(step.name);
        for service in [&mut stock, &mut waxseal] {
            service.apply(&step.action, played.len() == 1)?;
        }
        let mut agreed: Option<(Outcome, Instant)> = None;
        eventually(played.join(", "), CONVERGE, || {
            thread::sleep(POLL_INTERVAL);
            let before = agreed.take();
            let outcome = compare(&stock, &waxseal, &step)?;
            let before = before.filter(|(it, _)| *it == outcome);
            let (_, since) = agreed.insert(before.unwrap_or((outcome, Instant::now())));
            ensure!(since.elapsed() >= STEADY, "the outcome keeps changing");
            Ok(())
        })?;
    }
    for service in [stock, waxseal] {
        let path = format!("/services/{name}");
        service.manager.call("DELETE", &path, None)?.expect(200)?;
    }
    println!("seed {seed} agrees: {}", played.join(", "));
    Ok(())
}

/// Returns the outcome of a step, if it's the same in both clusters.
fn compare(stock: &Service, waxseal: &Service, step: &Step) -> Result<Outcome> {
    let (expected, stock_failed) = stock.outcome(step).context("in stock Swarm")?;
    let (found, waxseal_failed) = waxseal.outcome(step).context("in Waxseal")?;
    ensure!(
        expected.state.as_deref() == step.state && found == expected,
        "stock Swarm has {expected:?}, and Waxseal has {found:?}"
    );
    // In other steps, newer tasks push failures out of the history of a random slot. A failed task
    // survives only one scale-down in Waxseal, so its slot must still be in use.
    let is_in_use = |slot: &Value| {
        let mut tasks = waxseal.earlier.iter().filter(|task| task["Slot"] == *slot);
        tasks.any(|task| task["DesiredState"] != "shutdown")
    };
    let is_kept = |task: &Value| state(task) == "failed" && is_in_use(&task["Slot"]);
    let had_failed = waxseal.earlier.iter().any(is_kept);
    if found.running.is_empty() && had_failed && stock_failed {
        ensure!(waxseal_failed, "only stock Swarm still lists a failed task");
    }
    Ok(found)
}

#[derive(Debug, PartialEq)]
struct Outcome {
    /// The release in the service's spec.
    release: Value,
    /// The state of the service's update.
    state: Option<String>,
    /// The releases of the running tasks that work, sorted.
    running: Vec<String>,
    /// How many of those tasks existed before the step.
    kept: usize,
}

/// A story's service in one cluster.
struct Service<'a> {
    manager: &'a Engine,
    engine: &'a Engine,
    name: &'a str,
    /// The service's tasks before the latest step.
    earlier: Vec<Value>,
}

impl Service<'_> {
    fn apply(&mut self, action: &Action, is_first: bool) -> Result<()> {
        if !is_first {
            self.earlier = self.tasks()?;
        }
        let (path, body, status) = match action {
            Action::Deploy(spec) if is_first => ("/services/create".to_owned(), spec.clone(), 201),
            Action::Deploy(spec) => (self.update_path()?, spec.clone(), 200),
            Action::Rollback => {
                let path = format!("{}&rollback=previous", self.update_path()?);
                (path, self.inspect()?["Spec"].take(), 200)
            }
            Action::Kill => {
                let task = self.earlier.iter().find(|task| state(task) == "running");
                let status = &task.context("no task is running")?["Status"];
                let id = status["ContainerStatus"]["ContainerID"].as_str();
                let path = format!("/containers/{}/kill", id.context("no container")?);
                return self.engine.call("POST", &path, None)?.expect(204).map(drop);
            }
        };
        let response = self.manager.call("POST", &path, Some(&body))?;
        response.expect(status).map(drop)
    }

    /// Returns the outcome, and whether a failed task is listed. Fails while the step is under way.
    fn outcome(&self, step: &Step) -> Result<(Outcome, bool)> {
        let (service, tasks) = (self.inspect()?, self.tasks()?);
        let failed = |tasks: &[Value]| -> BTreeSet<String> {
            let failed = tasks.iter().filter(|task| state(task) == "failed");
            failed.map(|task| task["ID"].to_string()).collect()
        };
        let has_new_failure = !failed(&tasks).is_subset(&failed(&self.earlier));
        ensure!(
            has_new_failure || !step.awaits_failure,
            "no task has failed"
        );
        let (mut running, mut kept) = (Vec::new(), 0);
        for task in tasks.iter().filter(|task| env(&task["Spec"])[1] != BROKEN) {
            let (is_running, desired) = (state(task) == "running", &task["DesiredState"]);
            ensure!(
                is_running == (desired == "running"),
                "a task is {} instead of {desired}",
                state(task)
            );
            if is_running {
                running.push(env(&task["Spec"])[0].to_string());
                kept += usize::from(self.earlier.iter().any(|other| other["ID"] == task["ID"]));
            }
        }
        running.sort();
        let outcome = Outcome {
            release: env(&service["Spec"]["TaskTemplate"]).clone(),
            state: service["UpdateStatus"]["State"].as_str().map(str::to_owned),
            running,
            kept,
        };
        Ok((outcome, !failed(&tasks).is_empty()))
    }

    fn inspect(&self) -> Result<Value> {
        self.manager.get(&format!("/services/{}", self.name))
    }

    fn update_path(&self) -> Result<String> {
        let version = &self.inspect()?["Version"]["Index"];
        Ok(format!("/services/{}/update?version={version}", self.name))
    }

    fn tasks(&self) -> Result<Vec<Value>> {
        let filter = format!("%7B%22service%22:%5B%22{}%22%5D%7D", self.name);
        let tasks = self.manager.get(&format!("/tasks?filters={filter}"))?;
        Ok(serde_json::from_value(tasks)?)
    }
}

fn state(task: &Value) -> &str {
    task["Status"]["State"].as_str().unwrap_or_default()
}

fn env(template: &Value) -> &Value {
    &template["ContainerSpec"]["Env"]
}
