//! Tests an unmodified `psql` that logs in to PostgreSQL through `PGPASSWORD`, and searches
//! everything for the passwords.

use anyhow::{Result, ensure};
use waxseal_tests::{EngineSwarm, Markers, Scene, eventually};

use super::{SOON, create_template, deploy, logs, prints};
use crate::installed::installed;

/// The client's image is Debian, in which `/sbin` is a link. The client's last query keeps it
/// running.
const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: debian-servers:1
    user: "999"
    command:
      - sh
      - -ec
      - |
        echo "$$POSTGRES_PASSWORD" | initdb --no-sync --auth-host scram-sha-256 --pwfile /dev/stdin
        echo 'host all all all scram-sha-256' >>$$PGDATA/pg_hba.conf
        exec postgres -c 'listen_addresses=*' -c jit=off -c fsync=off
    environment: {PGDATA: /tmp/data}
    secrets: [password]
    stop_signal: SIGINT
    deploy:
      endpoint_mode: dnsrr
      labels: {waxseal.env.POSTGRES_PASSWORD: password, waxseal.secrets: pin}
  client:
    image: debian-servers:1
    entrypoint: [psql, -w, -At]
    command: [-c, "SELECT 'logged in as ' || current_user", -c, "SELECT pg_sleep(999)"]
    environment: {PGHOST: db, PGUSER: postgres}
    user: "65534"
    read_only: true
    cap_drop: [ALL]
    secrets: [password]
    stop_signal: KILL
    healthcheck: {test: psql -w -c '', interval: 1s, timeout: 30s}
    deploy:
      endpoint_mode: dnsrr
      restart_policy: {delay: 1s}
      labels: {waxseal.env.PGPASSWORD: password}
  by_url:
    image: debian-servers:1
    command: [sh, -c, 'psql -w -Atc "SELECT 6 * 7" "$$DATABASE_URL" && exec sleep 999']
    secrets: [password, url]
    stop_signal: KILL
    deploy:
      endpoint_mode: dnsrr
      restart_policy: {delay: 1s}
      labels: {waxseal.env.DATABASE_URL: url}
secrets:
  password: {external: true, name: shop_PASSWORD}
  url: {external: true, name: shop_url}
"#;
const URL: &str = "postgres://postgres:{{ secret \"password\" }}@db/postgres\n";

pub(crate) fn play(scene: &Scene) -> Result<()> {
    let swarm = EngineSwarm::gated(scene, 1, 0, &["--log-level=debug"], &["--debug"])?;
    let (node, engine) = (&swarm.managers.nodes[0], &swarm.engines[0]);
    let image = installed("identity/image.tar", "tests/identity/install")?;
    (engine.docker).ok(&["import", &image.to_string_lossy(), "debian-servers:1"])?;
    let marker = node
        .cli
        .ok_line("node ls --quiet")?
        .chars()
        .rev()
        .collect::<String>();
    let [first, second, wrong] = ["first", "second", "wrong"].map(|name| format!("{marker}{name}"));

    let import = ["secret", "import", "--prefix", "shop_", "-"];
    node.cli
        .ok_with_input(&import, format!("PASSWORD={first}\r\n").as_bytes())?;
    create_template(node, "shop_url", URL)?;
    deploy(scene, node, "shop", STACK)?;
    let before = logged_in(&swarm)?;

    let db = &swarm.containers("shop_db", 1)?[0].id;
    let statement = format!("ALTER ROLE postgres PASSWORD '{second}'");
    (engine.docker).ok_with_input(&["exec", "-i", db, "psql"], statement.as_bytes())?;
    let update = ["secret", "update", "--immediate", "shop_PASSWORD", "-"];
    node.cli.ok_with_input(&update, second.as_bytes())?;
    let tasks = node.cli.ok_line("secret ps --format json shop_PASSWORD")?;
    let tasks: Vec<serde_json::Value> = serde_json::from_str(&tasks)?;
    let mut versions: Vec<_> = tasks.iter().map(|task| task["version"].as_u64()).collect();
    versions.sort_unstable();
    // The database is pinned, so its process still has the first version.
    ensure!(versions == [Some(1), Some(2), Some(2)], "{tasks:?}");
    let after = logged_in(&swarm)?;
    ensure!(after.iter().all(|id| !before.contains(id)));

    let update = ["secret", "update", "shop_PASSWORD", "-"];
    let error = node.cli.fails_with_input(&update, wrong.as_bytes())?;
    ensure!(error.contains("rolled back to version 2"), "{error}");
    let [client, _] = logged_in(&swarm)?;

    let markers = Markers::exactly(vec![("password", marker.into_bytes())]);
    let pid = swarm.containers("shop_client", 1)?[0].pid()?;
    let environment = std::fs::read(format!("/proc/{pid}/environ"))?;
    ensure!(
        markers.in_bytes(&environment).is_some(),
        "the search can't find the password"
    );
    ensure!(std::fs::read_to_string(format!("/proc/{pid}/comm"))? == "psql\n");
    nothing_shows_the_password(scene, &swarm, &markers, &client)?;
    node.docker.ok_line("swarm leave --force")?;
    ensure!(!node.exec_root().join("launcher").exists());
    Ok(())
}

