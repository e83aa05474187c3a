//! `waxseal engine attach` and `detach`: checks, the steps, and what the operator has to do after them.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{
    host::{Host, SocketId},
    mounts, plan,
    step::Step,
    units,
};
use crate::{
    client::Client,
    failure::Failure,
    output::{self, shown},
    socket::Socket,
};

/// Time for the engine's first answer through the daemon.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for the daemon's status. Going back must not depend on a daemon that hangs.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
}

/// What matters of the daemon before it is restarted.
struct Daemon {
    has_engine: bool,
    has_autolock: bool,
}

pub(super) async fn attach(client: &Client, args: &Args) -> Result<(), Failure> {
    let (host, daemon) = look(client).await?;
    host.check_engine().await?;
    let steps = plan::attach(&host);
    let attached = async {
        take(&steps, args)?;
        match args.dry_run {
            true => Ok(()),
            false => wait_for_both(&host).await,
        }
    };
    if let Err(failure) = attached.await {
        // What served the usual socket before this command is left as it is.
        if args.dry_run || !plan::restarts_daemon(&steps) {
            return Err(failure);
        }
        failure.report();
        output::note("Going back:");
        take(&plan::detach(&Host::read(), daemon.has_engine), args)?;
        return Err(
            Failure::refused("the engine is not attached, and has its socket as before")
                .hint("mend the cause and run the command again"),
        );
    }
    let is_still_to_come = args.dry_run && !host.is_in_front();
    let usual = SocketId::at(&host.usual()).filter(|_| !is_still_to_come);
    let effect = "see the engine alone, not the cluster,";
    advise(&host, &daemon, &steps, usual, effect).await
}

pub(super) async fn detach(client: &Client, args: &Args) -> Result<(), Failure> {
    let (host, daemon) = look(client).await?;
    let steps = plan::detach(&host, daemon.has_engine);
    if steps.is_empty() && host.is_in_front() {
        return Err(Failure::refused(
            "the engine was put behind the daemon by hand, not by `waxseal engine attach`",
        )
        .hint("change the -H and --engine flags of both back, and restart them"));
    }
    take(&steps, args)?;
    let usual = SocketId::at(&host.engine());
    advise(&host, &daemon, &steps, usual, "cannot connect to it").await
}

async fn look(client: &Client) -> Result<(Host, Daemon), Failure> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Status {
        engine: Option<Value>,
        group: Value,
    }
    if !client.is_local() {
        return Err(
            Failure::usage("this changes the units of the host on which it is entered")
                .hint("enter it on the daemon's host, without -H tcp://"),
        );
    }
    let host = Host::read();
    host.check_units()?;
    let status = timeout(STATUS_TIMEOUT, client.get::<Status>("/waxseal/v1/status"));
    let daemon = match status.await {
        Ok(Ok(status)) => Daemon {
            has_engine: status.engine.is_some(),
            has_autolock: status.group["autolock"] == true,
        },
        _ => Daemon {
            has_engine: host.unit(units::OWN_SERVICE).exists(),
            has_autolock: false,
        },
    };
    Ok((host, daemon))
}

/// Takes the steps, and says each. A closed output does not stop them half-way.
fn take(steps: &[Step], args: &Args) -> Result<(), Failure> {
    if steps.is_empty() {
        let _ = output::line("Nothing to do: it is so already.");
    }
    for step in steps {
        let _ = output::line(shown(&step.to_string()));
        if args.dry_run {
            continue;
        }
        step.take().map_err(|error| {
            Failure::refused(format!("`{step}` failed: {error}")).hint(
                "the engine and its containers run on; `journalctl -u waxseal` has the daemon's \
                 reasons, and the same command goes on from here",
            )
        })?;
    }
    Ok(())
}

/// Waits until the usual socket answers for daemon and engine.
async fn wait_for_both(host: &Host) -> Result<(), Failure> {
    let usual = Client::new(Socket::at(host.usual()));
    // The daemon names itself only beside the engine's components.
    let has_both = |version: Value| {
        let mut components = version["Components"].as_array().into_iter().flatten();
        components.any(|component| component["Name"] == "Waxseal")
    };
    let answered = async {
        while !usual.get("/version").await.is_ok_and(has_both) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(ANSWER_TIMEOUT, answered).await.map_err(|_| {
        Failure::refused("the engine does not answer through the daemon").hint(
            "remove any --engine from the daemon's unit and \"engine\" from \
             /etc/waxseal/daemon.json, and see `journalctl -u waxseal`",
        )
    })
}

/// Says what the steps leave to the operator. `usual` is the usual socket after them, if it exists yet,
/// and `effect` what containers with another one do.
async fn advise(
    host: &Host,
    daemon: &Daemon,
    steps: &[Step],
    usual: Option<SocketId>,
    effect: &str,
) -> Result<(), Failure> {
    if daemon.has_autolock && plan::restarts_daemon(steps) {
        output::line(
            "Autolock is on: after the restart this manager needs `waxseal unlock`, unless it unlocks itself.",
        )?;
    }
    match mounts::with_other_socket(&host.engine(), usual).await {
        Ok(names) if names.is_empty() => Ok(()),
        Ok(names) => output::line(format!(
            "These containers have mounted the former socket, and {effect} until they are restarted: {}",
            shown(&names.join(", "))
        )),
        Err(_) => output::line(
            "The engine does not list its containers. `waxseal engine status` names those that have to be \
             restarted for their mount of the socket.",
        ),
    }
}
