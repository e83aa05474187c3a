//! Reduces a failing schedule to the steps that matter.

use anyhow::Result;

use crate::{
    Schedule, Step,
    campaign::step::{Authority, Unlock},
};

/// Deletes steps for as long as the schedule still fails, and calls `fails` at most `budget` times.
/// Returns the smallest failing schedule and its seed.
///
/// Deleting a step changes the timing of all later ones, which can hide a race. A second pass
/// therefore uses other seeds.
///
/// # Errors
/// Returns any error from `fails`.
pub fn reduce(
    mut best: (Schedule, u64),
    mut budget: usize,
    mut fails: impl FnMut(&Schedule, u64) -> Result<bool>,
) -> Result<(Schedule, u64)> {
    let mut attempt = |best: &mut (Schedule, u64), steps: Vec<Step>, offset: u64| -> Result<bool> {
        let candidate = (Schedule(steps), best.1.wrapping_add(offset));
        if budget == 0 || candidate.0 == best.0 {
            return Ok(false);
        }
        budget -= 1;
        let still_fails = fails(&candidate.0, candidate.1)?;
        if still_fails {
            *best = candidate;
        }
        Ok(still_fails)
    };
    for offset in 0..2 {
        let mut length = best.0.0.len() / 2;
        while length > 0 {
            // Work backward, because that leaves the timing of the earlier steps unchanged.
            let mut end = best.0.0.len();
            while end > 1 {
                let (start, steps) = (end.saturating_sub(length).max(1), &best.0.0);
                let steps = [&steps[..start], &steps[end..]].concat();
                attempt(&mut best, steps, offset)?;
                end = start;
            }
            length /= 2;
        }
        let mut steps = best.0.0.clone();
        if let Some(Step::Cluster(_, _, authority, unlock)) = steps.first_mut() {
            (*authority, *unlock) = (Authority::Generated, Unlock::NoAutolock);
        }
        attempt(&mut best, steps, offset)?;
    }
    Ok(best)
}
