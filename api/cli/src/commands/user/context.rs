//! `waxseal user context`: creates the archive that `docker context import` reads.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Arg, ArgAction};
use serde_json::json;
use waxseal_api_types::users::{NewUserCertificate, UserCertificateRequest};
use waxseal_ca::{Csr, NodeKey, x509::csr::MAX_CSR_PEM_BYTES};
use waxseal_client::{Client, Socket, TcpAddress};
use waxseal_cluster::shell_word;
use zeroize::Zeroizing;

use crate::{
    commands::backup::NewFile,
    context::DESCRIPTION_PREFIX,
    failure::Failure,
    flags,
    output::{self, shown, until},
};

const KEY_PATH: &str = "tls/docker/key.pem";
/// Larger than any archive, because growing the buffer would leave a copy of the key behind.
const ARCHIVE_BYTES: usize = 16 * 1024;

/// Issue a certificate for a user, and write it as a Docker context
///
/// The result is a tar archive for `docker context import`. It contains a new private key, which
/// never reaches the daemon, so send the archive to the user over a secure channel.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  waxseal user context alice --host swarm.example --output alice.tar
  docker context import prod alice.tar

Certificates don't renew automatically. Before a certificate expires, run this command again, and
have the user replace the context with `docker context rm -f prod` and `docker context import`. The
previous certificate works until it expires or you revoke it.")]
// This replaces the global flag with its short form, because `--host` has another meaning here.
#[command(arg = Arg::new("hosts").short('H').action(ArgAction::Append).hide(true))]
pub(crate) struct Args {
    /// User name, ID, or ID prefix
    user: String,
    /// DNS name or IP address that the user connects to, with an optional port; to choose the
    /// daemon that runs this command, use -H [default: this manager's user API]
    #[arg(long = "host", value_name = "HOST[:PORT]", value_parser = parse_endpoint)]
    endpoint: Option<TcpAddress>,
    /// Certificate lifetime, such as 12h or 90d; the maximum is 365d
    #[arg(long, default_value = "30d", value_name = "DURATION", value_parser = flags::duration)]
    ttl: Duration,
    /// Sign the user's own certificate request (P-256 or P-384) instead of generating a key; the
    /// user must add the key to the archive
    #[arg(long, value_name = "FILE")]
    csr: Option<PathBuf>,
    /// Write to this new file, with mode 0600, instead of standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    // Check the destination first, so that a mistake doesn't leave an unused certificate behind.
    let path = args.output.filter(|path| path != Path::new("-"));
    if path.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage("cannot write a context to a terminal")
            .hint("specify a file with --output, or pipe the output to `docker context import`"));
    }
    let file = path.as_deref().map(begin_file).transpose()?;
    let (csr, key) = match &args.csr {
        Some(path) => (read_csr(path)?, None),
        None => generate_key().map(|(csr, key)| (csr, Some(key)))?,
    };
    let (host, port) = args
        .endpoint
        .map_or_else(Default::default, |address| (address.host, address.port));
    let body = UserCertificateRequest {
        csr,
        host,
        port,
        ttl_secs: args.ttl.as_secs().try_into().unwrap_or(i64::MAX),
    };
    let issued = client.issue_user_certificate(&args.user, &body).await?;
    let archive = archive(&issued, key.as_ref().map(|key| key.as_str()))
        .map_err(|error| Failure::refused(format!("cannot create the archive: {error}")))?;
    match file.zip(path.as_deref()) {
        Some((mut new, path)) => {
            let written = new.file.write_all(&archive).and_then(|()| new.finish());
            written.map_err(|error| write_failure(path, &error))?;
        }
        None => output::raw(&archive)?,
    }
    explain(&issued, key.is_some(), path.as_deref());
    Ok(())
}

/// Parses `--host`. The port is 0 if it was omitted.
fn parse_endpoint(text: &str) -> Result<TcpAddress, &'static str> {
    let text = text.trim_prefix("tcp://");
    match Socket::parse(&format!("tcp://{text}"), "--host") {
        Ok(Socket::Tcp(mut address)) if !text.is_empty() && !text.starts_with(':') => {
            if text.ends_with(']') || !text.contains(':') {
                address.port = 0;
            }
            Ok(address)
        }
        _ => Err("expected HOST or HOST:PORT, with an IPv6 address in brackets"),
    }
}

