//! Logs the state of the daemon's threads on SIGUSR1 and SIGQUIT.

use std::{collections::BTreeMap, fs};

use tokio::runtime::Handle;

use super::log::TARGET;

/// Logs the runtime's backlog and where each thread is waiting in the kernel.
pub(super) fn report(runtime: &Handle) {
    let metrics = runtime.metrics();
    let (workers, jobs) = (metrics.num_workers(), metrics.num_alive_tasks());
    let waiting = metrics.global_queue_depth();
    tracing::info!(target: TARGET, workers, jobs, waiting, "runtime state");
    let mut alike: BTreeMap<_, usize> = BTreeMap::new();
    for thread in fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten()
    {
        let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
        let name = read("comm").trim_end().to_owned();
        *alike
            .entry((name, state(&read("stat")), read("wchan")))
            .or_default() += 1;
    }
    for ((thread, state, waits_in), count) in alike {
        tracing::info!(target: TARGET, thread, %state, waits_in, count, "thread state");
    }
}

/// Returns the state letter from proc_pid_stat(5), which follows the name in parentheses.
fn state(stat: &str) -> char {
    let behind = stat.rsplit_once(") ");
    behind
        .and_then(|(_, rest)| rest.chars().next())
        .unwrap_or('?')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threads_name_does_not_hide_its_state() {
        assert_eq!(state("12 (a ) R b) S 1 12"), 'S');
        assert_eq!(state(""), '?');
    }
}
