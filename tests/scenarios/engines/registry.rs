//! Tests that `--with-registry-auth` lets an engine pull password-protected images.

use std::time::Duration;

use anyhow::{Result, ensure};
use waxseal_tests::{Dockerd, Registry, Waxseal, eventually, scenario};

/// Timeout for tasks to change state.
const SOON: Duration = Duration::from_secs(40);

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_pulls_with_the_credentials_of_the_service() -> Result<()> {
    scenario("registry", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&["--availability", "drain"])?;
        let engine = Dockerd::start_pulling(scene, "engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        let registry = Registry::start(scene.address(), scene.dir())?;
        registry.set_password("first");
        let image = |tag: &str| format!("{}/private/bb:{tag}", registry.host);
        let first = registry.client_config(&scene.dir().join("first"), "first")?;
        let second = registry.client_config(&scene.dir().join("second"), "second")?;
        let docker = |words: &[&str]| manager.docker.ok(words);
        // 1. Without credentials, nothing is pulled.
        let create = ["service", "create", "-d", "--restart-condition", "none"];
        let plain = image("plain");
        docker(&[&create[..], &["--name", "plain", &plain]].concat())?;
        task_says(&manager, "plain", "Rejected")?;
        ensure!(registry.refused() > 0 && registry.granted("plain") == 0);
        docker(&["service", "rm", "plain"])?;
        // 2. With credentials, the image is pulled, and the CLI first has the manager look up its
        //    digest.
        let one = image("one");
        let update_policy = ["--stop-grace-period", "1s", "--update-monitor", "1s"];
        let words = [
            &[
                "--config", &first, "service", "create", "-d", "--name", "web",
            ][..],
            &update_policy,
            &["--with-registry-auth", &one],
        ]
        .concat();
        let said = manager.docker.run(&words)?;
        ensure!(said.code == 0, "{}", said.err());
        ensure!(
            !said.err().contains("could not be accessed"),
            "{}",
            said.err()
        );
        runs(&manager, &one)?;
        // Pushing the same tag again counts as a change, and the new image runs.
        let first_digest = image_of(&manager, "web")?;
        ensure!(
            first_digest.starts_with(&format!("{one}@sha256:")),
            "{first_digest}"
        );
        registry.push_again("second")?;
        let update = [
            "--config", &first, "service", "update", "-d", "--image", &one, "web",
        ];
        docker(&[&update[..7], &["--with-registry-auth", "web"]].concat())?;
        let second_digest = image_of(&manager, "web")?;
        ensure!(first_digest != second_digest, "{second_digest}");
        runs(&manager, &second_digest)?;
        // The same credentials work for a job.
        let job = image("job");
        let words = [
            &["--config", &first, "service", "create", "-d"][..],
            &["--mode", "replicated-job", "--with-registry-auth", &job],
            &["sh", "-c", "exit 0"],
        ]
        .concat();
        docker(&words)?;
        eventually("the job has an image to run", SOON, || {
            ensure!(registry.granted("job") == 1);
            Ok(())
        })?;
        // 3. An update without the flag keeps the service's credentials.
        let two = image("two");
        docker(&["service", "update", "-d", "--image", &two, "web"])?;
        runs(&manager, &two)?;
        // 4. The password changes, and an update gives the service the new one.
        registry.set_password("second");
        let three = image("three");
        let update = ["service", "update", "-d", "--with-registry-auth", "--image"];
        let update = [&update[..], &[&three, "web"]].concat();
        let said = manager.cli.run(&update)?;
        let none = format!("no credentials for {} were found in", registry.host);
        ensure!(said.code == 2 && said.err().contains(&none), "{said:?}");
        manager.cli.with_config(second.as_ref()).ok(&update)?;
        runs(&manager, &three)?;
        // 5. A rollback restores the previous version's credentials, which the registry now
        //    rejects.
        let refused = registry.refused();
        engine.docker.ok(&["image", "rm", "-f", &two])?;
        docker(&["service", "rollback", "-d", "web"])?;
        eventually("the rollback pulls with the old password", SOON, || {
            ensure!(registry.refused() > refused);
            Ok(())
        })?;
        let shown = docker(&["service", "inspect", "web"])?;
        ensure!(!shown.contains("PullOptions"), "{shown}");
        Ok(())
    })
}

/// Waits until the newest task has this state.
fn task_says(manager: &Waxseal, service: &str, state: &str) -> Result<()> {
    eventually(format!("{service} is {state}"), SOON, || {
        let format = "{{.CurrentState}}|{{.Error}}|{{.Image}}";
        let words = ["service", "ps", "--no-trunc", "--format", format, service];
        let tasks = manager.docker.ok(&words)?;
        let newest = tasks.lines().next().unwrap_or_default();
        ensure!(newest.starts_with(state), "{tasks}");
        Ok(())
    })
}

/// Returns a service's image, including its digest.
fn image_of(manager: &Waxseal, service: &str) -> Result<String> {
    let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    let image = manager
        .docker
        .ok(&["service", "inspect", "--format", format, service])?;
    Ok(image.trim().to_owned())
}

/// Waits until a task with this image is running.
fn runs(manager: &Waxseal, image: &str) -> Result<()> {
    eventually(format!("{image} runs"), SOON, || {
        let format = "{{.Image}} {{.CurrentState}} {{.Error}}";
        let words = ["service", "ps", "--no-trunc", "--format", format, "web"];
        let tasks = manager.docker.ok(&words)?;
        let is_running = |task: &str| task.starts_with(image) && task.contains(" Running");
        ensure!(tasks.lines().any(is_running), "{tasks}");
        Ok(())
    })
}
