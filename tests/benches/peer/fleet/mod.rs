//! A simulated fleet of real gRPC and TLS clients in one process, each with its own key,
//! certificate, and address.
//!
//! Like the other benchmark clients, the fleet runs on one thread, which leaves the remaining CPUs
//! to the server. The checks that a member would run on what it receives are deferred until the
//! timer stops.

mod assigned;
mod console;
mod contents;
mod fanout;
mod growth;
mod identities;
mod idle;
mod joining;
mod member;
mod networks;
mod quarantine;
mod rotation;
mod sources;

use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    net::Ipv4Addr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Error, Result, bail, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::ClientConfig;
use serde_json::json;
use tokio::{
    runtime::Runtime,
    sync::Notify,
    task::{JoinHandle, LocalSet},
    time::sleep,
};
use waxseal_ca::{Clock, SystemClock, TrustBundle};

use self::{
    assigned::Assigned,
    member::{Identity, Member},
};
use crate::{
    clients::{
        dialler::{Dialler, X25519_ONLY},
        h2::Connection,
    },
    one_manager::joins::{Cluster, Joiner},
    servers::server::Server,
};

pub(crate) use self::{
    console::console,
    contents::contents,
    fanout::{fanout, scale},
    growth::growth,
    identities::identities,
    idle::idle,
    joining::joins,
    networks::{addresses, failover, stack},
    quarantine::quarantine,
    rotation::{rotation, rotation_cpu},
    sources::sources,
};

/// The first source address for members. Each gets its own, below the servers' listen addresses.
const FIRST_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 16, 0, 1);
/// Interval for polling the fleet's progress.
const LOOK: Duration = Duration::from_millis(10);
/// Timeout for a few hundred concurrently joining members to open their sessions.
const JOINING: Duration = Duration::from_secs(60);
/// Maximum number of member errors to print.
const SHOWN: usize = 5;

/// A root that members trust.
struct Root {
    pem: Vec<u8>,
    dialler: Dialler,
    /// Number of members with a session that trust this root and have a certificate from it.
    settled: Cell<usize>,
}

fn add(count: &Cell<usize>) {
    count.set(count.get() + 1);
}

fn source_address(member: usize) -> Result<Ipv4Addr> {
    let offset = u32::try_from(member)?;
    Ok(Ipv4Addr::from_bits(FIRST_SOURCE.to_bits() + offset))
}

/// Returns a random duration below `bound`.
fn below(bound: Duration) -> Duration {
    let mut random = [0; 2];
    // Without random bytes the delay is zero, which only makes the load less even.
    let _ = getrandom::fill(&mut random);
    bound.mul_f64(f64::from(u16::from_be_bytes(random)) / f64::from(u16::MAX))
}

/// Raises the open file limit for this process and for servers started later, to fit this many
/// members.
fn raise_descriptors(members: usize) -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    setrlimit(Resource::Nofile, raised).context("raise the limit of open files")?;
    // Each member needs one session, and half of them need a second connection while they renew.
    let needed = members * 3 / 2;
    let is_enough = maximum.is_none_or(|maximum| maximum >= needed as u64);
    ensure!(
        is_enough,
        "a fleet of {members} needs {needed} open files; raise the hard limit (`ulimit -Hn`)"
    );
    Ok(())
}

/// Drains the manager, so that all tasks go to the fleet.
fn drain_manager(server: &Server) -> Result<()> {
    let filter = "%7B%22role%22%3A%5B%22manager%22%5D%7D";
    let nodes = server.engine.get(&format!("/nodes?filters={filter}"))?;
    let node = &nodes[0];
    let id = node["ID"].as_str().context("no manager")?;
    let path = format!("/nodes/{id}/update?version={}", node["Version"]["Index"]);
    let spec = json!({ "Role": "manager", "Availability": "drain" });
    let response = server.engine.call("POST", &path, Some(&spec))?;
    response.expect(200).map(drop)
}

/// Counters for the run so far.
#[derive(Default)]
struct Tally {
    certified: Cell<usize>,
    refused_joins: Cell<usize>,
    /// Connections that closed before the server sent any HTTP/2 data.
    failed_handshakes: Cell<usize>,
    /// Sessions that failed to open, or ended for a reason other than a new certificate or root.
    broken: Cell<usize>,
    shown: Cell<usize>,
}

/// The externally visible status of a member.
#[derive(Default)]
struct Standing {
    /// The time at which its first session opened.
    first: Option<Instant>,
    is_here: bool,
    /// The root that the member trusts and has a certificate from.
    settled: Option<Rc<Root>>,
    /// True if the member has received a task with its secret.
    is_supplied: bool,
    /// The identity that the member last presented.
    identity: Option<Rc<Identity>>,
    /// IDs of the member's tasks in the order of their arrival, if it delivers identities.
    tasks: Vec<String>,
}

