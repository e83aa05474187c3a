//! Routes that list and inspect tasks.

use std::{collections::BTreeSet, sync::Arc};

use axum::{extract::State as AppState, response::Response};
use serde_json::Value;
use time::OffsetDateTime;
use waxseal_api_types::docker;
use waxseal_cluster::{
    Lookup, State,
    access::Scope,
    networks::{NetworkTable, attachments_of},
    objects::{self, IpamOptions, NetworkAttachment, Task, TaskState, TaskStatus},
    observed_state,
    plan::{TaskListing, is_attachment, is_current, is_replaced, unverified_tasks},
    task_name,
};

use crate::{
    http::{
        error::{ApiError, found},
        extract::{Id, Params, Visible},
        filters::Filters,
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
        version::ApiVersion,
    },
    json::{
        address::{address, subnet},
        common::{Meta, driver_json, timestamp_text},
        enums::SharedEnum,
        node::node_generic,
        node_text::node_text,
        volumes::with_left_volumes,
    },
    services::{port, task_spec},
};

const FILTERS: [&str; 8] = [
    "_up-to-date",
    "desired-state",
    "id",
    "label",
    "name",
    "node",
    "runtime",
    "service",
];

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/tasks",
            Permission::ReadTasks,
            doc("List tasks")
                .query(&["filters"])
                .lists::<docker::Task>(),
            list,
        )
        .get(
            "/tasks/{id}",
            Permission::ReadTasks,
            doc("Inspect a task").returns::<docker::Task>(),
            inspect,
        )
}

fn ipam_options(ipam: Option<&IpamOptions>, version: ApiVersion) -> Option<docker::IpamOptions> {
    let ipam = ipam?;
    let configs = ipam.configs.iter().map(|config| docker::TaskIpamConfig {
        subnet: subnet(&config.subnet, version),
        range: subnet(&config.range, version),
        gateway: address(&config.gateway),
    });
    Some(docker::IpamOptions {
        driver: driver_json(ipam.driver.as_ref()?),
        configs: configs.collect(),
    })
}

/// A task with the desired state that clients see.
struct ShownTask {
    task: Arc<Task>,
    desired_state: TaskState,
}

fn task_json(networks: &NetworkTable, shown: &ShownTask, version: ApiVersion) -> docker::Task {
    let task = &shown.task;
    let meta = Meta::from_object(task.meta());
    docker::Task {
        id: task.id.clone(),
        version: meta.version,
        created_at: meta.created_at.into(),
        updated_at: meta.updated_at.into(),
        labels: task.annotations().labels.clone(),
        spec: task_spec(task.spec()),
        service_id: task.service_id.clone(),
        slot: task.slot,
        node_id: task.node_id.clone(),
        status: status_json(task.status()),
        desired_state: shown.desired_state.to_json(),
        networks_attachments: attachments_of(networks, task)
            .iter()
            .filter_map(|other| attachment(other, version))
            .collect(),
        generic_resources: task
            .assigned_generic_resources
            .iter()
            .map(node_generic)
            .collect(),
        job_iteration: task.job_iteration.map(|version| docker::Iteration {
            index: version.index,
        }),
        volumes: version.is_modern().then_some(Value::Null),
    }
}

fn status_json(status: &TaskStatus) -> docker::TaskStatus {
    docker::TaskStatus {
        timestamp: timestamp_text(status.timestamp.as_ref()),
        state: status.state().to_json(),
        message: node_text(&status.message).into_owned(),
        err: node_text(&status.err).into_owned(),
        container_status: status
            .container
            .as_ref()
            .map(|container| docker::ContainerStatus {
                container_id: node_text(&container.container_id).into_owned(),
                pid: container.pid,
                exit_code: container.exit_code,
            }),
        port_status: docker::PortStatus {
            ports: status
                .port_status
                .iter()
                .flat_map(|status| &status.ports)
                .map(port)
                .collect(),
        },
    }
}

