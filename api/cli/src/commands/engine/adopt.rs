//! `waxseal engine adopt`: merges an engine that joined as a separate node into its host's node.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use waxseal_api_types::nodes::EngineHost;
use waxseal_client::{Client, segment};

use crate::{failure::Failure, objects::Node, output};

/// Timeout for adopting an engine, which normally takes a few seconds.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// ID or hostname of the engine's node, as shown by `waxseal node ls`
    #[arg(value_name = "NODE")]
    node: String,
}

pub(super) async fn run(client: &Client, args: &Args) -> Result<(), Failure> {
    let node: Node = client.get_one("/nodes", &args.node).await?;
    let path = format!("/waxseal/v1/nodes/{}/adopt", segment(&node.id));
    let host: EngineHost = client.post_for(&path).await?;
    for warning in &host.warnings {
        output::note(format!("warning: {}", output::shown(warning)));
    }
    let deadline = Instant::now() + ADOPT_TIMEOUT;
    loop {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        if nodes.iter().all(|other| other.id != node.id) {
            let told = format!(
                "the engine now runs the containers for node {}",
                host.node_id
            );
            return output::line(told);
        }
        if Instant::now() > deadline {
            return Err(Failure::refused(format!(
                "the engine was not adopted within {} s; the adoption continues in the background",
                ADOPT_TIMEOUT.as_secs()
            ))
            .hint(format!(
                "check `waxseal status` and the daemon's log on node {}; that daemon must run \
                 with --engine",
                host.node_id
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
