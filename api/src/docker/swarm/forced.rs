//! Merges the settings from `swarm init --force-new-cluster` into the existing cluster.

use waxseal_ca::authority::rotation::RequestedCa;
use waxseal_cluster::{
    Refusal,
    objects::{
        Actor, Availability, Cluster as ClusterObject, ClusterSpec, ExternalCa, UpdateNode,
        command::Op,
    },
    trust::unlock_key,
    validate_cluster_spec, version_of,
};

use super::{
    ca::parse_requested_ca,
    overlay,
    update::{Rotate, with_settings},
};
use crate::{
    cluster::{ClusterError, InitRequest, dry_run},
    http::{error::ApiError, state::ApiState},
    json::swarm::{InitBody, Spec},
};

/// Maximum attempts to update the cluster object, which the new leader also modifies.
const MAX_ATTEMPTS: usize = 10;

pub(super) struct ForcedSettings {
    spec: Spec,
    external_cas: Vec<ExternalCa>,
    availability: Option<Availability>,
}

impl ForcedSettings {
    /// Validates the request against the existing cluster before anything is changed.
    pub(super) fn new(
        mut body: InitBody,
        request: &InitRequest,
        cluster: &ClusterObject,
    ) -> Result<ForcedSettings, ApiError> {
        overlay::check_unchanged(&body, cluster)?;
        // A missing --autolock looks the same as --autolock=false. Both leave autolock unchanged,
        // so that a recovery never decrypts a manager's keys by accident.
        body.spec.encryption_config.auto_lock_managers = request.auto_lock_managers;
        let settings = ForcedSettings {
            spec: body.spec,
            external_cas: request.spec.ca_config().external_cas.clone(),
            availability: (!body.availability.is_empty()).then_some(request.availability),
        };
        settings.merged(cluster)?;
        if unlock_key::is_on(cluster) && !request.auto_lock_managers {
            // The response has no field for a warning that the Docker CLI would print.
            tracing::warn!(
                "autolock stays on, because --force-new-cluster never turns it off; to turn it \
                 off, run `docker swarm update --autolock=false`"
            );
        }
        Ok(settings)
    }

    /// Applies the settings once this node is the cluster's only manager and leader.
    pub(super) async fn apply(
        &self,
        api: &ApiState,
        actor: &Actor,
        node_id: &str,
    ) -> Result<(), ApiError> {
        let applying = async {
            self.update_cluster(api, actor).await?;
            self.update_node(api, actor, node_id).await
        };
        applying.await.map_err(|error| {
            ApiError::internal(format!(
                "this node is now the only manager, but applying the requested settings failed: \
                 {}; set them with `docker swarm update` and `docker node update`",
                error.message
            ))
        })
    }

    /// Applies the settings in a dry run. This needs no leader, because the real request elects one.
    pub(super) async fn rehearse(&self, api: &ApiState, actor: &Actor) -> Result<(), ApiError> {
        dry_run::copy_own_state(&*api.store);
        self.update_cluster(api, actor).await?;
        self.update_node(api, actor, &api.node.local().node_id)
            .await
    }

    /// Returns the new settings and the requested root, or `None` if nothing changes.
    fn merged(
        &self,
        cluster: &ClusterObject,
    ) -> Result<Option<(ClusterSpec, RequestedCa)>, ApiError> {
        let old = cluster.spec();
        let mut spec = self.spec.clone().merged_into(old.clone());
        for added in &self.external_cas {
            let known = &mut spec.ca_config.get_or_insert_default().external_cas;
            known.retain(|ca| ca.url != added.url);
            known.push(added.clone());
        }
        let ca = &self.spec.ca_config;
        if spec == *old && ca.signing_ca_cert.is_empty() {
            return Ok(None);
        }
        validate_cluster_spec(&spec)?;
        let forced = spec.ca_config().force_rotate;
        Ok(Some((
            spec,
            parse_requested_ca(&ca.signing_ca_cert, &ca.signing_ca_key, forced)?,
        )))
    }

    async fn update_cluster(&self, api: &ApiState, actor: &Actor) -> Result<(), ApiError> {
        for _ in 0..MAX_ATTEMPTS {
            let old = api.cluster_object().await?;
            let Some((spec, root)) = self.merged(&old)? else {
                return Ok(());
            };
            let new = with_settings(api, &old, spec, &root, Rotate::default()).await?;
            let version = version_of(old.meta.as_ref());
            match api
                .update_cluster_untracked(actor.clone(), new, version)
                .await
            {
                Err(ClusterError::Refused(Refusal::Stale)) => {}
                outcome => return Ok(outcome.map(drop)?),
            }
        }
        Err(Refusal::Stale.into())
    }

