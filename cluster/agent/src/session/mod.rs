//! The session with a manager, over which the node describes itself, sends heartbeats, and receives
//! its tasks.
//!
//! There is one session at a time, with a single manager. If any part of it ends, the entire
//! session ends, and the next session starts with a complete set of assignments. Running tasks
//! aren't affected.

mod adopt;
mod end;
pub(crate) mod held_values;
pub(crate) mod kept_values;
mod logs;
pub(crate) mod managers;
mod messages;
pub(crate) mod node_description;
pub(crate) mod reports;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::{sync::watch, time};
use tonic::{Request, Streaming};
use tracing::{debug, info, warn};
use waxseal_cluster::{
    objects::NodeDescription,
    plan::PLUGIN_ENGINE_OFFLINE,
    problem::{Attempt, Obstacle},
};
use waxseal_wire::{
    ManagerChannel, Reason, announce_time,
    assignments::{AssignedSet, AssignmentStream},
    swarmkit::{AssignmentsRequest, HeartbeatRequest, SessionMessage, SessionRequest},
};

pub(crate) use self::messages::is_stock;
use self::{adopt::adopt_engines, end::SessionEnd, messages::follow_messages};
use crate::{
    backoff::SessionBackoff, context::AgentContext, floor,
    node_certificate::certificate::call_with_timeout, random::random, status::SessionStatus,
    task_identity::renew_identities, tasks::variables::reject_unusable,
};

/// Timeout for the first message in a session.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Heartbeat interval to use if the manager doesn't specify one.
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum heartbeat interval, which prevents a busy loop.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a heartbeat waits for this node's health report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(200);
/// How often to check the node description for changes.
const DESCRIPTION_CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Maintains a session with one of the managers. Never returns.
pub(crate) async fn hold_sessions(
    context: Arc<AgentContext>,
    assigned: watch::Sender<Option<AssignedSet>>,
) {
    let mut session_loop = SessionLoop {
        context,
        assigned,
        session_id: String::new(),
        backoff: SessionBackoff::default(),
        failures: 0,
        logged_refusal: false,
        refused_by: None,
        tried: Vec::new(),
    };
    let mut renewals = session_loop.context.renewals.subscribe();
    let context = Arc::clone(&session_loop.context);
    let mut new_clusters = context.local_ca.as_ref().map(|local| local.new_clusters());
    loop {
        renewals.mark_unchanged();
        let end = tokio::select! {
            biased;
            Some(()) = async { new_clusters.as_mut()?.changed().await.ok() } => {
                session_loop.forget_former_cluster().await
            }
            Err(end) = session_loop.session() => end,
        };
        session_loop.handle_session_end(&end);
        if !matches!(end, SessionEnd::Renewed(_)) {
            if let Some(local) = &session_loop.context.local_ca {
                session_loop.context.add_managers(local.managers()).await;
            }
            tokio::select! {
                () = time::sleep(session_loop.pause()) => {}
                () = session_loop.context.new_managers.notified() => {}
                // The earlier failures say nothing about a new certificate or root.
                Ok(()) = renewals.changed() => session_loop.backoff.reset(),
            }
        }
    }
}

struct SessionLoop {
    context: Arc<AgentContext>,
    assigned: watch::Sender<Option<AssignedSet>>,
    /// ID of the last session, so that a manager can resume it.
    session_id: String,
    backoff: SessionBackoff,
    failures: u32,
    /// Whether a rejection by the managers has been logged since the last session.
    logged_refusal: bool,
    /// Address of the manager whose rejection the status currently shows.
    refused_by: Option<String>,
    /// The managers that have failed since the last backoff.
    tried: Vec<String>,
}

