//! A wall clock whose offset is read from a file.

use std::{fs, path::PathBuf};

use time::{Duration, OffsetDateTime};
use waxseal_ca::{Clock, SystemClock};

/// The system clock, shifted by the number of seconds in a file.
#[derive(Debug)]
pub struct MovedClock(PathBuf);

impl MovedClock {
    /// Creates a clock that rereads `file` on every call. The file must be replaced atomically.
    #[must_use]
    pub fn of(file: PathBuf) -> MovedClock {
        MovedClock(file)
    }
}

impl Clock for MovedClock {
    fn now(&self) -> OffsetDateTime {
        let text = fs::read_to_string(&self.0).expect("a clock's file can be read");
        let offset = text.trim().parse().expect("a clock's file holds seconds");
        SystemClock.now() + Duration::seconds(offset)
    }
}
