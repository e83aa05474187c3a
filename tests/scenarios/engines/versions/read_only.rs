//! Runs every read-only command against a cluster that has each kind of object.
//!
//! Every `waxseal` command must be listed in this file, so a new command can't be forgotten.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::{Deserializer, Value};
use waxseal_tests::{Cli, EngineSwarm, Scene, eventually};

use crate::{
    engines::gate::create,
    secrets::versions::{has_said, update},
};

/// Timeout for the task to be reported as running.
const SOON: Duration = Duration::from_secs(40);

/// Each `waxseal` command that can run without changing the cluster, its arguments, and a text that
/// it must print. [`populate`] provides the values for the words that start with `$`.
const READ_ONLY: &[(&str, &str, &str)] = &[
    ("audit checkpoint", "", "waxseal"),
    ("audit export", "", "secret.create"),
    ("audit key", "", "$AUDIT_KEY"),
    ("audit ls", "--secret db_pass", "secret.create"),
    ("audit verify", "--key $AUDIT_KEY $DIR/audit", "records"),
    (
        "backup extract",
        "--unlock-key-file $DIR/key $DIR/backup --list",
        "db_pass",
    ),
    (
        "backup verify",
        "--unlock-key-file $DIR/key $DIR/backup",
        "1 secret",
    ),
    ("ca status", "", "Root"),
    ("cert inspect", "$SERIAL", "$NODE"),
    ("cert ls", "", "manager"),
    ("completions", "bash", "waxseal"),
    ("config allow", "settings", "service"),
    ("config history", "settings", "uid 0"),
    ("config inspect", "settings", "color=blue"),
    ("config ls", "", "settings"),
    ("config ps", "settings", "web"),
    ("engine status", "", "$VERSION"),
    ("events", "--since 1h --until 0s", "container start"),
    ("identity bundle", "", "BEGIN CERTIFICATE"),
    ("identity oidc", "$DIR/oidc", "oidc"),
    ("identity ps", "web", "web"),
    ("identity status", "", "https://id.example"),
    ("join-token ls", "", "worker"),
    ("manager ls", "", "10.99.0.1"),
    ("network inspect", "front", "web: 1 task"),
    (
        "network inspect",
        "ingress unused bridge host none",
        "172.31.7.0/24",
    ),
    ("network ls", "", "front"),
    ("network mtu", "", "1500"),
    ("node address", "", "2377"),
    ("node inspect", "", "$NODE"),
    ("node ls", "", "leader"),
    ("node ps", "", "web.1"),
    ("node return-window", "", "30"),
    ("node returns", "", "Window"),
    ("secret allow", "db_pass", "service"),
    ("secret history", "db_pass", "uid 0"),
    ("secret inspect", "db_pass", "db_pass"),
    ("secret ls", "", "db_pass"),
    ("secret ps", "db_pass", "web"),
    ("secret seal", "db_pass $DIR/key", "BEGIN"),
    ("secret seal-key", "", "age1"),
    ("service inspect", "web", "bb:1"),
    ("service logs", "web", "hello"),
    ("service ls", "", "1/1"),
    ("service ps", "web", "web.1"),
    ("source allow", "store", "shop"),
    ("source inspect", "store", "store"),
    ("source key", "", "BEGIN PUBLIC KEY"),
    ("source ls", "", "store"),
    ("stack confine", "--dry-run shop", "shop"),
    ("stack inspect", "shop", "8080"),
    ("stack ls", "", "shop"),
    ("doctor", "--at 1d", "Checked the cluster"),
    ("status", "", "$VERSION"),
    ("swarm inspect", "", "Autolock"),
    ("swarm join-token", "worker", "SWMTKN-1-"),
    ("swarm unlock-key", "", "SWMKEY-1-"),
    ("takeover status", "", "Phase: none"),
    ("unlock-key", "", "SWMKEY-1-"),
    ("unlock-key log", "", "UNLOCKED"),
    ("unlock-key peers", "", "do not unlock"),
    ("user inspect", "alice", "deployer"),
    ("user ls", "", "alice"),
    ("version", "", "$VERSION"),
];

/// Read-only commands that need a stock swarm. `short_round_trip` runs them on each engine.
const ON_STOCK_SWARM: &[&str] = &["takeover check"];

