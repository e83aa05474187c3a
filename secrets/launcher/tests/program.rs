//! Runs the launcher as an ordinary process. The scenarios test it as a container's init process.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::{Command, Output},
};

use tempfile::TempDir;
use waxseal_launcher::{PROGRAM, instructions};
use waxseal_secrets::variables::{LAUNCHER_FAILURE, MAX_NAME_BYTES, MAX_VALUE_BYTES};

struct Host(TempDir);

impl Host {
    fn new() -> Host {
        let host = Host(tempfile::tempdir().unwrap());
        host.install("launcher", PROGRAM);
        host
    }

    fn write(&self, name: &str, data: &[u8]) -> String {
        let path = self.0.path().join(name);
        fs::write(&path, data).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Another process writes the file. If this process did, a concurrent test's child could
    /// inherit the descriptor, and Linux would refuse to execute the file.
    fn install(&self, name: &str, data: &[u8]) -> PathBuf {
        let (source, path) = (self.write("source", data), self.0.path().join(name));
        fs::set_permissions(&source, fs::Permissions::from_mode(0o755)).unwrap();
        let status = Command::new("cp").arg(source).arg(&path).status();
        assert!(status.unwrap().success());
        path
    }

    fn command(&self, variables: &[(&str, &str)], is_init: bool, words: &[&str]) -> Command {
        let entry = instructions(variables.iter().copied(), is_init);
        let mut command = Command::new(self.0.path().join("launcher"));
        let path = format!("/missing:{}:/usr/bin:/bin", self.0.path().display());
        command.env_clear().env("PATH", path);
        command.envs(entry.split_once('=')).arg("--").args(words);
        command
    }

    fn run(&self, variables: &[(&str, &str)], words: &[&str]) -> Output {
        self.command(variables, false, words).output().unwrap()
    }
}

fn assert_fails(output: &Output, code: i32, message: &str) {
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{error}");
    assert!(error.contains(message), "{error}");
    assert!(!error.contains("hunter2") && output.stdout.is_empty());
}

#[test]
fn the_command_does_not_start_without_every_variable() {
    let host = Host::new();
    let good = host.write("good", b"hunter2");
    let too_large = [&b"hunter2"[..], &vec![b'x'; MAX_VALUE_BYTES - 6]].concat();
    for (path, message) in [
        (host.write("nul", b"hunter2\0"), "contains a NUL byte"),
        (host.write("large", &too_large), "larger than 127 KiB"),
        (host.write("huge", &too_large.repeat(3)), "larger than"),
        (format!("{good}2"), "no such file or directory"),
        ("/".to_owned(), "is a directory"),
    ] {
        let output = host.run(&[("A", &good), ("B", &path)], &["echo", "started"]);
        assert_fails(&output, LAUNCHER_FAILURE, message);
        assert_fails(&output, LAUNCHER_FAILURE, "can't set B from /");
    }
}

#[test]
fn variables_that_are_too_large_together_are_explained() {
    let host = Host::new();
    let path = host.write("large", &b"hunter2 ".repeat(MAX_VALUE_BYTES / 8));
    // Linux never allows more than 6 MiB, whatever the stack limit is.
    let names: Vec<String> = (0..64).map(|number| format!("A{number}")).collect();
    let variables: Vec<_> = names.iter().map(|name| (&**name, &*path)).collect();
    let output = host.run(&variables, &["echo", "started"]);
    assert_fails(&output, LAUNCHER_FAILURE, "too large in total");
}

#[test]
fn a_command_that_cannot_run_has_the_exit_code_of_a_shell() {
    let host = Host::new();
    host.write("plain", b"echo started");
    host.install("script", b"echo started");
    assert_fails(&host.run(&[], &[]), LAUNCHER_FAILURE, "usage");
    assert_fails(&host.run(&[], &["absent"]), 127, "can't execute absent");
    assert_fails(&host.run(&[], &["./sh"]), 127, "no such file");
    assert_fails(&host.run(&[], &["plain"]), 126, "permission denied");
    assert_fails(&host.run(&[], &["script"]), 126, "exec format error");
}

/// Docker's `docker-init` is a static build of tini.
#[test]
#[ignore = "needs tini; run tests/run"]
fn the_command_is_the_one_that_tini_runs() {
    let host = Host::new();
    for (line, expected) in [
        ("echo a", Some("a\n")),
        ("echo", Some("\n")),
        ("-s -g echo a b", Some("a b\n")),
        ("-g -- echo a -g -- b", Some("a -g -- b\n")),
        ("echo -- -n a", Some("a")),
        ("echo a -- b -- c", Some("a b -- c\n")),
        ("echo a --", Some("a\n")),
        ("", None),
        ("-g", None),
        ("-s --", None),
        ("-x echo a", None),
        ("-x -- echo a", None),
        ("-- -- echo a", None),
    ] {
        for program in ["tini-static".into(), host.0.path().join("launcher")] {
            let mut command = Command::new(&program);
            let output = command.args(line.split_whitespace()).output().unwrap();
            let printed = output.status.success().then_some(&output.stdout[..]);
            assert_eq!(printed, expected.map(str::as_bytes), "{program:?} {line}");
        }
    }
}

/// With glibc, tini takes these options for its own, or rejects them. With musl, it doesn't.
#[test]
fn options_after_the_name_of_the_program_are_passed_to_it() {
    let host = Host::new();
    let mut command = Command::new(host.0.path().join("launcher"));
    let output = command.args(["sh", "-c", "echo $0", "-g"]).output();
    assert_eq!(output.unwrap().stdout, b"-g\n");
}

#[test]
fn an_init_process_runs_a_plain_script_in_the_shell() {
    let host = Host::new();
    host.install("script", b"echo \"$1 $A\"");
    let path = host.write("a", b"value");
    let output = host
        .command(&[("A", &path)], true, &["script", "argument"])
        .output();
    assert_eq!(output.unwrap().stdout, b"argument value\n");
}

#[test]
fn a_variable_replaces_the_default_from_the_image_and_nothing_else_changes() {
    let host = Host::new();
    // A file that can't be executed doesn't end the search.
    host.write("env", b"");
    let (a, b) = (host.write("a", b"\xff $x=\n\r\n"), host.write("b", b"\n"));
    let mut command = host.command(&[("A", &a), ("B", &b)], false, &["env", "-0", "-u", "PATH"]);
    let output = command.env("A", "default").env("AB", "kept").output();
    assert_eq!(output.unwrap().stdout, b"AB=kept\0A=\xff $x=\n\0B=\0");
}

#[test]
fn the_longest_name_and_the_largest_value_fit() {
    let host = Host::new();
    let (name, value) = ("N".repeat(MAX_NAME_BYTES), vec![b'x'; MAX_VALUE_BYTES]);
    let path = host.write("large", &[&value[..], b"\r\n"].concat());
    let output = host.run(&[(&name, &path)], &["printenv", "-0", &name]);
    assert!(output.stdout == [&value[..], b"\0"].concat());
}

#[test]
fn the_program_is_small_and_needs_no_libraries() {
    const INTERPRETER: u8 = 3;
    let number = |at: usize| usize::from(u16::from_le_bytes([PROGRAM[at], PROGRAM[at + 1]]));
    let (first, size, count) = (number(32), number(54), number(56));
    assert!(count > 0 && (0..count).all(|index| PROGRAM[first + index * size] != INTERPRETER));
    // On arm64, some linkers pad the file to a 64 KiB page.
    assert!(PROGRAM.len() < 80 * 1024, "{}", PROGRAM.len());
}
