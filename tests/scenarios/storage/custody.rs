//! Tests which backups count, and that the only copy of a value is never lost by accident.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_tests::{Scene, Waxseal, golden, local_scenario};

/// The public key of an identity that no test needs.
const RECIPIENT: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn path(scene: &Scene, name: &str) -> String {
    scene.dir().join(name).display().to_string()
}

/// Starts a manager with autolock, and saves its unlock key as `NAME.key`.
fn manager(scene: &Scene, name: &str) -> Result<Waxseal> {
    let node = scene.waxseal(name)?;
    node.init(&["--autolock"])?;
    let key = node.cli.ok_line("swarm unlock-key -q")?;
    fs::write(path(scene, &format!("{name}.key")), key)?;
    Ok(node)
}

fn backup_findings(node: &Waxseal) -> Result<Vec<String>> {
    let report: Value = node.engine.get("/waxseal/v1/findings")?;
    let findings = report["findings"].as_array().context("no findings")?;
    let codes = findings.iter().filter_map(|it| it["code"].as_str());
    let mut codes = Vec::from_iter(codes.filter(|it| it.contains("backup")).map(str::to_owned));
    codes.sort();
    Ok(codes)
}

/// Checks that the manager refuses to leave because of the secret `pw`.
fn stays(node: &Waxseal) -> Result<()> {
    let error = node.cli.fails(&words("swarm leave --force"))?;
    ensure!(error.contains("generated value of pw"), "{error}");
    // docker-py would report 503 as a success.
    node.engine
        .call("POST", "/swarm/leave?force=True", None)?
        .expect(409)?;
    Ok(())
}

#[test]
fn keep_removes_only_this_clusters_backups() -> Result<()> {
    local_scenario("custody-keep", |scene| {
        let (prod, staging) = (manager(scene, "prod")?, manager(scene, "staging")?);
        let folder = path(scene, "backups");
        fs::create_dir(&folder)?;
        let unmarked = format!("{folder}/waxseal-20200101T000000Z.backup");
        fs::write(&unmarked, golden("backup-v1.backup", Vec::new)?)?;
        let create = |node: &Waxseal| -> Result<(String, Value)> {
            let line = format!("backup create --keep 1 --format json {folder}");
            let told: Value = serde_json::from_str(&node.cli.ok_line(&line)?)?;
            let file = told["file"].as_str().context("no file")?.to_owned();
            Ok((file, told["removed"].clone()))
        };
        let (only, _) = create(&prod)?;
        // A copy that is restored from production has the same cluster ID.
        let copy = scene.waxseal("copy")?;
        let (key, address) = (path(scene, "prod.key"), copy.remote());
        copy.cli.ok_line(&format!(
            "backup restore --unlock-key-file {key} --listen-addr {address} \
             --advertise-addr {address} {only}"
        ))?;
        for node in [&staging, &copy] {
            let (first, _) = create(node)?;
            let preview = node
                .cli
                .run(&["backup", "create", "--keep=1", "--dry-run", &folder])?;
            ensure!(preview.out().matches("remove").count() == 1, "{preview:?}");
            ensure!(preview.out().contains(&first) && preview.err().contains(&unmarked));
            let (_, removed) = create(node)?;
            ensure!(removed == Value::from([first]), "{removed}");
        }
        ensure!(Path::new(&only).exists() && Path::new(&unmarked).exists());
        Ok(())
    })
}

