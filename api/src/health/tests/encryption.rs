//! Tests that a network that wouldn't be encrypted is rejected, or reported if it already exists.

use serde_json::json;
use waxseal_api_types::WarningCode as Code;

use super::World;
use crate::testing::Client;

/// Sets the data path port, and the engine versions of the worker and the manager.
fn install(world: &World, port: u32, versions: [&str; 2]) {
    world.cluster.edit(|snapshot| {
        snapshot.cluster.as_mut().unwrap().data_path_port = port;
        for node in &mut snapshot.nodes {
            let version = versions[usize::from(node.id != world.worker)];
            let description = node.description.get_or_insert_default();
            let engine = description.engine.get_or_insert_default();
            engine.plugins.clear();
            version.clone_into(&mut engine.engine_version);
        }
    });
}

#[tokio::test]
async fn a_network_that_would_send_cleartext_is_rejected_and_later_faults_are_found() {
    let world = World::new().await;
    let client = Client::of(&world.cluster);
    let body = json!({"Name": "safe", "Driver": "overlay", "Options": {"encrypted": ""}});
    install(&world, 7789, ["20.10.24", "28.5.2"]);
    let rejected = client.post("/networks/create", &body).await;
    assert_eq!(rejected.status, 400, "{}", rejected.text);
    install(&world, 7789, ["24.0.3", "28.5.2"]);
    let typo = json!({"Name": "typo", "Driver": "overlay", "Options": {"encryption": "true"}});
    assert_eq!(client.post("/networks/create", &typo).await.status, 400);
    assert_eq!(client.post("/networks/create", &body).await.status, 201);

    let codes = [
        Code::NetworkEncryptionUnsupported,
        Code::NetworkEncryptionIncompatible,
    ];
    install(&world, 7789, ["20.10.24", "28.5.2"]);
    let found = world.find(codes[0]).unwrap();
    assert!(rejected.text.contains(&found.fix), "{}", rejected.text);
    install(&world, 7789, ["28.2.2", "28.5.2"]);
    assert_eq!(codes.map(|code| world.find(code).is_some()), [false, true]);
    install(&world, 7789, ["28.5.2", "28.5.2"]);
    assert_eq!(codes.map(|code| world.find(code).is_some()), [false, false]);
}
