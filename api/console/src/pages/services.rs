//! Services by stack, and one service with its tasks and their identities.

use std::cmp::Reverse;

use maud::{Markup, html};
use waxseal_api_types::{
    docker::{NodeState, ServiceSummary, TaskState, UpdateState},
    identity::{IdentityState, TaskIdentity},
};
use waxseal_client::{Error, Read, segment};

use super::{STACK_READERS, attention::notices};
use crate::{
    context::Context,
    docker::{Node, Service, Task, stack},
    html::{
        Tone, card, clip, command, counted, dates, digest, empty, facts, labels,
        layout::{Page, Refresh},
        link,
        list::{no_match, paged, paged_by, table, toolbar},
        note, number, text,
    },
};

const IDENTITY_LABEL: &str = "waxseal.identity";
/// Number of rows in each of a service's two tables.
const ROWS: usize = 25;

/// Returns all services with their task counts.
pub(super) async fn all(cx: &Context<'_>) -> Result<Vec<Service>, Error> {
    read(cx, cx.api.services()).await
}

async fn read(
    cx: &Context<'_>,
    request: Read<'_, Vec<ServiceSummary>>,
) -> Result<Vec<Service>, Error> {
    let services = request.query("status=true").await?;
    let services = services.into_iter().map(|summary| Service {
        needs_attention: cx.problem(&summary.id).is_some(),
        summary,
    });
    Ok(services.collect())
}

fn has_identity(service: &Service) -> bool {
    service
        .spec
        .labels
        .get(IDENTITY_LABEL)
        .is_some_and(|value| value == "true")
}

pub(super) async fn list(cx: &Context<'_>) -> Result<Page, Error> {
    let mut services = all(cx).await?;
    let troubled = services.iter().filter(|it| it.needs_attention).count();
    let total = services.len();
    let tabs = [
        ("", "All", total),
        ("attention", "Needs attention", troubled),
    ];
    let running = size(services.iter().map(|it| it.counts().running_tasks).sum());
    services.retain(|it| {
        cx.matches(&[&it.spec.name, &it.id, image(it)], &it.spec.labels)
            && (cx.param("show") != "attention" || it.needs_attention)
    });
    services.sort_by_cached_key(|it| {
        let stack = stack(&it.spec.labels);
        (stack.is_empty(), stack.to_owned(), it.spec.name.clone())
    });
    let (shown, pager) = paged(cx, &services);
    let short = shown.iter().filter(|service| service.needs_attention);
    let short: Vec<&str> = short.map(|service| &*service.id).collect();
    let tasks = cx.tasks("service", &short).await?;
    let row = |service: &Service| {
        [
            html! { (link("service", &service.id, &service.spec.name)) (note(image(service))) },
            replicas(service),
            text(if has_identity(service) { "Yes" } else { "No" }),
            html! { (status(service)) (note(last_error(service, &tasks))) },
        ]
    };
    let stacks = shown.chunk_by(|one, other| stack(&one.spec.labels) == stack(&other.spec.labels));
    let headings = ["Service", "Replicas", "Identity", "Status"];
    let body = html! {
        (toolbar(cx, &tabs, "Search names, images, labels"))
        @for members in stacks {
            @let title = match stack(&members[0].spec.labels) {
                "" => "Not in a stack".to_owned(),
                name => format!("Stack {}", clip(name, 100)),
            };
            div.aligned {
                (card(&title, table(headings, members.iter().map(row))))
            }
        }
        @if total == 0 {
            div.card {
                (empty("services", "No services yet", html! {
                    p {
                        "Deploy a stack with the Docker CLI, or try a service that runs on a host:"
                    }
                    (command(cx, &["service", "create", "--name", "hello", "--", "sleep", "1d"]))
                }))
            }
        } @else if shown.is_empty() {
            div.card { (no_match(cx, "services")) }
        }
        (pager)
    };
    Ok(Page {
        title: "Services".to_owned(),
        summary: html! { (counted(total, "service")) " with " (counted(running, "running task")) },
        body,
        refresh: Refresh::often_if(!short.is_empty() || shown.iter().any(Service::is_updating)),
    })
}

/// Returns the service that the `id` parameter names, with its task counts.
pub(super) async fn find(cx: &Context<'_>) -> Result<Service, Error> {
    let summary = cx.api.service(cx.param("id")).await?;
    let request = cx.api.services().filters(&[("id", &[&summary.id])]);
    Ok(read(cx, request).await?.pop().unwrap_or(Service {
        summary,
        needs_attention: false,
    }))
}

