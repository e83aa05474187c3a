//! What a node finds wrong with itself, or a manager with the other managers.
//!
//! A check returns a [`Problem`], whose text states only what is wrong. Its [`Cause`] has the
//! details that the fix depends on, and the API's catalog of findings adds that fix.

mod cause;

use std::fmt;

use time::Duration;

pub use self::cause::{
    AffectedManager, Attempt, CaReplacement, Cause, EngineFailure, Holders, Instruction, KeyStore,
    Obstacle, StartFailure, StateCopy, UnlockFailure,
};

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// What the fix depends on.
    pub cause: Cause,
    /// What is wrong, without advice. Empty if the cause only explains the node's state.
    pub text: String,
    /// The node that has the problem, if that isn't the node that found it.
    pub node_id: Option<String>,
    /// The certificates and tokens that expire unless a retry succeeds.
    pub deadlines: Box<[Deadline]>,
}

/// How close a certificate or token is to its expiration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline {
    /// The time until it expires, which is negative afterward.
    pub left: Duration,
    /// The length of its validity period.
    pub lifetime: Duration,
}

impl Cause {
    /// Returns a problem with this cause.
    pub fn problem(self, text: impl Into<String>) -> Problem {
        Problem {
            cause: self,
            text: text.into(),
            node_id: None,
            deadlines: Box::default(),
        }
    }

    /// Returns true if the managers permanently reject the node. A worker can still rejoin with a
    /// token if they only distrust its issuer.
    pub fn is_rejection(&self) -> bool {
        match self {
            Cause::Link {
                attempt: Attempt::Session | Attempt::Rejoin,
                obstacle,
                is_manager,
            } => {
                *obstacle == Obstacle::Rejected
                    || (*obstacle == Obstacle::UntrustedIssuer && *is_manager)
            }
            _ => false,
        }
    }

    /// Encodes the cause for a node's report.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Decodes the cause in a node's report. Returns `None` if this version doesn't know it.
    pub fn decode(text: &str) -> Option<Cause> {
        serde_json::from_str(text).ok()
    }
}

impl Obstacle {
    /// Returns the cause for a worker that this obstacle keeps from becoming a manager.
    pub fn in_promotion(self) -> Cause {
        Cause::Link {
            attempt: Attempt::Renewal,
            obstacle: self,
            is_manager: false,
        }
    }
}

impl Problem {
    /// Attributes the problem to a node.
    pub fn about(self, node_id: &str) -> Problem {
        Problem {
            node_id: Some(node_id.to_owned()),
            ..self
        }
    }

    /// Returns the obstacle, if this is a failed attempt to work with the managers.
    pub fn obstacle(&self) -> Option<&Obstacle> {
        match &self.cause {
            Cause::Link { obstacle, .. } => Some(obstacle),
            _ => None,
        }
    }
}

/// For a cause that only explains the node's state.
impl From<Cause> for Problem {
    fn from(cause: Cause) -> Problem {
        cause.problem("")
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Problem {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_from_a_newer_version_is_unknown() {
        for text in ["", "{", r#""from_the_future""#, r#"{"engine":"new"}"#] {
            assert_eq!(Cause::decode(text), None, "{text}");
        }
    }

    /// Nodes of two consecutive releases exchange these.
    #[test]
    fn the_encoding_is_pinned() {
        let address = "192.0.2.2:2377".parse().unwrap();
        let link = Cause::Link {
            attempt: Attempt::Renewal,
            obstacle: Obstacle::NotListening { address },
            is_manager: false,
        };
        for (cause, text) in [
            (Cause::LowDiskSpace, r#""low_disk_space""#),
            (
                link,
                r#"{"link":{"attempt":"renewal","obstacle":{"not_listening":{"address":"192.0.2.2:2377"}},"is_manager":false}}"#,
            ),
        ] {
            assert_eq!(cause.encode(), text);
            assert_eq!(Cause::decode(text), Some(cause));
        }
    }
}
