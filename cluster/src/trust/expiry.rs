//! Lists the CA certificates that the cluster depends on, and how to replace each one.

use time::OffsetDateTime;
use waxseal_ca::{CaKind, CaValidity};

use crate::{
    SigningCa, State,
    objects::{AccessAuthority, Cluster, IdentityAuthority},
};

/// Whose certificates a CA signs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holders {
    /// Managers and workers.
    Nodes,
    /// Users of the API.
    Users,
    /// Tasks that have a service identity.
    Services,
}

/// A CA certificate that is in use, or that a rotation is about to use.
#[derive(Clone, Debug)]
pub struct ClusterCa {
    /// Whose certificates depend on it.
    pub holders: Holders,
    /// Its name and dates.
    pub validity: CaValidity,
    fix: Fix,
}

#[derive(Clone, Copy, Debug)]
enum Fix {
    Rotate,
    RotateExternal,
    Import,
    FinishRotation,
    AskManager,
    RotateUsers,
    RotateServices,
    FinishServiceRotation,
}

impl Holders {
    /// Returns `nodes`, `users`, or `services`.
    pub fn name(self) -> &'static str {
        match self {
            Holders::Nodes => "nodes",
            Holders::Users => "users",
            Holders::Services => "services",
        }
    }
}

impl ClusterCa {
    /// Describes a CA in a node's own chain, which the cluster may have replaced already.
    pub fn from_node_chain(validity: CaValidity) -> ClusterCa {
        ClusterCa {
            holders: Holders::Nodes,
            validity,
            fix: Fix::AskManager,
        }
    }

    /// Returns a warning if the certificate has expired or expires soon.
    pub fn warning(&self, now: OffsetDateTime) -> Option<String> {
        self.validity
            .needs_replacement(now)
            .then(|| self.describe(now))
    }

    /// Names the certificate, its expiration, and the command that replaces it.
    pub fn describe(&self, now: OffsetDateTime) -> String {
        let fix = match (self.fix, self.validity.has_expired(now)) {
            (Fix::Import, _) | (Fix::Rotate | Fix::RotateExternal | Fix::FinishRotation, true) => {
                "replace it with `waxseal ca rotate --cert FILE --key FILE`"
            }
            (Fix::Rotate, false) => {
                "replace it with `waxseal ca rotate`, and add `--cert FILE --key FILE` to use your \
                 own CA"
            }
            (Fix::RotateExternal, false) => {
                "move to the external CA's new root with `waxseal ca rotate --cert FILE \
                 --external-ca-url URL`"
            }
            (Fix::FinishRotation, false) => {
                "a rotation is replacing it; run `waxseal ca status` to see what it's waiting for"
            }
            (Fix::AskManager, _) => {
                "run `waxseal ca status` on a manager, and if it lists this certificate, replace \
                 it with `waxseal ca rotate --cert FILE --key FILE`"
            }
            (Fix::RotateUsers, _) => {
                "replace it with `waxseal user rotate-ca` on a manager, and then create new contexts"
            }
            (Fix::RotateServices, _) => "replace it with `waxseal identity rotate`",
            (Fix::FinishServiceRotation, _) => {
                "a rotation is replacing it; run `waxseal identity status` to see what it's \
                 waiting for"
            }
        };
        let (ca, holders) = (&self.validity, self.holders.name());
        format!("{ca} for {holders} {}; {fix}", ca.expiration_text(now))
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
        read(Holders::Users, CaKind::Root, &self.cert, Fix::RotateUsers).pop()
    }
}

/// Returns the CA certificates for nodes.
pub fn node_cas(cluster: &Cluster) -> Vec<ClusterCa> {
    let Some(root) = &cluster.root_ca else {
        return Vec::new();
    };
    let fix = if root.root_rotation.is_some() {
        Fix::FinishRotation
    } else if !cluster.issuer_chain.is_empty() {
        Fix::Import
    } else if SigningCa::current(cluster)
        .external_urls(cluster)
        .is_empty()
    {
        Fix::Rotate
    } else {
        Fix::RotateExternal
    };
    let next = root.root_rotation.iter().flat_map(|rotation| {
        [
            (CaKind::CrossSigned, &rotation.cross_signed_ca_cert, fix),
            (CaKind::Root, &rotation.ca_cert, Fix::Rotate),
            (CaKind::Intermediate, &rotation.issuer_chain, Fix::Import),
        ]
    });
    let current = [
        (CaKind::Root, &root.ca_cert, fix),
        (CaKind::Intermediate, &cluster.issuer_chain, fix),
    ];
    let all = current.into_iter().chain(next);
    all.flat_map(|(kind, pem, fix)| read(Holders::Nodes, kind, pem, fix))
        .collect()
}

fn service_cas(authority: &IdentityAuthority) -> impl Iterator<Item = ClusterCa> {
    let newest = authority.next_root.as_ref().or(authority.root.as_ref());
    authority.roots().flat_map(move |(pem, _)| {
        let fix = if newest.is_some_and(|root| root.cert == pem) {
            Fix::RotateServices
        } else {
            Fix::FinishServiceRotation
        };
        read(Holders::Services, CaKind::Root, pem, fix)
    })
}

fn read(holders: Holders, kind: CaKind, pem: &[u8], fix: Fix) -> Vec<ClusterCa> {
    let all = CaValidity::all_from_pem(kind, pem).into_iter();
    all.map(|validity| ClusterCa {
        holders,
        validity,
        fix,
    })
    .collect()
}
