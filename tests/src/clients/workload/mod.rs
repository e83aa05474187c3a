//! Runs concurrent clients against several managers, and records what they observe.

mod backup;
mod client;

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufWriter, Write as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::client::{Client, Operation};
use crate::{
    Engine, Random,
    history::{Event, Fate, Kind, Read, Span, Write, violations},
    seed,
};

/// Number of registers, and of secrets whose data clients update.
const OBJECTS: usize = 2;
/// Maximum number of violations in an error message.
const SHOWN_VIOLATIONS: usize = 20;

/// What a client does, and how fast.
struct Role {
    /// The client chooses among these at random.
    operations: &'static [Operation],
    /// Pause after a successful call.
    pause: Duration,
    /// Timeout after which the client gives up and records the outcome as unknown.
    patience: Duration,
}

/// Uses only what every feature level supports.
const BASIC: Role = {
    use Operation::{Create, List, ReadRegister, Replace};
    const CREATE: Operation = Create(Kind::Secret);
    Role {
        operations: &[
            CREATE,
            CREATE,
            CREATE,
            List(Kind::Secret),
            Replace,
            Replace,
            ReadRegister,
            ReadRegister,
        ],
        pause: Duration::from_millis(4),
        patience: Duration::from_secs(8),
    }
};

/// The patience is longer than a manager waits for a leader, so that the history includes the
/// errors that managers report after a fault.
const WRITER: Role = {
    use Operation::{Churn, RenewIdentities, Replace, Rollback, Update};
    Role {
        operations: &[
            Churn(Kind::Secret),
            Churn(Kind::Secret),
            Churn(Kind::Secret),
            Churn(Kind::Network),
            Churn(Kind::Network),
            Churn(Kind::User),
            Churn(Kind::User),
            Replace,
            Replace,
            Update,
            Update,
            Rollback,
            RenewIdentities,
        ],
        pause: Duration::from_millis(300),
        patience: Duration::from_secs(12),
    }
};

/// Gives up quickly, so that it keeps asking a manager that is cut off while the others continue.
const READER: Role = {
    use Operation::{List, ReadRegister, ReadVersions};
    Role {
        operations: &[
            List(Kind::Secret),
            List(Kind::Network),
            List(Kind::User),
            ReadRegister,
            ReadVersions,
        ],
        pause: Duration::from_millis(150),
        patience: Duration::from_secs(1),
    }
};

/// A manager writes backups at the lowest priority, which takes long on a busy machine.
const ARCHIVIST: Role = Role {
    operations: &[Operation::Backup],
    pause: Duration::from_secs(6),
    patience: Duration::from_secs(60),
};

/// Clients that read and write until they are stopped or dropped. Each uses one manager.
#[derive(Debug)]
pub struct Workload {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    seed: u64,
}

#[derive(Debug)]
struct Shared {
    begin: Instant,
    stop: AtomicBool,
    events: Mutex<Vec<Event>>,
    /// Until this time, the clients pause only briefly.
    burst_end: Mutex<Duration>,
    /// The factor for the clients' pauses.
    slowdown: u32,
    /// The source of unique names and register values.
    numbers: AtomicU64,
    /// The start of the names that clients create and remove.
    prefix: String,
    kinds: &'static [Kind],
    /// The path of each object whose labels clients replace, by name or ID.
    registers: Vec<(String, String)>,
    secrets: Vec<VersionedSecret>,
    /// The services whose identities clients renew.
    services: Mutex<Vec<String>>,
    /// For each manager, when the latest write that it acknowledged was sent.
    last_writes: Mutex<Vec<Duration>>,
}

/// A secret whose data clients update and roll back.
#[derive(Debug)]
struct VersionedSecret {
    name: String,
    last_value: AtomicU64,
    last_rollback: AtomicU64,
}

impl Workload {
    /// Starts `clients` clients for each of `managers`. They create and list secrets, and replace
    /// the labels of two dedicated secrets and of the nodes whose IDs are in `nodes`. Nothing else
    /// may update those objects during the run.
    ///
    /// # Errors
    /// Fails if the secrets can't be created.
    pub fn start(managers: &[Engine], clients: usize, nodes: &[String]) -> Result<Workload> {
        let mut shared = Shared::new(managers)?;
        let nodes = nodes.iter().map(|id| (id.clone(), format!("/nodes/{id}")));
        shared.registers.extend(nodes);
        let roles = vec![&BASIC; clients];
        Ok(Workload::spawn(shared, managers, &roles, seed()?))
    }

    /// Like [`Workload::start`] without nodes, but multiplies the clients' pauses by `slowdown`.
    ///
    /// # Errors
    /// Fails if the secrets can't be created.
    pub fn start_slowly(managers: &[Engine], clients: usize, slowdown: u32) -> Result<Workload> {
        let mut shared = Shared::new(managers)?;
        shared.slowdown = slowdown;
        let roles = vec![&BASIC; clients];
        Ok(Workload::spawn(shared, managers, &roles, seed()?))
    }

