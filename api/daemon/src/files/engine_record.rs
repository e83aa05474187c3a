//! Stores the record of this host's Docker Engine in `<data-root>/engine.pb`. It is kept outside
//! the cluster state because the engine stays on the host when the node changes clusters.

use std::{io, path::PathBuf, sync::Arc};

use waxseal_engine::GateStore;
use waxseal_raft_store::{Disk, write_atomically};

const NAME: &str = "engine.pb";

pub(crate) struct EngineRecord {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl EngineRecord {
    pub(crate) fn new(disk: &Arc<dyn Disk>, data_root: &std::path::Path) -> EngineRecord {
        EngineRecord {
            disk: Arc::clone(disk),
            path: data_root.join(NAME),
        }
    }
}

impl GateStore for EngineRecord {
    fn load(&self) -> io::Result<Option<Vec<u8>>> {
        match std::fs::read(&self.path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        write_atomically(&*self.disk, &self.path, bytes)
    }
}
