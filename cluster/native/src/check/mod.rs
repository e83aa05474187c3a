//! Checks that a task can run on this node and translates its spec for the shim.
//!
//! Every field in the spec is either applied or rejected with an error that names it. The
//! exceptions have no meaning for a plain process and are ignored: labels, pull options, and a
//! mount's consistency.

pub(crate) mod signal;
pub(crate) mod users;

use std::path::{Path, PathBuf};
use std::time::Duration;

use waxseal_cluster::objects::{self, ContainerSpec, NativePolicy, mount};
use waxseal_mount::{BindMount, CapSet, TmpfsMount};
use waxseal_secrets::check_task_files;

use crate::cgroup::Limits;
use crate::error::LaunchError;
use crate::image::is_native_image;
use crate::launch_frame::{FileHeader, Launch};
use crate::types::{Network, TaskLaunch};
use crate::ulimit::Ulimit;
use users::{Database, Identity};

/// Docker Engine's default stop grace period.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);

/// Docker Engine's default PATH.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The kernel's limit on hostname length (`__NEW_UTS_LEN`).
const MAX_HOSTNAME_BYTES: usize = 64;

/// Signals that would stop the init (PID 1) instead of the task, or that the init needs for itself.
const INVALID_STOP_SIGNALS: [i32; 2] = [libc::SIGSTOP, libc::SIGCHLD];

/// Properties of this node that determine whether it can run a task.
pub(crate) struct Host<'a> {
    /// True if the daemon is root. Otherwise, tasks run in a user namespace with a single UID.
    pub(crate) root: bool,
    pub(crate) users: NativePolicy,
    /// Whether limits can be enforced here, and if not, why.
    pub(crate) limits: Result<(), &'a str>,
    pub(crate) database: &'a Database,
    pub(crate) hostname: &'a str,
}

/// Translates a task for the shim, without the directories and cgroups that the executor adds.
///
/// # Errors
/// Returns `Rejected` with a description of what this node doesn't support.
pub(crate) fn plan(task: &TaskLaunch, host: &Host<'_>) -> Result<(Launch, Limits), LaunchError> {
    let spec = &task.spec;
    check_policy(spec, host)?;
    check_unsupported(spec, task.resources.as_ref())?;
    let limits = limits(task, host)?;
    let identity = identity(spec, host)?;
    check_files(task, host)?;
    let hostname = hostname(task)?;
    let (binds, tmpfs) = mounts(task)?;
    let shown_name = hostname.as_deref().unwrap_or(host.hostname);
    let launch = Launch {
        task_id: task.task_id.clone(),
        argv: argv(spec)?,
        env: environment(task, shown_name, &identity.home)?,
        variables: task.variables.clone(),
        dir: directory(spec)?,
        capabilities: capabilities(spec, &identity, host)?,
        identity,
        hostname,
        stop_signal: stop_signal(spec)?,
        grace_ms: millis(grace(spec)?),
        read_only: spec.read_only,
        init: spec.init != Some(false),
        own_network: task.network == Network::None,
        binds,
        tmpfs,
        hidden: Vec::new(),
        identity_dir: task.identity_dir.clone(),
        files: task.files.iter().map(FileHeader::from).collect(),
        ulimits: ulimits(spec)?,
        oom_score_adj: spec.oom_score_adj,
        cgroup: None,
        shim_cgroup: None,
        log_dir: PathBuf::new(),
        state_dir: PathBuf::new(),
        orphan_stop_ms: None,
    };
    Ok((launch, limits))
}

