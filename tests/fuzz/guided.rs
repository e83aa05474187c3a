//! Runs one target under libFuzzer for a fixed amount of CPU time. `tests/fuzz/run` starts this.

#![expect(unsafe_code, reason = "libFuzzer has a C interface")]

use std::{
    ffi::{CString, c_char, c_int},
    fmt::Write as _,
    fs,
    path::Path,
    process::{self, ExitCode},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use anyhow::{Result, bail};

use crate::{MAX_TIME, Target, attempt, meter::cpu_time, mutate, seeds};

const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// How many checks in a row may find one input blocked. This amounts to at least five minutes.
const MAX_BLOCKED_CHECKS: u32 = 1200;

const FLAGS: [&str; 4] = [
    // libFuzzer's own limits use the wall clock, so they fail on a busy machine.
    "-timeout=0",
    "-report_slow_units=1000000",
    // Only this process writes to the corpus.
    "-reload=0",
    "-entropic_scale_per_exec_time=1",
];

static TARGET: OnceLock<Target> = OnceLock::new();
static EXECUTIONS: AtomicU64 = AtomicU64::new(0);
/// The CPU time and the number of executions when libFuzzer had loaded the corpus.
static LOADED: OnceLock<(Duration, u64)> = OnceLock::new();

type Callback = unsafe extern "C" fn(*const u8, usize) -> c_int;

unsafe extern "C" {
    fn LLVMFuzzerRunDriver(count: *mut c_int, list: *mut *mut *mut c_char, run: Callback) -> c_int;
    /// Calls the `fuzz_target!` below, and aborts if it panics.
    fn LLVMFuzzerTestOneInput(data: *const u8, size: usize) -> c_int;
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    attempt(TARGET.get().expect("set before libFuzzer starts"), input);
    EXECUTIONS.fetch_add(1, Relaxed);
});

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, limit: usize, seed: u32| {
    LOADED.get_or_init(|| (cpu_time(), EXECUTIONS.load(Relaxed)));
    mutate::mutate(data, size, limit, seed)
});

/// The arguments are the CPU seconds, how much larger than the largest seed an input may be, an
/// empty directory, and then libFuzzer's own arguments.
pub(crate) fn run(target: Target, arguments: &[String]) -> Result<ExitCode> {
    let [seconds, extra_bytes, scratch, rest @ ..] = arguments else {
        bail!("--fuzz is missing arguments; use tests/fuzz/run");
    };
    let budget = Duration::try_from_secs_f64(seconds.parse()?)?;
    let (directory, dictionary) = (format!("{scratch}/seeds"), format!("{scratch}/words"));
    fs::create_dir(&directory)?;
    let mut largest = 0;
    for (index, seed) in seeds(&target)?.iter().enumerate() {
        fs::write(Path::new(&directory).join(index.to_string()), seed)?;
        largest = seed.len().max(largest);
    }
    let mut list = vec![target.name.to_owned()];
    list.push(format!(
        "-max_len={}",
        largest + extra_bytes.parse::<usize>()?
    ));
    if !target.words.is_empty() {
        fs::write(&dictionary, encode_words(target.words))?;
        list.push(format!("-dict={dictionary}"));
    }
    list.extend(FLAGS.map(str::to_owned));
    list.extend_from_slice(rest);
    list.push(directory);
    let mut count = c_int::try_from(list.len())?;
    let list = list
        .into_iter()
        .map(|text| Ok(CString::new(text)?.into_raw()));
    let mut list = list.collect::<Result<Vec<_>>>()?;
    list.push(std::ptr::null_mut());

    TARGET.get_or_init(|| target);
    thread::spawn(move || watch(budget));
    let mut list = list.leak().as_mut_ptr();
    // SAFETY: the list has `count` C strings and a null pointer, and none of them is ever freed.
    let code =
        unsafe { LLVMFuzzerRunDriver(&raw mut count, &raw mut list, LLVMFuzzerTestOneInput) };
    Ok(ExitCode::from(u8::from(code != 0)))
}

fn encode_words(words: &[&str]) -> String {
    let mut text = String::new();
    for word in words {
        text.push('"');
        for byte in word.bytes() {
            let _ = write!(text, "\\x{byte:02x}");
        }
        text.push_str("\"\n");
    }
    text
}

/// Reports progress, and stops libFuzzer when the budget is used. If an input doesn't finish, this
/// aborts the process, which makes libFuzzer save that input.
fn watch(budget: Duration) {
    let (mut last_count, mut last_progress, mut blocked_checks) = (0, cpu_time(), 0);
    loop {
        thread::sleep(WATCH_INTERVAL);
        // Read `LOADED` first, so that it is never ahead of the other two.
        let (loaded, now, count) = (LOADED.get(), cpu_time(), EXECUTIONS.load(Relaxed));
        if count == last_count {
            blocked_checks = if is_blocked() { blocked_checks + 1 } else { 0 };
            if now - last_progress > 2 * MAX_TIME || blocked_checks > MAX_BLOCKED_CHECKS {
                eprintln!("the input doesn't finish");
                process::abort();
            }
            continue;
        }
        (last_count, last_progress, blocked_checks) = (count, now, 0);
        let Some((start, skipped)) = loaded else {
            continue;
        };
        let used = now - *start;
        // One write, so that the line isn't mixed with libFuzzer's output.
        let line = format!(
            "\nprogress: {:.1} s, {} executions\n",
            used.as_secs_f64(),
            count - skipped
        );
        eprint!("{line}");
        if used >= budget {
            // SAFETY: raising a signal has no preconditions. This one makes libFuzzer exit with 0
            // after the current input.
            unsafe { libc::raise(libc::SIGUSR1) };
        }
    }
}

/// Returns true if the main thread is sleeping, as opposed to running or waiting for a CPU.
fn is_blocked() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.contains("\nState:\tS")
}
