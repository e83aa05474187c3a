//! Tests a manager that was offline while a worker was promoted.

use waxseal_cluster::{
    FEATURE_LEVEL, feature_level_plugin,
    objects::{
        CreateNode, EngineDescription, Node, NodeDescription, NodeRole, PluginDescription,
        UpdateNode, command::Op,
    },
    plan::{PLUGIN_HOST, PLUGIN_TYPE},
    version_of,
};
use waxseal_manager::{JoinCluster, Start, component};

use crate::{
    group::{Group, Site},
    support::{DEADLINE, node, wait_until},
};

const LAGGING: usize = 2;
const PROMOTED: usize = 3;

fn promotable_worker(id: &str) -> Node {
    let names = [PLUGIN_HOST.to_owned(), feature_level_plugin(FEATURE_LEVEL)];
    let plugins = names.map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.into(),
        name,
    });
    let description = NodeDescription {
        engine: Some(EngineDescription {
            plugins: plugins.into(),
            ..EngineDescription::default()
        }),
        ..NodeDescription::default()
    };
    Node {
        description: Some(description.into()),
        ..node(id, NodeRole::Worker)
    }
}

/// Returns a group and its previous leader. `PROMOTED` has replaced one of three managers and is now
/// the leader. `LAGGING` is offline, and its state lists `PROMOTED` as a worker.
async fn group_after_a_missed_promotion() -> (Group, usize) {
    let mut group = Group::of(3).await;
    let site = Site::new(4);
    let id = site.node_id.clone();
    let create = Op::CreateNode(Box::new(CreateNode {
        node: Some(promotable_worker(&id)),
    }));
    let leader = group.sites[group.leader().await].manager();
    leader.propose(component("test"), create).await.unwrap();
    // A restarted manager applies only the entries that it knows to be committed.
    for secret in ["one", "two"] {
        group.write(secret).await;
        group.all_have(&[secret.into()]).await;
    }
    let lagging = group.sites[LAGGING].manager.take().unwrap();
    lagging.shutdown(DEADLINE).await;

    let leader = &group.sites[group.leader().await];
    let manager = leader.manager();
    let record = || manager.read(|state| state.node(&id).unwrap().clone());
    let promote = Op::UpdateNode(UpdateNode {
        node_id: id.clone(),
        expected_version: version_of(record().meta.as_ref()),
        spec: node(&id, NodeRole::Manager).spec,
        ..UpdateNode::default()
    });
    manager.propose(component("test"), promote).await.unwrap();
    wait_until(|| record().role() == NodeRole::Manager).await;
    let join = Start::Join(JoinCluster::new(vec![leader.addr()]));
    group.sites.push(site);
    group.start(PROMOTED, join).await.unwrap();
    let successor = Some(group.sites[PROMOTED].raft_id);
    let previous_leader = group.leader().await;
    let leader = group.sites[previous_leader].manager();
    let replaced = group.sites[1 - previous_leader].raft_id;
    leader.raft.remove_member(replaced).await.unwrap();
    leader.raft.transfer_leadership(successor).await.unwrap();
    assert_eq!(group.leader().await, PROMOTED);
    (group, previous_leader)
}

async fn assert_catches_up(group: Group) {
    group.write("after").await;
    let lagging = group.sites[LAGGING].manager();
    wait_until(|| lagging.read(|state| state.secret("after").is_some())).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_follows_a_leader_whose_promotion_it_missed() {
    let (mut group, _) = group_after_a_missed_promotion().await;
    group.start(LAGGING, Start::Resume).await.unwrap();
    assert_catches_up(group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_votes_for_a_candidate_whose_promotion_it_missed() {
    let (mut group, previous_leader) = group_after_a_missed_promotion().await;
    // The removed manager stays online, because a restarted manager votes only after it has heard
    // from a quorum of the members in its records.
    for site in [previous_leader, PROMOTED] {
        group.kill(site);
    }
    for site in [LAGGING, PROMOTED] {
        group.start(site, Start::Resume).await.unwrap();
    }
    assert_catches_up(group).await;
}
