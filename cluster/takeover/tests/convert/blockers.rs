//! Swarms that can't be imported.

use prost::Message;
use time::Duration;
use waxseal_ca::RootAuthority;
use waxseal_cluster::objects::{
    ContainerSpec, Driver, ExternalCa, Mount, Network, Node, NodeRole, Service, Task, mount,
};
use waxseal_takeover::{
    convert::{Finding, Severity, cancel_role_changes},
    stock::Kind,
};

use super::{Swarm, codes};

#[track_caller]
fn blocks(code: &str, change: impl FnOnce(&mut Swarm)) -> Finding {
    let mut swarm = Swarm::new();
    change(&mut swarm);
    let imported = swarm.import();
    let findings = &imported.findings;
    assert_eq!(codes(findings, Severity::Blocker), [code], "{findings:#?}");
    assert!(imported.state.is_none());
    assert_ne!(findings[0].fix, "");
    findings[0].clone()
}

fn container(service: &mut Service) -> &mut ContainerSpec {
    let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
    task.container.as_mut().unwrap()
}

/// A stopped swarm's services can't be changed, so a blocker would make the import impossible.
#[test]
fn labels_for_variables_are_only_a_notice() {
    let mut swarm = Swarm::new();
    let entry = [&[10, 13][..], b"waxseal.env.A", &[18, 1], b"a"].concat();
    swarm.merge(Kind::Service, &[3, 1, 2], &entry);
    let imported = swarm.import();
    let found = imported
        .findings
        .iter()
        .find(|finding| finding.code == "variables");
    assert!(found.unwrap().problem.contains("will reject"));
    assert!(imported.state.is_some());
}

#[test]
fn an_unusable_ca_blocks_the_import() {
    blocks("root-rotation", |swarm| {
        swarm.merge(Kind::Cluster, &[4, 5], b"")
    });
    blocks("external-ca", |swarm| {
        swarm.merge(Kind::Cluster, &[4, 1], b"")
    });
    let external = ExternalCa {
        url: "https://ca.example".into(),
        ..ExternalCa::default()
    };
    let external = external.encode_to_vec();
    blocks("external-ca", |swarm| {
        swarm.merge(Kind::Cluster, &[3, 6, 2], &external);
    });
    blocks("root-unusable", |swarm| {
        swarm.now += Duration::days(21 * 365)
    });
    blocks("root-unusable", |swarm| {
        let other = RootAuthority::generate(swarm.now).unwrap();
        swarm.merge(Kind::Cluster, &[4, 1], other.key_pem().as_bytes());
    });
}

#[test]
fn malformed_tokens_and_keys_block_the_import() {
    let token = format!("SWMTKN-1-{}-{}", "0".repeat(50), "0".repeat(25));
    let found = blocks("join-token", |swarm| {
        swarm.merge(Kind::Cluster, &[4, 4, 1], token.as_bytes());
    });
    assert!(!format!("{found:?}").contains("SWMTKN"));
    blocks("unlock-key", |swarm| {
        swarm.merge(Kind::Cluster, &[3, 8], &[8, 1])
    });
    blocks("network-keys", |swarm| {
        swarm.merge(Kind::Cluster, &[5, 3], b"a")
    });
    blocks("fips", |swarm| swarm.append(Kind::Cluster, &[10 << 3, 1]));
}

#[test]
fn damaged_objects_block_the_import() {
    blocks("damaged-state", |swarm| swarm.append(Kind::Task, &[0xff]));
    blocks("damaged-state", |swarm| {
        drop(swarm.store.take(Kind::Cluster))
    });
    blocks("damaged-state", |swarm| drop(swarm.store.take(Kind::Node)));
    blocks("damaged-state", |swarm| swarm.last_index = u64::MAX);
    blocks("damaged-state", |swarm| {
        swarm.merge(Kind::Service, &[3, 1, 1], b"same");
    });
}

#[test]
fn a_stopped_managers_role_changes_can_be_canceled() {
    let changes: [fn(&mut Node); 2] = [
        |node| node.spec.as_mut().unwrap().desired_role ^= 1,
        |node| node.set_role(NodeRole::Worker),
    ];
    for change in changes {
        let mut swarm = Swarm::new();
        swarm.edit(Kind::Node, change);
        assert!(swarm.import().state.is_none());
        cancel_role_changes(&mut swarm.store, std::slice::from_ref(&swarm.own));
        let imported = swarm.import();
        assert!(imported.state.is_some(), "{:#?}", imported.findings);
    }
}

