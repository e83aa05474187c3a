//! `waxseal version`.

use serde::{Deserialize, Serialize};
use waxseal_client::Client;

use crate::{
    failure::Failure,
    output::{self, Format, Pairs},
};

/// Show the client and daemon versions
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

/// Response of `GET /version`.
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
    /// Returns the daemon's version if it has a Docker Engine attached. In that case, the response
    /// comes from the engine, and the daemon is listed as a component.
    fn daemon(&self) -> Option<&str> {
        let own = self.components.iter().find(|part| part.name == "Waxseal");
        own.map(|own| own.version.as_str())
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct VersionReport<'a> {
    client: &'a str,
    server: Option<&'a Server>,
}

/// Prints the versions. If the daemon doesn't respond, prints the client version and then fails.
pub(crate) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let ours = env!("CARGO_PKG_VERSION");
    let server = client.get::<Server>("/version").await;
    match args.format {
        Format::Json => output::json(&VersionReport {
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
                            "{} (minimum version {})",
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
