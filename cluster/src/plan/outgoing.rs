//! Validates each task before it is sent to a node, so that a malformed task can't crash an engine
//! or be rejected by it.

use waxseal_secrets::TemplateError;

use crate::{
    objects::{
        ContainerSpec, FileTarget, Network, NetworkAttachment, Shared, Task, config_reference,
        networks::{VXLAN_IDS, is_overlay},
        tasks::is_attachment,
        templates::find_invalid_template,
    },
    state::address_book::subnet,
    variables,
};

/// Reasons why a task must not be sent to a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OutgoingFault {
    /// The task has no ID.
    #[error("the task has no ID")]
    NoId,
    /// Neither the task nor its service has a name, so the container can't be named.
    #[error("the task has no name and no service name")]
    NoName,
    /// The task has no image.
    #[error("the task has no image")]
    NoImage,
    /// A network is incomplete, so the engine would crash or the network would carry no traffic.
    #[error("network {index} of the task has no {part}")]
    Network {
        /// Zero-based index in the task's list of networks.
        index: usize,
        /// The missing part, such as `network`, `spec`, or `driver state`.
        part: &'static str,
    },
    /// A secret or config without a usable target.
    #[error("the task's {kind} '{name}' {fault}")]
    File {
        /// `secret` or `config`.
        kind: &'static str,
        /// Name of the secret or config.
        name: String,
        /// Description of the problem.
        fault: &'static str,
    },
    /// An invalid template, which would make every node reject the task.
    #[error("the task's {field} is not a valid template: {error}")]
    Template {
        /// The affected field: an environment variable (name only), the hostname, or a mount.
        field: String,
        /// The parse error.
        error: TemplateError,
    },
    /// An invalid `waxseal.env` label, which Docker or an earlier release accepted.
    #[error("{0}")]
    Variable(String),
}

/// Validates the networks of a node or task before they are sent.
///
/// # Errors
/// Returns [`OutgoingFault::Network`] for the first incomplete network.
pub fn check_outgoing_networks(attachments: &[NetworkAttachment]) -> Result<(), OutgoingFault> {
    let mut attachments = attachments.iter().enumerate();
    attachments.try_for_each(|(index, attachment)| check_network(index, attachment))
}

/// Validates a task in the form in which it will be sent to a node.
///
/// # Errors
/// Returns the first [`OutgoingFault`] found.
pub fn check_outgoing_task(task: &Task) -> Result<(), OutgoingFault> {
    if task.id.is_empty() {
        return Err(OutgoingFault::NoId);
    }
    check_outgoing_networks(&task.networks)?;
    if is_attachment(task) {
        return Ok(());
    }
    if task.annotations().name.is_empty() && task.service_annotations().name.is_empty() {
        return Err(OutgoingFault::NoName);
    }
    let container = task.spec().container();
    if container.image.is_empty() {
        return Err(OutgoingFault::NoImage);
    }
    check_files(container)?;
    variables::of_task(task).map_err(OutgoingFault::Variable)?;
    check_templates(container)
}

fn check_network(index: usize, attachment: &NetworkAttachment) -> Result<(), OutgoingFault> {
    let missing = |part| OutgoingFault::Network { index, part };
    let network = attachment.network.as_ref().ok_or(missing("network"))?;
    let spec = network.spec.as_ref().ok_or(missing("spec"))?;
    if spec.annotations().name.is_empty() {
        return Err(missing("name"));
    }
    let state = network
        .driver_state
        .as_ref()
        .ok_or(missing("driver state"))?;
    if state.name.is_empty() {
        return Err(missing("driver state"));
    }
    // Managers at feature level 6 didn't set IPAM for the engine's built-in networks.
    if !["host", "none"].contains(&network.id.as_str()) {
        let ipam = network.ipam.as_ref();
        let ipam = ipam.ok_or(missing("IPAM configuration"))?;
        if ipam.driver.is_none() {
            return Err(missing("IPAM driver"));
        }
    }
    if is_overlay(network) {
        check_overlay(network, &attachment.addresses).map_err(missing)
    } else {
        Ok(())
    }
}

