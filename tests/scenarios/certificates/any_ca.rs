//! Tests that a running cluster moves between kinds of CAs, using files as PKIs hand them out.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{
    Dockerd, EngineSwarm, EngineVersion, GatedLayout, Running, Scene, Waxseal, eventually,
    local_scenario, require, run_with_input, scenario,
};

use super::{
    external_ca::{are_ready, shell},
    verdicts::{Ca, PSS, Place, Property},
};
use crate::installed::installed;

const SOON: Duration = Duration::from_secs(60);
const ORDINARY: Property = Property::Key("P-256");

/// Runs a `waxseal` command that must fail with an error that contains `reason`. Returns the error.
fn rejects(node: &Waxseal, line: &str, reason: &str) -> Result<String> {
    let output = node.cli.run(&Vec::from_iter(line.split_whitespace()))?;
    let (code, error) = (output.code, output.err());
    println!("{error}");
    ensure!(
        code != 0 && error.contains(reason),
        "`{line}` must fail with {reason:?}, but exited with {code}: {error}"
    );
    Ok(error)
}

fn plan(manager: &Waxseal, flags: &str) -> Result<Value> {
    let line = format!("ca rotate --plan --format json {flags}");
    let output = manager.cli.run(&Vec::from_iter(line.split_whitespace()))?;
    let mut status: Value = serde_json::from_str(&output.out())?;
    let plan = status["plan"].take();
    ensure!((output.code == 0) == plan["error"].is_null(), "{plan}");
    Ok(plan)
}

/// Checks that a rotation would use this method, and that every node could follow it.
fn all_follow(manager: &Waxseal, flags: &str, method: &str) -> Result<()> {
    let plan = plan(manager, flags)?;
    let is_possible = plan["must_rejoin"] == json!([]) && plan["error"].is_null();
    ensure!(plan["method"] == method && is_possible, "{flags}: {plan}");
    Ok(())
}

fn file_flags(dir: &Path, cert: &str, key: &str) -> String {
    let dir = dir.display();
    format!("--cert {dir}/{cert} --key {dir}/{key}")
}

fn ca_flags(ca: &Ca) -> String {
    file_flags(&ca.dir, "chain.pem", "signer.key")
}

/// Waits until an engine trusts only the cluster's root, and has a certificate under that root.
fn has_followed(manager: &Waxseal, engine: &Dockerd) -> Result<()> {
    let root = manager.docker.ok_line("swarm ca")?;
    let dir = engine.dir().join("data/swarm/certificates");
    eventually("the engine has the cluster's root", SOON, || {
        let trusted = fs::read_to_string(dir.join("swarm-root-ca.crt"))?;
        ensure!(trusted.trim() == root.trim(), "it trusts {trusted}");
        let verify =
            "openssl verify -trusted swarm-root-ca.crt -untrusted swarm-node.crt swarm-node.crt";
        shell(&dir, verify).map(drop)
    })
}

/// A Vault server in development mode. It is killed when dropped.
struct Vault {
    url: String,
    _server: Running,
}

impl Vault {
    /// Starts a server with these listeners, in addition to its plain HTTP listener.
    fn start(scene: &Scene, listeners: &[Value]) -> Result<Vault> {
        let program = installed("identity/env/bin/vault", "tests/identity/install")?;
        let (dir, address) = (scene.dir().join("vault"), scene.address());
        fs::create_dir_all(&dir)?;
        let mut config = json!({"disable_mlock": true});
        if !listeners.is_empty() {
            config["listener"] = json!(listeners);
        }
        fs::write(dir.join("config.json"), config.to_string())?;
        let words = [
            &program.display().to_string(),
            "server",
            "-dev",
            "-dev-no-store-token",
            "-dev-root-token-id=root",
            &format!("-dev-listen-address={address}:8200"),
            &format!("-config={}/config.json", dir.display()),
        ]
        .map(str::to_owned);
        let home = [("HOME", &*dir.to_string_lossy())];
        let vault = Vault {
            url: format!("http://{address}:8200"),
            _server: Running::start(&words, &home, &dir.join("log"))?,
        };
        let secret = json!({"data": {"password": "example"}});
        eventually("Vault stores a secret", SOON, || {
            vault.put("secret/data/db", &secret)
        })?;
        Ok(vault)
    }