/// Returns `None` while the task is waiting for an address.
fn attachment(
    attachment: &NetworkAttachment,
    version: ApiVersion,
) -> Option<docker::NetworkAttachment> {
    let network = attachment.network.as_ref()?;
    let has_subnets = network
        .ipam
        .as_ref()
        .is_some_and(|ipam| !ipam.configs.is_empty());
    if has_subnets && attachment.addresses.is_empty() {
        return None;
    }
    let mut spec = network.spec.clone().unwrap_or_default();
    // Docker Engine also copies the allocated subnets and gateways into the spec.
    let asked = spec.ipam.iter_mut().flat_map(|ipam| &mut ipam.configs);
    let given = network.ipam.iter().flat_map(|ipam| &ipam.configs);
    for (asked, given) in asked.zip(given) {
        asked.subnet.clone_from(&given.subnet);
        asked.gateway.clone_from(&given.gateway);
    }
    let annotations = spec.annotations.unwrap_or_default();
    let driver = |driver: Option<&objects::Driver>| driver.map(driver_json).unwrap_or_default();
    let meta = Meta::from_object(network.meta());
    Some(docker::NetworkAttachment {
        network: docker::TaskNetwork {
            id: network.id.clone(),
            version: meta.version,
            created_at: meta.created_at.into(),
            updated_at: meta.updated_at.into(),
            spec: docker::NetworkSpec {
                name: annotations.name,
                labels: annotations.labels,
                driver_configuration: driver(spec.driver_config.as_ref()),
                ipv6_enabled: spec.ipv6_enabled,
                internal: spec.internal,
                attachable: spec.attachable,
                ingress: spec.ingress,
                ipam: ipam_options(spec.ipam.as_ref(), version),
                scope: "swarm".to_owned(),
            },
            driver_state: driver(network.driver_state.as_ref()),
            ipam: ipam_options(network.ipam.as_ref(), version),
        },
        addresses: attachment.addresses.clone(),
    })
}

async fn list(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    version: ApiVersion,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    check_states(&filters)?;
    let now = api.node.now();
    let select = move |state: &State| {
        let tasks = select(state, &scope, &filters, now)?;
        Ok::<_, ApiError>((tasks, state.network_table()))
    };
    let (tasks, networks) = api.store.read(select).await??;
    respond::list(tasks.iter().map(|task| task_json(&networks, task, version)))
}

/// Checks that each `desired-state` value is a state name, or empty to match any state.
fn check_states(filters: &Filters) -> Result<(), ApiError> {
    let is_state = |value: &str| {
        value.is_empty() || TaskState::from_json(&value.to_ascii_lowercase().into()).is_some()
    };
    let values = filters.values("desired-state");
    match values.iter().find(|value| !is_state(value)) {
        None => Ok(()),
        Some(value) => Err(ApiError::internal(format!(
            "Invalid desired-state filter: '{value}'"
        ))),
    }
}

/// Returns the tasks that match the filters.
///
/// # Errors
/// Returns 404 if a service or node filter matches nothing, or 400 if it is ambiguous.
fn select(
    state: &State,
    scope: &Scope,
    filters: &Filters,
    now: OffsetDateTime,
) -> Result<Vec<ShownTask>, ApiError> {
    let services = filters
        .values("service")
        .iter()
        .map(|input| {
            let lookup = match input.as_str() {
                "" => lookup_empty_prefix(state.services().filter(|it| scope.sees(state, &***it))),
                input => scope.find(state, input),
            };
            Ok(found(lookup, "service", input)?.id.clone())
        })
        .collect::<Result<Vec<_>, ApiError>>()?;
    let nodes = filters
        .values("node")
        .iter()
        .map(|input| {
            let lookup = match input.as_str() {
                "" => lookup_empty_prefix(state.nodes()),
                input => state.find_node(input),
            };
            Ok(found(lookup, "node", input)?.id.clone())
        })
        .collect::<Result<Vec<_>, ApiError>>()?;
    let is_one_of = |ids: &[String], id: &str| ids.is_empty() || ids.iter().any(|one| one == id);
    // Clients send `true`, but Docker Engine ignores the value.
    let only_current = !filters.values("_up-to-date").is_empty();
    let mut unverified = BTreeSet::new();
    if only_current {
        for service in state.services().filter(|it| is_one_of(&services, &it.id)) {
            unverified.extend(unverified_tasks(state, service, now));
        }
    }
    let is_selected = |task: &Task| {
        scope.sees(state, task)
            && is_one_of(&services, &task.service_id)
            && is_one_of(&nodes, &task.node_id)
            && is_listed(task, filters)
            && (!only_current
                || unverified.contains(task.id.as_str())
                || is_up_to_date(state, task))
    };
    let mut listing = TaskListing::new(state);
    let show = |task: &Arc<Task>| {
        let mut task = with_left_volumes(state, Arc::clone(task));
        // Only progress displays use the `_up-to-date` filter. They would mistake a failed task
        // with the desired state `ready` for a task that is about to start.
        let desired_state = if only_current {
            task.desired_state()
        } else {
            listing.desired_state(&task)
        };
        // Report unverified tasks as starting, because the CLI doesn't wait for a global service's
        // task that is missing from the list.
        if unverified.contains(task.id.as_str())
            && let Some(status) = &mut Arc::make_mut(&mut task).status
        {
            status.set_state(status.state().min(TaskState::Starting));
        }
        filters
            .word("desired-state", desired_state.to_json().as_str())
            .then_some(ShownTask {
                task,
                desired_state,
            })
    };
    // Clients often poll for a single service, so avoid scanning all tasks in that case.
    Ok(match services.as_slice() {
        [service] => state
            .tasks_of_service(service)
            .filter(|task| is_selected(task))
            .filter_map(show)
            .collect(),
        _ => state
            .tasks()
            .filter(|task| is_selected(task))
            .filter_map(show)
            .collect(),
    })
}

