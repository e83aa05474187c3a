//! Applies random events to one secret, and compares the state with a simple model after each one.
//!
//! The model checks that:
//!
//! 1. A refresh or a deploy changes the secret if and only if its supplier's value has changed.
//! 2. A fetch never overwrites anything that happened after it started.
//! 3. No value is supplied without a grant.
//! 4. A generated value is lost only by a purge, a prune, or after its retention period, whatever
//!    the secret's driver is now. It is reported for as long as no backup contains it.
//! 5. Removing and deploying an overridden secret has the same result as deploying it, unless its
//!    value was purged or has expired. Nothing else is retained.
//! 6. Snapshots preserve all of this.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    sync::Arc,
};

use proptest::{collection::vec, prelude::*};

use super::{Comparison, RETENTION_SECS, tests::*};
use crate::{
    Applied, PayloadId, Refusal, State,
    backup::protection,
    objects::{
        ChangeVersions, OriginChange, Secret, SecretOrigin, SecretSpec, UpdateSecret, command::Op,
        version_change::Change,
    },
    testing::{annotations, command},
    version_of,
    versions::STACK_LABEL,
};

const NAME: &str = "shop_db";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Supplier {
    File,
    Store,
    Generator,
}

#[derive(Clone, Debug)]
enum Event {
    /// Creates or updates the secret. The number is the file's content.
    Deploy(Supplier, u8),
    StoreChanges(u8),
    StartFetch,
    /// Finishes the newest or the oldest fetch, with or without force.
    FinishFetch(bool, bool),
    Update(u8),
    Rollback,
    Prune,
    Grant(bool),
    Remove,
    Purge,
    DaysPass(i64),
    Reload,
    /// Enough new versions to push all others out of the history.
    ManyUpdates,
    Reject,
    PurgeRetained,
    StartBackup,
    FinishBackup,
}

fn event() -> impl Strategy<Value = Event> {
    use Supplier::{File, Generator, Store};
    let supplier = prop_oneof![1 => Just(File), 3 => Just(Store), 1 => Just(Generator)];
    prop_oneof![
        4 => (supplier, 0..3u8).prop_map(|(a, b)| Event::Deploy(a, b)),
        3 => (0..3u8).prop_map(Event::StoreChanges),
        6 => Just(Event::StartFetch),
        6 => (any::<bool>(), prop::bool::weighted(0.2)).prop_map(|(a, b)| Event::FinishFetch(a, b)),
        2 => (0..3u8).prop_map(Event::Update),
        2 => Just(Event::Rollback),
        2 => Just(Event::Prune),
        1 => prop::bool::weighted(0.7).prop_map(Event::Grant),
        2 => Just(Event::Remove),
        1 => Just(Event::Purge),
        1 => (1..40i64).prop_map(Event::DaysPass),
        1 => Just(Event::Reload),
        1 => Just(Event::ManyUpdates),
        1 => Just(Event::Reject),
        1 => Just(Event::PurgeRetained),
        1 => Just(Event::StartBackup),
        1 => Just(Event::FinishBackup),
    ]
}

/// What the secret should be.
struct Expected {
    id: String,
    supplier: Supplier,
    value: Vec<u8>,
    last_supplied: Vec<u8>,
}

struct World {
    state: State,
    now: i64,
    store: u8,
    is_granted: bool,
    expected: Option<Expected>,
    /// The retained value, and when it expires.
    retained: Option<(Vec<u8>, i64)>,
    /// The removed secrets whose values were overridden, and when they expire. Oldest first.
    overridden: Vec<(Expected, i64)>,
    /// The secret and the store's value when each unfinished fetch started.
    fetches: Vec<(Arc<Secret>, u8)>,
    /// The generated values that must still exist, and when each was first seen.
    protected: BTreeMap<Vec<u8>, i64>,
    /// The state version and the values of the unfinished backup.
    backup: Option<(u64, BTreeSet<Vec<u8>>)>,
    backed_up: BTreeSet<Vec<u8>>,
}

impl World {
    fn run(&mut self, op: Op) -> Result<Applied, Refusal> {
        self.state.apply(command(self.now, op))
    }

    fn secret(&self) -> Option<Arc<Secret>> {
        self.state.secret_named(NAME).cloned()
    }

