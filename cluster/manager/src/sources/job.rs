//! Decides what one refresh of a group reads and proposes.

use std::sync::Arc;

use time::{Duration, OffsetDateTime};
use waxseal_cluster::{
    Refusal, State, current_version, date_time,
    objects::{Actor, ChangeVersions, Secret, command::Op, refresh_report::Outcome},
    secret_name,
    sources::{Comparison, Fetch, Group},
};
use waxseal_sources::{Cause, FetchError};

use super::stores::{Value, error, older_value};
use crate::{context::Core, error::ProposeError};

/// How long a scheduled refresh waits for a safe rollout to try the previous value.
const MAX_TRIAL_WAIT: Duration = Duration::minutes(15);

/// One refresh of a group.
#[derive(Clone)]
pub(super) struct Job {
    pub(super) group: Group,
    /// The group's secrets. Secrets that have since left the group are skipped.
    pub(super) ids: Vec<String>,
    /// The secrets that get the supplied value even if it isn't new.
    pub(super) forced: Vec<String>,
    pub(super) actor: Actor,
    pub(super) is_scheduled: bool,
    /// Accepts a value that is older than a previously read value.
    pub(super) accepts_older: bool,
}

impl Job {
    /// Stores new values, and returns the current version of each changed secret.
    pub(super) async fn propose(
        &self,
        core: &Core,
        mut op: ChangeVersions,
    ) -> Result<Vec<u64>, ProposeError> {
        op.digest_key = vec![0; 32];
        getrandom::fill(&mut op.digest_key)
            .map_err(|cause| Refusal::precondition(format!("no random bytes: {cause}")))?;
        let proposing = core.propose_as_leader(self.actor.clone(), Op::ChangeVersions(op));
        Ok(proposing.await?.current_versions)
    }
}

/// The outcome and the current version of one secret.
pub(super) type Settled = Result<(Outcome, u64), FetchError>;

/// The result for each secret ID.
pub(super) type Results = Vec<(String, Settled)>;

/// Returns the secrets that may be refreshed, the request that fetches them, and the errors for the
/// other secrets.
pub(super) fn prepare(state: &State, job: &Job) -> (Vec<Arc<Secret>>, Option<Fetch>, Results) {
    let (mut secrets, mut fetch, mut denied) = (Vec::new(), None::<Fetch>, Vec::new());
    for secret in job.ids.iter().filter_map(|id| state.secret(id)) {
        let is_member = state.group_of(secret).as_ref() == Some(&job.group);
        let Some(origin) = secret.origin.as_deref().filter(|_| is_member) else {
            continue;
        };
        let annotations = secret.spec().annotations.as_ref();
        match (state.fetch_for(annotations, origin), &mut fetch) {
            (Err(refusal), _) => {
                denied.push((secret.id.clone(), Err(error(&refusal.to_string()))));
                continue;
            }
            (Ok(Some(own)), Some(shared)) => {
                shared.members.extend(own.members);
                shared.known.extend(own.known);
            }
            (Ok(own), shared) => *shared = own,
        }
        secrets.push(Arc::clone(secret));
    }
    if let Some(fetch) = &mut fetch {
        fetch.accepts_older = job.accepts_older;
        // A field that no task uses must not hold back the others.
        if secrets.iter().any(|secret| state.has_readers(&secret.id)) {
            let used = secrets
                .iter()
                .filter(|secret| state.has_readers(&secret.id));
            fetch.known = used
                .filter_map(|secret| secret.origin.as_ref()?.revision.clone())
                .collect();
        }
    }
    (secrets, fetch, denied)
}