/// Checks the parts of a spec that don't depend on the node or on expanded templates. A spec that
/// fails this check would be rejected by every node.
///
/// # Errors
/// Returns `Rejected` with a description of what isn't supported.
pub fn check_spec(spec: &ContainerSpec) -> Result<(), LaunchError> {
    let is_template = |text: &String| text.contains("{{");
    let mut fixed = spec.clone();
    fixed.env.retain(|entry| !is_template(entry));
    fixed
        .mounts
        .retain(|mount| !is_template(&mount.source) && !is_template(&mount.target));
    if is_template(&fixed.hostname) {
        fixed.hostname.clear();
    }
    argv(&fixed)?;
    directory(&fixed)?;
    stop_signal(&fixed)?;
    named_capabilities(&fixed)?;
    let user = fixed.user.split(':').next().unwrap_or_default();
    if user.parse().is_ok_and(|uid: u32| uid != 0) {
        check_added_capabilities(&fixed)?;
    }
    ulimits(&fixed)?;
    grace(&fixed)?;
    let task = TaskLaunch {
        spec: fixed,
        ..TaskLaunch::default()
    };
    hostname(&task)?;
    environment(&task, "", "")?;
    mounts(&task)?;
    Ok(())
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn check_policy(spec: &ContainerSpec, host: &Host<'_>) -> Result<(), LaunchError> {
    if host.users == NativePolicy::Off {
        return Err(LaunchError::rejected(
            "native tasks are disabled on this node; allow them with --native-tasks in its daemon \
             and in `waxseal swarm update`, or constrain the service to other nodes",
        ));
    }
    if !is_native_image(&spec.image) {
        return Err(LaunchError::rejected(
            "this node only runs native tasks (image `host`); other images require a Docker \
             Engine worker",
        ));
    }
    Ok(())
}

/// Rejects all options that native tasks don't support, listing them in one message.
fn check_unsupported(
    spec: &ContainerSpec,
    resources: Option<&objects::ResourceRequirements>,
) -> Result<(), LaunchError> {
    let limits = resources.and_then(|resources| resources.limits.as_ref());
    let healthcheck = spec.healthcheck.as_ref().is_some_and(|check| {
        !check.test.is_empty() && check.test.first().is_none_or(|word| word != "NONE")
    });
    let dns = spec.dns_config.as_ref().is_some_and(|dns| {
        !(dns.nameservers.is_empty() && dns.search.is_empty() && dns.options.is_empty())
    });
    let isolation = objects::container_spec::Isolation::Default as i32;
    let mut requested = vec![
        ("a TTY", spec.tty),
        ("an open standard input", spec.open_stdin),
        ("health checks", healthcheck),
        ("DNS settings", dns),
        ("extra hosts", !spec.hosts.is_empty()),
        ("sysctls", !spec.sysctls.is_empty()),
        ("isolation modes", spec.isolation != isolation),
        (
            "generic resource limits",
            limits.is_some_and(|limits| !limits.generic.is_empty()),
        ),
        (
            "swap limits",
            resources.is_some_and(|resources| resources.swap_bytes.is_some()),
        ),
        (
            "swappiness",
            resources.is_some_and(|resources| resources.memory_swappiness.is_some()),
        ),
    ];
    if let Some(privileges) = &spec.privileges {
        requested.extend(unsupported_privileges(privileges));
    }
    let names: Vec<_> = requested
        .iter()
        .filter(|(_, requested)| *requested)
        .map(|(name, _)| *name)
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(LaunchError::rejected(format!(
        "native tasks do not support {}; remove the unsupported settings from the service, or run \
         an image on a Docker Engine worker",
        names.join(", ")
    )))
}

/// Native tasks run without security profiles, so only a request for no profile is accepted.
/// `no_new_privileges` always applies.
fn unsupported_privileges(privileges: &objects::Privileges) -> [(&'static str, bool); 4] {
    use objects::privileges::app_armor_opts::AppArmorMode;
    use objects::privileges::seccomp_opts::SeccompMode;
    let selinux = privileges.selinux_context.as_ref().is_some_and(|context| {
        let texts = [
            &context.user,
            &context.role,
            &context.r#type,
            &context.level,
        ];
        !context.disable || texts.iter().any(|text| !text.is_empty())
    });
    let seccomp = privileges.seccomp.as_ref();
    let apparmor = privileges.apparmor.as_ref();
    [
        ("credential specs", privileges.credential_spec.is_some()),
        ("SELinux contexts", selinux),
        (
            "seccomp profiles",
            seccomp.is_some_and(|opts| opts.mode != SeccompMode::Unconfined as i32),
        ),
        (
            "AppArmor profiles",
            apparmor.is_some_and(|opts| opts.mode != AppArmorMode::Disabled as i32),
        ),
    ]
}

fn limits(task: &TaskLaunch, host: &Host<'_>) -> Result<Limits, LaunchError> {
    let limits = Limits::from_resources(task.resources.as_ref(), task.spec.pids_limit);
    match host.limits {
        Err(reason) if !limits.is_none() => Err(LaunchError::rejected(format!(
            "CPU, memory, and PID limits cannot be enforced on this node: {reason}; remove the \
             limits, or constrain the service to other nodes"
        ))),
        _ => Ok(limits),
    }
}

fn identity(spec: &ContainerSpec, host: &Host<'_>) -> Result<Identity, LaunchError> {
    let mut identity = host
        .database
        .identity(&spec.user, &spec.groups)
        .map_err(|unknown| {
            LaunchError::rejected(format!(
                "{unknown} does not exist on this node; create it there, or use a numeric ID"
            ))
        })?;
    if host.root {
        if host.users == NativePolicy::NonRoot {
            check_not_root(&spec.user, &identity, host.database)?;
        }
        return Ok(identity);
    }
    // Root's groups from /etc/group don't exist in a namespace with a single UID and GID.
    if spec.groups.is_empty() && identity.uid == 0 {
        identity.groups.clear();
    }
    if identity.uid != 0 || identity.gid != 0 || !identity.groups.is_empty() {
        return Err(LaunchError::rejected(
            "this node's daemon is not running as root, so its tasks can only use user 0 and \
             group 0; omit --user and --group, or run the daemon as root",
        ));
    }
    if spec.oom_score_adj != 0 {
        return Err(LaunchError::rejected(
            "this node's daemon is not running as root and cannot set oom_score_adj; remove it \
             from the service, or run the daemon as root",
        ));
    }
    Ok(identity)
}

/// Rejects the root user and group, which own the host's disks and the daemon's socket.
fn check_not_root(user: &str, identity: &Identity, database: &Database) -> Result<(), LaunchError> {
    if identity.uid == 0 {
        return Err(LaunchError::rejected(
            "this node does not run native tasks as root (--native-tasks nonroot); set a non-root \
             --user on the service",
        ));
    }
    if !database.has_known_group(user) {
        let uid = identity.uid;
        return Err(LaunchError::rejected(format!(
            "user {uid} does not exist on this node, so it has no group, and this node requires a \
             non-root group for native tasks (--native-tasks nonroot); specify both with --user \
             {uid}:GROUP, or create the user on the node"
        )));
    }
    if identity.gid == 0 || identity.groups.contains(&0) {
        return Err(LaunchError::rejected(
            "this node does not run native tasks with the root group, 0 (--native-tasks nonroot); \
             set another group with --user USER:GROUP, and do not use --group 0",
        ));
    }
    Ok(())
}

fn check_files(task: &TaskLaunch, host: &Host<'_>) -> Result<(), LaunchError> {
    for file in &task.files {
        if !file.path.is_absolute() {
            let path = file.path.display();
            return Err(LaunchError::rejected(format!(
                "the file target `{path}` is not an absolute path"
            )));
        }
        if !host.root && (file.uid != 0 || file.gid != 0) {
            return Err(LaunchError::rejected(format!(
                "`{}` cannot be owned by {}:{} because this node's daemon is not running as root, \
                 so its tasks can only use user 0 and group 0; set the file's uid and gid to 0, \
                 or run the daemon as root",
                file.path.display(),
                file.uid,
                file.gid
            )));
        }
    }
    // This is also checked for the service, but expanded templates may be larger.
    check_task_files(task.files.iter().map(|file| file.data.len()))
        .map_err(|error| LaunchError::rejected(error.to_string()))
}

fn argv(spec: &ContainerSpec) -> Result<Vec<String>, LaunchError> {
    let argv: Vec<_> = spec.command.iter().chain(&spec.args).cloned().collect();
    if argv.first().is_none_or(String::is_empty) {
        return Err(LaunchError::rejected(
            "the image `host` has no default command; specify a command for the service",
        ));
    }
    if argv.iter().any(|word| word.contains('\0')) {
        return Err(LaunchError::rejected("the command contains a NUL byte"));
    }
    Ok(argv)
}

/// Builds the environment as Docker Engine does. PATH, HOSTNAME, and HOME have defaults, and an
/// entry without `=` unsets a variable.
fn environment(
    task: &TaskLaunch,
    hostname: &str,
    home: &str,
) -> Result<Vec<(String, String)>, LaunchError> {
    let mut env = vec![
        ("PATH".to_owned(), DEFAULT_PATH.to_owned()),
        ("HOSTNAME".to_owned(), hostname.to_owned()),
        ("HOME".to_owned(), home.to_owned()),
    ];
    for entry in &task.spec.env {
        let (name, value) = match entry.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (entry.as_str(), None),
        };
        if name.is_empty() || entry.contains('\0') {
            return Err(LaunchError::rejected(
                "an environment variable has no name or contains a NUL byte",
            ));
        }
        env.retain(|(known, _)| known != name);
        env.extend(value.map(|value| (name.to_owned(), value.to_owned())));
    }
    Ok(env)
}

fn directory(spec: &ContainerSpec) -> Result<PathBuf, LaunchError> {
    let dir = if spec.dir.is_empty() { "/" } else { &spec.dir };
    absolute(dir, "the working directory (--workdir)")
}

fn absolute(path: &str, field: &str) -> Result<PathBuf, LaunchError> {
    if path.starts_with('/') && !path.contains('\0') {
        return Ok(PathBuf::from(path));
    }
    Err(LaunchError::rejected(format!(
        "{field} must be an absolute path"
    )))
}

fn hostname(task: &TaskLaunch) -> Result<Option<String>, LaunchError> {
    let name = task.spec.hostname.clone();
    if name.len() > MAX_HOSTNAME_BYTES || name.contains('\0') {
        return Err(LaunchError::rejected(format!(
            "the hostname is longer than {MAX_HOSTNAME_BYTES} bytes or contains a NUL byte"
        )));
    }
    Ok(Some(name).filter(|name| !name.is_empty()))
}

/// Capabilities that would let a task in a user namespace remove the mounts that hide the daemon's
/// files. Those files are owned by the same user as the task.
const UNMOUNT_CAPABILITIES: [&str; 2] = ["SYS_ADMIN", "SYS_PTRACE"];

fn capabilities(
    spec: &ContainerSpec,
    identity: &Identity,
    host: &Host<'_>,
) -> Result<u64, LaunchError> {
    if identity.uid != 0 {
        check_added_capabilities(spec)?;
    }
    let set = named_capabilities(spec)?;
    match UNMOUNT_CAPABILITIES.iter().find(|name| set.has(name)) {
        Some(name) if !host.root => Err(LaunchError::rejected(format!(
            "this node's daemon is not running as root and shares its user with its tasks, so \
             they cannot have the capability {name}; omit it (use --cap-drop {name} with \
             --cap-add ALL), or run the daemon as root"
        ))),
        _ => Ok(set.bits()),
    }
}

/// Rejects added capabilities for a task that doesn't run as root.
fn check_added_capabilities(spec: &ContainerSpec) -> Result<(), LaunchError> {
    if spec.capability_add.is_empty() {
        return Ok(());
    }
    Err(LaunchError::rejected(
        "capabilities can only be added to tasks that run as root; omit either --user or --cap-add",
    ))
}

fn named_capabilities(spec: &ContainerSpec) -> Result<CapSet, LaunchError> {
    CapSet::native_default()
        .adjusted(&spec.capability_add, &spec.capability_drop)
        .map_err(|error| LaunchError::rejected(format!("{error} (--cap-add, --cap-drop)")))
}

fn stop_signal(spec: &ContainerSpec) -> Result<i32, LaunchError> {
    if spec.stop_signal.is_empty() {
        return Ok(libc::SIGTERM);
    }
    parse_stop_signal(&spec.stop_signal).map_err(LaunchError::rejected)
}

/// Parses a signal that can stop a task.
pub(crate) fn parse_stop_signal(text: &str) -> Result<i32, String> {
    match signal::signal_number(text) {
        Some(number) if !INVALID_STOP_SIGNALS.contains(&number) => Ok(number),
        _ => Err("the stop signal (--stop-signal) is not a signal that can stop a task".to_owned()),
    }
}

fn grace(spec: &ContainerSpec) -> Result<Duration, LaunchError> {
    let Some(grace) = spec.stop_grace_period else {
        return Ok(DEFAULT_GRACE);
    };
    Duration::try_from(grace)
        .map_err(|_| LaunchError::rejected("the stop grace period is negative or out of range"))
}

fn ulimits(spec: &ContainerSpec) -> Result<Vec<Ulimit>, LaunchError> {
    let requested = spec.ulimits.iter().map(|limit| {
        let limit = Ulimit {
            name: limit.name.clone(),
            soft: limit.soft,
            hard: limit.hard,
        };
        if limit.is_known() {
            return Ok(limit);
        }
        Err(LaunchError::rejected(format!(
            "native tasks do not support the ulimit `{}` (--ulimit)",
            limit.name.escape_debug()
        )))
    });
    let requested: Vec<Ulimit> = requested.collect::<Result<_, _>>()?;
    let own = requested.iter().any(|limit| limit.name == "nofile");
    let inherited = Ulimit::original_open_files().filter(|_| !own);
    Ok(requested.into_iter().chain(inherited).collect())
}

fn mounts(task: &TaskLaunch) -> Result<(Vec<BindMount>, Vec<TmpfsMount>), LaunchError> {
    let (mut binds, mut tmpfs) = (Vec::new(), Vec::new());
    for mount in &task.spec.mounts {
        let target = absolute(&mount.target, "a mount's target")?;
        if target == Path::new("/") {
            return Err(LaunchError::rejected("cannot mount over `/`"));
        }
        match mount.r#type() {
            mount::Type::Bind => binds.push(bind(mount, target)?),
            mount::Type::Tmpfs => tmpfs.push(tmpfs_mount(mount, target)?),
            mount::Type::Volume | mount::Type::Npipe | mount::Type::Cluster => {
                return Err(LaunchError::rejected(
                    "native tasks support only bind and tmpfs mounts, not volumes; bind-mount a \
                     directory from the node, or run an image on a Docker Engine worker",
                ));
            }
        }
    }
    Ok((binds, tmpfs))
}

