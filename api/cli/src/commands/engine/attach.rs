//! `waxseal engine attach` and `detach`: checks the host, changes its units, and reports the
//! result.

use std::{path::Path, time::Duration};

use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;
use waxseal_api_types::{docker::LocalNodeState, status::NodeStatus};
use waxseal_client::{Client, DEFAULT_SOCKET, Socket};
use waxseal_daemon::{ENGINE_SOCKET_BEHIND, authorization_problem, live_restore_problem, with_fix};

use super::{
    host::{Host, SocketId},
    mounts, plan,
    step::Step,
    units,
};
use crate::{
    failure::Failure,
    output::{self, shown},
    wait::{Wait, WaitFlags},
};

/// Timeout for the daemon's status. Detaching must work even if the daemon is hung.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print the steps without running them
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
#[command(
    mut_arg("detach", |arg| arg.help("Don't wait for the engine to respond through the daemon")),
    mut_arg("timeout", |arg| {
        arg.help("Roll back if the engine doesn't respond within this time")
            .default_value("30s")
    })
)]
pub(crate) struct AttachArgs {
    #[command(flatten)]
    common: Args,
    #[command(flatten)]
    wait: WaitFlags,
}

pub(super) async fn attach(client: &Client, args: &AttachArgs) -> Result<(), Failure> {
    let (wait, args) = (args.wait, &args.common);
    let host = this_host(client)?;
    host.check_engine().await?;
    warn_of_engine_settings(&host).await;
    let before = status(client).await;
    let had_engine = has_engine(&host, before.as_ref());
    let steps = plan::attach(&host);
    warn_of_lock(&steps, before.as_ref());
    let attached = async {
        run_steps(&steps, args)?;
        if args.dry_run || wait.detach {
            Ok(())
        } else {
            wait_for_both(&host.standard_socket(), wait.timeout).await
        }
    };
    match attached.await {
        Ok(()) => {}
        // The daemon wasn't restarted, so the standard socket is unchanged and needs no rollback.
        Err(failure) if !plan::restarts_daemon(&steps) => return Err(failure),
        Err(failure) => {
            output::error(&failure);
            return Err(roll_back_attach(had_engine, args));
        }
    }
    let is_still_to_come = args.dry_run && !host.is_engine_attached();
    let usual = SocketId::at(&host.standard_socket()).filter(|_| !is_still_to_come);
    let effect = "see only the engine (or can't connect, if they don't run as root)";
    report_stale_mounts(&host, usual, effect).await
}

pub(super) async fn detach(client: &Client, args: &Args) -> Result<(), Failure> {
    let host = this_host(client)?;
    let before = status(client).await;
    let steps = plan::detach(&host, has_engine(&host, before.as_ref()));
    if steps.is_empty() && host.is_engine_attached() {
        return Err(Failure::refused(
            "the engine was attached manually, not with `waxseal engine attach`",
        )
        .hint("revert the -H and --engine flags of the engine and the daemon, and restart both"));
    }
    warn_of_lock(&steps, before.as_ref());
    run_steps(&steps, args)?;
    report_stale_mounts(&host, SocketId::at(&host.engine()), "can't connect").await?;
    // `client` may point to the standard socket, which now belongs to the engine.
    let after = status(&Client::new(Socket::at(DEFAULT_SOCKET))).await;
    let engine = after.and_then(|status| status.engine).unwrap_or_default();
    if !args.dry_run && engine.socket == ENGINE_SOCKET_BEHIND {
        Err(Failure::refused(format!(
            "the engine's socket was restored, but the daemon is still configured to use \
             {ENGINE_SOCKET_BEHIND}"
        ))
        .hint(
            "remove --engine from the daemon's unit and \"engine\" from /etc/waxseal/daemon.json, \
             and restart the daemon",
        ))
    } else {
        Ok(())
    }
}

/// Rolls back a failed `attach` and returns an error that describes the resulting state.
fn roll_back_attach(had_engine: bool, args: &Args) -> Failure {
    output::note("Rolling back:");
    if let Err(failure) = run_steps(&plan::detach(&Host::read(), had_engine), args) {
        output::error(&failure);
    }
    if Host::read().is_engine_attached() {
        Failure::refused("failed to restore the engine's socket")
            .hint("fix the cause and run `waxseal engine detach`")
    } else {
        Failure::refused("the engine was not attached, and it still serves its original socket")
            .hint("fix the cause and run the command again")
    }
}

fn this_host(client: &Client) -> Result<Host, Failure> {
    if !client.is_local() {
        return Err(Failure::usage(
            "this command changes systemd units, so it can't be run remotely",
        )
        .hint("run it on the daemon's host, without -H tcp:// or --context"));
    }
    let host = Host::read();
    host.check_units()?;
    Ok(host)
}

