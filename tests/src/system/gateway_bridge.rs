//! Removes the bridge that an engine in a swarm creates on its host and leaves behind.

use std::{fs::File, path::Path, process::Command};

use anyhow::{Context, Result};

const NAME: &str = "docker_gwbridge";
/// Locked by every user of the bridge, in any test process. The file is empty if the bridge existed
/// before its first user, which means that the bridge doesn't belong to the tests.
const LOCK: &str = "/run/waxseal-tests-bridge.lock";

/// One engine's use of the bridge in this machine's network. The last user removes the bridge.
#[derive(Debug)]
pub(crate) struct GatewayBridge(File);

impl GatewayBridge {
    pub(crate) fn share() -> Result<GatewayBridge> {
        let file = File::options().create(true).append(true).open(LOCK);
        let file = file.with_context(|| format!("open {LOCK}"))?;
        if file.try_lock().is_ok() {
            let exists = Path::new("/sys/class/net").join(NAME).exists();
            file.set_len(u64::from(!exists))?;
        }
        file.lock_shared()?;
        Ok(GatewayBridge(file))
    }
}

impl Drop for GatewayBridge {
    fn drop(&mut self) {
        let is_last = self.0.try_lock().is_ok();
        if is_last && self.0.metadata().is_ok_and(|file| file.len() > 0) {
            let _ = Command::new("ip").args(["link", "delete", NAME]).output();
        }
    }
}
