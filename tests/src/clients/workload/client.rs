//! The calls that a workload's clients make.

use std::{collections::BTreeSet, sync::atomic::Ordering, thread, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{Role, Shared, VersionedSecret, backup, data_for};
use crate::{
    ApiResponse, Engine, Random,
    history::{Event, Fate, Kind, Read, Write},
};

/// Like Docker, a node that can't read the cluster's state lists only its own networks. A listing
/// is complete if it has this network.
pub(super) const PERMANENT_NETWORK: &str = "permanent";
/// The label that holds a register's value.
pub(super) const VALUE: &str = "v";
/// Minimum pause after a failed call.
const FAILURE_PAUSE: Duration = Duration::from_millis(25);
/// A burst divides the pauses by this.
const BURST_FACTOR: u32 = 50;
/// Average number of objects of each kind that [`Operation::Churn`] maintains.
const POPULATION: usize = 4;
/// An error leaves a write's outcome open only if it has one of these texts. The first covers "may
/// or may not have taken effect" and "took effect, but". Earlier releases need the others.
const INCONCLUSIVE: [&str; 3] = [" effect", "deadline exceeded", "the manager has stopped"];

#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Create(Kind),
    List(Kind),
    /// Lists the objects, and then creates or removes one.
    Churn(Kind),
    ReadRegister,
    Replace,
    ReadVersions,
    Update,
    Rollback,
    RenewIdentities,
    Backup,
}

pub(super) struct Client<'a> {
    shared: &'a Shared,
    engine: &'a Engine,
    /// The index of the client's manager, if its writes count as that manager's progress.
    manager: Option<usize>,
}

