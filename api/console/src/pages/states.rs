//! Pages that explain why the cluster can't be shown. Each reloads until the problem is gone.

use http::StatusCode;
use maud::{Markup, html};
use waxseal_api_types::{
    ErrorReason, WarningCode,
    docker::{LocalNodeState, Reachability},
    managers::Managers,
    status::{LocalRole, NodeStatus},
    users::Role,
};
use waxseal_client::Error;

use crate::{
    context::Context,
    html::{
        Tone, banner, command, counted, icon,
        layout::{Page, Refresh},
        list::table,
        sentence, shell, text,
    },
};

type Response = (StatusCode, Page);

const LOCKED: &str = "This manager is locked";
const NO_QUORUM: &str = "The cluster has no quorum";
const NO_QUORUM_EFFECT: &str = "Tasks keep running, but you can't read or change the cluster until \
                                more than half of the managers are online and unlocked.";

fn state(status: StatusCode, icon_name: &str, title: &str, body: Markup) -> Response {
    let page = Page {
        title: title.to_owned(),
        summary: html! {},
        body: html! { section.card.state { (icon(icon_name)) div { (body) } } },
        refresh: Refresh::often_if(status.is_server_error()),
    };
    (status, page)
}

fn outage(icon_name: &str, title: &str, body: Markup) -> Response {
    let (status, mut page) = state(StatusCode::SERVICE_UNAVAILABLE, icon_name, title, body);
    let detail = "This page updates when the problem is fixed.";
    page.body = html! { (banner("You can't manage the cluster from here", detail)) (page.body) };
    (status, page)
}

/// Explains that this node works, but doesn't have a cluster's state.
fn not_a_manager(title: &str, body: Markup) -> Response {
    state(StatusCode::SERVICE_UNAVAILABLE, "nodes", title, body)
}

pub(super) fn not_found(message: &str) -> Response {
    let body = html! { (sentence(message)) a.button href="./" { "Go to the overview" } };
    state(StatusCode::NOT_FOUND, "search", "Not found", body)
}

/// Explains that the client lacks all of `roles`.
pub(super) fn forbidden(cx: &Context, roles: &[Role]) -> Response {
    let needed = roles.iter().chain([&Role::Admin]).map(Role::as_str);
    let needed = needed.collect::<Vec<_>>().join(" or ");
    let body = html! {
        p {
            "You're connected with the " strong { (cx.client.role) } " role. This page needs the "
            (needed) " role."
        }
        p { "If you have a Docker context with that role, start a console with it:" }
        p { code { "waxseal --context NAME console" } }
        @if cx.client.role == Role::Auditor { a.button href="audit" { "Go to the audit log" } }
    };
    state(
        StatusCode::FORBIDDEN,
        "lock",
        "Your role can't see this page",
        body,
    )
}

pub(super) fn timed_out(cx: &Context) -> Response {
    let body = html! {
        p { "The manager may be overloaded, or it may have lost its quorum. Check its status:" }
        (status_command(cx))
    };
    outage("warn", "The manager isn't responding", body)
}

/// Only administrators can read the status, so other users need the manager's own socket.
fn status_command(cx: &Context) -> Markup {
    if cx.is_admin() {
        return command(cx, &["status"]);
    }
    html! { p { "Run this on the manager's host." } (shell("waxseal status")) }
}

/// Explains a failed request.
pub(super) fn failed(cx: &Context, error: &Error) -> Response {
    let Error::Rejected {
        status,
        message,
        reason,
        ..
    } = error
    else {
        let cause = std::error::Error::source(error).map(ToString::to_string);
        let body = html! {
            (sentence(&error.to_string()))
            (sentence(&cause.unwrap_or_default()))
            p { "Check that the daemon is running. On its host, run:" }
            (shell("systemctl status waxseal"))
        };
        return outage("bad", "The console can't reach the daemon", body);
    };
    match *status {
        StatusCode::NOT_FOUND => not_found(message),
        StatusCode::FORBIDDEN => state(*status, "lock", "Access denied", sentence(message)),
        _ if *reason == Some(ErrorReason::Locked) => {
            let body = html! {
                p { "Unless it unlocks automatically, an administrator must run this on its host:" }
                (shell("waxseal unlock"))
            };
            outage("lock", LOCKED, body)
        }
        _ if *reason == Some(ErrorReason::NoLeader) => {
            let body = html! { p { (NO_QUORUM_EFFECT) } (status_command(cx)) };
            outage("bad", NO_QUORUM, body)
        }
        _ => state(*status, "warn", "The request failed", sentence(message)),
    }
}

