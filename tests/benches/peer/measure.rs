//! Measures the elapsed time, CPU time, and memory of a workload.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::servers::server::Server;

/// The resources that one side used for a workload.
#[derive(Debug, Clone)]
pub(crate) struct Measured {
    /// Number of completed operations.
    pub(crate) count: usize,
    /// Time from the first request to the last response.
    pub(crate) elapsed: Duration,
    /// The latency of each operation, sorted.
    pub(crate) latencies: Vec<Duration>,
    /// CPU time of the server processes.
    pub(crate) server_cpu: Duration,
    /// CPU time of this process.
    pub(crate) client_cpu: Duration,
    /// The highest peak memory of any server process during the workload.
    pub(crate) peak_kib: u64,
}

impl Measured {
    /// Returns the operations per second.
    pub(crate) fn rate(&self) -> f64 {
        self.count as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns the server's CPU time per operation, in microseconds.
    pub(crate) fn cpu_micros(&self) -> f64 {
        self.server_cpu.as_secs_f64() * 1e6 / self.count as f64
    }

    /// Returns the latency at the given percentile.
    pub(crate) fn percentile(&self, percent: usize) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        let at = (self.latencies.len() * percent / 100).min(last);
        self.latencies.get(at).copied().unwrap_or_default()
    }
}

/// Measures `work`, which returns the latency of each of its calls. With several servers, CPU time
/// is the sum and memory is the maximum.
pub(crate) fn measure(
    servers: &[&Server],
    work: impl FnOnce() -> Result<Vec<Duration>>,
) -> Result<Measured> {
    let pids: Vec<u32> = servers
        .iter()
        .map(|server| server.pid())
        .collect::<Result<_>>()?;
    measure_processes(&pids, work)
}

/// Like [`measure`], for servers of any kind.
pub(crate) fn measure_processes(
    pids: &[u32],
    work: impl FnOnce() -> Result<Vec<Duration>>,
) -> Result<Measured> {
    let all = || pids.iter().copied().map(cpu).sum::<Result<Duration>>();
    for pid in pids {
        reset_peak(*pid)?;
    }
    let (server_before, client_before) = (all()?, cpu(std::process::id())?);
    let begin = Instant::now();
    let mut latencies = work()?;
    let elapsed = begin.elapsed();
    let (server_after, client_after) = (all()?, cpu(std::process::id())?);
    latencies.sort_unstable();
    ensure!(!latencies.is_empty(), "nothing was measured");
    let peaks = pids.iter().map(|pid| memory_kib(*pid, "VmHWM"));
    let peaks: Vec<u64> = peaks.collect::<Result<_>>()?;
    Ok(Measured {
        count: latencies.len(),
        elapsed,
        latencies,
        server_cpu: server_after.saturating_sub(server_before),
        client_cpu: client_after.saturating_sub(client_before),
        peak_kib: peaks.into_iter().max().unwrap_or_default(),
    })
}

/// Returns the user and system time of a process, at the resolution of the kernel's clock tick.
pub(crate) fn cpu(pid: u32) -> Result<Duration> {
    // This is USER_HZ, which Linux keeps fixed for all values that it exposes.
    const TICK: Duration = Duration::from_millis(10);
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name may contain spaces, so count fields from after it. The state is field 3.
    let fields = stat.rsplit(") ").next().unwrap_or_default();
    let mut times = fields.split(' ').skip(11);
    let mut next = || -> Result<u32> { Ok(times.next().context("stat is too short")?.parse()?) };
    let (user, system) = (next()?, next()?);
    Ok(TICK * (user + system))
}

/// The CPU time of each of a process's threads, which is more precise than [`cpu`].
pub(crate) struct ThreadTimes(BTreeMap<OsString, Duration>);

impl ThreadTimes {
    pub(crate) fn read(pid: u32) -> Result<ThreadTimes> {
        let mut times = BTreeMap::new();
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?;
            // The thread may have exited.
            let stat = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
            if let Some((nanos, _)) = stat.split_once(' ') {
                times.insert(thread.file_name(), Duration::from_nanos(nanos.parse()?));
            }
        }
        ensure!(!times.is_empty(), "the kernel has no scheduler statistics");
        Ok(ThreadTimes(times))
    }

    /// Returns the CPU time since an earlier reading, except for threads that have exited.
    pub(crate) fn since(&self, earlier: &ThreadTimes) -> Duration {
        let before = |id| earlier.0.get(id).copied().unwrap_or_default();
        let times = self.0.iter();
        times
            .map(|(id, time)| time.saturating_sub(before(id)))
            .sum()
    }
}

/// Reads a value in KiB from `/proc/PID/status`, such as `VmRSS` or `VmHWM`.
pub(crate) fn memory_kib(pid: u32, name: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with(name));
    let number = line.and_then(|line| line.split_whitespace().nth(1));
    Ok(number.with_context(|| format!("no {name}"))?.parse()?)
}

/// Returns how often each thread of a process has gone to sleep.
pub(crate) fn wakeups(pid: u32) -> Result<BTreeMap<OsString, u64>> {
    let mut counts = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?;
        // The thread may have exited.
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        let mut lines = status.lines();
        if let Some(count) = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")) {
            counts.insert(thread.file_name(), count.trim().parse()?);
        }
    }
    Ok(counts)
}

/// Resets a process's peak memory counter.
pub(crate) fn reset_peak(pid: u32) -> Result<()> {
    let path = format!("/proc/{pid}/clear_refs");
    fs::write(&path, "5").with_context(|| format!("write {path}"))
}

/// Returns the size of a workload, which an environment variable can override.
pub(crate) fn size(variable: &'static str, default: usize) -> Result<usize> {
    env::var(variable).map_or(Ok(default), |text| text.parse().context(variable))
}

/// Returns the median of sorted values.
pub(crate) fn median<T: Copy>(sorted: &[T]) -> T {
    sorted[sorted.len() / 2]
}
