//! Completes a takeover on a running member, by helping this host's engine reach the gate.

use std::time::Duration;

use tokio::task::block_in_place;
use waxseal_ca::{CertificateExpiry, NodeKey, Role};
use waxseal_engine::Gate;
use waxseal_manager::Manager;

use super::{
    docker::{StockApi, StockFiles},
    offer::{authority, certify_engine},
    progress::Progress,
};
use crate::{context::DaemonContext, error::AnyError};

/// The node ID under which the engine knows this host's manager. If the engine saw its own ID, it
/// would conclude that there are no other managers, and create an empty swarm.
const OWN_MANAGER: &str = "waxseal";

/// Makes sure that the engine starts as a worker and finds a manager, if it restarts before it has
/// reached the gate.
///
/// Normally, the managers redirect the engine within seconds, and it never reads these files. If
/// that takes more than 30 s, its swarm component restarts. It can't start as a manager anymore.
pub(super) async fn assist(
    context: &DaemonContext,
    gate: &Gate,
    manager: &Manager,
    progress: &Progress,
) -> Result<(), AnyError> {
    let (files, now) = (StockFiles::new(&progress.engine_dir), context.clock.now());
    let (identity, cluster_id) = (files.identity()?, context.storage.node_file()?.cluster_id);
    let is_unusable =
        identity.role == Role::Manager || identity.not_after < now || files.has_log_key()?;
    let is_in_cluster = identity.cluster_id == cluster_id;
    let engine_move = manager.read(|state| state.node(&progress.node_id)?.engine_move.clone());
    if let Some(to) =
        engine_move.filter(|moving| is_in_cluster && !files.knows_manager(&moving.gate_addr))
    {
        // The engine may know only a host that was lost. Its swarm component keeps restarting as
        // long as it has a manager certificate, so replace the addresses first. The gate is listed
        // too, in case the engine has just been redirected.
        let own = (OWN_MANAGER, manager.advertise_addr());
        block_in_place(|| files.replace_managers([own, (&to.gate_id, &to.gate_addr)]))?;
    } else if is_in_cluster && is_unusable {
        let authority = manager.read(|state| authority(state, now))?;
        let key = NodeKey::generate()?;
        let subject = (&*cluster_id, &*progress.node_id, Role::Worker);
        // The engine replaces this certificate as soon as it reaches the gate.
        let expiry = CertificateExpiry::new(Duration::from_hours(24))?;
        let chain = certify_engine(&authority, subject, key.csr_pem()?.as_bytes(), expiry, now)?;
        // A connected engine is about to replace these files itself.
        if !gate.status().borrow().connected {
            block_in_place(|| files.replace_identity(&key.pkcs8_pem(), &chain))?;
        }
    }
    let swarm = StockApi::new(gate).info().await?.swarm;
    let cause = match swarm.local_node_state.as_str() {
        "error" => &swarm.error,
        "locked" => "it is locked",
        _ => return Ok(()),
    };
    Err(format!(
        "this host's Docker Engine can't start its swarm component: {cause}. If this lasts for more \
         than a minute, restart the engine, which also restarts its containers"
    )
    .into())
}
