//! Fuzzes the causes that nodes report to the leader.

use waxseal_cluster::problem::Cause;

use crate::{
    Target,
    part::{Part, part, target, text},
};

pub(crate) fn targets() -> Vec<Target> {
    const WORDS: &[&str] = &[
        "\"link\"",
        "\"engine\"",
        "\"locked\"",
        "\"managers\"",
        "null",
        "true",
    ];
    vec![target!("cause", (16 << 10, 64), WORDS, PARTS)]
}

const PARTS: &[Part] = &[part!(
    cause,
    [
        r#""low_disk_space""#,
        r#"{"locked":{"managers":3}}"#,
        r#"{"engine":{"other_swarm":{"socket":"/s","worker_id":"a"}}}"#,
        r#"{"link":{"attempt":"renewal","obstacle":"disk","is_manager":false}}"#,
    ]
)];

fn cause(input: &[u8]) -> bool {
    let Some(cause) = Cause::decode(&text(input)) else {
        return false;
    };
    // Only this cause has one step for each item in a list.
    let is_empty = cause == Cause::OverdueManagers(Vec::new());
    assert_eq!(waxseal_api::health::fix(&cause).is_empty(), is_empty);
    assert_eq!(Cause::decode(&cause.encode()), Some(cause));
    true
}
