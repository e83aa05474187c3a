use waxseal_ca::{CaChain, RootAuthority, authority::rotation::CrossSignature};

use super::*;
use crate::objects::SignerTrouble;
use crate::testing::{at, bootstrapped};

fn generated() -> RootAuthority {
    RootAuthority::generate(time::macros::datetime!(2027-01-01 00:00 UTC)).unwrap()
}

/// Returns a CA with a placeholder for its key.
fn ca(chain_pem: &[u8], key: &str) -> NodeCa {
    NodeCa {
        chain: CaChain::from_pem(chain_pem).unwrap(),
        signer: Signer::from_stored(key.as_bytes()),
    }
}

fn cross_signed(root: &RootAuthority) -> NewRoot {
    NewRoot {
        ca: ca(root.cert_pem().as_bytes(), "key"),
        cross_signature: CrossSignature::Signed("cross".into()),
    }
}

fn sign_with(cluster: &mut Cluster, key: &str, issuers: &str, compromised: bool, now: Timestamp) {
    let chain = [issuers.as_bytes(), &cluster.root_ca().ca_cert].concat();
    change_issuer(cluster, &ca(&chain, key), compromised, now);
}

fn rotating(compromised: bool) -> Cluster {
    let mut cluster = Cluster::clone(bootstrapped().cluster().unwrap());
    let root = cluster.root_ca.as_mut().unwrap();
    root.ca_cert = generated().cert_pem().into();
    root.last_forced_rotation = 3;
    let new = cross_signed(&generated());
    let options = RotationOptions {
        compromised,
        ..RotationOptions::default()
    };
    start_rotation(&mut cluster, &new, options, at(5));
    cluster
}

fn finished(cluster: &Cluster) -> Cluster {
    let secrets = [[1; TOKEN_SECRET_BYTES], [2; TOKEN_SECRET_BYTES]];
    finish_rotation(cluster, &secrets, at(9)).unwrap()
}

#[test]
fn a_rotation_changes_the_issuer_first_and_trust_and_tokens_last() {
    let cluster = rotating(false);
    let root = cluster.root_ca.as_ref().unwrap();
    let (old, new) = (&root.ca_cert[..], &cluster.rotation().unwrap().ca_cert[..]);
    assert!(old != new && signing_certificate(&cluster) == new);
    assert_eq!(
        root.join_tokens,
        bootstrapped()
            .cluster()
            .unwrap()
            .root_ca
            .clone()
            .unwrap()
            .join_tokens
    );

    let after = finished(&cluster);
    let root = after.root_ca.as_ref().unwrap();
    assert_eq!(
        (root.ca_cert.as_slice(), root.ca_key.as_slice()),
        (new, &b"key"[..])
    );
    assert_eq!(root.last_forced_rotation, 3);
    assert_eq!(root.ca_cert_hash, BundleDigest::of(new).to_string());
    let tokens = root.join_tokens.clone().unwrap();
    let tokens = JoinTokens::parse(&tokens.worker, &tokens.manager).unwrap();
    assert_eq!(tokens.token(Role::Manager).digest(), BundleDigest::of(new));
    let past = &after.past_roots[0];
    assert_eq!(
        (past.ca_cert.as_slice(), past.cross_signed.as_slice()),
        (old, &b"cross"[..])
    );
    assert_eq!(
        (past.retired_at, after.root_since),
        (Some(at(9)), Some(at(9)))
    );
    assert!(finish_rotation(&after, &Default::default(), at(10)).is_none());
}

#[test]
fn former_issuers_below_the_same_root_stay_accepted() {
    let now = OffsetDateTime::UNIX_EPOCH + time::Duration::days(20_000);
    let root = || RootAuthority::generate(now).unwrap();
    let (trusted, first, second) = (root(), root(), root());
    let mut cluster = Cluster::clone(bootstrapped().cluster().unwrap());
    cluster.root_ca = Some(RootCa {
        ca_cert: trusted.cert_pem().into(),
        ca_key: b"key".to_vec(),
        ..RootCa::default()
    });
    let issuer = |cluster: &Cluster| crate::signing_issuer(cluster, now);
    assert_eq!(pinned_issuers(&cluster), None);
    // Setting the root's own key again doesn't add an issuer.
    sign_with(&mut cluster, "again", "", true, at(1));
    assert_eq!(pinned_issuers(&cluster), None);

    sign_with(&mut cluster, "one", first.cert_pem(), false, at(2));
    assert_eq!(issuer(&cluster).as_ref(), Some(first.issuer_info()));
    assert_eq!(
        pinned_issuers(&cluster),
        Some(vec![key(&first), key(&trusted)])
    );
    sign_with(&mut cluster, "two", second.cert_pem(), false, at(3));
    let all = vec![key(&second), key(&trusted), key(&first)];
    assert_eq!(pinned_issuers(&cluster), Some(all));
    assert_eq!(cluster.root_ca.as_ref().unwrap().ca_key, b"two");
    // After switching back to the root itself, other CAs under it still can't admit members.
    sign_with(&mut cluster, "root", "", false, at(4));
    assert_eq!(issuer(&cluster).as_ref(), Some(trusted.issuer_info()));
    assert!(pinned_issuers(&cluster).unwrap().contains(&key(&second)));
    // An issuer that is used again is listed only once.
    sign_with(&mut cluster, "two", second.cert_pem(), false, at(5));
    sign_with(&mut cluster, "root", "", false, at(6));
    assert_eq!(cluster.past_issuers.len(), 2);
    for _ in 0..MAX_PAST_ISSUERS {
        sign_with(&mut cluster, "next", root().cert_pem(), false, at(7));
    }
    assert_eq!(cluster.past_issuers.len(), MAX_PAST_ISSUERS);
}

