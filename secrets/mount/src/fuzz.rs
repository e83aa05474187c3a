//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use std::{io, path::PathBuf};

use crate::mount_table::MountTable;

/// Returns the paths of the visible mounts in a `mountinfo` file.
pub fn visible_mounts(mountinfo: &[u8]) -> io::Result<Vec<PathBuf>> {
    let table = MountTable::read(mountinfo)?;
    let visible = table.visible(|_| true).into_iter();
    Ok(visible.map(|mount| mount.path.clone()).collect())
}

/// Returns the paths of the cgroup mounts in a `mountinfo` file.
pub fn cgroup_mounts(mountinfo: &[u8]) -> Vec<PathBuf> {
    let table = MountTable::parse(mountinfo);
    let cgroups = table.all().filter(|mount| mount.is_cgroup());
    cgroups.map(|mount| mount.path.clone()).collect()
}
