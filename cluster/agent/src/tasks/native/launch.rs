//! Translates an assigned task into launch parameters for the executor.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use waxseal_cluster::{
    objects::{ContainerSpec, FileTarget, NetworkAttachment, Task, config_reference},
    shell_word, variables,
};
use waxseal_mount::{FileOrigin, NewContent};
use waxseal_native::{Network, TaskFile, TaskLaunch};
use waxseal_secrets::{Kind, check_task_files, target_path};
use waxseal_wire::assignments::{AssignedSet, Payload};

use crate::{
    context::AgentContext,
    tasks::{generic_resources, templates::Expander},
};

/// Log drivers that a native task's built-in log replaces.
const LOG_DRIVERS: &[&str] = &["", "json-file", "local"];

/// The reason that an assigned task can't be started.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SpecError {
    /// This node doesn't support the spec, so the task is REJECTED.
    #[error("{0}")]
    Rejected(String),
    /// A secret or config is missing, so the task is FAILED.
    #[error("{0}")]
    Failed(String),
    /// A secret isn't a valid value for its variable, so the task is REJECTED.
    #[error("{0}")]
    BadVariable(String),
    /// A secret or config is a template that can't be expanded, so the task is FAILED.
    #[error("{0}")]
    BadTemplate(String),
}

pub(crate) struct NodeNames<'a> {
    pub(crate) node_id: &'a str,
    pub(crate) hostname: Cow<'a, str>,
    /// The architecture as reported by the kernel.
    pub(crate) architecture: &'a str,
}

impl AgentContext {
    pub(crate) fn node_names(&self) -> NodeNames<'_> {
        NodeNames {
            node_id: &self.node_id,
            hostname: self.facts.hostname().into(),
            architecture: &self.facts.architecture,
        }
    }
}

/// Returns the launch parameters for `task`, including its secrets and configs.
///
/// # Errors
/// Returns a [`SpecError`] with a message for the user who created the service.
pub(crate) fn build_task_launch(
    task: &Task,
    set: &AssignedSet,
    node: &NodeNames<'_>,
    runs_image: impl Fn(&str) -> bool,
) -> Result<TaskLaunch, SpecError> {
    let rejected = |reason: String| Err(SpecError::Rejected(reason));
    let Some(spec) = &task.spec().container else {
        return rejected(
            "the task has no container spec, which this node requires; create the service with an \
             image"
                .to_owned(),
        );
    };
    if !runs_image(&spec.image) {
        return rejected(format!(
            "this node can run only the `host` image, not `{}`; keep the service off this node \
             with `--constraint-add node.id!={}`",
            spec.image, node.node_id
        ));
    }
    let driver = task.log_driver.as_ref();
    let log_driver = driver.map_or("", |driver| driver.name.as_str());
    if !LOG_DRIVERS.contains(&log_driver) {
        return rejected(format!(
            "native tasks keep their own logs and do not support the log driver `{log_driver}`; \
             update the service with `--log-driver json-file`"
        ));
    }
    if driver.is_some_and(|driver| !driver.options.is_empty()) {
        return rejected(
            "native tasks keep their own logs with a fixed size limit and do not support \
             `--log-opt`; update the service with `--log-driver json-file` and no `--log-opt`"
                .to_owned(),
        );
    }
    let network = task_network(&task.networks)?;
    let expander = Expander::new(task, set, node);
    let mut spec = expander.container(spec)?;
    let files = build_task_files(task, &spec, set, &expander)?;
    let variables = file_variables(task, &files)?;
    // As in Docker Engine, add the resource variables last so that templates can't read them.
    spec.env.extend(generic_resources::environment(task));
    Ok(TaskLaunch {
        task_id: task.id.clone(),
        service_id: task.service_id.clone(),
        node_id: node.node_id.to_owned(),
        spec,
        resources: task.spec().resources.clone(),
        files,
        variables,
        reads: None,
        policy: task.native_limit(),
        network,
        identity_dir: None,
    })
}

/// Returns the index of each variable's file, by the variable's name.
fn file_variables(task: &Task, files: &[TaskFile]) -> Result<BTreeMap<String, usize>, SpecError> {
    let mut indexes = BTreeMap::new();
    for variable in variables::of_task(task).map_err(SpecError::Rejected)? {
        let index = files
            .iter()
            .position(|file| file.path == Path::new(&variable.path));
        let missing = || format!("can't set {}: its file is missing", variable.name);
        let index = index.ok_or_else(|| SpecError::Rejected(missing()))?;
        (variable.check(&files[index].data)).map_err(SpecError::BadVariable)?;
        indexes.insert(variable.name.to_owned(), index);
    }
    Ok(indexes)
}

