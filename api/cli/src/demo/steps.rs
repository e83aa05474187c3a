//! The steps, in order.

use std::{fmt::Write as _, future::Future, time::Duration};

use http_body_util::BodyExt;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};
use waxseal_client::{Client, filters, segment};
use waxseal_cluster::counted;
use zeroize::Zeroizing;

use super::{
    DemoCluster,
    check::namespace_hint,
    leftovers::is_alive,
    member::{Member, free_address},
    step_log::{Outcome, StepLog},
};
use crate::{
    commands::{
        secret::{self, SECRET},
        service::{self, reference::Reference, tasks::Task},
        status, swarm, unlock,
    },
    failure::{Exit, Failure},
    objects::{Named, Node},
};

const SECRET_NAME: &str = "demo_password";
pub(super) const SERVICE_NAME: &str = "reader";
/// A well-formed key that opens nothing: 32 zero bytes.
const WRONG_KEY: &str = "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
/// Last line of the task's report.
const LAST_LINE: &str = "that is all";
/// Timeout for an expected change; a step ends after 30 s in any case.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the service runs.
pub(super) struct Workload<'a> {
    /// `host` for a native task.
    pub(super) image: &'a str,
    pub(super) constraint: &'a str,
}

const NATIVE: Workload<'static> = Workload {
    image: service::HOST_IMAGE,
    constraint: "node.role==worker",
};

impl Workload<'_> {
    fn is_native(&self) -> bool {
        self.image == service::HOST_IMAGE
    }
}

/// The script of the service's task: it prints facts about the secret, but not the secret. In a
/// container the directory of the secrets belongs to the image.
fn script(workload: &Workload<'_>) -> String {
    let new_file = match workload.is_native() {
        true => " || (echo x >/run/secrets/new) 2>/dev/null",
        false => "",
    };
    format!(
        "f=/run/secrets/{SECRET_NAME}; \
         echo \"sha256 $(sha256sum <$f | cut -c1-64)\"; \
         while read -r _ point kind options _; do \
         case $point in /run/secrets*) echo \"mount $point $kind $options\";; esac; \
         done </proc/self/mounts; \
         if (echo x >$f) 2>/dev/null{new_file}; \
         then echo 'write allowed'; else echo 'write refused'; fi; \
         echo '{LAST_LINE}'; \
         exec sleep 86400"
    )
}

/// Objects that later steps need.
pub(super) struct Made {
    unlock_key: Zeroizing<String>,
    secret_id: String,
    service_id: String,
    task_id: String,
    pid: i64,
}

pub(super) async fn all(
    demo: &mut DemoCluster,
    log: &mut StepLog,
    keep: bool,
) -> Result<(), Failure> {
    let manager = demo.manager.client();
    let unlock_key = cluster(demo, log, &manager).await?;
    let made = secret_and_task(log, &manager, unlock_key, &NATIVE).await?;
    lock(demo, log, &manager, &made).await?;
    match keep {
        true => Ok(()),
        false => end(demo, log, &manager, &made).await,
    }
}

/// Steps 1 to 5: a manager, a worker, a cluster of both.
async fn cluster(
    demo: &mut DemoCluster,
    log: &mut StepLog,
    manager: &Client,
) -> Result<Zeroizing<String>, Failure> {
    let command = demo.manager.command();
    log.step(
        "start a daemon, the manager to be",
        &command,
        start(&mut demo.manager),
    )
    .await?;
    let address = free_address()?;
    let command = format!("docker swarm init --autolock --advertise-addr {address}");
    let unlock_key = log
        .step(
            "create a cluster with autolock",
            &command,
            init(manager, &address),
        )
        .await?;
    let command = demo.worker.command();
    log.step(
        "start a daemon, the worker to be",
        &command,
        start(&mut demo.worker),
    )
    .await?;
    let worker = demo.worker.client();
    let command = format!("docker swarm join --token SWMTKN-1-… {address}");
    log.step(
        "join it with the worker's token",
        &command,
        join(manager, &worker, &address),
    )
    .await?;
    log.step(
        "wait until both are ready",
        "docker node ls",
        both_ready(manager),
    )
    .await?;
    Ok(unlock_key)
}

