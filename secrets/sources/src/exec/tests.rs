use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use tempfile::TempDir;

use super::*;

const REQUEST: ProgramRequest<'static> = ProgramRequest {
    reference: "-x \"$(id)\"\n",
    field: "password",
    secret: "shop_db",
    stack: "shop",
};

/// A directory that an unprivileged program can write to.
fn directory() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    dir
}

fn write(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

fn programs(name: &str, command: &str) -> Result<Programs, SettingsError> {
    Programs::new(&[(name.to_owned(), command.to_owned())].into(), None)
}

/// Returns the program `store`, which runs `text` in `dir`.
fn script(dir: &TempDir, text: &str) -> Programs {
    let path = dir.path().join("script");
    write(&path, &format!("cd {}\n{text}\n", dir.path().display()));
    programs("store", &format!("/bin/sh {}", path.display())).unwrap()
}

async fn run(text: &str) -> Result<Vec<u8>, FetchError> {
    let dir = directory();
    let value = script(&dir, text).fetch("store", &REQUEST).await?;
    Ok(value.to_vec())
}

/// Polls on a thread, so that it also works while the runtime's clock is paused.
async fn eventually(what: &str, is_done: impl Fn() -> bool + Send + 'static) {
    let poll = move || {
        (0..3000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            is_done()
        })
    };
    assert!(tokio::task::spawn_blocking(poll).await.unwrap(), "{what}");
}

async fn child_starts(dir: &TempDir) {
    let path = dir.path().join("pid");
    let has_pid = move || fs::read_to_string(&path).is_ok_and(|pid| pid.ends_with('\n'));
    eventually("the child starts", has_pid).await;
}

async fn child_ends(dir: &TempDir) {
    let pid = fs::read_to_string(dir.path().join("pid")).unwrap();
    let path = format!("/proc/{}/stat", pid.trim());
    // Without an init process, the dead child remains a zombie.
    let has_ended = move || fs::read_to_string(&path).map_or(true, |stat| stat.contains(") Z "));
    eventually("the child ends", has_ended).await;
}

#[test]
fn invalid_names_commands_and_users_are_rejected() {
    for (name, command, problem) in [
        ("generate", "/bin/x", "name of a source"),
        ("AWS", "/bin/x", "name of a source"),
        ("", "/bin/x", "name of a source"),
        ("aws", "aws", "absolute path"),
        ("aws", "/bin/x | tail", "without a shell"),
    ] {
        let error = programs(name, command).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
    let many = (0..=MAX_PROGRAMS).map(|index| (format!("s{index}"), "/bin/x".to_owned()));
    assert!(Programs::new(&many.collect(), None).is_err());

    let passwd = "root:x:0:0::/root:\nbroken\nadmin:x:7:0::/:\nweb:x:8:9::/srv/web:/bin/sh";
    for user in ["root", "0", "admin", "8:0", "0:8", "4294967295:8"] {
        let error = User::parse(user, passwd).unwrap_err().to_string();
        assert!(error.contains("unprivileged"), "{error}");
    }
    for user in ["missing", "10", "web:web"] {
        let error = User::parse(user, passwd).unwrap_err().to_string();
        assert!(error.contains("not in /etc/passwd"), "{error}");
    }
    let web = User::parse("web", passwd).unwrap();
    assert_eq!(User::parse("8", passwd).unwrap(), web);
    assert_eq!(User::parse("8:9", passwd).unwrap(), web);
}

#[tokio::test]
async fn failures_show_standard_error_only_in_the_detail() {
    let too_much = format!("head -c {} /dev/zero", MAX_SECRET_BYTES + 1);
    for (text, problem) in [
        ("echo value; exit 3", "exit status: 3"),
        ("echo value; kill -9 $$", "SIGKILL"),
        ("true", "printed nothing"),
        (&too_much, "printed more than"),
        ("yes value", "printed more than"),
    ] {
        let text = format!("printf 'marker\\033[2J\\n' >/dev/stderr; {text}");
        let error = run(&text).await.unwrap_err();
        assert!(error.message.contains(problem), "{error:?}");
        assert!(!error.message.contains("marker") && !error.is_unavailable);
        assert_eq!(error.detail, "marker\\u{1b}[2J");
    }
    let noisy = run("yes | head -c 1000000 >&2; exit 1").await.unwrap_err();
    assert!(noisy.detail.len() < MAX_DETAIL_BYTES + 16);
    let missing = programs("store", "/nonexistent/program").unwrap();
    for (source, problem) in [("store", "failed to start"), ("other", "has no program")] {
        let error = missing.fetch(source, &REQUEST).await.unwrap_err();
        assert!(error.message.contains(problem), "{error:?}");
    }
}

#[tokio::test]
async fn the_request_arrives_on_standard_input_and_the_output_is_exact() {
    let input = run("test $# = 0 && cat /dev/stdin").await.unwrap();
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&input).unwrap(),
        json!({"ref": REQUEST.reference, "field": "password", "secret": "shop_db", "stack": "shop"})
    );
    assert_eq!(run(r"printf ' \0\377\n\n'").await.unwrap(), b" \0\xff\n\n");
    let largest = run(&format!("head -c {MAX_SECRET_BYTES} /dev/zero")).await;
    assert_eq!(largest.unwrap().len(), MAX_SECRET_BYTES);
}

