//! Inspects `/proc` to decide which of a task's processes gets a reload signal.
//!
//! Most signals kill a program that doesn't expect them. A program expects a signal if it has a
//! handler, waits for it with sigwait(3), or reads it from a signalfd(2).

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use crate::process::{children_of, field, start_time};

/// Name prefixes of init processes that forward every signal, whether or not the program expects
/// it.
const INITS: [&str; 5] = [
    "catatonit",
    "docker-init",
    "dumb-init",
    "podman-init",
    "tini",
];
/// Maximum number of nested init processes. `--init` with an image that has its own init makes two.
const MAX_INITS: usize = 4;
/// Number of times to inspect a process. A thread reveals its awaited signals only while asleep.
const SAMPLES: u32 = 25;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum bytes to read from a file in `/proc`. The relevant values come first.
const MAX_PROC_BYTES: u64 = 1 << 20;

/// A set of signals in the kernel's format: bit 0 is signal 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct SignalSet(u64);

impl SignalSet {
    fn contains(self, signal: i32) -> bool {
        (1..=64).contains(&signal) && self.0 >> (signal - 1) & 1 == 1
    }

    /// Returns true if the set includes obscure signals, which suggests that the program selected
    /// all signals rather than specific ones.
    fn is_catch_all(self) -> bool {
        let unusual = [libc::SIGURG, libc::SIGVTALRM, libc::SIGXFSZ];
        unusual.into_iter().all(|signal| self.contains(signal))
    }

    fn from_field(text: &str, name: &str) -> Self {
        let bits = field(text, name).and_then(|bits| u64::from_str_radix(bits, 16).ok());
        Self(bits.unwrap_or_default())
    }
}

/// A snapshot of how a process treats signals.
struct Sample {
    /// Signals that the process handles, waits for, or reads.
    expected: SignalSet,
    /// Signals that are blocked in every thread.
    blocked: SignalSet,
    threads: usize,
}

/// Returns the process to send `signal` to, or `None` if the program doesn't expect it. `first` is
/// the task's first process. Takes up to half a second if the first sample is inconclusive.
pub(crate) fn find(first: u32, signal: i32) -> Option<u32> {
    let mut blocking = None;
    for round in 0..SAMPLES {
        let program = program_behind_init(first);
        if let Some((target, sample)) = &program
            && sample.expected.contains(signal)
        {
            return Some(*target);
        }
        // A program that always blocks the signal is either busy between waits or polling. Blocking
        // all signals proves nothing, because libraries do that temporarily, such as around a fork.
        blocking = program
            .filter(|(_, sample)| sample.blocked.contains(signal) && !sample.blocked.is_catch_all())
            .map(|(target, _)| target)
            .filter(|target| round == 0 || blocking == Some(*target));
        sleep(SAMPLE_INTERVAL);
    }
    blocking
}

/// Skips init processes. Returns the process to signal and a sample of the program.
///
/// A known init is bypassed, because it may forward the signal to an entire process group. A
/// process that only behaves like an init gets the signal itself, in case it is the real program.
fn program_behind_init(first: u32) -> Option<(u32, Sample)> {
    let (mut pid, mut target) = (first, None);
    for _ in 0..=MAX_INITS {
        let name = read(Path::new(&format!("/proc/{pid}/comm")))?;
        if INITS.iter().any(|init| name.starts_with(init)) {
            pid = oldest_child(pid)?;
            continue;
        }
        let sample = Sample::take(pid)?;
        let target = *target.get_or_insert(pid);
        if sample.threads > 1 || !sample.expected.is_catch_all() {
            return Some((target, sample));
        }
        // Children that run the same executable are a server's workers.
        let executable = |pid: u32| fs::read_link(format!("/proc/{pid}/exe")).ok();
        match oldest_child(pid) {
            Some(child) if executable(child) != executable(pid) => pid = child,
            _ => return Some((target, sample)),
        }
    }
    None
}

/// Returns the oldest child, because an init's younger children are adopted orphans.
fn oldest_child(pid: u32) -> Option<u32> {
    let children = children_of(pid).ok()?.into_iter();
    let started = children.filter_map(|child| Some((start_time(child)?, child)));
    started.min().map(|(_, child)| child)
}

impl Sample {
    fn take(pid: u32) -> Option<Self> {
        let (mut caught, mut awaited, mut blocked, mut threads) = (0, 0, u64::MAX, 0);
        let mut live_thread = None;
        for thread in fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten() {
            let thread = thread.path();
            let Some(status) = read(&thread.join("status")) else {
                continue;
            };
            if field(&status, "State").is_none_or(|state| state.starts_with(['Z', 'X'])) {
                continue;
            }
            // While a thread waits for signals, the kernel shows them as unblocked.
            let waits_for = sigwait_set(&thread).unwrap_or_default();
            awaited |= waits_for.0;
            blocked &= SignalSet::from_field(&status, "SigBlk").0 | waits_for.0;
            caught = SignalSet::from_field(&status, "SigCgt").0;
            threads += 1;
            live_thread = Some(thread);
        }
        let live_thread = live_thread?;
        if blocked != 0 {
            awaited |= read_by_signalfds(&live_thread).0;
        }
        Some(Self {
            // Waiting for a signal only counts if all threads block it. Otherwise, the kernel may
            // deliver it to a thread that isn't waiting.
            expected: SignalSet(caught | (awaited & blocked)),
            blocked: SignalSet(blocked),
            threads,
        })
    }
}

/// Returns the signals that a thread is waiting for, from rt_sigtimedwait(2)'s first argument.
fn sigwait_set(thread: &Path) -> Option<SignalSet> {
    let call = read(&thread.join("syscall"))?;
    let mut words = call.split_ascii_whitespace();
    if words.next()?.parse() != Ok(libc::SYS_rt_sigtimedwait) {
        return None;
    }
    let address = u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
    let mut set = [0; size_of::<u64>()];
    let memory = File::open(thread.join("mem")).ok()?;
    memory.read_exact_at(&mut set, address).ok()?;
    // Check that the thread is still in the same call. Otherwise, the memory may have changed.
    (read(&thread.join("syscall"))? == call).then_some(SignalSet(u64::from_ne_bytes(set)))
}

/// Returns the signals that a thread's signalfd(2) descriptors receive.
fn read_by_signalfds(thread: &Path) -> SignalSet {
    let descriptors = fs::read_dir(thread.join("fd")).into_iter().flatten();
    let sets = descriptors.flatten().filter_map(|descriptor| {
        if fs::read_link(descriptor.path()).ok()? != Path::new("anon_inode:[signalfd]") {
            return None;
        }
        let info = read(&thread.join("fdinfo").join(descriptor.file_name()))?;
        Some(SignalSet::from_field(&info, "sigmask").0)
    });
    SignalSet(sets.fold(0, |all, set| all | set))
}

/// Reads a file in `/proc`. A process chooses its own name, which may not be UTF-8.
fn read(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    let mut file = File::open(path).ok()?.take(MAX_PROC_BYTES);
    file.read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy_owned(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_sets_are_read_by_name() {
        let status = "Name:\tx\nSigIgn:\t0000000000000001\nSigCgt:\t0000000000000200\n";
        let caught = SignalSet::from_field(status, "SigCgt");
        assert!(!caught.contains(1) && caught.contains(10));
        assert!(!SignalSet(u64::MAX).contains(0) && !SignalSet(u64::MAX).contains(65));
        assert_eq!(SignalSet::from_field("", "SigCgt"), SignalSet(0));
    }
}
