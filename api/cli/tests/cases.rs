//! End-to-end tests of the command line. `cases/` has one file per command and per kind of error.
//!
//! A case file is a TOML file with a list named `case`:
//!
//! | Key | Meaning |
//! |---|---|
//! | `args` | the arguments; `@DIR@` is the case's own directory, and `@STOCK@` has stock swarms |
//! | `stdin` | text for standard input; empty by default |
//! | `env` | environment variables; only `PATH` is set by default |
//! | `files` | files to create in the directory, by name |
//! | `status` | the expected exit code |
//! | `stdout`, `stderr` | lists of strings that must appear in this order |
//! | `absent` | strings that must not appear in either stream |
//! | `silent` | standard output must be empty |

use std::{
    collections::BTreeMap,
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

/// The recorded directories of stock managers.
const STOCK_DATA: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../cluster/takeover/tests/data"
);

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    case: Vec<Case>,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    args: Vec<String>,
    stdin: Option<String>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    #[serde(default)]
    files: BTreeMap<String, String>,
    status: i32,
    #[serde(default)]
    stdout: Vec<String>,
    #[serde(default)]
    stderr: Vec<String>,
    #[serde(default)]
    absent: Vec<String>,
    #[serde(default)]
    silent: bool,
}

#[test]
fn every_case_holds() {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases");
    let mut faults = Vec::new();
    let mut count = 0;
    for entry in std::fs::read_dir(&cases).unwrap() {
        let path = entry.unwrap().path();
        let file: File = toml::from_str(&std::fs::read_to_string(&path).unwrap())
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        for case in file.case {
            count += 1;
            let name = path.file_stem().unwrap().to_string_lossy().into_owned();
            faults.extend(
                case.run()
                    .into_iter()
                    .map(|fault| format!("{name}: waxseal {}: {fault}", case.args.join(" "))),
            );
        }
    }
    assert!(count > 30, "only {count} cases were found");
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
}

fn waxseal(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_waxseal"));
    command.args(args).env_clear().stdin(Stdio::null());
    command
}

/// Writes to standard output fail as they would on a full disk.
#[test]
fn a_failed_write_to_the_output_is_an_error() {
    let full = || {
        std::fs::File::options()
            .write(true)
            .open("/dev/full")
            .unwrap()
    };
    let away = ["-H", "unix:///nonexistent.sock"];
    for (args, status) in [
        (&["completions", "bash"][..], 1),
        (&[&away[..], &["status"]].concat(), 3),
        (&["daemon", "--no-such-flag"], 2),
        (&["shim"], 1),
    ] {
        let mut command = waxseal(args);
        let ended = command.stdout(full()).stderr(full()).status().unwrap();
        assert_eq!(ended.code(), Some(status), "{args:?}");
    }
}

#[test]
fn a_directory_that_an_engine_is_using_is_not_imported() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("raft/wal-v3-encrypted");
    std::fs::create_dir_all(&logs).unwrap();
    let log = std::fs::File::create(logs.join("0.wal")).unwrap();
    rustix::fs::fcntl_lock(&log, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let args = [
        "takeover",
        "import",
        "--dry-run",
        dir.path().to_str().unwrap(),
    ];
    let error = || String::from_utf8(waxseal(&args).output().unwrap().stderr).unwrap();
    assert!(error().contains("a running Docker Engine"), "{}", error());
    drop(log);
    assert!(error().contains("a swarm's state"), "{}", error());
}

#[test]
fn a_daemon_serves_while_its_log_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let socket = path("s.sock");
    let host = format!("unix://{socket}");
    let (data, exec) = (path("data"), path("exec"));
    let args = [
        "daemon",
        "--data-root",
        &data,
        "--exec-root",
        &exec,
        "-H",
        &host,
    ];
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let full = std::fs::File::options()
        .write(true)
        .open("/dev/full")
        .unwrap();
    for log in [Stdio::from(full), Stdio::from(closed)] {
        let mut daemon = waxseal(&args).stderr(log).spawn().unwrap();
        let responds = || {
            waxseal(&["-H", &host, "status"])
                .output()
                .unwrap()
                .status
                .success()
        };
        let served = (0..300).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(50));
            responds()
        });
        let pid = rustix::process::Pid::from_child(&daemon);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let ended = daemon.wait().unwrap();
        assert!(served && ended.success(), "{served} {ended}");
    }
}

#[expect(clippy::unwrap_used, reason = "tests fail by panicking")]
impl Case {
    fn run(&self) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let placed = |text: &str| {
            text.replace("@DIR@", dir.path().to_str().unwrap())
                .replace("@STOCK@", STOCK_DATA)
        };
        for (name, text) in &self.files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, placed(text)).unwrap();
        }
        let mut command = Command::new(env!("CARGO_BIN_EXE_waxseal"));
        command
            .args(self.args.iter().map(|arg| placed(arg)))
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .envs(self.env.iter().map(|(name, value)| (name, placed(value))))
            .stdin(if self.stdin.is_some() {
                Stdio::piped()
            } else {
                Stdio::null()
            })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        if let Some(text) = &self.stdin {
            // A command that fails before reading its input closes the pipe.
            let _ = child.stdin.take().unwrap().write_all(text.as_bytes());
        }
        let output = child.wait_with_output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let mut faults = Vec::new();
        if output.status.code() != Some(self.status) {
            faults.push(format!("ended with {}, not {}", output.status, self.status));
        }
        faults.extend(missing(
            "standard output",
            &stdout,
            self.stdout.iter().map(|text| placed(text)),
        ));
        faults.extend(missing(
            "standard error",
            &stderr,
            self.stderr.iter().map(|text| placed(text)),
        ));
        for text in &self.absent {
            if stdout.contains(text) || stderr.contains(text) {
                faults.push(format!("shows {text:?}"));
            }
        }
        if self.silent && !stdout.is_empty() {
            faults.push("prints on standard output".to_owned());
        }
        if !faults.is_empty() {
            faults.push(format!("stdout:\n{stdout}\nstderr:\n{stderr}"));
        }
        faults
    }
}

/// Describes the first expected string that is missing or out of order.
fn missing(stream: &str, output: &str, texts: impl Iterator<Item = String>) -> Option<String> {
    // Join the lines that clap wraps in its second column, so that a phrase can span them.
    let mut unwrapped = String::new();
    for line in output.split_inclusive('\n') {
        if line.starts_with(&" ".repeat(16)) && unwrapped.pop().is_some() {
            unwrapped += &format!(" {}", line.trim_start());
        } else {
            unwrapped += line;
        }
    }
    let mut rest = unwrapped.as_str();
    for text in texts {
        match rest.find(&text) {
            Some(at) => rest = &rest[at + text.len()..],
            None => return Some(format!("{stream} lacks {text:?}")),
        }
    }
    None
}
