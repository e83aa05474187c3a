use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use time::OffsetDateTime;
use time::macros::datetime;

use super::*;
use crate::node::chain::{Purpose, chain_from_pem, verify_chain};
use crate::test_roots::{leaf, profile};
use crate::{Role, RootAuthority};

/// A time at which the files below are valid.
const LATER: OffsetDateTime = datetime!(2027-06-01 12:00 UTC);

/// Output of `openssl ecparam -genkey` for P-521 and of `openssl req -x509`, in one file.
const P521: &[u8] = include_bytes!("../../testdata/import/p521.pem");
/// Output of `openssl x509 -text -nameopt utf8` for a root with an umlaut, signed with SHA-512.
const P256_TEXT: &[u8] = include_bytes!("../../testdata/import/p256.crt");
/// The key for that root, from `openssl ecparam -genkey`.
const P256_KEY: &[u8] = include_bytes!("../../testdata/import/p256.key");
/// Output of `openssl pkcs12 -nodes` for an RSA root and its key.
const RSA: &[u8] = include_bytes!("../../testdata/import/rsa.pem");
/// The RSA root's key in PKCS#1 format, from `openssl genrsa -traditional`.
const RSA_KEY: &[u8] = include_bytes!("../../testdata/import/rsa.key");
/// Keys from `openssl pkcs8 -topk8`, `openssl rsa -aes128 -traditional`, and `openssl ec -param_enc
/// explicit`.
const ENCRYPTED: &[u8] = include_bytes!("../../testdata/import/encrypted.key");
const OLD_ENCRYPTED: &[u8] = include_bytes!("../../testdata/import/old-encrypted.key");
const UNNAMED_CURVE: &[u8] = include_bytes!("../../testdata/import/explicit.key");

fn refused_key(key: &[u8]) -> ImportError {
    match signing_pair(P256_TEXT, key) {
        Err(SigningPairError::Key(error)) => error,
        _ => panic!("not refused for its key"),
    }
}

#[test]
fn each_unusable_key_has_its_own_error() {
    assert_eq!(refused_key(ENCRYPTED), ImportError::Encrypted);
    assert_eq!(refused_key(OLD_ENCRYPTED), ImportError::Encrypted);
    assert_eq!(refused_key(&ENCRYPTED.repeat(2)), ImportError::Encrypted);
    assert_eq!(refused_key(UNNAMED_CURVE), ImportError::UnnamedCurve);
    assert_eq!(refused_key(RSA_KEY), ImportError::KeyMismatch);
    let found = "a certificate";
    assert_eq!(refused_key(P256_TEXT), ImportError::NoKey { found });
    assert_eq!(refused_key(b"hello"), ImportError::NotPem);
    for empty in [&b""[..], b" \r\n"] {
        assert_eq!(refused_key(empty), ImportError::Empty);
    }
    let two = [RSA_KEY, P521].concat();
    assert_eq!(refused_key(&two), ImportError::SeveralKeys { count: 2 });
    let cut = &P256_KEY[..P256_KEY.len() - 40];
    assert_eq!(refused_key(cut), PemError::Boundary.into());
    let ssh = b"-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA\n-----END OPENSSH PRIVATE KEY-----";
    assert_eq!(refused_key(ssh), ImportError::OpenSsh);
    let ed25519 = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let key = signing_pair(P256_TEXT, ed25519.serialize_pem().as_bytes());
    let pair = key.unwrap_or_else(|error| panic!("{error}"));
    let refused = RootAuthority::from_pem(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes(), LATER);
    assert_eq!(refused.unwrap_err(), SigningKeyError::Unsupported.into());
}

#[test]
fn errors_about_files_do_not_mention_the_swarm() {
    for error in [
        refused_key(ENCRYPTED),
        refused_key(&[0x30, 0x82]),
        SigningKeyError::Malformed.into(),
        PemError::Body.into(),
    ] {
        let text = error.to_string();
        assert!(!text.contains("swarm"), "{text}");
    }
}