/// Resolves an empty filter value, which is a prefix of every ID.
fn lookup_empty_prefix<'a, T: 'a>(mut all: impl Iterator<Item = &'a Arc<T>>) -> Lookup<T> {
    match (all.next(), all.count()) {
        (None, _) => Lookup::NotFound,
        (Some(only), 0) => Lookup::Found(Arc::clone(only)),
        (Some(_), more) => Lookup::Ambiguous(1 + more),
    }
}

fn is_up_to_date(state: &State, task: &Task) -> bool {
    let node = state.node(&task.node_id).map(AsRef::as_ref);
    // The CLI waits for a global service's task on every node that has one in this list.
    let has_left_node = task.slot == 0
        && task.desired_state() > TaskState::Running
        && matches!(
            observed_state(task),
            TaskState::Shutdown | TaskState::Orphaned
        );
    // A removed replica's history has no progress to show.
    let is_history = task.desired_state() == TaskState::Remove
        && matches!(
            observed_state(task),
            TaskState::Complete | TaskState::Failed | TaskState::Rejected
        );
    state.service(&task.service_id).is_some_and(|service| {
        is_current(service, task, node) && !is_replaced(state, service, task)
    }) && !has_left_node
        && !is_history
}

fn is_listed(task: &Task, filters: &Filters) -> bool {
    !is_attachment(task)
        && filters.prefix("id", &task.id)
        && filters.any("name", |name| task_name(task).starts_with(name))
        && filters.stored_labels("label", &task.service_annotations().labels)
        && filters.any("runtime", |runtime| runtime == "container")
}

async fn inspect(
    AppState(api): AppState<ApiState>,
    Visible(scope): Visible,
    version: ApiVersion,
    Id(id): Id,
) -> Result<Response, ApiError> {
    let find = move |state: &State| {
        let task = found(scope.find::<Task>(state, &id), "task", &id)?;
        let desired_state = TaskListing::new(state).desired_state(&task);
        let task = with_left_volumes(state, task);
        Ok::<_, ApiError>((
            ShownTask {
                task,
                desired_state,
            },
            state.network_table(),
        ))
    };
    let (task, networks) = api.store.read(find).await??;
    respond::ok(&task_json(&networks, &task, version))
}

#[cfg(test)]
mod tests {
    use waxseal_cluster::objects::ContainerStatus;

    use super::*;

    #[test]
    fn text_from_nodes_is_escaped_in_tasks() {
        let evil = || "no\x1b[2J\nway\u{202e}".to_owned();
        let status = TaskStatus {
            message: evil(),
            err: evil(),
            container: Some(ContainerStatus {
                container_id: evil(),
                ..ContainerStatus::default()
            }),
            ..TaskStatus::default()
        };
        let shown = serde_json::to_value(status_json(&status)).unwrap();
        for text in [
            &shown["Message"],
            &shown["Err"],
            &shown["ContainerStatus"]["ContainerID"],
        ] {
            assert_eq!(text, r"no\u{1b}[2J way\u{202e}");
        }
    }
}
