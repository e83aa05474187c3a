//! Replays a complete recording of a Docker cluster against the API.
//!
//! `tests/data/transcripts` contains every recorded exchange between the Docker CLI and Docker
//! Engine 20.10, in order, one JSON object per line. Repeated polls with identical responses are
//! kept only once. Besides `method`, `path`, `status`, `body`, and `answer`, a line can have these
//! keys:
//!
//! | Key | Meaning |
//! |---|---|
//! | `node` | the machine that responded |
//! | `ours`, `why` | Waxseal's status and response if they differ on purpose, and the reason |
//! | `elsewhere` | the scenario that checks a response from another component; not sent here |
//! | `stands` | the node's state at this point, as in `/info`, if no later response shows it |
//! | `attached` | the containers that engines have attached to networks from this point on |
//! | `note` | a change made to the machines at this point |
//!
//! The `network-*` recordings contain the manager's responses about cluster networks. They omit
//! containers and local networks, which a manager doesn't have in these tests. The engine's
//! built-in `host` and `bridge` networks are identified by name, as they are in Waxseal.
//!
//! Changes caused by requests go through the API. [`world`] makes the changes that the rest of the
//! cluster made between two requests, based on the responses that follow.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures::FutureExt;
use serde::Deserialize;
use serde_json::Value;

use super::{
    FakeCluster,
    replay::{Client, Exchange},
    world,
};
use crate::cluster::{ClusterError, LocalNode, LogLine, NodeControl};

/// Requests that change the state of a node.
const MOVES: [&str; 4] = [
    "/swarm/init",
    "/swarm/join",
    "/swarm/leave",
    "/swarm/unlock",
];
/// Seconds between the last recording and the start time of in-memory clusters.
const START_DELAY_SECS: i64 = 60 * 60;
/// Timeout for a response that must not be an endless stream.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Kinds of objects that may already exist when a recording starts.
const KINDS: [&str; 3] = ["secrets", "configs", "services"];

/// A line of a recording that is not a note.
#[derive(Deserialize)]
struct Recorded {
    node: u8,
    /// True if the line follows a note, which means that the machines were changed.
    #[serde(skip)]
    follows_note: bool,
    #[serde(default)]
    ours: Option<Value>,
    #[serde(default)]
    why: Option<String>,
    #[serde(default)]
    elsewhere: Option<String>,
    #[serde(default)]
    stands: Option<Value>,
    #[serde(default)]
    attached: Option<Value>,
    #[serde(flatten)]
    exchange: Exchange,
}

impl Recorded {
    /// Returns the path without the API version and the query.
    fn route(&self) -> &str {
        let path = self.exchange.path.split('?').next().unwrap();
        match path.strip_prefix("/v") {
            Some(rest) => rest.find('/').map_or(path, |at| &rest[at..]),
            None => path,
        }
    }

    /// Returns the strings that this request searches for: the name in the path if nothing was
    /// found, and the quoted strings in filters.
    fn sought(&self) -> impl Iterator<Item = &str> {
        let missing = self.route().split('/').nth(2);
        let missing = missing.filter(|_| self.exchange.status == 404);
        let query = self.exchange.path.split_once('?').map(|(_, query)| query);
        let quoted = query.into_iter().flat_map(|query| query.split("%22"));
        missing.into_iter().chain(quoted.skip(1).step_by(2))
    }

    fn is_read(&self) -> bool {
        self.exchange.method == "GET" && self.exchange.status == 200
    }

    /// Returns the objects of this kind in a complete response, which is one object or a list.
    fn shown(&self, kind: &str) -> Vec<&Value> {
        let route = self.route().trim_start_matches('/');
        let Some(response) = self.exchange.response.as_ref().filter(|_| self.is_read()) else {
            return Vec::new();
        };
        match route.split_once('/') {
            None if route == kind => response.as_array().into_iter().flatten().collect(),
            Some((of, id)) if of == kind && !id.contains('/') => vec![response],
            _ => Vec::new(),
        }
    }

    /// Returns true if the request changes the node's state.
    fn moves(&self) -> bool {
        let is_done = self.exchange.method == "POST" && self.exchange.status == 200;
        is_done && MOVES.contains(&self.route())
    }
}

/// Counts of the compared exchanges.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// Exchanges compared with the recorded response.
    pub(super) alike: usize,
    /// Exchanges compared with the intentionally different response in `ours`.
    pub(super) differing: usize,
    /// Exchanges compared by another scenario.
    pub(super) elsewhere: usize,
}

