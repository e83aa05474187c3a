//! Tests the daemon's signal handling and listen addresses.

use std::{fs, process::Command, time::Duration};

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use waxseal_tests::{
    DaemonOptions, NetworkNamespace, Scene, Waxseal, eventually, require, run, scenario,
};

const SOON: Duration = Duration::from_secs(10);

fn send(daemon: &Waxseal, signal: Signal) -> Result<()> {
    let pid = Pid::from_raw(daemon.pid()?.cast_signed());
    Ok(kill_process(pid.expect("it runs"), signal)?)
}

/// Sends a signal, and waits for a new log message that contains `text`.
fn logs_after(daemon: &Waxseal, signal: Signal, text: &str) -> Result<()> {
    let start = fs::read(daemon.log())?.len();
    send(daemon, signal)?;
    eventually(format!("the log says {text:?}"), SOON, || {
        let log = String::from_utf8_lossy(&fs::read(daemon.log())?[start..]).into_owned();
        ensure!(log.contains(text), "{}", daemon.tail());
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_manager_survives_signals_and_reads_its_configuration_again() -> Result<()> {
    scenario("signals", |scene| {
        let file = scene.dir().join("daemon.json");
        fs::write(&file, r#"{"labels": ["rack=1"]}"#)?;
        let options = DaemonOptions {
            arguments: vec!["--config-file".into(), file.display().to_string()],
            ..DaemonOptions::default()
        };
        let mut node = Waxseal::start(scene, "node", &options)?;
        node.init(&["--autolock"])?;
        let key = node.unlock_key()?;
        let labels = |node: &Waxseal| node.docker.ok(&["info", "-f", "{{.Labels}}"]);
        let seen = || {
            let format = "{{index .Description.Engine.Labels \"rack\"}}";
            let words = ["node", "inspect", "self", "-f", format];
            node.docker.ok(&words)
        };
        // 1. An invalid configuration is reported and changes nothing.
        for broken in [
            r#"{"labels": ["#,
            r#"{"bip": "x"}"#,
            r#"{"data-root": "/x"}"#,
        ] {
            fs::write(&file, broken)?;
            logs_after(&node, Signal::HUP, "failed to reload the configuration")?;
            ensure!(labels(&node)? == "[rack=1]");
        }
        // 2. Reloadable settings are applied, and the others are named in the log.
        fs::write(&file, r#"{"labels": ["rack=2"], "tls12": true}"#)?;
        logs_after(
            &node,
            Signal::HUP,
            "changes to tls12 take effect after the daemon restarts",
        )?;
        ensure!(labels(&node)? == "[rack=2]");
        eventually("managers know the label", SOON, || {
            let seen = seen()?;
            ensure!(seen == "2", "{seen}");
            Ok(())
        })?;
        // 3. Other signals do no harm.
        logs_after(&node, Signal::USR1, "agent status")?;
        for signal in [Signal::USR2, Signal::ALARM, Signal::PIPE, Signal::XFSZ] {
            send(&node, signal)?;
        }
        node.reaches("active")?;
        // 4. A locked daemon also reloads its configuration.
        node.restart()?;
        node.reaches("locked")?;
        fs::write(&file, r#"{"labels": ["rack=3"], "tls12": true}"#)?;
        send(&node, Signal::HUP)?;
        eventually("the label changed", SOON, || {
            ensure!(labels(&node)? == "[rack=3]");
            Ok(())
        })?;
        node.reaches("locked")?;
        node.unlock(&key)?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn native_tasks_follow_the_clusters_limit_and_a_reload() -> Result<()> {
    scenario("native-limit", |scene| {
        let file = scene.dir().join("daemon.json");
        fs::write(&file, "{}")?;
        let options = DaemonOptions {
            arguments: vec!["--config-file".into(), file.display().to_string()],
            ..DaemonOptions::default()
        };
        let node = Waxseal::start(scene, "node", &options)?;
        node.init(&[])?;
        let shows = |service: &str, text: &str| {
            eventually(format!("{service} shows {text:?}"), SOON, || {
                let tasks = node.docker.ok(&["service", "ps", "--no-trunc", service])?;
                ensure!(tasks.contains(text), "{tasks}");
                Ok(())
            })
        };
        let create = |name: &str, user: &str| {
            node.cli.ok_line(&format!(
                "service create --detach --name {name} --user {user} --stop-signal KILL -- sleep 1000"
            ))
        };
        // 1. The limit survives Docker's update. Only the node itself checks the group.
        node.cli.ok_line("swarm update --native-tasks nonroot")?;
        node.docker
            .ok(&["swarm", "update", "--task-history-limit", "4"])?;
        create("root", "0")?;
        create("group", "1234:0")?;
        shows("root", "the cluster's --native-tasks limit")?;
        shows("group", "with the root group")?;
        // 2. The node's stricter setting applies after a reload.
        fs::write(&file, r#"{"native-tasks": "off"}"#)?;
        logs_after(&node, Signal::HUP, "changed: native-tasks")?;
        shows("root", "native tasks (image host) not supported")?;
        node.cli.ok_line("swarm update --native-tasks any")?;
        create("user", "1234:5")?;
        shows("user", "native tasks (image host) not supported")?;
        // 3. Without either limit, the task runs.
        fs::write(&file, "{}")?;
        logs_after(&node, Signal::HUP, "changed: native-tasks")?;
        eventually("the task runs", SOON, || {
            let words = ["service", "ps", "--format", "{{.CurrentState}}", "root"];
            let state = node.docker.ok(&words)?;
            ensure!(state.starts_with("Running"), "{state}");
            Ok(())
        })?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Starts a daemon in its own network namespace.
fn inside(scene: &Scene, network: &NetworkNamespace, name: &str) -> Result<Waxseal> {
    let options = DaemonOptions {
        wrapper: network.enter(),
        ..DaemonOptions::default()
    };
    Waxseal::start(scene, name, &options)
}

fn ip(network: &NetworkNamespace, words: &str) -> Result<()> {
    let enter = network.enter();
    let mut command = Command::new(&enter[0]);
    command.args(&enter[1..]).arg(require("ip", "iproute2")?);
    let output = run(command.args(words.split(' ')), SOON)?;
    ensure!(output.code == 0, "ip {words}: {}", output.err());
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_cluster_is_joined_where_it_says_that_it_is() -> Result<()> {
    scenario("addresses", |scene| {
        let network = NetworkNamespace::new(scene)?;
        for words in [
            "link add lan0 type veth peer name lan1",
            "link set lan1 up",
            "link set lan0 up",
            "addr add 192.0.2.1/24 dev lan0",
            "addr add 2001:db8::1/64 dev lan0 nodad",
            // Create the bridge as Docker Engine does.
            "link add docker0 type bridge",
            "addr add 172.17.0.1/16 dev docker0",
            "link set docker0 up",
        ] {
            ip(&network, words)?;
        }
        let manager = inside(scene, &network, "manager")?;
        let worker = inside(scene, &network, "worker")?;
        for (words, address) in [
            (&[][..], "192.0.2.1:2377"),
            (&["--advertise-addr", "2001:db8::1"], "[2001:db8::1]:2377"),
            (&["--advertise-addr", "lan0"], "192.0.2.1:2377"),
        ] {
            manager
                .docker
                .ok(&[&["swarm", "init"][..], words].concat())?;
            let said = manager.docker.ok(&["swarm", "join-token", "worker"])?;
            ensure!(said.contains(address), "{said}");
            let token = manager.worker_token()?;
            worker
                .docker
                .ok(&["swarm", "join", "--token", &token, address])?;
            worker.docker.ok(&["swarm", "leave"])?;
            manager.docker.ok(&["swarm", "leave", "--force"])?;
        }
        Ok(())
    })
}

/// A Python script that runs a command under a seccomp filter. The filter makes `memfd_secret`
/// (system call 447) fail with `ENOSYS`, as it does on older kernels. Without arguments, the script
/// checks whether the call works.
const WITHOUT_MEMFD_SECRET: &str = r#"
import ctypes, os, struct, sys
libc = ctypes.CDLL(None)
if len(sys.argv) == 1:
    sys.exit(libc.syscall(447, 0) < 0)
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, 447), (0x06, 0, 0, 0x50026), (0x06, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
assert libc.prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code))) == 0
os.execv(sys.argv[1], sys.argv[1:])
"#;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_manager_reports_a_kernel_without_memfd_secret() -> Result<()> {
    scenario("no-memfd-secret", |scene| {
        let python = require("python3", "python3")?.display().to_string();
        let wrapper = [&python, "-c", WITHOUT_MEMFD_SECRET];
        let options = DaemonOptions {
            wrapper: wrapper.map(str::to_owned).to_vec(),
            ..DaemonOptions::default()
        };
        let mut node = Waxseal::start(scene, "old-kernel", &options)?;
        node.init(&[])?;
        let create = ["secret", "create", "kept", "-"];
        node.docker.ok_with_input(&create, b"value")?;
        let finding = node.finds("memory_unprotected")?.to_string();
        ensure!(finding.contains("secretmem.enable=1"), "{finding}");
        node.stop()?;

        let options = DaemonOptions {
            data_root: Some(node.data_root().to_owned()),
            address: Some(node.address),
            ..DaemonOptions::default()
        };
        let node = Waxseal::start(scene, "new-kernel", &options)?;
        node.reaches("active")?;
        // The finding clears only if this machine's kernel has the system call.
        if run(Command::new(&python).args(&wrapper[1..]), SOON)?.code == 0 {
            node.clears("memory_unprotected")?;
        } else {
            node.finds("memory_unprotected")?;
        }
        ensure!(node.secret_names()? == ["kept"]);
        Ok(())
    })
}
