//! `waxseal version`.

use serde::{Deserialize, Serialize};
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, Format, Pairs},
};

/// Show the versions of this command and of the daemon
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value_t)]
    format: Format,
}

/// `GET /version`.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    version: String,
    #[serde(default)]
    api_version: String,
    #[serde(default, rename = "MinAPIVersion")]
    min_api_version: String,
    #[serde(default)]
    kernel_version: String,
    #[serde(default)]
    components: Vec<Component>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Component {
    name: String,
    version: String,
}

impl Server {
    /// The daemon's own version. With a Docker Engine behind it the answer is the engine's, and the
    /// daemon is a component of its own.
    fn daemon(&self) -> Option<&str> {
        let own = self.components.iter().find(|part| part.name == "Waxseal");
        own.map(|own| own.version.as_str())
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Both<'a> {
    client: &'a str,
    server: Option<&'a Server>,
}

/// Prints the client's version also if no daemon answers, which is still a failure.
pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let ours = env!("CARGO_PKG_VERSION");
    let server = client.get::<Server>("/version").await;
    match args.format {
        Format::Json => output::json(&Both {
            client: ours,
            server: server.as_ref().ok(),
        })?,
        Format::Table => {
            let mut pairs = Pairs::default();
            pairs.add("Client", ours);
            if let Ok(server) = &server {
                match server.daemon() {
                    Some(daemon) => pairs.add("Daemon", daemon).add("Engine", &server.version),
                    None => pairs.add("Daemon", &server.version),
                };
                pairs
                    .add(
                        "API",
                        format!(
                            "{} (from {} on)",
                            server.api_version, server.min_api_version
                        ),
                    )
                    .add("Kernel", &server.kernel_version);
            }
            pairs.print()?;
        }
    }
    server?;
    Ok(())
}
