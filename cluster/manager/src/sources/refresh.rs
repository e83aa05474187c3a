//! The leader's loop that refreshes secrets, rotates generated values, and erases retained ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    Change, Refusal, State, current_version,
    objects::{PurgeSecret, RefreshReport, Secret, Takeover, command::Op, refresh_report::Outcome},
    secret_name,
    sources::{GENERATE_DRIVER, Group, Reports, SourceHealth, StoredValue},
    timestamp, version_of,
};
use waxseal_raft::ticks::until_tick;
use waxseal_secrets::Kind;
use waxseal_sources::FetchError;
use waxseal_wire::waxseal::RefreshSecretsRequest;

use super::{
    acme::Certificates,
    clock::ClockGuard,
    job::{Job, Results, Settled, compare, prepare},
    schedule::{Ending, Schedule, Settings},
    stores::{MAX_READS, Stores, Values, error, interrupted},
};
use crate::{
    context::{Core, component},
    error::ProposeError,
    leader_client::REFRESH_TIMEOUT,
    runner::{LeaderLoop, Pacing, StepError},
};

/// How often to look for changed secrets and for work that is due.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to compare a generated secret's schedule with the wall clock, which can jump.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of times that a value is fetched again because its secret changed meanwhile.
const MAX_ATTEMPTS: usize = 3;

pub(crate) struct Refresher {
    core: Arc<Core>,
    stores: Arc<Stores>,
    reports: Mutex<Reports>,
    clock: Mutex<ClockGuard>,
    certificates: Certificates,
    /// Canceled when this manager loses leadership.
    stopped: CancellationToken,
}

impl Refresher {
    pub(crate) fn new(
        core: Arc<Core>,
        stores: Arc<Stores>,
        stopped: CancellationToken,
    ) -> Refresher {
        let logged = core.read(|state| state.last_time().map_or(0, |at| at.seconds));
        Refresher {
            clock: Mutex::new(ClockGuard::new(logged, Instant::now())),
            certificates: Certificates::new(Arc::clone(&core), stores.programs.clone()),
            core,
            stores,
            reports: Mutex::default(),
            stopped,
        }
    }

    pub(crate) fn health(&self) -> BTreeMap<String, SourceHealth> {
        (self.core).read(|state| state.source_health(&self.reports.lock()))
    }