async fn output(command: &str) -> String {
    let programs = programs("store", command).unwrap();
    String::from_utf8(programs.fetch("store", &REQUEST).await.unwrap().to_vec()).unwrap()
}

#[tokio::test]
async fn a_program_gets_a_clean_environment_and_cannot_gain_privileges() {
    let environment = output("/usr/bin/env").await;
    let names: Vec<_> = environment.lines().map(|line| &line[..5]).collect();
    assert_eq!(names, ["HOME=", "PATH="]);
    let status = output("/bin/cat /proc/self/status").await;
    assert!(status.contains("NoNewPrivs:\t1\n"), "{status}");
}

#[tokio::test]
#[ignore = "needs root; run tests/run"]
async fn a_root_daemon_runs_programs_as_nobody_without_groups() {
    // This affects only the test's own thread, which is also the thread that starts the program.
    rustix::thread::set_thread_groups(&[rustix::process::Gid::from_raw(4)]).unwrap();
    let status = output("/bin/cat /proc/self/status").await;
    let value = |key: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(key));
        line.unwrap().split_whitespace().collect::<Vec<_>>()
    };
    assert_eq!(value("Uid:"), ["65534"; 4]);
    assert_eq!(value("Gid:"), ["65534"; 4]);
    assert_eq!(value("Groups:"), [""; 0]);
    assert_eq!(value("CapPrm:"), ["0000000000000000"]);
    assert_eq!(run("cat /dev/stdin >/dev/stdout").await.unwrap()[0], b'{');
}

#[tokio::test(start_paused = true)]
async fn the_process_group_is_killed_at_the_time_limit_and_on_cancellation() {
    for is_cancelled in [false, true] {
        let dir = directory();
        let programs = script(&dir, "printf part; sleep 600 & echo $! >pid; wait");
        let mut fetching = Box::pin(programs.fetch("store", &REQUEST));
        // The paused clock doesn't advance until the child has started.
        tokio::select! {
            result = &mut fetching => panic!("{result:?}"),
            () = child_starts(&dir) => {}
        }
        if is_cancelled {
            drop(fetching);
        } else {
            let error = fetching.await.unwrap_err();
            assert!(error.is_unavailable && error.message.contains("within 30 s"));
        }
        child_ends(&dir).await;
    }
}

#[tokio::test]
async fn children_that_are_left_behind_are_killed() {
    for redirection in ["", ">/dev/null 2>&1"] {
        let dir = directory();
        let text = format!("sleep 600 {redirection} & echo $! >pid; printf value");
        let value = script(&dir, &text).fetch("store", &REQUEST).await.unwrap();
        assert_eq!(*value, b"value");
        child_ends(&dir).await;
    }
}

#[tokio::test]
#[ignore = "needs jq; run tests/run"]
async fn the_examples_reject_unsafe_references_and_print_exact_values() {
    let dir = directory();
    let (path, root) = (dir.path(), dir.path().display());
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/secret-sources");
    // These stand-ins return the same secret for every reference.
    let fields = json!({"password": "marker\n\n", "port": 5432}).to_string();
    let response = json!({ "SecretString": fields });
    for (tool, text) in [("aws", &response.to_string()), ("sops", &fields)] {
        write(&path.join(tool), &format!("#!/bin/sh\nprintf %s '{text}'"));
    }
    write(&path.join("db"), "");
    std::os::unix::fs::symlink("db", path.join("link")).unwrap();
    let parent = format!("x/../../{}/db", path.file_name().unwrap().display());
    fs::create_dir(path.join("x")).unwrap();
    for (name, unsafe_references) in [
        ("fetch-aws", ["file://db", "fileb://db"]),
        ("fetch-sops", ["link", &parent]),
    ] {
        let text = fs::read_to_string(examples.join(name)).unwrap();
        write(&path.join(name), &text);
        let command = format!("/usr/bin/env PATH={root}:/usr/bin:/bin bash {root}/{name} {root}");
        let programs = programs("store", &command).unwrap();
        let fetch = async |reference, field| {
            let request = ProgramRequest {
                reference,
                field,
                ..REQUEST
            };
            programs.fetch("store", &request).await
        };
        let malformed = ["", "--help", "db\n", "db\0x", "db x"];
        for reference in unsafe_references.into_iter().chain(malformed) {
            assert!(fetch(reference, "").await.is_err(), "{name}: {reference:?}");
        }
        for field in ["port", "missing", "\"] | ."] {
            let detail = fetch("db", field).await.unwrap_err().detail;
            assert!(detail.contains("no string field") && !detail.contains("marker"));
        }
        assert_eq!(*fetch("db", "password").await.unwrap(), b"marker\n\n");
        assert_eq!(*fetch("db", "").await.unwrap(), fields.as_bytes());
    }
}
