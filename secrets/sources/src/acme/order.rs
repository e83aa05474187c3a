//! One order, in two steps: prove control of the names, and then get the certificate.

use std::time::Duration;

use http::StatusCode;
use instant_acme::{Error, Identifier, NewOrder, Order, OrderStatus};
use time::OffsetDateTime;
use tokio::time::{Instant, sleep, timeout};
use waxseal_ca::{
    Clock,
    x509::server::{ServerCertificate, ServerKey},
};

use super::{
    Account, Acme, DnsProgram, certificate_id,
    challenges::Challenges,
    classify, explain, failure, reason,
    retry::{Stake, Step},
};
use crate::{Cause, FetchError};

/// Time limit for the validation, and again for the issuance. Some CAs need minutes.
const STEP_TIMEOUT: Duration = Duration::from_mins(10);
/// Time limit for a busy CA to accept a new order.
const START_TIMEOUT: Duration = Duration::from_mins(2);
/// How long an order can still look ready after a failed request that did cause an issuance.
const MAX_STATUS_LAG: Duration = Duration::from_mins(2);
/// How often the CA may reject the request for the certificate, not counting temporary errors.
const MAX_FINALIZATIONS: usize = 3;
/// With a larger difference, the leader would reject the certificate or renew it at the wrong time.
const MAX_CLOCK_SKEW: time::Duration = time::Duration::HOUR;

/// An order whose names the CA has validated.
pub struct ValidatedOrder<'a> {
    acme: &'a Acme,
    order: Order,
    names: &'a [String],
}

/// Why an order failed, and what that means for the CA's rate limits.
#[derive(Clone, Debug)]
pub struct OrderError {
    /// The reason.
    pub error: FetchError,
    /// The delay that the CA asked for.
    pub retry_after: Option<Duration>,
    /// False if the CA definitely didn't issue a certificate.
    pub may_be_issued: bool,
    /// The name whose validation may have failed, or an empty string.
    pub failed_name: String,
}

impl From<FetchError> for OrderError {
    fn from(error: FetchError) -> OrderError {
        OrderError {
            error,
            retry_after: None,
            may_be_issued: false,
            failed_name: String::new(),
        }
    }
}

impl Acme {
    /// Starts an order, and has the CA validate its names through HTTP, or through DNS if there is
    /// a program. `replaces` is the renewal ID of the previous certificate, or is empty.
    ///
    /// # Errors
    /// Fails at the first name that the CA can't validate, so one order causes at most one failed
    /// validation.
    pub async fn validate<'a>(
        &'a self,
        account: &Account,
        names: &'a [String],
        replaces: &str,
        dns: Option<DnsProgram<'_>>,
        clock: &dyn Clock,
    ) -> Result<ValidatedOrder<'a>, OrderError> {
        let mut challenges = Challenges::new(dns);
        let limit = STEP_TIMEOUT + dns.map_or(Duration::ZERO, |dns| dns.wait);
        let validating = async {
            let step = Step::new(&self.0, Stake::Nothing, START_TIMEOUT);
            let mut order = loop {
                let started = self.start(account, names, replaces, clock).await;
                if let Some(order) = step.settle(started.map(Some)).await? {
                    break order;
                }
            };
            let step = Step::new(&self.0, Stake::Order, STEP_TIMEOUT);
            loop {
                let prepared = challenges.prepare(&mut order, names).await;
                if step.settle(prepared.map(Some)).await?.is_some() {
                    break;
                }
            }
            let step = Step::new(&self.0, Stake::Order, STEP_TIMEOUT);
            loop {
                let poll = async {
                    let is_valid = challenges.advance(&mut order, &self.0).await?;
                    let is_done = is_valid && order.refresh().await?.status != OrderStatus::Pending;
                    Ok(is_done.then_some(()))
                };
                if step.settle(poll.await).await?.is_some() {
                    return Ok(order);
                }
            }
        };
        let result = timeout(limit, validating).await;
        let result = result.unwrap_or_else(|_| {
            Err(challenges.failure(Cause::UnknownRefusal, "it didn't finish in time"))
        });
        challenges.clean_up().await;
        let order = result.map_err(|error| OrderError {
            failed_name: challenges.last_started(),
            ..self.order_error(error, false)
        })?;
        Ok(ValidatedOrder {
            acme: self,
            order,
            names,
        })
    }

    async fn start(
        &self,
        account: &Account,
        names: &[String],
        replaces: &str,
        clock: &dyn Clock,
    ) -> Result<Order, Error> {
        let account = self.open(account).await?;
        let skew = self
            .0
            .last_response()
            .date
            .map(|date| OffsetDateTime::from(date) - clock.now());
        if skew.is_some_and(|skew| skew.abs() > MAX_CLOCK_SKEW) {
            return Err(failure(
                Cause::ClockSkew,
                "the leader's clock differs from the CA's by more than an hour".to_owned(),
            ));
        }
        let names: Vec<_> = names.iter().cloned().map(Identifier::Dns).collect();
        if let Some(id) = certificate_id(replaces) {
            // The CA may not support `replaces`, or may reject it after a lost order or a new
            // account.
            match account.new_order(&NewOrder::new(&names).replaces(id)).await {
                Err(error) if self.is_busy() => return Err(error),
                Err(_) => {}
                order => return order,
            }
        }
        match account.new_order(&NewOrder::new(&names)).await {
            Err(Error::Api(problem))
                if self.is_unauthorized() && classify(&problem) == Cause::UnknownRefusal =>
            {
                let message = format!("the CA rejected the account: {}", reason(&problem));
                Err(failure(Cause::AccountRejected, message))
            }
            result => result,
        }
    }

    /// Status 500 alone doesn't count, because Pebble sends it for an unknown value of `replaces`.
    fn is_busy(&self) -> bool {
        let last = self.0.last_response();
        let busy = [
            StatusCode::TOO_MANY_REQUESTS,
            StatusCode::SERVICE_UNAVAILABLE,
        ];
        busy.contains(&last.status) || last.retry_after.is_some()
    }

    fn order_error(&self, error: Error, may_be_issued: bool) -> OrderError {
        let last = self.0.last_response();
        OrderError {
            error: explain(error),
            retry_after: last.retry_after.filter(|_| !last.status.is_success()),
            may_be_issued,
            failed_name: String::new(),
        }
    }
}

