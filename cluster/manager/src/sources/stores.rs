//! This manager's clients for the sources.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use waxseal_ca::x509::server::ServerKey;
use waxseal_cluster::{
    State,
    objects::{SecretSource, StoreRevision, VaultSource},
    sources::{Comparison, Fetch, StoredValue},
};
use waxseal_sources::{
    Cause, FetchError, Fields, Login, ProgramRequest, Programs, Vault, VaultSettings,
};
use zeroize::Zeroizing;

use super::passes::read_until_stable;
use crate::context::Core;

/// Maximum number of concurrent reads from one source. Scheduled refreshes use at most half of
/// them, so that they can't block a deploy.
pub(super) const MAX_READS: usize = 8;
/// How long a client's first fetch may take, including the wait for other reads.
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(35);
/// How long to wait for each further Vault server when their values are compared.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3);
/// How long comparisons pause after a timeout, so that a hanging server can't delay every read.
const COMPARISON_PAUSE: Duration = Duration::from_secs(30);
/// How often to look for clients whose source was changed or removed.
const CLIENT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) type Value = Result<StoredValue, FetchError>;

/// The result of one read.
pub(super) struct Values {
    /// One value for each member of the [`Fetch`].
    pub(super) values: Vec<Value>,
    /// When the store expects the values to change.
    pub(super) changes_in: Option<Duration>,
    /// True if several fields changed on every read, so their values may not match each other.
    pub(super) may_be_mismatched: bool,
}

impl Values {
    pub(super) fn new(values: Vec<Value>, changes_in: Option<Duration>) -> Values {
        Values {
            values,
            changes_in,
            may_be_mismatched: false,
        }
    }
}

#[derive(Default)]
pub(crate) struct Stores {
    pub(super) programs: Programs,
    clients: Mutex<BTreeMap<String, Arc<Client>>>,
}

/// The client for one source, which lasts until the source is changed.
struct Client {
    source: Arc<SecretSource>,
    vault: Option<Vault>,
    reads: Semaphore,
    comparisons_resume_at: Mutex<Option<Instant>>,
}

impl Client {
    fn is_for(&self, source: &SecretSource) -> bool {
        self.source.meta == source.meta
    }
}

impl Stores {
    pub(crate) fn new(programs: Programs) -> Stores {
        Stores {
            programs,
            clients: Mutex::default(),
        }
    }

    /// Keeps dropping the clients of changed and removed sources, so that their credentials and
    /// tokens don't stay in memory. Never returns.
    pub(crate) async fn drop_outdated_clients(self: Arc<Self>, core: Arc<Core>) {
        loop {
            sleep(CLIENT_CHECK_INTERVAL).await;
            core.read(|state| retain_current(&mut self.clients.lock(), state));
        }
    }

    /// Reads the first value of a secret. For an ACME source, that is a placeholder.
    pub(crate) async fn fetch_one(&self, core: &Core, fetch: &Fetch) -> Value {
        if let Some(acme) = &fetch.source.acme {
            let request = acme
                .request(&fetch.reference)
                .map_err(|cause| error(&cause.to_string()))?;
            let file = ServerKey::generate(&request.names)
                .and_then(|key| key.placeholder(core.clock.now()));
            return Ok(file.map_err(|cause| error(&cause.to_string()))?.into());
        }
        let Ok(read) = timeout(FIRST_FETCH_TIMEOUT, self.fetch(core, fetch, true)).await else {
            let message = "timed out waiting for other reads from this source";
            return Err(FetchError::unavailable(Cause::Interrupted, message));
        };
        let value = read?.values.pop();
        value.unwrap_or_else(|| Err(error("no field was requested")))
    }

    /// Reads the values of a fetch. `is_requested` is false for a scheduled refresh.
    pub(super) async fn fetch(
        &self,
        core: &Core,
        fetch: &Fetch,
        is_requested: bool,
    ) -> Result<Values, FetchError> {
        let client = self.client(core, &fetch.source)?;
        let _turn = client.reads.acquire().await;
        let Some(vault) = &client.vault else {
            let is_unchanged = |index: usize, data: &[u8]| {
                core.read(|state| {
                    let secret = state.secret_named(&fetch.members[index].name);
                    secret.is_some_and(|secret| {
                        state.compare_value(&secret.id, data) != Comparison::New
                    })
                })
            };
            return read_until_stable(|errors| self.run_program(core, fetch, errors), is_unchanged)
                .await;
        };
        let sign = || {
            let keys = core.read(|state| state.secret_keys().ok().cloned())?;
            let login = (fetch.source.name.as_str(), fetch.subject.as_str());
            keys.login_token(&core.cluster_id, login, core.clock.now())
        };
        let mount = fetch.source.vault.as_ref().map_or_else(String::new, |it| {
            let [namespace, mount] = [&it.namespace, &it.mount].map(|it| it.trim_matches('/'));
            format!("{namespace}/{mount}")
        });
        let revision_of = |fields: &Fields| {
            fields.revision().map(|revision| StoreRevision {
                version: revision.version,
                written_at: revision.written_at,
                mount: mount.clone(),
                ..StoreRevision::default()
            })
        };
        let precedes = |fields: &Fields, known: &StoreRevision| {
            revision_of(fields).is_some_and(|revision| revision.precedes(known))
        };
        let is_older = |fields: &Fields| fetch.known.iter().any(|it| precedes(fields, it));
        let mut newest = vault.read(&fetch.reference, &fetch.subject, &sign).await?;
        // A lagging server can't tell that it is behind, so a user's request checks the others.
        let is_paused = *client.comparisons_resume_at.lock() > Some(Instant::now());
        if is_older(&newest) || is_requested && !is_paused && newest.revision().is_some() {
            let path = (fetch.reference.as_str(), fetch.subject.as_str());
            let others = vault.read_elsewhere(&newest, path, &sign, COMPARISON_TIMEOUT);
            let (others, is_complete) = others.await;
            if !is_complete {
                *client.comparisons_resume_at.lock() = Some(Instant::now() + COMPARISON_PAUSE);
            }
            for other in others {
                if revision_of(&other).is_some_and(|revision| precedes(&newest, &revision)) {
                    vault.prefer_server_of(&other);
                    newest = other;
                }
            }
        }
        if is_older(&newest) && !fetch.accepts_older {
            return Err(older_value());
        }
        let values = fetch.members.iter().map(|member| {
            Ok(StoredValue {
                data: newest.value(&member.field)?,
                revision: revision_of(&newest),
                invalidates_earlier: newest.invalidates_earlier(),
                certificate: None,
            })
        });
        Ok(Values::new(values.collect(), newest.changes_in()))
    }

