//! Enforces the conventions in `docs/reference/cli-conventions.md` for every command.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod commands;
mod daemon;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead, BufReader, Read},
    process::Stdio,
};

use clap::Command;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use self::{
    commands::{COMMANDS, Kind},
    daemon::{Daemon, Fault, OLD_BACKUP, UNLOCK_KEY},
};

/// Returns the commands that can be run, by their full names.
fn leaves() -> BTreeMap<String, Command> {
    fn collect(command: &Command, name: &str, all: &mut BTreeMap<String, Command>) {
        if !command.is_subcommand_required_set() {
            all.insert(name.trim().to_owned(), command.clone());
        }
        for child in command.get_subcommands() {
            collect(child, &format!("{name} {}", child.get_name()), all);
        }
    }
    let mut all = BTreeMap::new();
    collect(&waxseal::command(), "", &mut all);
    all
}

fn kinds() -> impl Iterator<Item = (&'static str, Kind)> {
    (COMMANDS.iter()).flat_map(|(name, kinds)| kinds.iter().map(|kind| (*name, *kind)))
}

/// Returns the name, arguments, and trigger of each command that waits.
fn waiting() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    kinds().filter_map(|(name, kind)| match kind {
        Kind::Waits(args, trigger) => Some((name, args, trigger)),
        _ => None,
    })
}

fn daemon(line: &str) -> Daemon {
    Daemon::new(line, "", &[])
}

#[test]
fn every_command_is_classified_and_has_the_flags_of_its_kind() {
    let leaves = leaves();
    let actual: BTreeSet<&str> = leaves.keys().map(String::as_str).collect();
    let classified: BTreeSet<&str> = COMMANDS.iter().map(|(name, _)| *name).collect();
    let differences: Vec<_> = actual.symmetric_difference(&classified).collect();
    assert!(
        differences.is_empty(),
        "update commands.rs: {differences:?}"
    );
    for (name, kinds) in COMMANDS {
        let flag = |long: &str| {
            leaves[*name]
                .get_arguments()
                .find(|arg| arg.get_long() == Some(long))
        };
        let is = |test: fn(&Kind) -> bool| kinds.iter().any(test);
        let waits = is(|name| matches!(name, Kind::Waits(..) | Kind::WaitsOnHost));
        for long in ["wait", "detach", "timeout"] {
            assert_eq!(flag(long).is_some(), waits, "{name} --{long}");
        }
        let lists = is(|kind| matches!(kind, Kind::Lists(_) | Kind::Chronological));
        assert!(lists || !name.ends_with(" ps"), "{name} is a list");
        assert!(lists || !name.ends_with(" ls"), "{name} is a list");
        assert!(
            !lists || flag("quiet").is_some_and(|arg| arg.get_short() == Some('q')),
            "{name} -q"
        );
        let has_result = lists || kinds.contains(&Kind::Reports);
        assert_ne!(has_result, kinds.contains(&Kind::NoResult), "{name}");
        let formats = flag("format").map(|arg| arg.get_possible_values());
        let has_json =
            formats.is_some_and(|all| all.iter().any(|format| format.get_name() == "json"));
        assert_eq!(has_json, has_result, "{name} --format json");
        let destroys = is(|kind| matches!(kind, Kind::Destroys(_)));
        let verbs = [" rm", " revoke", " prune", " rotate", " release", " leave"];
        assert!(
            destroys || !verbs.iter().any(|verb| name.contains(verb)),
            "{name} destroys"
        );
        let previews = destroys || kinds.contains(&Kind::Previews);
        assert_eq!(flag("dry-run").is_some(), previews, "{name} --dry-run");
    }
}

#[test]
fn every_duration_has_the_same_placeholder_and_grammar() {
    for (name, command) in leaves() {
        for arg in command.get_arguments() {
            let (id, placeholder) = (
                arg.get_id(),
                arg.get_value_names().map(|names| names[0].as_str()),
            );
            let accepts = |value: &'static str| {
                let only = clap::Arg::new("value").value_parser(arg.get_value_parser().clone());
                Command::new("x")
                    .arg(only)
                    .try_get_matches_from(["x", value])
                    .is_ok()
            };
            let is_duration = arg.get_action().takes_values() && accepts("90s") && !accepts("soon");
            assert_eq!(placeholder == Some("DURATION"), is_duration, "{name} {id}");
            let forms = ["1m30s", "1h 30m", "1.5h", "7d", "7days"];
            assert!(
                !is_duration || forms.into_iter().all(accepts),
                "{name} {id}"
            );
        }
    }
}

