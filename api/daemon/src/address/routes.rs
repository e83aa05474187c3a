//! Reads this host's routes, which automatic subnets avoid.

use std::{
    fs,
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use waxseal_cluster::objects::HostRoutes;

/// The pause between reads, per route. A router with a million routes reads them every 100 seconds,
/// and an ordinary host reads them on every heartbeat.
const PAUSE_PER_ROUTE: Duration = Duration::from_micros(100);

/// Docker Engine reads its name servers from one of these files.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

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
    // Tasks need the host's name servers, even those that are behind the default route.
    let resolvers = RESOLVER_FILES.map(|path| fs::read_to_string(path).unwrap_or_default());
    let servers = resolvers.iter().flat_map(|text| name_servers(text));
    let routes = HostRoutes::from_tables(servers.map(|server| (server, 32)).chain(tables));
    *last = Some((routes.clone(), Instant::now() + pause));
    Some(routes)
}

fn name_servers(resolv_conf: &str) -> impl Iterator<Item = Ipv4Addr> {
    resolv_conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == "nameserver")?;
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ipv4_name_servers_are_read() {
        let text =
            "# nameserver 10.0.0.1\r\nnameserver\t10.0.0.2 # VPC\r\nnameserver ::1\nnameserver";
        assert!(name_servers(text).eq([Ipv4Addr::new(10, 0, 0, 2)]));
    }
}
