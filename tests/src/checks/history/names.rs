//! Checks objects that are created once and then removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Calls, Fate, Found, Kind, Read, Span, Violation, Write,
    audit::Index,
    lower,
    order::{Change, State, digest},
};

/// The earliest times at which clients could or did learn something about a name.
#[derive(Default)]
struct Life {
    /// When a creation began that wasn't rejected.
    may_exist: Option<Duration>,
    /// When the creation was acknowledged, or a listing had the name.
    exists: Option<Duration>,
    /// When a removal began that wasn't rejected.
    may_be_gone: Option<Duration>,
    /// When a removal was acknowledged, or a listing no longer had the name.
    is_gone: Option<Duration>,
}

pub(super) fn check(
    kind: Kind,
    calls: &Calls<'_>,
    logs: &[Index<'_>],
    found: &mut Found,
) -> Vec<Change> {
    let mut lives = lives(calls);
    check_listings(calls, &mut lives, found);
    let [create, remove] = ["create", "remove"].map(|verb| format!("{}.{verb}", kind.as_str()));
    for log in logs {
        for (name, life) in &lives {
            log.expect_changes(&create, name, life.exists, found);
            log.expect_changes(&remove, name, life.is_gone, found);
        }
    }
    logs.last()
        .map_or_else(Vec::new, |log| changes(&lives, &create, &remove, log))
}

fn changes(
    lives: &BTreeMap<&str, Life>,
    create: &str,
    remove: &str,
    log: &Index<'_>,
) -> Vec<Change> {
    let mut records = BTreeMap::new();
    for (name, life) in lives {
        let (creations, removals) = (log.positions(create, name), log.positions(remove, name));
        records.extend(creations.map(|at| (at, (name, life.may_exist, life.exists))));
        records.extend(removals.map(|at| (at, (name, life.may_be_gone, life.is_gone))));
    }
    let mut names = 0;
    let changes = records
        .into_iter()
        .map(|(position, (name, earliest, latest))| {
            names ^= digest(name);
            Change {
                position,
                state: State::Names(names),
                earliest: earliest.unwrap_or_default(),
                latest,
            }
        });
    changes.collect()
}

fn lives<'a>(calls: &Calls<'a>) -> BTreeMap<&'a str, Life> {
    let mut lives: BTreeMap<&str, Life> = BTreeMap::new();
    for &(write, fate, span) in &calls.writes {
        let (Write::Create(_, name) | Write::Remove(_, name)) = write else {
            continue;
        };
        let life = lives.entry(name).or_default();
        let (possible, certain) = match write {
            Write::Create(..) => (&mut life.may_exist, &mut life.exists),
            _ => (&mut life.may_be_gone, &mut life.is_gone),
        };
        if fate != Fate::Refused {
            lower(possible, span.begin);
        }
        if fate == Fate::Done {
            lower(certain, span.end);
        }
    }
    for &(read, span) in &calls.reads {
        let Read::List(_, names) = read else { continue };
        for name in names {
            lower(&mut lives.entry(name).or_default().exists, span.end);
        }
    }
    lives
}

/// Goes through the listings in order, and compares each with the names that must exist by then.
fn check_listings(calls: &Calls<'_>, lives: &mut BTreeMap<&str, Life>, found: &mut Found) {
    let births = lives.iter();
    let births = births.filter_map(|(name, life)| Some((life.exists?, *name)));
    let mut births: Vec<_> = births.collect();
    births.sort_unstable();
    let mut births = births.as_slice();
    let mut existing = Vec::new();
    for &(read, span) in &calls.reads {
        let Read::List(_, names) = read else { continue };
        let violations = found.len();
        let was_gone = |life: &Life| life.is_gone.is_some_and(|at| at < span.begin);
        for name in names {
            let life = &lives[name.as_str()];
            if life.may_exist.is_none_or(|at| at > span.end) {
                found.insert(Violation::Phantom { name: name.clone() });
            } else if was_gone(life) {
                found.insert(Violation::Resurrected { name: name.clone() });
            }
        }
        let (born, unborn) = births.split_at(births.partition_point(|(at, _)| *at < span.begin));
        existing.extend_from_slice(born);
        births = unborn;
        existing.retain(|(_, name)| {
            let life = lives.entry(name).or_default();
            if names.contains(*name) {
                return true;
            }
            if life.may_be_gone.is_none_or(|at| at > span.end) {
                let name = (*name).to_owned();
                found.insert(Violation::Lost { name });
                return false;
            }
            lower(&mut life.is_gone, span.end);
            !was_gone(life)
        });
        let births = existing.iter().chain(unborn);
        if found.len() == violations && !fits_one_time(names, span, births, lives) {
            found.insert(Violation::Torn { span });
        }
    }
}

/// Returns true if exactly `names` can have existed at some time in `span`. `births` has the time
/// by which each name existed, in ascending order. It may omit names that were gone before `span`.
fn fits_one_time<'a>(
    names: &BTreeSet<String>,
    span: Span,
    births: impl Iterator<Item = &'a (Duration, &'a str)>,
    lives: &BTreeMap<&str, Life>,
) -> bool {
    let (mut earliest, mut latest) = (span.begin, span.end);
    for life in names.iter().map(|name| &lives[name.as_str()]) {
        earliest = earliest.max(life.may_exist.unwrap_or(Duration::MAX));
        latest = latest.min(life.is_gone.unwrap_or(Duration::MAX));
    }
    for &(born, name) in births {
        if born >= earliest || earliest > latest {
            break;
        }
        // The listing is too late to precede this name's creation, so it must follow its removal.
        if !names.contains(name) {
            earliest = earliest.max(lives[name].may_be_gone.unwrap_or(Duration::MAX));
        }
    }
    earliest <= latest
}
