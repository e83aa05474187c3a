//! Tests a rolling upgrade from the previous release, under load. It follows the upgrade steps in
//! `docs/how-to/install.md`, and needs the binary that `tests/install/releases` builds.

mod rollouts;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waxseal_cluster::{FEATURE_LEVEL, RELEASE_0_5_LEVEL, RELEASE_0_6_LEVEL, feature_level_plugin};
use waxseal_tests::{
    Engine, EngineSwarm, GatedLayout, Scene, Waxseal, Workload, Writer, eventually, leader,
    node_id, scenario, settled,
};

use super::features::{self, SOON};

const MANAGERS: usize = 3;
/// The worker's index, and the number of nodes.
const WORKER: usize = MANAGERS;
const NODES: usize = MANAGERS + 1;
/// The files in which a node stores its place in the trust history, and its floor.
const HISTORY: &str = "swarm-trust";
const FLOOR: &str = "swarm-trust-floor";
/// A secret that belongs to the stack `shop`, and that no task uses.
const UNUSED: &str = "shop_unused";
/// Number of writes that the clients must get acknowledged after each step.
const WRITES: usize = 50;
/// The arguments that create the service of the confined stack `zone`.
const CONFINED: &str = "--detach --no-resolve-image --mode global --stop-signal KILL \
    --network none --name zone_web bb:1 sleep 3600";
/// A task exits if it can't read its secret, so that any gap shows up as a restart.
const READER: &str = "while read -r key </run/secrets/key && test -n \"$key\"; do sleep 1; done";