pub(super) async fn start(member: &mut Member) -> Result<Outcome<()>, Failure> {
    let pid = member.start().await?;
    Ok(Outcome::new((), [format!("process {pid} answers")]))
}

pub(super) async fn init(
    client: &Client,
    address: &str,
) -> Result<Outcome<Zeroizing<String>>, Failure> {
    let init = swarm::Init {
        listen_addr: address.to_owned(),
        advertise_addr: address.to_owned(),
        auto_lock_managers: true,
        availability: "active".to_owned(),
        spec: json!({}),
        ..swarm::Init::default()
    };
    let node_id = swarm::create(client, &init).await?;
    let key = swarm::keys::read_unlock_key(client).await?;
    if !key.starts_with("SWMKEY-1-") {
        return Err(Failure::refused(
            "the cluster should lock, but has no unlock key",
        ));
    }
    let told = format!("manager {node_id}; only this demo has the unlock key SWMKEY-1-…");
    Ok(Outcome::new(key, [told]))
}

async fn join(manager: &Client, worker: &Client, address: &str) -> Result<Outcome<()>, Failure> {
    let token = Zeroizing::new(swarm::Swarm::read(manager).await?.join_tokens.worker);
    let join = swarm::Join {
        listen_addr: address,
        advertise_addr: "127.0.0.1",
        remote_addrs: &[address.to_owned()],
        join_token: &token,
        availability: "active",
    };
    swarm::enter(worker, &join).await?;
    Ok(Outcome::new(
        (),
        ["the worker has a certificate of this cluster".to_owned()],
    ))
}

async fn both_ready(client: &Client) -> Result<Outcome<()>, Failure> {
    poll_until("both nodes to be ready", async || {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        let is_ready = nodes.len() == 2 && nodes.iter().all(|node| node.status.state == "ready");
        let told = nodes
            .iter()
            .map(|node| format!("{} {}", node.id, node.status.state))
            .collect();
        Ok(if is_ready {
            Ok(Outcome::new((), Vec::<String>::into_iter(told)))
        } else {
            Err(told.join(", "))
        })
    })
    .await
}

/// Steps 6 to 8: a secret, and a task that reads it.
pub(super) async fn secret_and_task(
    log: &mut StepLog,
    manager: &Client,
    unlock_key: Zeroizing<String>,
    workload: &Workload<'_>,
) -> Result<Made, Failure> {
    let mut data = Zeroizing::new([0u8; 32]);
    getrandom::fill(&mut *data)
        .map_err(|error| Failure::refused(format!("the system gave no random bytes: {error}")))?;
    let digest = hex(&Sha256::digest(*data));
    let command = format!("head -c 32 /dev/urandom | docker secret create {SECRET_NAME} -");
    let secret_id = log
        .step("create a secret", &command, create_secret(manager, &*data))
        .await?;
    let command = format!(
        "docker service create --name {SERVICE_NAME} --secret {SECRET_NAME} --constraint {} --network host {} sh -c '…'",
        workload.constraint, workload.image
    );
    let (service_id, task) = log
        .step(
            "run a service that reads it",
            &command,
            create_service(manager, &secret_id, workload),
        )
        .await?;
    let command = format!("docker service logs {SERVICE_NAME}");
    log.step(
        "see what its task saw",
        &command,
        read_log(manager, &service_id, &digest),
    )
    .await?;
    let container = task.status.container_status.as_ref();
    let pid = container
        .map(|container| container.pid)
        .filter(|pid| *pid > 0)
        .ok_or_else(|| Failure::refused("the task's process is not known"))?;
    Ok(Made {
        unlock_key,
        secret_id,
        service_id,
        task_id: task.id,
        pid,
    })
}

