//! Certificates: a root rotation in progress, the chains of trust, the timelines, and join tokens.

use maud::{Html, html};
use waxseal_api_types::{
    DateTime, Warning,
    ca::{NodeProgress, RootStatus, RotationState},
    certificates::NodeCertificate,
    identity::{IdentityStatus, KeyState},
    join_tokens::{JoinToken, TokenStatus},
    users::{User, UserCertificate},
};
use waxseal_client::Error;

use super::attention::{belongs_to, notices};
use crate::{
    context::Context,
    docker::Labels,
    html::{
        Tone, capitalized, card, command, counted, dates, digest, empty, facts,
        layout::{Page, Refresh},
        link,
        list::{no_match, paged_by, table, toolbar},
        note, number, progress, sentence, text,
        timeline::{Row, timeline},
    },
};

/// Number of rows in each of the page's lists.
const ROWS: usize = 20;
/// Maximum number of certificates drawn for each node.
const MAX_RENEWALS: usize = 12;

pub(super) async fn page(cx: &Context<'_>) -> Result<Page, Error> {
    let (root, mut nodes, identity, users, tokens) = tokio::try_join!(
        cx.api.root_status(),
        cx.api.node_certificates(),
        cx.read_as_admin(cx.api.identity_status()),
        cx.read_as_admin(cx.api.users()),
        cx.read_as_admin(cx.api.join_tokens()),
    )?;
    let findings = cx.findings_where(|finding| belongs_to(finding, "certificates"));
    let needs_attention = |node: &NodeCertificate| {
        !problem(node).is_empty() || findings.iter().any(|it| it.subject.id == node.node_id)
    };
    let troubled = nodes.iter().filter(|node| needs_attention(node)).count();
    let tabs = [
        ("", "All", nodes.len()),
        ("attention", "Needs attention", troubled),
    ];
    nodes.retain(|node| {
        cx.matches(
            &[&node.hostname, &node.node_id, &node.serial],
            &Labels::default(),
        ) && (cx.param("show") != "attention" || needs_attention(node))
    });
    nodes.sort_by_cached_key(|node| (dates::parse(&node.not_after), node.hostname.clone()));
    let (shown, pager) = paged_by(cx, "page", ROWS, &nodes);
    let chart = node_timeline(cx, shown).await?;
    let body = html! {
        (notices(cx, findings.iter().copied(), true))
        (warnings(cx, &root, &identity))
        @if root.rotating {
            (card("Root rotation in progress", rotation(cx, &root)))
        } @else if root.is_changing() {
            (card("Nodes that must renew", rotation(cx, &root)))
        }
        (card("Node certificates", html! {
            (toolbar(cx, &tabs, "Search names and serials"))
            @if shown.is_empty() { (no_match(cx, "nodes")) } @else { (chart) (pager) }
        }))
        (card("Chain of trust", html! {
            div.chains {
                (node_chain(cx, &root)) (service_chain(cx, &identity)) (user_chain(&users))
            }
        }))
        (card("CA certificates", authorities(cx, &root)))
        (user_timeline(cx, &users))
        (card("Join tokens", join_tokens(cx, tokens)))
    };
    Ok(Page {
        title: "Certificates".to_owned(),
        summary: html! { "Nodes, services, and users each have their own root." },
        body,
        refresh: Refresh::often_if(root.is_changing() || identity.rotation.is_some()),
    })
}

/// Returns the reason that a node can't renew its certificate, or an empty string.
pub(super) fn problem(certificate: &NodeCertificate) -> &str {
    certificate
        .standing
        .as_deref()
        .unwrap_or(&certificate.error)
}

/// Returns the user's valid certificate that expires last.
pub(super) fn newest_certificate(user: &User) -> Option<&UserCertificate> {
    let valid = user.certificates.iter().filter(|cert| cert.is_valid());
    valid.max_by_key(|cert| dates::parse(&cert.expires_at))
}

fn time(time: Option<&DateTime>) -> Option<time::OffsetDateTime> {
    dates::parse(time?)
}

/// Fetches the nodes' past certificates, and draws them with the current ones.
pub(super) async fn node_timeline(
    cx: &Context<'_>,
    nodes: &[NodeCertificate],
) -> Result<Html, Error> {
    if nodes.is_empty() {
        return Ok(html! {});
    }
    let ids: Vec<&str> = nodes.iter().map(|node| &*node.node_id).collect();
    let records = cx.api.certificates().filters(&[("node", &ids)]).await?;
    let row = |node: &NodeCertificate| {
        let own = || {
            records
                .certificates
                .iter()
                .filter(|cert| cert.node_id == node.node_id)
        };
        let current = own().find(|record| record.serial == node.serial);
        let is_revoked = current.is_some_and(|record| record.revoked.is_some());
        let start = current.and_then(|record| time(record.not_before.as_ref()));
        let issued = own().filter(|record| record.not_after.is_some());
        Row {
            id: node.node_id.clone(),
            name: link(cx, "node", &node.node_id, &node.hostname),
            summary: html! {
                @if is_revoked {
                    (Tone::Bad.badge("revoked"))
                } @else {
                    (expires(cx, &node.not_after))
                }
                @if !problem(node).is_empty() { " " (Tone::Bad.badge("can't renew")) }
            },
            lifetime: start
                .zip(dates::parse(&node.not_after))
                .filter(|_| !is_revoked),
            issued: (issued.filter_map(|cert| time(cert.requested_at.as_ref())))
                .take(MAX_RENEWALS)
                .collect(),
        }
    };
    Ok(timeline(
        &nodes.iter().map(row).collect::<Vec<_>>(),
        cx.now,
        true,
    ))
}

