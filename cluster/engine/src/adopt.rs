//! Takes over an engine that was a separate node, without stopping its containers.
//!
//! The managers redirect the engine to the gate. The engine connects with its previous certificate,
//! which the gate accepts for this one node. The gate sends it no updates until its tasks have been
//! reassigned to this node. The engine then gets a new certificate from the gate.

use std::{
    fs::{self, File},
    io::{self, Write},
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};

use serde_json::Value;
use tokio::time::Instant;
use waxseal_ca::TrustBundle;
use waxseal_cluster::objects::NodeDescription;

use crate::{EngineAddresses, Gate, context::GateContext, presence::ARRIVAL_TIMEOUT};

/// The file in an engine's `swarm` directory that has its addresses.
const STATE_FILE: &str = "docker-state.json";

/// The details that an engine needs to connect to the gate.
#[derive(Clone, Debug)]
pub struct GateOffer {
    /// The gate's own node ID.
    pub gate_id: String,
    /// The gate's address as `host:port`.
    pub gate_addr: String,
    /// The gate's root in PEM format.
    pub gate_root: Vec<u8>,
}

impl Gate {
    /// Prepares to accept an engine whose cluster certificate has the node ID `former_id`. From now
    /// on, that engine runs the containers for `node_id`.
    ///
    /// # Errors
    /// Fails if `roots`, the cluster's roots in PEM format, is invalid.
    pub fn expect(
        &self,
        former_id: &str,
        node_id: &str,
        roots: &[u8],
    ) -> Result<GateOffer, waxseal_ca::TrustError> {
        let context = &self.context;
        trust(context, roots)?;
        if context.former_roots().is_empty() {
            // The engine had no reason to connect before now, so give it the full timeout.
            *context.heard.lock() = Instant::now() + ARRIVAL_TIMEOUT;
        }
        context.change_record(|record| {
            former_id.clone_into(&mut record.former_id);
            record.former_roots = roots.to_vec();
            node_id.clone_into(&mut record.node_id);
        });
        let managers = context.managers().into_iter();
        let peer = managers.filter_map(|manager| manager.peer).next();
        let peer = peer.unwrap_or_default();
        Ok(GateOffer {
            gate_id: peer.node_id,
            gate_addr: peer.addr,
            gate_root: context.certificates.root_pem().as_bytes().to_vec(),
        })
    }

    /// Calls [`Gate::expect`], or returns `None` if the engine has already moved here. The move
    /// can't finish between the check and the change.
    ///
    /// # Errors
    /// Fails if `roots`, the cluster's roots in PEM format, is invalid.
    pub fn expect_unless_adopted(
        &self,
        former_id: &str,
        node_id: &str,
        roots: &[u8],
    ) -> Result<Option<GateOffer>, waxseal_ca::TrustError> {
        let _adoption = self.context.adoption.lock();
        if self.has_adopted(former_id) {
            return Ok(None);
        }
        self.expect(former_id, node_id, roots).map(Some)
    }

    /// Returns the advertised and data path addresses of the engine whose node ID is `former_id`.
    ///
    /// # Errors
    /// Fails if this host's engine doesn't respond or is a different node.
    pub async fn addresses_of(
        &self,
        former_id: &str,
    ) -> Result<(IpAddr, Option<IpAddr>), Box<dyn std::error::Error + Send + Sync>> {
        let info = self.context.docker.info().await?;
        if info.swarm.node_id != former_id {
            return Err(format!("this host's Docker Engine is not node {former_id}").into());
        }
        // The engine's API doesn't report this address.
        let state = read_state(&Path::new(&info.docker_root_dir).join("swarm")).unwrap_or_default();
        let data_path = state["DataPathAddr"]
            .as_str()
            .and_then(|it| it.parse().ok());
        Ok((info.swarm.node_addr.parse()?, data_path))
    }

    /// Sets the description of an expected engine, until the engine sends its own. A node that
    /// reported no engine in the meantime would have its tasks stopped.
    pub fn assume_description(&self, description: NodeDescription) {
        self.context.set_description(description);
    }

    /// Returns true while the engine is moving to the gate or away from it.
    pub fn is_engine_moving(&self) -> bool {
        !self.context.former_roots().is_empty()
    }

    /// Returns true if the engine with the node ID `former_id` has moved here and kept that ID.
    ///
    /// A stock manager's engine requests a new certificate 16 seconds after its manager stops. It
    /// can therefore complete its move before the cluster has recorded its arrival.
    pub fn has_adopted(&self, former_id: &str) -> bool {
        self.context.has_engine_as(former_id)
    }

    /// Waits until the expected engine, whose node ID is `former_id`, has connected.
    pub async fn arrived(&self, former_id: &str) {
        let mut arrived = self.context.arrived.subscribe();
        // This can't fail because the gate holds the sender.
        let _ = arrived
            .wait_for(|has| *has || self.has_adopted(former_id))
            .await;
    }
}