impl SessionLoop {
    /// Connects to a manager and runs one session until it ends.
    async fn session(&mut self) -> Result<!, SessionEnd> {
        let context = Arc::clone(&self.context);
        let mut renewals = context.renewals.subscribe();
        renewals.mark_unchanged();
        let (manager, is_another) = context
            .choose_manager(&self.tried)
            .ok_or(SessionEnd::NoManager)?;
        self.tried.push(manager.address.clone());
        let floor_changes = context.floor_changes.subscribe();
        let channel = context.dial(&manager, is_another).await?;
        let description = context.describe();
        let registering = self.register(&channel, description.clone());
        let (messages, first) = registering
            .await
            .inspect_err(|_| context.recent_failures().failed(&manager.address))?;
        info!(manager = %manager.address, session = %first.session_id, "session registered");
        held_values::keep_listed(&context, &first.kept_values);
        let mut plugins = description.engine().plugins.iter();
        let is_offline = plugins.any(|plugin| plugin.name == PLUGIN_ENGINE_OFFLINE);
        context.reported_offline.send_replace(is_offline);
        self.session_id.clone_from(&first.session_id);
        self.backoff.reset();
        self.failures = 0;
        self.logged_refusal = false;
        self.refused_by = None;
        context.is_blocked.store(false, Ordering::Relaxed);
        self.tried.clear();
        context.recent_failures().record_success(&manager.address);
        let since = context.now();
        let registered = SessionStatus::Registered {
            manager: manager.address,
            since,
        };
        context
            .status
            .send_modify(|status| status.session = registered);

        let session_id = &self.session_id;
        let _lease = context.containers.lend_manager(&channel);
        let (announce, announced) = watch::channel(floor::Announced::default());
        tokio::select! {
            end = follow_messages(&context, &channel, first, messages, &announce) => end,
            never = floor::follow(&context, &channel, announced) => match never {},
            error = floor::until_distrusted(&context.tls, &channel, floor_changes) => Err(error.into()),
            end = send_heartbeats(&context, &channel, session_id) => end,
            end = follow_assignments(&context, &channel, session_id, &self.assigned) => end,
            end = context.reports.send_all(&channel, session_id) => {
                end.map_err(|status| SessionEnd::Call { call: "UpdateTaskStatus", status })
            }
            end = logs::serve(&context, &channel, &self.assigned) => {
                end.map_err(|status| SessionEnd::Call { call: "ListenSubscriptions", status })
            }
            never = adopt_engines(&context, &channel) => match never {},
            never = renew_identities(&context, &channel) => match never {},
            () = description_changes(&context, &description) => {
                Err(SessionEnd::Renewed("this node's description changed"))
            }
            _ = renewals.changed() => {
                Err(SessionEnd::Renewed("this node's certificate was renewed"))
            }
            () = channel.closed() => Err(SessionEnd::Ended("the connection")),
        }
    }

    /// Forgets the managers of the cluster that this node's manager has left. They may still be
    /// running, and they would still accept this node.
    async fn forget_former_cluster(&mut self) -> SessionEnd {
        let local = self.context.local_ca.iter();
        let mut managers: Vec<_> = local.flat_map(|local| local.managers()).collect();
        managers.retain(|manager| manager.node_id == self.context.node_id);
        self.context.set_managers(managers).await;
        self.tried.clear();
        SessionEnd::Renewed("this node's manager started a new cluster")
    }

    /// Returns the delay before the next connection attempt. The delay is short while there are
    /// untried managers, and it grows each time that all managers have failed.
    fn pause(&mut self) -> Duration {
        let managers = self.context.manager_addresses().len();
        if !self.tried.is_empty() && self.tried.len() < managers {
            return SessionBackoff::default().next(random());
        }
        // Try the most recently failed manager last in the next round.
        let last = self.tried.pop();
        self.tried.clear();
        self.tried.extend(last.filter(|_| managers > 1));
        self.backoff.next(random())
    }

