//! Tracks the external CA's health: in-flight requests, backoff, and the status for operators.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};
use waxseal_ca::{Csr, IssuedCertificate, NodeProfile};
use waxseal_cluster::{
    Backoff, RELEASE_0_6_LEVEL, State,
    objects::{NoteSigner, SignerTrouble, command::Op, signer_trouble::Cause},
    timestamp,
};

use super::external::{ExternalError, ExternalSigner};
use crate::context::Core;

/// Backoff after the first failure. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Maximum number of concurrent requests to the CA.
pub(super) const MAX_REQUESTS: usize = 16;

/// The reason that a request wasn't signed.
#[derive(Debug)]
pub(crate) enum NotSigned {
    /// The request failed permanently. The message is for the node and its operator.
    Failed(String),
    /// The CA is unavailable, so the request will be retried later.
    Later,
}

/// This leader's view of the external CA's health.
pub(crate) struct Health {
    places: Semaphore,
    known: Mutex<HealthState>,
    /// The node whose request was tried most recently.
    last: Mutex<String>,
    /// Signals that the CA failed or its addresses changed.
    changed: Notify,
}

#[derive(Debug, Default)]
struct HealthState {
    /// The CA's addresses in the cluster settings. Results from other addresses are ignored.
    urls: Vec<String>,
    trouble: Option<CaFailure>,
}

/// The CA's most recent failure.
#[derive(Debug)]
struct CaFailure {
    error: String,
    failures: u32,
    retry_at: Instant,
    /// ID of the only node whose request the CA fails on, if any. That request may be the cause, so
    /// other nodes' requests skip the backoff.
    only: Option<String>,
}

impl Default for Health {
    fn default() -> Health {
        Health {
            places: Semaphore::new(MAX_REQUESTS),
            known: Mutex::default(),
            last: Mutex::default(),
            changed: Notify::new(),
        }
    }
}

impl Health {
    /// Updates the CA's addresses. New addresses are tried without any backoff.
    pub(super) fn set_urls(&self, urls: &[String]) {
        let mut known = self.known.lock();
        if known.urls != urls {
            known.urls = urls.to_vec();
            known.trouble = None;
            self.changed.notify_one();
        }
    }

    /// Requests a node certificate. Returns immediately while the CA is down.
    ///
    /// # Errors
    /// See [`NotSigned`].
    pub(super) async fn sign(
        &self,
        core: &Core,
        signer: &ExternalSigner,
        profile: &NodeProfile,
        csr_pem: &[u8],
        csr: &Csr,
    ) -> Result<IssuedCertificate, NotSigned> {
        let Ok(_place) = self.places.acquire().await else {
            return Err(NotSigned::Later);
        };
        let node_id = profile.node_id.as_str();
        if self.pause(node_id).is_some() {
            return Err(NotSigned::Later);
        }
        node_id.clone_into(&mut self.last.lock());
        let signed = signer.issue(profile, csr_pem, csr, core.clock.now()).await;
        match signed {
            Err(error) if !error.is_final() => {
                let Some((text, is_new)) = self.fail(node_id, signer.urls(), &error) else {
                    return Err(NotSigned::Later);
                };
                if is_new || !has_recorded_failure(core) {
                    tracing::error!(
                        error = %text,
                        "the external CA is not signing certificates; nodes will keep their \
                         current certificates"
                    );
                    record_ca_health(core, Some((error.cause(), text))).await;
                }
                Err(NotSigned::Later)
            }
            // A rejection still shows that the CA is working.
            responded => {
                if self.responded(node_id, signer.urls()) && has_recorded_failure(core) {
                    record_ca_health(core, None).await;
                }
                responded.map_err(|error| NotSigned::Failed(error.to_string()))
            }
        }
    }

    /// Orders requests round-robin, starting after the last one tried, so that the same request
    /// isn't always first after a backoff.
    pub(super) fn round_robin(&self, mut node_ids: Vec<String>) -> Vec<String> {
        node_ids.sort_unstable();
        let last = self.last.lock();
        let next = node_ids.partition_point(|node_id| *node_id <= *last);
        node_ids.rotate_left(next);
        node_ids
    }

    /// Clears a failure caused by a single node's request once that request is no longer pending.
    pub(super) async fn forget_unless(&self, core: &Core, pending: impl Fn(&str) -> bool) {
        let is_over = self.known.lock().trouble.take_if(|trouble| {
            let only = trouble.only.as_deref();
            only.is_some_and(|node_id| !pending(node_id))
        });
        if is_over.is_some() && has_recorded_failure(core) {
            record_ca_health(core, None).await;
        }
    }

    /// Waits until a retry is due: the backoff after a failure has ended, or the CA's URLs changed.
    pub(super) async fn due(&self) {
        self.changed.notified().await;
        loop {
            let retry_at = self
                .known
                .lock()
                .trouble
                .as_ref()
                .map(|trouble| trouble.retry_at);
            let Some(at) = retry_at.filter(|at| *at > Instant::now()) else {
                return;
            };
            tokio::select! {
                () = tokio::time::sleep_until(at) => {}
                () = self.changed.notified() => {}
            }
        }
    }

    /// Returns how long until this node's request may be tried, or `None` if it may be tried now.
    fn pause(&self, node_id: &str) -> Option<Duration> {
        let known = self.known.lock();
        let trouble = known.trouble.as_ref()?;
        let is_concerned = trouble.only.as_deref().is_none_or(|only| only == node_id);
        let pause = trouble.retry_at.checked_duration_since(Instant::now());
        pause.filter(|pause| is_concerned && !pause.is_zero())
    }

