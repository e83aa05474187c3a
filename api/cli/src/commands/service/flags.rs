//! Service flags that `create` and `update` share.

use serde_json::{Value, json};
use waxseal_client::Client;

use super::{HOST_IMAGE, credentials::Credentials};
use crate::{failure::Failure, flags::nanoseconds, objects::part};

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
        spec: &mut Value,
        credentials: Option<&Credentials>,
    ) {
        if !self.no_resolve_image {
            super::image::pin(client, spec, credentials).await;
        }
    }
}

impl TaskFlags {
    /// Applies the flags that are set to a spec.
    pub(super) fn write(&self, spec: &mut Value) {
        const CONTAINER: &str = "ContainerSpec";
        const RESTART: &str = "RestartPolicy";
        for (object, key, value) in [
            (CONTAINER, "User", json!(self.user)),
            (CONTAINER, "Dir", json!(self.dir)),
            (CONTAINER, "StopSignal", json!(self.stop_signal)),
            (CONTAINER, "StopGracePeriod", json!(self.stop_grace_period)),
            (RESTART, "Condition", json!(self.restart_condition)),
            (RESTART, "Delay", json!(self.restart_delay)),
            (RESTART, "MaxAttempts", json!(self.restart_max_attempts)),
        ] {
            if !value.is_null() {
                part(spec, &["TaskTemplate", object])[key] = value;
            }
        }
    }
}

/// Returns a list in a spec, creating it if necessary.
pub(super) fn list<'a>(spec: &'a mut Value, path: &[&str], key: &str) -> &'a mut Vec<Value> {
    let inner = &mut part(spec, path)[key];
    if !inner.is_array() {
        *inner = json!([]);
    }
    match inner {
        Value::Array(list) => list,
        _ => unreachable!("the value was set to an array above"),
    }
}

/// Adds environment variables, replacing existing ones with the same name.
pub(super) fn add_env(list: &mut Vec<Value>, entries: &[String]) -> Result<(), Failure> {
    for entry in entries {
        let Some((name, _)) = entry.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return Err(
                Failure::usage(format!("--env {entry}: expected NAME=VALUE"))
                    .hint("use NAME= for an empty value; to pass a secret, use --secret instead"),
            );
        };
        remove_env(list, name);
        list.push(json!(entry));
    }
    Ok(())
}

pub(super) fn remove_env(list: &mut Vec<Value>, name: &str) {
    list.retain(|entry| {
        let entry = entry.as_str().unwrap_or_default();
        entry.split_once('=').map_or(entry, |(name, _)| name) != name
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_flags_change_nothing() {
        let mut spec = json!({"TaskTemplate": {"ContainerSpec": {"Dir": "/", "Image": "host"}}});
        let flags = TaskFlags {
            user: Some("nobody".into()),
            ..TaskFlags::default()
        };
        flags.write(&mut spec);
        assert_eq!(
            spec,
            json!({"TaskTemplate": {"ContainerSpec": {"Dir": "/", "Image": "host", "User": "nobody"}}})
        );
    }

    #[test]
    fn environment_entries_have_names_and_are_unique() {
        let mut env = vec![json!("A=1"), json!("B=2")];
        assert!(add_env(&mut env, &["=x".to_owned()]).is_err());
        assert!(add_env(&mut env, &["A".to_owned()]).is_err());
        add_env(&mut env, &["A=3".to_owned()]).unwrap();
        assert_eq!(env, [json!("B=2"), json!("A=3")]);
        remove_env(&mut env, "B");
        assert_eq!(env, [json!("A=3")]);
    }
}
