//! Fuzzes certificates and keys that other tools wrote: operators' files, and users' credentials.

use waxseal_ca::{
    import,
    x509::foreign_certificate::{
        ForeignCertificate, is_version1_of, subject_and_serial, version1_key,
    },
};

use crate::{
    Target,
    part::{Part, part, target},
};

const CERTIFICATE: &[u8] = include_bytes!("../../../ca/testdata/import/p256.crt");
const KEY: &[u8] = include_bytes!("../../../ca/testdata/import/p256.key");
const RSA_CERTIFICATE: &[u8] = include_bytes!("../../../ca/testdata/import/rsa.pem");
const RSA_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/rsa.key");
const P521: &[u8] = include_bytes!("../../../ca/testdata/import/p521.pem");
const PBES2_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/pbes2.key");
const TRADITIONAL_KEY: &[u8] = include_bytes!("../../../ca/testdata/import/traditional.key");
const PKCS7: &[u8] = include_bytes!("../../../ca/testdata/import/chain.p7b");

pub(crate) fn targets() -> Vec<Target> {
    const WORDS: &[&str] = &[
        "-----BEGIN TRUSTED CERTIFICATE-----\n",
        "-----END TRUSTED CERTIFICATE-----\n",
        "ENCRYPTED ",
        "OPENSSH ",
        "PKCS7",
        "Proc-Type: 4,ENCRYPTED\n",
        "\\n",
        "\"",
        "\r\n",
        "\u{feff}",
    ];
    vec![target!("import", (256 << 10, 64), WORDS, PARTS)]
}

const PARTS: &[Part] = &[
    part!(
        pair,
        [
            [CERTIFICATE, KEY].concat(),
            [RSA_KEY, RSA_CERTIFICATE].concat()
        ]
    ),
    part!(
        certificates,
        [CERTIFICATE, P521, PKCS7, der(RSA_CERTIFICATE)]
    ),
    part!(
        key,
        [
            KEY,
            import::key_and_chain(KEY, &[der(CERTIFICATE).into()])
                .expect("a pair")
                .0
        ]
    ),
    part!(client_certificate, [der(CERTIFICATE)]),
    part!(encrypted_key, [PBES2_KEY, TRADITIONAL_KEY]),
    part!(chain, [PKCS7, CERTIFICATE, der(RSA_CERTIFICATE)]),
];

fn der(file: &[u8]) -> Vec<u8> {
    import::certificates(file).expect("a certificate")[0].to_vec()
}

/// The input is one file with both the certificates and the key.
fn pair(input: &[u8]) -> bool {
    let Ok(pair) = import::signing_pair(input, input) else {
        return false;
    };
    let again = import::signing_pair(pair.cert_pem.as_bytes(), pair.key_pem.as_bytes());
    assert!(again.expect("our own text").key_pem == pair.key_pem);
    assert!(!pair.cert_pem.contains("PRIVATE KEY-"), "the key is public");
    true
}

fn certificates(input: &[u8]) -> bool {
    let Ok(pem) = import::certificates_pem(input) else {
        return false;
    };
    assert_eq!(
        import::certificates(pem.as_bytes()),
        import::certificates(input)
    );
    true
}

/// The input is the `key.pem` of a Docker context.
fn key(input: &[u8]) -> bool {
    let given = [der(CERTIFICATE).into()];
    let identity = import::tls_identity(input, &given);
    identity
        .inspect(|(_, chain)| assert_eq!(*chain, given))
        .is_ok()
}

/// The input is a certificate that an API client or a registry presents.
fn client_certificate(input: &[u8]) -> bool {
    subject_and_serial(input);
    if is_version1_of(input, &der(RSA_CERTIFICATE)) {
        assert!(version1_key(input).is_some());
    }
    ForeignCertificate::read(input).is_some()
}

fn encrypted_key(input: &[u8]) -> bool {
    import::decrypt_key(input, b"secret").is_ok()
}

/// The input is a CA's chain, which is ordered and judged.
fn chain(input: &[u8]) -> bool {
    let judge =
        |pem: String| waxseal_ca::judge(pem.as_bytes(), b"", time::OffsetDateTime::UNIX_EPOCH);
    import::chain_pem(input).map(judge).is_ok()
}
