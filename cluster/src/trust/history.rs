//! The trust history, from which a node that was offline learns the cluster's current root,
//! issuers, and managers without needing a leader or a valid certificate.
//!
//! The leader replaces the history's key after every change to any of them. A former manager never
//! receives the new key, so it can't sign anything for a node that has seen the change.

use prost::Message;
use time::OffsetDateTime;
use waxseal_ca::{
    Checkpoint, HistoryStatement, IssuerRules, KeyError, NodeCredentials, NodeKey, PublicKeyDigest,
};

use super::{floor, rejoin::known_issuers, root::issuer_rules};
use crate::{
    Record, SigningCa, State,
    objects::{
        Cluster, ExtendTrustHistory, ManagerKey, Node, NodeRole, PastIssuer, SignedTrust,
        TrustHistory, TrustLink, TrustSummary, TrustedManager, nodes::MemberView,
    },
    serial_of,
    state::replay_levels::RELEASE_0_4_LEVEL,
};

/// A summary whose signatures lead back to a node's checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct VerifiedTrust {
    /// The node's new checkpoint.
    pub checkpoint: Checkpoint,
    /// The issuer rules in the summary.
    pub rules: IssuerRules,
    /// The summary.
    pub summary: TrustSummary,
}

/// A key that identifies a manager.
#[derive(Clone, Debug)]
pub struct RecordedKey {
    /// The key and its certificate's serial number.
    pub key: ManagerKey,
    /// The Unix time at which the certificate expires, or at which its issuer was replaced.
    pub valid_until: i64,
    /// True if the certificate's issuer was replaced.
    pub is_from_past_issuer: bool,
}

/// Returns true if the cluster has a history, which starts once all managers support it.
pub fn exists(state: &State) -> bool {
    of(state).is_some()
}

/// Returns the newest point in the cluster's history, if it has one.
pub fn checkpoint(cluster: &Cluster) -> Option<Checkpoint> {
    let history = cluster.trust_history.as_ref()?;
    let key = history.links.last().map(|link| link.public_key.clone());
    Some(Checkpoint {
        number: history.number,
        key: key.unwrap_or_default(),
    })
}

/// Returns the command with which a leader replaces the history's key. Returns `None` if the key is
/// current, or if that leader has lost trust and must not know the next key.
///
/// # Errors
/// Fails if a key can't be generated or used.
pub fn next_link(state: &State, leader_id: &str) -> Result<Option<ExtendTrustHistory>, KeyError> {
    let empty = TrustHistory::default();
    let history = of(state).unwrap_or(&empty);
    let last = history.links.last();
    let is_current = last.is_some_and(|link| link.number == history.number)
        && holders(state).eq(&history.holders)
        && history.is_released == floor::must_release(state);
    if is_current || holders(state).all(|id| id != leader_id) {
        return Ok(None);
    }
    let key = NodeKey::generate()?;
    let next = Checkpoint {
        number: history.number + 1,
        key: key.spki_der().to_vec(),
    };
    let signature = match last {
        Some(_) => {
            HistoryStatement::Successor(&next).sign(&NodeKey::from_pkcs8_pem(&history.key)?)?
        }
        None => Vec::new(),
    };
    Ok(Some(ExtendTrustHistory {
        link: Some(TrustLink {
            number: next.number,
            public_key: next.key,
            signature,
        }),
        key: key.pkcs8_pem().as_bytes().to_vec(),
    }))
}

/// Returns the number of the link with this public key.
pub fn find_link(state: &State, key: &[u8]) -> Option<u64> {
    let mut links = of(state)?.links.iter();
    Some(links.rfind(|link| link.public_key == key)?.number)
}