impl<'a> Client<'a> {
    pub(super) fn new(
        shared: &'a Shared,
        engine: &'a Engine,
        manager: Option<usize>,
    ) -> Client<'a> {
        Client {
            shared,
            engine,
            manager,
        }
    }

    pub(super) fn run(&self, role: &Role, mut random: Random) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let operation = role.operations[random.below(role.operations.len())];
            let mut pause = random.up_to(2 * self.shared.slowdown * role.pause);
            let result = self.perform(operation, &mut random);
            if self.shared.begin.elapsed() < *self.shared.burst_end.lock() {
                pause /= BURST_FACTOR;
            }
            // Calls fail if the manager is down or has no leader. The history has the outcome.
            thread::park_timeout(match result {
                Ok(()) => pause,
                Err(_) => pause.max(FAILURE_PAUSE),
            });
        }
    }

    fn perform(&self, operation: Operation, random: &mut Random) -> Result<()> {
        let (registers, secrets) = (&self.shared.registers, &self.shared.secrets);
        match operation {
            Operation::Create(kind) => self.create(kind),
            Operation::List(kind) => self.list(kind).map(drop),
            Operation::Churn(kind) => {
                let names = self.list(kind)?;
                match names.iter().nth(random.below(2 * POPULATION)) {
                    Some(name) => self.remove(kind, name),
                    None => self.create(kind),
                }
            }
            Operation::ReadRegister => self.read_register(pick(registers, random)?).map(drop),
            Operation::Replace => self.replace(pick(registers, random)?),
            Operation::ReadVersions => self.read_versions(pick(secrets, random)?).map(drop),
            Operation::Update => self.update(pick(secrets, random)?),
            Operation::Rollback => self.roll_back(pick(secrets, random)?),
            Operation::RenewIdentities => {
                let service = pick(&self.shared.services.lock(), random)?.clone();
                let path = format!("/waxseal/v1/services/{service}/identities/renew");
                self.change(&path, "identity.renew")
            }
            Operation::Backup => self.back_up(),
        }
    }

    /// Sends and records a write, and returns the response. Fails unless it is acknowledged.
    pub(super) fn write(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        mut write: Write,
    ) -> Result<Value> {
        // Without a connection, nothing was sent.
        let mut connection = self.engine.connect()?;
        let (reply, span) = self.shared.timed(|| connection.call(method, path, body));
        let fate = fate(&reply);
        let response = reply
            .as_ref()
            .ok()
            .and_then(|response| response.json().ok());
        let response = response.unwrap_or_default();
        if fate == Fate::Done {
            if let Write::Update { version, .. } = &mut write {
                // The checker rejects version 0.
                *version = Some(response[0]["version"].as_u64().unwrap_or_default());
            }
            if let Some(manager) = self.manager {
                let last = &mut self.shared.last_writes.lock()[manager];
                *last = span.begin.max(*last);
            }
        }
        self.record(Event::Write(write, fate, span));
        let status = reply?.status;
        ensure!(fate == Fate::Done, "{path}: {status}: {response}");
        Ok(response)
    }

    /// Sends a GET request, and records what `parse` finds in the response.
    fn read(
        &self,
        path: &str,
        parse: impl FnOnce(&Value) -> Option<Read>,
    ) -> Result<(Read, Value)> {
        let (response, span) = self.shared.timed(|| self.engine.get(path));
        let response = response?;
        let read = parse(&response).with_context(|| format!("{path} returned {response}"))?;
        self.record(Event::Read(read.clone(), span));
        Ok((read, response))
    }

    fn record(&self, event: Event) {
        self.shared.events.lock().push(event);
    }

    fn next_number(&self) -> u64 {
        self.shared.numbers.fetch_add(1, Ordering::Relaxed)
    }

    fn create(&self, kind: Kind) -> Result<()> {
        let name = format!("{}{}", self.shared.prefix, self.next_number());
        let (path, body) = match kind {
            Kind::Secret => (
                "/secrets/create",
                json!({"Name": name, "Data": STANDARD.encode(&name)}),
            ),
            Kind::Network => (
                "/networks/create",
                json!({"Name": name, "Driver": "overlay"}),
            ),
            Kind::User => (collection(kind), json!({"name": name, "role": "viewer"})),
        };
        let create = Write::Create(kind, name);
        self.write("POST", path, Some(&body), create).map(drop)
    }

    fn remove(&self, kind: Kind, name: &str) -> Result<()> {
        let path = format!("{}/{name}", collection(kind));
        let remove = Write::Remove(kind, name.to_owned());
        self.write("DELETE", &path, None, remove).map(drop)
    }

    pub(super) fn list(&self, kind: Kind) -> Result<BTreeSet<String>> {
        let pointer = match kind {
            Kind::Secret => "/Spec/Name",
            Kind::Network => "/Name",
            Kind::User => "/name",
        };
        let (read, _) = self.read(collection(kind), |list| {
            let names = list.as_array()?.iter();
            let names = names.filter_map(|object| object.pointer(pointer)?.as_str());
            let is_complete =
                kind != Kind::Network || names.clone().any(|name| name == PERMANENT_NETWORK);
            is_complete.then(|| self.shared.listing(kind, names))
        })?;
        match read {
            Read::List(_, names) => Ok(names),
            other => bail!("{other:?} is not a listing"),
        }
    }

    /// Reads a register, and returns its object.
    pub(super) fn read_register(&self, (key, path): &(String, String)) -> Result<Value> {
        let (_, object) = self.read(path, |object| {
            let value = object["Spec"]["Labels"][VALUE].as_str();
            Some(Read::Register {
                key: key.clone(),
                version: object["Version"]["Index"].as_u64()?,
                value: value.unwrap_or("0").parse().ok()?,
            })
        })?;
        Ok(object)
    }

    fn replace(&self, register: &(String, String)) -> Result<()> {
        let mut object = self.read_register(register)?;
        let expected = object["Version"]["Index"].as_u64().context("no version")?;
        let (key, value) = (register.0.clone(), self.next_number());
        object["Spec"]["Labels"][VALUE] = json!(value.to_string());
        let path = format!("{}/update?version={expected}", register.1);
        let replace = Write::Replace {
            key,
            expected,
            value,
        };
        self.write("POST", &path, Some(&object["Spec"]), replace)
            .map(drop)
    }

    pub(super) fn read_versions(&self, secret: &VersionedSecret) -> Result<Read> {
        let path = format!("/waxseal/v1/secrets/{}/versions", secret.name);
        let (read, _) = self.read(&path, |response| {
            let versions = response["versions"].as_array()?.iter();
            let values =
                versions.map(|version| version["version"].as_u64().zip(version["bytes"].as_u64()));
            Some(Read::Versions {
                key: secret.name.clone(),
                current: response["version"].as_u64()?,
                values: values.collect::<Option<_>>()?,
            })
        })?;
        Ok(read)
    }

    fn update(&self, secret: &VersionedSecret) -> Result<()> {
        // The read keeps workers and offline managers from using up values, which grow the data.
        self.read_versions(secret)?;
        let key = secret.name.clone();
        let value = secret.last_value.fetch_add(1, Ordering::Relaxed) + 1;
        let change = json!({"name": key, "data": STANDARD.encode(data_for(value))});
        self.change_versions(
            &change,
            Write::Update {
                key,
                value,
                version: None,
            },
        )
    }

    /// Rolls back to the newest version before the current one, unless a client has tried that.
    fn roll_back(&self, secret: &VersionedSecret) -> Result<()> {
        let Read::Versions {
            key,
            current,
            values,
        } = self.read_versions(secret)?
        else {
            bail!("the read has no versions");
        };
        let versions = values.iter().map(|(version, _)| *version);
        let version = versions
            .filter(|version| *version < current)
            .max()
            .unwrap_or(0);
        if secret.last_rollback.fetch_max(version, Ordering::Relaxed) >= version {
            return Ok(());
        }
        let change = json!({"name": key, "rollback": version});
        self.change_versions(&change, Write::Rollback { key, version })
    }

    fn change_versions(&self, change: &Value, write: Write) -> Result<()> {
        let body = json!({"changes": [change]});
        self.write("POST", "/waxseal/v1/secrets/versions", Some(&body), write)
            .map(drop)
    }

    fn change(&self, path: &str, action: &'static str) -> Result<()> {
        self.write("POST", path, None, Write::Other { action, field: "" })
            .map(drop)
    }

    fn back_up(&self) -> Result<()> {
        let request = backup::request()?;
        let call = || {
            self.engine
                .call("POST", "/waxseal/v1/backup", Some(&request))
        };
        let (response, span) = self.shared.timed(call);
        let contents = backup::contents(self.shared, &response?.expect(200)?.body);
        self.record(Event::Backup(
            contents.map_err(|error| format!("{error:#}")),
            span,
        ));
        self.change("/waxseal/v1/backup/stored", "backup.store")
    }
}

fn pick<'a, T>(choices: &'a [T], random: &mut Random) -> Result<&'a T> {
    ensure!(!choices.is_empty(), "there is nothing to choose from");
    Ok(&choices[random.below(choices.len())])
}

fn collection(kind: Kind) -> &'static str {
    match kind {
        Kind::Secret => "/secrets",
        Kind::Network => "/networks",
        Kind::User => "/waxseal/v1/users",
    }
}

/// Classifies the outcome of a write. An error is a definite rejection unless it says otherwise.
fn fate(response: &Result<ApiResponse>) -> Fate {
    let Ok(response) = response else {
        return Fate::Unknown;
    };
    let text = String::from_utf8_lossy(&response.body);
    if response.status.is_success() {
        Fate::Done
    } else if INCONCLUSIVE.iter().any(|marker| text.contains(marker)) {
        Fate::Unknown
    } else {
        Fate::Refused
    }
}
