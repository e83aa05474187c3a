//! Tests `examples/mutual-tls.yml`, in which a client calls nginx and PostgreSQL, while the
//! certificates and the root change.

use std::{collections::BTreeSet, path::Path};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{Cli, EngineSwarm, Output, Scene, Waxseal, eventually, scenario};

use super::{
    SOON, bundle,
    files::{DIRECTORY, certificates, verify},
    leave, run_line,
};
use crate::installed::installed;

const RENEWALS: usize = 20;
const SERVICES: [&str; 3] = ["demo_web", "demo_db", "demo_client"];
/// The `openssl s_client` arguments for each server.
const SERVERS: [&str; 2] = ["-connect web:443", "-connect db:5432 -starttls postgres"];
/// How the client's log lines start when each server has accepted its certificate.
const ACCEPTED: [&str; 2] = [
    "nginx accepted CN=demo_client with serial ",
    "PostgreSQL accepted /CN=demo_client with serial ",
];

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nginx_and_postgresql_fail_no_handshake_through_renewals_and_a_rotation() -> Result<()> {
    scenario("identity-mtls", |scene| {
        let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
        let node = &swarm.managers.nodes[0];
        let stack = Stack::deploy(&swarm)?;
        stack.rejects_other_clients()?;
        let mut seen = Serials::default();
        stack.uses_new_certificates(&mut seen)?;
        // 1. Changing the lifetime renews all certificates. The next renewal is automatic.
        run_line(&node.cli, "identity update --lifetime 1m")?;
        stack.uses_new_certificates(&mut seen)?;
        stack.uses_new_certificates(&mut seen)?;
        run_line(&node.cli, "identity update --lifetime 72h")?;
        stack.uses_new_certificates(&mut seen)?;
        // 2. Request the remaining renewals.
        for _ in 3..RENEWALS {
            renew(node)?;
            stack.uses_new_certificates(&mut seen)?;
        }
        // 3. Replace the root.
        let old = bundle(node)?;
        rotate(scene, node)?;
        let new = bundle(node)?;
        ensure!(certificates(&new)?.len() == 1 && new != old, "{new}");
        stack.uses_new_certificates(&mut seen)?;
        for server in SERVERS {
            let leaf = certificates(&stack.presented_by(server)?)?;
            verify(&leaf, &new).context(server)?;
            ensure!(verify(&leaf, &old).is_err(), "{server} has the old root");
        }
        // 4. The servers still accept the client now that they trust only the new root.
        renew(node)?;
        stack.uses_new_certificates(&mut seen)?;
        let counts: Vec<usize> = seen.iter().map(BTreeSet::len).collect();
        ensure!(counts.iter().all(|count| *count > RENEWALS), "{counts:?}");
        let calls = stack.client_log("all")?.lines().count();
        println!("{calls} calls succeeded, with this many certificates: {counts:?}");
        for (service, id) in SERVICES.iter().zip([&stack.web, &stack.db, &stack.client]) {
            ensure!(container(&swarm, service)? == *id, "{service} was replaced");
        }
        leave(node)
    })
}

fn renew(node: &Waxseal) -> Result<()> {
    for service in SERVICES {
        node.cli.ok(&["identity", "renew", service])?;
    }
    Ok(())
}

/// Rotates the root, which can take longer than the time limit for ordinary commands.
fn rotate(scene: &Scene, node: &Waxseal) -> Result<()> {
    let log = scene.dir().join("rotate.log");
    let mut rotation = node.cli.start(&["identity", "rotate"], b"", &log)?;
    ensure!(rotation.wait(2 * SOON)?.success(), "{}", rotation.tail());
    Ok(())
}

fn container(swarm: &EngineSwarm, service: &str) -> Result<String> {
    Ok(swarm.containers(service, 1)?.remove(0).id)
}

/// The serial numbers that each server has presented, followed by those that each has accepted.
type Serials = [BTreeSet<String>; 4];

/// The example's containers.
struct Stack {
    docker: Cli,
    web: String,
    db: String,
    client: String,
}

