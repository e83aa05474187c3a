//! The user-visible states of the local node and the events that change them.

use std::fmt;

/// The state of the local node, matching `LocalNodeState` in Docker's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LocalNodeState {
    /// Not part of a cluster.
    Inactive,
    /// Starting or joining, and not ready yet.
    Pending,
    /// Ready.
    Active,
    /// The key file is sealed and no usable unlock key was given.
    Locked,
    /// Stopped because of any other error.
    Error,
}

/// An event that changes the state of the local node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LocalNodeEvent {
    /// An init, a join, a daemon start with existing cluster state, or a retry after an error.
    Begin,
    /// The node is ready.
    Ready,
    /// The key file is sealed, and the unlock key is missing or wrong.
    KeyNeeded,
    /// The node failed for any other reason, during or after startup.
    Fail,
    /// The operator provided a well-formed unlock key, and the node is trying to start with it.
    Unlock,
    /// An init or join was aborted before anything was recorded.
    Abort,
    /// The node left the cluster.
    Leave,
}

/// An event that isn't valid in the current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a node in state {state} cannot {event}")]
pub struct ImpossibleEvent {
    /// The current state.
    pub state: LocalNodeState,
    /// The rejected event.
    pub event: LocalNodeEvent,
}

impl LocalNodeState {
    /// All states.
    pub const ALL: [Self; 5] = [
        Self::Inactive,
        Self::Pending,
        Self::Active,
        Self::Locked,
        Self::Error,
    ];

    /// Returns the state that results from an event.
    ///
    /// # Errors
    /// Returns [`ImpossibleEvent`] if the event isn't valid in this state.
    pub fn after(self, event: LocalNodeEvent) -> Result<Self, ImpossibleEvent> {
        use LocalNodeEvent as E;
        use LocalNodeState as S;
        match (self, event) {
            (S::Inactive | S::Error, E::Begin) => Ok(S::Pending),
            (S::Pending, E::Ready) => Ok(S::Active),
            (S::Pending, E::Abort) => Ok(S::Inactive),
            // A crashed node restarts automatically and is locked if its key file is sealed.
            (S::Pending | S::Active | S::Error, E::KeyNeeded) => Ok(S::Locked),
            (S::Pending | S::Active | S::Locked | S::Error, E::Fail) => Ok(S::Error),
            (S::Locked, E::Unlock) => Ok(S::Pending),
            (S::Pending | S::Active | S::Locked | S::Error, E::Leave) => Ok(S::Inactive),
            _ => Err(ImpossibleEvent { state: self, event }),
        }
    }

    /// Returns the name used in Docker's API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Pending => "pending",
            Self::Active => "active",
            Self::Locked => "locked",
            Self::Error => "error",
        }
    }
}

impl fmt::Display for LocalNodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl LocalNodeEvent {
    /// All events.
    pub const ALL: [Self; 7] = [
        Self::Begin,
        Self::Ready,
        Self::KeyNeeded,
        Self::Fail,
        Self::Unlock,
        Self::Abort,
        Self::Leave,
    ];
}

impl fmt::Display for LocalNodeEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Begin => "begin",
            Self::Ready => "become ready",
            Self::KeyNeeded => "become locked",
            Self::Fail => "fail",
            Self::Unlock => "be unlocked",
            Self::Abort => "be aborted",
            Self::Leave => "leave",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_and_event_has_its_transition() {
        let mut table = String::new();
        for state in LocalNodeState::ALL {
            for event in LocalNodeEvent::ALL {
                let next = state.after(event).map_or("-", LocalNodeState::as_str);
                table.push_str(&format!("{state} | {event} | {next}\n"));
            }
        }
        assert_eq!(
            table,
            "inactive | begin | pending
inactive | become ready | -
inactive | become locked | -
inactive | fail | -
inactive | be unlocked | -
inactive | be aborted | -
inactive | leave | -
pending | begin | -
pending | become ready | active
pending | become locked | locked
pending | fail | error
pending | be unlocked | -
pending | be aborted | inactive
pending | leave | inactive
active | begin | -
active | become ready | -
active | become locked | locked
active | fail | error
active | be unlocked | -
active | be aborted | -
active | leave | inactive
locked | begin | -
locked | become ready | -
locked | become locked | -
locked | fail | error
locked | be unlocked | pending
locked | be aborted | -
locked | leave | inactive
error | begin | pending
error | become ready | -
error | become locked | locked
error | fail | error
error | be unlocked | -
error | be aborted | -
error | leave | inactive
"
        );
    }

    #[test]
    fn the_error_names_state_and_event() {
        let err = LocalNodeState::Active
            .after(LocalNodeEvent::Unlock)
            .unwrap_err();
        assert_eq!(err.to_string(), "a node in state active cannot be unlocked");
    }
}