/// Trusts these roots in addition to the gate's own root.
pub(crate) fn trust(context: &GateContext, roots: &[u8]) -> Result<(), waxseal_ca::TrustError> {
    let tls = &context.certificates.tls;
    let own = context.certificates.root_pem().as_bytes();
    let both = [own, roots].concat();
    let bundle = TrustBundle::from_pem(&both, tls.clock().now())?;
    tls.swap_trust(Arc::new(bundle));
    Ok(())
}

impl GateContext {
    /// At startup, restores trust in the previous roots if a takeover was in progress.
    pub(crate) fn resume_adoption(&self) {
        let roots = self.former_roots();
        if roots.is_empty() {
            return;
        }
        if let Err(error) = trust(self, &roots) {
            tracing::warn!(%error, "cannot accept the previous certificate of this host's Docker Engine");
        }
    }

    /// Stops accepting the previous certificate, now that the engine has one from the gate.
    pub(crate) fn finish_adoption(&self) {
        let _adoption = self.adoption.lock();
        if self.former_roots().is_empty() {
            return;
        }
        self.change_record(|record| {
            record.former_id.clear();
            record.former_roots.clear();
        });
        let own = self.certificates.root_pem().as_bytes();
        let tls = &self.certificates.tls;
        if let Ok(own) = TrustBundle::from_pem(own, tls.clock().now()) {
            tls.swap_trust(Arc::new(own));
        }
        self.arrived.send_replace(false);
        // Correct the engine's addresses now, in case it restarts soon.
        self.wanted.send_modify(|_| {});
        if !self.node_id().is_empty() {
            tracing::info!("this host's Docker Engine now belongs to this node");
        }
    }
}

/// Updates the addresses that the engine reads at its next start, after a takeover. Until then, the
/// engine listened on all addresses, including the gate's, and used a different manager. The ports
/// stay the same, because the engine uses them if it becomes a manager again.
///
/// # Errors
/// Fails if the engine's state file can't be read or written.
pub(crate) fn correct_addresses(
    root: &Path,
    addresses: &EngineAddresses,
    gate: &str,
) -> io::Result<()> {
    let swarm = root.join("swarm");
    let state = read_state(&swarm)?;
    let port = |key: &str| state[key].as_str()?.rsplit_once(':')?.1.parse().ok();
    let listen = SocketAddr::new(addresses.listen, port("ListenAddr").unwrap_or(2377));
    let advertise = SocketAddr::new(
        addresses.advertise,
        port("AdvertiseAddr").unwrap_or(listen.port()),
    );
    write_engine_addresses(&swarm, &listen.to_string(), &advertise.to_string(), gate)
}

fn read_state(swarm: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&fs::read(swarm.join(STATE_FILE))?)?)
}

/// Sets the addresses that an engine reads from its `swarm` directory at its next start.
///
/// # Errors
/// Fails if the engine's state file can't be read or written.
pub fn write_engine_addresses(
    swarm: &Path,
    listen: &str,
    advertise: &str,
    manager: &str,
) -> io::Result<()> {
    let path = swarm.join(STATE_FILE);
    let former = read_state(swarm)?;
    let mut state = former.clone();
    state["RemoteAddr"] = Value::from(manager);
    state["ListenAddr"] = Value::from(listen);
    state["AdvertiseAddr"] = Value::from(advertise);
    if manager == advertise {
        // The first manager has no swarm to join.
        state["JoinInProgress"] = Value::from(false);
    }
    if state == former {
        return Ok(());
    }
    let mut draft = tempfile::NamedTempFile::new_in(swarm)?;
    let file = draft.as_file_mut();
    file.write_all(&serde_json::to_vec(&state)?)?;
    file.set_permissions(fs::metadata(&path)?.permissions())?;
    file.sync_all()?;
    draft.persist(&path)?;
    File::open(swarm)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn an_engines_addresses_are_corrected_and_the_rest_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("swarm/docker-state.json");
        let addresses = EngineAddresses {
            listen: [192, 0, 2, 1].into(),
            advertise: [198, 51, 100, 1].into(),
            data_path: None,
        };
        let correct = || correct_addresses(dir.path(), &addresses, "127.0.0.2:237");
        assert!(correct().is_err());
        fs::create_dir(dir.path().join("swarm")).unwrap();
        fs::write(
            &path,
            r#"{"ListenAddr":"0.0.0.0:4000","DataPathPort":4789}"#,
        )
        .unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        correct().unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o640
        );
        assert_eq!(fs::read_dir(dir.path().join("swarm")).unwrap().count(), 1);
        let state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(state["ListenAddr"], "192.0.2.1:4000");
        assert_eq!(state["AdvertiseAddr"], "198.51.100.1:4000");
        assert_eq!(state["RemoteAddr"], "127.0.0.2:237");
        assert_eq!(state["DataPathPort"], 4789);
    }
}
