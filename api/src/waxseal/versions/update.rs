//! Checks and commits new data for secrets and configs, and reports what happened to each object.

use std::collections::{BTreeMap, BTreeSet};

use waxseal_api_types::{
    sources::SyncOutcome,
    versions::{CurrentVersion, VersionUpdate, VersionsRequest},
};
use waxseal_cluster::{
    Lookup, PayloadId, Refusal, State,
    access::{Grant, Owned},
    objects::{
        Actor, ChangeVersions, Config, ConfigSpec, CreateConfig, ImportSecrets, Secret, SecretSpec,
        VersionChange, command::Op, version_change::Change,
    },
    shell_word, validate_config_spec,
};
use waxseal_secrets::Kind;

use super::tasks::name_of;
use crate::{
    cluster::dry_run,
    http::{
        error::{ApiError, found_visible},
        state::ApiState,
    },
    json::common::{Labels, annotations, new_id, random_bytes},
    waxseal::sources::supply,
};

/// How many times a request is replanned because another request changed or created one of its
/// objects. After that, it no longer requires the versions to be unchanged, so it can't starve.
const MAX_CONFLICTS: usize = 5;

/// A request to change several objects of one kind.
pub(crate) struct Update<'a> {
    pub(crate) kind: Kind,
    pub(crate) grant: &'a Grant,
    pub(crate) request: VersionsRequest,
    /// An import doesn't accept IDs, and doesn't overwrite a value from a driver.
    pub(crate) is_import: bool,
}

/// Results by the position of their change in the request.
type Results = BTreeMap<usize, CurrentVersion>;

/// A checked command.
#[derive(Clone)]
struct Step {
    op: Op,
    /// The objects that the command changes, in order, with their previous versions.
    objects: Results,
}