fn begin_file(path: &Path) -> Result<NewFile, Failure> {
    let new = NewFile::begin(path).map_err(|error| write_failure(path, &error))?;
    new.ok_or_else(|| {
        Failure::usage(format!("{} already exists", path.display()))
            .hint("choose another name, or remove the file")
    })
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::refused(format!("cannot write {}: {error}", path.display()))
}

/// Reads and checks a request here, so that a private key given by mistake isn't sent anywhere.
fn read_csr(path: &Path) -> Result<String, Failure> {
    let unusable = |error: &dyn std::fmt::Display| {
        Failure::usage(format!("--csr {}: {error}", path.display()))
    };
    let mut bytes = Vec::new();
    // `openssl req -text` puts a description before the request.
    let limit = 4 * MAX_CSR_PEM_BYTES as u64;
    File::open(path)
        .and_then(|file| file.take(limit).read_to_end(&mut bytes))
        .map_err(|error| unusable(&error))?;
    let text = String::from_utf8_lossy(&bytes);
    let start = text.find("-----BEGIN ").ok_or_else(|| {
        unusable(
            &"cannot read the certificate request: it must be in PEM format; convert DER \
             with `openssl req -inform DER`",
        )
    })?;
    let text = text[start..].to_owned();
    Csr::parse(text.as_bytes()).map_err(|error| unusable(&error))?;
    Ok(text)
}

/// Returns a certificate request and its new key, both in PEM format.
fn generate_key() -> Result<(String, Zeroizing<String>), Failure> {
    let generated = NodeKey::generate().and_then(|key| Ok((key.csr_pem()?, key.pkcs8_pem())));
    generated.map_err(|error| Failure::refused(error.to_string()))
}

fn endpoint(issued: &NewUserCertificate) -> Socket {
    Socket::Tcp(TcpAddress {
        host: issued.host.clone(),
        port: issued.port,
    })
}

/// Builds the archive. Docker rejects compression and paths that start with `./`.
fn archive(issued: &NewUserCertificate, key: Option<&str>) -> io::Result<Zeroizing<Vec<u8>>> {
    let meta = json!({
        "Name": issued.user,
        "Metadata": {"Description": format!("{DESCRIPTION_PREFIX}{}", issued.user)},
        "Endpoints": {"docker": {"Host": endpoint(issued).to_string(), "SkipTLSVerify": false}},
    });
    let meta = meta.to_string();
    let files = [
        ("meta.json", meta.as_str()),
        ("tls/docker/ca.pem", &issued.ca_certificate),
        ("tls/docker/cert.pem", &issued.certificate),
    ];
    let mut bytes = Zeroizing::new(Vec::with_capacity(ARCHIVE_BYTES));
    let mut builder = tar::Builder::new(&mut *bytes);
    for (path, text) in files.into_iter().chain(key.map(|key| (KEY_PATH, key))) {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(output::now().unix_timestamp().try_into().unwrap_or(0));
        builder.append_data(&mut header, path, text.as_bytes())?;
    }
    builder.into_inner()?;
    Ok(bytes)
}

/// Prints the next steps to standard error, because standard output may contain the archive.
fn explain(issued: &NewUserCertificate, has_key: bool, path: Option<&Path>) {
    let file = shell_word(path.unwrap_or(Path::new("FILE")));
    output::note(shown(&format!(
        "issued certificate {} for user {} at {}, valid until {}",
        issued.serial,
        issued.user,
        endpoint(issued),
        until(&issued.expires_at)
    )));
    if !has_key {
        output::note(format!(
            "the archive has no key; save the request's key as {KEY_PATH}, and add it with `tar \
             -rf {file} {KEY_PATH}`"
        ));
    }
    output::note(format!(
        "to use the context, run `docker context import NAME {file}`"
    ));
    if !issued.serves_users {
        output::note(format!(
            "warning: this manager doesn't accept connections from users; set \"user-api\": \
             \"0.0.0.0:{}\" in daemon.json on each manager that users connect to, and restart the \
             daemon",
            issued.port
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_omitted_port_is_left_to_the_daemon() {
        for text in ["", ":2376", "a:b", "::1", "unix:///a", "a/b"] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
        for (text, host, port) in [
            ("swarm.example", "swarm.example", 0),
            ("tcp://swarm.example:2376", "swarm.example", 2376),
            ("[::1]", "::1", 0),
            ("[::1]:7", "::1", 7),
        ] {
            let address = parse_endpoint(text).unwrap();
            assert_eq!((address.host.as_str(), address.port), (host, port));
        }
    }
}
