//! Reads the health checks of images in the background, so that planning never waits for a
//! registry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_cluster::{
    ImageReference, State,
    objects::{HealthConfig, RecordImageChecks, command::Op},
    plan::{ImageLookup, ServiceImage},
};
use zeroize::Zeroizing;

/// Maximum duration of a lookup, including all mirrors.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(45);
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// How long a failure, or the result for a tag, is reused.
const SHORT_REUSE: Duration = Duration::from_secs(15);
/// How long the result for a digest is reused. It can't change, so this only frees memory.
const LONG_REUSE: Duration = Duration::from_secs(60 * 60);
/// Maximum number of tasks in one command.
const MAX_TASKS: usize = 200;

/// The health check of each variant of an image, or why the image can't be read.
type ImageChecks = Result<Vec<HealthConfig>, String>;

/// Reads an image from its registry, given an `X-Registry-Auth` header that may be empty.
pub type ImageReader =
    Arc<dyn Fn(ServiceImage, Zeroizing<String>) -> BoxFuture<'static, ImageChecks> + Send + Sync>;

enum Entry {
    Reading,
    Read { checks: ImageChecks, until: Instant },
}

/// The leader's lookups and their recent results.
pub(crate) struct Images {
    reader: ImageReader,
    entries: Mutex<BTreeMap<ServiceImage, Entry>>,
    permits: Semaphore,
    tasks: TaskTracker,
    stopped: CancellationToken,
    /// Notified when a lookup ends.
    pub(crate) has_result: Notify,
}

impl Images {
    pub(crate) fn new(
        reader: ImageReader,
        tasks: TaskTracker,
        stopped: CancellationToken,
    ) -> Arc<Images> {
        Arc::new(Images {
            reader,
            entries: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
            tasks,
            stopped,
            has_result: Notify::new(),
        })
    }

    /// Returns a command that stores the results that are known, and starts the other lookups.
    pub(crate) fn resolve(self: &Arc<Self>, state: &State, lookups: &[ImageLookup]) -> Option<Op> {
        let (mut entries, now) = (self.entries.lock(), Instant::now());
        entries.retain(|_, it| !matches!(it, Entry::Read { until, .. } if *until <= now));
        let results = lookups.iter().filter_map(|lookup| {
            let entry = entries.entry(lookup.image.clone()).or_insert_with(|| {
                let credentials = lookup.credentials(state).unwrap_or_default();
                let read = Arc::clone(self).read(lookup.image.clone(), credentials);
                let stopped = self.stopped.clone();
                self.tasks.spawn(stopped.run_until_cancelled_owned(read));
                Entry::Reading
            });
            match entry {
                Entry::Reading => None,
                Entry::Read { checks, .. } => lookup.record(checks),
            }
        });
        let tasks: BTreeMap<_, _> = results.take(MAX_TASKS).collect();
        (!tasks.is_empty()).then_some(Op::RecordImageChecks(RecordImageChecks { tasks }))
    }

    async fn read(self: Arc<Self>, image: ServiceImage, credentials: Zeroizing<String>) {
        let _permit = self.permits.acquire().await;
        let reading = (self.reader)(image.clone(), credentials);
        let checks = timeout(LOOKUP_TIMEOUT, reading).await;
        let checks = checks.unwrap_or_else(|_| Err("the registry didn't respond in time".into()));
        if let Err(error) = &checks {
            tracing::warn!(
                service = %image.service_id, image = ?image.image, ?error,
                "can't read an image's health check, so a safe rollout estimates it"
            );
        }
        let is_pinned = ImageReference::parse(&image.image).is_some_and(|it| it.digest.is_some());
        let reuse = if is_pinned && checks.is_ok() {
            LONG_REUSE
        } else {
            SHORT_REUSE
        };
        let until = Instant::now() + reuse;
        self.entries
            .lock()
            .insert(image, Entry::Read { checks, until });
        self.has_result.notify_one();
    }
}
