//! Adds the post-quantum key exchange X25519MLKEM768, and the signature algorithms that ring lacks,
//! to the ring provider for rustls.
//!
//! The group is defined in draft-ietf-tls-ecdhe-mlkem. Despite its name, ML-KEM always comes first:
//!
//! | Value | ML-KEM-768 (FIPS 203) | X25519 |
//! |---|---|---|
//! | Client's share | encapsulation key, 1,184 bytes | 32 bytes |
//! | Server's share | ciphertext, 1,088 bytes | 32 bytes |
//! | Shared secret | 32 bytes | 32 bytes |
//!
//! ML-KEM and ECDSA are generic code, so they are compiled in the crate that calls them. This crate
//! is separate from `waxseal-ca` so that every profile can optimize it without slowing the build.

mod signatures;
mod verifier;

use std::hint::black_box;

use ml_kem::{Decapsulate, DecapsulationKey768, EncapsulationKey768, KeyExport, TryKeyInit};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::{
    Error, NamedGroup, PeerMisbehaved, ProtocolVersion,
    crypto::{
        ActiveKeyExchange, CompletedKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup,
        ring::kx_group::{SECP256R1, SECP384R1, X25519},
    },
    ffdhe_groups::FfdheGroup,
};
pub use signatures::{CA_ALGORITHMS, describe_unsupported};
pub use verifier::ServerVerifier;
use zeroize::Zeroizing;

const X25519_SHARE_BYTES: usize = 32;
/// An upper bound on the stack that one step uses. An optimized build needs about 40 KiB.
const STACK_BYTES: usize = 64 * 1024;
const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

/// Returns the provider for every TLS connection. It prefers [`X25519MlKem768`], and keeps ring's
/// groups for older peers.
pub fn provider() -> CryptoProvider {
    let mut provider = classical_provider();
    provider.kx_groups.insert(0, &X25519MlKem768);
    provider.signature_verification_algorithms = signatures::TLS_ALGORITHMS;
    provider
}

/// Returns ring's provider, which has no post-quantum key exchange. Connections use [`provider`]
/// instead, except in tests that need an older peer.
#[expect(deprecated, reason = "`provider` adds the post-quantum group")]
pub fn classical_provider() -> CryptoProvider {
    CryptoProvider {
        // X25519 must come first, so that a client sends it along with the hybrid group. Otherwise,
        // a handshake with an older server needs another round trip.
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..rustls::crypto::ring::default_provider()
    }
}

/// The hybrid group, which stays secure as long as either of its parts does.
#[derive(Debug)]
pub struct X25519MlKem768;

impl SupportedKxGroup for X25519MlKem768 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        with_wiped_stack(|| {
            let x25519 = X25519.start()?;
            let ml_kem = Box::new(DecapsulationKey768::from_seed((*random::<64>()?).into()));
            let share = [&ml_kem.encapsulation_key().to_bytes()[..], x25519.pub_key()].concat();
            Ok(Box::new(ClientKeys {
                ml_kem,
                x25519,
                share,
            }) as Box<dyn ActiveKeyExchange>)
        })
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        with_wiped_stack(|| {
            // 1. Check the key's length and the range of its coefficients (FIPS 203, section 7.2).
            let (key, point) = split(client_share)?;
            let key = EncapsulationKey768::new_from_slice(key).map_err(|_| INVALID_SHARE)?;
            // 2. ring rejects a point that would produce an all-zero secret.
            let x25519 = X25519.start_and_complete(point)?;
            // 3. Supply the random bytes, because `encapsulate` can't report a failed generator.
            let (ciphertext, secret) = key.encapsulate_deterministic(&(*random::<32>()?).into());
            Ok(CompletedKeyExchange {
                group: self.name(),
                pub_key: [&ciphertext[..], &x25519.pub_key].concat(),
                secret: combine(&secret, &x25519.secret),
            })
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

/// A client's keys for one handshake.
struct ClientKeys {
    /// Wiped on drop. It's boxed so that a move leaves no copy.
    ml_kem: Box<DecapsulationKey768>,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for ClientKeys {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        with_wiped_stack(|| {
            let (ciphertext, point) = split(server_share)?;
            // Only a wrong length is an error. A modified ciphertext produces an unrelated secret.
            let secret = self.ml_kem.decapsulate_slice(ciphertext);
            let secret = secret.map_err(|_| INVALID_SHARE)?;
            Ok(combine(&secret, &self.x25519.complete(point)?))
        })
    }

    /// Also offers the X25519 key alone, which saves a round trip with older servers.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((NamedGroup::X25519, self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, point: &[u8]) -> Result<SharedSecret, Error> {
        with_wiped_stack(|| self.x25519.complete(point))
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

/// Returns the ML-KEM and X25519 parts of a share. ML-KEM checks the length of its own part.
fn split(share: &[u8]) -> Result<(&[u8], &[u8; X25519_SHARE_BYTES]), Error> {
    share.split_last_chunk().ok_or(INVALID_SHARE)
}

/// `concat` allocates once, and rustls wipes that buffer.
fn combine(ml_kem: &[u8], x25519: &SharedSecret) -> SharedSecret {
    [ml_kem, x25519.secret_bytes()].concat().into()
}

fn random<const N: usize>() -> Result<Zeroizing<[u8; N]>, Error> {
    let mut bytes = Zeroizing::new([0; N]);
    let filled = SystemRandom::new().fill(&mut *bytes);
    filled.map_err(|_| Error::FailedToGetRandomBytes)?;
    Ok(bytes)
}

/// Runs `work`, and then wipes the stack that it used. ML-KEM passes seeds and keys by value, which
/// leaves copies there.
fn with_wiped_stack<T>(work: impl FnOnce() -> T) -> T {
    #[inline(never)]
    fn run<T>(work: impl FnOnce() -> T) -> T {
        work()
    }
    #[inline(never)]
    fn wipe() {
        black_box(&mut [0u8; STACK_BYTES]);
    }
    let result = run(work);
    wipe();
    result
}