#[test]
fn a_backup_counts_only_while_its_key_is_in_use() -> Result<()> {
    local_scenario("custody-key", |scene| {
        let node = manager(scene, "node")?;
        node.cli.ok_line("secret create pw --driver generate")?;
        let changes = ["swarm unlock-key --rotate", "swarm update --autolock=false"];
        for (number, change) in changes.into_iter().enumerate() {
            let file = path(scene, &format!("{number}.backup"));
            node.cli.ok(&["backup", "create", &file])?;
            ensure!(backup_findings(&node)?.is_empty());
            node.cli.ok_line(change)?;
            let found = backup_findings(&node)?;
            ensure!(
                found == ["backup_outdated", "generated_value_without_backup"],
                "{found:?}"
            );
            let status = node.cli.ok_line("status")?;
            ensure!(status.contains("none usable"), "{status}");
            stays(&node)?;
        }
        node.cli.ok_line("swarm update --autolock=true")?;
        let file = path(scene, "both.backup");
        node.cli.ok_line(&format!(
            "backup create --unlock-key --recipient {RECIPIENT} {file}"
        ))?;
        node.cli
            .ok(&["backup", "create", &path(scene, "later.backup")])?;
        node.cli.ok_line("swarm unlock-key --rotate")?;
        ensure!(backup_findings(&node)?.is_empty());
        Ok(())
    })
}

#[test]
fn a_backup_into_a_pipe_counts_only_if_the_reader_gets_all_of_it() -> Result<()> {
    local_scenario("custody-pipe", |scene| {
        let node = manager(scene, "node")?;
        node.cli.ok_line("secret create pw --driver generate")?;
        let shell = node.cli.by(Path::new("/bin/bash"));
        let waxseal = scene.machine().waxseal.display().to_string();
        let create = |rest: &str| {
            let script =
                format!("PATH=/bin; {waxseal} backup create - {rest}; exit ${{PIPESTATUS[0]}}");
            shell.run(&["-c", &script])
        };
        for rest in ["| true", "| sleep 1", "| head -c 10", "| head -n 1"] {
            let output = create(rest)?;
            ensure!(
                output.code == 1 && output.err().contains("incomplete"),
                "{output:?}"
            );
        }
        ensure!(create(">/dev/full")?.code == 1);
        ensure!(create(">/dev/null")?.err().contains("doesn't count"));
        ensure!(node.cli.ok_line("status")?.contains("none recorded"));
        let (file, key) = (path(scene, "piped.backup"), path(scene, "node.key"));
        ensure!(create(&format!("| (sleep 1; cat >{file})"))?.code == 0);
        ensure!(backup_findings(&node)?.is_empty());
        node.cli
            .ok(&["backup", "verify", "--unlock-key-file", &key, &file])?;
        // A reader such as gzip can still fail after it has read everything.
        stays(&node)?;
        ensure!(create(&format!(">{file}"))?.code == 0);
        node.cli.ok_line("swarm leave --force")?;
        Ok(())
    })
}

#[test]
fn the_last_manager_keeps_generated_values_that_have_no_backup() -> Result<()> {
    local_scenario("custody-leave", |scene| {
        let mut node = manager(scene, "node")?;
        let generate = "secret create pw --driver generate";
        node.cli.ok_line(generate)?;
        // A retained value is protected too.
        node.cli.ok_line("secret rm pw")?;
        for line in ["swarm leave --force", "swarm leave --force --dry-run"] {
            let error = node.cli.fails(&words(line))?;
            for text in [
                "value of pw",
                "waxseal backup create",
                "--force --discard-unsaved",
            ] {
                ensure!(error.contains(text), "{error}");
            }
        }
        node.cli
            .ok(&["backup", "create", &path(scene, "one.backup")])?;
        node.cli.ok_line("swarm leave --force")?;

        node.init(&[])?;
        node.cli.ok_line(generate)?;
        node.restart()?;
        stays(&node)?;
        node.cli.ok_line("swarm leave --force --discard-unsaved")?;

        node.init(&["--autolock"])?;
        node.cli.ok_line(generate)?;
        node.restart()?;
        node.reaches("locked")?;
        node.cli.ok_line("swarm leave --force")?;
        Ok(())
    })
}

