//! Keys and values that both ends derive from a TLS connection.

pub(crate) mod binding;
pub(crate) mod sealing;
