//! `waxseal service create`.

use std::ffi::OsString;

use serde_json::{Value, json};
use waxseal_api_types::docker::{
    GlobalService, NetworkAttachmentConfig, ReplicatedJob, ReplicatedService, ServiceMode,
    ServiceSpec,
};
use waxseal_client::{Client, segment};
use waxseal_cluster::shell_word;

use super::{
    HOST_IMAGE, WaitArgs,
    credentials::Credentials,
    flags::{RegistryFlags, TaskFlags, add_env},
    health::Health,
    print_warnings,
    reference::{Reference, resolve},
    wait,
};
use crate::{
    commands::secret::{CONFIG, SECRET},
    failure::Failure,
    flags::pairs,
    output::{self, note, shown},
};

/// Create a service that runs containers, or runs a command directly on the nodes
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  waxseal service create --name web --secret db_password -- /usr/bin/web --port 80
  waxseal service create --name proxy --image nginx:1.27 --replicas 3

The default image, host, runs the command as a process on the node, with its own mount namespace
and /run/secrets. Any other image requires nodes that run a Docker Engine.")]
pub(crate) struct Args {
    /// Service name
    #[arg(long)]
    name: Option<String>,
    /// Image to run, or host to run the command directly on the node [default: host]
    #[arg(long)]
    image: Option<String>,
    /// Service mode: replicated runs a set number of tasks, global runs one task on every node, and
    /// the job modes run each task once
    #[arg(
        long,
        value_parser = ["replicated", "global", "replicated-job", "global-job"],
        default_value = "replicated"
    )]
    mode: String,
    /// Number of tasks [default: 1]
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u64>,
    /// Number of tasks that a replicated job runs at the same time [default: all]
    #[arg(long, value_name = "COUNT")]
    max_concurrent: Option<u64>,
    /// Set an environment variable (repeatable); don't use this for secrets
    #[arg(short, long = "env", value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Mount a secret at /run/secrets/NAME (repeatable). The long form is source=NAME,target=FILE,
    /// with optional uid, gid, and mode (such as mode=0400)
    #[arg(long = "secret", value_name = "NAME")]
    secrets: Vec<String>,
    /// Mount a config at /NAME (repeatable); accepts the same long form as --secret
    #[arg(long = "config", value_name = "NAME")]
    configs: Vec<String>,
    /// Placement constraint, such as node.role==worker or node.labels.disk!=ssd; node.id and
    /// node.hostname are also supported (repeatable)
    #[arg(long = "constraint", value_name = "CONSTRAINT")]
    constraints: Vec<String>,
    /// Set a service label (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Network to attach to, by name or ID (repeatable); native tasks (--image host) support only
    /// the host and none networks
    #[arg(long = "network", value_name = "NETWORK")]
    networks: Vec<String>,
    #[command(flatten)]
    registry: RegistryFlags,
    #[command(flatten)]
    task: TaskFlags,
    #[command(flatten)]
    wait: WaitArgs,
    /// Command and its arguments; without --image, the command must come after -- or start with /
    // Flags before the command's first word are parsed as `waxseal` flags, so that a misspelled
    // flag isn't run as a command.
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<String>,
}

impl Args {
    /// Rejects a command that would run on the host, although `docker service create` would read
    /// its first word as an image. `line` is the whole command line, because the parser drops `--`.
    pub(crate) fn check_host_is_intended(&self, line: &[OsString]) -> Result<(), Failure> {
        let (None, Some(first)) = (&self.image, self.command.first()) else {
            return Ok(());
        };
        // The command is always the end of the line.
        let before = line.iter().rev().nth(self.command.len());
        if first.starts_with('/') || before.is_some_and(|word| word == "--") {
            return Ok(());
        }
        let word = shell_word(first);
        let hint = if first == HOST_IMAGE {
            format!("to run the command directly on the host, replace {word} with `--image {word}`")
        } else {
            format!(
                "to run a container, write `--image {word}`; to run a program directly on the \
                 host, write `-- {word}`"
            )
        };
        Err(Failure::usage(format!("{word} could be an image or a program on the host")).hint(hint))
    }

    fn image(&self) -> &str {
        self.image.as_deref().unwrap_or(HOST_IMAGE)
    }