impl Stack {
    /// Starts the servers, and then the client, so that even its first call must succeed.
    fn deploy(swarm: &EngineSwarm) -> Result<Stack> {
        let docker = swarm.engines[0].docker.clone();
        let image = installed("identity/image.tar", "tests/identity/install")?;
        docker.ok(&["import", &image.to_string_lossy(), "debian-servers:1"])?;
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let [example, changes] = ["../examples/mutual-tls.yml", "identity/debian.yml"]
            .map(|file| format!("--compose-file={}", tests.join(file).display()));
        let deploy = ["stack", "deploy", "--resolve-image=never"];
        swarm
            .docker()
            .ok(&[&deploy[..], &[&example, &changes, "demo"]].concat())?;
        let mut stack = Stack {
            docker,
            web: container(swarm, "demo_web")?,
            db: container(swarm, "demo_db")?,
            client: String::new(),
        };
        for server in SERVERS {
            eventually(server, SOON, || stack.presented_by(server))?;
        }
        eventually("PostgreSQL accepts logins", SOON, || {
            let login = stack.shell(&stack.db, "psql -U demo_client -c '' postgres")?;
            ensure!(login.code == 0, "{}", login.err());
            Ok(())
        })?;
        run_line(swarm.docker(), "service scale --detach demo_client=1")?;
        stack.client = container(swarm, "demo_client")?;
        Ok(stack)
    }

    fn shell(&self, container: &str, script: &str) -> Result<Output> {
        self.docker.run(&["exec", container, "sh", "-c", script])
    }

    /// Checks that the servers reject a client without a certificate, and another service.
    fn rejects_other_clients(&self) -> Result<()> {
        let own = format!("{DIRECTORY}/tls.pem");
        let curl = format!("curl -sS --fail-with-body --cacert {DIRECTORY}/ca.crt https://web/");
        let psql = format!(
            "psql -c '' 'host=db user=demo_client dbname=postgres sslmode=verify-full \
             sslrootcert={DIRECTORY}/ca.crt'"
        );
        for (script, expected) in [
            (curl.clone(), "No required SSL certificate was sent"),
            (format!("{curl} --cert {own}"), "403 Forbidden"),
            (psql.clone(), "requires a valid client certificate"),
            (
                format!("PGSSLCERT={own} PGSSLKEY={own} {psql}"),
                "certificate authentication failed",
            ),
        ] {
            let output = self.shell(&self.db, &script)?;
            let text = output.out() + &output.err();
            ensure!(
                output.code != 0 && text.contains(expected),
                "{script}: {text}"
            );
        }
        Ok(())
    }

    /// Returns the serial number of a server's certificate on one line, followed by the PEM.
    fn presented_by(&self, server: &str) -> Result<String> {
        let script = format!("openssl s_client {server} | openssl x509 -serial");
        let output = self.shell(&self.web, &script)?;
        ensure!(output.code == 0, "{}", output.err());
        Ok(output.out())
    }

    /// Returns the last lines of the client's log. Fails if they show a failed call.
    fn client_log(&self, lines: &str) -> Result<String> {
        let log = self.docker.run(&["logs", "--tail", lines, &self.client])?;
        ensure!(log.code == 0 && log.err().is_empty(), "{}", log.err());
        Ok(log.out())
    }

    /// Waits until both servers present a new certificate and have accepted a new one from the
    /// client. Adds the serial numbers to `seen`.
    fn uses_new_certificates(&self, seen: &mut Serials) -> Result<()> {
        let (presented, accepted) = seen.split_at_mut(SERVERS.len());
        for (server, seen) in SERVERS.iter().zip(presented) {
            eventually(format!("a new certificate from {server}"), SOON, || {
                let text = self.presented_by(server)?;
                let serial = text.lines().next().context("no serial number")?;
                ensure!(seen.insert(serial.to_owned()), "it still has {serial}");
                Ok(())
            })?;
        }
        for (prefix, seen) in ACCEPTED.iter().zip(accepted) {
            eventually(format!("{prefix}that is new"), SOON, || {
                let log = self.client_log("2")?;
                let serial = log.lines().find_map(|line| line.strip_prefix(prefix));
                let serial = serial.with_context(|| log.clone())?;
                ensure!(seen.insert(serial.to_owned()), "it still sees {serial}");
                Ok(())
            })?;
        }
        Ok(())
    }
}