fn expires(cx: &Context, end: &str) -> Html {
    html! {
        @if dates::parse(end).is_some_and(|end| end > cx.now) { "Expires " }
        (dates::expiration(cx, end))
    }
}

fn user_timeline(cx: &Context, users: &[User]) -> Html {
    let newest = users
        .iter()
        .filter_map(|user| Some((user, newest_certificate(user)?)));
    let mut newest: Vec<_> = newest.collect();
    newest.sort_by_cached_key(|(_, it)| dates::parse(&it.expires_at));
    let (shown, pager) = paged_by(cx, "users", ROWS, &newest);
    let rows = shown.iter().map(|(user, newest)| {
        let issued = user.certificates.iter().rev().take(MAX_RENEWALS);
        Row {
            id: user.id.clone(),
            name: html! { (text(&user.name)) " " span.muted { (user.role) } },
            summary: expires(cx, &newest.expires_at),
            lifetime: dates::parse(&newest.issued_at).zip(dates::parse(&newest.expires_at)),
            issued: issued
                .filter_map(|cert| dates::parse(&cert.issued_at))
                .collect(),
        }
    });
    let chart = timeline(&rows.collect::<Vec<_>>(), cx.now, false);
    html! { @if !shown.is_empty() { (card("User certificates", html! { (chart) (pager) })) } }
}

fn rotation(cx: &Context, root: &RootStatus) -> Html {
    let tone = |node: &NodeProgress| match node.progress {
        RotationState::Queued | RotationState::Asked | RotationState::Renewing => Tone::Busy,
        RotationState::Failed | RotationState::Away => Tone::Bad,
        _ => Tone::Warn,
    };
    let mut waiting: Vec<_> = root
        .nodes
        .iter()
        .filter(|progress| progress.progress != RotationState::Done)
        .collect();
    waiting.sort_by_key(|node| (tone(node), &node.hostname));
    let (shown, pager) = paged_by(cx, "waiting", ROWS, &waiting);
    let rows = shown.iter().map(|node| {
        let cells = [
            link(cx, "node", &node.id, &node.hostname),
            tone(node).badge(node.progress.as_str()),
            sentence(&node.reason),
        ];
        (&node.id, cells)
    });
    let when = |at: &Option<DateTime>| dates::relative(cx, at.as_deref().unwrap_or_default());
    html! {
        div.meter {
            p {
                strong {
                    (number(root.nodes_done)) " of " (counted(root.nodes_total, "node"))
                } " renewed"
            }
            (progress(root.nodes_done, root.nodes_total, "Nodes that have renewed"))
        }
        (facts(&[
            ("Started", when(&root.started_at)),
            ("Waiting for", sentence(root.waits_for.as_deref().unwrap_or_default())),
            ("Estimated completion", when(&root.estimated_end)),
            ("Deadline", html! {
                @if root.deadline.is_some() {
                    (when(&root.deadline))
                    (note(&format!("Policy for late nodes: {}", root.laggards)))
                } @else {
                    "None"
                }
            }),
            ("Pace", html! { @if let Some(pace) = root.pace { (pace) " at a time" } }),
            ("Previous key", html! { @if root.compromised { (Tone::Bad.badge("compromised")) } }),
        ]))
        @if !shown.is_empty() { (table(["Node", "Progress", "Reason"], rows)) (pager) }
    }
}

/// Shows what `ca status` and `identity status` report in addition to the findings.
fn warnings(cx: &Context, root: &RootStatus, identity: &IdentityStatus) -> Html {
    let is_new = |it: &&Warning| cx.findings_where(|found| found.code == it.code).is_empty();
    html! {
        @for warning in &root.warnings {
            (Tone::Warn.notice("The CA for nodes needs attention", sentence(warning)))
        }
        @for warning in identity.warnings.iter().filter(is_new) {
            (Tone::Warn.notice("Service identities need attention", sentence(&warning.message)))
        }
        @if let Some(step) = &identity.rotation {
            (Tone::Busy.notice("The root for services is being rotated", html! {
                p {
                    "The " (step) " step is waiting for "
                    (counted(identity.blocking_tasks, "task")) "."
                }
                @for task in &identity.waiting_for {
                    (note(&format!("{} on {} {}", task.task, task.node, task.error)))
                }
            }))
        }
    }
}

