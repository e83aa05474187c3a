//! Keeps certificate orders below a CA's rate limits.
//!
//! The leader commits an order before it contacts the CA, and again before it asks for the
//! certificate. Every limit is derived from those records, so it holds across leaders, and across
//! secrets and sources that are removed and created again. An order with an unknown outcome counts
//! as a failed validation or as a certificate, depending on how far it got.

use super::CertificateRequest;
use crate::{
    Refusal, State,
    objects::{
        AcmeCertificate, AcmeSource, CertificateOrder, RecordOrder, SourceCause,
        certificate_order::Stage, command::Op,
    },
    state::replay_levels::RELEASE_0_4_LEVEL,
};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const WEEK: i64 = 7 * 24 * HOUR;

/// The delays after consecutive failures. The last one repeats.
const RETRY_SECS: [i64; 7] = [
    2 * MINUTE,
    15 * MINUTE,
    30 * MINUTE,
    HOUR,
    2 * HOUR,
    4 * HOUR,
    6 * HOUR,
];
/// Let's Encrypt allows 5 failed validations per name. An order stops at its first failure.
const MAX_FAILURES_PER_HOUR: usize = 4;
/// Let's Encrypt allows 5 certificates for the same names.
const DEFAULT_WEEKLY_LIMIT: u32 = 4;
/// Reserves two of the four weekly certificates in case a CA always suggests immediate renewal.
const MAX_SUGGESTED_PER_WEEK: usize = 2;
/// Let's Encrypt allows 300 orders per account.
const MAX_ORDERS_PER_3_HOURS: usize = 250;
/// A stack that keeps asking for new names must not block the renewals of other stacks.
const MAX_FIRST_ORDERS_PER_3_HOURS: usize = 200;

/// Why a certificate is ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderPurpose {
    /// The secret has no certificate, or its certificate is old.
    Needed,
    /// The CA suggests an early renewal.
    Suggested,
    /// A user is asking, probably after fixing something, so earlier failures cause no delay.
    Requested,
    /// A user is asking, but only the CA's suggestion makes the certificate due.
    SuggestedAndRequested,
}

/// The rule that delays an order. The text explains it to the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum OrderLimit {
    #[error("the next automatic attempt is at")]
    Backoff,
    #[error("the CA allows the next attempt at")]
    RetryAfter,
    #[error("to stay below the CA's limit on failed validations, new orders are blocked until")]
    Failures,
    #[error(
        "to stay below the CA's limit on certificates for the same names, new orders are blocked \
         until"
    )]
    Certificates,
    #[error(
        "the CA suggests an early renewal, possibly because it revoked the certificate, and the \
         leader will renew at"
    )]
    Suggestions,
    #[error("to stay below the CA's limit on orders, new orders are blocked until")]
    Orders,
}

/// The reason that a certificate can't be ordered yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderDelay {
    /// In seconds since the Unix epoch.
    pub until: i64,
    /// The rule that delays the order the longest.
    pub limit: OrderLimit,
    /// Why the previous order for these names failed, if it did.
    pub failure: Option<(SourceCause, String)>,
}

impl AcmeSource {
    /// Returns the maximum number of certificates for the same names in a week.
    pub fn certificates_per_week(&self) -> u32 {
        match self.weekly_limit {
            0 => DEFAULT_WEEKLY_LIMIT,
            limit => limit,
        }
    }
}

impl CertificateOrder {
    /// Returns the command that stores this order.
    pub fn to_op(&self) -> Op {
        let order = Some(self.clone());
        Op::RecordOrder(RecordOrder { order })
    }

    fn is_complete(&self) -> bool {
        self.stage() == Stage::Complete
    }

    /// A wildcard is validated as its base name.
    fn may_have_failed(&self, name: &str) -> bool {
        let is_same =
            |other: &String| other.trim_start_matches("*.") == name.trim_start_matches("*.");
        let suspects = self
            .failed_name
            .as_ref()
            .map_or(&*self.names, std::slice::from_ref);
        self.stage() == Stage::Validating && suspects.iter().any(is_same)
    }

    /// Shortens a period to a share of the certificate's lifetime. CAs that issue short-lived
    /// certificates expect frequent orders.
    fn scaled(&self, secs: i64, parts: i64) -> i64 {
        match self.lifetime_secs {
            ..=0 => secs,
            lifetime => secs.min(lifetime / parts),
        }
    }
}

/// Returns the earliest time at which fewer than `limit` of the given periods are still running.
fn below(limit: usize, ends: impl Iterator<Item = i64>) -> i64 {
    let mut ends: Vec<_> = ends.collect();
    ends.sort_unstable();
    ends.into_iter().nth_back(limit - 1).unwrap_or(0)
}