/// Maximum number of attempts. A replay is retried with new random IDs and names if one of them
/// happens to start with a string that matched nothing in the recording.
const MAX_ATTEMPTS: usize = 20;

/// Replays a recording. Panics with all differences that the recording doesn't declare.
pub(super) async fn play(recording: &str) -> Counts {
    for draw in 1.. {
        match play_once(recording).await {
            Ok(counts) => return counts,
            Err(Different { is_chance, .. }) if is_chance && draw < MAX_ATTEMPTS => {}
            Err(Different { text, .. }) => panic!("{text}"),
        }
    }
    unreachable!("the last draw counts");
}

/// Differences that the recording does not declare.
struct Different {
    text: String,
    /// True if a random ID or name starts with a string that matched nothing in the recording.
    is_chance: bool,
}

async fn play_once(recording: &str) -> Result<Counts, Different> {
    let mut lines: Vec<Recorded> = Vec::new();
    let mut follows_note = false;
    for line in recording.lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        if line.get("note").is_some() {
            follows_note = true;
            continue;
        }
        let mut recorded: Recorded = serde_json::from_value(line).unwrap();
        recorded.follows_note = std::mem::take(&mut follows_note);
        lines.push(recorded);
    }
    let mut player = Player::before(&lines).await;
    let mut counts = Counts::default();
    let mut differences = Vec::new();
    for at in 0..lines.len() {
        let recorded = &lines[at];
        if recorded.elsewhere.is_some() {
            if recorded.moves() {
                player.stands.remove(&recorded.node);
            }
            counts.elsewhere += 1;
            continue;
        }
        match &recorded.ours {
            None => counts.alike += 1,
            Some(_) => counts.differing += 1,
        }
        let compared = AssertUnwindSafe(player.compare(&lines[at..], at + 1)).catch_unwind();
        if let Err(panic) = compared.await {
            let text = panic.downcast_ref::<String>().cloned();
            differences.push(text.unwrap_or_else(|| format!("exchange {}", at + 1)));
        }
    }
    if differences.is_empty() {
        return Ok(counts);
    }
    let mut sought = lines.iter().flat_map(Recorded::sought);
    Err(Different {
        text: differences.join("\n\n"),
        is_chance: sought.any(|text| player.client.begins_what_was_drawn(text)),
    })
}

struct Player {
    cluster: Arc<FakeCluster>,
    client: Client,
    stands: BTreeMap<u8, LocalNode>,
    /// The default state for nodes whose state is unknown. They are in the swarm if one exists.
    others: LocalNode,
    /// True if the recording promotes nodes to managers.
    promotes: bool,
}

impl Player {
    /// Creates a player with the objects that existed before the recording started.
    async fn before(lines: &[Recorded]) -> Player {
        let is_init = |line: &Recorded| line.moves() && line.route() == "/swarm/init";
        let is_of_manager = |line: &Recorded| {
            line.node == 1 && line.is_read() && ["/swarm", "/nodes"].contains(&line.route())
                || line.exchange.status == 201
                || KINDS.iter().any(|kind| !line.shown(kind).is_empty())
        };
        let first = lines
            .iter()
            .find(|line| is_init(line) || is_of_manager(line));
        let begins_inactive = first.is_none_or(is_init);
        let shown = || lines.iter().filter(|line| line.is_read() && line.node == 1);
        let stands = lines[0].stands.as_ref();
        let stands = stands.and_then(|swarm| swarm.get("Cluster"));
        let told = shown().find_map(|line| {
            let response = line.exchange.response.as_ref()?;
            match line.route() {
                "/swarm" => Some(response),
                "/info" => response["Swarm"].get("Cluster"),
                _ => None,
            }
        });
        let of_cluster = stands.or(told);
        let cluster = FakeCluster::inactive();
        if !begins_inactive {
            let request = world::init_request(of_cluster);
            cluster.init(request).await.unwrap();
        }
        cluster.advance(START_DELAY_SECS);
        let client = Client::of(&cluster);
        if !begins_inactive {
            let node_id = shown().find_map(|line| match line.route() {
                "/info" => line.exchange.response.as_ref()?["Swarm"]["NodeID"].as_str(),
                _ => None,
            });
            world::named(&cluster, node_id.unwrap_or("first"));
            if let Some(shown) = of_cluster {
                let version = &client.get("/swarm").await.json()["Version"]["Index"];
                let path = format!("/swarm/update?version={version}");
                let set = client.post(&path, &shown["Spec"]).await;
                assert_eq!(set.status, 200, "{}", set.text);
            }
            give_objects(&cluster, lines);
            let responses = lines
                .iter()
                .filter_map(|line| line.exchange.response.as_ref());
            world::ingress(&cluster, responses);
        }
        let stands = BTreeMap::from([(1, cluster.local())]);
        let mut others = cluster.local();
        others.control_available = false;
        let promotes = lines.iter().any(|line| {
            let body = line.exchange.body.as_ref();
            line.route().starts_with("/nodes/")
                && body.is_some_and(|body| body["Role"] == "manager")
        });
        Player {
            cluster,
            client,
            stands,
            others,
            promotes,
        }
    }

