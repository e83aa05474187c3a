//! Caches the engine's headers and API versions, so that a ping doesn't wait for the engine.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use axum::{body::Body, response::Response};
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};
use tracing::debug;

use super::{
    client::{Connection, EngineClient, EngineUnreachable, IfDown},
    json::BufferedJson,
    negotiation::Negotiation,
};
use crate::http::version::{self, ApiVersion, VersionRange};

const API_VERSION: HeaderName = HeaderName::from_static("api-version");
/// The engine's ping headers that are passed to clients. `Swarm` comes from the cluster.
const PING_HEADERS: [HeaderName; 5] = [
    API_VERSION,
    HeaderName::from_static("builder-version"),
    HeaderName::from_static("docker-experimental"),
    HeaderName::from_static("ostype"),
    header::SERVER,
];
/// Headers that appear in every engine response and change when the engine is upgraded.
const VERSION_HEADERS: [HeaderName; 2] = [API_VERSION, header::SERVER];
/// How long pings wait for the engine's first response after the daemon starts.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the first ping after an engine restart waits for the engine's versions.
const RESTART_TIMEOUT: Duration = Duration::from_millis(500);
/// Retry interval while the engine isn't responding.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The engine's cached headers and versions.
pub(super) struct EngineInfoCache {
    headers: watch::Sender<HeaderMap>,
    pub(super) versions: Negotiation,
    /// True while `versions` describes the engine that is running.
    is_current: AtomicBool,
    is_outdated: Notify,
    /// True from when the engine exits until the restarted engine's version has been queried.
    has_ended: watch::Sender<bool>,
    /// The deadline for [`FIRST_RESPONSE_TIMEOUT`], measured from the first ping.
    first_response_until: Mutex<Option<Instant>>,
}

impl EngineInfoCache {
    /// Creates an empty cache. `versions` is updated once the engine responds.
    pub(super) fn new(versions: Negotiation) -> EngineInfoCache {
        EngineInfoCache {
            headers: watch::Sender::default(),
            versions,
            is_current: AtomicBool::new(false),
            is_outdated: Notify::new(),
            has_ended: watch::Sender::default(),
            first_response_until: Mutex::new(None),
        }
    }

    /// Returns the ping headers. Until the engine has responded, only the API version is known.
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
            let until = Instant::now() + FIRST_RESPONSE_TIMEOUT;
            let until = *self.first_response_until.lock().get_or_insert(until);
            // On timeout, continue without the headers, as if the engine were down.
            let _ = timeout_at(until, headers.wait_for(|headers| !headers.is_empty())).await;
        }
        let mut known = headers.borrow().clone();
        let newest = self.versions.announce().newest;
        if let Ok(newest) = HeaderValue::try_from(newest.to_string()) {
            known.insert(API_VERSION, newest);
        }
        known
    }

    /// Changes the request's API version to one that the running engine supports, if necessary.
    ///
    /// # Errors
    /// Returns [`EngineUnreachable`] if the engine's versions are unknown and it is unreachable.
    pub(super) async fn adapt(
        &self,
        engine: &EngineClient,
        request: &mut Request<Body>,
        if_down: IfDown,
    ) -> Result<(), EngineUnreachable> {
        let has_version = version::split(request.uri().path()).is_some();
        if has_version && !self.is_current.load(Ordering::Relaxed) {
            // Boxed because this future is large and rarely needed.
            Box::pin(self.ask(engine, if_down)).await?;
            // Wake `follow` so that it watches this engine.
            self.is_outdated.notify_one();
        }
        if let Some(uri) = self.versions.translate(request.uri()) {
            *request.uri_mut() = uri;
        }
        Ok(())
    }

    /// Sends a client's request to the engine and checks the response for a version change.
    ///
    /// # Errors
    /// Returns [`EngineUnreachable`] if the engine is unreachable or closes the connection.
    pub(super) async fn send(
        &self,
        engine: &EngineClient,
        mut request: Request<Body>,
        if_down: IfDown,
    ) -> Result<(Response, Connection), EngineUnreachable> {
        self.adapt(engine, &mut request, if_down).await?;
        let response = engine.send(request, if_down).await?;
        self.compare(response.0.headers());
        Ok(response)
    }

    /// Marks the cache as outdated if a response shows that the engine's version changed.
    fn compare(&self, response: &HeaderMap) {
        let known = self.headers.borrow();
        let differs = |name| response.contains_key(name) && response.get(name) != known.get(name);
        if VERSION_HEADERS.iter().any(differs) {
            self.is_outdated.notify_one();
        }
    }

    /// Queries the engine now and again whenever it changes. Never returns.
    pub(super) async fn follow(&self, engine: &EngineClient) {
        loop {
            let asked = self.ask(engine, IfDown::Fail).await;
            let asked =
                asked.inspect_err(|error| debug!(%error, "failed to query the Docker Engine"));
            let has_responded = asked.unwrap_or(false);
            self.is_current.store(has_responded, Ordering::Relaxed);
            self.has_ended.send_replace(false);
            if !has_responded {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            tokio::select! {
                () = self.is_outdated.notified() => {}
                () = engine.wait_for_exit() => {
                    // Wait for a client request first, since querying the engine would make systemd
                    // start it.
                    self.is_current.store(false, Ordering::Relaxed);
                    self.has_ended.send_replace(true);
                    self.is_outdated.notified().await;
                }
            }
        }
    }

    /// Reads the engine's headers and versions. Returns false if its responses don't have them.
    async fn ask(&self, engine: &EngineClient, if_down: IfDown) -> Result<bool, EngineUnreachable> {
        let get = |path: &'static str| {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = http::Uri::from_static(path);
            engine.send(request, if_down)
        };
        let ping = get("/_ping").await?.0.into_parts().0;
        // An authorization plugin may deny requests, but every response has an `Api-Version`
        // header.
        let in_header = ping.headers.get(API_VERSION).and_then(|newest| {
            Some(VersionRange {
                oldest: ApiVersion::MIN,
                newest: ApiVersion::parse(newest.to_str().ok()?),
            })
        });
        let (versions, _connection) = get("/version").await?;
        let Some(versions) = read_version_range(versions).await.or(in_header) else {
            return Ok(false);
        };
        self.versions.set_engine(versions).await;
        let named = |name: HeaderName| Some((name.clone(), ping.headers.get(name)?.clone()));
        let headers = PING_HEADERS.into_iter().filter_map(named).collect();
        self.headers.send_replace(headers);
        self.is_current.store(true, Ordering::Relaxed);
        Ok(true)
    }
}

async fn read_version_range(response: Response) -> Option<VersionRange> {
    let value = BufferedJson::read(response).await.ok()?.value;
    let version = |field: &str| Some(ApiVersion::parse(value.get(field)?.as_str()?));
    Some(VersionRange {
        oldest: version("MinAPIVersion")?,
        newest: version("ApiVersion")?,
    })
}
