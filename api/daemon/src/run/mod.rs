//! Runs a daemon from startup to shutdown.

mod access;

use std::{collections::BTreeMap, future::Future, io, path::PathBuf, sync::Arc};

use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use waxseal_agent::{Executor, HostFacts, NodeSettings, TaskIdentities};
use waxseal_api::{Listener, Server};
use waxseal_ca::Clock;
use waxseal_cluster::chain_text;
use waxseal_engine::{Gate, GateConfig, GateError};
use waxseal_native::{NativeConfig, NativeExecutor};

use crate::{
    address::routes,
    config::{DaemonConfig, LiveConfig},
    context::DaemonContext,
    daemon::{Daemon, cluster::DaemonCluster, status::host::daemon_info},
    files::{
        data_root::{DataRoot, DataRootError, make_dir},
        engine_record::EngineRecord,
    },
    metrics,
    sockets::{self, SocketError, activated::Activated, tls::TlsError},
};

/// File in the data root that caches the API version last reported by the Docker Engine.
const ENGINE_VERSION_FILE: &str = "engine-api-version";

/// Errors that prevent the daemon from starting.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The data root cannot be used.
    #[error(transparent)]
    DataRoot(#[from] DataRootError),
    /// An API socket cannot be served.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// Mutual TLS for the API cannot be set up.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// One of the daemon's files or directories cannot be written.
    #[error("cannot write {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The system's random number generator failed.
    #[error("failed to get random bytes from the operating system")]
    Random,
    /// This host's Docker Engine cannot be used.
    #[error(transparent)]
    Engine(#[from] GateError),
    /// Native tasks cannot be run.
    #[error("cannot use the directories for native tasks")]
    Native(#[source] io::Error),
    /// The identities of running tasks cannot be listed.
    #[error("cannot read the `identity` directory in the exec root")]
    Identities(#[source] io::Error),
}

/// Runs a daemon until `shutdown` completes. Calls `ready` once the API is accepting requests.
///
/// # Errors
/// Returns a [`RunError`]. A locked or failed node is not an error: the daemon keeps running, and
/// the API reports what to do.
pub fn run<'a>(
    config: DaemonConfig,
    clock: Arc<dyn Clock>,
    ready: Box<dyn FnOnce() + 'a>,
    shutdown: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<(), RunError>> {
    // Boxed, because an `async fn` would be compiled again in the caller's crate, together with all
    // the futures that it awaits.
    Box::pin(serve(config, clock, ready, shutdown))
}

async fn serve(
    mut config: DaemonConfig,
    clock: Arc<dyn Clock>,
    ready: impl FnOnce(),
    shutdown: impl Future<Output = ()>,
) -> Result<(), RunError> {
    // 1. Acquire the resources that are exclusive to this process.
    let root = DataRoot::open(&config.data_root)?;
    root.close_to_others(&config.socket_paths());
    let io = |path: &std::path::Path| {
        let path = path.to_owned();
        move |source| RunError::Io { path, source }
    };
    make_dir(&config.exec_root).map_err(io(&config.exec_root))?;
    let new_id = waxseal_cluster::random_id(getrandom::fill).map_err(|_| RunError::Random)?;
    let id = root.daemon_id(|| new_id).map_err(io(root.path()))?;
    let _pidfile = config.pidfile.clone().map(Pidfile::write).transpose()?;
    let activated = sockets::activated::take(config.activated)?;
    let mut own_sockets: Vec<_> = activated
        .iter()
        .flat_map(|(path, _)| path.clone())
        .collect();
    config.engine = config
        .engine
        .map(|setting| sockets::engine::resolve_engine_socket(setting, &own_sockets));
    own_sockets.extend_from_slice(&config.hosts);
    // 2. Start the executors. The native executor finds tasks that an earlier daemon left running.
    //    The gate serves the Docker Engine right away, because the engine's containers wait for it.
    let (context, _following) = start_executors(config, root, clock, id, &own_sockets)?;
    let config = &context.config;
    // 3. Open the sockets before starting the node, so clients can see `locked` and `error`.
    let (mut listeners, _renewing) = listeners(config, &context.clock, activated).await?;
    let stopped = CancellationToken::new();
    let daemon = Daemon::new(Arc::clone(&context), stopped.clone());
    let (with_roles, _waiting) = access::listeners(&daemon).await?;
    listeners.extend(with_roles);
    let restricted = config.sockets.iter().map(|socket| &socket.path);
    own_sockets.extend(restricted.clone().cloned());
    if let Some(engine) = &config.engine {
        sockets::engine::ensure_not_own_socket(engine, &own_sockets)?;
    }
    let mut server = Server::new(Arc::new(DaemonCluster(Arc::clone(&daemon))).into());
    if let Some(socket) = config.engine.clone() {
        server = server.with_engine(
            socket,
            context.storage.root.path().join(ENGINE_VERSION_FILE),
        );
    }
    let _metrics = metrics::serve(&daemon).await?;
    // 4. Start the node. Meanwhile, the API serves requests that don't depend on it.
    let resuming = tokio::spawn({
        let daemon = Arc::clone(&daemon);
        async move { daemon.resume().await }
    });
    let _reporting = AbortOnDropHandle::new(tokio::spawn({
        let daemon = Arc::clone(&daemon);
        async move {
            loop {
                daemon.context.config.report.notified().await;
                daemon.report();
            }
        }
    }));
    ready();
    tracing::info!(
        "anyone who can open the API socket has full control of the swarm; limit membership in \
         the socket's group"
    );
    for address in config.tcp.iter().flat_map(|(addresses, _)| addresses) {
        tracing::info!(
            %address,
            "any client with a certificate from a CA in --tlscacert has full control of the swarm"
        );
    }
    server.serve(listeners, shutdown).await;
    // 5. Shut down the API, then the node. Tasks keep running under their shims.
    stopped.cancel();
    if let Err(error) = resuming.await {
        tracing::warn!(%error, "node startup was interrupted");
    }
    daemon.stop().await;
    for path in config.hosts.iter().chain(restricted) {
        let _ = std::fs::remove_file(path);
    }
    Ok(())
}

/// Starts the executors. The node's settings track configuration changes until the second return
/// value is dropped.
fn start_executors(
    config: DaemonConfig,
    root: DataRoot,
    clock: Arc<dyn Clock>,
    id: String,
    own_sockets: &[PathBuf],
) -> Result<(Arc<DaemonContext>, AbortOnDropHandle<()>), RunError> {
    let (executor, enforces_limits) = native_executor(&config, own_sockets)?;
    let identities = TaskIdentities::open(&config.exec_root, Arc::clone(&clock))
        .map_err(RunError::Identities)?;
    let gate = config.engine.clone().map(|docker| {
        let store = Arc::new(EngineRecord::new(&config.disk, root.path()));
        Gate::start(GateConfig {
            clock: Arc::clone(&clock),
            store,
            docker,
            exec_root: config.exec_root.clone(),
            allow_tls12: config.allow_tls12,
        })
    });
    let gate = gate.transpose()?.map(Arc::new);
    let (declared, following) = watch_node_settings(config.live.clone());
    let mut facts = HostFacts::read(env!("CARGO_PKG_VERSION"), declared, enforces_limits);
    facts.identities = identities.can_deliver();
    facts.routes = routes::read;
    if let Some(level) = config.danger_feature_level {
        facts.feature_level = level;
    }
    if let Some(host) = &config.danger_host {
        host.describe(&mut facts);
    }
    let info = daemon_info(&config, id, &facts, &*clock);
    let context = DaemonContext::new(
        config,
        root,
        clock,
        (executor, gate),
        identities,
        facts,
        info,
    );
    Ok((context, following))
}

/// Returns the executor for native tasks, and whether it enforces resource limits.
fn native_executor(
    config: &DaemonConfig,
    own_sockets: &[PathBuf],
) -> Result<(Arc<dyn Executor>, bool), RunError> {
    if let Some(host) = &config.danger_host {
        return Ok((host.executor(), false));
    }
    let native = NativeExecutor::new(NativeConfig {
        exec_root: config.exec_root.clone(),
        data_root: config.data_root.clone(),
        shim_exe: PathBuf::from("/proc/self/exe"),
        orphans: config.orphan_tasks,
        orphan_after: NativeConfig::ORPHAN_AFTER,
        cgroup: None,
        hidden: [config.data_root.clone(), config.exec_root.clone()]
            .into_iter()
            .chain(own_sockets.iter().cloned())
            .collect(),
    })
    .map_err(RunError::Native)?;
    let enforces_limits = native.limits_enforceable();
    Ok((Arc::new(native), enforces_limits))
}

/// Opens the API listeners. Until the returned handle is dropped, each configuration reload also
/// reloads the TLS files.
async fn listeners(
    config: &DaemonConfig,
    clock: &Arc<dyn Clock>,
    activated: Vec<Activated>,
) -> Result<(Vec<Listener>, Option<AbortOnDropHandle<()>>), RunError> {
    let activated = activated.into_iter();
    let mut listeners: Vec<_> = activated
        .map(|(_, listener)| Listener::Unix(listener))
        .collect();
    for path in &config.hosts {
        let listener = sockets::listen(path, config.group.as_deref()).await?;
        listeners.push(Listener::Unix(listener));
    }
    let Some((addresses, files)) = config.tcp.clone() else {
        return Ok((listeners, None));
    };
    let (clock, allow_tls12) = (Arc::clone(clock), config.allow_tls12);
    let (tls, followed) = watch::channel(files.load(Arc::clone(&clock), allow_tls12)?);
    for address in &addresses {
        let listener = sockets::listen_tcp(address).await?;
        listeners.push(Listener::tls(listener, followed.clone()));
    }
    let mut live = config.live.clone();
    live.mark_unchanged();
    let renewing = tokio::spawn(async move {
        while live.changed().await.is_ok() {
            match files.load(Arc::clone(&clock), allow_tls12) {
                Ok(read) => drop(tls.send_replace(read)),
                Err(error) => {
                    let error = chain_text(&error);
                    tracing::error!(%error, "cannot use the new TLS files; TCP clients are still verified with the \
                         previous files");
                }
            }
        }
    });
    Ok((listeners, Some(AbortOnDropHandle::new(renewing))))
}

/// Publishes the operator's node settings, now and whenever they change.
fn watch_node_settings(
    mut live: watch::Receiver<LiveConfig>,
) -> (watch::Receiver<NodeSettings>, AbortOnDropHandle<()>) {
    let declare = |live: &LiveConfig| NodeSettings {
        labels: labels(&live.labels),
        generic_resources: live.generic_resources.clone(),
        source_programs: live.programs.names().collect(),
        native_tasks: live.native_tasks,
    };
    let (sender, declared) = watch::channel(declare(&live.borrow_and_update()));
    let following = tokio::spawn(async move {
        while live.changed().await.is_ok() {
            let now = declare(&live.borrow_and_update());
            sender.send_if_modified(|declared| {
                let is_new = *declared != now;
                *declared = now;
                is_new
            });
        }
    });
    (declared, AbortOnDropHandle::new(following))
}

/// Parses `key=value` labels. A label without `=` gets an empty value.
fn labels(labels: &[String]) -> BTreeMap<String, String> {
    let pair = |label: &String| {
        let (key, value) = label.split_once('=').unwrap_or((label, ""));
        (key.to_owned(), value.to_owned())
    };
    labels.iter().map(pair).collect()
}

/// The PID file, which is removed on drop.
struct Pidfile(PathBuf);

impl Pidfile {
    fn write(path: PathBuf) -> Result<Pidfile, RunError> {
        let io = |source| RunError::Io {
            path: path.clone(),
            source,
        };
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).map_err(io)?;
        }
        std::fs::write(&path, std::process::id().to_string()).map_err(io)?;
        Ok(Pidfile(path))
    }
}

impl Drop for Pidfile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