#[test]
#[ignore = "slow; run tests/run"]
fn every_wait_survives_an_election() {
    for (name, args, trigger) in waiting() {
        let faults = [Fault::Status(503), Fault::NoLeader, Fault::Disconnect];
        let daemon = Daemon::new(
            &format!("{name} --wait --timeout 1m30s {args}"),
            trigger,
            &faults,
        );
        let output = daemon.ok();
        assert!(daemon.log.lock().faults.is_empty(), "{name} didn't wait");
        assert_eq!(
            output.err.matches("; still waiting").count(),
            1,
            "{name}: {}",
            output.err
        );
    }
}

#[test]
fn no_wait_retries_an_error_that_cannot_heal() {
    for ((name, args, trigger), status) in waiting().zip([403, 404].into_iter().cycle()) {
        let line = format!("{name} --wait {args}");
        let output = Daemon::new(&line, trigger, &[Fault::Status(status); 4]).run();
        // These two have already succeeded, and only look for problems to point out.
        let code = i32::from(!["node approve", "backup restore"].contains(&name));
        assert_eq!(output.code, Some(code), "{name}: {}", output.err);
        assert!(
            !output.err.contains("still waiting"),
            "{name}: {}",
            output.err
        );
    }
}

#[test]
fn a_restore_prints_the_key_even_if_every_later_request_fails() {
    for format in ["table", "json"] {
        let flags = format!("--keep-root --format {format} --passphrase-file passphrase");
        let line = format!("backup restore {flags} old.backup");
        let output = Daemon::new(&line, "/restore", &[Fault::Disconnect; 9]).ok();
        assert!(output.out.contains("SWMKEY-1-new"), "{}", output.out);
        assert!(!output.err.contains("SWMKEY"), "{}", output.err);
    }
}

#[test]
fn detach_skips_the_wait() {
    for (name, args, trigger) in waiting() {
        let count = |flag: &str| {
            let daemon = Daemon::new(&format!("{name} {flag} {args}"), trigger, &[]);
            daemon.ok();
            daemon.log.lock().requests.len()
        };
        assert!(count("--detach") < count("--wait"), "{name}");
    }
}

#[test]
fn a_change_to_a_secret_or_config_waits_by_default_and_prints_json_even_if_that_fails() {
    let is_rollout = |name: &str| name.starts_with("secret ") || name.starts_with("config ");
    for (name, args, trigger) in waiting().filter(|(name, ..)| is_rollout(name)) {
        let line = format!("{name} --format json {args}");
        let output = Daemon::new(&line, trigger, &[Fault::Status(403)]).run();
        assert_eq!(output.code, Some(1), "{name}");
        let unknown = "it is unknown whether the value was rolled back";
        assert!(output.err.contains(unknown), "{name}: {}", output.err);
        let result: Value = serde_json::from_str(&output.out).unwrap();
        assert_eq!(result[0]["name"], "x2", "{name}");
        // A reader that exits early doesn't turn the failure into a success.
        let daemon = Daemon::new(&format!("{name} {args}"), trigger, &[Fault::Status(403)]);
        let closed_pipe = std::io::pipe().unwrap().1;
        let output = daemon.command().stdout(closed_pipe).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{name}");
    }
}

#[test]
fn a_timeout_ends_a_wait_during_an_outage() {
    let faults = [Fault::Status(503); 1000];
    let output = Daemon::new("ca rotate --timeout 300ms", "/rotate", &faults).run();
    assert_eq!(output.code, Some(1));
    assert!(
        output.err.contains("timed out after 300ms"),
        "{}",
        output.err
    );
}

