//! Mutual TLS for the client, using the same files and environment variables as the Docker CLI.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use waxseal_ca::import::{self, MAX_FILE_BYTES};
use waxseal_net::connect_tcp;
use zeroize::Zeroizing;

use crate::{error::Error, socket::TcpAddress};

/// Certificate directory under the home directory, used if `DOCKER_CERT_PATH` is not set.
const CERT_DIR: &str = ".docker";

pub(crate) async fn connect(
    address: &TcpAddress,
    dir: Option<&Path>,
) -> Result<TlsStream<TcpStream>, Error> {
    let config = match dir {
        Some(dir) => from_dir(dir).map_err(Error::TlsFiles)?,
        None => config()?,
    };
    let unreachable = |error| Error::ConnectTls(address.clone(), error);
    // Strip the IPv6 zone (`%eth0`), which is local to this host and isn't in the certificate.
    let host = address.host.split('%').next().unwrap_or_default();
    let name = ServerName::try_from(host.to_owned())
        .map_err(|error| Error::InvalidRequest(format!("{}: {error}", address.host)))?;
    let stream = connect_tcp(&address.host, address.port)
        .await
        .map_err(unreachable)?;
    TlsConnector::from(config)
        .connect(name, stream)
        .await
        .map_err(unreachable)
}

/// Builds the TLS configuration from `DOCKER_TLS_VERIFY` and `DOCKER_CERT_PATH`.
fn config() -> Result<Arc<ClientConfig>, Error> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    if variable("DOCKER_TLS_VERIFY").is_none() {
        return Err(Error::TlsDisabled);
    }
    let dir = match variable("DOCKER_CERT_PATH") {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(variable("HOME").unwrap_or_default()).join(CERT_DIR),
    };
    from_dir(&dir).map_err(Error::TlsFiles)
}

fn from_dir(dir: &Path) -> Result<Arc<ClientConfig>, String> {
    let in_file = |name: &str, error: &dyn std::fmt::Display| {
        format!("cannot use {}: {error}", dir.join(name).display())
    };
    let mut roots = RootCertStore::empty();
    for ca in certificates(dir, "ca.pem")? {
        roots.add(ca).map_err(|error| in_file("ca.pem", &error))?;
    }
    let given = certificates(dir, "cert.pem")?;
    let key = read(&dir.join("key.pem")).map_err(|error| in_file("key.pem", &error))?;
    let (key, chain) =
        import::tls_identity(&key, &given).map_err(|error| in_file("key.pem", &error))?;
    let provider = Arc::new(waxseal_key_exchange::provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(|error| in_file("cert.pem", &error))?;
    Ok(Arc::new(config))
}

/// Reads a file into a preallocated buffer, because growing it would leave copies of a key behind.
fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let file = File::open(path)?;
    let most = MAX_FILE_BYTES as u64 + 1;
    let size = usize::try_from(file.metadata()?.len().min(most)).unwrap_or(0);
    let mut bytes = Zeroizing::new(Vec::with_capacity(size + 1));
    file.take(most).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn certificates(dir: &Path, name: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let path = dir.join(name);
    let refused = |error: &dyn std::fmt::Display| format!("cannot use {}: {error}", path.display());
    let file = read(&path).map_err(|error| refused(&error))?;
    import::certificates(&file).map_err(|error| refused(&error))
}
