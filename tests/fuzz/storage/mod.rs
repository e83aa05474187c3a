//! Targets for the files that nodes and operators keep.

mod audit;
mod backup;
mod checked;
mod raft;
mod sealed;
mod state;
mod stock;

pub(crate) fn targets() -> Vec<crate::Target> {
    let groups = [
        audit::targets,
        backup::targets,
        checked::targets,
        raft::targets,
        sealed::targets,
        state::targets,
        stock::targets,
    ];
    groups.into_iter().flat_map(|targets| targets()).collect()
}
