//! Command-line arguments.

use clap::{CommandFactory, Parser, Subcommand};
use waxseal_client::Client;

use crate::{
    commands::{
        audit, backup, ca, cert, completions, doctor, engine, events, identity, join_token,
        manager, manual, network, node, secret, service, source, stack, status, swarm, takeover,
        unlock, unlock_key, user, version,
    },
    console,
    context::Scope,
    daemon, demo,
    failure::Failure,
};

/// The headings in `waxseal --help`, each with the first command under it.
const HEADINGS: [(&str, &str); 3] = [
    ("Everyday commands:", "status"),
    ("Security commands:", "unlock"),
    ("Setup and recovery commands:", "demo"),
];

/// The headings in `waxseal node --help`.
const NODE_HEADINGS: [(&str, &str); 2] = [
    ("Everyday commands:", "ls"),
    ("Recovery commands:", "returns"),
];

/// The headings in `waxseal swarm --help`.
const SWARM_HEADINGS: [(&str, &str); 2] = [
    ("Everyday commands:", "init"),
    ("Recovery commands:", "rotate-keys"),
];

const AFTER_HELP: &str = "\
Examples:
  waxseal demo                     try Waxseal on this machine
  waxseal swarm init --autolock    create a cluster (start `waxseal daemon` first)
  waxseal status                   show this node's state and what to do next
  waxseal doctor                   check the whole cluster

Exit codes: 0 success, 1 rejected by the daemon, 2 usage error, 3 daemon unreachable,
4 manager locked, 130 interrupted. Errors are printed to standard error, followed by a hint.

Anyone who can open the daemon's socket has root access to the cluster. Connecting to
tcp://HOST:PORT requires mutual TLS: set DOCKER_TLS_VERIFY=1, and set DOCKER_CERT_PATH to the
directory that contains ca.pem, cert.pem, and key.pem. You can also use a Docker context, such as
one from `waxseal user context`.";

/// A control plane for Docker Swarm mode, with node identities, encrypted managers, and secrets
#[derive(Debug, Parser)]
#[command(name = "waxseal", version, max_term_width = 100, after_help = AFTER_HELP)]
pub(crate) struct Args {
    /// Daemon socket to use: unix:///PATH or tcp://HOST:PORT [env: WAXSEAL_HOST, then DOCKER_HOST]
    /// [default: unix:///run/waxseal/waxseal.sock]
    #[arg(
        short = 'H',
        long = "host",
        global = true,
        value_name = "SOCKET",
        display_order = 998
    )]
    pub(crate) hosts: Vec<String>,
    /// Docker context to use; put this flag before the command [env: DOCKER_CONTEXT]
    /// [default: the context from `docker context use`]
    #[arg(
        short,
        long,
        value_name = "NAME",
        value_parser = clap::builder::NonEmptyStringValueParser::new(),
        display_order = 997
    )]
    pub(crate) context: Option<String>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

// The order decides which of the `HEADINGS` a command is listed under.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Status(status::Args),
    Doctor(doctor::Args),
    Console(console::Args),
    #[command(subcommand)]
    Service(service::Command),
    #[command(subcommand)]
    Secret(secret::Command),
    /// Manage configs, which are mounted in tasks as files
    #[command(subcommand, mut_subcommands = secret::config_help)]
    Config(secret::ConfigCommand),
    #[command(subcommand)]
    Node(node::Command),
    #[command(subcommand)]
    Network(network::Command),
    Events(events::Args),
    Unlock(unlock::Args),
    UnlockKey(unlock_key::Args),
    #[command(subcommand)]
    Ca(ca::Command),
    #[command(subcommand)]
    Cert(cert::Command),
    #[command(subcommand)]
    JoinToken(Box<join_token::Command>),
    #[command(subcommand)]
    User(user::Command),
    #[command(subcommand)]
    Stack(stack::Command),
    #[command(subcommand)]
    Identity(identity::Command),
    #[command(subcommand)]
    Source(source::Command),
    #[command(subcommand)]
    Audit(audit::Command),
    Demo(demo::Args),
    Daemon(Box<daemon::Args>),
    #[command(subcommand)]
    Swarm(swarm::Command),
    #[command(subcommand)]
    Manager(manager::Command),
    #[command(subcommand)]
    Engine(engine::Command),
    #[command(subcommand)]
    Backup(backup::Command),
    #[command(subcommand)]
    Takeover(takeover::Command),
    Version(version::Args),
    Completions(completions::Args),
    #[command(hide = true)]
    Manual(manual::Args),
}

