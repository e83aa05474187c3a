//! The session with a manager, over which the node describes itself, sends heartbeats, and receives
//! its tasks.
//!
//! There is one session at a time, with a single manager. If any part of it ends, the entire
//! session ends, and the next session starts with a complete set of assignments. Running tasks
//! aren't affected.

mod adopt;
mod held_values;
mod logs;
pub(crate) mod managers;
pub(crate) mod node_description;
pub(crate) mod reports;

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::{sync::watch, time};
use tonic::{Code, Request, Status, Streaming};
use tracing::{debug, info, warn};
use waxseal_ca::{Checkpoint, IssuerRules, PublicKeyDigest, Role, TrustBundle};
use waxseal_cluster::objects::{Node, NodeDescription, NodeRole, NodeSpec};
use waxseal_wire::{
    DialError, ManagerChannel, Reason, Unreachable, announce_time,
    assignments::{AssignedSet, AssignmentStream, SequenceError},
    engine_text,
    swarmkit::{AssignmentsRequest, HeartbeatRequest, SessionMessage, SessionRequest},
    waxseal::HelloRequest,
};

use crate::{
    backoff::SessionBackoff,
    context::AgentContext,
    floor,
    node_certificate::{
        certificate::call_with_timeout,
        history::{Comparison, compare_over},
        renew::{recorded_role, wants_renewal},
    },
    random::random,
    session::{adopt::adopt_engines, managers::managers_from_peers},
    status::SessionStatus,
    task_identity::renew_identities,
    tasks::variables::reject_unusable,
};

/// Timeout for the first message in a session.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
const ROOT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Heartbeat interval to use if the manager doesn't specify one.
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum heartbeat interval, which prevents a busy loop.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a heartbeat waits for this node's health report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(200);
/// How often to check the node description for changes.
const DESCRIPTION_CHECK_INTERVAL: Duration = Duration::from_secs(20);

const IGNORED_KEYS: &str = "network keys: this node has no Docker Engine, so it has no overlay networks; if tasks on this \
     node need overlay networks, start the daemon with --engine";
const IGNORED_ROLE: &str = "promotion to manager by a Docker Engine: this node remains a worker; Docker cannot \
     demote it or renew its certificate; to undo the promotion, run `docker node rm --force` on a \
     manager, run `docker swarm leave` on this node, and join again";
const IGNORED_ISSUERS: &str =
    "invalid certificate issuer rules: the previous rules still apply; upgrade the managers";
const IGNORED_ROOT: &str = "a root certificate that this node's certificate does not chain to: check the root rotation \
     on the managers";

/// Maximum number of keys in an issuer list. This is more than a manager ever stores.
const MAX_ISSUERS: usize = 256;

