//! One member of the simulated fleet. Like Docker Engine, it joins, holds a session, sends
//! heartbeats, renews on request, and follows root changes. It doesn't run tasks, but can report
//! them as running or stopped.

use std::{future::Future, net::Ipv4Addr, pin::Pin, rc::Rc, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use rustls::ClientConfig;
use tokio::time::{Instant, sleep, sleep_until};
use waxseal_ca::{
    Clock, IssuerInfo, NodeCredentials, NodeKey, SystemClock, TrustBundle, chain_from_pem,
};
use waxseal_cluster::{
    objects::{
        EngineDescription, IssuanceState, NodeDescription, NodeTlsInfo, Platform,
        PluginDescription, Resources, TaskState, TaskStatus, VersionReport,
    },
    plan::{PLUGIN_IDENTITY, PLUGIN_TYPE, PLUGIN_VERSIONS},
    timestamp,
};
use waxseal_wire::swarmkit::{
    AssignmentsRequest, HeartbeatRequest, HeartbeatResponse, IssueNodeCertificateRequest,
    IssueNodeCertificateResponse, ListenSubscriptionsRequest, NodeCertificateStatusRequest,
    NodeCertificateStatusResponse, SessionMessage, SessionRequest, TaskStatusUpdate,
    UpdateTaskStatusRequest,
};

use super::{Fleet, Root, add, assigned::Assigned, below};
use crate::{
    clients::{
        dialler::Dialler,
        h2::{Connection, Event},
    },
    one_manager::joins::{ISSUE, Joiner, STATUS},
};

const SESSION: &str = "/docker.swarmkit.v1.Dispatcher/Session";
const HEARTBEAT: &str = "/docker.swarmkit.v1.Dispatcher/Heartbeat";
const ASSIGNMENTS: &str = "/docker.swarmkit.v1.Dispatcher/Assignments";
const REPORT: &str = "/docker.swarmkit.v1.Dispatcher/UpdateTaskStatus";
const LISTEN: &str = "/docker.swarmkit.v1.LogBroker/ListenSubscriptions";

/// Docker Engine's delay between a renewal request and the renewal.
const DEMAND_DELAY: Duration = Duration::from_millis(500);
/// Docker Engine's maximum delay after a failed renewal.
const RENEWAL_PAUSE: Duration = Duration::from_secs(5);
/// Docker Engine's delay between join attempts.
const JOIN_PAUSE: Duration = Duration::from_secs(2);
/// Docker Engine's number of join attempts.
const JOIN_TRIES: usize = 5;
/// Docker Engine's initial upper bound on the random delay before a session is retried.
const SESSION_PAUSE: Duration = Duration::from_millis(100);
/// The maximum to which that bound grows.
const LONGEST_PAUSE: Duration = Duration::from_secs(8);

/// The plugins that Docker Engine lists in its description.
const PLUGINS: [(&str, &str); 17] = [
    ("Log", "awslogs"),
    ("Log", "fluentd"),
    ("Log", "gcplogs"),
    ("Log", "gelf"),
    ("Log", "journald"),
    ("Log", "json-file"),
    ("Log", "local"),
    ("Log", "logentries"),
    ("Log", "splunk"),
    ("Log", "syslog"),
    ("Network", "bridge"),
    ("Network", "host"),
    ("Network", "ipvlan"),
    ("Network", "macvlan"),
    ("Network", "null"),
    ("Network", "overlay"),
    ("Volume", "local"),
];

/// A key and the certificate chain issued for it.
pub(super) struct Identity {
    key: NodeKey,
    chain_pem: Vec<u8>,
    issuer: IssuerInfo,
    pub(super) certified: Arc<ClientConfig>,
}

impl Identity {
    fn new(key: NodeKey, chain_pem: Vec<u8>, dialler: &Dialler) -> Result<Rc<Identity>> {
        let chain = chain_from_pem(&chain_pem)?;
        // If the signing root wasn't trusted yet, it follows the leaf in the chain.
        let issuer = match chain.len() {
            0 | 1 => dialler.trust().issuer_info().clone(),
            _ => IssuerInfo::all_from_pem(&chain_pem)?.swap_remove(1),
        };
        Ok(Rc::new(Identity {
            certified: dialler.certified(chain, &key)?,
            key,
            chain_pem,
            issuer,
        }))
    }

    /// Returns the same identity, configured for the managers that `dialler` trusts.
    fn under(&self, dialler: &Dialler) -> Result<Rc<Identity>> {
        let chain = chain_from_pem(&self.chain_pem)?;
        let key = NodeKey::from_pkcs8_pem(self.key.pkcs8_pem().as_bytes())?;
        Ok(Rc::new(Identity {
            certified: dialler.certified(chain, &key)?,
            key,
            chain_pem: self.chain_pem.clone(),
            issuer: self.issuer.clone(),
        }))
    }

    /// Returns true if the certificate was signed by this root.
    pub(super) fn is_of(&self, trust: &TrustBundle) -> bool {
        self.issuer == *trust.issuer_info()
    }

    /// Verifies the certificate as Docker Engine does on receipt. This runs after the timer stops.
    pub(super) fn check(&self, trust: &TrustBundle) -> Result<()> {
        let key = NodeKey::from_pkcs8_pem(self.key.pkcs8_pem().as_bytes())?;
        NodeCredentials::new(&self.chain_pem, key, trust, SystemClock.now())?;
        Ok(())
    }
}

/// A simulated member of the fleet.
pub(super) struct Member {
    pub(super) fleet: Rc<Fleet>,
    pub(super) number: usize,
    pub(super) source: Ipv4Addr,
    pub(super) root: Rc<Root>,
    pub(super) node_id: String,
    pub(super) session_id: String,
    pub(super) identity: Rc<Identity>,
    /// Keys for upcoming renewals, generated before the timer starts.
    pub(super) prepared: Vec<Joiner>,
}

type Renewal = Pin<Box<dyn Future<Output = Result<(Joiner, Vec<u8>)>>>>;

/// The reason that a session was replaced with a new one.
enum Renewed {
    Certificate(Box<Joiner>, Vec<u8>),
    Trust(Vec<u8>),
}

impl Member {
    /// Joins the cluster, retrying as Docker Engine does.
    pub(super) async fn join(
        fleet: Rc<Fleet>,
        number: usize,
        source: Ipv4Addr,
        mut prepared: Vec<Joiner>,
    ) -> Result<Member> {
        let first = prepared.pop().context("no key")?;
        let root = fleet.first_root();
        let mut tries = 1;
        let joined = loop {
            match fleet.cluster.join(number, Some(source), &first.csr).await {
                Ok(joined) => break joined,
                Err(error) if tries < JOIN_TRIES => {
                    add(&fleet.tally.refused_joins);
                    fleet.show(&error);
                    tries += 1;
                    sleep(JOIN_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        };
        add(&fleet.tally.certified);
        Ok(Member {
            number,
            source,
            node_id: joined.node_id,
            session_id: String::new(),
            identity: Identity::new(first.key, joined.certificate, &root.dialler)?,
            root,
            prepared,
            fleet,
        })
    }

    /// Runs one session after another, until it is canceled or fails.
    pub(super) async fn live(mut self) -> Result<!> {
        let mut pause = Duration::ZERO;
        loop {
            let mut is_registered = false;
            let ended = self.session(&mut is_registered).await;
            if is_registered {
                self.fleet.left(self.number);
                pause = Duration::ZERO;
            }
            match ended {
                Ok(Renewed::Certificate(joiner, chain)) => {
                    self.identity = Identity::new(joiner.key, chain, &self.root.dialler)?;
                }
                Ok(Renewed::Trust(pem)) => {
                    self.root = self.fleet.root(&pem)?;
                    // The member's chain also leads to the new root.
                    self.identity = self.identity.under(&self.root.dialler)?;
                }
                Err(error) => {
                    add(&self.fleet.tally.broken);
                    self.fleet.show(&error);
                    pause = (pause * 2 + SESSION_PAUSE).min(LONGEST_PAUSE);
                    sleep(below(pause)).await;
                }
            }
        }
    }

    async fn session(&mut self, is_registered: &mut bool) -> Result<Renewed> {
        // 1. Connect and register.
        let (fleet, dialler) = (&self.fleet, &self.root.dialler);
        let dialling = fleet.dial(dialler, self.source, &self.identity.certified);
        let mut connection = dialling.await?;
        let request = SessionRequest {
            held_values: Vec::new(),
            has_unlisted_values: false,
            routes: None,
            description: Some(self.description()),
            session_id: self.session_id.clone(),
            seen: None,
        };
        let session = connection.open(SESSION, &request)?;
        let first = first_message(&self.fleet, &mut connection, session).await?;
        self.session_id.clone_from(&first.session_id);
        *is_registered = true;
        self.fleet
            .registered(self.number, &self.root, &self.identity);
        // 2. Open the streams that Docker Engine opens right away.
        let session_id = self.session_id.clone();
        let request = AssignmentsRequest {
            session_id: session_id.clone(),
        };
        let streams = [
            session,
            connection.open(ASSIGNMENTS, &request)?,
            connection.open(LISTEN, &ListenSubscriptionsRequest {})?,
        ];
        let beat = HeartbeatRequest {
            report: None,
            session_id,
            is_released: false,
        };
        let mut beating = connection.open(HEARTBEAT, &beat)?;
        let mut next_beat: Option<Instant> = None;
        // Reports that are waiting for a response, each with its number of tasks.
        let mut reports: Vec<(u32, usize)> = Vec::new();
        // 3. Send heartbeats and handle messages until the certificate or the root changes.
        let mut renewal: Option<Renewal> = None;
        let mut message = Some(first);
        loop {
            if let Some(message) = message.take() {
                if !message.root_ca.is_empty() && message.root_ca != self.root.pem {
                    return Ok(Renewed::Trust(message.root_ca));
                }
                if renewal.is_none() && is_asked(&message) {
                    renewal = Some(Box::pin(self.renewal()?));
                }
            }
            let renewing = async {
                match &mut renewal {
                    Some(renewal) => renewal.await,
                    None => std::future::pending().await,
                }
            };
            let beat_due = async {
                match next_beat {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                event = connection.next() => match event? {
                    Event::Message(of, bytes) if of == session => {
                        message = Some(SessionMessage::decode(&bytes[..])?);
                    }
                    Event::Message(of, bytes) if of == streams[1] => {
                        let message = Assigned::decode(&bytes[..])?;
                        let new = self.fleet.assigned(self.number, &message);
                        if self.fleet.runs_tasks.get() && !new.is_empty() {
                            let count = new.len();
                            let report = reached(&beat.session_id, new, TaskState::Running);
                            reports.push((connection.open(REPORT, &report)?, count));
                        }
                        let stopped = message.stopped_tasks();
                        if self.fleet.runs_tasks.get() && !stopped.is_empty() {
                            let report = reached(&beat.session_id, stopped, TaskState::Shutdown);
                            reports.push((connection.open(REPORT, &report)?, 0));
                        }
                        if self.fleet.changes_files.get()
                            && let Some(report) = changed(&beat.session_id, &message)
                        {
                            reports.push((connection.open(REPORT, &report)?, 0));
                        }
                    }
                    Event::Message(of, _) if reports.iter().any(|(report, _)| *report == of) => {
                        let responded = reports.extract_if(.., |(report, _)| *report == of);
                        let count: usize = responded.map(|(_, count)| count).sum();
                        self.fleet.running.set(self.fleet.running.get() + count);
                    }
                    Event::Message(of, bytes) if of == beating => {
                        let period = HeartbeatResponse::decode(&bytes[..])?.period;
                        let period = period.context("a beat without a period")?;
                        next_beat = Some(Instant::now() + Duration::try_from(period)?);
                    }
                    Event::End(of) if streams.contains(&of) => bail!("the server ended a stream"),
                    Event::End(of) if of == beating && next_beat.is_none() => {
                        bail!("the server refused a beat");
                    }
                    _ => {}
                },
                renewed = renewing => {
                    let (joiner, chain) = renewed?;
                    return Ok(Renewed::Certificate(Box::new(joiner), chain));
                }
                () = beat_due => {
                    next_beat = None;
                    beating = connection.open(HEARTBEAT, &beat)?;
                }
            }
        }
    }

    /// Renews over a separate connection, retrying until it succeeds.
    fn renewal(&mut self) -> Result<impl Future<Output = Result<(Joiner, Vec<u8>)>> + use<>> {
        let joiner = match self.prepared.pop() {
            Some(joiner) => joiner,
            None => Joiner::new()?,
        };
        let fleet = Rc::clone(&self.fleet);
        let root = Rc::clone(&self.root);
        let certified = Arc::clone(&self.identity.certified);
        let source = self.source;
        let node_id = self.node_id.clone();
        Ok(async move {
            sleep(DEMAND_DELAY).await;
            loop {
                let mut connection = fleet.dial(&root.dialler, source, &certified).await?;
                match renew(&mut connection, &node_id, &joiner.csr).await {
                    Ok(chain) => {
                        connection.close().await?;
                        return Ok((joiner, chain));
                    }
                    Err(error) => {
                        fleet.note_end(&connection, &error);
                        sleep(below(RENEWAL_PAUSE)).await;
                    }
                }
            }
        })
    }

    fn description(&self) -> NodeDescription {
        let plugin = |(r#type, name): (&str, &str)| PluginDescription {
            r#type: r#type.to_owned(),
            name: name.to_owned(),
        };
        let abilities = [
            (&self.fleet.changes_files, PLUGIN_VERSIONS),
            (&self.fleet.delivers_identities, PLUGIN_IDENTITY),
        ];
        let abilities = abilities
            .into_iter()
            .filter_map(|(is_on, name)| is_on.get().then_some((PLUGIN_TYPE, name)));
        NodeDescription {
            hostname: format!("member-{}", self.number),
            platform: Some(Platform {
                architecture: "x86_64".to_owned(),
                os: "linux".to_owned(),
            }),
            resources: Some(Resources {
                nano_cpus: 2_000_000_000,
                memory_bytes: 8 << 30,
                ..Resources::default()
            }),
            engine: Some(EngineDescription {
                engine_version: "20.10.24+dfsg1".to_owned(),
                plugins: PLUGINS.into_iter().chain(abilities).map(plugin).collect(),
                ..EngineDescription::default()
            }),
            tls_info: Some(NodeTlsInfo {
                trust_root: self.root.pem.clone(),
                cert_issuer_subject: self.identity.issuer.subject_der.clone(),
                cert_issuer_public_key: self.identity.issuer.public_key_der.clone(),
            }),
            fips: false,
        }
    }
}

fn status() -> TaskStatus {
    TaskStatus {
        timestamp: Some(timestamp(SystemClock.now())),
        state: TaskState::Running.into(),
        message: "started".to_owned(),
        ..TaskStatus::default()
    }
}

/// Builds a request that reports a state for these tasks.
fn reached(session_id: &str, tasks: Vec<String>, state: TaskState) -> UpdateTaskStatusRequest {
    let mut status = status();
    status.set_state(state);
    let update = |task_id| TaskStatusUpdate {
        task_id,
        status: Some(status.clone()),
    };
    UpdateTaskStatusRequest::new(session_id, tasks.into_iter().map(update).collect())
}

/// Builds a request that confirms file changes in running tasks, or `None` if none were ordered.
fn changed(session_id: &str, message: &Assigned) -> Option<UpdateTaskStatusRequest> {
    let mut status = status();
    let at = status.timestamp;
    let update = |(task_id, changed): (&String, u64)| {
        status.contents = Some(Box::new(VersionReport {
            changed,
            at,
            ..VersionReport::default()
        }));
        TaskStatusUpdate {
            task_id: task_id.clone(),
            status: Some(status.clone()),
        }
    };
    let updates: Vec<_> = message.changed_tasks().map(update).collect();
    (!updates.is_empty()).then(|| UpdateTaskStatusRequest::new(session_id, updates))
}

async fn first_message(
    fleet: &Fleet,
    connection: &mut Connection,
    session: u32,
) -> Result<SessionMessage> {
    loop {
        let event = connection.next().await;
        match event.inspect_err(|error| fleet.note_end(connection, error))? {
            Event::Message(of, bytes) if of == session => {
                return Ok(SessionMessage::decode(&bytes[..])?);
            }
            Event::End(_) => bail!("the server refused the session"),
            Event::Message(..) => {}
        }
    }
}

/// Returns true if the manager has requested that this node renew its certificate.
fn is_asked(message: &SessionMessage) -> bool {
    let node = message.node.as_ref();
    let certificate = node.and_then(|node| node.certificate.as_ref());
    let status = certificate.and_then(|certificate| certificate.status.as_ref());
    status.is_some_and(|status| status.state() == IssuanceState::Rotate)
}

async fn renew(connection: &mut Connection, node_id: &str, csr: &str) -> Result<Vec<u8>> {
    let request = IssueNodeCertificateRequest {
        csr: csr.as_bytes().to_vec(),
        ..IssueNodeCertificateRequest::default()
    };
    let response: IssueNodeCertificateResponse = connection.call(ISSUE, &request).await?;
    ensure!(response.node_id == node_id, "another node's id");
    let request = NodeCertificateStatusRequest {
        node_id: node_id.to_owned(),
    };
    let response: NodeCertificateStatusResponse = connection.call(STATUS, &request).await?;
    let state = response.status.unwrap_or_default().state();
    let certificate = response.certificate.unwrap_or_default();
    ensure!(
        matches!(state, IssuanceState::Issued | IssuanceState::Rotate)
            && certificate.csr == csr.as_bytes(),
        "the certificate's state is {state:?}"
    );
    Ok(certificate.certificate)
}
