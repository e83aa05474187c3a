//! References from a service to secrets and configs.

use std::collections::BTreeMap;

use crate::{
    object::Kind,
    target::{FileTarget, TargetError},
};

/// A service's reference to a secret or config, with borrowed fields.
#[derive(Clone, Copy, Debug)]
pub struct Reference<'a> {
    /// The object's ID.
    pub id: &'a str,
    /// The object's name, which must match the ID.
    pub name: &'a str,
    /// The target, or `None` in a malformed reference.
    pub target: Option<Target<'a>>,
}

/// How the task uses the object.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    /// A file.
    File {
        /// An absolute path, or a path relative to the default directory for this kind of object.
        name: &'a str,
        /// Decimal user ID.
        uid: &'a str,
        /// Decimal group ID.
        gid: &'a str,
        /// Permission bits.
        mode: u32,
    },
    /// Input for the container runtime, such as a credential spec. Only valid for configs.
    Runtime,
}

/// The reason why a reference is rejected. Messages match Docker Engine's where possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReferenceError {
    /// The ID or name is missing.
    #[error("malformed {kind} reference")]
    Malformed {
        /// The kind of object.
        kind: Kind,
    },
    /// The reference has no target.
    #[error("malformed {kind} reference, no target provided")]
    NoTarget {
        /// The kind of object.
        kind: Kind,
    },
    /// The file target is invalid.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// Two references of the same kind have conflicting targets.
    #[error("{kind} references '{first}' and '{second}' have a conflicting target: '{target}'")]
    Conflict {
        /// The kind of object.
        kind: Kind,
        /// Name of the first object.
        first: String,
        /// Name of the second object.
        second: String,
        /// Target of the second object, as given.
        target: String,
    },
    /// A secret and a config have conflicting targets.
    #[error(
        "{first_kind} reference '{first}' and {kind} reference '{second}' have a conflicting \
         target: '{target}'"
    )]
    ConflictOfKinds {
        /// Kind of the first object.
        first_kind: Kind,
        /// Name of the first object.
        first: String,
        /// Kind of the second object.
        kind: Kind,
        /// Name of the second object.
        second: String,
        /// Target of the second object, as given.
        target: String,
    },
}

/// The target files of all of a service's secret and config references.
///
/// Targets are compared as absolute paths, so `x` and `/run/secrets/x` are the same secret file.
/// One file's path can't be inside another's.
#[derive(Clone, Debug, Default)]
pub struct TargetFiles {
    by_path: BTreeMap<String, (Kind, String)>,
}

impl TargetFiles {
    /// Checks references of one kind against each other and against those added earlier. Returns
    /// their file targets in the same order, with `None` for runtime targets.
    ///
    /// # Errors
    /// Returns a [`ReferenceError`] for the first invalid reference.
    pub fn add<'a>(
        &mut self,
        kind: Kind,
        references: impl IntoIterator<Item = Reference<'a>>,
    ) -> Result<Vec<Option<FileTarget>>, ReferenceError> {
        references
            .into_iter()
            .map(|reference| self.add_one(kind, reference))
            .collect()
    }

    fn add_one(
        &mut self,
        kind: Kind,
        reference: Reference<'_>,
    ) -> Result<Option<FileTarget>, ReferenceError> {
        if reference.id.is_empty() || reference.name.is_empty() {
            return Err(ReferenceError::Malformed { kind });
        }
        let (given, target) = match (reference.target, kind) {
            (None, _) | (Some(Target::Runtime), Kind::Secret) => {
                return Err(ReferenceError::NoTarget { kind });
            }
            (Some(Target::Runtime), Kind::Config) => return Ok(None),
            (
                Some(Target::File {
                    name,
                    uid,
                    gid,
                    mode,
                }),
                _,
            ) => (name, FileTarget::parse(kind, name, uid, gid, mode)?),
        };
        let second = || (reference.name.to_owned(), given.to_owned());
        match conflicting(&self.by_path, target.path()) {
            None => {}
            Some((first_kind, first)) if *first_kind == kind => {
                let (second, target) = second();
                return Err(ReferenceError::Conflict {
                    kind,
                    first: first.clone(),
                    second,
                    target,
                });
            }
            Some((first_kind, first)) => {
                let (second, target) = second();
                return Err(ReferenceError::ConflictOfKinds {
                    first_kind: *first_kind,
                    first: first.clone(),
                    kind,
                    second,
                    target,
                });
            }
        }
        let taken = (kind, reference.name.to_owned());
        self.by_path.insert(target.path().into(), taken);
        Ok(Some(target))
    }
}

