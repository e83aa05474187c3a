//! A mock daemon on a Unix socket. It records the requests, and can fail some of them.

use std::{
    collections::VecDeque,
    fs,
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    process::{Command, Stdio},
    sync::Arc,
};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use waxseal_api_types::dry_run::DryRunRequest;

use super::commands::REMOVE_SEALING_KEY;

pub(crate) const OLD_BACKUP: &str = "backups/waxseal-20200101T000000Z.backup";
pub(crate) const UNLOCK_KEY: &str = "SWMKEY-1-marker";

/// How a request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Status(u16),
    NoLeader,
    Disconnect,
    /// The request that contains the trigger fails, although its change took effect.
    AfterCommit,
    /// The request that contains the trigger gets the cluster object as a deployer sees it.
    Hidden,
    /// The daemon doesn't have the route that contains the trigger.
    NoRoute,
    /// The daemon has no route for dry runs, like Waxseal 0.5.0.
    NoDryRuns,
}

#[derive(Default)]
pub(crate) struct Log {
    /// The method and path of each request. A dry run has the prefix `DRY`.
    pub(crate) requests: Vec<String>,
    /// The failures that haven't happened yet.
    pub(crate) faults: VecDeque<Fault>,
}

pub(crate) struct Daemon {
    pub(crate) dir: TempDir,
    pub(crate) log: Arc<Mutex<Log>>,
    line: String,
}

pub(crate) struct Output {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Daemon {
    /// Starts a daemon for one command line. The faults follow a request that contains `trigger`.
    pub(crate) fn new(line: &str, trigger: &'static str, faults: &[Fault]) -> Daemon {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let backup = "/../../tests/golden/backup-v1.backup";
        fs::copy(
            env!("CARGO_MANIFEST_DIR").to_owned() + backup,
            at("old.backup"),
        )
        .unwrap();
        fs::write(at("passphrase"), "golden").unwrap();
        fs::write(at("values.env"), "x2=golden\n").unwrap();
        fs::create_dir(at("backups")).unwrap();
        fs::write(at(OLD_BACKUP), "").unwrap();
        let listener = UnixListener::bind(at("sock")).unwrap();
        let log = Arc::new(Mutex::new(Log {
            requests: Vec::new(),
            faults: faults.iter().copied().collect(),
        }));
        let (shared, command) = (Arc::clone(&log), line.to_owned());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                serve(&stream, &command, trigger, &shared);
            }
        });
        let line = line.to_owned();
        Daemon { dir, log, line }
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_waxseal"));
        let socket = format!("unix://{}/sock", self.dir.path().display());
        command
            .args(["-H", &socket])
            .args(self.line.split_whitespace());
        command
            .current_dir(&self.dir)
            .env_clear()
            .stdin(Stdio::null());
        command
    }

    pub(crate) fn run(&self) -> Output {
        let output = self.command().output().unwrap();
        Output {
            code: output.status.code(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Runs a command that must succeed.
    pub(crate) fn ok(&self) -> Output {
        let output = self.run();
        assert_eq!(output.code, Some(0), "{}: {}", self.line, output.err);
        output
    }
}

fn serve(mut stream: &UnixStream, command: &str, trigger: &str, log: &Mutex<Log>) {
    let Some((mut request, body)) = read_request(stream) else {
        return;
    };
    let mut log = log.lock();
    let mut dry_run = None;
    if request.ends_with(DryRunRequest::ROUTE) {
        if log.faults.contains(&Fault::NoDryRuns) {
            let _ = write!(stream, "HTTP/1.1 404 X\r\n\r\n{{}}");
            return;
        }
        let body = dry_run.insert(serde_json::from_slice::<DryRunRequest>(&body).unwrap());
        let path = body.request.path.split('?').next().unwrap();
        request = format!("{} {path}", body.request.method);
    }
    let is_triggered = log.requests.iter().any(|request| request.contains(trigger));
    // After a failed request, a takeover asks whether the daemon is locked.
    let can_fail = is_triggered && request.starts_with("GET") && !request.ends_with("/status");
    let is_direct = request.contains(trigger)
        && matches!(
            log.faults.front(),
            Some(Fault::AfterCommit | Fault::Hidden | Fault::NoRoute)
        );
    let fault = ((can_fail || is_direct) && !log.faults.contains(&Fault::NoDryRuns))
        .then(|| log.faults.pop_front())
        .flatten();
    let has_changed = match &dry_run {
        Some(body) => !body.earlier.is_empty(),
        None => log.requests.iter().any(|it| !it.starts_with("GET")),
    };
    let (status, header, body) = match fault {
        Some(Fault::Disconnect) => return,
        Some(Fault::NoLeader) => (
            500,
            "waxseal-reason: no_leader\r\n",
            json!({"message": "no"}),
        ),
        Some(Fault::AfterCommit) => (500, "", json!({"message": "injected"})),
        Some(Fault::Hidden) => (200, "", json!({"Spec": null, "JoinTokens": null})),
        Some(Fault::NoRoute) => (404, "", json!({"detail": "page not found"})),
        Some(Fault::Status(status)) => (status, "", json!({"message": "injected"})),
        Some(Fault::NoDryRuns) | None => (200, "", response(&request, command, has_changed)),
    };
    let prefix = if dry_run.is_some() { "DRY " } else { "" };
    log.requests.push(format!("{prefix}{request}"));
    let _ = write!(stream, "HTTP/1.1 {status} X\r\n{header}\r\n{body}");
}

/// Returns the method and the path without the query, and the body.
fn read_request(stream: &UnixStream) -> Option<(String, Vec<u8>)> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        reader.read_line(&mut head).ok().filter(|read| *read > 0)?;
    }
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    while head.contains("chunked") && !body.ends_with(b"\r\n0\r\n\r\n") {
        reader
            .read_until(b'\n', &mut body)
            .ok()
            .filter(|read| *read > 0)?;
    }
    let request = head.split(" HTTP/").next()?.split('?').next()?;
    Some((request.to_owned(), body))
}

