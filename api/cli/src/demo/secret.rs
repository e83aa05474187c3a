//! The steps that deliver a secret to a task, change it while the task runs, and remove both.

use http_body_util::BodyExt;
use sha2::{Digest, Sha256};
use waxseal_api_types::docker::{
    ContainerSpec, Labels, NetworkAttachmentConfig, ServiceSpec, TaskState, TaskSummary,
};
use waxseal_client::Client;
use waxseal_cluster::identity::DIRECTORY;
use zeroize::Zeroizing;

use super::{
    check::namespace_hint,
    identity,
    leftovers::is_alive,
    node::DemoNode,
    step_log::{Outcome, StepLog, poll_until},
};
use crate::{
    commands::{
        secret::{self, SECRET},
        service::{self, reference::Reference},
    },
    failure::Failure,
};

pub(super) const SECRET_NAME: &str = "demo_password";
pub(super) const SERVICE_NAME: &str = "reader";
const SIGNAL_LABEL: &str = "waxseal.secrets.signal";
/// The last line of each report that the task prints.
const END_OF_REPORT: &str = "end of report";

/// The image that the demo service runs, and where it runs.
pub(super) struct Workload<'a> {
    /// `host` for a native task.
    pub(super) image: &'a str,
    pub(super) constraint: &'a str,
}

pub(super) const NATIVE: Workload<'static> = Workload {
    image: service::HOST_IMAGE,
    constraint: "node.role==worker",
};

impl Workload<'_> {
    fn is_native(&self) -> bool {
        self.image == service::HOST_IMAGE
    }

    /// Returns a script that prints the secret's digest and mount details at startup and on `HUP`.
    fn script(&self) -> String {
        // `/run/secrets` itself is writable in a container, and in a task with an identity.
        let new_file = " || (echo x >/run/secrets/new) 2>/dev/null";
        let is_read_only = self.is_native() && !identity::is_available();
        let new_file = if is_read_only { new_file } else { "" };
        // Don't use `read` here. In BusyBox 1.38, it never returns when a trap calls it.
        format!(
            "f=/run/secrets/{SECRET_NAME}; report() {{ echo \"sha256 $(sha256sum <$f | cut \
             -c1-64)\"; set -f; set -- $(cut -d' ' -f2-4 /proc/self/mounts); \
             while [ $# -ge 3 ]; do case $1 in {DIRECTORY}) ;; \
             /run/secrets*) echo \"mount $1 $2 $3\";; esac; shift 3; done; \
             if (echo x >$f) 2>/dev/null{new_file}; then echo 'write allowed'; else echo 'write \
             denied'; fi; echo '{END_OF_REPORT}'; }}; trap report HUP; trap exit TERM; report; \
             while :; do sleep 86400 & wait; done"
        )
    }
}

/// The demo's secret and the task that reads it.
pub(super) struct Reader {
    pub(super) secret_id: String,
    service_id: String,
    task: RunningTask,
}

struct RunningTask {
    id: String,
    pid: i32,
}

/// Creates a secret and a service that reads it, and then changes the secret.
pub(super) async fn deliver(
    log: &mut StepLog,
    manager: &DemoNode,
    workload: &Workload<'_>,
) -> Result<Reader, Failure> {
    let client = &manager.client();
    let data = random_data()?;
    let command = format!("head -c 32 /dev/urandom | docker secret create {SECRET_NAME} -");
    let work = async {
        let labels = Labels::new();
        let created = secret::send(client, SECRET, SECRET_NAME, labels, None, &*data).await?;
        let line = format!("created {}; the API never returns its data", created.id);
        Ok(Outcome::new(created.id, [line]))
    };
    let secret_id = log.step("Create a secret", &command, work).await?;

    let Workload { image, constraint } = workload;
    let labels = labels().into_iter();
    let labels = labels.map(|(name, value)| format!("--label {name}={value}"));
    let labels = labels.collect::<Vec<_>>().join(" ");
    let command = format!(
        "docker service create --name {SERVICE_NAME} --secret {SECRET_NAME} {labels} \
         --constraint {constraint} --network host {image} sh -c '…'"
    );
    let work = create_service(client, secret_id, workload);
    let mut reader = log
        .step("Run a service that reads it", &command, work)
        .await?;
    let command = format!("docker service logs {SERVICE_NAME}");
    let work = async { Ok(Outcome::new((), reader.report(client, 1, &*data).await?)) };
    log.step("Check what the task sees", &command, work).await?;

    let data = random_data()?;
    let args = ["secret", "update", SECRET_NAME, "-"];
    let command = format!("head -c 32 /dev/urandom | waxseal {}", args.join(" "));
    let work = async {
        let mut lines = manager.run(&args, &*data).await?;
        reader.report(client, 2, &*data).await?;
        lines.push(format!("the task now reads {}", digest_line(&*data)));
        if !rustix::process::geteuid().is_root() {
            reader.task = running_task(client, &reader.service_id, workload).await?;
            lines.push("the task was replaced; as root, its file changes in place".to_owned());
            return Ok(Outcome::new((), lines));
        }
        lines.push(reader.ensure_running(client).await?);
        Ok(Outcome::new((), lines))
    };
    log.step("Change the secret while the service runs", &command, work)
        .await?;
    Ok(reader)
}

