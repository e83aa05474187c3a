//! Lists the settings of a service for [`super::details`].
//!
//! A list in a record has a limited length, so the settings that grant access come first. The main
//! messages are destructured completely, so that a new field can't be forgotten.

use super::details::{Settings, digest, labels, word};
use crate::objects::{
    ContainerSpec, FileTarget, HealthConfig, Mount, Placement, Privileges, ResourceRequirements,
    RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig, config_reference::Target,
    generic_resource::Resource, service_spec::Mode,
};

pub(super) fn service(to: &mut Settings, spec: &ServiceSpec) {
    let ServiceSpec {
        annotations,
        task,
        mode,
        update,
        rollback,
        endpoint,
        networks_beside_task: _,
        request: _,
    } = spec;
    match mode {
        Some(Mode::Replicated(it)) => to.each("replicas", [it.replicas]),
        Some(Mode::ReplicatedJob(it)) => to
            .each("replicas", [it.total_completions])
            .set("max-concurrent", it.max_concurrent),
        Some(Mode::Global(_)) => to.set("mode", "global"),
        Some(Mode::GlobalJob(_)) => to.set("mode", "global-job"),
        None => to,
    };
    for port in endpoint.iter().flat_map(|spec| &spec.ports) {
        let [protocol, mode] = [
            port.protocol().as_str_name(),
            port.publish_mode().as_str_name(),
        ]
        .map(word);
        to.set(
            "port",
            format!(
                "{}:{}/{protocol}/{mode}",
                port.published_port, port.target_port
            ),
        );
    }
    if let Some(task) = task {
        task_template(to, task);
    }
    choice(
        to,
        "endpoint-mode",
        endpoint
            .iter()
            .map(|spec| (spec.mode, spec.mode().as_str_name())),
    );
    for (name, config) in [("update", update), ("rollback", rollback)] {
        let Some(config) = config else { continue };
        let UpdateConfig {
            parallelism,
            delay,
            failure_action,
            monitor,
            max_failure_ratio,
            order,
        } = *config;
        let flag = |part: &str| format!("{name}-{part}");
        to.each(&flag("parallelism"), [parallelism])
            .span(&flag("delay"), delay);
        to.span(&flag("monitor"), monitor)
            .set(&flag("max-failure-ratio"), max_failure_ratio);
        choice(
            to,
            &flag("failure-action"),
            [(failure_action, config.failure_action().as_str_name())],
        );
        choice(to, &flag("order"), [(order, config.order().as_str_name())]);
    }
    labels(to, annotations.as_ref());
}

/// Adds the names of an enum's values, except for the default. Each pair is a number and its name.
fn choice<'a>(to: &mut Settings, name: &str, values: impl IntoIterator<Item = (i32, &'a str)>) {
    let chosen = values.into_iter().filter(|(number, _)| *number != 0);
    to.each(name, chosen.map(|(_, value)| word(value)));
}

