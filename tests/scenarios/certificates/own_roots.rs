//! Tests that both kinds of nodes follow a rotation to operator roots in the formats that `openssl`
//! writes.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{Waxseal, eventually, require, run, scenario};

const LIMIT: Duration = Duration::from_secs(20);
const SOON: Duration = Duration::from_secs(40);

/// Generates two files, each with a certificate and a key: the `openssl pkcs12` output for an RSA
/// root, and a SEC 1 key on P-521 with its parameters and a certificate with a text dump.
const MAKE: &str = "
    openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj '/DC=com/DC=example/CN=rsa' \
        -keyout rsa.key -out rsa.crt
    openssl pkcs12 -export -in rsa.crt -inkey rsa.key -passout pass:x -out rsa.p12
    openssl pkcs12 -in rsa.p12 -passin pass:x -nodes -out rsa.pem
    openssl ecparam -name secp521r1 -genkey -out p521.key
    openssl req -x509 -new -key p521.key -days 3650 -utf8 -subj '/O=Bäckerei Müller/CN=p521' \
            -addext 'keyUsage=critical,keyCertSign,cRLSign' |
        openssl x509 -text -nameopt utf8,sep_comma_plus_space > p521.crt
    cat p521.key p521.crt > p521.pem
    openssl pkcs8 -topk8 -in p521.key -passout pass:x -out sealed.key";

fn shell(directory: &Path, script: &str) -> Result<String> {
    require("openssl", "openssl")?;
    let words = ["-ec", script];
    let made = run(Command::new("sh").args(words).current_dir(directory), LIMIT)?;
    ensure!(made.code == 0, "{script}: {}", made.err());
    Ok(made.out())
}

fn are_ready(manager: &Waxseal, count: usize) -> Result<()> {
    eventually(format!("{count} nodes are ready"), SOON, || {
        let format = ["node", "ls", "--format", "{{.Status}} {{.TLSStatus}}"];
        let rows = manager.docker.ok(&format)?;
        let ready = rows.lines().filter(|row| *row == "Ready Ready").count();
        ensure!(ready == count, "{rows}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nodes_follow_to_roots_of_other_kinds_and_join_under_them() -> Result<()> {
    scenario("own-roots", |scene| {
        let directory = scene.dir().join("ca");
        fs::create_dir_all(&directory)?;
        shell(&directory, MAKE)?;
        let path = |name: &str| directory.join(name).display().to_string();
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let worker = scene.waxseal("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;

        // 1. An unusable file changes nothing, and the error explains how to convert it.
        let rotate = ["swarm", "ca", "--rotate", "--quiet", "--ca-cert"];
        let (p521, sealed) = (path("p521.pem"), path("sealed.key"));
        let refused = manager
            .docker
            .fails(&[&rotate[..], &[&p521, "--ca-key", &sealed]].concat())?;
        ensure!(refused.contains("openssl pkey -in"), "{refused}");
        ensure!(!refused.contains("docker swarm"), "{refused}");

        // 2. Rotate to an RSA root and then to a P-521 root. An engine joins in between.
        let engine = scene.dockerd("engine")?;
        for (name, nodes) in [("rsa", 2), ("p521", 3)] {
            let file = path(&format!("{name}.pem"));
            manager
                .docker
                .ok(&[&rotate[..], &[&file, "--ca-key", &file]].concat())?;
            are_ready(&manager, nodes)?;
            let fingerprint = "openssl x509 -noout -fingerprint -in";
            fs::write(
                directory.join("now.pem"),
                manager.docker.ok(&["swarm", "ca"])?,
            )?;
            let now = shell(&directory, &format!("{fingerprint} now.pem"))?;
            ensure!(now == shell(&directory, &format!("{fingerprint} {name}.crt"))?);
            if nodes == 2 {
                engine.join(&manager.worker_token()?, &manager.remote())?;
                are_ready(&manager, 3)?;
            }
        }
        let chain = engine.dir().join("data/swarm/certificates/swarm-node.crt");
        let chain = chain.display();
        let verify =
            format!("openssl verify -x509_strict -CAfile now.pem -untrusted {chain} {chain}");
        shell(&directory, &verify)?;

        // 3. Later renewals work too.
        manager.cli.ok(&["node", "renew", "--all"])?;
        are_ready(&manager, 3)
    })
}
