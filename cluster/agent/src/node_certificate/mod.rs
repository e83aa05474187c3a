//! The node's certificate: joining a cluster, renewing the certificate, and rejoining.

pub(crate) mod certificate;
pub(crate) mod history;
pub(crate) mod join;
pub(crate) mod rejoin;
pub(crate) mod renew;
pub(crate) mod token_rejoin;
pub(crate) mod withdraw;
