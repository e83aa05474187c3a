//! Requests, decrypts, and verifies backups.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_autolock::{
    UnlockKey,
    backup::{Header, Identity, OpenReader, Recipient},
};
use waxseal_ca::{Clock, SystemClock};
use waxseal_cluster::{
    PlainCipher, State,
    backup::{BackupReader, inspect},
    current_version, network_name, secret_name, version_of,
};

use super::{Shared, Workload, client::VALUE};
use crate::history::{Kind, Read};

/// The key that decrypts the backups. It isn't the cluster's unlock key, which changes.
const KEY: [u8; 32] = [7; 32];

/// Returns the body of a request for a backup.
pub(super) fn request() -> Result<Value> {
    let recipient = Recipient::of_unlock_key(&UnlockKey::from_slice(&KEY)?);
    let key = recipient.key().map(|byte| format!("{byte:02x}")).concat();
    Ok(json!({"recipients": [{"words": recipient.words(), "key": key}]}))
}

/// Verifies a backup like `waxseal backup verify`, and returns the state of the clients' objects.
pub(super) fn contents(shared: &Shared, file: &[u8]) -> Result<Vec<Read>> {
    let state = open(file)?;
    let mut reads = vec![
        shared.listing(
            Kind::Secret,
            state.secrets().map(|secret| secret_name(secret)),
        ),
        shared.listing(
            Kind::Network,
            state.networks().map(|network| network_name(network)),
        ),
        shared.listing(Kind::User, state.users().map(|user| user.name.as_str())),
    ];
    let find = |name: &str| {
        let secret = state.secrets().find(|secret| secret_name(secret) == name);
        secret.with_context(|| format!("secret {name} is missing"))
    };
    for (key, _) in &shared.registers {
        let secret = find(key)?;
        let annotations = secret
            .spec
            .as_ref()
            .and_then(|spec| spec.annotations.as_ref());
        let value = annotations.and_then(|annotations| annotations.labels.get(VALUE));
        reads.push(Read::Register {
            key: key.clone(),
            version: version_of(secret.meta.as_ref()),
            value: value.map_or(Ok(0), |value| value.parse())?,
        });
    }
    let snapshot = state.snapshot();
    for key in shared.secrets.iter().map(|secret| secret.name.clone()) {
        let secret = find(&key)?;
        let current = current_version(secret.history.as_deref());
        let data = state.secret_payload(&secret.id);
        let value = data.and_then(|data| Workload::value_of(&data));
        let value = value.with_context(|| format!("secret {key} has the wrong data"))?;
        let mut values = vec![(current, value)];
        let retained = secret.history.iter().flat_map(|history| &history.versions);
        for number in retained
            .map(|version| version.number)
            .filter(|version| *version != current)
        {
            let mut earlier = snapshot.earlier_versions.iter();
            let earlier =
                earlier.find(|version| version.object_id == secret.id && version.version == number);
            let value = earlier.and_then(|version| Workload::value_of(&version.data));
            let problem = || format!("version {number} of secret {key} has the wrong data");
            values.push((number, value.with_context(problem)?));
        }
        reads.push(Read::Versions {
            key,
            current,
            values,
        });
    }
    for secret in state.secrets() {
        let (name, data) = (secret_name(secret), state.secret_payload(&secret.id));
        let is_intact = data.is_some_and(|data| *data == name.as_bytes());
        ensure!(
            is_intact || !name.starts_with(&shared.prefix),
            "secret {name} has the wrong data"
        );
    }
    Ok(reads)
}

fn open(file: &[u8]) -> Result<State> {
    let (header, length) = Header::parse(file)?.context("the header is incomplete")?;
    let key = header.open(&Identity::UnlockKey(UnlockKey::from_slice(&KEY)?))?;
    let reader = BackupReader::new(OpenReader::new(&file[length..], &key)?)?;
    let state = reader.into_state(Arc::new(PlainCipher))?;
    let problems = inspect(&state, SystemClock.now()).problems;
    ensure!(problems.is_empty(), "{problems:?}");
    Ok(state)
}
