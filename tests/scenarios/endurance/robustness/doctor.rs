//! Falsifies the real history in many ways, to show that the checker would have noticed each fault.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use waxseal_tests::history::{AuditLog, Event, Fate, Kind, Read, Record, Task, Write, violations};

/// Requires the expected violation after each forgery. `tampered` must fail verification.
pub(super) fn rejects_every_forgery(events: &[Event], tampered: &AuditLog) -> Result<()> {
    // Only the reads before the exports are compared with the order of the audit log.
    let last = events
        .iter()
        .rposition(|event| matches!(event, Event::Audit(_)));
    let mut doctor = Doctor(events[..=last.context("there is no audit log")?].to_vec());
    doctor.forge_reads()?;
    doctor.forge_torn_listing()?;
    doctor.forge_versions()?;
    doctor.forge_writes()?;
    doctor.forge_audit_logs(tampered)?;
    doctor.forge_backups()?;
    doctor.forge_tasks()
}

struct Doctor(Vec<Event>);

impl Doctor {
    /// Edits the last event for which `edit` returns true, checks the history, and restores the
    /// event. `expected` is the name of a violation.
    fn rejects(&mut self, expected: &str, edit: impl Fn(&mut Event) -> bool) -> Result<()> {
        let edited = self.0.iter().enumerate().rev().find_map(|(index, event)| {
            let mut event = event.clone();
            edit(&mut event).then_some((index, event))
        });
        let (index, event) = edited.with_context(|| format!("no event can become {expected}"))?;
        let original = std::mem::replace(&mut self.0[index], event);
        let found = violations(&self.0);
        ensure!(
            found
                .iter()
                .any(|violation| format!("{violation:?}").starts_with(expected)),
            "the checker found {found:?} instead of {expected} after a change to event {index}"
        );
        self.0[index] = original;
        Ok(())
    }

    fn rejects_read(&mut self, expected: &str, edit: impl Fn(&mut Read) -> bool) -> Result<()> {
        self.rejects(expected, |event| match event {
            Event::Read(read, _) => edit(read),
            _ => false,
        })
    }

    fn rejects_records(&mut self, expected: &str, edit: impl Fn(&mut Vec<Record>)) -> Result<()> {
        self.rejects(expected, |event| {
            let Event::Audit(log) = event else {
                return false;
            };
            edit(&mut log.records);
            true
        })
    }

    fn writes(&self) -> impl Iterator<Item = (&Write, Fate)> {
        self.0.iter().filter_map(|event| match event {
            Event::Write(write, fate, _) => Some((write, *fate)),
            _ => None,
        })
    }

    /// Returns the name of an object whose removal was acknowledged.
    fn removed(&self, wanted: Kind) -> Result<String> {
        let removed = self.writes().find_map(|write| match write {
            (Write::Remove(kind, name), Fate::Done) if *kind == wanted => Some(name.clone()),
            _ => None,
        });
        removed.context("nothing was removed")
    }

    fn forge_reads(&mut self) -> Result<()> {
        for kind in Kind::ALL {
            let removed = self.removed(kind)?;
            for (expected, name) in [("Resurrected", &*removed), ("Phantom", "unknown")] {
                self.rejects_read(expected, |read| match read {
                    Read::List(listed, names) => *listed == kind && names.insert(name.to_owned()),
                    _ => false,
                })?;
            }
        }
        let removals = self.writes().filter_map(|(write, _)| match write {
            Write::Remove(_, name) => Some(name.clone()),
            _ => None,
        });
        let removals: BTreeSet<String> = removals.collect();
        self.rejects_read("Lost ", |read| match read {
            Read::List(_, names) => {
                names
                    .extract_if(.., |name| !removals.contains(name))
                    .count()
                    > 0
            }
            _ => false,
        })?;
        self.rejects_read("Reverted", |read| match read {
            Read::Register { version, value, .. } if *value != 0 => {
                (*version, *value) = (u64::MAX, 0);
                true
            }
            _ => false,
        })?;
        self.rejects_read("Stale", |read| {
            matches!(read, Read::Register { .. }) && rewind(read)
        })?;
        self.rejects_read("Stale", |read| {
            matches!(read, Read::Versions { .. }) && rewind(read)
        })
    }

    /// Makes a slow listing return the first secret that was removed, along with much later ones.
    fn forge_torn_listing(&mut self) -> Result<()> {
        let removed = self.removed(Kind::Secret)?;
        self.rejects("Torn", |event| match event {
            Event::Read(Read::List(Kind::Secret, names), span) if !names.is_empty() => {
                span.begin = Duration::ZERO;
                names.insert(removed.clone())
            }
            _ => false,
        })
    }