/// Signs a summary of the state for a node that has seen the history up to the number `after`.
/// Returns `None` if the history has no usable key.
pub fn sign(
    state: &State,
    members: &[MemberView],
    signer: Option<&NodeCredentials>,
    after: u64,
    now: OffsetDateTime,
) -> Option<SignedTrust> {
    let (cluster, history) = (state.cluster()?, of(state)?);
    let describe = |node: &Node| {
        let member = members.iter().find(|member| member.node_id == node.id);
        let keys = manager_keys(state, &node.id, now).into_iter();
        TrustedManager {
            node_id: node.id.clone(),
            addr: member.map(|member| member.addr.clone()).unwrap_or_default(),
            voter_id: member
                .filter(|member| member.voter)
                .map_or(0, |member| member.raft_id),
            keys: keys.map(|key| key.key).collect(),
        }
    };
    let rules = issuer_rules(cluster);
    let bytes = |key: &PublicKeyDigest| key.as_bytes().to_vec();
    let summary = TrustSummary {
        number: history.number,
        version: state.version(),
        incarnation: cluster.incarnation,
        root: cluster.trusted_roots(),
        issuers: rules.only.iter().flatten().map(bytes).collect(),
        refused_issuers: rules.refused.iter().map(bytes).collect(),
        managers: managers(state).map(describe).collect(),
        signer: signer.map(|credentials| TrustedManager {
            node_id: credentials.identity().node_id.clone(),
            keys: vec![ManagerKey {
                serial: serial_of(credentials.identity().serial.as_bytes())
                    .map_or_else(Vec::new, Vec::from),
                digest: bytes(&credentials.key().public_key_digest()),
            }],
            ..TrustedManager::default()
        }),
        floor: floor::published(state),
        is_released: history.is_released,
        compromised_issuers: compromised_issuers(cluster)
            .map(|key| bytes(&key))
            .collect(),
    }
    .encode_to_vec();
    let key = NodeKey::from_pkcs8_pem(&history.key).ok()?;
    let links = history.links.iter().filter(|link| link.number > after);
    Some(SignedTrust {
        links: links.cloned().collect(),
        signature: HistoryStatement::Summary(&summary).sign(&key).ok()?,
        summary,
    })
}

/// Returns the keys of the CAs that are marked as compromised, including those that a rotation is
/// still replacing.
pub(super) fn compromised_issuers(cluster: &Cluster) -> impl Iterator<Item = PublicKeyDigest> {
    let current = cluster.rotation().filter(|rotation| rotation.compromised);
    let current = current.map(|_| SigningCa::current(cluster).certificate());
    compromised_in_the_past(cluster).chain(current.and_then(PublicKeyDigest::of_certificate_pem))
}

/// Returns the keys of the CAs that were replaced because they were compromised.
pub(crate) fn compromised_in_the_past(cluster: &Cluster) -> impl Iterator<Item = PublicKeyDigest> {
    let past_roots = cluster.past_roots.iter();
    let past_issuers = past_roots.clone().flat_map(|root| &root.issuers);
    let past_issuers = past_issuers.chain(&cluster.past_issuers);
    (past_roots.filter(|it| it.compromised).map(|it| &it.ca_cert))
        .chain(past_issuers.filter(|it| it.compromised).map(|it| &it.cert))
        .filter_map(|pem| PublicKeyDigest::of_certificate_pem(pem))
}

/// Follows the links from a node's checkpoint to the summary. Returns `None` if a signature is
/// invalid, or if the summary is older than the checkpoint.
pub fn verify(held: &Checkpoint, signed: &SignedTrust) -> Option<VerifiedTrust> {
    let mut checkpoint = held.clone();
    for link in signed.links.iter().filter(|link| link.number > held.number) {
        let next = Checkpoint {
            number: link.number,
            key: link.public_key.clone(),
        };
        let follows = next.number > checkpoint.number
            && HistoryStatement::Successor(&next).is_signed_by(&checkpoint, &link.signature);
        checkpoint = follows.then_some(next)?;
    }
    if !HistoryStatement::Summary(&signed.summary).is_signed_by(&checkpoint, &signed.signature) {
        return None;
    }
    let summary = TrustSummary::decode(signed.summary.as_slice()).ok()?;
    if summary.number < checkpoint.number {
        return None;
    }
    checkpoint.number = summary.number;
    let digests = |keys: &[Vec<u8>]| -> Option<Vec<_>> {
        let keys = keys.iter().map(|key| key.as_slice().try_into().ok());
        keys.map(|key| key.map(PublicKeyDigest::from_bytes))
            .collect()
    };
    let rules = IssuerRules {
        only: Some(digests(&summary.issuers)?).filter(|keys| !keys.is_empty()),
        refused: digests(&summary.refused_issuers)?,
    };
    Some(VerifiedTrust {
        checkpoint,
        rules,
        summary,
    })
}