/// Returns the command for the values that must be proposed, and the results of the others.
pub(super) fn compare(
    state: &State,
    job: &Job,
    secrets: &[Arc<Secret>],
    values: &[Value],
    now: OffsetDateTime,
) -> (ChangeVersions, Results) {
    let (mut op, mut settled) = (ChangeVersions::default(), Results::new());
    let read = || secrets.iter().zip(values);
    let changed = read().filter(|(secret, value)| {
        value
            .as_ref()
            .is_ok_and(|value| state.compare_value(&secret.id, &value.data) == Comparison::New)
    });
    let changed: Vec<&Secret> = changed.map(|(secret, _)| &**secret).collect();
    if job.is_scheduled
        && changed.iter().any(|it| outpaces_trials(it, now))
        && !values.iter().flatten().any(|it| it.invalidates_earlier)
    {
        return (op, settled);
    }
    for (secret, value) in read() {
        let is_forced = job.forced.contains(&secret.id);
        let outcome = value.as_ref().map_err(Clone::clone).and_then(|value| {
            let known = secret.origin.as_ref().and_then(|it| it.revision.as_ref());
            if !job.accepts_older
                && value
                    .revision
                    .as_ref()
                    .zip(known)
                    .is_some_and(|(new, known)| new.precedes(known))
            {
                return Err(older_value());
            }
            let outcome = match state.compare_value(&secret.id, &value.data) {
                Comparison::Unchanged if !is_forced => Some(Outcome::Unchanged),
                Comparison::Overridden if !is_forced => Some(Outcome::Overridden),
                _ => None,
            };
            if let Some(retry) =
                outcome.and_then(|_| state.retry_with(secret, &value.data, &changed))
            {
                op.changes.push(retry);
                return Ok(None);
            }
            let revision = secret
                .origin
                .as_ref()
                .and_then(|origin| state.revision_to_record(origin, value.revision.as_ref()));
            if outcome.is_none() || revision.is_some() {
                let change = state.supply(secret, value, is_forced);
                op.changes
                    .push(change.map_err(|refusal| error(&refusal.to_string()))?);
            }
            Ok(outcome)
        });
        if let Some(outcome) = outcome.transpose() {
            let history = state
                .secret(&secret.id)
                .and_then(|secret| secret.history.as_deref());
            settled.push((
                secret.id.clone(),
                outcome.map(|outcome| (outcome, current_version(history))),
            ));
        }
    }
    // The fields of one reference change together or not at all, like a certificate and its key.
    let failed = settled
        .iter()
        .find(|(id, result)| result.is_err() && state.has_readers(id));
    if let Some(other) = failed.and_then(|(id, _)| state.secret(id)) {
        // The other secret may belong to another stack, and only administrators see the detail.
        let held = FetchError {
            detail: format!("the other secret is {}", secret_name(other)),
            ..FetchError::new(
                Cause::HeldBack,
                "its new value is held back, because another secret has the same reference and \
                 can't be refreshed",
            )
        };
        op.changes
            .retain(|change| settled.iter().all(|(id, _)| *id != change.object_id));
        settled.extend(
            op.changes
                .drain(..)
                .map(|change| (change.object_id, Err(held.clone()))),
        );
    }
    (op, settled)
}

/// Returns true if a secret changes faster than safe rollouts can try its values. Every new value
/// would restart the trial, so most tasks would never get any of them.
fn outpaces_trials(secret: &Secret, now: OffsetDateTime) -> bool {
    let history = secret.history();
    let [.., previous, current] = history.versions.as_slice() else {
        return false;
    };
    let created_at = current.created_at.as_ref().and_then(date_time);
    current.number == history.current
        && [previous, current]
            .iter()
            .all(|version| !version.trials.is_empty() && version.problem.is_empty())
        && created_at.is_some_and(|at| (now - at).abs() < MAX_TRIAL_WAIT)
}

#[cfg(test)]
mod tests {
    use zeroize::Zeroizing;

    use super::*;
    use crate::testing::World;

    #[test]
    fn only_administrators_learn_which_secret_holds_back_another() {
        let mut world = World::new();
        world.create_secret("s2", b"old");
        let secrets = ["s1", "s2"].map(|id| Arc::clone(world.state.secret(id).unwrap()));
        let job = Job {
            group: Group {
                driver: "corp".into(),
                reference: "db".into(),
                subject: String::new(),
            },
            ids: Vec::new(),
            forced: Vec::new(),
            actor: Actor::default(),
            is_scheduled: false,
            accepts_older: false,
        };
        let values = [
            Err(error("gone")),
            Ok(Zeroizing::new(b"new".to_vec()).into()),
        ];
        let now = OffsetDateTime::UNIX_EPOCH;
        let (_, results) = compare(&world.state, &job, &secrets, &values, now);
        let held = results[1].1.as_ref().unwrap_err();
        assert!(held.message.contains("held back") && !held.message.contains("s1"));
        assert_eq!(held.detail, "the other secret is s1-name");
    }
}
