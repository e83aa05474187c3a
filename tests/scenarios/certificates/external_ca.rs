//! Tests operator-supplied roots that cfssl signs with, or that stay offline above an intermediate.

use std::{
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use waxseal_tests::{DaemonClock, Running, Scene, Waxseal, eventually, require, run, scenario};

const LIMIT: Duration = Duration::from_secs(20);
const SOON: Duration = Duration::from_secs(40);
/// A ten-year lifetime, which is typical for an operator's root.
const DAYS: &str = "3650";
const CONFIG: &str = r#"{"signing": {
    "default": {
        "usages": ["digital signature", "key encipherment", "server auth", "client auth"],
        "expiry": "2160h", "backdate": "1h"
    },
    "profiles": {"CA": {
        "usages": ["cert sign", "crl sign"], "expiry": "43800h", "backdate": "1h",
        "ca_constraint": {"is_ca": true}, "allowed_extensions": ["2.5.29.19"]
    }}
}}"#;

/// Runs a shell script in a directory.
pub(super) fn shell(directory: &Path, script: &str) -> Result<String> {
    require("openssl", "openssl")?;
    let made = run(
        Command::new("sh")
            .args(["-ec", script])
            .current_dir(directory),
        LIMIT,
    )?;
    ensure!(made.code == 0, "{script}: {}", made.err());
    Ok(made.out())
}

/// Generates a root and its key as `root.pem` and `root.key`.
pub(super) fn root(directory: &Path, subject: &str) -> Result<()> {
    fs::create_dir_all(directory)?;
    shell(
        directory,
        &format!(
            "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out root.key
             openssl req -x509 -days {DAYS} -key root.key -subj {subject} -out root.pem \
                -addext keyUsage=critical,keyCertSign,cRLSign"
        ),
    )?;
    Ok(())
}

/// A cfssl server that signs with the root in a directory, and requires a member's client
/// certificate.
struct Cfssl {
    directory: PathBuf,
    port: u16,
    running: Option<Running>,
}

impl Cfssl {
    fn new(directory: &Path) -> Result<Cfssl> {
        fs::write(directory.join("config.json"), CONFIG)?;
        fs::write(directory.join("names"), "subjectAltName=IP:127.0.0.1")?;
        shell(
            directory,
            &format!(
                "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                    -keyout tls.key -subj /CN=cfssl -out tls.csr
                 openssl x509 -req -in tls.csr -CA root.pem -CAkey root.key -CAcreateserial \
                    -days {DAYS} -extfile names -out tls.pem"
            ),
        )?;
        fs::copy(directory.join("root.pem"), directory.join("callers.pem"))?;
        let port = TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port();
        Ok(Cfssl {
            directory: directory.to_owned(),
            port,
            running: None,
        })
    }

    fn start(&mut self) -> Result<()> {
        let program = require("cfssl", "golang-cfssl")?;
        let script = format!(
            "cd '{}' && exec '{}' serve -address 127.0.0.1 -port {} -ca root.pem -ca-key root.key \
             -config config.json -tls-cert tls.pem -tls-key tls.key -mutual-tls-ca callers.pem",
            self.directory.display(),
            program.display(),
            self.port
        );
        let words = ["sh", "-c", &script].map(str::to_owned);
        self.running = Some(Running::start(&words, &[], &self.directory.join("log"))?);
        eventually("cfssl listens", LIMIT, || {
            std::net::TcpStream::connect(("127.0.0.1", self.port))?;
            Ok(())
        })
    }

    /// Also accepts clients that have certificates from this root.
    fn also_serves(&self, root: &str) -> Result<()> {
        let callers = self.directory.join("callers.pem");
        let known = fs::read_to_string(&callers)?;
        Ok(fs::write(
            callers,
            format!("{}\n{}\n", known.trim(), root.trim()),
        )?)
    }

    fn stop(&mut self) -> Result<()> {
        let mut running = self.running.take().context("cfssl does not run")?;
        running.kill()?;
        Ok(())
    }