    /// Records a failure and returns its message and whether it is new. Returns `None` if the CA's
    /// addresses have changed since the request.
    fn fail(
        &self,
        node_id: &str,
        urls: &[String],
        error: &ExternalError,
    ) -> Option<(String, bool)> {
        let mut known = self.known.lock();
        if known.urls != urls {
            self.changed.notify_one();
            return None;
        }
        let known = &mut known.trouble;
        let is_alone = known
            .as_ref()
            .is_none_or(|known| known.only.as_deref() == Some(node_id));
        let only = (is_alone && error.is_response()).then(|| node_id.to_owned());
        let text = match &only {
            Some(node_id) => format!("for node {node_id}: {error}"),
            None => error.to_string(),
        };
        let failures = known.as_ref().map_or(0, |known| known.failures + 1);
        let is_new = known.as_ref().is_none_or(|known| known.error != text);
        let pause = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE).doubled(failures);
        *known = Some(CaFailure {
            error: text.clone(),
            failures,
            retry_at: Instant::now() + pause,
            only,
        });
        self.changed.notify_one();
        Some((text, is_new))
    }

    /// Records that the external CA responded for `node_id`. Returns true if the CA is working
    /// again.
    fn responded(&self, node_id: &str, urls: &[String]) -> bool {
        let mut known = self.known.lock();
        if known.urls != urls {
            return false;
        }
        let trouble = &mut known.trouble;
        trouble.take_if(|trouble| trouble.only.as_deref().is_none_or(|only| only == node_id));
        trouble.is_none()
    }
}

/// Returns true if the cluster state records a CA failure, possibly from an earlier leader.
fn has_recorded_failure(core: &Core) -> bool {
    core.read(|state| {
        let cluster = state.cluster();
        cluster.is_some_and(|cluster| cluster.signer_trouble.is_some())
    })
}

/// Records the CA's health in the cluster state so that every manager can show it.
async fn record_ca_health(core: &Core, error: Option<(Cause, String)>) {
    let stores_cause = core.read(State::feature_level) >= RELEASE_0_6_LEVEL;
    let trouble = error.map(|(cause, error)| SignerTrouble {
        cause: if stores_cause {
            cause
        } else {
            Cause::Unclassified
        }
        .into(),
        since: Some(timestamp(core.clock.now())),
        error,
    });
    let op = Op::NoteSigner(NoteSigner { trouble });
    if let Err(error) = core.propose_as("ca", op).await {
        tracing::debug!(%error, "failed to record the external CA's state");
    }
}

#[cfg(test)]
mod tests {
    use waxseal_ca::CfsslError;

    use super::*;

    fn silent() -> ExternalError {
        ExternalError::Transport {
            url: "https://ca.example".to_owned(),
            cause: Cause::Unreachable,
            problem: "no answer".to_owned(),
        }
    }

    fn broken() -> ExternalError {
        let body = "oops".to_owned();
        CfsslError::Status { status: 500, body }.into()
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_and_end_with_an_answer() {
        let health = Health::default();
        assert!(health.pause("a").is_none());
        assert!(health.fail("a", &[], &silent()).unwrap().1);
        assert_eq!(health.pause("b"), Some(FIRST_PAUSE));
        assert!(
            !health.fail("a", &[], &silent()).unwrap().1,
            "a repeated failure must not be reported again"
        );
        assert_eq!(health.pause("a"), Some(2 * FIRST_PAUSE));
        for _ in 0..40 {
            health.fail("a", &[], &silent()).unwrap();
        }
        assert_eq!(health.pause("a"), Some(LONGEST_PAUSE));
        health.due().await;
        assert!(health.pause("a").is_none(), "it is due");
        assert!(health.responded("b", &[]));
        assert!(health.known.lock().trouble.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn new_addresses_are_tried_without_a_pause() {
        let urls = |url: &str| vec![url.to_owned()];
        let (wrong, right) = (urls("https://wrong"), urls("https://right"));
        let health = Health::default();
        health.set_urls(&wrong);
        for _ in 0..40 {
            health.fail("a", &wrong, &silent());
        }
        health.set_urls(&wrong);
        assert_eq!(health.pause("b"), Some(LONGEST_PAUSE), "the same ones");
        let begin = Instant::now();
        let correct = async {
            tokio::time::sleep(FIRST_PAUSE).await;
            health.set_urls(&right);
        };
        tokio::join!(health.due(), correct);
        assert_eq!(begin.elapsed(), FIRST_PAUSE, "what waits is tried at once");
        // A late failure of a request to the previous addresses is ignored.
        assert!(health.fail("a", &wrong, &silent()).is_none());
        assert!(health.pause("a").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_that_the_ca_fails_on_does_not_delay_others() {
        let health = Health::default();
        let (text, _) = health.fail("a", &[], &broken()).unwrap();
        assert!(text.starts_with("for node a: "), "{text}");
        assert!(health.pause("a").is_some());
        assert!(health.pause("b").is_none());
        assert!(!health.responded("b", &[]), "the trouble with a stays");
        health.fail("a", &[], &broken()).unwrap();
        assert!(health.pause("b").is_none());
        // If two different requests fail, the CA is at fault.
        let (text, _) = health.fail("b", &[], &broken()).unwrap();
        assert!(text.starts_with("unexpected status"), "{text}");
        assert!(health.pause("c").is_some());
    }

    #[test]
    fn each_round_starts_after_the_last_request_tried() {
        let health = Health::default();
        let ids = || ["c", "a", "b"].map(str::to_owned).to_vec();
        let mut firsts = Vec::new();
        for _ in 0..4 {
            let first = health.round_robin(ids()).remove(0);
            health.last.lock().clone_from(&first);
            firsts.push(first);
        }
        assert_eq!(firsts, ["a", "b", "c", "a"]);
        assert!(health.round_robin(Vec::new()).is_empty());
    }
}
