//! Tests TLS key exchange against OpenSSL 3.5, in both directions.

use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use rustls::{ClientConnection, HandshakeKind, NamedGroup, StreamOwned};
use waxseal_ca::{
    CertificateExpiry, Clock, Csr, LiveTls, MANAGER_SERVER_NAME, NodeKey, NodeProfile, Role,
    RootAuthority, Serial, SystemClock, TlsOptions, client_tls,
};
use waxseal_tests::{Running, eventually, run_with_input, scenario};

use crate::installed::installed;

const LIMIT: Duration = Duration::from_secs(30);

fn openssl() -> Result<String> {
    let path = installed("openssl/bin/openssl", "tests/install/openssl")?;
    Ok(path.display().to_string())
}

#[test]
#[ignore = "needs root and OpenSSL 3.5; run tests/run"]
fn a_manager_chooses_the_hybrid_group_and_accepts_older_clients() -> Result<()> {
    scenario("key-exchange", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        for (flags, expected, hellos) in [
            ("", "group: X25519MLKEM768", 1),
            ("-groups X25519MLKEM768", "group: X25519MLKEM768", 1),
            // This client prefers the hybrid group, but sends only an X25519 share at first.
            ("-groups X25519MLKEM768:*X25519", "group: X25519MLKEM768", 2),
            // Docker Engines without the hybrid group offer these groups.
            ("-groups X25519:P-256:P-384:P-521", "Temp Key: X25519,", 1),
            ("-groups X25519", "Temp Key: X25519,", 1),
            ("-groups P-256:P-384", "Temp Key: ECDH, prime256v1", 1),
            ("-groups P-256", "Temp Key: ECDH, prime256v1", 1),
            ("-groups P-384", "Temp Key: ECDH, secp384r1", 1),
        ] {
            let line = format!(
                "s_client -brief -msg -alpn h2 -connect {} {flags}",
                node.remote()
            );
            let mut command = Command::new(openssl()?);
            let output = run_with_input(command.args(line.split_whitespace()), b"", LIMIT)?;
            let log = output.out() + &output.err();
            ensure!(
                log.contains("CONNECTION ESTABLISHED") && log.contains(expected),
                "{flags}: {log}"
            );
            ensure!(
                log.matches(", ClientHello").count() == hellos,
                "{flags}: {log}"
            );
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs OpenSSL 3.5; run tests/run"]
fn a_node_offers_the_hybrid_group_and_accepts_older_servers() -> Result<()> {
    use HandshakeKind::{Full, FullWithHelloRetryRequest as Retried};

    let now = SystemClock.now();
    let (root, key) = (RootAuthority::generate(now)?, NodeKey::generate()?);
    let profile = NodeProfile {
        cluster_id: "cluster".to_owned(),
        node_id: "manager".to_owned(),
        role: Role::Manager,
        expiry: CertificateExpiry::DEFAULT,
    };
    let csr = Csr::parse(key.csr_pem()?.as_bytes())?;
    let pem = root
        .issue(&profile, &csr, Serial::from_bytes(&[1])?, now)?
        .pem
        + key.pkcs8_pem().as_str();
    let live = LiveTls::new(Arc::new(root.trust().clone()), None, Arc::new(SystemClock));
    let options = TlsOptions {
        allow_tls12: true,
        ..TlsOptions::default()
    };
    for (flags, group, kind) in [
        ("", NamedGroup::X25519MLKEM768, Full),
        ("-groups X25519MLKEM768", NamedGroup::X25519MLKEM768, Full),
        ("-groups X25519", NamedGroup::X25519, Full),
        ("-groups P-256", NamedGroup::secp256r1, Retried),
        ("-tls1_2", NamedGroup::X25519, Full),
    ] {
        let dir = tempfile::tempdir()?;
        let path = dir.path().display().to_string();
        fs::write(dir.path().join("server.pem"), &pem)?;
        let mut words = vec!["env".to_owned(), "-C".to_owned(), path, openssl()?];
        let line = format!("s_server -rev -unix socket -cert server.pem {flags}");
        words.extend(line.split_whitespace().map(str::to_owned));
        let _server = Running::start(&words, &[], &dir.path().join("log"))?;
        let socket = eventually("OpenSSL is listening", LIMIT, || {
            Ok(UnixStream::connect(dir.path().join("socket"))?)
        })?;
        socket.set_read_timeout(Some(LIMIT))?;
        let client =
            ClientConnection::new(client_tls(&live, options)?, MANAGER_SERVER_NAME.try_into()?)?;
        let (mut stream, mut reversed) = (StreamOwned::new(client, socket), [0; 3]);
        stream.write_all(b"abc\n")?;
        stream.read_exact(&mut reversed)?;
        let chosen = stream.conn.negotiated_key_exchange_group();
        let found = (
            &reversed,
            chosen.map(|group| group.name()),
            stream.conn.handshake_kind(),
        );
        ensure!(
            found == (b"cba", Some(group), Some(kind)),
            "{flags}: {found:?}"
        );
    }
    Ok(())
}
