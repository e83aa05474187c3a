//! The `waxseal.env` service labels, which give secrets to a program as environment variables.
//!
//! A task gets a copy of the labels when it's created. Its node sets the variables from the
//! secrets' files when the program starts, so those files must not change afterward.

use std::collections::BTreeMap;

use waxseal_secrets::{
    Kind, target_path,
    variables::{LAUNCHER_VARIABLE, MAX_NAME_BYTES, is_valid_name, value},
};

use crate::{
    Refusal, State, VARIABLES_LEVEL,
    access::Scope,
    held_version,
    objects::{
        ContainerSpec, ObjectVersion, Secret, SecretReference, ServiceSpec, Task, TaskState,
        config_reference::Target, tasks::is_host_image,
    },
    observed_state,
    versions::{objects_of, version_in},
};

/// The prefix of the labels. Each label continues with a period and a variable's name.
pub const LABEL: &str = "waxseal.env";
/// Maximum number of variables per service. The launcher gets their names and paths in one entry.
const MAX_VARIABLES: usize = 256;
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
    let labels = spec.annotations.iter().flat_map(|it| &it.labels);
    let own = labels.filter_map(|(key, target)| Some((variable_name(key)?, target)));
    own.map(|(name, target)| (name.to_owned(), target.clone()))
        .collect()
}

/// Returns a task's variables.
///
/// # Errors
/// Returns a message for the service's owner. The scheduler rejects such a task.
pub fn of_task(task: &Task) -> Result<Vec<Variable<'_>>, String> {
    let container = task.spec.as_ref().and_then(|it| it.container.as_ref());
    container.map_or(Ok(Vec::new()), |it| resolve(&task.variables, it))
}

impl State {
    /// Checks a service's variables. `old` is the spec that it replaces.
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`], or [`Refusal::Precondition`] if a manager is too old.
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
        self.require_level(VARIABLES_LEVEL, "setting a variable from a secret")?;
        let before = old.and_then(|old| resolve(&before, container_of(old)?).ok());
        for variable in resolve(&new, container).map_err(Refusal::invalid)? {
            // A secret's bad version doesn't block other changes, such as scaling the service.
            let is_known = before.iter().flatten().any(|it| *it == variable);
            let id = &variable.secret.secret_id;
            if !is_known
                && (self.secret(id)).is_some_and(|it| scope.sees::<Secret>(self, it))
                && !self.is_template(Kind::Secret, id)
                && let Some(data) = self.secret_payload(id)
            {
                variable.check(&data).map_err(Refusal::invalid)?;
            }
        }
        Ok(())
    }

    /// Returns true if a task needs a new process to get the current value of a variable.
    pub fn has_outdated_variable(&self, task: &Task) -> bool {
        self.has_variable_from(task, |kind, id| {
            held_version(task, id) != self.current_version(kind, id)
        })
    }

    /// Returns true if writing these versions to a task's files could make the files differ from
    /// its variables. A node can start a task at any time after the assignment.
    pub(crate) fn changes_variable(&self, task: &Task, versions: &[ObjectVersion]) -> bool {
        observed_state(task) >= TaskState::Assigned
            && self.has_variable_from(task, |_, id| {
                held_version(task, id) != version_in(versions, id)
            })
    }

    /// Returns true if one of a task's variables depends on a secret or config that `is_selected`
    /// accepts. A template can read any of the task's secrets and configs.
    fn has_variable_from(&self, task: &Task, is_selected: impl Fn(Kind, &str) -> bool) -> bool {
        let variables = of_task(task).unwrap_or_default();
        let mut ids = variables.iter().map(|it| it.secret.secret_id.as_str());
        if ids.clone().any(|id| self.is_template(Kind::Secret, id)) {
            objects_of(task).any(|(kind, id)| is_selected(kind, id))
        } else {
            ids.any(|id| is_selected(Kind::Secret, id))
        }
    }
}

fn container_of(spec: &ServiceSpec) -> Option<&ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

/// Errors never repeat a label's value or an invalid name, in case it is a password.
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
    check_targets(container)?;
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
    resolved.collect()
}

fn check_name(name: &str, container: &ContainerSpec) -> Result<(), String> {
    if !is_valid_name(name) {
        let start = name.split(['=', ':', ' ']).next().unwrap_or_default();
        let start = &start[..start.floor_char_boundary(MAX_NAME_BYTES)];
        return Err(format!(
            "the label {:?} has an invalid variable name; after `{LABEL}.`, use up to \
             {MAX_NAME_BYTES} letters, digits, and underscores, and don't start with a digit",
            format!("{LABEL}.{start}")
        ));
    }
    let is_set = |name| (container.env.iter()).any(|it| it.split('=').next() == Some(name));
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
        "the label {LABEL}.{name} must be set to the target name of one of the service's secrets, \
         and {choices}; add the secret to the service, or correct or remove the label"
    )
}

/// Rejects anything that could hide the launcher, because another init process in its place would
/// start the program without the variables. `/sbin` is often a link to a directory under `/usr`.
fn check_targets(container: &ContainerSpec) -> Result<(), String> {
    let secrets = container.secrets.iter().filter_map(|it| it.file.as_ref());
    let configs = container.configs.iter().filter_map(|it| match &it.target {
        Some(Target::File(file)) => Some(file),
        _ => None,
    });
    let files = secrets.chain(configs).map(|it| it.name.as_str());
    let mounts = container.mounts.iter().map(|it| it.target.as_str());
    let is_in_the_way = |target: &&str| {
        let path = target_path(Kind::Config, &format!("{target}/_")).unwrap_or_default();
        path.ends_with("/docker-init/_") || ["/usr/bin/_", "/usr/sbin/_"].contains(&path.as_str())
    };
    match files.chain(mounts).find(is_in_the_way) {
        Some(target) if !is_host_image(&container.image) => Err(format!(
            "the target {target:?} could hide /sbin/docker-init, which sets the variables from \
             the `{LABEL}` labels; choose another target"
        )),
        _ => Ok(()),
    }
}
