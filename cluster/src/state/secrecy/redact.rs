//! Redacted `Debug` output for objects that hold keys, payloads, or environment variables.

use std::fmt;

use prost::Message;

use crate::objects::{self, command::Op};

// Generated from the `REDACTED` list in `codegen/objects.rs`.
include!("../../../generated/redacted.rs");

impl fmt::Debug for objects::ContainerSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ContainerSpec")
            .field("image", &self.image)
            .field("secrets", &self.secrets)
            .field("configs", &self.configs)
            .finish_non_exhaustive()
    }
}

impl Op {
    /// Returns the operation's name as it appears in the schema.
    pub fn kind(&self) -> &'static str {
        op_kind(self)
    }
}

include!("../../../generated/op_kind.rs");

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {{ .. }}", self.kind())
    }
}

/// Shows only the kind and size, because openraft logs every command.
impl fmt::Display for objects::Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.op.as_ref().map_or("unknown", Op::kind);
        write!(f, "{kind} ({} bytes)", self.encoded_len())
    }
}

impl fmt::Debug for objects::Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({self})")
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Refusal,
        objects::{
            Cluster, Driver, RootCa, UnlockKeyRecord, UpdateCluster, UpdateSecret, command::Op,
            container_spec::PullOptions,
        },
        testing::{
            annotations, bootstrapped, command, create_config, create_secret, create_service, run,
            service_spec,
        },
    };

    const MARKER: &str = "hunter2";
    /// The marker as a derived `Debug` would print it.
    const MARKER_BYTES: &str = "104, 117, 110, 116, 101, 114, 50";

    fn assert_hidden(what: &str, shown: &[String]) {
        for shown in shown {
            let seen = shown.contains(MARKER) || shown.contains(MARKER_BYTES);
            assert!(!seen, "{what}: {shown}");
        }
    }

    fn ops_with_secrets() -> Vec<Op> {
        let cluster = Cluster {
            root_ca: Some(RootCa {
                ca_key: MARKER.into(),
                ..RootCa::default()
            }),
            unlock_key: Some(UnlockKeyRecord {
                key: MARKER.into(),
                epoch: 1,
            }),
            ..Cluster::default()
        };
        let mut spec = service_spec("web", &[], &[]);
        let task = spec.task.as_mut().unwrap();
        task.log_driver = Some(Driver {
            name: "splunk".into(),
            options: [("token".to_owned(), MARKER.to_owned())].into(),
        });
        let container = task.container.as_mut().unwrap();
        container.env = vec![format!("PASSWORD={MARKER}")];
        container.pull_options = Some(PullOptions {
            registry_auth: MARKER.into(),
        });
        let secret = match create_secret("s1", "db", MARKER.as_bytes()) {
            Op::CreateSecret(op) => op.secret.unwrap(),
            _ => unreachable!(),
        };
        vec![
            create_secret("s1", "db", MARKER.as_bytes()),
            create_config("c1", "app", MARKER.as_bytes()),
            create_service("svc1", spec),
            Op::UpdateSecret(UpdateSecret {
                spec: secret.spec,
                ..UpdateSecret::default()
            }),
            Op::UpdateCluster(Box::new(UpdateCluster {
                cluster: Some(cluster),
                expected_version: 0,
            })),
        ]
    }

    #[test]
    fn commands_show_kind_and_size_only() {
        for op in ops_with_secrets() {
            let kind = op.kind();
            let command = command(1, op);
            let shown = [
                format!("{command:?} {command:#?} {command}"),
                format!("{:?}", command.op),
            ];
            assert_hidden(kind, &shown);
            assert!(shown[0].contains(kind), "{}", shown[0]);
        }
    }

    #[test]
    fn objects_changes_and_snapshots_hide_their_secrets() {
        let mut state = bootstrapped();
        for op in ops_with_secrets() {
            let kind = op.kind();
            match run(&mut state, op) {
                Ok(applied) => assert_hidden(kind, &[format!("{applied:?} {applied:#?}")]),
                Err(refusal) => assert_hidden(kind, &[format!("{refusal:?} {refusal}")]),
            }
        }
        let snapshot = state.snapshot();
        assert_hidden("snapshot", &[format!("{snapshot:?}")]);
        for secret in &snapshot.secrets {
            assert_hidden("secret", &[format!("{secret:?} {secret:#?}")]);
        }
        for service in state.services() {
            assert_hidden("service", &[format!("{service:?} {service:#?}")]);
        }
        for config in state.configs() {
            assert_hidden("config", &[format!("{config:?}")]);
        }
        assert!(state.services().count() == 1 && state.secrets().count() == 1);
    }

    #[test]
    fn refusals_do_not_repeat_payloads() {
        let mut state = bootstrapped();
        run(&mut state, create_secret("s1", "db", b"other")).unwrap();
        let refused = Op::UpdateSecret(UpdateSecret {
            origin_change: None,
            digest_key: Vec::new(),
            secret_id: "s1".into(),
            expected_version: 2,
            spec: Some(crate::objects::SecretSpec {
                annotations: annotations("db"),
                data: MARKER.into(),
                ..Default::default()
            }),
        });
        let refusal = run(&mut state, refused).unwrap_err();
        assert_eq!(refusal, Refusal::OnlyLabels);
        assert_hidden("update", &[format!("{refusal:?} {refusal}")]);
    }
}
