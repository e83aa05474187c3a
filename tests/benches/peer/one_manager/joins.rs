//! Measures joins. Each node connects, requests a certificate with a token, and waits for it.

use std::{
    cell::Cell,
    net::Ipv4Addr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use tokio::{runtime::Runtime, task::LocalSet};
use waxseal_ca::{Clock, JoinToken, NodeCredentials, NodeKey, Role, SystemClock, TrustBundle};
use waxseal_cluster::objects::{Availability, IssuanceState, NodeRole};
use waxseal_tests::Scene;
use waxseal_wire::{
    Credentials, ManagerChannel,
    swarmkit::{
        GetRootCaCertificateRequest, IssueNodeCertificateRequest, IssueNodeCertificateResponse,
        NodeCertificateStatusRequest, NodeCertificateStatusResponse,
    },
};

use crate::{
    clients::dialler::{CLASSICAL, Dialler, Groups, X25519_ONLY},
    measure::{Measured, measure},
    report::Comparison,
    servers::server::{Program, Server},
};

/// Concurrent joins, joins per run, and the minimum ratio of a stock manager's CPU time to
/// Waxseal's.
type Load = (usize, usize, Option<f64>);

pub(crate) const CONCURRENT: Load = (64, 2_000, Some(4.0));
const LOADS: [Load; 3] = [(1, 1_000, None), (16, 1_000, None), CONCURRENT];
/// Timeout for all nodes of one run to get their certificates.
const PATIENCE: Duration = Duration::from_mins(2);

pub(crate) const ISSUE: &str = "/docker.swarmkit.v1.NodeCA/IssueNodeCertificate";
pub(crate) const STATUS: &str = "/docker.swarmkit.v1.NodeCA/NodeCertificateStatus";

/// The information that every node needs to join a cluster.
pub(crate) struct Cluster {
    dialler: Dialler,
    token: String,
    /// The root that the token refers to.
    pub(crate) trust: Arc<TrustBundle>,
}

/// A joining node's key and CSR, generated before the timer starts.
pub(crate) struct Joiner {
    pub(crate) key: NodeKey,
    pub(crate) csr: String,
}

/// The result of a join.
pub(crate) struct Joined {
    /// Index of the joining node.
    number: usize,
    pub(crate) node_id: String,
    pub(crate) certificate: Vec<u8>,
}

/// Measures joins at increasing levels of concurrency.
pub(crate) fn certify(scene: &Scene, rounds: usize) -> Result<()> {
    let programs = [Program::Current, Program::Stock];
    LOADS
        .into_iter()
        .try_for_each(|load| compare(scene, &programs, rounds, load))
}

/// Runs one workload on a new cluster of each program, and prints the results.
pub(crate) fn compare(
    scene: &Scene,
    programs: &[Program],
    rounds: usize,
    (at_once, count, target): Load,
) -> Result<()> {
    let runs = Comparison::run(programs, rounds, |program| {
        run_fresh(scene, program, at_once, count, X25519_ONLY)
    })?;
    runs.rates(&format!("joins, {at_once} at a time"), None);
    let target = target.map(|ratio| ("stock", ratio));
    runs.costs(
        "manager CPU time per join",
        "µs",
        target,
        Measured::cpu_micros,
    );
    Ok(())
}

/// Like [`compare`], but the clients let the manager choose among the classical groups.
pub(crate) fn compare_classical(scene: &Scene, programs: &[Program], rounds: usize) -> Result<()> {
    let (at_once, count, _) = CONCURRENT;
    let runs = Comparison::run(programs, rounds, |program| {
        run_fresh(scene, program, at_once, count, CLASSICAL)
    })?;
    let title = format!("joins by clients without the post-quantum group, {at_once} at a time");
    runs.rates(&title, Some(("stock", 3.5)));
    runs.costs(
        "manager CPU time per join",
        "µs",
        None,
        Measured::cpu_micros,
    );
    Ok(())
}

/// Joins `count` nodes without measuring.
pub(crate) fn fill(server: &Server, count: usize) -> Result<()> {
    run(server, 16, count, X25519_ONLY).map(drop)
}

/// Joins `count` nodes to a new cluster.
fn run_fresh(
    scene: &Scene,
    program: Program,
    at_once: usize,
    count: usize,
    groups: Groups,
) -> Result<Measured> {
    Server::with_fresh(scene, program, |server| {
        let measured = run(server, at_once, count, groups)?;
        let nodes = server.engine.get("/nodes")?;
        let nodes = nodes.as_array().context("not a list")?.len();
        ensure!(nodes == count + 1, "the cluster has {nodes} nodes");
        Ok(measured)
    })
}

fn run(server: &Server, at_once: usize, count: usize, groups: Groups) -> Result<Measured> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let cluster = Rc::new(Cluster::of(server, &runtime, groups)?);
    let joiners = Joiner::many(count)?;
    let mut all = Vec::new();
    let measured = measure(&[server], || {
        let joining = join_all(&cluster, at_once, &joiners);
        let (joined, latencies) = LocalSet::new().block_on(&runtime, joining)?;
        all = joined;
        Ok(latencies)
    })?;
    cluster.check(&joiners, &all)?;
    Ok(measured)
}

