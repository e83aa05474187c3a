use super::*;

fn span(begin: u64, end: u64) -> Span {
    Span {
        begin: Duration::from_millis(begin),
        end: Duration::from_millis(end),
    }
}

fn create(name: &str, fate: Fate, begin: u64, end: u64) -> Event {
    let create = Write::Create(Kind::Secret, name.to_owned());
    Event::Write(create, fate, span(begin, end))
}

fn remove(name: &str, fate: Fate, begin: u64, end: u64) -> Event {
    let remove = Write::Remove(Kind::Secret, name.to_owned());
    Event::Write(remove, fate, span(begin, end))
}

fn listing(names: &[&str]) -> Read {
    let names = names.iter().map(|name| (*name).to_owned());
    Read::List(Kind::Secret, names.collect())
}

fn list(names: &[&str], begin: u64, end: u64) -> Event {
    Event::Read(listing(names), span(begin, end))
}

fn key() -> String {
    "r".to_owned()
}

fn write(expected: u64, value: u64, fate: Fate, begin: u64, end: u64) -> Event {
    let replace = Write::Replace {
        key: key(),
        expected,
        value,
    };
    Event::Write(replace, fate, span(begin, end))
}

fn read(version: u64, value: u64, begin: u64, end: u64) -> Event {
    let read = Read::Register {
        key: key(),
        version,
        value,
    };
    Event::Read(read, span(begin, end))
}

/// Returns an update. If it is acknowledged, its version equals its value.
fn update(value: u64, fate: Fate, begin: u64, end: u64) -> Event {
    let version = (fate == Fate::Done).then_some(value);
    let update = Write::Update {
        key: key(),
        value,
        version,
    };
    Event::Write(update, fate, span(begin, end))
}

fn rollback(version: u64, fate: Fate, begin: u64, end: u64) -> Event {
    let rollback = Write::Rollback {
        key: key(),
        version,
    };
    Event::Write(rollback, fate, span(begin, end))
}

fn current(version: u64, value: u64, begin: u64, end: u64) -> Event {
    let read = Read::Versions {
        key: key(),
        current: version,
        values: vec![(version, value)],
    };
    Event::Read(read, span(begin, end))
}

fn rotate(fate: Fate) -> Event {
    let rotate = Write::Other {
        action: "swarm.update",
        field: "UnlockKey",
    };
    Event::Write(rotate, fate, span(0, 1))
}

/// Returns a log that was exported at time 100. Each record is `ACTION SUBJECT [VERSION]`.
fn log(records: &[&str]) -> AuditLog {
    let records = records.iter().map(|record| {
        let words: Vec<&str> = record.split(' ').collect();
        Record {
            action: words[0].to_owned(),
            subject: words[1].to_owned(),
            version: words.get(2).map_or(0, |version| version.parse().unwrap()),
        }
    });
    AuditLog {
        manager: "m".to_owned(),
        begin: Duration::from_millis(100),
        error: None,
        hashes: vec![1, 2],
        records: records.collect(),
    }
}

fn audit(records: &[&str]) -> Event {
    Event::Audit(log(records))
}

fn unrecorded(change: &str) -> Violation {
    Violation::Unrecorded {
        manager: "m".to_owned(),
        change: change.to_owned(),
    }
}

fn extra(change: &str) -> Violation {
    Violation::ExtraRecord {
        manager: "m".to_owned(),
        change: change.to_owned(),
    }
}

#[track_caller]
fn only(events: &[Event], expected: Violation) {
    assert_eq!(violations(events), [expected]);
}

#[test]
fn an_acknowledged_name_that_is_not_listed_is_lost() {
    let lost = Violation::Lost {
        name: "a".to_owned(),
    };
    only(
        &[create("a", Fate::Done, 0, 10), list(&[], 11, 12)],
        lost.clone(),
    );
    // Once a name has been seen, it must stay, regardless of the response to its creation.
    let events = [
        create("a", Fate::Unknown, 0, 10),
        list(&["a"], 5, 6),
        list(&[], 7, 8),
    ];
    only(&events, lost);
}

#[test]
fn a_name_that_nobody_asked_for_is_a_phantom() {
    let phantom = Violation::Phantom {
        name: "a".to_owned(),
    };
    only(&[list(&["a"], 0, 1)], phantom.clone());
    only(
        &[create("a", Fate::Refused, 0, 1), list(&["a"], 2, 3)],
        phantom.clone(),
    );
    only(
        &[list(&["a"], 0, 1), create("a", Fate::Unknown, 2, 3)],
        phantom,
    );
}

