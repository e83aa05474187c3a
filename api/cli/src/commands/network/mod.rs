//! `waxseal network`: cluster networks and the keys that protect their traffic.

pub(crate) mod keys;

use std::collections::BTreeMap;

use clap::Subcommand;
use serde::Deserialize;
use serde_json::Value;
use waxseal_api_types::{docker::Labels, networks::NetworkMtu};
use waxseal_client::{Client, segment};
use waxseal_cluster::counted;

use crate::{
    commands::batch::inspect_each,
    failure::Failure,
    flags::{check_filter, filter_query},
    output::{self, Format, ListFormat, Pairs, Table, decode_response},
};

const ROUTE: &str = "/networks";

/// Inspect cluster networks and rotate their encryption keys
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  waxseal network ls --filter driver=overlay
  waxseal network inspect front

To create or remove a network, use `docker network create --driver overlay NAME` or
`docker network rm`.")]
pub(crate) enum Command {
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Show a network's subnets, free addresses, services, and nodes
    Inspect(InspectArgs),
    /// Replace the keys that encrypt gossip and overlay network traffic
    #[command(after_help = "\
Engines hold three keys at a time, so replacing all of them takes three rotations. This command \
starts them and waits until every connected engine has confirmed the last one. Traffic is not \
interrupted. If a node was lost, remove it first with `docker node rm --force`. If that node was a \
manager, use `waxseal swarm rotate-keys --compromised` instead of this command.

The managers also rotate once every 12 hours.")]
    RotateKeys(keys::RotateArgs),
    /// Show or set the MTU between nodes, which applies to new overlay networks
    #[command(
        after_help = "If the MTU between nodes is below 1500 bytes, as on VPNs and some clouds, large \
         responses hang unless you set it here. Existing networks keep their MTU, so recreate \
         them, including the ingress network (docker network create --ingress)."
    )]
    Mtu {
        /// MTU between nodes in bytes, such as 1400; 0 uses the engine's default (1500)
        mtu: Option<u32>,
        #[arg(long, value_enum, default_value_t, help = "Output format")]
        format: Format,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    shown: ListFormat,
    /// Filter by id, name (or part of a name), label, driver, scope, type, or dangling (repeatable)
    #[arg(short, long = "filter", value_name = "KEY=VALUE")]
    filters: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct InspectArgs {
    /// Network names, IDs, or ID prefixes
    #[arg(required = true, value_name = "NETWORK")]
    names: Vec<String>,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// A network. `services` and `status` are set only when a single network is requested.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Network {
    id: String,
    name: String,
    driver: String,
    scope: String,
    created: String,
    internal: bool,
    attachable: bool,
    ingress: bool,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    options: Labels,
    labels: Labels,
    peers: Vec<Peer>,
    services: BTreeMap<String, Service>,
    status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Ipam {
    config: Vec<IpamConfig>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct IpamConfig {
    subnet: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Peer {
    #[serde(rename = "IP")]
    ip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Service {
    #[serde(rename = "VIP")]
    vip: String,
    #[serde(rename = "Tasks")]
    tasks: Vec<Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Status {
    #[serde(rename = "IPAM")]
    ipam: IpamStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct IpamStatus {
    subnets: BTreeMap<String, Usage>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Usage {
    #[serde(rename = "DynamicIPsAvailable")]
    free: u64,
}

impl Network {
    fn subnets(&self) -> String {
        let subnets = self.ipam.config.iter();
        let subnets: Vec<&str> = subnets.map(|config| config.subnet.as_str()).collect();
        subnets.join(", ")
    }

    /// Returns one line per subnet. Only managers and recent engines report free addresses.
    fn subnet_lines(&self) -> Vec<String> {
        let line = |IpamConfig { subnet }: &IpamConfig| match self.status.ipam.subnets.get(subnet) {
            Some(usage) => format!("{subnet}: {} free", counted(usage.free, "address")),
            None => subnet.clone(),
        };
        self.ipam.config.iter().map(line).collect()
    }

    /// Lists the network's special properties, such as ingress or encrypted.
    fn traits(&self) -> String {
        let is_encrypted = self.options.contains_key("encrypted");
        let traits = [
            (self.ingress, "ingress"),
            (self.attachable, "attachable"),
            (self.internal, "internal"),
            (is_encrypted, "encrypted"),
        ];
        let set = traits.iter().filter(|(is_set, _)| *is_set);
        set.map(|(_, word)| *word).collect::<Vec<_>>().join(", ")
    }
}

impl Service {
    fn text(&self) -> String {
        let tasks = counted(self.tasks.len(), "task");
        match self.vip.as_str() {
            // Engines report "<nil>" for a service without a virtual IP.
            "" | "<nil>" => tasks,
            vip => format!("{vip}, {tasks}"),
        }
    }
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<(), Failure> {
    match command {
        Command::Ls(args) => list(client, args).await,
        Command::Inspect(args) => inspect(client, args).await,
        Command::RotateKeys(args) => keys::run(client, args).await,
        Command::Mtu { mtu, format } => show_or_set_mtu(client, mtu, format).await,
    }
}

async fn list(client: &Client, args: ListArgs) -> Result<(), Failure> {
    check_filter(&args.filters, "scope", "swarm local global")?;
    check_filter(&args.filters, "type", "builtin custom")?;
    check_filter(&args.filters, "dangling", "true false 1 0")?;
    let path = format!("{ROUTE}?{}", filter_query(&args.filters)?);
    let raw = output::by_name(client.get(&path).await?, "/Name");
    let networks = args.shown.print_or_decode(raw, |networks: &Vec<Network>| {
        networks.iter().map(|network| network.id.clone()).collect()
    });
    let Some(networks) = networks? else {
        return Ok(());
    };
    let mut table = Table::new(&["ID", "NAME", "DRIVER", "SCOPE", "SUBNETS", ""]);
    for network in networks {
        let (subnets, traits) = (network.subnets(), network.traits());
        let (id, name, driver, scope) = (network.id, network.name, network.driver, network.scope);
        table.row([id, name, driver, scope, subnets, traits]);
    }
    table.print()
}

async fn inspect(client: &Client, args: InspectArgs) -> Result<(), Failure> {
    let read = async |name: &str| {
        let path = format!("{ROUTE}/{}?verbose=true", segment(name));
        client.get(&path).await
    };
    inspect_each(&args.names, args.format, read, print).await
}

fn print(raw: Value) -> Result<(), Failure> {
    let network: Network = decode_response(raw)?;
    let services = network.services.iter();
    let services = services.map(|(name, service)| format!("{name}: {}", service.text()));
    let mut pairs = Pairs::default();
    pairs
        .add("ID", network.id.as_str())
        .add("Name", network.name.as_str())
        .add("Driver", network.driver.as_str())
        .add("Kind", network.traits())
        .add_all("Subnets", network.subnet_lines())
        .add("Options", output::labels(&network.options))
        .add("Labels", output::labels(&network.labels))
        .add("Created", network.created.as_str())
        .add_all("Services", services)
        .add_all("Nodes", network.peers.iter().map(|peer| peer.ip.as_str()));
    pairs.print()
}

async fn show_or_set_mtu(client: &Client, mtu: Option<u32>, format: Format) -> Result<(), Failure> {
    if mtu.is_some() {
        let setting = NetworkMtu { mtu };
        client.set_network_mtu(&setting).await?;
        return format.print(&setting, || Ok(()));
    }
    let setting = client.network_mtu().await?;
    format.print(&setting, || match setting.mtu {
        None | Some(0) => output::line("engine default (1500)"),
        Some(mtu) => output::line(mtu.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_lists_and_maps_are_empty() {
        let networks: Vec<Network> = decode_response(json!([
            {"Name": "host", "IPAM": {"Config": null}, "Peers": null, "Services": null},
            {"Name": "front", "Services": {"web": {"Tasks": null}}},
        ]))
        .unwrap();
        assert_eq!(networks[0].subnets(), "");
        assert!(networks[1].services["web"].tasks.is_empty());
    }

    #[test]
    fn networks_are_described_in_words() {
        let network: Network = decode_response(json!({
            "Name": "front", "Ingress": false, "Attachable": true, "Options": {"encrypted": ""},
            "Labels": null, "IPAM": {"Config": [{"Subnet": "10.0.1.0/24"}, {"Subnet": "10.0.2.0/24"}]},
            "Status": {"IPAM": {"Subnets": {"10.0.1.0/24": {"DynamicIPsAvailable": 7}}}},
            "Services": {"web": {"VIP": "10.0.1.2", "Tasks": [{}, {}]}, "db": {"VIP": "", "Tasks": [{}]}},
        }))
        .unwrap();
        assert_eq!(network.traits(), "attachable, encrypted");
        assert_eq!(network.subnets(), "10.0.1.0/24, 10.0.2.0/24");
        assert_eq!(
            network.subnet_lines(),
            ["10.0.1.0/24: 7 addresses free", "10.0.2.0/24"]
        );
        assert_eq!(network.services["web"].text(), "10.0.1.2, 2 tasks");
        assert_eq!(network.services["db"].text(), "1 task");
    }
}
