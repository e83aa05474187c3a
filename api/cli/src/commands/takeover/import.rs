//! `waxseal takeover import`: reads a stopped stock manager's state, and sends it to the daemon as
//! a backup.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Arc,
};

use rustix::{
    fs::{FlockOperation, fcntl_lock},
    io::Errno,
};
use serde_json::json;
use waxseal_api::takeover_plan;
use waxseal_api_types::{
    Concealed,
    backup::Restored,
    docker::LocalNodeState,
    takeover::{Finding, ImportOptions},
};
use waxseal_autolock::{
    UnlockKey,
    backup::{FileKey, SealWriter},
    unlock::saved_text::EntryKind,
};
use waxseal_client::Client;
use waxseal_cluster::{
    FEATURE_LEVEL, State, Successor,
    backup::{BACKUP_FORMAT, has_autolock, write_backup},
    counted,
    objects::{BackupHead, Certificate},
    timestamp,
};
use waxseal_daemon::PageCipher;
use waxseal_takeover::{
    convert::{self, Imported},
    stock::{self, ReadError, StockState},
    take_offers,
};
use zeroize::Zeroizing;

use super::plan;
use crate::{
    commands::backup::streamed_body,
    commands::status::warn_about_recovery,
    failure::{Exit, Failure, chain},
    input::{KeyFile, confirm},
    memory,
    output::{self, Format, shown},
};

/// Start a cluster from a stopped Docker manager's state, with this node as its only manager
///
/// This node takes the place of the manager that wrote the state. The root certificate, the join
/// tokens, and the unlock key stay the same, and workers reconnect with their containers untouched.
/// PATH is never modified. With autolock, the unlock key is read from a hidden prompt or from
/// standard input.
///
/// If the swarm is still running, use `waxseal takeover run` instead.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: waxseal takeover import /var/lib/docker/swarm")]
pub(crate) struct Args {
    /// Don't ask for confirmation; required without a terminal
    #[arg(short, long)]
    yes: bool,
    /// Show the plan without changing anything; this doesn't need a daemon
    #[arg(long)]
    dry_run: bool,
    /// Address or interface that other nodes use to reach this node; workers know only the old
    /// address [default: the Docker manager's]
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    /// Address or interface to listen on [default: the Docker manager's]
    #[arg(long, value_name = "ADDRESS")]
    listen_addr: Option<String>,
    /// The manager's `swarm` directory, or a tar or tar.gz archive of it
    #[arg(value_name = "PATH")]
    path: PathBuf,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    ensure_stopped(&args.path)?;
    let has_daemon = !args.dry_run || client.status().await.is_ok();
    // Check for an existing cluster before prompting for a key.
    if has_daemon && client.info().await?.swarm.local_node_state != LocalNodeState::Inactive {
        return Err(Failure::refused("this node is already part of a cluster")
            .hint("import on a node that isn't part of a cluster"));
    }
    let cipher = PageCipher::new().map_err(|error| Failure::refused(chain(&error)))?;
    if memory::lock_all().is_err() {
        output::note(
            "warning: cannot lock memory, so secrets could be swapped to disk; run as root",
        );
    }
    let mut stock = read(&args.path)?;
    take_offers(&mut stock.store);
    convert::cancel_role_changes(&mut stock.store, &stock.members);
    let options = options(&args, &stock);
    let notices = notices(&stock, &options.advertise_addr);
    let mut imported = convert::import(stock, Arc::new(cipher), output::now());
    plan_for_one_manager(&mut imported, &options.node_id)?;
    let mut plan = takeover_plan(imported.counts, imported.findings);
    plan.notices.extend(notices);
    if let Some(cluster) = imported.state.as_ref().and_then(State::cluster) {
        plan.cluster_id.clone_from(&cluster.id);
        plan.autolock = has_autolock(cluster);
    }
    let Some(state) = imported
        .state
        .filter(|_| !args.dry_run && plan.blockers.is_empty())
    else {
        args.format
            .print(&json!({"plan": plan}), || plan::review(&plan))?;
        plan::ensure_unblocked(&plan)?;
        if !has_daemon {
            output::note(
                "warning: the addresses weren't checked, because no Waxseal daemon responded",
            );
            return Ok(());
        }
        return check_host(client, &args, options).await;
    };
    let steps = async {
        plan::review(&plan)?;
        confirm("Import this swarm?", args.yes)?;
        let restored = send(client, options, state).await?;
        print_summary(&restored, plan.autolock)?;
        Ok(json!({"plan": plan, "restored": restored}))
    };
    args.format.report(steps).await?;
    warn_about_recovery(client).await;
    Ok(())
}

