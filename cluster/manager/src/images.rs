//! Reads the health checks of images in the background, so that planning never waits for a
//! registry.
//!
//! Registries limit pulls, so services share lookups. They share only what the registry would have
//! told each of them: see [`Client`].

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use waxseal_cluster::{
    ImageReference, State,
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
/// How long a failure, or the result for an unpinned image, is reused for a rollout.
const SHORT_REUSE: Duration = Duration::from_secs(15);
/// How long a result is reused otherwise. A failed lookup is repeated after this time.
const LONG_REUSE: Duration = Duration::from_hours(1);
/// Limit for a registry's `Retry-After` header, so that a wrong value can't stop lookups for long.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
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
    /// The registry asks the client to wait this long before its next request.
    RetryAfter(String, Duration),
}

/// A registry and its requester. Results, failures, and pauses never pass from one client to another.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    registry: String,
    /// A keyed hash, so that the credentials don't stay in memory.
    credentials: u64,
    confining_stack: Option<String>,
}

/// Identifies a lookup. The image has no tag if it has a digest.
type Key = (Client, ServiceImage);

enum Entry {
    /// Counts toward the limit of the stack that started the lookup.
    Reading {
        stack: Option<String>,
    },
    Read {
        checks: ImageChecks,
        at: Instant,
    },
}