/// Checks that each subnet has a gateway and a VXLAN ID, and that each address is in a subnet. On
/// failure, returns the name of the missing part.
fn check_overlay(network: &Shared<Network>, addresses: &[String]) -> Result<(), &'static str> {
    let configs = network.ipam.as_ref().map_or(0, |ipam| ipam.configs.len());
    let subnets = network.summary();
    if configs == 0 || subnets.len() != configs {
        return Err("subnet with a gateway");
    }
    let driver = network.driver_state.as_ref();
    let ids = driver.and_then(|driver| driver.options.get(VXLAN_IDS));
    if ids.map_or(0, |ids| ids.split(',').count()) != configs {
        return Err("VXLAN ID for one or more subnets");
    }
    let is_within = |text: &String| {
        let (_, length) = text.split_once('/')?;
        let address = subnet::without_prefix(text)?;
        let subnet = subnets.iter().find(|subnet| subnet.is_host(address))?;
        (length == subnet.net.prefix_len().to_string()).then_some(())
    };
    if !addresses.is_empty() && addresses.iter().all(|text| is_within(text).is_some()) {
        Ok(())
    } else {
        Err("address in its subnet")
    }
}

fn check_files(container: &ContainerSpec) -> Result<(), OutgoingFault> {
    let check = |kind, id: &str, name: &str, fault: Option<&'static str>| {
        let fault = if id.is_empty() {
            Some("has no ID")
        } else {
            fault
        };
        fault.map_or(Ok(()), |fault| {
            let name = name.to_owned();
            Err(OutgoingFault::File { kind, name, fault })
        })
    };
    for secret in &container.secrets {
        let fault = secret.file.as_ref().map_or(Some(NO_TARGET), file_fault);
        check("secret", &secret.secret_id, &secret.secret_name, fault)?;
    }
    for config in &container.configs {
        let fault = match &config.target {
            None => Some(NO_TARGET),
            Some(config_reference::Target::Runtime(_)) => None,
            Some(config_reference::Target::File(file)) => file_fault(file),
        };
        check("config", &config.config_id, &config.config_name, fault)?;
    }
    Ok(())
}

const NO_TARGET: &str = "has no file target";

fn file_fault(file: &FileTarget) -> Option<&'static str> {
    let numeric =
        |id: &str| id.bytes().all(|byte| byte.is_ascii_digit()) && id.parse::<u32>().is_ok();
    if file.name.is_empty() {
        Some("has no file name")
    } else if !numeric(&file.uid) {
        Some("has a non-numeric UID")
    } else if !numeric(&file.gid) {
        Some("has a non-numeric GID")
    } else {
        None
    }
}