#[test]
#[ignore = "needs root, Docker Engine, and tests/install/releases; run tests/run --long"]
fn managers_of_6798e580_are_upgraded_under_load() -> Result<()> {
    scenario("upgrade", |scene| {
        let mut cluster = Cluster::start(scene)?;
        let writer = Writer::start(cluster.managers(), "upgrade")?;
        // 1. One follower is upgraded, and an old manager leads.
        let first = (cluster.leader()? + 1) % MANAGERS;
        cluster.install(first, Version::New)?;
        cluster.elect(Version::Old)?;
        cluster.is_mixed()?;
        // 2. The leader is upgraded, and a new manager leads.
        cluster.install(cluster.leader()?, Version::New)?;
        cluster.elect(Version::New)?;
        cluster.is_mixed()?;
        // 3. That leader can still go back. The old binary reads what the new binary wrote.
        let leader = cluster.leader()?;
        cluster.install(leader, Version::Old)?;
        cluster.is_mixed()?;
        // 4. The level rises with the last manager.
        for index in 0..MANAGERS {
            if cluster.versions[index] == Version::Old {
                cluster.install(index, Version::New)?;
            }
        }
        features::work(cluster.node(first), UNUSED)?;
        cluster.the_old_worker_keeps_working()?;
        cluster.the_old_binary_stops(first)?;
        cluster.install(WORKER, Version::New)?;
        cluster.secrets_reach_the_tasks()?;
        for index in 0..NODES {
            let node = cluster.node(index);
            ensure!(
                has_file(node, HISTORY) && has_file(node, FLOOR),
                "node {index}"
            );
        }
        // 5. Every manager has every acknowledged write.
        let written = writer.finish()?;
        for index in 0..MANAGERS {
            let names = cluster.node(index).secret_names()?;
            let mut secrets = written.secrets.iter();
            let lost =
                secrets.find(|acknowledged| names.binary_search(&acknowledged.name).is_err());
            ensure!(lost.is_none(), "manager {index} lost {lost:?}");
        }
        println!("the longest time without a write: {:?}", written.outage);
        for node in cluster.swarm.managers.nodes.iter().rev() {
            node.cli.ok_line("swarm leave --force --discard-unsaved")?;
        }
        Ok(())
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    Old,
    New,
}

/// Three managers and a worker. Each has a Docker Engine, a container, and a native task.
struct Cluster<'a> {
    scene: &'a Scene,
    swarm: EngineSwarm,
    old_binary: PathBuf,
    versions: [Version; NODES],
    unlock_key: String,
    /// The PID of each task, by task ID. These must never change.
    tasks: BTreeMap<String, u64>,
    /// The PID of each task of the confined service.
    confined: BTreeMap<String, u64>,
    /// The current version of the tasks' secret.
    secret_version: u32,
}

impl<'a> Cluster<'a> {
    fn start(scene: &'a Scene) -> Result<Cluster<'a>> {
        let old_binary = scene.machine().release("6798e580")?;
        for index in 0..NODES {
            symlink(&old_binary, program(scene, index))?;
        }
        let layout = GatedLayout {
            managers: u8::try_from(MANAGERS)?,
            workers: 1,
            // With frequent snapshots, each binary reads the other one's snapshots as well as its
            // log.
            init: &["--autolock", "--snapshot-interval", "100"],
            ..GatedLayout::default()
        };
        let swarm = EngineSwarm::gated_with(scene, layout, |host, options| {
            options.program = Some(program(scene, usize::from(host)));
        })?;
        let docker = swarm.docker();
        docker.ok_with_input(&["secret", "create", "key", "-"], secret_data(1).as_bytes())?;
        let label = "--label=com.docker.stack.namespace=shop";
        docker.ok_with_input(&["secret", "create", label, UNUSED, "-"], b"first")?;
        docker.ok_line("network create --driver overlay front")?;
        let manager = &swarm.managers.nodes[0];
        let overlay = "--network front --endpoint-mode dnsrr bb:1";
        create_reader(manager, "containers", overlay)?;
        create_reader(manager, "native", "--network host host")?;
        let mut tasks = running(manager, "containers", NODES)?;
        tasks.extend(running(manager, "native", NODES)?);
        let rules = "stack confine zone --constraint node.role==manager --max-memory 64m";
        manager.cli.ok_line(rules)?;
        docker.ok_line(&format!("service create {CONFINED}"))?;
        Ok(Cluster {
            scene,
            confined: running(manager, "zone_web", MANAGERS)?,
            unlock_key: manager.unlock_key()?,
            swarm,
            old_binary,
            versions: [Version::Old; NODES],
            tasks,
            secret_version: 1,
        })
    }

    fn node(&self, index: usize) -> &Waxseal {
        &self.swarm.managers.nodes[index]
    }

    fn managers(&self) -> Vec<Engine> {
        self.swarm.managers.engines(0..MANAGERS)
    }

    fn leader(&self) -> Result<usize> {
        leader(&self.managers(), 0)
    }

    /// Replaces a node's binary and restarts the node, while clients use all managers. Their
    /// history must be linearizable, and the tasks must not notice.
    fn install(&mut self, index: usize, version: Version) -> Result<()> {
        println!("node {index}: {:?} to {version:?}", self.versions[index]);
        let managers = self.managers();
        let load = Workload::start(&managers, 1, &[])?;
        self.restart_with(index, version)?;
        self.tasks_read_their_secret()?;
        if index != WORKER {
            let input = self.unlock_key.as_bytes();
            self.node(index).cli.ok_with_input(&["unlock"], input)?;
        }
        self.is_back(index)?;
        let before = load.acknowledged();
        eventually("the clients make progress", SOON, || {
            ensure!(load.acknowledged() >= before + WRITES, "too few writes");
            Ok(())
        })?;
        load.finish(&managers, self.scene.dir())?;
        self.tasks_are_unchanged()
    }

    fn restart_with(&mut self, index: usize, version: Version) -> Result<()> {
        let binary: &Path = match version {
            Version::Old => &self.old_binary,
            Version::New => &self.scene.machine().waxseal,
        };
        let link = program(self.scene, index);
        fs::remove_file(&link)?;
        symlink(binary, link)?;
        self.versions[index] = version;
        self.swarm.managers.nodes[index].restart()
    }

    /// Waits until all managers are reachable, and the node has reported its version.
    fn is_back(&self, index: usize) -> Result<()> {
        if index != WORKER {
            eventually("the status shows all managers", SOON, || {
                let status = self.node(index).cli.ok(&["status"])?;
                ensure!(status.contains("3 reachable"), "{status}");
                Ok(())
            })?;
        }
        settled(&self.managers())?;
        let level = feature_level_plugin(match self.versions[index] {
            Version::Old => RELEASE_0_5_LEVEL,
            Version::New => FEATURE_LEVEL,
        });
        let path = format!("/nodes/{}", node_id(&self.node(index).engine)?);
        eventually(format!("node {index} reports {level}"), SOON, || {
            let node = self.node(0).engine.get(&path)?;
            let plugins = node["Description"]["Engine"]["Plugins"].to_string();
            let is_ready = node["Status"]["State"] == "ready";
            ensure!(is_ready && plugins.contains(&level), "{node}");
            Ok(())
        })?;
        self.swarm.runs_containers(index)
    }

    /// Makes a manager with this version the leader. At most one manager has the other version.
    fn elect(&mut self, version: Version) -> Result<()> {
        let leader = self.leader()?;
        if self.versions[leader] != version {
            self.install(leader, self.versions[leader])?;
        }
        let leader = self.leader()?;
        ensure!(self.versions[leader] == version, "manager {leader} leads");
        Ok(())
    }

    /// Verifies that the old features work, that the new ones wait, and that the managers agree.
    fn is_mixed(&mut self) -> Result<()> {
        for index in (0..MANAGERS).filter(|index| self.versions[*index] == Version::New) {
            let node = self.node(index);
            let immediate = ["secret", "update", "--immediate", UNUSED, "-"];
            let said = node.cli.fails_with_input(&immediate, b"early")?;
            let level = format!("requires feature level {RELEASE_0_6_LEVEL}");
            ensure!(said.contains(&level), "{said}");
            let name = format!("mixed{}-{index}", self.secret_version);
            create_reader(node, &name, "--network front --endpoint-mode dnsrr bb:1")?;
            running(node, &name, NODES)?;
            node.docker.ok(&["service", "rm", &name])?;
        }
        self.secrets_reach_the_tasks()?;
        eventually("the managers have the same objects", SOON, || {
            let first = object_versions(self.node(0))?;
            for index in 1..MANAGERS {
                let other = object_versions(self.node(index))?;
                ensure!(first == other, "{first:?}, but manager {index}: {other:?}");
            }
            Ok(())
        })
    }

    /// Creates a new version of the secret through each manager.
    fn secrets_reach_the_tasks(&mut self) -> Result<()> {
        for index in 0..MANAGERS {
            self.secret_version += 1;
            let data = secret_data(self.secret_version);
            // The old CLI doesn't wait by default.
            let update = ["secret", "update", "--wait", "key", "-"];
            let cli = &self.node(index).cli;
            cli.ok_with_input(&update, data.as_bytes())?;
            self.tasks_are_unchanged()?;
        }
        Ok(())
    }

    /// The worker gets new tasks and follows a root rotation.
    fn the_old_worker_keeps_working(&mut self) -> Result<()> {
        let manager = self.node(0);
        manager.cli.ok_line("ca rotate")?;
        create_reader(manager, "later", "--secret generated --network host bb:1")?;
        for pid in running(manager, "later", NODES)?.into_values() {
            let generated = fs::read(format!("/proc/{pid}/root/run/secrets/generated"))?;
            ensure!(generated.len() == 32, "{} bytes", generated.len());
        }
        self.secrets_reach_the_tasks()
    }

    /// After the level has risen, the old binary refuses to be a manager and changes nothing.
    fn the_old_binary_stops(&mut self, index: usize) -> Result<()> {
        self.restart_with(index, Version::Old)?;
        let input = self.unlock_key.as_bytes();
        let said = self.node(index).cli.fails_with_input(&["unlock"], input)?;
        println!("the old binary said: {said}");
        let level = format!("feature level {FEATURE_LEVEL}");
        ensure!(said.contains(&level), "{said}");
        self.tasks_read_their_secret()?;
        self.install(index, Version::New)
    }

    fn tasks_are_unchanged(&self) -> Result<()> {
        let confined = running(self.node(0), "zone_web", MANAGERS)?;
        ensure!(
            confined == self.confined,
            "{:?} became {confined:?}",
            self.confined
        );
        let mut tasks = running(self.node(0), "containers", NODES)?;
        tasks.extend(running(self.node(0), "native", NODES)?);
        ensure!(tasks == self.tasks, "{:?} became {tasks:?}", self.tasks);
        self.tasks_read_their_secret()
    }

    /// Reads the secret as each task's original process sees it. This doesn't need a manager.
    fn tasks_read_their_secret(&self) -> Result<()> {
        for (id, pid) in &self.tasks {
            let data = fs::read_to_string(format!("/proc/{pid}/root/run/secrets/key"));
            let data = data.with_context(|| format!("task {id}"))?;
            ensure!(data == secret_data(self.secret_version), "{id}: {data}");
        }
        Ok(())
    }
}

/// Returns the path that a node runs its binary from.
fn program(scene: &Scene, index: usize) -> PathBuf {
    scene.dir().join(format!("waxseal-{index}"))
}

fn has_file(node: &Waxseal, name: &str) -> bool {
    let directory = node.data_root().join("swarm/certificates");
    directory.join(name).exists()
}

fn secret_data(version: u32) -> String {
    format!("version {version}\n")
}

/// Creates a global service that keeps reading the secret. `flags` end with the image.
fn create_reader(node: &Waxseal, name: &str, flags: &str) -> Result<()> {
    let line = format!(
        "service create --detach --no-resolve-image --mode global --stop-signal KILL \
         --secret key --name {name} {flags}"
    );
    let words = line.split_whitespace().chain(["sh", "-c", READER]);
    node.docker.ok(&words.collect::<Vec<_>>()).map(drop)
}

/// Waits until a service has had exactly `count` tasks and all are running. Returns their PIDs.
fn running(node: &Waxseal, service: &str, count: usize) -> Result<BTreeMap<String, u64>> {
    let id = &node.engine.get(&format!("/services/{service}"))?["ID"];
    eventually(format!("{service} has {count} tasks"), SOON, || {
        let all = list(node, "tasks")?;
        let own: Vec<_> = all.iter().filter(|task| task["ServiceID"] == *id).collect();
        let pid = |task: &&Value| {
            let status = &task["Status"];
            let pid = status["ContainerStatus"]["PID"].as_u64()?;
            (status["State"] == "running").then(|| (task["ID"].to_string(), pid))
        };
        let pids: BTreeMap<_, _> = own.iter().filter_map(pid).collect();
        ensure!(own.len() == count && pids.len() == count, "{own:?}");
        Ok(pids)
    })
}

/// Returns the version of each node, service, and task. These show if replicas have diverged.
fn object_versions(node: &Waxseal) -> Result<BTreeMap<String, String>> {
    let mut versions = BTreeMap::new();
    for kind in ["nodes", "services", "tasks"] {
        let version = |object: Value| {
            (
                format!("{kind} {}", object["ID"]),
                object["Version"].to_string(),
            )
        };
        versions.extend(list(node, kind)?.into_iter().map(version));
    }
    Ok(versions)
}

fn list(node: &Waxseal, kind: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(
        node.engine.get(&format!("/{kind}"))?,
    )?)
}
