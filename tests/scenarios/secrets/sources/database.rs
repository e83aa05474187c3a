//! Tests containers that log in to PostgreSQL with a generated password, as in
//! `examples/generated-password.yml`, with a password that Vault rotates, and with the commands in
//! the manual's page about database passwords.

use std::{collections::BTreeSet, fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use waxseal_tests::{EngineSwarm, Scene, eventually, scenario};

use super::{SOON, leave, ok, server::Vault, warns, words, write};
use crate::installed::installed;

/// Adapts the example to the image that `tests/identity/install` builds, and to a kernel without
/// IPVS. Vault uses the published port.
const DEBIAN: &str = r#"
version: "3.8"
services:
  db:
    image: debian-servers:1
    command:
      - sh
      - -ec
      - |
        as_postgres='nsenter --no-fork --setgid 999 --setuid 999'
        # The image on Docker Hub also reads the file at every start.
        cat $$POSTGRES_PASSWORD_FILE >/dev/null
        if ! test -e $$PGDATA/PG_VERSION; then
          chown 999:999 $$PGDATA
          $$as_postgres initdb --no-sync --auth-host scram-sha-256 --pwfile $$POSTGRES_PASSWORD_FILE
          echo 'host all all all scram-sha-256' >>$$PGDATA/pg_hba.conf
        fi
        exec $$as_postgres postgres -c 'listen_addresses=*' -c jit=off -c fsync=off
    environment: {PGDATA: /var/lib/postgresql/data}
    ports: [{target: 5432, published: 5432, mode: host}]
    stop_signal: SIGINT
    deploy: {endpoint_mode: dnsrr}
  client:
    image: debian-servers:1
    environment: {PAUSE: "0.5"}
    deploy: {endpoint_mode: dnsrr}
"#;

/// A client that prints a checksum of each password that PostgreSQL accepts.
const APP: &str = r#"
version: "3.8"
services:
  client:
    image: debian-servers:1
    command:
      - sh
      - -c
      - |
        while sleep 0.5; do
          export PGUSER=$$(cat /run/secrets/username) PGPASSWORD=$$(cat /run/secrets/password)
          user=$$(psql -h demo_db -Atc 'SELECT current_user' postgres) &&
            echo "$$user $$(echo "$$PGPASSWORD" | md5sum)"
        done
    secrets: [username, password]
    networks: [demo_default]
    stop_signal: KILL
    deploy: {endpoint_mode: dnsrr}
  # These clients read the password once, and crash when it stops working.
  worker: &worker
    image: debian-servers:1
    command:
      - sh
      - -c
      - |
        export PGUSER=app PGPASSWORD=$$(cat /run/secrets/password)
        while psql -h demo_db -Atc 'SELECT current_user' postgres; do sleep 2; done
        exit 1
    secrets: [password]
    networks: [demo_default]
    stop_signal: KILL
    deploy:
      endpoint_mode: dnsrr
      restart_policy: {delay: 1s}
      labels: {waxseal.secrets.failure-action: rollback, waxseal.secrets.monitor: 1m}
  rolling:
    <<: *worker
    deploy:
      endpoint_mode: dnsrr
      restart_policy: {delay: 1s}
      update_config: {monitor: 1m}
      labels: {waxseal.secrets: rolling}
networks:
  demo_default: {external: true}
secrets:
  username: {driver: db, driver_opts: {ref: shop.app, field: username}}
  password: {driver: db, driver_opts: {ref: shop.app}}
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_log_in_to_postgresql_with_generated_and_rotated_passwords() -> Result<()> {
    scenario("sources-database", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let image = installed("identity/image.tar", "tests/identity/install")?;
        let import = ["import", &image.to_string_lossy(), "debian-servers:1"];
        swarm.engines[0].docker.ok(&import)?;
        a_generated_password_outlives_its_stack(scene, &swarm)?;
        a_container_follows_a_static_role(scene, &swarm)?;
        leave(&swarm.managers.nodes[0])
    })
}

