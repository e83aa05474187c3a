//! Runs schedules in child processes, recognizes known failures, and reduces new ones.

mod interrupt;
mod known;
mod reduce;

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
};

use anyhow::Result;
use tempfile::TempDir;

pub use self::{
    interrupt::{Interrupted, stop_on_ctrl_c},
    known::KnownFailure,
    reduce::reduce,
};
use crate::{Outcome, Schedule, campaign, child};

const SCHEDULE_FILE: &str = "schedule";
const TRANSCRIPT_FILE: &str = "transcript";

/// A finished simulation.
#[derive(Debug)]
pub struct Run {
    /// The seed.
    pub seed: u64,
    /// The steps up to the end or the failure.
    pub played: Schedule,
    /// The result.
    pub outcome: Outcome,
    dir: TempDir,
}

/// Where a run's transcript goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transcript {
    /// To standard output.
    Print,
    /// To a file in the run's directory.
    Save,
}

/// In a child process, plays the parent's schedule and exits. A program or test that uses [`Run`]
/// must call this first.
pub fn serve_parent() {
    child::run_if_child(|seed| {
        let text = fs::read_to_string(SCHEDULE_FILE).ok();
        campaign::play(seed, text.map(|text| text.parse()).transpose()?)
    });
}

impl Run {
    /// Plays a schedule, or else the schedule that the seed generates.
    ///
    /// # Errors
    /// Fails if the simulation can't be started or is [`Interrupted`]. A failed simulation is not
    /// an error.
    pub fn play(seed: u64, schedule: Option<&Schedule>, transcript: Transcript) -> Result<Run> {
        let dir = child::scratch_dir()?;
        if let Some(schedule) = schedule {
            fs::write(dir.path().join(SCHEDULE_FILE), schedule.to_string())?;
        }
        let mut command = child::command(seed, dir.path())?;
        if transcript == Transcript::Save {
            command.stdout(File::create(dir.path().join(TRANSCRIPT_FILE))?);
        }
        let status = command.status()?;
        interrupt::check(status)?;
        let outcome = child::outcome(dir.path(), status);
        let played = fs::read_to_string(dir.path().join(campaign::PLAYED_FILE));
        let played = played
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
        Ok(Run {
            seed,
            played,
            outcome,
            dir,
        })
    }

    /// Returns the known failure that ended this run, if any.
    #[must_use]
    pub fn known_failure(&self) -> Option<&'static KnownFailure> {
        KnownFailure::find(self.outcome.failure.as_deref()?)
    }

    /// Returns the known failure's name, or else the name of the check that failed.
    #[must_use]
    pub fn failure_kind(&self) -> Option<&str> {
        let check = self.outcome.failure.as_deref()?.split(':').next();
        self.known_failure()
            .map(|failure| failure.name.as_str())
            .or(check)
    }

    /// Returns a smaller schedule that fails in the same way, and its seed. Plays at most `budget`
    /// schedules, and passes each improvement to `progress`.
    ///
    /// # Errors
    /// Fails if [`Run::play`] or `progress` does.
    pub fn reduce(
        &self,
        mut budget: usize,
        progress: impl Fn(&Schedule) -> io::Result<()>,
    ) -> Result<(Schedule, u64)> {
        let fails = |schedule: &Schedule, seed: u64| {
            let run = Run::play(seed, Some(schedule), Transcript::Save)?;
            let is_same = run.failure_kind() == self.failure_kind();
            if is_same {
                progress(schedule)?;
            }
            Ok(is_same)
        };
        let mut best = (self.played.clone(), self.seed);
        let ending = fs::read_to_string(self.dir.path().join(campaign::ENDING_FILE));
        if let Some(ending) = ending.ok().and_then(|text| text.parse().ok()) {
            for seed in (0..budget as u64 / 4).map(|offset| self.seed.wrapping_add(offset)) {
                budget -= 1;
                if fails(&ending, seed)? {
                    best = (ending, seed);
                    break;
                }
            }
        }
        reduce(best, budget, fails)
    }

    /// Keeps the directory with the hosts' files and logs, and returns its path.
    pub fn keep(&mut self) -> PathBuf {
        self.dir.disable_cleanup(true);
        self.dir.path().to_owned()
    }
}
