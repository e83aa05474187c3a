//! Helpers for unit tests.

use std::{io, path::Path, sync::Arc};

use waxseal_ca::SystemClock;

use crate::{
    GateStore, Launcher,
    certificates::{Certificates, new_record},
    context::GateContext,
    docker::DockerSocket,
};

/// Returns the context of a gate that serves node `n` at 192.0.2.1, and saves nothing. The engine's
/// socket is in `dir`.
pub(crate) fn context(dir: &Path) -> GateContext {
    let mut record = new_record([127, 0, 0, 2].into()).unwrap();
    (record.node_id, record.engine_address) = ("n".into(), "192.0.2.1".into());
    let certificates = Certificates::load(&record, Arc::new(SystemClock)).unwrap();
    let docker = DockerSocket::new(&dir.join("docker.sock"));
    GateContext::new(
        record,
        certificates,
        Arc::new(NoStore),
        docker,
        Launcher::new(dir),
    )
}

struct NoStore;

impl GateStore for NoStore {
    fn load(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn save(&self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}
