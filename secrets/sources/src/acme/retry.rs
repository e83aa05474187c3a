//! Decides whether and when to retry each request in an order.

use std::time::Duration;

use http::StatusCode;
use instant_acme::Error;
use tokio::time::{Instant, sleep};

use super::transport::{LastResponse, Transport};
use crate::FetchError;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// Some CAs ask for a day between polls, even if they finish within seconds.
const MAX_REQUESTED_INTERVAL: Duration = Duration::from_secs(60);

/// What would be lost by giving up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stake {
    /// The CA hasn't accepted the order. Repeating the request could create another one.
    Nothing,
    /// The order and its validations.
    Order,
    /// A certificate that counts toward the CA's limits.
    Certificate,
}

/// One step of an order, and its time limit.
pub(super) struct Step<'a> {
    transport: &'a Transport,
    stake: Stake,
    started: Instant,
    limit: Duration,
}

impl<'a> Step<'a> {
    pub(super) fn new(transport: &'a Transport, stake: Stake, limit: Duration) -> Step<'a> {
        Step {
            transport,
            stake,
            started: Instant::now(),
            limit,
        }
    }

    /// Returns the step's result if it has one. Otherwise, waits until the step should be repeated.
    pub(super) async fn settle<T>(
        &self,
        result: Result<Option<T>, Error>,
    ) -> Result<Option<T>, Error> {
        let pause = match result {
            Ok(Some(value)) => return Ok(Some(value)),
            Ok(None) => self.interval(),
            Err(error) => self.retry_delay(&error).ok_or(error)?,
        };
        sleep(pause).await;
        Ok(None)
    }

    /// Returns how long to wait after the last request failed, or `None` to give up.
    pub(super) fn retry_delay(&self, error: &Error) -> Option<Duration> {
        let (last, elapsed) = (self.transport.last_response(), self.started.elapsed());
        let fits = |delay: &Duration| elapsed + *delay < self.limit;
        let requested = last
            .retry_after
            .map(|delay| delay.max(self.usual_interval()));
        // A CA that limits the rate without naming a delay gets fewer and fewer requests.
        let is_limited = last.status == StatusCode::TOO_MANY_REQUESTS;
        let backoff = elapsed.clamp(MAX_POLL_INTERVAL, MAX_REQUESTED_INTERVAL);
        let requested = requested.or(is_limited.then_some(backoff));
        match self.stake {
            // Retry even after a malformed response, to avoid losing a certificate.
            Stake::Certificate if !matches!(error, Error::Api(_)) || is_temporary(error, last) => {
                Some(requested.filter(fits).unwrap_or(self.interval()))
            }
            _ if !is_temporary(error, last) => None,
            // Retry only if the CA reported that it's busy. The delay doubles to limit the number
            // of requests.
            Stake::Nothing => requested.map(|delay| delay.max(elapsed)).filter(fits),
            _ => Some(requested.unwrap_or(self.usual_interval())).filter(fits),
        }
    }

    fn usual_interval(&self) -> Duration {
        (self.started.elapsed() / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    fn interval(&self) -> Duration {
        let requested = self.transport.last_response().retry_after;
        (requested.unwrap_or_default()).clamp(self.usual_interval(), MAX_REQUESTED_INTERVAL)
    }
}

/// A CA may shed load, and a lagging replica may not know about a new order yet.
fn is_temporary(error: &Error, last: LastResponse) -> bool {
    match error {
        Error::Api(problem) => {
            problem.r#type.as_deref() == Some("urn:ietf:params:acme:error:badNonce")
                || last.status.is_server_error()
                || [StatusCode::NOT_FOUND, StatusCode::TOO_MANY_REQUESTS].contains(&last.status)
        }
        Error::Other(other) => other
            .downcast_ref()
            .is_some_and(|own: &FetchError| own.is_unavailable),
        _ => false,
    }
}
