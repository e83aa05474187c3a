//! A daemon's offer to take over the stock manager on its host.
//!
//! Before Waxseal runs the cluster, the daemons can only reach each other through the stock swarm.
//! Each publishes its offer there as a config. An offer contains nothing secret.

use std::sync::Arc;

use prost::Message;
use time::OffsetDateTime;
use waxseal_autolock::UnlockKey;
use waxseal_ca::{
    CertificateExpiry, Csr, NodeProfile, Purpose, Role, RootAuthority, SERIAL_BYTES, Serial,
    TrustBundle, chain_from_pem, verify_chain,
};
use waxseal_cluster::{
    SigningCa, State, Successor,
    objects::{Availability, EngineMove},
};
use waxseal_engine::Gate;
use waxseal_takeover::{convert, stock::StockState};

use crate::{
    address::Addresses,
    context::DaemonContext,
    daemon::init::{first_node, write_first_keys},
    error::AnyError,
    files::node_file::Phase,
};

/// The format that this binary writes.
const FORMAT: u32 = 1;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Offer {
    #[prost(uint32, tag = "1")]
    format: u32,
    /// The daemon's manager certificate in PEM format.
    #[prost(bytes = "vec", tag = "2")]
    certificate: Vec<u8>,
    /// The engine's manager certificate, which the takeover invalidates.
    #[prost(bytes = "vec", tag = "3")]
    engine_certificate: Vec<u8>,
    /// The gate's address and root.
    #[prost(message, optional, tag = "4")]
    gate: Option<EngineMove>,
    /// The highest feature level that the daemon supports.
    #[prost(uint32, tag = "5")]
    feature_level: u32,
}

impl Offer {
    /// Prepares the gate for the engine, and returns the offer for these certificates.
    pub(super) fn new(
        gate: &Gate,
        node_id: &str,
        trust: &TrustBundle,
        certificate: &str,
        engine_certificate: Vec<u8>,
    ) -> Result<Offer, AnyError> {
        let offered = gate.expect(node_id, node_id, trust.pem())?;
        Ok(Offer {
            format: FORMAT,
            certificate: certificate.into(),
            engine_certificate,
            gate: Some(EngineMove {
                host_node_id: node_id.to_owned(),
                gate_id: offered.gate_id,
                gate_addr: offered.gate_addr,
                gate_root: offered.gate_root,
            }),
            feature_level: waxseal_cluster::FEATURE_LEVEL,
        })
    }

    /// Checks an encoded offer for a node.
    ///
    /// # Errors
    /// Returns the reason, worded to follow the name of the offer's host.
    pub(super) fn accept(
        bytes: &[u8],
        node_id: &str,
        trust: &TrustBundle,
        now: OffsetDateTime,
    ) -> Result<Successor, &'static str> {
        const INVALID: &str = "sent an invalid takeover offer; check that host's daemon and clock";
        let offer = Offer::decode(bytes).map_err(|_| INVALID)?;
        if (offer.format, offer.feature_level) != (FORMAT, waxseal_cluster::FEATURE_LEVEL) {
            return Err("runs a different Waxseal version; install one version on all managers");
        }
        let chain = chain_from_pem(&offer.certificate).map_err(|_| INVALID)?;
        let verified = verify_chain(&chain, trust, now, Purpose::Client).map_err(|_| INVALID)?;
        let gate = offer.gate.filter(|gate| gate.host_node_id == node_id);
        if (&*verified.identity.node_id, verified.identity.role) != (node_id, Role::Manager) {
            return Err(INVALID);
        }
        Ok(Successor {
            node_id: node_id.to_owned(),
            certificate: convert::certificate_from_root(&offer.certificate, trust.pem())
                .ok_or(INVALID)?,
            manager_status: None,
            gate: Some(gate.ok_or(INVALID)?),
            engine_certificate: convert::certificate(&offer.engine_certificate),
        })
    }
}

/// The addresses of a stock manager, which the daemon takes over.
pub(super) fn addresses(
    context: &DaemonContext,
    stock: &StockState,
) -> Result<Addresses, AnyError> {
    let (engine, host) = (&stock.addresses, context.host(&[])?);
    let (listen, data_path) = (&engine.listen_addr, &engine.data_path_addr);
    let mut addresses = Addresses::new(listen, &stock.own.addr, data_path, &host)?;
    if engine.advertise_addr.is_empty() {
        // Docker recorded the address that this manager connected from, which NAT may have changed.
        addresses.keep_private_engine();
    }
    Ok(addresses)
}

/// Writes the files of a manager that has this node ID but hasn't joined the Raft group yet.
pub(super) fn write_node_files(
    context: &Arc<DaemonContext>,
    state: &State,
    node_id: &str,
    addresses: &Addresses,
    unlock_key: Option<UnlockKey>,
) -> Result<(), AnyError> {
    let cluster = state.cluster().ok_or("the swarm has no cluster object")?;
    let authority = authority(state, context.clock.now())?;
    let first = first_node(
        context,
        cluster,
        &authority,
        node_id.to_owned(),
        addresses,
        Availability::Active,
    )?;
    context.storage.root.clear_swarm()?;
    let written = write_first_keys(
        &context.storage,
        addresses,
        first,
        unlock_key,
        cluster.incarnation,
    )?;
    written
        .keys
        .save_certificate(written.credentials.chain_pem())?;
    let storage = &context.storage;
    storage.change_node_file(|file| file.phase = Phase::JoiningRaft.into())?;
    Ok(())
}

/// Returns the cluster's CA.
pub(super) fn authority(state: &State, now: OffsetDateTime) -> Result<RootAuthority, AnyError> {
    let cluster = state.cluster().ok_or("the swarm has no cluster object")?;
    Ok(SigningCa::current(cluster).load(now)?)
}

/// Returns the cluster's unlock key, or `None` if autolock is off.
pub(super) fn unlock_key(state: &State) -> Option<UnlockKey> {
    UnlockKey::from_slice(&state.cluster()?.unlock_key.as_ref()?.key).ok()
}

/// Issues a certificate to this host's engine, without recording it.
pub(super) fn certify_engine(
    authority: &RootAuthority,
    (cluster_id, node_id, role): (&str, &str, Role),
    csr_pem: &[u8],
    expiry: CertificateExpiry,
    now: OffsetDateTime,
) -> Result<String, AnyError> {
    let mut random = [0; SERIAL_BYTES];
    getrandom::fill(&mut random)?;
    let profile = NodeProfile {
        cluster_id: cluster_id.to_owned(),
        node_id: node_id.to_owned(),
        role,
        expiry,
    };
    let serial = Serial::from_random(random)?;
    let issued = authority.issue(&profile, &Csr::parse(csr_pem)?, serial, now)?;
    Ok(issued.pem + authority.issuer_chain_pem())
}
