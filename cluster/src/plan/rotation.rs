//! Converts the node table into input for the root rotation plan.

use std::num::NonZeroUsize;

use time::{Duration, OffsetDateTime};
use waxseal_ca::{
    IssuerInfo, PublicKeyDigest, Role,
    authority::rotation::{CertificateState, Contact, Kind, Laggards, Member, Options, View},
};

use crate::{
    SigningCa, State, date_time,
    objects::{self, Cluster, IssuanceState, Node, NodeRole, NodeState, nodes::is_uncertified},
    state::feature_level::is_waxseal_node,
    trust::{
        change_policy::{self, RunningChange},
        signing_ca::lists_root,
    },
};

/// How long online nodes have to trust an announced root, regardless of the deadline.
const MIN_ANNOUNCEMENT: Duration = Duration::seconds(30);

/// Returns all nodes that were ever issued a certificate, and the options of any change in
/// progress. Nodes without a certificate don't need to rotate, as the new root will sign theirs.
///
/// `target` is the root that should sign every leaf certificate. `window` is the default limit on
/// concurrent renewals.
pub fn rotation_view<'a>(
    state: &'a State,
    cluster: &'a Cluster,
    target: &'a IssuerInfo,
    window: usize,
    now: OffsetDateTime,
) -> View<'a> {
    let rotation = change_policy::running(cluster);
    let key = PublicKeyDigest::of_spki(&target.public_key_der);
    let chain = str::from_utf8(SigningCa::of(cluster).issuer_chain).unwrap_or_default();
    let mut view = View {
        target,
        rotation: rotation.map(options),
        members: state
            .nodes()
            .filter(|node| !is_uncertified(node))
            .map(|node| member(node, &key, chain))
            .collect(),
        window: rotation.and_then(pace).map_or(window, NonZeroUsize::get),
        now,
    };
    if !unprepared_nodes(state, cluster, &view).is_empty() {
        view.window = 0;
    }
    view
}

/// Returns the nodes that must confirm that they trust an announced root before any node renews.
/// Otherwise, they couldn't verify a manager that has renewed.
pub fn unprepared_nodes<'a>(state: &State, cluster: &Cluster, view: &View<'a>) -> Vec<&'a str> {
    let announced = cluster
        .rotation()
        .filter(|rotation| rotation.is_announced());
    let (Some(rotation), Some(options)) = (announced, view.rotation) else {
        return Vec::new();
    };
    let deadline = options
        .deadline
        .filter(|_| options.laggards != Laggards::Wait);
    let is_over = deadline.is_some_and(|at| view.now >= at);
    let is_unprepared = |member: &&Member<'a>| {
        let Some(node) = state.node(member.node_id) else {
            return false;
        };
        let held = node.description().tls_info.as_ref();
        let has_root = held.is_some_and(|tls| lists_root(&tls.trust_root, &rotation.ca_cert));
        let is_awaited = match member.contact {
            Contact::Here => !is_over || view.now < options.started_at + MIN_ANNOUNCEMENT,
            // The operator agreed to leave behind the nodes that were offline at the start.
            Contact::Away(since) if since >= Some(options.started_at) => {
                !is_over && !is_waxseal_node(node)
            }
            Contact::Away(_) | Contact::Never => false,
        };
        is_awaited && !has_root
    };
    (view
        .members
        .iter()
        .filter(is_unprepared)
        .map(|member| member.node_id))
    .collect()
}

fn options(change: RunningChange) -> Options {
    let time = |at: &Option<_>| at.as_ref().and_then(date_time);
    Options {
        started_at: time(&change.started_at).unwrap_or(OffsetDateTime::UNIX_EPOCH),
        deadline: time(&change.options.deadline),
        laggards: match change.options.laggards {
            objects::Laggards::Wait => Laggards::Wait,
            objects::Laggards::Quarantine => Laggards::Quarantine,
            objects::Laggards::Evict => Laggards::Evict,
        },
    }
}

fn pace(change: RunningChange) -> Option<NonZeroUsize> {
    NonZeroUsize::new(usize::try_from(change.options.pace).ok()?)
}

fn member<'a>(node: &'a Node, target: &PublicKeyDigest, chain: &str) -> Member<'a> {
    let certificate = node.certificate();
    let holds = node.description().tls_info.as_ref();
    let time = |at: &Option<_>| at.as_ref().and_then(date_time);
    let issuer = certificate.issuer.as_slice();
    // An intermediate that was renewed with the same key differs only in its certificate.
    let has_chain =
        || chain.is_empty() || String::from_utf8_lossy(&certificate.certificate).contains(chain);
    Member {
        node_id: &node.id,
        role: match node.role() {
            NodeRole::Worker => Role::Worker,
            NodeRole::Manager => Role::Manager,
        },
        votes: node.manager_status.is_some(),
        kind: match node.description {
            None => Kind::Unknown,
            Some(_) if is_waxseal_node(node) => Kind::Waxseal,
            Some(_) => Kind::Engine,
        },
        contact: contact(node),
        holds: holds
            .map(|info| {
                let key = info.cert_issuer_public_key.as_slice();
                (info.cert_issuer_subject.as_slice(), key)
            })
            .filter(|(_, key)| !key.is_empty()),
        on_record: recorded_cert_state(node),
        issued_by_target: (!issuer.is_empty()).then(|| issuer == target.as_bytes() && has_chain()),
        asked_at: time(&node.renewal_asked_at),
        quarantined_at: time(&node.quarantined_at),
        clock_ahead: node
            .clock
            .as_ref()
            .map(|clock| Duration::milliseconds(clock.ahead_millis)),
    }
}

