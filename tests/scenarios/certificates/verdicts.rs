//! Compares the verdicts on a matrix of CAs with what Waxseal, OpenSSL, and Docker really accept.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use waxseal_ca::{
    CertificateExpiry, Clock, Csr, NodeCredentials, NodeKey, NodeProfile, Role, RootAuthority,
    Serial, SystemClock, Verdict, Verifier, judge,
};
use waxseal_tests::{EngineVersion, Output, Scene, Waxseal, run, scenario};

use super::external_ca::{are_ready, shell};

const LIMIT: Duration = Duration::from_secs(30);
/// A node's ID is one of its DNS names, so this ID lets the Docker CLI connect over loopback.
const NODE_ID: &str = "localhost";
pub(super) const PSS: &str = "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
const PSS_384: &str = "-sha384 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
const PSS_512: &str = "-sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest";
const PSS_MAX: &str = "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max";
const REQUIRED_POLICY: &str =
    "certificatePolicies=1.3.6.1.4.1.32473.1\npolicyConstraints=requireExplicitPolicy:0";

const KEYS: &[&str] = &[
    "rsa:1024",
    "rsa:2048",
    "rsa:4096",
    "P-256",
    "P-384",
    "P-521",
    "secp256k1",
    "ed25519",
];

/// The issuer's key, and the signing options. [`KEYS`] covers SHA-256.
const SIGNATURES: &[(&str, &str)] = &[
    ("rsa:2048", "-sha1"),
    ("rsa:2048", "-sha384"),
    ("rsa:2048", "-sha512"),
    ("rsa:2048", PSS),
    ("rsa:2048", PSS_384),
    ("rsa:2048", PSS_512),
    ("rsa:2048", PSS_MAX),
    ("P-256", "-sha1"),
    ("P-256", "-sha384"),
    ("P-256", "-sha512"),
    ("P-384", "-sha384"),
    ("P-384", "-sha512"),
    ("P-521", "-sha384"),
    ("P-521", "-sha512"),
];

/// Lines for an OpenSSL configuration file. A name without a value omits a default extension.
const EXTENSIONS: &[&str] = &[
    "keyUsage",
    "keyUsage=keyCertSign",
    "keyUsage=critical,digitalSignature,keyCertSign,cRLSign",
    "keyUsage=critical,digitalSignature,cRLSign",
    "basicConstraints=CA:TRUE",
    "basicConstraints=critical,CA:FALSE",
    "extendedKeyUsage=serverAuth",
    "extendedKeyUsage=clientAuth",
    "extendedKeyUsage=serverAuth,clientAuth",
    "extendedKeyUsage=critical,serverAuth,clientAuth",
    "extendedKeyUsage=anyExtendedKeyUsage",
    "extendedKeyUsage=codeSigning",
    "nameConstraints=permitted;DNS:example.com",
    "nameConstraints=critical,permitted;DNS:example.com",
    "nameConstraints=critical,excluded;DNS:example.com",
    "nameConstraints=critical,excluded;DNS:swarm-manager",
    "nameConstraints=critical,permitted;IP:10.0.0.0/255.0.0.0",
    "nameConstraints=critical,excluded;IP:0.0.0.0/0.0.0.0",
    "nameConstraints=critical,permitted;email:example.com",
    "nameConstraints=permitted;email:@example.com",
    "nameConstraints=excluded;DNS:example.com.",
    "nameConstraints=excluded;DNS:*.example.com",
    "nameConstraints=critical,permitted;URI:.example.com",
    "nameConstraints=permitted;otherName:1.3.6.1.4.1.311.20.2.3;UTF8:@example.com",
    "nameConstraints=critical,permitted;otherName:1.3.6.1.4.1.311.20.2.3;UTF8:@example.com",
    "nameConstraints=permitted;dirName:company",
    "nameConstraints=critical,permitted;dirName:company",
    "nameConstraints=excluded;dirName:company",
    "certificatePolicies=1.3.6.1.4.1.32473.1",
    "certificatePolicies=critical,1.3.6.1.4.1.32473.1",
    "policyConstraints=critical,requireExplicitPolicy:5",
    "inhibitAnyPolicy=0",
    "inhibitAnyPolicy=critical,0",
    "policyMappings=1.3.6.1.4.1.32473.1:1.3.6.1.4.1.32473.2",
    "policyMappings=critical,1.3.6.1.4.1.32473.1:1.3.6.1.4.1.32473.2",
    "1.3.6.1.4.1.32473.7=DER:0500",
];

