//! Converts recorded swarms, and variations of them, in both directions.

#![expect(clippy::unwrap_used, reason = "these are tests")]

mod blockers;
mod control;
mod history;
mod round_trip;
mod way_back;

use std::{
    fs,
    path::Path,
    sync::{Arc, LazyLock},
};

use prost::Message;
use time::{Duration, OffsetDateTime};
use waxseal_autolock::UnlockKey;
use waxseal_cluster::{
    PlainCipher, State, date_time, network_name,
    objects::{
        Actor, Cluster, Command, Network, Node, NodeState, Service, Task, TaskState, command::Op,
    },
    service_name, timestamp,
};
use waxseal_takeover::{
    convert::{Finding, Imported, Severity, import},
    stock::{self, EngineAddresses, Kind, LogEnd, RaftMember, StockState, Store},
};

const RECORDINGS: [&str; 4] = [
    "20.10-locked",
    "20.10-snapshot",
    "28.5-locked",
    "28.5-unlocked",
];

fn unlock_key(name: &str) -> Option<UnlockKey> {
    let text = fs::read_to_string(format!("tests/data/{name}.key")).ok()?;
    Some(UnlockKey::parse(text.trim()).unwrap())
}

/// A stock swarm that a test can edit.
#[derive(Clone)]
struct Swarm {
    store: Store,
    own: RaftMember,
    certificate: Vec<u8>,
    last_index: u64,
    now: OffsetDateTime,
}

impl Swarm {
    fn recorded(name: &str) -> Swarm {
        let path = format!("tests/data/{name}.tar.gz");
        let stock = stock::read(Path::new(&path), unlock_key(name).as_ref()).unwrap();
        let mut swarm = Swarm {
            store: stock.store,
            own: stock.own,
            certificate: stock.certificate,
            last_index: stock.log.last_index,
            now: OffsetDateTime::UNIX_EPOCH,
        };
        let meta = swarm.all::<Cluster>(Kind::Cluster)[0].meta.unwrap();
        swarm.now = date_time(&meta.created_at.unwrap()).unwrap() + Duration::HOUR;
        // The recordings were made after the engine had shut down.
        swarm.edit(Kind::Node, |node: &mut Node| {
            node.status.as_mut().unwrap().set_state(NodeState::Ready);
        });
        swarm.edit(Kind::Task, |task: &mut Task| {
            if task.desired_state() == TaskState::Running {
                task.status.as_mut().unwrap().set_state(TaskState::Running);
            }
        });
        swarm
    }

    fn new() -> Swarm {
        static SWARM: LazyLock<Swarm> = LazyLock::new(|| Swarm::recorded("28.5-unlocked"));
        SWARM.clone()
    }

    fn all<T: Message + Default>(&self, kind: Kind) -> Vec<T> {
        let objects = self.store.objects(kind);
        objects.map(|(_, it)| T::decode(it).unwrap()).collect()
    }

    fn put(&mut self, kind: Kind, id: &str, object: &impl Message) {
        let bytes = object.encode_to_vec().into();
        self.store.insert(kind, id.to_owned(), bytes);
    }

    /// Changes every object of a type. This drops the fields that Waxseal doesn't have.
    fn edit<T: Message + Default>(&mut self, kind: Kind, mut change: impl FnMut(&mut T)) {
        for (id, bytes) in self.store.take(kind) {
            let mut object = T::decode(bytes.as_slice()).unwrap();
            change(&mut object);
            self.put(kind, &id, &object);
        }
    }

    fn edit_web(&mut self, change: impl Fn(&mut Service)) {
        self.edit(Kind::Service, |service: &mut Service| {
            if service_name(service) == "web" {
                change(service);
            }
        });
    }

    fn edit_web_tasks(&mut self, mut change: impl FnMut(&mut Task)) {
        self.edit(Kind::Task, |task: &mut Task| {
            if task.service_annotations.as_ref().unwrap().name == "web" {
                change(task);
            }
        });
    }

    fn edit_backend(&mut self, change: impl Fn(&mut Network)) {
        self.edit(Kind::Network, |network: &mut Network| {
            if network_name(network) == "backend" {
                change(network);
            }
        });
    }

    /// Merges a field into every object of a type, given its path and its contents.
    fn merge(&mut self, kind: Kind, path: &[u32], contents: &[u8]) {
        let field = path.iter().rev().fold(contents.to_vec(), |inner, number| {
            let mut outer = Vec::new();
            prost::encoding::bytes::encode(*number, &inner, &mut outer);
            outer
        });
        self.append(kind, &field);
    }

    fn append(&mut self, kind: Kind, field: &[u8]) {
        for (id, mut bytes) in self.store.take(kind) {
            bytes.extend_from_slice(field);
            self.store.insert(kind, id, bytes);
        }
    }

    fn import(&self) -> Imported {
        let stock = StockState {
            own: self.own.clone(),
            members: vec![self.own.clone()],
            log: LogEnd {
                last_index: self.last_index,
                ..LogEnd::default()
            },
            store: self.store.clone(),
            certificate: self.certificate.clone(),
            addresses: EngineAddresses::default(),
            notes: Vec::new(),
        };
        import(stock, Arc::new(PlainCipher), self.now)
    }

    /// Imports the swarm, and checks that it has exactly these findings.
    #[track_caller]
    fn state(&self, expected: &[&str]) -> State {
        let imported = self.import();
        let codes: Vec<_> = imported
            .findings
            .iter()
            .map(|finding| finding.code)
            .collect();
        assert_eq!(codes, expected, "{:#?}", imported.findings);
        imported.state.unwrap()
    }

    #[track_caller]
    fn apply(&self, state: &mut State, op: Op) {
        let command = Command::new(Actor::default(), timestamp(self.now), op);
        state.apply(command).unwrap();
    }
}

fn codes(findings: &[Finding], severity: Severity) -> Vec<&str> {
    let findings = findings
        .iter()
        .filter(|finding| finding.severity == severity);
    let mut codes: Vec<_> = findings.map(|finding| finding.code).collect();
    codes.dedup();
    codes
}

fn web(state: &State) -> Service {
    let mut services = state.services();
    Service::clone(
        services
            .find(|service| service_name(service) == "web")
            .unwrap(),
    )
}