impl Command {
    /// Returns what the command is about. A new subcommand in a group that has commands about this
    /// host is about the cluster, unless it's listed here.
    pub(crate) fn scope(&self) -> Scope {
        use node::Command::{Address, CopyFile, ExportValues, Rejoin};
        use swarm::Command::{Init, Join, Leave, Unlock};
        match self {
            Command::Swarm(Leave(_)) => Scope::Leave,
            Command::Version(_) => Scope::Version,
            Command::Engine(engine::Command::Adopt(_)) => Scope::Cluster,
            Command::Swarm(Init(_) | Join(_) | Unlock(_))
            | Command::Node(Address(_) | Rejoin(_) | ExportValues(_) | CopyFile(_))
            | Command::Manager(manager::Command::Peer(_))
            | Command::Engine(_)
            | Command::Status(_)
            | Command::Unlock(_)
            // A timer creates backups with root's Docker settings.
            | Command::Backup(_)
            | Command::Takeover(_)
            | Command::Daemon(_)
            | Command::Demo(_)
            | Command::Completions(_)
            | Command::Manual(_) => Scope::Host,
            Command::Audit(_)
            | Command::Ca(_)
            | Command::Cert(_)
            | Command::Config(_)
            | Command::Console(_)
            | Command::Doctor(_)
            | Command::Events(_)
            | Command::Identity(_)
            | Command::JoinToken(_)
            | Command::Manager(_)
            | Command::Network(_)
            | Command::Node(_)
            | Command::Secret(_)
            | Command::Service(_)
            | Command::Source(_)
            | Command::Stack(_)
            | Command::Swarm(_)
            | Command::UnlockKey(_)
            | Command::User(_) => Scope::Cluster,
        }
    }

    /// Runs a command that connects to a daemon.
    pub(crate) async fn run(self, client: Client) -> Result<(), Failure> {
        match self {
            Command::Status(args) => status::run(&client, args).await,
            Command::Doctor(args) => doctor::run(&client, args).await,
            Command::Swarm(command) => swarm::run(&client, command).await,
            Command::Unlock(args) => unlock::run(&client, args).await,
            Command::UnlockKey(args) => unlock_key::run(&client, args).await,
            Command::Node(command) => node::run(&client, command).await,
            Command::Ca(command) => ca::run(&client, command).await,
            Command::Manager(command) => manager::run(&client, command).await,
            Command::Backup(command) => backup::run(&client, command).await,
            Command::Audit(command) => audit::run(&client, command).await,
            Command::Cert(command) => cert::run(&client, command).await,
            Command::JoinToken(command) => join_token::run(&client, *command).await,
            Command::User(command) => user::run(&client, command).await,
            Command::Secret(command) => secret::run(&client, command).await,
            Command::Source(command) => source::run(&client, command).await,
            Command::Config(command) => secret::run_config(&client, command).await,
            Command::Service(command) => service::run(&client, command).await,
            Command::Identity(command) => identity::run(&client, command).await,
            Command::Stack(command) => stack::run(&client, command).await,
            Command::Network(command) => network::run(&client, command).await,
            Command::Engine(command) => engine::run(&client, command).await,
            Command::Takeover(command) => takeover::run(&client, command).await,
            Command::Events(args) => events::run(&client, args).await,
            Command::Version(args) => version::run(&client, args).await,
            Command::Daemon(_)
            | Command::Demo(_)
            | Command::Console(_)
            | Command::Completions(_)
            | Command::Manual(_) => {
                Err(Failure::usage("this command does not connect to a daemon"))
            }
        }
    }
}

/// The definition of the command line, for generating help, completions, and references.
pub fn command() -> clap::Command {
    let root = Args::command().mut_subcommands(|command| match command.get_name() {
        "node" => with_headings(command, &NODE_HEADINGS),
        "swarm" => with_headings(command, &SWARM_HEADINGS),
        _ => command,
    });
    with_headings(root, &HEADINGS)
}

