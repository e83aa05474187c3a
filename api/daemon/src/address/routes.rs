//! Reads this host's routes, which automatic subnets avoid.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use waxseal_cluster::objects::HostRoutes;

/// The pause between reads, per route. A router with a million routes reads them every 100 seconds,
/// and an ordinary host reads them on every heartbeat.
const PAUSE_PER_ROUTE: Duration = Duration::from_micros(100);

/// The cached result, and when it expires.
static LAST: Mutex<Option<(HostRoutes, Instant)>> = Mutex::new(None);

/// Returns `None` if the kernel doesn't list the routes.
pub(crate) fn read() -> Option<HostRoutes> {
    let mut last = LAST.lock();
    if let Some((routes, until)) = &*last
        && Instant::now() < *until
    {
        return Some(routes.clone());
    }
    let tables = waxseal_net::routes::list()
        .inspect_err(|error| tracing::debug!(%error, "failed to list this host's routes"))
        .ok()?;
    let pause = PAUSE_PER_ROUTE * u32::try_from(tables.len()).ok()?;
    let routes = HostRoutes::from_tables(tables);
    *last = Some((routes.clone(), Instant::now() + pause));
    Some(routes)
}
