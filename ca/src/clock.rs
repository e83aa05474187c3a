//! The wall clock, behind a trait so that tests can control it.

use std::fmt::Debug;
use std::time::SystemTime;

use time::OffsetDateTime;

/// A source of wall-clock time in UTC.
///
/// Wall time determines validity and expiration, and it can jump. Use a monotonic clock for
/// timeouts.
pub trait Clock: Send + Sync + Debug {
    /// Returns the current wall-clock time.
    fn now(&self) -> OffsetDateTime;
}

/// The operating system's wall clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "this is the only place that reads the wall clock"
    )]
    fn now(&self) -> OffsetDateTime {
        OffsetDateTime::from(SystemTime::now())
    }
}
