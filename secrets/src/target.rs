//! The path, owner, and mode of a secret or config in a task's file system.

use crate::object::Kind;

/// Maximum length of a target path (Linux `PATH_MAX` without the terminating NUL).
const MAX_PATH_BYTES: usize = 4095;
/// Maximum length of a path component (Linux `NAME_MAX`).
const MAX_COMPONENT_BYTES: usize = 255;
/// The base directory for secrets with a relative target.
const SECRETS_DIRECTORY: &str = "/run/secrets";
const PERMISSION_BITS: u32 = 0o777;

/// The absolute path, owner, and permissions of a file in a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileTarget {
    path: String,
    uid: u32,
    gid: u32,
    mode: u32,
}

/// The reason why a file target is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TargetError {
    /// The name is empty, is too long, contains a NUL byte, or doesn't end in a file name.
    #[error("malformed file {kind} reference, invalid target file name provided")]
    BadName {
        /// The kind of object.
        kind: Kind,
    },
    /// The owner is not a decimal number.
    #[error(
        "malformed file {kind} reference, {field} '{value}' is not a decimal number; user and \
         group names are not supported"
    )]
    BadOwner {
        /// The kind of object.
        kind: Kind,
        /// `uid` or `gid`.
        field: &'static str,
        /// The invalid value, truncated to 64 characters.
        value: String,
    },
}

impl FileTarget {
    /// Parses the target of a reference.
    ///
    /// A relative `name` is resolved under `/run/secrets` for secrets and `/` for configs. `uid`
    /// and `gid` are decimal. There are no defaults, because clients fill in `0` and mode 0444. As
    /// in Docker Engine, only the permission bits of `mode` are used.
    ///
    /// # Errors
    /// Returns a [`TargetError`] that identifies the invalid part.
    pub fn parse(
        kind: Kind,
        name: &str,
        uid: &str,
        gid: &str,
        mode: u32,
    ) -> Result<FileTarget, TargetError> {
        let path = target_path(kind, name)?;
        let uid = parse_owner(kind, "uid", uid)?;
        let gid = parse_owner(kind, "gid", gid)?;
        Ok(FileTarget {
            path,
            uid,
            gid,
            mode: mode & PERMISSION_BITS,
        })
    }

    /// Returns the absolute path in the task, without `.`, `..`, or empty components.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the owner's user ID.
    pub fn uid(&self) -> u32 {
        self.uid
    }

    /// Returns the owner's group ID.
    pub fn gid(&self) -> u32 {
        self.gid
    }

    /// Returns the permission bits, at most 0777.
    pub fn mode(&self) -> u32 {
        self.mode
    }
}

/// Resolves a target name to an absolute path in the task. See [`FileTarget::parse`].
///
/// # Errors
/// Returns [`TargetError::BadName`] if the name doesn't denote a file.
pub fn target_path(kind: Kind, name: &str) -> Result<String, TargetError> {
    resolve(kind, name).ok_or(TargetError::BadName { kind })
}

fn resolve(kind: Kind, name: &str) -> Option<String> {
    let names_a_file = name.rsplit('/').next().is_some_and(|last| !last.is_empty());
    if !names_a_file || name.len() > MAX_PATH_BYTES || name.contains('\0') {
        return None;
    }
    let mut path = match kind {
        Kind::Secret if !name.starts_with('/') => String::from(SECRETS_DIRECTORY),
        _ => String::new(),
    };
    let mut last = "";
    for part in name.split('/') {
        last = part;
        match part {
            "" | "." => continue,
            // As in Docker Engine, `..` is resolved lexically and stops at the root.
            ".." => path.truncate(path.rfind('/').unwrap_or(0)),
            _ if part.len() > MAX_COMPONENT_BYTES => return None,
            _ => {
                path.push('/');
                path.push_str(part);
            }
        }
    }
    (![".", ".."].contains(&last) && path.len() <= MAX_PATH_BYTES).then_some(path)
}