/// Returns the service's labels.
fn labels() -> Labels {
    let identity = identity::is_available().then_some((identity::LABEL, "true"));
    identity
        .into_iter()
        .chain([(SIGNAL_LABEL, "HUP")])
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

fn random_data() -> Result<Zeroizing<[u8; 32]>, Failure> {
    let mut data = Zeroizing::new([0u8; 32]);
    getrandom::fill(&mut *data)
        .map_err(|error| Failure::refused(format!("cannot generate random bytes: {error}")))?;
    Ok(data)
}

async fn create_service(
    client: &Client,
    secret_id: String,
    workload: &Workload<'_>,
) -> Result<Outcome<Reader>, Failure> {
    let mut spec = ServiceSpec {
        name: SERVICE_NAME.to_owned(),
        labels: labels(),
        ..ServiceSpec::default()
    };
    spec.mode.replicated.get_or_insert_default().replicas = Some(1);
    let template = &mut spec.task_template;
    template.container_spec = Some(Box::new(ContainerSpec {
        image: workload.image.to_owned(),
        args: vec!["sh".to_owned(), "-c".to_owned(), workload.script()],
        stop_grace_period: Some(1_000_000_000),
        secrets: vec![Reference::parse(SECRET_NAME, SECRET)?.secret(&secret_id)],
        ..ContainerSpec::default()
    }));
    template.placement.get_or_insert_default().constraints = vec![workload.constraint.to_owned()];
    template.restart_policy.get_or_insert_default().condition = "none".to_owned();
    template.networks.push(NetworkAttachmentConfig {
        target: "host".to_owned(),
        ..NetworkAttachmentConfig::default()
    });
    let service_id = service::create(client, &spec, None).await?;
    let task = running_task(client, &service_id, workload).await?;
    let line = format!("task {} is running as process {}", task.id, task.pid);
    let reader = Reader {
        secret_id,
        service_id,
        task,
    };
    Ok(Outcome::new(reader, [line]))
}

/// Waits until the service's current task is running.
async fn running_task(
    client: &Client,
    service_id: &str,
    workload: &Workload<'_>,
) -> Result<RunningTask, Failure> {
    let task = poll_until("the task to start", async || {
        let Some(task) = current_tasks(client, service_id).await?.pop() else {
            return Ok(Err("there is no task yet".to_owned()));
        };
        let status = &task.status;
        let problem = format!(
            "the task is {}: {} {}",
            status.state, status.err, status.message
        );
        match status.state {
            TaskState::Running => Ok(Ok(task)),
            TaskState::Failed
            | TaskState::Rejected
            | TaskState::Complete
            | TaskState::Shutdown
            | TaskState::Orphaned => {
                let hint = workload.is_native().then(namespace_hint);
                Err(Failure::refused(problem).hint(hint.unwrap_or(IMAGE_HINT)))
            }
            _ => Ok(Err(problem)),
        }
    })
    .await?;
    let pid = task.status.container_status.map(|container| container.pid);
    match pid {
        Some(pid @ 1..) => Ok(RunningTask { id: task.id, pid }),
        _ => Err(Failure::refused("the task didn't report its process ID")),
    }
}

pub(super) const IMAGE_HINT: &str = "use --image to choose a local image that contains sh";

/// Lists the service's tasks, except those that were stopped normally.
async fn current_tasks(client: &Client, service_id: &str) -> Result<Vec<TaskSummary>, Failure> {
    let request = client.tasks().filters(&[("service", &[service_id])]);
    let mut tasks = request.await?;
    tasks.retain(|task| task.desired_state != TaskState::Shutdown || !task.status.err.is_empty());
    Ok(tasks)
}

impl Reader {
    pub(super) fn pid(&self) -> i32 {
        self.task.pid
    }

    /// Waits for the task to print report `number`, and checks that the task sees `data`.
    async fn report(
        &self,
        client: &Client,
        number: usize,
        data: &[u8],
    ) -> Result<Vec<String>, Failure> {
        let mut body = service::logs::open(client, &self.service_id, "&follow=1").await?;
        let mut frames = service::logs::Frames::default();
        let (mut lines, mut reports) = (Vec::new(), 0);
        while let Some(Ok(frame)) = body.frame().await {
            frames.add(&frame.into_data().unwrap_or_default());
            while let Some(line) = frames.next()? {
                let line = String::from_utf8_lossy(&line.data).trim_end().to_owned();
                if line != END_OF_REPORT {
                    lines.push(line);
                    continue;
                }
                reports += 1;
                if reports == number {
                    return check_report(&lines, data).map(|()| lines);
                }
            }
        }
        let message = format!("the task's log ended early: {}", lines.join(" | "));
        Err(Failure::refused(message))
    }

    /// Checks that the original task and its process are still running. Returns a line to print.
    pub(super) async fn ensure_running(&self, client: &Client) -> Result<String, Failure> {
        let tasks = current_tasks(client, &self.service_id).await?;
        let is_running = matches!(&tasks[..], [task] if task.id == self.task.id
            && task.status.state == TaskState::Running && task.desired_state == TaskState::Running);
        if !is_running || !is_alive(self.task.pid) {
            return Err(Failure::refused("the task stopped unexpectedly"));
        }
        Ok(format!(
            "the task kept running as process {}",
            self.task.pid
        ))
    }

    pub(super) async fn remove(self, log: &mut StepLog, client: &Client) -> Result<(), Failure> {
        let work = async {
            client.remove_service(SERVICE_NAME).await?;
            poll_until("the task to exit", async || {
                let has_exited = (!is_alive(self.task.pid)).then_some(());
                Ok(has_exited.ok_or_else(|| "it is still running".to_owned()))
            })
            .await?;
            client.remove_payload(SECRET.api, SECRET_NAME).await?;
            if !client.secrets().await?.is_empty() {
                return Err(Failure::refused("the secret still exists"));
            }
            Ok(Outcome::line("the task and its tmpfs are gone"))
        };
        let command = format!("docker service rm {SERVICE_NAME} && docker secret rm {SECRET_NAME}");
        log.step("Remove the service and the secret", &command, work)
            .await
    }
}

/// Returns the line that the task prints when its secret contains `data`.
fn digest_line(data: &[u8]) -> String {
    let digest = hex::encode(Sha256::digest(data));
    format!("sha256 {digest}")
}

/// Checks that a report shows `data` in a read-only tmpfs.
fn check_report(lines: &[String], data: &[u8]) -> Result<(), Failure> {
    let is_read_only_tmpfs = |mount: &str| {
        let words: Vec<_> = mount.split_whitespace().collect();
        matches!(words[..], [_, "tmpfs", options] if options.split(',').any(|option| option == "ro"))
    };
    let mounts = || lines.iter().filter_map(|line| line.strip_prefix("mount "));
    let problem = if !lines.contains(&digest_line(data)) {
        "the task read the wrong data"
    } else if !lines.iter().any(|line| line == "write denied") {
        "the task could write to /run/secrets"
    } else if mounts().next().is_none() || !mounts().all(is_read_only_tmpfs) {
        "the task's /run/secrets is not a read-only tmpfs"
    } else {
        return Ok(());
    };
    Err(Failure::refused(format!(
        "{problem}: {}",
        lines.join(" | ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_must_show_the_data_in_a_read_only_tmpfs() {
        let good = [
            // The output of `printf abc | sha256sum`.
            "sha256 ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
            "mount /run/secrets tmpfs ro,nosuid",
            "write denied",
        ]
        .map(str::to_owned);
        assert!(check_report(&good, b"abc").is_ok());
        assert!(check_report(&good, b"abd").is_err());
        for (index, bad) in [
            (1, "mount /run/secrets tmpfs rw,nosuid"),
            (1, "mount /run/secrets ext4 ro"),
            (1, ""),
            (2, "write allowed"),
        ] {
            let mut report = good.clone();
            report[index] = bad.to_owned();
            assert!(check_report(&report, b"abc").is_err(), "{report:?}");
        }
    }

    #[test]
    fn the_script_never_prints_the_secret_itself() {
        let script = NATIVE.script();
        assert!(!script.contains("cat "));
        assert!(script.contains(SECRET_NAME));
    }
}
