//! Runs openraft's storage test suite on a real directory with encrypted files.

use openraft::testing::{StoreBuilder, Suite};
use openraft::{AnyError, StorageError, StorageIOError};
use tempfile::TempDir;
use waxseal_raft_store::{LogLimits, open};

use crate::support::{Log, StateMachine, TypeConfig, install, options};

struct Builder {
    limits: fn(LogLimits) -> LogLimits,
}

impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, StateMachine), StorageError<u64>> {
        let dir = tempfile::tempdir().map_err(|err| StorageIOError::write(AnyError::new(&err)))?;
        let [log, machine] = ["log", "machine"].map(|name| {
            let mut options = options(&dir.path().join(name), 1, &[]);
            options.limits = (self.limits)(options.limits);
            open::<TypeConfig>(options).unwrap()
        });
        // The suite purges without taking snapshots, so the log gets one that covers everything.
        install(&log.snapshots, log.snapshots.begin().unwrap(), u64::MAX);
        Ok((dir, log.log, StateMachine::new(machine.snapshots)))
    }
}

#[test]
fn openraft_suite_with_usual_segments() {
    Suite::test_all(Builder {
        limits: |_| LogLimits::default(),
    })
    .unwrap();
}

/// Without a cache, every read goes to the disk.
#[test]
fn openraft_suite_without_cache() {
    let limits = |limits| LogLimits {
        cache_bytes: 0,
        ..limits
    };
    Suite::test_all(Builder { limits }).unwrap();
}
