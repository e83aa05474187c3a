//! Converts a container spec from JSON to its stored form.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use waxseal_api_types::docker;
use waxseal_cluster::objects::{
    ConfigReference, ContainerSpec, FileTarget, HealthConfig, Mount, Privileges, RuntimeTarget,
    SecretReference, config_reference, container_spec, mount, privileges,
};

use super::into_object::parse_enum;
use crate::{
    http::error::ApiError,
    json::common::{driver_object, duration, duration_unless_zero},
};

/// Converts `spec`. The caller must fill in `pids_limit` and `pull_options`, which are not part of
/// this JSON.
pub(super) fn container_spec(spec: docker::ContainerSpec) -> Result<ContainerSpec, ApiError> {
    Ok(ContainerSpec {
        image: spec.image,
        labels: spec.labels,
        command: spec.command,
        args: spec.args,
        env: spec.env,
        dir: spec.dir,
        user: spec.user,
        mounts: spec
            .mounts
            .into_iter()
            .map(mount)
            .collect::<Result<_, _>>()?,
        stop_grace_period: spec.stop_grace_period.map(duration),
        pull_options: None,
        groups: spec.groups,
        secrets: spec.secrets.into_iter().map(secret_reference).collect(),
        tty: spec.tty,
        hostname: spec.hostname,
        dns_config: spec.dns_config.map(|dns| container_spec::DnsConfig {
            nameservers: dns.nameservers,
            search: dns.search,
            options: dns.options,
        }),
        healthcheck: spec.healthcheck.map(healthcheck),
        hosts: spec.hosts,
        open_stdin: spec.open_stdin,
        read_only: spec.read_only,
        stop_signal: spec.stop_signal,
        configs: spec
            .configs
            .into_iter()
            .map(config_reference)
            .collect::<Result<_, _>>()?,
        privileges: spec.privileges.map(privileges).transpose()?,
        init: spec.init,
        isolation: parse_enum::<container_spec::Isolation>("Isolation", &spec.isolation)?.into(),
        pids_limit: 0,
        sysctls: spec.sysctls,
        capability_add: spec.capability_add,
        capability_drop: spec.capability_drop,
        ulimits: spec
            .ulimits
            .into_iter()
            .map(|ulimit| container_spec::Ulimit {
                name: ulimit.name,
                soft: ulimit.soft,
                hard: ulimit.hard,
            })
            .collect(),
        oom_score_adj: spec.oom_score_adj,
    })
}

fn healthcheck(health: docker::HealthConfig) -> HealthConfig {
    HealthConfig {
        test: health.test,
        interval: duration_unless_zero(health.interval),
        timeout: duration_unless_zero(health.timeout),
        retries: health.retries,
        start_period: duration_unless_zero(health.start_period),
        start_interval: duration_unless_zero(health.start_interval),
    }
}

fn file_target(file: docker::FileTarget) -> FileTarget {
    FileTarget {
        name: file.name,
        uid: file.uid,
        gid: file.gid,
        mode: file.mode,
    }
}

fn secret_reference(reference: docker::SecretReference) -> SecretReference {
    SecretReference {
        secret_id: reference.secret_id,
        secret_name: reference.secret_name,
        file: reference.file.map(file_target),
    }
}

fn config_reference(reference: docker::ConfigReference) -> Result<ConfigReference, ApiError> {
    use config_reference::Target;
    let target = match (reference.file, reference.runtime) {
        (Some(file), None) => Target::File(file_target(file)),
        (None, Some(_)) => Target::Runtime(RuntimeTarget {}),
        (None, None) => {
            return Err(ApiError::bad_request(
                "invalid Config: either File or Runtime should be set",
            ));
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request(
                "invalid Config: cannot specify both File and Runtime",
            ));
        }
    };
    Ok(ConfigReference {
        config_id: reference.config_id,
        config_name: reference.config_name,
        target: Some(target),
    })
}

/// Converts privileges. Any credential spec has already been rejected.
fn privileges(privileges: docker::Privileges) -> Result<Privileges, ApiError> {
    Ok(Privileges {
        credential_spec: None,
        selinux_context: privileges
            .selinux_context
            .map(|context| privileges::SeLinuxContext {
                disable: context.disable,
                user: context.user,
                role: context.role,
                r#type: context.r#type,
                level: context.level,
            }),
        seccomp: privileges.seccomp.map(seccomp).transpose()?,
        apparmor: privileges
            .app_armor
            .map(|opts| app_armor(&opts))
            .transpose()?,
        no_new_privileges: privileges.no_new_privileges,
    })
}

fn seccomp(opts: docker::SeccompOpts) -> Result<privileges::SeccompOpts, ApiError> {
    use privileges::seccomp_opts::SeccompMode;
    let mode: SeccompMode = parse_enum("SeccompMode", &opts.mode)?;
    let profile = STANDARD
        .decode(&opts.profile)
        .map_err(|_| ApiError::bad_request("invalid seccomp profile: not standard base64"))?;
    Ok(privileges::SeccompOpts {
        mode: mode.into(),
        profile,
    })
}

fn app_armor(opts: &docker::AppArmorOpts) -> Result<privileges::AppArmorOpts, ApiError> {
    use privileges::app_armor_opts::AppArmorMode;
    let mode: AppArmorMode = parse_enum("AppArmorMode", &opts.mode)?;
    Ok(privileges::AppArmorOpts { mode: mode.into() })
}

fn mount(mount: docker::Mount) -> Result<Mount, ApiError> {
    use mount::{Consistency, Type};
    let kind: Type = parse_enum("MountType", &mount.r#type)?;
    let consistency: Consistency = parse_enum("MountConsistency", &mount.consistency)?;
    Ok(Mount {
        r#type: kind.into(),
        source: mount.source,
        target: mount.target,
        readonly: mount.read_only,
        bind_options: mount.bind_options.map(bind_options).transpose()?.flatten(),
        volume_options: mount.volume_options.map(volume_options),
        tmpfs_options: mount.tmpfs_options.map(tmpfs_options),
        consistency: consistency.into(),
    })
}

/// Converts bind options. Empty options are dropped, as in Docker Engine.
fn bind_options(options: docker::BindOptions) -> Result<Option<mount::BindOptions>, ApiError> {
    use mount::bind_options::Propagation;
    if options == docker::BindOptions::default() {
        return Ok(None);
    }
    let propagation: Propagation = parse_enum("MountPropagation", &options.propagation)?;
    Ok(Some(mount::BindOptions {
        propagation: propagation.into(),
        nonrecursive: options.non_recursive,
        createmountpoint: options.create_mountpoint,
        readonlynonrecursive: options.read_only_non_recursive,
        readonlyforcerecursive: options.read_only_force_recursive,
    }))
}

fn volume_options(options: docker::VolumeOptions) -> mount::VolumeOptions {
    mount::VolumeOptions {
        nocopy: options.no_copy,
        labels: options.labels,
        driver_config: options.driver_config.map(driver_object),
        subpath: options.subpath,
    }
}

/// Encodes the tmpfs options as a JSON list in a single string, as Docker Engine expects.
fn tmpfs_options(options: docker::TmpfsOptions) -> mount::TmpfsOptions {
    let text = if options.options.is_empty() {
        String::new()
    } else {
        serde_json::Value::from_iter(options.options).to_string()
    };
    mount::TmpfsOptions {
        size_bytes: options.size_bytes,
        mode: options.mode,
        options: text,
    }
}