impl ValidatedOrder<'_> {
    /// Generates a key, and gets and checks its certificate.
    ///
    /// # Errors
    /// See [`OrderError`].
    pub async fn issue(mut self, clock: &dyn Clock) -> Result<ServerCertificate, OrderError> {
        let key = ServerKey::generate(self.names).and_then(|key| Ok((key.request_der()?, key)));
        let (request, key) =
            key.map_err(|error| FetchError::new(Cause::Unclassified, error.to_string()))?;
        let chain = timeout(STEP_TIMEOUT, self.finalize(&request)).await;
        let chain = chain.unwrap_or_else(|_| {
            let error = failure(
                Cause::UnknownRefusal,
                "the CA didn't send the certificate in time".to_owned(),
            );
            Err(self.acme.order_error(error, true))
        })?;
        key.accept(chain.as_bytes(), clock.now()).map_err(|error| {
            self.acme.order_error(
                failure(
                    Cause::UnknownRefusal,
                    format!("the CA's certificate can't be used: {error}"),
                ),
                true,
            )
        })
    }

    /// Giving up would lose a certificate that counts toward the CA's limits, so this continues
    /// through an outage. Only the order's status shows whether a failed request had an effect.
    async fn finalize(&mut self, request: &[u8]) -> Result<String, OrderError> {
        let acme = self.acme;
        let step = Step::new(&acme.0, Stake::Certificate, STEP_TIMEOUT);
        // Leave time for the issuance, or for finding out that there was none.
        let requests = Step::new(&acme.0, Stake::Order, STEP_TIMEOUT / 2);
        let (mut is_accepted, mut rejection, mut attempts_left) = (false, None, MAX_FINALIZATIONS);
        let mut uncertain_until = Instant::now();
        loop {
            let status = self.order.refresh().await.map(|state| state.status);
            let result = match status {
                Ok(OrderStatus::Invalid) => {
                    let problem = self.order.state().error.as_ref();
                    let reason = problem.map_or("it gave no reason".to_owned(), reason);
                    let cause = problem.map_or(Cause::UnknownRefusal, classify);
                    let error = FetchError::new(
                        cause,
                        format!("the CA declined to issue the certificate: {reason}"),
                    );
                    return Err(rejection.unwrap_or(error.into()));
                }
                Ok(OrderStatus::Ready)
                    if attempts_left == 0 && Instant::now() < uncertain_until =>
                {
                    Ok(None)
                }
                Ok(OrderStatus::Ready) if !is_accepted => {
                    if let Some(last) = rejection.take_if(|_| attempts_left == 0) {
                        return Err(last);
                    }
                    let Err(error) = self.order.finalize_csr(request).await else {
                        is_accepted = true;
                        continue;
                    };
                    if !acme.0.last_response().status.is_client_error() {
                        uncertain_until = Instant::now() + MAX_STATUS_LAG;
                    }
                    let delay = requests.retry_delay(&error);
                    let error = acme.order_error(error, false);
                    attempts_left = match (error.retry_after, delay) {
                        (_, Some(_)) => attempts_left,
                        (None, None) => attempts_left - 1,
                        (Some(_), None) => 0,
                    };
                    rejection = Some(error);
                    sleep(delay.unwrap_or_default()).await;
                    continue;
                }
                Ok(OrderStatus::Valid) => self.order.certificate().await,
                other => other.map(|_| None),
            };
            let settled = step.settle(result).await;
            if let Some(chain) = settled.map_err(|error| acme.order_error(error, true))? {
                return Ok(chain);
            }
        }
    }
}