#[test]
fn only_the_last_manager_with_a_quorum_refuses_to_leave() -> Result<()> {
    local_scenario("custody-quorum", |scene| {
        let (first, mut second) = (scene.waxseal("first")?, scene.waxseal("second")?);
        first.init(&[])?;
        first.cli.ok_line("secret create pw --driver generate")?;
        second.join(
            &first.cli.ok_line("swarm join-token -q manager")?,
            &first.remote(),
        )?;
        first.cli.ok_line("swarm leave --force")?;
        stays(&second)?;
        first.join(
            &second.cli.ok_line("swarm join-token -q manager")?,
            &second.remote(),
        )?;
        second.kill()?;
        first.cli.ok_line("swarm leave --force")?;
        Ok(())
    })
}

#[test]
fn a_value_is_extracted_without_a_daemon() -> Result<()> {
    local_scenario("custody-extract", |scene| {
        let mut node = manager(scene, "node")?;
        let binary = b"\0\xff\r\nno newline at the end";
        for (line, data) in [
            ("secret create pw -", &binary[..]),
            ("secret update pw -", b"second\n"),
            ("config create pw -", b"a config"),
        ] {
            node.cli.ok_with_input(&words(line), data)?;
        }
        node.cli.ok_line("secret create gone --driver generate")?;
        let (live, backup) = (path(scene, "live.backup"), path(scene, "one.backup"));
        node.cli.ok(&["backup", "create", &live])?;
        node.cli.ok_line("secret regenerate gone")?;
        node.cli.ok_line("secret rm gone")?;
        node.cli.ok(&["backup", "create", &backup])?;
        node.stop()?;
        let key = path(scene, "node.key");
        let extract = |file: &str, rest: &str| {
            let line = format!("backup extract --unlock-key-file {key} {file} {rest}");
            node.cli.run(&words(&line))
        };

        let (taken, cut) = (path(scene, "taken"), path(scene, "cut.backup"));
        fs::write(&taken, "kept")?;
        fs::write(&cut, fs::read(&backup)?.split_last().context("empty")?.1)?;
        for (file, rest, text) in [
            (&backup, "other", "no secret or config named other"),
            (&backup, "gone", "use --retained"),
            (
                &backup,
                "pw --retained",
                "neither --config nor --retained, or --config",
            ),
            (&backup, "pw --version 3", "no version 3"),
            (&backup, "pw --version 18446744073709551615", "no version"),
            (&backup, &format!("pw --output {taken}"), "already exists"),
            (&cut, "pw", "corrupt"),
        ] {
            let output = extract(file, rest)?;
            ensure!(output.code == 1 && output.stdout.is_empty(), "{output:?}");
            ensure!(output.err().contains(text), "{rest}: {}", output.err());
        }
        ensure!(fs::read(&taken)? == b"kept");

        let generated = extract(&live, "gone")?.stdout;
        for (rest, data) in [
            ("PW", &b"second\n"[..]),
            ("pw --version 1", binary),
            ("pw --config", b"a config"),
            ("--retained gone --version 1", &generated),
        ] {
            let output = extract(&backup, rest)?;
            ensure!(
                output.code == 0 && output.stdout == data,
                "{rest}: {output:?}"
            );
        }
        let newest = extract(&backup, "gone --retained")?.stdout;
        ensure!(newest != generated && newest.len() == generated.len());
        let copy = path(scene, "copy");
        extract(&backup, &format!("pw --version 1 --output {copy}"))?;
        ensure!(fs::read(&copy)? == binary);
        ensure!(fs::metadata(&copy)?.permissions().mode() & 0o777 == 0o600);

        let rows: Vec<Value> =
            serde_json::from_slice(&extract(&backup, "--list --format json")?.stdout)?;
        let row = |it: &Value| {
            format!(
                "{} {} {} {}",
                it["kind"], it["name"], it["version"], it["retained"]
            )
        };
        let rows = Vec::from_iter(rows.iter().map(row))
            .join(", ")
            .replace('"', "");
        let expected = "secret gone 1 1, secret gone 2 1, secret pw 1 null, secret pw 2 null, config pw 1 null";
        ensure!(rows == expected, "{rows}");
        Ok(())
    })
}
