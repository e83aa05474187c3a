//! Timestamped backup names, and pruning for `--keep`.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use time::{
    Duration, OffsetDateTime, PrimitiveDateTime, format_description::BorrowedFormatItem,
    macros::format_description,
};
use waxseal_autolock::backup::ClusterMark;

use super::{
    file::read_header,
    new_file::{UNFINISHED, remove, remove_abandoned},
};

const NAME: &[BorrowedFormatItem<'_>] =
    format_description!("waxseal-[year][month][day]T[hour][minute][second]Z.backup");
/// Maximum clock skew between managers that share a backup directory.
const CLOCK_TOLERANCE: Duration = Duration::minutes(5);

#[derive(Debug, Default)]
pub(super) struct Pruned {
    pub(super) removed: Vec<PathBuf>,
    /// Backups whose names are dated in the future.
    pub(super) postdated: Vec<PathBuf>,
    /// Backups that are either this cluster's or another one's, oldest first.
    pub(super) unknown: Vec<PathBuf>,
}

/// Returns the file name for a backup created at `time`, which must be in UTC.
pub(super) fn name(time: OffsetDateTime) -> Option<String> {
    time.format(NAME).ok()
}

/// Parses the time from a file name. Accepts only names that [`name`] would generate.
fn parse_backup_time(text: &str) -> Option<OffsetDateTime> {
    let time = PrimitiveDateTime::parse(text, NAME).ok()?.assume_utc();
    (time.year() >= 0 && name(time)? == text).then_some(time)
}

/// What pruning needs to know about a backup.
pub(super) struct Traits {
    /// The cluster that wrote the backup, if it's known.
    pub(super) mark: Option<ClusterMark>,
    /// True if the backup opens without the unlock key.
    pub(super) has_recipients: bool,
}

impl Traits {
    /// Reads a backup's header. An unreadable file has no mark.
    pub(super) fn read(path: &Path) -> Traits {
        let header = File::open(path)
            .and_then(|mut file| read_header(&mut file))
            .ok();
        Traits {
            mark: header.as_ref().and_then(|(header, _)| header.mark()),
            has_recipients: header.is_some_and(|(header, _)| header.has_recipients()),
        }
    }
}

/// Removes the cluster's abandoned unfinished files, and its oldest automatically named backups
/// until `keep` remain. A file belongs to the cluster only if it has the mark of `new`.
///
/// Both `written` and the newest backup are always kept; otherwise, two managers could remove each
/// other's backups. Files dated in the future are neither removed nor counted, because a clock was
/// wrong and their real age is unknown.
///
/// The newest backup that opens without the unlock key is kept too, because the cluster relies on it
/// after that key is replaced.
///
/// A dry run removes nothing, and counts `written` even though it doesn't exist.
pub(super) fn prune(
    folder: &Path,
    written: &Path,
    new: &Traits,
    keep: usize,
    now: OffsetDateTime,
    dry_run: bool,
) -> io::Result<Pruned> {
    let mut pruned = Pruned::default();
    let (own, mut backups) = (new.mark.as_ref(), Vec::new());
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        let name = name.to_string_lossy();
        let unfinished = name.strip_suffix(UNFINISHED);
        let Some(time) = parse_backup_time(unfinished.unwrap_or(&name)) else {
            continue;
        };
        if !entry.file_type().is_ok_and(|kind| kind.is_file()) {
            continue;
        }
        let Traits {
            mark,
            has_recipients,
        } = Traits::read(&path);
        let is_own = own.is_some() && mark.as_ref() == own;
        if unfinished.is_some() {
            if is_own && !dry_run {
                remove_abandoned(&path)?;
            }
        } else if !is_own {
            let is_foreign = mark
                .zip(own)
                .is_some_and(|(mark, own)| !mark.is_related_to(own));
            if !is_foreign && path != written && path.exists() {
                pruned.unknown.push(path);
            }
        } else if time - now > CLOCK_TOLERANCE && path != written {
            pruned.postdated.push(path);
        } else {
            backups.push((path, has_recipients));
        }
    }
    backups.extend(dry_run.then(|| (written.to_owned(), new.has_recipients)));
    backups.sort_unstable();
    pruned.unknown.sort_unstable();
    let surplus = backups.len().saturating_sub(keep);
    let spared = backups
        .iter()
        .rfind(|(_, has_recipients)| *has_recipients)
        .cloned();
    backups.pop();
    backups.retain(|(path, _)| path != written);
    backups.truncate(surplus);
    for (path, _) in backups.into_iter().filter(|it| Some(it) != spared.as_ref()) {
        if !dry_run {
            remove(&path)?;
        }
        pruned.removed.push(path);
    }
    Ok(pruned)
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;
    use waxseal_autolock::backup::{FileKey, Recipient, seal_header, seal_marked_header};

    use super::*;

    const NOW: OffsetDateTime = datetime!(2026-03-01 02:00 UTC);

    fn own() -> ClusterMark {
        ClusterMark::new("prod", "2-1000")
    }

    fn header(mark: &ClusterMark) -> Vec<u8> {
        seal_marked_header(mark, &FileKey::new(&[1; 16]), &[])
    }

    fn write(folder: &Path, age: Duration, content: &[u8]) -> PathBuf {
        let path = folder.join(name(NOW - age).unwrap());
        fs::write(&path, content).unwrap();
        path
    }

    fn backup(folder: &Path, age: Duration) -> PathBuf {
        write(folder, age, &header(&own()))
    }

    fn keep(folder: &Path, written: &Path, count: usize) -> Pruned {
        prune(folder, written, &Traits::read(written), count, NOW, false).unwrap()
    }

    #[test]
    fn only_the_clusters_own_backups_are_counted_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let unmarked = seal_header(&FileKey::new(&[1; 16]), &[]);
        let others = [
            (9, unmarked),
            (8, header(&ClusterMark::new("prod", "1-0"))),
            (7, header(&own())[..40].to_vec()),
            (6, Vec::new()),
            (5, header(&ClusterMark::new("staging", "2-1000"))),
            (1, header(&ClusterMark::new("staging", "2-1000"))),
        ];
        let others = others.map(|(days, bytes)| write(dir.path(), Duration::days(days), &bytes));
        let unfinished = dir
            .path()
            .join("waxseal-20240103T000000Z.backup.unfinished");
        fs::copy(&others[4], &unfinished).unwrap();
        let [oldest, _, written] = [4, 3, 0].map(|days| backup(dir.path(), Duration::days(days)));
        let unmarked_run = prune(
            dir.path(),
            &written,
            &Traits::read(&others[0]),
            1,
            NOW,
            false,
        )
        .unwrap();
        assert!(unmarked_run.removed.is_empty());
        let pruned = keep(dir.path(), &written, 2);
        assert_eq!(pruned.removed, [oldest]);
        assert_eq!(pruned.unknown, others[..4]);
        assert!(others.iter().all(|path| path.exists()) && unfinished.exists());
    }

    #[test]
    fn only_generated_names_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let foreign = [
            "waxseal-2025-archive.backup",
            "waxseal-before-upgrade.backup",
            "waxseal-before-upgrade.backup.unfinished",
            "waxseal-20250101T000000Z-copy.backup",
            "waxseal-20251301T000000Z.backup",
            "waxseal-+20250101T000000Z.backup",
        ];
        for name in foreign {
            fs::write(folder.join(name), header(&own())).unwrap();
        }
        fs::create_dir(folder.join("waxseal-20240101T000000Z.backup")).unwrap();
        let link = folder.join("waxseal-20240102T000000Z.backup");
        std::os::unix::fs::symlink(foreign[0], link).unwrap();
        fs::write(
            folder.join("waxseal-20240103T000000Z.backup.unfinished"),
            header(&own()),
        )
        .unwrap();
        let [oldest, _, written] = [2, 1, 0].map(|days| backup(folder, Duration::days(days)));
        assert!(written.ends_with("waxseal-20260301T020000Z.backup"));
        assert_eq!(keep(folder, &written, 2).removed, [oldest]);
        assert_eq!(fs::read_dir(folder).unwrap().count(), foreign.len() + 4);
    }

    #[test]
    fn the_last_backup_that_opens_without_the_unlock_key_remains() {
        let dir = tempfile::tempdir().unwrap();
        let recipient = Recipient::from_parts(vec!["X25519".to_owned()], [9; 32]).unwrap();
        let sealed = seal_marked_header(
            &own(),
            &FileKey::new(&[1; 16]),
            &[(recipient, [3; 32].into())],
        );
        let [first, _] = [4, 3].map(|days| write(dir.path(), Duration::days(days), &sealed));
        let [second, _, written] = [2, 1, 0].map(|days| backup(dir.path(), Duration::days(days)));
        assert_eq!(keep(dir.path(), &written, 2).removed, [first, second]);
    }

    #[test]
    fn a_wrong_clock_does_not_cost_recent_backups() {
        let dir = tempfile::tempdir().unwrap();
        let [oldest, _, written, ..] =
            [2, 1, 0, -400, -401].map(|days| backup(dir.path(), Duration::days(days)));
        let pruned = keep(dir.path(), &written, 2);
        assert_eq!((pruned.removed, pruned.postdated.len()), (vec![oldest], 2));
    }

    #[test]
    fn the_newest_backup_and_the_one_just_written_both_remain() {
        let dir = tempfile::tempdir().unwrap();
        let [written, other, _newest] =
            [2, 1, 0].map(|age| backup(dir.path(), Duration::seconds(age)));
        assert_eq!(keep(dir.path(), &written, 1).removed, [other]);
    }
}