async fn create_secret(client: &Client, data: &[u8]) -> Result<Outcome<String>, Failure> {
    let created = secret::send(client, SECRET, SECRET_NAME, Map::new(), None, data).await?;
    let told = format!("secret {}; no answer shows its data", created.id);
    Ok(Outcome::new(created.id, [told]))
}

async fn create_service(
    client: &Client,
    secret_id: &str,
    workload: &Workload<'_>,
) -> Result<Outcome<(String, Task)>, Failure> {
    let spec = json!({
        "Name": SERVICE_NAME,
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": workload.image,
                "Args": ["sh", "-c", script(workload)],
                "StopGracePeriod": 1_000_000_000,
                "Secrets": [Reference::parse(SECRET_NAME, SECRET)?.object(SECRET, secret_id)],
            },
            "Placement": { "Constraints": [workload.constraint] },
            "Networks": [{ "Target": "host" }],
            "RestartPolicy": { "Condition": "none" },
        },
        "Mode": { "Replicated": { "Replicas": 1 } },
    });
    let created = service::create(client, &spec, None).await?;
    let task = poll_until("the task to run", async || {
        let tasks = tasks_of(client, &created.id).await?;
        let Some(task) = tasks.into_iter().next() else {
            return Ok(Err("no task yet".to_owned()));
        };
        match task.status.state.as_str() {
            "running" => Ok(Ok(task)),
            "failed" | "rejected" | "complete" | "shutdown" | "orphaned" => {
                let why = [&task.status.err, &task.status.message]
                    .map(String::as_str)
                    .join(" ");
                Err(
                    Failure::refused(format!("the task is {}: {}", task.status.state, why.trim()))
                        .hint(match workload.is_native() {
                            true => namespace_hint(),
                            false => "name an image with sh that the engine has: --image IMAGE",
                        }),
                )
            }
            state => Ok(Err(format!("the task is {state} {}", task.status.err))),
        }
    })
    .await?;
    let told = format!("task {} runs on node {}", task.id, task.node_id);
    Ok(Outcome::new((created.id, task), [told]))
}

async fn tasks_of(client: &Client, service_id: &str) -> Result<Vec<Task>, Failure> {
    let path = format!("/tasks?{}", filters(&[("service", &[service_id])]));
    Ok(client.get(&path).await?)
}

/// Follows the log to the task's last line, then compares the digests.
async fn read_log(client: &Client, service_id: &str, digest: &str) -> Result<Outcome<()>, Failure> {
    let read = async {
        let mut body = service::logs::open(client, service_id, "&follow=1").await?;
        let mut frames = service::logs::Frames::default();
        let mut lines: Vec<String> = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| {
                Failure::refused(format!("the stream of logs broke off: {error}"))
            })?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            frames.add(&data);
            while let Some(line) = frames.next()? {
                let line = String::from_utf8_lossy(&line.data).trim_end().to_owned();
                if line == LAST_LINE {
                    return Ok(lines);
                }
                lines.push(line);
            }
        }
        Err(Failure::refused(format!(
            "the log ended before the task did: {}",
            lines.join(" | ")
        )))
    };
    let lines = match tokio::time::timeout(CHANGE_TIMEOUT, read).await {
        Ok(lines) => lines?,
        Err(_) => return Err(Failure::refused("the task's log shows no end")),
    };
    let expected = format!("sha256 {digest}");
    let is_mount = |line: &&String| line.starts_with("mount /run/secrets");
    let is_read_only_tmpfs = |line: &String| {
        let mut words = line.split_whitespace().skip(2);
        words.next() == Some("tmpfs")
            && words
                .next()
                .is_some_and(|options| options.split(',').any(|option| option == "ro"))
    };
    for (holds, fault) in [
        (
            lines.contains(&expected),
            "the task read other bytes than were stored",
        ),
        (
            lines.iter().any(|line| line == "write refused"),
            "the task could write beside its secret",
        ),
        (
            lines.iter().any(|line| is_mount(&line))
                && lines.iter().filter(is_mount).all(is_read_only_tmpfs),
            "the task's /run/secrets is no read-only tmpfs",
        ),
    ] {
        if !holds {
            return Err(Failure::refused(format!("{fault}: {}", lines.join(" | "))));
        }
    }
    let summary =
        "the digest is that of the stored bytes; the mount is a read-only tmpfs".to_owned();
    Ok(Outcome::new((), lines.into_iter().chain([summary])))
}