/// Extensions that are also tested in a middle intermediate, mostly because the depth matters.
const DEEP_EXTENSIONS: &[&str] = &[
    "basicConstraints=critical,CA:TRUE,pathlen:0",
    "basicConstraints=critical,CA:TRUE,pathlen:1",
    REQUIRED_POLICY,
    "policyConstraints=requireExplicitPolicy:1",
    "policyConstraints=requireExplicitPolicy:2",
    "policyConstraints=requireExplicitPolicy:3",
    "policyConstraints=requireExplicitPolicy:5",
    "1.3.6.1.4.1.32473.7=critical,DER:0500",
];

/// The way in which one certificate differs from an ordinary P-256 CA certificate.
#[derive(Clone, Copy, Debug)]
pub(super) enum Property {
    Key(&'static str),
    Signature(&'static str, &'static str),
    Extension(&'static str),
}

/// The certificate that has the property.
#[derive(Clone, Copy, Debug)]
pub(super) enum Place {
    SigningRoot,
    OfflineRoot,
    Middle,
    Intermediate,
}

/// A generated CA. Its directory has `chain.pem`, `signer.key`, and `root.pem`.
pub(super) struct Ca {
    pub(super) dir: PathBuf,
    is_intermediate: bool,
}

/// Returns the path of a key, and generates it on first use. The name can end with `+SUFFIX`.
fn key(keys: &Path, name: &str) -> Result<PathBuf> {
    let path = keys.join(format!("{name}.key"));
    if !path.exists() {
        let kind = name.split('+').next().unwrap_or(name);
        let options = match kind.strip_prefix("rsa:") {
            Some(bits) => format!("RSA -pkeyopt rsa_keygen_bits:{bits}"),
            None if kind == "ed25519" => kind.to_owned(),
            None => format!("EC -pkeyopt ec_paramgen_curve:{kind}"),
        };
        let script = format!("openssl genpkey -algorithm {options} -out {name}.key");
        shell(keys, &script)?;
    }
    Ok(path)
}

fn config(extension: &str) -> String {
    let defaults = [
        "basicConstraints=critical,CA:TRUE",
        "keyUsage=critical,keyCertSign,cRLSign",
    ];
    let replaced = extension.split('=').next();
    let kept = defaults
        .into_iter()
        .filter(|line| line.split('=').next() != replaced);
    let lines = Vec::from_iter(kept.chain(extension.contains('=').then_some(extension))).join("\n");
    format!(
        "[req]\ndistinguished_name=company\nx509_extensions=ca\n[company]\nO=Example\n[ca]\n{lines}\n"
    )
}

impl Ca {
    /// Generates a CA in `dir`. CAs with the same `keys` directory share their keys.
    pub(super) fn new(dir: PathBuf, keys: &Path, property: Property, place: Place) -> Result<Ca> {
        fs::create_dir_all(&dir)?;
        fs::create_dir_all(keys)?;
        let (names, special): (&[&str], usize) = match place {
            Place::SigningRoot => (&["root"], 0),
            Place::OfflineRoot => (&["root", "issuing"], 0),
            Place::Middle => (&["root", "middle", "issuing"], 1),
            Place::Intermediate => (&["root", "issuing"], 1),
        };
        let (mut script, mut issuer, mut chain) = (String::new(), String::new(), String::new());
        let mut own_key = PathBuf::new();
        for (level, name) in names.iter().enumerate() {
            let kind = match property {
                Property::Key(kind) if level == special => kind.to_owned(),
                Property::Signature(kind, _) if level == special.saturating_sub(1) => {
                    kind.to_owned()
                }
                _ => format!("P-256+{name}"),
            };
            let (options, extension) = match property {
                Property::Signature(_, options) if level == special => (options, ""),
                Property::Extension(extension) if level == special => ("", extension),
                _ => ("", ""),
            };
            own_key = key(keys, &kind)?;
            let own_key = own_key.display();
            fs::write(dir.join(format!("{name}.cnf")), config(extension))?;
            script += &format!(
                "openssl req -x509 -config {name}.cnf -subj /CN={name} -days 3650 \
                    -key '{own_key}' {issuer} {options} -out {name}.pem\n"
            );
            issuer = format!("-CA {name}.pem -CAkey '{own_key}'");
            chain = format!("{name}.pem {chain}");
        }
        shell(&dir, &format!("{script}cat {chain} > chain.pem"))?;
        fs::copy(own_key, dir.join("signer.key"))?;
        let is_intermediate = names.len() > 1;
        Ok(Ca {
            dir,
            is_intermediate,
        })
    }

    /// Generates a CA that shares no key with any other.
    pub(super) fn unique(
        scene: &Scene,
        name: &str,
        property: Property,
        place: Place,
    ) -> Result<Ca> {
        let dir = scene.dir().join(name);
        Ca::new(dir.clone(), &dir, property, place)
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// Runs `waxseal swarm init` with this CA, and returns the warnings.
    pub(super) fn init(&self, manager: &Waxseal) -> Result<String> {
        let (chain, key, remote) = (
            self.path("chain.pem"),
            self.path("signer.key"),
            manager.remote(),
        );
        let line = format!(
            "swarm init --listen-addr {remote} --advertise-addr {remote} --ca-cert {chain} \
             --ca-key {key}"
        );
        let output = manager.cli.run(&Vec::from_iter(line.split(' ')))?;
        ensure!(output.code == 0, "{line}: {}", output.err());
        Ok(output.err())
    }

    fn read(&self, name: &str) -> Result<Vec<u8>> {
        Ok(fs::read(self.dir.join(name))?)
    }

    fn verdict(&self, key: &[u8]) -> Result<Verdict> {
        Ok(judge(&self.read("chain.pem")?, key, SystemClock.now()))
    }

    /// Signs and loads a certificate for each role. Saves the manager's chain as `leaf.pem`, even
    /// if Waxseal then rejects it.
    fn try_waxseal(&self, node_key: &str) -> Result<()> {
        let (chain, key) = (self.read("chain.pem")?, self.read("signer.key")?);
        let now = SystemClock.now();
        let ca = if self.is_intermediate {
            RootAuthority::intermediate_from_pem(&chain, &key, now)?
        } else {
            RootAuthority::from_pem(&chain, &key, now)?
        };
        for role in [Role::Manager, Role::Worker] {
            let key = NodeKey::from_pkcs8_pem(node_key.as_bytes())?;
            let profile = NodeProfile {
                cluster_id: "cluster".to_owned(),
                node_id: NODE_ID.to_owned(),
                role,
                expiry: CertificateExpiry::DEFAULT,
            };
            let csr = Csr::parse(key.csr_pem()?.as_bytes())?;
            let leaf = ca.issue(&profile, &csr, Serial::from_bytes(&[1])?, now)?;
            let chain = leaf.pem + ca.issuer_chain_pem();
            if role == Role::Manager {
                fs::write(self.dir.join("leaf.pem"), &chain)?;
            }
            NodeCredentials::new(chain.as_bytes(), key, ca.trust(), now)?;
        }
        Ok(())
    }

    /// Signs `leaf.pem` for a CA that Waxseal can't load.
    fn sign_with_openssl(&self) -> Result<()> {
        let script = format!(
            "openssl req -x509 -config /dev/null -key leaf.key -CA chain.pem -CAkey signer.key \
                -subj /O=cluster/OU=swarm-manager/CN={NODE_ID} -out leaf.pem \
                -addext subjectAltName=DNS:swarm-manager,DNS:{NODE_ID},DNS:swarm-ca \
                -addext extendedKeyUsage=serverAuth,clientAuth \
                -addext keyUsage=critical,digitalSignature \
                -addext basicConstraints=critical,CA:FALSE
             for name in issuing.pem middle.pem; do [ ! -f $name ] || cat $name >> leaf.pem; done"
        );
        shell(&self.dir, &script).map(drop)
    }

    fn try_openssl(&self) -> Result<()> {
        let script = "for purpose in sslserver sslclient; do
            openssl verify -purpose $purpose -trusted root.pem -untrusted leaf.pem leaf.pem
        done";
        shell(&self.dir, script).map(drop)
    }

    /// Returns the error of the first Docker CLI that rejects `leaf.pem` as a server's chain.
    fn try_docker(&self, programs: &[PathBuf]) -> Result<Result<()>> {
        let chain = CertificateDer::pem_file_iter(self.dir.join("leaf.pem"))?;
        let key = PrivateKeyDer::from_pem_file(self.dir.join("leaf.key"))?;
        let config =
            ServerConfig::builder_with_provider(waxseal_key_exchange::classical_provider().into())
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(chain.collect::<Result<_, _>>()?, key)?;
        let config = Arc::new(config);
        for program in programs {
            let output = self.list_containers(program, &config)?;
            if output.code != 0 {
                let error = output.err();
                let is_about_tls = error.contains("x509") || error.contains("tls");
                ensure!(is_about_tls, "{}: {error}", program.display());
                return Ok(Err(anyhow!("{}: {error}", program.display())));
            }
        }
        Ok(Ok(()))
    }

    fn list_containers(&self, program: &Path, config: &Arc<ServerConfig>) -> Result<Output> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (address, is_done) = (listener.local_addr()?, AtomicBool::new(false));
        let mut command = Command::new(program);
        command.env_clear().env("DOCKER_CONFIG", &self.dir);
        command.args(["-H", &format!("tcp://{NODE_ID}:{}", address.port())]);
        command.args(["--tlsverify", "--tlscacert", &self.path("root.pem")]);
        thread::scope(|scope| {
            scope.spawn(|| {
                let streams = listener.incoming().flatten();
                for stream in streams.take_while(|_| !is_done.load(Ordering::SeqCst)) {
                    // A failure shows up in the client's error.
                    let _ = respond(stream, config);
                }
            });
            let output = run(command.args(["ps", "-q"]), LIMIT);
            is_done.store(true, Ordering::SeqCst);
            TcpStream::connect(address)?;
            output
        })
    }
}

/// Responds to any request with an empty list.
fn respond(stream: TcpStream, config: &Arc<ServerConfig>) -> Result<()> {
    stream.set_read_timeout(Some(LIMIT))?;
    stream.set_nodelay(true)?;
    let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(config))?, stream);
    for line in BufReader::new(&mut stream).lines() {
        if line?.is_empty() {
            break;
        }
    }
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n[]")?;
    Ok(stream.flush()?)
}

