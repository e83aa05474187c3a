//! Takes over an engine that was a node of its own, with its containers running.
//!
//! The managers send the engine here. It comes with its former certificate, which the gate accepts for
//! this one node. Until its tasks are this node's, the gate holds it; then it renews its certificate, and
//! gets one from the gate.

use std::{fs, io, path::Path, sync::Arc};

use serde_json::Value;
use waxseal_ca::TrustBundle;

use crate::{Gate, context::GateContext};

/// Where an engine finds the gate.
#[derive(Clone, Debug)]
pub struct GateOffer {
    /// The gate's own node id.
    pub gate_id: String,
    /// `host:port`.
    pub gate_addr: String,
    /// The gate's root in PEM.
    pub gate_root: Vec<u8>,
}

impl Gate {
    /// Accepts an engine that has a certificate of the cluster as the node `former_id`. It runs the
    /// containers of `node_id` from now on.
    ///
    /// # Errors
    /// If `roots`, the cluster's in PEM, cannot be used.
    pub fn expect(
        &self,
        former_id: &str,
        node_id: &str,
        roots: &[u8],
    ) -> Result<GateOffer, waxseal_ca::TrustError> {
        let context = &self.context;
        trust(context, roots)?;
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

    /// Waits until that engine is here.
    pub async fn arrived(&self) {
        // The gate keeps the sender.
        let _ = self.context.arrived.subscribe().wait_for(|has| *has).await;
    }
}

/// Also accepts certificates below these roots.
fn trust(context: &GateContext, roots: &[u8]) -> Result<(), waxseal_ca::TrustError> {
    let tls = &context.certificates.tls;
    let own = context.certificates.root_pem().as_bytes();
    let both = [own, roots].concat();
    let bundle = TrustBundle::from_pem(&both, tls.clock().now())?;
    tls.swap_trust(Arc::new(bundle));
    Ok(())
}

impl GateContext {
    /// Trusts what the record says that it has to, at the start.
    pub(crate) fn resume_adoption(&self) {
        let roots = self.former_roots();
        if roots.is_empty() {
            return;
        }
        if let Err(error) = trust(self, &roots) {
            tracing::warn!(%error, "the Docker Engine of this host cannot show its former certificate");
        }
    }

    /// Ends the time in which the former certificate counts: the engine has one of the gate.
    pub(crate) fn finish_adoption(&self) {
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
        tracing::info!("the Docker Engine of this host belongs to this node now");
    }
}

/// Corrects the addresses that an engine reads at its next start: its host has moved, or it was taken over.
/// Then it listened everywhere, also on the gate's own address, and knew another manager.
///
/// # Errors
/// If its file cannot be read or written.
pub(crate) fn correct_addresses(root: &Path, own: &str, gate: &str) -> io::Result<()> {
    let path = root.join("swarm/docker-state.json");
    let former: Value = serde_json::from_slice(&fs::read(&path)?)?;
    let mut state = former.clone();
    let own = match own.contains(':') {
        true => format!("[{own}]:2377"),
        false => format!("{own}:2377"),
    };
    state["RemoteAddr"] = Value::from(gate);
    state["ListenAddr"] = Value::from(own.as_str());
    state["AdvertiseAddr"] = Value::from(own);
    if state == former {
        return Ok(());
    }
    let temporary = path.with_extension("json.waxseal");
    fs::write(&temporary, serde_json::to_vec(&state)?)?;
    fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engines_addresses_are_corrected_and_the_rest_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("swarm/docker-state.json");
        assert!(correct_addresses(dir.path(), "192.0.2.1", "127.0.0.2:237").is_err());
        fs::create_dir(dir.path().join("swarm")).unwrap();
        fs::write(
            &path,
            r#"{"ListenAddr":"0.0.0.0:2377","DataPathPort":4789}"#,
        )
        .unwrap();
        correct_addresses(dir.path(), "192.0.2.1", "127.0.0.2:237").unwrap();
        let state: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!(state["ListenAddr"], "192.0.2.1:2377");
        assert_eq!(state["AdvertiseAddr"], "192.0.2.1:2377");
        assert_eq!(state["RemoteAddr"], "127.0.0.2:237");
        assert_eq!(state["DataPathPort"], 4789);
    }
}
