//! Builds tasks and provides helpers for their states and networks.

use std::collections::BTreeMap;

use time::OffsetDateTime;

use super::{
    scheduler::constraint::satisfies_all,
    times::{clamped_duration, opt_date_time},
};
use crate::{
    Refusal, identity,
    objects::{
        Annotations, Cluster, Driver, Endpoint, IpamOptions, Network, NetworkAttachment,
        NetworkSpec, Node, NodeState, Service, Task, TaskSpec, TaskState, TaskStatus,
        nodes::node_state,
        tasks::{is_job, is_wanted},
    },
    observed_state, timestamp, variables,
};

/// Label that an engine uses to recognize its own predefined networks.
const LABEL_PREDEFINED: &str = "com.docker.swarm.predefined";

/// A task's position within its service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// A slot number. Slots start at 1 for replicated services and at 0 for replicated jobs.
    Slot(u64),
    /// A node ID, for global services.
    Node(String),
}

/// Returns true if the task may be running or about to run, meaning that it was assigned and hasn't
/// been reported as terminated. Returns false if `node`, the task's node, was removed or is down.
pub(super) fn occupies(task: &Task, node: Option<&Node>) -> bool {
    let state = observed_state(task);
    (TaskState::Assigned..=TaskState::Running).contains(&state)
        && node.is_some_and(|node| node_state(node) != NodeState::Down)
}

/// Returns true if the task terminated on its own, rather than being stopped or lost with its node.
pub(super) fn exited_on_its_own(task: &Task) -> bool {
    matches!(
        observed_state(task),
        TaskState::Complete | TaskState::Failed | TaskState::Rejected
    )
}

/// Returns the time of the last status, by a manager's clock if available. The result is capped at
/// the task's last update, because a node's clock could be ahead.
pub(super) fn status_time(task: &Task) -> Option<OffsetDateTime> {
    let updated = updated_at(task);
    let status = task.status.as_ref()?;
    let reported = status.applied_at.as_ref().or(status.timestamp.as_ref());
    match (opt_date_time(reported), updated) {
        (Some(reported), Some(updated)) => Some(reported.min(updated)),
        (reported, updated) => reported.or(updated),
    }
}

/// Returns the time between the stop signal and killing the task.
pub fn stop_grace_period(task: &Task) -> time::Duration {
    const DEFAULT: time::Duration = time::Duration::seconds(10);
    let grace = task.spec().container().stop_grace_period.as_ref();
    grace.map_or(DEFAULT, clamped_duration)
}

pub(super) fn created_at(task: &Task) -> OffsetDateTime {
    opt_date_time(task.meta().created_at.as_ref()).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// Returns a slot's oldest running task, or else the assigned task whose status changed last. With
/// `start-first`, the old task outlives the replacements that fail. `tasks` are ordered by age.
pub(super) fn last_assigned<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    let assigned =
        || (tasks.iter().copied()).filter(|task| observed_state(task) >= TaskState::Assigned);
    let running =
        assigned().find(|task| is_wanted(task) && observed_state(task) == TaskState::Running);
    running.or_else(|| assigned().max_by_key(|task| status_time(task)))
}

/// Returns when the task's node first reported it as running, if that was recorded.
pub(super) fn running_since(task: &Task) -> Option<OffsetDateTime> {
    opt_date_time(task.running_since.as_ref())
}

/// Returns when a task started running, or when it was created if it hasn't run. Tasks don't always
/// run in the order in which they were created.
pub(super) fn active_since(task: &Task) -> OffsetDateTime {
    running_since(task).unwrap_or_else(|| created_at(task))
}

pub(super) fn updated_at(task: &Task) -> Option<OffsetDateTime> {
    opt_date_time(task.meta().updated_at.as_ref())
}

/// Builds a service's task in state NEW. Its desired state is RUNNING, or COMPLETE for a job.
///
/// As in swarmkit, the name is left empty. Engines and [`crate::task_name`] derive it from the
/// service name, the slot or node ID, and the task ID.
///
/// # Errors
/// Returns [`Refusal::Invalid`] if the service has no spec or no task template.
pub fn build_task(
    service: &Service,
    cluster: Option<&Cluster>,
    place: &Place,
    id: String,
    now: OffsetDateTime,
) -> Result<Task, Refusal> {
    let invalid = |reason: &str| Refusal::invalid(reason);
    let service_spec = service.spec.as_ref();
    let service_spec = service_spec.ok_or_else(|| invalid("the service has no spec"))?;
    let spec = service_spec.task.clone();
    let spec = spec.ok_or_else(|| invalid("the service has no task template"))?;
    let log_driver = spec.log_driver.clone();
    let log_driver = log_driver.or_else(|| cluster?.spec().task_defaults().log_driver.clone());
    let (slot, node_id) = match place {
        Place::Slot(slot) => (*slot, String::new()),
        Place::Node(node) => (0, node.clone()),
    };
    let (desired_state, job_iteration) = if is_job(service) {
        let status = service.job_status.as_ref();
        let iteration = status.and_then(|status| status.job_iteration);
        (TaskState::Complete, iteration)
    } else {
        (TaskState::Running, None)
    };
    Ok(Task {
        id,
        networks: attachments(&spec),
        spec: Some(spec),
        service_id: service.id.clone(),
        slot,
        node_id,
        annotations: Some(Annotations::default()),
        service_annotations: service_spec.annotations.clone(),
        status: Some(TaskStatus {
            timestamp: Some(timestamp(now)),
            state: TaskState::New as i32,
            message: "created".to_owned(),
            ..TaskStatus::default()
        }),
        desired_state: desired_state as i32,
        endpoint: Some(Endpoint {
            spec: service_spec.endpoint.clone(),
            ports: service.endpoint().ports.clone(),
            virtual_ips: Vec::new(),
        }),
        log_driver,
        spec_version: service.spec_version,
        job_iteration,
        identity: identity::settings_of(service_spec),
        variables: variables::requested(service_spec),
        ..Task::default()
    })
}