/// Steps 9 to 13: after a restart the manager is locked until it gets its key.
pub(super) async fn lock(
    demo: &mut DemoCluster,
    log: &mut StepLog,
    manager: &Client,
    made: &Made,
) -> Result<(), Failure> {
    log.step(
        "restart the manager",
        "systemctl restart waxseal",
        restart(demo),
    )
    .await?;
    log.step(
        "ask it for its secrets, as long as it is locked",
        "docker secret ls",
        refused_locked(manager),
    )
    .await?;
    log.step("try a wrong key", "docker swarm unlock", wrong_key(manager))
        .await?;
    log.step(
        "unlock it with the right one",
        "docker swarm unlock",
        right_key(manager, &made.unlock_key),
    )
    .await?;
    let command = format!("docker secret ls && docker service ps {SERVICE_NAME}");
    log.step(
        "find everything as it was",
        &command,
        all_there(manager, made),
    )
    .await
}

async fn restart(demo: &mut DemoCluster) -> Result<Outcome<()>, Failure> {
    demo.manager.stop().await?;
    let pid = demo.manager.start().await?;
    let client = demo.manager.client();
    poll_until("the manager to be locked", async || {
        match status::state(&client).await?.as_str() {
            "locked" => Ok(Ok(())),
            other => Ok(Err(format!("it is {other}"))),
        }
    })
    .await?;
    Ok(Outcome::new(
        (),
        [format!(
            "process {pid} answers, and is locked; the task keeps running"
        )],
    ))
}

async fn refused_locked(client: &Client) -> Result<Outcome<()>, Failure> {
    match client
        .get::<Value>(SECRET.route)
        .await
        .map_err(Failure::from)
    {
        Err(failure) if failure.exit == Exit::Locked => {
            Ok(Outcome::new((), [format!("refused: {}", failure.message)]))
        }
        Err(failure) => Err(failure),
        Ok(_) => Err(Failure::refused("a locked manager answered")),
    }
}

async fn wrong_key(client: &Client) -> Result<Outcome<()>, Failure> {
    match unlock::with_key(client, WRONG_KEY).await {
        Ok(()) => Err(Failure::refused("a wrong key opened the manager")),
        Err(failure) if failure.message.contains("not the unlock key") => {
            match status::state(client).await?.as_str() {
                "locked" => Ok(Outcome::new((), [format!("refused: {}", failure.message)])),
                other => Err(Failure::refused(format!(
                    "after a wrong key the manager is {other}"
                ))),
            }
        }
        Err(failure) => Err(failure),
    }
}

async fn right_key(client: &Client, key: &str) -> Result<Outcome<()>, Failure> {
    unlock::with_key(client, key).await?;
    poll_until("the manager to answer", async || {
        match client
            .get::<Value>(SECRET.route)
            .await
            .map_err(Failure::from)
        {
            Ok(_) => Ok(Ok(())),
            Err(failure) => Ok(Err(failure.message)),
        }
    })
    .await?;
    Ok(Outcome::new((), ["unlocked".to_owned()]))
}