#[test]
fn each_file_without_a_usable_certificate_has_its_own_error() {
    let refused = |file: &[u8]| certificates(file).unwrap_err();
    let found = "a private key";
    assert_eq!(refused(P256_KEY), ImportError::NoCertificate { found });
    assert_eq!(refused(&[b' '; MAX_FILE_BYTES]), ImportError::Empty);
    let bytes = MAX_FILE_BYTES + 1;
    assert_eq!(refused(&vec![b' '; bytes]), ImportError::TooLarge { bytes });
    let pkcs7 = b"-----BEGIN PKCS7-----\nAAAA\n-----END PKCS7-----\n";
    assert_eq!(refused(pkcs7), ImportError::Pkcs7);
    let garbage = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    assert_eq!(refused(garbage), ImportError::Malformed { position: 1 });
    for mangled in [
        "-----BEGIN CERTIFICATE----\nAAAA\n-----END CERTIFICATE-----",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END X-----",
        "-----END CERTIFICATE-----",
    ] {
        assert_eq!(refused(mangled.as_bytes()), PemError::Boundary.into());
    }
    let garbled = "-----BEGIN CERTIFICATE-----\nAAÄA\n-----END CERTIFICATE-----";
    assert_eq!(refused(garbled.as_bytes()), PemError::Body.into());
}

/// Returns `text` in the forms in which editors and shells on various systems save it.
fn saved(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let bytes = |text: String| text.into_bytes();
    let units = |read: fn(u16) -> [u8; 2], text: &str| -> Vec<u8> {
        text.encode_utf16().flat_map(read).collect()
    };
    let marked = format!("\u{feff}{text}");
    let lines = |edit: fn(&str) -> String| -> String { text.lines().map(edit).collect() };
    vec![
        ("as it is", bytes(text.to_owned())),
        ("UTF-8 with a mark", bytes(marked.clone())),
        ("UTF-16LE", units(u16::to_le_bytes, &marked)),
        ("UTF-16BE", units(u16::to_be_bytes, &marked)),
        ("UTF-16LE, no mark", units(u16::to_le_bytes, text)),
        ("CRLF", bytes(text.replace('\n', "\r\n"))),
        ("CR", bytes(text.replace('\n', "\r"))),
        (
            "trailing spaces",
            bytes(lines(|line| format!("{line} \t\n"))),
        ),
        ("indented", bytes(lines(|line| format!("    {line}\n")))),
        ("blank lines", bytes(text.replace('\n', "\n\n"))),
        ("no last line end", bytes(text.trim_end().to_owned())),
        (
            "comments",
            bytes(format!("# Schlüssel: geheim\n-- \n-----\n{text}\nend")),
        ),
        ("quoted", bytes(format!("PEM='{}'\n", text.trim()))),
        (
            "one quoted line",
            bytes(format!("PEM=\"{}\"\n", text.replace('\n', "\\n"))),
        ),
        (
            "Latin-1",
            [&b"Schl\xfcssel\n"[..], text.as_bytes()].concat(),
        ),
    ]
}

#[test]
fn encoding_line_ends_and_surrounding_text_do_not_matter() {
    let clean = signing_pair(P256_TEXT, P256_KEY).unwrap_or_else(|error| panic!("{error}"));
    let cert = String::from_utf8_lossy(P256_TEXT);
    let key = String::from_utf8_lossy(P256_KEY);
    for ((how, cert), (_, key)) in saved(&cert).iter().zip(saved(&key)) {
        let pair = signing_pair(cert, &key).unwrap_or_else(|error| panic!("{how}: {error}"));
        assert_eq!(pair.cert_pem, clean.cert_pem, "{how}");
        assert_eq!(*pair.key_pem, *clean.key_pem, "{how}");
        assert!(same_certificates(cert, P256_TEXT), "{how}");
    }
    let der = certificates(P256_TEXT).unwrap();
    assert_eq!(certificates(&der[0]).unwrap(), der, "DER");
}

#[test]
fn a_key_that_tls_does_not_support_is_refused() {
    let certificates = |pem: &[u8]| certificates(pem).unwrap();
    assert!(tls_identity(P256_KEY, &certificates(P256_TEXT)).is_ok());
    let refused = tls_identity(P521, &certificates(P521));
    assert_eq!(refused.unwrap_err(), ImportError::NotForTls);
}

