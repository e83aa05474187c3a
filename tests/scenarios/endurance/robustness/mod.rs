//! Runs clients through all managers while a seeded schedule injects faults, rotates keys, and
//! changes roles. Then checks everything that the clients observed.
//!
//! | Variable | Effect |
//! |---|---|
//! | `WAXSEAL_SEED` | Selects the schedule. The default is fixed, except in a long run |
//! | `WAXSEAL_LONG=1` | Runs for an hour |
//! | `WAXSEAL_SECONDS` | Runs for this long, but at least until everything has happened once |
//!
//! The seed determines the order and the delays. Elections and the clients' timing still vary.
//!
//! The history must have these properties:
//!
//! - Reads, including lists and backups, are linearizable.
//! - No acknowledged write is lost, and no rejected write took effect.
//! - Every change is in the audit log exactly once.
//! - Every task runs with the current secret data and a certificate under the current root.
//!
//! The checker must also reject altered histories, which shows that it can fail. It has these
//! limits:
//!
//! - It doesn't check which older secret versions are pruned.
//! - It allows two concurrent removals of the same object to both succeed.
//! - For rotations and identity renewals, it checks only the number of audit records. If a
//!   request's outcome is unknown, its record is optional.

mod changes;
mod cluster;
mod doctor;
mod schedule;
mod tasks;

