//! Verifies chains that another library generated, in the format of C2SP's x509-limbo.
//!
//! `generate.py` writes `vectors.json`.

use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use waxseal_ca::{Purpose, TrustBundle, chain_from_pem, verify_chain};

const VECTORS: &str = include_str!("vectors.json");

fn text<'v>(case: &'v Value, field: &str) -> &'v str {
    case[field]
        .as_str()
        .unwrap_or_else(|| panic!("{field} in {case}"))
}

fn joined(case: &Value, field: &str) -> String {
    let texts = case[field].as_array().expect("a list").iter();
    texts.map(|text| text.as_str().expect("a text")).collect()
}

/// Verifies a case, and returns the reason if it is rejected.
fn judge(case: &Value) -> Result<(), String> {
    let now = OffsetDateTime::parse(text(case, "validation_time"), &Rfc3339).expect("a time");
    let purpose = match text(case, "validation_kind") {
        "SERVER" => Purpose::Server,
        "CLIENT" => Purpose::Client,
        other => panic!("{other}"),
    };
    let roots = joined(case, "trusted_certs");
    let trust =
        TrustBundle::from_pem(roots.as_bytes(), now).map_err(|error| format!("root: {error}"))?;
    let leaf = text(case, "peer_certificate");
    let chain = leaf.to_owned() + &joined(case, "untrusted_intermediates");
    let chain = chain_from_pem(chain.as_bytes()).map_err(|error| error.to_string())?;
    let verified = verify_chain(&chain, &trust, now, purpose).map_err(|error| error.to_string())?;
    assert_eq!(verified.identity.node_id, "nodeid");
    Ok(())
}

#[test]
fn every_chain_is_judged_as_expected() {
    let vectors: Value = serde_json::from_str(VECTORS).unwrap();
    let cases = vectors["testcases"].as_array().unwrap();
    let mut wrong = Vec::new();
    for case in cases {
        let id = text(case, "id");
        let verdict = judge(case);
        match (text(case, "expected_result"), &verdict) {
            ("SUCCESS", Ok(())) | ("FAILURE", Err(_)) => {}
            (expected, _) => wrong.push(format!("{id}: expected {expected}, found {verdict:?}")),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // A truncated file would have fewer cases.
    assert!(cases.len() >= 80, "{} cases", cases.len());
}

/// Each chain must be rejected for the reason that its case tests, not for some other reason.
#[test]
fn chains_are_refused_for_the_expected_reason() {
    let vectors: Value = serde_json::from_str(VECTORS).unwrap();
    let cases = vectors["testcases"].as_array().unwrap();
    for (id, part) in [
        (
            "path::same-name",
            "the certificate chain has an invalid signature",
        ),
        ("path::other-name", "was not issued by this cluster"),
        ("path::five", "has more than 4"),
        (
            "rotation::back",
            "the certificate chain has an invalid signature",
        ),
        ("validity::before", "is not valid before"),
        ("validity::after", "is not valid after"),
        ("validity::intermediate", "the intermediate CA certificate"),
        ("validity::root", "root certificate 1 is not valid after"),
        (
            "validity::root-early",
            "root certificate 1 is not valid before",
        ),
        ("keys::ed25519-sha256", "is signed with Ed25519"),
        ("constraints::intermediate-as-root", "is not self-signed"),
        ("constraints::root-no-basic", "is not a CA certificate"),
        ("constraints::no-sign", "is not allowed to sign other"),
        ("constraints::path-0-exceeded", "PathLenConstraintViolated"),
        ("purpose::server-client", "is not valid for this side"),
        ("purpose::client-server", "is not valid for this side"),
        ("identity::two-units", "OU"),
        ("identity::path", "CN"),
    ] {
        let case = cases.iter().find(|case| text(case, "id") == id);
        let refusal = judge(case.unwrap_or_else(|| panic!("{id}"))).unwrap_err();
        assert!(refusal.contains(part), "{id}: {refusal}");
    }
}
