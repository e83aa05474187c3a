//! Tests what `waxseal doctor` reports about real containers, and that healthy work raises no alarm.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{
    EngineSwarm, EverydayWork, GatedLayout, Switch, eventually, node_id, scenario, stays_quiet,
};

use super::{SOON, WAIT, create, say};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn everyday_work_raises_no_alarm() -> Result<()> {
    scenario("gate-quiet", |scene| {
        let layout = GatedLayout {
            managers: 1,
            workers: 1,
            ..GatedLayout::default()
        };
        let swarm = EngineSwarm::prepare_gated(scene, Switch::new(scene, 2)?, layout, |_| {})?;
        let (manager, worker) = (&swarm.managers.nodes[0], &swarm.managers.nodes[1]);
        manager.init(&["--autolock"])?;
        swarm.runs_containers(0)?;
        manager.clears("engine_unavailable")?;
        let watched = [manager.engine.clone(), worker.engine.clone()];
        let script = "trap : HUP; trap 'sleep 1; exit 0' TERM; while :; do sleep 9 & wait; done";
        let mut work = EverydayWork {
            api: &manager.engine,
            run: &|words, input| manager.cli.ok_with_input(words, input),
            worker: String::new(),
            server: json!({"Image": "bb:1", "Command": ["sh", "-c", script]}),
            job: json!({"Image": "bb:1", "Command": ["sleep", "1"]}),
        };
        stays_quiet(&watched[..1], &[], || work.deploy())?;
        stays_quiet(&watched[..1], &[], || {
            worker.join(&manager.worker_token()?, &manager.remote())?;
            swarm.runs_containers(1)
        })
        .context("join")?;
        work.worker = node_id(&worker.engine)?;
        for (step, activity) in EverydayWork::ACTIVITIES.iter().enumerate() {
            stays_quiet(&watched, &[], || work.perform(activity, step)).context(*activity)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn findings_quote_the_real_error() -> Result<()> {
    scenario("gate-errors", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let (manager, docker) = (&swarm.managers.nodes[0], swarm.docker());
        let mentions = |code: &str, error: &str| {
            eventually(format!("{code} mentions {error}"), SOON, || {
                let found = manager.finds(code)?.to_string();
                ensure!(found.contains(error), "{found}");
                Ok(found)
            })
        };
        // The program exits with 0 when the engine stops it.
        let flags = "--network host --health-cmd false --health-interval 1s --health-retries 1";
        let slow = "--network host --health-interval 1s --health-retries 1 --health-cmd";
        let command = [
            &["test ! -e /sick"],
            &WAIT[..3],
            &["(sleep 3; touch /sick) & trap 'exit 0' TERM; sleep 1000 & wait"],
        ];
        create(docker, "late", slow, &command.concat())?;
        let found = mentions("service_below_replicas", "became unhealthy")?;
        ensure!(!found.contains("job"), "{found}");
        say(docker, "service rm late")?;
        create(docker, "never", flags, &WAIT)?;
        mentions(
            "service_below_replicas",
            "service never has 0 of 1 task, and a task failed: its container became unhealthy",
        )?;
        say(docker, "service rm never")?;

        create(docker, "web", "--network host", &WAIT)?;
        swarm.containers("web", 1)?;
        say(docker, "service update -d --entrypoint /mistyped web")?;
        mentions("service_update_paused", "/mistyped")?;
        say(docker, "service rollback -d web")?;
        manager.clears("service_update_paused")?;
        manager.clears("service_below_replicas")
    })
}