fn check_templates(container: &ContainerSpec) -> Result<(), OutgoingFault> {
    match find_invalid_template(container) {
        None => Ok(()),
        Some((field, error)) => Err(OutgoingFault::Template { field, error }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{
        Annotations, ConfigReference, Driver, IpamOptions, Mount, Network, NetworkSpec,
        RuntimeTarget, SecretReference, TaskSpec,
    };

    fn file(name: &str, uid: &str, gid: &str) -> FileTarget {
        FileTarget {
            name: name.to_owned(),
            uid: uid.to_owned(),
            gid: gid.to_owned(),
            mode: 0o444,
        }
    }

    fn good() -> Task {
        let container = ContainerSpec {
            image: "host".to_owned(),
            env: vec!["NODE={{.Node.Hostname}}/{{ .Task.Slot }}".to_owned()],
            hostname: "h-{{.Task.Slot}}".to_owned(),
            secrets: vec![SecretReference {
                secret_id: "s".to_owned(),
                secret_name: "pw".to_owned(),
                file: Some(file("pw", "0", "1000")),
            }],
            configs: vec![ConfigReference {
                config_id: "c".to_owned(),
                config_name: "cfg".to_owned(),
                target: Some(config_reference::Target::Runtime(RuntimeTarget {})),
            }],
            mounts: vec![Mount::default()],
            ..ContainerSpec::default()
        };
        Task {
            id: "t".to_owned(),
            service_annotations: Some(Annotations {
                name: "web".to_owned(),
                ..Annotations::default()
            }),
            spec: Some(
                TaskSpec {
                    container: Some(container),
                    ..TaskSpec::default()
                }
                .into(),
            ),
            networks: vec![NetworkAttachment {
                network: Some(Shared::from(Network {
                    spec: Some(NetworkSpec {
                        annotations: Some(Annotations {
                            name: "host".to_owned(),
                            ..Annotations::default()
                        }),
                        ..NetworkSpec::default()
                    }),
                    driver_state: Some(Driver {
                        name: "host".to_owned(),
                        ..Driver::default()
                    }),
                    ipam: Some(IpamOptions {
                        driver: Some(Driver::default()),
                        configs: Vec::new(),
                    }),
                    ..Network::default()
                })),
                ..NetworkAttachment::default()
            }],
            ..Task::default()
        }
    }

    fn container(task: &mut Task) -> &mut ContainerSpec {
        task.spec.as_mut().unwrap().container.as_mut().unwrap()
    }

    fn network(task: &mut Task) -> &mut Network {
        task.networks[0].network.as_mut().unwrap()
    }

    #[test]
    fn harmful_tasks_are_not_sent_to_an_engine() {
        type Spoil = fn(&mut Task);
        let spoilers: [(&str, Spoil); 19] = [
            ("no id", |t| t.id.clear()),
            ("no name", |t| t.service_annotations = None),
            ("empty name", |t| {
                t.service_annotations = Some(Annotations::default());
            }),
            ("no spec", |t| t.spec = None),
            ("no image", |t| container(t).image.clear()),
            ("no network", |t| t.networks[0].network = None),
            ("no network spec", |t| network(t).spec = None),
            ("no driver state", |t| network(t).driver_state = None),
            ("empty driver state", |t| {
                network(t).driver_state = Some(Driver::default());
            }),
            ("secret without id", |t| {
                container(t).secrets[0].secret_id.clear()
            }),
            ("secret without target", |t| {
                container(t).secrets[0].file = None
            }),
            ("empty uid", |t| {
                container(t).secrets[0].file = Some(file("a", "", "0"));
            }),
            ("signed gid", |t| {
                container(t).secrets[0].file = Some(file("a", "0", "+1"));
            }),
            ("uid by name", |t| {
                container(t).secrets[0].file = Some(file("a", "root", "0"));
            }),
            ("config without target", |t| {
                container(t).configs[0].target = None
            }),
            ("config without file name", |t| {
                let unnamed = config_reference::Target::File(file("", "0", "0"));
                container(t).configs[0].target = Some(unnamed);
            }),
            ("stray braces in env", |t| {
                container(t).env.push("A={{".to_owned())
            }),
            ("empty braces in the hostname", |t| {
                container(t).hostname = "{{ }}".to_owned();
            }),
            ("nested braces in a mount", |t| {
                container(t).mounts[0].source = "{{ {{.X}} }}".to_owned();
            }),
        ];
        for (what, spoil) in spoilers {
            let mut task = good();
            spoil(&mut task);
            assert!(check_outgoing_task(&task).is_err(), "{what}");
        }
    }

    /// If such a task were omitted, upgrading the managers would stop it.
    #[test]
    fn a_task_of_an_earlier_manager_on_the_hosts_network_is_sent() {
        let mut task = good();
        let network = task.networks[0].network.as_mut().unwrap();
        network.id = "host".to_owned();
        network.ipam = None;
        assert_eq!(check_outgoing_task(&task), Ok(()));
    }

    #[test]
    fn a_valid_task_is_sent() {
        assert_eq!(check_outgoing_task(&good()), Ok(()));
        let mut task = good();
        container(&mut task)
            .env
            .push("JSON={\"a\":{\"b\":1}}".to_owned());
        assert_eq!(check_outgoing_task(&task), Ok(()));
    }
}
