//! What is remembered of the engine, so that a ping does not wait for it.

use std::time::Duration;

use axum::{body::Body, response::Response};
use http::{HeaderMap, HeaderName, Request, header};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};
use tracing::debug;

use super::{
    client::{EngineClient, IfDown},
    json::JsonAnswer,
};
use crate::http::version::{ApiVersion, ServedVersions, VersionRange};

/// The headers of the engine's ping that are passed on. `Swarm` is the cluster's.
const PING_HEADERS: [HeaderName; 5] = [
    HeaderName::from_static("api-version"),
    HeaderName::from_static("builder-version"),
    HeaderName::from_static("docker-experimental"),
    HeaderName::from_static("ostype"),
    header::SERVER,
];
/// The headers that every answer of an engine has, and that an upgrade of the engine changes.
const VERSION_HEADERS: [HeaderName; 2] = [HeaderName::from_static("api-version"), header::SERVER];
/// Time after the start in which pings wait for the engine's first answer.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that the first ping after a restart of the engine waits for its versions.
const RESTART_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between questions to an engine that does not answer yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The engine's headers and versions, once it has answered.
pub(super) struct Facts {
    headers: watch::Sender<HeaderMap>,
    versions: ServedVersions,
    is_outdated: Notify,
    /// True from the end of an engine until the next one was asked, which may have another version.
    has_ended: watch::Sender<bool>,
    /// The end of [`FIRST_ANSWER_TIMEOUT`], from the first ping on.
    first_answer_until: Mutex<Option<Instant>>,
}

impl Facts {
    /// Nothing is known yet. The `versions` become the engine's once it has answered.
    pub(super) fn new(versions: ServedVersions) -> Facts {
        Facts {
            headers: watch::Sender::default(),
            versions,
            is_outdated: Notify::new(),
            has_ended: watch::Sender::default(),
            first_answer_until: Mutex::new(None),
        }
    }

    /// The headers for a ping; empty if the engine has not answered since the start.
    pub(super) async fn ping_headers(&self) -> HeaderMap {
        if *self.has_ended.borrow() {
            self.is_outdated.notify_one();
            let mut has_ended = self.has_ended.subscribe();
            if timeout(RESTART_TIMEOUT, has_ended.wait_for(|ended| !ended))
                .await
                .is_err()
            {
                self.has_ended.send_replace(false);
            }
        }
        let mut headers = self.headers.subscribe();
        if headers.borrow().is_empty() {
            let until = Instant::now() + FIRST_ANSWER_TIMEOUT;
            let until = *self.first_answer_until.lock().get_or_insert(until);
            // Without an answer in time there are no headers, as with an engine that is off.
            let _ = timeout_at(until, headers.wait_for(|headers| !headers.is_empty())).await;
        }
        let known = headers.borrow();
        known.clone()
    }

    /// Compares an answer with what is remembered: the engine may have been upgraded.
    pub(super) fn compare(&self, answer: &HeaderMap) {
        let known = self.headers.borrow();
        let differs = |name| answer.contains_key(name) && answer.get(name) != known.get(name);
        if VERSION_HEADERS.iter().any(differs) {
            self.is_outdated.notify_one();
        }
    }

    /// Asks the engine now and whenever it has changed, for as long as it is polled.
    pub(super) async fn follow(&self, engine: &EngineClient) {
        loop {
            let has_answered = self.ask(engine).await;
            self.has_ended.send_replace(false);
            if !has_answered {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::select! {
                () = self.is_outdated.notified() => {}
                () = engine.ended() => {
                    // It is not asked before a client comes: systemd would start it again for that.
                    self.has_ended.send_replace(true);
                    self.is_outdated.notified().await;
                }
            }
        }
    }

    /// Returns false if the engine does not answer.
    async fn ask(&self, engine: &EngineClient) -> bool {
        let get = async |path: &str| {
            let request = Request::get(path).body(Body::empty()).ok()?;
            match engine.send(request, IfDown::Fail).await {
                Ok((answer, _)) => Some(answer),
                Err(error) => {
                    debug!(%error, "the engine was not asked");
                    None
                }
            }
        };
        let Some(ping) = get("/_ping")
            .await
            .filter(|ping| ping.status().is_success())
        else {
            return false;
        };
        let Some(versions) = get("/version").await else {
            return false;
        };
        let Some(versions) = versions_of(versions).await else {
            return false;
        };
        self.versions.set(versions);
        let named = |name: HeaderName| Some((name.clone(), ping.headers().get(name)?.clone()));
        let headers = PING_HEADERS.into_iter().filter_map(named).collect();
        self.headers.send_replace(headers);
        true
    }
}

async fn versions_of(answer: Response) -> Option<VersionRange> {
    let value = JsonAnswer::read(answer).await.ok()?.value;
    let version = |field: &str| Some(ApiVersion::parse(value.get(field)?.as_str()?));
    Some(VersionRange {
        oldest: version("MinAPIVersion")?,
        newest: version("ApiVersion")?,
    })
}