#[test]
fn a_read_that_is_older_than_what_was_known_is_stale() {
    let stale = |version, known| Violation::Stale {
        key: key(),
        version,
        known,
    };
    only(&[read(5, 0, 0, 1), read(4, 0, 2, 3)], stale(4, 5));
    let events = [
        read(5, 0, 0, 1),
        write(5, 1, Fate::Done, 2, 3),
        read(5, 0, 4, 5),
    ];
    only(&events, stale(5, 6));
}

#[test]
fn two_values_of_one_version_are_a_split() {
    let events = [
        write(5, 1, Fate::Unknown, 0, 9),
        write(5, 2, Fate::Unknown, 0, 9),
        read(6, 1, 1, 5),
        read(6, 2, 1, 5),
    ];
    only(
        &events,
        Violation::TwoValues {
            key: key(),
            version: 6,
        },
    );
}

#[test]
fn two_writes_of_one_version_lose_an_update() {
    let events = [write(5, 1, Fate::Done, 0, 9), write(5, 2, Fate::Done, 0, 9)];
    only(
        &events,
        Violation::LostUpdate {
            key: key(),
            expected: 5,
        },
    );
}

#[test]
fn values_come_from_writes() {
    let unwritten = |value| Violation::Unwritten { key: key(), value };
    only(&[read(6, 3, 0, 1)], unwritten(3));
    only(
        &[write(5, 3, Fate::Refused, 0, 1), read(6, 3, 2, 3)],
        unwritten(3),
    );
    only(
        &[read(6, 3, 0, 1), write(5, 3, Fate::Unknown, 2, 3)],
        unwritten(3),
    );
}

#[test]
fn nothing_comes_between_a_write_and_what_it_replaced() {
    let events = [
        read(5, 0, 0, 1),
        write(5, 1, Fate::Unknown, 2, 20),
        read(6, 1, 3, 4),
        write(5, 2, Fate::Done, 2, 20),
        read(7, 2, 5, 6),
    ];
    only(
        &events,
        Violation::Overtaken {
            key: key(),
            value: 2,
        },
    );
}

#[test]
fn what_a_cluster_may_do() {
    let events = [
        // While the creation is in flight, the name may or may not be listed.
        create("a", Fate::Done, 0, 10),
        list(&[], 5, 9),
        list(&["a"], 5, 9),
        list(&["a"], 11, 12),
        // The outcome of this creation is unknown.
        create("b", Fate::Unknown, 0, 10),
        list(&["a"], 13, 14),
        list(&["a", "b"], 15, 16),
        // Versions also increase for other reasons.
        read(5, 0, 0, 1),
        read(6, 0, 1, 2),
        write(6, 1, Fate::Done, 3, 6),
        write(6, 2, Fate::Refused, 3, 6),
        write(6, 3, Fate::Unknown, 3, 6),
        read(6, 0, 4, 5),
        read(9, 1, 4, 5),
        read(11, 1, 7, 8),
        write(11, 4, Fate::Unknown, 9, 10),
        read(11, 1, 11, 12),
        read(14, 4, 11, 12),
    ];
    assert_eq!(violations(&events), []);
}

#[test]
fn a_name_disappears_only_through_a_removal_and_stays_gone() {
    let name = || "a".to_owned();
    let created = || create("a", Fate::Done, 0, 1);
    let events = [created(), remove("a", Fate::Refused, 2, 3), list(&[], 4, 5)];
    only(&events, Violation::Lost { name: name() });
    let events = [created(), list(&[], 2, 3), remove("a", Fate::Done, 4, 5)];
    only(&events, Violation::Lost { name: name() });
    let events = [created(), remove("a", Fate::Done, 2, 3), list(&["a"], 4, 5)];
    only(&events, Violation::Resurrected { name: name() });
    let unknown = remove("a", Fate::Unknown, 2, 3);
    let mut events = vec![
        created(),
        unknown,
        list(&["a"], 4, 5),
        list(&[], 6, 20),
        list(&[], 7, 8),
        list(&["a"], 8, 9),
    ];
    assert_eq!(violations(&events), []);
    events.push(list(&["a"], 9, 10));
    only(&events, Violation::Resurrected { name: name() });
}

