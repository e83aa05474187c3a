//! `waxseal engine`: manages this host's Docker Engine and the standard Docker socket.

mod adopt;
mod attach;
mod host;
mod mounts;
mod plan;
mod status;
mod step;
mod units;

use clap::Subcommand;
use waxseal_client::Client;

use crate::failure::Failure;

pub(crate) use self::status::engine_text;

/// Attach this host's Docker Engine to the daemon, or detach it
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the engine's status, what serves the Docker socket, and which containers mount an old
    /// socket
    Status(status::Args),
    /// Serve /run/docker.sock from this daemon, in front of the engine
    ///
    /// Programs that use the socket can then reach both the engine and the cluster. The daemon
    /// restarts, and containers keep running. Requires root and systemd. If the command is
    /// interrupted, run it again.
    Attach(attach::Args),
    /// Return /run/docker.sock to the engine
    ///
    /// The daemon restarts, and containers keep running. The engine continues to run this node's
    /// containers.
    Detach(attach::Args),
    /// Merge an engine that joined as a separate node into its host's Waxseal node
    ///
    /// The engine's node is removed, and its containers keep running. The daemon on that host must
    /// run with --engine. Run this command on a manager.
    Adopt(adopt::Args),
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Status(args) => status::run(client, &args).await,
        Command::Attach(args) => attach::attach(client, &args).await,
        Command::Detach(args) => attach::detach(client, &args).await,
        Command::Adopt(args) => adopt::run(client, &args).await,
    }
}
