//! Service flags that `create` and `update` share.

use waxseal_api_types::docker::ServiceSpec;
use waxseal_client::Client;

use super::{HOST_IMAGE, credentials::Credentials};
use crate::{failure::Failure, flags::nanoseconds};

/// Task settings. An omitted flag leaves its value unchanged.
#[derive(Debug, Default, clap::Args)]
pub(super) struct TaskFlags {
    /// User and optional group to run the command as, by name or ID
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(super) user: Option<String>,
    /// Working directory for the command
    #[arg(
        short = 'w',
        long = "dir",
        visible_alias = "workdir",
        value_name = "PATH"
    )]
    pub(super) dir: Option<String>,
    /// When to restart a task that exits [default: any for a new service]
    #[arg(long, value_parser = ["none", "on-failure", "any"], value_name = "CONDITION")]
    pub(super) restart_condition: Option<String>,
    /// Delay before restarting a task [default: 5s for a new service]
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    pub(super) restart_delay: Option<i64>,
    /// Maximum number of restarts per task [default: unlimited for a new service]
    #[arg(long, value_name = "COUNT")]
    pub(super) restart_max_attempts: Option<u64>,
    /// Signal used to stop a task, such as SIGINT
    #[arg(long, value_name = "SIGNAL")]
    pub(super) stop_signal: Option<String>,
    /// Time to wait for a task to stop before killing it [default: 10s for a new service]
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    pub(super) stop_grace_period: Option<i64>,
}

/// Flags for accessing the image's registry.
#[derive(Debug, Default, clap::Args)]
pub(super) struct RegistryFlags {
    /// Send your `docker login` credentials for the image's registry to the nodes
    #[arg(long)]
    with_registry_auth: bool,
    /// Don't query the registry for the image digest; each node resolves the tag itself
    #[arg(long)]
    no_resolve_image: bool,
}

impl RegistryFlags {
    /// Returns the credentials if `--with-registry-auth` is set.
    pub(super) async fn credentials(&self, image: &str) -> Result<Option<Credentials>, Failure> {
        if !self.with_registry_auth {
            return Ok(None);
        }
        if image == HOST_IMAGE {
            return Err(Failure::usage(format!(
                "--with-registry-auth cannot be used with the image {HOST_IMAGE}"
            ))
            .hint(
                "native tasks run programs that are already on the nodes, so there is no image to \
                 pull",
            ));
        }
        Credentials::read(image).await.map(Some)
    }

    /// Pins the spec's image to its digest, unless `--no-resolve-image` is set.
    pub(super) async fn pin(
        &self,
        client: &Client,
        spec: &mut ServiceSpec,
        credentials: Option<&Credentials>,
    ) {
        if !self.no_resolve_image {
            super::image::pin(client, spec, credentials).await;
        }
    }
}

impl TaskFlags {
    /// Applies the flags that are set to a spec.
    pub(super) fn write(&self, spec: &mut ServiceSpec) {
        let task = &mut spec.task_template;
        let container = task.container_spec.get_or_insert_default();
        for (field, flag) in [
            (&mut container.user, &self.user),
            (&mut container.dir, &self.dir),
            (&mut container.stop_signal, &self.stop_signal),
        ] {
            if let Some(value) = flag {
                field.clone_from(value);
            }
        }
        container.stop_grace_period = self.stop_grace_period.or(container.stop_grace_period);
        // An empty policy differs from none, so only a restart flag creates one.
        let policy = &mut task.restart_policy;
        if let Some(condition) = &self.restart_condition {
            policy.get_or_insert_default().condition = condition.clone();
        }
        if let Some(delay) = self.restart_delay {
            policy.get_or_insert_default().delay = Some(delay);
        }
        if let Some(count) = self.restart_max_attempts {
            policy.get_or_insert_default().max_attempts = Some(count);
        }
    }
}

/// Adds environment variables, replacing existing ones with the same name.
pub(super) fn add_env(list: &mut Vec<String>, entries: &[String]) -> Result<(), Failure> {
    for entry in entries {
        let Some((name, _)) = entry.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return Err(
                Failure::usage(format!("--env {entry}: expected NAME=VALUE"))
                    .hint("use NAME= for an empty value; to pass a secret, use --secret instead"),
            );
        };
        remove_env(list, name);
        list.push(entry.clone());
    }
    Ok(())
}

pub(super) fn remove_env(list: &mut Vec<String>, name: &str) {
    list.retain(|entry| entry.split('=').next() != Some(name));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns the task template after applying the flags to it.
    fn written(flags: &TaskFlags, task: Value) -> Value {
        let mut spec: ServiceSpec = from_value(json!({"TaskTemplate": task})).unwrap();
        flags.write(&mut spec);
        json!(spec.task_template)
    }

    #[test]
    fn missing_flags_change_nothing() {
        let container = json!({"Dir": "/", "Image": "host", "StopGracePeriod": 5});
        let mut task = json!({"ContainerSpec": container, "ForceUpdate": 0});
        let flags = TaskFlags {
            user: Some("nobody".into()),
            ..TaskFlags::default()
        };
        let changed = written(&flags, task.clone());
        task["ContainerSpec"]["User"] = "nobody".into();
        assert_eq!(changed, task);
    }

    #[test]
    fn a_restart_flag_keeps_the_rest_of_the_policy() {
        let flags = TaskFlags {
            restart_delay: Some(0),
            ..TaskFlags::default()
        };
        let task = written(&flags, json!({"RestartPolicy": {"Condition": "none"}}));
        let expected = json!({"Condition": "none", "Delay": 0});
        assert_eq!(task["RestartPolicy"], expected);
    }

    #[test]
    fn environment_entries_have_names_and_are_unique() {
        let mut env = vec!["A=1".to_owned(), "B=2".to_owned()];
        assert!(add_env(&mut env, &["=x".to_owned()]).is_err());
        assert!(add_env(&mut env, &["A".to_owned()]).is_err());
        add_env(&mut env, &["A=3".to_owned()]).unwrap();
        assert_eq!(env, ["B=2", "A=3"]);
        remove_env(&mut env, "B");
        assert_eq!(env, ["A=3"]);
    }
}