#[test]
fn ctrl_c_ends_a_wait_and_says_that_the_change_continues() {
    for (line, trigger, code) in [
        ("ca rotate", "/rotate", 130),
        ("service scale x2=1", "/update", 0),
    ] {
        let daemon = Daemon::new(line, trigger, &[Fault::Status(503); 1000]);
        let mut command = daemon.command();
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut err, mut text) = (BufReader::new(child.stderr.take().unwrap()), String::new());
        err.read_line(&mut text).unwrap();
        kill_process(Pid::from_child(&child), Signal::INT).unwrap();
        err.read_to_string(&mut text).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(code), "{text}");
        assert!(text.contains("stopped waiting; the "), "{text}");
    }
}

#[test]
fn a_command_that_waits_prints_only_json_when_asked_to() {
    let has_json =
        |name| kinds().any(|kind| kind == (name, Kind::Reports)) && name != "takeover back";
    for (name, args, _) in waiting().filter(|(name, ..)| has_json(name)) {
        let output = daemon(&format!("{name} --wait --format json {args}")).ok();
        assert!(
            serde_json::from_str::<Value>(&output.out).is_ok(),
            "{name}: {}",
            output.out
        );
    }
}

#[test]
fn json_output_keeps_keys_out_of_standard_error() {
    for line in [
        "swarm init --autolock",
        "unlock-key --rotate",
        "takeover finish --yes --rotate",
        "swarm rotate-keys",
    ] {
        let output = daemon(&format!("{line} --format json")).ok();
        let result: Value = serde_json::from_str(&output.out).unwrap();
        assert_eq!(result["unlock_key"], UNLOCK_KEY, "{line}");
        assert!(!output.err.contains(UNLOCK_KEY), "{line}");
    }
}

#[test]
fn a_new_unlock_key_is_printed_whatever_fails_afterward() {
    let (init, update) = ("/swarm/init", "/swarm/update");
    let (election, error) = ([Fault::NoLeader, Fault::Disconnect], [Fault::Status(403)]);
    let (committed, errors) = ([Fault::AfterCommit], [Fault::Status(403); 2]);
    for (line, trigger, faults, code) in [
        ("swarm init --autolock", init, &error[..], 1),
        (
            "swarm init --autolock --force-new-cluster",
            init,
            &committed,
            1,
        ),
        ("swarm update --autolock=true", update, &election, 0),
        ("swarm update --autolock=true", update, &committed, 1),
        ("unlock-key --rotate", update, &election, 0),
        ("unlock-key --rotate", update, &committed, 1),
        ("swarm rotate-keys", "/swarm/unlockkey", &errors, 1),
        ("takeover finish --yes --rotate", update, &committed, 1),
    ] {
        for format in ["table", "json"] {
            let line = format!("{line} --format {format}");
            let output = Daemon::new(&line, trigger, faults).run();
            assert_eq!(output.code, Some(code), "{line}: {}", output.err);
            assert!(output.out.contains(UNLOCK_KEY), "{line}: {}", output.err);
            assert!(!output.err.contains(UNLOCK_KEY), "{line}");
        }
    }
}

#[test]
fn a_new_unlock_key_is_delivered_only_if_it_was_printed() {
    let is_delivered = |daemon: &Daemon| daemon.log.lock().requests.concat().contains("/delivered");
    for line in [
        "swarm init --autolock",
        "swarm update --autolock=true",
        "unlock-key --rotate",
        "unlock-key --rotate -q",
        "swarm rotate-keys",
        "backup restore --keep-root --passphrase-file passphrase old.backup",
    ] {
        for format in ["table", "json"] {
            let line = format!("{line} --format {format}");
            let working = daemon(&line);
            working.ok();
            assert!(is_delivered(&working), "{line}");
            let (broken, closed_pipe) = (daemon(&line), std::io::pipe().unwrap().1);
            let output = broken.command().stdout(closed_pipe).output().unwrap();
            let err = String::from_utf8(output.stderr).unwrap();
            assert!(!is_delivered(&broken), "{line}");
            // With text output, this command stops at its first line, before it changes the key.
            if line != "swarm rotate-keys --format table" {
                assert_eq!(output.status.code(), Some(1), "{line}: {err}");
                assert!(err.contains("the unlock key changed"), "{line}: {err}");
            }
        }
    }
}

