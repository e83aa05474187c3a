//! The differences between secrets and configs.

use waxseal_client::PayloadKind;

/// The differences between secrets and configs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    /// "secret" or "config".
    pub(crate) noun: &'static str,
    /// Selects the routes for secrets or for configs.
    pub(crate) api: PayloadKind,
    /// Maximum payload size, the same as in Docker Engine.
    pub(crate) max_bytes: usize,
}

/// Secrets, whose data is readable only by the tasks of services that reference them.
pub(crate) const SECRET: Kind = Kind {
    noun: "secret",
    api: PayloadKind::Secret,
    max_bytes: 511_999,
};

/// Configs, whose data is readable by API clients.
pub(crate) const CONFIG: Kind = Kind {
    noun: "config",
    api: PayloadKind::Config,
    max_bytes: 1_023_999,
};
