//! `waxseal takeover`: moves a swarm from Docker's managers to Waxseal, and back.
//!
//! The daemon carries out a move in the background. These commands show its plan, start it, and
//! report its progress, so interrupting them never affects the move.

mod finish;
mod import;
mod plan;
mod recover;
mod watch;

use clap::Subcommand;
use waxseal_api_types::takeover::{CancelRequest, Phase, RunRequest, TakeoverStatus};
use waxseal_client::Client;

use self::watch::{BACK, RUN};
use crate::{
    failure::Failure,
    input::confirm,
    output::{self, Format, Pairs, decode_response},
    wait::WaitFlags,
};

const DETACHED: &str = "The move has started. Run `waxseal takeover status` to see its progress.";

/// Move a running Docker Swarm to Waxseal, or give it back
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  waxseal takeover check    see what would move, without changing anything
  waxseal takeover run      move the swarm; run this on every manager's host
  waxseal takeover back     return it to Docker; run this on every manager's host

Each manager's host needs a Waxseal daemon that runs with --engine and isn't part of a cluster.")]
pub(crate) enum Command {
    /// Show what a takeover would move, what blocks it, and which tasks it would replace
    ///
    /// This doesn't change the swarm. The exit code is 1 if something blocks the takeover.
    Check(FormatArgs),
    /// Take over the swarm that this host's Docker Engine manages
    ///
    /// Run this on every manager's host. Docker keeps control until you have confirmed on all of
    /// them. Containers keep running, and nothing is deleted. The command succeeds once every
    /// manager has moved and every worker that was ready has reconnected.
    ///
    /// If you interrupt the command, the takeover continues. Run it again to see the progress.
    Run(RunArgs),
    /// Give the swarm back to Docker's managers, including the changes since the takeover
    ///
    /// Run this on every manager's host. Waxseal keeps control until you have confirmed on all of
    /// them. Containers keep running. Anything that Docker can't keep is listed first.
    ///
    /// If you interrupt the command, the move continues. Run it again to see the progress.
    Back(BackArgs),
    /// Cancel a takeover or a return to Docker that is still waiting for other managers
    Cancel(CancelArgs),
    Recover(recover::Args),
    /// Show the progress of the current or last move
    Status(FormatArgs),
    Finish(finish::Args),
    Import(import::Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct FormatArgs {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct BackArgs {
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(
        long,
        value_enum,
        default_value_t,
        help = "Output format",
        requires = "dry_run"
    )]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CancelArgs {
    /// Cancel `back` even after all managers have confirmed; this is safe only if no Docker Engine
    /// has become a manager yet. Cancel `run` even if Docker doesn't respond, and keep this host's
    /// copies of the state
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Check(args) => check(client, args.format).await,
        Command::Run(args) => take_over(client, &args).await,
        Command::Back(args) => give_back(client, &args).await,
        Command::Cancel(args) => cancel(client, &args).await,
        Command::Recover(args) => recover::run(client, args).await,
        Command::Status(args) => status(client, args.format).await,
        Command::Finish(args) => finish::run(client, &args).await,
        Command::Import(args) => import::run(client, args).await,
    }
}

async fn check(client: &Client, format: Format) -> Result<(), Failure> {
    let raw = client.check_takeover().raw().await?;
    if format == Format::Json {
        output::json(&raw)?;
        return plan::ensure_unblocked(&decode_response(raw)?);
    }
    plan::review(&decode_response(raw)?)?;
    output::line(
        "\nNothing blocks the takeover. Run `waxseal takeover run` on every manager's host.",
    )
}

async fn take_over(client: &Client, args: &RunArgs) -> Result<(), Failure> {
    let status = client.takeover_status().await?;
    if !RUN.has_started(&status) {
        let plan = client.check_takeover().await?;
        plan::review(&plan)?;
        if plan.autolock {
            output::line(
                "\nThis swarm uses autolock. Have the unlock key at hand before you continue, \
                 because you need it if\na daemon restarts. To print it, run `docker swarm \
                 unlock-key`. The key stays the same.",
            )?;
        }
        confirm("Take over this swarm?", args.yes)?;
        client.take_over(&RunRequest::default()).await?;
    }
    if args.wait.detach {
        return output::line(DETACHED);
    }
    RUN.watch(client, &status, args.wait.timeout).await?;
    output::line(
        "\nWaxseal controls the swarm. Next steps:

  1. On each manager's host, run `waxseal engine attach` so that the `docker` CLI reaches the
     cluster.
  2. Workers can stay as they are. To run Waxseal on a worker, join a daemon on its host to the
     cluster, then run `waxseal engine adopt NODE` on a manager.
  3. To return to Docker, run `waxseal takeover back` on every manager's host. To stay, run
     `waxseal takeover finish`.",
    )
}

async fn give_back(client: &Client, args: &BackArgs) -> Result<(), Failure> {
    let status = client.takeover_status().await?;
    if args.dry_run || !BACK.has_started(&status) {
        let plan = client.check_way_back().await?;
        if args.format == Format::Json {
            output::json(&plan)?;
            plan::ensure_unblocked(&plan)?;
        } else {
            plan::print_changes(&plan.changes)?;
            plan::review(&plan)?;
        }
        confirm("Give this swarm back to Docker?", args.yes || args.dry_run)?;
        if !BACK.has_started(&status) {
            client.give_back().await?;
        }
        if args.dry_run {
            return Ok(());
        }
    }
    if args.wait.detach {
        return output::line(DETACHED);
    }
    BACK.watch(client, &status, args.wait.timeout).await?;
    output::line(
        "\nDocker controls the swarm again. Next steps:

  1. On each manager's host where you ran `waxseal engine attach`, run `waxseal engine detach` so
     that the `docker` CLI reaches Docker's manager. If you set DOCKER_HOST instead, unset it.
  2. Waxseal's old state still contains keys and secrets. To delete it, run
     `waxseal takeover finish --wipe` on each manager's host.
  3. To take over the swarm again, run `waxseal takeover run`.",
    )
}

async fn cancel(client: &Client, args: &CancelArgs) -> Result<(), Failure> {
    let body = CancelRequest { force: args.force };
    client.cancel_takeover(&body).await?;
    output::line("the move was canceled")?;
    let status = client.takeover_status().await.unwrap_or_default();
    if !args.force || status.phase != Phase::None {
        return Ok(());
    }
    finish::print_list(
        "These directories may be the last copies of the swarm's state, so they were kept. If no \
         manager\nsurvives, run `waxseal takeover import DIRECTORY` with the last directory, on one \
         host only. To delete\nthem, run `waxseal takeover finish --wipe`.",
        &status.leftovers,
    )
}

async fn status(client: &Client, format: Format) -> Result<(), Failure> {
    let raw = client.takeover_status().raw().await?;
    if format == Format::Json {
        return output::json(&raw);
    }
    let status: TakeoverStatus = decode_response(raw)?;
    Pairs::default()
        .add(
            "Phase",
            format!("{}{}", status.phase, explain(&status.phase)),
        )
        .add("Activity", status.activity)
        .add_all("Problem", status.problem)
        .add_all("Warning", status.warning)
        .add_all("Taken over", status.taken_at.as_deref().map(output::ago))
        .add_all("Old directories", status.leftovers)
        .print()?;
    plan::print_nodes(&status.nodes, true)
}

fn explain(phase: &Phase) -> &'static str {
    match phase {
        Phase::None => " (no takeover is in progress on this host)",
        Phase::Waiting => {
            " (Docker keeps control until you run `waxseal takeover run` on all managers)"
        }
        Phase::Locked => " (run `waxseal takeover run` and enter the unlock key to continue)",
        Phase::Switching => " (control is passing to Waxseal)",
        Phase::Taken => {
            " (Waxseal controls the swarm, and you haven't run `waxseal takeover finish` yet)"
        }
        Phase::BackWaiting => {
            " (Waxseal keeps control until you run `waxseal takeover back` on all managers)"
        }
        Phase::BackLocked => " (run `waxseal takeover back` and enter the unlock key to continue)",
        Phase::BackSwitching => " (control is passing to Docker)",
        Phase::Returned => " (Docker controls the swarm again)",
        Phase::Other(_) => "",
    }
}

/// Returns true if the daemon restarted during a takeover and is waiting for the unlock key.
pub(crate) async fn needs_unlock_key(client: &Client) -> bool {
    let status = client.takeover_status().await;
    status.is_ok_and(|status| status.phase.is_locked())
}
