//! Inspects a running stock swarm and this host, without changing either.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use futures::future::join_all;
use time::{Duration, OffsetDateTime};
use tokio::{net::TcpStream, task::block_in_place, time::timeout};
use waxseal_api::takeover_plan;
use waxseal_api_types::{docker, takeover::TakeoverPlan};
use waxseal_cluster::{State, chain_text, date_time, node_name};
use waxseal_engine::Gate;
use waxseal_manager::PageCipher;
use waxseal_takeover::{
    convert::{self, Counts, Finding, Imported, Severity},
    stock::StockState,
    take_offers,
};

use super::{
    docker::{StockApi, StockFiles},
    offer::addresses,
    status::stock_nodes,
};
use crate::{context::DaemonContext, error::AnyError};

/// How far this host's clock may be behind the stock leader's.
const MAX_CLOCK_LAG: Duration = Duration::minutes(1);
/// How far a node's clock may be ahead of the stock leader's before it is reported.
const MAX_CLOCK_LEAD: Duration = Duration::minutes(5);
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

pub(super) fn blocker(code: &'static str, object: &str, problem: String, fix: &str) -> Finding {
    Finding {
        severity: Severity::Blocker,
        code,
        object: object.to_owned(),
        problem,
        fix: fix.to_owned(),
    }
}

/// Converts a stock swarm. Also returns the daemons' encoded offers by node ID.
pub(super) fn import(
    mut stock: StockState,
    now: OffsetDateTime,
) -> Result<(Imported, BTreeMap<String, Vec<u8>>), AnyError> {
    let offers = take_offers(&mut stock.store);
    let cipher = Arc::new(PageCipher::new()?);
    Ok((convert::import(stock, cipher, now), offers))
}

/// Returns the converted state, or the first blocker as an error.
pub(super) fn unblocked(imported: Imported) -> Result<State, AnyError> {
    refuse_blockers(&imported.findings)?;
    Ok(imported.state.ok_or("the swarm can't be converted")?)
}

pub(super) fn refuse_blockers(findings: &[Finding]) -> Result<(), AnyError> {
    let blocker = findings
        .iter()
        .find(|finding| finding.severity == Severity::Blocker);
    blocker.map_or(Ok(()), |finding| Err(as_error(finding)))
}

pub(super) fn as_error(finding: &Finding) -> AnyError {
    let (object, problem, fix) = (&finding.object, &finding.problem, &finding.fix);
    let separator = if object.is_empty() { "" } else { ": " };
    format!("{object}{separator}{problem}; {fix}").into()
}

/// The stock manager on this host.
pub(super) struct LocalStock {
    pub(super) node_id: String,
    pub(super) files: StockFiles,
}

/// Checks that this host's engine is a working stock manager.
pub(super) async fn local_stock(api: &StockApi) -> Result<LocalStock, Box<Finding>> {
    let blocked = |problem, fix| Box::new(blocker("engine-state", "", problem, fix));
    let info = api.info().await;
    let info = info.map_err(|error| blocked(chain_text(&*error), "start Docker Engine"))?;
    let (problem, fix) = match info.swarm.local_node_state.as_str() {
        "active" if info.swarm.control_available => {
            return Ok(LocalStock {
                node_id: info.swarm.node_id,
                files: StockFiles::new(Path::new(&info.docker_root_dir).join("swarm")),
            });
        }
        "locked" => ("is locked", "run `docker swarm unlock`"),
        "inactive" | "" => ("isn't in a swarm", "run this command on a manager"),
        "active" => ("is a worker", "run this command on a manager"),
        _ => (
            "can't reach its swarm",
            "run `docker info` to see the cause",
        ),
    };
    Err(blocked(format!("this host's Docker Engine {problem}"), fix))
}

/// Returns what a takeover would do, and the findings that the plan lists.
pub(super) async fn plan(
    context: &DaemonContext,
    gate: &Gate,
) -> Result<(TakeoverPlan, Vec<Finding>), AnyError> {
    let api = StockApi::new(gate);
    let blocked = |it: Finding| (takeover_plan(Counts::default(), vec![it.clone()]), vec![it]);
    let local = match local_stock(&api).await {
        Ok(local) => local,
        Err(finding) => return Ok(blocked(*finding)),
    };
    let nodes = match api.nodes().await {
        Ok(nodes) => nodes,
        Err(error) => {
            let fix = "restore the swarm's quorum";
            return Ok(blocked(blocker(
                "engine-state",
                "",
                chain_text(&*error),
                fix,
            )));
        }
    };
    let key = api.unlock_key().await?;
    let stock = block_in_place(|| local.files.read(key.as_ref()))?;
    let managers = nodes.iter().filter(|node| node.is_manager());
    let managers = join_all(managers.map(|node| check_manager(node, &local.node_id))).await;
    let mut findings: Vec<_> = managers.into_iter().flatten().collect();
    if let Err(error) = addresses(context, &stock) {
        let problem = format!(
            "Waxseal can't use this manager's address: {}",
            chain_text(&*error)
        );
        findings.push(blocker(
            "port",
            "",
            problem,
            "rejoin this manager to the swarm with an IP address as its advertised address",
        ));
    }
    findings.extend(gate.busy_address().map(|address| {
        let problem = format!("Waxseal needs {address}, but another process is using it");
        blocker("port", "", problem, "stop that process")
    }));
    let now = context.clock.now();
    let (imported, offers) = block_in_place(|| import(stock, now))?;
    if let Some(state) = &imported.state {
        findings.extend(check_clocks(state, now));
        findings.extend(check_host(context, state, &local.node_id));
    }
    findings.extend(imported.findings);
    let plan = TakeoverPlan {
        cluster_id: local.files.identity()?.cluster_id,
        autolock: key.is_some(),
        nodes: stock_nodes(&nodes, &local.node_id, Some(&offers)),
        ..takeover_plan(imported.counts, findings.clone())
    };
    Ok((plan, findings))
}

