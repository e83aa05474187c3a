//! Decrypts private keys in PKCS#8 format (PBES2) and in OpenSSL's traditional PEM format.

use aes::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit, block_padding::Pkcs7};
use md5::{Digest, Md5};
use zeroize::Zeroizing;

use super::key::PKCS8;
use super::text::ENCRYPTED;
use super::{ImportError, blocks};
use crate::x509::pem::Block;
use crate::x509::{der, pem};

/// Maximum PBKDF2 iterations. Current guidance is 1.3 million for SHA-1, and less for SHA-2.
const MAX_ITERATIONS: u32 = 5_000_000;
/// Maximum product of scrypt's three parameters, which limits its memory to 256 MiB. OpenSSL's
/// default is a sixteenth of this.
const MAX_SCRYPT_COST: u64 = 1 << 21;
/// The traditional format uses the start of the IV as the salt.
const SALT_BYTES: usize = 8;

/// Returns a file's encrypted private key as an unencrypted PEM block.
///
/// # Errors
/// Returns [`ImportError::WrongPassphrase`], [`ImportError::UnsupportedEncryption`], or another
/// error unless the file has exactly one encrypted key.
pub fn decrypt_key(file: &[u8], passphrase: &[u8]) -> Result<Zeroizing<String>, ImportError> {
    let mut keys = blocks(file)?;
    keys.retain(is_encrypted);
    let count = keys.len();
    let [key] = &mut keys[..] else {
        return Err(ImportError::AmbiguousKey { count });
    };
    let (label, plain) = match &key.cipher {
        Some(cipher) => (
            &*key.label,
            decrypt_traditional(cipher, passphrase, &mut key.der)?,
        ),
        None => (PKCS8, decrypt_pkcs8(passphrase, &mut key.der)?),
    };
    // A wrong passphrase sometimes produces valid padding.
    der::sequence(plain).ok_or(ImportError::WrongPassphrase)?;
    Ok(pem::write(label, plain))
}

pub(super) fn is_encrypted(block: &Block) -> bool {
    block.label == ENCRYPTED || block.cipher.is_some()
}

/// Decrypts an `EncryptedPrivateKeyInfo` (RFC 5958 §3) in place.
fn decrypt_pkcs8<'a>(passphrase: &[u8], info: &'a mut [u8]) -> Result<&'a [u8], ImportError> {
    let unsupported = || ImportError::UnsupportedEncryption;
    let Some([scheme, data]) =
        der::sequence(info).and_then(|fields| <[_; 2]>::try_from(fields).ok())
    else {
        return Err(unsupported());
    };
    let start = info.len() - data.contents.len();
    let scheme = pkcs5::EncryptionScheme::try_from(scheme.raw).map_err(|_| unsupported())?;
    let kdf = &scheme.pbes2().ok_or_else(unsupported)?.kdf;
    let is_affordable = kdf
        .pbkdf2()
        .is_some_and(|params| params.iteration_count <= MAX_ITERATIONS)
        || kdf.scrypt().is_some_and(|params| {
            let lanes = u64::from(params.block_size) * u64::from(params.parallelization);
            params.cost_parameter.is_power_of_two()
                && (2..=MAX_SCRYPT_COST).contains(&params.cost_parameter.saturating_mul(lanes))
        });
    if !is_affordable {
        return Err(unsupported());
    }
    let plain = scheme.decrypt_in_place(passphrase, &mut info[start..]);
    plain.map_err(|error| match error {
        pkcs5::Error::DecryptFailed => ImportError::WrongPassphrase,
        _ => unsupported(),
    })
}

/// Decrypts a block in place. `cipher` is a name and a hexadecimal IV, separated by a comma.
fn decrypt_traditional<'a>(
    cipher: &str,
    passphrase: &[u8],
    data: &'a mut [u8],
) -> Result<&'a [u8], ImportError> {
    let (name, iv) = cipher.split_once(',').unwrap_or_default();
    let iv = hex::decode(iv).unwrap_or_default();
    let salt = iv.get(..SALT_BYTES).unwrap_or_default();
    // OpenSSL's EVP_BytesToKey, with MD5 and one iteration.
    let mut key = Zeroizing::new([0; 32]);
    let hash = |previous: &[u8]| {
        let digest = Md5::new().chain_update(previous).chain_update(passphrase);
        Zeroizing::new(<[u8; 16]>::from(digest.chain_update(salt).finalize()))
    };
    let first = hash(&[]);
    key[..16].copy_from_slice(&*first);
    key[16..].copy_from_slice(&*hash(&*first));
    match name {
        "AES-128-CBC" => decrypt_cbc::<aes::Aes128>(&key[..16], &iv, data),
        "AES-192-CBC" => decrypt_cbc::<aes::Aes192>(&key[..24], &iv, data),
        "AES-256-CBC" => decrypt_cbc::<aes::Aes256>(&key[..], &iv, data),
        "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>(&key[..24], &iv, data),
        _ => Err(ImportError::UnsupportedEncryption),
    }
}

fn decrypt_cbc<'a, C: BlockCipherDecrypt + KeyInit>(
    key: &[u8],
    iv: &[u8],
    data: &'a mut [u8],
) -> Result<&'a [u8], ImportError> {
    let cipher = cbc::Decryptor::<C>::new_from_slices(key, iv);
    let cipher = cipher.map_err(|_| ImportError::UnsupportedEncryption)?;
    (cipher.decrypt_padded::<Pkcs7>(data)).map_err(|_| ImportError::WrongPassphrase)
}
