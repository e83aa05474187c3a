//! The differences between secrets and configs.

/// Secret or config.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    /// The word for one object.
    pub(crate) noun: &'static str,
    /// Its route.
    pub(crate) route: &'static str,
    /// Limit for the payload, as in the Docker Engine.
    pub(crate) max_bytes: usize,
}

/// Secrets: payloads that only tasks can read whose service refers to them.
pub(crate) const SECRET: Kind = Kind {
    noun: "secret",
    route: "/secrets",
    max_bytes: 511_999,
};

/// Configs: payloads that clients can read.
pub(crate) const CONFIG: Kind = Kind {
    noun: "config",
    route: "/configs",
    max_bytes: 1_023_999,
};
