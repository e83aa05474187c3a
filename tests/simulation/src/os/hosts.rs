//! Hosts, and the faults that affect their hardware.

use std::{
    collections::BTreeSet,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use super::{Kernel, ROOT, Space, enter, files::Disk};

/// A simulated machine with one address, one clock, and one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub(super) usize);

pub(super) struct HostState {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
    pub(super) clock_offset: time::Duration,
    pub(super) disk: Disk,
    memory_kib: u64,
    /// Includes skipped time. `None` while the host is off.
    pub(super) booted_at: Option<Duration>,
    /// The hosts that don't receive this host's packets.
    pub(super) cut_to: BTreeSet<Host>,
    pub(super) loses_responses: bool,
    /// The host that receives this host's new connections, whatever their address.
    pub(super) diverted_to: Option<Host>,
    pub(super) interface: &'static std::ffi::CStr,
    /// The hosts whose connections have reached a listener on this host.
    pub(super) callers: BTreeSet<Host>,
}

impl Host {
    /// Adds a host. Other hosts can resolve its name, and its disk is the directory with that name.
    #[must_use]
    pub fn new(name: &str) -> Host {
        enter(|kernel| kernel.add_host(name))
    }

    /// Runs a function on this host, in a new process.
    pub fn spawn(self, main: impl FnOnce() + Send + 'static) {
        super::Process::spawn(self, &[], None, main);
    }

    /// Returns the directory that is on this host's disk.
    #[must_use]
    pub fn dir(self) -> PathBuf {
        self.with(|host| host.disk.dir.clone())
    }

    /// Returns the host's current address.
    #[must_use]
    pub fn address(self) -> Ipv4Addr {
        self.with(|host| host.address)
    }

    /// Changes the last byte of the host's address.
    pub fn renumber(self, last: u8) {
        self.with(|host| host.address = address(last));
    }

    /// Renames the interface that has the host's address. Its name is `sim0` at first.
    pub fn rename_interface(self, name: &'static std::ffi::CStr) {
        self.with(|host| host.interface = name);
    }

    /// Returns the difference between this host's wall clock and the true time.
    #[must_use]
    pub fn clock_offset(self) -> time::Duration {
        self.with(|host| host.clock_offset)
    }

    /// Sets the difference between this host's wall clock and the true time.
    pub fn set_clock(self, offset: time::Duration) {
        self.with(|host| host.clock_offset = offset);
    }

    /// Returns how full the disk is.
    #[must_use]
    pub fn space(self) -> Space {
        self.with(|host| host.disk.space)
    }

    /// Fills or empties the disk.
    pub fn set_space(self, space: Space) {
        self.with(|host| host.disk.space = space);
    }

    /// Sets the amount of memory that the host reports. It's 4 GiB at first.
    pub fn set_memory_mib(self, mebibytes: u64) {
        self.with(|host| host.memory_kib = mebibytes << 10);
    }

    /// Adds this delay to every sync.
    pub fn set_sync_delay(self, delay: Duration) {
        self.with(|host| host.disk.sync_delay = delay);
    }

    /// Drops all packets from this host to another, but not in the other direction.
    pub fn cut_to(self, other: Host) {
        self.with(|host| host.cut_to.insert(other));
    }

    /// Undoes [`Host::cut_to`].
    pub fn mend_to(self, other: Host) {
        self.with(|host| host.cut_to.remove(&other));
    }

    /// Drops all packets between this host and the others.
    pub fn isolate(self) {
        for other in Host::all() {
            self.cut_to(other);
            other.cut_to(self);
        }
    }

    /// Returns true if no packets pass between this host and any other.
    #[must_use]
    pub fn is_isolated(self) -> bool {
        let is_cut = |from: Host, to: Host| from.with(|host| host.cut_to.contains(&to));
        Host::all().all(|other| is_cut(self, other) && is_cut(other, self))
    }

    /// Drops the data that this host sends on connections that it accepted. Requests still arrive.
    pub fn lose_responses(self) {
        self.with(|host| host.loses_responses = true);
    }

    /// Sends this host's new connections to `other`, as if that host had every other address.
    pub fn divert_to(self, other: Host) {
        self.with(|host| host.diverted_to = Some(other));
    }

    /// Returns the hosts that have connected to this host since the last call.
    #[must_use]
    pub fn take_callers(self) -> BTreeSet<Host> {
        self.with(|host| std::mem::take(&mut host.callers))
    }

    /// Ends all network faults that involve this host.
    pub fn reconnect(self) {
        for other in Host::all() {
            self.mend_to(other);
            other.mend_to(self);
        }
        self.with(|host| (host.loses_responses, host.diverted_to) = (false, None));
    }

    /// Resets all of this host's connections at both ends, and discards the data in transit.
    pub fn reset_connections(self) {
        enter(|kernel| kernel.network.reset_all(self));
    }

    /// Loses some unsynced changes, and forgets all connections without telling the peers. Kill the
    /// host's processes first.
    pub fn power_off(self) {
        enter(|kernel| {
            kernel.network.forget_all(self);
            let host = &mut kernel.hosts[self.0];
            host.booted_at = None;
            host.disk.lose_power(kernel.now, &mut kernel.random);
        });
    }

    /// Boots the host if it's off.
    pub fn power_on(self) {
        enter(|kernel| {
            let booted_at = &mut kernel.hosts[self.0].booted_at;
            booted_at.get_or_insert(kernel.now + kernel.skipped);
        });
    }

    fn all() -> impl Iterator<Item = Host> {
        (0..enter(|kernel| kernel.hosts.len())).map(Host)
    }

    fn with<T>(self, call: impl FnOnce(&mut HostState) -> T) -> T {
        enter(|kernel| call(&mut kernel.hosts[self.0]))
    }
}

impl Kernel {
    pub(super) fn add_host(&mut self, name: &str) -> Host {
        let dir = Path::new(ROOT).join(name);
        std::fs::create_dir_all(&dir).expect("the scratch directory is writable");
        let last = u8::try_from(self.hosts.len()).expect("a run has at most 255 hosts");
        self.hosts.push(HostState {
            name: name.to_owned(),
            address: address(last),
            clock_offset: time::Duration::ZERO,
            disk: Disk::new(dir),
            memory_kib: 4 << 20,
            booted_at: Some(self.now + self.skipped),
            cut_to: BTreeSet::new(),
            loses_responses: false,
            diverted_to: None,
            interface: c"sim0",
            callers: BTreeSet::new(),
        });
        Host(last.into())
    }

    /// Returns the current thread's host.
    pub(super) fn host(&mut self) -> &mut HostState {
        let host = self.host_id();
        &mut self.hosts[host.0]
    }

    pub(super) fn resolve(&self, name: &str) -> Option<Ipv4Addr> {
        let host = self.hosts.iter().find(|host| host.name == name);
        let local = (name == "localhost").then_some(Ipv4Addr::LOCALHOST);
        host.map(|host| host.address).or(local)
    }

    /// Returns the content of a file that describes the current thread's host.
    pub(super) fn host_file(&mut self, path: &str) -> Option<String> {
        match path {
            "/proc/uptime" => {
                let uptime = self.now + self.skipped - self.host().booted_at?;
                Some(format!("{:.2} 0.00\n", uptime.as_secs_f64()))
            }
            "/proc/meminfo" => Some(format!("MemTotal: {} kB\n", self.host().memory_kib)),
            "/sys/class/dmi/id/product_uuid" => Some(format!("{:032}\n", self.host_id().0)),
            _ => None,
        }
    }
}

/// Returns an address in the range for documentation (RFC 5737). No real socket ever uses it.
fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, last)
}
