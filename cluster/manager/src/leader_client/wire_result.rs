//! Encodes a command's outcome for the manager that forwarded it.

use waxseal_cluster::{Applied, CodecError, Refusal, RefusalMessage, Wiped};
use waxseal_wire::waxseal::{
    self as wire, Failure, failure::Kind, propose_response::Outcome, refusal::Object, refusal::Why,
};

use crate::{error::ProposeError, replica::proposer::Rejected};

/// Object kinds that can appear in a rejection.
const KINDS: [&str; 11] = [
    "cluster",
    "node",
    "secret",
    "config",
    "service",
    "task",
    "certificate",
    "join token",
    "user",
    "stack",
    "object",
];

/// Encodes an outcome for another manager.
pub(crate) fn to_wire(outcome: Result<Applied, Rejected>) -> Outcome {
    let error = match outcome {
        Ok(applied) => {
            return Outcome::Applied(wire::Applied {
                version: applied.version,
                skipped: applied.skipped.try_into().unwrap_or(u64::MAX),
                current_versions: applied.current_versions,
            });
        }
        Err(rejected) => ProposeError::from(rejected),
    };
    let text = error.to_string();
    let kind = match error {
        ProposeError::Refused(refusal) => {
            let hint = refusal.known_hint().map(str::to_owned);
            let why = Some(encode_refusal(refusal, text));
            return Outcome::Refusal(wire::Refusal { why, hint });
        }
        ProposeError::Malformed(_) => Kind::Malformed,
        ProposeError::NoSpace { .. } => Kind::NoSpace,
        ProposeError::NoLeader => Kind::NotProposed,
        ProposeError::Stopped | ProposeError::Unknown | ProposeError::Undecided { .. } => {
            Kind::Unknown
        }
    };
    let kind = kind.into();
    Outcome::Failure(Failure { kind, text })
}

/// Decodes the leader's response to `command`. An invalid response leaves the outcome unknown.
pub(crate) fn from_wire(outcome: Option<Outcome>, command: Wiped) -> Result<Applied, Rejected> {
    let failure = match outcome {
        Some(Outcome::Applied(applied)) => {
            return Ok(Applied {
                version: applied.version,
                // This manager publishes the changes when it applies them.
                changes: Vec::new(),
                skipped: applied.skipped.try_into().unwrap_or(usize::MAX),
                current_versions: applied.current_versions,
                audit: Vec::new(),
            });
        }
        Some(Outcome::Refusal(wire::Refusal {
            why: Some(why),
            hint,
        })) => {
            return Err(Rejected::Failed(refusal(why, hint).into()));
        }
        Some(Outcome::Refusal(_)) | None => return Err(Rejected::Unknown(command)),
        Some(Outcome::Failure(failure)) => failure,
    };
    Err(match failure.kind() {
        Kind::Unknown => Rejected::Unknown(command),
        Kind::NotProposed => Rejected::NotProposed(command),
        Kind::NoSpace => Rejected::NoRoom {
            command,
            reason: failure.text,
        },
        // This manager encoded the command, so it was valid when it was sent.
        Kind::Malformed => Rejected::Failed(CodecError::Malformed { what: "command" }.into()),
    })
}

/// Encodes a rejection. Kinds that clients need to tell apart get their own wire variant.
fn encode_refusal(refusal: Refusal, text: String) -> Why {
    let object = |kind: &str, name| Object {
        kind: kind.to_owned(),
        name,
    };
    match refusal {
        Refusal::NotFound { kind, id } => Why::NotFound(object(kind, id)),
        Refusal::NameTaken { kind, name } => Why::NameTaken(object(kind, name)),
        Refusal::Stale => Why::Stale(()),
        Refusal::InUse { .. } | Refusal::OnlyLabels | Refusal::Invalid { .. } => Why::Invalid(text),
        Refusal::Unimplemented { .. } => Why::Unimplemented(text),
        Refusal::Exhausted { .. } => Why::Exhausted(text),
        Refusal::Denied { .. } => Why::Denied(text),
        _ => Why::Precondition(text),
    }
}

