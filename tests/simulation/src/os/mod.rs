//! A simulated operating system for several hosts in one process. It knows nothing about Waxseal.

mod files;
mod hosts;
mod network;
mod overrides;
mod processes;
mod threads;

use std::{
    collections::BTreeMap,
    os::fd::RawFd,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use waxseal_tests::Random;

use self::{
    files::Files, hosts::HostState, network::Network, processes::ProcessState, threads::Threads,
};
pub use self::{files::Space, hosts::Host};
pub(crate) use self::{
    files::birth_number,
    overrides::cpu_time,
    processes::Process,
    threads::{leave, switches},
};

/// The scratch directory, under a name that is the same in every run.
pub const ROOT: &str = "/proc/self/cwd";

/// The true time at the start of every run, 2027-01-01, relative to the Unix epoch.
const START_DATE: Duration = Duration::from_secs(1_798_761_600);

/// Never contended, because only one simulated thread runs at a time.
static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

struct Kernel {
    /// The monotonic time since the start of the run, which is the same on all hosts.
    now: Duration,
    /// The sum of all calls to [`skip`].
    skipped: Duration,
    random: Random,
    threads: Threads,
    network: Network,
    files: Files,
    /// The first host and the first process belong to the test itself.
    hosts: Vec<HostState>,
    processes: Vec<ProcessState>,
    /// The process that opened each file and socket.
    owners: BTreeMap<RawFd, Process>,
    /// Whether the daemons' logs also go to standard output.
    echoes_logs: bool,
}

/// Simulates the calling thread from now on, along with every thread that it starts.
pub(crate) fn boot(seed: u64, echoes_logs: bool) {
    let mut kernel = Kernel {
        now: Duration::ZERO,
        skipped: Duration::ZERO,
        random: Random::new(seed, 0),
        threads: Threads::default(),
        network: Network::default(),
        files: Files::default(),
        hosts: Vec::new(),
        processes: Vec::new(),
        owners: BTreeMap::new(),
        echoes_logs,
    };
    let host = kernel.add_host("test");
    let process = kernel.add_process(host);
    let thread = kernel.add_thread(process);
    *KERNEL.lock().unwrap_or_else(PoisonError::into_inner) = Some(kernel);
    thread.start_first();
}

/// Returns the simulated time since the start of the run, excluding the time that was skipped.
#[must_use]
pub fn elapsed() -> Duration {
    enter(|kernel| kernel.now)
}

/// Moves the date forward without running timers, as if all hosts were suspended for that long.
pub fn skip(time: Duration) {
    enter(|kernel| kernel.skipped += time);
}

/// Returns a hash of the content, sender, and timing of everything that was sent over TCP.
pub(crate) fn traffic_hash() -> u64 {
    enter(|kernel| kernel.network.hash)
}

/// Runs `call` in the kernel, where the C library's functions have their usual behavior.
fn enter<T>(call: impl FnOnce(&mut Kernel) -> T) -> T {
    threads::without_simulation(|| {
        let mut kernel = KERNEL.lock().unwrap_or_else(PoisonError::into_inner);
        call(kernel.as_mut().expect("a simulation is running"))
    })
}

impl Kernel {
    fn clock(&mut self, clock: libc::clockid_t) -> Duration {
        if clock == libc::CLOCK_REALTIME {
            (START_DATE + self.skipped + self.now + self.host().clock_offset).unsigned_abs()
        } else {
            self.now
        }
    }
}
