//! Registry credentials, sealed in a manager's memory.
//!
//! In the log, in snapshots, and between managers, credentials are part of service and task specs.
//! The state replaces them with handles that are valid only in this process. Within a service,
//! equal credentials share a handle, so specs can still be compared. Credentials are dropped along
//! with the last service version or task that uses them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use subtle::ConstantTimeEq;
use zeroize::{Zeroize, Zeroizing};

use crate::{
    objects::{
        ContainerSpec, Node, Service, ServiceSpec, Shared, Task, TaskSpec, TaskState,
        container_spec::PullOptions,
        nodes::{PLUGIN_TYPE, PLUGIN_VARIABLES, has_plugin},
        references::{is_final, observed_state, task_specs},
        tasks::{is_host_image, is_wanted},
    },
    state::{
        State,
        feature_level::runs_containers,
        index::{User, Users},
        secrecy::cipher::PayloadCipher,
    },
};

/// Maximum size of the `X-Registry-Auth` header in bytes. Cloud registry tokens are 2 to 4 KiB.
pub const MAX_REGISTRY_AUTH_BYTES: usize = 16 * 1024;

/// The sealed credentials, and the services and tasks that use them.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    pub(crate) sealed: SealedCredentials,
    users: Users,
    /// Number of handles created so far.
    handles_made: u64,
}

/// Sealed credentials, by handle.
#[derive(Clone, Default)]
pub(crate) struct SealedCredentials(BTreeMap<String, Arc<[u8]>>);

impl SealedCredentials {
    pub(crate) fn bytes(&self) -> usize {
        self.0.values().map(|sealed| sealed.len()).sum()
    }

    fn opened(&self, cipher: &dyn PayloadCipher, handle: &str) -> Option<Zeroizing<String>> {
        let mut bytes = cipher.open(self.0.get(handle)?);
        let text = String::from_utf8(std::mem::take(&mut *bytes)).ok()?;
        Some(Zeroizing::new(text))
    }

    /// Replaces the handle in a spec with its credentials. An unknown handle is removed.
    pub(crate) fn open_in(&self, cipher: &dyn PayloadCipher, spec: Option<&mut Shared<TaskSpec>>) {
        let Some(container) = with_credentials(spec) else {
            return;
        };
        let Some(options) = &mut container.pull_options else {
            return;
        };
        match self.opened(cipher, &options.registry_auth) {
            Some(mut auth) => options.registry_auth = std::mem::take(&mut *auth),
            None => container.pull_options = None,
        }
    }
}

impl Credentials {
    /// Updates the handles that a service or task uses, and drops credentials that become unused.
    pub(crate) fn shift(&mut self, user: &User, from: &BTreeSet<&str>, to: &BTreeSet<&str>) {
        self.users.shift(user, from, to);
        for handle in from.union(to) {
            self.drop_unused(handle);
        }
    }

    pub(crate) fn drop_unused(&mut self, handle: &str) {
        if self.users.get(handle).next().is_none() {
            self.sealed.0.remove(handle);
        }
    }
}

impl State {
    /// Returns the plaintext credentials for pulling a spec's image, for use in a command or to
    /// send to a node.
    pub fn registry_auth(&self, spec: &TaskSpec) -> Option<Zeroizing<String>> {
        self.opened(handle_of(Some(spec))?)
    }

    /// Prepares a task to be sent to its node. Credentials are included only if the node has a
    /// Docker Engine that hasn't pulled the image yet.
    pub fn task_for_node(&self, task: &Task) -> Task {
        let mut task = task.clone();
        if needs_registry_auth(self, &task) {
            self.open_in(task.spec.as_mut());
        } else if let Some(container) = with_credentials(task.spec.as_mut()) {
            container.pull_options = None;
        }
        task.home = None;
        self.insert_networks(&mut task);
        self.versions().insert_order(&mut task);
        if is_host_image(&task.spec().container().image) {
            task.set_native_limit(self.native_limit());
        }
        // A node that was downgraded after the assignment would ignore the variables.
        let sets_variables = |node: &Arc<Node>| has_plugin(node, PLUGIN_TYPE, PLUGIN_VARIABLES);
        if !task.variables.is_empty()
            && observed_state(&task) < TaskState::Running
            && !self.node(&task.node_id).is_some_and(sets_variables)
        {
            task.set_desired_state(task.desired_state().max(TaskState::Shutdown));
        }
        task
    }