#[test]
fn an_acknowledged_value_that_nobody_reads_is_lost() {
    let events = [
        read(5, 0, 0, 1),
        write(5, 1, Fate::Done, 2, 3),
        read(6, 0, 4, 5),
    ];
    only(
        &events,
        Violation::LostUpdate {
            key: key(),
            expected: 5,
        },
    );
}

#[test]
fn a_secret_never_returns_to_a_version_without_a_rollback() {
    let stale = |version, known| Violation::Stale {
        key: key(),
        version,
        known,
    };
    let updated = || audit(&["secret.update r 2"]);
    only(
        &[update(2, Fate::Done, 0, 1), current(1, 1, 2, 3), updated()],
        stale(1, 2),
    );
    let events = [
        update(2, Fate::Unknown, 0, 9),
        current(2, 2, 1, 2),
        current(1, 1, 3, 4),
        updated(),
    ];
    only(&events, stale(1, 2));
    // A rollback explains only the reads that end after it began.
    let both = || audit(&["secret.update r 2", "secret.rollback r 1"]);
    let events = [
        update(2, Fate::Done, 0, 1),
        current(1, 1, 2, 3),
        rollback(1, Fate::Done, 4, 5),
        both(),
    ];
    only(&events, stale(1, 2));
    let events = [
        update(2, Fate::Done, 0, 1),
        rollback(1, Fate::Done, 2, 3),
        current(2, 2, 4, 5),
        both(),
    ];
    only(&events, stale(2, 1));
}

#[test]
fn the_audit_log_must_agree_with_the_order_of_the_calls() {
    let premature = |version| Violation::Premature {
        key: key(),
        version,
    };
    let swapped = audit(&["secret.update r 3", "secret.update r 2"]);
    only(
        &[
            update(2, Fate::Done, 0, 1),
            update(3, Fate::Done, 2, 3),
            swapped,
        ],
        premature(2),
    );
    let updated = audit(&["secret.update r 2"]);
    only(
        &[current(2, 2, 0, 1), update(2, Fate::Done, 2, 3), updated],
        premature(2),
    );
}

#[test]
fn each_version_comes_from_one_update() {
    let events = [update(2, Fate::Refused, 0, 1), current(2, 2, 2, 3)];
    only(
        &events,
        Violation::Unwritten {
            key: key(),
            value: 2,
        },
    );
    let events = [update(2, Fate::Done, 0, 1), current(3, 2, 2, 3)];
    only(
        &events,
        Violation::AppliedTwice {
            key: key(),
            value: 2,
        },
    );
    let events = [
        update(2, Fate::Done, 0, 1),
        update(3, Fate::Unknown, 0, 1),
        current(2, 3, 2, 3),
    ];
    only(
        &events,
        Violation::TwoValues {
            key: key(),
            version: 2,
        },
    );
}

#[test]
fn concurrent_updates_and_rollbacks_can_be_observed_in_the_order_of_the_log() {
    let events = [
        update(2, Fate::Done, 0, 9),
        update(3, Fate::Unknown, 0, 2),
        rollback(1, Fate::Unknown, 1, 2),
        rollback(2, Fate::Unknown, 1, 2),
        // Nobody reads this value before it is pruned.
        update(4, Fate::Unknown, 0, 2),
        current(1, 1, 1, 2),
        current(2, 2, 3, 4),
        current(1, 1, 5, 6),
        current(2, 2, 5, 8),
        current(4, 3, 10, 11),
        audit(&[
            "secret.update r 2",
            "secret.update r 3",
            "secret.rollback r 1",
            "secret.update r 4",
        ]),
    ];
    assert_eq!(violations(&events), []);
}

#[test]
fn every_change_has_exactly_one_record() {
    let created = || create("a", Fate::Done, 0, 1);
    let cases = [
        (vec![created()], vec![], "secret.create a"),
        (
            vec![create("a", Fate::Unknown, 0, 1), list(&["a"], 2, 3)],
            vec![],
            "secret.create a",
        ),
        (
            vec![created(), remove("a", Fate::Unknown, 2, 3), list(&[], 4, 5)],
            vec!["secret.create a"],
            "secret.remove a",
        ),
        (
            vec![write(5, 1, Fate::Unknown, 0, 1), read(6, 1, 2, 3)],
            vec![],
            "secret.update r",
        ),
        (
            vec![update(2, Fate::Done, 0, 1)],
            vec![],
            "secret.update r 2",
        ),
        (
            vec![rollback(1, Fate::Done, 0, 1)],
            vec![],
            "secret.rollback r 1",
        ),
        (vec![rotate(Fate::Done)], vec![], "swarm.update UnlockKey"),
    ];
    for (calls, mut records, change) in cases {
        for expected in [vec![unrecorded(change)], vec![], vec![extra(change)]] {
            let events = [&calls[..], &[audit(&records)]].concat();
            assert_eq!(violations(&events), expected, "{events:?}");
            records.push(change);
        }
    }
}

