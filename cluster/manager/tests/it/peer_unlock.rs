//! Tests locked managers that prove their machine's identity to the other managers.

use tonic::{Code, Status};
use waxseal_ca::{Clock, NodeKey, Role, node::machine::MachineStatement};
use waxseal_cluster::objects::{
    Cluster, EnrolMachine, MachineRecord, NodeObservation, NodeRole, NodeState, NodeStatus,
    ObserveNodes, PeerUnlockPolicy, SetPeerUnlock, UnlockKeyRecord, UpdateCluster, command::Op,
};
use waxseal_manager::{Manager, component};
use waxseal_wire::{ManagerChannel, waxseal::UnlockMachineRequest};

use crate::support::{CLUSTER, DEADLINE, World, add_node, open_session};

const NODE: &str = "m2";
const SECRET: [u8; 32] = [9; 32];
const HARDWARE: [u8; 32] = [4; 32];

async fn propose(manager: &Manager, op: Op) {
    manager.propose(component("test"), op).await.unwrap();
}

/// Creates a cluster with autolock whose second manager is down, and returns that manager's machine
/// key. The manager can be unlocked twice a day.
async fn locked_world() -> (World, Manager, NodeKey) {
    let world = World::new();
    let manager = world.found().await;
    let mut cluster: Cluster = manager.read(|state| (**state.cluster().unwrap()).clone());
    cluster.unlock_key = Some(UnlockKeyRecord {
        key: vec![7; 32],
        epoch: 1,
    });
    let update = UpdateCluster {
        cluster: Some(cluster),
        expected_version: 0,
    };
    propose(&manager, Op::UpdateCluster(Box::new(update))).await;
    let policy = PeerUnlockPolicy {
        max_absence: Some(prost_types::Duration {
            seconds: 3600,
            nanos: 0,
        }),
        per_day: 2,
        cidrs: vec!["127.0.0.0/8".into()],
    };
    let policy = Some(policy);
    propose(&manager, Op::SetPeerUnlock(SetPeerUnlock { policy })).await;
    add_node(&manager, NODE, NodeRole::Manager).await;
    let key = NodeKey::generate().unwrap();
    let machine = MachineRecord {
        public_key: key.spki_der().to_vec(),
        secret: SECRET.to_vec(),
        hardware: HARDWARE.to_vec(),
        ..MachineRecord::default()
    };
    let enrol = EnrolMachine {
        node_id: NODE.into(),
        machine: Some(machine),
        key_epoch: 1,
    };
    propose(&manager, Op::EnrolMachine(enrol)).await;
    let down = NodeObservation {
        node_id: NODE.into(),
        status: Some(NodeStatus {
            state: NodeState::Down.into(),
            ..NodeStatus::default()
        }),
        ..NodeObservation::default()
    };
    let nodes = vec![down];
    propose(&manager, Op::ObserveNodes(ObserveNodes { nodes })).await;
    (world, manager, key)
}

/// Builds a request whose proof is bound to a connection.
fn request(world: &World, bound_to: &ManagerChannel, key: &NodeKey) -> UnlockMachineRequest {
    let unix_seconds = world.clock.now().unix_timestamp();
    let statement = MachineStatement {
        binding: bound_to.binding().unwrap(),
        cluster_id: CLUSTER,
        node_id: NODE,
        hardware: &HARDWARE,
        unix_seconds,
    };
    UnlockMachineRequest {
        node_id: NODE.into(),
        hardware: HARDWARE.to_vec(),
        unix_seconds,
        signature: statement.sign(key).unwrap(),
    }
}

async fn send(channel: &ManagerChannel, request: UnlockMachineRequest) -> Result<Vec<u8>, Status> {
    let response = channel.machines().unlock(request).await?;
    Ok(response.into_inner().secret)
}

#[tokio::test]
async fn a_replayed_or_stolen_proof_is_refused() {
    let (world, manager, key) = locked_world().await;
    let (its, another) = (world.joiner(&manager).await, world.joiner(&manager).await);
    let proof = request(&world, &its, &key);
    let replayed = send(&another, proof.clone()).await.unwrap_err();
    assert_eq!(replayed.code(), Code::PermissionDenied, "{replayed}");
    let moved = UnlockMachineRequest {
        hardware: Vec::new(),
        ..proof.clone()
    };
    let moved = send(&its, moved).await.unwrap_err();
    assert!(moved.message().contains("hardware differs"), "{moved}");
    let stranger = NodeKey::generate().unwrap();
    assert!(send(&its, request(&world, &its, &stranger)).await.is_err());
    assert_eq!(send(&its, proof).await.unwrap(), SECRET);
    world.clock.advance(time::Duration::minutes(1));
    assert_eq!(
        send(&another, request(&world, &another, &key))
            .await
            .unwrap(),
        SECRET
    );
    let often = send(&its, request(&world, &its, &key)).await.unwrap_err();
    assert!(often.message().contains("unlocks per day (2)"), "{often}");
    manager.shutdown(DEADLINE).await;
}

#[tokio::test]
async fn a_copy_gets_nothing_while_its_manager_runs() {
    let (world, manager, key) = locked_world().await;
    let member = world
        .dial(&manager, world.credentials(NODE, Role::Manager))
        .await;
    let session = open_session(&member).await.unwrap();
    let copy = world.joiner(&manager).await;
    let refused = send(&copy, request(&world, &copy, &key)).await.unwrap_err();
    assert_eq!(refused.code(), Code::AlreadyExists, "{refused}");
    drop(session);
    manager.shutdown(DEADLINE).await;
}
