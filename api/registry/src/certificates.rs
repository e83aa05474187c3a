//! Reads a registry's certificates from its directory in `/etc/docker/certs.d`.

use std::{
    collections::BTreeSet,
    fmt,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use waxseal_ca::import::{self, ImportError, MAX_FILE_BYTES};
use zeroize::Zeroizing;

use crate::tls::Identity;

#[derive(Default)]
pub(crate) struct RegistryCertificates {
    /// The registry's CAs, from `*.crt`.
    pub(crate) roots: Vec<CertificateDer<'static>>,
    /// The client certificate, from `*.cert` and `*.key`.
    pub(crate) identity: Option<Identity>,
}

impl RegistryCertificates {
    /// Reads a directory, treating a missing one as empty.
    ///
    /// # Errors
    /// Fails if a file can't be opened, or if the client certificate or its key is unusable.
    pub(crate) fn read(dir: &Path) -> io::Result<RegistryCertificates> {
        let mut files = RegistryCertificates::default();
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
            Err(error) => return Err(error),
        };
        let mut paths: Vec<PathBuf> = entries
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<io::Result<_>>()?;
        paths.sort();
        for path in paths {
            let extension = path.extension().and_then(|extension| extension.to_str());
            match extension {
                Some("crt") => files.roots.extend(authorities(&path)?),
                Some("cert") => files.identity = Some(identity(&path)?),
                _ => {}
            }
        }
        Ok(files)
    }
}

/// Reads the CAs in a file, skipping corrupt certificates as Docker Engine does.
fn authorities(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let content = read(path)?;
    import::certificates(&content).or_else(|error| {
        warn_once(path, &error);
        let readable = CertificateDer::pem_slice_iter(&content).filter_map(Result::ok);
        Ok(readable.collect())
    })
}

/// Logs a file's error only once, since the file is reread for each image.
fn warn_once(path: &Path, error: &ImportError) {
    // Bounded: there is one entry per error, and only an administrator can add files.
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let text = format!("{}: {error}", path.display());
    if LOGGED.lock().insert(text.clone()) {
        tracing::warn!("failed to read some registry CA certificates: {text}");
    }
}

/// Reads a client certificate and the `.key` file next to it.
fn identity(path: &Path) -> io::Result<Identity> {
    let key_path = path.with_extension("key");
    let given = import::certificates(&read(path)?).map_err(|error| file_error(path, &error))?;
    let (key, chain) = import::tls_identity(&read(&key_path)?, &given)
        .map_err(|error| file_error(&key_path, &error))?;
    Ok((chain, key))
}

fn file_error(path: &Path, why: &dyn fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {why}", path.display()))
}

fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut content = Zeroizing::new(Vec::new());
    let file = File::open(path).map_err(|error| file_error(path, &error))?;
    file.take(MAX_FILE_BYTES as u64 + 1)
        .read_to_end(&mut content)
        .map_err(|error| file_error(path, &error))?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::PrivateKeyDer;

    use super::*;

    const CA: &[u8] = include_bytes!("../../../ca/testdata/import/p256.crt");
    const CA_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/p256.key");
    const P521: &[u8] = include_bytes!("../../../ca/testdata/import/p521.pem");
    const RSA: &[u8] = include_bytes!("../../../ca/testdata/import/rsa.pem");
    const RSA_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/rsa.key");
    const ENCRYPTED: &[u8] = include_bytes!("../../../ca/testdata/import/encrypted.key");
    const MARK: &[u8] = &[0xef, 0xbb, 0xbf];

    fn files(files: &[(&str, &[u8])]) -> Result<RegistryCertificates, String> {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in files {
            fs::write(dir.path().join(name), content).unwrap();
        }
        RegistryCertificates::read(dir.path()).map_err(|error| error.to_string())
    }

    fn der(pem: &[u8]) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(pem).unwrap()
    }

    #[test]
    fn a_clients_key_that_cannot_be_used_is_named_with_what_helps() {
        for (certificate, key, said) in [
            (&b"x"[..], CA_KEY, "client.cert: it is not in PEM format"),
            (CA, b"x", "client.key: it is not in PEM format"),
            (CA, ENCRYPTED, "client.key: the private key is encrypted"),
            (CA, RSA_KEY, "client.key: the private key does not match"),
            (P521, P521, "client.key: this type of private key"),
        ] {
            let refused = files(&[("client.cert", certificate), ("client.key", key)]);
            let refused = refused.err().unwrap();
            assert!(refused.contains(said), "{refused}");
        }
        let refused = files(&[("client.cert", CA)]).err().unwrap();
        assert!(refused.contains("client.key: No such file"), "{refused}");
    }

    #[test]
    fn a_clients_key_is_read_in_each_form() {
        let marked = [MARK, CA_KEY].concat();
        let key = PrivateKeyDer::from_pem_slice(CA_KEY).unwrap();
        for key in [CA_KEY, &marked, key.secret_der()] {
            let files = files(&[("client.cert", CA), ("client.key", key)]).unwrap();
            assert_eq!(files.identity.unwrap().0, [der(CA)]);
        }
        let files = files(&[("client.cert", RSA), ("client.key", RSA_KEY)]).unwrap();
        assert_eq!(files.identity.unwrap().0, [der(RSA)]);
    }

    #[test]
    fn cas_are_read_in_each_form() {
        let text = str::from_utf8(CA).unwrap();
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [
            CA.to_vec(),
            [MARK, CA].concat(),
            [&[0xff, 0xfe], &*utf16].concat(),
            der(CA).to_vec(),
            text.replace('\n', "\n  ").into_bytes(),
        ] {
            let files = files(&[("ca.crt", &content)]).unwrap();
            assert_eq!(files.roots, [der(CA)]);
        }
    }

    #[test]
    fn a_file_without_a_ca_does_not_keep_the_others_from_counting() {
        let damaged = b"-----BEGIN CERTIFICATE-----\n?\n-----END CERTIFICATE-----\n";
        for junk in [&b""[..], b"x", CA_KEY, damaged, &[0x30, 0x82], &[0; 9]] {
            let files = files(&[("a.crt", junk), ("ca.crt", CA), ("z.crt", junk)]).unwrap();
            assert_eq!(files.roots, [der(CA)]);
        }
        let bundle = [damaged, CA, damaged, RSA].concat();
        let files = files(&[("ca.crt", &bundle)]).unwrap();
        assert_eq!(files.roots, [der(CA), der(RSA)]);
    }
}
