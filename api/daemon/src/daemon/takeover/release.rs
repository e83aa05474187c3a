//! Hands this host's engine to the stock swarm, which is the last step of the way back.

use std::{fs, path::Path, sync::Arc, time::Duration};

use prost::Message;
use tokio::{
    io::AsyncWriteExt,
    net::unix::pipe,
    task::block_in_place,
    time::{Instant, sleep},
};
use waxseal_ca::Role;
use waxseal_cluster::{
    State, chain_text, node_certificate_expiry,
    objects::{Node, NodeRole},
};
use waxseal_engine::{Gate, Release, Renewal, write_engine_addresses};
use waxseal_raft_store::write_atomically;
use waxseal_takeover::{
    convert,
    stock::{FirstSnapshot, Kind, RaftMember},
};

use super::{
    activity::Activity,
    check::as_error,
    docker::{StockApi, StockFiles},
    offer::{authority, certify_engine, unlock_key},
    progress::{PendingCopy, Progress, Step, final_state_path, remove_final_state},
};
use crate::{context::DaemonContext, error::AnyError, storage::NodeStorage};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// For this long, a stock manager without a leader isn't reported as a problem.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(45);

/// Prepares the engine's new certificate. For the first stock manager, this also stores the final
/// state, because this node can't start again once the engine has taken the manager port.
pub(super) fn prepare(
    context: &Arc<DaemonContext>,
    activity: &Activity,
    state: &State,
    progress: &Progress,
) -> Result<Renewal, AnyError> {
    let (file, files) = (
        context.storage.node_file()?,
        StockFiles::new(&progress.engine_dir),
    );
    let authority = authority(state, context.clock.now())?;
    let exported = convert::export(state).map_err(|finding| as_error(&finding))?;
    let node = (exported.store.objects(Kind::Node)).find(|(id, _)| *id == file.node_id);
    let node = Node::decode(node.ok_or("this node was removed")?.1)?;
    files.clear_raft()?;
    let is_first = progress.first_id == file.node_id;
    let key = unlock_key(state).filter(|_| is_first);
    let key_bytes = key.as_ref().map(|key| key.expose_bytes().to_vec());
    if is_first {
        let own = RaftMember {
            // Docker's Raft IDs are positive 63-bit numbers.
            raft_id: (getrandom::u64()? >> 1).max(1),
            node_id: file.node_id.clone(),
            addr: file.advertise_addr.clone(),
        };
        let sealed =
            FirstSnapshot::new(&own, exported.index, &exported.store).seal(key.as_ref())?;
        write_atomically(
            &*context.config.disk,
            &final_state_path(&context.storage),
            &sealed,
        )?;
        files.handover().prepare(&own, exported.index)?;
        activity.set_key(key);
    }
    let (role, node_role) = if is_first {
        (Role::Manager, NodeRole::Manager)
    } else {
        (Role::Worker, NodeRole::Worker)
    };
    let (roots, clock) = (authority.trust().pem().to_vec(), Arc::clone(&context.clock));
    let first_addr = progress.first_addr.clone();
    // Docker's first manager keeps this certificate, and can't start once it has expired.
    let expiry = node_certificate_expiry(state.cluster().ok_or("the swarm has no cluster object")?);
    let certify = move |csr: &[u8]| -> Result<String, AnyError> {
        let (listen, advertise) = (&file.listen_addr, &file.advertise_addr);
        write_engine_addresses(files.path(), listen, advertise, &first_addr)?;
        let subject = (&*file.cluster_id, &*file.node_id, role);
        certify_engine(&authority, subject, csr, expiry, clock.now())
    };
    Ok(Renewal {
        roots,
        node,
        role: node_role,
        unlock_key: key_bytes.unwrap_or_default().into(),
        certify: Box::new(move |csr| certify(csr).map_err(|error| chain_text(&*error))),
    })
}

