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
    /// Show the engine's status, which program serves /run/docker.sock, and which containers mount
    /// an outdated socket
    Status(status::Args),
    /// Serve /run/docker.sock from this daemon, and forward container requests to the engine
    ///
    /// Programs that use the socket can then reach both the engine and the cluster. The daemon
    /// restarts, and containers keep running. Requires root and systemd. If the command is
    /// interrupted, run it again.
    Attach(attach::AttachArgs),
    /// Let the engine serve /run/docker.sock directly again
    ///
    /// The daemon restarts, and containers keep running. The engine continues to run this node's
    /// containers.
    Detach(attach::Args),
    /// Merge a Docker Engine that joined as a separate node into the Waxseal node on its host
    ///
    /// The engine's entry is removed from the node list, and its containers keep running. The
    /// Waxseal daemon on that host must run with --engine. Run this command on a manager.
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