/// Applies swarmkit's `NewRootCA`, which a worker runs but the CLI doesn't. It requires the root to
/// be signed with SHA-2, using ECDSA or RSA PKCS#1 v1.5.
fn check_root_algorithm(property: Property, place: Place) -> Result<()> {
    let is_root = matches!(place, Place::SigningRoot | Place::OfflineRoot);
    let is_unsupported = match property {
        Property::Key(kind) => kind == "ed25519",
        Property::Signature(_, options) => options == "-sha1" || options.contains("pss"),
        Property::Extension(_) => false,
    };
    ensure!(!(is_root && is_unsupported), "unsupported root algorithm");
    Ok(())
}

fn matrix() -> Vec<(Property, Place)> {
    let keys = KEYS.iter().map(|kind| Property::Key(kind));
    let signatures = SIGNATURES
        .iter()
        .map(|signature| Property::Signature(signature.0, signature.1));
    let extensions = EXTENSIONS.iter().map(|line| Property::Extension(line));
    let deep = DEEP_EXTENSIONS.iter().map(|line| Property::Extension(line));
    let all = keys.chain(signatures).chain(extensions).chain(deep.clone());
    let places = [Place::SigningRoot, Place::OfflineRoot, Place::Intermediate];
    let cases = all.flat_map(|property| places.map(|place| (property, place)));
    let middle = deep.map(|property| (property, Place::Middle));
    cases.chain(middle).collect()
}

