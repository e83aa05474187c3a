//! Routes a request to its page, after checking that the daemon can respond.

pub(crate) mod attention;
mod audit;
mod certificates;
mod expirations;
pub(crate) mod logs;
mod nodes;
mod overview;
mod payloads;
mod services;
mod states;

use std::time::Duration;

use http::StatusCode;
use tokio::time::timeout;
use waxseal_api_types::users::Role;
use waxseal_client::Error;

use self::payloads::Kind;
use crate::{
    Options,
    context::Context,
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
    roles: &'static [Role],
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

pub(crate) const SECTIONS: [Section; 7] = [
    section("Overview", "", &[], CLUSTER_READERS),
    section("Nodes", "nodes", &["node"], CLUSTER_READERS),
    section("Certificates", "certificates", &[], &[]),
    section("Secrets", "secrets", &["secret"], STACK_READERS),
    section("Configs", "configs", &["config"], STACK_READERS),
    section(
        "Services",
        "services",
        &["service", "logs"],
        CLUSTER_READERS,
    ),
    section("Audit", "audit", &[], &[Role::Auditor]),
];

/// Returns the roles other than `admin` that can open a page, or `None` if there is no such page.
pub(crate) fn roles(path: &str) -> Option<&'static [Role]> {
    let section = SECTIONS.iter().find(|section| section.contains(path))?;
    Some(match path {
        "logs" => STACK_READERS,
        _ => section.roles,
    })
}

/// Returns the status and the document for a path below the session's prefix.
pub(crate) async fn render(options: &Options, mut path: &str, query: &str) -> (StatusCode, String) {
    let mut cx = Context::new(options, query);
    let loading = async {
        cx.client = cx.api.whoami().await?;
        // Every sign-in link leads to the empty path.
        if path.is_empty() && cx.client.role == Role::Auditor {
            path = "audit";
        }
        load(&mut cx, path).await
    };
    let (status, page) = match timeout(PAGE_TIMEOUT, loading).await {
        Ok(Ok(loaded)) => loaded,
        Ok(Err(error)) => states::failed(&cx, &error),
        Err(_) => states::timed_out(&cx),
    };
    if status == StatusCode::SERVICE_UNAVAILABLE {
        // The page has its own banner, and the findings that still matter.
        cx.diagnosis.findings.clear();
    }
    (status, document(&cx, path, &page))
}

async fn load(cx: &mut Context<'_>, path: &str) -> Result<(StatusCode, Page), Error> {
    let Some(roles) = roles(path) else {
        return Ok(states::not_found("the console has no page at this address"));
    };
    if !cx.has_role(roles) {
        return Ok(states::forbidden(cx, roles));
    }
    // This route works without a leader, while other reads would wait for one.
    cx.diagnosis = cx.read_for(STACK_READERS, cx.api.findings()).await?;
    if let Some(response) = states::unavailable(cx).await? {
        return Ok(response);
    }
    let shows_object = SECTIONS.iter().any(|it| it.children.contains(&path));
    if shows_object && !is_name(cx.param("id")) {
        return Ok(states::not_found("the address doesn't name an object"));
    }
    let page = match path {
        "nodes" => nodes::list(cx).await,
        "node" => nodes::detail(cx).await,
        "certificates" => certificates::page(cx).await,
        "secrets" => payloads::list::page(cx, Kind::Secret).await,
        "secret" => payloads::detail::page(cx, Kind::Secret).await,
        "configs" => payloads::list::page(cx, Kind::Config).await,
        "config" => payloads::detail::page(cx, Kind::Config).await,
        "services" => services::list(cx).await,
        "service" => services::detail(cx).await,
        "logs" => logs::page(cx).await,
        "audit" => return audit::page(cx).await,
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
