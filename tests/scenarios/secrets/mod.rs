//! Secrets and configs: their lifecycle, versions, sources, templates, and confidentiality.

mod lifecycle;
mod markers;
mod sources;
mod swap;
mod templates;
pub(crate) mod variables;
pub(crate) mod versions;
