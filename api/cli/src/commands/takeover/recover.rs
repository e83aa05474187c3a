//! `waxseal takeover recover`: continues a move without managers whose hosts are lost.

use waxseal_api_types::takeover::{Phase, RecoverRequest};
use waxseal_client::{Client, segment};

use super::{
    DETACHED,
    watch::{BACK, RUN},
};
use crate::{
    dry_run,
    failure::Failure,
    input::confirm,
    output::{self, Format},
    wait::{Wait, WaitFlags},
};

const WARNING: &str = "\
The lost managers will be removed from the swarm, and their tasks will start on other nodes. Make
sure that those hosts never start again with their current disks, or they may run a second copy of
the swarm. If a lost host was the only manager for a moment, any change that it accepted then is
lost.

Before you continue, start and unlock the daemon on every surviving manager's host. This command
can't tell whether a stopped or locked daemon has a more recent state.

Workers and the other managers may know only a lost manager's address. They can stay disconnected
until you redirect that address to a surviving manager. On every surviving node, first run:

    iptables -t nat -A OUTPUT -p tcp -d LOST_IP --dport 2377 -j DNAT --to-destination MANAGER_IP";

/// Continue a move without managers whose hosts are permanently lost
///
/// Start and unlock the daemon on every surviving manager's host. Then run this command on each of
/// those hosts. If another host has a more recent state, the command changes nothing and tells you
/// which host to continue on. The lost nodes are removed from the swarm.
///
/// A takeover then completes. The way back completes if a Docker manager survives. Otherwise,
/// Waxseal stays in control, and the containers restart on hosts that had begun to move.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal takeover recover --lost manager1")]
pub(crate) struct Args {
    /// Hostname or node ID of a lost manager; repeat for each one
    #[arg(long, value_name = "NODE", required = true)]
    lost: Vec<String>,
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let before = client.takeover_status().await?;
    if before.phase == Phase::None {
        return Err(Failure::refused("no move is in progress on this host")
            .hint("run this command on a host where `waxseal takeover status` shows a move"));
    }
    if args.dry_run {
        let names = args.lost.iter().map(|it| format!("lost={}", segment(it)));
        let query = names.collect::<Vec<_>>().join("&");
        let plan = client.check_takeover_recovery().query(&query).await?;
        output::note(WARNING);
        let cancel = "cancel the way back, unless a Docker manager has survived".to_owned();
        let cancel = BACK.covers(&before.phase).then_some(cancel);
        return dry_run::would(Format::Table, plan.changes.into_iter().chain(cancel));
    }
    output::line(WARNING)?;
    confirm("Continue without these managers?", args.yes)?;
    output::line("\nLooking for the most recent state. This can take a minute.")?;
    let body = RecoverRequest { lost: args.lost };
    client.recover_takeover(&body).await?;
    output::line("The lost managers were removed.\n")?;
    if args.wait.detach {
        return output::line(DETACHED);
    }
    let wait = Wait::new("the daemon", args.wait.timeout);
    let status = wait
        .until(async |_| Ok(Some(client.takeover_status().await?)))
        .await?;
    if BACK.covers(&status.phase) {
        BACK.follow(client, args.wait.timeout).await?;
        return output::line("\nDocker controls the swarm.");
    }
    RUN.follow(client, args.wait.timeout).await?;
    output::line(if BACK.covers(&before.phase) {
        "\nWaxseal still controls the swarm. To give it back, run `waxseal takeover back` on every \
         manager's host."
    } else {
        "\nWaxseal controls the swarm."
    })
}