    fn option(&self) -> String {
        format!(
            "protocol=cfssl,url=https://127.0.0.1:{}/api/v1/cfssl/sign",
            self.port
        )
    }

    /// Returns the number of certificates that cfssl has signed.
    fn signed(&self) -> Result<usize> {
        let log = fs::read_to_string(self.directory.join("log"))?;
        Ok(log.matches("signed certificate with serial number").count())
    }
}

/// Runs `waxseal swarm init` with the operator's certificate and key.
pub(super) fn init(manager: &Waxseal, cert: &Path, key: &Path) -> Result<()> {
    let remote = manager.remote();
    let (cert, key) = (cert.display().to_string(), key.display().to_string());
    let words = [
        "swarm",
        "init",
        "--listen-addr",
        &remote,
        "--advertise-addr",
        &remote,
    ];
    let brought = ["--ca-cert", &cert, "--ca-key", &key];
    manager.cli.ok(&[&words[..], &brought[..]].concat())?;
    Ok(())
}

pub(super) fn certificate(node: &Waxseal) -> PathBuf {
    node.data_root().join("swarm/certificates/swarm-node.crt")
}

/// Waits until `count` nodes are ready and have certificates from the current signer.
pub(super) fn are_ready(manager: &Waxseal, count: usize) -> Result<()> {
    eventually(format!("{count} nodes are ready"), SOON, || {
        let rows = manager
            .docker
            .ok(&["node", "ls", "--format", "{{.Status}} {{.TLSStatus}}"])?;
        let ready = rows.lines().filter(|row| *row == "Ready Ready").count();
        ensure!(ready == count, "{rows}");
        Ok(())
    })
}

