//! Fuzzes the signed trust history, which nodes accept from unverified peers, and the files in
//! which a node stores its position in that history.

use std::sync::LazyLock;

use prost::Message;
use waxseal_ca::{Checkpoint, HistoryStatement, NodeKey};
use waxseal_cluster::{
    objects::{SignedTrust, TrustLink, TrustSummary},
    trust::history,
};
use waxseal_daemon::fuzz::{trust_checkpoint, trust_floor};

use crate::Target;

/// A node's checkpoint, and the only history that was ever signed for it.
static GENUINE: LazyLock<(Checkpoint, SignedTrust)> = LazyLock::new(|| {
    let [(old_key, old), (new_key, new)] = [1, 2].map(|number| {
        let pair = NodeKey::generate().expect("a key");
        let key = pair.spki_der().to_vec();
        (pair, Checkpoint { number, key })
    });
    let summary = TrustSummary {
        number: 2,
        issuers: vec![vec![7; 32]],
        ..TrustSummary::default()
    }
    .encode_to_vec();
    let link = TrustLink {
        signature: HistoryStatement::Successor(&new)
            .sign(&old_key)
            .expect("a signature"),
        number: new.number,
        public_key: new.key,
    };
    let signed = SignedTrust {
        links: vec![link],
        signature: HistoryStatement::Summary(&summary)
            .sign(&new_key)
            .expect("a signature"),
        summary,
    };
    (old, signed)
});

pub(crate) fn targets() -> Vec<Target> {
    vec![Target {
        name: "trust-history",
        words: &[],
        room: (64 << 10, 128),
        seeds: || {
            vec![
                GENUINE.1.encode_to_vec(),
                b"format 1\n2 0a0b\nend\n".to_vec(),
                format!("format 1\nfloor 2 0a0b\ncompromised {:064}\nend\n", 7).into(),
            ]
        },
        check: |input| {
            checkpoint_file(input) + &floor_file(input) + &only_the_genuine_summary_verifies(input)
        },
    }]
}

fn checkpoint_file(input: &[u8]) -> String {
    let Some(read) = trust_checkpoint(&String::from_utf8_lossy(input)) else {
        return String::new();
    };
    assert_eq!(trust_checkpoint(&read.1).as_ref(), Some(&read));
    format!("checkpoint {}", read.0.number)
}

fn floor_file(input: &[u8]) -> String {
    let Some(read) = trust_floor(&String::from_utf8_lossy(input)) else {
        return String::new();
    };
    assert_eq!(trust_floor(&read.1).as_ref(), Some(&read));
    format!("floor {:?}", read.0)
}

fn only_the_genuine_summary_verifies(input: &[u8]) -> String {
    let (held, genuine) = &*GENUINE;
    let Some(verified) = SignedTrust::decode(input)
        .ok()
        .and_then(|signed| history::verify(held, &signed))
    else {
        return String::new();
    };
    assert_eq!(verified.summary.encode_to_vec(), genuine.summary);
    assert_eq!(verified.checkpoint.key, genuine.links[0].public_key);
    format!("{verified:?}")
}
