//! `waxseal backup restore`.

use std::{
    io::{self, BufWriter, IsTerminal, Write},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde::Serialize;
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use waxseal_api_types::{
    Concealed,
    backup::{RestoreOptions, Restored},
    docker::LocalNodeState,
};
use waxseal_client::{Client, StreamingBody};
use zeroize::Zeroizing;

use super::{file, next_steps, openers::OpenFlags};
use crate::{
    commands::{
        node::{returns, unsaved},
        secret::versions::restored,
        swarm::{AddressFlags, delivery, keys},
    },
    failure::Failure,
    output::{self, Format, shown},
    wait::WaitFlags,
};

const PART_BYTES: usize = 64 * 1024;
/// Maximum number of chunks queued for sending to the daemon.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Restore a cluster from a backup, with this node as its only manager
///
/// The previous managers are removed, and the join tokens, unlock key, and root certificate are
/// replaced. Users keep their roles but need new contexts.
///
/// Workers stay in the node list and keep their tasks, but they can't connect until you approve
/// them, because a worker may have been removed after the backup was created.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example: waxseal backup restore --identity key.txt waxseal-20260301T020000Z.backup"
)]
#[command(mut_arg("timeout", |arg| arg.help(unsaved::TIMEOUT_HELP)))]
pub(crate) struct Args {
    #[command(flatten)]
    open: OpenFlags,
    #[command(flatten)]
    addresses: AddressFlags,
    /// Approve all workers in the backup immediately
    #[arg(long)]
    approve_nodes: bool,
    /// Don't ask for confirmation if a worker can't report its generated values
    #[arg(short, long, requires = "approve_nodes")]
    yes: bool,
    /// Keep the root certificate instead of rotating it
    #[arg(long)]
    keep_root: bool,
    /// Backup file, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    // Check for an existing cluster before prompting for a key.
    if client.info().await?.swarm.local_node_state != LocalNodeState::Inactive {
        return Err(
            Failure::refused("this node is already part of a cluster").hint(
                "restore on a node that isn't part of a cluster, or make this node leave its \
                 cluster first; if you restore the same backup again, workers that have \
                 reconnected need `waxseal node rejoin`",
            ),
        );
    }
    let opened = file::open(&args.file, &args.open)?;
    // An operator at a terminal gets a chance to save secrets before the workers are approved.
    let approves_later = args.approve_nodes && !args.yes && io::stdin().is_terminal();
    let options = RestoreOptions {
        listen_addr: args.addresses.listen_addr,
        advertise_addr: args.addresses.advertise_addr,
        keep_root: args.keep_root,
        approve_nodes: args.approve_nodes && !approves_later,
        file_key: Concealed(hex::encode(opened.key.expose_bytes()).into()),
    };
    let mut content = opened.content;
    let body = streamed_body(&options, move |out| io::copy(&mut content, out).map(drop));
    let response = client.restore().upload(body).await?;
    // Deliver the new unlock key before anything else can fail.
    let print = async |result: &mut Value| print_result(client, &response, result).await;
    let printed = delivery::report(client, args.format, print).await;
    printed
        .map_err(|failure| failure.hint("the cluster is restored, so don't restore it again"))?;
    let steps = async {
        next_steps::print(client, &response, approves_later).await?;
        if response.waiting == 0 || approves_later {
            readmit_nodes(client, response.waiting > 0, args.wait).await?;
        }
        Ok(())
    };
    args.format.aside(steps).await
}

async fn print_result(
    client: &Client,
    restored: &Restored,
    result: &mut Value,
) -> Result<(), Failure> {
    *result = json!(restored);
    if restored.autolock {
        delivery::after_change(result, Ok(()))?;
    }
    if let Some(key) = &restored.unlock_key {
        output::line("The cluster has a new unlock key. Store it away from this host's disk:\n")?;
        delivery::deliver(client, result, &key.0, keys::print_indented).await?;
        output::line("")?;
    }
    let from = (restored.backup_at.as_deref())
        .and_then(|at| OffsetDateTime::parse(at, &Rfc3339).ok())
        .map_or("an unknown time".to_owned(), output::format_timestamp);
    output::line(format!(
        "Restored the cluster to its state at {from}.\nThis node ({}) is its only manager.",
        shown(&restored.node_id)
    ))
}

/// Approves the workers if that was postponed, and checks which values their tasks have.
async fn readmit_nodes(client: &Client, approves: bool, wait: WaitFlags) -> Result<(), Failure> {
    if approves {
        unsaved::confirm_approval(client, None, false).await?;
        returns::approve_restored(client).await?;
    }
    let mut timeout = Some(Duration::ZERO);
    if !wait.detach {
        timeout = wait.timeout;
        unsaved::check(unsaved::wait(client, None, timeout).await.as_ref())?;
    }
    restored::report(client, timeout).await.map(drop)
}

/// Builds a request body from one line of options and the encrypted content, which `write` produces
/// on its own thread.
pub(crate) fn streamed_body(
    options: &impl Serialize,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> StreamingBody {
    let (sender, parts) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let options = Zeroizing::new(json!(options).to_string() + "\n");
    std::thread::spawn(move || {
        let mut out = BufWriter::with_capacity(PART_BYTES, BodyWriter(sender.clone()));
        let written = out.write_all(options.as_bytes());
        let written = written.and_then(|()| write(&mut out));
        if let Err(error) = written.and_then(|()| out.flush()) {
            // If this fails, the request has already ended with its own error.
            let _ = sender.blocking_send(Err(error));
        }
    });
    StreamingBody::new(StreamBody::new(ReceiverStream::new(parts)))
}

struct BodyWriter(mpsc::Sender<io::Result<Frame<Bytes>>>);

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let frame = Frame::data(Bytes::copy_from_slice(bytes));
        let sent = self.0.blocking_send(Ok(frame));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