/// Returns the new contents for a running task's files, with templates expanded.
///
/// # Errors
/// Returns the same [`SpecError`] as when starting a task.
pub(crate) fn updated_files(
    task: &Task,
    set: &AssignedSet,
    node: &NodeNames<'_>,
    files_of: FileOrigin,
) -> Result<Vec<NewContent>, SpecError> {
    let Some(spec) = &task.spec().container else {
        return Ok(Vec::new());
    };
    let expander = Expander::new(task, set, node);
    let spec = expander.container(spec)?;
    let files = build_task_files(task, &spec, set, &expander)?;
    let secrets = spec.secrets.iter().map(|secret| secret.secret_id.clone());
    let configs = spec.configs.iter().map(|config| config.config_id.clone());
    let named = files.into_iter().zip(secrets.chain(configs));
    let mut updated = named.map(|(file, name)| NewContent {
        path: file.path,
        name,
        data: file.data,
    });
    match files_of {
        FileOrigin::NativeTask => {
            let updated: Vec<NewContent> = updated.collect();
            check_task_files(updated.iter().map(|file| file.data.len()))
                .map_err(|error| SpecError::Rejected(error.to_string()))?;
            Ok(updated)
        }
        // Docker Engine uses a single file for all references to the same secret or config.
        FileOrigin::Container => {
            let mut seen = BTreeSet::new();
            Ok(updated
                .by_ref()
                .filter(|file| seen.insert(file.name.clone()))
                .collect())
        }
    }
}

/// Returns the task's network, defaulting to the host network.
fn task_network(attachments: &[NetworkAttachment]) -> Result<Network, SpecError> {
    let mut network = None;
    for attachment in attachments {
        let wanted = attachment.network();
        let driver = wanted
            .driver_state
            .as_ref()
            .or(wanted.spec().driver_config.as_ref())
            .map_or("", |driver| driver.name.as_str());
        let name = wanted.spec().annotations().name.as_str();
        let this = match (driver, name) {
            ("host", _) => Network::Host,
            ("none" | "null", _) => Network::None,
            _ => {
                return Err(SpecError::Rejected(format!(
                    "native tasks support only the `host` and `none` networks, not `{name}`; \
                     update the service with `--network-rm {} --network-add host`",
                    shell_word(name)
                )));
            }
        };
        if network.is_some_and(|other| other != this) {
            return Err(SpecError::Rejected(
                "a task cannot use both the `host` and `none` networks; remove one of them"
                    .to_owned(),
            ));
        }
        network = Some(this);
    }
    Ok(network.unwrap_or_default())
}

fn build_task_files(
    task: &Task,
    container: &ContainerSpec,
    set: &AssignedSet,
    expander: &Expander<'_>,
) -> Result<Vec<TaskFile>, SpecError> {
    let secrets = container.secrets.iter().map(|reference| {
        let payload = set.payload(Kind::Secret, &reference.secret_id, &task.id);
        let (name, target) = (&reference.secret_name, reference.file.as_ref());
        (Kind::Secret, name, target, payload)
    });
    let configs = container.configs.iter().map(|reference| {
        let payload = set.payload(Kind::Config, &reference.config_id, &task.id);
        let target = match &reference.target {
            Some(config_reference::Target::File(target)) => Some(target),
            Some(config_reference::Target::Runtime(_)) | None => None,
        };
        (Kind::Config, &reference.config_name, target, payload)
    });
    secrets
        .chain(configs)
        .map(|(kind, name, target, payload)| file(kind, name, target, payload, container, expander))
        .collect()
}