/// The reason that a session ended.
#[derive(Debug, thiserror::Error)]
enum SessionEnd {
    #[error("no manager addresses are known; add one with `waxseal manager peer HOST:2377`")]
    NoManager,
    #[error(transparent)]
    Unreachable(#[from] DialError),
    #[error("the manager did not respond within 5 s; see the manager's log")]
    Silent,
    #[error("{call}: {}{}", engine_text(.status), hint(.status))]
    Call { call: &'static str, status: Status },
    #[error("the manager closed {0}; see its log for the cause")]
    Ended(&'static str),
    #[error(transparent)]
    Chain(#[from] SequenceError),
    #[error("this node needs a certificate from the cluster's new root")]
    MissedRoot,
    /// The session must restart because the certificate, root, or node description changed.
    #[error("{0}")]
    Renewed(&'static str),
}

/// Returns generic advice to append, unless the manager's message already suggests a fix.
fn hint(status: &Status) -> &'static str {
    if status.message().contains("; ") {
        ""
    } else {
        "; see the manager's log for details"
    }
}

impl SessionEnd {
    fn reason(&self) -> Option<Reason> {
        match self {
            SessionEnd::Call { status, .. } => Reason::of(status),
            _ => None,
        }
    }

    /// Returns true if the managers no longer accept this node as a member.
    fn is_refusal(&self) -> bool {
        match self {
            SessionEnd::Unreachable(error) => {
                matches!(error.cause, Unreachable::CertificateRefused { .. })
            }
            SessionEnd::Call { status, .. } => match self.reason() {
                Some(reason) => reason.is_final(),
                None => matches!(
                    status.code(),
                    Code::PermissionDenied | Code::Unauthenticated
                ),
            },
            _ => false,
        }
    }

    /// Returns true if either side rejected the other's certificate.
    fn is_certificate_failure(&self) -> bool {
        matches!(self, SessionEnd::Unreachable(error) if error.is_certificate_failure())
    }

    /// Returns true if the managers have recorded a different role for this node. They still accept
    /// its current certificate for a renewal, which applies the new role.
    fn is_role_change(&self) -> bool {
        self.reason() == Some(Reason::RoleChanged)
    }

    /// Returns true if the manager's error message already suggests a fix.
    fn has_advice(&self) -> bool {
        matches!(self, SessionEnd::Call { status, .. } if hint(status).is_empty())
    }

    /// Returns true if another host has a session with this node's identity.
    fn is_duplicate_session(&self) -> bool {
        matches!(self, SessionEnd::Call { status, .. } if status.code() == Code::AlreadyExists)
    }

    /// Returns true if this node rejected a manager that the cluster may no longer trust.
    fn is_distrust(&self) -> bool {
        matches!(self, SessionEnd::Unreachable(it) if matches!(it.cause, Unreachable::Distrusted(_)))
    }

    /// Returns true if a verified manager reported that this node was removed.
    fn is_removal(&self) -> bool {
        self.reason() == Some(Reason::Removed)
    }
}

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
        is_held: false,
        tried: Vec::new(),
    };
    let mut renewals = session_loop.context.renewals.subscribe();
    loop {
        renewals.mark_unchanged();
        let end = match session_loop.session().await {
            Ok(never) => match never {},
            Err(end) => end,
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
    /// Whether unsaved values have caused a rejection since the last session.
    is_held: bool,
    /// The managers that have failed since the last backoff.
    tried: Vec<String>,
}

impl SessionLoop {
    /// Connects to a manager and runs one session until it ends.
    async fn session(&mut self) -> Result<Infallible, SessionEnd> {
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
        self.session_id.clone_from(&first.session_id);
        self.backoff.reset();
        self.failures = 0;
        self.logged_refusal = false;
        self.refused_by = None;
        self.is_held = false;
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

    /// Returns the delay before the next connection attempt. The delay is short while there are
    /// untried managers, and it grows each time that all managers have failed.
    fn pause(&mut self) -> Duration {
        let managers = self.context.status.borrow().managers.len();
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
        let held = held_values::report(&self.context, self.is_held).await;
        let mut request = Request::new(SessionRequest {
            description: Some(description),
            session_id: self.session_id.clone(),
            held_values: held.values,
            has_unlisted_values: held.is_partial,
            seen: held.seen,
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
        let session = if end.is_refusal() {
            let tasks = if tasks_end { "stopped" } else { "kept" };
            let advice = if end.has_advice() || end.is_certificate_failure() {
                ""
            } else {
                ": if the node was removed, run `docker swarm leave` and join the cluster again"
            };
            let error =
                format!("the managers rejected this node ({end}); its tasks were {tasks}{advice}");
            SessionStatus::Refused {
                error,
                is_final: end.reason().is_some_and(Reason::is_final),
            }
        } else {
            SessionStatus::Failing {
                failures,
                error: end.to_string(),
            }
        };
        let is_held = end.reason() == Some(Reason::UnsavedValues);
        if is_held && !self.is_held {
            // Retry soon, because the next list is checked against the engine's containers.
            self.is_held = true;
            self.backoff.reset();
        }
        // A closed connection gives no reason, so also log the first rejection that follows it.
        let is_refused =
            end.is_refusal() || end.is_duplicate_session() || is_held || end.is_distrust();
        if failures == 1 || (is_refused && !self.logged_refusal) {
            self.logged_refusal = is_refused;
            warn!(%end, "session ended, retrying");
        } else {
            debug!(%end, failures, "session failed, retrying");
        }
        if !self.would_hide_refusal(end) {
            self.refused_by = self
                .tried
                .last()
                .filter(|_| end.is_refusal() || is_held)
                .cloned();
            self.context
                .status
                .send_modify(|status| status.session = session);
        }
        // Rejoin on a certificate error only after every manager has been tried.
        let managers = self.context.status.borrow().managers.len();
        if end.is_certificate_failure() && failures as usize >= managers {
            self.context.rejoin_needed.notify_one();
        }
    }

    /// Returns true if one manager has rejected this node, and `end` only says that a different
    /// manager is unreachable. The rejection is the error that tells the operator what to do.
    fn would_hide_refusal(&self, end: &SessionEnd) -> bool {
        let status = self.context.status.borrow();
        let is_other_known_manager = |address: &String| {
            self.tried.last() != Some(address)
                && status.managers.iter().any(|it| it.address == *address)
        };
        matches!(end, SessionEnd::Unreachable(_) | SessionEnd::Silent)
            && !end.is_refusal()
            && self.refused_by.as_ref().is_some_and(is_other_known_manager)
    }

    /// Stops all tasks. Returns false if there were none.
    fn end_all_tasks(&self) -> bool {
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

/// Handles session messages about this node, the managers, and the root.
async fn follow_messages(
    context: &AgentContext,
    channel: &ManagerChannel,
    first: SessionMessage,
    mut messages: Streaming<SessionMessage>,
    announce: &watch::Sender<floor::Announced>,
) -> Result<Infallible, SessionEnd> {
    let mut message = first;
    loop {
        follow_message(context, channel, &mut message).await;
        let received = loop {
            follow_trust(context, channel, &message).await?;
            announce.send_replace((&message).into());
            let is_ignored = message.checkpoint.is_none()
                && context.status.borrow().ignored.contains(&IGNORED_ROOT);
            if is_ignored
                || message.root_ca.is_empty()
                || message.root_ca == context.tls.trust().pem()
            {
                break messages.message().await;
            }
            // The root couldn't be saved, and the manager won't send it again.
            if let Ok(received) = time::timeout(ROOT_RETRY_INTERVAL, messages.message()).await {
                break received;
            }
        };
        message = match received {
            Ok(Some(message)) => message,
            Ok(None) => return Err(SessionEnd::Ended("the session")),
            Err(status) => {
                return Err(SessionEnd::Call {
                    call: "Session",
                    status,
                });
            }
        };
    }
}

async fn follow_message(
    context: &AgentContext,
    channel: &ManagerChannel,
    message: &mut SessionMessage,
) {
    let is_used = context.containers.follow(message);
    set_ignored(context, IGNORED_KEYS, !is_used);
    follow_issuers(context, message).await;
    if let Some(node) = message.node.take() {
        follow_role(context, channel, &node).await;
        follow_node(context, node);
    }
    let managers = managers_from_peers(&message.managers);
    // Ignore an empty list, which would leave this node unable to reconnect.
    if !managers.is_empty() && context.status.borrow().managers != managers {
        context.set_managers(managers).await;
    }
}

/// Applies the root and the checkpoint in a message.
async fn follow_trust(
    context: &AgentContext,
    channel: &ManagerChannel,
    message: &SessionMessage,
) -> Result<(), SessionEnd> {
    let is_trusted = || message.root_ca == context.tls.trust().pem();
    let followed = if message.root_ca.is_empty() || is_trusted() {
        set_ignored(context, IGNORED_ROOT, false);
        Ok(())
    } else {
        let followed = follow_root(context, &message.root_ca).await;
        follow_issuers(context, message).await;
        followed
    };
    match message
        .checkpoint
        .clone()
        .filter(|_| !message.root_ca.is_empty())
    {
        // The leader's checkpoint can be older than this node's, such as after a restore. If this
        // node has a floor, only the floor decides which managers it trusts.
        Some(link) if is_trusted() => {
            let checkpoint = Checkpoint::from(&link);
            if let Err(error) = context.store.save_checkpoint(&checkpoint).await {
                warn!(%error, "failed to save this node's position in the trust history");
                context.unsaved.notify_one();
            }
            context.tls.set_checkpoint(checkpoint);
        }
        Some(_) => follow_history(context, channel).await?,
        None => {}
    }
    followed
}

/// Switches to a root that this node's certificate doesn't chain to, if the trust history confirms
/// it. The node then rejoins to get a certificate from that root.
async fn follow_history(
    context: &AgentContext,
    channel: &ManagerChannel,
) -> Result<(), SessionEnd> {
    let cluster_id = context.cluster_id().unwrap_or_default();
    let Comparison::Current(update) = compare_over(&context.tls, &cluster_id, channel).await else {
        return Ok(());
    };
    if let Err(error) = update.adopt(context).await {
        warn!(%error, "failed to save the cluster's new root certificate, keeping the old root");
        return Ok(());
    }
    context.rejoin_needed.notify_one();
    Err(SessionEnd::MissedRoot)
}

/// Applies the issuer rules from the manager. They stay in effect until a manager sends new rules,
/// so missing or invalid rules change nothing. Stock managers send none. A manager also gets rules
/// from its cluster state, so it applies these only if the trust history shows that they're
/// current.
async fn follow_issuers(context: &AgentContext, message: &SessionMessage) {
    let rules = parse_issuer_rules(message);
    if let Err(InvalidRules) = rules
        && !context.status.borrow().ignored.contains(&IGNORED_ISSUERS)
    {
        warn!("the manager sent invalid certificate issuer rules");
    }
    set_ignored(context, IGNORED_ISSUERS, rules.is_err());
    let Ok(Some(mut rules)) = rules else {
        return;
    };
    let trust = context.tls.trust();
    if rules.only.is_none() && !message.root_ca.is_empty() && message.root_ca != trust.pem() {
        // The old root needs its allowlist for as long as this node trusts that root.
        rules.only.clone_from(&context.tls.issuer_rules().only);
    }
    // Use the rules even if they can't be saved.
    if let Err(error) = context.store.save_issuers(&rules, &trust).await {
        warn!(%error, "failed to save the certificate issuer rules");
        context.unsaved.notify_one();
    }
    let role = context.tls.identity().map(|identity| identity.role);
    let held = context.tls.checkpoint().map_or(0, |it| it.number);
    let is_current = message
        .checkpoint
        .as_ref()
        .is_some_and(|it| it.number >= held);
    if (role == Some(Role::Worker) || is_current) && *context.tls.issuer_rules() != rules {
        context.tls.set_issuer_rules(rules);
    }
}

/// An issuer list has an invalid key or too many keys.
#[derive(Debug, PartialEq)]
struct InvalidRules;

/// Returns the issuer rules in a message, or `None` if it has none.
fn parse_issuer_rules(message: &SessionMessage) -> Result<Option<IssuerRules>, InvalidRules> {
    if !message.issuer_rules {
        return Ok(None);
    }
    let only = parse_issuer_keys(&message.issuers)?;
    Ok(Some(IssuerRules {
        only: (!only.is_empty()).then_some(only),
        refused: parse_issuer_keys(&message.refused_issuers)?,
    }))
}

fn parse_issuer_keys(keys: &[Vec<u8>]) -> Result<Vec<PublicKeyDigest>, InvalidRules> {
    if keys.len() > MAX_ISSUERS {
        return Err(InvalidRules);
    }
    let key = |bytes: &Vec<u8>| <[u8; 32]>::try_from(bytes.as_slice()).map_err(|_| InvalidRules);
    let keys = keys.iter().map(key);
    keys.map(|key| key.map(PublicKeyDigest::from_bytes))
        .collect()
}

/// Requests a renewal if the role in the node's record differs from its certificate. Promotions in
/// a stock swarm are ignored because Waxseal doesn't support swarmkit's Raft protocol.
async fn follow_role(context: &AgentContext, channel: &ManagerChannel, node: &Node) {
    let Some(identity) = context.tls.identity() else {
        return;
    };
    let recorded = recorded_role(node);
    let desired = node.spec.as_ref().map(NodeSpec::desired_role);
    let promoted = recorded == Role::Manager || desired == Some(NodeRole::Manager);
    let refused = promoted && identity.role == Role::Worker && is_stock(channel).await;
    set_ignored(context, IGNORED_ROLE, refused);
    if recorded != identity.role && !refused {
        info!(role = recorded.ou(), "this node's role has changed");
        context.renew.notify_one();
    }
}

/// Returns true for a stock manager, which doesn't implement Waxseal's `Hello`.
pub(crate) async fn is_stock(channel: &ManagerChannel) -> bool {
    let mut hello = channel.hello();
    let answer = call_with_timeout(HelloRequest::default(), |request| hello.greet(request)).await;
    matches!(answer, Err(status) if status.code() == Code::Unimplemented)
}

fn follow_node(context: &AgentContext, node: Node) {
    if wants_renewal(&node, context.newest_csr().as_deref()) {
        context.renew.notify_one();
    }
    context
        .status
        .send_modify(|status| status.node = Some(Arc::new(node)));
}

/// Switches to a new trust bundle if this node's certificate chains to it.
async fn follow_root(context: &AgentContext, pem: &[u8]) -> Result<(), SessionEnd> {
    let trust = match TrustBundle::from_pem(pem, context.now()) {
        Ok(trust) => trust,
        Err(error) => {
            warn!(%error, "the manager sent a root certificate that cannot be used");
            set_ignored(context, IGNORED_ROOT, true);
            return Ok(());
        }
    };
    if let Err(error) = context.check_own_certificate(&trust) {
        warn!(%error, "the manager sent a root certificate that this node's certificate does not chain to");
        set_ignored(context, IGNORED_ROOT, true);
        return Ok(());
    }
    set_ignored(context, IGNORED_ROOT, false);
    if let Err(error) = context.store.save_trust(&trust).await {
        warn!(%error, "failed to save the cluster's new root certificate, keeping the old root");
        return Ok(());
    }
    info!(digest = %trust.digest(), "the cluster's root certificate changed");
    context.tls.swap_trust(Arc::new(trust));
    Err(SessionEnd::Renewed(
        "the cluster's root certificate changed",
    ))
}

fn set_ignored(context: &AgentContext, what: &'static str, ignored: bool) {
    context.status.send_if_modified(|status| {
        let noted = status.ignored.contains(&what);
        if ignored && !noted {
            status.ignored.push(what);
        } else if !ignored && noted {
            status.ignored.retain(|other| *other != what);
        }
        ignored != noted
    });
}

/// Sends a heartbeat immediately, then at the interval specified in each response. A change in
/// the containers' problems causes an extra heartbeat.
async fn send_heartbeats(
    context: &Arc<AgentContext>,
    channel: &ManagerChannel,
    session_id: &str,
) -> Result<Infallible, SessionEnd> {
    let mut reporting = None;
    let mut problems = (context.containers.gate.as_ref()).map(|it| it.container_problems());
    loop {
        // A report reads the disk, and a stalled disk must not stop the heartbeats.
        let task = reporting.get_or_insert_with(|| {
            let context = Arc::clone(context);
            tokio::task::spawn_blocking(move || context.reporter.get()?())
        });
        let report = time::timeout(REPORT_TIMEOUT, task).await.ok();
        reporting.take_if(|_| report.is_some());
        let request = HeartbeatRequest {
            session_id: session_id.to_owned(),
            report: report.and_then(Result::ok).flatten(),
            is_released: context.tls.floor().link.is_none(),
        };
        let mut dispatcher = channel.dispatcher();
        let answer = call_with_timeout(request, |mut request| {
            announce_time(&mut request, context.now());
            dispatcher.heartbeat(request)
        })
        .await
        .map_err(|status| SessionEnd::Call {
            call: "Heartbeat",
            status,
        })?;
        context.status.send_if_modified(|status| {
            status.ahead_millis = answer.ahead_millis;
            // The offset varies with every heartbeat, and nothing waits for it to change.
            false
        });
        let period = answer
            .period
            .and_then(|period| Duration::try_from(period).ok());
        let period = period
            .filter(|period| !period.is_zero())
            .unwrap_or(DEFAULT_HEARTBEAT_INTERVAL);
        tokio::select! {
            biased;
            () = time::sleep(period.max(MIN_HEARTBEAT_INTERVAL)) => {}
            Some(()) = async { problems.as_mut()?.changed().await.ok() } => {}
        }
    }
}

async fn follow_assignments(
    context: &AgentContext,
    channel: &ManagerChannel,
    session_id: &str,
    assigned: &watch::Sender<Option<AssignedSet>>,
) -> Result<Infallible, SessionEnd> {
    let failed = |status| SessionEnd::Call {
        call: "Assignments",
        status,
    };
    let request = AssignmentsRequest {
        session_id: session_id.to_owned(),
    };
    let answer = channel.dispatcher().assignments(request).await;
    let mut messages = answer.map_err(failed)?.into_inner();
    let mut stream = AssignmentStream::default();
    let mut saved = None;
    while let Some(message) = messages.message().await.map_err(failed)? {
        *context.seen.lock() = message.position;
        let set = stream.apply(message)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_node_is_told_to_join_again_and_keeps_its_tasks() {
        let end = |status| SessionEnd::Call {
            call: "Session",
            status,
        };
        let unknown = end(waxseal_wire::unknown_node_status(&"n".repeat(25)));
        assert!(unknown.is_refusal() && !unknown.is_removal());
        assert!(unknown.to_string().ends_with("then join it again"));
        // A Docker manager responds this way when only the session has ended.
        assert!(!end(Status::not_found("node not registered")).is_refusal());
    }

    #[test]
    fn issuer_rules_are_all_valid_or_ignored() {
        let key = |byte: u8| vec![byte; 32];
        let digest = |byte: u8| PublicKeyDigest::from_bytes([byte; 32]);
        let message = |issuers: &[Vec<u8>], refused: &[Vec<u8>]| SessionMessage {
            issuers: issuers.to_vec(),
            refused_issuers: refused.to_vec(),
            issuer_rules: true,
            ..SessionMessage::default()
        };
        for lists in [
            message(&[key(1), vec![1; 31]], &[]),
            message(&[key(1)], &[vec![]]),
            message(&[], &[vec![2; 33]]),
            message(&vec![key(1); MAX_ISSUERS + 1], &[]),
        ] {
            assert_eq!(parse_issuer_rules(&lists), Err(InvalidRules));
        }
        // Without the `issuer_rules` flag, the lists are ignored. That isn't the same as accepting
        // all issuers.
        let silent = SessionMessage {
            issuer_rules: false,
            ..message(&[key(1)], &[])
        };
        assert_eq!(parse_issuer_rules(&silent), Ok(None));
        let open = parse_issuer_rules(&message(&[], &[]));
        assert_eq!(open, Ok(Some(IssuerRules::default())));
        let rules = IssuerRules {
            only: Some(vec![digest(1)]),
            refused: vec![digest(2)],
        };
        assert_eq!(
            parse_issuer_rules(&message(&[key(1)], &[key(2)])),
            Ok(Some(rules))
        );
    }
}