    /// Runs the program once for each field. If it fails for a field that tasks use, no field
    /// changes, because the failed field may have changed too.
    async fn run_program(
        &self,
        core: &Core,
        fetch: &Fetch,
        errors: Vec<Option<FetchError>>,
    ) -> Result<Vec<Value>, FetchError> {
        let mut values = Vec::new();
        let mut errors = errors.into_iter();
        for member in &fetch.members {
            if let Some(error) = errors.next().flatten() {
                values.push(Err(error));
                continue;
            }
            let request = ProgramRequest {
                reference: &fetch.reference,
                field: &member.field,
                secret: &member.name,
                stack: fetch.stack(),
            };
            let value = self.programs.fetch(&fetch.source.name, &request).await;
            let value = value.map_err(|mut error| {
                if fetch.members.len() > 1 {
                    error.message = format!("for {}: {}", member.name, error.message);
                }
                error
            });
            let is_used = || {
                core.read(|state| {
                    state
                        .secret_named(&member.name)
                        .is_some_and(|secret| state.has_readers(&secret.id))
                })
            };
            match value {
                Err(error) if is_used() => return Err(error),
                value => values.push(value.map(StoredValue::from)),
            }
        }
        Ok(values)
    }

    fn client(&self, core: &Core, source: &Arc<SecretSource>) -> Result<Arc<Client>, FetchError> {
        if let Some(client) = self.clients.lock().get(&source.name)
            && client.is_for(source)
        {
            return Ok(Arc::clone(client));
        }
        let vault = source.vault.as_ref().map(|it| Vault::new(settings(it)));
        let client = Arc::new(Client {
            source: Arc::clone(source),
            vault: (vault.transpose()).map_err(|cause| error(&cause.to_string()))?,
            reads: Semaphore::new(MAX_READS),
            comparisons_resume_at: Mutex::default(),
        });
        core.read(|state| {
            let mut clients = self.clients.lock();
            retain_current(&mut clients, state);
            // Concurrent reads must share one client, so that they share its login.
            let shared = clients.entry(source.name.clone());
            let shared = shared.or_insert_with(|| Arc::clone(&client));
            Ok(Arc::clone(if shared.is_for(source) {
                shared
            } else {
                &client
            }))
        })
    }
}

fn retain_current(clients: &mut BTreeMap<String, Arc<Client>>, state: &State) {
    clients.retain(|name, client| state.source(name).is_some_and(|it| client.is_for(it)));
}

fn settings(vault: &VaultSource) -> VaultSettings {
    VaultSettings {
        addresses: vault.addresses.clone(),
        ca_pem: vault.ca_cert.clone(),
        namespace: vault.namespace.clone(),
        mount: vault.mount.clone(),
        auth_mount: vault.auth_mount.clone(),
        login: match vault.secret_id.as_str() {
            "" => Login::Jwt {
                role: vault.role.clone(),
            },
            secret_id => Login::AppRole {
                role_id: vault.role.clone(),
                secret_id: Zeroizing::new(secret_id.to_owned()),
            },
        },
    }
}

/// Checks a source's Vault settings without contacting the server.
///
/// # Errors
/// Returns a message for the operator.
pub fn check_vault_source(vault: &VaultSource) -> Result<(), String> {
    let client = Vault::new(settings(vault));
    client.map(drop).map_err(|error| error.to_string())
}

/// Returns an error that doesn't come from the store, and that has no specific fix.
pub(super) fn error(message: &str) -> FetchError {
    FetchError::new(Cause::Unclassified, message)
}

/// Returns a temporary error, which means that the next attempt may succeed.
pub(super) fn interrupted(message: &str) -> FetchError {
    FetchError::new(Cause::Interrupted, message)
}

pub(super) fn older_value() -> FetchError {
    let message = "Vault returned an older value than the cluster has already read";
    FetchError::new(Cause::OlderValue, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[tokio::test(start_paused = true)]
    async fn the_client_of_a_removed_source_is_dropped_without_another_read() {
        let (core, stores) = (World::new().core(), Arc::new(Stores::default()));
        let removed = Arc::new(SecretSource {
            name: "corp".into(),
            ..SecretSource::default()
        });
        let client = Arc::downgrade(&stores.client(&core, &removed).unwrap());
        assert!(client.upgrade().is_some());
        let dropping = Arc::clone(&stores).drop_outdated_clients(core);
        let _ = timeout(2 * CLIENT_CHECK_INTERVAL, dropping).await;
        assert!(client.upgrade().is_none());
    }
}