fn contact(node: &Node) -> Contact {
    let since = || node.state_since.as_ref().and_then(date_time);
    match node.status().state() {
        NodeState::Ready => Contact::Here,
        _ if node.first_session_at.is_none() => Contact::Never,
        _ => Contact::Away(since()),
    }
}

fn recorded_cert_state(node: &Node) -> CertificateState {
    match node.certificate().status().state() {
        IssuanceState::Unknown => CertificateState::Nothing,
        IssuanceState::Renew | IssuanceState::Pending => CertificateState::Requested,
        IssuanceState::Rotate => CertificateState::RenewalRequested,
        IssuanceState::Issued => CertificateState::Issued,
        IssuanceState::Failed => CertificateState::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            Certificate, CreateNode, IssuanceStatus, NodeDescription, NodeStatus, NodeTlsInfo,
            RootRotation, command::Op,
        },
        testing::{at, bootstrapped, certificate, node, run},
    };

    fn target() -> IssuerInfo {
        IssuerInfo {
            subject_der: b"ca".to_vec(),
            public_key_der: b"new".to_vec(),
        }
    }

    fn seen(node: &Node) -> Member<'_> {
        member(node, &PublicKeyDigest::of_spki(b"new"), "")
    }

    #[test]
    fn nodes_never_seen_differ_from_absent_ones() {
        let mut one = node("n", NodeRole::Worker);
        assert_eq!(seen(&one).contact, Contact::Never);
        assert_eq!(seen(&one).kind, Kind::Unknown);
        one.first_session_at = Some(at(1));
        assert_eq!(seen(&one).contact, Contact::Away(None));
        one.state_since = Some(at(5));
        let since = OffsetDateTime::from_unix_timestamp(5).unwrap();
        assert_eq!(seen(&one).contact, Contact::Away(Some(since)));
        one.status = Some(NodeStatus {
            state: NodeState::Ready.into(),
            ..NodeStatus::default()
        });
        assert_eq!(seen(&one).contact, Contact::Here);
    }

    #[test]
    fn reports_and_records_are_separate() {
        let mut one = node("n", NodeRole::Manager);
        assert_eq!(
            (seen(&one).holds, seen(&one).issued_by_target),
            (None, None)
        );
        one.description = Some(
            NodeDescription {
                tls_info: Some(NodeTlsInfo {
                    cert_issuer_subject: b"ca".to_vec(),
                    cert_issuer_public_key: b"old".to_vec(),
                    ..NodeTlsInfo::default()
                }),
                ..NodeDescription::default()
            }
            .into(),
        );
        one.certificate = Some(Certificate {
            issuer: PublicKeyDigest::of_spki(b"new").as_bytes().to_vec(),
            status: Some(IssuanceStatus {
                state: IssuanceState::Issued.into(),
                ..IssuanceStatus::default()
            }),
            ..Certificate::default()
        });
        let member = seen(&one);
        assert_eq!(member.holds, Some((&b"ca"[..], &b"old"[..])));
        assert_eq!(member.issued_by_target, Some(true));
        assert_eq!(
            (member.on_record, member.kind),
            (CertificateState::Issued, Kind::Engine)
        );
    }

    #[test]
    fn a_join_without_a_certificate_is_no_member() {
        let mut state = bootstrapped();
        for (id, issuance) in [
            ("asks", IssuanceState::Pending),
            ("refused", IssuanceState::Failed),
            ("certified", IssuanceState::Issued),
        ] {
            let mut joined = node(id, NodeRole::Worker);
            let is_issued = issuance == IssuanceState::Issued;
            joined.certificate = Some(Certificate {
                not_after: is_issued.then(|| at(9000)),
                ..certificate(issuance, id.as_bytes()[0])
            });
            run(
                &mut state,
                Op::CreateNode(Box::new(CreateNode { node: Some(joined) })),
            )
            .unwrap();
        }
        let cluster = state.cluster().unwrap();
        let target = target();
        let view = rotation_view(&state, cluster, &target, 9, OffsetDateTime::UNIX_EPOCH);
        let ids: Vec<&str> = view.members.iter().map(|member| member.node_id).collect();
        assert_eq!(ids, ["certified"]);
    }

    #[test]
    fn the_operators_pace_is_the_window() {
        let state = bootstrapped();
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        let now = OffsetDateTime::UNIX_EPOCH;
        let target = target();
        let view = rotation_view(&state, &cluster, &target, 9, now);
        assert_eq!(
            (view.window, view.rotation, view.members.len()),
            (9, None, 0)
        );
        cluster.root_ca.as_mut().unwrap().root_rotation = Some(RootRotation {
            pace: 3,
            deadline: Some(at(60)),
            laggards: objects::Laggards::Evict.into(),
            ..RootRotation::default()
        });
        let view = rotation_view(&state, &cluster, &target, 9, now);
        let options = view.rotation.unwrap();
        assert_eq!((view.window, options.laggards), (3, Laggards::Evict));
        assert_eq!(options.deadline, Some(now + time::Duration::MINUTE));
    }
}
