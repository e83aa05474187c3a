//! `waxseal engine attach` and `detach`: checks, the steps, and what the operator has to do after them.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use waxseal_api_types::status::NodeStatus;
use waxseal_client::{Client, DEFAULT_SOCKET, Socket};
use waxseal_daemon::{ENGINE_SOCKET_BEHIND, authorization_warning};

use super::{
    host::{Host, SocketId},
    mounts, plan,
    step::Step,
    units,
};
use crate::{
    failure::Failure,
    output::{self, shown},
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

pub(super) async fn attach(client: &Client, args: &Args) -> Result<(), Failure> {
    let host = this_host(client)?;
    host.check_engine().await?;
    warn_of_authorization_plugins(&host).await;
    let before = status(client).await;
    let had_engine = has_engine(&host, before.as_ref());
    let steps = plan::attach(&host);
    warn_of_lock(&steps, before.as_ref());
    let attached = async {
        take(&steps, args)?;
        match args.dry_run {
            true => Ok(()),
            false => wait_for_both(&host).await,
        }
    };
    match attached.await {
        Ok(()) => {}
        // What served the usual socket before this command is left as it is.
        Err(failure) if !plan::restarts_daemon(&steps) => return Err(failure),
        Err(failure) => {
            output::report(&failure);
            return Err(go_back(had_engine, args));
        }
    }
    let is_still_to_come = args.dry_run && !host.is_in_front();
    let usual = SocketId::at(&host.usual()).filter(|_| !is_still_to_come);
    let effect = "see the engine alone (without root: cannot connect)";
    name_old_mounts(&host, usual, effect).await
}

pub(super) async fn detach(client: &Client, args: &Args) -> Result<(), Failure> {
    let host = this_host(client)?;
    let before = status(client).await;
    let steps = plan::detach(&host, has_engine(&host, before.as_ref()));
    if steps.is_empty() && host.is_in_front() {
        return Err(Failure::refused(
            "the engine was put behind the daemon by hand, not by `waxseal engine attach`",
        )
        .hint("change the -H and --engine flags of both back, and restart them"));
    }
    warn_of_lock(&steps, before.as_ref());
    take(&steps, args)?;
    name_old_mounts(&host, SocketId::at(&host.engine()), "cannot connect").await?;
    // `client` may use the usual socket, which is the engine's now.
    let after = status(&Client::new(Socket::at(DEFAULT_SOCKET))).await;
    let engine = after.and_then(|status| status.engine).unwrap_or_default();
    match !args.dry_run && engine.socket == ENGINE_SOCKET_BEHIND {
        true => Err(Failure::refused(format!(
            "the engine has its socket back, but the daemon's settings still name {ENGINE_SOCKET_BEHIND}"
        ))
        .hint(
            "remove --engine from its unit and \"engine\" from /etc/waxseal/daemon.json, and restart it",
        )),
        false => Ok(()),
    }
}

/// Undoes an `attach` that has failed, and returns what became of it.
fn go_back(had_engine: bool, args: &Args) -> Failure {
    output::note("Going back:");
    if let Err(failure) = take(&plan::detach(&Host::read(), had_engine), args) {
        output::report(&failure);
    }
    match Host::read().is_in_front() {
        true => Failure::refused("the engine has not got its socket back")
            .hint("mend the cause and run `waxseal engine detach`"),
        false => Failure::refused("the engine is not attached, and has its socket as before")
            .hint("mend the cause and run the command again"),
    }
}

fn this_host(client: &Client) -> Result<Host, Failure> {
    if !client.is_local() {
        return Err(
            Failure::usage("this changes the units of the host on which it is entered")
                .hint("enter it on the daemon's host, without -H tcp://"),
        );
    }
    let host = Host::read();
    host.check_units()?;
    Ok(host)
}

/// `None` if the daemon does not answer.
async fn status(client: &Client) -> Option<NodeStatus> {
    let status = timeout(STATUS_TIMEOUT, client.get("/waxseal/v1/status"));
    status.await.ok()?.ok()
}

fn has_engine(host: &Host, status: Option<&NodeStatus>) -> bool {
    match status {
        Some(status) => status.engine.is_some(),
        None => host.unit(units::OWN_SERVICE).exists(),
    }
}

async fn warn_of_authorization_plugins(host: &Host) {
    let engine = Client::new(Socket::at(host.engine()));
    let warning = match engine.get::<Value>("/info").await {
        Ok(info) => {
            let plugins = Vec::<String>::deserialize(&info["Plugins"]["Authorization"]);
            authorization_warning(&plugins.unwrap_or_default())
        }
        Err(error) => Some(format!(
            "can't check whether the Docker Engine has authorization plugins, which don't see \
             cluster requests: {}",
            Failure::from(error).message
        )),
    };
    if let Some(warning) = warning {
        output::note(format!("warning: {}", shown(&warning)));
    }
}

fn warn_of_lock(steps: &[Step], status: Option<&NodeStatus>) {
    let may_lock = match status {
        Some(status) => {
            let autolock = status.group.as_ref().and_then(|group| group.autolock);
            plan::restarts_daemon(steps) && (autolock == Some(true) || status.state == "locked")
        }
        None => !steps.is_empty(),
    };
    if may_lock {
        output::note(
            "note: the daemon starts again; a manager with autolock then needs `waxseal unlock`, unless it \
             unlocks itself",
        );
    }
}

/// Takes the steps, and says each. Neither a closed output nor a daemon that does not start stops them
/// half-way.
fn take(steps: &[Step], args: &Args) -> Result<(), Failure> {
    if steps.is_empty() {
        let _ = output::line("Nothing to do: it is so already.");
    }
    let mut outcome = Ok(());
    for step in steps {
        let _ = output::line(shown(&step.to_string()));
        if args.dry_run {
            continue;
        }
        if let Err(error) = step.take() {
            let failure = Failure::refused(format!("`{step}` failed: {error}"));
            if *step != plan::START_DAEMON {
                return Err(failure.hint(
                    "the engine and its containers run on; once the cause is mended, the same command \
                     continues from here",
                ));
            }
            outcome = Err(failure.hint(
                "the engine has its socket; see `journalctl -u waxseal`, and start the daemon again",
            ));
        }
    }
    outcome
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

/// `usual` is the usual socket after the steps, if it exists yet, and `effect` what containers with
/// another one do.
async fn name_old_mounts(
    host: &Host,
    usual: Option<SocketId>,
    effect: &str,
) -> Result<(), Failure> {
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
