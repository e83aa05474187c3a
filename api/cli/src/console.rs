//! `waxseal console`: starts the web console, and signs in a browser.

use std::{
    env,
    ffi::OsString,
    io::{self, Write},
    process::Stdio,
};

use tempfile::NamedTempFile;
use waxseal_client::{Client, Error, Socket};
use waxseal_cluster::shell_word;
use waxseal_console::{Console, Options};

use crate::{context, demo::Stop, failure::Failure, flags, output};

/// Show the cluster in a web browser
///
/// Starts a read-only web server on 127.0.0.1, prints a link that works once, and opens it if there
/// is a browser. The console connects to the daemon like any other command, so it shows only what
/// your role allows. It runs until you press Ctrl-C.
#[derive(Debug, Default, clap::Args)]
#[command(after_help = "Example: waxseal --context prod console")]
pub(crate) struct Args {
    /// Port to listen on, for example to reach the console through an SSH tunnel [default: any free
    /// port]
    #[arg(short, long)]
    port: Option<u16>,
    /// Print the link without opening a browser
    #[arg(long)]
    no_browser: bool,
}

pub(crate) async fn run(
    args: Args,
    context: Option<String>,
    hosts: Vec<String>,
) -> Result<(), Failure> {
    let (client, context) =
        context::resolve(context, hosts.clone(), context::Scope::Cluster).await?;
    // The pages explain why a daemon rejects a request, but there must be a daemon.
    match client.whoami().raw().await {
        Ok(_) | Err(Error::Rejected { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let command = match context {
        Some(name) => format!("waxseal --context {}", shell_word(name)),
        None => flags::socket(hosts)?
            .as_ref()
            .map_or("waxseal".to_owned(), command_for),
    };
    serve(&args, client, command, &mut Stop::catch()?).await
}

/// Returns the start of a command that reaches this socket from any terminal.
pub(crate) fn command_for(socket: &Socket) -> String {
    format!("waxseal -H {}", shell_word(socket.to_string()))
}

/// Serves the console until a signal arrives. `command` is the start of every suggested command.
pub(crate) async fn serve(
    args: &Args,
    client: Client,
    command: String,
    stop: &mut Stop,
) -> Result<(), Failure> {
    let (port, now) = (args.port.unwrap_or(0), output::now);
    let console = Console::bind(
        port,
        Options {
            client,
            command,
            now,
        },
    )
    .await;
    let console = console.map_err(|error| {
        Failure::refused(format!(
            "cannot start the console on 127.0.0.1:{port}: {error}"
        ))
        .hint("choose another port with --port, or omit the flag to use any free port")
    })?;
    tokio::select! {
        never = console.serve() => match never {},
        result = print_links(&console, args) => result,
        () = stop.received() => Ok(()),
    }
}

/// Keeps one unused link on the screen. Returns only if that fails.
async fn print_links(console: &Console, args: &Args) -> Result<(), Failure> {
    let mut browser = browser().filter(|_| !args.no_browser);
    output::line("The console is running until you press Ctrl-C. This link works once:")?;
    loop {
        let link = console.new_link();
        let link =
            link.map_err(|error| Failure::refused(format!("cannot create a link: {error}")))?;
        output::line(format!("  {}", *link))?;
        let _file = browser.take().and_then(|program| {
            let warn = |error: &io::Error| {
                output::note(format!(
                    "warning: cannot start {}: {error}",
                    program.display()
                ));
            };
            open(&program, &link).inspect_err(warn).ok()
        });
        console.signed_in().await;
        output::line("A browser signed in. To sign in again, use this link:")?;
    }
}

/// Returns the program that opens a page. A browser shouldn't run as root just because the console
/// needs `sudo` to reach the socket.
fn browser() -> Option<OsString> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    let has_desktop = variable("DISPLAY")
        .or(variable("WAYLAND_DISPLAY"))
        .is_some();
    let is_usable = has_desktop && !rustix::process::geteuid().is_root();
    variable("BROWSER").or(is_usable.then(|| "xdg-open".into()))
}

/// Opens the link through a file that only this user can read, because every user can read a
/// process's arguments. Dropping the result deletes the file.
fn open(program: &OsString, link: &str) -> io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new()
        .prefix("waxseal-console-")
        .suffix(".html")
        .tempfile()?;
    write!(
        file,
        "<!DOCTYPE html><meta http-equiv=\"refresh\" content=\"0; url={link}\">\
         <a href=\"{link}\">Open the Waxseal console</a>"
    )?;
    tokio::process::Command::new(program)
        .arg(file.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Ctrl-C must not close the browser.
        .process_group(0)
        .spawn()?;
    Ok(file)
}