    fn service_mode(&self) -> ServiceMode {
        let (mut mode, count) = (ServiceMode::default(), self.replicas.or(Some(1)));
        match self.mode.as_str() {
            "global" => mode.global = Some(GlobalService {}),
            "global-job" => mode.global_job = Some(GlobalService {}),
            "replicated-job" => {
                mode.replicated_job = Some(ReplicatedJob {
                    max_concurrent: self.max_concurrent.or(count),
                    total_completions: count,
                });
            }
            _ => mode.replicated = Some(ReplicatedService { replicas: count }),
        }
        mode
    }
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let credentials = args.registry.credentials(args.image()).await?;
    let mut spec = spec(client, &args).await?;
    if let (None, Some(program)) = (&args.image, args.command.first()) {
        let user = args.task.user.as_deref().filter(|user| !user.is_empty());
        note(shown(&format!(
            "note: this service runs {program} directly on the host as user {}, not in a \
             container; to run an image, use --image",
            user.unwrap_or("root")
        )));
    }
    args.registry
        .pin(client, &mut spec, credentials.as_ref())
        .await;
    let id = create(client, &spec, credentials.as_ref()).await?;
    let result = json!({"ID": id});
    args.wait.format.print(&result, || output::line(&id))?;
    wait::wait(client, &id, None, None, &Health::default(), &args.wait).await
}

/// Creates a service and returns its ID.
pub(crate) async fn create(
    client: &Client,
    spec: &ServiceSpec,
    credentials: Option<&Credentials>,
) -> Result<String, Failure> {
    let credentials = credentials.map(Credentials::header).transpose()?;
    let created = client.create_service(spec, credentials).await?;
    print_warnings(created.warnings.unwrap_or_default());
    Ok(created.id)
}

async fn spec(client: &Client, args: &Args) -> Result<ServiceSpec, Failure> {
    if args.image() == HOST_IMAGE && args.command.is_empty() {
        return Err(Failure::usage("no command was specified")
            .hint("put the command after --, for example by adding `-- /usr/bin/web` at the end"));
    }
    let first = args.command.first().filter(|word| word.starts_with('-'));
    if let Some(first) = first.filter(|_| args.image() == HOST_IMAGE) {
        return Err(Failure::usage(format!("{first} is not a valid command"))
            .hint("flags go before --; run `waxseal service create --help` to list them"));
    }
    if args.mode.starts_with("global") && args.replicas.is_some() {
        return Err(Failure::usage(format!(
            "--replicas cannot be used with --mode {}",
            args.mode
        ))
        .hint("a global service runs one task on every node that matches its constraints"));
    }
    if args.mode != "replicated-job" && args.max_concurrent.is_some() {
        return Err(Failure::usage(format!(
            "--max-concurrent cannot be used with --mode {}",
            args.mode
        ))
        .hint("this flag requires --mode replicated-job"));
    }
    let mut spec = ServiceSpec {
        name: args.name.clone().unwrap_or_default(),
        labels: pairs(&args.labels, "--label")?,
        mode: args.service_mode(),
        ..ServiceSpec::default()
    };
    args.task.write(&mut spec);
    let task = &mut spec.task_template;
    let container = task.container_spec.get_or_insert_default();
    container.image = args.image().to_owned();
    container.args = args.command.clone();
    add_env(&mut container.env, &args.env)?;
    if !args.constraints.is_empty() {
        task.placement.get_or_insert_default().constraints = args.constraints.clone();
    }
    // Resolve references last, because the other checks don't need the cluster.
    container.secrets = resolve(client, SECRET, &args.secrets, Reference::secret).await?;
    container.configs = resolve(client, CONFIG, &args.configs, Reference::config).await?;
    for network in &args.networks {
        task.networks.push(NetworkAttachmentConfig {
            target: network_id(client, network).await?,
            ..NetworkAttachmentConfig::default()
        });
    }
    Ok(spec)
}

async fn network_id(client: &Client, name: &str) -> Result<String, Failure> {
    let network: Value = client
        .get(&format!("/networks/{}?scope=swarm", segment(name)))
        .await?;
    Ok(network
        .get("Id")
        .and_then(Value::as_str)
        .unwrap_or(name)
        .to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn read(words: &[&str]) -> Result<Args, clap::Error> {
        Line::try_parse_from([&["create"], words].concat()).map(|line| line.args)
    }

    #[test]
    fn flags_before_the_command_belong_to_the_verb() {
        for flag in ["--replica", "--publish", "--cpus", "--mount", "-x"] {
            assert!(read(&[flag, "3", "--", "sleep", "100"]).is_err(), "{flag}");
        }
    }

    #[test]
    fn flags_after_the_first_word_belong_to_the_command() {
        for words in [
            &["--replicas", "2", "sleep", "--replicas", "3", "-d"][..],
            &["--replicas", "2", "--", "sleep", "--replicas", "3", "-d"],
        ] {
            let args = read(words).unwrap();
            assert_eq!(args.replicas, Some(2));
            assert_eq!(args.command, ["sleep", "--replicas", "3", "-d"]);
        }
    }
}
