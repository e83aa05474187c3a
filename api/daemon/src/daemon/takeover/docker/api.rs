//! Reads a stock swarm through the API of this host's Docker Engine.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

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

/// Serializes changes to this host's offer.
#[derive(Default)]
pub(crate) struct OfferLock(Arc<tokio::sync::Mutex<()>>);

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

    /// Replaces a node's offer, or withdraws it if `offer` is `None`. Without the offer, no host
    /// can take over the swarm.
    ///
    /// Docker carries out a request even if its client is gone. The change therefore continues if
    /// this future is dropped, and the next change waits for it.
    pub(crate) async fn set_offer(
        &self,
        lock: &OfferLock,
        node_id: &str,
        offer: Option<Vec<u8>>,
    ) -> Result<(), AnyError> {
        let turn = Arc::clone(&lock.0).lock_owned().await;
        let (api, node_id) = (StockApi(self.0.clone()), node_id.to_owned());
        let change = async move {
            let (_turn, name) = (turn, format!("{OFFER_PREFIX}{node_id}"));
            if api.offers().await?.contains_key(&node_id) {
                let path = format!("/configs/{name}");
                limited(api.0.call(Method::DELETE, &path, Default::default())).await?;
            }
            if let Some(offer) = offer {
                let config = json!({
                    "Name": name,
                    "Labels": { OFFER_LABEL: node_id },
                    "Data": Base64(offer.into()),
                });
                let body = config.to_string().into();
                // Wait longer than `TIMEOUT`, because Docker can store the offer after an election.
                api.0.call(Method::POST, "/configs/create", body).await?;
            }
            Ok(())
        };
        tokio::spawn(change).await?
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
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::{
        io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
        net::{UnixListener, UnixStream},
        sync::Notify,
    };

    use super::*;

    /// An engine that stores a new config only when the test allows it.
    #[derive(Default)]
    struct SlowEngine {
        has_offer: Mutex<bool>,
        received: Notify,
        may_store: Notify,
        stored: Notify,
    }

    impl SlowEngine {
        async fn serve(self: Arc<Self>, stream: UnixStream) {
            let (mut stream, mut request) = (BufReader::new(stream), String::new());
            stream.read_line(&mut request).await.unwrap();
            match request.split(' ').next() {
                Some("POST") => {
                    self.received.notify_one();
                    self.may_store.notified().await;
                    *self.has_offer.lock() = true;
                    self.stored.notify_one();
                }
                Some("DELETE") => *self.has_offer.lock() = false,
                _ => {}
            }
            let offer = json!({"Spec": {"Name": format!("{OFFER_PREFIX}node")}});
            let body = json!(Vec::from_iter(self.has_offer.lock().then_some(offer))).to_string();
            let length = body.len();
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
            // The client may be gone.
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        }
    }

    #[tokio::test]
    async fn an_offer_that_docker_is_still_storing_is_withdrawn() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docker.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let engine = Arc::new(SlowEngine::default());
        let server = Arc::clone(&engine);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&server).serve(stream));
            }
        });
        let (api, lock) = (StockApi(DockerSocket::new(&path)), OfferLock::default());
        tokio::select! {
            result = api.set_offer(&lock, "node", Some(vec![1])) => panic!("{result:?}"),
            () = engine.received.notified() => {}
        }
        let (withdrawn, ()) = tokio::join!(api.set_offer(&lock, "node", None), async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            engine.may_store.notify_one();
            engine.stored.notified().await;
        });
        withdrawn.unwrap();
        assert!(!*engine.has_offer.lock());
    }
}