    /// Starts slower clients that also use secret versions, networks, users, identities, and
    /// backups. They remove what they create, so they can run for hours. `managers` may include
    /// nodes that are promoted later, but not as its first entry.
    ///
    /// # Errors
    /// Fails if the objects that the clients share can't be created.
    pub fn start_mixed(managers: &[Engine], seed: u64) -> Result<Workload> {
        Workload::start_mixed_slowly(managers, seed, 1)
    }

    /// Like [`Workload::start_mixed`], but multiplies the clients' pauses by `slowdown`.
    ///
    /// # Errors
    /// Fails if the objects that the clients share can't be created.
    pub fn start_mixed_slowly(managers: &[Engine], seed: u64, slowdown: u32) -> Result<Workload> {
        let mut shared = Shared::new(managers)?;
        shared.slowdown = slowdown;
        shared.kinds = &Kind::ALL;
        for number in 0..OBJECTS {
            let name = format!("data-{}{number}", shared.prefix);
            create_secret(&managers[0], &name)?;
            shared.secrets.push(VersionedSecret {
                name,
                last_value: AtomicU64::new(1),
                last_rollback: AtomicU64::new(0),
            });
        }
        let body = json!({"Name": client::PERMANENT_NETWORK, "Driver": "overlay"});
        let created = managers[0].call("POST", "/networks/create", Some(&body))?;
        // An earlier workload may have created the network.
        if created.status != 409 {
            created.expect(201)?;
        }
        let roles = [&WRITER, &WRITER, &READER, &ARCHIVIST];
        Ok(Workload::spawn(shared, managers, &roles, seed))
    }

    fn spawn(shared: Shared, managers: &[Engine], roles: &[&'static Role], seed: u64) -> Workload {
        let shared = Arc::new(shared);
        let mut threads = Vec::new();
        for (index, engine) in managers.iter().enumerate() {
            for &role in roles {
                let random = Random::new(seed, threads.len() + 1);
                let (shared, engine) = (Arc::clone(&shared), engine.clone());
                threads.push(thread::spawn(move || {
                    let engine = engine.with_limit(role.patience);
                    Client::new(&shared, &engine, Some(index)).run(role, random);
                }));
            }
        }
        Workload {
            shared,
            threads,
            seed,
        }
    }

    /// Returns the names of the secrets whose data the clients change.
    #[must_use]
    pub fn secrets(&self) -> Vec<String> {
        let secrets = self.shared.secrets.iter();
        secrets.map(|secret| secret.name.clone()).collect()
    }

    /// Returns the value that a secret's data stands for, or `None` if no client wrote that data.
    #[must_use]
    pub fn value_of(data: &[u8]) -> Option<u64> {
        let value = data.len() as u64;
        (data == data_for(value)).then_some(value)
    }

    /// Makes the clients renew a service's identities from now on.
    pub fn renew_identities(&self, service: &str) {
        self.shared.services.lock().push(service.to_owned());
    }

    /// Makes the clients much faster for a while, so that a fault interrupts many calls.
    pub fn burst(&self, duration: Duration) {
        *self.shared.burst_end.lock() = self.now() + duration;
        self.threads
            .iter()
            .for_each(|handle| handle.thread().unpark());
    }

    /// Returns the time since the start of the run.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.shared.begin.elapsed()
    }

    /// Returns the indices of the managers that acknowledged a write that was sent after `time`.
    #[must_use]
    pub fn managers_that_wrote_since(&self, time: Duration) -> Vec<usize> {
        let last_writes = self.shared.last_writes.lock();
        let indices = 0..last_writes.len();
        indices.filter(|index| last_writes[*index] > time).collect()
    }