fn bind(mount: &objects::Mount, target: PathBuf) -> Result<BindMount, LaunchError> {
    use mount::bind_options::Propagation;
    let options = mount.bind_options.unwrap_or_default();
    if !matches!(
        options.propagation(),
        Propagation::Rprivate | Propagation::Private
    ) {
        return Err(LaunchError::rejected(
            "native tasks do not support mount propagation; omit bind-propagation",
        ));
    }
    if options.createmountpoint {
        return Err(LaunchError::rejected(
            "native tasks cannot create the source of a bind mount; create it on the node and \
             omit bind-create-src",
        ));
    }
    Ok(BindMount {
        source: absolute(&mount.source, "a bind mount's source")?,
        target,
        read_only: mount.readonly,
        read_only_below: !options.readonlynonrecursive,
        recursive: !options.nonrecursive,
    })
}

fn tmpfs_mount(mount: &objects::Mount, target: PathBuf) -> Result<TmpfsMount, LaunchError> {
    let options = mount.tmpfs_options.clone().unwrap_or_default();
    if !mount.source.is_empty() || mount.readonly || !options.options.is_empty() {
        return Err(LaunchError::rejected(
            "a tmpfs mount supports only a size and a mode, and cannot have a source, be \
             read-only, or use other options",
        ));
    }
    Ok(TmpfsMount {
        target,
        bytes: u64::try_from(options.size_bytes).unwrap_or_default(),
        mode: options.mode,
    })
}

#[cfg(test)]
mod tests;