async fn check_manager(node: &docker::Node, own_id: &str) -> Option<Finding> {
    let object = format!("node {}", node.description.hostname);
    let Some(status) = node.manager_status.as_ref().filter(|_| node.is_reachable()) else {
        let fix = match node.manager_status {
            Some(_) => format!(
                "start and unlock it, or run `docker node demote {}`",
                node.id
            ),
            None => format!(
                "wait for its promotion, or run `docker node rm --force {}`",
                node.id
            ),
        };
        let problem = "this manager is unreachable".to_owned();
        return Some(blocker("manager-unreachable", &object, problem, &fix));
    };
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(&status.addr));
    if matches!(connected.await, Ok(Ok(_))) {
        return None;
    }
    if node.id == own_id {
        // After its manager stops, the engine looks for Waxseal at this address.
        let problem = format!(
            "this host can't connect to its own address, {}",
            status.addr
        );
        let fix = "if the address has changed or is behind NAT, forward it on this host with \
                   `iptables -t nat -A OUTPUT -p tcp -d ADDRESS --dport PORT -j DNAT \
                   --to-destination PRIVATE_IP:2377`";
        return Some(blocker("port", &object, problem, fix));
    }
    let problem = format!("this host can't connect to {}", status.addr);
    Some(blocker(
        "port",
        &object,
        problem,
        "open that port between all managers",
    ))
}

/// Compares clocks through task statuses, which have one time from the node and one from the
/// leader. A report can arrive late, so this can only show that a node's clock is ahead.
fn check_clocks(state: &State, now: OffsetDateTime) -> Vec<Finding> {
    let mut findings = Vec::new();
    let cluster = state.cluster().and_then(|cluster| cluster.meta);
    let mut latest = cluster.and_then(|meta| date_time(&meta.updated_at?));
    let fix = "synchronize the clocks, for example with `timedatectl set-ntp true`";
    for node in state.nodes() {
        let times = state.tasks_of_node(&node.id).filter_map(|task| {
            let status = task.status();
            Some((
                date_time(&status.applied_at?)?,
                date_time(&status.timestamp?)?,
            ))
        });
        let Some((applied, reported)) = times.max() else {
            continue;
        };
        latest = latest.max(Some(applied));
        if reported - applied > MAX_CLOCK_LEAD {
            let minutes = (reported - applied).whole_minutes();
            let problem = format!("its clock was {minutes} minutes ahead at its last task report");
            findings.push(Finding {
                severity: Severity::Notice,
                ..blocker("clock", &format!("node {}", node_name(node)), problem, fix)
            });
        }
    }
    if let Some(lag) = latest.map(|at| at - now).filter(|lag| *lag > MAX_CLOCK_LAG) {
        let seconds = lag.whole_seconds();
        let problem = format!("this host's clock is {seconds} s behind the swarm's last change");
        findings.push(blocker("clock", "", problem, fix));
    }
    findings
}

/// Checks that the daemon describes this host as the engine does. Placement depends on that.
fn check_host(context: &DaemonContext, state: &State, node_id: &str) -> Vec<Finding> {
    let node = state.node(node_id);
    let Some(engine) = node.and_then(|node| node.description.as_ref()) else {
        return Vec::new();
    };
    let (facts, mut findings) = (&context.facts, Vec::new());
    let object = format!("node {}", engine.hostname);
    if engine.hostname != facts.hostname() {
        let problem = format!("Waxseal sees the hostname {} instead", facts.hostname());
        let fix = "if you just changed the hostname, wait 20 seconds for Docker to report it";
        findings.push(blocker("hostname", &object, problem, fix));
    }
    let cpus = engine.resources().nano_cpus;
    if facts.nano_cpus < cpus {
        let problem = "Waxseal sees fewer CPUs than Docker, so it may stop tasks that reserve CPUs";
        let fix = "remove the CPU limit from the Waxseal service";
        findings.push(Finding {
            severity: Severity::Notice,
            ..blocker("resources", &object, problem.to_owned(), fix)
        });
    }
    findings
}