fn task_template(to: &mut Settings, task: &TaskSpec) {
    // The record's `fields` list shows a forced update.
    let TaskSpec {
        container,
        resources,
        restart,
        placement,
        log_driver,
        networks,
        attachment: _,
        force_update: _,
    } = task;
    to.each("network", networks.iter().map(|network| &network.target));
    if let Some(container) = container {
        container_spec(to, container);
    }
    if let Some(Placement {
        constraints,
        preferences,
        platforms,
        max_replicas,
    }) = placement
    {
        to.each("constraint", constraints)
            .set("replicas-max-per-node", max_replicas);
        to.each(
            "placement-pref",
            preferences
                .iter()
                .flat_map(|preference| &preference.spread)
                .map(|spread| &spread.spread_descriptor),
        );
        to.set(
            "platforms",
            Vec::from_iter(
                platforms
                    .iter()
                    .map(|platform| format!("{}/{}", platform.os, platform.architecture)),
            )
            .join(","),
        );
    }
    for network in networks {
        to.each(
            "alias",
            network
                .aliases
                .iter()
                .map(|alias| format!("{}:{alias}", network.target)),
        );
        to.keys("network-opt", &network.driver_attachment_opts);
    }
    if let Some(ResourceRequirements {
        limits,
        reservations,
        swap_bytes,
        memory_swappiness,
    }) = resources
    {
        for (name, amounts) in [("limit", limits), ("reserve", reservations)] {
            let Some(amounts) = amounts else { continue };
            to.set(&format!("{name}-nano-cpus"), amounts.nano_cpus)
                .set(&format!("{name}-memory"), amounts.memory_bytes);
            to.each(
                "generic-resource",
                amounts
                    .generic
                    .iter()
                    .flat_map(|it| &it.resource)
                    .map(|it| match it {
                        Resource::NamedResourceSpec(it) => format!("{}={}", it.kind, it.value),
                        Resource::DiscreteResourceSpec(it) => format!("{}={}", it.kind, it.value),
                    }),
            );
        }
        to.each("memory-swap", swap_bytes)
            .each("memory-swappiness", memory_swappiness);
    }
    if let Some(
        policy @ RestartPolicy {
            condition: _,
            delay,
            max_attempts,
            window,
        },
    ) = restart
    {
        to.set("restart-condition", word(policy.condition().as_str_name()))
            .span("restart-delay", *delay);
        to.set("restart-max-attempts", max_attempts)
            .span("restart-window", *window);
    }
    if let Some(driver) = log_driver {
        to.set("log-driver", &driver.name)
            .keys("log-opt", &driver.options);
    }
}