/// Returns the entry that already uses this path, or one of its ancestors or descendants.
fn conflicting<'m, T>(taken: &'m BTreeMap<String, T>, path: &str) -> Option<&'m T> {
    let above = path
        .char_indices()
        .filter(|(at, c)| *c == '/' && *at > 0)
        .find_map(|(at, _)| taken.get(&path[..at]));
    let below = || {
        let directory = format!("{path}/");
        taken
            .range(directory.clone()..)
            .next()
            .filter(|(other, _)| other.starts_with(&directory))
            .map(|(_, who)| who)
    };
    taken.get(path).or(above).or_else(below)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str) -> Option<Target<'_>> {
        Some(Target::File {
            name,
            uid: "0",
            gid: "0",
            mode: 0o444,
        })
    }

    fn check(kind: Kind, references: &[(&str, &str, Option<Target<'_>>)]) -> Result<usize, String> {
        let references = references.iter().map(|(id, name, target)| Reference {
            id,
            name,
            target: *target,
        });
        TargetFiles::default()
            .add(kind, references)
            .map(|targets| targets.len())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn malformed_references_are_refused() {
        for (id, name) in [("", "a"), ("1", ""), ("", "")] {
            let refused = check(Kind::Secret, &[(id, name, file("a"))]);
            assert_eq!(refused.unwrap_err(), "malformed secret reference");
        }
        assert_eq!(
            check(Kind::Config, &[("1", "a", None)]).unwrap_err(),
            "malformed config reference, no target provided"
        );
        assert_eq!(
            check(Kind::Secret, &[("1", "a", Some(Target::Runtime))]).unwrap_err(),
            "malformed secret reference, no target provided"
        );
        assert_eq!(
            check(Kind::Secret, &[("1", "a", file(""))]).unwrap_err(),
            "malformed file secret reference, invalid target file name provided"
        );
    }

    #[test]
    fn two_references_with_one_target_are_refused() {
        assert_eq!(
            check(
                Kind::Secret,
                &[("1", "a", file("x")), ("2", "b", file("x"))]
            )
            .unwrap_err(),
            "secret references 'a' and 'b' have a conflicting target: 'x'"
        );
        let same = [
            ("x", "/run/secrets/x"),
            ("/run/secrets/x", "x"),
            ("x", "./x"),
            ("x", "x/y"),
            ("x/y/z", "x"),
            ("/run", "x"),
        ];
        for (first, second) in same {
            let refused = check(
                Kind::Secret,
                &[("1", "a", file(first)), ("2", "b", file(second))],
            );
            assert_eq!(
                refused.unwrap_err(),
                format!("secret references 'a' and 'b' have a conflicting target: '{second}'")
            );
        }
    }

    #[test]
    fn a_secret_and_a_config_with_one_target_are_refused() {
        let reference = |target| Reference {
            id: "1",
            name: "a",
            target: file(target),
        };
        for (secret, config, conflict) in [
            ("x", "/run/secrets/x", true),
            ("x", "run/./secrets//x", true),
            ("/etc/x", "etc/x", true),
            ("/etc/x", "/etc/x/y", true),
            ("x", "/run/secrets", true),
            ("x", "x", false),
            ("/x", "/run/secrets/x", false),
        ] {
            let mut files = TargetFiles::default();
            files.add(Kind::Secret, [reference(secret)]).unwrap();
            let added = files.add(Kind::Config, [reference(config)]);
            let text = added.map(drop).map_err(|error| error.to_string());
            let expected = format!(
                "secret reference 'a' and config reference 'a' have a conflicting target: '{config}'"
            );
            let expected = if conflict { Err(expected) } else { Ok(()) };
            assert_eq!(text, expected, "{secret} and {config}");
        }
    }

    #[test]
    fn one_object_may_have_several_targets() {
        let references = [
            ("1", "a", file("x")),
            ("1", "a", file("xy")),
            ("1", "a", file("/x")),
            ("1", "a", file("y/x")),
            ("1", "a", file("y/z")),
        ];
        assert_eq!(check(Kind::Secret, &references), Ok(5));
    }

    #[test]
    fn a_runtime_target_is_not_a_file() {
        let runtime = Some(Target::Runtime);
        let references = [
            ("1", "a", runtime),
            ("1", "a", file("a")),
            ("2", "b", runtime),
        ];
        assert_eq!(check(Kind::Config, &references), Ok(3));
    }
}
