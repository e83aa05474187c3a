//! Tests the checks on key shares. The `key_exchange` scenarios compare the group with OpenSSL's.

use rustls::crypto::SupportedKxGroup;
use rustls::{Error, PeerMisbehaved};
use waxseal_key_exchange::X25519MlKem768 as Group;

const INVALID: Option<Error> = Some(Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare));

/// Returns shares with wrong lengths, and shares whose X25519 point has a small order.
fn malformed(share: &[u8]) -> Vec<Vec<u8>> {
    let (ml_kem, point) = share.split_at(share.len() - 32);
    vec![
        Vec::new(),
        point[1..].to_vec(),
        point.to_vec(),
        ml_kem.to_vec(),
        share[..share.len() - 1].to_vec(),
        [share, &[0]].concat(),
        [ml_kem, &[0; 32]].concat(),
        [ml_kem, &[1], &[0; 31]].concat(),
    ]
}

#[test]
fn both_sides_reject_malformed_shares() {
    let client = Group.start().unwrap();
    for share in malformed(client.pub_key()) {
        assert_eq!(Group.start_and_complete(&share).err(), INVALID);
    }
    let server = Group.start_and_complete(client.pub_key()).unwrap();
    for share in malformed(&server.pub_key) {
        assert_eq!(Group.start().unwrap().complete(&share).err(), INVALID);
    }
}

#[test]
fn a_coefficient_must_be_less_than_the_modulus() {
    for (coefficient, expected) in [(3328u16, None), (3329, INVALID), (4095, INVALID)] {
        let mut share = Group.start().unwrap().pub_key().to_vec();
        share[..2].copy_from_slice(&coefficient.to_le_bytes());
        assert_eq!(Group.start_and_complete(&share).err(), expected);
    }
}

#[test]
fn the_secret_depends_on_both_parts() {
    for modified in [None, Some(0), Some(1088)] {
        let client = Group.start().unwrap();
        let mut server = Group.start_and_complete(client.pub_key()).unwrap();
        if let Some(offset) = modified {
            server.pub_key[offset] ^= 1;
        }
        let secret = client.complete(&server.pub_key).unwrap();
        assert_eq!(
            secret.secret_bytes() == server.secret.secret_bytes(),
            modified.is_none()
        );
    }
}

#[test]
fn each_handshake_uses_new_random_values() {
    let clients = [(); 2].map(|()| Group.start().unwrap());
    assert_ne!(clients[0].pub_key()[..32], clients[1].pub_key()[..32]);
    let servers = [(); 2].map(|()| Group.start_and_complete(clients[0].pub_key()).unwrap());
    assert_ne!(servers[0].pub_key[..32], servers[1].pub_key[..32]);
}
