//! Connects this host's engine to another engine when it tries to gossip with the gate's address.
//!
//! Gossip doesn't use TLS, so the engine can't present its certificate here. Instead, the gate
//! accepts connections only from root, and a connection that sends nothing doesn't delay others.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};
use tonic::{Code, Status};
use waxseal_wire::{GOSSIP_PORT, connect_engine, introduce, waxseal::OtherEnginesRequest};

use crate::{context::GateContext, record::GateRecord, services::local_peer};

/// Interval between attempts to listen while another process is using the port.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between attempts to find another engine.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The engine's timeout for a gossip exchange, minus some time for the exchange itself.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum number of concurrent connections. The engine needs only one.
const MAX_CONNECTIONS: usize = 16;
/// Interval between checks of other engines. One is reported after it fails two checks in a row.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval while an engine is reported, so that the finding clears soon after a fix.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The UID that Docker Engine runs as in swarm mode.
const ROOT: u32 = 0;

/// Accepts the engine's gossip connections and forwards them to another engine. Never returns.
///
/// The port is open only while the engine is behind the gate. In a stock swarm, the engine listens
/// on all addresses, and its overlay networks would fail if it restarted while the port was taken.
pub(crate) async fn introduce_engine(context: Arc<GateContext>) {
    let mut is_behind = context.is_behind.subscribe();
    // Waiting can't fail because the gate holds the sender.
    while is_behind.wait_for(|is| *is).await.is_ok() {
        tokio::select! {
            () = listen(Arc::clone(&context)) => {}
            _ = is_behind.wait_for(|is| !*is) => {}
        }
    }
}

/// Checks that this host's container traffic leaves from the right address, and that the host can
/// reach the engines that don't advertise their nodes' addresses. Such an engine's own manager can
/// reach it even if no other host can. Never returns.
pub(crate) async fn check_peers(context: Arc<GateContext>) {
    let mut suspects = Vec::new();
    loop {
        let is_reported = !context.status.borrow().unreachable.is_empty();
        sleep(if is_reported {
            RECHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        })
        .await;
        let (mut failed, mut source) = (Vec::new(), None);
        let manager = context.manager.borrow().clone();
        if let Some(manager) = manager.filter(|_| *context.is_behind.borrow())
            && let Ok(others) = manager.engines().others(OtherEnginesRequest {}).await
        {
            let others = others.into_inner();
            source = other_source(&context, &others.addresses);
            for other in others.mismatched {
                if connect_engine(other.engine.parse()).await.is_none() {
                    failed.push(other);
                }
            }
        }
        let mut unreachable = failed.clone();
        unreachable.retain(|other| suspects.contains(other));
        suspects = failed;
        context.status.send_if_modified(|status| {
            let is_new = status.unreachable != unreachable || status.other_source != source;
            (status.unreachable, status.other_source) = (unreachable, source);
            is_new
        });
    }
}

/// Returns the address that packets to another engine leave from, unless this engine advertises it.
/// The kernel drops overlay packets from any other address. With NAT or a data path address, the
/// addresses that the other engine sees aren't known here.
fn other_source(context: &GateContext, others: &[String]) -> Option<IpAddr> {
    let own = context.read_record(GateRecord::addresses)?;
    let other = others.first()?.parse().ok()?;
    let source = waxseal_net::source_address(SocketAddr::new(other, GOSSIP_PORT))?;
    (own.listen == own.advertise && own.data_path.is_none() && source != own.advertise)
        .then_some(source)
}

async fn listen(context: Arc<GateContext>) {
    let mut was_busy = false;
    let listener = loop {
        match TcpListener::bind((context.address(), GOSSIP_PORT)).await {
            Ok(listener) => break listener,
            Err(error) => {
                if !was_busy {
                    tracing::warn!(address = %context.address(), port = GOSSIP_PORT, %error,
                        "the gossip port is in use. This is expected if this host's Docker Engine \
                         hasn't restarted since it was adopted or taken over; otherwise, its \
                         overlay networks will not work until the port is free");
                }
                was_busy = true;
                sleep(BUSY_INTERVAL).await;
            }
        }
    };
    let mut exchanges = JoinSet::new();
    loop {
        let Ok((engine, _)) = listener.accept().await else {
            // This may be temporary, such as too many open files.
            sleep(BUSY_INTERVAL).await;
            continue;
        };
        while exchanges.try_join_next().is_some() {}
        if exchanges.len() >= MAX_CONNECTIONS || !is_from_root(&engine).await {
            continue;
        }
        let context = Arc::clone(&context);
        exchanges.spawn(async move {
            if let Err(error) = exchange(&context, engine).await {
                tracing::debug!(%error, "failed to introduce the Docker Engine to another engine");
            }
        });
    }
}

async fn is_from_root(connection: &TcpStream) -> bool {
    let uid = local_peer::uid(connection).await.inspect_err(|error| {
        tracing::warn!(%error, "can't check who connected to the gossip port, so overlay networks may not reach other hosts");
    });
    matches!(uid, Ok(Some(ROOT)))
}

async fn exchange(
    context: &GateContext,
    engine: TcpStream,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    // Keep trying, since the other engine may still be starting and ours retries only after a
    // minute.
    let end = Instant::now() + EXCHANGE_TIMEOUT;
    // The engine sends the first message.
    if timeout_at(end, engine.peek(&mut [0])).await?? == 0 {
        return Err("the client sent nothing".into());
    }
    // A lone engine must not wait. It doesn't set up its ingress network until the exchange ends,
    // and if it stops before then, it leaves that network's VXLAN interface behind.
    while let Some(others) = other_engine_addresses(context).await? {
        if let Some(other) = connect_engine(others).await {
            return Ok(introduce(engine, other).await?);
        }
        if Instant::now() + RETRY_INTERVAL > end {
            return Err("no other engine is responding yet".into());
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Fetches the addresses of other engines from a manager. Returns `None` if there are none.
async fn other_engine_addresses(context: &GateContext) -> Result<Option<Vec<IpAddr>>, Status> {
    let manager = context.manager.borrow().clone();
    let Some(manager) = manager else {
        return Ok(Some(Vec::new()));
    };
    let others = match manager.engines().others(OtherEnginesRequest {}).await {
        // Docker's managers don't offer this call, but each of them is an engine.
        Err(status) if status.code() == Code::Unimplemented => {
            return Ok(Some(context.cluster.borrow().managers.clone()));
        }
        others => others?.into_inner(),
    };
    let addresses = others.addresses.iter().filter_map(|addr| addr.parse().ok());
    Ok((!others.is_alone).then(|| addresses.collect()))
}
