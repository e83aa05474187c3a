//! Records a swarm's objects and containers, and compares them field by field.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Engine, StockSwarm, Writer, eventually};

use super::SOON;

/// The newest API version that every supported engine has.
const API: &str = "/v1.41";
/// How long a swarm must stay unchanged to count as settled.
const QUIET: Duration = Duration::from_secs(1);

/// The fields that a move may change, as a kind of object and a JSON pointer.
const VOLATILE: &[(&str, &str)] = &[
    // A manager writes a node's status whenever the node reconnects, as it does after an election.
    ("nodes", "/Version"),
    ("nodes", "/UpdatedAt"),
    // The same applies to a task's status.
    ("tasks", "/Version"),
    ("tasks", "/UpdatedAt"),
    // The new managers elect their own leader.
    ("nodes", "/ManagerStatus/Leader"),
    // Only Waxseal measures clocks.
    ("nodes", "/Clock"),
    // Only Waxseal reports this field.
    ("nodes", "/AdvertiseAddr"),
];

/// The inspect output of every object, by kind and ID. Each container is an object too.
#[derive(Clone, PartialEq)]
pub(super) struct Snapshot(BTreeMap<(&'static str, String), Value>);

impl Snapshot {
    /// Records the swarm as its first manager reports it, and the containers on every engine that
    /// responds. A [`Writer`]'s secrets are left out.
    pub(super) fn take(swarm: &StockSwarm) -> Result<Snapshot> {
        let api = swarm.api(0);
        let mut objects = BTreeMap::new();
        objects.insert(("swarm", String::new()), api.get(&format!("{API}/swarm"))?);
        for kind in ["nodes", "services", "tasks", "secrets", "configs"] {
            for object in list(api, kind)? {
                if !text(&object["Spec"]["Name"]).starts_with(Writer::PREFIX) {
                    let id = text(&object["ID"]);
                    objects.insert((kind, id.into()), api.get(&format!("{API}/{kind}/{id}"))?);
                }
            }
        }
        // Inspecting a network returns the local engine's copy, so use the cluster's list.
        for mut network in list(api, "networks")? {
            // Engine 29 omits this field, which is always null for earlier engines and Waxseal.
            network["Containers"] = network["Containers"].take();
            if network["Scope"] == "swarm" {
                objects.insert(("networks", text(&network["Id"]).into()), network);
            }
        }
        for (host, engine) in swarm.engines.iter().enumerate() {
            if engine.is_running() {
                objects.extend(containers(&engine.engine, host)?);
            }
        }
        Ok(Snapshot(objects))
    }

    /// Records the objects that don't depend on a running node. `list` returns the API's response
    /// for a kind of object.
    pub(super) fn definitions(list: impl Fn(&str) -> Result<Value>) -> Result<Snapshot> {
        let mut objects = BTreeMap::from([(("swarm", String::new()), list("swarm")?)]);
        for kind in ["services", "networks", "secrets", "configs"] {
            for object in serde_json::from_value::<Vec<Value>>(list(kind)?)? {
                if kind != "networks" || object["Scope"] == "swarm" {
                    let id = text(object.get("ID").unwrap_or(&object["Id"]));
                    objects.insert((kind, id.into()), object);
                }
            }
        }
        Ok(Snapshot(objects))
    }

    /// Waits until the swarm stops changing, and records it.
    pub(super) fn settled(swarm: &StockSwarm) -> Result<Snapshot> {
        eventually("the swarm stops changing", SOON, || {
            let before = Snapshot::take(swarm)?;
            before.roots_are_current()?;
            sleep(QUIET);
            before.equals(&Snapshot::take(swarm)?).map(|()| before)
        })
    }

    /// Checks that every ready node reports the swarm's root, unless the root is being rotated.
    ///
    /// An engine also trusts the gate's root while it moves back to Docker. If it drops that root
    /// while it is opening a session, it doesn't report the change for up to 20 seconds.
    fn roots_are_current(&self) -> Result<()> {
        let swarm = &self.0[&("swarm", String::new())];
        if swarm["RootRotationInProgress"] == true {
            return Ok(());
        }
        for ((kind, _), node) in &self.0 {
            if *kind == "nodes" && node["Status"]["State"] == "ready" {
                let root = &node["Description"]["TLSInfo"]["TrustRoot"];
                let is_current = *root == swarm["TLSInfo"]["TrustRoot"];
                ensure!(is_current, "{} reports the roots {root}", name(node));
            }
        }
        Ok(())
    }

    /// Leaves out everything except containers.
    pub(super) fn only_containers(mut self) -> Snapshot {
        self.0.retain(|(kind, _), _| *kind == "containers");
        self
    }

    /// Leaves out a host's node, tasks, and containers.
    pub(super) fn without_host(mut self, host: usize) -> Snapshot {
        let hostname = format!("e{host}");
        let mut nodes = self.0.values();
        let node = nodes.find(|node| node["Description"]["Hostname"] == *hostname);
        let id = node.map_or(json!("unknown"), |node| node["ID"].clone());
        self.0.retain(|_, object| {
            object["ID"] != id && object["NodeID"] != id && object["Host"] != *hostname
        });
        self
    }

    /// Leaves out the tasks and containers that `before` doesn't have.
    pub(super) fn without_replacements(mut self, before: &Snapshot) -> Snapshot {
        self.0.retain(|key, _| {
            !["tasks", "containers"].contains(&key.0) || before.0.contains_key(key)
        });
        self
    }

    /// Leaves out the tasks and containers that have stopped, which managers remove over time.
    pub(super) fn without_history(mut self) -> Snapshot {
        self.0.retain(|(kind, _), object| match *kind {
            "tasks" => object["DesiredState"] == "running",
            "containers" => object["Pid"] != 0,
            _ => true,
        });
        self
    }

    /// Leaves out what Docker changes after each of its own elections. Its new leader rewrites the
    /// networks and the services with virtual IPs. The engines then report their running tasks
    /// again, without their ports.
    pub(super) fn without_election_changes(mut self) -> Snapshot {
        for ((kind, _), object) in &mut self.0 {
            if *kind == "services" && object["Endpoint"]["VirtualIPs"].is_array() {
                remove(object, "/Version");
                remove(object, "/UpdatedAt");
            }
            let ("tasks", task) = (*kind, object) else {
                continue;
            };
            if task["Status"]["State"] == "running" {
                for pointer in ["/Timestamp", "/PortStatus", "/ContainerStatus/ExitCode"] {
                    remove(&mut task["Status"], pointer);
                }
            }
            let attachments = task.get_mut("NetworksAttachments");
            for attachment in attachments
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten()
            {
                remove(attachment, "/Network/Version");
                remove(attachment, "/Network/UpdatedAt");
            }
        }
        self
    }

    /// Checks that `after` has the same objects with the same fields, except the volatile ones.
    pub(super) fn survives_as(&self, after: &Snapshot) -> Result<()> {
        self.without_volatile().equals(&after.without_volatile())
    }

    /// Checks that `after` has exactly the same objects and fields.
    pub(super) fn equals(&self, after: &Snapshot) -> Result<()> {
        let mut found = Vec::new();
        for key in BTreeSet::from_iter(self.0.keys().chain(after.0.keys())) {
            let (old, new) = (self.0.get(key), after.0.get(key));
            let name = old.or(new).map_or("", name);
            compare(
                &format!("{} {} {name}: ", key.0, key.1),
                old,
                new,
                &mut found,
            );
        }
        ensure!(found.is_empty(), "objects differ:\n{}", found.join("\n"));
        Ok(())
    }

    fn without_volatile(&self) -> Snapshot {
        let mut copy = self.clone();
        for ((kind, _), object) in &mut copy.0 {
            for (_, pointer) in VOLATILE.iter().filter(|(volatile, _)| volatile == kind) {
                remove(object, pointer);
            }
            normalize(object);
        }
        copy
    }
}

fn remove(object: &mut Value, pointer: &str) {
    let (parent, field) = pointer.rsplit_once('/').unwrap_or_default();
    if let Some(Value::Object(parent)) = object.pointer_mut(parent) {
        parent.remove(field);
    }
}

/// Removes the differences in how Docker and Waxseal present the same object.
fn normalize(object: &mut Value) {
    // Docker shows its default address pool only after it has loaded the swarm from disk.
    if let Some(pool) = object
        .get_mut("DefaultAddrPool")
        .filter(|pool| pool.is_null())
    {
        *pool = json!(["10.0.0.0/8"]);
    }
    // Docker shows an endpoint only if the service has an address or a port.
    if let Some(endpoint) = object.get_mut("Endpoint")
        && *endpoint == json!({"Spec": {"Mode": "dnsrr"}})
    {
        *endpoint = json!({"Spec": {}});
    }
    // Waxseal always shows these fields from later API versions.
    if let Some(network) = object
        .as_object_mut()
        .filter(|object| object.contains_key("EnableIPv6"))
    {
        network.entry("EnableIPv4").or_insert(json!(true));
    }
    for spec in ["/Spec", "/Spec/TaskTemplate", "/PreviousSpec/TaskTemplate"] {
        let privileges = object.pointer_mut(&format!("{spec}/ContainerSpec/Privileges"));
        if let Some(Value::Object(privileges)) = privileges {
            privileges.entry("NoNewPrivileges").or_insert(json!(false));
        }
    }
    // Newer engines show this task field from API 1.42 at every API version.
    if object.get("Volumes") == Some(&Value::Null) {
        remove(object, "/Volumes");
    }
    // Docker lists each host port twice, for IPv4 and for IPv6.
    if let Some(Value::Array(ports)) = object.pointer_mut("/Status/PortStatus/Ports") {
        ports.dedup();
    }
    // A Waxseal node adds its own version and capabilities to its engine's.
    if let Some(Value::Object(engine)) = object.pointer_mut("/Description/Engine") {
        if let Value::Object(labels) = engine.entry("Labels").or_insert(json!({})) {
            labels.remove("waxseal.native-tasks");
            labels.remove("waxseal.version");
        }
        if let Some(Value::Array(plugins)) = engine.get_mut("Plugins") {
            plugins.retain(|plugin| plugin["Type"] != "Waxseal");
        }
    }
}

fn list(api: &Engine, path: &str) -> Result<Vec<Value>> {
    serde_json::from_value(api.get(&format!("{API}/{path}"))?).context("not a list")
}

/// Returns the facts that change if a container restarts or is reconnected to a network.
fn containers(engine: &Engine, host: usize) -> Result<Vec<((&'static str, String), Value)>> {
    let mut found = Vec::new();
    for container in list(engine, "containers/json?all=1")? {
        let id = text(&container["Id"]);
        let details = engine.get(&format!("{API}/containers/{id}/json"))?;
        let facts = json!({
            "Host": format!("e{host}"),
            "Name": details["Name"],
            "Pid": details["State"]["Pid"],
            "StartedAt": details["State"]["StartedAt"],
            "Networks": details["NetworkSettings"]["Networks"],
        });
        found.push((("containers", id.chars().take(12).collect()), facts));
    }
    Ok(found)
}

/// Adds a line to `found` for each field that differs. A missing field differs from a null one.
fn compare(path: &str, old: Option<&Value>, new: Option<&Value>, found: &mut Vec<String>) {
    match (old, new) {
        _ if old == new => {}
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for key in BTreeSet::from_iter(old.keys().chain(new.keys())) {
                compare(&format!("{path}/{key}"), old.get(key), new.get(key), found);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) if old.len() == new.len() => {
            for (index, (old, new)) in old.iter().zip(new).enumerate() {
                compare(&format!("{path}/{index}"), Some(old), Some(new), found);
            }
        }
        _ => {
            let show = |value: Option<&Value>| value.map_or("missing".into(), Value::to_string);
            found.push(format!(
                "{path} was {:.200}, is {:.200}",
                show(old),
                show(new)
            ));
        }
    }
}

fn name(object: &Value) -> &str {
    let places = ["/Spec/Name", "/Name", "/Description/Hostname"];
    let found = places.iter().find_map(|place| object.pointer(place));
    found.map_or("", text)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
