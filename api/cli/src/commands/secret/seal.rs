//! `waxseal secret seal` and `waxseal secret seal-key`: files that only the cluster can decrypt.

use serde_json::json;
use waxseal_api_types::sources::{KeyChange, SealingKey, SecretKeys};
use waxseal_autolock::{
    backup::{ParseKeyError, Recipient},
    sealed_file,
};
use waxseal_client::Client;
use waxseal_secrets::check_name;
use zeroize::Zeroizing;

use super::SECRET;
use crate::{
    dry_run,
    failure::{Exit, Failure},
    input,
    output::{self, Format, Table, ago, shown},
};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  waxseal secret seal shop_api_key >api_key.sealed
  waxseal secret seal shop_tls_key key.pem --key-file cluster.pub >tls_key.sealed

The sealed file is printed to standard output. Use it wherever you would use a file with the value:
in a stack file, or with `secret create` and `secret update`. It works only for the secret that you
name here. In a stack, that name starts with the stack's name and an underscore.

With --key or --key-file, the command doesn't need access to the cluster.")]
pub(crate) struct SealArgs {
    /// Full name of the secret, such as shop_api_key for the secret api_key in the stack shop
    name: String,
    /// File that contains the value, or - for standard input
    #[arg(default_value = "-")]
    file: String,
    /// Public key from `waxseal secret seal-key` [default: ask the cluster]
    #[arg(long, value_name = "age1…")]
    key: Option<String>,
    /// Read the public key from a file
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    key_file: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("action"),
    after_help = "\
Example: waxseal secret seal-key >cluster.pub

The key is public, so you can commit it. After a rotation, the previous keys still open the files
that were sealed with them, until you remove those keys."
)]
pub(crate) struct KeyArgs {
    /// List the current key and the previous keys, newest first
    #[arg(long, group = "action")]
    all: bool,
    /// Generate a new key and print it
    #[arg(long, group = "action")]
    rotate: bool,
    /// Erase a previous key, so that files sealed with it can no longer be deployed
    #[arg(long, value_name = "KEY", group = "action")]
    remove: Option<String>,
    /// Print only the keys
    #[arg(short, long, conflicts_with = "remove")]
    quiet: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(
        long,
        value_enum,
        default_value_t,
        help = "Output format",
        conflicts_with = "remove"
    )]
    format: Format,
}

impl SealArgs {
    /// Returns true if the command doesn't need a daemon.
    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some() || self.key_file.is_some()
    }

    /// Seals the value with the key from the flags.
    pub(crate) fn run_offline(&self) -> Result<(), Failure> {
        match self.key_file.as_deref() {
            Some("-") if self.file == "-" => Err(Failure::usage(
                "standard input can't supply both the key and the value",
            )),
            Some(file) => self.seal(&input::single_line(file, "public key")?),
            None => self.seal(self.key.as_deref().unwrap_or_default()),
        }
    }

    /// Seals the value with the cluster's current key.
    pub(super) async fn run(&self, client: &Client) -> Result<(), Failure> {
        let keys = client.secret_keys().await.map_err(|error| {
            let failure = Failure::from(error);
            if failure.exit != Exit::Unreachable {
                return failure;
            }
            failure.hint(
                "specify a manager with -H, or pass the cluster's public key with --key or \
                 --key-file to seal without a daemon",
            )
        })?;
        self.seal(&current_key(&keys)?.public_key)
    }

    fn seal(&self, key: &str) -> Result<(), Failure> {
        let recipient = parse_key(key)?;
        check_name(&self.name).map_err(|error| Failure::usage(error.to_string()))?;
        let value = input::payload(&self.file, SECRET, &self.name)?;
        if sealed_file::is_sealed(&value) {
            return Err(Failure::usage("the input is already a sealed file")
                .hint("seal the original value; only the cluster can decrypt a sealed file"));
        }
        let mut random = Zeroizing::new([0; sealed_file::RANDOM_BYTES]);
        getrandom::fill(&mut *random).map_err(|_| {
            Failure::refused("failed to get random bytes from the operating system")
        })?;
        let file = sealed_file::seal(&self.name, &value, &recipient, &random)
            .map_err(|error| Failure::usage(error.to_string()))?;
        if value
            .strip_suffix(b"\n")
            .is_some_and(|line| !line.contains(&b'\n'))
        {
            output::note(
                "warning: the value ends with a newline, which is now part of the secret; to leave \
                 it out, use `printf %s` instead of `echo`, or pipe the value through `tr -d \
                 '\\r\\n'`",
            );
        }
        output::raw(file.as_bytes())
    }
}