/// Explains to an administrator why this node can't read the cluster's state.
pub(super) async fn unavailable(cx: &Context<'_>, group: &Managers) -> Result<Response, Error> {
    let status = cx.api.status().await?;
    let steps = html! {
        @for step in &status.next { (sentence(step)) }
        @for warning in &status.warnings { div.note { (sentence(warning)) } }
    };
    Ok(match (&status.state, &status.role) {
        (LocalNodeState::Locked, _) => outage("lock", LOCKED, locked(cx, &status)),
        (LocalNodeState::Inactive, _) => {
            let body = html! {
                p { "To create a cluster whose managers encrypt their state, run:" }
                (command(cx, &["swarm", "init", "--autolock"]))
                p { "To join a cluster instead, run this on one of its managers:" }
                (shell("waxseal swarm join-token worker"))
            };
            not_a_manager("This node isn't in a cluster", body)
        }
        _ if status
            .concerns
            .iter()
            .any(|warning| warning.code == WarningCode::NodeRejected) =>
        {
            outage("bad", "The managers reject this node", steps)
        }
        (_, Some(LocalRole::Worker)) => {
            let managers = status.managers.iter().map(|manager| manager.addr.as_str());
            let body = html! {
                p { "Only managers have the cluster's state. Start the console on a manager:" }
                (shell("waxseal console"))
                p { "Managers: " (text(&managers.collect::<Vec<_>>().join(", "))) }
            };
            not_a_manager("This node is a worker", body)
        }
        _ if status.group.as_ref().is_some_and(|it| it.leader.is_none()) => {
            let rows = group.managers.iter().map(|manager| {
                let name = Some(&manager.hostname).filter(|name| !name.is_empty());
                let name = name.unwrap_or(&manager.node_id);
                let tone = match manager.reachability {
                    Reachability::Reachable => Tone::Good,
                    Reachability::Unreachable => Tone::Bad,
                    _ => Tone::Quiet,
                };
                let this = html! { @if manager.is_self { (Tone::Quiet.badge("this manager")) } };
                [
                    html! { (text(name)) " " (this) },
                    text(&manager.addr),
                    tone.badge(manager.reachability.as_str()),
                ]
            });
            let body = html! {
                p {
                    (NO_QUORUM_EFFECT) " It needs " (group.quorum.needed) " of its "
                    (counted(group.quorum.voters, "manager")) "."
                }
                (table(["Manager", "Address", "Status"], rows))
                (steps)
                (command(cx, &["doctor"]))
            };
            outage("bad", NO_QUORUM, body)
        }
        _ => {
            let body = html! { (sentence(&status.error)) (steps) (status_command(cx)) };
            outage("warn", "This node isn't ready", body)
        }
    })
}

fn locked(cx: &Context, status: &NodeStatus) -> Markup {
    html! {
        p {
            "Its state is encrypted, and it needs the unlock key after a restart. In the meantime, "
            "its tasks keep running unless the other managers move them."
        }
        @if let Some(shares) = &status.unlock_shares {
            p { (shares.collected) " of " (shares.threshold) " key shares have been entered." }
            (command(cx, &["unlock", "--share"]))
        } @else {
            (command(cx, &["unlock"]))
            @for step in &status.next { (sentence(step)) }
        }
        @for warning in &status.warnings { (sentence(warning)) }
    }
}