#[test]
fn a_change_that_did_not_happen_has_no_record() {
    let cases = [
        (create("a", Fate::Refused, 0, 1), "secret.create a"),
        (create("a", Fate::Unknown, 0, 1), "secret.create a"),
        (write(5, 1, Fate::Unknown, 0, 1), "secret.update r"),
        (update(2, Fate::Refused, 0, 1), "secret.update r 2"),
        (rollback(1, Fate::Refused, 0, 1), "secret.rollback r 1"),
        (rotate(Fate::Refused), "swarm.update UnlockKey"),
    ];
    for (call, change) in cases {
        only(&[call, audit(&[change])], extra(change));
    }
}

#[test]
fn a_change_that_may_have_followed_the_export_needs_no_record() {
    let calls = [
        rotate(Fate::Unknown),
        create("a", Fate::Unknown, 0, 1),
        list(&["a"], 101, 102),
    ];
    for records in [&[][..], &["secret.create a", "swarm.update UnlockKey"]] {
        assert_eq!(violations(&[&calls[..], &[audit(records)]].concat()), []);
    }
}

#[test]
fn all_managers_have_the_same_verified_log() {
    let manager = || "m".to_owned();
    let with_hashes = |hashes: &[u64]| {
        Event::Audit(AuditLog {
            hashes: hashes.to_vec(),
            ..log(&[])
        })
    };
    assert_eq!(violations(&[audit(&[]), with_hashes(&[1, 2, 3])]), []);
    only(
        &[audit(&[]), with_hashes(&[1, 3])],
        Violation::Diverged {
            manager: manager(),
            seq: 1,
        },
    );
    let error = "changed".to_owned();
    let broken = AuditLog {
        error: Some(error.clone()),
        ..log(&[])
    };
    only(
        &[Event::Audit(broken)],
        Violation::BrokenChain {
            manager: manager(),
            error,
        },
    );
}

#[test]
fn a_backup_verifies_and_has_what_was_acknowledged_before_it_began() {
    let backup = |contents| Event::Backup(contents, span(5, 9));
    let error = "truncated".to_owned();
    only(
        &[backup(Err(error.clone()))],
        Violation::BadBackup { error },
    );
    let events = [
        create("a", Fate::Done, 0, 4),
        create("b", Fate::Done, 0, 6),
        backup(Ok(vec![listing(&[])])),
    ];
    only(
        &events,
        Violation::Lost {
            name: "a".to_owned(),
        },
    );
}

#[test]
fn every_task_runs_with_the_current_data_and_root() {
    let converged = Tasks {
        replicas: BTreeMap::from([("s".to_owned(), 1)]),
        root: "new".to_owned(),
        tasks: vec![Task {
            name: "t".to_owned(),
            service: "s".to_owned(),
            is_running: true,
            values: BTreeMap::from([(key(), 2)]),
            bundle: "new".to_owned(),
        }],
    };
    let check = |tasks| {
        let reads = [current(2, 2, 2, 3), current(1, 1, 0, 1)];
        violations(
            &[
                &reads[..],
                &[update(2, Fate::Done, 0, 2), Event::Tasks(tasks)],
            ]
            .concat(),
        )
    };
    assert_eq!(check(converged.clone()), []);
    let changes: [fn(&mut Vec<Task>); 6] = [
        Vec::clear,
        |tasks| tasks.push(tasks[0].clone()),
        |tasks| tasks.push(Task::default()),
        |tasks| tasks[0].is_running = false,
        |tasks| _ = tasks[0].values.insert(key(), 1),
        |tasks| tasks[0].bundle.push_str("old"),
    ];
    for change in changes {
        let mut tasks = converged.clone();
        change(&mut tasks.tasks);
        let found = check(tasks);
        assert!(
            matches!(found[..], [Violation::Unconverged { .. }]),
            "{found:?}"
        );
    }
}