    /// Replaces the handle in a spec with its credentials, before the spec leaves the state.
    pub(crate) fn open_in(&self, spec: Option<&mut Shared<TaskSpec>>) {
        self.credentials.sealed.open_in(&*self.cipher, spec);
    }

    /// Like [`State::seal_credentials`], for both specs of a service from a snapshot.
    pub(crate) fn seal_in_service(&mut self, service: &mut Service) {
        let task = |spec: &mut Option<ServiceSpec>| spec.as_mut()?.task.take();
        let mut current = task(&mut service.spec);
        self.seal_credentials(current.as_mut(), None);
        if let Some(spec) = &mut service.spec {
            spec.task = current;
        }
        let mut previous = task(&mut service.previous_spec);
        self.seal_credentials(previous.as_mut(), Some(service));
        if let Some(spec) = &mut service.previous_spec {
            spec.task = previous;
        }
    }

    /// Imports the spec of a task from a command or snapshot. Seals its credentials, and shares one
    /// copy of the spec among all tasks of the service's current or previous version.
    pub(crate) fn import_task_spec(&mut self, task: &mut Task) {
        let service = self.service(&task.service_id).cloned();
        self.seal_credentials(task.spec.as_mut(), service.as_deref());
        let Some(service) = service else { return };
        let specs = [service.spec.as_ref(), service.previous_spec.as_ref()];
        let mut known = specs.into_iter().flatten().map(|spec| &spec.task);
        if let Some(same) = known.find(|known| **known == task.spec) {
            task.spec.clone_from(same);
        }
    }

    /// Replaces the credentials in a spec with a handle. Reuses the handle if the service already
    /// has the same credentials.
    pub(crate) fn seal_credentials(
        &mut self,
        spec: Option<&mut Shared<TaskSpec>>,
        service: Option<&Service>,
    ) {
        let Some(container) = with_credentials(spec) else {
            return;
        };
        let Some(options) = &mut container.pull_options else {
            return;
        };
        let plain = Zeroizing::new(std::mem::take(&mut options.registry_auth));
        if plain.is_empty() {
            container.pull_options = None;
            return;
        }
        let known = service.into_iter().flat_map(handles_of_service);
        let known = known.into_iter().find(|handle| {
            self.opened(handle)
                .is_some_and(|auth| bool::from(auth.as_bytes().ct_eq(plain.as_bytes())))
        });
        options.registry_auth = match known {
            Some(handle) => handle.to_owned(),
            None => self.sealed(&plain),
        };
    }

    fn sealed(&mut self, plain: &str) -> String {
        let sealed = Arc::from(self.cipher.seal(plain.as_bytes()));
        let credentials = &mut self.credentials;
        credentials.handles_made += 1;
        let handle = format!("credentials {}", credentials.handles_made);
        credentials.sealed.0.insert(handle.clone(), sealed);
        handle
    }

    fn opened(&self, handle: &str) -> Option<Zeroizing<String>> {
        self.credentials.sealed.opened(&*self.cipher, handle)
    }
}

/// Returns true if the task's node has a Docker Engine that still needs to pull the image.
fn needs_registry_auth(state: &State, task: &Task) -> bool {
    let container = task.spec().container.as_ref();
    let is_pulled = container.is_some_and(|container| !is_host_image(&container.image));
    let node = state.node(&task.node_id);
    let is_engine = node.is_some_and(|node| node.description.is_some() && runs_containers(node));
    let has_yet_to_pull =
        !is_final(task) && observed_state(task) < TaskState::Ready && is_wanted(task);
    is_pulled && is_engine && has_yet_to_pull
}

pub(crate) fn handle_of(spec: Option<&TaskSpec>) -> Option<&str> {
    let options = spec?.container.as_ref()?.pull_options.as_ref()?;
    Some(options.registry_auth.as_str())
}

/// Returns the handles in the service's spec and in the previous spec, which a rollback restores.
fn handles_of_service(service: &Service) -> BTreeSet<&str> {
    task_specs(service)
        .filter_map(|spec| handle_of(Some(spec)))
        .collect()
}