fn a_generated_password_outlives_its_stack(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/generated-password.yml");
    let changes = write(scene, "debian.yml", DEBIAN)?;
    let deploy = || {
        let files = ["-c", &example.to_string_lossy(), "-c", &changes];
        let deploy = ["stack", "deploy", "--resolve-image=never", "demo"];
        swarm.docker().ok(&[deploy, files].concat())?;
        let client = container(swarm, "demo_client")?;
        eventually("the client logs in", SOON, || {
            ensure!(output(swarm, &client)?.contains("logged in as postgres"));
            Ok(())
        })
    };
    deploy()?;
    sql(swarm, "CREATE ROLE app LOGIN")?;
    ok(swarm.docker(), "stack rm demo")?;
    for service in ["demo_db", "demo_client"] {
        swarm.containers(service, 0)?;
    }
    ensure!(swarm.managers.nodes[0].secret_names()?.is_empty());
    deploy()?;
    // The role proves that this is the same database.
    sql(swarm, "ALTER ROLE app PASSWORD 'replaced by Vault'")
}

fn a_container_follows_a_static_role(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    sql(swarm, "CREATE ROLE vault LOGIN SUPERUSER PASSWORD 'vault'")?;
    let vault = Vault::start(scene, node.address, swarm.switch.space(0).enter())?;
    vault.trust(node, &["db"], &["database/static-creds/STACK.*"])?;
    vault.put("sys/mounts/database", &json!({"type": "database"}))?;
    let server = format!("{}/postgres?sslmode=disable", node.address);
    let connection = json!({
        "plugin_name": "postgresql-database-plugin",
        "connection_url": "postgresql://{{username}}:{{password}}@".to_owned() + &server,
        "username": "vault",
        "password": "vault",
        "allowed_roles": ["shop.app"],
    });
    vault.put("database/config/shop", &connection)?;
    let role = json!({"db_name": "shop", "username": "app", "rotation_period": "10s"});
    vault.put("database/static-roles/shop.app", &role)?;
    // With this interval, only the role's own schedule can cause a refresh.
    let add = format!(
        "source add db --vault {} --ca-cert {} --mount database --jwt-role waxseal --refresh 1h",
        vault.url, vault.ca_cert
    );
    ok(&node.cli, &add)?;
    let file = write(scene, "shop.yml", APP)?;
    let deploy = format!("stack deploy --resolve-image=never -c {file} shop");
    ok(&node.docker, &deploy)?;
    let client = container(swarm, "shop_client")?;
    // These checks use other roles, so they can run while Vault rotates the password.
    a_new_password_does_not_restart_the_database(swarm)?;
    alternating_users_fail_no_login(scene, swarm)?;
    eventually("PostgreSQL accepts eleven passwords", 3 * SOON, || {
        let log = output(swarm, &client)?;
        let logins = log.lines().filter(|line| line.starts_with("app "));
        ensure!(logins.collect::<BTreeSet<_>>().len() >= 11, log);
        Ok(())
    })?;
    ensure!(
        container(swarm, "shop_client")? == client,
        "a new container"
    );
    let tasks = ok(&node.docker, "service ps -q shop_client")?;
    ensure!(tasks.lines().count() == 1, "the tasks are {tasks}");
    let history = ok(&node.cli, "secret history shop_password")?;
    ensure!(!history.contains("failed"), "{history}");
    ensure!(ok(&node.docker, "service ps shop_worker")?.contains("exit (1)"));
    for service in ["shop_worker", "shop_rolling"] {
        eventually("a restarted client logs in", SOON, || {
            ensure!(output(swarm, &container(swarm, service)?)?.starts_with("app"));
            Ok(())
        })?;
        let inspected = ok(&node.docker, &format!("service inspect {service}"))?;
        ensure!(!inspected.contains("paused"), "{inspected}");
    }
    ok(
        &node.docker,
        "service update -d --no-resolve-image --label-add waxseal.secrets=pin shop_client",
    )?;
    warns(node, "task_has_invalid_value", true)?;
    let finding = node.finds("task_has_invalid_value")?;
    ensure!(finding["subject"]["name"] == "shop_password", "{finding}");
    ok(
        &node.docker,
        "service update -d --no-resolve-image --label-rm waxseal.secrets shop_client",
    )?;
    node.clears("task_has_invalid_value")
}