/// The commands that change something or start a server, grouped by their parent command.
const OTHERS: &[(&str, &str)] = &[
    ("", "console daemon demo unlock"),
    ("backup", "create restore"),
    ("ca", "rotate"),
    ("cert", "revoke"),
    ("config", "create prune rm rollback update"),
    ("engine", "adopt attach detach"),
    ("identity", "renew rotate rotate-jwt update"),
    ("join-token", "create revoke"),
    ("manager", "peer"),
    ("network", "rotate-keys"),
    (
        "node",
        "approve copy-file demote export-values import-values promote rejoin renew rm update",
    ),
    (
        "secret",
        "create import prune refresh regenerate rm rollback update",
    ),
    ("service", "create rm scale update"),
    ("source", "add rm update"),
    ("stack", "release"),
    (
        "swarm",
        "dismiss-exposure dismiss-recovery init join leave rotate-keys unlock update",
    ),
    ("takeover", "back cancel finish import recover run"),
    ("unlock-key", "split"),
    ("user", "add context revoke rm rotate-ca update"),
];

/// The Docker CLI's read-only swarm commands, each with a text that it must print.
const DOCKER: &[(&str, &str)] = &[
    ("config inspect settings", "settings"),
    ("config inspect --pretty settings", "color=blue"),
    ("config ls", "settings"),
    ("events --since 1h --until 0s", "service create"),
    ("info", "Is Manager: true"),
    ("inspect web front db_pass $NODE $TASK", "$TASK"),
    ("network inspect --verbose front", "web.1"),
    ("network inspect ingress unused bridge host none", "unused"),
    ("network ls", "front"),
    ("node inspect self", "$NODE"),
    ("node inspect --pretty self", "$NODE"),
    ("node ls", "Leader"),
    ("node ps", "web.1"),
    ("secret inspect db_pass", "db_pass"),
    ("secret inspect --pretty db_pass", "db_pass"),
    ("secret ls", "db_pass"),
    ("service inspect web", "bb:1"),
    ("service inspect --pretty web", "front"),
    ("service logs web", "hello"),
    ("service logs $TASK", "hello"),
    ("service ls", "1/1"),
    ("service ps web", "web.1"),
    ("stack ls", "site"),
    ("stack ps site", "web.1"),
    ("stack services site", "1/1"),
    ("swarm ca", "BEGIN CERTIFICATE"),
    ("swarm join-token manager", "SWMTKN-1-"),
    ("swarm unlock-key", "SWMKEY-1-"),
    ("version", "Waxseal"),
    ("volume ls", "files"),
];

#[test]
fn every_command_is_listed() {
    let read_only = READ_ONLY.iter().map(|(command, ..)| command);
    let read_only = read_only.chain(ON_STOCK_SWARM);
    let mut listed: Vec<String> = read_only.map(|command| (*command).to_owned()).collect();
    for (parent, names) in OTHERS {
        listed.extend(names.split(' ').map(|name| full_name(parent, name)));
    }
    let commands = commands();
    for command in commands.keys() {
        assert!(
            listed.contains(command),
            "add `{command}` to READ_ONLY or OTHERS"
        );
    }
    for command in &listed {
        assert!(commands.contains_key(command), "`{command}` doesn't exist");
    }
}