#[test]
fn lists_are_sorted_by_name() {
    for (name, kind) in kinds() {
        let Kind::Lists(args) = kind else { continue };
        let ids = daemon(&format!("{name} -q {args}")).ok().out;
        assert_eq!(ids.replace("id-", ""), "a\nx2\nx10\n", "{name} {args}");
        for format in ["table", "json"] {
            let out = daemon(&format!("{name} --format {format} {args}")).ok().out;
            assert!(
                out.find("x2").unwrap() < out.find("x10").unwrap(),
                "{name}: {out}"
            );
        }
    }
}

#[test]
fn json_has_the_columns_that_the_api_lacks() {
    for (line, pointer, expected) in [
        ("node ls", "/0/Self", "true"),
        ("service ps x2", "/0/TaskName", "\"a.1\""),
        ("secret history x2", "/0/current", "true"),
        ("secret seal-key --all", "/1/status", "\"previous\""),
        ("swarm inspect", "/SecretRollout", "\"immediate\""),
        ("secret prune --keep 1 x2", "/0/deleted", "[1]"),
    ] {
        let out = daemon(&format!("{line} --format json")).ok().out;
        let result: Value = serde_json::from_str(&out).unwrap();
        assert_eq!(
            result.pointer(pointer).unwrap().to_string(),
            expected,
            "{line}"
        );
    }
}

/// Returns the flags and arguments of a command line with `arg`, which may not be valid.
fn example(command: &Command, arg: &clap::Arg) -> Vec<String> {
    let words = |arg: &clap::Arg| {
        let choice = arg.get_possible_values().into_iter().next();
        let is_duration = arg.get_value_names().is_some_and(|it| it[0] == "DURATION");
        let other = if is_duration { "1h" } else { "1" };
        let value = choice.map_or(other.to_owned(), |it| it.get_name().to_owned());
        match arg.get_long() {
            Some(long) if arg.get_action().takes_values() => format!("--{long}={value}"),
            Some(long) => format!("--{long}"),
            None => value,
        }
    };
    let all = command.get_arguments();
    let chosen = all.filter(|it| it.is_required_set() || it.get_id() == arg.get_id());
    chosen.map(words).collect()
}

#[test]
fn a_dry_run_neither_requires_nor_excludes_another_flag() {
    for (name, mut command) in leaves() {
        command.build();
        let Some(dry_run) = (command.get_arguments()).find(|it| it.get_long() == Some("dry-run"))
        else {
            continue;
        };
        // The flag is found by this ID, to give the command a client that can't change anything.
        assert_eq!(dry_run.get_id(), "dry_run", "{name}");
        for arg in command.get_arguments().filter(|it| *it != dry_run) {
            let words = example(&command, arg);
            // Returns the kind of error, and the flags that are missing or in conflict.
            let parse = |extra: Option<&str>| {
                let line = ["x"].into_iter().chain(extra);
                let line = line.chain(words.iter().map(String::as_str));
                let error = command.clone().try_get_matches_from(line).err()?;
                let flags = error.get(clap::error::ContextKind::InvalidArg);
                Some((error.kind(), flags.map(ToString::to_string)))
            };
            let (dry, real) = (parse(Some("--dry-run")), parse(None));
            // Only the plan has a JSON form.
            let is_plan = name == "takeover back" && arg.get_id() == "format";
            assert_eq!(dry, real.filter(|_| !is_plan), "{name} {words:?}");
        }
    }
}

#[test]
fn a_dry_run_tries_the_real_request_and_an_older_daemon_gets_only_reads() {
    for (name, kind) in kinds() {
        let Kind::Destroys(args) = kind else { continue };
        for faults in [&[][..], &[Fault::NoDryRuns]] {
            let daemon = Daemon::new(&format!("{name} --dry-run {args}"), "", faults);
            let output = daemon.ok();
            assert!(output.out.contains("would "), "{name}: {}", output.out);
            let is_warned = output.err.contains("the real command may still fail");
            assert_eq!(is_warned, !faults.is_empty(), "{name}: {}", output.err);
            let requests = &daemon.log.lock().requests;
            // A plan only reads, but it needs a body for the new CA's certificates.
            let harmless = ["GET ", "DRY ", "POST /waxseal/v1/ca/plan"];
            let is_harmless = |it: &String| harmless.iter().any(|start| it.starts_with(start));
            assert!(requests.iter().all(is_harmless), "{name}: {requests:?}");
            let is_change = |it: &String| it.starts_with("DRY ") && !it.starts_with("DRY GET ");
            // A recovery has its own route for its checks.
            let tries = faults.is_empty() && name != "takeover recover";
            assert_eq!(requests.iter().any(is_change), tries, "{name}");
            let backups = std::fs::read_dir(daemon.dir.path().join("backups")).unwrap();
            let backups: Vec<_> = backups.map(|entry| entry.unwrap().path()).collect();
            assert_eq!(backups, [daemon.dir.path().join(OLD_BACKUP)], "{name}");
        }
    }
}

