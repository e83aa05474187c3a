//! The overview: the quorum, the locks, the last backup, the next expirations, and all problems.

use maud::{Markup, Render, html};
use time::Duration;
use waxseal_api_types::{
    ca::RootStatus,
    certificates::NodeCertificate,
    docker::Reachability,
    identity::IdentityStatus,
    sources::Origins,
    status::{GroupStatus, NodeStatus},
    unlock::PeerUnlock,
    users::User,
    versions::Rollout,
};
use waxseal_client::Error;

use super::{
    STACK_READERS,
    attention::{Concern, from_warning},
    certificates::newest_certificate,
    nodes, secrets, services,
};
use crate::{
    context::Context,
    docker::{Node, Service},
    html::{
        Tone, capitalized, card, command, counted, dates, icon,
        layout::{Page, Refresh},
        link,
        list::table,
        note, number, sentence, text,
    },
};

/// A backup that is older than this needs attention.
const MAX_BACKUP_AGE: Duration = Duration::WEEK;
/// A user's certificate needs attention this long before it expires, because nothing renews it.
const USER_CERTIFICATE_NOTICE: Duration = Duration::WEEK;
/// Maximum number of objects named in a notice or a short list.
const MAX_NAMED: usize = 5;

/// Everything that the overview shows. The parts that the role can't read are empty.
struct Cluster {
    nodes: Vec<Node>,
    services: Vec<Service>,
    rollouts: Vec<Rollout>,
    origins: Origins,
    status: NodeStatus,
    peers: PeerUnlock,
    root: RootStatus,
    certificates: Vec<NodeCertificate>,
    identity: IdentityStatus,
    users: Vec<User>,
}