/// Returns a spec's container only if it has credentials, so that other specs stay shared.
fn with_credentials(spec: Option<&mut Shared<TaskSpec>>) -> Option<&mut ContainerSpec> {
    let spec = spec?;
    handle_of(Some(spec))?;
    spec.container.as_mut()
}

impl Drop for PullOptions {
    fn drop(&mut self) {
        self.registry_auth.zeroize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::{
            RemoveService, UpdateService, UpdateStatus, command::Op, task_change::Change as Wanted,
        },
        testing::{
            bootstrapped, change_tasks, create_service, create_worker, describe, report, run,
            service_spec, task_of,
        },
    };

    impl State {
        /// Returns the number of credentials in the state.
        fn registry_auth_count(&self) -> usize {
            self.credentials.sealed.0.len()
        }
    }

    fn spec(auth: &str) -> ServiceSpec {
        let mut spec = service_spec("web", &[], &[]);
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.image = "private/image".into();
        if !auth.is_empty() {
            container.pull_options = Some(PullOptions {
                registry_auth: auth.into(),
            });
        }
        spec
    }

    fn with_service(auth: &str) -> State {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        let mut node = state.node("w1").unwrap().as_ref().clone();
        describe(&mut node, &[("Network", "host")]);
        state.set_node("w1", Some(node));
        run(&mut state, create_service("svc1", spec(auth))).unwrap();
        state
    }

    fn change(state: &mut State, auth: &str) {
        let op = UpdateService {
            service_id: "svc1".into(),
            spec: Some(spec(auth)),
            ..UpdateService::default()
        };
        run(state, Op::UpdateService(op)).unwrap();
    }

    /// Creates a task as the orchestrator proposes it, with unsealed credentials.
    fn create_task(state: &mut State, id: &str) {
        let mut task = task_of(state, "svc1", id, "w1");
        state.open_in(task.spec.as_mut());
        run(state, change_tasks([Wanted::Create(task)])).unwrap();
    }

    fn sent(state: &State, id: &str) -> Option<String> {
        let task = state.task_for_node(state.task(id).unwrap());
        handle_of(task.spec.as_deref()).map(str::to_owned)
    }

    fn auth(state: &State) -> Option<String> {
        let service = state.service("svc1").unwrap();
        let task = service.spec.as_ref().unwrap().task.as_ref().unwrap();
        state.registry_auth(task).map(|auth| auth.to_string())
    }

    #[test]
    fn objects_hold_no_credentials() {
        let mut state = with_service("marker1");
        create_task(&mut state, "t1");
        let service = state.service("svc1").unwrap();
        let task = state.task("t1").unwrap();
        for spec in [
            service.spec.as_ref().unwrap().task.as_deref(),
            task.spec.as_deref(),
        ] {
            let handle = handle_of(spec).unwrap();
            assert!(!handle.contains("marker"));
        }
        assert_eq!(auth(&state).as_deref(), Some("marker1"));
        for sealed in state.credentials.sealed.0.values() {
            assert!(!sealed.windows(6).any(|part| part == b"marker"));
        }
        assert_eq!(
            state.registry_auth_count(),
            1,
            "the task uses the service's handle"
        );
    }

    #[test]
    fn credentials_are_sent_only_to_engines_that_still_pull() {
        let mut state = with_service("marker1");
        create_task(&mut state, "t1");
        run(&mut state, report("w1", "t1", TaskState::Preparing)).unwrap();
        assert_eq!(sent(&state, "t1").as_deref(), Some("marker1"));
        let mut pulled = state.clone();
        run(&mut pulled, report("w1", "t1", TaskState::Ready)).unwrap();
        assert_eq!(sent(&pulled, "t1"), None);
        // A Waxseal node doesn't pull images, and a node without a description may be a Waxseal
        // node.
        for plugins in [Some([("Waxseal", "host")]), None] {
            let mut other = state.clone();
            let mut node = other.node("w1").unwrap().as_ref().clone();
            node.description = None;
            if let Some(plugins) = plugins {
                describe(&mut node, &plugins);
            }
            other.set_node("w1", Some(node));
            assert_eq!(sent(&other, "t1"), None);
        }
        let mut native = state.clone();
        let mut task = native.task("t1").unwrap().as_ref().clone();
        let container = with_credentials(task.spec.as_mut());
        container.unwrap().image = "host".into();
        native.set_task("t1", Some(task));
        assert_eq!(sent(&native, "t1"), None);
        let gone = Op::RemoveService(RemoveService {
            service_id: "svc1".into(),
            ..Default::default()
        });
        run(&mut state, gone).unwrap();
        assert_eq!(sent(&state, "t1"), None);
    }