fn a_new_password_does_not_restart_the_database(swarm: &EngineSwarm) -> Result<()> {
    let before = container(swarm, "demo_db")?;
    sql(swarm, "ALTER ROLE postgres PASSWORD 'new'")?;
    let update = words("secret update --immediate demo_db_password -");
    (swarm.managers.nodes[0].cli).ok_with_input(&update, b"new")?;
    ensure!(container(swarm, "demo_db")? == before, "a new database");
    let client = container(swarm, "demo_client")?;
    let log = (swarm.engines[0].docker).ok(&["logs", "--tail=1", &client])?;
    ensure!(log == "logged in as postgres", "{log}");
    Ok(())
}

/// Runs the manual's shell blocks, from the creation of the users until the old one is disabled.
fn alternating_users_fail_no_login(scene: &Scene, swarm: &EngineSwarm) -> Result<()> {
    let node = &swarm.managers.nodes[0];
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/how-to");
    let page = fs::read_to_string(page.join("rotate-database-password.md"))?.replace("\n   ", "\n");
    let blocks = page.split("```sh\n").skip(1);
    let blocks = blocks.filter_map(|rest| Some(rest.split_once("```")?.0));
    let blocks: Vec<_> = blocks.collect();
    let [users, script, create, give, update, list, disable, ..] = blocks[..] else {
        bail!("the page has only {} shell blocks", blocks.len());
    };
    let (dir, machine) = (scene.dir().join("manual"), scene.machine());
    fs::create_dir(&dir)?;
    symlink(&machine.waxseal, dir.join("waxseal"))?;
    symlink(&machine.docker()?.cli, dir.join("docker"))?;
    let db = container(swarm, "demo_db")?;
    let psql = format!("#!/bin/sh\nexec docker exec -i {db} psql -U postgres \"$@\"");
    write(scene, "manual/psql", &psql)?;
    write(scene, "manual/new-credentials", script)?;
    let shell = |blocks: &[&str]| {
        let script = format!("cd \"$0\"; PATH=$0:$PATH\n{}", blocks.join("\n"));
        (node.docker.by(Path::new("sh"))).ok(&["-ec", &script, &dir.to_string_lossy()])
    };
    sql(swarm, "CREATE DATABASE shop")?;
    let start = "chmod +x psql new-credentials
        docker service create --detach --name web --network demo_default --endpoint-mode dnsrr \
            --no-resolve-image --stop-signal KILL debian-servers:1 \
            sh -c 'while sleep 0.2; do psql -Atc \"SELECT session_user\"; done'";
    shell(&[start, users, create, give])?;
    let web = container(swarm, "web")?;
    shell(&[update, list, disable])?;
    ensure!(container(swarm, "web")? == web, "a new container");
    // A failed login would add an error message.
    let log = output(swarm, &web)?;
    let mut logins = words(&log);
    logins.dedup();
    ensure!(logins == ["app_a", "app_b"], "{log}");
    Ok(())
}

fn container(swarm: &EngineSwarm, service: &str) -> Result<String> {
    Ok(swarm.containers(service, 1)?.remove(0).id)
}

/// Returns both of a container's output streams.
fn output(swarm: &EngineSwarm, container: &str) -> Result<String> {
    let output = swarm.engines[0].docker.run(&["logs", container])?;
    Ok(format!("{}\n{}", output.out(), output.err()))
}

/// Runs a statement as the database's administrator.
fn sql(swarm: &EngineSwarm, statement: &str) -> Result<()> {
    let db = container(swarm, "demo_db")?;
    let psql = ["exec", &db, "psql", "-U", "postgres", "-c", statement];
    let result = swarm.engines[0].docker.ok(&psql);
    result.map(drop).context("psql failed")
}