/// Returns attachments for the built-in `host` and `none` networks in a task spec, in the form that
/// an engine expects. The default network needs no attachment, and cluster networks are added when
/// the task is sent.
pub fn attachments(spec: &TaskSpec) -> Vec<NetworkAttachment> {
    let names = spec.networks.iter().map(|wanted| wanted.target.as_str());
    names
        .filter(|name| ["host", "none"].contains(name))
        .map(builtin_attachment)
        .collect()
}

fn builtin_attachment(name: &str) -> NetworkAttachment {
    let driver = Driver {
        name: name.to_owned(),
        options: BTreeMap::new(),
    };
    let network = Network {
        id: name.to_owned(),
        spec: Some(NetworkSpec {
            annotations: Some(Annotations {
                name: name.to_owned(),
                labels: BTreeMap::from([(LABEL_PREDEFINED.to_owned(), "true".to_owned())]),
            }),
            driver_config: Some(driver.clone()),
            ..NetworkSpec::default()
        }),
        driver_state: Some(driver),
        ipam: Some(IpamOptions {
            driver: Some(Driver::default()),
            configs: Vec::new(),
        }),
        ..Network::default()
    };
    NetworkAttachment {
        network: Some(network.into()),
        ..NetworkAttachment::default()
    }
}

pub(super) fn is_in_current_iteration(service: &Service, task: &Task) -> bool {
    let status = service.job_status.as_ref();
    status.is_some_and(|status| status.job_iteration == task.job_iteration)
}

/// Returns true if a task matches the service's current spec or, for a job, its current iteration.
/// A task with another spec version also matches if no task setting has changed, except for a
/// placement that the task's node satisfies, or registry credentials that it no longer needs.
/// Clients that wait for an update use this too, so that they don't wait for tasks that the
/// orchestrator keeps.
pub fn is_current(service: &Service, task: &Task, node: Option<&Node>) -> bool {
    if is_job(service) {
        return is_in_current_iteration(service, task);
    }
    if task.spec_version.is_some() && task.spec_version == service.spec_version {
        return true;
    }
    let (Some(service_spec), Some(spec)) = (service.spec.as_ref(), task.spec.as_ref()) else {
        return false;
    };
    if task.identity != identity::settings_of(service_spec)
        || variables::have_changed(task, service_spec)
    {
        return false;
    }
    let endpoint = task.endpoint.as_ref();
    if endpoint.is_some_and(|endpoint| endpoint.spec != service_spec.endpoint) {
        return false;
    }
    let Some(wanted) = service_spec.task.as_ref() else {
        return false;
    };
    if wanted == spec {
        return true;
    }
    let Some(node) = node else {
        return false;
    };
    let mut placed_so = TaskSpec {
        placement: wanted.placement.clone(),
        ..TaskSpec::clone(spec)
    };
    // The Docker CLI sends multiple targets for the same secret or config in random order.
    if let (Some(own), Some(wanted)) = (&mut placed_so.container, &wanted.container) {
        adopt_order(&mut own.secrets, &wanted.secrets);
        adopt_order(&mut own.configs, &wanted.configs);
        if has_image(task) {
            own.pull_options.clone_from(&wanted.pull_options);
        }
    }
    satisfies_all(&wanted.placement().constraints, node) && **wanted == placed_so
}

/// Returns true if the task got far enough that its node must have pulled the image.
fn has_image(task: &Task) -> bool {
    task.running_since.is_some()
        || (TaskState::Ready..=TaskState::Complete).contains(&observed_state(task))
}