    fn deploy(&mut self, supplier: Supplier, file: u8) {
        let (origin, data): (Option<SecretOrigin>, _) = match supplier {
            Supplier::File => (None, vec![file]),
            Supplier::Store => (Some(sourced("shop/db")), vec![self.store]),
            Supplier::Generator => (Some(generated()), self.state.version().to_be_bytes().into()),
        };
        let is_allowed = supplier != Supplier::Store || self.is_granted;
        let mut labeled = annotations(NAME);
        labeled.as_mut().unwrap().labels = [(STACK_LABEL.into(), "shop".into())].into();
        let Some(secret) = self.secret() else {
            let id = format!("s{}", self.state.version());
            let mut op = create(&id, NAME, &data, origin);
            if let Op::CreateSecret(op) = &mut op {
                op.secret
                    .as_mut()
                    .unwrap()
                    .spec
                    .as_mut()
                    .unwrap()
                    .annotations = labeled;
            }
            assert_eq!(self.run(op).is_ok(), is_allowed);
            let retained = self.retained.take_if(|_| supplier == Supplier::Generator);
            let mut value = retained.map(|(value, _)| value);
            if let Some((old, _)) = self.overridden.pop_if(|_| is_allowed && value.is_none()) {
                assert!(self.stored_values().contains(&old.value), "5");
                let is_unchanged = supplier == Supplier::Generator || old.last_supplied == data;
                value = is_unchanged.then_some(old.value);
            }
            self.expected = is_allowed.then(|| Expected {
                id,
                supplier,
                value: value.unwrap_or(data.clone()),
                last_supplied: data,
            });
            return;
        };
        let is_switch = self.expected.as_ref().unwrap().supplier != supplier;
        let has_data = supplier == Supplier::File || (supplier == Supplier::Store && is_switch);
        let mut op = Op::UpdateSecret(UpdateSecret {
            secret_id: secret.id.clone(),
            expected_version: version_of(secret.meta.as_ref()),
            spec: Some(SecretSpec {
                annotations: labeled,
                data: if has_data { data.clone() } else { Vec::new() },
                ..SecretSpec::default()
            }),
            digest_key: vec![3; 32],
            origin_change: is_switch.then_some(OriginChange { origin }),
        });
        self.state.prepare_deployment(&mut op).unwrap();
        let applied = self.run(op);
        let would_hide_retained = supplier == Supplier::Generator && self.retained.is_some();
        assert_eq!(
            applied.is_ok(),
            !is_switch || (is_allowed && !would_hide_retained)
        );
        let Ok(applied) = applied else { return };
        assert_eq!(applied.changes.len(), 1);
        let expected = self.expected.as_mut().unwrap();
        expected.supplier = supplier;
        if has_data && (is_switch || data != expected.last_supplied) {
            (expected.value, expected.last_supplied) = (data.clone(), data);
        }
    }

    fn finish_fetch(&mut self, (before, value): (Arc<Secret>, u8), force: bool) {
        let is_current = self.secret().is_some_and(|secret| secret == before);
        let expected = self.expected.as_ref().filter(|_| is_current);
        if let Some(expected) = expected {
            let comparison = match (expected.last_supplied == [value], expected.value == [value]) {
                (false, _) => Comparison::New,
                (true, true) => Comparison::Unchanged,
                (true, false) => Comparison::Overridden,
            };
            assert_eq!(self.state.compare_value(&before.id, &[value]), comparison);
        }
        let applied = self.run(Op::ChangeVersions(ChangeVersions {
            changes: vec![
                self.state
                    .supply(&before, &zeroize::Zeroizing::new(vec![value]).into(), force)
                    .unwrap(),
            ],
            digest_key: vec![5; 32],
        }));
        assert_eq!(applied.is_ok(), is_current && self.is_granted);
        let Some(expected) = self.expected.as_mut().filter(|_| applied.is_ok()) else {
            return;
        };
        if expected.last_supplied != [value] {
            // Any fetch that started earlier may have an older value, so it must be stale now.
            assert_ne!(self.state.secret(&before.id), Some(&before));
        }
        if force || expected.last_supplied != [value] {
            (expected.value, expected.last_supplied) = (vec![value], vec![value]);
        }
    }

