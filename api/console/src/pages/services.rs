//! Services by stack, and one service with its tasks and their identities.

use std::cmp::Reverse;

use maud::{Html, html};
use waxseal_api_types::{
    docker::{NodeState, TaskState, UpdateState},
    identity::{IdentityState, TaskIdentity},
};
use waxseal_client::{Error, segment};

use super::{
    STACK_READERS,
    attention::{badge, flags, notices},
    payloads::Kind,
};
use crate::{
    context::Context,
    docker::{Node, Service, Task, counts, desired_tasks, stack, update_state},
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
/// Maximum number of secrets, and of configs, shown for a service.
const MAX_REFERENCES: usize = 100;
const WITH_COUNTS: &str = "status=true";

fn has_identity(service: &Service) -> bool {
    service
        .spec
        .labels
        .get(IDENTITY_LABEL)
        .is_some_and(|value| value == "true")
}

pub(super) async fn list(cx: &Context<'_>) -> Result<Page, Error> {
    let mut services = cx.api.services().query(WITH_COUNTS).await?;
    let needs_attention = |service: &Service| cx.problem(&service.id).is_some();
    let troubled = services.iter().filter(|it| needs_attention(it)).count();
    let total = services.len();
    let tabs = [
        ("", "All", total),
        ("attention", "Needs attention", troubled),
    ];
    let running = size(services.iter().map(|it| counts(it).running_tasks).sum());
    services.retain(|it| {
        cx.matches(&[&it.spec.name, &it.id, image(it)], &it.spec.labels)
            && (cx.param("show") != "attention" || needs_attention(it))
    });
    services.sort_by_cached_key(|it| {
        let stack = stack(&it.spec.labels);
        (stack.is_empty(), stack.to_owned(), it.spec.name.clone())
    });
    let (shown, pager) = paged(cx, &services);
    let row = |service: &Service| {
        let name = link(cx, "service", &service.id, &service.spec.name);
        let cells = [
            html! { (name) (note(image(service))) },
            replicas(service),
            text(if has_identity(service) { "Yes" } else { "No" }),
            html! { (status(cx, service)) (flags(&cx.findings(&service.id), true)) },
        ];
        (service.id.clone(), cells)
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
            div.aligned data-id=(title) {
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
        refresh: Refresh::often_if(shown.iter().any(|it| is_changing(cx, it))),
    })
}

/// Returns the service that the `id` parameter names, with its task counts.
pub(super) async fn find(cx: &Context<'_>) -> Result<Service, Error> {
    let service = cx.api.service(cx.param("id")).await?;
    let request = cx.api.services().filters(&[("id", &[&service.id])]);
    Ok(request.query(WITH_COUNTS).await?.pop().unwrap_or(service))
}

/// Wraps one of a service's two tabs in a page.
pub(super) fn frame(
    cx: &Context,
    service: &Service,
    path: &str,
    body: Html,
    refresh: Refresh,
) -> Page {
    let tabs = [("service", "Tasks"), ("logs", "Logs")].into_iter();
    let body = html! {
        (notices(cx, cx.findings(&service.id), false))
        div.toolbar {
            div.tabs {
                @for (target, title) in tabs.filter(|(target, _)| cx.can_open(target)) {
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
    let container = &service.spec.task_template.container_spec;
    let secrets = (container.secrets.iter()).map(|it| (&*it.secret_id, &*it.secret_name));
    let configs = (container.configs.iter()).map(|it| (&*it.config_id, &*it.config_name));
    let (mut tasks, nodes, identities, secrets, configs) = tokio::try_join!(
        cx.tasks("service", &ids),
        cx.api.nodes(),
        identities,
        references(cx, Kind::Secret, secrets.take(MAX_REFERENCES).collect()),
        references(cx, Kind::Config, configs.take(MAX_REFERENCES).collect()),
    )?;
    let details = facts(&[
        ("Status", status(cx, &service)),
        ("Replicas", replicas(&service)),
        ("Image", text(image(&service))),
        ("Stack", text(stack(&service.spec.labels))),
        ("Updated", dates::relative(cx, &service.updated_at)),
        ("Secrets", secrets),
        ("Configs", configs),
        ("Labels", labels(&service.spec.labels)),
    ]);
    let body = html! {
        (card("Details", details))
        (card("Tasks", html! {
            @if tasks.is_empty() {
                (empty("services", "This service has no tasks", ""))
            } @else {
                (task_table(cx, &mut tasks, std::slice::from_ref(&service), &nodes))
            }
        }))
        @if !identities.is_empty() { (card("Identities", identity_table(cx, &identities))) }
    };
    let refresh = Refresh::often_if(is_changing(cx, &service));
    Ok(frame(cx, &service, "service", body, refresh))
}

/// Lists secrets or configs, given their IDs and names. A service can use one from outside the
/// client's stacks, so only the visible ones become links.
async fn references(
    cx: &Context<'_>,
    kind: Kind,
    references: Vec<(&str, &str)>,
) -> Result<Html, Error> {
    if references.is_empty() {
        return Ok(html! {});
    }
    let ids = Vec::from_iter(references.iter().map(|(id, _)| *id));
    let request = cx.api.payloads(kind).filters(&[("id", &ids)]);
    let visible = cx.read_for(STACK_READERS, request).await?;
    Ok(html! {
        @for (id, name) in references {
            div data-id=(id) {
                @if visible.iter().any(|object| object.id == id) {
                    (link(cx, kind.noun(), id, name)) (flags(&cx.findings(id), false))
                } @else {
                    (text(name))
                }
            }
        }
    })
}

fn is_changing(cx: &Context, service: &Service) -> bool {
    state(service).0 == Tone::Busy || !cx.findings(&service.id).is_empty()
}

/// Returns the image without its digest.
fn image(service: &Service) -> &str {
    let image = &service.spec.task_template.container_spec.image;
    image.split('@').next().unwrap_or(image)
}

fn size(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

fn replicas(service: &Service) -> Html {
    let status = counts(service);
    html! {
        (number(size(status.running_tasks))) " of " (number(size(desired_tasks(service))))
        @if service.spec.mode.is_job() {
            (note(&format!("Job, {} completed", number(size(status.completed_tasks)))))
        } @else if status.running_tasks > status.desired_tasks {
            (note("Includes tasks that should stop"))
        } @else if service.spec.mode.is_global() {
            (note("Global"))
        }
    }
}

fn status(cx: &Context, service: &Service) -> Html {
    match (state(service), cx.problem(&service.id)) {
        // A global job has these counts even if some of its tasks failed.
        ((Tone::Good, _), problem @ Some(_)) if desired_tasks(service) == 0 => {
            badge((Tone::Quiet, "not running"), problem)
        }
        (state, problem) => badge(state, problem),
    }
}

/// Puts the update state and the task counts into words. Only a finding makes them a problem.
fn state(service: &Service) -> (Tone, &'static str) {
    let (counts, desired) = (counts(service), desired_tasks(service));
    match update_state(service) {
        Some(state) if state.is_paused() => (Tone::Quiet, "update paused"),
        Some(UpdateState::Updating) => (Tone::Busy, "updating"),
        Some(UpdateState::RollbackStarted) => (Tone::Busy, "rolling back"),
        _ if desired == 0 && counts.completed_tasks > 0 => (Tone::Good, "completed"),
        _ if desired == 0 => (Tone::Quiet, "idle"),
        _ if counts.running_tasks == 0 => (Tone::Quiet, "not running"),
        _ if counts.running_tasks < desired => (Tone::Quiet, "partly running"),
        _ => (Tone::Good, "running"),
    }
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
    services: &[Service],
    nodes: &[Node],
) -> Html {
    tasks.sort_by_cached_key(|task| match task.desired_state {
        TaskState::Running | TaskState::Ready => (false, task.slot, Reverse(None)),
        _ => (true, 0, Reverse(dates::parse(&task.created_at))),
    });
    let (shown, pager) = paged_by(cx, "page", ROWS, tasks);
    let rows = shown.iter().map(|task| {
        let service = services.iter().find(|it| it.id == task.service_id);
        let name = task_name(service.map_or(&task.service_id, |it| &it.spec.name), task);
        let node = nodes.iter().find(|node| node.id == task.node_id);
        let cells = [
            html! { (link(cx, "service", &task.service_id, &name)) (note(&task.id)) },
            node.map_or_else(|| note("None"), |it| link(cx, "node", &it.id, it.name())),
            html! { (task_badge(task, node)) (note(&task.status.err)) },
            dates::relative(cx, &task.status.timestamp),
        ];
        (&task.id, cells)
    });
    html! { (table(["Task", "Node", "Status", "Since"], rows)) (pager) }
}

fn task_badge(task: &Task, node: Option<&Node>) -> Html {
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

fn identity_table(cx: &Context, identities: &[TaskIdentity]) -> Html {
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
        let cells = [
            text(name.unwrap_or(&identity.task)),
            html! { (tone.badge(identity.state.as_str())) (note(&identity.error)) },
            digest(&identity.serial),
            dates::expiration(cx, identity.not_after.as_deref().unwrap_or_default()),
        ];
        (&identity.task_id, cells)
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
    use crate::{context::test_options, html::capitalized};

    fn service(mode: &Value, [running, desired, completed]: [usize; 3]) -> Service {
        let service = json!({"Spec": {"Mode": mode}, "ServiceStatus": {
            "RunningTasks": running, "DesiredTasks": desired, "CompletedTasks": completed,
        }});
        serde_json::from_value(service).unwrap()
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
            assert_eq!(capitalized(state(&service).1), badge, "{mode} {counts:?}");
        }
    }

    #[test]
    fn a_failed_global_job_is_not_completed() {
        let service = Service {
            id: "job".to_owned(),
            ..service(&json!({"GlobalJob": {}}), [0, 0, 2])
        };
        let options = test_options();
        let mut cx = Context::new(&options, "");
        let finding = json!({"severity": "warning", "subject": {"id": "job"}});
        cx.diagnosis.findings = vec![serde_json::from_value(finding).unwrap()];
        let shown = status(&cx, &service).into_string();
        assert!(
            shown.contains("warn") && shown.contains("Not running"),
            "{shown}"
        );
    }
}
