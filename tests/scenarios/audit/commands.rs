//! Tests the `waxseal audit` commands on one manager.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Markers, Waxseal, eventually, local_scenario, node_id};

use super::{SOON, list, save};

const VALUE: &[u8] = b"the-value-of-the-secret";

fn with_secrets(node: &Waxseal) -> Result<()> {
    node.init(&[])?;
    for name in ["db_pw", "other"] {
        let create = ["secret", "create", name, "-"];
        node.cli.ok_with_input(&create, VALUE)?;
    }
    let update = ["secret", "update", "db_pw", "-"];
    node.cli.ok_with_input(&update, b"second").map(drop)
}

fn actions(records: &[Value]) -> Vec<&str> {
    let actions = records.iter().map(|record| record["action"].as_str());
    actions.map(Option::unwrap_or_default).collect()
}

#[test]
fn scripts_get_every_record_since_a_time() -> Result<()> {
    local_scenario("audit-complete", |scene| {
        let node = scene.waxseal("node")?;
        with_secrets(&node)?;
        let file: String = (0..70).map(|number| format!("K{number}=v\n")).collect();
        node.cli
            .ok_with_input(&["secret", "import", "-"], file.as_bytes())?;
        let created = list(
            &node,
            &["--action", "secret.create", "--since", "2020-01-01"],
        )?;
        ensure!(created.len() == 72, "{}", created.len());
        for (flags, lines, is_cut) in [
            ("--action=secret.create -q", 72, false),
            ("--action=secret.create", 51, true),
            ("--format=json --limit=3", 3, true),
        ] {
            let words = Vec::from_iter(["audit", "ls"].into_iter().chain(flags.split(' ')));
            let output = node.cli.run(&words)?;
            ensure!(output.out().lines().count() == lines, "{flags}");
            ensure!(output.err().contains("--before") == is_cut, "{flags}");
        }
        // The import's records all have the same time.
        let time = created[71]["time"].as_str().context("no time")?;
        let key = save(&node, "key", scene.dir())?;
        for since in [time, "2020-01-01T09", "-1h"] {
            let export = node.cli.ok(&["audit", "export", "--since", since])? + "\n";
            let exported = export.lines().filter(|line| line.starts_with(r#"{"seq""#));
            let exported: Vec<Value> = exported
                .map(serde_json::from_str)
                .collect::<Result<_, _>>()?;
            ensure!(exported == list(&node, &["--since", since])?, "{since}");
            let verify = ["audit", "verify", "--key", &key, "-"];
            node.cli.ok_with_input(&verify, export.as_bytes())?;
        }
        Ok(())
    })
}

#[test]
fn records_can_be_searched_followed_and_verified() -> Result<()> {
    local_scenario("audit-cli", |scene| {
        let mut node = scene.waxseal("node")?;
        with_secrets(&node)?;
        for query in ["records?limit=0", "records?since=x", "export?from=999"] {
            let path = format!("/waxseal/v1/audit/{query}");
            node.engine.call("GET", &path, None)?.expect(400)?;
        }
        // 1. Filters and pages.
        let found = list(&node, &["--secret", "db_pw", "--since", "1h"])?;
        ensure!(actions(&found) == ["secret.create", "secret.update"]);
        ensure!(found[1]["version"] == 2 && found[1]["actor"]["uid"].is_u64());
        ensure!(list(&node, &["--until", "1h"])?.is_empty());
        let newest = list(&node, &["--action", "secret", "-n", "2"])?;
        let before = newest[0]["seq"].to_string();
        let older = list(&node, &["--action", "secret", "--before", &before])?;
        ensure!(newest[1] == found[1] && older == found[..1], "{older:?}");
        let said = node
            .cli
            .fails(&["audit", "ls", "--action", "secret.updated"])?;
        ensure!(said.contains(r#"did you mean "secret.update"?"#), "{said}");
        let table = node.cli.ok(&["audit", "ls", "--secret", "db_pw"])?;
        ensure!(table.contains("fields=Data version=2"), "{table}");
        let history = node.cli.ok(&["secret", "history", "db_pw"])?;
        ensure!(history.matches("uid ").count() == 2, "{history}");
        // 2. A following export gets new records, and can be verified.
        let key = save(&node, "key", scene.dir())?;
        let checkpoint = save(&node, "checkpoint", scene.dir())?;
        let followed = scene.dir().join("followed");
        let follow = ["audit", "export", "--follow", "--from", "1"];
        let mut following = node.cli.start(&follow, b"", &followed)?;
        let verify = |export: &str| {
            let words = [
                "audit",
                "verify",
                "--key",
                &key,
                "--checkpoint",
                &checkpoint,
                "-",
            ];
            let output = node.cli.run_with_input(&words, export.as_bytes())?;
            anyhow::Ok(output.out() + &output.err())
        };
        for action in ["secret.update", "secret.remove"] {
            eventually("the record is exported", SOON, || {
                let text = fs::read_to_string(&followed)?;
                let said = verify(&text)?;
                ensure!(text.contains(action) && said.contains("extends"), "{said}");
                Ok(())
            })?;
            node.cli.run(&["secret", "rm", "other"])?;
        }
        following.kill()?;
        // 3. Edits are detected, but line endings don't matter.
        let export = node.cli.ok(&["audit", "export"])?;
        let said = verify(&format!("{export}\n\n").replace('\n', "\r\n"))?;
        ensure!(said.contains("extends"), "{said}");
        let said = verify(&export.replace("db_pw", "db_px"))?;
        ensure!(said.contains("don't match the"), "{said}");
        let said = verify(export.rsplit_once('\n').context("one line")?.0)?;
        ensure!(said.contains("incomplete"), "{said}");
        // 4. The log has no values, is encrypted on disk, and survives a crash.
        let needles = vec![("value", VALUE.to_vec()), ("name", b"db_pw".to_vec())];
        ensure!(!export.contains("the-value"));
        let segments = node.data_root().join("swarm/raft/audit");
        ensure!(Markers::exactly(needles).below(&segments)?.is_empty());
        node.kill()?;
        node.up()?;
        node.reaches("active")?;
        let records = export.rsplit_once('\n').context("one line")?.0;
        ensure!(node.cli.ok(&["audit", "export"])?.starts_with(records));
        Ok(())
    })
}

#[test]
fn a_forced_cluster_and_a_restore_start_new_origins() -> Result<()> {
    local_scenario("audit-origin", |scene| {
        let node = scene.waxseal("node")?;
        with_secrets(&node)?;
        let first_key = node.cli.ok(&["audit", "key"])?;
        let verify = |node: &Waxseal, words: &[&str]| {
            let export = save(node, "export", scene.dir())?;
            let words = [&["audit", "verify", &export], words].concat();
            node.cli.ok(&words)
        };
        // 1. A forced new cluster keeps the records.
        node.cli.ok(&["swarm", "init", "--force-new-cluster"])?;
        let error = verify(&node, &["--key", &first_key]).err();
        ensure!(error.is_some_and(|error| format!("{error:#}").contains("changes the origin")));
        ensure!(list(&node, &["--secret", "db_pw"])?.len() == 2);
        // 2. A backup's checkpoint verifies later exports.
        let path = |name| scene.dir().join(name).display().to_string();
        let (pass, backup, checkpoint) = (path("pass"), path("backup"), path("checkpoint"));
        fs::write(&pass, "a long enough passphrase")?;
        let file = ["--passphrase-file", &pass, &backup];
        node.cli.ok(&[&["backup", "create"], &file[..]].concat())?;
        let words = [&["backup", "verify", "--format", "json"], &file[..]].concat();
        let summary: Value = serde_json::from_str(&node.cli.ok(&words)?)?;
        let note = summary["audit_checkpoint"].as_str().context("none")?;
        // `jq -r` adds a line, and an editor may add the rest.
        let saved = format!("\u{feff}# from the backup\n{note}\n");
        fs::write(&checkpoint, saved.replace('\n', "\r\n"))?;
        let key = node.cli.ok(&["audit", "key"])?;
        verify(&node, &["--key", &key, "--checkpoint", &checkpoint])?;
        node.cli.ok(&["secret", "rm", "other"])?;
        let collected = path("collected");
        fs::write(&collected, node.cli.ok(&["audit", "export"])?)?;
        let next = (list(&node, &[])?.len()).to_string();
        let resumed = node.cli.run(&["audit", "export", "--from", &next])?;
        ensure!(
            resumed.code == 0 && resumed.err().is_empty(),
            "{}",
            resumed.err()
        );
        let resumed = node.cli.ok(&["audit", "export", "--after", &collected])?;
        ensure!(resumed.contains(&format!("\"size\":{next},")), "{resumed}");
        // 3. A restored cluster has none of the records, and continues after that checkpoint.
        let mut restored = scene.waxseal("restored")?;
        let own = restored.remote();
        let restore = [
            "backup",
            "restore",
            "--listen-addr",
            &own,
            "--advertise-addr",
            &own,
        ];
        restored.cli.ok(&[&restore[..], &file[..]].concat())?;
        restored.kill()?;
        restored.up()?;
        let records = eventually("the manager is back", SOON, || list(&restored, &[]))?;
        ensure!(records[0]["cause"] == "restore", "{records:?}");
        ensure!(note.contains(&format!("\n{}\n", records[0]["seq"])));
        let new_key = restored.cli.ok(&["audit", "key"])?;
        ensure!(new_key != key);
        verify(&restored, &["--key", &new_key])?;
        // 4. An export that resumes notices that the numbers were used again.
        for name in ["a", "b", "c", "d"] {
            restored
                .cli
                .ok_with_input(&["secret", "create", name, "-"], VALUE)?;
        }
        let said = restored
            .cli
            .fails(&["audit", "export", "--after", &collected])?;
        ensure!(said.contains("doesn't continue"), "{said}");
        let said = restored
            .cli
            .run(&["audit", "export", "--from", &next])?
            .err();
        ensure!(said.contains("was restored or recovered"), "{said}");
        restored
            .cli
            .ok(&["audit", "export", "--after", &checkpoint])
            .map(drop)
    })
}

#[test]
fn a_nodes_name_finds_its_join_even_after_its_removal() -> Result<()> {
    local_scenario("audit-node", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let worker = scene.waxseal("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let id = node_id(&worker.engine)?;
        let path = format!("/nodes/{id}");
        let name = eventually("the worker has a name", SOON, || {
            let name = manager.engine.get(&path)?["Description"]["Hostname"].take();
            name.as_str().map(str::to_owned).context("no hostname")
        })?;
        for _ in 0..2 {
            let joins = list(&manager, &["--node", &name, "--action", "node.join"])?;
            ensure!(joins.len() == 1 && joins[0]["node_id"] == id, "{joins:?}");
            manager.cli.run(&["node", "rm", "--force", &id])?;
            manager.engine.call("GET", &path, None)?.expect(404)?;
        }
        ensure!(list(&manager, &["--node", "another"])?.is_empty());
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_deploy_that_changes_nothing_is_marked() -> Result<()> {
    waxseal_tests::scenario("audit-unchanged", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let (data, stack) = (scene.dir().join("data"), scene.dir().join("stack.yml"));
        // Each deploy has the file's data, a label's value, and the length of a generated secret.
        for (value, label, length) in [
            ("one", "a", 16),
            ("one", "a", 16),
            ("one", "b", 24),
            ("two", "b", 24),
            ("two", "b", 24),
        ] {
            let object = format!("{{file: ./data, labels: {{tier: {label}}}}}");
            let key = format!("{{driver: generate, driver_opts: {{length: '{length}'}}}}");
            let text = format!(
                "version: '3.8'\n\
                 services: {{db: {{image: 'bb:1', secrets: [pw, key], configs: [page], \
                 deploy: {{replicas: 0}}}}}}\n\
                 secrets: {{pw: {object}, key: {key}}}\n\
                 configs: {{page: {object}}}\n"
            );
            fs::write(&data, value)?;
            fs::write(&stack, text)?;
            let file = stack.display();
            (node.docker).ok_line(&format!("stack deploy --resolve-image never -c {file} s"))?;
        }
        for (kind, name, expected) in [
            ("secret", "s_pw", [true, false, false, true]),
            ("config", "s_page", [true, false, false, true]),
            ("secret", "s_key", [true, false, true, true]),
        ] {
            let (object, action) = (
                format!("--{kind}={name}"),
                format!("--action={kind}.update"),
            );
            let records = list(&node, &[&object, &action])?;
            let marks = records.iter().map(|record| record["result"] == "unchanged");
            ensure!(marks.eq(expected), "{records:?}");
        }
        Ok(())
    })
}