    async fn register(
        &self,
        channel: &ManagerChannel,
        description: NodeDescription,
    ) -> Result<(Streaming<SessionMessage>, SessionMessage), SessionEnd> {
        let call = "Session";
        let held = held_values::report(&self.context).await;
        let routes = tokio::task::spawn_blocking(self.context.facts.routes).await;
        let mut request = Request::new(SessionRequest {
            description: Some(description),
            session_id: self.session_id.clone(),
            held_values: held.values,
            has_unlisted_values: held.is_partial,
            seen: held.seen,
            routes: routes.ok().flatten(),
        });
        announce_time(&mut request, self.context.now());
        let mut dispatcher = channel.dispatcher();
        let registering = async {
            let mut messages = dispatcher.session(request).await?.into_inner();
            let first = messages.message().await?;
            Ok((messages, first))
        };
        let (messages, first) = time::timeout(FIRST_MESSAGE_TIMEOUT, registering)
            .await
            .map_err(|_| SessionEnd::Silent)?
            .map_err(|status| SessionEnd::Call { call, status })?;
        Ok((messages, first.ok_or(SessionEnd::Ended("the session"))?))
    }

    fn handle_session_end(&mut self, end: &SessionEnd) {
        if matches!(end, SessionEnd::Renewed(_)) {
            debug!(%end, "starting a new session");
            return;
        }
        self.failures = self.failures.saturating_add(1);
        let failures = self.failures;
        if end.is_role_change() {
            self.context.renew.notify_one();
        }
        let tasks_end = end.is_removal() && self.context.executor.stops_orphans();
        if tasks_end && self.end_all_tasks() {
            warn!("this node was removed from its cluster; stopping its tasks");
        }
        let text = if end.is_refusal() {
            let tasks = if tasks_end { "stopped" } else { "kept" };
            format!("the managers rejected this node ({end}), and its tasks were {tasks}")
        } else {
            end.to_string()
        };
        let text = format!("no session with a manager: {text}");
        let problem = self.context.problem(Attempt::Session, end.obstacle(), text);
        let is_blocked = end.reason() == Some(Reason::UnsavedValues);
        if is_blocked && !self.context.is_blocked.swap(true, Ordering::Relaxed) {
            // Retry soon, because the next list is checked against the engine's containers.
            self.backoff.reset();
        }
        // A closed connection gives no reason, so also log the first rejection that follows it.
        let is_refused = end.is_declined();
        if failures == 1 || (is_refused && !self.logged_refusal) {
            self.logged_refusal = is_refused;
            warn!(%end, call = end.call(), "session ended, retrying");
        } else {
            debug!(%end, call = end.call(), failures, "session failed, retrying");
        }
        if !self.would_hide_refusal(end) {
            self.refused_by = self.tried.last().filter(|_| is_refused).cloned();
            self.context
                .status
                .send_modify(|status| status.session = SessionStatus::Failing(problem));
        }
        // Rejoin on a certificate error only after every manager has been tried.
        let managers = self.context.manager_addresses().len();
        if end.is_certificate_failure() && failures as usize >= managers {
            self.context.rejoin_needed.notify_one();
        }
    }

    /// Returns true if one manager has rejected this node, and `end` only says that a different
    /// manager is unavailable. The rejection is the error that tells the operator what to do.
    fn would_hide_refusal(&self, end: &SessionEnd) -> bool {
        let is_other_known_manager = |address: &String| {
            self.tried.last() != Some(address) && self.context.manager_addresses().contains(address)
        };
        (matches!(end, SessionEnd::Unreachable(_)) || end.obstacle() == Obstacle::Unreachable)
            && !end.is_refusal()
            && self.refused_by.as_ref().is_some_and(is_other_known_manager)
    }

    /// Stops all tasks. Returns false if there were none.
    fn end_all_tasks(&self) -> bool {
        self.context.kept.lock().retain(&[]);
        self.context
            .assigned
            .send_replace(Some(AssignedSet::default()));
        let had_containers = self.context.containers.stop_all();
        let had_native = self.assigned.send_if_modified(|assigned| {
            let had_tasks = assigned.as_ref().is_none_or(|set| !set.tasks.is_empty());
            *assigned = Some(AssignedSet::default());
            had_tasks
        });
        had_containers || had_native
    }
}