/// Returns the keys that identify a manager. A key doesn't count if its certificate was revoked or
/// superseded, or if its issuer was compromised.
pub fn manager_keys(state: &State, node_id: &str, now: OffsetDateTime) -> Vec<RecordedKey> {
    let is_manager = state.node(node_id).is_some_and(|node| is_manager(node));
    let Some(cluster) = state.cluster().filter(|_| is_manager) else {
        return Vec::new();
    };
    let issuers = known_issuers(cluster);
    let key = |record: &Record| {
        // A root that was used twice is listed twice.
        let mut issuers = issuers.iter().filter(|issuer| {
            let key = PublicKeyDigest::of_spki(&issuer.issuer.public_key_der);
            record.issuer.as_deref() == Some(key.as_bytes().as_slice())
        });
        if record.role != NodeRole::Manager
            || record.revoked.is_some()
            || record
                .superseded_from()
                .is_some_and(|at| at <= now.unix_timestamp())
            || issuers.clone().any(|issuer| issuer.compromised)
        {
            return None;
        }
        let retired = issuers
            .next()?
            .retired_at
            .map(OffsetDateTime::unix_timestamp);
        let key = ManagerKey {
            serial: record.serial.to_vec(),
            digest: record.public_key.to_vec(),
        };
        Some(RecordedKey {
            key,
            valid_until: record.not_after.min(retired.unwrap_or(i64::MAX)),
            is_from_past_issuer: retired.is_some(),
        })
    };
    state
        .certificates_of(node_id)
        .filter_map(|record| key(record))
        .collect()
}

/// Returns the history that goes with a changed cluster object.
pub(crate) fn after_change(old: &Cluster, new: &Cluster) -> Option<TrustHistory> {
    let mut history = old.trust_history.clone()?;
    let has_new_root = old.trusted_roots() != new.trusted_roots();
    let is_newly_cut_off = |issuer: &PastIssuer| {
        issuer.compromised && issuer.closed && !old.past_issuers.contains(issuer)
    };
    let ends_compromise = (has_new_root
        && new.past_roots.last().is_some_and(|root| root.compromised))
        || new.past_issuers.iter().any(is_newly_cut_off);
    let has_floor = new.feature_level >= RELEASE_0_4_LEVEL;
    if ends_compromise && !has_floor {
        // The history's key was stored next to the leaked key, so its signature proves nothing.
        history.links.clear();
        history.key.clear();
    }
    if has_floor && history.floor == 0 {
        // Older links don't record their changes, so assume that the last link withdrew trust.
        history.floor = history.links.last().map_or(0, |link| link.number);
    }
    // The key leaked along with the CA's key, so nodes must stop trusting it before they renew.
    let starts_compromise = has_floor && !compromised_issuers(old).eq(compromised_issuers(new));
    if starts_compromise
        || ends_compromise
        || has_new_root
        || issuer_rules(old) != issuer_rules(new)
    {
        history.number += 1;
        history.is_floor_due = has_floor;
    }
    Some(history)
}

/// Returns the sorted IDs of the nodes that can still receive the cluster's keys.
pub(crate) fn holders(state: &State) -> impl Iterator<Item = &String> {
    let is_revoked = |node: &Node| {
        let newest = node
            .certificate
            .as_ref()
            .and_then(|cert| state.certificate(&cert.serial));
        newest.is_some_and(|record| record.revoked.is_some())
    };
    managers(state)
        .filter(move |node| !is_revoked(node))
        .map(|node| &node.id)
}

fn managers(state: &State) -> impl Iterator<Item = &Node> {
    state
        .nodes()
        .map(|node| &**node)
        .filter(|node| is_manager(node))
}

pub(super) fn is_manager(node: &Node) -> bool {
    node.role() == NodeRole::Manager && node.parted_at.is_none()
}

pub(crate) fn of(state: &State) -> Option<&TrustHistory> {
    state.cluster()?.trust_history.as_ref()
}

#[cfg(test)]
#[path = "history_tests.rs"]
mod tests;