    /// Sends the first request in `lines` and compares the response.
    async fn compare(&mut self, lines: &[Recorded], number: usize) {
        let recorded = &lines[0];
        self.bring_in(lines);
        let mut exchange = recorded.exchange.clone();
        if let Some(ours) = &recorded.ours {
            assert!(recorded.why.is_some(), "a difference has a reason");
            exchange.status = ours["status"].as_u64().unwrap().try_into().unwrap();
            exchange.response = ours.get("answer").cloned();
        }
        let place = format!("exchange {number} of node {}", recorded.node);
        let responded = self.client.exchange(&place, exchange);
        let responded = tokio::time::timeout(REPLY_TIMEOUT, responded).await;
        responded.unwrap_or_else(|_| panic!("{place} has no end"));
        self.cluster.accept();
        if recorded.moves() {
            self.stands.insert(recorded.node, self.cluster.local());
        }
    }

    /// Applies the changes that happened before the first exchange in `lines`.
    fn bring_in(&mut self, lines: &[Recorded]) {
        let recorded = &lines[0];
        self.stand(recorded.node, lines);
        if let Some(containers) = &recorded.attached {
            world::attached(&self.cluster, containers);
        }
        let Some(response) = &recorded.exchange.response else {
            return;
        };
        let shown = recorded
            .ours
            .as_ref()
            .map_or(response, |ours| &ours["answer"]);
        let message = shown["message"].as_str().unwrap_or_default();
        if message.contains("The swarm does not have a leader") {
            self.cluster.refuse(|| ClusterError::NoLeader);
        }
        if !recorded.is_read() {
            return;
        }
        let mut response = response.clone();
        self.client.translate(&mut response);
        let route = recorded.route();
        let is_filtered = recorded.exchange.path.contains("filters=");
        match route.split('/').nth(1).unwrap_or_default() {
            "info" => self.bring_info(&response["Swarm"]),
            "nodes" => {
                let is_whole = response.is_array() && !is_filtered;
                world::nodes(&self.cluster, &response, is_whole, self.promotes);
            }
            _ if route.ends_with("/logs") => self.cluster.set_log(log_lines(&response, recorded)),
            "tasks" => world::tasks(&self.cluster, &response),
            "services" => world::progress(&self.cluster, &response),
            "swarm" => world::rotation(&self.cluster, &response["RootRotationInProgress"]),
            _ => {}
        }
    }

    /// Switches to the node that responded in the exchange, and sets its state to match the
    /// recording.
    fn stand(&mut self, node: u8, lines: &[Recorded]) {
        // Later responses show the same state only until the machines are changed.
        let after = lines[1..].iter().take_while(|line| !line.follows_note);
        let mut next = lines[..1]
            .iter()
            .chain(after)
            .filter(|line| line.node == node && line.ours.is_none());
        let told = next.find(|line| {
            let is_told = line.route() == "/info" && line.is_read();
            is_told || line.moves() || line.elsewhere.is_some()
        });
        if let Some(swarm) = &lines[0].stands {
            self.stands.insert(node, world::local(swarm));
        } else if let Some(told) =
            told.filter(|line| line.elsewhere.is_none() && line.route() == "/info")
        {
            let mut swarm = told.exchange.response.as_ref().unwrap()["Swarm"].clone();
            self.client.translate(&mut swarm);
            self.stands.insert(node, world::local(&swarm));
        }
        let stands = self.stands.get(&node).unwrap_or(&self.others).clone();
        self.cluster.set_local(|local| *local = stands);
    }

