//! Reads a task's identity files as the task sees them, and verifies them with rustls.

use std::{fs, path::PathBuf, sync::Arc};

use anyhow::{Context, Result, ensure};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::WebPkiClientVerifier,
    sign::CertifiedKey,
};

/// Where a task finds its identity.
pub(super) const DIRECTORY: &str = "/run/secrets/identity";

/// Returns a path that leads to the identity directory of the process `pid`.
pub(super) fn directory(pid: u64) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/root{DIRECTORY}"))
}

/// Returns the certificates in a PEM file, and ignores its other content.
pub(super) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes());
    let found: Vec<_> = found.collect::<Result<_, _>>()?;
    ensure!(!found.is_empty(), "there is no certificate");
    Ok(found)
}

/// Checks that a chain, leaf first, is valid now and leads to a root in `bundle`.
pub(super) fn verify(chain: &[CertificateDer<'_>], bundle: &str) -> Result<()> {
    let mut roots = RootCertStore::empty();
    for root in certificates(bundle)? {
        roots.add(root)?;
    }
    let provider = Arc::new(waxseal_key_exchange::classical_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build()?;
    let (leaf, rest) = chain.split_first().context("the chain is empty")?;
    verifier.verify_client_cert(leaf, rest, UnixTime::now())?;
    Ok(())
}

/// A task's certificate chain and bundle, which match each other and the task's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Files {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(crate) bundle: String,
}

impl Files {
    /// Reads the files of the process `pid`. Fails if one is missing or they don't match.
    ///
    /// Every renewal changes `tls.pem`. If that file is the same before and after the others are
    /// read, no renewal came in between, so they must all belong together. Otherwise, this function
    /// reads them again.
    pub(crate) fn read(pid: u64) -> Result<Files> {
        let read = |name: &str| {
            let path = directory(pid).join(name);
            fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
        };
        loop {
            let combined = read("tls.pem")?;
            let chain = certificates(&combined)?;
            let key = PrivateKeyDer::from_pem_slice(combined.as_bytes())?;
            CertifiedKey::from_der(
                chain.clone(),
                key.clone_key(),
                &waxseal_key_exchange::classical_provider(),
            )
            .context("the key in tls.pem doesn't match its certificate")?;
            let (tls_key, tls_crt, bundle) = (read("tls.key")?, read("tls.crt")?, read("ca.crt")?);
            if read("tls.pem")? != combined {
                continue;
            }
            let is_same_key = PrivateKeyDer::from_pem_slice(tls_key.as_bytes())? == key;
            ensure!(is_same_key, "tls.key doesn't match tls.pem");
            ensure!(
                certificates(&tls_crt)? == chain,
                "tls.crt doesn't match tls.pem"
            );
            verify(&chain, &bundle).context("ca.crt doesn't verify the chain")?;
            return Ok(Files { chain, bundle });
        }
    }

    /// Returns true if the certificate has this URI or DNS name.
    pub(super) fn has_name(&self, name: &str) -> bool {
        // In DER, a short string follows its length, so a longer name doesn't match.
        let encoded = u8::try_from(name.len()).map(|length| [&[length], name.as_bytes()].concat());
        encoded.is_ok_and(|encoded| waxseal_tests::find(&self.chain[0], &encoded).is_some())
    }
}