impl Update<'_> {
    /// Returns one result for each change, in the request's order.
    pub(crate) async fn submit(
        &self,
        api: &ApiState,
        actor: Actor,
    ) -> Result<Vec<CurrentVersion>, ApiError> {
        self.check_fields()?;
        if self.request.dry_run {
            return dry_run::run(self.commit(api, &actor)).await;
        }
        self.commit(api, &actor).await
    }

    async fn commit(&self, api: &ApiState, actor: &Actor) -> Result<Vec<CurrentVersion>, ApiError> {
        let (mut results, mut conflicts) = (Results::new(), 0);
        loop {
            let can_retry = conflicts < MAX_CONFLICTS;
            let planned = api.read(|state| {
                let steps = self.plan(state, &results, can_retry)?;
                state.check_data_limit(steps.iter().map(|step| &step.op), 0)?;
                Ok::<_, ApiError>(steps)
            });
            let steps = planned.await??;
            // No single command creates several configs, so try the commands on a copy first.
            let mut is_current = true;
            if steps.len() > 1 {
                let mut unused = Results::new();
                let trying = self.propose(api, actor, steps.clone(), can_retry, &mut unused);
                is_current = dry_run::run(trying).await?;
            }
            if is_current
                && self
                    .propose(api, actor, steps, can_retry, &mut results)
                    .await?
            {
                return Ok(results.into_values().collect());
            }
            conflicts += 1;
        }
    }

    /// Proposes the commands in order, and adds their outcomes to `results`. Returns false if one is
    /// outdated and `can_retry` is set.
    async fn propose(
        &self,
        api: &ApiState,
        actor: &Actor,
        steps: Vec<Step>,
        can_retry: bool,
        results: &mut Results,
    ) -> Result<bool, ApiError> {
        for Step { op, objects } in steps {
            let applied = if can_retry {
                api.propose_unless_outdated(actor.clone(), op).await?
            } else {
                Some(api.propose(actor.clone(), op).await?)
            };
            let Some(applied) = applied else {
                return Ok(false);
            };
            for (index, mut object) in with_outcomes(objects.clone(), &applied.current_versions) {
                // A dry run reports only the IDs and versions that exist.
                if self.request.dry_run {
                    object.version = objects[&index].version;
                    if object.outcome == SyncOutcome::Created {
                        object.id.clear();
                    }
                }
                results.insert(index, object);
            }
        }
        Ok(true)
    }

    fn check_fields(&self) -> Result<(), ApiError> {
        let request = &self.request;
        if request.changes.is_empty() {
            return Err(ApiError::bad_request(format!(
                "no {} was specified",
                self.kind
            )));
        }
        if request.safe && request.immediate {
            return Err(
                ApiError::bad_request("the safe and immediate fields conflict")
                    .hint("set at most one of them"),
            );
        }
        let mut changes = request.changes.iter();
        if request.create && changes.clone().any(|update| update.data.is_none()) {
            return Err(ApiError::bad_request("the create field requires data")
                .hint("set data in every change"));
        }
        let has_other = changes.any(|update| update.rollback.is_some() || update.keep.is_some());
        let fields = [
            ("safe", request.safe),
            ("replace", request.replace),
            ("immediate", request.immediate),
        ];
        match fields.iter().find(|(_, is_set)| has_other && *is_set) {
            Some((field, _)) => Err(ApiError::bad_request(format!(
                "the {field} field applies only to new data"
            ))
            .hint("omit it when you set rollback or keep")),
            None => Ok(()),
        }
    }

    /// Returns the commands for the changes that aren't `done`. With `is_conditional`, new data is
    /// refused if the object's version changes first, which keeps the checks and outcomes valid.
    fn plan(
        &self,
        state: &State,
        done: &Results,
        is_conditional: bool,
    ) -> Result<Vec<Step>, ApiError> {
        let (mut steps, mut objects) = (Vec::new(), Results::new());
        let (mut changes, mut created, mut new_names) = (Vec::new(), Vec::new(), BTreeSet::new());
        let updates = self.request.changes.iter().enumerate();
        let mut is_exempt = Vec::new();
        for (index, update) in updates.filter(|(index, _)| !done.contains_key(index)) {
            let object = self.resolve(state, &update.name)?;
            let change = self.change(state, update, &object)?;
            match (change, self.kind) {
                (Change::Data(data), Kind::Secret) if object.outcome == SyncOutcome::Created => {
                    created.push(new_secret(&object, data));
                }
                (Change::Data(data), Kind::Config) if object.outcome == SyncOutcome::Created => {
                    if !new_names.insert(object.name.to_ascii_lowercase()) {
                        let text = format!("config {:?} is listed twice", object.name);
                        return Err(Refusal::invalid(text).hint("names ignore case").into());
                    }
                    let op = create_config(&object, data)?;
                    let objects = Results::from([(index, object)]);
                    steps.push(Step { op, objects });
                    continue;
                }
                (change, kind) => {
                    let has_data = matches!(change, Change::Data(_));
                    let change = VersionChange {
                        object_id: object.id.clone(),
                        is_config: kind == Kind::Config,
                        change: Some(change),
                        expected: if is_conditional && has_data {
                            object.version
                        } else {
                            0
                        },
                        safe: self.request.safe,
                        replace: self.request.replace,
                        immediate: self.request.immediate,
                        keep_newer: update.keep_newer,
                        ..VersionChange::default()
                    };
                    changes.push(self.checked(state, change)?);
                    is_exempt.push(update.allow_rejected);
                }
            }
            objects.insert(index, object);
        }
        let checked = changes.iter().zip(is_exempt).filter(|(_, exempt)| !exempt);
        (state.versions()).check_not_rejected(checked.map(|(change, _)| change))?;
        // This comes last, so that no task gets new data unless every config exists.
        if !objects.is_empty() {
            let op = self.command(state, changes, created)?;
            steps.push(Step { op, objects });
        }
        Ok(steps)
    }

    /// Finds the object to change, or chooses the ID of a new one.
    fn resolve(&self, state: &State, input: &str) -> Result<CurrentVersion, ApiError> {
        let existing = match self.kind {
            Kind::Secret => self.find::<Secret>(state, input, |secret| &secret.id)?,
            Kind::Config => self.find::<Config>(state, input, |config| &config.id)?,
        };
        let (id, name, outcome) = match existing {
            Some((id, name)) => (id, name, SyncOutcome::Unchanged),
            None => (new_id()?, input.to_owned(), SyncOutcome::Created),
        };
        // Check this before the data, because errors and outcomes reveal whether the data matches.
        self.grant.check_name(self.kind.as_str(), &name)?;
        // A dry run isn't audited, so it would let the caller guess a value that it can't read.
        let could_guess = dry_run::is_active()
            && self.kind == Kind::Secret
            && self.grant.role != waxseal_cluster::objects::Role::Admin;
        if could_guess
            && !self
                .grant
                .scope
                .could_use(state, PayloadId::new(self.kind, &id))
        {
            return Err(ApiError::denied(format!(
                "a dry run would reveal whether secret {name} has this value, but your services \
                 aren't allowed to use that secret"
            ))
            .hint("ask an administrator to run it"));
        }
        let driver = (state.secret(&id)).and_then(|secret| secret.origin.as_ref());
        if let Some(origin) = driver.filter(|_| self.is_import) {
            let name = shell_word(&name);
            return Err(ApiError::bad_request(format!(
                "secret {name} gets its value from driver {}, so it can't be imported",
                origin.driver_name()
            ))
            .hint(format!(
                "remove it from the file, or replace its value with `waxseal secret update {name}`"
            )));
        }
        Ok(CurrentVersion {
            version: state.current_version(PayloadId::new(self.kind, &id)),
            id,
            name,
            outcome,
        })
    }

    /// Returns an object's ID and name, or `None` if the object has to be created. A new name may
    /// happen to be the start of an ID, so prefixes don't match in a request that creates objects.
    fn find<T: Owned>(
        &self,
        state: &State,
        input: &str,
        id_of: fn(&T) -> &str,
    ) -> Result<Option<(String, String)>, ApiError> {
        let (scope, kind) = (&self.grant.scope, self.kind.as_str());
        let is_exact = |object: &T| {
            let is_named = object.owning_name().eq_ignore_ascii_case(input);
            scope.sees(state, object) && (is_named || !self.is_import && id_of(object) == input)
        };
        let object = if self.request.create {
            match T::find(state, input, &is_exact) {
                Lookup::Found(object) => object,
                _ => return Ok(None),
            }
        } else {
            found_visible::<T>(state, scope, kind, input)?
        };
        let name = object.owning_name().to_owned();
        Ok(Some((id_of(&object).to_owned(), name)))
    }

    fn change(
        &self,
        state: &State,
        update: &VersionUpdate,
        object: &CurrentVersion,
    ) -> Result<Change, ApiError> {
        let kind = self.kind;
        match (&update.data, update.rollback, update.keep, update.generate) {
            (Some(data), None, None, false) => {
                let mut data = data.clone();
                state.open_if_sealed(kind, &object.name, &mut data.0)?;
                Ok(Change::Data(data.into_vec()))
            }
            (None, Some(version), None, false) => Ok(Change::Rollback(version)),
            (None, None, Some(keep), false) => Ok(Change::Keep(keep)),
            (None, None, None, true) => regenerate(state, kind, object).map(Change::Data),
            _ => Err(ApiError::bad_request(format!(
                "{kind} {}: specify exactly one of data, rollback, keep, or generate",
                update.name
            ))),
        }
    }

    /// Runs the checks that `apply` doesn't repeat.
    fn checked(&self, state: &State, change: VersionChange) -> Result<VersionChange, Refusal> {
        let object = PayloadId::new(self.kind, &change.object_id);
        if let Some(Change::Data(data)) = &change.change {
            match state.check_new_data(object, data) {
                Err(error) if self.is_import => {
                    let name = name_of(state, object);
                    return Err(Refusal::invalid(format!("secret {name:?}: {error}")));
                }
                checked => checked?,
            }
        } else {
            state.check_new_versions(&ChangeVersions {
                changes: vec![change.clone()],
                ..ChangeVersions::default()
            })?;
        }
        Ok(change)
    }

    fn command(
        &self,
        state: &State,
        changes: Vec<VersionChange>,
        created: Vec<Secret>,
    ) -> Result<Op, ApiError> {
        let updated = ChangeVersions {
            changes,
            digest_key: random_bytes::<32>()?.into(),
        };
        // An older leader would ignore the fields that it doesn't know.
        if let Some((level, feature)) = updated.required_level() {
            state.require_level(level, feature)?;
        }
        if created.is_empty() && !self.is_import {
            return Ok(Op::ChangeVersions(updated));
        }
        let updated = Some(updated);
        let op = ImportSecrets { created, updated };
        state.check_import(&op)?;
        Ok(Op::ImportSecrets(op))
    }
}

