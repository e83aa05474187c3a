//! The two ways to store a setting that the client left unset.
//!
//! Docker and Waxseal store some unset settings differently. Without this conversion, the next
//! update would see a changed spec and replace all of the service's tasks. Even scaling would.

use waxseal_cluster::objects::{ContainerSpec, TaskSpec, mount::TmpfsOptions};

/// The first major version of Docker Engine that stores a health check's start interval.
const START_INTERVAL_SINCE: u32 = 25;
/// The first major version of Docker Engine that stores tmpfs options, as JSON.
const TMPFS_OPTIONS_SINCE: u32 = 27;
const NO_TMPFS_OPTIONS: &str = "null";

/// Stores unset settings as Waxseal's API does.
pub(super) fn import(spec: &mut TaskSpec) {
    let Some(container) = &mut spec.container else {
        return;
    };
    if let Some(health) = &mut container.healthcheck {
        for duration in [
            &mut health.interval,
            &mut health.timeout,
            &mut health.start_period,
            &mut health.start_interval,
        ] {
            duration.take_if(|span| span.seconds == 0 && span.nanos == 0);
        }
    }
    for tmpfs in tmpfs_options(container).filter(|options| options.options == NO_TMPFS_OPTIONS) {
        tmpfs.options.clear();
    }
}

/// Stores unset settings as this major version of Docker Engine does.
pub(super) fn export(spec: &mut TaskSpec, engine: u32) {
    let Some(container) = &mut spec.container else {
        return;
    };
    if let Some(health) = &mut container.healthcheck {
        health.interval.get_or_insert_default();
        health.timeout.get_or_insert_default();
        health.start_period.get_or_insert_default();
        if engine >= START_INTERVAL_SINCE {
            health.start_interval.get_or_insert_default();
        }
    }
    if engine >= TMPFS_OPTIONS_SINCE {
        for tmpfs in tmpfs_options(container).filter(|options| options.options.is_empty()) {
            NO_TMPFS_OPTIONS.clone_into(&mut tmpfs.options);
        }
    }
}

fn tmpfs_options(container: &mut ContainerSpec) -> impl Iterator<Item = &mut TmpfsOptions> {
    let mounts = container.mounts.iter_mut();
    mounts.filter_map(|mount| mount.tmpfs_options.as_mut())
}