#[test]
fn a_missing_route_stops_a_command_and_asks_for_an_upgrade() {
    for (line, route) in [
        ("doctor", "/waxseal/v1/findings"),
        // The packages restart the daemon only if this check succeeds.
        ("unlock --check", "/waxseal/v1/findings"),
        ("stack release x2", "/waxseal/v1/stacks/x2/release"),
    ] {
        let daemon = Daemon::new(line, route, &[Fault::NoRoute]);
        let output = daemon.run();
        assert_eq!((output.code, &*output.out), (Some(1), ""), "{line}");
        let error = format!("error: the daemon doesn't support {route}\nhint: ");
        assert!(output.err.starts_with(&error), "{line}: {}", output.err);
        assert!(output.err.contains("restart the daemon"), "{}", output.err);
        let last = daemon.log.lock().requests.pop();
        assert_eq!(last, Some(format!("GET {route}")));
    }
}

#[test]
fn a_command_that_destroys_something_says_what_it_did() {
    for (name, kind) in kinds() {
        let Kind::Destroys(args) = kind else { continue };
        let output = daemon(&format!("{name} {args}")).ok();
        // A name or an ID alone doesn't say what happened.
        let mut lines = output.out.lines().chain(output.err.lines());
        // The mock's node is already a worker, so this update changes nothing.
        assert!(
            lines.any(|line| line.contains(' ')) || name == "node update",
            "{name} {args}"
        );
    }
}

#[test]
fn a_command_that_needs_the_cluster_object_fails_if_its_fields_are_hidden() {
    for line in [
        "swarm inspect --format json",
        "swarm join-token -q worker",
        "swarm unlock-key --rotate",
        "swarm update --autolock true --dry-run",
    ] {
        let output = Daemon::new(line, "/swarm", &[Fault::Hidden]).run();
        assert_eq!((output.code, &*output.out), (Some(1), ""), "{line}");
        assert!(output.err.contains("role admin"), "{line}: {}", output.err);
    }
}

#[test]
fn a_service_without_an_image_says_where_and_as_whom_it_runs() {
    let err = |flags: &str| {
        daemon(&format!("service create -d {flags} busybox sh"))
            .ok()
            .err
    };
    assert!(err("--").contains("runs busybox directly on the host as user root"));
    assert!(err("--user nobody --").contains("as user nobody"));
    assert_eq!(err("--image host"), "");
}

#[test]
fn a_word_that_could_be_an_image_does_not_run_on_the_host() {
    for (words, first) in [
        ("--name x busybox", "busybox"),
        ("busybox sh -c true", "busybox"),
        ("busybox /bin/sh", "busybox"),
        ("busybox --", "busybox"),
        ("busybox -- busybox", "busybox"),
        ("busybox --image busybox", "busybox"),
        ("nginx:latest -- foo", "nginx:latest"),
        ("--env A=-- example.test/app", "example.test/app"),
        ("./app", "./app"),
    ] {
        let output = daemon(&format!("service create -d {words}")).run();
        assert_eq!((output.code, &*output.out), (Some(2), ""), "{words}");
        for form in [format!("`--image {first}`"), format!("`-- {first}`")] {
            assert!(output.err.contains(&form), "{words}: {}", output.err);
        }
    }
    for words in ["/bin/web --port 80", "-- web", "-- web -- a", "-- web --"] {
        let output = daemon(&format!("service create -d {words}")).ok();
        assert!(output.err.contains("directly on the host"), "{words}");
    }
}
