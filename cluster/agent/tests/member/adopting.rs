//! Tests how the agent adopts the Docker Engine on its host.

use std::{io, sync::Arc};

use waxseal_cluster::objects::{IssuanceState, Node};
use waxseal_engine::{Gate, GateConfig, GateStore};

use crate::{
    host::Host,
    manager::{Manager, node_in},
};

struct NoStore;

impl GateStore for NoStore {
    fn load(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn save(&self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
#[ignore = "needs root; run tests/run"]
async fn an_engine_that_has_already_moved_is_taken_without_an_offer() {
    let (manager, host) = (Manager::start().await, Host::default());
    let dir = tempfile::tempdir().unwrap();
    let config = GateConfig {
        clock: manager.clock.clone(),
        store: Arc::new(NoStore),
        docker: dir.path().join("docker.sock"),
        exec_root: dir.path().to_owned(),
        allow_tls12: false,
    };
    let gate = Arc::new(Gate::start(config).unwrap());
    // With no previous root certificates, the gate considers the engine already adopted.
    gate.expect("node", "node", &[]).unwrap();
    assert!(gate.has_adopted("node"));
    host.with(|kept| kept.gate = Some(Arc::clone(&gate)));
    let node = Node {
        takes_engine: "node".into(),
        ..node_in(IssuanceState::Issued)
    };
    manager.with(|behavior| behavior.node = Some(node));
    let _agent = host.agent(&manager);
    let first_call = manager.wait_for(|behavior| behavior.adoption_calls.first().copied());
    assert_eq!(first_call.await, "take");
    assert!(!gate.is_engine_moving());
}
