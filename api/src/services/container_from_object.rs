//! Converts a stored container spec to JSON.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use waxseal_api_types::docker;
use waxseal_cluster::objects::{
    ConfigReference, ContainerSpec, FileTarget, HealthConfig, Mount, Privileges, SecretReference,
    config_reference, mount, privileges,
};

use crate::json::{
    address::address,
    common::{driver_json, nanos},
    enums::JsonName,
};

/// Converts a container spec to JSON. Omits the pull options, which contain credentials, and the
/// process limit, which is shown under resources.
pub(super) fn container_spec(spec: &ContainerSpec) -> docker::ContainerSpec {
    docker::ContainerSpec {
        image: spec.image.clone(),
        labels: spec.labels.clone(),
        command: spec.command.clone(),
        args: spec.args.clone(),
        hostname: spec.hostname.clone(),
        env: spec.env.clone(),
        dir: spec.dir.clone(),
        user: spec.user.clone(),
        groups: spec.groups.clone(),
        privileges: spec.privileges.as_ref().map(privileges),
        init: spec.init,
        stop_signal: spec.stop_signal.clone(),
        tty: spec.tty,
        open_stdin: spec.open_stdin,
        read_only: spec.read_only,
        mounts: spec.mounts.iter().map(mount).collect(),
        stop_grace_period: spec
            .stop_grace_period
            .as_ref()
            .map(|length| nanos(Some(length))),
        healthcheck: spec.healthcheck.as_ref().map(healthcheck),
        hosts: spec.hosts.clone(),
        dns_config: spec.dns_config.as_ref().map(|dns| docker::DnsConfig {
            nameservers: dns.nameservers.iter().map(|addr| address(addr)).collect(),
            search: dns.search.clone(),
            options: dns.options.clone(),
        }),
        secrets: spec.secrets.iter().map(secret_reference).collect(),
        configs: spec.configs.iter().map(config_reference).collect(),
        isolation: spec.isolation().json_name().to_owned(),
        sysctls: spec.sysctls.clone(),
        capability_add: spec.capability_add.clone(),
        capability_drop: spec.capability_drop.clone(),
        ulimits: spec
            .ulimits
            .iter()
            .map(|ulimit| docker::Ulimit {
                name: ulimit.name.clone(),
                hard: ulimit.hard,
                soft: ulimit.soft,
            })
            .collect(),
        oom_score_adj: spec.oom_score_adj,
    }
}

fn healthcheck(health: &HealthConfig) -> docker::HealthConfig {
    docker::HealthConfig {
        interval: nanos(health.interval.as_ref()),
        timeout: nanos(health.timeout.as_ref()),
        start_period: nanos(health.start_period.as_ref()),
        start_interval: nanos(health.start_interval.as_ref()),
        retries: health.retries,
        test: health.test.clone(),
    }
}

fn file_target(file: &FileTarget) -> docker::FileTarget {
    docker::FileTarget {
        name: file.name.clone(),
        uid: file.uid.clone(),
        gid: file.gid.clone(),
        mode: file.mode,
    }
}

fn secret_reference(reference: &SecretReference) -> docker::SecretReference {
    docker::SecretReference {
        file: reference.file.as_ref().map(file_target),
        secret_id: reference.secret_id.clone(),
        secret_name: reference.secret_name.clone(),
    }
}

fn config_reference(reference: &ConfigReference) -> docker::ConfigReference {
    use config_reference::Target;
    let (file, runtime) = match &reference.target {
        Some(Target::File(file)) => (Some(file_target(file)), None),
        Some(Target::Runtime(_)) => (None, Some(docker::RuntimeTarget {})),
        None => (None, None),
    };
    docker::ConfigReference {
        file,
        runtime,
        config_id: reference.config_id.clone(),
        config_name: reference.config_name.clone(),
    }
}

fn privileges(privileges: &Privileges) -> docker::Privileges {
    docker::Privileges {
        credential_spec: privileges.credential_spec.as_ref().map(credential_spec),
        selinux_context: privileges.selinux_context.as_ref().map(|context| {
            docker::SeLinuxContext {
                disable: context.disable,
                user: context.user.clone(),
                role: context.role.clone(),
                r#type: context.r#type.clone(),
                level: context.level.clone(),
            }
        }),
        seccomp: privileges.seccomp.as_ref().map(seccomp),
        app_armor: privileges.apparmor.as_ref().map(app_armor),
        no_new_privileges: privileges.no_new_privileges,
    }
}

fn credential_spec(spec: &privileges::CredentialSpec) -> docker::CredentialSpec {
    use privileges::credential_spec::Source;
    let mut json = docker::CredentialSpec::default();
    match &spec.source {
        Some(Source::File(file)) => json.file.clone_from(file),
        Some(Source::Registry(registry)) => json.registry.clone_from(registry),
        Some(Source::Config(config)) => json.config.clone_from(config),
        None => {}
    }
    json
}

fn seccomp(opts: &privileges::SeccompOpts) -> docker::SeccompOpts {
    docker::SeccompOpts {
        mode: opts.mode().json_name().to_owned(),
        profile: STANDARD.encode(&opts.profile),
    }
}

fn app_armor(opts: &privileges::AppArmorOpts) -> docker::AppArmorOpts {
    docker::AppArmorOpts {
        mode: opts.mode().json_name().to_owned(),
    }
}

fn mount(mount: &Mount) -> docker::Mount {
    docker::Mount {
        r#type: mount.r#type().json_name().to_owned(),
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.readonly,
        consistency: mount.consistency().json_name().to_owned(),
        bind_options: mount.bind_options.as_ref().map(bind_options),
        volume_options: mount
            .volume_options
            .as_ref()
            .map(|options| docker::VolumeOptions {
                no_copy: options.nocopy,
                labels: options.labels.clone(),
                subpath: options.subpath.clone(),
                driver_config: options.driver_config.as_ref().map(driver_json),
            }),
        tmpfs_options: mount.tmpfs_options.as_ref().map(tmpfs_options),
    }
}

fn bind_options(options: &mount::BindOptions) -> docker::BindOptions {
    docker::BindOptions {
        propagation: options.propagation().json_name().to_owned(),
        non_recursive: options.nonrecursive,
        create_mountpoint: options.createmountpoint,
        read_only_non_recursive: options.readonlynonrecursive,
        read_only_force_recursive: options.readonlyforcerecursive,
    }
}

/// Converts tmpfs options, omitting any that aren't stored as a JSON list.
fn tmpfs_options(options: &mount::TmpfsOptions) -> docker::TmpfsOptions {
    docker::TmpfsOptions {
        size_bytes: options.size_bytes,
        mode: options.mode,
        options: serde_json::from_str(&options.options).unwrap_or_default(),
    }
}
