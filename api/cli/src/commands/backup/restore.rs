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
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use waxseal_api_types::{
    Concealed,
    backup::{RestoreOptions, Restored, RootOutcome},
    docker::LocalNodeState,
};
use waxseal_client::{Client, StreamingBody};
use zeroize::Zeroizing;

use super::{file, openers::OpenFlags};
use crate::{
    commands::{
        node::{returns, unsaved},
        secret::versions::restored,
        swarm::{AddressFlags, keys},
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
#[command(mut_arg("timeout", |it| it.help(unsaved::TIMEOUT_HELP)))]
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
                 cluster first",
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
    let answer: Restored = client.post_stream("/waxseal/v1/restore", body).await?;
    let summary = print_restore_summary(client, &answer, approves_later);
    // The result may have the new unlock key, so print it before anything else can fail.
    args.format.report(summary).await?;
    let steps = readmit_nodes(client, answer.waiting, approves_later, args.wait);
    let outcome = args.format.aside(steps).await;
    crate::commands::swarm::warn_about_keys(client).await;
    outcome
}

/// Approves the `waiting` workers if that was postponed, and checks what their tasks hold.
async fn readmit_nodes(
    client: &Client,
    waiting: usize,
    approves_later: bool,
    wait: WaitFlags,
) -> Result<(), Failure> {
    output::line(
        "\nTasks on the previous managers stop when you run `swarm leave` there. Tasks that were \
         started after\nthe backup stop when their node reconnects. If a task has the only copy \
         of a newer secret or config,\ncopy the file first, and save it with `waxseal secret \
         update` or `waxseal config update`.\n\nWorkers with this version of Waxseal wait until \
         you've saved those values. Stock Docker Engines\nand older workers can't \
         report them, so copy the files from their tasks first.",
    )?;
    if approves_later && waiting > 0 {
        unsaved::confirm_approval(client, None, false).await?;
        returns::approve_restored(client).await?;
    } else if let Ok(returns) = client.returns().await {
        unsaved::warn_unreported(&returns);
    }
    if !wait.detach {
        unsaved::check(unsaved::wait(client, None, wait.timeout).await.as_ref())?;
    }
    let waits = !wait.detach && (approves_later || waiting == 0);
    restored::report(
        client,
        if waits {
            wait.timeout
        } else {
            Some(Duration::ZERO)
        },
    )
    .await
    .map(drop)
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

async fn print_restore_summary(
    client: &Client,
    restored: &Restored,
    approves_later: bool,
) -> Result<Value, Failure> {
    let mut result = json!(restored);
    let from = restored.backup_at.as_deref().unwrap_or("an unknown time");
    output::line(format!(
        "this node ({}) is now the only manager of the cluster, restored to its state at {}",
        shown(&restored.node_id),
        shown(from)
    ))?;
    output::line(
        "\nchanges made after the backup are lost, and objects removed since then are back: \
         review `waxseal secret ls` and `waxseal service ls`, and remove anything that shouldn't \
         be there\n\nif the previous managers' keys or the backup may have leaked, run `waxseal \
         swarm rotate-keys --compromised`, because the backup's keys are in use again",
    )?;
    if !restored.former_managers.is_empty() {
        let names: Vec<_> = restored
            .former_managers
            .iter()
            .map(|name| shown(name))
            .collect();
        output::line(format!(
            "\nthe previous managers were removed: {}. On each host that still exists, run \
             `waxseal swarm leave --force`, then join the cluster again",
            names.join(", ")
        ))?;
    }
    if restored.workers > 0 {
        output::line(
            "\nif the manager addresses have changed, run this on each worker: waxseal manager \
             peer ADDRESS\nif a worker rejects this manager or joined after the backup, run \
             `waxseal node rejoin` on it\nrejoin such a worker before you approve it; otherwise, its \
             tasks will be replaced\nworkers with a stock Docker Engine can't use these commands, so \
             they must leave the cluster and join again",
        )?;
    }
    match (restored.workers, restored.waiting) {
        _ if approves_later => {}
        (0, _) => {}
        (1, 0) => output::line("\n1 worker can reconnect automatically")?,
        (workers, 0) => output::line(format!("\n{workers} workers can reconnect automatically"))?,
        (_, waiting) => output::line(format!(
            "\n{waiting} {} for your approval, and tasks keep running. Remove any worker that \
             shouldn't rejoin with `waxseal node rm --force`, then approve the others:\n\n    \
             waxseal node approve --restored",
            if waiting == 1 {
                "worker is waiting"
            } else {
                "workers are waiting"
            }
        ))?,
    }
    match restored.root {
        RootOutcome::Replaced => output::line(
            "\nthe backup's CA has expired or its key is external, so a new root was generated. \
             To go back to your own CA, run `waxseal ca rotate --cert CHAIN --key KEY` before you \
             add any stock Docker Engines. If the CA or the managers changed after the backup, \
             workers can't verify the new root, so run `waxseal node rejoin` on each of them. \
             Stock Docker Engines and workers that this restore removed must leave the cluster and \
             join again",
        )?,
        RootOutcome::Rotating => output::line(
            "\nthe root certificate is being rotated. The rotation finishes when all nodes have \
             reconnected or been removed; run `waxseal ca status` to check. If the cluster used \
             your own root, switch back to it with `waxseal ca rotate --cert CERT --key KEY`",
        )?,
        _ => {}
    }
    for change in &restored.changes {
        output::line(format!("\n{}", shown(change)))?;
    }
    if restored.autolock {
        output::line(
            "\nthe cluster has a new unlock key; store it somewhere other than this host's disk:\n",
        )?;
        keys::show_unlock_key(client, &mut result).await?;
    }
    Ok(result)
}
