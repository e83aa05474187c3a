//! Tests that secrets never leak to disk, logs, responses, core files, or other users.

mod credentials;
mod keys;

use std::{
    fs,
    io::{Read, Write},
    os::unix::{fs::MetadataExt, net::UnixStream, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustix::process::Signal;
use serde_json::json;
use waxseal_tests::{
    Cli, DaemonOptions, Dockerd, Managers, Markers, NetworkNamespace, Scene, Waxseal, eventually,
    manager_token, node_id, require, run, scenario,
};

const SECRETS: u64 = 1000;
/// Pause between the last call and the memory scan.
const REST: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_mins(2);
/// Pause between the parts of a request, so that each part is read separately.
const PAUSE: Duration = Duration::from_millis(30);
const SOON: Duration = Duration::from_secs(30);
/// `nobody` on Debian.
const NOBODY: u32 = 65534;

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn no_marker_is_found_with_autolock() -> Result<()> {
    scenario("marker-on", |scene| search(scene, &["--autolock"]))
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn no_marker_is_found_without_autolock() -> Result<()> {
    scenario("marker-off", |scene| search(scene, &[]))
}

fn search(scene: &Scene, init: &[&str]) -> Result<()> {
    let markers = Markers::new()?;
    let mut node = scene.traced_waxseal("node")?;
    node.init(init)?;
    let key = if init.is_empty() {
        None
    } else {
        Some(node.unlock_key()?)
    };
    // 1. Check after creating 1,000 secrets.
    create(&node, &markers)?;
    responses(&node, &markers)?;
    memory(scene, &node, &markers, "after creation")?;
    disk(&node, &markers)?;
    // 2. Check after a restart, which reads the secrets from the log.
    node.restart()?;
    if let Some(key) = key {
        node.reaches("locked")?;
        node.unlock(&key)?;
    }
    node.reaches("active")?;
    responses(&node, &markers)?;
    memory(scene, &node, &markers, "after a restart")?;
    disk(&node, &markers)?;
    // 3. While a task uses some of the secrets, nothing appears on disk, in a response, or in
    //    /proc.
    use_some(&node)?;
    responses(&node, &markers)?;
    in_proc(&markers)?;
    disk(&node, &markers)?;
    node.docker.ok(&["service", "rm", "user"])?;
    gone(&node)?;
    no_core(&mut node)?;
    disk(&node, &markers)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nothing_stays_in_memory_after_a_task() -> Result<()> {
    scenario("marker-used", |scene| {
        let markers = Markers::new()?;
        let manager = scene.traced_waxseal("node")?;
        manager.init(&[])?;
        let worker = scene.traced_waxseal("worker")?;
        worker.join(&manager.worker_token()?, &manager.remote())?;
        create(&manager, &markers)?;
        large(&manager, &markers)?;
        // This template is expanded on the nodes, and includes other secrets.
        let template = [
            &markers.secret(7)[..],
            b"{{secret \"m0\"}}{{secret \"large\" | len}}",
        ];
        let words = [
            "secret",
            "create",
            "--template-driver",
            "golang",
            "made",
            "-",
        ];
        manager.docker.ok_with_input(&words, &template.concat())?;
        // Run on the worker, because a manager's session with itself stays open and its buffers
        // keep what was sent.
        run_with(
            &manager.docker,
            &["m0", "m1", "large", "made"],
            &["--constraint", "node.role==worker"],
            1,
        )?;
        manager.docker.ok(&["service", "rm", "user"])?;
        gone(&worker)?;
        // The session's buffers are released when it closes.
        worker.docker.ok(&["swarm", "leave"])?;
        memory(scene, &worker, &markers, "of the worker")?;
        memory(scene, &manager, &markers, "of the manager")?;
        manager.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Connections between managers stay open, so the replicated data in their buffers must be sealed.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nothing_stays_in_memory_of_several_managers() -> Result<()> {
    scenario("marker-group", |scene| {
        let markers = Markers::new()?;
        let mut group = Managers::start(scene, 3, &["--autolock", "--availability", "drain"])?;
        let leader = group.leader(0)?;
        let relaying = group.followers()?[0];
        for index in group.followers()? {
            let id = node_id(&group.nodes[index].engine)?;
            let drain = ["node", "update", "--availability", "drain", &id];
            group.nodes[leader].docker.ok(&drain)?;
        }
        let worker = scene.traced_waxseal("worker")?;
        let (asked, leading) = (&group.nodes[relaying], &group.nodes[leader]);
        worker.join(&leading.worker_token()?, &leading.remote())?;
        // 1. Write through a follower, so that the data passes between managers twice.
        create(asked, &markers)?;
        large(asked, &markers)?;
        run_with(
            &asked.docker,
            &["m0", "m1", "large"],
            &["--mode", "global"],
            1,
        )?;
        asked.docker.ok(&["service", "rm", "user"])?;
        gone(&worker)?;
        worker.docker.ok(&["swarm", "leave"])?;
        for (index, node) in group.nodes.iter().enumerate() {
            let what = match index {
                _ if index == leader => "of the leader",
                _ if index == relaying => "of the manager that was asked",
                _ => "of a follower",
            };
            memory(scene, node, &markers, what)?;
        }
        // 2. A manager that joins later receives the secrets in a snapshot or a long log.
        let token = manager_token(&group.nodes[leader])?;
        let late = scene.traced_waxseal("late")?;
        late.join(&token, &group.nodes[leader].remote())?;
        group.nodes.push(late);
        group.settled()?;
        for (node, what) in [(3, "of one that came late"), (leader, "of who sent it all")] {
            memory(scene, &group.nodes[node], &markers, what)?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nothing_stays_in_memory_after_a_task_of_an_engine() -> Result<()> {
    scenario("marker-engine", |scene| {
        let markers = Markers::new()?;
        let manager = scene.traced_waxseal("manager")?;
        manager.init(&["--availability", "drain"])?;
        let engine = scene.dockerd("engine")?;
        engine.join(&manager.worker_token()?, &manager.remote())?;
        manager
            .docker
            .ok_with_input(&["secret", "create", "m0", "-"], &markers.secret(0))?;
        large(&manager, &markers)?;
        let image = ["--no-resolve-image", "--stop-grace-period", "1s"];
        run_image(&manager.docker, &["m0", "large"], &image, "bb:1", 1)?;
        manager.docker.ok(&["service", "rm", "user"])?;
        eventually("no container is left", SOON, || {
            let left = engine.docker.ok(&["ps", "-aq"])?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })?;
        engine.docker.ok(&["swarm", "leave"])?;
        memory(scene, &manager, &markers, "after a task of an engine")
    })
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nothing_stays_in_memory_of_an_engines_worker() -> Result<()> {
    scenario("marker-stock", |scene| {
        let markers = Markers::new()?;
        // A stock manager creates bridges and tunnels, so give it its own network namespace.
        let namespace = NetworkNamespace::new(scene)?;
        let manager = Dockerd::start(scene, "manager", Some(&namespace))?;
        let options = DaemonOptions {
            wrapper: namespace.enter(),
            ..DaemonOptions::traced()
        };
        let worker = Waxseal::start(scene, "worker", &options)?;
        let remote = format!("{}:2377", manager.address);
        let words = ["--listen-addr", &remote, "--advertise-addr", &remote];
        let init = ["swarm", "init", "--availability", "drain"];
        manager.docker.ok(&[&init[..], &words].concat())?;
        let token = manager
            .docker
            .ok(&["swarm", "join-token", "-q", "worker"])?;
        worker.join(&token, &remote)?;
        for (name, data) in [("m0", markers.secret(0)), ("large", repeated(&markers))] {
            manager
                .docker
                .ok_with_input(&["secret", "create", name, "-"], &data)?;
        }
        run_with(
            &manager.docker,
            &["m0", "large"],
            &["--no-resolve-image"],
            1,
        )?;
        manager.docker.ok(&["service", "rm", "user"])?;
        gone(&worker)?;
        worker.docker.ok(&["swarm", "leave"])?;
        memory(scene, &worker, &markers, "of an engine's worker")?;
        Ok(())
    })
}

/// An open connection keeps the most recent data in its buffers. All of it must be gone once the
/// connection closes.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn nothing_stays_in_memory_after_clients_have_left() -> Result<()> {
    scenario("marker-left", |scene| {
        let markers = Markers::new()?;
        let node = scene.traced_waxseal("node")?;
        node.init(&[])?;
        let mut clients = Vec::new();
        for (what, responses, parts) in conversations(&markers) {
            let client = converse(&node, &parts, responses).with_context(|| what.to_owned())?;
            clients.push(client);
        }
        drop(clients);
        memory(scene, &node, &markers, "after clients have left")?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Returns client conversations. Each has the number of expected responses, and the request data in
/// parts that the daemon reads separately.
fn conversations(markers: &Markers) -> Vec<(&'static str, usize, Vec<Vec<u8>>)> {
    let small = |name: &str| {
        let data = STANDARD.encode(markers.secret(1));
        json!({"Name": name, "Data": data}).to_string().into_bytes()
    };
    let large = |name: &str| {
        let data = STANDARD.encode(repeated(markers));
        json!({"Name": name, "Data": data}).to_string().into_bytes()
    };
    let head = |extra: &str, length: usize| {
        let text = format!(
            "POST /secrets/create HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\n\
             {extra}Content-Length: {length}\r\n\r\n"
        );
        text.into_bytes()
    };
    let whole = |body: &[u8]| [&head("", body.len()), body].concat();
    let ping = || b"GET /_ping HTTP/1.1\r\nHost: docker\r\n\r\n".to_vec();
    let (late, cut, long) = (small("late"), small("cut"), small("long"));
    let late_head = head("", late.len());
    let cut_head = head("", cut.len());
    let padding = format!("X-Padding: {}\r\n", "x".repeat(20_000));
    let long_head = head(&padding, long.len());
    let chunked = |name: &str, size: usize| {
        let mut request = b"POST /secrets/create HTTP/1.1\r\nHost: docker\r\n\
            Content-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
            .to_vec();
        for chunk in large(name).chunks(size) {
            request.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
            request.extend_from_slice(chunk);
            request.extend_from_slice(b"\r\n");
        }
        request.extend_from_slice(b"0\r\n\r\n");
        request
    };
    let elsewhere = {
        let body = small("elsewhere");
        let head = format!(
            "POST /elsewhere HTTP/1.1\r\nHost: docker\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        [head.as_bytes(), &body].concat()
    };
    vec![
        ("one request", 1, vec![whole(&small("one"))]),
        ("head and body apart", 1, vec![late_head, late]),
        (
            "all in pieces",
            1,
            vec![
                cut_head[..9].to_vec(),
                cut_head[9..].to_vec(),
                cut[..50].to_vec(),
                cut[50..].to_vec(),
            ],
        ),
        (
            "a long head in pieces",
            1,
            vec![
                long_head[..9_000].to_vec(),
                long_head[9_000..].to_vec(),
                long,
            ],
        ),
        ("a large body", 1, vec![whole(&large("large0"))]),
        (
            "a large body, then others",
            5,
            vec![
                whole(&large("large1")),
                ping(),
                ping(),
                ping(),
                whole(&small("after")),
            ],
        ),
        (
            "a body in many pieces",
            1,
            whole(&large("large2"))
                .chunks(60_000)
                .map(<[u8]>::to_vec)
                .collect(),
        ),
        ("chunks", 1, vec![chunked("chunks0", 5_000)]),
        (
            "chunks in pieces",
            1,
            chunked("chunks1", 30_000)
                .chunks(70_000)
                .map(<[u8]>::to_vec)
                .collect(),
        ),
        (
            "two requests at once",
            2,
            vec![[whole(&small("two0")), whole(&small("two1"))].concat()],
        ),
        (
            "a request and a half",
            1,
            vec![[whole(&small("half")), ping()[..9].to_vec()].concat()],
        ),
        ("a body that no route takes", 1, vec![elsewhere]),
        ("a refused name", 1, vec![whole(&small("not/allowed"))]),
    ]
}

/// Sends the parts one at a time, reads the responses, and stays connected.
fn converse(node: &Waxseal, parts: &[Vec<u8>], responses: usize) -> Result<UnixStream> {
    let mut client = UnixStream::connect(node.engine.socket())?;
    client.set_read_timeout(Some(SOON))?;
    for part in parts {
        client.write_all(part)?;
        sleep(PAUSE);
    }
    let mut said = String::new();
    let mut room = [0; 4096];
    while said.matches("HTTP/1.1 ").count() < responses {
        let read = client.read(&mut room).context("no answer")?;
        ensure!(read > 0, "the daemon hung up: {said}");
        said.push_str(&String::from_utf8_lossy(&room[..read]));
    }
    Ok(client)
}

/// Returns a secret that is too large to fit in any single buffer.
fn repeated(markers: &Markers) -> Vec<u8> {
    (0..1_500).flat_map(|n| markers.secret(n)).collect()
}

fn large(node: &Waxseal, markers: &Markers) -> Result<()> {
    let data = repeated(markers);
    node.docker
        .ok_with_input(&["secret", "create", "large", "-"], &data)?;
    Ok(())
}

fn create(node: &Waxseal, markers: &Markers) -> Result<()> {
    let mut connection = node.engine.connect()?;
    for number in 0..SECRETS {
        let data = STANDARD.encode(markers.secret(number));
        let body = json!({"Name": format!("m{number}"), "Data": data});
        let response = connection
            .call("POST", "/secrets/create", Some(&body))?
            .expect(201)?;
        clean("the answer of create", &response.body, markers)?;
    }
    // Rejected requests and updates also carry secret data.
    let body = json!({"Name": "m1", "Data": STANDARD.encode(markers.secret(1))});
    let response = connection
        .call("POST", "/secrets/create", Some(&body))?
        .expect(409)?;
    clean("a refusal", &response.body, markers)?;
    let secret = node.engine.get("/secrets/m2")?;
    let data = STANDARD.encode(markers.secret(2));
    let body = json!({"Name": "m2", "Labels": {"a": "b"}, "Data": data});
    let path = format!("/secrets/m2/update?version={}", secret["Version"]["Index"]);
    connection.call("POST", &path, Some(&body))?.expect(200)?;
    // Try JSON that is truncated after the data, and data in a position that expects another type.
    for text in [
        format!(r#"{{"Name":"m2","Data":"{data}""#),
        format!(r#"{{"Name":"m2","Labels":"{data}"}}"#),
        format!(r#"{{"Name":{{"{data}":1}}}}"#),
    ] {
        let response = node
            .engine
            .send_bytes("POST", "/secrets/create", text.into_bytes())?;
        clean(
            "a refusal of malformed JSON",
            &response.expect(400)?.body,
            markers,
        )?;
    }
    Ok(())
}

fn clean(what: &str, bytes: &[u8], markers: &Markers) -> Result<()> {
    match markers.in_bytes(bytes) {
        None => Ok(()),
        Some(form) => bail!(
            "{what} has a marker as {form}: {}",
            String::from_utf8_lossy(bytes)
        ),
    }
}

fn responses(node: &Waxseal, markers: &Markers) -> Result<()> {
    let mut paths: Vec<String> = [
        "/_ping",
        "/version",
        "/info",
        "/swarm",
        "/swarm/unlockkey",
        "/nodes",
        "/secrets",
        "/configs",
        "/services",
        "/tasks",
        "/networks",
        "/events?since=1&until=2",
        "/secrets/m0",
        "/secrets/m2",
    ]
    .map(str::to_owned)
    .to_vec();
    for list in ["/services", "/tasks", "/nodes"] {
        let objects = node.engine.get(list)?;
        let ids = objects.as_array().context("no list")?.iter();
        paths.extend(ids.filter_map(|object| Some(format!("{list}/{}", object["ID"].as_str()?))));
    }
    // With `until`, the request replays the stored events and then ends.
    let now = node.engine.get("/info")?["SystemTime"]
        .as_str()
        .map(str::to_owned);
    let until = seconds(&now.context("no time")?)?;
    paths.push(format!("/events?since=1&until={until}"));
    for path in paths {
        let response = node.engine.call("GET", &path, None)?.expect(200)?;
        clean(&path, &response.body, markers)?;
    }
    for words in [
        &["status"][..],
        &["status", "--format", "json"],
        &["secret", "inspect", "m0"],
    ] {
        let output = node.cli.run(words)?;
        clean("our CLI", &output.stdout, markers)?;
        clean("our CLI", &output.stderr, markers)?;
    }
    Ok(())
}

fn seconds(time: &str) -> Result<i64> {
    let output = run(Command::new("date").args(["-u", "+%s", "-d", time]), SOON)?;
    ensure!(output.code == 0, "{}", output.err());
    Ok(output.out().parse()?)
}

/// Searches the daemon's memory for markers.
fn memory(scene: &Scene, node: &Waxseal, markers: &Markers, when: &str) -> Result<()> {
    let path = core_file(scene, node)?;
    let found = markers.in_file(&path)?;
    ensure!(
        found.is_empty(),
        "the daemon's memory has markers ({when}): {found:?}"
    );
    fs::remove_file(path)?;
    Ok(())
}

/// Dumps all of the daemon's memory that a debugger can read, 2 s after the last call.
fn core_file(scene: &Scene, node: &Waxseal) -> Result<PathBuf> {
    sleep(REST);
    let path = scene.dir().join("core");
    let pid = node.pid()?.to_string();
    // Save the thread names for debugging, because the core also contains each thread's registers.
    fs::write(scene.dir().join("threads"), threads(&pid)?)?;
    // Run gdb directly, because `gcore -a` takes several seconds to load the daemon's symbols. Both
    // commands dump the same memory.
    let mut gdb = Command::new(require("gdb", "gdb")?);
    gdb.args(["--nx", "--batch", &format!("--exec=/proc/{pid}/exe")]);
    for command in [
        "set debuginfod enabled off",
        "set auto-solib-add off",
        "set use-coredump-filter off",
        "set dump-excluded-mappings on",
        &format!("attach {pid}"),
        &format!("gcore {}", path.display()),
    ] {
        gdb.args(["-ex", command]);
    }
    let output = run(&mut gdb, LIMIT)?;
    ensure!(output.code == 0, "gdb: {} {}", output.out(), output.err());
    let bytes = fs::metadata(&path)?.len();
    ensure!(bytes > 10 << 20, "the core file has only {bytes} bytes");
    Ok(path)
}

/// Returns the ID and name of each thread.
fn threads(pid: &str) -> Result<String> {
    let mut text = String::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task"))? {
        let entry = entry?;
        let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        text.push_str(&format!("{} {name}", entry.file_name().display()));
    }
    Ok(text)
}

fn disk(node: &Waxseal, markers: &Markers) -> Result<()> {
    // This covers the data root, the exec root, the PID file, and the trace log.
    let found = markers.below(node.dir())?;
    ensure!(found.is_empty(), "markers on disk: {found:?}");
    let log = fs::metadata(node.log())?.len();
    ensure!(log > 1 << 20, "that is no log at trace: {log} bytes");
    Ok(())
}

fn use_some(node: &Waxseal) -> Result<()> {
    run_with(&node.docker, &["m0", "m1"], &[], 1)
}

/// Runs a service with secrets, and waits until its tasks have read them.
fn run_with(docker: &Cli, secrets: &[&str], words: &[&str], tasks: usize) -> Result<()> {
    let words = [words, &["--stop-signal", "KILL"]].concat();
    run_image(docker, secrets, &words, "host", tasks)
}

fn run_image(
    docker: &Cli,
    secrets: &[&str],
    words: &[&str],
    image: &str,
    tasks: usize,
) -> Result<()> {
    let mut line = vec!["service", "create", "--name", "user", "--network", "host"];
    line.extend(secrets.iter().flat_map(|name| ["--secret", name]));
    line.extend(["--update-monitor", "1s"]);
    line.extend(words);
    let script = "cat /run/secrets/* >/dev/null; echo read; exec sleep 1000";
    line.extend([image, "sh", "-c", script]);
    docker.ok(&line)?;
    eventually("the tasks have read", SOON, || {
        let said = docker.ok(&["service", "logs", "--raw", "user"])?;
        ensure!(said.lines().eq(vec!["read"; tasks]), "{said}");
        Ok(())
    })
}

fn gone(node: &Waxseal) -> Result<()> {
    eventually("the task is gone", SOON, || {
        let left = fs::read_dir(node.exec_root().join("tasks"))?.count();
        ensure!(left == 0, "{left} tasks");
        Ok(())
    })
}

/// Searches the environment, command line, and other public names of every process.
fn in_proc(markers: &Markers) -> Result<()> {
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        for file in ["environ", "cmdline", "comm", "mountinfo"] {
            let bytes = fs::read(path.join(file)).unwrap_or_default();
            clean(&path.join(file).display().to_string(), &bytes, markers)?;
        }
    }
    Ok(())
}

/// Checks that an aborted daemon leaves no core file, even with the limit raised.
fn no_core(node: &mut Waxseal) -> Result<()> {
    let pid = node.pid()?.to_string();
    let prlimit = require("prlimit", "util-linux")?;
    let mut raise = Command::new(prlimit);
    if run(raise.args(["--pid", &pid, "--core=unlimited"]), SOON)?.code != 0 {
        // The daemon set the hard limit to zero, and even root may be unable to raise it.
        let limits = fs::read_to_string(format!("/proc/{pid}/limits"))?;
        let line = limits
            .lines()
            .find(|line| line.starts_with("Max core file size"));
        let mut words = line
            .context("no limit of core files")?
            .split_whitespace()
            .skip(4);
        ensure!(
            words.next() == Some("0") && words.next() == Some("0"),
            "{limits}"
        );
    }
    let status = node.aborted()?;
    ensure!(status.signal() == Some(Signal::ABORT.as_raw()), "{status}");
    ensure!(!status.core_dumped(), "the daemon left a core");
    Ok(())
}

/// Checks that another user can't read a process's memory, environment, or files.
fn refused(pid: u32, user: u32) -> Result<()> {
    let user = user.to_string();
    let path = |name: &str| format!("/proc/{pid}/{name}");
    for command in [
        vec!["cat".to_owned(), path("mem")],
        vec!["cat".to_owned(), path("environ")],
        vec!["cat".to_owned(), path("maps")],
        vec!["ls".to_owned(), path("fd")],
        vec!["ls".to_owned(), format!("{}/", path("root"))],
        vec!["ls".to_owned(), format!("{}/run/secrets", path("root"))],
    ] {
        let output = run(
            Command::new("setpriv")
                .args(["--reuid", &user, "--regid", &user, "--clear-groups", "--"])
                .args(&command),
            SOON,
        )?;
        ensure!(
            output.code != 0 && output.stdout.is_empty(),
            "{command:?}: {}",
            output.out()
        );
        ensure!(
            output.err().contains("Permission denied"),
            "{command:?}: {}",
            output.err()
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn another_user_learns_nothing_of_daemon_shim_and_task() -> Result<()> {
    scenario("proc", |scene| {
        let node = scene.traced_waxseal("node")?;
        node.init(&[])?;
        node.docker
            .ok_with_input(&["secret", "create", "m0", "-"], b"content")?;
        node.docker
            .ok_with_input(&["secret", "create", "m1", "-"], b"content")?;
        use_some(&node)?;
        let list = node.engine.get("/tasks")?;
        let task = list[0]["Status"]["ContainerStatus"]["PID"]
            .as_u64()
            .context("no pid")?;
        let task = u32::try_from(task)?;
        let shims = waxseal_tests::processes_below(&node.exec_root())?;
        ensure!(!shims.is_empty(), "no shim was found");
        refused(node.pid()?, NOBODY)?;
        refused(task, NOBODY)?;
        for (pid, words) in &shims {
            refused(*pid, NOBODY)?;
            ensure!(!words.contains("content"), "{words}");
        }
        no_descriptor_is_inherited(&node, task)?;
        node.docker.ok(&["service", "rm", "user"])?;
        gone(&node)?;
        node.docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Checks that a task has only its three standard streams, and none of the daemon's descriptors.
fn no_descriptor_is_inherited(node: &Waxseal, task: u32) -> Result<()> {
    let mut open = Vec::new();
    for entry in fs::read_dir(format!("/proc/{task}/fd"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        open.push((name, fs::read_link(entry.path())?));
    }
    open.sort();
    let names: Vec<&str> = open.iter().map(|(name, _)| name.as_str()).collect();
    ensure!(names == ["0", "1", "2"], "{open:?}");
    let inside = |path: &Path| path.starts_with(node.dir());
    ensure!(!open.iter().any(|(_, path)| inside(path)), "{open:?}");
    Ok(())
}

/// A non-root daemon isn't dumpable, so other processes of the same user can't inspect it.
#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_daemon_without_root_is_not_dumpable() -> Result<()> {
    scenario("dumpable", |scene| {
        let nobody = NOBODY.to_string();
        let home = scene.dir().join("home");
        fs::create_dir(&home)?;
        std::os::unix::fs::chown(scene.dir(), Some(NOBODY), Some(NOBODY))?;
        let options = DaemonOptions {
            wrapper: [
                "setpriv",
                "--reuid",
                &nobody,
                "--regid",
                &nobody,
                "--clear-groups",
                "--",
            ]
            .map(str::to_owned)
            .to_vec(),
            ..DaemonOptions::traced()
        };
        let mut node = Waxseal::prepare(scene, "node", &options)?;
        std::os::unix::fs::chown(node.dir(), Some(NOBODY), Some(NOBODY))?;
        node.up()?;
        let owner = fs::metadata(format!("/proc/{}/environ", node.pid()?))?.uid();
        ensure!(owner == 0, "the kernel calls the daemon dumpable");
        refused(node.pid()?, NOBODY)?;
        node.stop()
    })
}