/// Has the daemon check that it could start with these options.
async fn check_host(
    client: &Client,
    args: &Args,
    mut options: ImportOptions,
) -> Result<(), Failure> {
    // No state is sent, so any key works.
    options.file_key = Concealed(hex::encode([0; 16]).into());
    let line = format!("{}\n", json!(options));
    let tried = client.import_swarm().text(line).ignore().await;
    match tried.map_err(Failure::from) {
        // Only warn, because the archive may come from a manager that is still running and using
        // these addresses.
        Err(failure) if args.listen_addr.is_none() && args.advertise_addr.is_none() => {
            let problem = shown(&failure.message);
            output::note(format!(
                "warning: an import on this host would fail now: {problem}"
            ));
            Ok(())
        }
        tried => tried,
    }
}

/// Fails if an engine is using the directory. A running manager locks its Raft log's files.
fn ensure_stopped(path: &Path) -> Result<(), Failure> {
    let is_locked = |file: File| {
        // The lock is released when the file is closed.
        let locked = fcntl_lock(&file, FlockOperation::NonBlockingLockShared);
        matches!(locked, Err(Errno::AGAIN | Errno::ACCESS))
    };
    // Reading the state reports any file that is missing or unreadable.
    let logs = [path.to_owned(), path.join("swarm")].map(|path| path.join("raft/wal-v3-encrypted"));
    let files = logs.iter().flat_map(fs::read_dir).flatten().flatten();
    let files = files.filter(|file| file.path().is_file());
    if !files
        .flat_map(|file| File::open(file.path()))
        .any(is_locked)
    {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "a running Docker Engine is using {}",
        path.display()
    ))
    .hint("stop the engine first, or move the running swarm with `waxseal takeover run`"))
}

/// Reads the state, and asks for the unlock key if it is needed.
fn read(path: &Path) -> Result<StockState, Failure> {
    let mut outcome = stock::read(path, None);
    if matches!(outcome, Err(ReadError::Locked { .. })) {
        let input = KeyFile::from_stdin("unlock key")?;
        let entries = input.entries(EntryKind::UnlockKey)?;
        for entry in entries.iter().filter(|entry| !entry.is_empty()) {
            let key = UnlockKey::parse(entry).map_err(|error| input.error(error))?;
            outcome = stock::read(path, Some(&key));
            if !matches!(outcome, Err(ReadError::WrongKey { .. })) {
                break;
            }
        }
    }
    outcome.map_err(|error| match error {
        ReadError::Locked { .. } => Failure::new(Exit::Locked, chain(&error))
            .hint("enter the unlock key at the prompt, or pipe it to standard input"),
        ReadError::WrongKey { .. } => Failure::refused(chain(&error))
            .hint("use the unlock key that was current when this manager stopped"),
        _ => Failure::refused(chain(&error)),
    })
}

fn options(args: &Args, stock: &StockState) -> ImportOptions {
    let listen = match stock.addresses.listen_addr.as_str() {
        "" => "0.0.0.0:2377",
        listen => listen,
    };
    let advertise = args.advertise_addr.as_ref();
    ImportOptions {
        listen_addr: args.listen_addr.as_deref().unwrap_or(listen).to_owned(),
        advertise_addr: advertise.unwrap_or(&stock.own.addr).clone(),
        // A different advertised address means a different host or network, where the old data
        // path address doesn't apply.
        data_path_addr: match advertise {
            Some(_) => String::new(),
            None => stock.addresses.data_path_addr.clone(),
        },
        node_id: stock.own.node_id.clone(),
        certificate: String::from_utf8_lossy(&stock.certificate).into_owned(),
        file_key: Concealed::default(),
    }
}