fn refusal(why: Why, hint: Option<String>) -> Refusal {
    let message = |text| RefusalMessage { text, hint };
    let known = |kind: String| {
        let known = KINDS.into_iter().find(|known| *known == kind);
        known.unwrap_or("object")
    };
    match why {
        Why::NotFound(object) => Refusal::NotFound {
            kind: known(object.kind),
            id: object.name,
        },
        Why::NameTaken(object) => Refusal::NameTaken {
            kind: known(object.kind),
            name: object.name,
        },
        Why::Stale(()) => Refusal::Stale,
        Why::Invalid(text) => Refusal::invalid(message(text)),
        Why::Precondition(text) => Refusal::precondition(message(text)),
        Why::Denied(text) => Refusal::denied(message(text)),
        Why::Exhausted(reason) => Refusal::Exhausted { reason },
        Why::Unimplemented(reason) => Refusal::Unimplemented { reason },
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use prost::Message;

    use super::*;

    fn received(rejected: Rejected) -> Rejected {
        let outcome = to_wire(Err(rejected));
        from_wire(Some(outcome), Wiped::new(Vec::new())).unwrap_err()
    }

    fn refusal_of(rejected: Rejected) -> Refusal {
        match rejected {
            Rejected::Failed(ProposeError::Refused(refusal)) => refusal,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn refusals_keep_their_text_and_what_clients_tell_apart() {
        let services = vec!["web".to_owned(), "db".to_owned()];
        for refusal in [
            Refusal::NotFound {
                kind: "secret",
                id: "x".into(),
            },
            Refusal::NameTaken {
                kind: "service",
                name: "web".into(),
            },
            Refusal::Stale,
            Refusal::InUse {
                kind: "config",
                name: "c".into(),
                services,
            },
            Refusal::OnlyLabels,
            Refusal::invalid("a rule"),
            Refusal::precondition("a state"),
            Refusal::denied("a; b").hint("c; d"),
            Refusal::Exhausted {
                reason: "too much".into(),
            },
            Refusal::Unimplemented {
                reason: "nothing".into(),
            },
        ] {
            let found = refusal_of(received(Rejected::Failed(refusal.clone().into())));
            // Clients get the same status for both of these.
            let expected = match refusal {
                Refusal::InUse { .. } | Refusal::OnlyLabels => {
                    Refusal::invalid(refusal.to_string())
                }
                other => other,
            };
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn refusals_keep_their_encoding() {
        let sent = |bytes: &[u8]| {
            let refused = wire::Refusal::decode(bytes).unwrap();
            let received = from_wire(Some(Outcome::Refusal(refused)), Wiped::new(Vec::new()));
            refusal_of(received.unwrap_err())
        };
        let missing = Refusal::NotFound {
            kind: "secret",
            id: "x".into(),
        };
        for (refusal, encoded) in [
            (missing, &b"\x0a\x0b\x0a\x06secret\x12\x01x"[..]),
            (Refusal::Stale, b"\x1a\x00"),
            (Refusal::invalid("no"), b"\x32\x02no"),
        ] {
            assert_eq!(sent(encoded), refusal);
            let why = Some(encode_refusal(refusal.clone(), refusal.to_string()));
            assert_eq!(wire::Refusal { why, hint: None }.encode_to_vec(), encoded);
        }
    }

    #[test]
    fn certain_and_uncertain_outcomes_stay_distinct() {
        let command = || Wiped::new(Vec::new());
        assert_matches!(
            received(Rejected::NotProposed(command())),
            Rejected::NotProposed(_)
        );
        assert_matches!(received(Rejected::Unknown(command())), Rejected::Unknown(_));
        assert_matches!(
            received(Rejected::Failed(ProposeError::Stopped)),
            Rejected::Unknown(_)
        );
        let reason = "full".to_owned();
        assert_matches!(received(Rejected::Failed(ProposeError::NoSpace { reason })),
            Rejected::NoRoom { reason, .. } if reason == "full");
    }
}
