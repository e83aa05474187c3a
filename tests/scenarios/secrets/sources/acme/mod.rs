//! Tests certificates in secrets, with Pebble as the ACME CA. Every server runs in a network
//! namespace that its scenario creates.

mod nginx;
mod pebble;
mod stored;
mod traefik;
mod wildcard;

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    path::Path,
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, pki_types::CertificateDer,
};
use waxseal_api_types::sources::{AcmeSource, Source};
use waxseal_ca::chain_from_pem;
use waxseal_tests::{EngineSwarm, Output, Scene, Waxseal, eventually, require, run};

use super::{SOON, words};
use crate::installed::installed;

/// The names that the example stacks request.
const NAMES: [&str; 2] = ["shop.test", "www.shop.test"];
/// The examples' secret.
const SECRET: &str = "demo_site.pem";
/// A certificate lifetime that no scenario gets close to.
const LONG_LIFETIME: Duration = Duration::from_hours(90 * 24);
/// Timeout for one request or helper program.
const EXCHANGE: Duration = Duration::from_secs(20);

/// Returns the path of a program that `tests/install/acme` installs.
fn program(name: &str) -> Result<String> {
    let path = installed(&format!("acme/bin/{name}"), "tests/install/acme")?;
    Ok(path.display().to_string())
}

/// Runs a program that must succeed.
fn output(program: impl AsRef<Path>, arguments: &str) -> Result<Output> {
    let mut command = Command::new(program.as_ref());
    let output = run(command.args(words(arguments)), EXCHANGE)?;
    ensure!(output.code == 0, "{command:?}: {}", output.err());
    Ok(output)
}

fn curl(arguments: &str) -> Result<Output> {
    let arguments = format!("--silent --show-error --fail --noproxy * {arguments}");
    output(require("curl", "curl")?, &arguments)
}

fn openssl(arguments: &str) -> Result<String> {
    Ok(output(require("openssl", "openssl")?, arguments)?.out())
}

/// Returns the settings of the source `public`.
fn source(node: &Waxseal) -> Result<AcmeSource> {
    let source = node.engine.get("/waxseal/v1/sources/public")?;
    let source: Source = serde_json::from_value(source)?;
    source.acme.context("not an ACME source")
}

fn import_image(swarm: &EngineSwarm) -> Result<()> {
    let image = installed("identity/image.tar", "tests/identity/install")?;
    for engine in &swarm.engines {
        let import = ["import", &image.to_string_lossy(), "debian-servers:1"];
        engine.docker.ok(&import)?;
    }
    Ok(())
}

/// Deploys `examples/acme-PROXY.yml` as `demo`, with the changes in this directory's `PROXY.yml`.
fn deploy(scene: &Scene, node: &Waxseal, proxy: &str, variables: &[&str]) -> Result<()> {
    let tests = env!("CARGO_MANIFEST_DIR");
    let command = [
        &format!("ACME_NAMES={}", NAMES.join(",")),
        &*scene.machine().docker()?.cli.to_string_lossy(),
        "stack",
        "deploy",
        "--resolve-image=never",
        &format!("--compose-file={tests}/../examples/acme-{proxy}.yml"),
        &format!("--compose-file={tests}/scenarios/secrets/sources/acme/{proxy}.yml"),
        "demo",
    ];
    let env = node.docker.by(Path::new("env"));
    env.ok(&[variables, &command].concat()).map(drop)
}

/// Waits until a proxy responds to challenges with this thumbprint.
fn has_rule(address: Ipv4Addr, thumbprint: &str) -> Result<()> {
    eventually(format!("{address} has the rule"), SOON, || {
        let response = curl(&format!("http://{address}/.well-known/acme-challenge/a-1"))?;
        ensure!(
            response.out() == format!("a-1.{thumbprint}"),
            "{response:?}"
        );
        Ok(())
    })
}

/// Waits until a proxy serves the site with the secret's placeholder.
fn serves_placeholder(address: Ipv4Addr) -> Result<()> {
    eventually(format!("{address} has the placeholder"), SOON, || {
        let page = curl(&format!("--insecure --verbose https://{address}/"))?;
        let details = page.err();
        let mut issuers = details.lines().filter(|line| line.contains("issuer:"));
        ensure!(page.out().starts_with("Hello"), "{}", page.out());
        ensure!(
            issuers.any(|line| line.contains("placeholder")),
            "{details}"
        );
        Ok(())
    })
}

/// An HTTPS client that trusts only one root.
struct Browser(Arc<ClientConfig>);

impl Browser {
    fn new(root: &str) -> Result<Browser> {
        let mut roots = RootCertStore::empty();
        for root in chain_from_pem(root.as_bytes())? {
            roots.add(root)?;
        }
        let ring = Arc::new(waxseal_key_exchange::classical_provider());
        let mut config = ClientConfig::builder_with_provider(ring)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        // A resumed session would skip the certificate.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Browser(Arc::new(config)))
    }

    /// Gets the site's page on a new connection, and returns the verified certificate.
    fn visit(&self, address: Ipv4Addr) -> Result<CertificateDer<'static>> {
        let name = NAMES[1];
        let connection = ClientConnection::new(Arc::clone(&self.0), name.try_into()?)?;
        let stream = TcpStream::connect_timeout(&(address, 443).into(), EXCHANGE)?;
        stream.set_read_timeout(Some(EXCHANGE))?;
        let mut stream = StreamOwned::new(connection, stream);
        let request = format!("GET / HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(response.contains("Hello"), "{response}");
        let chain = stream.conn.peer_certificates().unwrap_or_default();
        Ok(chain.first().context("no certificate")?.clone())
    }

    /// Waits until all proxies serve the same new certificate, and adds it to `seen`.
    fn sees_new(
        &self,
        proxies: &[Ipv4Addr],
        seen: &mut Vec<CertificateDer<'static>>,
    ) -> Result<()> {
        let what = format!("certificate {} is served", seen.len() + 1);
        let new = eventually(what, SOON, || {
            let served = proxies.iter().map(|address| self.visit(*address));
            let mut served = served.collect::<Result<Vec<_>>>()?;
            served.dedup();
            ensure!(served.len() == 1, "the replicas' certificates differ");
            ensure!(!seen.contains(&served[0]), "it is an earlier certificate");
            Ok(served.remove(0))
        })?;
        seen.push(new);
        Ok(())
    }
}
