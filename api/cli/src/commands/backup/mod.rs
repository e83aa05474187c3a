//! `waxseal backup`.

mod create;
pub(crate) mod extract;
mod file;
mod folder;
mod new_file;
mod next_steps;
mod openers;
mod restore;
mod stdout;
pub(crate) mod verify;

use waxseal_client::Client;

use crate::failure::Failure;

pub(crate) use self::{
    new_file::{NewFile, create_private},
    restore::streamed_body,
};

/// Create, verify, and restore cluster backups, or extract a value from one
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    Create(create::Args),
    Verify(verify::Args),
    Extract(extract::Args),
    Restore(restore::Args),
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Create(args) => create::run(client, args).await,
        Command::Verify(args) => verify::run(&args),
        Command::Extract(args) => extract::run(&args),
        Command::Restore(args) => restore::run(client, args).await,
    }
}