pub(super) async fn keys(client: &Client, args: KeyArgs) -> Result<(), Failure> {
    if let Some(key) = args.remove {
        parse_key(&key)?;
        let change = KeyChange {
            remove_sealing_key: Some(key.trim().to_ascii_lowercase()),
            ..KeyChange::default()
        };
        client.change_secret_keys(&change).ignore().await?;
        if args.dry_run {
            let key = key.trim();
            let action =
                format!("erase the key {key}, so that files sealed with it can't be deployed");
            return dry_run::would(args.format, [action]);
        }
        output::note(
            "Removed the key. Existing secrets keep their values, but you can no longer deploy \
             files\nthat were sealed with it. Earlier backups still contain the key, so run\n`waxseal backup create`.",
        );
        return Ok(());
    }
    let keys = if args.rotate {
        let change = KeyChange {
            rotate_sealing_key: true,
            ..KeyChange::default()
        };
        if args.dry_run {
            client.change_secret_keys(&change).ignore().await?;
            let action = "generate a new key, and keep the current one for existing files";
            return dry_run::would(args.format, [action]);
        }
        client.change_secret_keys(&change).await?
    } else {
        client.secret_keys().await?
    };
    match (args.all, args.format) {
        (true, _) if args.quiet => {
            (keys.sealing_keys.iter()).try_for_each(|key| output::line(shown(&key.public_key)))?;
        }
        (true, Format::Json) => {
            let mut list = json!(keys.sealing_keys);
            for (index, key) in list.as_array_mut().into_iter().flatten().enumerate() {
                key["status"] = status(index).into();
            }
            output::json(&list)?;
        }
        (true, Format::Table) => print_keys(keys.sealing_keys)?,
        (false, Format::Json) if !args.quiet => output::json(current_key(&keys)?)?,
        (false, _) => output::line(shown(&current_key(&keys)?.public_key))?,
    }
    if args.rotate {
        output::note(
            "
The previous keys still open existing files. Next steps:

1. Run `waxseal backup create`. Earlier backups can't open files that are sealed with the new key.
2. Replace any saved copies of the public key.
3. To retire a previous key, seal its files again, and run `waxseal secret seal-key --remove KEY`.
   If that key was exposed, also change the values, because the old files remain in git.",
        );
    }
    Ok(())
}

/// Describes a key by its position in the list.
fn status(index: usize) -> &'static str {
    if index == 0 { "current" } else { "previous" }
}

fn print_keys(keys: Vec<SealingKey>) -> Result<(), Failure> {
    let mut table = Table::new(&["KEY", "CREATED", "STATUS"]);
    for (index, key) in keys.into_iter().enumerate() {
        table.row([
            key.public_key,
            ago(&key.created_at),
            status(index).to_owned(),
        ]);
    }
    table.print()
}

fn current_key(keys: &SecretKeys) -> Result<&SealingKey, Failure> {
    let key = keys.sealing_keys.first();
    key.ok_or_else(|| {
        Failure::refused("the cluster doesn't have a sealing key yet").hint("try again")
    })
}

/// Parses a public key. The error omits the text, which could be a secret.
fn parse_key(text: &str) -> Result<Recipient, Failure> {
    Recipient::parse(text.trim()).map_err(|error| {
        let problem = match error {
            ParseKeyError::SecretGiven => "the key is an age secret key, not a public key",
            _ => "the key is not a valid public key (`age1…`, 62 characters)",
        };
        Failure::usage(problem).hint("run `waxseal secret seal-key` to print the cluster's key")
    })
}
