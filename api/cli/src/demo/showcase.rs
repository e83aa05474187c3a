//! `waxseal demo --console`: adds objects for the console to show, and opens it.

use super::{
    Stop, identity,
    node::DemoNode,
    step_log::{Outcome, StepLog},
};
use crate::{console, failure::Failure};

const STACK: &str = "--label=com.docker.stack.namespace=shop";
const SCRIPT: &str = "trap exit TERM; trap 'echo reloaded the secrets' HUP; echo started; \
                      while :; do sleep 86400 & wait; done";

/// Creates a stack, an unused secret, a user, and a join token.
pub(super) async fn fill(log: &mut StepLog, manager: &DemoNode) -> Result<(), Failure> {
    let run = async |line: &str, input: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        manager.run(&words, input.as_bytes()).await
    };
    let work = async {
        for name in ["shop_db_password", "shop_api_key", "shop_old_key"] {
            run(&format!("secret create {STACK} {name} -"), "example 1").await?;
        }
        for (name, replicas, secret) in [
            ("shop_web", "3", "shop_api_key"),
            ("shop_orders", "2", "shop_db_password"),
        ] {
            let mut words = vec!["service", "create", "--quiet", "--name", name, STACK];
            words.extend(["--replicas", replicas, "--secret", secret]);
            words.push("--label=waxseal.secrets.signal=HUP");
            words.extend(identity::is_available().then_some("--label=waxseal.identity=true"));
            words.extend(["--", "sh", "-c", SCRIPT]);
            manager.run(&words, b"").await?;
        }
        run("secret update --detach shop_api_key -", "example 2").await?;
        run("user add alice --role viewer", "").await?;
        run("join-token create --quiet --uses 3 --ttl 2h", "").await?;
        Ok(Outcome::line(
            "added 2 services, 3 secrets, a user, and a join token",
        ))
    };
    let command = "docker stack deploy -c shop.yml shop";
    log.step("Add a stack to look at", command, work).await?;
    log.end()
}

/// Serves the console until a signal arrives.
pub(super) async fn open(manager: &DemoNode, stop: &mut Stop) -> Result<(), Failure> {
    let command = console::command_for(manager.socket());
    crate::output::line(format!(
        "To watch a page change, try `{command} ca rotate`."
    ))?;
    console::serve(&console::Args::default(), manager.client(), command, stop).await
}
