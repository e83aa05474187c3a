//! The listeners for clients with a role: restricted sockets, and TCP for users.

use std::{fmt, io, sync::Arc};

use parking_lot::Mutex;
use time::OffsetDateTime;
use tokio::sync::{SetOnce, watch};
use tokio_util::task::AbortOnDropHandle;
use waxseal_api::Listener;
use waxseal_ca::{
    AccessCa, canonical_host,
    tls::{ApiCredentialSource, ApiCredentials, ListenerTls},
};
use waxseal_cluster::{
    chain_text,
    objects::{AccessAuthority, SocketCredential},
};

use super::RunError;
use crate::{
    config::RestrictedSocket,
    daemon::Daemon,
    error::AnyError,
    sockets::{SocketError, listen, listen_on, optional, tls::TlsError},
};

/// Prepares a restricted socket's directory for use in containers. Errors are ignored, because
/// listening reports them.
fn prepare_directory(socket: &std::path::Path) {
    use std::{fs, os::unix::fs::PermissionsExt};
    // The socket's own mode controls access, so the umask must not lock its group out.
    if let Some(dir) = socket.parent().filter(|dir| !dir.exists()) {
        let mode = fs::Permissions::from_mode(0o755);
        let _ = fs::create_dir_all(dir).and_then(|()| fs::set_permissions(dir, mode));
    }
    // Docker creates an empty directory when a container mounts a socket that doesn't exist yet.
    let _ = fs::remove_dir(socket);
}

/// Opens the restricted sockets and the user API. The user API waits for a missing address until
/// the returned handle is dropped.
pub(crate) async fn listeners(
    daemon: &Arc<Daemon>,
) -> Result<(Vec<Listener>, Option<AbortOnDropHandle<()>>), RunError> {
    let config = &daemon.context.config;
    let mut listeners = Vec::new();
    for socket in &config.sockets {
        let group = socket.group.as_ref().or(config.group.as_ref());
        prepare_directory(&socket.path);
        let listener = listen(&socket.path, group.map(String::as_str)).await;
        let listener = listener.map_err(|error| restricted_error(socket, error))?;
        let credential = SocketCredential {
            path: socket.path.display().to_string(),
            role: socket.role.into(),
            stacks: socket.stacks.clone(),
        };
        listeners.push(Listener::restricted(listener, credential));
    }
    let Some((host, port)) = config.user_api.clone() else {
        return Ok((listeners, None));
    };
    let bound = optional::at_startup(listen_on(&host, port).await);
    let bound = bound.map_err(|source| SocketError::UserApi { source })?;
    let socket = Arc::new(SetOnce::new_with(bound));
    let source = Arc::new(ApiCertificate {
        daemon: Arc::clone(daemon),
        signed: Mutex::default(),
    });
    let clock = Arc::clone(&daemon.context.clock);
    let tls = ListenerTls::for_users(source, clock, config.allow_tls12);
    let tls = tls.map_err(|error| TlsError::Config(error.into()))?;
    listeners.push(Listener::users(
        Arc::clone(&socket),
        watch::channel(Some(tls)).1,
    ));
    let context = Arc::clone(&daemon.context);
    let waiting = tokio::spawn(async move {
        if !socket.initialized() {
            let failure = format!("cannot accept connections from users on {host}");
            let listen = || listen_on(&host, port);
            let _ = socket.set(optional::wait_for(listen, &failure, &context.user_api_error).await);
        }
    });
    Ok((listeners, Some(AbortOnDropHandle::new(waiting))))
}

/// Replaces the main socket's error messages, which suggest the wrong flags.
fn restricted_error(socket: &RestrictedSocket, error: SocketError) -> SocketError {
    let source = match error {
        SocketError::Io { source, .. } => source,
        SocketError::InUse { .. } => io::Error::other("another process is listening on it"),
        SocketError::Group { group } => io::Error::other(format!("group {group} does not exist")),
        other => return other,
    };
    let path = socket.path.clone();
    SocketError::Restricted { path, source }
}

/// Signs this manager's API certificate when a handshake needs a new one.
///
/// Each handshake looks at the current state, so there is no period in which the certificate lacks
/// a new context's host, or in which a replaced CA is still trusted.
struct ApiCertificate {
    daemon: Arc<Daemon>,
    /// The current certificate and the hosts that it covers.
    signed: Mutex<Option<(Arc<ApiCredentials>, Vec<String>)>>,
}

impl ApiCredentialSource for ApiCertificate {
    fn current(&self) -> Option<Arc<ApiCredentials>> {
        let manager = self.daemon.manager().ok();
        let authority =
            manager.and_then(|manager| manager.read(|state| state.access_authority().cloned()));
        let mut signed = self.signed.lock();
        let Some(authority) = authority else {
            *signed = None;
            return None;
        };
        let (hosts, now) = (self.hosts(&authority), self.daemon.now());
        if let Some((credentials, covered)) = &*signed
            && *covered == hosts
            && credentials.is_current(&authority.cert, now)
        {
            return Some(Arc::clone(credentials));
        }
        let credentials = sign(&authority, &hosts, now).inspect_err(|error| {
            let error = chain_text(&**error);
            tracing::error!(%error, "cannot sign this manager's certificate for the user API");
        });
        let credentials = Arc::new(credentials.ok()?);
        *signed = Some((Arc::clone(&credentials), hosts));
        Some(credentials)
    }
}

impl ApiCertificate {
    /// Returns the contexts' hosts and this manager's own names, so that a user can point an
    /// existing context at any manager.
    fn hosts(&self, authority: &AccessAuthority) -> Vec<String> {
        let (context, view) = (&self.daemon.context, self.daemon.view());
        let listening = context.config.user_api.iter().map(|(host, _)| host);
        let names = [view.address(), context.facts.hostname()];
        let own = listening.chain(&names);
        let mut hosts = authority.hosts.clone();
        hosts.extend(own.filter_map(|host| canonical_host(host)));
        hosts.sort_unstable();
        hosts.dedup();
        hosts
    }
}

impl fmt::Debug for ApiCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiCertificate").finish_non_exhaustive()
    }
}

fn sign(
    authority: &AccessAuthority,
    hosts: &[String],
    now: OffsetDateTime,
) -> Result<ApiCredentials, AnyError> {
    if let Some(ca) = authority.ca().filter(|ca| ca.validity.has_expired(now)) {
        return Err(waxseal_api::health::with_fix(&ca.expiration(now)).into());
    }
    let ca = AccessCa::from_pem(&authority.cert, &authority.key, now)?;
    Ok(ca.issue_api(hosts, now)?)
}
