//! Tests addresses and hostnames on hosts without an engine.

use std::{process::Command, time::Duration};

use anyhow::{Result, ensure};
use waxseal_tests::{Managers, Switch, Waxseal, eventually, holds_for, node_id, run, scenario};

use super::{
    SOON, hosts::public_address, init, inspect, join, manager_address, runs_job, start_daemon,
};

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_node_follows_its_hostname_before_and_after_the_join() -> Result<()> {
    scenario("hostname", |scene| {
        let switch = Switch::new(scene, 2)?;
        let start =
            |name, host| Waxseal::start(scene, name, &switch.options(host).with_hostname("ubuntu"));
        let (manager, worker) = (start("manager", 0)?, start("worker", 1)?);
        let rename = |node: &Waxseal, name: &str| {
            let mut command = Command::new("nsenter");
            command.args([
                "--uts",
                "--target",
                &node.pid()?.to_string(),
                "hostname",
                name,
            ]);
            let output = run(&mut command, SOON)?;
            ensure!(output.code == 0, "{}", output.err());
            Ok(())
        };
        let is_named = |node: &Waxseal, name: &str| {
            eventually(format!("the node is named {name}"), SOON, || {
                let listed = &inspect(&manager, node)?["Description"]["Hostname"];
                let own = &node.engine.get("/info")?["Name"];
                ensure!(
                    listed == name && own == name,
                    "{listed} in the cluster, {own} on the node"
                );
                Ok(())
            })
        };
        manager.init(&[])?;
        rename(&worker, "db1")?;
        join(&worker, &manager, "worker", "")?;
        is_named(&worker, "db1")?;
        rename(&worker, "db2")?;
        rename(&manager, "control")?;
        is_named(&worker, "db2")?;
        is_named(&manager, "control")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_only_manager_works_if_it_cannot_reach_its_advertised_address() -> Result<()> {
    scenario("unreachable", |scene| {
        let switch = Switch::new(scene, 1)?;
        let mut manager = start_daemon(scene, &switch, 0)?;
        init(&manager, &format!("--advertise-addr {}", public_address(0)))?;
        runs_job(&manager, &manager, "first")?;
        manager
            .cli
            .ok(&["node", "renew", &node_id(&manager.engine)?])?;
        runs_job(&manager, &manager, "renewed")?;
        manager.restart()?;
        runs_job(&manager, &manager, "restarted")?;
        let address = manager_address(&manager, &manager)?;
        ensure!(address == public_address(0) + ":2377", "{address}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_forced_cluster_keeps_its_new_address() -> Result<()> {
    scenario("forced-address", |scene| {
        let switch = Switch::new(scene, 2)?;
        let mut manager = start_daemon(scene, &switch, 0)?;
        let mut worker = start_daemon(scene, &switch, 1)?;
        init(&manager, "--advertise-addr 127.0.0.1")?;
        init(
            &manager,
            &format!("--force-new-cluster --advertise-addr {}", manager.address),
        )?;
        let has_new_address = |manager: &Waxseal| {
            let address = manager_address(manager, manager)?;
            ensure!(address == manager.remote(), "{address}");
            Ok(())
        };
        eventually("the address changes", SOON, || has_new_address(&manager))?;
        join(&worker, &manager, "worker", "")?;
        // This outlasts the daemon's periodic address check.
        holds_for("the address stays", Duration::from_secs(25), || {
            has_new_address(&manager)
        })?;
        manager.restart()?;
        worker.restart()?;
        runs_job(&manager, &worker, "restarted")?;
        has_new_address(&manager)
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_forced_manager_ends_its_session_with_the_old_cluster() -> Result<()> {
    scenario("forced-session", |scene| {
        let switch = Switch::new(scene, 3)?;
        let options = (0..3).map(|host| switch.options(host)).collect();
        let mut managers = Managers::with(scene, options, &["--dispatcher-heartbeat", "2s"])?;
        // A node that can't connect to its own manager opens its session with another one.
        let rule = "INPUT -i lo -p tcp --dport 2377 -j REJECT";
        switch.space(1).shell(&format!("iptables -A {rule}"))?;
        managers.nodes[1].restart()?;
        managers.settled()?;
        let (old, forced) = (&managers.nodes[0], &managers.nodes[1]);
        runs_job(old, forced, "before")?;
        switch.space(1).shell(&format!("iptables -D {rule}"))?;

        let in_old_cluster = format!("/nodes/{}", node_id(&forced.engine)?);
        init(forced, "--force-new-cluster")?;
        runs_job(forced, forced, "after")?;
        eventually("the old cluster has lost the node", SOON, || {
            let status = &old.engine.get(&in_old_cluster)?["Status"];
            ensure!(status["State"] == "down", "{status}");
            Ok(())
        })
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn the_daemon_waits_for_its_metrics_and_user_api_addresses() -> Result<()> {
    scenario("late-listeners", |scene| {
        let switch = Switch::new(scene, 1)?;
        let mut options = switch.options(0);
        let flags = ["--metrics-addr=10.98.0.1:9324", "--user-api=10.98.0.1:2376"];
        options.arguments.extend(flags.map(str::to_owned));
        let node = Waxseal::start(scene, "manager", &options)?;
        node.init(&[])?;
        node.finds("metrics_off")?;
        node.finds("user_api_off")?;
        let host = switch.space(0);
        host.shell("ip address add 10.98.0.1/32 dev eth0")?;
        node.clears("metrics_off")?;
        node.clears("user_api_off")?;
        host.shell("curl -fsS -m 9 --noproxy '*' http://10.98.0.1:9324/metrics")?;
        // The daemon responds with a TLS alert, because the cluster has no users.
        host.shell("curl -sS -m 9 --noproxy '*' https://10.98.0.1:2376 || [ $? = 35 ]")?;
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_node_joins_with_its_stable_ipv6_address() -> Result<()> {
    scenario("temporary-ipv6", |scene| {
        let switch = Switch::new(scene, 2)?;
        switch
            .space(0)
            .shell("ip address add fd00:99::1/64 dev eth0 nodad")?;
        let host = switch.space(1);
        host.shell(
            "echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad
             echo 2 >/proc/sys/net/ipv6/conf/eth0/use_tempaddr
             ip address add fd00:99::2/64 dev eth0 nodad mngtmpaddr",
        )?;
        eventually("the kernel prefers a temporary address", SOON, || {
            host.shell("ip route get fd00:99::1 | grep -v 'src fd00:99::2 ' | grep 'src fd00'")
        })?;
        let manager = start_daemon(scene, &switch, 0)?;
        let node = start_daemon(scene, &switch, 1)?;
        init(&manager, "--advertise-addr fd00:99::1")?;
        join(&node, &manager, "worker", "")?;
        super::advertises(&node.engine, "fd00:99::2")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn automatic_subnets_avoid_the_routes_of_all_hosts() -> Result<()> {
    scenario("host-routes", |scene| {
        let switch = Switch::new(scene, 2)?;
        switch.space(0).shell(
            "ip address add 10.0.0.5/23 dev eth0
             ip route add 0.0.0.0/1 via 10.99.0.254
             ip route add blackhole 10.0.3.0/24",
        )?;
        let host = switch.space(1);
        host.shell("ip route add 10.0.4.0/24 via 10.99.0.254 table 52")?;
        let manager = start_daemon(scene, &switch, 0)?;
        let worker = start_daemon(scene, &switch, 1)?;
        let subnet = |name: &str| {
            let network = manager.engine.get(&format!("/networks/{name}"))?;
            anyhow::Ok(network["IPAM"]["Config"][0]["Subnet"].clone())
        };
        let create = |name: &str| {
            manager
                .docker
                .ok(&["network", "create", "-d", "overlay", name])?;
            subnet(name)
        };
        manager.init(&[])?;
        ensure!(eventually("ingress exists", SOON, || subnet("ingress"))? == "10.0.2.0/24");
        ensure!(create("first")? == "10.0.3.0/24");
        join(&worker, &manager, "worker", "")?;
        ensure!(create("second")? == "10.0.5.0/24");
        manager.clears("subnet_overlap")?;

        host.shell("ip route add 10.0.0.0/8 via 10.99.0.254")?;
        let found = manager.finds("subnet_overlap")?;
        ensure!(found.to_string().contains("10.0.0.0/8"), "{found}");
        ensure!(create("third")? == "10.0.6.0/24");
        host.shell("ip route delete 10.0.0.0/8")?;
        manager.clears("subnet_overlap")
    })
}
