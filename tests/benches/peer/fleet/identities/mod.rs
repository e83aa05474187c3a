//! Measures service identities: how fast the leader signs, compared with Vault, and what an
//! identity costs a task on its node.

mod native;
mod vault;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use rustls::{RootCertStore, pki_types::UnixTime, server::WebPkiClientVerifier};
use serde_json::json;
use waxseal_cluster::identity::MAX_SIGN_BATCH;
use waxseal_tests::Scene;
use waxseal_wire::waxseal::{
    IdentityRequest, SignIdentitiesRequest, SignIdentitiesResponse, WatchIdentitiesRequest,
};

use self::vault::Vault;
use super::{Fleet, Host, drain_manager, raise_descriptors, source_address};
use crate::{
    clients::h2::Connection,
    measure::{Measured, measure},
    one_manager::joins::Joiner,
    report::{self, Pairs},
    servers::server::{Server, Side, order},
};

const SIGN: &str = "/waxseal.v1.Identities/Sign";
const WATCH: &str = "/waxseal.v1.Identities/Watch";
const LABEL: &str = "waxseal.identity";

/// Number of members, which is also the number of connections to Vault.
const MEMBERS: usize = 100;
/// Default number of tasks, and of certificates in each run.
const TASKS: usize = 10_000;
/// Target for Waxseal's rate as a multiple of Vault's.
const RATE_TARGET: f64 = 3.0;
/// Target for the time until every task has its first certificate.
const FIRST_TARGET: Duration = Duration::from_secs(5);
/// Time for the manager to finish one step's background work before the next step.
const PAUSE: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_mins(2);

pub(crate) fn identities(scene: &Scene, rounds: usize) -> Result<()> {
    let tasks = match std::env::var("WAXSEAL_IDENTITY_TASKS") {
        Ok(number) => number.parse().context("WAXSEAL_IDENTITY_TASKS")?,
        Err(_) => TASKS,
    };
    raise_descriptors(tasks)?;
    signing(scene, rounds, tasks)?;
    native::costs(scene, rounds, tasks)
}

/// Each round starts a new cluster, so its first certificates include creating the root.
fn signing(scene: &Scene, rounds: usize, tasks: usize) -> Result<()> {
    let keys: Vec<_> = (0..tasks).map(|_| Joiner::new()).collect::<Result<_>>()?;
    let vault = Vault::start(scene, &keys)?;
    let mut first = Vec::new();
    let mut batched = Pairs::of(["waxseal", "vault"]);
    let mut single = Pairs::of(["waxseal", "vault"]);
    for round in 0..rounds {
        let server = Server::start(scene, Side::Ours, &format!("identities{round}"), false)?;
        let (mut host, prepared) = Host::new(&server, MEMBERS, 1)?;
        host.fleet.delivers_identities.set(true);
        host.join(prepared, PATIENCE)?;
        drain_manager(&server)?;
        first.push(first_certificates(&mut host, &server, &keys)?);
        for side in order(round) {
            if side == Side::Ours {
                for (batch, pairs) in [(MAX_SIGN_BATCH, &mut batched), (1, &mut single)] {
                    pairs.ours.push(renew(&mut host, &server, &keys, batch)?);
                }
            } else {
                let run = vault.sign_all(&mut host)?;
                batched.other.push(run.clone());
                single.other.push(run);
            }
        }
    }
    let title = "certificates signed, all of a node's tasks in one call";
    report::rates(title, &batched, Some(RATE_TARGET));
    let title = "certificates signed, one in each call";
    report::rates(title, &single, Some(RATE_TARGET));
    let title = format!("first certificates for {tasks} tasks on {MEMBERS} members");
    report::times(&title, &first);
    println!("target: < {FIRST_TARGET:?}\n");
    Ok(())
}

/// Returns the time from creating a service until each of its tasks has a certificate.
fn first_certificates(host: &mut Host, server: &Server, keys: &[Joiner]) -> Result<Duration> {
    let spec = json!({
        "Name": "web",
        "Labels": { LABEL: "true" },
        "TaskTemplate": { "ContainerSpec": { "Image": "none:1" } },
        "Mode": { "Replicated": { "Replicas": keys.len() } },
    });
    host.rest(PAUSE);
    let (run, engine) = (Run::new(host, keys, MAX_SIGN_BATCH), server.engine.clone());
    let begin = Instant::now();
    let creating = std::thread::spawn(move || {
        let response = engine.call("POST", "/services/create", Some(&spec))?;
        response.expect(201).map(drop)
    });
    let signed = run.sign_all(host);
    let took = begin.elapsed();
    creating.join().ok().context("the request panicked")??;
    signed?;
    run.check()?;
    Ok(took)
}

