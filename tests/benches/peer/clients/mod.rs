//! Minimal clients and a relay, kept cheap because they share CPUs with the server.

pub(crate) mod dialler;
pub(crate) mod h2;
pub(crate) mod http;
pub(crate) mod relay;
