//! Services by stack, and one service with its tasks and their identities.

use std::cmp::Reverse;

use maud::{Markup, html};
use waxseal_api_types::identity::TaskIdentity;
use waxseal_client::{Error, filters, segment};

use super::STACK_READERS;
use crate::{
    context::Context,
    docker::{Node, Service, Task},
    html::{
        Tone, card, clip, command, counted, dates, digest, empty, facts, labels,
        layout::{Page, Refresh},
        link,
        list::{no_match, paged, paged_by, table, toolbar},
        note, number, sentence, text,
    },
};

const IDENTITY_LABEL: &str = "waxseal.identity";
/// Number of rows in each of a service's two tables.
const ROWS: usize = 25;

pub(super) async fn list(cx: &Context<'_>) -> Result<Page, Error> {
    let mut services: Vec<Service> = cx.get("/services?status=true").await?;
    let troubled = services.iter().filter(|it| it.needs_attention()).count();
    let total = services.len();
    let tabs = [
        ("", "All", total),
        ("attention", "Needs attention", troubled),
    ];
    let running: usize = services
        .iter()
        .map(|it| it.service_status.running_tasks)
        .sum();
    services.retain(|it| {
        cx.matches(&[&it.spec.name, &it.id, image(it)], &it.spec.labels)
            && (cx.param("show") != "attention" || it.needs_attention())
    });
    services.sort_by_cached_key(|it| {
        let stack = it.spec.labels.stack();
        (stack.is_empty(), stack.to_owned(), it.spec.name.clone())
    });
    let (shown, pager) = paged(cx, &services);
    let short = shown.iter().filter(|it| it.needs_attention());
    let short: Vec<&str> = short.map(|it| &*it.id).collect();
    let tasks = cx.tasks("service", &short).await?;
    let row = |service: &Service| {
        let has_identity = service.spec.labels.get(IDENTITY_LABEL) == Some("true");
        [
            html! { (link("service", &service.id, &service.spec.name)) (note(image(service))) },
            replicas(service),
            text(if has_identity { "Yes" } else { "No" }),
            html! { (status(service)) (note(last_error(service, &tasks))) },
        ]
    };
    let stacks = shown.chunk_by(|one, other| one.spec.labels.stack() == other.spec.labels.stack());
    let headings = ["Service", "Replicas", "Identity", "Status"];
    let body = html! {
        (toolbar(cx, &tabs, "Search names, images, labels"))
        @for stack in stacks {
            @let title = match stack[0].spec.labels.stack() {
                "" => "Not in a stack".to_owned(),
                name => format!("Stack {}", clip(name, 100)),
            };
            div.aligned {
                (card(&title, table(headings, stack.iter().map(row))))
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
        refresh: Refresh::often_if(!short.is_empty()),
    })
}

/// Returns the service that the `id` parameter names, with its task counts.
pub(super) async fn find(cx: &Context<'_>) -> Result<Service, Error> {
    let service: Service = cx
        .get(&format!("/services/{}", segment(cx.param("id"))))
        .await?;
    let path = format!(
        "/services?status=true&{}",
        filters(&[("id", &[&service.id])])
    );
    let mut counted: Vec<Service> = cx.get(&path).await?;
    Ok(counted.pop().unwrap_or(service))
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
    let path = format!("/waxseal/v1/services/{}/identities", segment(&service.id));
    let identities = async {
        match service.spec.labels.get(IDENTITY_LABEL) {
            Some("true") => cx.get_for(STACK_READERS, &path).await,
            _ => Ok(Vec::new()),
        }
    };
    let ids = [service.id.as_str()];
    let (mut tasks, nodes, identities): (_, Vec<Node>, _) =
        tokio::try_join!(cx.tasks("service", &ids), cx.get("/nodes"), identities)?;
    let secrets = service
        .spec
        .task_template
        .container_spec
        .secrets
        .iter()
        .flatten();
    let details = facts(&[
        ("Status", status(&service)),
        ("Replicas", replicas(&service)),
        ("Image", text(image(&service))),
        ("Stack", text(service.spec.labels.stack())),
        ("Updated", dates::relative(cx, &service.updated_at)),
        (
            "Secrets",
            html! {
                @for it in secrets.take(100) {
                    div { (link("secret", &it.secret_id, &it.secret_name)) }
                }
            },
        ),
        ("Labels", labels(&service.spec.labels)),
    ]);
    let name = service.spec.name.as_str();
    let body = html! {
        @if service.needs_attention() {
            (Tone::Warn.notice("This service needs attention", html! {
                @if let Some(update) = &service.update_status { (sentence(&update.message)) }
                (sentence(last_error(&service, &tasks)))
                (command(cx, &["service", "ps", name]))
            }))
        }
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
    let is_busy = service.needs_attention() || service.update_state() == "updating";
    Ok(frame(&service, "service", body, Refresh::often_if(is_busy)))
}

/// Returns the image without its digest.
fn image(service: &Service) -> &str {
    let image = &service.spec.task_template.container_spec.image;
    image.split('@').next().unwrap_or(image)
}

fn replicas(service: &Service) -> Markup {
    let status = &service.service_status;
    html! {
        (number(status.running_tasks)) " of " (number(status.desired_tasks))
        @if service.mode().ends_with("Job") {
            (note(&format!("Job, {} completed", number(status.completed_tasks))))
        } @else if status.running_tasks > status.desired_tasks {
            (note("Includes tasks that should stop"))
        } @else if service.mode() == "Global" {
            (note("Global"))
        }
    }
}

fn status(service: &Service) -> Markup {
    let status = &service.service_status;
    match service.update_state() {
        "paused" | "rollback_paused" => Tone::Warn.badge("update paused"),
        "updating" => Tone::Busy.badge("updating"),
        "rollback_started" => Tone::Busy.badge("rolling back"),
        _ if status.desired_tasks == 0 => Tone::Quiet.badge("idle"),
        _ if status.running_tasks == 0 => Tone::Bad.badge("not running"),
        _ if service.needs_attention() => Tone::Warn.badge("missing tasks"),
        _ => Tone::Good.badge("running"),
    }
}

/// Returns the error of the service's newest task that has one.
fn last_error<'a>(service: &Service, tasks: &'a [Task]) -> &'a str {
    let failed = tasks
        .iter()
        .filter(|it| it.service_id == service.id && !it.status.err.is_empty());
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
    services: &[Service],
    nodes: &[Node],
) -> Markup {
    tasks.sort_by_cached_key(|task| match task.desired_state.as_str() {
        "running" | "ready" => (false, task.slot, Reverse(None)),
        _ => (true, 0, Reverse(dates::parse(&task.created_at))),
    });
    let (shown, pager) = paged_by(cx, "page", ROWS, tasks);
    let rows = shown.iter().map(|task| {
        let service = services.iter().find(|it| it.id == task.service_id);
        let name = task_name(service.map_or(&task.service_id, |it| &it.spec.name), task);
        let node = nodes.iter().find(|node| node.id == task.node_id);
        // The last report from a node that is down may no longer be true.
        let state = match task.status.state.as_str() {
            "running" if node.is_some_and(|node| node.status.state == "down") => "node down",
            "running" if task.desired_state != "running" => "stopping",
            state => state,
        };
        let tone = match state {
            "running" => Tone::Good,
            "node down" => Tone::Warn,
            "failed" | "rejected" | "orphaned" => Tone::Bad,
            "complete" | "shutdown" | "remove" => Tone::Quiet,
            _ if !task.status.err.is_empty() => Tone::Warn,
            _ => Tone::Busy,
        };
        [
            html! { (link("service", &task.service_id, &name)) (note(&task.id)) },
            node.map_or_else(|| note("None"), |node| link("node", &node.id, node.name())),
            html! { (tone.badge(state)) (note(&task.status.err)) },
            dates::relative(cx, &task.status.timestamp),
        ]
    });
    html! { (table(["Task", "Node", "Status", "Since"], rows)) (pager) }
}

fn identity_table(cx: &Context, identities: &[TaskIdentity]) -> Markup {
    let (shown, pager) = paged_by(cx, "identities", ROWS, identities);
    let rows = shown.iter().map(|identity| {
        let tone = match identity.state.as_str() {
            "current" => Tone::Good,
            "expired" => Tone::Bad,
            "stopping" => Tone::Quiet,
            _ => Tone::Busy,
        };
        let name = identity
            .task
            .strip_suffix(&format!(".{}", identity.task_id));
        [
            text(name.unwrap_or(&identity.task)),
            html! { (tone.badge(&identity.state)) (note(&identity.error)) },
            digest(&identity.serial),
            dates::expiration(cx, identity.not_after.as_deref().unwrap_or_default()),
        ]
    });
    html! {
        @if let Some(first) = identities.first() { p.intro { code { (text(&first.spiffe_id)) } } }
        (table(["Task", "Status", "Serial", "Expires"], rows)) (pager)
    }
}