    /// Refreshes the groups of the requested secrets and reports on their members, or only reports
    /// on all secrets if none are requested. Returns `None` if leadership is lost.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        request: RefreshSecretsRequest,
    ) -> Option<Vec<RefreshReport>> {
        let (ids, actor) = (&request.secret_ids, request.actor.unwrap_or_default());
        if ids.is_empty() {
            return Some(self.reports.lock().values().cloned().collect());
        }
        let jobs: Vec<_> = self.core.read(|state| {
            let wanted = ids
                .iter()
                .filter_map(|id| state.group_of(state.secret(id)?));
            let wanted: BTreeSet<_> = wanted.collect();
            let groups = state.refresh_groups().into_iter();
            let groups = groups.filter(|(group, _)| wanted.contains(group));
            let jobs = groups.map(|(group, members)| Job {
                group,
                ids: members.iter().map(|secret| secret.id.clone()).collect(),
                forced: if request.force {
                    ids.clone()
                } else {
                    Vec::new()
                },
                actor: actor.clone(),
                is_scheduled: false,
                accepts_older: request.accept_older,
            });
            jobs.collect()
        });
        // The timeout must neither cancel nor skip an order, which can take minutes.
        let start = |job: Job| {
            let refresher = Arc::clone(self);
            let refresh = async move { refresher.refresh(&job).await.0 };
            tokio::spawn(self.stopped.clone().run_until_cancelled_owned(refresh))
        };
        let (orders, reads): (Vec<_>, Vec<_>) = self.core.read(|state| {
            let source = |job: &Job| state.source(&job.group.driver);
            jobs.into_iter()
                .partition(|job| source(job).is_some_and(|source| source.acme.is_some()))
        });
        let (mut jobs, limit) = (reads.into_iter(), orders.len() + MAX_READS);
        let mut running: FuturesUnordered<_> = orders.into_iter().map(start).collect();
        let mut finished = Reports::new();
        let work = async {
            loop {
                while running.len() < limit
                    && let Some(job) = jobs.next()
                {
                    running.push(start(job));
                }
                let Some(reports) = running.next().await else {
                    break;
                };
                finished.extend(reports.ok().flatten().unwrap_or_default());
            }
        };
        // After a timeout, the secrets that haven't finished are reported as such.
        let work = timeout(REFRESH_TIMEOUT, work);
        let _ = self.stopped.run_until_cancelled(work).await?;
        if self.stopped.is_cancelled() {
            return None;
        }
        for id in ids {
            finished.entry(id.clone()).or_insert_with(|| RefreshReport {
                secret_id: id.clone(),
                ..RefreshReport::default()
            });
        }
        Some(finished.into_values().collect())
    }

    /// Starts the reads that are due, and never returns. Reads continue between ticks, and each
    /// source has its own queue, retries, and health, so this isn't a [`LeaderLoop`].
    pub(crate) async fn follow_schedule(&self) {
        let (mut schedule, mut running) = (Schedule::default(), FuturesUnordered::new());
        let mut tick = pin!(sleep(Duration::ZERO));
        let mut seen_version = None;
        loop {
            tokio::select! {
                () = &mut tick => self.core.read(|state| {
                    tick.set(sleep(until_tick(TICK_INTERVAL)));
                    if seen_version.replace(state.version()) != Some(state.version()) {
                        schedule.update(self.groups_to_schedule(state), Instant::now());
                    }
                    if !is_frozen(state) {
                        schedule.queue_due(Instant::now());
                    }
                }),
                Some((group, ending)) = running.next() => {
                    let jitter = f64::from(getrandom::u32().unwrap_or(0)) / f64::from(u32::MAX);
                    schedule.finish(&group, ending, jitter, Instant::now());
                }
            }
            while let Some((group, ids)) = schedule.start_next() {
                let author = match group.driver.as_str() {
                    GENERATE_DRIVER => "schedule".to_owned(),
                    source => format!("source {source}"),
                };
                let job = Job {
                    group,
                    ids,
                    forced: Vec::new(),
                    actor: component(&author),
                    is_scheduled: true,
                    accepts_older: false,
                };
                running.push(async move {
                    let (_, ending) = self.refresh(&job).await;
                    (job.group, ending)
                });
            }
        }
    }

    /// Also drops the reports on secrets that are no longer refreshed.
    fn groups_to_schedule(&self, state: &State) -> BTreeMap<Group, Settings> {
        self.reports.lock().retain(|id, report| {
            let Some(secret) = state
                .secret(id)
                .filter(|secret| state.group_of(secret).is_some())
            else {
                return false;
            };
            let request = secret
                .origin
                .as_ref()
                .and_then(|origin| state.certificate_request(origin));
            // An earlier success was for another source or other names.
            let is_pending = request.is_some() && state.issued_certificate(secret).is_none();
            report.succeeded_at.take_if(|_| is_pending);
            !is_pending || report.is_failing()
        });
        let groups = state.refresh_groups().into_iter().map(|(group, members)| {
            let source = state.source(&group.driver);
            let members = members.iter().map(|secret| {
                let sourced = secret.origin.as_ref().and_then(|origin| origin.sourced());
                let field = sourced.map(|value| value.field.clone()).unwrap_or_default();
                let certificate = state.issued_certificate(secret);
                let version = certificate.map(|certificate| {
                    format!("{} {}", certificate.version, secret.history().current)
                });
                (secret.id.clone(), version.unwrap_or(field))
            });
            let settings = Settings {
                interval: source.map_or(ROTATION_CHECK_INTERVAL, |source| {
                    Duration::from_secs(source.refresh_secs)
                }),
                source_version: source.map_or(0, |source| version_of(source.meta.as_ref())),
                members: members.collect(),
            };
            (group, settings)
        });
        groups.collect()
    }

    /// Refreshes a group, and returns the new reports on its secrets.
    async fn refresh(&self, job: &Job) -> (Reports, Ending) {
        let mut ending = Ending::default();
        let mut results = None;
        for _ in 0..MAX_ATTEMPTS {
            results = self.attempt(job, &mut ending).await;
            if results.is_some() {
                break;
            }
        }
        let results = results.unwrap_or_else(|| {
            let busy = interrupted("the secret kept changing while its value was read");
            let ids = job.ids.iter();
            ids.map(|id| (id.clone(), Err(busy.clone()))).collect()
        });
        let errors = || results.iter().filter_map(|(_, it)| it.as_ref().err());
        ending.failed = errors().next().is_some();
        ending.is_unavailable = errors().any(|error| error.is_unavailable);
        let reports = results.into_iter().map(|(id, result)| {
            let report = self.record(job, &id, result, ending);
            (id, report)
        });
        (reports.collect(), ending)
    }

    /// Returns the result for each secret ID, or `None` if a secret changed during the read.
    async fn attempt(&self, job: &Job, ending: &mut Ending) -> Option<Results> {
        // 1. A leader that was cut off may not know that a grant was removed, so it must not read.
        if self.core.leader_client.linearize().await.is_err() {
            let lost = interrupted("the leader has lost contact with the other managers");
            let ids = job.ids.iter();
            return Some(ids.map(|id| (id.clone(), Err(lost.clone()))).collect());
        }
        // 2. Check the grants again, and remember the secrets as they were before the read.
        let (secrets, fetch, mut results) = self.core.read(|state| prepare(state, job));
        // 3. Get the values.
        let read = match &fetch {
            Some(fetch) if fetch.source.acme.is_some() => {
                results
                    .extend(Box::pin(self.certificates.renew(job, fetch, &secrets, ending)).await);
                return Some(results);
            }
            Some(it) => self.stores.fetch(&self.core, it, !job.is_scheduled).await,
            None => Ok(self.generate_if_due(secrets.first())),
        };
        let values = match read {
            Ok(read) => {
                ending.changes_in = read.changes_in;
                let password = read
                    .values
                    .iter()
                    .flatten()
                    .find(|value| value.invalidates_earlier);
                ending.rotated_at =
                    password.and_then(|value| Some(value.revision.as_ref()?.written_at));
                ending.may_be_mismatched = read.may_be_mismatched;
                read.values
            }
            Err(error) => secrets.iter().map(|_| Err(error.clone())).collect(),
        };
        // 4. Propose the values that are new in one command.
        let (op, settled) = self
            .core
            .read(|state| compare(state, job, &secrets, &values, self.core.clock.now()));
        results.extend(settled);
        if op.changes.is_empty() {
            return Some(results);
        }
        let proposed: Vec<_> = op.changes.iter().map(|it| it.object_id.clone()).collect();
        let versions = match job.propose(&self.core, op).await {
            Err(ProposeError::Refused(Refusal::Stale | Refusal::NotFound { .. })) => return None,
            Err(cause) => Err(error(&format!("failed to store the new value: {cause}"))),
            Ok(versions) => Ok(versions),
        };
        for (position, id) in proposed.into_iter().enumerate() {
            // If a secret already has a result, only the store's revision was proposed for it.
            if results.iter().any(|(settled, _)| *settled == id) {
                continue;
            }
            let before = secrets.iter().find(|secret| secret.id == id);
            let before = before.map(|secret| current_version(secret.history.as_deref()));
            let result = versions.as_ref().map_err(Clone::clone).map(|versions| {
                match versions.get(position).copied().unwrap_or_default() {
                    version if Some(version) == before => (Outcome::Unchanged, version),
                    version => (Outcome::Updated, version),
                }
            });
            results.push((id, result));
        }
        Some(results)
    }

    /// Returns a new value for a generated secret, or no values if its rotation isn't due.
    fn generate_if_due(&self, secret: Option<&Arc<Secret>>) -> Values {
        let due = secret.and_then(|secret| self.core.read(|state| state.next_rotation(secret)));
        let left = due.zip(self.trusted_time()).map(|(due, now)| due - now);
        let settings = secret.and_then(|secret| secret.origin.as_ref()?.generated());
        let settings = settings.filter(|_| left.is_some_and(|left| left <= 0));
        let value = settings.map(|generated_value| {
            let value = generated_value
                .generate(getrandom::fill)
                .map(StoredValue::from);
            value.map_err(|cause| error(&format!("failed to get random bytes: {cause}")))
        });
        let left = left.and_then(|left| u64::try_from(left).ok().filter(|left| *left > 0));
        Values::new(Vec::from_iter(value), left.map(Duration::from_secs))
    }

    /// Returns the time in seconds since the Unix epoch, unless the clock may be far ahead.
    fn trusted_time(&self) -> Option<i64> {
        let now = self.core.clock.now().unix_timestamp();
        self.clock.lock().check(now, Instant::now())
    }

    /// Updates a secret's report, and logs the changes that an operator should know about.
    fn record(&self, job: &Job, id: &str, result: Settled, ending: Ending) -> RefreshReport {
        let now = Some(timestamp(self.core.clock.now()));
        let secret =
            (self.core).read(|state| state.secret(id).map(|it| secret_name(it).to_owned()));
        let (secret, driver) = (secret.unwrap_or_default(), &job.group.driver);
        if job.is_scheduled && driver != GENERATE_DRIVER {
            tracing::debug!(%secret, %driver, "finished a scheduled refresh");
        }
        let mut reports = self.reports.lock();
        let report = reports.entry(id.to_owned()).or_default();
        id.clone_into(&mut report.secret_id);
        match result {
            Ok((outcome, version)) => {
                if outcome == Outcome::Updated {
                    tracing::info!(%secret, %driver, version, "a secret has a new value");
                } else if report.is_failing() {
                    tracing::info!(%secret, %driver, "a secret can be refreshed again");
                }
                report.set_outcome(outcome);
                report.may_be_mismatched = ending.may_be_mismatched;
                (report.succeeded_at, report.version) = (now, version);
                report.changes_at = (ending.changes_in)
                    .and_then(|wait| self.core.clock.now().checked_add(wait.try_into().ok()?))
                    .map(timestamp);
                report.unavailable_since = None;
            }
            Err(FetchError {
                cause,
                message,
                detail,
                is_unavailable,
            }) => {
                report.unavailable_since =
                    report.unavailable_since.or(now).filter(|_| is_unavailable);
                if !report.is_failing() {
                    tracing::warn!(%secret, %driver, error = %message, "failed to refresh a secret; it keeps its value");
                }
                report.set_outcome(Outcome::Failed);
                report.set_cause(cause);
                (report.failed_at, report.error, report.detail) = (now, message, detail);
            }
        }
        report.clone()
    }
}

