//! Gives the swarm back to Docker's managers.
//!
//! Once every manager's host has confirmed, the state is frozen. One daemon then promotes its
//! engine and gives it that state. The others keep the quorum until that engine leads,
//! and then hand their engines to it as workers, which Docker promotes.

use std::{io, sync::Arc, time::Duration};

use futures::future::join_all;
use time::OffsetDateTime;
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};
use waxseal_api::takeover_plan;
use waxseal_api_types::takeover::TakeoverPlan;
use waxseal_cluster::{
    State, awaits_own_engine,
    backup::has_autolock,
    chain_text, date_time, node_name,
    objects::{Actor, GiveBack, Node, NodeState, actor::Who, command::Op, give_back},
    trust::floor,
};
use waxseal_engine::Gate;
use waxseal_manager::Manager;
use waxseal_takeover::{
    convert::{self, Counts, Finding, Severity},
    stock,
};

use super::{
    activity::Activity,
    check::{blocker, refuse_blockers},
    docker::{Controller, StockFiles, probe},
    offer::unlock_key,
    progress::Progress,
    status::member_nodes,
};
use crate::{
    config::DaemonConfig, context::DaemonContext, error::AnyError, files::keys::Keys,
    member::node_runtime::NodeRuntime, storage::NodeStorage,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// This is well below the 30 s after which Docker's first manager marks a silent node as down.
const JOIN_ADDRESS_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the plan for giving the swarm back to Docker, and the findings that the plan lists.
pub(super) async fn plan(
    context: &DaemonContext,
    state: &State,
    node_id: &str,
) -> Result<(TakeoverPlan, Vec<Finding>), AnyError> {
    let cluster = state.cluster().ok_or("the swarm has no cluster object")?;
    let progress = Progress::read(&context.storage)?.filter(|progress| progress.node_id == node_id);
    let copy = progress
        .as_ref()
        .and_then(|progress| progress.copy_path(&context.storage));
    let taken_at = state
        .takeover()
        .and_then(|takeover| date_time(&takeover.at?));
    let mut findings = block_in_place(|| convert::check_export(state, context.clock.now()));
    if let Some(progress) = &progress {
        findings.extend(check_join_address(context, progress, taken_at).await?);
    }
    findings.extend(check_listeners(&context.config));
    let mut changes = Vec::new();
    if let Some(copy) = copy {
        let key = unlock_key(state);
        let read = || stock::read(&copy, key.as_ref()).or_else(|_| stock::read(&copy, None));
        match block_in_place(|| read().map(|before| convert::changes(&before.store, state))) {
            Ok(found) => changes = found,
            Err(error) => findings.push(Finding {
                severity: Severity::Notice,
                code: "changes-unknown",
                object: String::new(),
                problem: format!(
                    "the changes since the takeover will be carried over, but can't be listed: {}",
                    chain_text(&error)
                ),
                fix: String::new(),
            }),
        }
    } else {
        let problem = "this manager wasn't taken over with `waxseal takeover run`".to_owned();
        let fix = "if you added this manager later, demote it. After `waxseal takeover import` or \
                   `waxseal backup restore`, this command can't give the swarm back";
        findings.push(blocker("not-taken-live", "", problem, fix));
    }
    for node in state.unconfirmed_managers().filter(|it| it.id != node_id) {
        if node.meta().created_at.as_ref().and_then(date_time) > taken_at {
            let object = format!("node {}", node_name(node));
            let problem = "this manager was added after the takeover".to_owned();
            let fix = format!("run `waxseal node demote {}`", node.id);
            findings.push(blocker("not-taken-live", &object, problem, &fix));
        }
    }
    if state.nodes().any(|node| awaits_own_engine(node)) {
        let (problem, fix) = ("the takeover isn't complete", "run `waxseal takeover run`");
        findings.push(blocker("takeover-incomplete", "", problem.to_owned(), fix));
    }
    let counts = Counts {
        nodes: state.nodes().count(),
        services: state.services().count(),
        tasks: state.tasks().count(),
        networks: state.networks().count(),
        secrets: state.secrets().count(),
        configs: state.configs().count(),
    };
    let plan = TakeoverPlan {
        cluster_id: cluster.id.clone(),
        autolock: has_autolock(cluster),
        nodes: member_nodes(state, node_id, true),
        changes,
        ..takeover_plan(counts, findings.clone())
    };
    Ok((plan, findings))
}

/// Lists where this host's daemon serves the swarm, other than on its main sockets.
fn check_listeners(config: &DaemonConfig) -> Vec<Finding> {
    let config = &config;
    let sockets = (config.sockets.iter()).map(|socket| format!("socket {}", socket.path.display()));
    let tcp = config.tcp.iter().flat_map(|(addresses, _)| addresses);
    let users = config
        .user_api
        .iter()
        .map(|(_, port)| format!("user API port {port}"));
    let has_metrics = config.live.borrow().metrics_addr.is_some();
    let metrics = has_metrics.then(|| "metrics".to_owned());
    let notice = |object: String| Finding {
        severity: Severity::Notice,
        code: "listener-lost",
        object,
        problem: "Waxseal stops serving the swarm's data there".to_owned(),
        fix: "reconfigure the programs that use it".to_owned(),
    };
    let listeners = sockets.chain(tcp.map(|addr| format!("address {addr}")));
    listeners.chain(users).chain(metrics).map(notice).collect()
}

/// Returns the address at which this host's engine joined the stock swarm, if it still uses it.
fn join_address(storage: &NodeStorage, progress: &Progress) -> Option<String> {
    StockFiles::new(&progress.engine_dir).joined_in_this_run()?;
    StockFiles::new(progress.copy_path(storage)?).join_address()
}

/// Checks that this host's engine will find a manager at the address at which it joined.
async fn check_join_address(
    context: &DaemonContext,
    progress: &Progress,
    taken_at: Option<OffsetDateTime>,
) -> Result<Option<Finding>, AnyError> {
    const RESTART: &str = "drain this node, restart its Docker Engine, and make the node active";
    let joined = StockFiles::new(&progress.engine_dir).joined_in_this_run();
    if joined.map(OffsetDateTime::from) > taken_at {
        let problem = "this host's Docker Engine rejoined the swarm after the takeover, so it \
                       can't become a manager until it restarts";
        return Ok(Some(blocker(
            "engine-restart",
            "",
            problem.to_owned(),
            RESTART,
        )));
    }
    let Some(address) = join_address(&context.storage, progress) else {
        return Ok(None);
    };
    let trust = Arc::new(Keys::public_trust(&context.storage.root.swarm(), context.clock.now())?.0);
    let found = probe(
        (&address, None),
        &context.storage.node_file()?.cluster_id,
        &trust,
        &context.clock,
    )
    .await;
    let problem = format!(
        "no manager responds at {address}, where this host's Docker Engine joined the swarm. Until \
         the engine restarts, it can become a manager only through that address"
    );
    let fix = format!("start or promote that manager. Otherwise, {RESTART}");
    Ok(found
        .is_none()
        .then(|| blocker("engine-restart", "", problem, &fix)))
}

/// Advances the way back on a confirmed manager. Returns the first stock manager once this host
/// must hand over its engine.
pub(super) async fn await_turn(
    node_runtime: &NodeRuntime,
    manager: &Manager,
    gate: &Gate,
    activity: &Activity,
) -> Result<Option<(String, String)>, AnyError> {
    let (context, file) = (
        &node_runtime.context,
        node_runtime.context.storage.node_file()?,
    );
    let first = |state: &State| state.takeover().map(|it| it.first_to_return.clone());
    if manager.read(first).as_ref() == Some(&file.node_id) {
        if !gate.status().borrow().connected {
            return Err("this host's Docker Engine isn't connected; start it".into());
        }
        // The way back may have been canceled while this manager was offline.
        manager.linearize().await?;
        let is_first = manager.read(first).as_ref() == Some(&file.node_id);
        return Ok(is_first.then_some((file.node_id, file.advertise_addr)));
    }
    // Probe all managers, because this node may not know which engine was promoted first.
    let others: Vec<_> = manager.read(|state| {
        let others = state.nodes().filter(|node| node.id != file.node_id);
        let address = |node: &Node| Some((node.id.clone(), node.manager_status.clone()?.addr));
        others.filter_map(|node| address(node)).collect()
    });
    let trust = node_runtime.tls.trust();
    let find_stock_manager = async || {
        let probes = others.iter().map(|peer| {
            probe(
                (&peer.1, Some(&peer.0)),
                &file.cluster_id,
                &trust,
                &context.clock,
            )
        });
        let found = join_all(probes).await;
        let index = found
            .iter()
            .position(|found| *found == Some(Controller::Docker));
        index.map(|index| others[index].clone())
    };
    if find_stock_manager().await.is_some() {
        await_join_address(node_runtime, &file.cluster_id).await?;
        // That manager's host may have been lost during the wait.
        return Ok(find_stock_manager().await);
    }
    if manager.read(first).is_some_and(|first| !first.is_empty()) {
        activity.switching("waiting for Docker's first manager to start on another host");
    } else if manager.read(|state| state.unconfirmed_managers().next().is_some()) {
        activity.waiting("waiting for the other managers");
    } else if let Some(names) = manager.read(workers_to_release) {
        activity.waiting(&format!(
            "waiting for workers to accept Docker's managers: {names}"
        ));
    } else {
        let now = context.clock.now();
        refuse_blockers(&manager.read(|state| convert::check_export(state, now)))?;
        let actor = Actor {
            who: Some(Who::Component("takeover".to_owned())),
            client: None,
        };
        manager
            .propose(actor, step(give_back::Step::Freeze))
            .await?;
        let names = manager.read(|state| {
            let names = floor::unreleased_workers(state).map(node_name);
            names.collect::<Vec<_>>().join(", ")
        });
        if !names.is_empty() {
            tracing::warn!(
                workers = %names.escape_debug(),
                "takeover: these workers are offline and will reject Docker's managers; run \
                 `waxseal node rejoin` on each one"
            );
        }
    }
    Ok(None)
}

/// Names the workers that still have to confirm their release. Returns `None` once the state can be
/// frozen. Workers that are down don't delay that.
fn workers_to_release(state: &State) -> Option<String> {
    let is_up = |node: &&Node| node.status.iter().any(|it| it.state() != NodeState::Down);
    let workers = floor::unreleased_workers(state).filter(is_up);
    let names: Vec<_> = workers.map(node_name).collect();
    (!names.is_empty() || floor::is_release_due(state)).then(|| names.join(", "))
}

/// Waits briefly for the stock manager through which this host's engine will join the Raft group.
async fn await_join_address(node_runtime: &NodeRuntime, cluster_id: &str) -> io::Result<()> {
    let (context, trust) = (&node_runtime.context, node_runtime.tls.trust());
    let Some(address) = Progress::read(&context.storage)?
        .and_then(|progress| join_address(&context.storage, &progress))
    else {
        return Ok(());
    };
    let returned = async {
        while probe((&address, None), cluster_id, &trust, &context.clock).await
            != Some(Controller::Docker)
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    // That manager may no longer exist.
    let _ = timeout(JOIN_ADDRESS_TIMEOUT, returned).await;
    Ok(())
}

pub(super) fn step(step: give_back::Step) -> Op {
    Op::GiveBack(GiveBack {
        step: step.into(),
        ..GiveBack::default()
    })
}
