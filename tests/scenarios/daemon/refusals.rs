//! Tests that bad input produces a clear error with a hint, and leaves the state unchanged.

use std::{
    fs,
    io::{Read, Seek, SeekFrom, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use serde_json::json;
use waxseal_tests::{
    DaemonOptions, Scene, Waxseal, eventually, local_scenario, raw_exchange, scenario,
};

const SOON: Duration = Duration::from_secs(20);

/// Starts a daemon that must exit with an error, and returns its log.
fn does_not_start(scene: &Scene, name: &str, options: &DaemonOptions) -> Result<String> {
    let mut daemon = Waxseal::prepare(scene, name, options)?;
    daemon.launch()?;
    let code = daemon.ends()?;
    let said = fs::read_to_string(daemon.log())?;
    ensure!(code == 1, "ended with {code}: {said}");
    let last = said.lines().rev().take(4).collect::<Vec<_>>().join("\n");
    ensure!(last.contains("error: "), "{said}");
    Ok(said)
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_daemon_does_not_start_where_it_must_not() -> Result<()> {
    scenario("start", |scene| {
        // 1. A state directory that is in use.
        let mut first = scene.waxseal("first")?;
        let data_root = Some(first.data_root().to_owned());
        let options = DaemonOptions {
            data_root,
            ..DaemonOptions::default()
        };
        let said = does_not_start(scene, "second", &options)?;
        ensure!(
            said.contains("is in use by another waxseal daemon"),
            "{said}"
        );
        first.init(&[])?;
        // 2. A socket path that is in use, can't be created, or is a regular file.
        let socket = first.engine.socket().to_owned();
        let plain = scene.dir().join("plain");
        fs::write(&plain, b"file")?;
        for (name, path) in [
            ("busy", socket),
            ("plain1", plain.join("s")),
            ("plain2", plain.clone()),
        ] {
            let arguments = vec!["-H".to_owned(), format!("unix://{}", path.display())];
            let options = DaemonOptions {
                arguments,
                ..DaemonOptions::default()
            };
            let said = does_not_start(scene, name, &options)?;
            ensure!(
                said.contains(&*path.to_string_lossy()) && said.contains("-H"),
                "{said}"
            );
        }
        ensure!(
            fs::read(&plain)? == b"file",
            "a file was replaced by a socket"
        );
        first.docker.ok(&["node", "ls"])?;
        // 3. A stock engine's directory, which must stay untouched.
        let engine = scene.dockerd("engine")?;
        let data = engine.dir().join("data");
        drop(engine);
        let before = names(&data)?;
        let options = DaemonOptions {
            data_root: Some(data.clone()),
            ..DaemonOptions::default()
        };
        let said = does_not_start(scene, "stock", &options)?;
        ensure!(
            said.contains("Docker Engine") && said.contains("--data-root"),
            "{said}"
        );
        ensure!(
            names(&data)? == before,
            "the engine's directory was changed"
        );
        // 4. A directory that can't be created.
        let options = DaemonOptions {
            data_root: Some(plain.join("data")),
            ..DaemonOptions::default()
        };
        let said = does_not_start(scene, "nowhere", &options)?;
        ensure!(said.contains("plain"), "{said}");
        first.docker.ok(&["swarm", "leave", "--force"])?;
        first.stop()
    })
}

fn names(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        names.push(entry.path());
        if entry.file_type()?.is_dir() {
            names.extend(self::names(&entry.path())?);
        }
    }
    names.sort();
    Ok(names)
}

/// Returns a stopped manager that has some secrets.
fn stopped(scene: &Scene, name: &str) -> Result<Waxseal> {
    let mut node = scene.waxseal(name)?;
    node.init(&[])?;
    for number in 0..20 {
        let name = format!("s{number}");
        node.cli
            .ok_with_input(&["secret", "create", &name, "-"], &[b'x'; 3000])?;
    }
    node.stop()?;
    Ok(node)
}

/// Checks that the daemon starts in the error state, that every call reports an error naming the
/// file, and that the file is unchanged.
fn in_error(node: &mut Waxseal, file: &Path) -> Result<String> {
    let damaged = fs::read(file)?;
    node.up()?;
    node.reaches("error")?;
    let error = &node.engine.get("/info")?["Swarm"]["Error"];
    let error = error.as_str().context("no error")?.to_owned();
    let name = file
        .file_name()
        .context("no name")?
        .to_string_lossy()
        .into_owned();
    ensure!(error.contains(&name), "{error} does not name {name}");
    let response = node.engine.call("GET", "/secrets", None)?.expect(503)?;
    ensure!(!response.message()?.is_empty());
    node.engine.call("GET", "/_ping", None)?.expect(200)?;
    node.stop()?;
    ensure!(fs::read(file)? == damaged, "the damaged file was changed");
    Ok(error)
}

/// Flips one bit in the middle of a file.
fn flip(file: &Path) -> Result<()> {
    let length = fs::metadata(file)?.len();
    flip_at(file, length / 2)
}

fn flip_at(file: &Path, place: u64) -> Result<()> {
    let mut open = fs::OpenOptions::new().read(true).write(true).open(file)?;
    let mut byte = [0];
    open.seek(SeekFrom::Start(place))?;
    open.read_exact(&mut byte)?;
    byte[0] ^= 0x10;
    open.seek(SeekFrom::Start(place))?;
    open.write_all(&byte)?;
    Ok(())
}

/// Returns the path of the log's first segment.
fn segment(node: &Waxseal) -> Result<PathBuf> {
    let found = names(&node.data_root().join("swarm"))?;
    let mut found = found.into_iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("log-")
    });
    found.next().context("no segment")
}

