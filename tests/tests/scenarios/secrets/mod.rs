//! Secrets and configs: their lifecycle, versions, templates, and confidentiality.

mod lifecycle;
mod markers;
mod templates;
pub(crate) mod versions;
