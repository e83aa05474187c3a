//! The leader's part in service identities. It creates the authority on first use, tells nodes what
//! to trust, collects their reports, and advances rotations.

mod issued;
mod loops;
mod service;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use waxseal_cluster::{
    Refusal, State,
    identity::{Reports, Signer, uses_identity},
    objects::{Annotations, HeldIdentity, IdentityAuthority, Task},
};
use waxseal_secrets::RolloutPolicy;
use waxseal_wire::waxseal::IdentityView;

use self::issued::Issued;
pub(crate) use self::{
    loops::{IdentityRotation, ViewPublisher},
    service::IdentitiesService,
};
use crate::context::Core;

pub(crate) struct Identities {
    core: Arc<Core>,
    /// `None` until the authority exists.
    view: watch::Sender<Option<Arc<IdentityView>>>,
    loaded: Mutex<Option<Arc<Loaded>>>,
    reports: Mutex<Reports>,
    issued: Mutex<Issued>,
    /// Set once a node has needed the authority before its view was published.
    is_needed: AtomicBool,
    /// Notified when `is_needed` becomes true.
    needed: Arc<Notify>,
    /// Limits signing to one batch per processor.
    signing: Arc<Semaphore>,
    /// Canceled when this manager loses leadership.
    stopped: CancellationToken,
}

/// One version of the authority, in parsed form.
struct Loaded {
    version: u64,
    /// Omits the fields that change independently of the authority.
    view: IdentityView,
    signer: Signer,
}

impl Identities {
    pub(crate) fn new(core: Arc<Core>, stopped: CancellationToken) -> Identities {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Identities {
            core,
            view: watch::Sender::new(None),
            loaded: Mutex::default(),
            reports: Mutex::default(),
            issued: Mutex::default(),
            is_needed: AtomicBool::new(false),
            needed: Arc::default(),
            signing: Arc::new(Semaphore::new(processors)),
            stopped,
        }
    }

    /// Returns the reports for one service's tasks, or for all tasks if `service_id` is empty.
    pub(crate) fn held(&self, service_id: &str) -> Vec<HeldIdentity> {
        self.core.read(|state| {
            let reports = self.reports.lock();
            let tasks = state.identity_tasks();
            let tasks = tasks.filter(|task| service_id.is_empty() || task.service_id == service_id);
            tasks
                .filter_map(|task| reports.get(&task.id))
                .cloned()
                .collect()
        })
    }

    /// Returns the earliest expiration that nodes have reported for tasks that should run, in
    /// seconds since the Unix epoch.
    pub(crate) fn earliest_expiration(&self) -> Option<i64> {
        self.core.read(|state| {
            let reports = self.reports.lock();
            let is_wanted = |id: &str| state.task(id).is_some_and(|it| is_renewed(it));
            let held = reports.values().filter(|it| is_wanted(&it.task_id));
            held.filter_map(|it| Some(it.not_after?.seconds)).min()
        })
    }

    /// Returns the authority's keys, which are parsed once for each version.
    fn load(&self, authority: &IdentityAuthority) -> Result<Arc<Loaded>, Refusal> {
        let mut loaded = self.loaded.lock();
        if let Some(loaded) = loaded.as_ref().filter(|it| it.version == authority.version) {
            return Ok(Arc::clone(loaded));
        }
        Ok(Arc::clone(loaded.insert(Arc::new(Loaded {
            version: authority.version,
            view: view_of(authority)?,
            signer: Signer::new(authority, self.core.clock.now())?,
        }))))
    }
}

fn is_renewed(task: &Task) -> bool {
    uses_identity(task) && waxseal_cluster::plan::is_wanted(task)
}

fn view_of(authority: &IdentityAuthority) -> Result<IdentityView, Refusal> {
    let (bundle, generations) = (authority.bundle()?, authority.generations());
    Ok(IdentityView {
        trust_domain: authority.trust_domain.clone(),
        jwt_keys: bundle.jwt_keys.iter().map(|it| it.der().to_vec()).collect(),
        roots: bundle.roots,
        sequence: bundle.sequence,
        bundle_generation: generations.bundle,
        certificate_generation: generations.certificate,
        token_generation: generations.token,
        ..IdentityView::default()
    })
}

/// Returns the reload signal of each service that has a task with an outdated signal label.
fn changed_signals(state: &State) -> BTreeMap<String, String> {
    fn signal(annotations: Option<&Annotations>) -> Option<&'static str> {
        let labels = annotations?.labels.iter();
        let rules = RolloutPolicy::of_labels(labels.map(|(key, value)| (&**key, &**value)));
        rules.ok()?.signal
    }
    let changed = state.identity_tasks().filter_map(|task| {
        let spec = state.service(&task.service_id)?.spec.as_ref()?;
        let current = signal(spec.annotations.as_ref());
        (current != signal(task.service_annotations.as_ref())).then(|| {
            (
                task.service_id.clone(),
                current.unwrap_or_default().to_owned(),
            )
        })
    });
    changed.collect()
}

fn complete_view(
    view: IdentityView,
    state: &State,
    service_signals: BTreeMap<String, String>,
) -> IdentityView {
    IdentityView {
        service_signals,
        version: state.version(),
        service_generations: state.identity_generations().clone(),
        ..view
    }
}
