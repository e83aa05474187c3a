//! Tests the full Engine API on the Waxseal socket with a stock engine behind it. The engine's
//! responses must pass through unchanged.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::Shutdown,
    os::unix::{fs::symlink, net::UnixStream},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waxseal_tests::{Cli, DaemonOptions, Dockerd, Scene, Waxseal, eventually, scenario};

const SOON: Duration = Duration::from_secs(30);
/// Larger than any buffer along the way.
const MUCH: usize = 8 << 20;
/// Fields of `/info` that don't come from the engine, or that change between calls.
const OWN_INFO: [&str; 6] = [
    "NEventsListener",
    "NFd",
    "NGoroutines",
    "Swarm",
    "SystemTime",
    "Warnings",
];

/// An engine and the daemon in front of it.
struct Pair {
    engine: Dockerd,
    front: Waxseal,
}

impl Pair {
    fn new(scene: &Scene) -> Result<Pair> {
        let engine = scene.dockerd("engine")?;
        // Use a symlink, because any process that names the engine's directory is killed with the
        // engine.
        let socket = scene.dir().join("behind");
        symlink(engine.engine.socket(), &socket)?;
        let options = DaemonOptions {
            arguments: vec![
                "--engine".to_owned(),
                format!("unix://{}", socket.display()),
            ],
            ..DaemonOptions::default()
        };
        let front = Waxseal::start(scene, "front", &options)?;
        Ok(Pair { engine, front })
    }

    /// Runs a command against both sockets and compares all of its output.
    fn same(&self, words: &[&str], input: &[u8]) -> Result<Vec<u8>> {
        let run = |docker: &Cli| docker.run_with_input(words, input);
        let (direct, through) = (run(&self.engine.docker)?, run(&self.front.docker)?);
        ensure!(
            (direct.code, &direct.stdout, &direct.stderr)
                == (through.code, &through.stdout, &through.stderr),
            "{words:?}: the engine says {} {} {}, and through our socket {} {} {}",
            direct.code,
            direct.out(),
            direct.err(),
            through.code,
            through.out(),
            through.err()
        );
        Ok(through.stdout)
    }
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn containers_and_images_work_through_our_socket() -> Result<()> {
    scenario("one-socket", |scene| {
        let pair = Pair::new(scene)?;
        let docker = &pair.front.docker;
        let run = ["run", "--rm", "--network", "host"];
        // 1. Containers: output, exit codes, input, and EOF.
        let fails = "echo out; echo complaint >&2; exit 7";
        pair.same(&[&run[..], &["bb:1", "sh", "-c", fails]].concat(), b"")?;
        let count = ["-i", "bb:1", "busybox", "wc", "-c"];
        let counted = pair.same(&[&run[..], &count].concat(), &vec![b'x'; MUCH])?;
        ensure!(counted == format!("{MUCH}\n").as_bytes());
        let rest = ["--network", "host", "bb:1", "sleep", "1000"];
        docker.ok(&[&["run", "-d", "--name", "rests"], &rest[..]].concat())?;
        let exec = ["exec", "-i", "rests", "sh", "-c", "cat; echo end; exit 3"];
        pair.same(&exec, b"first\nlast\n")?;
        let direct = exec_without_upgrade(&pair.engine.engine)?;
        let through = exec_without_upgrade(&pair.front.engine)?;
        ensure!(
            direct == through && direct.ends_with("5\n"),
            "{direct:?} {through:?}"
        );
        // 2. Images: build from a stream, save, and load.
        let recipe = b"FROM bb:1\nRUN echo built > /made\nCMD [\"cat\", \"/made\"]\n";
        docker.ok_with_input(&["build", "--network", "host", "-t", "made:1", "-"], recipe)?;
        ensure!(pair.same(&[&run[..], &["made:1"]].concat(), b"")? == b"built\n");
        ensure!(buildkit(scene, &pair)? == b"s3cret\n");
        let saved = save(&pair, "made:1")?;
        docker.ok(&["rmi", "made:1"])?;
        let loaded = docker.ok_with_input(&["load"], &saved)?;
        ensure!(loaded == "Loaded image: made:1", "{loaded}");
        for words in [
            &["export", "rests"][..],
            &["cp", "rests:/busybox", "-"],
            &["cp", "rests:/nothing", "-"],
            &["save", "nothing"],
        ] {
            pair.same(words, b"")?;
        }
        // 3. Lists and system information.
        for words in [
            &["ps", "-a", "--no-trunc", "--format", "{{.ID}} {{.Command}}"][..],
            // List only one image, because images from the same second have no defined order.
            &["images", "--format", "{{.ID}} {{.Repository}}", "made"],
            &["network", "ls", "--no-trunc"],
            &["network", "inspect", "host"],
            &["network", "inspect", "nothing"],
            &["system", "df"],
            &["inspect", "rests"],
        ] {
            pair.same(words, b"")?;
        }
        facts(&pair)?;
        docker.ok(&["rm", "-f", "rests"])?;
        Ok(())
    })
}

/// Returns the full response to a client that sends input without requesting an upgrade.
fn exec_without_upgrade(api: &waxseal_tests::Engine) -> Result<String> {
    let count = json!({"AttachStdin": true, "AttachStdout": true, "Cmd": ["busybox", "wc", "-c"]});
    let made = api.call("POST", "/containers/rests/exec", Some(&count))?;
    let made = made.expect(201)?.json()?;
    let id = made["Id"].as_str().context("no id")?;
    let mut stream = &UnixStream::connect(api.socket())?;
    stream.set_read_timeout(Some(SOON))?;
    write!(
        stream,
        "POST /exec/{id}/start HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\n\
         Content-Length: 2\r\n\r\n{{}}"
    )?;
    let (mut reader, mut response) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut response)? > "\r\n".len() {}
    stream.write_all(b"input")?;
    stream.shutdown(Shutdown::Write)?;
    reader.read_to_string(&mut response)?;
    Ok(response)
}

