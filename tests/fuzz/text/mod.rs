//! Targets for settings, templates, and what the host reports.

mod host;
mod settings;
mod template;

pub(crate) fn targets() -> Vec<crate::Target> {
    let groups = [host::targets, settings::targets, template::targets];
    groups.into_iter().flat_map(|targets| targets()).collect()
}
