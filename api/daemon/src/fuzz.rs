//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use std::{io, net::SocketAddr, path::Path};

use waxseal_api::Unlocked;
use waxseal_ca::{BundleDigest, Checkpoint, IssuerRules, TrustFloor};

use crate::{
    address::{Addresses, Host, OlderEngine, interfaces},
    files::{issuer_rules, node_file::NodeFile},
    unlock_methods::history,
};

/// Reads `node.pb`, and encodes it again.
pub fn node_file(bytes: &[u8]) -> Option<Vec<u8>> {
    let file = NodeFile::parse(bytes, Path::new("node.pb")).ok()?;
    Addresses::load(&file, &OlderEngine::default(), &Host::empty());
    Some(file.to_bytes())
}

/// Returns the rules in an issuer file, and their encoding.
pub fn issuer_rules(text: &str, roots: &BundleDigest) -> Option<(IssuerRules, String)> {
    let rules = issuer_rules::decode(text, Some(roots))?;
    let encoded = issuer_rules::encode(roots, &rules);
    Some((rules, encoded))
}

/// Returns the checkpoint in a `swarm-trust` file, and its encoding.
pub fn trust_checkpoint(text: &str) -> Option<(Checkpoint, String)> {
    let checkpoint = issuer_rules::decode_checkpoint(text)?;
    let encoded = issuer_rules::encode_checkpoint(&checkpoint);
    Some((checkpoint, encoded))
}

/// Returns the floor in a `swarm-trust-floor` file, and its encoding.
pub fn trust_floor(text: &str) -> Option<(TrustFloor, String)> {
    let floor = issuer_rules::decode_floor(text)?;
    let encoded = issuer_rules::encode_floor(&floor);
    Some((floor, encoded))
}

/// Returns the entries in the unlock history, and their encoding.
pub fn unlock_history(text: &str) -> Option<(Vec<Unlocked>, String)> {
    let entries = history::decode(text)?;
    let encoded = history::encode(&entries);
    Some((entries, encoded))
}

/// Runs every netlink parser on a response, and returns its interface names.
pub fn interface_names(response: &[u8]) -> io::Result<Vec<String>> {
    let _ = waxseal_net::addresses::parse_dump_part(response, &mut Vec::new());
    let _ = waxseal_net::routes::parse_dump_part(response, &mut Vec::new());
    let mut links = Vec::new();
    waxseal_net::links::parse_dump_part(response, &mut links)?;
    Ok(interfaces::classify(&links).into_keys().collect())
}

/// Returns the address to advertise on a host without interfaces.
pub fn advertise_address(listen: &str, advertise: &str) -> Option<SocketAddr> {
    let addresses = Addresses::new(listen, advertise, "", &Host::empty());
    addresses.ok()?.advertise()
}
