//! The steps of `waxseal demo --engine`, which runs a container on this host's Docker Engine.

use serde_json::Value;
use waxseal_client::{Client, filters, segment};

use super::{
    cluster, identity, keys,
    node::{DemoCluster, free_address},
    secret::{self, IMAGE_HINT, SERVICE_NAME, Workload},
    step_log::{Outcome, StepLog, poll_until},
};
use crate::failure::Failure;

pub(super) async fn run(
    demo: &mut DemoCluster,
    log: &mut StepLog,
    image: &str,
) -> Result<(), Failure> {
    let client = &demo.manager.client();
    let title = "Start a daemon in front of Docker Engine";
    cluster::start(log, title, &mut demo.manager).await?;
    let command = format!("docker image inspect {image} || docker pull {image}");
    let work = ensure_image(client, image);
    log.step("Use the engine through the daemon's socket", &command, work)
        .await?;
    let unlock_key = cluster::init(log, client, &free_address()?).await?;
    let work = wait_for_engine(client);
    log.step("Wait for the engine to join", "docker node ls", work)
        .await?;
    let constraint = "node.role==manager";
    let reader = secret::deliver(log, &demo.manager, &Workload { image, constraint }).await?;
    let work = find_container(client);
    log.step("Find the container on the same socket", "docker ps", work)
        .await?;
    identity::show(log, &demo.manager, &reader).await?;
    keys::protect(log, &mut demo.manager, &reader, &unlock_key).await?;
    reader.remove(log, client).await?;
    let work = leave(client);
    log.step("Leave the cluster", "docker swarm leave --force", work)
        .await?;
    let title = "Stop the daemon; the engine keeps running";
    log.step(title, "kill %1", cluster::stop(demo)).await
}

async fn ensure_image(client: &Client, image: &str) -> Result<Outcome<()>, Failure> {
    let path = format!("/images/{}/json", segment(image));
    if client.get::<Value>(&path).await.is_ok() {
        return Ok(Outcome::line("the engine already has the image"));
    }
    let pull = format!("fromImage={}&tag=latest", segment(image));
    // The engine responds with 200 even if the pull fails, so check for the image afterward.
    let pulled = client.pull_image().query(&pull).await;
    let found = pulled.and(client.get::<Value>(&path).await);
    found.map_err(|error| Failure::from(error).hint(IMAGE_HINT))?;
    Ok(Outcome::line("the engine pulled the image"))
}

async fn wait_for_engine(client: &Client) -> Result<Outcome<()>, Failure> {
    poll_until("the engine to join", async || {
        let engine = client.status().await?.engine.unwrap_or_default();
        if !engine.connected {
            let problem = engine.problem.as_deref().unwrap_or("it hasn't connected");
            return Ok(Err(problem.to_owned()));
        }
        let version = engine.version.unwrap_or_default();
        Ok(Ok(Outcome::line(format!("Docker Engine {version} joined"))))
    })
    .await
}

async fn find_container(client: &Client) -> Result<Outcome<()>, Failure> {
    let label = format!("com.docker.swarm.service.name={SERVICE_NAME}");
    let path = format!("/containers/json?{}", filters(&[("label", &[&label])]));
    let containers: Value = client.get(&path).await?;
    let name = containers[0]["Names"][0].as_str();
    let name = name.ok_or_else(|| Failure::refused("the service has no container"))?;
    Ok(Outcome::line(name.trim_start_matches('/')))
}

async fn leave(client: &Client) -> Result<Outcome<()>, Failure> {
    cluster::leave(client).await?;
    // The engine leaves shortly after the node does.
    poll_until("the engine to leave", async || {
        let engine = client.status().await?.engine.unwrap_or_default();
        if engine.version.is_none() {
            return Ok(Ok(Outcome::line("the node and its engine have left")));
        }
        Ok(Err("it is still in the swarm".to_owned()))
    })
    .await
}
