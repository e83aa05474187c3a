//! Resource limits for a task's processes, using Docker Engine's names.

use std::sync::OnceLock;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

/// The open file limit before this process raised it.
static ORIGINAL_OPEN_FILES: OnceLock<Rlimit> = OnceLock::new();

/// Raises this process's open file limit to its hard limit, since a manager has a connection for
/// each node. Tasks keep the original limit. Returns the new limit, or `None` if unlimited.
pub fn raise_open_files() -> Option<u64> {
    let before = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: before.maximum,
        maximum: before.maximum,
    };
    if before.current != before.maximum && setrlimit(Resource::Nofile, raised).is_ok() {
        let _ = ORIGINAL_OPEN_FILES.set(before);
    }
    getrlimit(Resource::Nofile).current
}

/// A resource limit, where -1 means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ulimit {
    pub(crate) name: String,
    pub(crate) soft: i64,
    pub(crate) hard: i64,
}

impl Ulimit {
    /// Returns true for the names that Docker Engine supports, except `core`, because a core file
    /// would contain the task's secrets.
    pub(crate) fn is_known(&self) -> bool {
        resource(&self.name).is_some()
    }

    /// Returns the default open file limit for tasks if this process has raised its own limit.
    pub(crate) fn original_open_files() -> Option<Ulimit> {
        let value_of =
            |value: Option<u64>| value.map_or(-1, |value| i64::try_from(value).unwrap_or(-1));
        ORIGINAL_OPEN_FILES.get().map(|before| Ulimit {
            name: "nofile".to_owned(),
            soft: value_of(before.current),
            hard: value_of(before.maximum),
        })
    }

    pub(crate) fn apply(&self) -> std::io::Result<()> {
        let resource = resource(&self.name).ok_or(std::io::ErrorKind::InvalidInput)?;
        let value_of = |value: i64| u64::try_from(value).ok();
        Ok(setrlimit(
            resource,
            Rlimit {
                current: value_of(self.soft),
                maximum: value_of(self.hard),
            },
        )?)
    }
}

fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "as" => Resource::As,
        "cpu" => Resource::Cpu,
        "data" => Resource::Data,
        "fsize" => Resource::Fsize,
        "locks" => Resource::Locks,
        "memlock" => Resource::Memlock,
        "msgqueue" => Resource::Msgqueue,
        "nice" => Resource::Nice,
        "nofile" => Resource::Nofile,
        "nproc" => Resource::Nproc,
        "rss" => Resource::Rss,
        "rtprio" => Resource::Rtprio,
        "rttime" => Resource::Rttime,
        "sigpending" => Resource::Sigpending,
        "stack" => Resource::Stack,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_keep_the_earlier_open_files_limit() {
        let hard = getrlimit(Resource::Nofile).maximum;
        let low = Rlimit {
            current: Some(256),
            maximum: hard,
        };
        setrlimit(Resource::Nofile, low).unwrap();
        assert_eq!(raise_open_files(), hard);
        let before = Ulimit::original_open_files().unwrap();
        assert_eq!((before.name.as_str(), before.soft), ("nofile", 256));
        assert_eq!(u64::try_from(before.hard).ok(), hard);
    }
}
