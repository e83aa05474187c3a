//! Unlock methods and their current problems.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use parking_lot::Mutex;
use waxseal_cluster::problem::{Cause, Problem, UnlockFailure};
use waxseal_manager::UnlockTest;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UnlockMethod {
    /// An operator entered the unlock key.
    Operator,
    /// A file or a systemd credential.
    KeyFile,
    /// The output of a command.
    Command,
    /// Key shares entered by their holders.
    Shares,
    /// The other managers.
    Peers,
}

impl UnlockMethod {
    /// Returns the name used in logs and in the API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            UnlockMethod::Operator => "operator",
            UnlockMethod::KeyFile => "key file",
            UnlockMethod::Command => "command",
            UnlockMethod::Shares => "shares",
            UnlockMethod::Peers => "managers",
        }
    }
}

/// Returns the problem of an unlock method for which there is no specific fix.
pub(crate) fn failed(text: impl Into<String>) -> Problem {
    Cause::UnlockMethod(UnlockFailure::Other).problem(text)
}

/// The state of the unlock methods, readable without waiting.
#[derive(Default)]
pub(crate) struct UnlockMethodStates {
    problems: Mutex<BTreeMap<UnlockMethod, Problem>>,
    /// True if this node's keys are sealed with an unlock key.
    is_sealed: AtomicBool,
    /// True if the other managers may unlock this one.
    has_peers: AtomicBool,
    pub(crate) test: UnlockTest,
    /// True while the key command is still running after a health check stopped waiting for it.
    pub(crate) is_test_overdue: AtomicBool,
}

impl UnlockMethodStates {
    /// Sets or clears a method's problem. Returns true if it changed.
    pub(crate) fn set(&self, method: UnlockMethod, problem: Option<Problem>) -> bool {
        let mut problems = self.problems.lock();
        match problem {
            None => problems.remove(&method).is_some(),
            Some(problem) if problems.get(&method) == Some(&problem) => false,
            Some(problem) => {
                problems.insert(method, problem);
                true
            }
        }
    }

    pub(crate) fn problem(&self, method: UnlockMethod) -> Option<Problem> {
        self.problems.lock().get(&method).cloned()
    }

    pub(crate) fn set_sealed(&self, is_sealed: bool) {
        self.is_sealed.store(is_sealed, Ordering::Relaxed);
    }

    pub(crate) fn set_peers(&self, has_peers: bool) {
        self.has_peers.store(has_peers, Ordering::Relaxed);
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.has_peers.load(Ordering::Relaxed)
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.is_sealed.load(Ordering::Relaxed)
    }
}
