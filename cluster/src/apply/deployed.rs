//! Ties each of a service's specs to the versions of its stack's files that it was deployed with.
//! `crate::versions::choice` reads these records.

use crate::{
    PayloadId, State,
    objects::{ObjectVersion, Service, ServiceSpec, references::payloads_of},
    state::meta::Stamp,
    versions::deployed_version,
};

impl State {
    /// Keeps the services of an object's stack from getting the version that a deploy is about to
    /// create. Their `meta` stays the same, because the deploy has yet to update them.
    pub(super) fn keep_deployed_versions(&mut self, object: PayloadId<'_>) {
        let history = self.full_history(object);
        let Some(history) = history.filter(|_| self.enforces_versions()) else {
            return;
        };
        let services = self.distinct_services_using(object);
        let services = services.filter(|service| self.versions().is_in_stack(service, object));
        for mut service in services.cloned().collect::<Vec<_>>() {
            for deployed in [&mut service.deployed, &mut service.previous_deployed] {
                if deployed_version(deployed, object.id).is_none() {
                    deployed.push(ObjectVersion {
                        object_id: object.id.to_owned(),
                        version: history.last,
                    });
                }
            }
            self.set_service(&service.id.clone(), Some(service));
        }
    }

    /// Gives a service's new spec the files that were deployed since its last update. The spec
    /// keeps its other versions, so that scaling a service doesn't undo the service's rollback.
    pub(super) fn adopt_deployed_versions(&self, service: &mut Service, stamp: &Stamp) {
        if !self.enforces_versions() {
            return;
        }
        // A deploy keeps this counter, so only `docker service update --force` changes it.
        let forced = |spec: &Option<ServiceSpec>| spec.as_ref().map(|it| it.task().force_update);
        if forced(&service.spec) > forced(&service.previous_spec) {
            return service.previous_deployed.clone_from(&service.deployed);
        }
        let is_kept = |entry: &&ObjectVersion| {
            let mut objects = payloads_of(service.spec().task());
            let object = objects.find(|object| object.id == entry.object_id);
            let object = object.filter(|object| self.versions().is_in_stack(service, *object));
            (object.and_then(|object| self.history(object)))
                .is_some_and(|history| history.supplied_in < service.deployed_in)
        };
        let kept = service.deployed.iter().filter(is_kept).cloned().collect();
        service.previous_deployed = std::mem::replace(&mut service.deployed, kept);
        service.deployed_in = stamp.version;
    }

    /// Restores the versions of the spec that a service has just been rolled back to.
    pub(super) fn restore_deployed_versions(&self, service: &mut Service, stamp: &Stamp) {
        std::mem::swap(&mut service.deployed, &mut service.previous_deployed);
        if service.previous_spec.is_none() {
            // An automatic rollback can interrupt a deploy, whose files must still be adopted.
            service.previous_deployed.clear();
        } else if self.enforces_versions() {
            service.deployed_in = stamp.version;
        }
    }
}