    #[test]
    fn credentials_are_sent_for_jobs_too() {
        let mut state = with_service("marker1");
        let mut task = task_of(&state, "svc1", "t1", "w1");
        task.set_desired_state(TaskState::Complete);
        state.open_in(task.spec.as_mut());
        run(&mut state, change_tasks([Wanted::Create(task)])).unwrap();
        assert_eq!(sent(&state, "t1").as_deref(), Some("marker1"));
    }

    #[test]
    fn credentials_are_dropped_with_the_last_version_and_task() {
        let mut state = with_service("marker1");
        create_task(&mut state, "t1");
        change(&mut state, "marker2");
        change(&mut state, "marker3");
        assert_eq!(state.registry_auth_count(), 3, "two specs and a task");
        run(&mut state, report("w1", "t1", TaskState::Failed)).unwrap();
        assert_eq!(state.registry_auth_count(), 2);
        change(&mut state, "");
        change(&mut state, "");
        assert_eq!(state.registry_auth_count(), 0);
        change(&mut state, "marker4");
        create_task(&mut state, "t2");
        let gone = Op::RemoveService(RemoveService {
            service_id: "svc1".into(),
            ..Default::default()
        });
        run(&mut state, gone).unwrap();
        assert_eq!(state.registry_auth_count(), 0);
    }

    #[test]
    fn only_different_credentials_make_tasks_outdated() {
        let mut state = with_service("marker1");
        create_task(&mut state, "t1");
        let is_current = |state: &State| {
            let task = state.task("t1").unwrap();
            crate::plan::is_current(state.service("svc1").unwrap(), task, None)
        };
        change(&mut state, "marker1");
        assert!(is_current(&state));
        assert_eq!(state.registry_auth_count(), 1);
        change(&mut state, "marker2");
        assert!(!is_current(&state));
        let back = UpdateService {
            service_id: "svc1".into(),
            rollback: true,
            update_status: Some(UpdateStatus::default()),
            ..UpdateService::default()
        };
        run(&mut state, Op::UpdateService(back)).unwrap();
        assert!(is_current(&state));
        assert_eq!(auth(&state).as_deref(), Some("marker1"));
        assert_eq!(state.registry_auth_count(), 1);
    }

    #[test]
    fn a_refused_command_stores_no_credentials() {
        let mut state = with_service("marker1");
        let before = state.snapshot();
        assert!(run(&mut state, create_service("svc2", spec("marker2"))).is_err());
        let stale = UpdateService {
            service_id: "svc1".into(),
            expected_version: 1,
            spec: Some(spec("marker2")),
            ..UpdateService::default()
        };
        assert!(run(&mut state, Op::UpdateService(stale)).is_err());
        assert_eq!(state.registry_auth_count(), 1);
        assert_eq!(state.snapshot(), before);
    }

    #[test]
    fn snapshots_restore_credentials() {
        let mut state = with_service("marker1");
        create_task(&mut state, "t1");
        change(&mut state, "marker2");
        create_task(&mut state, "t2");
        run(&mut state, report("w1", "t2", TaskState::Failed)).unwrap();
        let snapshot = state.snapshot();
        let restored = State::restore(snapshot.clone(), Arc::clone(&state.cipher)).unwrap();
        assert_eq!(restored.snapshot(), snapshot);
        assert_eq!(restored.registry_auth_count(), 2);
        assert_eq!(auth(&restored).as_deref(), Some("marker2"));
        assert_eq!(sent(&restored, "t1").as_deref(), Some("marker1"));
        let service = restored.service("svc1").unwrap();
        let current = |id| crate::plan::is_current(service, restored.task(id).unwrap(), None);
        assert_eq!((current("t1"), current("t2")), (false, true));
    }
}
