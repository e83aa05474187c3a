//! The list of nodes, and one node with its certificate and tasks.

use std::collections::HashMap;

use maud::{Html, html};
use waxseal_api_types::{
    certificates::NodeCertificate,
    docker::{Availability, NodeRole, NodeState, TaskState},
};
use waxseal_client::Error;
use waxseal_text::rounded_duration;

use super::{
    attention::{badge, flags, notices},
    certificates, services,
};
use crate::{
    context::Context,
    docker::Node,
    html::{
        Tone, capitalized, card, command, counted, dates, digest, empty, facts, labels,
        layout::{Page, Refresh},
        link,
        list::{no_match, paged, table, toolbar},
        note, number, sentence, text,
    },
};

pub(super) async fn list(cx: &Context<'_>) -> Result<Page, Error> {
    let (mut nodes, certificates) =
        tokio::try_join!(cx.api.nodes(), cx.read_as_admin(cx.api.node_certificates()))?;
    let certificates: HashMap<_, _> = certificates.iter().map(|it| (&it.node_id, it)).collect();
    let needs_attention = |node: &Node| cx.problem(&node.id).is_some();
    let is_manager = |node: &Node| node.spec.role == NodeRole::Manager;
    let count = |test: &dyn Fn(&Node) -> bool| nodes.iter().filter(|node| test(node)).count();
    let (total, managers) = (nodes.len(), count(&is_manager));
    let tabs = [
        ("", "All", total),
        ("managers", "Managers", managers),
        ("attention", "Needs attention", count(&needs_attention)),
    ];
    nodes.retain(|node| {
        let fields = [&node.id, node.name(), &node.status.addr];
        cx.matches(&fields, &node.spec.labels)
            && match cx.param("show") {
                "managers" => is_manager(node),
                "attention" => needs_attention(node),
                _ => true,
            }
    });
    nodes.sort_by_cached_key(|node| (!is_manager(node), node.name().to_owned()));
    let (shown, pager) = paged(cx, &nodes);
    let ids: Vec<&str> = shown.iter().map(|node| &*node.id).collect();
    let mut tasks = cx.tasks("node", &ids).await?;
    tasks.retain(|task| task.status.state == TaskState::Running);
    let rows = shown.iter().map(|node| {
        let [waxseal, engine] = versions(node);
        let cells = [
            html! { (link(cx, "node", &node.id, node.name())) (note(&node.status.addr)) },
            role(node),
            html! { (status(cx, node)) (flags(&cx.findings(&node.id), false)) },
            text(&number(
                tasks.iter().filter(|task| task.node_id == node.id).count(),
            )),
            clock(cx, node),
            waxseal,
            engine,
            certificates
                .get(&node.id)
                .map_or_else(restricted, |cert| certificate(cx, cert)),
        ];
        (&node.id, cells)
    });
    let headings = [
        "Node",
        "Role",
        "Status",
        "Tasks",
        "Clock",
        "Waxseal",
        "Engine",
        "Certificate expires",
    ];
    Ok(Page {
        title: "Nodes".to_owned(),
        summary: html! {
            (counted(managers, "manager")) " and " (counted(total - managers, "worker"))
        },
        body: html! {
            (toolbar(cx, &tabs, "Search names, addresses, labels"))
            div.card {
                @if shown.is_empty() {
                    (no_match(cx, "nodes"))
                } @else {
                    (table(headings, rows)) (pager)
                }
            }
        },
        refresh: Refresh::Sometimes,
    })
}