/// Signs another certificate for every task, with up to `batch` requests in each call.
fn renew(host: &mut Host, server: &Server, keys: &[Joiner], batch: usize) -> Result<Measured> {
    host.rest(PAUSE);
    let run = Run::new(host, keys, batch);
    let measured = measure(&[server], || run.sign_all(host))?;
    run.check()?;
    Ok(Measured {
        count: keys.len(),
        ..measured
    })
}

/// A run in which each task gets one certificate.
struct Run<'k> {
    fleet: Rc<Fleet>,
    keys: &'k [Joiner],
    batch: usize,
    /// Number of keys that have been sent.
    used: Cell<usize>,
    /// Each response, with the keys in its request.
    responses: RefCell<Vec<(&'k [Joiner], SignIdentitiesResponse)>>,
}

impl<'k> Run<'k> {
    fn new(host: &Host, keys: &'k [Joiner], batch: usize) -> Self {
        Run {
            fleet: Rc::clone(&host.fleet),
            keys,
            batch,
            used: Cell::default(),
            responses: RefCell::default(),
        }
    }

    /// Runs the fleet until every key has a certificate, and returns the latency of each call.
    fn sign_all(&self, host: &Host) -> Result<Vec<Duration>> {
        let members = try_join_all((0..MEMBERS).map(|member| self.sign_for(member)));
        let all = async { tokio::time::timeout(PATIENCE, members).await };
        let latencies = host.local.block_on(&host.runtime, all);
        Ok(latencies.context("no certificates in time")??.concat())
    }

    /// Requests certificates for one member's tasks as they arrive, with one call at a time.
    async fn sign_for(&self, member: usize) -> Result<Vec<Duration>> {
        let (mut open, mut done, mut latencies) = (None, 0, Vec::new());
        while self.used.get() < self.keys.len() {
            let Some((keys, request)) = self.next_request(member, done) else {
                self.fleet.tasks_arrived.notified().await;
                continue;
            };
            // The server closes a connection that stays silent, so it isn't opened in advance.
            let connection = match &mut open {
                Some(connection) => connection,
                None => open.insert(self.connect(member).await?),
            };
            let begin = Instant::now();
            let response = connection.call(SIGN, &request).await?;
            latencies.push(begin.elapsed());
            self.responses.borrow_mut().push((keys, response));
            done += keys.len();
        }
        // Members that are still waiting for tasks won't get any.
        self.fleet.tasks_arrived.notify_waiters();
        Ok(latencies)
    }

    async fn connect(&self, member: usize) -> Result<Connection> {
        let identity = self.fleet.standings.borrow()[member].identity.clone();
        let identity = identity.context("a member has no session")?;
        let (root, source) = (self.fleet.first_root(), source_address(member)?);
        let mut connection = root.dialler.dial(source, &identity.certified).await?;
        connection.open(WATCH, &WatchIdentitiesRequest {})?;
        Ok(connection)
    }

    /// Builds a request for the member's tasks after the first `done`, if it has any.
    fn next_request(
        &self,
        member: usize,
        done: usize,
    ) -> Option<(&'k [Joiner], SignIdentitiesRequest)> {
        let standings = self.fleet.standings.borrow();
        let tasks = standings[member].tasks[done..].chunks(self.batch).next()?;
        let keys = self.keys[self.used.get()..].chunks(tasks.len()).next()?;
        self.used.set(self.used.get() + keys.len());
        let requests = tasks.iter().zip(keys).map(|(task, key)| IdentityRequest {
            task_id: task.clone(),
            csr: key.csr.clone().into_bytes(),
            tokens: Vec::new(),
        });
        let requests = requests.collect();
        Some((keys, SignIdentitiesRequest { requests }))
    }

    /// Checks that each key got a certificate that chains to the root. This runs after the timer
    /// stops.
    fn check(&self) -> Result<()> {
        let responses = self.responses.borrow();
        let view = responses.first().and_then(|(_, first)| first.view.as_ref());
        let roots = &view.context("no response has a view")?.roots;
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(roots.iter().map(|root| root[..].into()));
        let provider = Arc::new(waxseal_key_exchange::classical_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(store.into(), provider);
        let verifier = verifier.build()?;
        for (keys, response) in responses.iter() {
            ensure!(response.identities.len() == keys.len(), "some are missing");
            for (key, signed) in keys.iter().zip(&response.identities) {
                ensure!(signed.refusal.is_empty(), "refused: {}", signed.refusal);
                let leaf = signed.chain.first().context("a chain is empty")?;
                verifier.verify_client_cert(&leaf[..].into(), &[], UnixTime::now())?;
                let key = key.key.spki_der();
                let has_key = leaf.windows(key.len()).any(|window| window == key);
                ensure!(has_key, "a certificate is for another key");
            }
        }
        Ok(())
    }
}