/// Reorders `own` to match `wanted` if both have the same entries.
fn adopt_order<T: Clone + PartialEq>(own: &mut Vec<T>, wanted: &[T]) {
    let has_all = |one: &[T], other: &[T]| one.iter().all(|entry| other.contains(entry));
    if own.len() == wanted.len() && own != wanted && has_all(own, wanted) && has_all(wanted, own) {
        *own = wanted.to_vec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        is_final,
        objects::{Meta, NetworkAttachmentConfig, PortConfig, ServiceSpec, TaskDefaults, Version},
        plan::{is_host_image, is_wanted},
        task_name,
    };

    fn with_networks(targets: &[&str]) -> TaskSpec {
        let networks = targets.iter().map(|target| NetworkAttachmentConfig {
            target: (*target).to_owned(),
            ..NetworkAttachmentConfig::default()
        });
        TaskSpec {
            networks: networks.collect(),
            ..TaskSpec::default()
        }
    }

    #[test]
    fn predefined_networks_have_a_driver_state() {
        for name in ["host", "none"] {
            let attached = attachments(&with_networks(&[name]));
            let network = attached[0].network.as_ref().unwrap();
            assert_eq!(network.driver_state.as_ref().unwrap().name, name);
            let annotations = network.spec.as_ref().unwrap().annotations.as_ref().unwrap();
            assert_eq!(annotations.name, name);
            assert_eq!(annotations.labels[LABEL_PREDEFINED], "true");
            assert_eq!(attached.len(), 1);
        }
        let others = attachments(&with_networks(&["bridge", "default", "", "HOST", "front"]));
        assert_eq!(others, []);
    }

    #[test]
    fn images_that_mean_the_host() {
        for image in [
            "host",
            "host:latest",
            "library/host",
            "docker.io/library/host",
            "docker.io/library/host:latest",
            "docker.io/host",
            "index.docker.io/library/host",
            "host@sha256:0000",
            "host:latest@sha256:0000",
        ] {
            assert!(is_host_image(image), "{image}");
        }
        for image in [
            "",
            "hosts",
            "host:1",
            "Host",
            "ghost",
            "localhost/host",
            "example.com/library/host",
            "other/host",
            "docker.io/library/host/x",
            "host/latest",
            "latest",
            "@host",
            ":latest",
        ] {
            assert!(!is_host_image(image), "{image}");
        }
    }

    #[test]
    fn a_service_without_template_makes_no_task() {
        let now = OffsetDateTime::UNIX_EPOCH;
        let mut service = Service::default();
        let place = Place::Slot(1);
        assert!(build_task(&service, None, &place, "t".to_owned(), now).is_err());
        service.spec = Some(ServiceSpec::default());
        assert!(build_task(&service, None, &place, "t".to_owned(), now).is_err());
    }

    fn web() -> Service {
        let port = PortConfig {
            published_port: 30_000,
            ..PortConfig::default()
        };
        Service {
            id: "service1".to_owned(),
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: "web".to_owned(),
                    ..Annotations::default()
                }),
                task: Some(with_networks(&["host"]).into()),
                ..ServiceSpec::default()
            }),
            endpoint: Some(Endpoint {
                ports: vec![port],
                ..Endpoint::default()
            }),
            spec_version: Some(Version { index: 7 }),
            ..Service::default()
        }
    }

    #[test]
    fn a_task_has_the_settings_of_its_service() {
        let now = OffsetDateTime::UNIX_EPOCH;
        let logs = |name: &str| Driver {
            name: name.to_owned(),
            ..Driver::default()
        };
        let mut cluster = Cluster::default();
        cluster.spec.get_or_insert_default().task_defaults = Some(TaskDefaults {
            log_driver: Some(logs("syslog")),
        });
        let mut service = web();
        let place = Place::Slot(3);
        let task = build_task(&service, Some(&cluster), &place, "t1".to_owned(), now).unwrap();
        assert_eq!(task_name(&task), "web.3.t1");
        assert_eq!(observed_state(&task), TaskState::New);
        assert!(is_wanted(&task));
        assert_eq!(task.spec_version, service.spec_version);
        assert_eq!(task.networks.len(), 1);
        assert_eq!(task.log_driver, Some(logs("syslog")));
        let ports = task.endpoint.unwrap().ports;
        assert_eq!(ports[0].published_port, 30_000, "as allocated");

        let template = service.spec.as_mut().unwrap().task.as_mut().unwrap();
        template.log_driver = Some(logs("none"));
        let place = Place::Node("node1".to_owned());
        let task = build_task(&service, Some(&cluster), &place, "t2".to_owned(), now).unwrap();
        assert_eq!(task.log_driver, Some(logs("none")), "the task's own wins");
        assert_eq!(task_name(&task), "web.node1.t2");
        assert_eq!((task.slot, task.node_id.as_str()), (0, "node1"));
    }

    #[test]
    fn a_nodes_clock_is_not_believed_for_the_future() {
        let recorded = OffsetDateTime::UNIX_EPOCH + time::Duration::hours(1);
        let future = recorded + time::Duration::days(300);
        let mut task = Task {
            meta: Some(Meta {
                updated_at: Some(timestamp(recorded)),
                ..Meta::default()
            }),
            status: Some(TaskStatus {
                timestamp: Some(timestamp(future)),
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        assert_eq!(status_time(&task), Some(recorded));
        let applied = recorded - time::Duration::minutes(5);
        task.status.as_mut().unwrap().applied_at = Some(timestamp(applied));
        assert_eq!(status_time(&task), Some(applied));
    }

    #[test]
    fn an_unknown_state_counts_as_new() {
        let mut task = Task::default();
        assert_eq!(observed_state(&task), TaskState::New);
        task.status = Some(TaskStatus {
            state: 12345,
            ..TaskStatus::default()
        });
        assert_eq!(observed_state(&task), TaskState::New);
        assert!(!is_final(&task));
    }
}
