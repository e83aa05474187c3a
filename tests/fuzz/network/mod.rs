//! Targets for requests and responses.

mod cluster;
mod console;
mod engine;
mod registry;
mod reports;
mod socket;
mod wire;
mod workload;

pub(crate) fn targets() -> Vec<crate::Target> {
    let groups = [
        console::targets,
        engine::targets,
        registry::targets,
        reports::targets,
        socket::targets,
        wire::targets,
        workload::targets,
    ];
    groups.into_iter().flat_map(|targets| targets()).collect()
}