/// Waits until `docker info` warns about the CA, or stops warning if `down` is false.
pub(super) fn is_shown_down(manager: &Waxseal, down: bool) -> Result<()> {
    eventually(format!("the CA is shown as down: {down}"), SOON, || {
        let info = manager.engine.get("/info")?;
        let text = info["Warnings"].to_string();
        let warns = text.contains("no certificates have been signed since");
        ensure!(warns == down, "{text}");
        let swarm = manager.engine.get("/swarm")?;
        ensure!(swarm["SignerTrouble"].is_null() != down, "{swarm}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn cfssl_signs_with_the_operators_root_and_the_key_leaves_the_cluster() -> Result<()> {
    scenario("cfssl", |scene| {
        let directory = scene.dir().join("ca");
        root(&directory, "/CN=operator")?;
        let cert = directory.join("root.pem");
        let manager = scene.waxseal("manager")?;
        init(&manager, &cert, &directory.join("root.key"))?;
        let mut cfssl = Cfssl::new(&directory)?;

        // 1. If the external CA is unreachable, the cluster keeps the key.
        let brought = cert.display().to_string();
        let external = cfssl.option();
        let rotate = ["swarm", "ca", "--rotate", "--detach", "--ca-cert", &brought];
        let handed = [&rotate[..], &["--external-ca", &external]].concat();
        let refused = manager.docker.run(&handed)?;
        let text = "there must be at least one valid, reachable external CA";
        ensure!(refused.err().contains(text), "{}", refused.err());

        // 2. Once the external CA responds, the cluster drops its copy of the key.
        cfssl.start()?;
        manager.docker.ok(&handed)?;
        let worker = scene.waxseal("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 2)?;
        ensure!(cfssl.signed()? == 1, "{} signed", cfssl.signed()?);

        // 3. While the CA is down, a renewal waits, members keep working, and a warning is shown.
        //    Everything recovers when it is back.
        cfssl.stop()?;
        let node = worker.engine.get("/info")?["Swarm"]["NodeID"].clone();
        let node = node.as_str().context("a node id")?.to_owned();
        let before = fs::read(certificate(&worker))?;
        // Use the API, because the CLI command would wait for the renewal.
        let renew = format!("/waxseal/v1/nodes/{node}/renew");
        let asked = manager.engine.call("POST", &renew, None)?;
        ensure!(
            asked.status.is_success(),
            "{}: {:?}",
            asked.status,
            asked.message()
        );
        is_shown_down(&manager, true)?;
        are_ready(&manager, 2)?;
        manager.finds("external_ca_failing")?;
        cfssl.start()?;
        manager.clears("external_ca_failing")?;
        is_shown_down(&manager, false)?;
        eventually("the worker has renewed", SOON, || {
            ensure!(fs::read(certificate(&worker))? != before, "as before");
            Ok(())
        })?;
        worker.docker.ok(&["swarm", "leave"])?;
        manager.docker.ok(&["swarm", "leave", "--force"])?;
        cfssl.stop()
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nodes_recover_after_an_external_ca_was_down_until_they_expired() -> Result<()> {
    scenario("external-expired", |scene| {
        let directory = scene.dir().join("ca");
        root(&directory, "/CN=operator")?;
        let cert = directory.join("root.pem");
        let clock = DaemonClock::new(scene, "all", time::Duration::ZERO)?;
        let mut manager = Waxseal::start(scene, "manager", &clock.options())?;
        init(&manager, &cert, &directory.join("root.key"))?;
        let mut cfssl = Cfssl::new(&directory)?;
        cfssl.start()?;
        manager.docker.ok_line(&format!(
            "swarm ca --rotate --detach --ca-cert {} --external-ca {}",
            cert.display(),
            cfssl.option()
        ))?;
        let mut worker = Waxseal::start(scene, "worker", &clock.options())?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 2)?;
        cfssl.stop()?;
        worker.stop()?;
        manager.stop()?;
        // By then, the root is about to expire too.
        clock.set(time::Duration::days(3600))?;
        manager.up()?;
        eventually("the manager leads and warns about the root", SOON, || {
            manager.docker.ok_line("secret ls")?;
            let warnings = manager.engine.get("/info")?["Warnings"].to_string();
            ensure!(warnings.contains("external CA's new root"), "{warnings}");
            Ok(())
        })?;
        manager.cli.ok_line("ca rotate --detach")?;
        are_ready(&manager, 1)?;
        worker.up()?;
        are_ready(&manager, 2)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_that_cannot_follow_a_replaced_root_does_not_stay_ready() -> Result<()> {
    scenario("replaced-root", |scene| {
        let directory = scene.dir().join("ca");
        root(&directory, "/CN=operator")?;
        shell(
            &directory,
            "openssl x509 -in root.pem -key root.key -days 2 -out short.pem",
        )?;
        let clock = DaemonClock::new(scene, "manager", time::Duration::ZERO)?;
        let manager = Waxseal::start(scene, "manager", &clock.options())?;
        init(
            &manager,
            &directory.join("short.pem"),
            &directory.join("root.key"),
        )?;
        let engine = scene.dockerd("engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 2)?;
        clock.set(time::Duration::days(3))?;
        manager.cli.ok_line("ca rotate --detach")?;
        eventually("the engine is told to join again", SOON * 2, || {
            let nodes = manager.cli.ok_line("node ls")?;
            ensure!(nodes.contains("docker swarm leave"), "{nodes}");
            Ok(())
        })
    })
}

/// Strictly verifies a node's chain against a root file with `openssl`.
pub(super) fn verifies(root: &Path, chain: &Path) -> Result<()> {
    let (root, chain) = (root.display(), chain.display());
    let directory = Path::new("/");
    let verify = format!(
        "openssl verify -x509_strict -purpose sslclient -CAfile '{root}' -untrusted '{chain}' \
         '{chain}'"
    );
    shell(directory, &verify).map(drop)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_root_rotates_to_an_external_ca_and_away_from_it() -> Result<()> {
    scenario("external-rotation", |scene| {
        let directory = scene.dir().join("ca");
        root(&directory, "/CN=operator")?;
        let brought = directory.join("root.pem");
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let worker = scene.waxseal("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        let engine = scene.dockerd("engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 3)?;
        let chains = [
            certificate(&manager),
            certificate(&worker),
            engine.dir().join("data/swarm/certificates/swarm-node.crt"),
        ];
        let trusted = || manager.docker.ok(&["swarm", "ca"]);
        let founding = trusted()?;
        fs::write(directory.join("founding.pem"), &founding)?;

        // 1. Rotate from the cluster's own root to a root that cfssl holds. cfssl signs for all
        //    nodes.
        let mut cfssl = Cfssl::new(&directory)?;
        cfssl.also_serves(&founding)?;
        cfssl.start()?;
        let path = brought.display().to_string();
        let external = cfssl.option();
        let rotate = ["swarm", "ca", "--rotate", "--quiet"];
        let to_external = ["--ca-cert", &path, "--external-ca", &external];
        manager.docker.ok(&[&rotate[..], &to_external].concat())?;
        ensure!(trusted()?.trim() == fs::read_to_string(&brought)?.trim());
        are_ready(&manager, 3)?;
        ensure!(cfssl.signed()? >= 3, "{} signed", cfssl.signed()?);
        for chain in &chains {
            verifies(&brought, chain)?;
            verifies(&directory.join("founding.pem"), chain)?;
        }

        // 2. An external CA whose TLS certificate comes from another root is rejected.
        let other = scene.dir().join("other");
        root(&other, "/CN=other")?;
        let mut another = Cfssl::new(&other)?;
        another.also_serves(&fs::read_to_string(&brought)?)?;
        another.start()?;
        let option = another.option();
        let refused = (manager.docker).fails(&["swarm", "update", "--external-ca", &option])?;
        ensure!(refused.contains("wasn't issued by the root"), "{refused}");

        // 3. Rotate to that CA and its root, after the first one was shut down.
        cfssl.stop()?;
        let (mut cfssl, brought) = (another, other.join("root.pem"));
        manager.cli.ok_line(&format!(
            "ca rotate --compromised --cert {} --external-ca-url {}",
            brought.display(),
            option.trim_start_matches("protocol=cfssl,url=")
        ))?;
        ensure!(trusted()?.trim() == fs::read_to_string(&brought)?.trim());
        are_ready(&manager, 3)?;

        // 4. Rotate back to an internal root. cfssl cross-signs it, and is then no longer used.
        manager.docker.ok(&rotate)?;
        let own = scene.dir().join("own.pem");
        fs::write(&own, trusted()?)?;
        are_ready(&manager, 3)?;
        for chain in &chains {
            verifies(&own, chain)?;
            verifies(&brought, chain)?;
        }
        cfssl.stop()?;
        let late = scene.waxseal("late")?;
        late.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 4)
    })
}

/// Generates intermediate CAs under one root, each with a key and a certificate.
pub(super) fn intermediates(directory: &Path) -> Result<()> {
    root(directory, "/CN=offline")?;
    fs::write(
        directory.join("ca.ext"),
        "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign,cRLSign\n\
         subjectKeyIdentifier=hash\nauthorityKeyIdentifier=keyid\n",
    )?;
    for name in ["ours", "theirs", "next"] {
        shell(
            directory,
            &format!(
                "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                    -keyout {name}.key -subj /CN={name} -out {name}.csr
                 openssl x509 -req -in {name}.csr -CA root.pem -CAkey root.key -CAcreateserial \
                    -days {DAYS} -extfile ca.ext -out {name}.pem
                 cat {name}.pem root.pem > {name}-chain.pem"
            ),
        )?;
    }
    Ok(())
}

/// Checks that a manager rejects a manager certificate forged by another CA under the same root.
fn stranger(
    scene: &Scene,
    manager: &Waxseal,
    directory: &Path,
    own: &str,
    other: &str,
) -> Result<()> {
    let cluster = manager.engine.get("/swarm")?["ID"].clone();
    let cluster = cluster.as_str().context("a cluster id")?;
    let node = manager.engine.get("/info")?["Swarm"]["NodeID"].clone();
    let node = node.as_str().context("a node id")?;
    fs::write(
        directory.join("leaf.ext"),
        "basicConstraints=critical,CA:FALSE\nextendedKeyUsage=serverAuth,clientAuth\n\
         keyUsage=critical,digitalSignature\n",
    )?;
    let call = |ca: &str, serial: &str, client: &str| -> Result<String> {
        shell(
            directory,
            &format!(
                "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                    -keyout leaf.key -subj /O={cluster}/OU=swarm-manager/CN={node} -out leaf.csr
                 openssl x509 -req -in leaf.csr -CA {ca}.pem -CAkey {ca}.key -set_serial 0x{serial} \
                    -days 30 -extfile leaf.ext -out leaf.pem
                 {client} -connect {remote} -CAfile root.pem -alpn h2 \
                    -cert leaf.pem -key leaf.key -cert_chain {ca}.pem -servername swarm-manager \
                    2>&1 || true",
                remote = manager.remote()
            ),
        )
    };
    // The same certificate from the cluster's own CA passes the handshake, so the issuer is what
    // matters.
    let accepted = call(own, "1234", "(sleep 1; echo) | openssl s_client")?;
    ensure!(!accepted.contains("alert"), "{accepted}");

    // In TLS 1.3, the alert follows the client's handshake, so read until the manager disconnects.
    let foreign = call(other, "1234", "openssl s_client -ign_eof")?;
    ensure!(foreign.contains("alert"), "{foreign}");
    eventually("the manager logs the reason", LIMIT, || {
        let log = fs::read_to_string(manager.log())?;
        let logged = scene.dir().display();
        ensure!(log.contains("ForeignIssuer"), "{logged} does not say why");
        Ok(())
    })?;
    // Not even that CA can reuse a recorded serial number for another key.
    let serial = format!(
        "$(openssl x509 -noout -serial -in '{}' | cut -d= -f2)",
        certificate(manager).display()
    );
    let copied = call(own, &serial, "openssl s_client -ign_eof")?;
    ensure!(copied.contains("alert"), "{copied}");
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_intermediate_signs_and_others_below_its_root_make_no_members() -> Result<()> {
    scenario("intermediate", |scene| {
        let directory = scene.dir().join("ca");
        intermediates(&directory)?;
        let manager = scene.waxseal("manager")?;
        init(
            &manager,
            &directory.join("ours-chain.pem"),
            &directory.join("ours.key"),
        )?;
        // The daemon was never given the root's key, and works without it.
        fs::rename(directory.join("root.key"), directory.join("root.away"))?;
        let worker = scene.waxseal("worker")?;
        let token = manager.worker_token()?;
        worker.join(&token, &manager.remote())?;
        let engine = scene.dockerd("engine")?;
        engine.join(&token, &manager.remote())?;
        are_ready(&manager, 3)?;
        let chains = [
            certificate(&manager),
            certificate(&worker),
            engine.dir().join("data/swarm/certificates/swarm-node.crt"),
        ];
        let top = directory.join("root.pem");
        for chain in &chains {
            verifies(&top, chain)?;
        }
        stranger(scene, &manager, &directory, "ours", "theirs")?;
        are_ready(&manager, 3)?;

        // A routine rotation keeps the operator's PKI, and another CA under the same root can take
        // over.
        let refused = manager.docker.fails(&["swarm", "ca", "--rotate"])?;
        ensure!(refused.contains("--generate"), "{refused}");
        let (next, key) = (directory.join("next-chain.pem"), directory.join("next.key"));
        let (next, key) = (next.display().to_string(), key.display().to_string());
        let before = fs::read(&chains[2])?;
        manager
            .cli
            .ok(&["ca", "rotate", "--cert", &next, "--key", &key])?;
        are_ready(&manager, 3)?;
        ensure!(
            fs::read(&chains[2])? != before,
            "the engine has not renewed"
        );
        for chain in &chains {
            verifies(&top, chain)?;
        }
        // Nodes that have renewed don't renew again.
        let held = fs::read(&chains[1])?;
        std::thread::sleep(Duration::from_secs(3));
        ensure!(fs::read(&chains[1])? == held, "it renews again and again");
        ensure!(token == manager.worker_token()?, "the root is the same");
        // The previous CA is no longer needed, so its key can't be used to add members.
        stranger(scene, &manager, &directory, "next", "ours")?;
        engine.docker.ok(&["swarm", "leave"])?;
        worker.docker.ok(&["swarm", "leave"])?;
        manager.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_hints_lead_from_a_theft_to_a_clean_doctor_with_an_external_ca() -> Result<()> {
    scenario("external-theft", |scene| {
        let start = |name: &str, callers: &str| {
            let directory = scene.dir().join(name);
            root(&directory, &format!("/CN={name}"))?;
            let mut cfssl = Cfssl::new(&directory)?;
            cfssl.also_serves(callers)?;
            cfssl.start()?;
            let url = cfssl.option().replace("protocol=cfssl,url=", "");
            let flags = format!(
                "--cert {}/root.pem --external-ca-url {url}",
                directory.display()
            );
            anyhow::Ok((cfssl, flags))
        };
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let (mut first, flags) = start("first", &manager.docker.ok(&["swarm", "ca"])?)?;
        manager.cli.ok_line(&format!("ca rotate {flags}"))?;
        let (mut stolen, mut worker) = (scene.waxseal("stolen")?, scene.waxseal("worker")?);
        stolen.join(&waxseal_tests::manager_token(&manager)?, &manager.remote())?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 3)?;
        worker.stop()?;
        let id = waxseal_tests::node_id(&stolen.engine)?;
        eventually("the manager is removed", LIMIT, || {
            manager.cli.ok(&["node", "demote", &id])?;
            manager.cli.ok(&["node", "rm", "--force", &id])
        })?;
        stolen.kill()?;
        let advises = |code: &str, step: &str| {
            eventually(format!("doctor advises {step}"), LIMIT, || {
                let found = manager.finds(code)?.to_string();
                ensure!(found.contains(step), "{found}");
                Ok(())
            })
        };
        advises("keys_exposed", "swarm rotate-keys --compromised")?;
        manager.cli.ok_line("swarm rotate-keys --compromised")?;
        advises("keys_exposed", "--external-ca-url URL")?;

        // If the CA can't cross-sign, the hint adds a flag instead of replacing the command.
        let config = CONFIG.replace(r#""CA""#, r#""other""#);
        fs::write(first.directory.join("config.json"), config)?;
        first.stop()?;
        first.start()?;
        let error = manager.cli.fails(&["ca", "rotate", "--compromised"])?;
        ensure!(error.contains("add --generate"), "{error}");

        let (_second, flags) = start("second", &manager.docker.ok(&["swarm", "ca"])?)?;
        let line = format!("ca rotate --compromised {flags} --deadline 1s");
        manager.cli.ok_line(&line)?;
        manager.clears("keys_exposed")?;
        advises("node_down", "node rejoin --token-file")?;
        worker.up()?;
        let (token, address) = (manager.worker_token()?, manager.remote());
        let line = format!("node rejoin --detach --token {token} {address}");
        let asked = worker.cli.ok_line(&line)?;
        let approval = asked.split('`').nth(1).context(asked.clone())?;
        manager.cli.ok_line(&approval.replace("waxseal ", ""))?;
        are_ready(&manager, 2)?;
        eventually("doctor is clean", LIMIT, || {
            let said = manager.cli.ok_line("doctor --format json")?;
            let diagnosis: serde_json::Value = serde_json::from_str(&said)?;
            let findings = diagnosis["findings"].as_array().context("no findings")?;
            ensure!(
                findings.iter().all(|it| it["severity"] == "notice"),
                "{said}"
            );
            Ok(())
        })
    })
}
