//! Checks for options that a service with the image `host` can't use.
//!
//! Its tasks run as plain processes on a node, without a container. Every node would reject a task
//! with these options, so rejecting the service reports the error immediately. Node-specific
//! conditions, such as users and limits, are not checked here.

use waxseal_api_types::docker;
use waxseal_cluster::plan::is_host_image;

use crate::http::error::ApiError;

/// Log drivers that match the built-in logging of native tasks.
const LOG_DRIVERS: [&str; 3] = ["", "json-file", "local"];
/// Docker Engine's default network, which native tasks can't use.
const ENGINE_NETWORK: &str = "bridge";

/// Checks that a service with the image `host` has a command, because the image has no default.
///
/// # Errors
/// Returns 400 if such a service has neither a command nor arguments.
pub(super) fn check_command(task: &docker::TaskSpec) -> Result<(), ApiError> {
    let lacks_command = task.container_spec.as_ref().is_some_and(|container| {
        is_host_image(&container.image) && container.command.is_empty() && container.args.is_empty()
    });
    if lacks_command {
        return Err(ApiError::invalid_argument(
            "ContainerSpec: image host has no default command; add a command after the image \
             name",
        ));
    }
    Ok(())
}

/// Appends one message to `faults` that lists every option that native tasks don't support.
pub(super) fn unsupported(
    container: &docker::ContainerSpec,
    spec: &docker::ServiceSpec,
    faults: &mut Vec<String>,
) {
    let task = &spec.task_template;
    let fields = container_parts(container)
        .into_iter()
        .chain(privileges(container.privileges.as_ref()))
        .chain(template_parts(task))
        .chain(endpoint_parts(spec))
        .filter(|(is_set, _)| *is_set)
        .map(|(_, field)| field)
        .collect::<Vec<_>>();
    if !fields.is_empty() {
        faults.push(format!(
            "tasks with image host run directly on the node and don't support {}: remove the \
             listed options, or run a different image on Docker Engine workers",
            fields.join(", ")
        ));
    }
}

fn container_parts(container: &docker::ContainerSpec) -> [(bool, &'static str); 8] {
    let has_check = container
        .healthcheck
        .as_ref()
        .is_some_and(|check| check.test.first().is_some_and(|word| word != "NONE"));
    let has_dns = container.dns_config.as_ref().is_some_and(|dns| {
        !(dns.nameservers.is_empty() && dns.search.is_empty() && dns.options.is_empty())
    });
    let is_volume = |mount: &docker::Mount| {
        !["", "bind", "tmpfs"]
            .iter()
            .any(|kind| mount.r#type.eq_ignore_ascii_case(kind))
    };
    let isolation = container.isolation.to_ascii_lowercase();
    [
        (container.tty, "ContainerSpec.TTY (--tty)"),
        (
            container.open_stdin,
            "ContainerSpec.OpenStdin (stdin_open in a stack file)",
        ),
        (has_check, "ContainerSpec.Healthcheck (--health-cmd)"),
        (
            has_dns,
            "ContainerSpec.DNSConfig (--dns, --dns-option, --dns-search)",
        ),
        (!container.hosts.is_empty(), "ContainerSpec.Hosts (--host)"),
        (
            !container.sysctls.is_empty(),
            "ContainerSpec.Sysctls (--sysctl)",
        ),
        (
            !["", "default"].contains(&isolation.as_str()),
            "ContainerSpec.Isolation (--isolation)",
        ),
        (
            container.mounts.iter().any(is_volume),
            "ContainerSpec.Mounts (--mount) with a type other than bind or tmpfs",
        ),
    ]
}

/// Native tasks don't support SELinux, seccomp, or AppArmor, so a spec may only disable them.
fn privileges(privileges: Option<&docker::Privileges>) -> [(bool, &'static str); 3] {
    let selinux = privileges.and_then(|privileges| privileges.selinux_context.as_ref());
    let seccomp = privileges.and_then(|privileges| privileges.seccomp.as_ref());
    let app_armor = privileges.and_then(|privileges| privileges.app_armor.as_ref());
    [
        (
            selinux.is_some_and(|context| {
                let texts = [
                    &context.user,
                    &context.role,
                    &context.r#type,
                    &context.level,
                ];
                !context.disable || texts.iter().any(|text| !text.is_empty())
            }),
            "ContainerSpec.Privileges.SELinuxContext",
        ),
        (
            seccomp.is_some_and(|opts| !opts.mode.eq_ignore_ascii_case("unconfined")),
            "ContainerSpec.Privileges.Seccomp",
        ),
        (
            app_armor.is_some_and(|opts| !opts.mode.eq_ignore_ascii_case("disabled")),
            "ContainerSpec.Privileges.AppArmor",
        ),
    ]
}

fn template_parts(task: &docker::TaskSpec) -> [(bool, &'static str); 5] {
    let resources = task.resources.as_ref();
    let driver = task.log_driver.as_ref();
    [
        (
            resources.is_some_and(|resources| resources.swap_bytes.is_some()),
            "Resources.SwapBytes (--memory-swap)",
        ),
        (
            resources.is_some_and(|resources| resources.memory_swappiness.is_some()),
            "Resources.MemorySwappiness (--memory-swappiness)",
        ),
        (
            driver.is_some_and(|driver| !LOG_DRIVERS.contains(&driver.name.as_str())),
            "LogDriver (--log-driver) other than json-file or local",
        ),
        (
            driver.is_some_and(|driver| !driver.options.is_empty()),
            "LogDriver.Options (--log-opt)",
        ),
        (
            task.networks
                .iter()
                .any(|network| network.target == ENGINE_NETWORK),
            "Networks (--network) with target bridge",
        ),
    ]
}

/// Native tasks bind ports directly on the node, so ports can't be remapped and the service has no
/// name on a network.
fn endpoint_parts(spec: &docker::ServiceSpec) -> [(bool, &'static str); 3] {
    let endpoint = spec.endpoint_spec.as_ref();
    let has_port = |is_refused: fn(&docker::PortConfig) -> bool| {
        endpoint.is_some_and(|endpoint| endpoint.ports.iter().any(is_refused))
    };
    [
        (
            endpoint.is_some_and(|endpoint| endpoint.mode.eq_ignore_ascii_case("dnsrr")),
            "EndpointSpec.Mode (--endpoint-mode) set to dnsrr",
        ),
        (
            has_port(|port| port.published_port == 0 && port.target_port != 0),
            "EndpointSpec.Ports (--publish) without a published port (use 80:80 for port 80)",
        ),
        (
            has_port(|port| port.published_port != 0 && port.published_port != port.target_port),
            "EndpointSpec.Ports (--publish) with different published and target ports",
        ),
    ]
}
