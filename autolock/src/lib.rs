//! Autolock: the unlock key, the key file, node states, and the sealed storage formats.
//!
//! This example seals a node's private key with an unlock key, and opens it again:
//!
//! ```
//! use ring::rand::{SecureRandom, SystemRandom, generate};
//! use waxseal_autolock::key_file::{KeyFile, KeyFileHeader, OpenError};
//! use waxseal_autolock::unlock::unlock_key::UnlockKey;
//! # let node_key_pem = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
//!
//! let random = SystemRandom::new();
//! let unlock_key = UnlockKey::generate(|bytes| random.fill(bytes)).expect("no random source");
//! // Use a new salt every time you seal a file.
//! let salt = generate(&random).expect("no random source").expose();
//!
//! let header = KeyFileHeader {
//!     cluster_id: "cluster1".into(),
//!     node_id: "node1".into(),
//!     kek_epoch: 1,
//! };
//! let sealed = KeyFile::new(header, node_key_pem, None)?.encode_sealed(&unlock_key, &salt);
//!
//! assert!(matches!(KeyFile::open(&sealed, None), Err(OpenError::Locked(_))));
//! let opened = KeyFile::open(&sealed, Some(&unlock_key))?;
//! assert_eq!(*opened.node_key_pkcs8_pem(), node_key_pem);
//! # Ok::<(), OpenError>(())
//! ```
//!
//! This crate is pure. It doesn't access files, clocks, or random sources, and it takes salts and
//! IDs as arguments. File I/O, threads, and openraft's traits are in `waxseal-raft-store`.
//!
//! Keys form a chain. A [`Kek`](keys::Kek) is derived from the operator's [`UnlockKey`] and the key
//! file's salt. The KEK seals the node's TLS key and the manager's [`Dek`](keys::Dek). A separate
//! key for each segment, snapshot, and vote is then derived from the DEK.

pub mod aead;
pub mod backup;
mod codec;
pub mod key_file;
pub mod keys;
mod local_node_state;
pub mod machine_file;
mod owner;
pub mod raft;
pub mod scrub;
pub mod sealed_file;
pub mod unlock;

pub use codec::FormatError;
pub use local_node_state::{ImpossibleEvent, LocalNodeEvent, LocalNodeState};
pub use owner::Owner;
pub use unlock::unlock_key::UnlockKey;