    /// Sends a request with the root token, and returns the response's data.
    fn put(&self, path: &str, body: &Value) -> Result<Value> {
        let mut command = Command::new(require("curl", "curl")?);
        command.args(["-sS", "--fail-with-body", "--noproxy", "*", "-X", "PUT"]);
        command.args(["-d", "@-", "-H", "X-Vault-Token: root"]);
        command.arg(format!("{}/v1/{path}", self.url));
        let output = run_with_input(&mut command, body.to_string().as_bytes(), SOON)?;
        let (out, err) = (output.out(), output.err());
        ensure!(output.code == 0, "{path}: {err} {out}");
        let mut response: Value = serde_json::from_str(&out).unwrap_or_default();
        Ok(response["data"].take())
    }

    /// Writes `chain.pem` and `signer.key` for an intermediate whose root's key stays in Vault.
    fn export_intermediate(&self, dir: &Path) -> Result<()> {
        let mount = json!({"type": "pki", "config": {"max_lease_ttl": "87600h"}});
        self.put("sys/mounts/pki", &mount)?;
        let root = json!({"common_name": "Example Root", "ttl": "87600h"});
        let root = self.put("pki/root/generate/internal", &root)?;
        let request = json!({"common_name": "Example Swarm CA"});
        let request = self.put("pki/intermediate/generate/exported", &request)?;
        let signing = json!({"csr": request["csr"], "use_csr_values": true, "ttl": "43800h"});
        let signed = self.put("pki/root/sign-intermediate", &signing)?;
        let text = |value: &Value| value.as_str().map(str::to_owned).context("no PEM text");
        let chain = [text(&signed["certificate"])?, text(&root["certificate"])?];
        fs::write(dir.join("chain.pem"), chain.join("\n"))?;
        fs::write(dir.join("signer.key"), text(&request["private_key"])?)?;
        Ok(())
    }
}

/// Returns the ID and start time of the only container on each engine.
fn containers(engines: &[Dockerd]) -> Result<Vec<String>> {
    let describe = |engine: &Dockerd| {
        let ids = engine.containers()?;
        ensure!(ids.len() == 1, "the containers are {ids:?}");
        let container = engine.engine.get(&format!("/containers/{}/json", ids[0]))?;
        Ok(format!("{} {}", ids[0], container["State"]["StartedAt"]))
    };
    engines.iter().map(describe).collect()
}

