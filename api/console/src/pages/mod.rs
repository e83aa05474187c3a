//! Routes a request to its page, after checking that the daemon can respond.

pub(crate) mod attention;
mod audit;
mod certificates;
pub(crate) mod logs;
mod nodes;
mod overview;
mod secrets;
mod services;
mod states;

use std::time::Duration;

use http::StatusCode;
use tokio::time::timeout;
use waxseal_api_types::users::{ClientRole, Role};
use waxseal_client::Error;

use crate::{
    Options,
    context::{Context, is_not_found},
    html::layout::{Page, document},
};

/// Timeout for all requests that one page needs. Without a quorum, a read waits for an election.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The roles other than `admin` that can read nodes, services, and tasks.
const CLUSTER_READERS: &[Role] = &[Role::Deployer, Role::Viewer, Role::Discovery];
/// The roles other than `admin` that can read secrets' versions, identities, and logs.
const STACK_READERS: &[Role] = &[Role::Deployer, Role::Viewer];

/// An entry in the navigation.
pub(crate) struct Section {
    pub(crate) title: &'static str,
    pub(crate) path: &'static str,
    /// The paths of the pages below it. An object's page is named after its kind.
    pub(crate) children: &'static [&'static str],
    /// The roles other than `admin` that can open it.
    pub(crate) roles: &'static [Role],
}

impl Section {
    pub(crate) fn contains(&self, path: &str) -> bool {
        self.path == path || self.children.contains(&path)
    }
}

const fn section(
    title: &'static str,
    path: &'static str,
    children: &'static [&'static str],
    roles: &'static [Role],
) -> Section {
    Section {
        title,
        path,
        children,
        roles,
    }
}

pub(crate) const SECTIONS: [Section; 6] = [
    section("Overview", "", &[], CLUSTER_READERS),
    section("Nodes", "nodes", &["node"], CLUSTER_READERS),
    section("Certificates", "certificates", &[], &[]),
    section("Secrets", "secrets", &["secret"], STACK_READERS),
    section(
        "Services",
        "services",
        &["service", "logs"],
        CLUSTER_READERS,
    ),
    section("Audit", "audit", &[], &[Role::Auditor]),
];

/// Returns the status and the document for a path below the session's prefix.
pub(crate) async fn render(options: &Options, path: &str, query: &str) -> (StatusCode, String) {
    let mut cx = Context::new(options, query);
    let (status, page) = match timeout(PAGE_TIMEOUT, load(&mut cx, path)).await {
        Ok(Ok(loaded)) => loaded,
        Ok(Err(error)) => states::failed(&cx, &error),
        Err(_) => states::timed_out(&cx),
    };
    (status, document(&cx, path, &page))
}

async fn load(cx: &mut Context<'_>, path: &str) -> Result<(StatusCode, Page), Error> {
    cx.client = match cx.api.whoami().await {
        // An older daemon lacks the route, and only administrators can find that out.
        Err(error) if is_not_found(&error) => ClientRole {
            role: Role::Admin,
            ..ClientRole::default()
        },
        result => result?,
    };
    let Some(section) = SECTIONS.iter().find(|section| section.contains(path)) else {
        return Ok(states::not_found("the console has no page at this address"));
    };
    let roles = if path == "logs" {
        STACK_READERS
    } else {
        section.roles
    };
    if !cx.has_role(roles) {
        return Ok(states::forbidden(cx, roles));
    }
    // This route responds immediately without a leader, while other reads would wait.
    let managers = cx.read_as_admin(cx.api.managers()).await;
    let managers = managers.unwrap_or_default();
    if cx.is_admin() && managers.leader.is_none() {
        return states::unavailable(cx, &managers).await;
    }
    if section.children.contains(&path) && !is_name(cx.param("id")) {
        return Ok(states::not_found("the address doesn't name an object"));
    }
    cx.diagnosis = cx.read_for(STACK_READERS, cx.api.findings()).await?;
    let page = match path {
        "nodes" => nodes::list(cx).await,
        "node" => nodes::detail(cx).await,
        "certificates" => certificates::page(cx).await,
        "secrets" => secrets::list(cx).await,
        "secret" => secrets::detail(cx).await,
        "services" => services::list(cx).await,
        "service" => services::detail(cx).await,
        "logs" => logs::page(cx).await,
        "audit" => audit::page(cx).await,
        _ => overview::page(cx).await,
    };
    Ok((StatusCode::OK, page?))
}

/// Returns true for a possible name or ID. The daemon decodes a path before it routes the request,
/// so escaping a slash isn't enough to stay on the intended route.
fn is_name(text: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && text.chars().all(is_allowed)
}