    fn remove(&mut self) {
        let Some(secret) = self.secret() else {
            assert!(self.run(remove("")).is_err());
            return;
        };
        let expected = self.expected.as_ref().unwrap();
        // Another model checks which version new tasks get instead of a rejected one.
        let history = secret.history();
        let rejected = history
            .current()
            .filter(|it| it.is_rejected() && !it.is_selected);
        let working =
            rejected
                .and(history.rollback_target())
                .map_or(expected.value.clone(), |number| {
                    let data = self
                        .state
                        .version_data(PayloadId::secret(&secret.id), number);
                    data.unwrap().to_vec()
                });
        let is_overridden = expected.supplier != Supplier::Generator
            && [&expected.value, &working] != [&expected.last_supplied; 2];
        let needs_space = is_overridden || secret.has_generated_values() && self.retained.is_none();
        let is_full = self.retained.iter().len() + self.overridden.len() >= 2;
        let removed = self.run(remove(&secret.id));
        assert_eq!(removed.is_err(), needs_space && is_full);
        let Some(old) = self.expected.take_if(|_| removed.is_ok()) else {
            return;
        };
        let until = self.now + RETENTION_SECS;
        if old.supplier == Supplier::Generator {
            assert_eq!(self.retained.replace((old.value, until)), None);
            return;
        }
        if let (None, Some(kept)) = (&self.retained, self.state.retained(NAME)) {
            // The secret had earlier generated versions, which `check` accounts for.
            self.retained = Some((self.state.cipher.open(&kept.data.sealed).to_vec(), until));
        }
        if is_overridden {
            let value = working;
            self.overridden.push((Expected { value, ..old }, until));
        }
    }

    fn step(&mut self, event: Event) {
        let id = self
            .expected
            .as_ref()
            .map(|expected| expected.id.clone())
            .unwrap_or_default();
        let change = |change| Op::ChangeVersions(versions(&id, change));
        match event {
            Event::Deploy(supplier, file) => self.deploy(supplier, file),
            Event::StoreChanges(value) => self.store = value,
            Event::StartFetch => {
                let is_sourced = |secret: &Arc<Secret>| {
                    secret
                        .origin
                        .as_ref()
                        .is_some_and(|origin| origin.sourced().is_some())
                };
                let secret = self.secret().filter(is_sourced);
                self.fetches
                    .extend(secret.map(|secret| (secret, self.store)));
            }
            Event::FinishFetch(is_newest, force) => {
                if let Some(last) = self.fetches.len().checked_sub(1) {
                    let fetch = self.fetches.remove(if is_newest { last } else { 0 });
                    self.finish_fetch(fetch, force);
                }
            }
            Event::Update(value) => {
                assert_eq!(
                    self.run(change(Change::Data(vec![value]))).is_ok(),
                    !id.is_empty()
                );
                self.expected
                    .iter_mut()
                    .for_each(|expected| expected.value = vec![value]);
            }
            // Another model checks which version a rollback selects.
            Event::Rollback => {
                if self.run(change(Change::Rollback(0))).is_ok() {
                    self.expected.as_mut().unwrap().value =
                        self.state.secret_payload(&id).unwrap().to_vec();
                }
            }
            Event::Prune => {
                assert_eq!(self.run(change(Change::Keep(1))).is_ok(), !id.is_empty());
                if self.retained.is_none() {
                    self.protected.clear();
                }
            }
            Event::ManyUpdates => {
                // Another test covers the limit of 100 versions.
                if self.secret().is_some_and(|secret| {
                    secret
                        .history
                        .as_ref()
                        .is_none_or(|history| history.versions.len() < 40)
                }) {
                    (10..21).for_each(|value| self.step(Event::Update(value)));
                }
            }
            Event::Reject => {
                let mut op = versions(&id, Change::Pause(true));
                op.changes[0].problem = "task failed".into();
                assert_eq!(self.run(Op::ChangeVersions(op)).is_ok(), !id.is_empty());
            }
            Event::PurgeRetained => {
                let is_generated = self.retained.take().is_some();
                let exists = is_generated | !take(&mut self.overridden).is_empty();
                assert_eq!(self.run(purge(NAME, "", false)).is_ok(), exists);
                self.protected.retain(|_, _| !is_generated);
            }
            Event::StartBackup => self.backup = Some((self.state.version(), self.stored_values())),
            Event::FinishBackup => {
                if let Some((state_version, values)) = self.backup.take() {
                    let is_complete = state_version == self.state.version();
                    self.run(Op::RecordBackup(crate::objects::RecordBackup {
                        state_version,
                        has_recipients: true,
                        is_piped: false,
                    }))
                    .unwrap();
                    assert!(
                        !is_complete || protection(&self.state).unsaved.is_empty(),
                        "4"
                    );
                    self.backed_up.extend(values);
                }
            }
            Event::Grant(is_granted) => {
                let prefix = if is_granted { "shop" } else { "shop/other" };
                self.run(set_source(&self.state, &[prefix])).unwrap();
                self.is_granted = is_granted;
            }
            Event::Remove => self.remove(),
            Event::Purge => {
                self.protected.clear();
                let exists = self.expected.take().is_some()
                    | self.retained.take().is_some()
                    | !take(&mut self.overridden).is_empty();
                assert_eq!(self.run(purge(NAME, &id, false)).is_ok(), exists);
            }
            Event::DaysPass(days) => {
                self.now += days * 24 * 3600;
                let expired = self.retained.take_if(|(_, until)| *until <= self.now);
                let others = self
                    .overridden
                    .extract_if(.., |(_, until)| *until <= self.now);
                let is_due = others.count() > 0 || expired.is_some();
                assert_eq!(self.run(purge(NAME, "", true)).is_ok(), is_due);
                self.protected
                    .retain(|_, since| expired.is_none() && self.now < *since + RETENTION_SECS);
            }
            Event::Reload => self.state = reloaded(&self.state),
        }
    }

