//! Tests `examples/hsm/adapter.py` with SoftHSM, following the steps in the manual.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Output, Running, Waxseal, eventually, find, node_id, require, run, scenario};

use super::external_ca::{are_ready, certificate, init, is_shown_down, root, shell, verifies};

const SOON: Duration = Duration::from_secs(40);
const ADAPTER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/hsm/adapter.py");
/// Creates the token, the root key, and the adapter's certificates. Prints the key's attributes.
const SETUP: &str = r#"
    mkdir tokens
    echo "directories.tokendir = $PWD/tokens" >softhsm2.conf
    export SOFTHSM2_CONF=$PWD/softhsm2.conf
    module=/usr/lib/softhsm/libsofthsm2.so
    echo 123456 >pin
    softhsm2-util --init-token --free --label waxseal --so-pin 654321 --pin 123456
    pkcs11-tool --module $module --token-label waxseal --login --pin 123456 \
        --keypairgen --key-type EC:prime256v1 --usage-sign --label root-1
    printf '%s\n' --module=$module --token=waxseal --key=root-1 "--pin-file=$PWD/pin" \
        "--dir=$PWD" >settings
"#;

/// The adapter and its token.
struct Adapter {
    directory: PathBuf,
    port: u16,
    cluster: String,
    running: Option<Running>,
}

impl Adapter {
    fn new(directory: PathBuf, cluster: String) -> Result<Adapter> {
        require("softhsm2-util", "softhsm2")?;
        require("pkcs11-tool", "opensc")?;
        fs::create_dir(&directory)?;
        let init = format!("{SETUP} '{ADAPTER}' init @settings --host 127.0.0.1");
        let key = shell(&directory, &init)?;
        ensure!(key.contains("never extractable"), "{key}");
        Ok(Adapter {
            directory,
            port: TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port(),
            cluster,
            running: None,
        })
    }

    fn start(&mut self, flags: &str) -> Result<()> {
        let script = format!(
            "cd '{}' && SOFTHSM2_CONF=softhsm2.conf exec '{ADAPTER}' serve @settings --port {} \
             --cluster {} --managers managers {flags}",
            self.directory.display(),
            self.port,
            self.cluster
        );
        let words = ["sh", "-c", &script].map(str::to_owned);
        let running = Running::start(&words, &[], &self.directory.join("log"))?;
        let running = self.running.insert(running);
        eventually("the adapter listens", SOON, || {
            Ok(TcpStream::connect(("127.0.0.1", self.port)).map(drop)?)
        })
        .with_context(|| running.tail())
    }

    fn stop(&mut self) -> Result<()> {
        let running = self.running.take();
        running.context("the adapter is not running")?.kill()
    }

    fn list_managers(&self, ids: &[&str]) -> Result<()> {
        Ok(fs::write(self.directory.join("managers"), ids.join("\n"))?)
    }

    fn url(&self) -> String {
        format!("https://127.0.0.1:{}/api/v1/cfssl/sign", self.port)
    }

    /// Sends a request with a node's certificate, or without a certificate.
    fn post(&self, caller: Option<&Waxseal>, body: &Value) -> Result<Output> {
        let mut curl = Command::new(require("curl", "curl")?);
        curl.current_dir(&self.directory)
            .args(["-sS", "--noproxy", "*", "--cacert", "root.pem", "--data"])
            .args([body.to_string(), self.url()]);
        if let Some(chain) = caller.map(certificate) {
            // OpenSSL can't read the PEM headers in a node's key file.
            let key = fs::read_to_string(chain.with_extension("key"))?;
            let lines = key
                .lines()
                .filter(|line| !line.is_empty() && !line.contains(':'));
            let key = lines.collect::<Vec<_>>().join("\n");
            fs::write(self.directory.join("caller.key"), key)?;
            curl.arg("--cert").arg(chain).args(["--key", "caller.key"]);
        }
        run(&mut curl, SOON)
    }

    fn rejects(&self, caller: &Waxseal, body: &Value, reason: &str) -> Result<()> {
        let response = self.post(Some(caller), body)?;
        let text = response.out();
        let is_rejected = text.contains(reason) && !text.contains("CERTIFICATE");
        ensure!(is_rejected, "{reason}: {text} {}", response.err());
        Ok(())
    }
}

