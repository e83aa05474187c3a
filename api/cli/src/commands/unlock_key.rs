//! `waxseal unlock-key`: manages the unlock key, its shares, and peer unlocking.

use std::time::Duration;

use clap::Subcommand;
use waxseal_api_types::unlock::{PeerUnlock, PeerUnlockRequest, SplitRequest, Unlocked};
use waxseal_client::Client;
use waxseal_cluster::exact_duration;

use crate::{
    commands::swarm::keys::{UnlockKeyArgs, unlock_key, warn_about_unlock},
    failure::Failure,
    flags,
    output::{self, Format, Pairs, Table, ago, decode_response, shown},
};

/// Print, rotate, or split the unlock key, or let managers unlock each other
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    key: UnlockKeyArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    Split(SplitArgs),
    Peers(PeersArgs),
    Log(LogArgs),
}

/// Split the unlock key into shares, so that unlocking a manager takes several people
///
/// The shares are shown only once. To unlock a manager, enter --threshold of them, one at a time,
/// with `waxseal unlock`. Rotating the unlock key invalidates the shares.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal unlock-key split --shares 5 --threshold 3

A single share reveals nothing about the key, even if it is stolen. However, anyone who collects
the threshold number of shares can unlock every manager.")]
struct SplitArgs {
    /// Number of shares to create, one for each person or location; the maximum is 16
    #[arg(long, default_value_t = 5, value_name = "COUNT")]
    shares: u8,
    /// Number of shares required to unlock a manager
    #[arg(long, default_value_t = 3, value_name = "COUNT")]
    threshold: u8,
    /// Print only the shares, one per line
    #[arg(short, long)]
    quiet: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

const DEFAULT_MAX_ABSENCE_SECS: u64 = 24 * 60 * 60;
const DEFAULT_PER_DAY: u32 = 5;

/// Show or set the policy for managers to unlock each other after a restart
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal unlock-key peers --enable --max-absence 4h --per-day 3

A copied or stolen disk is not unlocked if it is started at another address, on other hardware,
while the original manager is running, after --max-absence, or after an unlock key rotation.
This doesn't stop an attacker who takes over both the disk and the manager's address within
--max-absence and can reach the other managers. If more than half of the managers are down, you
must unlock some of them manually or with another method.")]
struct PeersArgs {
    /// Let managers unlock each other, within the limits below
    #[arg(long, conflicts_with = "disable")]
    enable: bool,
    /// Stop managers from unlocking each other
    #[arg(long)]
    disable: bool,
    /// Maximum time a manager can be offline and still be unlocked [default: unchanged, initially
    /// 24h]
    #[arg(long, value_parser = flags::duration, value_name = "DURATION", requires = "enable")]
    max_absence: Option<Duration>,
    /// Maximum number of unlocks per manager in 24 hours [default: unchanged, initially 5]
    #[arg(long, value_name = "COUNT", requires = "enable")]
    per_day: Option<u32>,
    /// Unlock only managers in these networks (repeatable) [default: unchanged, initially only each
    /// manager's previous address]
    #[arg(long = "network", value_name = "NETWORK", requires = "enable")]
    networks: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// Show when and how this manager was unlocked
#[derive(Debug, clap::Args)]
struct LogArgs {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
    /// Print only the times
    #[arg(short, long)]
    quiet: bool,
}

pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    match args.command {
        None => unlock_key(client, args.key).await,
        Some(Command::Split(args)) => split(client, &args).await,
        Some(Command::Peers(args)) => peers(client, args).await,
        Some(Command::Log(args)) => log(client, &args).await,
    }
}

async fn split(client: &Client, args: &SplitArgs) -> Result<(), Failure> {
    let body = SplitRequest {
        shares: args.shares,
        threshold: args.threshold,
    };
    let made = client.split_unlock_key(&body).await?;
    if args.format == Format::Json && !args.quiet {
        return output::json(&made);
    }
    if !args.quiet {
        output::line(format!(
            "any {} of these {} shares can unlock a manager; give each share to a different \
             person, and don't store them on the managers' disks:\n",
            args.threshold, args.shares
        ))?;
    }
    for share in &made.shares {
        let indent = if args.quiet { "" } else { "    " };
        output::line(format!("{indent}{}", shown(&share.0)))?;
    }
    if args.quiet {
        Ok(())
    } else {
        output::line(
            "\nto unlock a manager, enter the shares one at a time with `waxseal unlock`; \
             rotating the unlock key invalidates them",
        )
    }
}

async fn peers(client: &Client, args: PeersArgs) -> Result<(), Failure> {
    if args.enable || args.disable {
        // Start from the current policy, so that changing one limit doesn't reset the others.
        let old = client.peer_unlock().await?;
        let (max_absence_secs, per_day, networks) = if old.enabled {
            (old.max_absence_secs, old.per_day, old.networks)
        } else {
            (DEFAULT_MAX_ABSENCE_SECS, DEFAULT_PER_DAY, Vec::new())
        };
        let max_absence_secs = args
            .max_absence
            .map_or(max_absence_secs, |time| time.as_secs());
        let body = PeerUnlockRequest {
            enabled: args.enable,
            max_absence_secs: max_absence_secs.try_into().unwrap_or(i64::MAX),
            per_day: args.per_day.unwrap_or(per_day),
            networks: if args.networks.is_empty() {
                networks
            } else {
                args.networks
            },
        };
        client.set_peer_unlock(&body).await?;
    }
    let raw = client.peer_unlock().raw().await?;
    let is_enabled = raw["enabled"] == true;
    match args.format {
        Format::Json => output::json(&raw)?,
        Format::Table => print_policy(&decode_response(raw)?)?,
    }
    if is_enabled {
        warn_about_unlock(client).await;
    }
    Ok(())
}

fn print_policy(policy: &PeerUnlock) -> Result<(), Failure> {
    if !policy.enabled {
        return output::line(
            "managers do not unlock each other; to turn this on, run `waxseal unlock-key peers \
             --enable`",
        );
    }
    let absence = exact_duration(Duration::from_secs(policy.max_absence_secs));
    let mut pairs = Pairs::default();
    pairs
        .add("Longest absence", absence)
        .add("Daily limit", policy.per_day.to_string());
    if policy.networks.is_empty() {
        pairs.add("Networks", "only each manager's previous address")
    } else {
        pairs.add_all("Networks", &policy.networks)
    };
    let managers = policy.managers.iter().map(|machine| {
        let last = machine.unlocks.last();
        let last = last.map_or_else(String::new, |unlock| {
            let times = waxseal_cluster::counted(machine.unlocks.len(), "time");
            let at = ago(&unlock.at);
            format!(
                ", unlocked {times} in the last day, most recently {at} from {}",
                unlock.addr
            )
        });
        let enrolled = ago(&machine.enrolled_at);
        format!(
            "{} ({}), enrolled {enrolled}{last}",
            machine.hostname, machine.node_id
        )
    });
    pairs.add_all("Managers", managers);
    pairs.print()
}

async fn log(client: &Client, args: &LogArgs) -> Result<(), Failure> {
    let raw = client.unlocks().raw().await?;
    if args.format == Format::Json && !args.quiet {
        return output::json(&raw);
    }
    let entries: Vec<Unlocked> = decode_response(raw)?;
    if args.quiet {
        return (entries.iter().rev()).try_for_each(|unlocked| output::line(shown(&unlocked.at)));
    }
    let mut table = Table::new(&["UNLOCKED", "METHOD", "BY"]);
    for entry in entries.iter().rev() {
        table.row([ago(&entry.at), entry.way.clone(), entry.from.clone()]);
    }
    table.print()
}
