//! Fuzzes the signed trust history, which nodes accept from unverified peers.

use std::sync::LazyLock;

use prost::Message;
use waxseal_ca::{Checkpoint, HistoryStatement, NodeKey};
use waxseal_cluster::{
    objects::{SignedTrust, TrustLink, TrustSummary},
    trust::history,
};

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
        seeds: || vec![GENUINE.1.encode_to_vec()],
        check: only_the_genuine_summary_verifies,
    }]
}

fn only_the_genuine_summary_verifies(input: &[u8]) -> String {
    let (held, genuine) = &*GENUINE;
    let Some(verified) = SignedTrust::decode(input)
        .ok()
        .and_then(|it| history::verify(held, &it))
    else {
        return String::new();
    };
    assert_eq!(verified.summary.encode_to_vec(), genuine.summary);
    assert_eq!(verified.checkpoint.key, genuine.links[0].public_key);
    format!("{verified:?}")
}
