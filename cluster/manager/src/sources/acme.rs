//! One refresh of the secrets that share a certificate from an ACME CA.
//!
//! `waxseal_cluster::sources` decides when a certificate is due and when the CA may be asked.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::{
    sync::{Mutex as AsyncMutex, Semaphore},
    time::{Instant, sleep},
};
use waxseal_ca::skew::time_text;
use waxseal_cluster::{
    RELEASE_0_6_LEVEL, Refusal, State, current_version,
    objects::{
        AcmeCertificate, AcmeSource, CertificateOrder, ChangeVersions, Secret,
        certificate_order::Stage, refresh_report::Outcome,
    },
    sources::{
        CertificateRequest, Fetch, OrderDelay, OrderLimit, OrderPurpose, Renewal, StoredValue,
    },
};
use waxseal_sources::{
    Cause, FetchError, Programs,
    acme::{Account, Acme, DnsProgram, OrderError},
};

use super::{
    job::{Job, Results, Settled, prepare},
    schedule::Ending,
    stores::{MAX_READS, error, interrupted},
};
use crate::{context::Core, error::ProposeError};

/// How often to look at a proxy that is starting.
const START_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time to cache a renewal window, even if the CA requests a shorter interval.
const MIN_SUGGESTION_TIME: Duration = Duration::from_secs(60);
/// When to ask again if the CA gave no suggestion.
const NO_SUGGESTION_TIME: Duration = Duration::from_hours(1);
/// Maximum number of attempts to store a certificate while its secret keeps changing.
const MAX_STORE_ATTEMPTS: usize = 10;
/// How long to keep a certificate while the disk is full, and how often to try to store it.
const STORE_TIMEOUT: Duration = Duration::from_mins(10);
const STORE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Certificates {
    core: Arc<Core>,
    programs: Programs,
    /// Refreshes for the same names take turns, so that a request never duplicates a running order.
    turns: Mutex<BTreeMap<CertificateRequest, Arc<AsyncMutex<Recent>>>>,
    /// Held from checking the rate limits until the new order is committed.
    starting: AsyncMutex<()>,
    /// Limits the concurrent refreshes of each source, so that a slow CA delays only its own
    /// secrets.
    running: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

/// What this leader has learned about one set of names.
#[derive(Default)]
struct Recent {
    /// When and why each source's last order failed, if it did.
    failures: BTreeMap<String, (Instant, FetchError)>,
    /// The CA's renewal window for each renewal ID, and when to ask again.
    windows: BTreeMap<String, (Option<Range<i64>>, Instant)>,
}

/// The secrets that may get the certificate, and the settings that apply right now.
struct Wanted {
    secrets: Vec<Arc<Secret>>,
    source: Box<AcmeSource>,
    /// The certificate to replace, or `None` if one of the secrets doesn't have any.
    oldest: Option<AcmeCertificate>,
    /// The earliest [`State::override_deadline`], or the end of time.
    deadline: i64,
}

impl Certificates {
    pub(super) fn new(core: Arc<Core>, programs: Programs) -> Certificates {
        Certificates {
            core,
            programs,
            turns: Mutex::default(),
            starting: AsyncMutex::default(),
            running: Mutex::default(),
        }
    }

    /// Orders a certificate if one is due or forced, and returns the result for each secret.
    pub(super) async fn renew(
        &self,
        job: &Job,
        fetch: &Fetch,
        secrets: &[Arc<Secret>],
        ending: &mut Ending,
    ) -> Results {
        let result = self.order_if_due(job, fetch, secrets, ending).await;
        self.core.read(|state| {
            let settled = secrets.iter().map(|before| {
                (
                    before.id.clone(),
                    result.clone().and_then(|()| outcome(state, before)),
                )
            });
            settled.collect()
        })
    }

    async fn order_if_due(
        &self,
        job: &Job,
        fetch: &Fetch,
        before: &[Arc<Secret>],
        ending: &mut Ending,
    ) -> Result<(), FetchError> {
        // 1. Wait for any other order for these names. If it fails, that is this request's result.
        let (asked_at, first) = (Instant::now(), self.wanted(job)?);
        let request = first.source.request(&fetch.reference).map_err(failed)?;
        let turn = self.turn(&request);
        let mut recent = turn.lock().await;
        let source = job.group.driver.as_str();
        if let Some((failed_at, error)) = recent.failures.get(source)
            && *failed_at > asked_at
        {
            return Err(error.clone());
        }
        let _running = self.limit(source).acquire_owned().await;
        // 2. Decide whether an order is due.
        let wanted = self.wanted(job)?;
        let is_forced = wanted.oldest == first.oldest
            && before.iter().any(|secret| job.forced.contains(&secret.id));
        let mut purpose = OrderPurpose::Needed;
        if let Some(oldest) = &wanted.oldest
            && !is_forced
            && !self.core.read(|state| state.is_being_replaced(oldest))
        {
            let interval = Duration::from_secs(fetch.source.refresh_secs);
            recent
                .windows
                .retain(|_, (_, until)| job.is_scheduled && *until > asked_at);
            let (window, until) = recent.window(&wanted.source, oldest, interval).await;
            match oldest.renewal(window.as_ref(), self.now()) {
                _ if wanted.deadline <= self.now() => {}
                Renewal::Due(due) => purpose = due,
                Renewal::At(due) => {
                    let due = due.min(wanted.deadline);
                    ending.changes_in = Some(self.time_until(due).min(until - Instant::now()));
                    return Ok(());
                }
            }
        }
        let purpose = match purpose {
            _ if job.is_scheduled => purpose,
            OrderPurpose::Suggested => OrderPurpose::SuggestedAndRequested,
            _ => OrderPurpose::Requested,
        };
        // 3. Give a new proxy time to start, unless the order would have to wait anyway.
        let lifetime = wanted
            .oldest
            .as_ref()
            .map_or(0, AcmeCertificate::lifetime_secs);
        let plan = |purpose| {
            self.core
                .read(|state| state.plan_order((source, &request), purpose, lifetime, self.now()))
        };
        let is_starting = |secret: &Arc<Secret>| {
            self.core.read(|state| {
                state.secret(&secret.id).is_some() && state.is_proxy_starting(secret, self.now())
            })
        };
        while wanted.source.dns_program.is_empty()
            && !(is_forced && wanted.oldest.is_some())
            && wanted.secrets.iter().any(is_starting)
            && plan(purpose).is_ok()
        {
            sleep(START_INTERVAL).await;
        }
        // 4. Commit the order before the CA sees it.
        let (starting, wanted) = (self.starting.lock().await, self.wanted(job)?);
        let mut order = plan(purpose).map_err(|delay| {
            ending.changes_in = Some(self.time_until(delay.until));
            delay_error(delay, recent.failures.get(source).map(|(_, error)| error))
        })?;
        order.replaces = wanted
            .oldest
            .as_ref()
            .map(AcmeCertificate::id)
            .unwrap_or_default();
        self.record(&mut order).await?;
        drop(starting);
        // 5. Run the order, and commit its result.
        let result = self.run(job, &wanted, &mut order).await;
        if let Err(failure) = &result {
            order.error.clone_from(&failure.error.message);
            if self.core.read(State::feature_level) >= RELEASE_0_6_LEVEL {
                order.set_cause(failure.error.cause);
            }
            // If the CA reported a name that isn't in the order, any name may have failed.
            let name = &failure.failed_name;
            order.failed_name =
                (name.is_empty() || order.names.contains(name)).then(|| name.clone());
            order.retry_at = failure.retry_after.map_or(0, |delay| {
                self.now().saturating_add_unsigned(delay.as_secs() + 1)
            });
            if !failure.may_be_issued {
                order.set_stage(Stage::Validating);
            }
        }
        // Without this record, the order counts as interrupted, which only delays the next one.
        let _ = self.record(&mut order).await;
        let result = result.map_err(|failure| match plan(OrderPurpose::Needed) {
            Err(delay) => delay_error(delay, Some(&failure.error)),
            Ok(_) => failure.error,
        });
        match result.clone() {
            Err(error) => recent
                .failures
                .insert(source.to_owned(), (Instant::now(), error)),
            Ok(()) => recent.failures.remove(source),
        };
        result
    }

    async fn run(
        &self,
        job: &Job,
        wanted: &Wanted,
        order: &mut CertificateOrder,
    ) -> Result<(), OrderError> {
        let (source, names, clock) = (&wanted.source, order.names.clone(), &*self.core.clock);
        tracing::info!(source = %job.group.driver, names = %names.join(","), "ordering a certificate");
        let (acme, account) = connect(source)?;
        let dns = (!source.dns_program.is_empty()).then(|| DnsProgram {
            programs: &self.programs,
            name: &source.dns_program,
            wait: Duration::from_secs(source.dns_wait_secs),
        });
        let replaces = wanted
            .oldest
            .as_ref()
            .map_or("", |oldest| &oldest.renewal_id);
        let validated = acme
            .validate(&account, &names, replaces, dns, clock)
            .await?;
        // The secret or its grant may be gone by now, and a former leader can't commit.
        self.wanted(job)?;
        order.set_stage(Stage::Issuing);
        self.record(order).await?;
        let issued = validated.issue(clock).await?;
        let certificate = AcmeCertificate {
            directory: order.directory.clone(),
            names,
            renewal_id: issued.renewal_id,
            start: issued.lifetime.not_before.unix_timestamp().max(self.now()),
            not_after: issued.lifetime.not_after.unix_timestamp(),
            version: 0,
        };
        order.lifetime_secs = certificate.lifetime_secs();
        let value = StoredValue {
            certificate: Some(Box::new(certificate)),
            ..issued.file.into()
        };
        self.store(job, &value).await.map_err(|error| OrderError {
            may_be_issued: true,
            ..error.into()
        })?;
        order.set_stage(Stage::Complete);
        Ok(())
    }

    async fn store(&self, job: &Job, value: &StoredValue) -> Result<(), FetchError> {
        let (mut attempts, started) = (1, Instant::now());
        loop {
            let secrets = self.wanted(job)?.secrets;
            let changes = self.core.read(|state| {
                secrets
                    .iter()
                    .map(|secret| state.supply(secret, value, false))
                    .collect::<Result<_, _>>()
            });
            let op = ChangeVersions {
                changes: changes.map_err(failed)?,
                ..ChangeVersions::default()
            };
            match job.propose(&self.core, op).await {
                Ok(_) => return Ok(()),
                Err(ProposeError::Refused(Refusal::Stale | Refusal::NotFound { .. }))
                    if attempts < MAX_STORE_ATTEMPTS =>
                {
                    attempts += 1
                }
                Err(ProposeError::NoSpace { .. }) if started.elapsed() < STORE_TIMEOUT => {
                    sleep(STORE_INTERVAL).await;
                }
                Err(cause) => {
                    return Err(error(&format!("failed to store the certificate: {cause}")));
                }
            }
        }
    }

    /// Reads the group again, because a deploy may have replaced its secrets during an order.
    fn wanted(&self, job: &Job) -> Result<Wanted, FetchError> {
        self.core.read(|state| {
            let members = state
                .refresh_groups()
                .remove(&job.group)
                .unwrap_or_default();
            let ids = members.iter().map(|secret| secret.id.clone()).collect();
            let (secrets, fetch, denied) = prepare(state, &Job { ids, ..job.clone() });
            let Some(source) = fetch.and_then(|fetch| fetch.source.acme.clone()) else {
                let denial = denied.into_iter().find_map(|(_, result)| result.err());
                return Err(denial.unwrap_or_else(|| {
                    interrupted("the secret was removed or changed during the order")
                }));
            };
            let issued = secrets
                .iter()
                .map(|secret| state.issued_certificate(secret));
            let oldest = issued.min_by_key(|issued| issued.map(|issued| issued.not_after));
            let oldest = oldest.flatten().cloned();
            let deadlines = secrets
                .iter()
                .filter_map(|secret| state.override_deadline(secret));
            Ok(Wanted {
                deadline: deadlines.min().unwrap_or(i64::MAX),
                secrets,
                source,
                oldest,
            })
        })
    }

    fn limit(&self, source: &str) -> Arc<Semaphore> {
        let mut running = self.running.lock();
        running.retain(|_, limit| Arc::strong_count(limit) > 1);
        let limit = running.entry(source.to_owned());
        Arc::clone(limit.or_insert_with(|| Arc::new(Semaphore::new(MAX_READS))))
    }

    fn turn(&self, request: &CertificateRequest) -> Arc<AsyncMutex<Recent>> {
        let mut turns = self.turns.lock();
        if !turns.contains_key(request) {
            // Forget the names that no secret and no running refresh needs.
            let wanted: Vec<_> = self.core.read(|state| {
                let origins = state.secrets_with_origin();
                origins
                    .filter_map(|(_, origin)| state.certificate_request(origin))
                    .collect()
            });
            turns.retain(|names, turn| Arc::strong_count(turn) > 1 || wanted.contains(names));
        }
        Arc::clone(turns.entry(request.clone()).or_default())
    }

    async fn record(&self, order: &mut CertificateOrder) -> Result<(), FetchError> {
        order.updated_at = self.now();
        let recorded = self.core.propose_as("sources", order.to_op()).await;
        recorded
            .map(drop)
            .map_err(|cause| error(&format!("failed to record the order: {cause}")))
    }

    fn now(&self) -> i64 {
        self.core.clock.now().unix_timestamp()
    }

    fn time_until(&self, time: i64) -> Duration {
        Duration::from_secs(time.saturating_sub(self.now()).try_into().unwrap_or(0))
    }
}

impl Recent {
    /// Returns the CA's renewal window, and when to ask again. That is within `interval`.
    async fn window(
        &mut self,
        source: &AcmeSource,
        certificate: &AcmeCertificate,
        interval: Duration,
    ) -> (Option<Range<i64>>, Instant) {
        let id = &certificate.renewal_id;
        if let Some(known) = self.windows.get(id) {
            return known.clone();
        }
        let suggestion = match connect(source) {
            Ok((acme, account)) => acme.suggestion(&account, id).await,
            Err(_) => None,
        };
        let valid_for = suggestion
            .as_ref()
            .map_or(interval.min(NO_SUGGESTION_TIME), |suggestion| {
                suggestion.valid_for.max(MIN_SUGGESTION_TIME).min(interval)
            });
        let known = (
            suggestion.map(|suggestion| suggestion.window),
            Instant::now() + valid_for,
        );
        self.windows.insert(id.clone(), known.clone());
        known
    }
}

fn connect(source: &AcmeSource) -> Result<(Acme, Account), FetchError> {
    let acme = Acme::new(&source.directory, &source.ca_cert).map_err(failed)?;
    let stored = source.account.clone().unwrap_or_default();
    Ok((acme, Account::new(&stored.url, &stored.key)))
}

/// A refresh succeeds only if the secret has got a certificate for its current names.
fn outcome(state: &State, before: &Secret) -> Settled {
    let secret = state.secret(&before.id);
    let issued = secret.and_then(|secret| Some((secret, state.issued_certificate(secret)?)));
    let (secret, issued) =
        issued.ok_or_else(|| interrupted("the secret was removed or changed during the order"))?;
    let version = current_version(secret.history.as_deref());
    let outcome = if issued.version != version {
        Outcome::Overridden
    } else if state.issued_certificate(before) != Some(issued) {
        Outcome::Updated
    } else {
        Outcome::Unchanged
    };
    Ok((outcome, version))
}

/// `last` is this leader's own copy of the failure, which has details for administrators.
fn delay_error(delay: OrderDelay, last: Option<&FetchError>) -> FetchError {
    let OrderDelay {
        until,
        limit,
        failure,
    } = delay;
    let until = OffsetDateTime::from_unix_timestamp(until)
        .map(time_text)
        .unwrap_or_default();
    let last = last.filter(|_| failure.is_some());
    let cause = match (limit, &failure) {
        (OrderLimit::Certificates, _) => Cause::WeeklyLimit,
        (OrderLimit::Suggestions, _) => Cause::EarlyRenewal,
        // Below feature level 19, an order doesn't store its cause.
        (_, Some((Cause::Unclassified, _))) => last.map_or(Cause::Unclassified, |last| last.cause),
        (_, Some((cause, _))) => *cause,
        (_, None) => Cause::OrderDelayed,
    };
    let failure = failure.map(|(_, text)| text + "; ").unwrap_or_default();
    FetchError {
        detail: last.map(|last| last.detail.clone()).unwrap_or_default(),
        ..FetchError::new(cause, format!("{failure}{limit} {until}"))
    }
}

fn failed(cause: impl ToString) -> FetchError {
    error(&cause.to_string())
}
