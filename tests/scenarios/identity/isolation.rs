//! Tests that an identity is available only to its own task, and useful only among services.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{DaemonOptions, EngineSwarm, Waxseal, eventually, require, run, scenario};

use super::{
    CONTAINER, NATIVE, SOON, create,
    files::{DIRECTORY, Files, directory},
    leave, node_directory, replacement, run_line, running_task, spiffe_id,
};

/// A script that prints each of its arguments that it can read, and whether it can change its
/// identity directory.
const READ: &str = "for file; do cat \"$file\" >/dev/null 2>&1 && echo \"$file\"; done; \
                    (echo >/run/secrets/identity/new) 2>/dev/null && echo writable; \
                    echo \"$SPIFFE_ENDPOINT_SOCKET\"; echo end; exec sleep 1000";

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_task_sees_only_its_own_identity() -> Result<()> {
    scenario("identity-own", |scene| {
        // Only the daemon's own permissions should keep users out of its directories.
        fs::set_permissions(scene.dir(), fs::Permissions::from_mode(0o755))?;
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let node = &swarm.managers.nodes[0];
        // 1. Find every path to the keys of two tasks. Anyone who reaches these keys can read them.
        let own = format!("{DIRECTORY}/tls.key");
        let mut paths = vec![own.clone()];
        for (name, command) in [("first", NATIVE), ("second", CONTAINER)] {
            create(node, name, "", &command)?;
            let task = running_task(node, name)?;
            let stored = node_directory(node, &task).join("files");
            for key in [&stored, &directory(task.pid)].map(|dir| dir.join("tls.key")) {
                ensure!(fs::metadata(&key)?.mode() & 0o777 == 0o444);
                paths.push(key.display().to_string());
            }
            paths.push(format!("{DIRECTORY}/../../{}/files/tls.key", task.id));
        }
        // 2. A native task without root, and a container with root, can read only their own key.
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        for (name, image, user) in [("native", "host", 65534), ("container", "bb:1", 0)] {
            let command = [&[image, "sh", "-c", READ, "sh"], &paths[..]].concat();
            create(node, name, &format!("--user {user}"), &command)?;
            let task = running_task(node, name)?;
            let expected = format!("{own}\nunix://{DIRECTORY}/api.sock\nend");
            let output = output_of(node, name)?;
            ensure!(output == expected, "{name}: {output}");
            ensure!(Files::read(task.pid)?.has_name(&spiffe_id(node, name)?));
            let key = fs::metadata(directory(task.pid).join("tls.key"))?;
            ensure!((key.uid(), key.mode() & 0o777) == (user, 0o400), "{key:?}");
        }
        // 3. Without the label, a task has no key.
        for name in ["native", "container"] {
            let old = running_task(node, name)?;
            let update = "service update --detach --no-resolve-image --label-rm waxseal.identity";
            run_line(&node.docker, &format!("{update} {name}"))?;
            let task = replacement(node, name, &old)?;
            ensure!(!directory(task.pid).join("tls.key").exists(), "{name}");
        }
        leave(node)
    })
}

/// Waits for a service's script to finish, and returns its output.
fn output_of(node: &Waxseal, service: &str) -> Result<String> {
    eventually(format!("the output of {service}"), SOON, || {
        let text = node.docker.ok(&["service", "logs", "--raw", service])?;
        ensure!(text.ends_with("end"), "{text}");
        Ok(text)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_service_cannot_pass_as_a_node_or_a_user() -> Result<()> {
    scenario("identity-ports", |scene| {
        let options = DaemonOptions::default().with_user_api(scene);
        let node = Waxseal::start(scene, "node", &options)?;
        node.init(&[])?;
        // The service has the name of an administrator.
        node.add_user("root", &["--role", "admin"])?;
        create(&node, "root", "", &NATIVE)?;
        let files = directory(running_task(&node, "root")?.pid);
        for port in [2377, 2376] {
            let mut command = Command::new(require("openssl", "openssl")?);
            command.args(["s_client", "-ign_eof", "-connect"]);
            command.arg(format!("{}:{port}", node.address));
            command.arg("-cert").arg(files.join("tls.pem"));
            let error = run(&mut command, SOON).context(port)?.err();
            ensure!(error.contains("alert unknown ca"), "port {port}: {error}");
        }
        leave(&node)
    })
}
