//! `waxseal engine adopt`: an engine that is a node of its own moves to the node of its host.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waxseal_api_types::nodes::EngineHost;
use waxseal_client::{Client, segment};

use crate::{failure::Failure, objects::Node, output};

/// Time for an engine to move, which takes some seconds.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The engine's node, as `waxseal node ls` shows it: id or host name
    #[arg(value_name = "NODE")]
    node: String,
}

/// Has an engine move, and waits until it has.
pub(super) async fn run(client: &Client, args: &Args) -> Result<(), Failure> {
    let node: Node = client.get_one("/nodes", &args.node).await?;
    let path = format!("/waxseal/v1/nodes/{}/adopt", segment(&node.id));
    let host: EngineHost = client.post_for(&path).await?;
    let deadline = Instant::now() + ADOPT_TIMEOUT;
    loop {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        if nodes.iter().all(|other| other.id != node.id) {
            let told = format!(
                "the engine runs the containers of node {} now",
                host.node_id
            );
            return output::line(told);
        }
        if Instant::now() > deadline {
            return Err(Failure::refused(format!(
                "the engine has not moved within {} s; it still does once it can",
                ADOPT_TIMEOUT.as_secs()
            ))
            .hint(format!(
                "see `waxseal status` and the daemon's log on the host of node {}; the daemon must run \
                 with --engine",
                host.node_id
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