/// Erases the retained values that have expired.
pub(crate) struct Eraser(pub(crate) Arc<Refresher>);

impl LeaderLoop for Eraser {
    const NAME: &'static str = "erasing the expired values of removed secrets and configs";
    const PACING: Pacing = Pacing::periodic(ROTATION_CHECK_INTERVAL);

    fn is_affected_by(_: &Change) -> bool {
        false
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        let mut result = Ok(ROTATION_CHECK_INTERVAL);
        let Some(now) = self.0.trusted_time() else {
            return result;
        };
        let expired: BTreeSet<_> = self.0.core.read(|state| {
            let values = state.retained_values().filter(|_| !is_frozen(state));
            let expired = values.filter(|retained| retained.until <= now);
            // One command erases all of the expired values under a name.
            expired.map(|it| (it.kind, it.name.to_owned())).collect()
        });
        for (kind, name) in expired {
            let op = Op::PurgeSecret(PurgeSecret {
                name,
                secret_id: String::new(),
                only_if_expired: true,
                is_config: kind == Kind::Config,
            });
            if let Err(error) = self.0.core.propose_as("schedule", op).await {
                result = Err(error.into());
            }
        }
        result
    }
}

fn is_frozen(state: &State) -> bool {
    state.takeover().is_some_and(Takeover::is_frozen)
}
