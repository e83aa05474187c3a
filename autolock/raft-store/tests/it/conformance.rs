//! Runs openraft's storage test suite on a real directory with encrypted files.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use waxseal_raft_store::{LogLimits, open};

use crate::support::{Log, StateMachine, TypeConfig, install, options};

struct Builder {
    limits: fn(LogLimits) -> LogLimits,
}

impl StoreBuilder<TypeConfig, Log, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_with_usual_segments() {
    Suite::test_all(Builder {
        limits: |_| LogLimits::default(),
    })
    .await
    .unwrap();
}

/// Without a cache, every read goes to the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_without_cache() {
    let limits = |limits| LogLimits {
        cache_bytes: 0,
        ..limits
    };
    Suite::test_all(Builder { limits }).await.unwrap();
}