    fn forge_versions(&mut self) -> Result<()> {
        // Only the newest version is left.
        self.rejects_read("Pruned", |read| match read {
            Read::Versions { values, .. } => values.drain(1..).count() > 0,
            _ => false,
        })?;
        // A read lists a version before it was requested.
        let last_update = self.0.iter().rev().find_map(|event| match event {
            Event::Write(
                Write::Update {
                    key,
                    value,
                    version,
                },
                _,
                span,
            ) => Some((key.clone(), ((*version)?, *value), span.begin)),
            _ => None,
        });
        let (secret, version, requested) = last_update.context("nothing was updated")?;
        self.rejects("Premature", |event| match event {
            Event::Read(Read::Versions { key, values, .. }, span) => {
                values.push(version);
                *key == secret && span.end < requested
            }
            _ => false,
        })
    }

    fn forge_writes(&mut self) -> Result<()> {
        // A write that took effect is reported as rejected.
        let mut refuse = |expected, applies: fn(&Write) -> bool| {
            self.rejects(expected, |event| match event {
                Event::Write(write, fate @ Fate::Done, _) if applies(write) => {
                    *fate = Fate::Refused;
                    true
                }
                _ => false,
            })
        };
        refuse("Phantom", |write| matches!(write, Write::Create(..)))?;
        refuse("Unwritten", |write| matches!(write, Write::Replace { .. }))?;
        refuse("Unwritten", |write| matches!(write, Write::Update { .. }))?;
        refuse("ExtraRecord", |write| {
            matches!(write, Write::Rollback { .. })
        })?;
        // An acknowledged write left no trace.
        self.rejects("LostUpdate", |event| match event {
            Event::Write(Write::Replace { value, .. }, Fate::Done, _) => {
                *value = u64::MAX;
                true
            }
            _ => false,
        })?;
        // A write with an unknown outcome replaced a newer version than it expected.
        self.rejects("Overtaken", |event| match event {
            Event::Write(Write::Replace { expected, .. }, fate @ Fate::Done, _) => {
                (*expected, *fate) = (*expected - 1, Fate::Unknown);
                true
            }
            _ => false,
        })?;
        // An update was acknowledged with one version, and also created another.
        self.rejects("AppliedTwice", |event| match event {
            Event::Write(Write::Update { version, .. }, ..) => version.replace(u64::MAX).is_some(),
            _ => false,
        })
    }

    fn forge_audit_logs(&mut self, tampered: &AuditLog) -> Result<()> {
        for kind in Kind::ALL {
            let name = self.removed(kind)?;
            self.rejects_records("Unrecorded", |all| {
                all.retain(|record| record.subject != name)
            })?;
            self.rejects_records("ExtraRecord", |all| {
                all.extend(all.iter().find(|record| record.subject == name).cloned());
            })?;
        }
        for action in ["secret.update", "secret.rollback", "identity.renew"] {
            self.rejects_records("Unrecorded", |all| {
                all.retain(|record| record.action != action)
            })?;
        }
        self.rejects_records("Premature", |all| all.reverse())?;
        // Users are removed before they are created.
        self.rejects_records("Misordered", |all| {
            all.sort_by_key(|record| record.action != "user.remove");
        })?;
        for expected in ["BrokenChain", "Diverged"] {
            self.rejects(expected, |event| {
                let Event::Audit(log) = event else {
                    return false;
                };
                log.clone_from(tampered);
                true
            })?;
        }
        Ok(())
    }

    fn forge_backups(&mut self) -> Result<()> {
        self.rejects("BadBackup", |event| {
            let Event::Backup(contents, _) = event else {
                return false;
            };
            *contents = Err("truncated".to_owned());
            true
        })?;
        // A slow backup has recent labels, but everything else is from the start of the run.
        self.rejects("Torn", |event| {
            let Event::Backup(Ok(reads), span) = event else {
                return false;
            };
            span.begin = Duration::ZERO;
            let is_register = |read: &Read| matches!(read, Read::Register { .. });
            reads
                .iter_mut()
                .all(|read| is_register(read) || rewind(read))
        })?;
        // A backup at the end of the run has the state from the start of the run.
        for expected in ["Lost ", "Stale"] {
            self.rejects(expected, |event| {
                let Event::Backup(Ok(reads), span) = event else {
                    return false;
                };
                (span.begin, span.end) = (Duration::MAX, Duration::MAX);
                reads.iter_mut().all(rewind)
            })?;
        }
        Ok(())
    }

    fn forge_tasks(&mut self) -> Result<()> {
        let edits: [fn(&mut Vec<Task>); 5] = [
            |tasks| _ = tasks.pop(),
            |tasks| tasks.push(Task::default()),
            |tasks| tasks[0].is_running = false,
            |tasks| tasks[0].values.values_mut().for_each(|value| *value -= 1),
            |tasks| tasks[0].bundle.clear(),
        ];
        edits.into_iter().try_for_each(|edit| {
            self.rejects("Unconverged", |event| {
                let Event::Tasks(tasks) = event else {
                    return false;
                };
                edit(&mut tasks.tasks);
                true
            })
        })
    }
}

/// Makes a read return the state from before the first write, and returns true.
fn rewind(read: &mut Read) -> bool {
    match read {
        Read::List(_, names) => names.clear(),
        Read::Register { version, value, .. } => (*version, *value) = (1, 0),
        Read::Versions {
            current, values, ..
        } => (*current, *values) = (1, vec![(1, 1)]),
    }
    true
}