    fn stored_values(&self) -> BTreeSet<Vec<u8>> {
        assert_eq!(self.state.data_bytes(), self.state.counted_data_bytes());
        let snapshot = self.state.snapshot();
        let current = snapshot
            .secrets
            .iter()
            .map(|secret| &secret.spec.as_ref().unwrap().data);
        let earlier = snapshot
            .earlier_versions
            .iter()
            .map(|version| &version.data);
        let retained = snapshot
            .retained_values
            .iter()
            .flat_map(|value| value.earlier.values().chain([&value.data]));
        current.chain(earlier).chain(retained).cloned().collect()
    }

    fn check(&mut self) {
        if let Some(it) = self
            .expected
            .as_ref()
            .filter(|expected| expected.supplier == Supplier::Generator)
        {
            self.protected.entry(it.value.clone()).or_insert(self.now);
        }
        let retained = self
            .state
            .retained(NAME)
            .and_then(|retained| retained.history.as_ref());
        assert!(
            retained
                .is_none_or(|history| history.deployed_in == 0 && history.reverted_at.is_none())
        );
        let stored = self.stored_values();
        for value in self.protected.keys() {
            assert!(stored.contains(value), "4: {value:?} was lost");
            assert!(
                self.backed_up.contains(value) || protection(&self.state).unsaved == [NAME],
                "4"
            );
        }
        let value = self
            .secret()
            .map(|secret| self.state.secret_payload(&secret.id).unwrap().to_vec());
        assert_eq!(
            value.as_ref(),
            self.expected.as_ref().map(|expected| &expected.value)
        );
        let retained = self.state.retained_values().map(|retained| retained.until);
        let generated = self.retained.iter().map(|(_, until)| *until);
        let overridden = self.overridden.iter().map(|(_, until)| *until);
        assert!(retained.eq(generated.chain(overridden)), "5");
        let is_refreshed = self
            .expected
            .as_ref()
            .is_some_and(|expected| expected.supplier != Supplier::File);
        assert_eq!(self.state.refresh_groups().len(), usize::from(is_refreshed));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_secret_follows_its_supplier_and_keeps_manual_changes(events in vec(event(), 0..120)) {
        let mut world = World {
            state: cluster(),
            now: 1000,
            store: 0,
            is_granted: true,
            expected: None,
            retained: None,
            overridden: Vec::new(),
            fetches: Vec::new(),
            protected: BTreeMap::new(),
            backup: None,
            backed_up: BTreeSet::new(),
        };
        for event in events {
            world.step(event);
            world.check();
        }
    }
}