/// State shared by all members.
struct Fleet {
    cluster: Cluster,
    roots: RefCell<Vec<Rc<Root>>>,
    standings: RefCell<Vec<Standing>>,
    tally: Tally,
    /// The most recent time that a member received a task with its secret.
    last_supplied: Cell<Option<Instant>>,
    /// True if members report their tasks as running.
    runs_tasks: Cell<bool>,
    /// True if members can change the files of running tasks, as the Waxseal daemon does.
    changes_files: Cell<bool>,
    /// True if members can deliver identities to their tasks, as the Waxseal daemon does.
    delivers_identities: Cell<bool>,
    /// Notified when such a member receives tasks.
    tasks_arrived: Notify,
    /// IDs of the tasks that members have received.
    tasks: RefCell<HashSet<String>>,
    /// The time at which the last of these tasks arrived.
    last_task: Cell<Option<Instant>>,
    /// Number of tasks whose report the manager has acknowledged.
    running: Cell<usize>,
}

/// A fleet connected to one manager, and the runtime that drives it.
struct Host {
    fleet: Rc<Fleet>,
    runtime: Runtime,
    local: LocalSet,
    members: Vec<JoinHandle<Result<()>>>,
}

impl Fleet {
    fn first_root(&self) -> Rc<Root> {
        Rc::clone(&self.roots.borrow()[0])
    }

    /// Returns the root with this PEM, adding it if it is new.
    fn root(&self, pem: &[u8]) -> Result<Rc<Root>> {
        let mut roots = self.roots.borrow_mut();
        if let Some(known) = roots.iter().find(|root| root.pem == pem) {
            return Ok(Rc::clone(known));
        }
        let trust = Arc::new(TrustBundle::from_pem(pem, SystemClock.now())?);
        let root = Rc::new(Root {
            pem: pem.to_vec(),
            dialler: self.cluster.dialler_of(trust)?,
            settled: Cell::default(),
        });
        roots.push(Rc::clone(&root));
        Ok(root)
    }

    async fn dial(
        &self,
        dialler: &Dialler,
        source: Ipv4Addr,
        certified: &Arc<ClientConfig>,
    ) -> Result<Connection> {
        let dialled = dialler.dial(source, certified).await;
        dialled.inspect_err(|_| add(&self.tally.failed_handshakes))
    }

    fn registered(&self, number: usize, root: &Rc<Root>, identity: &Rc<Identity>) {
        let standing = &mut self.standings.borrow_mut()[number];
        let is_settled = identity.is_of(root.dialler.trust());
        standing.identity = Some(Rc::clone(identity));
        standing.first.get_or_insert_with(Instant::now);
        standing.is_here = true;
        if is_settled {
            add(&root.settled);
            standing.settled = Some(Rc::clone(root));
        }
    }

    fn left(&self, number: usize) {
        let standing = &mut self.standings.borrow_mut()[number];
        standing.is_here = false;
        if let Some(root) = standing.settled.take() {
            root.settled.set(root.settled.get() - 1);
        }
    }

    /// Records the error that ended a connection.
    fn note_end(&self, connection: &Connection, error: &Error) {
        if !connection.is_heard() {
            add(&self.tally.failed_handshakes);
        }
        self.show(error);
    }

    fn show(&self, error: &Error) {
        if self.tally.shown.get() < SHOWN {
            add(&self.tally.shown);
            eprintln!("  a member: {error:#}");
        }
    }

    /// Records a member's assignments, and returns the IDs of the new tasks.
    fn assigned(&self, number: usize, message: &Assigned) -> Vec<String> {
        let mut tasks = self.tasks.borrow_mut();
        let new = message.task_ids().filter(|id| tasks.insert((*id).clone()));
        let new: Vec<String> = new.cloned().collect();
        if new.is_empty() {
            return new;
        }
        self.last_task.set(Some(Instant::now()));
        let standing = &mut self.standings.borrow_mut()[number];
        if message.has_secret() && !standing.is_supplied {
            standing.is_supplied = true;
            self.last_supplied.set(Some(Instant::now()));
        }
        if self.delivers_identities.get() {
            standing.tasks.extend_from_slice(&new);
            self.tasks_arrived.notify_waiters();
        }
        new
    }

    fn supplied(&self) -> usize {
        let standings = self.standings.borrow();
        let supplied = standings.iter().filter(|standing| standing.is_supplied);
        supplied.count()
    }

    fn here(&self) -> usize {
        let standings = self.standings.borrow();
        standings.iter().filter(|standing| standing.is_here).count()
    }

