//! Lists the CA certificates that the cluster depends on, and how to replace each one.

use time::OffsetDateTime;
use waxseal_ca::{CaKind, CaValidity};

use crate::{
    SigningCa, State,
    objects::{AccessAuthority, Cluster, IdentityAuthority},
    problem::{CaReplacement, Cause, Holders, Problem},
};

/// A CA certificate that is in use, or that a rotation is about to use.
#[derive(Clone, Debug)]
pub struct ClusterCa {
    /// Whose certificates depend on it.
    pub holders: Holders,
    /// Its name and dates.
    pub validity: CaValidity,
    replacement: CaReplacement,
}

impl ClusterCa {
    /// Describes a CA in a node's own chain, which the cluster may have replaced already.
    pub fn from_node_chain(validity: CaValidity) -> ClusterCa {
        ClusterCa {
            holders: Holders::Nodes,
            validity,
            replacement: CaReplacement::Unknown,
        }
    }

    /// Returns a problem if the certificate has expired or expires soon.
    pub fn problem(&self, now: OffsetDateTime) -> Option<Problem> {
        self.validity
            .needs_replacement(now)
            .then(|| self.expiration(now))
    }

    /// Describes the certificate's expiration, however far away that is.
    pub fn expiration(&self, now: OffsetDateTime) -> Problem {
        let (ca, holders) = (&self.validity, self.holders);
        let cause = Cause::CaExpiring {
            holders,
            replacement: self.replacement,
            has_expired: ca.has_expired(now),
        };
        cause.problem(format!(
            "{ca} for {} {}",
            holders.name(),
            ca.expiration_text(now)
        ))
    }
}

impl State {
    /// Returns the CA certificates for nodes, users, and services, in that order.
    pub fn cas(&self) -> Vec<ClusterCa> {
        let nodes = self.cluster().into_iter().flat_map(|it| node_cas(it));
        let users = self.access_authority().and_then(|it| it.ca());
        let services = self
            .identity_authority()
            .into_iter()
            .flat_map(|ca| service_cas(ca));
        nodes.chain(users).chain(services).collect()
    }

    /// Returns the earliest expiration among the CA certificates for nodes.
    pub fn node_ca_expiration(&self) -> Option<OffsetDateTime> {
        let cas = node_cas(self.cluster()?);
        cas.iter().map(|ca| ca.validity.not_after).min()
    }
}

impl AccessAuthority {
    /// Returns the CA certificate for users, or `None` if it can't be parsed.
    pub fn ca(&self) -> Option<ClusterCa> {
        read(
            Holders::Users,
            CaKind::Root,
            &self.cert,
            CaReplacement::Generated,
        )
        .pop()
    }
}

/// Returns the CA certificates for nodes.
pub fn node_cas(cluster: &Cluster) -> Vec<ClusterCa> {
    let Some(root) = &cluster.root_ca else {
        return Vec::new();
    };
    let replacement = if root.root_rotation.is_some() {
        CaReplacement::InProgress
    } else if !cluster.issuer_chain.is_empty() {
        CaReplacement::Imported
    } else if SigningCa::current(cluster)
        .external_urls(cluster)
        .is_empty()
    {
        CaReplacement::Generated
    } else {
        CaReplacement::External
    };
    let next = root.root_rotation.iter().flat_map(|rotation| {
        [
            (
                CaKind::CrossSigned,
                &rotation.cross_signed_ca_cert,
                replacement,
            ),
            (CaKind::Root, &rotation.ca_cert, CaReplacement::Generated),
            (
                CaKind::Intermediate,
                &rotation.issuer_chain,
                CaReplacement::Imported,
            ),
        ]
    });
    let current = [
        (CaKind::Root, &root.ca_cert, replacement),
        (CaKind::Intermediate, &cluster.issuer_chain, replacement),
    ];
    let all = current.into_iter().chain(next);
    all.flat_map(|(kind, pem, replacement)| read(Holders::Nodes, kind, pem, replacement))
        .collect()
}

fn service_cas(authority: &IdentityAuthority) -> impl Iterator<Item = ClusterCa> {
    let newest = authority.next_root.as_ref().or(authority.root.as_ref());
    authority.roots().flat_map(move |(pem, _)| {
        let replacement = if newest.is_some_and(|root| root.cert == pem) {
            CaReplacement::Generated
        } else {
            CaReplacement::InProgress
        };
        read(Holders::Services, CaKind::Root, pem, replacement)
    })
}

fn read(holders: Holders, kind: CaKind, pem: &[u8], replacement: CaReplacement) -> Vec<ClusterCa> {
    let all = CaValidity::all_from_pem(kind, pem).into_iter();
    all.map(|validity| ClusterCa {
        holders,
        validity,
        replacement,
    })
    .collect()
}