/// Lists the subcommands under several headings, which clap can do only for flags. Descriptions
/// aren't wrapped, so each must fit on its line.
fn with_headings(parent: clap::Command, headings: &[(&str, &str)]) -> clap::Command {
    let styles = parent.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let visible = || parent.get_subcommands().filter(|it| !it.is_hide_set());
    let width = visible().map(|it| it.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for command in visible() {
        let name = command.get_name();
        if let Some((heading, _)) = headings.iter().find(|(_, first)| *first == name) {
            template += &format!("\n{header}{heading}{header:#}\n");
        }
        let about = command.get_about().cloned().unwrap_or_default();
        let aliases = command.get_visible_aliases();
        let aliases = String::from_iter(aliases.map(|it| format!(" [alias: {it}]")));
        template += &format!("  {literal}{name:<width$}{literal:#}  {about}{aliases}\n");
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    parent.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    /// Returns the help of a command, which must fit in 100 columns.
    fn help(words: &str) -> String {
        let line = format!("waxseal {words} -h");
        let parsed = super::command().try_get_matches_from(line.split_whitespace());
        let help = parsed.unwrap_err().to_string();
        assert!(help.lines().all(|it| it.chars().count() <= 100), "{help}");
        help
    }

    /// Returns the commands or long flags under a heading.
    fn listed<'a>(help: &'a str, heading: &str) -> Vec<&'a str> {
        let section = help.split("\n\n").find(|it| it.starts_with(heading));
        let section = section.unwrap_or_else(|| panic!("no {heading} in {help}"));
        let rows = section.lines().skip(1);
        let rows = rows.filter(|row| !row.starts_with("       "));
        rows.filter_map(|row| row.split_whitespace().next())
            .collect()
    }

    #[test]
    fn the_help_lists_every_command_under_a_heading() {
        let root = super::command();
        for (name, headings) in [
            ("", &super::HEADINGS[..]),
            ("node", &super::NODE_HEADINGS),
            ("swarm", &super::SWARM_HEADINGS),
        ] {
            let (help, parent) = (help(name), root.find_subcommand(name).unwrap_or(&root));
            let found = headings.iter().flat_map(|it| listed(&help, it.0));
            let visible = parent.get_subcommands().filter(|it| !it.is_hide_set());
            assert!(found.eq(visible.map(|it| it.get_name())), "{help}");
        }
    }

    #[test]
    fn what_only_a_recovery_needs_is_listed_apart_but_not_hidden() {
        let mut script = Vec::new();
        let shell = clap_complete::Shell::Fish;
        clap_complete::generate(shell, &mut super::command(), "waxseal", &mut script);
        let script = String::from_utf8(script).unwrap();
        let pages = tempfile::tempdir().unwrap();
        clap_mangen::generate_to(super::command(), pages.path()).unwrap();
        for (words, heading, expected) in [
            (
                "node",
                "Recovery commands:",
                "returns approve return-window rejoin export-values import-values copy-file",
            ),
            (
                "swarm",
                "Recovery commands:",
                "rotate-keys dismiss-recovery dismiss-exposure",
            ),
            ("secret update", "Recovery options:", "--keep-newer"),
        ] {
            assert_eq!(listed(&help(words), heading).join(" "), expected);
            let page = format!("waxseal-{}.1", words.replace(' ', "-"));
            let page = std::fs::read_to_string(pages.path().join(page)).unwrap();
            for name in expected.split(' ').map(|it| it.trim_start_matches('-')) {
                assert!(script.contains(name), "{name}");
                assert!(page.replace('\\', "").contains(name), "{name}");
            }
        }
    }

    #[test]
    fn the_command_line_is_consistent() {
        super::Args::command().debug_assert();
    }

    #[test]
    fn the_help_for_configs_does_not_mention_secrets() {
        let root = super::Args::command();
        let config = root.find_subcommand("config").unwrap();
        for command in config.get_subcommands().chain([config]) {
            let help = command.clone().render_long_help().to_string();
            assert!(!help.contains("secret"), "{help}");
        }
    }
}
