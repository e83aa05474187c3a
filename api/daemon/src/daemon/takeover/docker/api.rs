//! Reads a stock swarm through the API of this host's Docker Engine.

use std::{collections::BTreeMap, time::Duration};

use http::Method;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;
use waxseal_api_types::{
    Base64,
    docker::{Node, NodeRole, NodeState, SwarmSummary, UnlockKeyResponse},
};
use waxseal_autolock::UnlockKey;
use waxseal_engine::{DockerSocket, EngineInfo, Gate};
use waxseal_takeover::OFFER_PREFIX;

use crate::error::AnyError;

/// A manager without a leader doesn't respond for 20 s, and a busy one takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The label that identifies offers among the swarm's configs.
const OFFER_LABEL: &str = "waxseal.takeover";

/// The API of this host's Docker Engine.
pub(crate) struct StockApi(DockerSocket);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    spec: ConfigSpec,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ConfigSpec {
    name: String,
    data: Base64,
}

async fn limited<T, E: Into<AnyError>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, AnyError> {
    match tokio::time::timeout(TIMEOUT, call).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err("this host's Docker Engine didn't respond; check `docker node ls`".into()),
    }
}

impl StockApi {
    pub(crate) fn new(gate: &Gate) -> StockApi {
        StockApi(DockerSocket::new(gate.socket()))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AnyError> {
        limited(self.0.get(path)).await
    }

    pub(crate) async fn info(&self) -> Result<EngineInfo, AnyError> {
        limited(self.0.info()).await
    }

    pub(crate) async fn nodes(&self) -> Result<Vec<Node>, AnyError> {
        self.get("/nodes").await
    }

    /// Returns the swarm's roots in PEM format.
    pub(crate) async fn roots(&self) -> Result<String, AnyError> {
        Ok(self
            .get::<SwarmSummary>("/swarm")
            .await?
            .tls_info
            .trust_root)
    }

    pub(crate) async fn created_at(&self) -> Result<String, AnyError> {
        Ok(self.get::<SwarmSummary>("/swarm").await?.created_at.0)
    }

    /// Returns the unlock key, or `None` if autolock is off.
    pub(crate) async fn unlock_key(&self) -> Result<Option<UnlockKey>, AnyError> {
        let body: UnlockKeyResponse = self.get("/swarm/unlockkey").await?;
        let text = Some(&body.unlock_key.0).filter(|text| !text.is_empty());
        Ok(text.map(|text| UnlockKey::parse(text)).transpose()?)
    }

    /// Returns the encoded offers by node ID.
    pub(crate) async fn offers(&self) -> Result<BTreeMap<String, Vec<u8>>, AnyError> {
        let path = format!("/configs?filters=%7B%22label%22:%5B%22{OFFER_LABEL}%22%5D%7D");
        let configs: Vec<Config> = self.get(&path).await?;
        let offers = configs.into_iter().filter_map(|Config { spec }| {
            let node_id = spec.name.strip_prefix(OFFER_PREFIX)?;
            Some((node_id.to_owned(), spec.data.0.to_vec()))
        });
        Ok(offers.collect())
    }

    pub(crate) async fn publish_offer(&self, node_id: &str, offer: &[u8]) -> Result<(), AnyError> {
        let config = json!({
            "Name": format!("{OFFER_PREFIX}{node_id}"),
            "Labels": { OFFER_LABEL: node_id },
            "Data": Base64(offer.to_vec().into()),
        });
        let body = config.to_string().into();
        limited(self.0.call(Method::POST, "/configs/create", body)).await?;
        Ok(())
    }

    /// Demotes and removes a manager, unless it was already removed. This fails until Docker has
    /// completed the demotion.
    pub(crate) async fn remove_manager(&self, node_id: &str) -> Result<(), AnyError> {
        let Some(mut node) = self.nodes().await?.into_iter().find(|it| it.id == node_id) else {
            return Ok(());
        };
        if node.is_reachable() && node.status.state == NodeState::Ready {
            return Err(format!("node {node_id} isn't lost: Docker reports it as ready").into());
        }
        if node.spec.role == NodeRole::Manager && node.manager_status.is_some() {
            node.spec.role = NodeRole::Worker;
            let path = format!("/nodes/{node_id}/update?version={}", node.version.index);
            let spec = serde_json::to_vec(&node.spec)?;
            limited(self.0.call(Method::POST, &path, spec.into())).await?;
        }
        let path = format!("/nodes/{node_id}?force=true");
        limited(self.0.call(Method::DELETE, &path, Default::default())).await?;
        Ok(())
    }

    /// Makes the engine leave its swarm, which stops its tasks and erases its `swarm` directory.
    pub(crate) async fn leave(&self) -> Result<(), AnyError> {
        Ok(self.0.leave().await?)
    }

    /// Removes a node's offer if it has one. After that, no host can take over the swarm.
    pub(crate) async fn withdraw_offer(&self, node_id: &str) -> Result<(), AnyError> {
        if self.offers().await?.contains_key(node_id) {
            let path = format!("/configs/{OFFER_PREFIX}{node_id}");
            limited(self.0.call(Method::DELETE, &path, Default::default())).await?;
        }
        Ok(())
    }
}
