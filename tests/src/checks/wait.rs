//! Polling with timeouts.

use std::{
    env, fmt,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

/// The first polling interval. Each later interval is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(4);
/// The maximum polling interval for a check that returns quickly.
const PAUSE: Duration = Duration::from_millis(50);
/// The maximum polling interval for a slow check.
const SLOW_PAUSE: Duration = Duration::from_millis(400);

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);

/// Treats every check in this process as slow. The simulator calls this because its clock stands
/// still while a check uses the processor.
pub fn assume_slow_checks() {
    IS_SIMULATED.store(true, Ordering::Relaxed);
}

/// Multiplies a timeout by `WAXSEAL_SLOWNESS`, which is set in guests with an emulated CPU.
#[must_use]
pub fn stretched(limit: Duration) -> Duration {
    static FACTOR: OnceLock<u32> = OnceLock::new();
    let read = || env::var("WAXSEAL_SLOWNESS").ok()?.parse().ok();
    limit * *FACTOR.get_or_init(|| read().unwrap_or(1))
}

/// Returns true in a guest with an emulated CPU.
pub(crate) fn is_emulated() -> bool {
    stretched(PAUSE) > PAUSE
}

/// Polls `look` until it returns `Ok`.
///
/// # Errors
/// Fails with the last error from `look` if `limit` passes first.
pub fn eventually<T>(
    what: impl fmt::Display,
    limit: Duration,
    mut look: impl FnMut() -> Result<T>,
) -> Result<T> {
    let limit = stretched(limit);
    let begin = Instant::now();
    let mut pause = FIRST_PAUSE;
    loop {
        let attempt = Instant::now();
        match look() {
            Ok(found) => return Ok(found),
            Err(error) if begin.elapsed() >= limit => {
                return Err(error.context(format!("{what}: not within {limit:?}")));
            }
            Err(_) => sleep(pause.max(rest(begin, attempt))),
        }
        pause = stretched(PAUSE).min(2 * pause);
    }
}

/// Polls `look` for the duration `time`, and requires every call to return `Ok`.
///
/// # Errors
/// Fails with the first error from `look`.
pub fn holds_for(
    what: impl fmt::Display,
    time: Duration,
    mut look: impl FnMut() -> Result<()>,
) -> Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < time {
        let attempt = Instant::now();
        if let Err(error) = look() {
            bail!("{what}: no longer after {:?}: {error:#}", begin.elapsed());
        }
        sleep(PAUSE.max(rest(begin, attempt)));
    }
    Ok(())
}

/// Returns how long to pause after a slow check, so that a long wait doesn't occupy a processor.
/// Starting the Docker CLI alone takes 80 ms of CPU time. The pause extends a wait by at most 20%.
fn rest(begin: Instant, attempt: Instant) -> Duration {
    let limit = stretched(SLOW_PAUSE).min(begin.elapsed() / 5);
    if IS_SIMULATED.load(Ordering::Relaxed) {
        return limit;
    }
    limit.min(4 * attempt.elapsed())
}
