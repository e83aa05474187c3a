//! `waxseal engine adopt`: merges an engine that joined as a separate node into its host's node.

use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, Format},
    wait::{Wait, WaitFlags},
};

#[derive(Debug, clap::Args)]
#[command(mut_arg("timeout", |arg| arg.default_value("1m")))]
pub(crate) struct Args {
    /// ID or hostname of the engine's node, as shown by `waxseal node ls`
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<(), Failure> {
    let node = client.node(&args.node).await?;
    let host = client.adopt_engine(&node.id).await?;
    for warning in &host.warnings {
        output::note(format!("warning: {}", output::shown(warning)));
    }
    let id = output::shown(&host.node_id);
    if args.wait.detach {
        let text = || output::line(format!("the engine is moving to node {id}"));
        return args.format.print(&host, text);
    }
    let wait = Wait::new("the engine to be adopted", args.wait.timeout).hint(format!(
        "the adoption continues in the background; check `waxseal status` and the daemon's log on \
         node {id}, whose daemon must run with --engine"
    ));
    wait.until(async |_| {
        let nodes = client.nodes().await?;
        Ok(nodes.iter().all(|other| other.id != node.id).then_some(()))
    })
    .await?;
    let text = || output::line(format!("the engine now runs the containers for node {id}"));
    args.format.print(&host, text)
}