fn authorities(cx: &Context, root: &RootStatus) -> Html {
    let rows = root.certificates.iter().map(|ca| {
        let warning = sentence(ca.warning.as_deref().unwrap_or_default());
        let cells = [
            text(&ca.subject),
            text(&capitalized(&ca.signs_for)),
            text(&capitalized(&ca.kind)),
            html! { (dates::expiration(cx, &ca.expires_at)) div.note { (warning) } },
        ];
        (&ca.subject, cells)
    });
    table(["Subject", "Signs for", "Kind", "Expires"], rows)
}

/// Returns one level in a chain of trust.
fn level(title: &str, detail: Html) -> Html {
    html! { li { strong { (title) } div.note { (detail) } } }
}

fn node_chain(cx: &Context, root: &RootStatus) -> Html {
    let end = root.root_expires_at.as_deref().unwrap_or_default();
    html! {
        div {
            h3 { "Nodes" }
            ol.chain {
                (level("Root CA", html! {
                    (digest(&root.root_digest)) br; (expires(cx, end))
                    @if !root.past_roots.is_empty() {
                        br; "Replaced " (counted(root.past_roots.len(), "earlier root"))
                    }
                }))
                @if let Some(target) = &root.target_digest {
                    (level("Next issuer", html! {
                        (digest(target)) br; (Tone::Busy.badge("rotating"))
                    }))
                } @else if root.signer != "root" {
                    (level(&capitalized(&root.signer), match root.signer_trouble {
                        Some(_) => Tone::Bad.badge("not signing"),
                        None => text("Signs node certificates"),
                    }))
                }
                @for issuer in root.open_issuers.iter().take(ROWS) {
                    (level("Previous issuer", html! {
                        (digest(&issuer.digest)) br;
                        "Still used by " (counted(issuer.kept_open_by.len(), "node"))
                        @if let Some(at) = &issuer.closes_at {
                            br; "Trust ends " (dates::relative(cx, at))
                        }
                        @if issuer.compromised { br; (Tone::Bad.badge("compromised")) }
                    }))
                }
                (level(&counted(root.nodes_total, "node"), text("Renewed automatically")))
            }
        }
    }
}

fn service_chain(cx: &Context, identity: &IdentityStatus) -> Html {
    let lifetime = time::Duration::seconds(identity.lifetime_secs.try_into().unwrap_or(0));
    html! {
        div {
            h3 { "Services" }
            ol.chain {
                @for root in &identity.roots {
                    @let title = match &root.state {
                        KeyState::Signing => "Root CA".to_owned(),
                        state => format!("{} root", capitalized(state.as_str())),
                    };
                    (level(&title, html! {
                        (digest(&root.fingerprint)) br; (expires(cx, &root.not_after))
                    }))
                }
                @if identity.roots.is_empty() {
                    (level("No root yet", html! {
                        "Add the label " code { "waxseal.identity=true" } " to a service."
                    }))
                } @else {
                    (level(&counted(identity.tasks, "task"), html! {
                        "Valid for " (dates::span(lifetime)) " and renewed automatically"
                    }))
                }
            }
        }
    }
}

fn user_chain(users: &[User]) -> Html {
    let holders = users.iter().filter_map(newest_certificate).count();
    html! {
        div {
            h3 { "Users" }
            ol.chain {
                (level("CA for users", text("Signs certificates for the user API")))
                (level(&counted(holders, "user"), html! {
                    "Issued with " code { "waxseal user context" }
                }))
            }
        }
    }
}

fn join_tokens(cx: &Context, mut tokens: Vec<JoinToken>) -> Html {
    if tokens.is_empty() {
        return empty(
            "secrets",
            "No limited join tokens",
            html! {
                p {
                    "Unlike a regular token, a limited token expires and admits only a few nodes."
                }
                (command(cx, &["join-token", "create", "--ttl", "1h"]))
            },
        );
    }
    tokens.sort_by_cached_key(|token| {
        (
            token.standing != TokenStatus::Open,
            std::cmp::Reverse(dates::parse(&token.created_at)),
        )
    });
    let (shown, pager) = paged_by(cx, "tokens", ROWS, &tokens);
    let rows = shown.iter().map(|token| {
        let status = match &token.standing {
            TokenStatus::Open => Tone::Good.badge("valid"),
            TokenStatus::Reserved => Tone::Busy.badge("in use"),
            TokenStatus::Spent => Tone::Quiet.badge("used up"),
            other => Tone::Quiet.badge(other.as_str()),
        };
        let networks = token.cidrs.join(", ");
        let cells = [
            html! { code { (token.id) } (note(&format!("Created by {}", token.created_by))) },
            text(&capitalized(token.role.as_str())),
            status,
            html! { (token.spent) " of " (token.uses) },
            text(if networks.is_empty() {
                "Any"
            } else {
                &networks
            }),
            dates::relative(cx, &token.expires_at),
        ];
        (&token.id, cells)
    });
    html! { (table(["ID", "Role", "Status", "Used", "Networks", "Expires"], rows)) (pager) }
}