/// `versions` has the version of each object that already existed, after the command.
fn with_outcomes(mut objects: Results, versions: &[u64]) -> Results {
    let existing = (objects.values_mut()).filter(|object| object.outcome != SyncOutcome::Created);
    for (object, &version) in existing.zip(versions) {
        if object.version != version {
            (object.version, object.outcome) = (version, SyncOutcome::Updated);
        }
    }
    objects
}

fn new_secret(object: &CurrentVersion, data: Vec<u8>) -> Secret {
    Secret {
        id: object.id.clone(),
        spec: Some(SecretSpec {
            annotations: Some(annotations(object.name.clone(), Labels::new())),
            data,
            ..SecretSpec::default()
        }),
        ..Secret::default()
    }
}

fn create_config(object: &CurrentVersion, data: Vec<u8>) -> Result<Op, Refusal> {
    let spec = ConfigSpec {
        annotations: Some(annotations(object.name.clone(), Labels::new())),
        data,
        ..ConfigSpec::default()
    };
    validate_config_spec(&spec)?;
    let config = Some(Config {
        id: object.id.clone(),
        spec: Some(spec),
        ..Config::default()
    });
    Ok(Op::CreateConfig(CreateConfig { config }))
}

/// Returns a new value for a generated secret.
fn regenerate(state: &State, kind: Kind, object: &CurrentVersion) -> Result<Vec<u8>, ApiError> {
    let secret = state.secret(&object.id).filter(|_| kind == Kind::Secret);
    let settings = secret.and_then(|secret| secret.origin.as_ref()?.generated());
    supply::generate(settings.ok_or_else(|| {
        let name = &object.name;
        ApiError::bad_request(format!("{kind} {name} doesn't use the generate driver")).hint(
            format!(
                "to change its value, run `waxseal {kind} update {}`",
                shell_word(name)
            ),
        )
    })?)
}
