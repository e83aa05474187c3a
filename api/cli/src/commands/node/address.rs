//! `waxseal node address`.

use std::io::{self, IsTerminal};

use waxseal_api_types::addresses::{AddressChange, AddressRequest, NodeAddresses};
use waxseal_client::Client;

use crate::{
    dry_run,
    failure::Failure,
    input,
    output::{self, Format, Table, shown},
};

const RESTART: &str = "restart this node's service containers and disconnect its other containers \
    from overlay networks, because its Docker Engine has to join again";

/// Show or change the addresses that this node listens on and advertises
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: waxseal node address --advertise-addr 203.0.113.7

Run this command on the node. The node keeps its ID, role, and labels, and the
cluster doesn't need a quorum. It asks before restarting containers.")]
#[command(group = clap::ArgGroup::new("change").multiple(true))]
pub(crate) struct Args {
    /// Address or interface that other nodes use to reach this node; the port is optional
    #[arg(long, value_name = "ADDRESS", group = "change")]
    advertise_addr: Option<String>,
    /// Address or interface that a manager listens on, or 0.0.0.0 for all; the port is optional
    #[arg(long, value_name = "ADDRESS", group = "change")]
    listen_addr: Option<String>,
    /// Address or interface for container traffic; pass an empty value to use the advertised one
    #[arg(long, value_name = "ADDRESS", group = "change")]
    data_path_addr: Option<String>,
    /// Don't ask for confirmation, even if containers have to restart
    #[arg(short, long, requires = "change")]
    yes: bool,
    #[arg(long, help = dry_run::HELP)]
    dry_run: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let flags = [
        &args.advertise_addr,
        &args.listen_addr,
        &args.data_path_addr,
    ];
    if flags.iter().all(|flag| flag.is_none()) {
        return print(&client.addresses().await?, args.format);
    }
    let mut request = AddressRequest {
        change: AddressChange {
            listen_addr: args.listen_addr,
            advertise_addr: args.advertise_addr,
            data_path_addr: args.data_path_addr,
        },
        dry_run: true,
        restart_containers: false,
    };
    let plan = match client.change_addresses(&request).optional().await? {
        Some(plan) => plan,
        // Waxseal 0.5 has only the request's own dry run, which it records in the audit log.
        None => client.without_dry_run().change_addresses(&request).await?,
    };
    print_notes(&plan);
    if args.dry_run {
        let mut actions = vec![
            format!("advertise {}", plan.advertise.address),
            format!("use {} as the listen address", plan.listen.address),
        ];
        actions.extend(
            (plan.data_path).map(|it| format!("send container traffic from {}", it.address)),
        );
        actions.extend(plan.restarts_containers.then(|| RESTART.to_owned()));
        return dry_run::would(args.format, actions);
    }
    if plan.restarts_containers {
        output::note(format!(
            "warning: with {} as the advertised address, this will {RESTART}. The containers are \
             replaced only if the cluster has a quorum",
            shown(&plan.advertise.address)
        ));
    }
    // Notes describe only possible problems, and a script can't read them, so they trigger a
    // prompt only on a terminal.
    if plan.restarts_containers || (!plan.notes.is_empty() && io::stdin().is_terminal()) {
        input::confirm("Continue?", args.yes)?;
    }
    request.dry_run = false;
    request.restart_containers = plan.restarts_containers || args.yes;
    output::note("changing this node's addresses; this can take up to a minute");
    let mut changed = client.change_addresses(&request).await?;
    changed.notes.retain(|note| !plan.notes.contains(note));
    print(&changed, args.format)
}

fn print(addresses: &NodeAddresses, format: Format) -> Result<(), Failure> {
    format.print(addresses, || {
        let mut table = Table::new(&["ADDRESS", "REQUESTED", "IN USE", "INTERFACE", "REASON"]);
        let rows = [
            ("advertise", Some(&addresses.advertise)),
            ("listen", Some(&addresses.listen)),
            ("data path", addresses.data_path.as_ref()),
            ("engine", addresses.engine.as_ref()),
        ];
        for (name, row) in rows {
            let Some(row) = row else { continue };
            let cells = [
                name,
                &row.requested,
                &row.address,
                &row.interface,
                &row.reason,
            ];
            table.row(cells.map(|cell| if cell.is_empty() { "-" } else { cell }.to_owned()));
        }
        table.print()
    })?;
    print_notes(addresses);
    Ok(())
}

fn print_notes(addresses: &NodeAddresses) {
    for note in &addresses.notes {
        output::note(format!("note: {}", shown(note)));
    }
}