#[test]
#[ignore = "needs root, Docker, and SoftHSM; run tests/run"]
fn the_root_key_stays_in_a_token() -> Result<()> {
    scenario("hsm", |scene| {
        let old = scene.dir().join("old");
        root(&old, "/CN=old")?;
        let (manager, worker) = (scene.waxseal("manager")?, scene.waxseal("worker")?);
        init(&manager, &old.join("root.pem"), &old.join("root.key"))?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        shell(&old, "age-keygen -o backup.key")?;
        ensure!(holds_key(&manager, &old)?);
        let id = ["info", "--format", "{{.Swarm.Cluster.ID}}"];
        let mut adapter = Adapter::new(scene.dir().join("hsm"), manager.docker.ok(&id)?)?;
        adapter.list_managers(&[&node_id(&manager.engine)?])?;
        let new_root = adapter.directory.join("root.pem");

        // 1. Rotate to the token's key. The managers no longer have a root key.
        adapter.start("--also-trust ../old/root.pem")?;
        let path = new_root.display().to_string();
        let external = format!("protocol=cfssl,url={}", adapter.url());
        let rotate = ["swarm", "ca", "--rotate", "--quiet"];
        let to_token = ["--ca-cert", &path, "--external-ca", &external];
        manager.docker.ok(&[&rotate[..], &to_token].concat())?;
        are_ready(&manager, 2)?;
        ensure!(manager.docker.ok(&["swarm", "ca"])? == fs::read_to_string(&new_root)?.trim());
        ensure!(!holds_key(&manager, &old)?);

        // 2. Without the adapter, a renewal has to wait, but the cluster still accepts changes.
        adapter.stop()?;
        let (renewing, before) = (node_id(&worker.engine)?, fs::read(certificate(&worker))?);
        manager.cli.ok(&["node", "renew", "--detach", &renewing])?;
        is_shown_down(&manager, true)?;
        let create = ["secret", "create", "key", "-"];
        manager.docker.ok_with_input(&create, b"value")?;
        are_ready(&manager, 2)?;
        ensure!(fs::read(certificate(&worker))? == before);
        adapter.start("")?;
        eventually("the worker has renewed", SOON, || {
            ensure!(fs::read(certificate(&worker))? != before, "as before");
            Ok(())
        })?;
        is_shown_down(&manager, false)?;

        // 3. A node joins, and every certificate comes from the token.
        let late = scene.waxseal("late")?;
        late.join(&manager.worker_token()?, &manager.remote())?;
        are_ready(&manager, 3)?;
        for node in [&manager, &worker, &late] {
            verifies(&new_root, &certificate(node))?;
        }
        only_managers_get_node_certificates(&adapter, &manager, &worker)?;

        // 4. Rotating to another root needs the operator's permission.
        let rejected = manager.docker.fails(&rotate)?;
        ensure!(rejected.contains("--allow-cross-signing"), "{rejected}");
        adapter.stop()?;
        adapter.start("--allow-cross-signing")?;
        manager.docker.ok(&rotate)?;
        adapter.stop()?;
        manager.cli.ok(&["node", "renew", &renewing])?;
        are_ready(&manager, 3)
    })
}

/// Returns true if the cluster's state, as a backup shows it, has `root.key` from this directory.
fn holds_key(manager: &Waxseal, directory: &Path) -> Result<bool> {
    let recipient = shell(directory, "rm -f backup && age-keygen -y backup.key")?;
    let backup = directory.join("backup").display().to_string();
    let create = ["backup", "create", "--recipient", &recipient, &backup];
    manager.cli.ok(&create)?;
    shell(directory, "age -d -i backup.key backup >state")?;
    let key = fs::read_to_string(directory.join("root.key"))?;
    let line = key.lines().nth(1).context("the key is empty")?;
    Ok(find(&fs::read(directory.join("state"))?, line.as_bytes()).is_some())
}

fn only_managers_get_node_certificates(
    adapter: &Adapter,
    manager: &Waxseal,
    worker: &Waxseal,
) -> Result<()> {
    let csr = "openssl req -new -key ../old/root.key -subj /CN=ignored";
    let request = json!({
        "certificate_request": shell(&adapter.directory, csr)?,
        "subject": {"CN": "node", "names": [{"O": adapter.cluster, "OU": "swarm-worker"}]},
        "hosts": ["swarm-worker", "node"],
        "profile": "",
    });
    let anonymous = adapter.post(None, &request)?;
    ensure!(anonymous.code != 0 && anonymous.stdout.is_empty());
    // A worker is rejected even if it's on the list, and a manager is rejected if it isn't.
    adapter.list_managers(&[&node_id(&worker.engine)?])?;
    adapter.rejects(worker, &request, "not a manager of this cluster")?;
    adapter.rejects(manager, &request, "not a listed manager")?;
    adapter.list_managers(&[&node_id(&manager.engine)?])?;
    for (field, value, reason) in [
        ("/subject/names/0/O", "other", "not a node of this cluster"),
        ("/subject/names/0/OU", "admin", "not a node of this cluster"),
        ("/hosts/1", "127.0.0.1", "not the names of a node"),
        ("/certificate_request", "text", "not a cfssl signing"),
    ] {
        let mut changed = request.clone();
        *changed.pointer_mut(field).context("no such field")? = json!(value);
        adapter.rejects(manager, &changed, reason)?;
    }
    let signed = adapter.post(Some(manager), &request)?.out();
    ensure!(signed.contains("BEGIN CERTIFICATE"), "{signed}");
    Ok(())
}