fn container_spec(to: &mut Settings, container: &ContainerSpec) {
    // The image has its own field in the record. The command and arguments are left out, because
    // they can contain a password and have no name to record instead.
    let ContainerSpec {
        image: _,
        command: _,
        args: _,
        pull_options: _,
        labels,
        env,
        dir,
        user,
        mounts,
        stop_grace_period,
        groups,
        secrets,
        tty,
        hostname,
        dns_config,
        healthcheck,
        hosts,
        open_stdin,
        read_only,
        stop_signal,
        configs,
        privileges,
        init,
        isolation,
        pids_limit,
        sysctls,
        capability_add,
        capability_drop,
        ulimits,
        oom_score_adj,
    } = container;
    to.each("secret", secrets.iter().map(|secret| &secret.secret_name));
    to.each("config", configs.iter().map(|config| &config.config_name));
    to.each("cap-add", capability_add);
    // Unlike an empty user, `0` overrides the image's user.
    to.each("user", Some(user).filter(|user| !user.is_empty()));
    for mount in mounts {
        let access = if mount.readonly { "ro" } else { "rw" };
        to.set(
            &word(mount.r#type().as_str_name()),
            format!("{}:{}:{access}", mount.source, mount.target),
        );
    }
    security_options(to, privileges.as_ref());
    to.each("cap-drop", capability_drop)
        .each("group", groups)
        .set("read-only", read_only);
    to.each(
        "sysctl",
        sysctls.iter().map(|(key, value)| format!("{key}={value}")),
    );
    mounts.iter().for_each(|mount| mount_options(to, mount));
    to.each(
        "secret-file",
        secrets
            .iter()
            .filter_map(|secret| file(&secret.secret_name, secret.file.as_ref()?)),
    );
    to.each(
        "config-file",
        configs
            .iter()
            .filter_map(|config| match config.target.as_ref()? {
                Target::File(target) => file(&config.config_name, target),
                Target::Runtime(_) => None,
            }),
    );
    to.keys("env", env.iter().filter_map(|entry| variable(entry)));
    to.set("workdir", dir)
        .set("hostname", hostname)
        .each("host", hosts);
    if let Some(dns) = dns_config {
        to.each("dns", &dns.nameservers)
            .each("dns-search", &dns.search)
            .each("dns-option", &dns.options);
    }
    health_check(to, healthcheck.as_ref());
    to.each(
        "ulimit",
        ulimits
            .iter()
            .map(|ulimit| format!("{}={}:{}", ulimit.name, ulimit.soft, ulimit.hard)),
    );
    to.set("limit-pids", pids_limit)
        .set("oom-score-adj", oom_score_adj)
        .each("init", init);
    to.set("stop-signal", stop_signal)
        .span("stop-grace-period", *stop_grace_period);
    to.set("tty", tty).set("open-stdin", open_stdin);
    choice(
        to,
        "isolation",
        [(*isolation, container.isolation().as_str_name())],
    );
    to.keys("container-label", labels);
}

fn security_options(to: &mut Settings, privileges: Option<&Privileges>) {
    if let Some(Privileges {
        credential_spec,
        selinux_context,
        seccomp,
        apparmor,
        no_new_privileges,
    }) = privileges
    {
        to.set("credential-spec", credential_spec.is_some())
            .set("no-new-privileges", no_new_privileges);
        if let Some(it) = selinux_context {
            to.set("selinux-disable", it.disable)
                .set("selinux-user", &it.user)
                .set("selinux-role", &it.role);
            to.set("selinux-type", &it.r#type)
                .set("selinux-level", &it.level);
        }
        choice(
            to,
            "seccomp",
            seccomp
                .iter()
                .map(|options| (options.mode, options.mode().as_str_name())),
        );
        to.each(
            "seccomp-profile",
            seccomp
                .iter()
                .filter_map(|options| digest(&options.profile)),
        );
        choice(
            to,
            "apparmor",
            apparmor
                .iter()
                .map(|options| (options.mode, options.mode().as_str_name())),
        );
    }
}

fn health_check(to: &mut Settings, healthcheck: Option<&HealthConfig>) {
    if let Some(HealthConfig {
        test,
        interval,
        timeout,
        retries,
        start_period,
        start_interval,
    }) = healthcheck
    {
        to.set("no-healthcheck", *test == ["NONE"])
            .set("health-retries", retries);
        to.span("health-interval", *interval)
            .span("health-timeout", *timeout);
        to.span("health-start-period", *start_period)
            .span("health-start-interval", *start_interval);
    }
}

/// Splits `NAME=value`. Skips an entry that may be a misplaced secret, such as a URL or Base64
/// text.
fn variable(entry: &str) -> Option<(&str, &str)> {
    let (name, value) = entry.split_once('=')?;
    let is_name = (name.bytes()).all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    let is_padding = |c: char| c.is_whitespace() || "=\"'".contains(c);
    (is_name && !value.chars().all(is_padding)).then_some((name, value))
}

/// Describes a secret's or config's file, unless it has the default name, owner, and mode.
fn file(object: &str, target: &FileTarget) -> Option<String> {
    let FileTarget {
        name,
        uid,
        gid,
        mode,
    } = target;
    let is_default = name == object && uid == "0" && gid == "0" && *mode == 0o444;
    (!is_default).then(|| format!("{object}:{name}:{uid}:{gid}:{mode:o}"))
}

fn mount_options(to: &mut Settings, mount: &Mount) {
    let option = |name: &str| format!("mount:{}:{name}", mount.target);
    if let Some(it) = &mount.bind_options {
        choice(
            to,
            &option("propagation"),
            [(it.propagation, it.propagation().as_str_name())],
        );
        to.set(&option("non-recursive"), it.nonrecursive)
            .set(&option("create"), it.createmountpoint);
        to.set(&option("ro-non-recursive"), it.readonlynonrecursive)
            .set(&option("ro-recursive"), it.readonlyforcerecursive);
    }
    if let Some(it) = &mount.volume_options {
        to.set(&option("nocopy"), it.nocopy)
            .set(&option("subpath"), &it.subpath)
            .keys(&option("label"), &it.labels);
        if let Some(driver) = &it.driver_config {
            to.set(&option("driver"), &driver.name)
                .keys(&option("opt"), &driver.options);
        }
    }
    if let Some(it) = &mount.tmpfs_options {
        to.set(&option("size"), it.size_bytes)
            .set(&option("mode"), format!("{:o}", it.mode))
            .set(&option("options"), &it.options);
    }
}
