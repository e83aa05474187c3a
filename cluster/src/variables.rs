//! The `waxseal.env` service labels, which give secrets to a program as environment variables.
//!
//! A task gets a copy of the labels when it's created. Its node sets the variables from the
//! secrets' files when the program starts, so those files must not change afterward.

use std::collections::{BTreeMap, BTreeSet};

use waxseal_secrets::{
    Kind, target_path,
    variables::{LAUNCHER_VARIABLE, MAX_NAME_BYTES, is_valid_name, value},
};

use crate::{
    PayloadId, Refusal, State,
    access::Scope,
    held_version,
    objects::{
        Annotations, ContainerSpec, ObjectVersion, Secret, SecretReference, ServiceSpec, Task,
        TaskState, config_reference::Target, tasks::is_host_image,
    },
    observed_state,
    versions::{objects_of, version_in},
};

/// The prefix of the labels, which have the form `waxseal.env.NAME`.
pub const LABEL: &str = "waxseal.env";
/// Maximum number of variables per service. The launcher gets their names and paths in one entry.
const MAX_VARIABLES: usize = 256;
/// The directories that can contain the launcher. `/sbin` is often a link to one of the others.
const LAUNCHER_DIRECTORIES: [&str; 4] = ["/sbin", "/usr", "/usr/bin", "/usr/sbin"];
/// Maximum number of targets that an error lists.
const MAX_LISTED: usize = 10;

/// An environment variable, and the secret that provides its value.
#[derive(Clone, Debug, PartialEq)]
pub struct Variable<'a> {
    /// The variable's name.
    pub name: &'a str,
    /// The absolute path of the secret's file in the task.
    pub path: String,
    /// The service's reference to the secret.
    pub secret: &'a SecretReference,
}

impl Variable<'_> {
    /// Checks that the variable can hold a secret's data. Templates must be expanded first.
    ///
    /// # Errors
    /// Returns a message that doesn't contain the data.
    pub fn check(&self, data: &[u8]) -> Result<(), String> {
        value(data).map(drop).map_err(|error| {
            let (name, secret) = (self.name, &self.secret.secret_name);
            format!("can't set {name} from secret {secret}: {}", error.message())
        })
    }
}

/// Returns true for [`LABEL`] and the labels below it.
pub fn is_variable_label(key: &str) -> bool {
    variable_name(key).is_some()
}

fn variable_name(key: &str) -> Option<&str> {
    match key.strip_prefix(LABEL)? {
        "" => Some(""),
        rest => rest.strip_prefix('.'),
    }
}

/// Returns the target of each variable's secret, by the variable's name. Invalid labels are
/// included, so that a task is rejected instead of starting without a variable.
pub fn requested(spec: &ServiceSpec) -> BTreeMap<String, String> {
    targets_in(spec.annotations())
}

fn targets_in(annotations: &Annotations) -> BTreeMap<String, String> {
    let labels = annotations.labels.iter();
    let own = labels.filter_map(|(key, target)| Some((variable_name(key)?, target)));
    own.map(|(name, target)| (name.to_owned(), target.clone()))
        .collect()
}

/// Returns the reason why tasks with this spec would be rejected, if its labels are invalid. Only
/// Docker and earlier releases accept such labels.
pub fn label_problem(spec: &ServiceSpec) -> Option<String> {
    resolve(&requested(spec), container_of(spec)?).err()
}

/// Returns true if a task must be replaced because its service's labels have changed. A takeover or
/// an upgrade doesn't replace a task just because its labels were ignored until then.
pub(crate) fn have_changed(task: &Task, spec: &ServiceSpec) -> bool {
    let requested = requested(spec);
    let were_ignored =
        task.variables.is_empty() && targets_in(task.service_annotations()) == requested;
    task.variables != requested && !were_ignored && label_problem(spec).is_none()
}

/// Returns a task's variables.
///
/// # Errors
/// Returns a message for the service's owner. The scheduler rejects such a task.
pub fn of_task(task: &Task) -> Result<Vec<Variable<'_>>, String> {
    let container = task.spec().container.as_ref();
    container.map_or(Ok(Vec::new()), |container| {
        resolve(&task.variables, container)
    })
}

