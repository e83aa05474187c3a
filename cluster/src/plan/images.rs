//! Plans the leader's lookups of health checks in image registries, and interprets the results.

use std::collections::BTreeMap;

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use time::Duration;
use zeroize::Zeroizing;

use super::{MAX_CHANGES, VersionPlan, times::clamped_duration};
use crate::{
    State,
    access::{LocalRegistries, Scope},
    is_final,
    objects::{
        ContainerSpec, HealthConfig, ImageCheck, KnownCheck, Platform, RecordImageChecks, Service,
        Task, TaskState,
        command::Op,
        nodes::{PLUGIN_TYPE, PLUGIN_VERSIONS, has_plugin},
        tasks::is_host_image,
    },
    observed_state, service_name,
    versions::{objects_of, stack_of},
};

/// Maximum length of a stored error, which can contain URLs that the registry chose.
const MAX_PROBLEM_BYTES: usize = 512;

/// A service's image, as it runs on one platform. Services may share a lookup if this and their
/// credentials are equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceImage {
    /// The confined stack whose deployer chose the image. Other stacks never share its lookups.
    pub confining_stack: Option<String>,
    /// The image reference.
    pub image: String,
    /// The node's operating system, such as `linux`.
    pub os: String,
    /// The node's architecture, such as `x86_64`.
    pub architecture: String,
    /// The registries that the lookup may reach at the leader's local addresses.
    pub local: LocalRegistries,
}

/// A task whose image must be looked up.
#[derive(Debug)]
pub struct ImageLookup {
    /// The image to look up.
    pub image: ServiceImage,
    /// The service's stack, if it has one.
    pub stack: Option<String>,
    /// The service whose credentials are used.
    pub service_id: String,
    /// True if a rollout needs the result now.
    pub is_urgent: bool,
    /// True if an earlier lookup for this task failed.
    pub has_failed: bool,
    task_id: String,
    declared: HealthConfig,
}

impl ImageLookup {
    /// Returns the credentials for the lookup. Prefers the service's credentials to the task's,
    /// because the service's credentials are newer.
    pub fn credentials(&self, state: &State) -> Option<Zeroizing<String>> {
        let service = state.service(&self.service_id)?;
        let specs = [
            service.spec.as_ref().and_then(|spec| spec.task.as_deref()),
            state.task(&self.task_id)?.spec.as_deref(),
        ];
        let specs = specs.into_iter().flatten();
        specs
            .filter(|spec| {
                spec.container.as_ref().map(|container| &container.image) == Some(&self.image.image)
            })
            .find_map(|spec| state.registry_auth(spec))
    }

    /// Returns what to store in the task, or `None` if the lookup has failed again. `found` has the
    /// health check of each variant of the image that the node could run.
    pub fn record(
        &self,
        found: &Result<Vec<HealthConfig>, String>,
    ) -> Option<(String, ImageCheck)> {
        let mut check = ImageCheck::default();
        match found {
            Ok(variants) => {
                let times = variants.iter().map(|check| self.time_to_fail(check));
                let millis = times.max().unwrap_or_default().whole_milliseconds();
                check.millis = millis.try_into().unwrap_or(u64::MAX);
            }
            Err(_) if self.has_failed => return None,
            Err(text) => check.problem = text[..text.floor_char_boundary(MAX_PROBLEM_BYTES)].into(),
        }
        Some((self.task_id.clone(), check))
    }

    /// Uses the image's value for each setting that the service leaves unset, as an engine does.
    fn time_to_fail(&self, image: &HealthConfig) -> Duration {
        let own = &self.declared;
        let merged = HealthConfig {
            test: if own.test.is_empty() { image } else { own }.test.clone(),
            interval: own.interval.filter(is_set).or(image.interval),
            timeout: own.timeout.filter(is_set).or(image.timeout),
            retries: if own.retries == 0 { image } else { own }.retries,
            ..HealthConfig::default()
        };
        if merged.test.is_empty() {
            return Duration::ZERO;
        }
        merged.time_to_fail()
    }
}

fn is_set(time: &prost_types::Duration) -> bool {
    !clamped_duration(time).is_zero()
}

fn container_of(task: &Task) -> Option<&ContainerSpec> {
    task.spec().container.as_ref()
}

fn platform_of(state: &State, task: &Task) -> Platform {
    let node = state.node(&task.node_id);
    node.and_then(|node| node.description().platform.clone())
        .unwrap_or_default()
}

