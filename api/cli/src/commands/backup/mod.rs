//! `waxseal backup`.

mod create;
mod file;
mod folder;
mod new_file;
mod openers;
mod restore;
mod verify;

use waxseal_client::Client;

use crate::failure::Failure;

/// Create, verify, and restore cluster backups
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    Create(create::Args),
    Verify(verify::Args),
    Restore(restore::Args),
}

pub(crate) async fn run(client: &Client, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Create(args) => create::run(client, args).await,
        Verb::Verify(args) => verify::run(&args),
        Verb::Restore(args) => restore::run(client, args).await,
    }
}