/// Saves an image through both sockets, and compares the archives' files. Newer engines put the
/// current time in the archive's headers.
fn save(pair: &Pair, image: &str) -> Result<Vec<u8>> {
    let read = |docker: &Cli| {
        let output = docker.run(&["save", image])?;
        ensure!(
            output.code == 0 && output.stderr.is_empty(),
            "{}",
            output.err()
        );
        let mut files = Vec::new();
        for entry in tar::Archive::new(&*output.stdout).entries()? {
            let (mut entry, mut data) = (entry?, Vec::new());
            entry.read_to_end(&mut data)?;
            let mut header = entry.header().clone();
            header.set_mtime(0);
            header.set_cksum();
            files.push((*header.as_bytes(), data));
        }
        Ok((files, output.stdout))
    };
    let (direct, _) = read(&pair.engine.docker)?;
    let (through, archive) = read(&pair.front.docker)?;
    ensure!(direct == through, "the archives of {image} differ");
    Ok(archive)
}

/// Runs a BuildKit build, which fetches files and secrets from the client over a separate session.
fn buildkit(scene: &Scene, pair: &Pair) -> Result<Vec<u8>> {
    let dir = scene.dir().join("project");
    fs::create_dir(&dir)?;
    let copies = "FROM bb:1\nCOPY data /data\n\
        RUN --mount=type=secret,id=pw cat /run/secrets/pw > /made\nCMD [\"cat\", \"/made\"]\n";
    fs::write(dir.join("Dockerfile"), copies)?;
    fs::write(dir.join("data"), vec![b'x'; MUCH])?;
    fs::write(scene.dir().join("pw"), "s3cret\n")?;
    let secret = format!("id=pw,src={}", scene.dir().join("pw").display());
    let (program, project) = (
        scene.machine().docker()?.oldest_cli()?,
        dir.display().to_string(),
    );
    let program = program.display().to_string();
    let build = ["DOCKER_BUILDKIT=1", &program, "build", "--network", "none"];
    let of = ["--secret", &secret, "-t", "kit:1", &project];
    let client = pair.front.docker.by(Path::new("env"));
    client.ok(&[&build[..], &of].concat())?;
    pair.same(&["run", "--rm", "--network", "host", "kit:1"], b"")
}

