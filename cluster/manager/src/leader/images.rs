//! Reads the health checks of images in the background, so that planning never waits for a
//! registry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_cluster::{
    State,
    objects::{HealthConfig, RecordImageChecks, command::Op},
    plan::{ImageLookup, ServiceImage},
};
use zeroize::Zeroizing;

/// Maximum duration of a lookup, including all mirrors and retries.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(45);
/// The delay before each retry after a temporary failure.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(5)];
/// Maximum number of concurrent lookups per stack, so that one stack can't delay the others.
const MAX_LOOKUPS_PER_STACK: usize = 16;
/// How long a result is reused for a rollout. The service itself remembers a pinned image's check.
const SHORT_REUSE: Duration = Duration::from_secs(15);
/// How long a result is reused otherwise. A failed lookup is repeated after this time.
const LONG_REUSE: Duration = Duration::from_secs(60 * 60);
/// Maximum number of tasks in one command.
const MAX_TASKS: usize = 200;

/// The health check of each variant of an image, or why the image can't be read.
type ImageChecks<E = String> = Result<Vec<HealthConfig>, E>;

/// Reads an image from its registry, given an `X-Registry-Auth` header that may be empty.
pub type ImageReader =
    Arc<dyn Fn(ServiceImage, &str) -> BoxFuture<'static, ImageChecks<ImageError>> + Send + Sync>;

/// Why an image can't be read.
#[derive(Debug)]
pub enum ImageError {
    /// The registry doesn't have the image or denies access to it.
    Permanent(String),
    /// Another attempt may succeed.
    Temporary(String),
}

enum Entry {
    Reading,
    Read { checks: ImageChecks, at: Instant },
}

impl Entry {
    fn is_older_than(&self, age: Duration) -> bool {
        matches!(self, Entry::Read { at, .. } if at.elapsed() >= age)
    }
}