/// Returns true if the text has a list of numbers, an escaped byte, or a long run of digits.
fn dumps_bytes(text: &str) -> bool {
    let mut lists = text.split('[').skip(1);
    let mut runs = text.split(|c: char| !c.is_ascii_hexdigit());
    lists.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        || runs.any(|run| run.len() >= 16)
        || text.contains("\\x")
}

/// Returns the ways in which the verdict on one CA is wrong.
fn mismatches(ca: &Ca, case: (Property, Place), programs: &[PathBuf]) -> Result<Vec<String>> {
    let node_key = NodeKey::generate()?.pkcs8_pem();
    fs::write(ca.dir.join("leaf.key"), node_key.as_bytes())?;
    let waxseal = ca.try_waxseal(&node_key);
    if !ca.dir.join("leaf.pem").exists() {
        ca.sign_with_openssl()?;
    }
    let docker = match check_root_algorithm(case.0, case.1) {
        Ok(()) => ca.try_docker(programs)?,
        rejected => rejected,
    };
    let results = [
        (Verifier::Waxseal, waxseal),
        (Verifier::Docker, docker),
        (Verifier::OpenSsl, ca.try_openssl()),
    ];
    let mut found = Vec::new();
    for (label, key) in [("with", ca.read("signer.key")?), ("without", Vec::new())] {
        let verdict = ca.verdict(&key)?;
        for (verifier, real) in &results {
            let problem = match (verdict.require(*verifier), real) {
                (Ok(()), Err(error)) => format!("rejects it ({error:#}), but the verdict doesn't"),
                (Err(objection), Ok(())) => format!("accepts it, but the verdict is: {objection}"),
                _ => continue,
            };
            found.push(format!("{label} the key, {verifier:?} {problem}"));
        }
        for objection in &verdict.objections {
            let text = objection.to_string();
            if dumps_bytes(&text) || !objection.certificate.contains("CN=") {
                found.push(format!("{label} the key, the message is unclear: {text}"));
            }
        }
    }
    Ok(found)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn verdicts_match_the_real_verifiers() -> Result<()> {
    scenario("verdicts", |scene| {
        let docker = scene.machine().docker()?;
        let programs = [docker.oldest_cli()?, docker.newest_cli()?];
        let cases = matrix();
        // Each thread has its own keys, so that it can generate them on first use.
        let check = |name: &str, cases: &[(Property, Place)]| -> Result<Vec<String>> {
            let (keys, mut found) = (scene.dir().join(name), Vec::new());
            for (index, &case) in cases.iter().enumerate() {
                let title = format!("{name}/{index} {case:?}");
                let ca = Ca::new(keys.join(index.to_string()), &keys, case.0, case.1);
                let wrong = ca.and_then(|ca| mismatches(&ca, case, &programs));
                let wrong = wrong.unwrap_or_else(|error| vec![format!("{error:#}")]);
                found.extend(wrong.iter().map(|text| format!("{title}: {text}")));
            }
            Ok(found)
        };
        let (first, second) = cases.split_at(cases.len() / 2);
        let (first, second) = thread::scope(|scope| {
            let first = scope.spawn(|| check("first", first));
            let second = check("second", second);
            (first.join(), second)
        });
        let found = [first.ok().context("a thread panicked")??, second?].concat();
        println!("compared {} CAs", cases.len());
        ensure!(found.is_empty(), "wrong verdicts:\n{}", found.join("\n"));
        Ok(())
    })
}

fn join_sample(scene: &Scene) -> Result<()> {
    use {Place::*, Property::*};
    let sample = [
        (Signature("P-384", "-sha512"), Intermediate, true),
        (Signature("rsa:2048", PSS), Intermediate, true),
        (Key("P-521"), SigningRoot, true),
        (Signature("rsa:2048", PSS), SigningRoot, false),
        (Extension(REQUIRED_POLICY), Intermediate, false),
    ];
    let (manager, engine) = (scene.waxseal("manager")?, scene.dockerd("engine")?);
    for (index, (property, place, is_accepted)) in sample.into_iter().enumerate() {
        println!("{property:?} in {place:?}");
        let ca = Ca::unique(scene, &format!("ca{index}"), property, place)?;
        let verdict = ca.verdict(&[])?.require(Verifier::Docker);
        ensure!(verdict.is_ok() == is_accepted, "{verdict:?}");
        let warnings = ca.init(&manager)?;
        let is_warning =
            |line: &str| line.contains("rejected by") && line.contains("stock Docker Engines");
        ensure!(
            warnings.lines().any(is_warning) != is_accepted,
            "{warnings}"
        );
        let joined = engine.join(&manager.worker_token()?, &manager.remote());
        println!("{warnings}\n{joined:?}");
        ensure!(joined.is_ok() == is_accepted, "{joined:?}");
        if is_accepted {
            are_ready(&manager, 2)?;
        }
        // After a failed join, the engine may have left already.
        engine.docker.run(&["swarm", "leave", "--force"])?;
        manager.docker.ok_line("swarm leave --force")?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_stock_worker_joins_only_if_the_verdict_accepts_the_ca() -> Result<()> {
    // Older engines ignore policy constraints.
    EngineVersion::V28.pin(|| scenario("verdict-joins", join_sample))
}
