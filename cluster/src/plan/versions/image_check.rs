//! Decides when the leader reads an image's health check from its registry.
//!
//! A safe rollout watches a task for as long as its health check can take to fail. Stock engines
//! and workers from earlier releases don't report that check, and the image can define any part of
//! it. Monitoring therefore doesn't end until the result of a lookup is stored in the task.

use std::collections::BTreeMap;

use prost::Message as _;
use sha2::{Digest as _, Sha256};
use time::{Duration, OffsetDateTime};
use waxseal_secrets::Kind;
use zeroize::Zeroizing;

use super::{ServiceView, VersionPlan, last_received_change, monitoring_left};
use crate::{
    State,
    access::{LocalRegistries, Scope},
    is_final,
    objects::{
        ContainerSpec, HealthConfig, ImageCheck, KnownCheck, Platform, RecordImageChecks, Task,
        TaskState, VersionHistory,
        command::Op,
        nodes::{PLUGIN_TYPE, PLUGIN_VERSIONS, has_plugin},
        tasks::is_host_image,
        version_record::Rollout,
    },
    observed_state,
    plan::{MAX_CHANGES, task::exited_on_its_own, times::clamped_duration},
    reported_feature_level, service_name,
    state::feature_level::SAFE_SECRETS_LEVEL,
    versions::{objects_of, stack_of, wanted_version},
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
            service.spec.as_ref().and_then(|it| it.task.as_deref()),
            state.task(&self.task_id)?.spec.as_deref(),
        ];
        let specs = specs.into_iter().flatten();
        specs
            .filter(|it| it.container.as_ref().map(|it| &it.image) == Some(&self.image.image))
            .find_map(|it| state.registry_auth(it))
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
                let times = variants.iter().map(|it| self.time_to_fail(it));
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
    task.spec.as_ref()?.container.as_ref()
}

fn platform_of(state: &State, task: &Task) -> Platform {
    let node = state.node(&task.node_id);
    node.and_then(|it| it.description.as_ref()?.platform.clone())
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

fn stored_check(task: &Task) -> Option<&ImageCheck> {
    task.contents.as_ref()?.image_check.as_ref()
}

/// Returns how long a task's health check can take to fail, if its image has been read.
pub(super) fn image_check_millis(task: &Task) -> Option<u64> {
    let check = stored_check(task).filter(|it| it.problem.is_empty());
    check.map(|it| it.millis)
}

/// Returns true if a task's image is pinned to a digest. Without a digest, the image on the node
/// may differ from the image that the tag refers to now.
pub(super) fn is_pinned(task: &Task) -> bool {
    container_of(task).is_some_and(|it| it.image.contains('@'))
}

/// Returns why the leader couldn't read a task's image. Returns `None` unless the failed lookup
/// affects the task's monitoring period for the object's current version.
pub fn image_check_problem<'a>(
    state: &State,
    task: &'a Task,
    object: (Kind, &str),
) -> Option<&'a str> {
    let check = stored_check(task).filter(|it| !it.problem.is_empty())?;
    let view = ServiceView::new(state, state.service(&task.service_id)?);
    let is_current = wanted_version(task, object.1) == state.current_version(object.0, object.1);
    (is_current && view.needs_image_check(task, object)).then_some(&check.problem)
}

/// Returns true if a container's health check depends on settings in its image.
fn depends_on_image(container: &ContainerSpec) -> bool {
    let is_complete = container.healthcheck.as_ref().is_some_and(|it| {
        let has_times = [it.interval, it.timeout]
            .iter()
            .all(|it| it.as_ref().is_some_and(is_set));
        it.test.first().is_some_and(|it| it == "NONE") || it.retries > 0 && has_times
    });
    !is_complete && !is_host_image(&container.image)
}

impl<'a> ServiceView<'a> {
    /// Returns true if a task's monitoring can't end because its image hasn't been looked up yet.
    pub(super) fn awaits_image_check(&self, task: &Task) -> bool {
        stored_check(task).is_none()
            && !is_final(task)
            && objects_of(task).any(|it| self.needs_image_check(task, it))
    }

    /// Returns true if a task exited with an object's current version before its image was looked
    /// up. The lookup determines whether it exited within its monitoring period.
    pub(super) fn is_unjudged(&self, task: &Task, (kind, id): (Kind, &str)) -> bool {
        exited_on_its_own(task)
            && stored_check(task).is_none()
            && wanted_version(task, id) == self.state.current_version(kind, id)
            && self.needs_image_check(task, (kind, id))
    }