/// Has the fields of every kind of object.
fn object(name: &str) -> Value {
    let id = format!("id-{name}");
    json!({
        "ID": id, "Id": id, "id": id, "task_id": id, "node_id": id, "ServiceID": id, "Slot": 1,
        "Name": name, "name": name, "task": name, "hostname": name,
        "Spec": {"Name": name, "Role": "worker", "Mode": {"Replicated": {"Replicas": 0}}},
        "Description": {"Hostname": name}, "state": "current", "version": 2, "restored": true,
    })
}

fn response(request: &str, command: &str, has_changed: bool) -> Value {
    let list = json!(["x10", "x2", "a"].map(object));
    let request = request
        .replace("/waxseal/v1", "")
        .replace("/configs", "/secrets");
    let (method, path) = request.split_once(' ').unwrap();
    match (method, path) {
        ("POST", "/secrets/versions" | "/secrets/refresh" | "/secrets/import") => {
            json!([object("x2")])
        }
        ("POST", "/networks/keys/rotate") => json!({"all": true}),
        (_, "/info") => json!({"Swarm": {"LocalNodeState": "inactive", "NodeID": "id-a"}}),
        (_, "/status") if command.starts_with("status") => {
            json!({"state": "active", "role": "worker"})
        }
        (_, "/status") if command == "unlock --check" => {
            json!({"state": "active", "role": "manager", "group": {"autolock": true}})
        }
        (_, "/status") => json!({"state": "active", "role": "manager"}),
        (_, "/swarm") if command.starts_with("swarm update --autolock=true") => json!({"Spec": {}}),
        (_, "/swarm") => json!({"Spec": {"EncryptionConfig": {"AutoLockManagers": true}}}),
        (_, "/swarm/unlockkey") => json!({"UnlockKey": UNLOCK_KEY}),
        (_, "/swarm/init") => json!("id-a"),
        (_, "/identity") => json!({"jwt_keys": [{"state": "next"}]}),
        (_, "/keys") => {
            let state = if has_changed { "replaced" } else { "due" };
            json!({"keys": [{"name": "unlock_key", "state": state}]})
        }
        (_, "/rejoin") => json!({"is_accepted": true, "has_session": true}),
        (_, "/findings") => json!({"coverage": "cluster"}),
        (_, "/managers") => json!({"managers": list}),
        (_, "/restore") if command.contains("--keep-root") => {
            json!({"autolock": true, "unlock_key": "SWMKEY-1-new", "waiting": 1})
        }
        (_, "/returns") => json!({"nodes": list}),
        (_, "/secrets/origins") => {
            let is_config = command.starts_with("config");
            let value = |name| json!({"name": name, "is_config": is_config});
            json!({"retained": (["x10", "x2", "a"].map(value))})
        }
        (_, "/stacks/x2/release") => json!({"consequences": ["alice would lose access"]}),
        (_, "/secrets/keys") => {
            let previous = REMOVE_SEALING_KEY.trim_start_matches("--remove ");
            let keys = json!([{"public_key": "current"}, {"public_key": previous}]);
            json!({"sealing_keys": keys, "next_login_key": "next"})
        }
        (_, "/nodes/certificates") => {
            let serial = if has_changed { "02" } else { "01" };
            json!([{"node_id": "id-x2", "ready": true, "state": "issued", "serial": serial}])
        }
        ("GET", "/takeover/recover") => json!({"changes": ["remove manager x2"]}),
        (_, "/takeover") => {
            let phase = match (command.split(' ').nth(1), has_changed) {
                (Some("run"), false) => "none",
                (Some("back"), true) => "returned",
                _ => "taken",
            };
            json!({"phase": phase, "nodes": [{"progress": "done"}]})
        }
        (_, "/nodes/x2") if command.starts_with("node demote") => {
            json!({"ID": "id-x2", "Spec": {"Role": "manager"}})
        }
        // The engine's node disappears when it is adopted.
        (_, "/nodes") if has_changed => json!([]),
        (_, "/restore/tasks" | "/secrets/usage" | "/unlock-key/warnings") => json!([]),
        (_, "/secrets/x2/versions" | "/secrets/id-x2/versions") => {
            let old = (!has_changed).then(|| json!({"version": 1}));
            let versions: Vec<_> = [json!({"version": 2})].into_iter().chain(old).collect();
            json!({"name": "x2", "id": "id-x2", "version": 2, "versions": versions, "tasks": list})
        }
        (
            "GET",
            "/nodes"
            | "/services"
            | "/tasks"
            | "/secrets"
            | "/secrets/unused"
            | "/networks"
            | "/users"
            | "/stacks"
            | "/sources"
            | "/join-tokens"
            | "/services/x2/identities",
        ) => list,
        ("GET", _) if !path.ends_with("x2") => json!({}),
        _ => object("x2"),
    }
}