    fn bring_info(&self, swarm: &Value) {
        let number = |key: &str| usize::try_from(swarm[key].as_u64()?).ok();
        if let (Some(nodes), Some(managers)) = (number("Nodes"), number("Managers")) {
            let own = swarm["NodeID"].as_str().unwrap();
            world::count_nodes(&self.cluster, nodes, managers, own);
        }
        world::rotation(&self.cluster, &swarm["Cluster"]["RootRotationInProgress"]);
    }
}

/// Adds objects that appear in responses but weren't created by any recorded request.
fn give_objects(cluster: &FakeCluster, lines: &[Recorded]) {
    let made = |kind: &str, id: &Value| {
        let route = format!("/{kind}/create");
        lines.iter().any(|line| {
            let response = line.exchange.response.as_ref();
            line.route() == route && response.is_some_and(|response| response["ID"] == *id)
        })
    };
    for kind in KINDS {
        let mut given = Vec::new();
        for shown in lines.iter().flat_map(|line| line.shown(kind)) {
            if !given.contains(&&shown["ID"]) && !made(kind, &shown["ID"]) {
                given.push(&shown["ID"]);
                world::given(cluster, kind, shown);
            }
        }
    }
    for (kind, list, id, name) in [
        ("secrets", "Secrets", "SecretID", "SecretName"),
        ("configs", "Configs", "ConfigID", "ConfigName"),
    ] {
        let mut used = Vec::new();
        for line in lines {
            let bodies = [&line.exchange.body, &line.exchange.response];
            bodies
                .into_iter()
                .flatten()
                .for_each(|body| references(body, list, &mut used));
        }
        let mut given = Vec::new();
        for used in used.into_iter().filter(|used| !made(kind, &used[id])) {
            let is_there = cluster.look(|state| match kind {
                "secrets" => state.secrets().any(|one| used[id] == one.id),
                _ => state.configs().any(|one| used[id] == one.id),
            });
            let is_named = |value: &Value| value.as_str().is_some_and(|text| text.len() == 25);
            if is_named(&used[id]) && !is_there && !given.contains(&&used[id]) {
                given.push(&used[id]);
                let object = serde_json::json!({
                    "ID": used[id], "Version": {"Index": 1}, "Spec": {"Name": used[name]},
                });
                world::given(cluster, kind, &object);
            }
        }
    }
}

/// Collects all entries of lists with this name, at any depth.
fn references<'a>(value: &'a Value, list: &str, found: &mut Vec<&'a Value>) {
    match value {
        Value::Object(object) => {
            for (key, value) in object {
                match value.as_array().filter(|_| key == list) {
                    Some(entries) => found.extend(entries),
                    None => references(value, list, found),
                }
            }
        }
        Value::Array(values) => values
            .iter()
            .for_each(|value| references(value, list, found)),
        _ => {}
    }
}

/// Parses the log lines from the recorded frames.
fn log_lines(response: &Value, recorded: &Recorded) -> Vec<LogLine> {
    let bytes = super::replay::frames(response);
    let has = |flag: &str| recorded.exchange.path.contains(flag);
    let mut lines = Vec::new();
    let mut rest = &bytes[..];
    while let Some((head, after)) = rest.split_first_chunk::<8>() {
        let length = u32::from_be_bytes([head[4], head[5], head[6], head[7]]) as usize;
        let (line, after) = after.split_at(length);
        rest = after;
        let mut text = std::str::from_utf8(line).unwrap();
        let mut word = || {
            let (word, after) = text.split_once(' ').unwrap();
            text = after;
            word
        };
        let format = &time::format_description::well_known::Rfc3339;
        let time = has("timestamps=1").then(|| time::OffsetDateTime::parse(word(), format));
        let details = if has("details=1") { word() } else { "" };
        let detail = |key: &str| {
            let mut pairs = details.split(',').filter_map(|pair| pair.split_once('='));
            pairs
                .find(|(of, _)| of.ends_with(key))
                .map_or("", |pair| pair.1)
                .to_owned()
        };
        lines.push(LogLine {
            node_id: detail("node.id"),
            service_id: detail("service.id"),
            task_id: detail("task.id"),
            time: time.map_or(time::OffsetDateTime::UNIX_EPOCH, Result::unwrap),
            stderr: head[0] == 2,
            data: bytes::Bytes::copy_from_slice(text.as_bytes()),
            attributes: Vec::new(),
        });
    }
    lines
}
