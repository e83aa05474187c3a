//! Tests giving nginx a new certificate and key while clients are connecting.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, ServerName},
};
use waxseal_ca::chain_from_pem;
use waxseal_tests::{Scene, Waxseal, eventually, exclusive_scenario};

use super::{SOON, create, running};
use crate::{api::tcp::Authority, installed::installed};

const PORT: u16 = 8443;
const RENEWALS: usize = 20;
const CLIENTS: usize = 4;
/// Time limit from the command until the new certificate is served.
const SERVED: Duration = Duration::from_secs(2);
/// Timeout for one request.
const EXCHANGE: Duration = Duration::from_secs(10);

/// Returns the nginx configuration, which uses its own directories instead of the package's.
fn settings(dir: &Path, address: Ipv4Addr) -> String {
    let dir = dir.display();
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let folders = kinds.map(|kind| format!("{kind}_temp_path {dir}/{kind};\n"));
    format!(
        "daemon off; worker_processes 2; pid {dir}/pid; error_log stderr notice;
         events {{}}
         http {{
             {}
             access_log off;
             server {{
                 listen {address}:{PORT} ssl;
                 ssl_certificate /run/secrets/tls_cert;
                 ssl_certificate_key /run/secrets/tls_key;
                 return 200 served;
             }}
         }}",
        folders.concat()
    )
}

/// A client that trusts only the test CA.
struct Client {
    config: Arc<ClientConfig>,
    address: Ipv4Addr,
}

impl Client {
    fn new(authority: &Authority, address: Ipv4Addr) -> Result<Client> {
        let mut roots = RootCertStore::empty();
        for root in chain_from_pem(&fs::read(authority.dir.join("ca.pem"))?)? {
            roots.add(root)?;
        }
        let ring = Arc::new(waxseal_key_exchange::classical_provider());
        let config =
            ClientConfig::builder_with_provider(ring).with_safe_default_protocol_versions()?;
        let config = config.with_root_certificates(roots).with_no_client_auth();
        Ok(Client {
            config: Arc::new(config),
            address,
        })
    }

    /// Sends one request on a new connection, and returns the server's certificate.
    fn fetch(&self) -> Result<CertificateDer<'static>> {
        let name = ServerName::from(std::net::IpAddr::from(self.address));
        let connection = ClientConnection::new(Arc::clone(&self.config), name)?;
        let address = SocketAddr::from((self.address, PORT));
        let stream = TcpStream::connect_timeout(&address, EXCHANGE)?;
        stream.set_read_timeout(Some(EXCHANGE))?;
        let mut stream = StreamOwned::new(connection, stream);
        stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(response.ends_with("served"), "{response}");
        let shown = stream.conn.peer_certificates();
        let shown = shown.and_then(<[_]>::first).context("no certificate")?;
        Ok(shown.clone().into_owned())
    }
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nginx_serves_each_new_certificate_and_fails_no_handshake() -> Result<()> {
    exclusive_scenario("nginx", |scene| {
        let nginx = installed("nginx/usr/sbin/nginx", "tests/install/nginx")?;
        let address = scene.address();
        let authority = Authority::new(scene, "authority")?;
        let client = Client::new(&authority, address)?;
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        start(scene, &node, &nginx, &authority, address)?;
        eventually("nginx answers", SOON, || client.fetch())?;
        let tasks = running(&node.docker, "web")?;
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS)
                .map(|_| {
                    scope.spawn(|| {
                        let mut count = 0;
                        while !is_over.load(Ordering::Relaxed) {
                            client.fetch().with_context(|| format!("after {count}"))?;
                            count += 1;
                        }
                        anyhow::Ok(count)
                    })
                })
                .collect();
            let renewed = (1..=RENEWALS).try_for_each(|number| {
                let took = renew(&node, &authority, &client, number)?;
                println!("certificate {number} was served after {took:?}");
                ensure!(took < SERVED, "certificate {number} came after {took:?}");
                Ok(())
            });
            is_over.store(true, Ordering::Relaxed);
            let mut count = 0;
            for client in clients {
                count += client.join().map_err(|_| anyhow!("a client panicked"))??;
            }
            println!("{count} connections meanwhile");
            renewed
        })?;
        ensure!(running(&node.docker, "web")? == tasks, "nginx was replaced");
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Issues a numbered certificate and key, and returns them as arguments for `waxseal secret
/// update`.
fn issue(authority: &Authority, address: Ipv4Addr, number: usize) -> Result<[String; 2]> {
    let extensions = format!("subjectAltName=IP:{address}\nextendedKeyUsage=serverAuth");
    let dir = authority.issue(&format!("n{number}"), &extensions, 10)?;
    let pair = |name: &str, file: &str| format!("{name}={}", dir.join(file).display());
    Ok([pair("tls_cert", "cert.pem"), pair("tls_key", "key.pem")])
}

fn start(
    scene: &Scene,
    node: &Waxseal,
    nginx: &Path,
    authority: &Authority,
    address: Ipv4Addr,
) -> Result<()> {
    for pair in issue(authority, address, 0)? {
        let (name, file) = pair.split_once('=').context("a pair")?;
        node.docker.ok(&["secret", "create", name, file])?;
    }
    let dir = scene.dir().join("nginx");
    fs::create_dir(&dir)?;
    let settings = settings(&dir, address);
    let config = ["config", "create", "nginx", "-"];
    node.docker.ok_with_input(&config, settings.as_bytes())?;
    let words = [
        "--secret=tls_cert",
        "--secret=tls_key",
        "--config=source=nginx,target=/etc/nginx.conf",
        "--label=waxseal.secrets.signal=HUP",
    ];
    let start = format!("exec {} -e stderr -c /etc/nginx.conf", nginx.display());
    create(&node.docker, "web", &words, &start)
}

/// Gives nginx a new certificate and key, and returns the time until it is served.
fn renew(
    node: &Waxseal,
    authority: &Authority,
    client: &Client,
    number: usize,
) -> Result<Duration> {
    let [certificate, key] = issue(authority, client.address, number)?;
    let (_, file) = certificate.split_once('=').context("a pair")?;
    let new = chain_from_pem(&fs::read(file)?)?;
    let begin = Instant::now();
    (node.cli).ok(&["secret", "update", "--detach", &certificate, &key])?;
    eventually("the new certificate is served", SOON, || {
        ensure!(new.first() == Some(&client.fetch()?), "another one");
        Ok(())
    })?;
    Ok(begin.elapsed())
}
