//! The steps of `waxseal demo --engine`: one node and one socket, with this host's Docker Engine.

use serde_json::Value;
use waxseal_client::{Client, filters, segment};

use super::{
    DemoCluster,
    member::free_address,
    step_log::{Outcome, StepLog},
    steps::{self, Workload, poll_until},
};
use crate::{
    commands::{status, swarm},
    failure::Failure,
};

/// Label of the containers of a service.
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

pub(super) async fn all(
    demo: &mut DemoCluster,
    log: &mut StepLog,
    image: &str,
) -> Result<(), Failure> {
    let manager = demo.manager.client();
    let command = demo.manager.command();
    log.step(
        "start a daemon in front of the Docker Engine",
        &command,
        steps::start(&mut demo.manager),
    )
    .await?;
    let command = format!("docker image inspect {image} || docker pull {image}");
    log.step(
        "use the engine through the daemon's socket",
        &command,
        has_image(&manager, image),
    )
    .await?;
    let address = free_address()?;
    let command = format!("docker swarm init --autolock --advertise-addr {address}");
    let unlock_key = log
        .step(
            "create a cluster with autolock",
            &command,
            steps::init(&manager, &address),
        )
        .await?;
    log.step(
        "wait for the engine, which joins by itself",
        "docker node ls",
        engine_connected(&manager),
    )
    .await?;
    let workload = Workload {
        image,
        constraint: "node.role==manager",
    };
    let made = steps::secret_and_task(log, &manager, unlock_key, &workload).await?;
    log.step(
        "see its container on the same socket",
        "docker ps",
        container_runs(&manager),
    )
    .await?;
    steps::lock(demo, log, &manager, &made).await?;
    log.step(
        "remove the service and the secret",
        "docker service rm … && docker secret rm …",
        steps::remove(&manager, &made),
    )
    .await?;
    log.step(
        "leave the cluster, the engine too",
        "docker swarm leave --force",
        leave(&manager),
    )
    .await?;
    log.step("stop the daemon; the engine runs on", "kill %1", stop(demo))
        .await
}

async fn has_image(client: &Client, image: &str) -> Result<Outcome<()>, Failure> {
    let path = format!("/images/{}/json", segment(image));
    if client.get::<Value>(&path).await.is_ok() {
        return Ok(Outcome::new((), ["the engine has it".to_owned()]));
    }
    let pull = format!("/images/create?fromImage={}&tag=latest", segment(image));
    // The engine answers 200 even if the pull fails, so the image is looked for.
    let pulled = client.post_empty(&pull).await;
    let found = client.get::<Value>(&path).await;
    pulled.and(found).map_err(|error| {
        Failure::from(error).hint("name an image with sh that the engine has: --image IMAGE")
    })?;
    Ok(Outcome::new((), ["the engine has pulled it".to_owned()]))
}

async fn engine_connected(client: &Client) -> Result<Outcome<()>, Failure> {
    poll_until("the engine to join", async || {
        let status: Value = client.get("/waxseal/v1/status").await?;
        let engine = &status["engine"];
        Ok(match engine["connected"].as_bool() {
            Some(true) => {
                let version = engine["version"].as_str().unwrap_or_default();
                let told = format!("one node, with Docker Engine {version}");
                Ok(Outcome::new((), [told]))
            }
            _ => Err(engine["problem"]
                .as_str()
                .unwrap_or("no session yet")
                .to_owned()),
        })
    })
    .await
}

async fn container_runs(client: &Client) -> Result<Outcome<()>, Failure> {
    let label = format!("{SERVICE_LABEL}={}", steps::SERVICE_NAME);
    let path = format!("/containers/json?{}", filters(&[("label", &[&label])]));
    let containers: Vec<Value> = client.get(&path).await?;
    match containers.first().and_then(|one| one["Names"][0].as_str()) {
        Some(name) => Ok(Outcome::new(
            (),
            [format!("container {}", name.trim_start_matches('/'))],
        )),
        None => Err(Failure::refused(
            "the engine shows no container of the service",
        )),
    }
}

async fn leave(client: &Client) -> Result<Outcome<()>, Failure> {
    swarm::leave(client, true).await?;
    let state = status::state(client).await?;
    if state != "inactive" {
        return Err(Failure::refused(format!(
            "after it left, the node is {state}"
        )));
    }
    // Only the engine knows when it has left too.
    poll_until("the engine to leave", async || {
        let status: Value = client.get("/waxseal/v1/status").await?;
        Ok(match status["engine"]["version"].is_null() {
            true => Ok(Outcome::new((), ["both are in no cluster".to_owned()])),
            false => Err("it is still in the swarm".to_owned()),
        })
    })
    .await
}

async fn stop(demo: &mut DemoCluster) -> Result<Outcome<()>, Failure> {
    demo.manager.stop().await?;
    demo.leftovers.none()?;
    Ok(Outcome::new(
        (),
        ["nothing is left; the directory is deleted now".to_owned()],
    ))
}