use std::{collections::BTreeMap, env, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_cluster::audit::VerifierKey;
use waxseal_tests::{
    Workload, eventually,
    history::{AuditLog, Event, Fate, Read, Write},
    long_run, scenario, seed,
};

use self::{cluster::Cluster, schedule::Schedule, tasks::Services};

/// Timeout for anything that happens automatically, even on a busy machine.
const SOON: Duration = Duration::from_mins(5);
/// The seed of a normal run, which uses the same schedule every time.
const USUAL_SEED: u64 = 1;
/// Minimum duration of the schedule in seconds, normally and in a long run.
const SECONDS: [u64; 2] = [90, 3600];

/// The calls that must each succeed at least once.
const OPERATIONS: [&str; 17] = [
    "secret.create",
    "secret.list",
    "secret.remove",
    "network.create",
    "network.list",
    "network.remove",
    "user.create",
    "user.list",
    "user.remove",
    "label.read",
    "label.replace",
    "version.read",
    "version.update",
    "version.rollback",
    "identity.renew",
    "backup.create",
    "backup.store",
];

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn faults_rotations_and_role_changes_leave_a_consistent_history() -> Result<()> {
    let is_random = long_run() || env::var_os("WAXSEAL_SEED").is_some();
    let seed = if is_random { seed()? } else { USUAL_SEED };
    let seconds = match env::var("WAXSEAL_SECONDS") {
        Ok(text) => text.parse().context("WAXSEAL_SECONDS must be a number")?,
        Err(_) => SECONDS[usize::from(long_run())],
    };
    let settings = format!("WAXSEAL_SEED={seed} WAXSEAL_SECONDS={seconds}");
    println!("{settings}");
    let played = scenario("robustness", |scene| {
        let mut cluster = Cluster::start(scene)?;
        let mut load = Workload::start_mixed(&cluster.candidates(), seed)?;
        let services = Services::create(&cluster, &load)?;
        let duration = Duration::from_secs(seconds);
        let ran = Schedule::new(seed).run(&mut cluster, &load, duration);
        let ran = ran.and_then(|()| finish(&cluster, &mut load, &services));
        let events = load.take_history();
        // A violation may explain why the run failed, so report it first.
        let checked = Workload::check(&events).and(ran).and_then(|tampered| {
            check_coverage(&events)?;
            doctor::rejects_every_forgery(&events, &tampered)
        });
        if let Err(error) = checked {
            return Err(error.context(Workload::save(&events, scene.dir())?));
        }
        println!("{:.1?}: the history is consistent", load.now());
        services.remove(scene, &cluster)
    });
    played.with_context(|| format!("repeat with {settings}"))
}

/// Stops the clients, and records the final state, the tasks, and the audit logs. Returns a log
/// that was parsed from an export with one changed byte.
fn finish(cluster: &Cluster, load: &mut Workload, services: &Services) -> Result<AuditLog> {
    load.stop()?;
    let managers = cluster.managers();
    let read_all = || {
        managers.iter().try_for_each(|index| {
            let engine = &cluster.nodes[*index].engine;
            eventually("the last reads", SOON, || load.read_all(engine).map(drop))
        })
    };
    let first = &cluster.nodes[managers[0]].engine;
    eventually("the rotations finish", SOON, || {
        changes::are_finished(first)
    })?;
    println!("{:.1?}: the rotations have finished", load.now());
    services.record_convergence(first, load)?;
    println!("{:.1?}: the tasks were recorded", load.now());
    read_all()?;
    let status = eventually("the audit key", SOON, || first.get("/waxseal/v1/audit"))?;
    let key: VerifierKey = status["key"].as_str().context("no key")?.parse()?;
    let mut export = Vec::new();
    for index in &managers {
        let (engine, begin) = (&cluster.nodes[*index].engine, load.now());
        // A new manager can't export the log until it has fetched the earlier records.
        export = eventually("the audit log is complete", SOON, || {
            let patient = engine.clone().with_limit(SOON);
            let body = patient
                .call("GET", "/waxseal/v1/audit/export", None)?
                .expect(200)?
                .body;
            let last = body.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
            let last = String::from_utf8_lossy(last.unwrap_or_default());
            ensure!(!last.starts_with(r#"{"error""#), "{last}");
            Ok(body.to_vec())
        })?;
        let log = AuditLog::parse(&format!("m{index}"), begin, &key, &export);
        load.record(Event::Audit(log));
    }
    read_all()?;
    let action = waxseal_tests::find(&export, b"secret.grant").context("no secret was granted")?;
    export[action] = b'S';
    Ok(AuditLog::parse("tampered", load.now(), &key, &export))
}

/// Prints the outcomes of each kind of call, and requires that each kind has succeeded.
fn check_coverage(events: &[Event]) -> Result<()> {
    let mut outcomes: BTreeMap<String, BTreeMap<Fate, usize>> = BTreeMap::new();
    for event in events {
        let (operation, fate) = match event {
            Event::Write(write, fate, _) => (write_name(write), *fate),
            Event::Read(Read::List(kind, _), _) => (format!("{}.list", kind.as_str()), Fate::Done),
            Event::Read(Read::Register { .. }, _) => ("label.read".to_owned(), Fate::Done),
            Event::Read(Read::Versions { .. }, _) => ("version.read".to_owned(), Fate::Done),
            Event::Backup(..) => ("backup.create".to_owned(), Fate::Done),
            Event::Audit(_) | Event::Tasks(_) => continue,
        };
        *outcomes
            .entry(operation)
            .or_default()
            .entry(fate)
            .or_default() += 1;
    }
    for (operation, counts) in &outcomes {
        println!("{operation}: {counts:?}");
    }
    for operation in OPERATIONS {
        let has_succeeded = outcomes
            .get(operation)
            .is_some_and(|outcomes| outcomes.contains_key(&Fate::Done));
        ensure!(has_succeeded, "{operation} never succeeded");
    }
    Ok(())
}

fn write_name(write: &Write) -> String {
    match write {
        Write::Create(kind, _) => format!("{}.create", kind.as_str()),
        Write::Remove(kind, _) => format!("{}.remove", kind.as_str()),
        Write::Replace { .. } => "label.replace".to_owned(),
        Write::Update { .. } => "version.update".to_owned(),
        Write::Rollback { .. } => "version.rollback".to_owned(),
        Write::Other { action, field } => format!("{action} {field}").trim_end().to_owned(),
    }
}
