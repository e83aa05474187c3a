//! Tests clients that need a full engine, using the single socket of a host that is in a swarm.

use std::{fs, path::Path};

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, Scene, eventually, require, scenario};

use super::{LIMIT, python};

const PROJECT: &str = r#"
version: "3.8"
services:
  web:
    build: .
    image: shop-web:1
    depends_on: [store]
    networks: [default, wide]
    volumes: ["kept:/kept"]
  store:
    image: bb:1
    command: ["busybox", "httpd", "-f", "-p", "80", "-h", "/etc"]
    stop_signal: KILL
networks:
  wide:
    external: true
volumes:
  kept:
"#;
const RECIPE: &str = r#"
FROM bb:1
COPY page /page
STOPSIGNAL KILL
CMD ["sh", "-c", "cat /page; exec sleep 1000"]
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn clients_of_a_whole_engine_find_it_at_our_socket() -> Result<()> {
    scenario("engine-clients", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let say = |socket| python(scene, "containers.py", socket, &[]);
        let direct = say(swarm.engines[0].engine.socket())?;
        let through = say(swarm.managers.nodes[0].engine.socket())?;
        ensure!(
            direct == through,
            "{direct}\n\nthrough our socket:\n{through}"
        );
        ensure!(direct.contains("\nevents: "), "{direct}");
        compose(scene, &swarm)
    })
}

/// Runs a Compose project with a build, a volume, a local network, and a swarm network.
fn compose(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let dir = scene.dir().join("shop");
    fs::create_dir(&dir)?;
    fs::write(dir.join("Dockerfile"), RECIPE)?;
    fs::write(dir.join("page"), "a page\n")?;
    let file = dir.join("compose.yaml");
    fs::write(&file, PROJECT)?;
    let docker = swarm.docker();
    docker.ok(&["network", "create", "-d", "overlay", "--attachable", "wide"])?;
    // Compose runs the Docker CLI to build images and to execute commands.
    let path = format!(
        "PATH={}:/usr/bin",
        scene.machine().docker()?.programs.display()
    );
    let compose = require("docker-compose", "docker-compose")?
        .display()
        .to_string();
    let program = docker.by(Path::new("env"));
    let file = file.display().to_string();
    let say = |words: &str| {
        let start = [&path, &compose, "--file", &file, "--project-name", "shop"];
        program.ok(&start
            .into_iter()
            .chain(words.split(' '))
            .collect::<Vec<_>>())
    };
    say("up --detach --build")?;
    eventually("the page is logged", LIMIT, || {
        let logs = say("logs --no-color web")?;
        ensure!(logs.contains("a page"), "{logs}");
        Ok(())
    })?;
    let own = say("exec -T store cat /etc/hostname")?;
    let found = say("exec -T web busybox wget -q -O - http://store/hostname")?;
    ensure!(found == own, "{found}, not {own}");
    let listed = say("ps")?;
    ensure!(
        listed
            .split_whitespace()
            .filter(|word| *word == "Up")
            .count()
            == 2,
        "{listed}"
    );
    let format = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}";
    let id = say("ps -q web")?;
    let networks = docker.ok(&["inspect", "--format", format, &id])?;
    ensure!(networks == "shop_default wide", "{networks}");
    say("down --volumes")?;
    let left = docker.ok(&["ps", "-aq"])?;
    ensure!(left.is_empty(), "{left}");
    docker.ok(&["network", "rm", "wide"])?;
    Ok(())
}