fn parse_owner(kind: Kind, field: &'static str, value: &str) -> Result<u32, TargetError> {
    let decimal = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
    // chown(2) treats the highest ID as "leave unchanged".
    let parsed = value.parse::<u32>().ok().filter(|id| *id != u32::MAX);
    match parsed {
        Some(id) if decimal => Ok(id),
        _ => Err(TargetError::BadOwner {
            kind,
            field,
            value: value.chars().take(64).collect(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn path(kind: Kind, name: &str) -> Result<String, TargetError> {
        FileTarget::parse(kind, name, "0", "0", 0o444).map(|target| target.path)
    }

    #[test]
    fn names_that_are_not_files_are_refused() {
        let long = "a/".repeat(2100) + "a";
        let long_part = "a".repeat(256);
        let refused = [
            "",
            "/",
            ".",
            "..",
            "a/..",
            "/..",
            "a/",
            "a/.",
            "a\0b",
            long.as_str(),
            long_part.as_str(),
        ];
        for name in refused {
            for kind in [Kind::Secret, Kind::Config] {
                assert_eq!(
                    path(kind, name),
                    Err(TargetError::BadName { kind }),
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn owners_that_are_not_numbers_are_refused() {
        for value in [
            "",
            "root",
            "-1",
            "+1",
            " 1",
            "1 ",
            "0x1",
            "4294967295",
            "4294967296",
            "١",
        ] {
            let refused = FileTarget::parse(Kind::Secret, "a", value, "0", 0o444);
            let expected = TargetError::BadOwner {
                kind: Kind::Secret,
                field: "uid",
                value: value.into(),
            };
            assert_eq!(refused, Err(expected), "{value:?}");
        }
        let refused = FileTarget::parse(Kind::Config, "a", "0", "wheel", 0o444).unwrap_err();
        assert!(refused.to_string().contains("gid 'wheel'"), "{refused}");
    }

    #[test]
    fn only_the_permission_bits_of_a_mode_apply() {
        for (mode, expected) in [(600, 0o130), (0o4755, 0o755), (0o100_644, 0o644)] {
            let target = FileTarget::parse(Kind::Secret, "a", "0", "0", mode).unwrap();
            assert_eq!(target.mode(), expected);
        }
    }

    #[test]
    fn relative_names_are_resolved_by_kind() {
        let of = |kind, name| path(kind, name).unwrap();
        assert_eq!(of(Kind::Secret, "db"), "/run/secrets/db");
        assert_eq!(of(Kind::Config, "db"), "/db");
        assert_eq!(of(Kind::Secret, "/etc//x/./db"), "/etc/x/db");
        assert_eq!(of(Kind::Config, "etc/app.toml"), "/etc/app.toml");
        assert_eq!(of(Kind::Secret, "../db"), "/run/db");
        assert_eq!(of(Kind::Secret, "a/../../../../../etc/db"), "/etc/db");
        assert_eq!(of(Kind::Config, "/a/b/../db"), "/a/db");
        let whole = FileTarget::parse(Kind::Secret, "db", "7", "4294967294", 0o440).unwrap();
        assert_eq!(
            (whole.uid(), whole.gid(), whole.mode()),
            (7, 4_294_967_294, 0o440)
        );
    }

    proptest! {
        #[test]
        fn every_accepted_path_is_absolute_and_normalized(name in ".{0,80}") {
            for kind in [Kind::Secret, Kind::Config] {
                let Ok(path) = path(kind, &name) else { continue };
                let parts: Vec<_> = path.split('/').skip(1).collect();
                prop_assert!(path.starts_with('/') && !parts.is_empty());
                prop_assert!(parts.iter().all(|part| !["", ".", ".."].contains(part)));
                if kind == Kind::Secret && !name.starts_with('/') && !name.contains("..") {
                    prop_assert!(path.starts_with("/run/secrets/"));
                }
                prop_assert_eq!(super::resolve(kind, &path), Some(path.clone()));
            }
        }
    }
}