/// Lists what the operator must know about replacing this manager.
fn notices(stock: &StockState, advertise: &str) -> Vec<Finding> {
    let notice = |code: &str, problem: String, fix: &str| Finding {
        code: code.to_owned(),
        object: String::new(),
        problem,
        fix: fix.to_owned(),
    };
    let old = stock.own.addr.as_str();
    let is_same = advertise == old || old.rsplit_once(':').is_some_and(|pair| pair.0 == advertise);
    let mut notices = vec![if is_same {
        let problem = format!("workers will look for this node at {old}");
        notice("manager-address", problem, "")
    } else {
        notice(
            "manager-address",
            format!(
                "workers know this manager only as {old}, so they won't find it at {advertise}"
            ),
            "forward the old address to this host until they reconnect. Otherwise, each worker \
             must leave and join again, which restarts its containers",
        )
    }];
    if stock.members.len() > 1 {
        notices.push(notice(
            "several-managers",
            format!(
                "this state is from one of {} managers, so it may lack recent changes that the \
                 others acknowledged",
                stock.members.len()
            ),
            "import the state of the last leader, and keep the other managers' engines stopped, \
             or they will run a second copy of the swarm",
        ));
    }
    notices
}

/// Updates the findings about tasks, given that the other managers become workers.
fn plan_for_one_manager(imported: &mut Imported, node_id: &str) -> Result<(), Failure> {
    let Some(mut state) = imported.state.clone() else {
        return Ok(());
    };
    let successor = Successor {
        node_id: node_id.to_owned(),
        certificate: Certificate::default(),
        manager_status: None,
        gate: None,
        engine_certificate: None,
    };
    let taken = state.take_over(vec![successor], timestamp(output::now()));
    taken.map_err(|error| Failure::refused(chain(&error)))?;
    let findings = &mut imported.findings;
    findings.retain(|finding| !["task-replaced", "tasks-started"].contains(&finding.code));
    findings.extend(convert::planned_changes(&state, output::now()));
    Ok(())
}

/// Streams the state to the daemon, encrypted with a key that is used only for this request.
async fn send(
    client: &Client,
    mut options: ImportOptions,
    state: State,
) -> Result<Restored, Failure> {
    let (mut key, mut salt) = (Zeroizing::new([0; 16]), [0; 16]);
    let filled = getrandom::fill(&mut *key).and_then(|()| getrandom::fill(&mut salt));
    filled.map_err(|_| Failure::refused("failed to get random bytes from the system"))?;
    options.file_key = Concealed(hex::encode(key.as_slice()).into());
    let head = BackupHead {
        format: BACKUP_FORMAT,
        binary: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: state
            .cluster()
            .map_or(FEATURE_LEVEL, |cluster| cluster.feature_level),
        ..BackupHead::default()
    };
    let (key, state) = (FileKey::new(&key), state.freeze());
    let body = streamed_body(&options, move |out| {
        let mut sealing = SealWriter::new(out, &key, salt)?;
        write_backup(&mut sealing, &head, &state)?;
        sealing.finish().map(drop)
    });
    Ok(client.import_swarm().upload(body).await?)
}

fn print_summary(restored: &Restored, autolock: bool) -> Result<(), Failure> {
    output::line(format!(
        "\nThis node ({}) is now the swarm's only manager, with {}.{}",
        shown(&restored.node_id),
        counted(restored.workers, "worker"),
        if autolock {
            "\nThe unlock key is unchanged."
        } else {
            ""
        }
    ))?;
    output::line(
        "\nNext steps:

  1. Run `waxseal node ls` to see the workers reconnect.
  2. Before you start a former manager's Docker Engine again, move the `swarm` directory out of its
     data root. Otherwise, the engine runs a second copy of the swarm.
  3. To run containers on this host, start its engine and run `waxseal engine attach`.
  4. The imported files still contain keys and secrets. When you no longer need them, delete them
     and run `waxseal takeover finish --rotate`.",
    )?;
    if restored.former_managers.is_empty() {
        return Ok(());
    }
    output::line(format!(
        "\nThe other managers must join again: {}. Then remove their old entries with `waxseal \
         node rm`.",
        shown(&restored.former_managers.join(", "))
    ))
}