impl State {
    /// Checks a service's variables. `old` is the spec that it replaces.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`] for the first problem found.
    pub fn check_variable_labels(
        &self,
        scope: &Scope,
        spec: &ServiceSpec,
        old: Option<&ServiceSpec>,
    ) -> Result<(), Refusal> {
        let Some(container) = container_of(spec) else {
            return Ok(());
        };
        if container.labels.keys().any(|key| is_variable_label(key)) {
            return Err(Refusal::invalid(format!(
                "a `{LABEL}` label is set on the container, but it must be a service label; use \
                 `--label`, or `deploy.labels` in a stack file"
            )));
        }
        let (new, before) = (requested(spec), old.map(requested).unwrap_or_default());
        if new.is_empty() {
            return Ok(());
        }
        let before = old.and_then(|old| resolve(&before, container_of(old)?).ok());
        for variable in resolve(&new, container).map_err(Refusal::invalid)? {
            // A secret's bad version doesn't block other changes, such as scaling the service.
            let is_known = before.iter().flatten().any(|other| *other == variable);
            let id = &variable.secret.secret_id;
            if !is_known
                && (self.secret(id)).is_some_and(|secret| scope.sees::<Secret>(self, secret))
                && !self.is_template(PayloadId::secret(id))
                && let Some(data) = self.secret_payload(id)
            {
                variable.check(&data).map_err(Refusal::invalid)?;
            }
        }
        Ok(())
    }

    /// Checks that a secret's new data is valid for the services that use the secret as a variable.
    /// Otherwise, the rollout would replace their running tasks with tasks that can't start.
    pub(crate) fn check_variable_data(&self, id: &str, data: &[u8]) -> Result<(), Refusal> {
        let error = value(data)
            .err()
            .filter(|_| !self.is_template(PayloadId::secret(id)));
        let Some(error) = error else {
            return Ok(());
        };
        let users: BTreeSet<&str> = self.services_using(PayloadId::secret(id)).collect();
        for spec in users
            .into_iter()
            .filter_map(|id| self.service(id)?.spec.as_ref())
        {
            let requested = requested(spec);
            let variables =
                container_of(spec).and_then(|container| resolve(&requested, container).ok());
            // The client may not be allowed to see the service, so the error doesn't name it.
            if let Some(variable) = variables
                .iter()
                .flatten()
                .find(|variable| variable.secret.secret_id == id)
            {
                return Err(Refusal::invalid(format!(
                    "can't update secret {}, which a service uses as an environment variable: in \
                     the requested version, {}",
                    variable.secret.secret_name,
                    error.message()
                )));
            }
        }
        Ok(())
    }

    /// Returns true if a task needs a new process to get the current value of a variable.
    pub fn has_outdated_variable(&self, task: &Task) -> bool {
        self.has_variable_from(task, |object| {
            held_version(task, object.id) != self.versions().target(task, object)
        })
    }

    /// Returns true if writing these versions to a task's files could make the files differ from
    /// its variables. A node can start a task at any time after the assignment.
    pub(crate) fn changes_variable(&self, task: &Task, versions: &[ObjectVersion]) -> bool {
        observed_state(task) >= TaskState::Assigned
            && self.has_variable_from(task, |object| {
                held_version(task, object.id) != version_in(versions, object.id)
            })
    }

    /// Returns true if one of a task's variables depends on a secret or config that `is_selected`
    /// accepts. A template can read any of the task's secrets and configs.
    fn has_variable_from(&self, task: &Task, is_selected: impl Fn(PayloadId<'_>) -> bool) -> bool {
        let variables = of_task(task).unwrap_or_default();
        let mut ids = variables
            .iter()
            .map(|variable| variable.secret.secret_id.as_str());
        if ids
            .clone()
            .any(|id| self.is_template(PayloadId::secret(id)))
        {
            objects_of(task).any(is_selected)
        } else {
            ids.any(|id| is_selected(PayloadId::secret(id)))
        }
    }
}

fn container_of(spec: &ServiceSpec) -> Option<&ContainerSpec> {
    spec.task().container.as_ref()
}

/// Errors never include a label's value or a malformed label, because either could contain a
/// password.
fn resolve<'a>(
    requested: &'a BTreeMap<String, String>,
    container: &'a ContainerSpec,
) -> Result<Vec<Variable<'a>>, String> {
    if requested.is_empty() {
        return Ok(Vec::new());
    }
    if requested.len() > MAX_VARIABLES {
        return Err(format!(
            "a service can have at most {MAX_VARIABLES} `{LABEL}` labels; remove some of them"
        ));
    }
    let files = container.secrets.iter().filter_map(|secret| {
        let path = target_path(Kind::Secret, &secret.file.as_ref()?.name);
        Some((path.ok()?, secret))
    });
    let files: BTreeMap<String, &SecretReference> = files.collect();
    let resolved = requested.iter().map(|(name, target)| {
        check_name(name, container)?;
        let path = target_path(Kind::Secret, target).unwrap_or_default();
        let secret = files.get(&path).copied();
        let secret = secret.ok_or_else(|| unknown_target(name, container))?;
        // Commas separate the launcher's paths, and Docker Engine expands templates in them.
        if path.contains(',') || path.contains("{{") {
            return Err(format!(
                "the target of the secret for {name} contains `,` or `{{{{`; choose another target"
            ));
        }
        Ok(Variable { name, path, secret })
    });
    let resolved: Vec<_> = resolved.collect::<Result<_, _>>()?;
    if !is_host_image(&container.image) {
        check_targets(container, &resolved)?;
    }
    Ok(resolved)
}

