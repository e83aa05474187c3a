//! Rejects service options that Docker Engine supports but Waxseal doesn't.
//!
//! No option is silently ignored. The error names the API field and any CLI flag, and suggests an
//! alternative. Options that are implemented by the engine running the task are not checked here.
//! `waxseal_cluster::validate_service_spec` rejects templates that no node can expand.

use waxseal_api_types::docker;
use waxseal_cluster::plan::is_host_image;

use super::native;
use crate::{docker::networks::predefined::find, http::error::ApiError};

/// Rejects all unsupported options in a single response.
///
/// # Errors
/// Returns 501 with each option and its alternative.
pub(super) fn reject_unsupported(spec: &docker::ServiceSpec) -> Result<(), ApiError> {
    let mut faults = Vec::new();
    task(&spec.task_template, &mut faults);
    networks(&spec.task_template.networks, &mut faults);
    networks(&spec.networks, &mut faults);
    if let Some(container) = &spec.task_template.container_spec {
        container_parts(container, &mut faults);
        if is_host_image(&container.image) {
            native::unsupported(container, spec, &mut faults);
        }
    }
    if faults.is_empty() {
        return Ok(());
    }
    Err(ApiError::not_implemented(faults.join("; ")))
}

fn task(task: &docker::TaskSpec, faults: &mut Vec<String>) {
    for (set, field) in [
        (task.plugin_spec.is_some(), "PluginSpec"),
        (
            task.network_attachment_spec.is_some(),
            "NetworkAttachmentSpec",
        ),
    ] {
        if set {
            faults.push(format!(
                "only container services are supported (TaskTemplate.{field}): use only \
                 TaskTemplate.ContainerSpec"
            ));
        }
    }
}

/// Only cluster networks support aliases and driver options.
fn networks(networks: &[docker::NetworkAttachmentConfig], faults: &mut Vec<String>) {
    for network in networks
        .iter()
        .filter(|network| find(&network.target).is_some())
    {
        if !network.aliases.is_empty() {
            faults.push(format!(
                "network {0} does not support aliases (--network name={0},alias=..., \
                 Networks[{0:?}].Aliases): use an overlay network",
                network.target
            ));
        }
        if !network.driver_opts.is_empty() {
            faults.push(format!(
                "network {0} does not support driver options (--network name={0},driver-opt=..., \
                 Networks[{0:?}].DriverOpts): use an overlay network",
                network.target
            ));
        }
    }
}

fn container_parts(container: &docker::ContainerSpec, faults: &mut Vec<String>) {
    let privileges = container.privileges.as_ref();
    if privileges.is_some_and(|privileges| privileges.credential_spec.is_some()) {
        faults.push(
            "credential specs are not supported (ContainerSpec.Privileges.CredentialSpec): remove \
             --credential-spec"
                .to_owned(),
        );
    }
    for config in &container.configs {
        if config.runtime.is_some() && config.file.is_none() {
            faults.push(format!(
                "runtime configs are not supported (ContainerSpec.Configs, config {:?}): give the \
                 config a file target",
                config.config_name
            ));
        }
    }
    for mount in &container.mounts {
        if mount.r#type.eq_ignore_ascii_case("cluster") {
            faults.push(format!(
                "cluster volumes are not supported (--mount type=cluster, ContainerSpec.Mounts, \
                 target {:?}): use a bind, volume, or tmpfs mount",
                mount.target
            ));
        }
    }
}
