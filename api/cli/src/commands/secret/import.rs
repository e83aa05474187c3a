//! `waxseal secret import`: creates or updates secrets from a `.env` file.

use std::io::{self, IsTerminal};

use waxseal_api_types::{
    Base64,
    sources::{ImportRequest, ImportedSecret, SecretOutcome},
};
use waxseal_client::Client;
use waxseal_secrets::{
    check_name,
    env_file::{self, EnvFile, EnvFileError},
};

use super::versions::{RolloutArgs, WaitArgs, describe};
use crate::{failure::Failure, input, output};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  waxseal secret import --prefix shop_ --dry-run .env
  sops -d production.env | waxseal secret import --syntax sops --prefix shop_ -

Either all secrets change or none does. Variables with empty values are skipped, and secrets that
aren't in the file are left alone. Variables such as $HOME are never expanded. If a line is
ambiguous, the command reports the line number and explains how to quote the value.

As with `waxseal secret update`, the command waits for the tasks, and refuses values that were
already rejected. If a task fails, all of the changed secrets are rolled back together.")]
pub(crate) struct ImportArgs {
    /// File with NAME=VALUE lines, or - for standard input
    file: String,
    /// Prefix for each secret's name, such as shop_ for the stack shop
    #[arg(long)]
    prefix: Option<String>,
    /// Check the file and show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// File syntax [default: dotenv, with a warning for each line that `docker stack deploy` reads
    /// differently]
    #[arg(long, value_enum)]
    syntax: Option<Syntax>,
    #[command(flatten)]
    rollout: RolloutArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Syntax {
    /// With quotes, escapes, and comments, as in Docker Compose
    Dotenv,
    /// Everything after the = is the value, as in an env_file for `docker stack deploy`
    Stack,
    /// Everything after the = is the value, and \n is a line break, as in `sops exec-env`
    Sops,
}

pub(super) async fn run(client: &Client, args: ImportArgs) -> Result<(), Failure> {
    let file = read(&args)?;
    for line in file.empty_lines {
        output::note(format!(
            "warning: line {line}: skipped because a secret can't be empty"
        ));
    }
    if file.entries.is_empty() {
        return Err(Failure::usage("the file has no values to import").hint(
            "write one NAME=VALUE per line; if you piped the input, check that the previous \
             command succeeded",
        ));
    }
    let secrets = file.entries.into_iter().map(|entry| ImportedSecret {
        name: entry.name,
        data: Base64(entry.value),
    });
    let request = ImportRequest {
        secrets: secrets.collect(),
        dry_run: args.dry_run,
        safe: args.rollout.safe,
        replace: args.rollout.replace,
        immediate: args.rollout.immediate,
    };
    // The request has its own dry run, which reports the outcomes.
    let mut secrets = client.without_dry_run().import_secrets(&request).await?;
    let steps = async {
        let line = |it: &SecretOutcome| describe(&it.name, &it.outcome, it.version, args.dry_run);
        let printed = secrets.iter().map(line).try_for_each(output::line);
        if args.dry_run {
            return printed;
        }
        let waited = (args.wait).wait_for_secrets(client, &mut secrets, args.rollout);
        waited.await.and(printed)
    };
    let result = args.wait.format.aside(steps).await;
    result.and(args.wait.format.print(&secrets, || Ok(())))
}

fn read(args: &ImportArgs) -> Result<EnvFile, Failure> {
    let prefix = args.prefix.as_deref().unwrap_or_default();
    if check_name(&format!("{prefix}A")).is_err() {
        return Err(Failure::usage(format!(
            "--prefix {prefix}: this is not a valid prefix for a secret name"
        ))
        .hint(
            "start with a letter or digit, and use up to 63 letters, digits, dots, dashes, and \
             underscores",
        ));
    }
    if args.file == "-" && io::stdin().is_terminal() {
        return Err(Failure::usage("standard input is a terminal")
            .hint("specify a file, or pipe its contents to this command"));
    }
    let bytes = input::private_data(&args.file, ".env", env_file::MAX_FILE_BYTES)?;
    let parsed = match args.syntax {
        None | Some(Syntax::Dotenv) => env_file::parse(&bytes, prefix, env_file::Syntax::Dotenv),
        Some(Syntax::Sops) => env_file::parse(&bytes, prefix, env_file::Syntax::Sops),
        Some(Syntax::Stack) => env_file::parse_stack(&bytes, prefix),
    };
    if let (Ok(file), None) = (&parsed, args.syntax) {
        warn_about_syntax(&env_file::lines_unlike_stack(&bytes, file));
    }
    parsed.map_err(|error| match error {
        EnvFileError::Lines { .. } => {
            // A failure's message is limited to one line.
            output::note(error.to_string());
            Failure::usage("the file has invalid or ambiguous lines, so nothing was imported").hint(
                match args.syntax {
                    Some(Syntax::Stack) => "for quoted or multi-line values, pass --syntax dotenv",
                    _ => "if this is an env_file for `docker stack deploy`, pass --syntax stack",
                },
            )
        }
        _ => Failure::usage(error.to_string()),
    })
}

fn warn_about_syntax(lines: &[usize]) {
    for line in lines {
        output::note(format!(
            "warning: line {line}: `docker stack deploy` reads a different value, because it keeps \
             quotes, comments, and spaces"
        ));
    }
    if !lines.is_empty() {
        output::note(
            "These values were read as Docker Compose reads them. If your services got them from a \
             stack's\nenv_file, import the file with --syntax stack. To hide this warning, pass \
             --syntax dotenv.",
        );
    }
}
