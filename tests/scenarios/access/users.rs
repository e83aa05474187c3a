//! Tests users and their contexts, and the configuration of restricted sockets.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waxseal_tests::{
    DaemonClock, DaemonOptions, Engine, Managers, Output, Scene, UserContext, Waxseal, eventually,
    local_scenario, node_id, require, run, scenario,
};

const SOON: Duration = Duration::from_secs(20);
const VIEWER: &[&str] = &["--role", "viewer"];

fn manager(scene: &Scene, name: &str, options: DaemonOptions) -> Result<Waxseal> {
    let manager = Waxseal::start(scene, name, &options.with_user_api(scene))?;
    manager.init(&[])?;
    Ok(manager)
}

fn works(user: &UserContext) -> Result<()> {
    user.docker.ok(&["service", "ls"]).map(drop)
}

fn fails_with(user: &UserContext, text: &str) -> Result<()> {
    let said = user.docker.fails(&["service", "ls"])?;
    ensure!(said.contains(text), "expected {text:?}: {said}");
    Ok(())
}

/// Runs a program in `dir`. `line` is split at spaces.
fn tool(dir: &Path, line: &str) -> Result<Output> {
    let (program, words) = line.split_once(' ').context("no arguments")?;
    let mut command = Command::new(require(program, program)?);
    run(command.args(words.split(' ')).current_dir(dir), SOON)
}

/// Returns the directory with a context's `ca.pem`, `cert.pem`, and `key.pem`.
fn extract(user: &UserContext) -> Result<PathBuf> {
    let dir = user.archive.with_extension("");
    tar::Archive::new(fs::File::open(&user.archive)?).unpack(&dir)?;
    Ok(dir.join("tls/docker"))
}

#[test]
fn users_are_added_changed_and_removed() -> Result<()> {
    local_scenario("users", |scene| {
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
        let added = manager
            .cli
            .run(&words("user add alice --role deployer --stack Shop"))?;
        ensure!(added.out() == "user alice has the deployer role for shop");
        ensure!(added.err().contains("`waxseal stack confine shop`"));
        manager.cli.ok(&words("user update alice --role viewer"))?;
        for (line, text) in [
            ("user add ALICE --role admin", "already exists"),
            ("user add bob --role deployer", "at least one stack"),
            (
                "user update alice --stack-rm blog",
                "doesn't have the stack",
            ),
            ("user update alice --stack-rm shop", "see all stacks"),
            ("user context alice --ttl 366d", "out of range"),
            ("user context alice --ttl 0s", "out of range"),
            ("user context alice --host 0.0.0.0", "not a valid host"),
            ("user revoke alice --serial 12", "certificate 12 not found"),
            ("user context nobody", "user nobody not found"),
        ] {
            let said = manager.cli.fails(&words(line))?;
            ensure!(said.contains(text), "{line}: {said}");
        }
        let issued = manager.cli.run(&words("user context alice"))?;
        ensure!(issued.stdout.starts_with(b"meta.json\0"));
        let endpoint = format!("tcp://{}:2376", manager.address);
        let said = issued.err();
        ensure!(
            said.contains(&endpoint) && said.contains("\"user-api\""),
            "{said}"
        );
        let alice = manager.engine.get("/waxseal/v1/users/alice")?;
        let certificates = alice["certificates"].as_array().context("no list")?;
        ensure!(certificates.len() == 1, "{alice}");
        let serial = certificates[0]["serial"].as_str().context("no serial")?;
        ensure!(
            manager
                .cli
                .ok(&words("user inspect alice"))?
                .contains(serial)
        );
        for (line, text) in [
            (
                "user update alice --stack-add blog --stack-rm SHOP",
                "viewer role for blog",
            ),
            ("user update alice --role auditor", "has the auditor role"),
            ("user ls", "auditor"),
            ("user rm alice", "alice"),
        ] {
            let said = manager.cli.ok(&words(line))?;
            ensure!(said.contains(text), "{line}: {said}");
        }
        ensure!(manager.cli.ok(&words("user ls -q"))?.is_empty());
        Ok(())
    })
}