pub(super) fn play(scene: &Scene) -> Result<()> {
    let swarm = EngineSwarm::gated(scene, 1, 0, &[], &[])?;
    let values = populate(scene, &swarm)?;
    let expand = |text: &str| {
        let replace = |text: String, (name, value): &(&str, String)| text.replace(name, value);
        values.iter().fold(text.to_owned(), replace)
    };
    let (cli, commands) = (&swarm.managers.nodes[0].cli, commands());
    let mut results = Vec::new();
    for (command, arguments, expected) in READ_ONLY {
        let line = expand(&format!("{command} {arguments}"));
        results.push(prints(cli, &line, &expand(expected)));
        let flags = commands[*command].iter();
        results.extend(flags.map(|flag| accepts_output_flag(cli, &line, flag)));
    }
    for (line, expected) in DOCKER {
        results.push(prints(swarm.docker(), &expand(line), &expand(expected)).context("docker"));
    }
    let failures = results.into_iter().filter_map(Result::err);
    let failures: Vec<String> = failures.map(|error| format!("{error:#}")).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Returns every documented `waxseal` command, with the flags that select its output formats.
fn commands() -> BTreeMap<String, Vec<String>> {
    let root = waxseal::command();
    let mut found = BTreeMap::new();
    let mut pending = vec![(String::new(), &root)];
    while let Some((name, command)) = pending.pop() {
        let children = command.get_subcommands().filter(|one| !one.is_hide_set());
        pending.extend(children.map(|child| (full_name(&name, child.get_name()), child)));
        if command.is_subcommand_required_set() {
            continue;
        }
        let mut flags = Vec::new();
        for argument in command.get_arguments() {
            match argument.get_long() {
                Some("quiet") => flags.push("--quiet".to_owned()),
                Some("format") => {
                    let formats = argument.get_possible_values().into_iter();
                    flags.extend(formats.map(|one| format!("--format={}", one.get_name())));
                }
                _ => {}
            }
        }
        found.insert(name, flags);
    }
    found
}

fn full_name(parent: &str, name: &str) -> String {
    format!("{parent} {name}").trim_start().to_owned()
}

/// Creates the objects that the commands read, and returns the values of the placeholders.
fn populate(scene: &Scene, swarm: &EngineSwarm) -> Result<Vec<(&'static str, String)>> {
    let node = &swarm.managers.nodes[0];
    let (cli, docker, dir) = (&node.cli, &node.docker, scene.dir());
    docker.ok_line("network create -d overlay front")?;
    docker.ok_line("network create -d overlay unused")?;
    cli.ok_with_input(&["secret", "create", "db_pass", "-"], b"one")?;
    cli.ok_with_input(&["config", "create", "settings", "-"], b"color=blue")?;
    for line in [
        "swarm update --autolock=true",
        "identity update --issuer https://id.example",
        "join-token create",
        "stack confine shop --port 8080",
        "user add --role deployer --stack shop alice",
        "source add store --exec",
        "source allow store --stack shop --prefix shop/",
    ] {
        cli.ok_line(line)?;
    }
    let flags = "--secret db_pass --config settings --network front --endpoint-mode dnsrr \
                 --publish mode=host,published=8081,target=80 --mount src=files,dst=/files \
                 --label waxseal.identity=true --label com.docker.stack.namespace=site";
    create(
        docker,
        "web",
        flags,
        &["bb:1", "sh", "-c", "echo hello; exec sleep 1000"],
    )?;
    eventually("web is running", SOON, || prints(cli, "service ls", "1/1"))?;
    has_said(docker, "web", &["hello"])?;
    update(cli, "db_pass", b"two")?;
    fs::write(dir.join("key"), node.unlock_key()?)?;
    fs::write(dir.join("audit"), cli.ok_line("audit export")? + "\n")?;
    cli.ok_line(&format!("backup create {}/backup", dir.display()))?;
    Ok(vec![
        ("$AUDIT_KEY", cli.ok_line("audit key")?),
        ("$DIR", dir.display().to_string()),
        ("$NODE", cli.ok_line("node ls --quiet")?),
        ("$SERIAL", cli.ok_line("cert ls --quiet --limit 1")?),
        ("$TASK", cli.ok_line("service ps --quiet web")?),
        (
            "$VERSION",
            format!("{}.", scene.machine().docker()?.version),
        ),
    ])
}

fn prints(cli: &Cli, line: &str, expected: &str) -> Result<()> {
    let output = cli.ok_line(line)?;
    ensure!(
        output.contains(expected),
        "`{line}` didn't print {expected:?}:\n{output}"
    );
    Ok(())
}

fn accepts_output_flag(cli: &Cli, line: &str, flag: &str) -> Result<()> {
    let output = cli.ok_line(&format!("{line} {flag}"))?;
    // No node has rejoined, and the manager has never been locked.
    let is_empty = flag == "--quiet" && ["node returns", "unlock-key log"].contains(&line.trim());
    ensure!(
        output.is_empty() == is_empty,
        "`{line} {flag}` printed {output:?}"
    );
    if flag == "--format=json" {
        for value in Deserializer::from_str(&output).into_iter::<Value>() {
            value.with_context(|| format!("`{line} {flag}` didn't print JSON:\n{output}"))?;
        }
    }
    Ok(())
}