fn move_to_vault_and_back(scene: &Scene) -> Result<()> {
    Vault::start(scene, &[])?.export_intermediate(scene.dir())?;
    let layout = GatedLayout {
        managers: 1,
        workers: 1,
        spare_hosts: 1,
        first_engine: 1,
        ..GatedLayout::default()
    };
    let mut swarm = EngineSwarm::gated_with(scene, layout, |_, _| {})?;
    let stock = Dockerd::on_switch(scene, "stock", &swarm.switch, 2, &[])?;
    let manager = &swarm.managers.nodes[0];
    stock.join(&manager.worker_token()?, &manager.remote())?;
    swarm.engines.push(stock);
    manager.docker.ok_line(
        "service create --detach --name app --mode global --constraint node.role==worker \
         --no-resolve-image --stop-signal KILL bb:1 /bin/busybox sleep 1000",
    )?;
    swarm.containers("app", 2)?;
    let before = containers(&swarm.engines)?;
    let rotate = |flags: &str, method: &str| {
        all_follow(manager, flags, method)?;
        let old_root = manager.docker.ok_line("swarm ca")?;
        manager.cli.ok_line(&format!("ca rotate {flags}"))?;
        ensure!(manager.docker.ok_line("swarm ca")? != old_root);
        has_followed(manager, &swarm.engines[1])?;
        are_ready(manager, 3)?;
        let after = containers(&swarm.engines)?;
        ensure!(after == before, "{before:?} became {after:?}");
        Ok(())
    };

    // 1. The generated root cross-signs Vault's root.
    let flags = file_flags(scene.dir(), "chain.pem", "signer.key");
    rotate(&flags, "cross-signed")?;
    rejects(manager, "ca rotate", "--generate")?;

    // 2. Only Vault could cross-sign for the way back, so the managers announce the new root.
    rotate("--generate", "announced")?;

    // 3. Both workers still follow the manager's instructions.
    manager.docker.ok_line("service rm app")?;
    swarm.containers("app", 0).map(drop)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn real_vault_pki_replaces_the_generated_root_while_containers_keep_running() -> Result<()> {
    EngineVersion::V28.pin(|| scenario("vault-pki", move_to_vault_and_back))
}

fn replace_leaked_root(scene: &Scene) -> Result<()> {
    let limited = Property::Extension("basicConstraints=critical,CA:TRUE,pathlen:0");
    let leaked = Ca::unique(scene, "leaked", limited, Place::SigningRoot)?;
    let next = Ca::unique(scene, "next", limited, Place::SigningRoot)?;
    let (manager, mut engine) = (scene.waxseal("manager")?, scene.dockerd("engine")?);
    leaked.init(&manager)?;
    engine.join(&manager.worker_token()?, &manager.remote())?;
    are_ready(&manager, 2)?;
    let id = engine.node_id()?;

    // 1. An online engine follows without a cross-signature.
    let flags = format!("--compromised {}", ca_flags(&next));
    all_follow(&manager, &flags, "announced")?;
    for mode in ["--plan", "--dry-run", ""] {
        let line = format!("ca rotate {mode} {flags}");
        let output = manager.cli.run(&Vec::from_iter(line.split_whitespace()))?;
        let (code, text) = (output.code, output.out() + &output.err());
        let reason = "cross-signature: the current root has a path length of 0";
        ensure!(code == 0 && text.contains(reason), "`{line}`: {text}");
    }
    has_followed(&manager, &engine)?;
    are_ready(&manager, 2)?;

    // 2. An offline engine would miss the next announcement.
    engine.stop()?;
    let has_state = |state: &str| {
        eventually(format!("the engine is {state}"), SOON, || {
            let node = manager.engine.get(&format!("/nodes/{id}"))?;
            ensure!(node["Status"]["State"] == state, "{}", node["Status"]);
            Ok(())
        })
    };
    has_state("down")?;

    let plan = plan(&manager, "--generate")?;
    ensure!(plan["must_rejoin"].to_string().contains(&id), "{plan}");
    let error = rejects(&manager, "ca rotate --generate", "--leave-behind")?;
    ensure!(error.contains(&id), "{error}");

    // 3. The engine reconnects with only the new root.
    engine.up()?;
    has_state("ready")?;
    all_follow(&manager, "--generate", "announced")
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn an_engine_that_is_left_behind_is_told_to_join_again() -> Result<()> {
    scenario("left-behind", |scene| {
        let directory = scene.dir().join("ca");
        super::external_ca::intermediates(&directory)?;
        let manager = scene.waxseal("manager")?;
        let files = ["ours-chain.pem", "ours.key"].map(|name| directory.join(name));
        super::external_ca::init(&manager, &files[0], &files[1])?;
        let mut engine = scene.dockerd("engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        super::external_ca::are_ready(&manager, 2)?;
        engine.stop()?;
        eventually("the plan names the engine", SOON, || {
            let said = manager
                .cli
                .fails(&["ca", "rotate", "--plan", "--generate"])?;
            ensure!(said.contains("--leave-behind"), "{said}");
            Ok(())
        })?;
        let said = (manager.cli).ok_line("ca rotate --generate --leave-behind --deadline 1s")?;
        ensure!(said.contains("docker swarm leave"), "{said}");
        engine.up()?;
        engine.docker.ok_line("swarm leave")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        super::external_ca::are_ready(&manager, 2)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn engine_20_follows_an_announced_root_only_while_it_is_online() -> Result<()> {
    EngineVersion::V20_10.pin(|| scenario("announced-20", replace_leaked_root))
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn engine_26_follows_an_announced_root_only_while_it_is_online() -> Result<()> {
    EngineVersion::V26.pin(|| scenario("announced-26", replace_leaked_root))
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_ca_is_rejected_while_any_node_would_reject_it() -> Result<()> {
    scenario("rejected-ca", |scene| {
        let under_one_root = |name: &str, extension: &'static str| {
            let (keys, property) = (scene.dir().join("keys"), Property::Extension(extension));
            Ca::new(scene.dir().join(name), &keys, property, Place::Intermediate)
        };
        let first = under_one_root("first", "")?;
        // The second intermediate shares only the root with the first.
        fs::remove_file(scene.dir().join("keys/P-256+issuing.key"))?;
        let server_only = under_one_root("server-only", "extendedKeyUsage=serverAuth")?;
        let chain = [server_only.path("issuing.pem"), first.path("root.pem")];
        let chain = chain.iter().map(fs::read_to_string);
        let chain = chain.collect::<Result<String, _>>()?;
        fs::write(server_only.path("chain.pem"), chain)?;
        let pss = Property::Signature("rsa:2048", PSS);
        let pss = Ca::unique(scene, "pss", pss, Place::SigningRoot)?;
        let (manager, engine) = (scene.waxseal("manager")?, scene.dockerd("engine")?);
        first.init(&manager)?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 2)?;
        let id = engine.node_id()?;

        // 1. No cluster can use a server-only intermediate.
        let rotate = format!("ca rotate {}", ca_flags(&server_only));
        rejects(&manager, &rotate, "clientAuth")?;

        // 2. Only stock engines reject a root that is signed with RSA-PSS.
        let rotate = format!("ca rotate {}", ca_flags(&pss));
        let error = rejects(&manager, &rotate, "RSA-PSS")?;
        ensure!(error.contains(&id), "{error}");
        are_ready(&manager, 2)?;

        // 3. Without the engine, that root gets a warning and a finding.
        engine.docker.ok_line("swarm leave")?;
        manager.docker.ok(&["node", "rm", "--force", &id])?;
        let output = manager.cli.run(&Vec::from_iter(rotate.split(' ')))?;
        let warnings = output.err();
        ensure!(output.code == 0, "{warnings}");
        ensure!(warnings.contains("stock Docker Engines: "), "{warnings}");
        manager.finds("node_ca_rejected")?;
        are_ready(&manager, 1)
    })
}

/// Converts a CA's files to other formats. Each encrypted key is in `encrypted-NAME.key`.
const CONVERT: &str = "
    echo 'correct horse' > passphrase
    echo 'wrong horse' > wrong
    from='-in signer.key -passout file:passphrase'
    openssl pkcs8 -topk8 -v2 aes256 $from -out encrypted-pkcs8-aes256.key
    openssl pkcs8 -topk8 -v2 des3 $from -out encrypted-pkcs8-des3.key
    openssl pkcs8 -topk8 -scrypt $from -out encrypted-pkcs8-scrypt.key
    for cipher in aes128 aes256 des3; do
        openssl pkey -traditional -$cipher $from -out encrypted-traditional-$cipher.key
    done
    openssl crl2pkcs7 -nocrl -certfile chain.pem -out chain.p7b
    openssl crl2pkcs7 -nocrl -certfile root.pem -certfile issuing.pem -outform DER -out chain.p7c
    openssl pkcs12 -export -in chain.pem -inkey signer.key -passout file:passphrase -out all.p12";

#[test]
#[ignore = "needs the openssl command; run tests/run"]
fn files_work_as_pkis_hand_them_out() -> Result<()> {
    local_scenario("pki-files", |scene| {
        let ca = Ca::unique(scene, "ca", ORDINARY, Place::Intermediate)?;
        shell(&ca.dir, CONVERT)?;
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        let files = |cert: &str, key: &str| file_flags(&ca.dir, cert, key);
        let passphrase = |name: &str| format!("--key-passphrase-file {}", ca.path(name));
        let works = |flags: &str| all_follow(&manager, flags, "cross-signed");
        let fails = |flags: &str, reason: &str| {
            rejects(&manager, &format!("ca rotate --plan {flags}"), reason)
        };

        // 1. Encrypted keys need the right passphrase.
        for name in [
            "pkcs8-aes256",
            "pkcs8-des3",
            "pkcs8-scrypt",
            "traditional-aes128",
            "traditional-aes256",
            "traditional-des3",
        ] {
            let flags = files("chain.pem", &format!("encrypted-{name}.key"));
            works(&format!("{flags} {}", passphrase("passphrase")))?;
            let wrong = format!("{flags} {}", passphrase("wrong"));
            fails(&wrong, "the passphrase does not decrypt")?;
            fails(&flags, "--key-passphrase-file")?;
        }

        // 2. A chain can be in PKCS#7 format and in either order, but it must include the root.
        works(&files("chain.p7b", "signer.key"))?;
        works(&files("chain.p7c", "signer.key"))?;
        fails(&files("issuing.pem", "signer.key"), "append")?;

        // 3. For PKCS#12, the error has a command whose result works.
        let error = fails(&files("all.p12", "all.p12"), "openssl pkcs12")?;
        let mut quoted = error.split('`');
        let command = quoted.find(|command| command.starts_with("openssl pkcs12"));
        let command = command.context("the error has no command")?;
        let secrets = "-passin 'pass:correct horse' -passout file:passphrase";
        shell(&ca.dir, &format!("{command} {secrets}"))?;
        let converted = files("all.p12.pem", "all.p12.pem");
        let rotate = format!("ca rotate {converted} {}", passphrase("passphrase"));
        manager.cli.ok_line(&rotate)?;
        let swarm = manager.engine.get("/swarm")?;
        let trusted = swarm["TLSInfo"]["TrustRoot"].as_str().context("no root")?;
        ensure!(trusted.trim() == fs::read_to_string(ca.path("root.pem"))?.trim());
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn real_vault_serves_secrets_with_p521_sha512_and_pss_certificates() -> Result<()> {
    scenario("vault-algorithms", |scene| {
        let curve = |name: &str| format!("ec -pkeyopt ec_paramgen_curve:{name}");
        // The CA's key, the server's key, and the signing options.
        let kinds = [
            (curve("P-521"), curve("P-256"), "-sha512"),
            (curve("P-521"), curve("P-521"), "-sha512"),
            (curve("P-384"), curve("P-384"), "-sha512"),
            ("rsa:2048".to_owned(), "rsa:2048".to_owned(), PSS),
        ];
        let (dir, mut listeners, mut sources) = (scene.dir(), Vec::new(), Vec::new());
        for (index, (ca, server, options)) in kinds.iter().enumerate() {
            let (name, address) = (format!("vault{index}"), scene.address());
            let new = format!("openssl req -config /dev/null -x509 -nodes {options} -newkey");
            let script = format!(
                "{new} {ca} -subj /CN=ca -addext basicConstraints=critical,CA:TRUE \
                    -keyout ca.key -out {name}.ca
                 {new} {server} -subj /CN=vault -addext subjectAltName=IP:{address} \
                    -CA {name}.ca -CAkey ca.key -keyout {name}.key -out {name}.crt"
            );
            shell(dir, &script)?;
            listeners.push(json!({"tcp": {
                "address": format!("{address}:8200"),
                "tls_cert_file": dir.join(format!("{name}.crt")),
                "tls_key_file": dir.join(format!("{name}.key")),
            }}));
            sources.push((name, address));
        }
        let vault = Vault::start(scene, &listeners)?;
        let manager = scene.waxseal("manager")?;
        manager.init(&[])?;
        vault.put("sys/auth/jwt", &json!({"type": "jwt"}))?;
        let keys = json!({"jwt_validation_pubkeys": manager.cli.ok_line("source key")?});
        vault.put("auth/jwt/config", &keys)?;
        let policy = json!({"policy": r#"path "secret/*" { capabilities = ["read"] }"#});
        vault.put("sys/policies/acl/read", &policy)?;
        let role = json!({
            "role_type": "jwt",
            "user_claim": "sub",
            "bound_audiences": Vec::from_iter(sources.iter().map(|(name, _)| name)),
            "token_policies": ["read"],
        });
        vault.put("auth/jwt/role/waxseal", &role)?;
        for (name, address) in sources {
            let ca = format!("{}/{name}.ca", dir.display());
            manager.cli.ok_line(&format!(
                "source add {name} --vault https://{address}:8200 --ca-cert {ca} --jwt-role waxseal"
            ))?;
            let create = format!("secret create {name} --driver {name} --opt ref=db");
            manager.cli.ok_line(&create)?;
        }
        Ok(())
    })
}