pub(super) async fn detail(cx: &Context<'_>) -> Result<Page, Error> {
    let node = cx.api.node(cx.param("id")).await?;
    let ids = [node.id.as_str()];
    let (mut tasks, all_services, certificates) = tokio::try_join!(
        cx.tasks("node", &ids),
        cx.api.services(),
        cx.read_as_admin(cx.api.node_certificates())
    )?;
    let newest = certificates.iter().find(|cert| cert.node_id == node.id);
    let timeline =
        certificates::node_timeline(cx, newest.map_or(&[], std::slice::from_ref)).await?;
    let [waxseal, engine] = versions(&node);
    let details = facts(&[
        ("Status", status(cx, &node)),
        ("Role", role(&node)),
        ("Address", text(&node.status.addr)),
        ("Waxseal", waxseal),
        ("Docker Engine", engine),
        ("Clock", clock(cx, &node)),
        ("Joined", dates::relative(cx, &node.created_at)),
        (
            "Certificate",
            html! { @if let Some(it) = newest { (digest(&it.serial)) } },
        ),
        ("Labels", labels(&node.spec.labels)),
    ]);
    let nodes = std::slice::from_ref(&node);
    let body = html! {
        (problems(cx, &node, newest))
        (card("Details", details))
        @if newest.is_some() { (card("Certificate", timeline)) }
        (card("Tasks", html! {
            @if tasks.is_empty() {
                (empty("services", "No tasks on this node", ""))
            } @else {
                (services::task_table(cx, &mut tasks, &all_services, nodes))
            }
        }))
    };
    Ok(Page {
        title: node.name().to_owned(),
        summary: html! { code { (node.id) } },
        body,
        refresh: Refresh::Sometimes,
    })
}

fn problems(cx: &Context, node: &Node, certificate: Option<&NodeCertificate>) -> Html {
    let problem = certificate.map_or("", certificates::problem);
    let id = node.id.as_str();
    html! {
        (notices(cx, cx.findings(id), false))
        @if !problem.is_empty() {
            (Tone::Quiet.notice("The last certificate request didn't succeed", sentence(problem)))
        }
        @if node.spec.availability != Availability::Active && cx.is_admin() {
            (Tone::Quiet.notice("This node doesn't get new tasks", html! {
                p { "To schedule tasks on it again, run:" }
                (command(cx, &["node", "update", "--availability", "active", id]))
            }))
        }
    }
}

fn versions(node: &Node) -> [Html; 2] {
    let (waxseal, engine) = node.versions();
    [waxseal, engine].map(|value| value.map_or_else(|| note("None"), text))
}

pub(super) fn role(node: &Node) -> Html {
    html! {
        @if node.manager_status.as_ref().is_some_and(|status| status.leader) {
            strong { "Leader" }
        } @else {
            (capitalized(node.spec.role.as_str()))
        }
    }
}

pub(super) fn status(cx: &Context, node: &Node) -> Html {
    let state = match (&node.status.state, &node.spec.availability) {
        (NodeState::Ready, _) if !node.is_up() => (Tone::Bad, "unreachable"),
        (NodeState::Ready, Availability::Drain) => (Tone::Quiet, "drained"),
        (NodeState::Ready, Availability::Pause) => (Tone::Quiet, "paused"),
        (NodeState::Ready, _) => (Tone::Good, "ready"),
        (NodeState::Down, _) => (Tone::Bad, "down"),
        (state, _) => (Tone::Warn, state.as_str()),
    };
    badge(state, cx.problem(&node.id))
}

fn clock(cx: &Context, node: &Node) -> Html {
    match &node.clock {
        Some(clock) if let Some(offset) = clock.offset() => {
            let direction = if clock.ahead_millis < 0 {
                "behind"
            } else {
                "ahead"
            };
            text(&format!("{} {direction}", rounded_duration(offset)))
        }
        Some(_) => text("In sync"),
        None if cx.is_admin() => note("Unknown"),
        None => restricted(),
    }
}

fn certificate(cx: &Context, certificate: &NodeCertificate) -> Html {
    html! {
        (dates::expiration(cx, &certificate.not_after))
        @if !certificates::problem(certificate).is_empty() { " " (Tone::Bad.badge("can't renew")) }
    }
}

fn restricted() -> Html {
    note("Admins only")
}
