//! The overview: the quorum, the locks, the last backup, the next expirations, and all problems.

use maud::{Html, ToHtml, html};
use waxseal_api_types::{
    WarningCode,
    docker::Reachability,
    findings::{Coverage, Severity},
    status::{GroupStatus, NodeStatus},
};
use waxseal_client::Error;

use super::{
    attention::{flags, notices, tone},
    expirations, nodes, payloads,
};
use crate::{
    context::Context,
    docker::Node,
    html::{
        Tone, capitalized, card, counted, dates, icon,
        layout::{Page, Refresh},
        link,
        list::table,
        number, sentence, text,
    },
};

/// Everything that the overview shows. The parts that the role can't read are empty.
struct Cluster {
    nodes: Vec<Node>,
    services: usize,
    status: NodeStatus,
}

impl Cluster {
    async fn read(cx: &Context<'_>) -> Result<Cluster, Error> {
        let (nodes, services, status) = tokio::try_join!(
            cx.api.nodes(),
            cx.api.services(),
            cx.read_as_admin(cx.api.status()),
        )?;
        Ok(Cluster {
            nodes,
            services: services.len(),
            status,
        })
    }

    fn managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| node.manager_status.is_some())
    }

    /// Returns the Raft group's status, if the manager could read the cluster's settings.
    fn group(&self) -> Option<&GroupStatus> {
        self.status
            .group
            .as_ref()
            .filter(|status| status.autolock.is_some())
    }
}

pub(super) async fn page(cx: &Context<'_>) -> Result<Page, Error> {
    let (cluster, expirations) = tokio::try_join!(Cluster::read(cx), expirations::list(cx))?;
    let findings = &cx.diagnosis.findings;
    let is_busy = findings.iter().any(|finding| finding.in_progress);
    let body = html! {
        div.tiles { (verdict(cx)) (quorum(cx, &cluster)) (workload(&cluster)) (protection(cx, &cluster)) }
        div.columns {
            div {
                (card("Needs attention", html! {
                    @if cx.diagnosis.checked_by.is_empty() {
                        (Tone::Quiet.notice("The cluster's health is unknown", html! {
                            p { "Your role can't check it, or the daemon needs an upgrade." }
                        }))
                    } @else if cx.problems().next().is_none() && !payloads::need_attention(cx) {
                        (Tone::Good.notice("Nothing needs your attention", html! {
                            p { "Problems appear here with the commands that fix them." }
                        }))
                    }
                    (notices(cx, findings, true))
                }))
                (card("Managers", managers(cx, &cluster)))
            }
            div {
                @if cx.is_admin() {
                    (card("After a reboot", reboot(cx, &cluster)))
                    (card("Next expirations", expirations))
                } @else {
                    (card("Locks, backups, and certificates", Tone::Quiet.notice(
                        "Only administrators can see these",
                        html! { p { "You're connected with the " (cx.client.role) " role." } },
                    )))
                }
            }
        }
    };
    let summary = html! {
        (counted(cluster.nodes.len(), "node")) " · " (counted(cluster.services, "service"))
        @if cx.is_admin() { " · Waxseal " (cluster.status.version) " on " (text(&cx.diagnosis.checked_by)) }
    };
    Ok(Page {
        title: "Overview".to_owned(),
        summary,
        body,
        refresh: Refresh::often_if(is_busy),
    })
}

fn tile(title: &str, value: impl ToHtml, tone: Tone, detail: &str) -> Html {
    html! {
        section.tile.(tone.name()) data-id=(title) {
            h2 { (title) }
            p.value { (value) }
            p.detail { (icon(tone.name())) span { (detail) } }
        }
    }
}

fn verdict(cx: &Context) -> Html {
    let findings = &cx.diagnosis.findings;
    let count = |severity| findings.iter().filter(|it| it.severity == severity).count();
    match (count(Severity::Critical), count(Severity::Warning)) {
        _ if cx.diagnosis.checked_by.is_empty() => html! {},
        (0, 0) => tile("Health", "Healthy", Tone::Good, "No problems found"),
        (0, warnings) => tile(
            "Health",
            "At risk",
            Tone::Warn,
            &counted(warnings, "warning"),
        ),
        (critical, _) => tile(
            "Health",
            "Broken",
            Tone::Bad,
            &counted(critical, "critical problem"),
        ),
    }
}

fn quorum(cx: &Context, cluster: &Cluster) -> Html {
    let voters = cluster.managers().count();
    let voters = cluster.group().map_or(voters, |group| group.quorum.voters);
    let statuses = cluster
        .managers()
        .filter_map(|node| node.manager_status.as_ref());
    let up = statuses
        .filter(|status| status.leader || status.reachability == Reachability::Reachable)
        .count();
    let (tone, detail) =
        match up.saturating_sub(waxseal_api_types::managers::Quorum::of(voters).needed) {
            _ if let Some(tone) = tone_of(cx, WarningCode::QuorumAtRisk) => {
                (tone, "Can't lose another manager".to_owned())
            }
            _ if let Some(tone) = tone_of(cx, WarningCode::ManagerLinkDown) => {
                (tone, "An election may fail".to_owned())
            }
            0 => (Tone::Quiet, "No spare manager".to_owned()),
            spare => (
                Tone::Good,
                format!("Can lose {}", counted(spare, "manager")),
            ),
        };
    let value = html! { (up) small { " of " (counted(voters, "manager")) } };
    tile("Quorum", value, tone, &detail)
}