fn check_name(name: &str, container: &ContainerSpec) -> Result<(), String> {
    if !is_valid_name(name) {
        let start = name[..name.floor_char_boundary(MAX_NAME_BYTES)].escape_debug();
        return Err(if name.contains(['=', ':', ' ']) || name.is_empty() {
            format!(
                "a `{LABEL}` label is malformed; write `{LABEL}.NAME: TARGET` in a map of labels, \
                 or `{LABEL}.NAME=TARGET` without spaces in a list or with `--label`"
            )
        } else {
            format!(
                "the label {LABEL}.{start} has an invalid variable name; use up to \
                 {MAX_NAME_BYTES} letters, digits, and underscores, and don't start with a digit"
            )
        });
    }
    let is_set = |name| (container.env.iter()).any(|entry| entry.split('=').next() == Some(name));
    if name == LAUNCHER_VARIABLE || is_set(LAUNCHER_VARIABLE) {
        Err(format!(
            "the variable {LAUNCHER_VARIABLE} is reserved in services with `{LABEL}` labels; use \
             another name"
        ))
    } else if is_set(name) {
        Err(format!(
            "{name} is set both by the label {LABEL}.{name} and in the service's environment; \
             remove it from `environment` and `env_file` in the stack file, or use `--env-rm \
             {name}`"
        ))
    } else {
        Ok(())
    }
}

fn unknown_target(name: &str, container: &ContainerSpec) -> String {
    let files = container.secrets.iter().filter_map(|it| it.file.as_ref());
    let mut targets: Vec<String> = files.map(|it| format!("{:?}", it.name)).collect();
    targets.sort();
    if targets.len() > MAX_LISTED {
        targets.splice(MAX_LISTED.., ["...".to_owned()]);
    }
    let choices = match targets.join(", ") {
        list if list.is_empty() => "the service has no secrets".to_owned(),
        list => format!("the targets are {list}"),
    };
    format!(
        "the label {LABEL}.{name} doesn't match the target of any of the service's secrets \
         ({choices}); add the secret to the service, or correct or remove the label"
    )
}

/// Rejects anything that could hide the launcher or a variable's file in a container. Another init
/// process in the launcher's place would start the program without the variables.
fn check_targets(container: &ContainerSpec, variables: &[Variable<'_>]) -> Result<(), String> {
    let secrets = container.secrets.iter().filter_map(|it| it.file.as_ref());
    let configs = container.configs.iter().filter_map(|it| match &it.target {
        Some(Target::File(file)) => Some(file),
        _ => None,
    });
    let covers_launcher = |target: &&str| {
        let path = clean_path(target);
        path.ends_with("/docker-init") || LAUNCHER_DIRECTORIES.contains(&&*path)
    };
    let is_in_the_way = |target: &&str| {
        // The node expands a template, so only the text before it is known.
        let (start, has_template) = match target.split_once("{{") {
            Some((start, _)) => (start.to_owned(), true),
            None => (clean_path(target), false),
        };
        // In most images, /var/run is a link to /run.
        let files = variables
            .iter()
            .flat_map(|variable| [variable.path.clone(), format!("/var{}", variable.path)]);
        let launchers = LAUNCHER_DIRECTORIES.map(|dir| format!("{dir}/docker-init"));
        let mut needed = files
            .chain(launchers)
            .chain(["/var/run/secrets".to_owned()]);
        covers_launcher(target)
            || needed.any(|target| target == start || has_template && target.starts_with(&start))
    };
    let mut files = secrets.chain(configs).map(|target| target.name.as_str());
    let mut mounts = container.mounts.iter().map(|mount| mount.target.as_str());
    match files
        .find(covers_launcher)
        .or_else(|| mounts.find(is_in_the_way))
    {
        Some(target) => Err(format!(
            "the target {target:?} could hide /sbin/docker-init or a secret's file, and the \
             `{LABEL}` labels need both; choose another target"
        )),
        None => Ok(()),
    }
}

/// Returns an absolute path without `.`, `..`, or a trailing slash. The root is empty.
fn clean_path(target: &str) -> String {
    let mut path = target_path(Kind::Config, &format!("{target}/_")).unwrap_or_default();
    path.truncate(path.len().saturating_sub("/_".len()));
    path
}