/// Wraps one of a service's two tabs in a page.
pub(super) fn frame(service: &Service, path: &str, body: Markup, refresh: Refresh) -> Page {
    let body = html! {
        div.toolbar {
            div.tabs {
                @for (target, title) in [("service", "Tasks"), ("logs", "Logs")] {
                    a href={ (target) "?id=" (segment(&service.id)) }
                        aria-current=[(target == path).then_some("true")] { (title) }
                }
            }
        }
        (body)
    };
    Page {
        title: service.spec.name.clone(),
        summary: html! { code { (service.id) } },
        body,
        refresh,
    }
}

pub(super) async fn detail(cx: &Context<'_>) -> Result<Page, Error> {
    let service = find(cx).await?;
    let identities = async {
        if !has_identity(&service) {
            return Ok(Vec::new());
        }
        cx.read_for(STACK_READERS, cx.api.task_identities(&service.id))
            .await
    };
    let ids = [service.id.as_str()];
    let (mut tasks, nodes, identities) =
        tokio::try_join!(cx.tasks("service", &ids), cx.api.nodes(), identities)?;
    let secrets = &service.spec.task_template.container_spec.secrets;
    let details = facts(&[
        ("Status", status(&service)),
        ("Replicas", replicas(&service)),
        ("Image", text(image(&service))),
        ("Stack", text(stack(&service.spec.labels))),
        ("Updated", dates::relative(cx, &service.updated_at)),
        (
            "Secrets",
            html! {
                @for it in secrets.iter().take(100) {
                    div { (link("secret", &it.secret_id, &it.secret_name)) }
                }
            },
        ),
        ("Labels", labels(&service.spec.labels)),
    ]);
    let body = html! {
        (notices(cx, cx.findings(&service.id), false))
        (card("Details", details))
        (card("Tasks", html! {
            @if tasks.is_empty() {
                (empty("services", "This service has no tasks", ""))
            } @else {
                (task_table(cx, &mut tasks, std::slice::from_ref(&service.summary), &nodes))
            }
        }))
        @if !identities.is_empty() { (card("Identities", identity_table(cx, &identities))) }
    };
    let is_busy = service.needs_attention || service.is_updating();
    Ok(frame(&service, "service", body, Refresh::often_if(is_busy)))
}

/// Returns the image without its digest.
fn image(service: &Service) -> &str {
    let image = &service.spec.task_template.container_spec.image;
    image.split('@').next().unwrap_or(image)
}

fn size(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

fn replicas(service: &Service) -> Markup {
    let status = service.counts();
    html! {
        (number(size(status.running_tasks))) " of " (number(size(service.desired_tasks())))
        @if service.spec.mode.is_job() {
            (note(&format!("Job, {} completed", number(size(status.completed_tasks)))))
        } @else if status.running_tasks > status.desired_tasks {
            (note("Includes tasks that should stop"))
        } @else if service.spec.mode.is_global() {
            (note("Global"))
        }
    }
}

fn status(service: &Service) -> Markup {
    let status = service.counts();
    match service.update_state() {
        Some(state) if state.is_paused() && status.running_tasks < service.desired_tasks() => {
            Tone::Bad.badge("update paused")
        }
        Some(state) if state.is_paused() => Tone::Warn.badge("update paused"),
        Some(UpdateState::Updating) => Tone::Busy.badge("updating"),
        Some(UpdateState::RollbackStarted) => Tone::Busy.badge("rolling back"),
        _ if service.needs_attention && service.spec.mode.is_job() => {
            Tone::Warn.badge("tasks failed")
        }
        _ if service.needs_attention && status.running_tasks == 0 => Tone::Bad.badge("not running"),
        _ if service.needs_attention && status.running_tasks < service.desired_tasks() => {
            Tone::Bad.badge("missing tasks")
        }
        _ if service.needs_attention => Tone::Bad.badge("needs attention"),
        _ if service.desired_tasks() == 0 && status.completed_tasks > 0 => {
            Tone::Good.badge("completed")
        }
        _ if service.desired_tasks() == 0 => Tone::Quiet.badge("idle"),
        _ if status.running_tasks == 0 => Tone::Quiet.badge("not running"),
        _ if status.running_tasks < service.desired_tasks() => Tone::Quiet.badge("partly running"),
        _ => Tone::Good.badge("running"),
    }
}

/// Returns the error of the service's newest task that has one.
fn last_error<'a>(service: &Service, tasks: &'a [Task]) -> &'a str {
    let failed = tasks
        .iter()
        .filter(|task| task.service_id == service.id && !task.status.err.is_empty());
    let newest = failed.max_by_key(|task| dates::parse(&task.created_at));
    newest.map_or("", |task| &task.status.err)
}