fn workload(cluster: &Cluster) -> Html {
    let total = cluster.nodes.len();
    let up = cluster.nodes.iter().filter(|node| node.is_up()).count();
    let value = html! { (number(up)) small { " of " (number(total)) " ready" } };
    match total - up {
        0 => tile("Nodes", value, Tone::Good, "All connected"),
        down => tile(
            "Nodes",
            value,
            Tone::Bad,
            &format!("{} offline", number(down)),
        ),
    }
}

fn protection(cx: &Context, cluster: &Cluster) -> Html {
    let Some(group) = cluster.group() else {
        return html! {};
    };
    html! {
        @if group.autolock == Some(true) {
            (tile("Autolock", "On", Tone::Good, "Keys are encrypted on disk"))
        } @else {
            (tile("Autolock", "Off", Tone::Warn, "Keys are readable on disk"))
        }
        @let at = group.last_backup_at.as_deref().unwrap_or_default();
        @let never = if group.outdated_backup.is_some() { "None usable" } else { "Never" };
        @let age = html! { @if at.is_empty() { (never) } @else { (dates::relative(cx, at)) } };
        @match BACKUP_CODES.into_iter().find_map(|code| tone_of(cx, code)) {
            Some(tone) => (tile("Last backup", age, tone, "A backup is due")),
            None => (tile("Last backup", age, Tone::Good, "Within a day")),
        }
    }
}

/// The findings that a new backup would clear.
const BACKUP_CODES: [WarningCode; 3] = [
    WarningCode::BackupOutdated,
    WarningCode::GeneratedValueWithoutBackup,
    WarningCode::BackupOverdue,
];

fn tone_of(cx: &Context, code: WarningCode) -> Option<Tone> {
    let mut findings = cx.diagnosis.findings.iter();
    findings.find(|finding| finding.code == code).map(tone)
}

fn managers(cx: &Context, cluster: &Cluster) -> Html {
    let mut managers: Vec<_> = cluster.managers().collect();
    managers.sort_by_key(|node| node.name());
    let rows = managers.into_iter().map(|node| {
        let address = node.manager_status.as_ref().map_or("", |it| &it.addr);
        let cells = [
            link(cx, "node", &node.id, node.name()),
            nodes::role(node),
            html! { (nodes::status(cx, node)) (flags(&cx.findings(&node.id), false)) },
            text(address),
        ];
        (&node.id, cells)
    });
    table(["Name", "Role", "Status", "Address"], rows)
}

/// Tells whether the managers would come back without an operator.
fn reboot(cx: &Context, cluster: &Cluster) -> Html {
    let methods = &cluster.status.unlock_methods;
    let findings = cx.diagnosis.findings.iter();
    let locked = findings.filter(|finding| finding.code == WarningCode::ManagerWouldStayLocked);
    let locked: Vec<_> = locked
        .map(|finding| finding.subject.name.as_str())
        .collect();
    let autolock = cluster.group().and_then(|group| group.autolock);
    let (tone, title, detail) =
        match autolock.filter(|_| cx.diagnosis.coverage == Coverage::Cluster) {
            None => (
                Tone::Quiet,
                "Unknown",
                "The manager couldn't check the other managers.".to_owned(),
            ),
            Some(false) => (
                Tone::Warn,
                "Managers start without a key",
                "Autolock is off.".to_owned(),
            ),
            Some(true) if locked.is_empty() => (
                Tone::Good,
                "Each running manager would unlock automatically",
                "Nobody has to enter the unlock key after one manager restarts.".to_owned(),
            ),
            Some(true) => (
                tone_of(cx, WarningCode::ManagerWouldStayLocked).unwrap_or(Tone::Warn),
                "A manager would stay locked",
                format!(
                    "Someone must enter the unlock key on {}.",
                    locked.join(", ")
                ),
            ),
        };
    html! {
        (tone.notice(title, html! { p { (text(&detail)) } }))
        @for method in methods {
            div.entry {
                div {
                    @if method.way == "managers" {
                        "Peer unlock"
                    } @else {
                        (capitalized(&method.from))
                    }
                }
                @if method.works {
                    (Tone::Good.badge("ready"))
                } @else {
                    (Tone::Bad.badge("not ready"))
                }
            }
            div.note {
                @if method.way == "managers" {
                    p {
                        "A restarted manager asks the other managers to unlock it. That works only \
                         while most of them are still running, so restart managers one at a time."
                    }
                }
                (sentence(&method.protection))
            }
        }
    }
}