/// The leader's lookups and their recent results.
pub(crate) struct Images {
    reader: ImageReader,
    entries: Mutex<BTreeMap<ServiceImage, Entry>>,
    tasks: TaskTracker,
    stopped: CancellationToken,
    /// Notified when a lookup ends.
    pub(crate) has_result: Arc<Notify>,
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
            tasks,
            stopped,
            has_result: Arc::default(),
        })
    }

    /// Starts any new lookups. Returns a command that stores the results that are already known.
    pub(crate) fn resolve(
        self: &Arc<Self>,
        state: &State,
        lookups: &mut [ImageLookup],
    ) -> Option<Op> {
        // Lookups that a rollout is waiting for come first.
        lookups.sort_by_key(|it| (!it.is_urgent, it.has_failed));
        let results = lookups.iter().filter_map(|lookup| {
            let credentials = || lookup.credentials(state).unwrap_or_default();
            let reuse = if lookup.is_urgent {
                SHORT_REUSE
            } else {
                LONG_REUSE
            };
            lookup.record(&self.checks(&lookup.image, reuse, credentials)?)
        });
        let tasks: BTreeMap<_, _> = results.take(MAX_TASKS).collect();
        self.entries
            .lock()
            .retain(|_, it| !it.is_older_than(LONG_REUSE));
        (!tasks.is_empty()).then_some(Op::RecordImageChecks(RecordImageChecks { tasks }))
    }

    /// Returns a recent result, if there is one. Otherwise, starts a lookup unless the image is
    /// already being read or the stack has reached its limit of concurrent lookups.
    fn checks(
        self: &Arc<Self>,
        image: &ServiceImage,
        reuse: Duration,
        credentials: impl FnOnce() -> Zeroizing<String>,
    ) -> Option<ImageChecks> {
        let mut entries = self.entries.lock();
        match entries.get(image).filter(|it| !it.is_older_than(reuse)) {
            Some(Entry::Read { checks, .. }) => return Some(checks.clone()),
            Some(Entry::Reading) => return None,
            None => {}
        }
        let reading = entries
            .iter()
            .filter(|(_, it)| matches!(it, Entry::Reading));
        if reading.filter(|(it, _)| it.stack == image.stack).count() < MAX_LOOKUPS_PER_STACK {
            entries.insert(image.clone(), Entry::Reading);
            let read = Arc::clone(self).read(image.clone(), credentials());
            self.tasks
                .spawn(self.stopped.clone().run_until_cancelled_owned(read));
        }
        None
    }

    async fn read(self: Arc<Self>, image: ServiceImage, credentials: Zeroizing<String>) {
        let mut checks = Err("the registry didn't respond in time".to_owned());
        let attempts = async {
            for delay in [Duration::ZERO].into_iter().chain(RETRY_DELAYS) {
                sleep(delay).await;
                match (self.reader)(image.clone(), &credentials).await {
                    Ok(found) => return checks = Ok(found),
                    Err(ImageError::Permanent(error)) => return checks = Err(error),
                    Err(ImageError::Temporary(error)) => checks = Err(error),
                }
            }
        };
        // After a timeout, the last error is reported.
        let _ = timeout(LOOKUP_TIMEOUT, attempts).await;
        if let Err(error) = &checks {
            tracing::warn!(
                service = %image.service_id, image = ?image.image, ?error,
                "can't read the image's health check; safe rollouts may have to estimate it"
            );
        }
        let at = Instant::now();
        self.entries
            .lock()
            .insert(image, Entry::Read { checks, at });
        self.has_result.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Returns lookups and a count of their attempts. `answer` gets the number of earlier attempts,
    /// and returns `None` if the registry hangs.
    fn images(
        answer: fn(usize) -> Option<ImageChecks<ImageError>>,
    ) -> (Arc<Images>, Arc<AtomicUsize>) {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&attempts);
        let reader: ImageReader =
            Arc::new(
                move |_, _| match answer(counter.fetch_add(1, Ordering::SeqCst)) {
                    Some(checks) => Box::pin(async { checks }),
                    None => Box::pin(std::future::pending()),
                },
            );
        (
            Images::new(reader, TaskTracker::new(), CancellationToken::new()),
            attempts,
        )
    }

    fn ask(images: &Arc<Images>, stack: &str, service: usize, image: &str) -> Option<ImageChecks> {
        let image = ServiceImage {
            stack: Some(stack.into()),
            service_id: service.to_string(),
            image: image.into(),
            os: "linux".into(),
            architecture: "x86_64".into(),
            local: waxseal_cluster::access::LocalRegistries::Any,
        };
        images.checks(&image, SHORT_REUSE, Zeroizing::default)
    }

    #[tokio::test(start_paused = true)]
    async fn only_temporary_failures_are_retried() {
        let cases: [(fn(_) -> _, _, _); 4] = [
            (
                |_| Some(Err(ImageError::Permanent("no".into()))),
                Err("no"),
                1,
            ),
            (
                |_| Some(Err(ImageError::Temporary("503".into()))),
                Err("503"),
                3,
            ),
            (|_| None, Err("the registry didn't respond in time"), 1),
            (
                |n| {
                    Some(if n < 2 {
                        Err(ImageError::Temporary("503".into()))
                    } else {
                        Ok(vec![])
                    })
                },
                Ok(vec![]),
                3,
            ),
        ];
        for (answer, expected, expected_attempts) in cases {
            let (images, attempts) = images(answer);
            assert_eq!(ask(&images, "a", 0, "app"), None);
            images.has_result.notified().await;
            assert_eq!(
                ask(&images, "a", 0, "app"),
                Some(expected.map_err(str::to_owned))
            );
            assert_eq!(attempts.load(Ordering::SeqCst), expected_attempts);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_result_is_reused_briefly_and_only_for_its_service() {
        let (images, _) = images(|_| Some(Ok(vec![])));
        ask(&images, "a", 0, "app");
        images.has_result.notified().await;
        assert!(ask(&images, "a", 0, "app").is_some() && ask(&images, "a", 1, "app").is_none());
        sleep(SHORT_REUSE).await;
        assert!(ask(&images, "a", 0, "app").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stack_with_a_hanging_registry_doesnt_delay_other_stacks() {
        let (images, attempts) = images(|n| (n >= MAX_LOOKUPS_PER_STACK).then(|| Ok(vec![])));
        for service in 0..100 {
            ask(&images, "a", service, "app");
        }
        sleep(Duration::from_secs(1)).await;
        ask(&images, "b", 100, "app");
        sleep(Duration::from_secs(1)).await;
        assert_eq!(ask(&images, "b", 100, "app"), Some(Ok(vec![])));
        assert_eq!(attempts.load(Ordering::SeqCst), MAX_LOOKUPS_PER_STACK + 1);
    }
}