impl State {
    /// Hashes everything that determines a task's health check. Returns `None` unless the image is
    /// pinned, because a tag can move.
    pub(crate) fn check_source(&self, task: &Task) -> Option<Vec<u8>> {
        let container = container_of(task).filter(|_| is_pinned(task))?;
        let declared = container.healthcheck.clone().unwrap_or_default();
        let hash = Sha256::new()
            .chain_update(declared.encode_length_delimited_to_vec())
            .chain_update(platform_of(self, task).encode_length_delimited_to_vec())
            .chain_update(&container.image);
        Some(hash.finalize().to_vec())
    }
}

pub(super) fn stored_check(task: &Task) -> Option<&ImageCheck> {
    task.contents().image_check.as_ref()
}

/// Returns how long a task's health check can take to fail, if its image has been read.
pub(super) fn image_check_millis(task: &Task) -> Option<u64> {
    let check = stored_check(task).filter(|check| check.problem.is_empty());
    check.map(|check| check.millis)
}

/// Returns true if a task's image is pinned to a digest. Without a digest, the image on the node
/// may differ from the image that the tag refers to now.
pub(super) fn is_pinned(task: &Task) -> bool {
    task.spec().container().image.contains('@')
}

/// Returns true if a container's health check depends on settings in its image.
fn depends_on_image(container: &ContainerSpec) -> bool {
    let is_complete = container.healthcheck.as_ref().is_some_and(|check| {
        let has_times = [check.interval, check.timeout]
            .iter()
            .all(|duration| duration.as_ref().is_some_and(is_set));
        check.test.first().is_some_and(|test| test == "NONE") || check.retries > 0 && has_times
    });
    !is_complete && !is_host_image(&container.image)
}

/// Returns true if an assigned task's health check depends on its image and the task's node
/// doesn't report the check.
pub(super) fn has_unreported_check(state: &State, task: &Task) -> bool {
    observed_state(task) >= TaskState::Assigned
        && container_of(task).is_some_and(depends_on_image)
        && (state.node(&task.node_id))
            .is_some_and(|node| !has_plugin(node, PLUGIN_TYPE, PLUGIN_VERSIONS))
}

/// Plans the lookups for a service's tasks. `is_urgent` selects the tasks that a rollout waits for.
///
/// The leader reads a pinned image in advance, because the credentials may have expired or the
/// registry may be down when a rollout starts. Later tasks copy the result from the service.
pub(super) fn plan_image_lookups(
    state: &State,
    service: &Service,
    is_urgent: impl Fn(&Task) -> bool,
    plan: &mut VersionPlan,
) {
    let mut copies = BTreeMap::new();
    let tasks = state.tasks_of_service(&service.id);
    for task in tasks.filter(|task| image_check_millis(task).is_none()) {
        let is_urgent = is_urgent(task);
        let is_early = is_pinned(task)
            && !is_final(task)
            && objects_of(task).next().is_some()
            && has_unreported_check(state, task);
        let Some(container) = container_of(task).filter(|_| is_urgent || is_early) else {
            continue;
        };
        let source = state.check_source(task);
        let mut known = service.known_checks.iter();
        match known.find(|check| Some(&check.source) == source.as_ref()) {
            Some(_) if copies.len() == MAX_CHANGES => {}
            Some(&KnownCheck { millis, .. }) => {
                let problem = String::new();
                copies.insert(task.id.clone(), ImageCheck { millis, problem });
            }
            None => plan
                .lookups
                .push(lookup(state, service, task, container, is_urgent)),
        }
    }
    if !copies.is_empty() {
        plan.ops
            .push(Op::RecordImageChecks(RecordImageChecks { tasks: copies }));
    }
}

fn lookup(
    state: &State,
    service: &Service,
    task: &Task,
    container: &ContainerSpec,
    is_urgent: bool,
) -> ImageLookup {
    let Platform { architecture, os } = platform_of(state, task);
    let label = stack_of(service.spec().annotations.as_ref());
    // A confined stack is identified by name, because a deployer can omit the label.
    let rules = state.rules();
    let owner = rules.owner(service_name(service));
    let author = state.confining_stack_of_task(service, task);
    let scope = author.map_or(Scope::All, |stack| Scope::Stacks([stack.to_owned()].into()));
    ImageLookup {
        image: ServiceImage {
            confining_stack: author.map(str::to_owned),
            image: container.image.clone(),
            os,
            architecture,
            local: state.local_registries(&scope),
        },
        stack: owner.map(|stack| &stack.stack).or(label).cloned(),
        service_id: service.id.clone(),
        task_id: task.id.clone(),
        declared: container.healthcheck.clone().unwrap_or_default(),
        is_urgent,
        has_failed: stored_check(task).is_some(),
    }
}