fn facts(pair: &Pair) -> Result<()> {
    let info = |of: &waxseal_tests::Engine| {
        let mut info = of.get("/info")?;
        let fields = info.as_object_mut().context("no object")?;
        fields.retain(|name, _| !OWN_INFO.contains(&name.as_str()));
        anyhow::Ok(info)
    };
    let (direct, through) = (info(&pair.engine.engine)?, info(&pair.front.engine)?);
    ensure!(direct == through, "{direct}\n{through}");
    let ping = |of: &waxseal_tests::Engine| {
        let response = of.call("GET", "/_ping", None)?.expect(200)?;
        let names = ["api-version", "builder-version", "ostype", "server"];
        anyhow::Ok(names.map(|name| response.headers.get(name).cloned()))
    };
    let (direct, through) = (ping(&pair.engine.engine)?, ping(&pair.front.engine)?);
    ensure!(direct == through, "{direct:?} {through:?}");
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_swarm_and_an_engine_share_one_socket() -> Result<()> {
    scenario("one-socket-swarm", |scene| {
        let mut pair = Pair::new(scene)?;
        let docker = pair.front.docker.clone();
        pair.front.init(&[])?;
        let version = pair.engine.engine.get("/version")?["Version"].clone();
        let nodes = pair.front.engine.get("/nodes")?;
        let known = &nodes[0]["Description"]["Engine"]["EngineVersion"];
        ensure!(*known == version, "the engine runs no containers: {nodes}");
        docker.ok_with_input(&["secret", "create", "key", "-"], b"content")?;
        docker.ok(&["run", "--rm", "--network", "host", "bb:1", "true"])?;
        docker.ok(&["network", "create", "-d", "overlay", "wide"])?;
        // 1. Events from the cluster and the engine are merged in time order.
        let now = pair.front.engine.get("/info")?["SystemTime"].clone();
        let until = now.as_str().context("no time")?;
        let words = ["events", "--since", "1", "--until", until, "--format"];
        let said = docker.ok(&[&words[..], &["{{json .}}"]].concat())?;
        let events: Vec<Value> = said
            .lines()
            .map(serde_json::from_str)
            .collect::<Result<_, _>>()?;
        ensure!(
            events.is_sorted_by_key(|event| event["timeNano"].as_i64()),
            "{said}"
        );
        for kind in ["image", "secret", "container", "network"] {
            ensure!(
                events.iter().any(|event| event["Type"] == kind),
                "{kind}: {said}"
            );
        }
        // 2. Networks from both are listed.
        let networks = docker.ok(&["network", "ls", "--format", "{{.Name}} {{.Scope}}"])?;
        for network in ["host local", "none local", "ingress swarm", "wide swarm"] {
            ensure!(networks.lines().any(|line| line == network), "{networks}");
        }
        let with_slash = pair.front.engine.get("/networks/")?;
        ensure!(
            with_slash.as_array().map(Vec::len) == Some(networks.lines().count()),
            "{with_slash}"
        );
        docker.ok(&["network", "rm", "wide"])?;
        // 3. Swarm commands work without the engine.
        pair.engine.stop()?;
        docker.ok(&["secret", "inspect", "key"])?;
        let refused = docker.fails(&["ps"])?;
        ensure!(
            refused.contains("this host's Docker Engine is not responding"),
            "{refused}"
        );
        pair.engine.up()?;
        eventually("the engine is back", SOON, || docker.ok(&["ps"]))?;
        docker.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}
