//! The steps that show how the cluster protects its keys: root rotation, backups, and autolock.

use waxseal_api_types::docker::{LocalNodeState, NodeState};
use waxseal_client::{Client, PayloadKind};

use super::{
    node::DemoNode,
    secret::{Reader, SECRET_NAME, SERVICE_NAME},
    step_log::{Outcome, StepLog, poll_until},
};
use crate::{
    commands::{status, unlock},
    failure::{Exit, Failure},
};

/// A well-formed key of 32 zero bytes.
const WRONG_KEY: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Rotates the root, verifies a backup, and then restarts and unlocks the manager.
pub(super) async fn protect(
    log: &mut StepLog,
    manager: &mut DemoNode,
    reader: &Reader,
    unlock_key: &str,
) -> Result<(), Failure> {
    let client = &manager.client();
    let work = rotate_root(manager, reader);
    log.step("Rotate the root certificate", "waxseal ca rotate", work)
        .await?;

    let command = "waxseal backup create FILE && waxseal backup verify FILE";
    let work = async {
        let file = manager.dir().join("demo.backup").display().to_string();
        manager.run(&["backup", "create", &file], b"").await?;
        let args = ["backup", "verify", "--unlock-key-file=/dev/stdin", &file];
        let lines = manager.run(&args, unlock_key.as_bytes()).await?;
        Ok(Outcome::new((), lines))
    };
    log.step("Create an encrypted backup and verify it", command, work)
        .await?;

    let work = restart(manager);
    log.step("Restart the manager", "systemctl restart waxseal", work)
        .await?;
    let work = list_while_locked(client);
    log.step("Try to list its secrets", "docker secret ls", work)
        .await?;
    let work = try_wrong_key(client);
    log.step("Try the wrong unlock key", "docker swarm unlock", work)
        .await?;
    let work = unlock_manager(client, unlock_key);
    log.step("Unlock it with the right key", "docker swarm unlock", work)
        .await?;
    let command = format!("docker secret ls && docker service ps {SERVICE_NAME}");
    let work = check_unchanged(client, reader);
    log.step("Check that nothing was lost", &command, work)
        .await
}

async fn rotate_root(manager: &DemoNode, reader: &Reader) -> Result<Outcome<()>, Failure> {
    let client = &manager.client();
    let old = client.root_status().await?.root_digest;
    manager.run(&["ca", "rotate"], b"").await?;
    let new = client.root_status().await?.root_digest;
    if new == old {
        return Err(Failure::refused("the root certificate didn't change"));
    }
    let lines = [
        format!("old root: {old}"),
        format!("new root: {new}"),
        reader.ensure_running(client).await?,
    ];
    Ok(Outcome::new((), lines))
}

async fn restart(manager: &mut DemoNode) -> Result<Outcome<()>, Failure> {
    manager.stop().await?;
    let pid = manager.start().await?;
    let client = manager.client();
    poll_until("the manager to be locked", async || {
        Ok(match status::state(&client).await? {
            LocalNodeState::Locked => Ok(Outcome::line(format!("process {pid} is locked"))),
            state => Err(format!("it is {state}")),
        })
    })
    .await
}

async fn list_while_locked(client: &Client) -> Result<Outcome<()>, Failure> {
    let result = client.secrets().await;
    match result.map_err(Failure::from) {
        Err(failure) if failure.exit == Exit::Locked => Ok(rejected(&failure)),
        Err(failure) => Err(failure),
        Ok(_) => Err(Failure::refused("the locked manager listed its secrets")),
    }
}

async fn try_wrong_key(client: &Client) -> Result<Outcome<()>, Failure> {
    let result = unlock::with_key(client, WRONG_KEY).await;
    match (result, status::state(client).await?) {
        (Err(failure), LocalNodeState::Locked) if failure.exit == Exit::Refused => {
            Ok(rejected(&failure))
        }
        (Err(failure), LocalNodeState::Locked) => Err(failure),
        _ => Err(Failure::refused("the manager accepted the wrong key")),
    }
}

fn rejected(failure: &Failure) -> Outcome<()> {
    Outcome::line(format!("rejected: {}", failure.message))
}

async fn unlock_manager(client: &Client, key: &str) -> Result<Outcome<()>, Failure> {
    unlock::with_key(client, key).await?;
    poll_until("the manager to respond", async || {
        Ok(match client.secrets().await {
            Ok(_) => Ok(Outcome::line("unlocked")),
            Err(error) => Err(error.to_string()),
        })
    })
    .await
}

async fn check_unchanged(client: &Client, reader: &Reader) -> Result<Outcome<()>, Failure> {
    let secret = client.payload(PayloadKind::Secret, SECRET_NAME).await?;
    if secret.id != reader.secret_id {
        return Err(Failure::refused("the secret's ID changed"));
    }
    poll_until("all nodes to reconnect", async || {
        let nodes = client.nodes().await?;
        let waiting = nodes
            .iter()
            .find(|node| node.status.state != NodeState::Ready);
        Ok(waiting.map_or(Ok(()), |node| Err(format!("{} is not ready", node.id))))
    })
    .await?;
    let exists = format!("secret {} still exists", secret.id);
    let lines = [exists, reader.ensure_running(client).await?];
    Ok(Outcome::new((), lines))
}