/// A cluster with a real root certificate, and helpers to rotate it.
struct Rooted {
    now: OffsetDateTime,
    cluster: Cluster,
}

impl Rooted {
    fn new() -> (Rooted, RootAuthority) {
        let now = OffsetDateTime::UNIX_EPOCH + time::Duration::days(20_000);
        let root = RootAuthority::generate(now).unwrap();
        let mut cluster = Cluster::clone(bootstrapped().cluster().unwrap());
        cluster.root_ca = Some(RootCa {
            ca_cert: root.cert_pem().into(),
            ..RootCa::default()
        });
        (Rooted { now, cluster }, root)
    }

    fn root(&self) -> RootAuthority {
        RootAuthority::generate(self.now).unwrap()
    }

    fn rotate(&mut self, to: &RootAuthority, seconds: i64) {
        let new = cross_signed(to);
        start_rotation(
            &mut self.cluster,
            &new,
            RotationOptions::default(),
            at(seconds),
        );
    }

    fn close(&mut self) {
        self.cluster = close(&self.cluster, |_| true).unwrap_or_else(|| self.cluster.clone());
    }

    fn finish(&mut self) {
        self.cluster = finished(&self.cluster);
    }

    fn refused(&self) -> Vec<PublicKeyDigest> {
        assert_eq!(
            issuer_rules(&self.cluster).only,
            None,
            "the new root is not pinned"
        );
        issuer_rules(&self.cluster).refused
    }
}

fn key(of: &RootAuthority) -> PublicKeyDigest {
    PublicKeyDigest::of_spki(&of.issuer_info().public_key_der)
}

#[test]
fn an_aborted_root_is_accepted_until_its_nodes_have_renewed() {
    let (mut rooted, _root) = Rooted::new();
    let (aborted, replaced, last) = (rooted.root(), rooted.root(), rooted.root());
    rooted.rotate(&aborted, 2);
    assert_eq!(rooted.refused(), []);
    abort_rotation(&mut rooted.cluster, at(3));
    let cluster = &rooted.cluster;
    assert!(cluster.root_ca.as_ref().unwrap().root_rotation.is_none());
    // Certificates from the aborted root are accepted only if they are recorded.
    assert_eq!(rooted.refused(), []);
    assert!(requires_certificate_record(cluster, &key(&aborted)));
    assert!(!is_closed_issuer(cluster, &key(&aborted)));
    rooted.close();
    assert_eq!(rooted.refused(), [key(&aborted)]);
    assert!(is_closed_issuer(&rooted.cluster, &key(&aborted)));
    // The same applies to a new root that is replaced mid-rotation. The latest root is accepted.
    rooted.rotate(&replaced, 4);
    rooted.rotate(&last, 5);
    assert!(requires_certificate_record(
        &rooted.cluster,
        &key(&replaced)
    ));
    assert!(!requires_certificate_record(&rooted.cluster, &key(&last)));
    rooted.close();
    assert_eq!(rooted.refused(), [key(&aborted), key(&replaced)]);
    // The record outlives the next root, because the cluster may rotate back from that root.
    rooted.rotate(&replaced, 6);
    assert_eq!(
        rooted.refused(),
        [key(&aborted)],
        "it becomes the root again"
    );
    rooted.finish();
    assert_eq!(rooted.refused(), [key(&aborted), key(&last)]);
}

#[test]
fn an_aborted_root_with_text_around_its_pem_is_refused() {
    let (mut rooted, _) = Rooted::new();
    let target = rooted.root();
    rooted.rotate(&target, 2);
    let root = rooted.cluster.root_ca.as_mut().unwrap();
    root.root_rotation.as_mut().unwrap().ca_cert =
        format!("Certificate: ours\n{}\nas of today\n", target.cert_pem()).into();
    abort_rotation(&mut rooted.cluster, at(3));
    rooted.close();
    assert_eq!(rooted.refused(), [key(&target)]);
}

#[test]
fn after_a_return_to_an_earlier_root_the_one_in_between_is_refused() {
    let (mut rooted, first) = Rooted::new();
    let second = rooted.root();
    rooted.rotate(&second, 2);
    rooted.finish();
    assert_eq!(rooted.refused(), []);
    rooted.rotate(&first, 3);
    assert_eq!(
        rooted.refused(),
        [],
        "its certificates stay valid until all nodes have renewed"
    );
    rooted.finish();
    assert_eq!(rooted.refused(), [key(&second)]);
    rooted.rotate(&second, 4);
    assert_eq!(rooted.refused(), []);
    rooted.finish();
    assert_eq!(rooted.refused(), [key(&first)]);
}

