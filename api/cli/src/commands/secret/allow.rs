//! `waxseal secret allow` and `waxseal config allow`: which services may use an object.

use waxseal_api_types::stacks::{UsePolicy, UsePolicyRequest};
use waxseal_client::Client;

use super::Kind;
use crate::{
    failure::Failure,
    output::{self, Format, Pairs, decode_response},
};

#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("users").multiple(true),
    after_help = "\
Without flags, the command shows the policy. By default, only a confined stack's own services can \
use its objects, and only unconfined services can use any other object.

The first change replaces the default with a list. The list starts with the object's own stack and the services that use the object now, so they keep working. The flags add to the list, and nothing is removed unless you specify --remove or --reset."
)]
pub(crate) struct AllowArgs {
    /// Name, ID, or ID prefix
    name: String,
    /// Allow all services of this stack (repeatable)
    #[arg(long = "stack", value_name = "STACK", group = "users")]
    stacks: Vec<String>,
    /// Allow the service with this full name (repeatable)
    #[arg(long = "service", value_name = "SERVICE", group = "users")]
    services: Vec<String>,
    /// Remove the specified stacks and services instead of adding them
    #[arg(long, requires = "users")]
    remove: bool,
    /// Return to the default policy
    #[arg(long, conflicts_with_all = ["users", "remove"])]
    reset: bool,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, kind: Kind, args: AllowArgs) -> Result<(), Failure> {
    let request = if args.stacks.is_empty() && args.services.is_empty() && !args.reset {
        client.use_policy(kind.api, &args.name)
    } else {
        let change = UsePolicyRequest {
            stacks: args.stacks,
            services: args.services,
            remove: args.remove,
            reset: args.reset,
        };
        client.change_use_policy(kind.api, &args.name, &change)
    };
    let raw = request.raw().await?;
    if args.format == Format::Json {
        return output::json(&raw);
    }
    let policy: UsePolicy = decode_response(raw)?;
    let mut pairs = Pairs::default();
    pairs
        .add("Name", policy.name)
        .add("Policy", if policy.is_default { "default" } else { "list" })
        .add_all("Stacks", &policy.stacks)
        .add_all("Services", &policy.services);
    if policy.unconfined_services {
        pairs.add("Services", "all services outside confined stacks");
    } else if policy.stacks.is_empty() && policy.services.is_empty() {
        pairs.add("Services", "none");
    }
    pairs.print()
}
