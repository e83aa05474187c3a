//! Pages that explain why the cluster can't be shown. Each reloads until the problem is gone.

use http::StatusCode;
use maud::{Html, html};
use waxseal_api_types::{
    ErrorReason, WarningCode,
    docker::{LocalNodeState, Reachability},
    findings::{Coverage, Finding},
    managers::Manager,
    status::{LocalRole, NodeStatus},
    users::Role,
};
use waxseal_client::Error;

use super::{
    STACK_READERS,
    attention::{self, notices},
};
use crate::{
    context::Context,
    html::{
        Tone, banner, card, command, icon,
        layout::{Page, Refresh},
        list::table,
        sentence, shell, text,
    },
};

type Response = (StatusCode, Page);

const LOCKED: &str = "This manager is locked";
/// The findings that mean that this node can't read the cluster's state.
const OUTAGES: [WarningCode; 6] = [
    WarningCode::ManagerLocked,
    WarningCode::NoQuorum,
    WarningCode::NodeFailed,
    WarningCode::NodeRejected,
    WarningCode::NodeStarting,
    WarningCode::NotInCluster,
];

fn state(status: StatusCode, icon_name: &str, title: &str, body: Html) -> Response {
    let page = Page {
        title: title.to_owned(),
        summary: html! {},
        body: html! { section.card.state { (icon(icon_name)) div { (body) } } },
        refresh: Refresh::often_if(status.is_server_error()),
    };
    (status, page)
}

fn outage(icon_name: &str, title: &str, body: Html) -> Response {
    let (status, mut page) = state(StatusCode::SERVICE_UNAVAILABLE, icon_name, title, body);
    let detail = "This page updates when the problem is fixed.";
    page.body = html! { (banner("You can't manage the cluster from here", detail)) (page.body) };
    (status, page)
}

/// Explains that this node works, but doesn't have a cluster's state.
fn not_a_manager(title: &str, body: Html) -> Response {
    state(StatusCode::SERVICE_UNAVAILABLE, "nodes", title, body)
}

pub(super) fn not_found(message: &str) -> Response {
    let body = html! { (sentence(message)) a.button href="./" { "Go to the start page" } };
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
    undiagnosed(cx, "The manager isn't responding")
}

/// Explains an outage whose cause the console doesn't know.
fn undiagnosed(cx: &Context, title: &str) -> Response {
    let body = html! {
        p { "Other managers may still work. To find the cause, run:" }
        @if cx.has_role(STACK_READERS) {
            (command(cx, &["doctor"]))
        } @else {
            (shell("waxseal doctor"))
            p { "Your role can't run this command, so run it on the manager's host." }
        }
    };
    with_findings(cx, None, outage("warn", title, body))
}

/// Adds the daemon's findings to an outage page, except the page's own cause.
fn with_findings(cx: &Context, cause: Option<&Finding>, (status, mut page): Response) -> Response {
    let others = cx.findings_where(|finding| Some(finding) != cause);
    let title = match cx.diagnosis.coverage {
        Coverage::LocalState => "Findings from this manager's last known state",
        Coverage::Cluster | Coverage::Node => "Findings",
    };
    if !others.is_empty() {
        page.body = html! { (page.body) (card(title, notices(cx, others, true))) };
    }
    (status, page)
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
        let body = html! {
            (sentence(&error.explanation()))
            div.fix { (sentence(&error.connection_hint().unwrap_or_default())) }
        };
        let title = match error {
            Error::MissingRoute(_) => "The daemon needs an upgrade",
            _ => "The console can't reach the daemon",
        };
        return outage("bad", title, body);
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
            undiagnosed(cx, "This manager can't read the cluster's state")
        }
        _ => state(*status, "warn", "The request failed", sentence(message)),
    }
}

/// Explains why this node can't read the cluster's state, if the diagnosis shows that.
pub(super) async fn unavailable(cx: &Context<'_>) -> Result<Option<Response>, Error> {
    if cx.diagnosis.coverage == Coverage::Cluster {
        return Ok(None);
    }
    let mut findings = cx.diagnosis.findings.iter();
    let cause = findings.find(|finding| OUTAGES.contains(&finding.code));
    if cx.is_admin() && cx.diagnosis.coverage == Coverage::Node {
        let status = cx.api.status().await?;
        if let Some(response) = without_manager(cx, &status, cause) {
            return Ok(Some(response));
        }
    }
    let Some(cause) = cause else {
        return Ok(None);
    };
    let managers = cx.read_as_admin(cx.api.managers()).await;
    let managers = managers.unwrap_or_default().managers;
    let body = html! {
        (attention::body(cx, cause))
        @if !managers.is_empty() {
            (table(["Manager", "Address", "Seen from here"], managers.iter().map(manager_row)))
        }
    };
    let response = outage("bad", &cause.title, body);
    Ok(Some(with_findings(cx, Some(cause), response)))
}

/// Returns the pages that guide an administrator on a node whose manager isn't running.
fn without_manager(cx: &Context, status: &NodeStatus, cause: Option<&Finding>) -> Option<Response> {
    Some(match (&status.state, &status.role, cause) {
        (LocalNodeState::Locked, ..) => {
            with_findings(cx, cause, outage("lock", LOCKED, locked(cx, status)))
        }
        (LocalNodeState::Inactive, _, Some(cause)) => {
            let response = not_a_manager(&cause.title, attention::body(cx, cause));
            with_findings(cx, Some(cause), response)
        }
        (_, _, Some(_)) => return None,
        (_, Some(LocalRole::Worker), None) => {
            let managers = status.managers.iter().map(|manager| manager.addr.as_str());
            let body = html! {
                p { "Only managers have the cluster's state. Start the console on a manager:" }
                (shell("waxseal console"))
                p { "Managers: " (text(&managers.collect::<Vec<_>>().join(", "))) }
            };
            with_findings(cx, None, not_a_manager("This node is a worker", body))
        }
        (.., None) => undiagnosed(cx, "This node isn't ready"),
    })
}

fn manager_row(manager: &Manager) -> (&str, [Html; 3]) {
    let name = Some(&manager.hostname).filter(|name| !name.is_empty());
    let name = name.unwrap_or(&manager.node_id);
    let tone = match manager.reachability {
        Reachability::Reachable => Tone::Good,
        Reachability::Unreachable => Tone::Bad,
        _ => Tone::Quiet,
    };
    let this = html! { @if manager.is_self { (Tone::Quiet.badge("this manager")) } };
    let cells = [
        html! { (text(name)) " " (this) },
        text(&manager.addr),
        tone.badge(manager.reachability.as_str()),
    ];
    (&manager.node_id, cells)
}

fn locked(cx: &Context, status: &NodeStatus) -> Html {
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
    }
}