#[test]
fn every_form_of_a_key_becomes_the_same_pkcs8() {
    let clean = signing_pair(RSA, RSA).unwrap_or_else(|error| panic!("{error}"));
    let pkcs1 = signing_pair(RSA, RSA_KEY).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(*pkcs1.key_pem, *clean.key_pem);
    // The matching key is found among other keys.
    let many = [P256_KEY, RSA, ENCRYPTED].concat();
    let found = signing_pair(RSA, &many).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(*found.key_pem, *clean.key_pem);
    // Java writes private keys without the public key.
    let clean = signing_pair(P256_TEXT, P256_KEY).unwrap_or_else(|error| panic!("{error}"));
    let key = pem::read_one(clean.key_pem.as_bytes(), 4096, &["PRIVATE KEY"]).unwrap();
    let parts = der::sequence(&key.der).unwrap();
    let inner = der::sequence(parts[2].contents).unwrap();
    let bare = der::write(der::SEQUENCE, &[inner[0].raw, inner[1].raw]);
    let bare = der::write(der::OCTET_STRING, &[&bare]);
    let bare = der::write(der::SEQUENCE, &[parts[0].raw, parts[1].raw, &bare]);
    let bare = pem::write("PRIVATE KEY", &bare);
    let found = signing_pair(P256_TEXT, bare.as_bytes()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(*found.key_pem, *clean.key_pem);
}

#[test]
fn the_cluster_can_rotate_to_and_from_each_kind_of_root() {
    let own = RootAuthority::generate(LATER).unwrap();
    for (cert, key, kind) in [
        (P521, P521, "P-521"),
        (P256_TEXT, P256_KEY, "P-256"),
        (RSA, RSA_KEY, "RSA"),
    ] {
        let pair = signing_pair(cert, key).unwrap_or_else(|error| panic!("{kind}: {error}"));
        let root =
            RootAuthority::from_pem(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes(), LATER)
                .unwrap_or_else(|error| panic!("{kind}: {error}"));
        for (old, new) in [(&own, &root), (&root, &own)] {
            let (issued, _) = leaf(new, &profile("n", Role::Manager), LATER);
            let cross = old.cross_sign(new.trust(), LATER).unwrap();
            let chain = chain_from_pem((issued.pem + &cross).as_bytes()).unwrap();
            for trust in [old.trust(), new.trust()] {
                verify_chain(&chain, trust, LATER, Purpose::Server)
                    .unwrap_or_else(|error| panic!("{kind}: {error}"));
            }
            let request = new.csr_pem().unwrap();
            assert!(request.starts_with("-----BEGIN CERTIFICATE REQUEST-----"));
        }
    }
}

#[test]
fn certificates_are_sorted_into_a_chain() {
    let root = RootAuthority::generate(LATER).unwrap();
    let issuer_key = KeyPair::from_pem(&root.key_pem()).unwrap();
    let der = CertificateDer::from(root.trust().only_root().unwrap().to_vec());
    let issuer = Issuer::from_ca_cert_der(&der, issuer_key).unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "below");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let below = params.signed_by(&key, &issuer).unwrap().pem();
    let clean = chain_to_pem(&certificates((below.clone() + root.cert_pem()).as_bytes()).unwrap());
    for file in [
        format!("{}{below}", root.cert_pem()),
        format!("{below}{}{below}", root.cert_pem()),
    ] {
        let pair = signing_pair(file.as_bytes(), key.serialize_pem().as_bytes());
        let pair = pair.unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(pair.cert_pem, clean);
    }
}

proptest! {
    #[test]
    fn random_files_do_not_panic(
        text in "(-----BEGIN (CERTIFICATE|EC PRIVATE KEY)-----|-----END CERTIFICATE-----|\n|\r|MAA=|A: b|--){0,20}",
        bytes in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        for file in [text.as_bytes(), &bytes] {
            let _ = certificates(file);
            let _ = signing_pair(P256_TEXT, file);
        }
        for label in ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY", "EC PARAMETERS"] {
            let _ = signing_pair(P256_TEXT, pem::write(label, &bytes).as_bytes());
        }
    }
}

const PBES2_KEY: &[u8] = include_bytes!("../../testdata/import/pbes2.key");
const TRADITIONAL_KEY: &[u8] = include_bytes!("../../testdata/import/traditional.key");
const PKCS7: &[u8] = include_bytes!("../../testdata/import/chain.p7b");