/// Sends the final state to the first stock manager if it is waiting for that.
async fn send_final_state(
    storage: &NodeStorage,
    activity: &Activity,
    progress: &Progress,
) -> Result<(), AnyError> {
    let handover = StockFiles::new(&progress.engine_dir).handover();
    if progress.first_id != progress.node_id || handover.finish()? {
        return Ok(remove_final_state(storage)?);
    }
    let (path, key) = (final_state_path(storage), activity.key());
    let read = || fs::read(&path).map(|sealed| FirstSnapshot::open(&sealed, key.as_ref()));
    let snapshot = block_in_place(read).map_err(|error| format!("{}: {error}", path.display()))?;
    activity.set_locked(snapshot.is_none() && key.is_none());
    let snapshot = snapshot.ok_or_else(|| format!("{} is damaged", path.display()))?;
    if let Some(pipe) = handover.accept()? {
        if let Err(error) = block_in_place(|| handover.encrypt_log(&snapshot, key.as_ref())) {
            tracing::warn!(
                %error,
                "takeover: failed to encrypt Docker's Raft log; the engine will convert it"
            );
        }
        let mut pipe = pipe::Sender::from_file(pipe)?;
        pipe.write_all(snapshot.expose_bytes()).await?;
    }
    Ok(())
}

/// Hands the engine to the stock swarm, and sets this node's state aside. The node must be stopped.
pub(super) async fn release(
    context: &DaemonContext,
    gate: &Gate,
    activity: &Activity,
    mut progress: Progress,
    renewal: Option<Renewal>,
) {
    const TEXT: &str = "making this host's Docker Engine a manager";
    activity.switching(TEXT);
    let began = Instant::now();
    let released = gate.release(Release {
        manager_id: progress.first_id.clone(),
        manager_addr: progress.first_addr.clone(),
        renewal,
    });
    if let Err(error) = released {
        activity.failed(&error);
    }
    loop {
        let done = async {
            send_final_state(&context.storage, activity, &progress).await?;
            let is_done =
                is_stock_manager(&context.storage, &StockApi::new(gate), &progress, began).await?;
            if is_done {
                gate.forget();
                block_in_place(|| set_state_aside(context, &mut progress))?;
            }
            Ok::<_, AnyError>(is_done)
        };
        match done.await {
            Ok(true) => return,
            Ok(false) => activity.switching(TEXT),
            Err(error) => activity.failed(&*error),
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn is_stock_manager(
    storage: &NodeStorage,
    api: &StockApi,
    progress: &Progress,
    began: Instant,
) -> Result<bool, AnyError> {
    let swarm = api.info().await?.swarm;
    match swarm.local_node_state.as_str() {
        "locked" => Err(
            "this host's Docker Engine is locked; run `docker swarm unlock` on the \
                         engine's own socket"
                .into(),
        ),
        "error" => {
            // With each attempt, the engine stores the address at which it first joined. That
            // manager may be gone, so a restart must not use it.
            let (file, engine_dir) = (storage.node_file()?, Path::new(&progress.engine_dir));
            let (listen, advertise) = (&file.listen_addr, &file.advertise_addr);
            write_engine_addresses(engine_dir, listen, advertise, &progress.first_addr)?;
            Err(format!(
                "this host's Docker Engine can't start its manager: {}. If this persists, restart \
                 the engine, which also restarts its containers",
                swarm.error
            )
            .into())
        }
        _ if !swarm.control_available => Ok(false),
        _ => {
            let nodes = match api.nodes().await {
                Err(_) if began.elapsed() < ELECTION_TIMEOUT => return Ok(false),
                nodes => nodes?,
            };
            let own = nodes.iter().find(|node| node.id == progress.node_id);
            Ok(own.is_some_and(|own| own.is_reachable() && own.is_up()))
        }
    }
}

fn set_state_aside(context: &DaemonContext, progress: &mut Progress) -> Result<(), AnyError> {
    if context.storage.root.has_swarm()? {
        PendingCopy::new(&context.storage, &context.storage.root.swarm())?
            .keep(context, "waxseal")?;
    }
    context.storage.root.record_role(None)?;
    context.storage.root.clear_swarm()?;
    Ok(progress.save(&context.storage, Step::Returned)?)
}
