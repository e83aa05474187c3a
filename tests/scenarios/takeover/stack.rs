//! The workload that the live takeover scenarios move.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};
use waxseal_tests::{Scene, StockSwarm, eventually};

use super::{
    SOON,
    caller::{Caller, Target},
    runs, say,
};

/// The secrets that the stack uses, with their data.
pub(super) const SECRETS: [(&str, &str); 2] = [("password", "swordfish"), ("token", "t0ken ü")];
/// The port that `web` publishes.
const WEB_PORT: u16 = 8080;
/// The port that `agent` publishes on every host.
const AGENT_PORT: u16 = 9100;

/// The network features that the stack uses.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Networking {
    /// DNS round robin and host ports, which work on every kernel.
    Basic,
    /// Also virtual IPs, the routing mesh, and an encrypted network, which need IP_VS and ESP.
    Full,
}

/// Deploys a stack, a job, and an attached container. Returns a client that calls
/// every service from the attached container, and every published port from outside the swarm.
pub(super) fn deploy(scene: &Scene, swarm: &StockSwarm, networking: Networking) -> Result<Caller> {
    let docker = swarm.docker();
    for (name, data) in SECRETS {
        let words = ["secret", "create", "--label", "team=shop", name, "-"];
        docker.ok_with_input(&words, data.as_bytes())?;
    }
    docker.ok_with_input(&["config", "create", "settings", "-"], b"color = blue\n")?;
    let words = [
        "config",
        "create",
        "--template-driver=golang",
        "banner",
        "-",
    ];
    docker.ok_with_input(&words, b"{{.Service.Name}}\n")?;
    say(docker, "node update --label-add disk=ssd e0")?;
    let services = services(swarm, networking);
    let file = scene.dir().join("shop.yml");
    fs::write(&file, compose(&services, networking).to_string())?;
    let deploy = "stack deploy --resolve-image never shop -c";
    say(docker, &format!("{deploy} {}", file.display()))?;
    for (name, tasks, _) in &services {
        runs(docker, &format!("shop_{name}"), *tasks)?;
    }
    finish_job(swarm)?;
    let mut caller = Caller::default();
    let inside = attach(swarm)?;
    for (name, tasks, definition) in &services {
        let has_vip = definition["deploy"]["endpoint_mode"] == "vip";
        let addresses = if has_vip { 1 } else { *tasks };
        caller.add(inside, Target::Service(format!("shop_{name}"), addresses))?;
    }
    let outside = swarm.switch.space(swarm.outside()).pid();
    for (host, engine) in swarm.engines.iter().enumerate() {
        caller.add(outside, Target::Port((engine.address, AGENT_PORT).into()))?;
        if host == 0 || networking == Networking::Full {
            caller.add(outside, Target::Port((engine.address, WEB_PORT).into()))?;
        }
    }
    Ok(caller)
}