#[test]
fn an_encrypted_key_needs_its_passphrase() {
    let cert = include_bytes!("../../testdata/import/p256.crt");
    let plain = signing_pair(cert, P256_KEY).unwrap().key_pem;
    let der = blocks(PBES2_KEY).unwrap().remove(0).der;
    for file in [PBES2_KEY, TRADITIONAL_KEY, &der] {
        let unread = signing_pair(cert, file).err();
        assert_eq!(unread, Some(SigningPairError::Key(ImportError::Encrypted)));
        // Some of these produce valid padding.
        for wrong in 0..600_u32 {
            let decrypted = decrypt_key(file, &wrong.to_be_bytes());
            assert_eq!(decrypted.err(), Some(ImportError::WrongPassphrase));
        }
        let key = decrypt_key(file, b"secret").unwrap();
        assert!(signing_pair(cert, key.as_bytes()).unwrap().key_pem == plain);
    }
}

#[test]
fn a_key_that_demands_too_much_work_is_not_decrypted() {
    use pkcs5::pbes2::{EncryptionScheme, Kdf, Parameters, Pbkdf2Params, Salt, ScryptParams};
    let scrypt = |cost_parameter, block_size, parallelization| {
        Kdf::Scrypt(ScryptParams {
            salt: Salt::new([0; 8]).unwrap(),
            cost_parameter,
            block_size,
            parallelization,
            key_length: None,
        })
    };
    let slow = Kdf::Pbkdf2(Pbkdf2Params::hmac_sha256(5_000_001, &[0; 8]).unwrap());
    for kdf in [
        slow,
        scrypt(1 << 30, 8, 1),
        scrypt(1 << 14, 8, 60_000),
        scrypt(0, 8, 1),
        scrypt(1 << 40, 0, 1),
    ] {
        let encryption = EncryptionScheme::Aes256Cbc { iv: [0; 16] };
        let scheme = pkcs5::EncryptionScheme::from(Parameters { kdf, encryption });
        let mut buffer = [0; 256];
        let scheme = pkcs5::der::Encode::encode_to_slice(&scheme, &mut buffer).unwrap();
        let file = der::write(
            der::SEQUENCE,
            &[scheme, &der::write(der::OCTET_STRING, &[&[0; 32]])],
        );
        let decrypted = decrypt_key(&file, b"secret");
        assert_eq!(decrypted.err(), Some(ImportError::UnsupportedEncryption));
    }
}

#[test]
fn pkcs7_is_read_under_any_label_and_pkcs12_is_recognized() {
    let der = blocks(PKCS7).unwrap().remove(0).der;
    for file in [PKCS7, &der, pem::write("CERTIFICATE", &der).as_bytes()] {
        assert_eq!(certificates(file).unwrap().len(), 2);
    }
    for start in [
        &[0x30, 0x80, 2, 1, 3, 0x30][..],
        &[0x30, 0x82, 9, 9, 2, 1, 3, 0x30],
    ] {
        assert_eq!(certificates(start), Err(ImportError::Pkcs12));
    }
}

#[test]
fn a_chain_is_picked_from_a_file_that_also_has_a_cross_signed_root() {
    use crate::test_roots::{NOW, cross_sign, foreign_params};
    let params = foreign_params(std::time::Duration::from_secs(60));
    let [root_key, key] =
        [(); 2].map(|()| rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let root = params.self_signed(&root_key).unwrap().pem();
    let mut below = params.clone();
    below
        .distinguished_name
        .push(rcgen::DnType::CommonName, "below");
    let below = below
        .signed_by(&key, &rcgen::Issuer::from_params(&params, &root_key))
        .unwrap()
        .pem();
    let loaded =
        crate::RootAuthority::from_pem(root.as_bytes(), root_key.serialize_pem().as_bytes(), NOW);
    let cross = cross_sign(
        &loaded.unwrap(),
        &crate::RootAuthority::generate(NOW).unwrap(),
    );
    let (file, chain) = (format!("{cross}{root}{below}"), format!("{below}{root}"));
    assert_eq!(chain_pem(file.as_bytes()).unwrap(), chain);
    // An earlier certificate for the same root is skipped, and so is a missing line break.
    let mut earlier = params.clone();
    earlier.not_after = NOW;
    let earlier = earlier.self_signed(&root_key).unwrap().pem();
    let file = format!("{}{file}", earlier.trim_end());
    assert_eq!(chain_pem(file.as_bytes()).unwrap(), chain);
    let pair = signing_pair(file.as_bytes(), key.serialize_pem().as_bytes());
    assert_eq!(pair.unwrap().cert_pem, chain);
}
