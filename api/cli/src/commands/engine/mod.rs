//! `waxseal engine`: the Docker Engine of this host, and who serves its usual socket.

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

/// Put this host's Docker Engine behind the daemon, or back
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show this host's Docker Engine, who serves the usual socket, and containers that hold a former one
    Status(status::Args),
    /// Serve /run/docker.sock with this daemon, in front of the engine
    ///
    /// Every program that uses the socket then sees the engine and the cluster in one. Containers run
    /// on, and the daemon is restarted. Needs root and systemd; can be repeated if it was interrupted.
    Attach(attach::Args),
    /// Give /run/docker.sock back to the engine
    ///
    /// Containers run on, and the engine still runs those of this node. The daemon is restarted.
    Detach(attach::Args),
    /// Move an engine that is a node of its own to the node of its host
    ///
    /// Its containers run on, and the cluster has one node fewer. The host's daemon must run with
    /// --engine. Enter this on a manager.
    Adopt(adopt::Args),
}

pub(crate) async fn run(client: &Client, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Status(args) => status::run(client, &args).await,
        Verb::Attach(args) => attach::attach(client, &args).await,
        Verb::Detach(args) => attach::detach(client, &args).await,
        Verb::Adopt(args) => adopt::run(client, &args).await,
    }
}