    /// Returns the number of writes acknowledged so far.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        let events = self.shared.events.lock();
        let is_done = |event: &&Event| matches!(event, Event::Write(_, Fate::Done, _));
        events.iter().filter(is_done).count()
    }

    /// Sends a POST request, records it as `write`, and returns the response.
    ///
    /// # Errors
    /// Fails unless the write is acknowledged.
    pub fn post(&self, engine: &Engine, path: &str, body: &Value, write: Write) -> Result<Value> {
        Client::new(&self.shared, engine, None).write("POST", path, Some(body), write)
    }

    /// Adds an observation to the history.
    pub fn record(&self, event: Event) {
        self.shared.events.lock().push(event);
    }

    /// Reads and records every object, and returns the current value of each secret whose data the
    /// clients change.
    ///
    /// # Errors
    /// Fails if a read fails.
    pub fn read_all(&self, engine: &Engine) -> Result<BTreeMap<String, u64>> {
        let client = Client::new(&self.shared, engine, None);
        for kind in self.shared.kinds {
            client.list(*kind)?;
        }
        for register in &self.shared.registers {
            client.read_register(register)?;
        }
        let secrets = self.shared.secrets.iter();
        let reads = secrets.map(|secret| client.read_versions(secret));
        let reads: Vec<Read> = reads.collect::<Result<_>>()?;
        Ok(reads.iter().filter_map(Read::current_value).collect())
    }

    /// Stops the clients, and waits for their last calls.
    ///
    /// # Errors
    /// Fails if a client panicked.
    pub fn stop(&mut self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.threads
            .iter()
            .for_each(|handle| handle.thread().unpark());
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("a client panicked"))?;
        }
        Ok(())
    }

    /// Removes and returns the events that were recorded so far.
    #[must_use]
    pub fn take_history(&self) -> Vec<Event> {
        std::mem::take(&mut self.shared.events.lock())
    }

    /// Writes a history to a file in `dir`, and returns a message with the file's path.
    ///
    /// # Errors
    /// Fails if the file can't be written.
    pub fn save(events: &[Event], dir: &Path) -> Result<String> {
        let path = dir.join("history");
        let mut file = BufWriter::new(File::create(&path)?);
        for event in events {
            writeln!(file, "{event:?}")?;
        }
        file.flush()?;
        Ok(format!(
            "all {} events are in {}",
            events.len(),
            path.display()
        ))
    }

    /// Checks a history.
    ///
    /// # Errors
    /// Fails with the first violations.
    pub fn check(events: &[Event]) -> Result<()> {
        let found = violations(events);
        let shown = &found[..found.len().min(SHOWN_VIOLATIONS)];
        ensure!(found.is_empty(), "{} violations: {shown:?}", found.len());
        Ok(())
    }

    /// Stops the clients, reads everything once more through each of `managers`, and checks the
    /// history. If there is a violation, the history is saved in `dir`. Returns the number of
    /// acknowledged writes.
    ///
    /// # Errors
    /// Fails if the history has a violation, or if there was nothing to check.
    pub fn finish(mut self, managers: &[Engine], dir: &Path) -> Result<usize> {
        self.stop()?;
        for engine in managers {
            self.read_all(engine).context("the last reads")?;
        }
        let acknowledged = self.acknowledged();
        let events = self.take_history();
        if let Err(error) = Workload::check(&events) {
            let saved = Workload::save(&events, dir)?;
            bail!("seed {}: {error}; {saved}", self.seed);
        }
        ensure!(acknowledged > 0, "nothing was acknowledged");
        Ok(acknowledged)
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Creates the secrets that serve as registers.
    fn new(managers: &[Engine]) -> Result<Shared> {
        let first = managers.first().context("no manager")?;
        // A cluster can have several workloads with the same seed.
        let run = getrandom::u32().map_err(|error| anyhow!("random bytes: {error}"))?;
        let mut registers = Vec::new();
        for number in 0..OBJECTS {
            let name = format!("register-{run:08x}-{number}");
            let id = create_secret(first, &name)?;
            registers.push((name, format!("/secrets/{id}")));
        }
        Ok(Shared {
            begin: Instant::now(),
            stop: AtomicBool::new(false),
            events: Mutex::default(),
            burst_end: Mutex::default(),
            slowdown: 1,
            numbers: AtomicU64::new(1),
            prefix: format!("h{run:08x}-"),
            kinds: &[Kind::Secret],
            registers,
            secrets: Vec::new(),
            services: Mutex::default(),
            last_writes: Mutex::new(vec![Duration::ZERO; managers.len()]),
        })
    }

    /// Runs a call, and returns its result and span.
    fn timed<T>(&self, call: impl FnOnce() -> T) -> (T, Span) {
        let begin = self.begin.elapsed();
        let result = call();
        let end = self.begin.elapsed();
        (result, Span { begin, end })
    }

    /// Returns the listing that consists of the clients' own names.
    fn listing<'a>(&self, kind: Kind, names: impl Iterator<Item = &'a str>) -> Read {
        let own = names.filter(|name| name.starts_with(&self.prefix));
        Read::List(kind, own.map(str::to_owned).collect())
    }
}

/// Returns the data for a value. Its length is the value, because the API reveals a secret's length
/// but not its data. An hour of updates reaches a few kilobytes.
fn data_for(value: u64) -> Vec<u8> {
    let pattern = format!("{value} ");
    pattern.bytes().cycle().take(value as usize).collect()
}

/// Creates a secret with the value 1, and returns its ID.
fn create_secret(engine: &Engine, name: &str) -> Result<String> {
    let body = json!({"Name": name, "Data": STANDARD.encode(data_for(1))});
    let created = engine.call("POST", "/secrets/create", Some(&body))?;
    let created = created.expect(201)?.json()?;
    Ok(created["ID"].as_str().context("no ID")?.to_owned())
}
