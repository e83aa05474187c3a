//! Every path that a release has made public must keep compiling. Never remove a name from here.

#![allow(
    deprecated,
    unused_imports,
    reason = "compiling the imports is the test"
)]

mod top_level {
    use waxseal_ca::{
        BACKDATE, BundleDigest, CA_SERVER_NAME, CertificateExpiry, CfsslError, ChainError,
        ChainLimitError, ClientCertificates, Clock, CredentialsError, CrossSignError, Csr,
        CsrError, ExpiryError, ExternalCertificateError, ExternalIssuer, ForeignCertificateError,
        IDEMPOTENT_JOIN, IdentityError, IssuanceDecision, IssuanceRefusal, IssuanceView,
        IssueError, IssuedCertificate, IssuedNode, IssuerInfo, IssuerRules, JOIN_RETRY_WINDOW,
        JoinRequest, JoinToken, JoinTokens, KeyError, LiveTls, MANAGER_SERVER_NAME,
        NodeCredentials, NodeIdentity, NodeKey, NodeProfile, NodeRecord, NodeTable, PemError,
        ProfileViolation, PublicKeyDigest, Purpose, ROOT_COMMON_NAME, Role, RootAuthority,
        RootAuthorityError, SERIAL_BYTES, SecretDigest, Serial, SerialError, SigningKeyError,
        SystemClock, TOKEN_SECRET_BYTES, TlsError, TlsOptions, TokenError, TrustBundle, TrustError,
        VerifiedChain, WaitReason, chain_from_pem, chain_to_pem, client_tls, decide_issuance,
        describe_handshake_failure, describe_root_skew, describe_set_back, describe_skew,
        describe_validity_skew, fetch_root_tls, find_limited, generate_limited, join_tls,
        peer_identity, renewal_backoff, renewal_time, server_tls, signer_tls, verify_chain,
    };
}

mod in_authority {
    use waxseal_ca::authority::{IssueError, IssuedCertificate, RootAuthority, RootAuthorityError};
}

mod in_cfssl {
    use waxseal_ca::cfssl::{
        CfsslError, ExternalCertificateError, ExternalIssuer, ForeignCertificateError,
        MAX_RESPONSE_BYTES, cross_sign_request, node_request, read_response,
    };
}

mod in_chain {
    use waxseal_ca::chain::{
        ChainError, ChainLimitError, CredentialsError, IssuerInfo, IssuerRules, MAX_CHAIN_BYTES,
        MAX_CHAIN_CERTIFICATES, NodeCredentials, Purpose, VerifiedChain, chain_from_pem,
        chain_to_pem, verify_chain,
    };
}

mod in_clock {
    use waxseal_ca::clock::{Clock, SystemClock};
}

mod in_cross {
    use waxseal_ca::cross::CrossSignError;
}

mod in_csr {
    use waxseal_ca::csr::{Csr, CsrError, MAX_CSR_PEM_BYTES};
}

mod in_digest {
    use waxseal_ca::digest::{BundleDigest, PublicKeyDigest};
}

mod in_foreign_certificate {
    use waxseal_ca::foreign_certificate::{
        ForeignCertificate, OutsideCertificate, is_version1_of, version1_key,
    };
}

mod in_identity {
    use waxseal_ca::identity::{IdentityError, MAX_ID_BYTES, NodeIdentity, peer_identity};
}

mod in_import {
    use waxseal_ca::import::{
        ImportError, MAX_FILE_BYTES, SigningPair, SigningPairError, certificates, certificates_pem,
        key_and_chain, same_certificates, signing_pair, tls_identity,
    };
}

mod in_issuance {
    use waxseal_ca::issuance::{
        IDEMPOTENT_JOIN, IssuanceDecision, IssuanceRefusal, IssuanceView, IssuedNode,
        JOIN_RETRY_WINDOW, JoinRequest, NodeRecord, NodeTable, WaitReason, decide_issuance,
    };
}

mod in_key {
    use waxseal_ca::key::{KeyError, NodeKey};
}

mod in_limited {
    use waxseal_ca::limited::{SecretDigest, find_limited, generate_limited};
}

mod in_machine {
    use waxseal_ca::machine::{MachineProofError, MachineStatement};
}

mod in_outside {
    use waxseal_ca::outside::{
        ForeignCertificate, OutsideCertificate, is_version1_of, version1_key,
    };
}

mod in_profile {
    use waxseal_ca::profile::{CertificateExpiry, ExpiryError, NodeProfile, ProfileViolation};
}

mod in_reclaim {
    use waxseal_ca::reclaim::{
        ChannelBinding, FormerReturn, KnownCertificate, KnownIssuer, LastReclaim,
        RECLAIM_EXPORTER_LABEL, RECLAIM_RETRY, RECLAIM_SKEW, ReclaimDecision, ReclaimRecord,
        ReclaimRefusal, ReclaimRequest, ReclaimStatement, ReclaimTable, ReclaimView, ReclaimWait,
        ReturnRecord, ReturnTable, ReturnWait, decide_reclaim,
    };
}

mod in_renewal {
    use waxseal_ca::renewal::{renewal_backoff, renewal_time};
}

mod in_role {
    use waxseal_ca::role::{MANAGER_OU, Role, WORKER_OU};
}

mod in_root {
    use waxseal_ca::root::{MAX_BUNDLE_BYTES, MAX_ROOTS, TrustBundle, TrustError};
}

mod in_root_path {
    use waxseal_ca::root_path::{
        FormerRoot, MAX_PATH_STEPS, NoRootPath, RootPathError, follow_root_path, root_path,
    };
}

mod in_rotation {
    use waxseal_ca::rotation::{
        ANSWER, Action, CertificateState, Change, ChangeRefusal, Contact, CurrentCa, Kind,
        Laggards, MAX_WINDOW, MOST_AT_ONCE, Member, NewRoot, OnRecord, Options, Pace, Plan,
        Present, Progress, RequestedCa, STALLED, UnsignedRoot, View, Wait, Wanted, decide_change,
        plan,
    };
}

mod in_serial {
    use waxseal_ca::serial::{SERIAL_BYTES, Serial, SerialError};
}

mod in_skew {
    use waxseal_ca::skew::{
        describe_root_skew, describe_set_back, describe_skew, describe_validity_skew,
    };
}

mod in_test_util {
    use waxseal_ca::test_util::ManualClock;
}

mod in_tls {
    use waxseal_ca::tls::{
        ClientCertificates, ClockTime, LiveTls, TlsError, TlsOptions, client_tls,
        describe_handshake_failure, fetch_root_tls, join_tls, server_tls, signer_tls,
    };
}

mod in_token {
    use waxseal_ca::token::{JoinToken, JoinTokens, TOKEN_SECRET_BYTES, TokenError};
}

#[test]
fn renamed_methods_keep_their_released_names() {
    let _ = waxseal_ca::RootAuthority::way_pem;
    let _ = waxseal_ca::NodeCredentials::lapsed;
    let _ = waxseal_ca::LiveTls::rule_issuers;
}