#[test]
fn a_restricted_socket_keeps_its_directory_and_changes_only_on_restart() -> Result<()> {
    local_scenario("restricted", |scene| {
        let (file, dir) = (scene.dir().join("daemon.json"), scene.dir().join("proxy"));
        let path = dir.join("docker.sock");
        let configure = |role: &str| {
            let settings = json!({"sockets": [{"path": path, "role": role}]});
            fs::write(&file, settings.to_string())
        };
        configure("discovery")?;
        let options = DaemonOptions {
            arguments: vec![format!("--config-file={}", file.display())],
            ..DaemonOptions::default()
        };
        let mut manager = Waxseal::start(scene, "manager", &options)?;
        manager.init(&[])?;
        let socket = Engine::new(&path);
        socket.call("GET", "/swarm", None)?.expect(403)?;
        socket.get("/services")?;
        ensure!(fs::metadata(&path)?.mode() & 0o777 == 0o660);
        configure("auditor")?;
        let pid = rustix::process::Pid::from_raw(manager.pid()?.try_into()?);
        rustix::process::kill_process(pid.context("no PID")?, rustix::process::Signal::HUP)?;
        eventually("the daemon asks for a restart", SOON, || {
            let log = fs::read_to_string(manager.log())?;
            ensure!(log.contains("changes to sockets take effect after the daemon restarts"));
            Ok(())
        })?;
        socket.get("/services")?;
        // An open directory behaves like a mount: it doesn't follow a replacement.
        let mounted = fs::File::open(&dir)?;
        manager.stop()?;
        ensure!(!path.exists());
        // Docker does this when a container mounts the missing socket.
        fs::create_dir(&path)?;
        manager.up()?;
        ensure!(mounted.metadata()?.ino() == fs::metadata(&dir)?.ino());
        socket.call("GET", "/services", None)?.expect(403)?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_context_works_with_both_clis_until_it_is_revoked() -> Result<()> {
    scenario("user-context", |scene| {
        let manager = manager(scene, "manager", DaemonOptions::default())?;
        let first = manager.add_user("alice", VIEWER)?;
        ensure!(fs::metadata(&first.archive)?.mode() & 0o777 == 0o600);
        works(&first)?;
        first.cli.ok(&["service", "ls"])?;
        // Without flags or variables, the current context applies. Only a user would be denied.
        manager.docker.ok(&["context", "use", &first.name])?;
        let mut plain = Command::new(&scene.machine().waxseal);
        plain.env_clear().args(["user", "ls"]);
        let said = run(
            plain.env("DOCKER_CONFIG", scene.dir().join("cli-config")),
            SOON,
        )?;
        ensure!(
            said.code == 1 && said.err().contains("viewer"),
            "{}",
            said.err()
        );
        // Revoking one certificate ends its stream and leaves the user's other context alone.
        let second = manager.user_context("alice", &[])?;
        let log = scene.dir().join("events");
        let mut events = first.docker.start(&["events", "--since", "1"], &[], &log)?;
        let create = ["secret", "create", "shop_key", "-"];
        manager.docker.ok_with_input(&create, b"x")?;
        eventually("the stream is open", SOON, || {
            ensure!(fs::read_to_string(&log)?.contains("shop_key"));
            Ok(())
        })?;
        ensure!(events.ended()?.is_none());
        let alice = manager.engine.get("/waxseal/v1/users/alice")?;
        let serial = alice["certificates"][0]["serial"].as_str();
        let prefix = &serial.context("no serial")?[..12];
        manager
            .cli
            .ok(&["user", "revoke", "alice", "--serial", prefix])?;
        events.wait(Duration::from_secs(5))?;
        fails_with(&first, "this certificate for user alice was revoked")?;
        ensure!(first.cli.fails(&["service", "ls"])?.contains("was revoked"));
        works(&second)?;
        // A new user with the same name doesn't inherit the certificates.
        manager.cli.ok(&["user", "rm", "alice"])?;
        works(&manager.add_user("alice", VIEWER)?)?;
        fails_with(&second, "user was removed")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_user_can_keep_the_key_and_use_a_new_host_immediately() -> Result<()> {
    scenario("user-csr", |scene| {
        let manager = manager(scene, "manager", DaemonOptions::default())?;
        works(&manager.add_user("alice", VIEWER)?)?;
        // These are the steps from the manual.
        let dir = scene.dir();
        fs::create_dir_all(dir.join("tls/docker"))?;
        let request = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj \
                       /CN=admin -keyout tls/docker/key.pem -out alice.csr";
        ensure!(tool(dir, request)?.code == 0);
        let [csr, tar] =
            ["alice.csr", "alice.tar"].map(|name| dir.join(name).display().to_string());
        let create = ["user", "context", "alice", "--csr", &csr, "-o", &tar];
        manager.cli.ok(&create)?;
        ensure!(tool(dir, "tar -rf alice.tar tls/docker/key.pem")?.code == 0);
        manager.docker.ok(&["context", "import", "own", &tar])?;
        manager.docker.with_context("own").ok(&["service", "ls"])?;
        let verify = format!(
            "openssl s_client -connect {}:2376 -CAfile ca.pem -cert cert.pem -key key.pem \
             -verify_return_error -verify_hostname swarm.test",
            manager.address
        );
        let files = extract(&manager.user_context("alice", &[])?)?;
        ensure!(tool(&files, &verify)?.err().contains("hostname mismatch"));
        manager.user_context("alice", &["--host", "Swarm.Test:443"])?;
        let verified = tool(&files, &verify)?;
        ensure!(verified.code == 0, "{}", verified.err());
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_expired_certificate_gets_an_explanation() -> Result<()> {
    scenario("user-expiry", |scene| {
        let clock = DaemonClock::new(scene, "manager", time::Duration::ZERO)?;
        let manager = manager(scene, "manager", clock.options())?;
        let lasting = manager.add_user("alice", VIEWER)?;
        let brief = manager.user_context("alice", &["--ttl", "10m"])?;
        works(&brief)?;
        clock.set(time::Duration::minutes(11))?;
        eventually("the certificate expires", SOON, || {
            fails_with(&brief, "this certificate for user alice expired")
        })?;
        works(&lasting)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nodes_and_users_cannot_pass_as_each_other() -> Result<()> {
    scenario("user-or-node", |scene| {
        let manager = manager(scene, "manager", DaemonOptions::default())?;
        let user = extract(&manager.add_user("root", &["--role", "admin"])?)?;
        let node = manager.data_root().join("swarm/certificates");
        for (dir, identity, port) in [
            (&user, "-cert cert.pem -key key.pem", 2377),
            (&node, "-cert swarm-node.crt -key swarm-node.key", 2376),
        ] {
            let address = manager.address;
            let line = format!("openssl s_client -ign_eof -connect {address}:{port} {identity}");
            let said = tool(dir, &line)?.err();
            ensure!(said.contains("alert unknown ca"), "port {port}: {said}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn followers_serve_users_but_locked_managers_and_workers_do_not() -> Result<()> {
    scenario("user-managers", |scene| {
        let options = [(); 3].map(|()| DaemonOptions::default().with_user_api(scene));
        let mut managers = Managers::with(scene, options.to_vec(), &["--autolock"])?;
        let (leader, follower) = (managers.leader(0)?, managers.followers()?[0]);
        let first = managers.nodes[leader].add_user("root", &["--role", "admin"])?;
        // The follower's certificate also covers its own address, which no context has used.
        let host = format!("tcp://{}:2376", managers.nodes[follower].address);
        let docker = &managers.nodes[leader].docker;
        let root = docker.over_tcp(&host, Some(&extract(&first)?));
        root.ok_with_input(&["secret", "create", "a", "-"], b"x")?;
        let is_rejected = || {
            let said = root.fails(&["secret", "ls"])?;
            ensure!(said.contains("tls: access denied"), "{said}");
            Ok(())
        };
        let key = managers.nodes[leader].unlock_key()?;
        let follower = &mut managers.nodes[follower];
        follower.restart()?;
        follower.reaches("locked")?;
        is_rejected()?;
        follower.unlock(&key)?;
        eventually("users are served", SOON, || root.ok(&["secret", "ls"]))?;
        let id = node_id(&follower.engine)?;
        let said = eventually("the follower is demoted", SOON, || {
            first.cli.ok(&["node", "demote", &id])
        })?;
        ensure!(said.contains("waxseal swarm rotate-keys"), "{said}");
        eventually("the worker rejects users", SOON, is_rejected)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn contexts_survive_a_root_rotation_but_not_a_restore_or_a_new_access_ca() -> Result<()> {
    scenario("user-rotation", |scene| {
        let mut old = manager(scene, "old", DaemonOptions::default())?;
        let alice = old.add_user("alice", VIEWER)?;
        old.docker.ok(&["swarm", "ca", "--rotate"])?;
        works(&alice)?;
        let [pass, backup] =
            ["pass", "backup"].map(|name| scene.dir().join(name).display().to_string());
        fs::write(&pass, "correct horse battery staple")?;
        old.cli
            .ok(&["backup", "create", "--passphrase-file", &pass, &backup])?;
        // After the backup, the CA is replaced. Both sides then reject each other.
        old.cli.ok(&["user", "rotate-ca", "--yes"])?;
        fails_with(&alice, "unknown authority")?;
        let said = alice.cli.run(&["service", "ls"])?.err();
        ensure!(said.contains("if the CA was replaced"), "{said}");
        // These are the manual's steps for renewing a context.
        let renewed = old.user_context("alice", &[])?;
        let archive = renewed.archive.display().to_string();
        old.docker.ok(&["context", "use", &renewed.name])?;
        old.docker.ok(&["context", "rm", "-f", &renewed.name])?;
        old.docker
            .ok(&["context", "import", &renewed.name, &archive])?;
        works(&renewed)?;
        let files = extract(&alice)?;
        let line = format!(
            "openssl s_client -ign_eof -connect {}:2376 -cert cert.pem -key key.pem",
            old.address
        );
        ensure!(tool(&files, &line)?.err().contains("alert unknown ca"));
        // The restore doesn't bring back the context that was valid in the backup.
        old.stop()?;
        let options = DaemonOptions {
            address: Some(old.address),
            ..DaemonOptions::default()
        };
        let new = Waxseal::start(scene, "new", &options.with_user_api(scene))?;
        let remote = new.remote();
        let restore = ["backup", "restore", "--passphrase-file", &pass, &backup];
        let addresses = ["--advertise-addr", &remote, "--listen-addr", &remote];
        let said = new.cli.ok(&[&restore[..], &addresses].concat())?;
        ensure!(said.contains("all user certificates are invalid"), "{said}");
        fails_with(&alice, "tls: access denied")?;
        let said = alice.cli.run(&["service", "ls"])?.err();
        ensure!(said.contains("restored from a backup"), "{said}");
        works(&new.user_context("alice", &[])?)?;
        fails_with(&alice, "unknown authority")
    })
}