impl Joiner {
    fn many(count: usize) -> Result<Rc<[Joiner]>> {
        (0..count).map(|_| Joiner::new()).collect()
    }

    pub(crate) fn new() -> Result<Joiner> {
        let key = NodeKey::generate()?;
        let csr = key.csr_pem()?;
        Ok(Joiner { key, csr })
    }
}

impl Cluster {
    pub(crate) fn of(server: &Server, runtime: &Runtime, groups: Groups) -> Result<Cluster> {
        runtime.block_on(Cluster::fetch(
            server.remote(),
            server.worker_token()?,
            groups,
        ))
    }

    async fn fetch(remote: String, token: String, groups: Groups) -> Result<Cluster> {
        let channel = ManagerChannel::dial(&remote, Credentials::FetchRoot).await?;
        let request = GetRootCaCertificateRequest {};
        let response = channel.ca().get_root_ca_certificate(request).await?;
        let pem = response.into_inner().certificate;
        JoinToken::parse(&token)?.check_bundle(&pem)?;
        let trust = Arc::new(TrustBundle::from_pem(&pem, SystemClock.now())?);
        Ok(Cluster {
            dialler: Dialler::new(remote.parse()?, Arc::clone(&trust), groups)?,
            token,
            trust,
        })
    }

    /// Returns a dialer for this cluster's manager that trusts a different root.
    pub(crate) fn dialler_of(&self, trust: Arc<TrustBundle>) -> Result<Dialler> {
        self.dialler.trusting(trust)
    }

    pub(crate) async fn join(
        &self,
        number: usize,
        source: Option<Ipv4Addr>,
        csr: &str,
    ) -> Result<Joined> {
        // 1. Connect without a certificate.
        let mut connection = self.dialler.join(source).await?;
        // 2. Send the request with the token.
        let request = IssueNodeCertificateRequest {
            role: NodeRole::Worker.into(),
            csr: csr.as_bytes().to_vec(),
            token: self.token.as_bytes().to_vec(),
            availability: Availability::Active.into(),
        };
        let response: IssueNodeCertificateResponse = connection.call(ISSUE, &request).await?;
        let node_id = response.node_id;
        // 3. Fetch the certificate. The manager holds the call until it is ready.
        let request = NodeCertificateStatusRequest {
            node_id: node_id.clone(),
        };
        let response: NodeCertificateStatusResponse = connection.call(STATUS, &request).await?;
        let state = response.status.unwrap_or_default().state();
        if state != IssuanceState::Issued {
            bail!("the certificate's state is {state:?}");
        }
        connection.close().await?;
        Ok(Joined {
            number,
            node_id,
            certificate: response.certificate.unwrap_or_default().certificate,
        })
    }

    /// Checks that each node got a certificate from this cluster for its own key.
    fn check(&self, joiners: &[Joiner], joined: &[Joined]) -> Result<()> {
        ensure!(joined.len() == joiners.len(), "some did not join");
        for Joined {
            number,
            node_id,
            certificate,
        } in joined
        {
            let joiner = joiners.get(*number).context("one too many")?;
            let key = NodeKey::from_pkcs8_pem(joiner.key.pkcs8_pem().as_bytes())?;
            let now = SystemClock.now();
            let credentials = NodeCredentials::new(certificate, key, &self.trust, now)?;
            let identity = credentials.identity();
            ensure!(
                identity.role == Role::Worker && identity.node_id == *node_id,
                "a certificate is for {identity:?}"
            );
        }
        Ok(())
    }
}

/// Runs all joins, `at_once` at a time, and returns their results and latencies.
async fn join_all(
    cluster: &Rc<Cluster>,
    at_once: usize,
    joiners: &Rc<[Joiner]>,
) -> Result<(Vec<Joined>, Vec<Duration>)> {
    let next = Rc::new(Cell::new(0));
    let clients: Vec<_> = (0..at_once)
        .map(|_| {
            let (cluster, joiners, next) =
                (Rc::clone(cluster), Rc::clone(joiners), Rc::clone(&next));
            tokio::task::spawn_local(async move {
                let (mut joined, mut latencies) = (Vec::new(), Vec::new());
                while let Some(joiner) = joiners.get(next.get()) {
                    let number = next.replace(next.get() + 1);
                    let begin = Instant::now();
                    joined.push(cluster.join(number, None, &joiner.csr).await?);
                    latencies.push(begin.elapsed());
                }
                anyhow::Ok((joined, latencies))
            })
        })
        .collect();
    let all = async {
        let (mut joined, mut latencies) = (Vec::new(), Vec::new());
        for client in clients {
            let (some, times) = client.await??;
            joined.extend(some);
            latencies.extend(times);
        }
        Ok((joined, latencies))
    };
    tokio::time::timeout(PATIENCE, all)
        .await
        .context("no certificates in time")?
}
