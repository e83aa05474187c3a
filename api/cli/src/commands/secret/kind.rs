//! The differences between secrets and configs.

/// The differences between secrets and configs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    /// "secret" or "config".
    pub(crate) noun: &'static str,
    pub(crate) route: &'static str,
    /// The URL prefix for a list request that omits the data. Filters can be appended to it. Docker
    /// and Waxseal 0.5 ignore the parameter.
    pub(crate) list: &'static str,
    /// Maximum payload size, the same as in Docker Engine.
    pub(crate) max_bytes: usize,
}

/// Secrets, whose data is readable only by the tasks of services that reference them.
pub(crate) const SECRET: Kind = Kind {
    noun: "secret",
    route: "/secrets",
    list: "/secrets?",
    max_bytes: 511_999,
};

/// Configs, whose data is readable by API clients.
pub(crate) const CONFIG: Kind = Kind {
    noun: "config",
    route: "/configs",
    list: "/configs?omitData=true&",
    max_bytes: 1_023_999,
};