#[test]
fn damaged_files_stop_the_node_and_are_named() -> Result<()> {
    local_scenario("damage", |scene| {
        let mut node = stopped(scene, "node")?;
        let swarm = node.data_root().join("swarm");
        let log = segment(&node)?;
        let whole = |path: &Path| fs::read(path);
        // Restoring the file fixes the node, which shows that nothing else was changed.
        let put_back = |path: &Path, bytes: &[u8]| fs::write(path, bytes);
        let mut faults = Vec::new();
        for file in [
            swarm.join("certificates/swarm-node.key"),
            swarm.join("node.pb"),
        ] {
            let good = whole(&file)?;
            for damage in ["flipped", "cut", "emptied"] {
                match damage {
                    "flipped" if file.ends_with("node.pb") => fs::write(&file, b"\xff\xff\xff")?,
                    "flipped" => flip(&file)?,
                    "cut" if file.ends_with("node.pb") => continue,
                    "cut" => fs::write(&file, &good[..good.len() / 2])?,
                    _ => fs::write(&file, b"")?,
                }
                if let Err(error) = in_error(&mut node, &file).and_then(|error| helps(&error)) {
                    faults.push(format!("{damage} {}: {error:#}", file.display()));
                    node.kill().ok();
                }
                put_back(&file, &good)?;
            }
        }
        ensure!(faults.is_empty(), "{}", faults.join("\n"));
        // Public files are recreated from the log.
        for name in ["swarm-node.crt", "swarm-root-ca.crt"] {
            let file = swarm.join("certificates").join(name);
            let good = whole(&file)?;
            for damaged in [good[..good.len() / 2].to_vec(), Vec::new(), vec![0xff; 99]] {
                fs::write(&file, &damaged)?;
                node.up()?;
                node.reaches("active")?;
                node.stop()?;
                ensure!(whole(&file)? == good, "{name} is another one");
            }
        }
        // Flip a bit in an acknowledged log record.
        let good = whole(&log)?;
        flip_at(&log, 4096)?;
        let error = in_error(&mut node, &log)?;
        helps(&error)?;
        ensure!(
            error.bytes().any(|byte| byte.is_ascii_digit()),
            "no offset: {error}"
        );
        put_back(&log, &good)?;
        node.up()?;
        node.reaches("active")?;
        ensure!(node.cli.ok(&["secret", "ls", "-q"])?.lines().count() == 20);
        // A forced leave still works in the error state.
        node.stop()?;
        fs::write(&log, b"no log")?;
        node.up()?;
        node.reaches("error")?;
        node.cli.ok(&["swarm", "leave", "--force"])?;
        node.reaches("inactive")?;
        node.init(&[])?;
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

/// Checks that an error includes advice on what to do.
fn helps(error: &str) -> Result<()> {
    let words = ["restore", "leave", "join again", "start", "fetch"];
    ensure!(
        words.iter().any(|word| error.contains(word)),
        "no help in: {error}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root and Docker Engine; run tests/run"]
fn a_full_disk_refuses_writes_and_answers_reads() -> Result<()> {
    scenario("full", |scene| {
        let disk = scene.dir().join("disk");
        fs::create_dir(&disk)?;
        mount(
            "tmpfs",
            disk.as_path(),
            "tmpfs",
            MountFlags::empty(),
            Some(c"size=64m"),
        )?;
        let played = full(scene, &disk);
        unmount(disk.as_path(), UnmountFlags::DETACH)?;
        played
    })
}

fn full(scene: &Scene, disk: &Path) -> Result<()> {
    let data_root = Some(disk.join("data"));
    let mut node = Waxseal::start(
        scene,
        "node",
        &DaemonOptions {
            data_root,
            ..DaemonOptions::default()
        },
    )?;
    node.init(&[])?;
    node.docker
        .ok_with_input(&["secret", "create", "before", "-"], b"x")?;
    // 1. Another file fills the disk completely.
    let filler = disk.join("filler");
    let mut file = fs::File::create(&filler)?;
    while file.write(&[0; 4096]).is_ok_and(|written| written > 0) {}
    drop(file);
    node.finds("low_disk_space")?;
    // 2. The log's preallocated space lasts for a while, and then a write is rejected.
    let data = STANDARD.encode(vec![b'x'; 400_000]);
    let mut made = vec!["before".to_owned()];
    let refusal = (0..300).find_map(|number| {
        let name = format!("big{number}");
        let body = json!({"Name": name, "Data": data});
        match node.engine.call("POST", "/secrets/create", Some(&body)) {
            Ok(response) if response.status == 201 => {
                made.push(name);
                None
            }
            other => Some(other),
        }
    });
    let refusal = refusal.context("a full disk took 120 MB")??;
    let message = refusal.message()?;
    ensure!(
        refusal.status.is_server_error(),
        "{}: {message}",
        refusal.status
    );
    ensure!(message.to_lowercase().contains("no space"), "{message}");
    // 3. Reads still work, and show everything that was acknowledged.
    let list = node.docker.ok(&["secret", "ls", "--format", "{{.Name}}"])?;
    let found: Vec<&str> = list.lines().collect();
    for name in &made {
        ensure!(found.contains(&name.as_str()), "{name} was lost");
    }
    node.docker.ok(&["node", "ls"])?;
    node.docker.ok(&["info"])?;
    // 4. Once there is space, writes are accepted again, after a restart at the latest.
    fs::remove_file(&filler)?;
    for number in 0..10 {
        let name = format!("more{number}");
        let body = json!({"Name": name, "Data": data});
        // The log allocates its next file in the background after a rejection, so the first write
        // may still fail.
        eventually(format!("{name} is taken, {}", free(disk)), SOON, || {
            node.engine
                .call("POST", "/secrets/create", Some(&body))?
                .expect(201)
        })?;
        made.push(name);
    }
    node.docker
        .ok_with_input(&["secret", "create", "after", "-"], b"x")?;
    // 5. Startup needs enough space for one log file.
    mount_remount(disk, MountFlags::empty(), c"size=128m")?;
    node.clears("low_disk_space")?;
    node.restart()?;
    node.reaches("active")?;
    let list = node.docker.ok(&["secret", "ls", "--format", "{{.Name}}"])?;
    for name in made.iter().map(String::as_str).chain(["after"]) {
        ensure!(list.lines().any(|found| found == name), "{name} was lost");
    }
    node.docker.ok(&["swarm", "leave", "--force"])?;
    node.stop()
}

/// Describes the free space on a file system.
fn free(path: &Path) -> String {
    let stat = rustix::fs::statvfs(path);
    stat.map_or_else(
        |error| error.to_string(),
        |stat| format!("{} free", stat.f_bavail * stat.f_bsize),
    )
}

#[test]
fn malformed_requests_are_answered_with_json() -> Result<()> {
    local_scenario("http", |scene| {
        let node = scene.waxseal("node")?;
        node.init(&[])?;
        let mode = fs::metadata(node.engine.socket())?.permissions().mode() & 0o777;
        ensure!(mode == 0o660, "the socket has mode {mode:o}");
        paths(&node)?;
        bodies(&node)?;
        raw(&node)?;
        ensure!(
            node.cli.ok(&["secret", "ls", "-q"])?.is_empty(),
            "something was made"
        );
        node.cli.ok(&["swarm", "leave", "--force"])?;
        Ok(())
    })
}

fn paths(node: &Waxseal) -> Result<()> {
    for (method, path, status, text) in [
        ("GET", "/nothing", 404, "page not found"),
        ("PUT", "/secrets", 404, "page not found"),
        ("GET", "/secrets/", 404, "page not found"),
        ("GET", "/secrets/a%2Fb", 404, "page not found"),
        ("GET", "/v1.x/info", 404, "page not found"),
        ("GET", "/v9.99/info", 400, "client version 9.99 is too new"),
        ("GET", "/v1.11/info", 400, "client version 1.11 is too old"),
        ("GET", "/secrets/none", 404, "secret none not found"),
        ("GET", "/services/none", 404, "service none not found"),
        ("GET", "/secrets?filters=%7B", 400, "invalid filter"),
        (
            "GET",
            "/secrets?filters=%7B%22color%22:%5B%22a%22%5D%7D",
            400,
            "nvalid filter 'color'",
        ),
        (
            "POST",
            "/swarm/update?version=x",
            400,
            "invalid swarm version 'x'",
        ),
        (
            "POST",
            "/containers/create",
            501,
            "containers are run by Docker Engine workers",
        ),
        (
            "GET",
            "/containers/web/json",
            404,
            "No such container: web; containers are run by Docker Engine workers",
        ),
    ] {
        let body = json!({});
        let body = (method == "POST").then_some(&body);
        let response = node.engine.call(method, path, body)?;
        let said = String::from_utf8_lossy(&response.body).into_owned();
        ensure!(
            response.status == status,
            "{method} {path}: {} {said}",
            response.status
        );
        ensure!(said.contains(text), "{method} {path}: {said}");
        if !path.starts_with("/v1.11") {
            ensure!(
                response.headers["content-type"] == "application/json",
                "{path}: {:?}",
                response.headers
            );
            response.message()?;
        }
    }
    Ok(())
}

fn bodies(node: &Waxseal) -> Result<()> {
    let deep = "[".repeat(100_000);
    let path = "/v1.44/secrets/create";
    for body in [
        "",
        "{",
        "[]",
        "1",
        "\"text\"",
        "{\"Name\":1}",
        "{\"Name\":\"a\",\"Data\":\"?\"}",
        "{\"Name\":\"a\",\"Data\":\"eA\"}",
        "{\"Labels\":[]}",
        "{\"Name\":\"a\"} {}",
        &deep,
        "\u{0}",
    ] {
        let response = node
            .engine
            .send_bytes("POST", path, body.as_bytes().to_vec())?;
        ensure!(response.status == 400, "{:.40}: {}", body, response.status);
        response.message()?;
    }
    let response = node
        .engine
        .send_bytes("POST", path, vec![0xff; 1000])?
        .expect(400)?;
    response.message()?;
    let mut connection = node.engine.connect()?;
    let response = connection
        .send("POST", path, "text/plain", b"{}".to_vec())?
        .expect(400)?;
    ensure!(
        response.message()?.contains("Content-Type"),
        "{}",
        response.message()?
    );
    // A body larger than any object is rejected before it is fully read, and none of it is kept.
    let head = format!("POST {path} HTTP/1.1\r\nHost: d\r\nContent-Type: application/json\r\n");
    let huge = format!("{head}Content-Length: {}\r\n\r\n", 1_u64 << 40);
    let mut bytes = huge.into_bytes();
    bytes.extend(vec![b' '; 8 << 20]);
    let response = raw_exchange(node.engine.socket(), &bytes, SOON)?;
    let said = String::from_utf8_lossy(&response).into_owned();
    ensure!(said.starts_with("HTTP/1.1 4"), "{said}");
    Ok(())
}

/// Sends bytes that aren't valid HTTP.
fn raw(node: &Waxseal) -> Result<()> {
    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(1 << 20));
    let headers = format!(
        "GET / HTTP/1.1\r\nHost: d\r\n{}\r\n",
        "X: y\r\n".repeat(10_000)
    );
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01\x00"[..],
        b"\0\0\0",
        b"GET\r\n\r\n",
        long.as_bytes(),
        headers.as_bytes(),
    ] {
        let response = raw_exchange(node.engine.socket(), bytes, SOON)?;
        let said = String::from_utf8_lossy(&response).into_owned();
        ensure!(
            response.is_empty() || said.starts_with("HTTP/1.1 4"),
            "{said}"
        );
    }
    node.engine.call("GET", "/_ping", None)?.expect(200)?;
    Ok(())
}
