//! Tests identities from a service's creation to its removal, and across a restore.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use serde_json::Value;
use waxseal_tests::{Markers, Waxseal, eventually, run, scenario};

use super::{
    CONTAINER, NATIVE, SOON, bundle, create,
    files::{Files, directory, verify},
    leave, node_directory, replacement, run_line, running_task, spiffe_id,
};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_identity_follows_its_labels_and_ends_with_its_task() -> Result<()> {
    scenario("identity-labels", |scene| {
        let node = scene.traced_waxseal("node")?;
        node.init(&[])?;
        rejects_bad_labels(&node)?;
        create(&node, "web", "", &NATIVE)?;
        let first = running_task(&node, "web")?;
        let files = Files::read(first.pid)?;
        ensure!(files.has_name(&spiffe_id(&node, "web")?) && files.has_name("tasks.web"));
        verify(&files.chain, &bundle(&node)?)?;
        is_audited(&node, "web")?;
        // 1. A renewal keeps the task, and `identity ps` shows it.
        run_line(&node.cli, "identity renew web")?;
        ensure!(Files::read(first.pid)?.chain != files.chain);
        let rows = run_line(&node.cli, "identity ps --format json web")?;
        let rows: Vec<Value> = serde_json::from_str(&rows)?;
        ensure!(
            rows.len() == 1 && rows[0]["task_id"] == *first.id,
            "{rows:?}"
        );
        ensure!(rows[0]["state"] == "current", "{rows:?}");
        // 2. A new identity label replaces the task.
        let update = "service update --detach --label-add waxseal.identity.pkcs12=true \
                      --label-add waxseal.identity.jwt.api=api web";
        run_line(&node.docker, update)?;
        let second = replacement(&node, "web", &first)?;
        for name in ["keystore.p12", "truststore.p12"] {
            ensure!(directory(second.pid).join(name).is_file(), "no {name}");
        }
        // 3. The key and the token aren't in the daemon's trace log or data root.
        let key = fs::read_to_string(directory(second.pid).join("tls.key"))?;
        let key = key.lines().nth(2).unwrap_or(&key).as_bytes().to_vec();
        let token = fs::read(directory(second.pid).join("api.jwt"))?;
        let markers = Markers::exactly(vec![("key", key), ("token", token)]);
        let found = (
            markers.in_file(&node.log())?,
            markers.below(node.data_root())?,
        );
        ensure!(found.0.is_empty() && found.1.is_empty(), "{found:?}");
        // 4. The files are deleted with their task.
        ensure!(node_directory(&node, &second).exists());
        run_line(&node.docker, "service rm web")?;
        eventually("the directories are deleted", SOON, || {
            for task in [&first, &second] {
                ensure!(!node_directory(&node, task).exists(), "{task:?}");
            }
            Ok(())
        })?;
        leave(&node)
    })
}

fn rejects_bad_labels(node: &Waxseal) -> Result<()> {
    for (name, flags, expected) in [
        ("web", "--label waxseal.identity.ttl=1h", "identity.ttl"),
        ("web", "--label waxseal.identity.lifetime=5s", "lifetime"),
        ("web", "--label waxseal.identity.dns=a.example", "suffix"),
        (
            "web",
            "--container-label waxseal.identity=true",
            "deploy.labels",
        ),
        ("swarm-manager", "", "can't have an identity"),
    ] {
        let result = create(node, name, flags, &NATIVE);
        let error = result
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        // The first part repeats the command.
        let (_, message) = error.split_once("from daemon").unwrap_or_default();
        ensure!(message.contains(expected), "{name} {flags}: {error}");
    }
    Ok(())
}

fn is_audited(node: &Waxseal, service: &str) -> Result<()> {
    eventually("the audit log shows the issuance", SOON, || {
        let records = run_line(&node.cli, "audit ls --format json --action identity.issue")?;
        ensure!(records.contains(&format!("\"{service}\"")), "{records}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_stays_pending_on_a_stock_engine_and_explains_why() -> Result<()> {
    scenario("identity-stock", |scene| {
        let (node, engine) = (scene.waxseal("node")?, scene.dockerd("engine")?);
        node.init(&[])?;
        engine.join(&node.worker_token()?, &node.remote())?;
        create(&node, "web", "--constraint node.role==worker", &CONTAINER)?;
        eventually("the task explains why it's pending", SOON, || {
            let list = "service ps --no-trunc --format {{.CurrentState}}{{.Error}} web";
            let row = run_line(&node.docker, list)?;
            let explains = row.contains("identit") && row.contains("waxseal engine");
            ensure!(row.starts_with("Pending") && explains, "{row}");
            Ok(())
        })?;
        ensure!(engine.containers()?.is_empty());
        // The label is the only obstacle.
        let update = "service update --detach --no-resolve-image --label-rm waxseal.identity web";
        run_line(&node.docker, update)?;
        running_task(&node, "web")?;
        ensure!(engine.containers()?.len() == 1);
        leave(&node)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_restored_cluster_signs_with_the_same_root() -> Result<()> {
    scenario("identity-backup", |scene| {
        let old = scene.waxseal("old")?;
        old.init(&[])?;
        create(&old, "web", "", &NATIVE)?;
        running_task(&old, "web")?;
        let public_keys = |node: &Waxseal| run_line(&node.cli, "identity bundle --format jwks");
        let (root, keys, id) = (bundle(&old)?, public_keys(&old)?, spiffe_id(&old, "new")?);
        let [passphrase, file] =
            ["passphrase", "backup"].map(|name| scene.dir().join(name).display().to_string());
        fs::write(&passphrase, "correct horse battery staple")?;
        let files = ["--passphrase-file", &passphrase, &file];
        old.cli.ok(&[&["backup", "create"], &files[..]].concat())?;
        leave(&old)?;
        let new = scene.waxseal("new")?;
        let restore = format!(
            "backup restore --advertise-addr {0} --listen-addr {0}",
            new.remote()
        );
        let restore: Vec<&str> = restore.split(' ').chain(files).collect();
        new.cli.ok(&restore)?;
        ensure!(bundle(&new)? == root && public_keys(&new)? == keys);
        create(&new, "new", "", &NATIVE)?;
        let files = Files::read(running_task(&new, "new")?.pid)?;
        verify(&files.chain, &root)?;
        ensure!(files.has_name(&id));
        leave(&new)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_root_that_is_extended_with_the_same_key_reaches_tasks() -> Result<()> {
    scenario("identity-extended", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let [cert, key] =
            ["ca.pem", "ca.key"].map(|name| scene.dir().join(name).display().to_string());
        fs::write(&key, waxseal_ca::NodeKey::generate()?.pkcs8_pem())?;
        let import = |days: u32| {
            let line = format!(
                "req -x509 -days {days} -subj /CN=services -key {key} -out {cert} \
                 -addext keyUsage=critical,keyCertSign,cRLSign"
            );
            let output = run(Command::new("openssl").args(line.split(' ')), SOON)?;
            ensure!(output.code == 0, "{}", output.err());
            run_line(
                &node.cli,
                &format!("identity rotate --cert {cert} --key {key}"),
            )
        };
        import(40)?;
        create(&node, "web", "", &NATIVE)?;
        let task = running_task(&node, "web")?;
        let old = Files::read(task.pid)?;
        import(400)?;
        eventually("the task has new files", SOON, || {
            let new = Files::read(task.pid)?;
            ensure!(new.chain != old.chain && new.bundle == fs::read_to_string(&cert)?);
            verify(&new.chain, &old.bundle)?;
            verify(&old.chain, &new.bundle)
        })?;
        leave(&node)
    })
}