/// Sends a heartbeat immediately, then at the interval specified in each response. A change in
/// the containers' problems or in the floor causes an extra heartbeat.
async fn send_heartbeats(
    context: &Arc<AgentContext>,
    channel: &ManagerChannel,
    session_id: &str,
) -> Result<!, SessionEnd> {
    let (mut reporting, mut floor_changes) = (None, context.floor_changes.subscribe());
    let mut problems = (context.containers.gate.as_ref()).map(|gate| gate.container_problems());
    loop {
        // A report reads the disk, and a stalled disk must not stop the heartbeats.
        let task = reporting.get_or_insert_with(|| {
            let context = Arc::clone(context);
            tokio::task::spawn_blocking(move || {
                let mut report = context.reporter.get()?()?;
                report.routes = (context.facts.routes)();
                Some(report)
            })
        });
        let report = time::timeout(REPORT_TIMEOUT, task).await.ok();
        reporting.take_if(|_| report.is_some());
        let request = HeartbeatRequest {
            session_id: session_id.to_owned(),
            report: report.and_then(Result::ok).flatten(),
            is_released: context.tls.floor().link.is_none(),
        };
        let mut dispatcher = channel.dispatcher();
        let response = call_with_timeout(request, |mut request| {
            announce_time(&mut request, context.now());
            dispatcher.heartbeat(request)
        })
        .await
        .map_err(|status| SessionEnd::Call {
            call: "Heartbeat",
            status,
        })?;
        context.status.send_if_modified(|status| {
            status.ahead_millis = response.ahead_millis;
            // The offset varies with every heartbeat, and nothing waits for it to change.
            false
        });
        let period = response
            .period
            .and_then(|period| Duration::try_from(period).ok());
        let period = period
            .filter(|period| !period.is_zero())
            .unwrap_or(DEFAULT_HEARTBEAT_INTERVAL);
        tokio::select! {
            biased;
            () = time::sleep(period.max(MIN_HEARTBEAT_INTERVAL)) => {}
            Some(()) = async { problems.as_mut()?.changed().await.ok() } => {}
            Ok(()) = floor_changes.changed() => {}
        }
    }
}

async fn follow_assignments(
    context: &AgentContext,
    channel: &ManagerChannel,
    session_id: &str,
    assigned: &watch::Sender<Option<AssignedSet>>,
) -> Result<!, SessionEnd> {
    let failed = |status| SessionEnd::Call {
        call: "Assignments",
        status,
    };
    let request = AssignmentsRequest {
        session_id: session_id.to_owned(),
    };
    let response = channel.dispatcher().assignments(request).await;
    let mut messages = response.map_err(failed)?.into_inner();
    let mut stream = AssignmentStream::default();
    let mut saved = None;
    while let Some(message) = messages.message().await.map_err(failed)? {
        *context.seen.lock() = message.position;
        let set = stream.apply(message)?;
        context.reports.resume(set);
        context.assigned.send_replace(Some(set.clone()));
        held_values::save(context, set, &mut saved);
        reject_unusable(context, set);
        assigned.send_replace(Some(context.containers.take(set)));
    }
    Err(SessionEnd::Ended("the assignment stream"))
}

/// Waits until this node's description changes.
async fn description_changes(context: &AgentContext, sent: &NodeDescription) {
    let mut declared = context.facts.declared.clone();
    let mut engine = context.containers.status();
    while context.describe() == *sent {
        let engine_changes = async {
            match &mut engine {
                Some(engine) => engine.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            Ok(()) = engine_changes => {}
            // Send the operator's changes immediately.
            Ok(()) = declared.changed() => {}
            () = time::sleep(DESCRIPTION_CHECK_INTERVAL) => {}
        }
    }
}