/// Waits until the running task of each client has logged in, and returns their containers.
fn logged_in(swarm: &EngineSwarm) -> Result<[String; 2]> {
    let node = &swarm.managers.nodes[0];
    let clients = [
        ("shop_client", "logged in as postgres"),
        ("shop_by_url", "42"),
    ];
    logs(node, clients[0].0, clients[0].1)?;
    let [client, by_url] = clients.map(|(service, expected)| {
        eventually(format!("{service} logs in"), SOON, || {
            let id = swarm.containers(service, 1)?.remove(0).id;
            ensure!(node.docker.ok(&["logs", &id])?.contains(expected));
            Ok(id)
        })
    });
    // `service ls` shows the task as running only after its health check has also logged in.
    prints(&node.docker, "service ls --filter name=shop_client", "1/1")?;
    Ok([client?, by_url?])
}

fn nothing_shows_the_password(
    scene: &Scene,
    swarm: &EngineSwarm,
    markers: &Markers,
    client: &str,
) -> Result<()> {
    let (node, engine) = (&swarm.managers.nodes[0], &swarm.engines[0]);
    let mut outputs = Vec::new();
    for path in [
        "services",
        "tasks",
        "secrets",
        "nodes",
        "info",
        "containers/json?all=1",
    ] {
        outputs.push((
            path.to_owned(),
            node.engine.get(&format!("/{path}"))?.to_string(),
        ));
    }
    ensure!(!outputs[0].1.contains("docker-init") && !outputs[1].1.contains("docker-init"));
    for (cli, line) in [
        (
            &node.docker,
            format!("inspect {client} shop_client shop_PASSWORD"),
        ),
        (&node.docker, format!("exec {client} env")),
        (&node.docker, format!("top {client}")),
        (&node.docker, "events --since 1h --until 0s".into()),
        (&node.docker, "service logs shop_client".into()),
        (&node.cli, "audit export".into()),
        (&node.cli, "secret history shop_PASSWORD".into()),
        (&node.cli, "secret ps shop_PASSWORD".into()),
    ] {
        outputs.push((line.clone(), cli.ok_line(&line)?));
    }
    let doctor = node.cli.run(&["doctor", "--production"])?.out();
    ensure!(!doctor.contains("plaintext_password"), "{doctor}");
    outputs.push(("doctor".into(), doctor));
    for (source, output) in outputs {
        ensure!(!output.is_empty(), "{source} has no output");
        ensure!(
            markers.in_bytes(output.as_bytes()).is_none(),
            "{source} shows the password"
        );
    }
    // The engine's tmpfs for secrets is in its own mount namespace, so only the disk is visible.
    ensure!(engine.dir().starts_with(scene.dir()) && node.data_root().starts_with(scene.dir()));
    let found = markers.below(scene.dir())?;
    ensure!(found.is_empty(), "{found:?}");
    Ok(())
}
