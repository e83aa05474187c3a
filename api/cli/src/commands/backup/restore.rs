//! `waxseal backup restore`.

use std::{
    io::{self, Read},
    path::PathBuf,
};

use bytes::Bytes;
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use waxseal_api_types::{
    Concealed,
    backup::{RestoreOptions, Restored},
};
use waxseal_client::{Client, LongBody};
use zeroize::Zeroizing;

use super::{
    file::{self, Opened},
    openers::{OpenFlags, hex},
};
use crate::{
    commands::{
        secret::versions::restored,
        swarm::{AddressFlags, keys},
    },
    failure::Failure,
    objects::SwarmInfo,
    output::{self, shown},
};

const PART_BYTES: usize = 64 * 1024;
/// Parts that wait for the daemon.
const WAITING_PARTS: usize = 4;

/// Restore a cluster from a backup; this node becomes its only manager
///
/// The former managers are out, and join tokens, unlock key and root certificate are new. Workers are
/// on record and keep their tasks, but have no access before you let them back in: one of them may have
/// been removed after the backup was made.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "For example: waxseal backup restore --identity key.txt waxseal-20260301T020000Z.backup"
)]
pub(crate) struct Args {
    #[command(flatten)]
    open: OpenFlags,
    #[command(flatten)]
    addresses: AddressFlags,
    /// Let all workers of the backup back in at once
    #[arg(long)]
    approve_nodes: bool,
    /// Keep the root certificate instead of leading the nodes to a new one
    #[arg(long)]
    keep_root: bool,
    /// The backup, or - for standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    // Before any key is asked for.
    if SwarmInfo::read(client).await?.state != "inactive" {
        return Err(Failure::refused("this node is in a cluster already")
            .hint("restore on a host whose daemon is in none, or let this one leave first"));
    }
    let opened = file::open(&args.file, &args.open)?;
    let options = RestoreOptions {
        listen_addr: args.addresses.listen_addr,
        advertise_addr: args.addresses.advertise_addr,
        keep_root: args.keep_root,
        approve_nodes: args.approve_nodes,
        file_key: Concealed(hex(opened.key.expose_bytes()).into()),
    };
    let options = Zeroizing::new(json!(options).to_string() + "\n");
    let answer: Restored = client
        .post_stream("/waxseal/v1/restore", body(&options, opened))
        .await?;
    tell(client, &answer).await?;
    output::line(
        "\nTasks on the former managers stop when you run `swarm leave` there, and tasks that were started \
         after\nthe backup stop when their node reconnects. If one has the only copy of a newer secret or \
         config, copy\nthe file first, and save it with `waxseal secret update` or `waxseal config update`.",
    )?;
    restored::report(client, answer.waiting == 0).await
}

/// The options in a line, then the sealed content as it is read.
fn body(options: &str, opened: Opened) -> LongBody {
    let (sender, parts) = mpsc::channel::<io::Result<Frame<Bytes>>>(WAITING_PARTS);
    let first = Bytes::copy_from_slice(options.as_bytes());
    std::thread::spawn(move || {
        let mut content = opened.content;
        let mut next = Ok(first);
        loop {
            let is_last = next.is_err();
            if sender.blocking_send(next.map(Frame::data)).is_err() || is_last {
                return;
            }
            let mut part = vec![0; PART_BYTES];
            next = match content.read(&mut part) {
                Ok(0) => return,
                Ok(length) => Ok(Bytes::from(part).slice(..length)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Bytes::new()),
                Err(error) => Err(error),
            };
        }
    });
    LongBody::new(StreamBody::new(ReceiverStream::new(parts)))
}

async fn tell(client: &Client, restored: &Restored) -> Result<(), Failure> {
    let from = restored.backup_at.as_deref().unwrap_or("an unknown time");
    output::line(format!(
        "this node ({}) is the only manager of the cluster as of {}",
        shown(&restored.node_id),
        shown(from)
    ))?;
    output::line(
        "\nwhat was created, changed or removed since then is not known: look through `waxseal secret \
         ls` and `waxseal service ls`, and remove what should not be there",
    )?;
    if !restored.former_managers.is_empty() {
        let names: Vec<_> = restored
            .former_managers
            .iter()
            .map(|name| shown(name))
            .collect();
        output::line(format!(
            "\nthe former managers are out: {}. Run `waxseal swarm leave --force` on each that is left, \
             then join it again",
            names.join(", ")
        ))?;
    }
    match (restored.workers, restored.waiting) {
        (0, _) => {}
        (1, 0) => output::line("\n1 worker can reconnect automatically")?,
        (workers, 0) => output::line(format!("\n{workers} workers can reconnect automatically"))?,
        (_, waiting) => output::line(format!(
            "\n{waiting} {} for your approval, and running tasks continue. Remove any worker that \
             shouldn't return with `waxseal node rm --force`, then approve the others:\n\n    waxseal \
             node approve --restored",
            if waiting == 1 {
                "worker waits"
            } else {
                "workers wait"
            }
        ))?,
    }
    if restored.workers > 0 {
        output::line(
            "\nif the managers had other addresses, run this on each worker: waxseal manager peer ADDRESS",
        )?;
    }
    match restored.root.as_str() {
        "replaced" => output::line(
            "\nthe root certificate is new and unknown to all former nodes, as that of the backup cannot \
             sign here: each node has to leave and join again",
        )?,
        "rotating" => output::line(
            "\nthe root certificate is being replaced; this ends once all nodes are back or removed: \
             `waxseal ca status`. If the cluster used your own root, return to it with `waxseal ca \
             rotate --cert CERT --key KEY`",
        )?,
        _ => {}
    }
    for change in &restored.changes {
        output::line(format!("\n{}", shown(change)))?;
    }
    if restored.autolock {
        output::line("\nthe unlock key is new; keep it, but not on this host's disk:\n")?;
        output::line(format!("    {}", &*keys::read_unlock_key(client).await?))?;
    }
    Ok(())
}