#[test]
fn an_intermediate_that_replaces_a_rotation_leaves_both_roots_accepted() {
    let (mut rooted, root) = Rooted::new();
    let (aborted, below) = (rooted.root(), rooted.root());
    rooted.rotate(&aborted, 2);
    sign_with(&mut rooted.cluster, "below", below.cert_pem(), false, at(3));
    let all = vec![key(&below), key(&aborted), key(&root)];
    assert_eq!(issuer_rules(&rooted.cluster).only, Some(all));
    rooted.close();
    let rules = issuer_rules(&rooted.cluster);
    assert_eq!(rules.only, Some(vec![key(&below)]));
    assert_eq!(rules.refused, [key(&aborted)]);
}

#[test]
fn the_record_of_aborted_roots_is_bounded() {
    let (mut rooted, _) = Rooted::new();
    for _ in 0..=MAX_PAST_TARGETS {
        let target = rooted.root();
        let target = PastIssuer {
            target: true,
            ..past_issuer(target.cert_pem().as_bytes(), at(1))
        };
        record_issuer(&mut rooted.cluster, target);
    }
    assert_eq!(rooted.cluster.past_issuers.len(), MAX_PAST_TARGETS);
}

#[test]
fn a_change_of_issuer_clears_the_error_of_the_external_ca() {
    let troubled = |mut cluster: Cluster| {
        cluster.signer_trouble = Some(SignerTrouble::default());
        cluster
    };
    let cluster = troubled(rotating(false));
    assert_eq!(finished(&cluster).signer_trouble, None);
    let mut cluster = troubled(cluster);
    sign_with(&mut cluster, "key", "", false, at(7));
    assert_eq!(cluster.signer_trouble, None);
}

#[test]
fn a_compromised_root_leaves_no_cross_signed_certificate() {
    let mut cluster = rotating(true);
    cluster.past_roots = vec![PastRoot {
        cross_signed: b"older".to_vec(),
        ..PastRoot::default()
    }];
    let after = finished(&cluster);
    assert!(
        after
            .past_roots
            .iter()
            .all(|past| past.cross_signed.is_empty())
    );
    assert_eq!(
        after
            .past_roots
            .iter()
            .map(|past| past.compromised)
            .collect::<Vec<_>>(),
        [false, true]
    );
}

#[test]
fn the_record_of_past_roots_is_bounded() {
    let mut cluster = rotating(false);
    cluster.past_roots = vec![PastRoot::default(); MAX_PAST_ROOTS];
    let after = finished(&cluster);
    assert_eq!(after.past_roots.len(), MAX_PAST_ROOTS);
    assert_eq!(
        after.past_roots.last().unwrap().ca_cert,
        cluster.root_ca().ca_cert
    );
}

#[test]
fn any_configured_lifetime_becomes_an_allowed_one() {
    let hours = |configured: Option<i64>| {
        let mut cluster = Cluster::default();
        let settings = cluster
            .spec
            .get_or_insert_default()
            .ca_config
            .get_or_insert_default();
        settings.node_cert_expiry =
            configured.map(|seconds| prost_types::Duration { seconds, nanos: 0 });
        super::node_certificate_expiry(&cluster)
            .duration()
            .as_secs()
            / 3600
    };
    assert_eq!(hours(Some(48 * 3600)), 48);
    assert_eq!(hours(Some(1)), 1);
    assert_eq!(hours(Some(i64::MAX)), 876_000);
    for unset in [None, Some(0), Some(-1)] {
        assert_eq!(hours(unset), 90 * 24);
    }
}

#[test]
fn finishing_a_change_under_the_same_root_closes_the_previous_issuer() {
    let (mut rooted, root) = Rooted::new();
    let below = rooted.root();
    sign_with(&mut rooted.cluster, "one", below.cert_pem(), false, at(2));
    assert!(!is_closed_issuer(&rooted.cluster, &key(&root)));
    let tokens = rooted.cluster.root_ca().join_tokens.clone();
    rooted.finish();
    assert_eq!(pinned_issuers(&rooted.cluster), Some(vec![key(&below)]));
    assert!(is_closed_issuer(&rooted.cluster, &key(&root)));
    assert_eq!(rooted.cluster.root_ca().join_tokens, tokens);
}

#[test]
fn an_announced_root_is_withdrawn_before_it_expires() {
    let (mut rooted, _) = Rooted::new();
    let new = NewRoot::from(&rooted.root());
    start_rotation(&mut rooted.cluster, &new, RotationOptions::default(), at(2));
    abort_rotation(&mut rooted.cluster, at(3));
    let end = rooted.cluster.past_issuers[0].closes_at.unwrap().seconds;
    let withdraw = |seconds| {
        let now = OffsetDateTime::from_unix_timestamp(seconds).unwrap();
        withdraw_expiring_roots(&rooted.cluster, now)
    };
    assert_eq!(withdraw(end - 1), None);
    assert!(withdraw(end).unwrap().past_issuers[0].closed);
}
