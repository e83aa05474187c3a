//! Process metrics, using the same names as the Prometheus client libraries.

use std::fs;

use rustix::process::{Resource, getrlimit};

use super::text_format::Page;

/// The kernel's unit of time in `/proc/PID/stat` (USER_HZ).
const TICKS_PER_SECOND: f64 = 100.0;

/// Adds the kernel's statistics for this process, omitting any that are unavailable.
pub(super) fn describe(page: &mut Page, started_at: i64) {
    if let Some(seconds) = cpu_seconds(&fs::read_to_string("/proc/self/stat").unwrap_or_default()) {
        let help = "Total user and system CPU time spent in seconds.";
        page.counter("process_cpu_seconds_total", help, seconds);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        let help = "Number of open file descriptors.";
        page.gauge("process_open_fds", help, open.count());
    }
    if let Some(most) = getrlimit(Resource::Nofile).current {
        let help = "Maximum number of open file descriptors.";
        page.gauge("process_max_fds", help, most);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    if let Some(bytes) = memory_bytes(&status, "VmRSS:") {
        let help = "Resident memory size in bytes.";
        page.gauge("process_resident_memory_bytes", help, bytes);
    }
    if let Some(bytes) = memory_bytes(&status, "VmSize:") {
        let help = "Virtual memory size in bytes.";
        page.gauge("process_virtual_memory_bytes", help, bytes);
    }
    let help = "Start time of the process since unix epoch in seconds.";
    page.gauge("process_start_time_seconds", help, started_at);
}

/// Returns the sum of `utime` and `stime`, fields 14 and 15 of `/proc/PID/stat`. The second field
/// is the program name, which may contain spaces and parentheses.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<f64>().ok();
    Some((ticks()? + ticks()?) / TICKS_PER_SECOND)
}

/// Reads a KiB value from `/proc/PID/status` and converts it to bytes.
fn memory_bytes(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_parentheses_does_not_shift_the_fields() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 9 0 1 2 3";
        assert_eq!(cpu_seconds(stat), Some(2.0));
        assert_eq!(cpu_seconds(""), None);
        let status = "VmSize:\t    2048 kB\nVmRSS:\t       4 kB\n";
        assert_eq!(memory_bytes(status, "VmRSS:"), Some(4096));
        assert_eq!(memory_bytes(status, "VmSwap:"), None);
    }
}