/// The leader's lookups and their recent results.
pub(crate) struct Images {
    reader: ImageReader,
    entries: Mutex<BTreeMap<Key, Entry>>,
    /// When each client that received `Retry-After` may continue, and the registry's error.
    pauses: Mutex<BTreeMap<Client, (Instant, String)>>,
    hasher: RandomState,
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
            pauses: Mutex::default(),
            hasher: RandomState::new(),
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
        lookups.sort_by_key(|lookup| (!lookup.is_urgent, lookup.has_failed));
        let results = lookups.iter().filter_map(|lookup| {
            let credentials = lookup.credentials(state).unwrap_or_default();
            let reuse = if lookup.is_urgent {
                SHORT_REUSE
            } else {
                LONG_REUSE
            };
            lookup.record(&self.checks(
                &lookup.image,
                lookup.stack.as_deref(),
                reuse,
                credentials,
            )?)
        });
        let tasks: BTreeMap<_, _> = results.take(MAX_TASKS).collect();
        self.entries
            .lock()
            .retain(|_, it| !matches!(it, Entry::Read { at, .. } if at.elapsed() >= LONG_REUSE));
        self.pauses.lock().retain(|_, it| it.0 > Instant::now());
        (!tasks.is_empty()).then_some(Op::RecordImageChecks(RecordImageChecks { tasks }))
    }

    /// Returns a recent result, if there is one. Otherwise, starts a lookup unless the image is
    /// already being read or the stack has reached its limit of concurrent lookups.
    fn checks(
        self: &Arc<Self>,
        image: &ServiceImage,
        stack: Option<&str>,
        reuse: Duration,
        credentials: Zeroizing<String>,
    ) -> Option<ImageChecks> {
        let reference = ImageReference::parse(&image.image);
        let client = Client {
            registry: reference.as_ref().map_or("", |it| it.registry()).into(),
            credentials: self.hasher.hash_one(&*credentials),
            confining_stack: image.confining_stack.clone(),
        };
        let pinned =
            reference.and_then(|it| Some(format!("{}/{}@{}", it.registry(), it.path, it.digest?)));
        let is_pinned = pinned.is_some();
        let mut key = (client, image.clone());
        key.1.image = pinned.unwrap_or(key.1.image);
        let mut entries = self.entries.lock();
        match entries.get(&key) {
            Some(Entry::Reading { .. }) => return None,
            // The content of a digest can't change.
            Some(Entry::Read { checks, at })
                if is_pinned && checks.is_ok() || at.elapsed() < reuse =>
            {
                return Some(checks.clone());
            }
            _ => {}
        }
        let stack = stack.map(str::to_owned);
        let is_own =
            |entry: &&Entry| matches!(entry, Entry::Reading { stack: own } if *own == stack);
        if entries.values().filter(is_own).count() < MAX_LOOKUPS_PER_STACK {
            entries.insert(key.clone(), Entry::Reading { stack });
            let read = Arc::clone(self).read(key, credentials);
            self.tasks
                .spawn(self.stopped.clone().run_until_cancelled_owned(read));
        }
        None
    }

    async fn read(self: Arc<Self>, key: Key, credentials: Zeroizing<String>) {
        let (client, image) = &key;
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let mut checks = Err("the registry didn't respond in time".to_owned());
        let attempts = async {
            for delay in [Duration::ZERO].into_iter().chain(RETRY_DELAYS) {
                sleep(delay).await;
                while let Some((until, error)) = self.pause(client) {
                    checks = Err(error);
                    // Don't keep a rollout waiting for an attempt that can't happen in time.
                    if until >= deadline {
                        return;
                    }
                    sleep_until(until).await;
                }
                match (self.reader)(image.clone(), &credentials).await {
                    Ok(found) => return checks = Ok(found),
                    Err(ImageError::Permanent(error)) => return checks = Err(error),
                    Err(ImageError::Temporary(error)) => checks = Err(error),
                    Err(ImageError::RetryAfter(error, delay)) => {
                        checks = Err(error.clone());
                        let new = (Instant::now() + delay.min(MAX_RETRY_AFTER), error);
                        let mut pauses = self.pauses.lock();
                        if pauses.get(client).is_none_or(|old| *old < new) {
                            pauses.insert(client.clone(), new);
                        }
                    }
                }
            }
        };
        // After a timeout, the last error is reported.
        let _ = timeout_at(deadline, attempts).await;
        if let Err(error) = &checks {
            tracing::warn!(
                image = ?image.image, ?error,
                "can't read the image's health check; safe rollouts may have to estimate it"
            );
        }
        let at = Instant::now();
        self.entries.lock().insert(key, Entry::Read { checks, at });
        self.has_result.notify_one();
    }

    fn pause(&self, client: &Client) -> Option<(Instant, String)> {
        let pause = self.pauses.lock().get(client).cloned();
        pause.filter(|at| at.0 > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Returns lookups and a count of their attempts. `response` gets the number of earlier
    /// attempts, and returns `None` if the registry hangs.
    fn images(
        response: fn(usize) -> Option<ImageChecks<ImageError>>,
    ) -> (Arc<Images>, Arc<AtomicUsize>) {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&attempts);
        let reader: ImageReader =
            Arc::new(
                move |_, _| match response(counter.fetch_add(1, Ordering::SeqCst)) {
                    Some(checks) => Box::pin(async { checks }),
                    None => Box::pin(std::future::pending()),
                },
            );
        (
            Images::new(reader, TaskTracker::new(), CancellationToken::new()),
            attempts,
        )
    }

    /// Looks up an image for a rollout. The stack named `confined` is confined.
    fn ask(images: &Arc<Images>, stack: &str, auth: &str, image: &str) -> Option<ImageChecks> {
        let image = ServiceImage {
            confining_stack: (stack == "confined").then(|| stack.into()),
            image: image.into(),
            os: "linux".into(),
            architecture: "x86_64".into(),
            local: waxseal_cluster::access::LocalRegistries::Any,
        };
        images.checks(&image, Some(stack), SHORT_REUSE, auth.to_owned().into())
    }

    async fn result(images: &Arc<Images>, stack: &str, auth: &str, image: &str) -> ImageChecks {
        loop {
            match ask(images, stack, auth, image) {
                Some(checks) => return checks,
                None => images.has_result.notified().await,
            }
        }
    }

    fn pinned(name: &str) -> String {
        format!("{name}@sha256:{:064}", 1)
    }

    fn limited(seconds: u64) -> ImageChecks<ImageError> {
        Err(ImageError::RetryAfter(
            "429".into(),
            Duration::from_secs(seconds),
        ))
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
        for (response, expected, expected_attempts) in cases {
            let (images, attempts) = images(response);
            assert_eq!(ask(&images, "a", "", "app"), None);
            images.has_result.notified().await;
            assert_eq!(
                ask(&images, "a", "", "app"),
                Some(expected.map_err(str::to_owned))
            );
            assert_eq!(attempts.load(Ordering::SeqCst), expected_attempts);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_result_for_a_tag_is_reused_briefly() {
        let (images, _) = images(|_| Some(Ok(vec![])));
        result(&images, "a", "", "app").await.unwrap();
        assert!(ask(&images, "b", "", "app").is_some());
        sleep(SHORT_REUSE).await;
        assert!(ask(&images, "a", "", "app").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_digest_is_read_once_for_all_services() {
        let (images, attempts) = images(|_| Some(Ok(vec![])));
        ask(&images, "a", "", &pinned("app"));
        for (stack, name) in [("b", "app"), ("c", "app:1"), ("a", "docker.io/app:2")] {
            result(&images, stack, "", &pinned(name)).await.unwrap();
            sleep(SHORT_REUSE).await;
        }
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn outcomes_dont_pass_to_other_credentials_repositories_or_confined_stacks() {
        let outcomes: [fn(_) -> _; 3] = [
            |n| Some(if n == 0 { Ok(vec![]) } else { limited(999) }),
            |n| Some(if n == 0 { limited(999) } else { Ok(vec![]) }),
            |n| {
                Some(if n == 0 {
                    Err(ImageError::Permanent("no".into()))
                } else {
                    Ok(vec![])
                })
            },
        ];
        let own = ("a", "right", "app");
        for other in [
            ("a", "wrong", "app"),
            ("a", "", "app"),
            ("confined", "right", "app"),
            ("a", "right", "other.example/app"),
        ] {
            for (outcome, order) in outcomes
                .iter()
                .flat_map(|outcome| [(outcome, [own, other]), (outcome, [other, own])])
            {
                let (images, _) = images(*outcome);
                let mut results = Vec::new();
                for (stack, auth, name) in order {
                    results.push(result(&images, stack, auth, &pinned(name)).await);
                }
                assert_ne!(results[0], results[1], "{order:?}");
            }
        }
        let (images, _) = images(|_| Some(Ok(vec![])));
        result(&images, "a", "", &pinned("app")).await.unwrap();
        assert_eq!(ask(&images, "a", "", &pinned("private")), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_waits_for_a_short_pause() {
        let (images, _) = images(|n| Some(if n == 0 { limited(30) } else { Ok(vec![]) }));
        let start = Instant::now();
        assert_eq!(result(&images, "a", "", "app").await, Ok(vec![]));
        assert_eq!(start.elapsed().as_secs(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_pause_fails_lookups_without_requests_until_its_limit() {
        let (images, attempts) = images(|n| {
            Some(if n == 0 {
                limited(u64::MAX)
            } else {
                Ok(vec![])
            })
        });
        let start = Instant::now();
        assert_eq!(result(&images, "a", "", "app").await, Err("429".into()));
        assert!(start.elapsed() <= RETRY_DELAYS[0]);
        sleep(MAX_RETRY_AFTER - 2 * LOOKUP_TIMEOUT).await;
        for image in ["app", "other"] {
            assert_eq!(result(&images, "b", "", image).await, Err("429".into()));
        }
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
        sleep(2 * LOOKUP_TIMEOUT).await;
        assert_eq!(result(&images, "a", "", "app").await, Ok(vec![]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stack_with_a_hanging_registry_doesnt_delay_other_stacks() {
        let (images, attempts) = images(|n| (n >= MAX_LOOKUPS_PER_STACK).then(|| Ok(vec![])));
        for service in 0..100 {
            ask(&images, "a", "", &format!("app{service}"));
        }
        sleep(Duration::from_secs(1)).await;
        ask(&images, "b", "", "app");
        sleep(Duration::from_secs(1)).await;
        assert_eq!(ask(&images, "b", "", "app"), Some(Ok(vec![])));
        assert_eq!(attempts.load(Ordering::SeqCst), MAX_LOOKUPS_PER_STACK + 1);
    }
}