async fn all_there(client: &Client, made: &Made) -> Result<Outcome<()>, Failure> {
    let secret: Named = client
        .get(&format!("/secrets/{}", segment(SECRET_NAME)))
        .await?;
    if secret.id != made.secret_id {
        return Err(Failure::refused("the secret is another one than before"));
    }
    poll_until("the worker to be back", async || {
        let nodes: Vec<Node> = client.get("/nodes").await?;
        let is_ready = nodes.iter().all(|node| node.status.state == "ready");
        Ok(if is_ready {
            Ok(())
        } else {
            Err("not all nodes are ready".to_owned())
        })
    })
    .await?;
    let tasks = tasks_of(client, &made.service_id).await?;
    let same = tasks.iter().find(|task| task.id == made.task_id);
    let is_running =
        same.is_some_and(|task| task.status.state == "running" && task.desired_state == "running");
    if !is_running || tasks.len() != 1 || !is_alive(made.pid) {
        let state = same.map_or("gone".to_owned(), |task| task.status.state.clone());
        return Err(Failure::refused(format!(
            "the task is {state}; it should still run"
        )));
    }
    Ok(Outcome::new(
        (),
        [
            format!("secret {} is still there", made.secret_id),
            format!("task {} kept running", made.task_id),
        ],
    ))
}

/// Steps 14 to 16: everything is removed again.
async fn end(
    demo: &mut DemoCluster,
    log: &mut StepLog,
    manager: &Client,
    made: &Made,
) -> Result<(), Failure> {
    let command = format!("docker service rm {SERVICE_NAME} && docker secret rm {SECRET_NAME}");
    log.step(
        "remove the service and the secret",
        &command,
        remove(manager, made),
    )
    .await?;
    let worker = demo.worker.client();
    log.step(
        "leave the cluster, the worker first",
        "docker swarm leave --force",
        leave(&worker, manager),
    )
    .await?;
    demo.leftovers.find_tasks();
    let command = "kill %1 %2";
    log.step("stop both daemons; nothing is left", command, stop(demo))
        .await
}

pub(super) async fn remove(client: &Client, made: &Made) -> Result<Outcome<()>, Failure> {
    client
        .delete(&format!("/services/{}", segment(SERVICE_NAME)))
        .await?;
    poll_until("the task's process to end", async || {
        let is_gone = !is_alive(made.pid);
        Ok(if is_gone {
            Ok(())
        } else {
            Err("it still runs".to_owned())
        })
    })
    .await?;
    client
        .delete(&format!("/secrets/{}", segment(SECRET_NAME)))
        .await?;
    let left: Vec<Named> = client.get(SECRET.route).await?;
    match left.len() {
        0 => Ok(Outcome::new(
            (),
            ["the task's process is gone, and its tmpfs with it".to_owned()],
        )),
        count => Err(Failure::refused(format!(
            "the cluster still has {}",
            counted(count, "secret")
        ))),
    }
}

async fn leave(worker: &Client, manager: &Client) -> Result<Outcome<()>, Failure> {
    for client in [worker, manager] {
        swarm::leave(client, true).await?;
        let state = status::state(client).await?;
        if state != "inactive" {
            return Err(Failure::refused(format!(
                "after it left, a node is {state}"
            )));
        }
    }
    Ok(Outcome::new((), ["both are in no cluster".to_owned()]))
}

async fn stop(demo: &mut DemoCluster) -> Result<Outcome<()>, Failure> {
    demo.worker.stop().await?;
    demo.manager.stop().await?;
    demo.leftovers.none()?;
    Ok(Outcome::new(
        (),
        ["no process and no mount is left; the directory is deleted now".to_owned()],
    ))
}

/// Calls `look` until it finds something; `Ok(Err(_))` describes what it found instead.
pub(super) async fn poll_until<T, F>(what: &str, mut look: impl FnMut() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<Result<T, String>, Failure>>,
{
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        match look().await? {
            Ok(found) => return Ok(found),
            Err(instead) if Instant::now() > deadline => {
                return Err(Failure::refused(format!(
                    "waited for {what} in vain: {instead}"
                )));
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
            let _ = write!(text, "{byte:02x}");
            text
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_written_as_sha256sum_does() {
        assert_eq!(hex(&[0, 15, 255]), "000fff");
    }

    #[test]
    fn the_script_never_prints_the_secret_itself() {
        let script = script(&NATIVE);
        assert!(!script.contains("cat "));
        assert!(script.contains(SECRET_NAME));
    }
}