#[test]
fn unsupported_nodes_block_the_import() {
    blocks("role-change", |swarm| {
        swarm.edit(Kind::Node, |node: &mut Node| {
            let spec = node.spec.as_mut().unwrap();
            spec.set_desired_role(NodeRole::Worker);
        });
    });
    blocks("engine-version", |swarm| {
        swarm.merge(Kind::Node, &[4, 4, 1], b"19.03.15");
    });
    blocks("windows", |swarm| {
        swarm.merge(Kind::Node, &[4, 2, 2], b"windows")
    });
    blocks("node-certificate", |swarm| {
        let other = Swarm::recorded("20.10-snapshot");
        let mut node = other.all::<Node>(Kind::Node).remove(0);
        node.attachments.clear();
        node.certificate.as_mut().unwrap().certificate = other.certificate;
        swarm.put(Kind::Node, &node.id, &node);
    });
}

#[test]
fn plugins_and_extensions_block_the_import() {
    let found = blocks("secret-driver", |swarm| {
        swarm.merge(Kind::Secret, &[3, 4, 1], b"vault\n");
    });
    assert_eq!(found.object, "secret db-password");
    assert!(found.problem.ends_with("vault?"), "{found:?}");
    blocks("extension", |swarm| swarm.put(Kind::Extension, "id", &()));
    blocks("extension", |swarm| swarm.put(Kind::Resource, "id", &()));
    let found = blocks("cluster-volume", |swarm| {
        swarm.put(Kind::Volume, "id", &());
        swarm.merge(Kind::Volume, &[3, 1, 1], b"data");
    });
    assert_eq!(found.object, "volume data");
    blocks("cluster-volume", |swarm| {
        swarm.edit_web(|web| {
            container(web).mounts.push(Mount {
                r#type: mount::Type::Cluster.into(),
                ..Mount::default()
            });
        });
    });
    blocks("service-runtime", |swarm| {
        swarm.edit(Kind::Service, |service: &mut Service| {
            service.spec.as_mut().unwrap().task = None
        });
        swarm.merge(Kind::Service, &[3, 2, 10, 1], b"plugin");
    });
}

#[test]
fn an_image_named_host_blocks_the_import() {
    blocks("host-image", |swarm| {
        swarm.edit_web(|web| container(web).image = "host:latest".into());
    });
}

#[test]
fn a_running_task_that_cannot_be_sent_blocks_the_import() {
    blocks("task-invalid", |swarm| {
        swarm.edit_web_tasks(|task| {
            task.networks[0].addresses[0] = format!("192.0.2.{}/24", task.slot)
        });
    });
}

#[test]
fn an_unknown_setting_is_named() {
    let found = blocks("unknown-field", |swarm| {
        swarm.merge(Kind::Service, &[3, 2, 1, 77], b"new");
    });
    assert_eq!(found.object, "service agent");
    let expected = "Waxseal can't store protobuf field 77 of Spec.TaskTemplate.ContainerSpec";
    assert_eq!(found.problem, expected);
}

#[test]
fn unsupported_networks_block_the_import() {
    let network = |code, change: fn(&mut Network)| blocks(code, |swarm| swarm.edit_backend(change));
    fn driver(name: &str) -> Option<Driver> {
        Some(Driver {
            name: name.into(),
            ..Driver::default()
        })
    }
    network("ipv6-overlay", |network| {
        network.spec.as_mut().unwrap().ipv6_enabled = true;
    });
    network("ipam-driver", |network| {
        network.ipam.as_mut().unwrap().driver = driver("infoblox");
    });
    network("network-driver", |network| {
        network.driver_state = driver("weave")
    });
    network("network-unallocated", |network| network.driver_state = None);
    blocks("network-incomplete", |swarm| {
        drop(swarm.store.take(Kind::Task));
        swarm.edit_backend(|network| network.driver_state = driver("overlay"));
    });
}

#[test]
fn address_conflicts_block_the_import() {
    blocks("address-conflict", |swarm| {
        let mut first = None;
        swarm.edit_web_tasks(|task: &mut Task| {
            task.networks = first.get_or_insert(task.networks.clone()).clone();
        });
    });
    let found = blocks("address-conflict", |swarm| {
        swarm.edit_backend(|network| {
            let options = &mut network.driver_state.as_mut().unwrap().options;
            options
                .values_mut()
                .for_each(|value| *value = "4096".into());
        });
    });
    assert!(found.problem.contains("VXLAN ID 4096"), "{found:?}");
    let found = blocks("address-conflict", |swarm| {
        drop(swarm.store.take(Kind::Task));
        swarm.edit_backend(|network| {
            network.ipam.as_mut().unwrap().configs[0].subnet = "10.0.0.0/8".into()
        });
    });
    assert!(found.problem.contains("overlaps"), "{found:?}");
}