impl State {
    /// Returns the first record of an order, or the reason that the order must wait. The record
    /// must be committed before this is called again. `lifetime_secs` describes the certificate
    /// that is being replaced, or is 0.
    ///
    /// # Errors
    /// See [`OrderDelay`].
    pub fn plan_order(
        &self,
        (source, request): (&str, &CertificateRequest),
        purpose: OrderPurpose,
        lifetime_secs: i64,
        now: i64,
    ) -> Result<CertificateOrder, OrderDelay> {
        // An order from a leader whose clock was far ahead must not block the others until then.
        let all =
            self.sources.orders.iter().filter(|order| {
                order.directory == request.directory && order.updated_at <= now + HOUR
            });
        let same = all.clone().filter(|order| order.names == request.names);
        let own = same.clone().filter(|order| order.source == source);
        let failed = own.rev().take_while(|order| !order.is_complete());
        let retry_at = same.clone().map(|order| order.retry_at).max();
        let last_failed = failed.clone().next();
        let backoff = last_failed
            .filter(|_| matches!(purpose, OrderPurpose::Needed | OrderPurpose::Suggested))
            .map(|order| {
                let step = RETRY_SECS[failed.count().min(RETRY_SECS.len()) - 1];
                order.updated_at + order.scaled(step, 12)
            });
        let failures = request.names.iter().map(|name| {
            let failed = all.clone().filter(|order| order.may_have_failed(name));
            below(
                MAX_FAILURES_PER_HOUR,
                failed.map(|order| order.updated_at + HOUR),
            )
        });
        let settings = self.source(source).and_then(|it| it.acme.as_deref());
        let weekly_limit = settings.map_or(DEFAULT_WEEKLY_LIMIT, AcmeSource::certificates_per_week);
        let (max_certificates, certificates) = match purpose {
            OrderPurpose::Suggested | OrderPurpose::SuggestedAndRequested => (
                MAX_SUGGESTED_PER_WEEK.min(weekly_limit as usize),
                OrderLimit::Suggestions,
            ),
            OrderPurpose::Needed | OrderPurpose::Requested => {
                (weekly_limit as usize, OrderLimit::Certificates)
            }
        };
        let issued = same.filter(|order| order.stage() != Stage::Validating);
        let issued = issued.map(|order| order.updated_at + order.scaled(WEEK, 1));
        let orders = all
            .clone()
            .map(|order| order.updated_at + order.scaled(3 * HOUR, 1));
        let max_orders = match lifetime_secs {
            0 => MAX_FIRST_ORDERS_PER_3_HOURS,
            _ => MAX_ORDERS_PER_3_HOURS,
        };
        let delays = [
            (backoff.unwrap_or(0), OrderLimit::Backoff),
            (retry_at.unwrap_or(0), OrderLimit::RetryAfter),
            (failures.max().unwrap_or(0), OrderLimit::Failures),
            (below(max_certificates, issued), certificates),
            (below(max_orders, orders), OrderLimit::Orders),
        ];
        match delays.into_iter().max_by_key(|(until, _)| *until) {
            Some((until, limit)) if until > now => Err(OrderDelay {
                until,
                limit,
                failure: last_failed.map(|order| match order.error.as_str() {
                    "" => (
                        SourceCause::Interrupted,
                        "the last order was interrupted".to_owned(),
                    ),
                    error => (order.cause(), error.to_owned()),
                }),
            }),
            _ => Ok(CertificateOrder {
                id: self.version(),
                source: source.to_owned(),
                directory: request.directory.clone(),
                names: request.names.clone(),
                updated_at: now,
                lifetime_secs,
                ..CertificateOrder::default()
            }),
        }
    }

    /// Returns true if an order to replace a certificate didn't complete. The certificate then
    /// stays due, even if only a user's request or the CA's suggestion started that order.
    pub fn is_being_replaced(&self, certificate: &AcmeCertificate) -> bool {
        let id = certificate.id();
        let mut unfinished = self
            .sources
            .orders
            .iter()
            .filter(|order| !order.is_complete());
        unfinished.any(|order| order.replaces == id && order.names == certificate.names)
    }

    pub(crate) fn record_order(&mut self, op: RecordOrder) -> Result<(), Refusal> {
        self.require_level(RELEASE_0_4_LEVEL, "an ACME source")?;
        let new = op.order.ok_or(Refusal::missing("order"))?;
        let oldest = new.updated_at.saturating_sub(WEEK);
        (self.sources.orders).retain(|order| order.id != new.id && order.updated_at > oldest);
        self.sources.orders.push(new);
        Ok(())
    }
}