fn file(
    kind: Kind,
    name: &str,
    target: Option<&FileTarget>,
    payload: Option<&Arc<Payload>>,
    container: &ContainerSpec,
    expander: &Expander<'_>,
) -> Result<TaskFile, SpecError> {
    let rejected = |reason: String| SpecError::Rejected(format!("{kind} `{name}`: {reason}"));
    let target = target
        .ok_or_else(|| rejected("no file target is set; add one with `target=NAME`".to_owned()))?;
    let number = |what: &str, text: &str| {
        text.parse::<u32>().map_err(|_| {
            rejected(format!(
                "{what} `{text}` is not a number; specify a decimal number"
            ))
        })
    };
    // A missing secret is the manager's fault, not the service's. The wording matches Docker
    // Engine.
    let payload = payload.ok_or_else(|| {
        SpecError::Failed(format!(
            "unable to get {kind} from {kind} store: {kind} `{name}` was not sent with the task; \
             check that it still exists with `docker {kind} ls`"
        ))
    })?;
    Ok(TaskFile {
        path: target_path(kind, &target.name)
            .map_err(|error| rejected(error.to_string()))?
            .into(),
        uid: number("uid", &target.uid)?,
        gid: number("gid", &target.gid)?,
        mode: target.mode,
        data: expander.payload(kind, name, payload, container)?,
    })
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::{
        Driver, Network as WireNetwork, SecretReference, TaskSpec, generic_resources::discrete,
    };
    use zeroize::Zeroizing;

    use super::*;

    const NODE: NodeNames<'_> = NodeNames {
        node_id: "node",
        hostname: std::borrow::Cow::Borrowed("here"),
        architecture: "x86_64",
    };

    fn task(change: impl FnOnce(&mut ContainerSpec)) -> Task {
        let mut container = ContainerSpec {
            image: "host".to_owned(),
            ..Default::default()
        };
        change(&mut container);
        let spec = TaskSpec {
            container: Some(container),
            ..Default::default()
        };
        Task {
            id: "task".to_owned(),
            spec: Some(spec.into()),
            ..Default::default()
        }
    }

    fn secret(file: Option<FileTarget>) -> SecretReference {
        SecretReference {
            secret_id: "s".to_owned(),
            secret_name: "pw".to_owned(),
            file,
        }
    }

    fn target(name: &str, uid: &str) -> Option<FileTarget> {
        Some(FileTarget {
            name: name.to_owned(),
            uid: uid.to_owned(),
            gid: "0".to_owned(),
            mode: 0,
        })
    }

    fn set() -> AssignedSet {
        let mut set = AssignedSet::default();
        let payload = Payload {
            is_generated: false,
            is_from_source: false,
            stack: None,
            data: Zeroizing::new(b"hunter2".to_vec()),
            template_driver: None,
            version: 1,
        };
        set.payloads
            .insert((Kind::Secret, "s".to_owned()), Arc::new(payload));
        set
    }

    fn refusal(task: &Task) -> SpecError {
        build_task_launch(task, &set(), &NODE, |image| image == "host").unwrap_err()
    }

    fn rejected(task: &Task) -> String {
        match refusal(task) {
            SpecError::Rejected(text) => text,
            other => panic!("failed instead: {other}"),
        }
    }

    fn attachment(name: &str) -> NetworkAttachment {
        let driver_state = Some(Driver {
            name: name.to_owned(),
            ..Default::default()
        });
        let network = WireNetwork {
            driver_state,
            ..Default::default()
        };
        NetworkAttachment {
            network: Some(network.into()),
            ..Default::default()
        }
    }

    #[test]
    fn unsupported_specs_are_rejected_with_a_hint() {
        assert!(rejected(&Task::default()).contains("no container spec"));
        let other = rejected(&task(|container| container.image = "nginx".to_owned()));
        assert!(other.contains("--constraint-add node.id!=node"), "{other}");
        let mut logged = task(|_| {});
        logged.log_driver = Some(Driver {
            name: "syslog".to_owned(),
            ..Default::default()
        });
        assert!(rejected(&logged).contains("--log-driver json-file"));
        logged.log_driver = Some(Driver {
            name: "json-file".to_owned(),
            options: [("max-size".to_owned(), "1m".to_owned())].into(),
        });
        assert!(rejected(&logged).contains("do not support `--log-opt`"));
        let mut overlay = task(|_| {});
        overlay.networks = vec![attachment("overlay")];
        assert!(rejected(&overlay).contains("--network-add host"));
        let mut both = task(|_| {});
        both.networks = vec![attachment("host"), attachment("none")];
        assert!(rejected(&both).contains("cannot use both"));
    }

    #[test]
    fn a_reference_that_cannot_become_a_file_is_rejected() {
        for file in [
            None,
            target("pw", ""),
            target("pw", "-1"),
            target("", "0"),
            target("..", "0"),
        ] {
            let text = rejected(&task(|container| container.secrets = vec![secret(file)]));
            assert!(text.starts_with("secret `pw`: "), "{text}");
        }
    }

    #[test]
    fn a_missing_secret_fails_the_task_with_the_engines_text() {
        let task = task(|container| container.secrets = vec![secret(target("pw", "0"))]);
        let error = build_task_launch(&task, &AssignedSet::default(), &NODE, |_| true).unwrap_err();
        let SpecError::Failed(text) = error else {
            panic!("{error}")
        };
        assert!(
            text.starts_with("unable to get secret from secret store"),
            "{text}"
        );
    }

    #[test]
    fn networks_and_files_are_translated() {
        let mut task = task(|container| container.secrets = vec![secret(target("pw", "7"))]);
        let launch = build_task_launch(&task, &set(), &NODE, |_| true).unwrap();
        assert_eq!(launch.network, Network::Host);
        let file = &launch.files[0];
        assert_eq!(
            (file.path.to_str().unwrap(), file.uid),
            ("/run/secrets/pw", 7)
        );
        assert_eq!(file.data.as_slice(), b"hunter2");
        task.networks = vec![attachment("null")];
        assert_eq!(
            build_task_launch(&task, &set(), &NODE, |_| true)
                .unwrap()
                .network,
            Network::None
        );
    }

    #[test]
    fn assigned_resources_are_last_in_the_environment() {
        let mut task = task(|container| container.env = vec!["A=b".to_owned()]);
        task.assigned_generic_resources = vec![discrete("gpu", 2)];
        let launch = build_task_launch(&task, &set(), &NODE, |_| true).unwrap();
        assert_eq!(launch.spec.env, ["A=b", "DOCKER_RESOURCE_GPU=2"]);
    }

    #[test]
    fn debug_output_shows_no_payload() {
        let task = task(|container| container.secrets = vec![secret(target("pw", "7"))]);
        let launch = build_task_launch(&task, &set(), &NODE, |_| true).unwrap();
        assert!(!format!("{launch:?}").contains("hunter2"));
        let bytes = format!("{:?}", b"hunter2".to_vec());
        assert!(!format!("{launch:?}").contains(&bytes));
    }
}