/// Returns the name, number of tasks, and Compose definition of each service.
fn services(swarm: &StockSwarm, networking: Networking) -> Vec<(&'static str, usize, Value)> {
    let (endpoint, port_mode) = match networking {
        Networking::Basic => ("dnsrr", "host"),
        Networking::Full => ("vip", "ingress"),
    };
    let on_managers = json!({"constraints": ["node.role == manager"]});
    #[rustfmt::skip]
    let mut services = vec![
        ("web", 1, json!({
            "networks": {"front": {"aliases": ["www"]}, "back": {}},
            "ports": [{"published": WEB_PORT, "target": 80, "mode": port_mode}],
            "configs": ["banner"],
            "deploy": {"placement": {"constraints": ["node.labels.disk == ssd"]}},
        })),
        ("agent", swarm.engines.len(), json!({
            "ports": [{"published": AGENT_PORT, "target": 80, "mode": "host"}],
            "deploy": {"mode": "global", "endpoint_mode": "dnsrr"},
        })),
        ("proxy", swarm.daemons.len(), json!({
            "networks": ["front"],
            "deploy": {"mode": "global", "placement": on_managers},
        })),
        ("admin", 2, json!({"deploy": {"replicas": 2, "placement": on_managers}})),
        ("api", 2, json!({
            "networks": ["front", "back"],
            "secrets": [{"source": "token", "target": "api-token", "uid": "1000", "mode": 0o400}],
            "deploy": {
                "replicas": 2,
                "update_config": {"order": "start-first", "delay": "3s", "failure_action": "rollback"},
                "rollback_config": {"parallelism": 2},
            },
        })),
        ("db", 1, json!({
            "secrets": ["password"],
            "volumes": ["data:/data"],
            "deploy": {"resources": {"reservations": {"cpus": "0.01", "memory": "8M"}}},
        })),
        ("cache", 1, json!({
            "read_only": true,
            "volumes": [{"type": "tmpfs", "target": "/cache", "tmpfs": {"size": 65536}}],
            "deploy": {"placement": {"preferences": [{"spread": "node.labels.disk"}]}},
        })),
        ("queue", 1, json!({
            "environment": {"SLOT": "{{.Task.Slot}}"},
            "configs": [{"source": "settings", "target": "/etc/settings"}],
            "deploy": {"restart_policy": {"condition": "on-failure", "max_attempts": 3}},
        })),
        ("search", 1, json!({
            "healthcheck": {"test": ["CMD", "true"], "interval": "5s"},
            "logging": {"driver": "json-file", "options": {"max-size": "1m"}},
        })),
        ("mail", 1, json!({
            "hostname": "mail",
            "extra_hosts": ["relay:192.0.2.25"],
            "cap_drop": ["NET_RAW"],
            "labels": {"tier": "mail"},
            "deploy": {"labels": {"owner": "ops"}, "placement": {"max_replicas_per_node": 1}},
        })),
    ];
    if networking == Networking::Full {
        // These four use every network feature. The others would take too long on an emulated CPU.
        services.retain(|(name, ..)| ["web", "agent", "api", "queue"].contains(name));
    }
    for (_, _, service) in &mut services {
        let script = "echo started; exec busybox httpd -f -p 80 -h /etc";
        service["command"] = json!(["sh", "-c", script]);
        service["image"] = json!("bb:1");
        service["stop_signal"] = json!("KILL");
        if service["networks"].is_null() {
            service["networks"] = json!(["back"]);
        }
        if service["deploy"]["endpoint_mode"].is_null() {
            service["deploy"]["endpoint_mode"] = json!(endpoint);
        }
    }
    services
}

fn compose(services: &[(&str, usize, Value)], networking: Networking) -> Value {
    let services = services.iter();
    let services = services.map(|(name, _, service)| ((*name).to_owned(), service.clone()));
    let back_options = match networking {
        Networking::Basic => json!({}),
        Networking::Full => json!({"encrypted": ""}),
    };
    json!({
        "version": "3.9",
        "services": Map::from_iter(services),
        "networks": {
            "front": {"attachable": true, "ipam": {"config": [{"subnet": "10.44.0.0/24"}]}},
            "back": {"attachable": true, "driver_opts": back_options},
        },
        "volumes": {"data": {}},
        "secrets": {"password": {"external": true}, "token": {"external": true}},
        "configs": {"settings": {"external": true}, "banner": {"external": true}},
    })
}

fn finish_job(swarm: &StockSwarm) -> Result<()> {
    let create = "service create --detach --no-resolve-image --mode replicated-job --name migrate";
    say(swarm.docker(), &format!("{create} bb:1 echo migrated"))?;
    eventually("the job finishes", SOON, || {
        let state = say(
            swarm.docker(),
            "service ps --format {{.CurrentState}} migrate",
        )?;
        ensure!(state.starts_with("Complete"), "{state}");
        Ok(())
    })
}

/// Starts a standalone container on both networks and returns its PID. It runs on the last manager's
/// host, because a move changes more for a manager's engine than for a worker's.
fn attach(swarm: &StockSwarm) -> Result<u32> {
    let docker = &swarm.engines[swarm.daemons.len() - 1].docker;
    let run = "run --detach --stop-signal KILL --name client --network shop_front";
    say(docker, &format!("{run} bb:1 sleep 100000"))?;
    say(docker, "network connect shop_back client")?;
    Ok(say(docker, "inspect --format {{.State.Pid}} client")?.parse()?)
}
