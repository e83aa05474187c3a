//! Decides when the leader reads an image's health check from its registry.
//!
//! A safe rollout watches a task for as long as its health check can take to fail. Stock engines
//! and workers from earlier releases don't report that check, and the image can define any part of
//! it. Monitoring therefore doesn't end until the result of a lookup is stored in the task.

use time::{Duration, OffsetDateTime};
use zeroize::Zeroizing;

use super::{ServiceView, VersionPlan, failure::last_received_change};
use crate::{
    State, is_final,
    objects::{
        ContainerSpec, HealthConfig, ImageCheck, Platform, Task, TaskState,
        nodes::{PLUGIN_TYPE, PLUGIN_VERSIONS, has_plugin},
        tasks::is_host_image,
        version_record::Rollout,
    },
    observed_state,
    plan::{scheduler::filter::architecture, times::clamped_duration},
    reported_feature_level,
    state::feature_level::SAFE_SECRETS_LEVEL,
    versions::{objects_of, wanted_version},
};

/// A service's image, as it runs on one platform.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceImage {
    /// The service whose credentials are used. Other services must not see the result.
    pub service_id: String,
    /// The image reference.
    pub image: String,
    /// The node's operating system, such as `linux`.
    pub os: String,
    /// The node's architecture as images name it, such as `amd64`.
    pub architecture: String,
}

/// A task whose image must be looked up.
#[derive(Debug)]
pub struct ImageLookup {
    /// The image to look up.
    pub image: ServiceImage,
    task_id: String,
    declared: HealthConfig,
    has_failed: bool,
}

impl ImageLookup {
    /// Returns the credentials for the lookup. The service's are preferred because they are newer.
    pub fn credentials(&self, state: &State) -> Option<Zeroizing<String>> {
        let service = state.service(&self.image.service_id)?;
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
            Err(problem) => check.problem.clone_from(problem),
        }
        Some((self.task_id.clone(), check))
    }

    /// Like an engine, takes the settings that the service leaves unset from the image.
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

fn stored_check(task: &Task) -> Option<&ImageCheck> {
    task.contents.as_ref()?.image_check.as_ref()
}

/// Returns how long a task's health check can take to fail, if its image has been read.
pub(super) fn image_check_millis(task: &Task) -> Option<u64> {
    let check = stored_check(task).filter(|it| it.problem.is_empty());
    check.map(|it| it.millis)
}

/// Returns why a task's image couldn't be read, if its monitoring period is only an estimate.
pub fn image_check_problem<'a>(state: &State, task: &'a Task) -> Option<&'a str> {
    let check = stored_check(task).filter(|it| !it.problem.is_empty())?;
    let view = ServiceView::new(state, state.service(&task.service_id)?);
    view.needs_image_check(task).then_some(&check.problem)
}

impl ServiceView<'_> {
    /// Returns true if a task's monitoring can't end because its image hasn't been looked up yet.
    pub(super) fn awaits_image_check(&self, task: &Task) -> bool {
        stored_check(task).is_none() && !is_final(task) && self.needs_image_check(task)
    }

    /// Plans the lookups for the service's tasks. A lookup that failed is repeated for as long as
    /// the task is monitored, in case the registry was down only briefly.
    pub(super) fn plan_image_lookups(&self, now: OffsetDateTime, plan: &mut VersionPlan) {
        for task in self.state.tasks_of_service(&self.service.id) {
            let has_failed = stored_check(task).is_some();
            let is_monitored = |object| super::monitoring_left(self.state, task, object, now);
            if image_check_millis(task).is_none()
                && self.needs_image_check(task)
                && (!has_failed || objects_of(task).any(|it| is_monitored(it).is_some()))
                && let Some(container) = container_of(task)
            {
                let node = self.state.node(&task.node_id);
                let platform = node.and_then(|it| it.description.as_ref()?.platform.clone());
                let platform: Platform = platform.unwrap_or_default();
                plan.lookups.push(ImageLookup {
                    image: ServiceImage {
                        service_id: self.service.id.clone(),
                        image: container.image.clone(),
                        architecture: architecture(&platform.architecture).to_owned(),
                        os: platform.os,
                    },
                    task_id: task.id.clone(),
                    declared: container.healthcheck.clone().unwrap_or_default(),
                    has_failed,
                });
            }
        }
    }

    /// Returns true if a safe rollout watches a task, and only its image can tell for how long.
    fn needs_image_check(&self, task: &Task) -> bool {
        let is_watched = |(kind, id)| {
            let history = self.state.history(kind, id)?;
            let version = history.version(wanted_version(task, id))?;
            let has_changed = last_received_change(self.state, task, id)
                .is_some_and(|it| it.previous != version.number);
            Some(
                version.rollout() != Rollout::Immediate
                    && !self.overrides("monitor", version)
                    && (self.is_on_trial(history, version) || has_changed),
            )
        };
        let depends_on_image = |container: &ContainerSpec| {
            let is_complete = container.healthcheck.as_ref().is_some_and(|it| {
                it.test.first().is_some_and(|it| it == "NONE")
                    || it.retries > 0
                        && [it.interval, it.timeout]
                            .iter()
                            .flatten()
                            .filter(|it| is_set(it))
                            .count()
                            == 2
            });
            !is_complete && !is_host_image(&container.image)
        };
        objects_of(task).any(|it| is_watched(it) == Some(true))
            && observed_state(task) >= TaskState::Assigned
            && container_of(task).is_some_and(depends_on_image)
            && self.state.node(&task.node_id).is_some_and(|node| {
                !has_plugin(node, PLUGIN_TYPE, PLUGIN_VERSIONS)
                    || reported_feature_level(node) < Some(SAFE_SECRETS_LEVEL)
            })
    }
}