    /// Counts the members that have settled on a root other than the first.
    fn moved(&self) -> usize {
        let roots = self.roots.borrow();
        roots.iter().skip(1).map(|root| root.settled.get()).sum()
    }
}

impl Host {
    /// Prepares for `size` members of this server's cluster, and generates `keys` keys for each.
    fn new(server: &Server, size: usize, keys: usize) -> Result<(Host, Vec<Vec<Joiner>>)> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let cluster = Cluster::of(server, &runtime, X25519_ONLY)?;
        let trust = Arc::clone(&cluster.trust);
        let fleet = Fleet {
            cluster,
            roots: RefCell::default(),
            standings: RefCell::new((0..size).map(|_| Standing::default()).collect()),
            tally: Tally::default(),
            last_supplied: Cell::default(),
            runs_tasks: Cell::default(),
            changes_files: Cell::default(),
            delivers_identities: Cell::default(),
            tasks_arrived: Notify::new(),
            tasks: RefCell::default(),
            last_task: Cell::default(),
            running: Cell::default(),
        };
        fleet.root(trust.pem())?;
        let prepared: Result<_> = (0..size)
            .map(|_| (0..keys).map(|_| Joiner::new()).collect())
            .collect();
        let host = Host {
            fleet: Rc::new(fleet),
            runtime,
            local: LocalSet::new(),
            members: Vec::new(),
        };
        Ok((host, prepared?))
    }

    /// Joins the next members concurrently, and waits until each has a session.
    fn join(&mut self, prepared: Vec<Vec<Joiner>>, patience: Duration) -> Result<()> {
        for keys in prepared {
            let number = self.members.len();
            let source = source_address(number)?;
            let fleet = Rc::clone(&self.fleet);
            self.members.push(self.local.spawn_local(async move {
                let member = Member::join(fleet, number, source, keys).await?;
                match member.live().await? {}
            }));
        }
        let all = self.members.len();
        self.until("each has a session", patience, |fleet| {
            Ok(fleet.here() == all)
        })
    }

    /// Creates a fleet whose members join in batches of `at_once`.
    fn gathered(server: &Server, size: usize, at_once: usize, keys: usize) -> Result<Host> {
        let (mut host, mut prepared) = Host::new(server, size, keys)?;
        while !prepared.is_empty() {
            let rest = prepared.split_off(at_once.min(prepared.len()));
            host.join(std::mem::replace(&mut prepared, rest), JOINING)?;
        }
        Ok(host)
    }

    /// Runs the fleet until `holds` returns true.
    fn until(
        &mut self,
        what: &str,
        patience: Duration,
        mut holds: impl FnMut(&Fleet) -> Result<bool>,
    ) -> Result<()> {
        let fleet = Rc::clone(&self.fleet);
        let members = &mut self.members;
        let begin = Instant::now();
        let looking = async {
            while !holds(&fleet)? {
                if begin.elapsed() > patience {
                    let (here, moved) = (fleet.here(), fleet.moved());
                    // If a member gave up, report its error.
                    for member in members.iter_mut().filter(|member| member.is_finished()) {
                        member.await??;
                    }
                    bail!("not in time: {what}; {here} have sessions, {moved} a new root");
                }
                sleep(LOOK).await;
            }
            Ok(())
        };
        self.local.block_on(&self.runtime, looking)
    }

    /// Runs the fleet for `duration`.
    fn rest(&mut self, duration: Duration) {
        self.local
            .block_on(&self.runtime, async { sleep(duration).await });
    }

    /// Runs the fleet while `work` runs on another thread.
    fn during<T: Send + 'static>(
        &mut self,
        what: &str,
        patience: Duration,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let worker = std::thread::spawn(work);
        self.until(what, patience, |_| Ok(worker.is_finished()))?;
        let done = worker.join();
        done.map_err(|_| anyhow::anyhow!("it panicked: {what}"))?
    }

    /// Checks that every connected member has a certificate for its own key that chains to the
    /// newest root.
    fn check(&self) -> Result<()> {
        let trust = Arc::clone(
            self.fleet
                .roots
                .borrow()
                .last()
                .context("no root")?
                .dialler
                .trust(),
        );
        for standing in self.fleet.standings.borrow().iter() {
            if let Some(identity) = standing.identity.as_ref().filter(|_| standing.is_here) {
                identity.check(&trust)?;
            }
        }
        Ok(())
    }

    /// Drops the last `count` members without notifying the manager.
    fn lose(&mut self, count: usize) -> Result<()> {
        ensure!(count <= self.members.len(), "there are not so many");
        let lost = self.members.split_off(self.members.len() - count);
        for (index, member) in lost.into_iter().enumerate() {
            member.abort();
            self.fleet.left(self.members.len() + index);
        }
        self.rest(LOOK);
        Ok(())
    }
}