impl Cluster {
    async fn read(cx: &Context<'_>) -> Result<Cluster, Error> {
        let (
            nodes,
            services,
            rollouts,
            origins,
            status,
            peers,
            root,
            certificates,
            identity,
            users,
        ) = tokio::try_join!(
            cx.get("/nodes"),
            services::all(cx),
            cx.get_for(STACK_READERS, secrets::ROLLOUTS),
            cx.get_for(STACK_READERS, secrets::ORIGINS),
            cx.get_as_admin("/waxseal/v1/status"),
            cx.get_as_admin("/waxseal/v1/unlock-key/peers"),
            cx.get_as_admin("/waxseal/v1/ca"),
            cx.get_as_admin("/waxseal/v1/nodes/certificates"),
            cx.get_as_admin("/waxseal/v1/identity"),
            cx.get_as_admin("/waxseal/v1/users"),
        )?;
        Ok(Cluster {
            nodes,
            services,
            rollouts,
            origins,
            status,
            peers,
            root,
            certificates,
            identity,
            users,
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
            .filter(|it| it.autolock.is_some())
    }
}

pub(super) async fn page(cx: &Context<'_>) -> Result<Page, Error> {
    let cluster = Cluster::read(cx).await?;
    let concerns = concerns(cx, &cluster);
    let is_busy = concerns.iter().any(|concern| concern.tone == Tone::Busy);
    let body = html! {
        div.tiles { (quorum(&cluster)) (workload(&cluster)) (protection(cx, &cluster)) }
        div.columns {
            div {
                (card("Needs attention", html! {
                    @for it in &concerns { (it.tone.notice(&it.title, &it.body)) }
                    @if concerns.is_empty() {
                        (Tone::Good.notice("Nothing needs your attention", html! {
                            p { "Problems appear here with the commands that fix them." }
                        }))
                    }
                }))
                (card("Managers", managers(&cluster)))
            }
            div {
                @if cx.is_admin() {
                    (card("After a reboot", reboot(cx, &cluster)))
                    (card("Next expirations", expirations(cx, &cluster)))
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
        (counted(cluster.nodes.len(), "node")) " · " (counted(cluster.services.len(), "service"))
        @if cx.is_admin() { " · Waxseal " (cluster.status.version) }
    };
    Ok(Page {
        title: "Overview".to_owned(),
        summary,
        body,
        refresh: Refresh::often_if(is_busy),
    })
}

fn tile(title: &str, value: impl Render, tone: Tone, detail: &str) -> Markup {
    html! {
        section.tile {
            h2 { (title) }
            p.value { (value) }
            p.detail.(tone.name()) { (icon(tone.name())) span { (detail) } }
        }
    }
}

fn quorum(cluster: &Cluster) -> Markup {
    let voters = cluster.managers().count();
    let voters = cluster.group().map_or(voters, |group| group.quorum.voters);
    let statuses = cluster
        .managers()
        .filter_map(|it| it.manager_status.as_ref());
    let up = statuses
        .filter(|it| it.leader || it.reachability == Reachability::Reachable)
        .count();
    let (tone, detail) = match up.saturating_sub(voters / 2 + 1) {
        0 if up < voters => (Tone::Bad, "Can't lose another manager".to_owned()),
        0 => (Tone::Quiet, "No spare manager".to_owned()),
        spare => (
            Tone::Good,
            format!("Can lose {}", counted(spare, "manager")),
        ),
    };
    let value = html! { (up) small { " of " (counted(voters, "manager")) } };
    tile("Quorum", value, tone, &detail)
}

fn workload(cluster: &Cluster) -> Markup {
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

fn protection(cx: &Context, cluster: &Cluster) -> Markup {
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
        @match backup_age(cx, group) {
            None => (tile("Last backup", "Never", Tone::Warn, "No backup is recorded")),
            Some(age) if age > MAX_BACKUP_AGE => {
                (tile("Last backup", dates::relative(cx, at), Tone::Warn, "Older than a week"))
            }
            Some(_) => (tile("Last backup", dates::relative(cx, at), Tone::Good, "Within a week")),
        }
    }
}

fn backup_age(cx: &Context, group: &GroupStatus) -> Option<Duration> {
    Some(cx.now - dates::parse(group.last_backup_at.as_deref()?)?)
}

/// Returns all problems, the most severe first.
fn concerns(cx: &Context, cluster: &Cluster) -> Vec<Concern> {
    let status = &cluster.status;
    // An expiring root for services is both a warning and a concern.
    let warnings = status.warning_details.iter();
    let warnings = warnings.filter(|it| status.concerns.iter().all(|other| other.code != it.code));
    let warnings = warnings.chain(&status.concerns);
    let mut concerns: Vec<_> = warnings
        .map(|it| from_warning(cx, it, &cluster.nodes))
        .collect();
    let mut add = |tone, title: &str, body: Markup| {
        let title = title.to_owned();
        if !body.0.is_empty() {
            concerns.push(Concern { tone, title, body });
        }
    };
    let down = cluster
        .nodes
        .iter()
        .filter(|it| !it.is_up() && !cx.is_admin());
    add(
        Tone::Bad,
        "Nodes are offline",
        links("node", down.map(|it| (&*it.id, it.name()))),
    );
    let short = cluster.services.iter().filter(|it| it.needs_attention());
    let short: Vec<_> = short.map(|it| (&*it.id, &*it.spec.name)).collect();
    let names = short.iter().take(MAX_NAMED).map(|(_, name)| *name);
    let words: Vec<&str> = ["service", "ps"].into_iter().chain(names).collect();
    let short = html! {
        @if !short.is_empty() { (links("service", short.iter().copied())) (command(cx, &words)) }
    };
    add(
        Tone::Warn,
        "Services are missing tasks or have paused updates",
        short,
    );
    for (tone, title) in [
        (Tone::Bad, "Secret versions were rejected"),
        (Tone::Warn, "Tasks are stuck on old secret versions"),
        (Tone::Busy, "Secrets are rolling out"),
    ] {
        let rollouts = cluster
            .rollouts
            .iter()
            .filter(|it| secrets::tone(it) == tone);
        add(
            tone,
            title,
            links("secret", rollouts.map(|it| (&*it.id, &*it.name))),
        );
    }
    // Administrators get the daemon's warning instead.
    let failing = cluster
        .origins
        .secrets
        .iter()
        .filter(|it| it.status.failing && !cx.is_admin());
    let failing = links("secret", failing.map(|it| (&*it.id, &*it.name)));
    add(
        Tone::Warn,
        "Secrets can't be refreshed from their sources",
        failing,
    );
    add(
        Tone::Warn,
        "User certificates are about to expire",
        expiring_users(cx, &cluster.users),
    );
    if let Some(group) = cluster.group() {
        add(
            Tone::Warn,
            "Autolock is off",
            html! {
                @if group.autolock == Some(false) {
                    p { "A copy of a manager's disk exposes every key and secret." }
                    (command(cx, &["swarm", "update", "--autolock", "true"]))
                }
            },
        );
        add(
            Tone::Warn,
            "There is no recent backup",
            html! {
                @if backup_age(cx, group).is_none_or(|age| age > MAX_BACKUP_AGE) {
                    p {
                    @if group.autolock == Some(false) { "Turn on autolock first. " }
                    "This command encrypts a backup with the unlock key. Store it on another host."
                }
                    (command(cx, &["backup", "create", "."]))
                }
            },
        );
    }
    concerns.sort_by_key(|concern| concern.tone);
    concerns
}

/// Links to the first few objects, given their IDs and names. Returns nothing if there are none.
fn links<'a>(page: &str, objects: impl Iterator<Item = (&'a str, &'a str)>) -> Markup {
    let mut objects: Vec<_> = objects.collect();
    objects.sort_by_key(|(_, name)| *name);
    html! {
        @if !objects.is_empty() {
            p {
                @for (index, (id, name)) in objects.iter().take(MAX_NAMED).enumerate() {
                    @if index > 0 { ", " }
                    (link(page, id, name))
                }
                @if objects.len() > MAX_NAMED {
                    ", and " a href={ (page) "s?show=attention" } {
                        (number(objects.len() - MAX_NAMED)) " more"
                    }
                }
            }
        }
    }
}

fn expiring_users(cx: &Context, users: &[User]) -> Markup {
    let expiring = users.iter().filter_map(|user| {
        let end = &newest_certificate(user)?.expires_at;
        (dates::parse(end)? - cx.now < USER_CERTIFICATE_NOTICE).then_some((&user.name, end))
    });
    html! {
        @for (name, end) in expiring.take(MAX_NAMED) {
            p {
                "The certificate for " strong { (name) } " expires " (dates::relative(cx, end)) "."
            }
            (command(cx, &["user", "context", name, "--output", &format!("{name}.tar")]))
        }
    }
}

fn managers(cluster: &Cluster) -> Markup {
    let mut managers: Vec<_> = cluster.managers().collect();
    managers.sort_by_key(|node| node.name());
    let rows = managers.into_iter().map(|node| {
        let address = node.manager_status.as_ref().map_or("", |it| &it.addr);
        let name = link("node", &node.id, node.name());
        [name, nodes::role(node), nodes::status(node), text(address)]
    });
    table(["Name", "Role", "Status", "Address"], rows)
}

/// Tells whether the managers would come back without an operator.
fn reboot(cx: &Context, cluster: &Cluster) -> Markup {
    let methods = &cluster.status.unlock_ways;
    let works = |names: &[&str]| {
        methods
            .iter()
            .any(|it| it.works && names.contains(&&*it.way))
    };
    let autolock = cluster.group().and_then(|group| group.autolock);
    let (tone, title, detail) = match autolock {
        None => (
            Tone::Quiet,
            "Unknown",
            "The manager couldn't read the cluster's settings.",
        ),
        Some(false) => (
            Tone::Warn,
            "Managers start without a key",
            "Autolock is off.",
        ),
        Some(true) if works(&["key file", "command"]) => (
            Tone::Good,
            "This manager unlocks automatically",
            "Each manager has its own unlock settings.",
        ),
        Some(true) if works(&["managers"]) => (
            Tone::Good,
            "The other managers unlock this one",
            "If most managers restart together, someone must enter the unlock key.",
        ),
        Some(true) => (
            Tone::Warn,
            "This manager stays locked",
            "Tasks keep running, but someone must enter the unlock key.",
        ),
    };
    let needs_peers = cluster.managers().count() >= 3 && !cluster.peers.enabled;
    html! {
        (tone.notice(title, html! {
            p { (detail) }
            @if tone == Tone::Warn && autolock == Some(true) && needs_peers {
                p { "To let the managers unlock each other, run:" }
                (command(cx, &["unlock-key", "peers", "--enable"]))
            }
        }))
        @for method in methods {
            div.entry {
                div { (capitalized(&method.from)) }
                @if method.works {
                    (Tone::Good.badge("works"))
                } @else {
                    (Tone::Bad.badge("failing"))
                }
            }
            div.note { (sentence(&method.protection)) }
        }
    }
}

fn expirations(cx: &Context, cluster: &Cluster) -> Markup {
    let nodes = cluster.certificates.iter();
    let mut all: Vec<(&str, Markup, &str)> = nodes
        .map(|it| {
            (
                &*it.not_after,
                link("node", &it.node_id, &it.hostname),
                "Node",
            )
        })
        .collect();
    all.extend(cluster.users.iter().filter_map(|user| {
        Some((
            &*newest_certificate(user)?.expires_at,
            text(&user.name),
            "User",
        ))
    }));
    let identity = &cluster.identity;
    let first_task = identity.earliest_expiration.as_deref();
    all.extend(first_task.map(|end| (end, text("Service identities"), "Earliest task")));
    let roots = identity.roots.iter().filter(|root| root.state == "signing");
    all.extend(roots.map(|root| (&*root.not_after, text("Root for services"), "CA")));
    let root = cluster.root.root_expires_at.as_deref();
    all.extend(root.map(|end| (end, text("Root for nodes"), "CA")));
    all.extend(cluster.root.certificates.iter().filter_map(|ca| {
        let name = match (&*ca.signs_for, &*ca.kind) {
            ("nodes", "intermediate") => "Intermediate for nodes",
            ("users", _) => "CA for users",
            _ => return None,
        };
        Some((&*ca.expires_at, text(name), "CA"))
    }));
    all.retain(|(end, ..)| dates::parse(end).is_some());
    all.sort_by_cached_key(|(end, ..)| dates::parse(end));
    html! {
        @for (end, name, kind) in all.iter().take(MAX_NAMED) {
            div.entry { div { (name) (note(kind)) } div { (dates::expiration(cx, end)) } }
        }
        p.more { a href="certificates" { "Show the timeline" } }
    }
}