    async fn update_node(
        &self,
        api: &ApiState,
        actor: &Actor,
        node_id: &str,
    ) -> Result<(), ApiError> {
        let Some(availability) = self.availability else {
            return Ok(());
        };
        let id = node_id.to_owned();
        let spec = api.read(move |state| state.node(&id)?.spec.clone()).await?;
        let mut spec = spec.ok_or_else(|| ApiError::not_found("node", node_id))?;
        spec.set_availability(availability);
        let update = UpdateNode {
            node_id: node_id.to_owned(),
            spec: Some(spec),
            ..UpdateNode::default()
        };
        api.propose(actor.clone(), Op::UpdateNode(update))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::testing::{Client, FakeCluster};

    /// Returns the Docker CLI's request with `fields` added.
    fn forced(fields: Value) -> Value {
        let mut body = json!({
            "ListenAddr": "0.0.0.0:2377",
            "ForceNewCluster": true,
            "DefaultAddrPool": [],
            "SubnetSize": 24,
        });
        let Value::Object(fields) = fields else {
            panic!("not an object");
        };
        body.as_object_mut().unwrap().extend(fields);
        body
    }

    #[tokio::test]
    async fn named_settings_apply_and_the_others_stay() {
        let cluster = FakeCluster::manager().await;
        let client = Client::of(&cluster);
        let first = forced(json!({
            "AutoLockManagers": true,
            "Availability": "drain",
            "Spec": {
                "Labels": {"site": "a"},
                "Orchestration": {"TaskHistoryRetentionLimit": 0},
            },
        }));
        let id = client.post("/swarm/init", &first).await.json();
        let key = client.get("/swarm/unlockkey").await.json();
        assert!(key["UnlockKey"].as_str().unwrap().starts_with("SWMKEY-1-"));
        let second =
            forced(json!({"Spec": {"Dispatcher": {"HeartbeatPeriod": 7_000_000_000_i64}}}));
        assert_eq!(client.post("/swarm/init", &second).await.json(), id);
        let spec = &client.get("/swarm").await.json()["Spec"];
        assert_eq!(spec["Dispatcher"]["HeartbeatPeriod"], 7_000_000_000_i64);
        assert_eq!(spec["Orchestration"]["TaskHistoryRetentionLimit"], 0);
        assert_eq!(spec["Labels"], json!({"site": "a"}));
        assert_eq!(spec["EncryptionConfig"]["AutoLockManagers"], true);
        assert_eq!(client.get("/swarm/unlockkey").await.json(), key);
        let node = client
            .get(&format!("/nodes/{}", id.as_str().unwrap()))
            .await;
        assert_eq!(node.json()["Spec"]["Availability"], "drain");
    }

    #[tokio::test]
    async fn network_settings_that_would_be_ignored_are_rejected() {
        let cluster = FakeCluster::inactive();
        let client = Client::of(&cluster);
        let own = forced(json!({"DefaultAddrPool": ["10.20.0.0/16"], "SubnetSize": 26}));
        for accepted in [&own, &own, &forced(json!({"DataPathPort": 4789}))] {
            assert_eq!(client.post("/swarm/init", accepted).await.status, 200);
        }
        for (fields, flag) in [
            (
                json!({"DefaultAddrPool": ["10.30.0.0/16"]}),
                "--default-addr-pool,",
            ),
            (json!({"SubnetSize": 25}), "--default-addr-pool-mask-length"),
            (json!({"DataPathPort": 5000}), "--data-path-port"),
        ] {
            let response = client.post("/swarm/init", &forced(fields)).await;
            assert_eq!(response.status, 400);
            assert!(response.message().contains(flag), "{}", response.message());
        }
    }

    #[tokio::test]
    async fn a_new_cluster_accepts_a_task_history_of_zero() {
        let client = Client::of(&FakeCluster::inactive());
        let spec = json!({"Orchestration": {"TaskHistoryRetentionLimit": 0}});
        let body = json!({"ListenAddr": "0.0.0.0:2377", "Spec": spec});
        assert_eq!(client.post("/swarm/init", &body).await.status, 200);
        let shown = client.get("/swarm").await.json();
        assert_eq!(shown["Spec"]["Orchestration"], spec["Orchestration"]);
    }
}