    pub(super) fn unjudged_exits(&self, object: (Kind, &str)) -> Vec<&'a Task> {
        let tasks = self
            .state
            .tasks_of_service(&self.service.id)
            .map(|it| &**it);
        let users = tasks.filter(|task| objects_of(task).any(|it| it == object));
        users.filter(|it| self.is_unjudged(it, object)).collect()
    }

    /// Plans the lookups for the service's tasks. A lookup that failed is repeated for as long as
    /// the task is monitored, in case the registry recovers.
    ///
    /// The leader reads a pinned image in advance, because the credentials may have expired or the
    /// registry may be down when a rollout starts. Later tasks copy the result from the service.
    pub(super) fn plan_image_lookups(&self, now: OffsetDateTime, plan: &mut VersionPlan) {
        let mut copies = BTreeMap::new();
        let tasks = self.state.tasks_of_service(&self.service.id);
        for task in tasks.filter(|it| image_check_millis(it).is_none()) {
            let is_urgent = objects_of(task).any(|object| {
                self.needs_image_check(task, object)
                    && (stored_check(task).is_none()
                        || monitoring_left(self.state, task, object, now).is_some())
            });
            let is_early = is_pinned(task)
                && !is_final(task)
                && objects_of(task).next().is_some()
                && self.has_unreported_check(task);
            let Some(container) = container_of(task).filter(|_| is_urgent || is_early) else {
                continue;
            };
            let source = self.state.check_source(task);
            let mut known = self.service.known_checks.iter();
            match known.find(|it| Some(&it.source) == source.as_ref()) {
                Some(_) if copies.len() == MAX_CHANGES => {}
                Some(&KnownCheck { millis, .. }) => {
                    let problem = String::new();
                    copies.insert(task.id.clone(), ImageCheck { millis, problem });
                }
                None => plan.lookups.push(self.lookup(task, container, is_urgent)),
            }
        }
        if !copies.is_empty() {
            plan.ops
                .push(Op::RecordImageChecks(RecordImageChecks { tasks: copies }));
        }
    }

    fn lookup(&self, task: &Task, container: &ContainerSpec, is_urgent: bool) -> ImageLookup {
        let Platform { architecture, os } = platform_of(self.state, task);
        let spec = self.service.spec.as_ref();
        let label = stack_of(spec.and_then(|it| it.annotations.as_ref()));
        // A confined stack is identified by name, because a deployer can omit the label.
        let rules = self.state.rules();
        let owner = rules.owner(service_name(self.service));
        let author = self.state.confining_stack_of_task(self.service, task);
        let scope = author.map_or(Scope::All, |it| Scope::Stacks([it.to_owned()].into()));
        ImageLookup {
            image: ServiceImage {
                confining_stack: author.map(str::to_owned),
                image: container.image.clone(),
                os,
                architecture,
                local: self.state.local_registries(&scope),
            },
            stack: owner.map(|it| &it.stack).or(label).cloned(),
            service_id: self.service.id.clone(),
            task_id: task.id.clone(),
            declared: container.healthcheck.clone().unwrap_or_default(),
            is_urgent,
            has_failed: stored_check(task).is_some(),
        }
    }

    /// Returns true if an object's safe rollout monitors a task and must read the task's image to
    /// determine the monitoring period.
    fn needs_image_check(&self, task: &Task, (kind, id): (Kind, &str)) -> bool {
        let is_watched = |history: &VersionHistory| {
            history
                .version(wanted_version(task, id))
                .is_some_and(|version| {
                    let change = || last_received_change(self.state, task, id);
                    version.rollout() != Rollout::Immediate
                        && !self.overrides("monitor", version)
                        && (self.is_on_trial((kind, id), version)
                            || change().is_some_and(|it| it.previous != version.number))
                })
        };
        self.state.history(kind, id).is_some_and(is_watched)
            && (!is_final(task) || exited_on_its_own(task))
            && self.has_unreported_check(task)
    }

    /// Returns true if an assigned task's health check depends on its image and the task's node
    /// doesn't report the check.
    fn has_unreported_check(&self, task: &Task) -> bool {
        observed_state(task) >= TaskState::Assigned
            && container_of(task).is_some_and(depends_on_image)
            && self.state.node(&task.node_id).is_some_and(|node| {
                !has_plugin(node, PLUGIN_TYPE, PLUGIN_VERSIONS)
                    || reported_feature_level(node) < Some(SAFE_SECRETS_LEVEL)
            })
    }
}