/// Returns a name such as `web.2`. Tasks of a global service don't have a number.
pub(super) fn task_name(service: &str, task: &Task) -> String {
    match task.slot {
        0 => service.to_owned(),
        slot => format!("{service}.{slot}"),
    }
}

/// Lists the tasks that should run, and then the earlier ones, newest first.
pub(super) fn task_table(
    cx: &Context,
    tasks: &mut [Task],
    services: &[ServiceSummary],
    nodes: &[Node],
) -> Markup {
    tasks.sort_by_cached_key(|task| match task.desired_state {
        TaskState::Running | TaskState::Ready => (false, task.slot, Reverse(None)),
        _ => (true, 0, Reverse(dates::parse(&task.created_at))),
    });
    let (shown, pager) = paged_by(cx, "page", ROWS, tasks);
    let rows = shown.iter().map(|task| {
        let service = services.iter().find(|it| it.id == task.service_id);
        let name = task_name(service.map_or(&task.service_id, |it| &it.spec.name), task);
        let node = nodes.iter().find(|node| node.id == task.node_id);
        [
            html! { (link("service", &task.service_id, &name)) (note(&task.id)) },
            node.map_or_else(|| note("None"), |node| link("node", &node.id, node.name())),
            html! { (task_badge(task, node)) (note(&task.status.err)) },
            dates::relative(cx, &task.status.timestamp),
        ]
    });
    html! { (table(["Task", "Node", "Status", "Since"], rows)) (pager) }
}

fn task_badge(task: &Task, node: Option<&Node>) -> Markup {
    use TaskState::{Complete, Failed, Orphaned, Rejected, Remove, Running, Shutdown};
    let name = task.status.state.as_str();
    match task.status.state {
        // The last report from a node that is down may no longer be true.
        Running if node.is_some_and(|node| node.status.state == NodeState::Down) => {
            Tone::Warn.badge("node down")
        }
        Running if task.desired_state == Running => Tone::Good.badge(name),
        Running if task.status.err.is_empty() => Tone::Busy.badge("stopping"),
        Running => Tone::Warn.badge("stopping"),
        Failed | Rejected | Orphaned => Tone::Bad.badge(name),
        Complete | Shutdown | Remove => Tone::Quiet.badge(name),
        _ if task.status.err.is_empty() => Tone::Busy.badge(name),
        _ => Tone::Warn.badge(name),
    }
}

fn identity_table(cx: &Context, identities: &[TaskIdentity]) -> Markup {
    let (shown, pager) = paged_by(cx, "identities", ROWS, identities);
    let rows = shown.iter().map(|identity| {
        let tone = match identity.state {
            IdentityState::Current => Tone::Good,
            IdentityState::Expired => Tone::Bad,
            IdentityState::Stopping => Tone::Quiet,
            _ => Tone::Busy,
        };
        let name = identity
            .task
            .strip_suffix(&format!(".{}", identity.task_id));
        [
            text(name.unwrap_or(&identity.task)),
            html! { (tone.badge(identity.state.as_str())) (note(&identity.error)) },
            digest(&identity.serial),
            dates::expiration(cx, identity.not_after.as_deref().unwrap_or_default()),
        ]
    });
    html! {
        @if let Some(first) = identities.first() { p.intro { code { (text(&first.spiffe_id)) } } }
        (table(["Task", "Status", "Serial", "Expires"], rows)) (pager)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(mode: &Value, [running, desired, completed]: [usize; 3]) -> Service {
        let service = json!({"Spec": {"Mode": mode}, "ServiceStatus": {
            "RunningTasks": running, "DesiredTasks": desired, "CompletedTasks": completed,
        }});
        Service {
            summary: serde_json::from_value(service).unwrap(),
            needs_attention: false,
        }
    }

    #[test]
    fn a_job_needs_only_its_remaining_tasks() {
        let job = json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 3}});
        for (mode, counts, badge) in [
            (&job, [0, 2, 2], "Not running"),
            (&job, [1, 2, 0], "Partly running"),
            (&job, [1, 2, 2], "Running"),
            (&job, [0, 2, 3], "Completed"),
            (&json!({"GlobalJob": {}}), [0, 0, 3], "Completed"),
            (&json!({"Global": {}}), [0, 0, 0], "Idle"),
        ] {
            let service = service(mode, counts);
            assert!(status(&service).0.contains(badge), "{mode} {counts:?}");
        }
    }

    #[test]
    fn a_failed_global_job_is_not_completed() {
        let mut service = service(&json!({"GlobalJob": {}}), [0, 0, 2]);
        service.needs_attention = true;
        assert!(status(&service).0.contains("Tasks failed"));
    }
}
