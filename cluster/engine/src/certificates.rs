//! The gate's host-local CA, which issues non-expiring certificates to the gate and the engine.
//!
//! The cluster doesn't trust this CA, and the engine trusts nothing else. As a result, root
//! rotations, renewals, and clock errors never affect the engine, and a stolen engine key gives
//! access to only one loopback port on one host.

use std::{net::Ipv4Addr, sync::Arc};

use waxseal_ca::{
    Clock, Csr, JoinToken, LiveTls, NodeCredentials, NodeKey, Role, RootAuthority, SERIAL_BYTES,
    Serial, TOKEN_SECRET_BYTES,
};
use waxseal_cluster::random_id;

use crate::record::GateRecord;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// The CA and the gate's own certificate.
pub(crate) struct Certificates {
    root: RootAuthority,
    organization: String,
    /// The identity and trust bundle for the gate's listener.
    pub(crate) tls: Arc<LiveTls>,
}

/// Creates the gate's on-disk record, with a new CA and new IDs.
pub(crate) fn new_record(address: Ipv4Addr) -> Result<GateRecord, AnyError> {
    let root = RootAuthority::generate_permanent()?;
    let id = || random_id(getrandom::fill);
    Ok(GateRecord {
        root_pem: root.cert_pem().to_owned(),
        root_key_pem: root.key_pem().to_string(),
        organization: id()?,
        gate_id: id()?,
        address: address.to_string(),
        ..GateRecord::default()
    })
}

impl Certificates {
    pub(crate) fn load(
        record: &GateRecord,
        clock: Arc<dyn Clock>,
    ) -> Result<Certificates, AnyError> {
        let now = clock.now();
        let root = RootAuthority::from_pem(
            record.root_pem.as_bytes(),
            record.root_key_pem.as_bytes(),
            now,
        )?;
        let key = NodeKey::generate()?;
        let csr = Csr::parse(key.csr_pem()?.as_bytes())?;
        let (organization, gate_id) = (&record.organization, &record.gate_id);
        let issued =
            root.issue_permanent(organization, gate_id, Role::Manager, &csr, new_serial()?)?;
        let credentials = NodeCredentials::new(issued.pem.as_bytes(), key, root.trust(), now)?;
        let trust = Arc::new(root.trust().clone());
        Ok(Certificates {
            tls: LiveTls::new(trust, Some(credentials), clock),
            organization: organization.clone(),
            root,
        })
    }

    pub(crate) fn root_pem(&self) -> &str {
        self.root.cert_pem()
    }

    /// Issues the engine a certificate with this node ID.
    pub(crate) fn certify(&self, node_id: &str, csr_pem: &[u8]) -> Result<String, AnyError> {
        let csr = Csr::parse(csr_pem)?;
        let (organization, role) = (&self.organization, Role::Worker);
        let issued = self
            .root
            .issue_permanent(organization, node_id, role, &csr, new_serial()?)?;
        Ok(issued.pem)
    }

    /// Generates a join token. The caller is responsible for storing it.
    pub(crate) fn new_token(&self) -> Result<JoinToken, getrandom::Error> {
        let mut secret = [0u8; TOKEN_SECRET_BYTES];
        getrandom::fill(&mut secret)?;
        Ok(JoinToken::generate(self.root.trust().digest(), &secret))
    }
}

fn new_serial() -> Result<Serial, AnyError> {
    let mut random = [0u8; SERIAL_BYTES];
    getrandom::fill(&mut random)?;
    Ok(Serial::from_random(random)?)
}