/// Returns `None` if the daemon doesn't respond.
async fn status(client: &Client) -> Option<NodeStatus> {
    let status = timeout(STATUS_TIMEOUT, client.status());
    status.await.ok()?.ok()
}

fn has_engine(host: &Host, status: Option<&NodeStatus>) -> bool {
    match status {
        Some(status) => status.engine.is_some(),
        None => host.unit(units::OWN_SERVICE).exists(),
    }
}

async fn warn_of_engine_settings(host: &Host) {
    let engine = Client::new(Socket::at(host.engine()));
    let warnings = match engine.get::<Value>("/info").await {
        Ok(info) => setting_warnings(&info),
        Err(error) => vec![format!(
            "can't check whether the Docker Engine has authorization plugins, which don't see \
             cluster requests: {}",
            Failure::from(error).message
        )],
    };
    for warning in warnings {
        output::note(format!("warning: {}", shown(&warning)));
    }
}

fn setting_warnings(info: &Value) -> Vec<String> {
    let plugins = Vec::<String>::deserialize(&info["Plugins"]["Authorization"]);
    let mut warnings = Vec::from_iter(
        authorization_problem(&plugins.unwrap_or_default())
            .as_ref()
            .map(with_fix),
    );
    if info["LiveRestoreEnabled"] == true {
        warnings.push(with_fix(&live_restore_problem()));
    }
    warnings
}

fn warn_of_lock(steps: &[Step], status: Option<&NodeStatus>) {
    let may_lock = match status {
        Some(status) => {
            let autolock = status.group.as_ref().and_then(|group| group.autolock);
            plan::restarts_daemon(steps)
                && (autolock == Some(true) || status.state == LocalNodeState::Locked)
        }
        None => !steps.is_empty(),
    };
    if may_lock {
        output::note(
            "note: the daemon will restart; if this manager uses autolock without automatic \
             unlocking, run `waxseal unlock` afterward",
        );
    }
}

/// Prints and runs each step. Continues even if standard output is closed or the daemon fails to
/// start.
fn run_steps(steps: &[Step], args: &Args) -> Result<(), Failure> {
    if steps.is_empty() {
        let _ = output::line("Nothing to do: the host is already configured this way.");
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
                    "the engine and its containers are still running; fix the cause and run the \
                     same command again to resume",
                ));
            }
            outcome = Err(failure.hint(
                "the engine is serving its own socket; check `journalctl -u waxseal` and start \
                 the daemon again",
            ));
        }
    }
    outcome
}

/// Waits until both the daemon and the engine respond on the standard socket.
async fn wait_for_both(socket: &Path, timeout: Option<Duration>) -> Result<(), Failure> {
    let usual = Client::new(Socket::at(socket));
    // The daemon lists itself as a component only when it forwards the engine's response.
    let has_both = |version: Value| {
        let mut components = version["Components"].as_array().into_iter().flatten();
        components.any(|component| component["Name"] == "Waxseal")
    };
    let wait = Wait::new("the engine", timeout);
    // The daemon has just restarted, so failed requests aren't worth reporting.
    wait.quiet(true)
        .until(async |_| Ok(has_both(usual.get("/version").await?).then_some(())))
        .await
        .map_err(|_| {
            Failure::refused("the engine is not responding through the daemon").hint(
                "remove any --engine flag from the daemon's unit and \"engine\" from \
                 /etc/waxseal/daemon.json, and check `journalctl -u waxseal`",
            )
        })
}

/// Lists the containers that still mount an old socket. `usual` identifies the new standard socket,
/// if it exists yet. `effect` describes the consequence for those containers.
async fn report_stale_mounts(
    host: &Host,
    usual: Option<SocketId>,
    effect: &str,
) -> Result<(), Failure> {
    match mounts::with_other_socket(&host.engine(), usual).await {
        Ok(names) if names.is_empty() => Ok(()),
        Ok(names) => output::line(format!(
            "These containers still have the old socket mounted, so they {effect} until you \
             restart them: {}",
            shown(&names.join(", "))
        )),
        Err(_) => output::line(
            "Could not list the engine's containers. Run `waxseal engine status` to see which \
             containers mount the old socket and need a restart.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn live_restore_gets_a_warning_only_while_it_is_on() {
        let warnings = |on: bool| setting_warnings(&serde_json::json!({"LiveRestoreEnabled": on}));
        assert_eq!(warnings(true), [with_fix(&live_restore_problem())]);
        assert!(warnings(false).is_empty());
    }

    #[tokio::test]
    async fn the_wait_outlasts_a_daemon_that_is_still_starting() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let daemon = tokio::spawn(async move {
            for (status, body) in [(503, "{}"), (200, r#"{"Components":[{"Name":"Waxseal"}]}"#)] {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
                let response = format!("HTTP/1.1 {status} X\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        wait_for_both(&socket, Some(Duration::from_secs(30)))
            .await
            .unwrap();
        daemon.await.unwrap();
    }
}
