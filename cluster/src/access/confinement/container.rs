//! The rules for a confined service's container: its privileges and its mounts.

use super::{
    Check, GrantKind,
    grants::{READ_ONLY, capability, host_path, quoted},
};
use crate::objects::{
    Confinement, ContainerSpec, Driver, Mount, Privileges,
    container_spec::Ulimit,
    mount::{BindOptions, TmpfsOptions, Type, VolumeOptions, bind_options::Propagation},
    privileges::{AppArmorOpts, SeLinuxContext, SeccompOpts},
};

/// The values of `--privilege`.
pub(super) const PRIVILEGES: [&str; 6] =
    [SECCOMP, APPARMOR, SELINUX, ISOLATION, OOM_SCORE, SLOW_STOP];
const SECCOMP: &str = "seccomp";
const APPARMOR: &str = "apparmor";
const SELINUX: &str = "selinux";
const ISOLATION: &str = "isolation";
const OOM_SCORE: &str = "oom-score-adj";
const SLOW_STOP: &str = "slow-stop";

/// A grant can't be removed until the tasks that need it have stopped, so a deployer must not be
/// able to delay that for long.
const MAX_STOP_GRACE_SECS: i64 = 10 * 60;

/// From the baseline profile of the Kubernetes Pod Security Standards.
const BASELINE_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// From the same profile. These affect only the container's own namespaces.
const BASELINE_SYSCTLS: [&str; 10] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_syncookies",
];
/// The ulimits that need no grant, with their maximums. `nofile` is the kernel's default `nr_open`,
/// and `nproc` covers the values that database images recommend.
const BOUNDED_ULIMITS: [(&str, i64); 2] = [("nofile", 1 << 20), ("nproc", 1 << 16)];

impl Check<'_> {
    pub(super) fn container(&mut self, stack: &Confinement, container: &ContainerSpec) {
        let ContainerSpec {
            image,
            labels,
            mounts,
            privileges,
            isolation,
            pids_limit,
            sysctls,
            capability_add,
            ulimits,
            oom_score_adj,
            stop_grace_period,
            // Use policies apply to these.
            secrets: _,
            configs: _,
            // Confinement overrides these.
            hostname: _,
            capability_drop: _,
            // These have no effect outside the container.
            command: _,
            args: _,
            env: _,
            dir: _,
            user: _,
            groups: _,
            stop_signal: _,
            pull_options: _,
            tty: _,
            open_stdin: _,
            dns_config: _,
            hosts: _,
            healthcheck: _,
            read_only: _,
            init: _,
        } = container;
        self.image(stack, image);
        self.reserved_labels("ContainerSpec.Labels", labels);
        for mount in mounts {
            self.mount(stack, mount);
        }
        for name in capability_add.iter().map(|name| capability(name)) {
            if !BASELINE_CAPABILITIES.contains(&name.as_str()) {
                self.require(stack, GrantKind::Cap, "ContainerSpec.CapabilityAdd", &name);
            }
        }
        if let Some(privileges) = privileges {
            self.privileges(stack, privileges);
        }
        self.privilege(stack, "Isolation", ISOLATION, *isolation != 0);
        self.privilege(stack, "OomScoreAdj", OOM_SCORE, *oom_score_adj < 0);
        let is_slow = stop_grace_period
            .is_some_and(|limit| !(0..=MAX_STOP_GRACE_SECS).contains(&limit.seconds));
        self.privilege(stack, "StopGracePeriod", SLOW_STOP, is_slow);
        for name in sysctls.keys() {
            if !BASELINE_SYSCTLS.contains(&name.as_str()) {
                self.require(stack, GrantKind::Sysctl, "ContainerSpec.Sysctls", name);
            }
        }
        for ulimit in ulimits {
            self.ulimit(stack, ulimit);
        }
        let pids = u64::try_from(*pids_limit).unwrap_or_default();
        self.limit(stack, GrantKind::MaxPids, "Resources.Limits.Pids", pids);
    }

    fn privileges(&mut self, stack: &Confinement, privileges: &Privileges) {
        let Privileges {
            credential_spec,
            selinux_context,
            seccomp,
            apparmor,
            no_new_privileges: _,
        } = privileges;
        if credential_spec.is_some() {
            self.forbid("ContainerSpec.Privileges.CredentialSpec: it reads the host's credentials");
        }
        let is_set = selinux_context
            .as_ref()
            .is_some_and(|context| *context != SeLinuxContext::default());
        self.privilege(stack, "Privileges.SELinuxContext", SELINUX, is_set);
        let is_set = seccomp
            .iter()
            .any(|options| *options != SeccompOpts::default());
        self.privilege(stack, "Privileges.Seccomp", SECCOMP, is_set);
        let is_set = apparmor.is_some_and(|options| options != AppArmorOpts::default());
        self.privilege(stack, "Privileges.AppArmor", APPARMOR, is_set);
    }

    fn privilege(&mut self, stack: &Confinement, field: &str, name: &str, is_used: bool) {
        if is_used && !stack.has(GrantKind::Privilege, name) {
            let problem = format!("ContainerSpec.{field}: overriding the default isn't granted");
            self.suggest(stack, (GrantKind::Privilege, name), problem);
        }
    }

    fn ulimit(&mut self, stack: &Confinement, Ulimit { name, soft, hard }: &Ulimit) {
        // A negative value means unlimited.
        let is_bounded = BOUNDED_ULIMITS.iter().any(|(known, maximum)| {
            known == name && [soft, hard].iter().all(|it| (0..=*maximum).contains(*it))
        });
        if !is_bounded {
            self.require(stack, GrantKind::Ulimit, "ContainerSpec.Ulimits", name);
        }
    }

    fn mount(&mut self, stack: &Confinement, mount: &Mount) {
        let Mount {
            r#type,
            source,
            target,
            readonly,
            bind_options,
            volume_options,
            tmpfs_options,
            consistency: _,
        } = mount;
        let field = format!("ContainerSpec.Mounts[{}]", quoted(target));
        let BindOptions {
            propagation,
            readonlynonrecursive,
            nonrecursive,
            createmountpoint: _,
            readonlyforcerecursive: _,
        } = bind_options.unwrap_or_default();
        match Type::try_from(*r#type) {
            Ok(Type::Bind | Type::Npipe) => {
                // Leaving out submounts would expose the files that they hide.
                let is_written = !readonly || readonlynonrecursive || nonrecursive;
                self.bind(stack, &field, source, is_written);
            }
            // A template can only follow the prefix, so the expanded name has the prefix too.
            Ok(Type::Volume) => {
                let rest = source.strip_prefix(&stack.stack);
                if !source.is_empty() && !rest.is_some_and(|rest| rest.starts_with('_')) {
                    self.require(stack, GrantKind::Volume, &format!("{field}.Source"), source);
                }
            }
            Ok(Type::Tmpfs) => {}
            Ok(Type::Cluster) | Err(_) => {
                self.forbid(format!("{field}.Type: use a volume, tmpfs, or bind mount"));
            }
        }
        let private = [Propagation::Rprivate, Propagation::Private].map(i32::from);
        if !private.contains(&propagation) {
            self.forbid(format!(
                "{field}.BindOptions.Propagation: it shares mounts with the host"
            ));
        }
        if let Some(options) = volume_options {
            self.volume_options(stack, &format!("{field}.VolumeOptions"), options);
        }
        if let Some(options) = tmpfs_options {
            self.tmpfs_options(&field, options);
        }
    }

    /// Only the exact path is allowed, because anything below it could be a symbolic link.
    fn bind(&mut self, stack: &Confinement, field: &str, source: &str, is_written: bool) {
        let Some(path) = host_path(source) else {
            return self.forbid(format!(
                "{field}.Source: the path must be absolute and can't contain `..` or a colon"
            ));
        };
        let allows = |(granted, is_writable)| granted == path && (is_writable || !is_written);
        if !stack.binds().any(allows) {
            let (access, suffix) = if is_written {
                ("write", "")
            } else {
                ("read", READ_ONLY)
            };
            let shown = quoted(path);
            let problem = format!("{field}.Source: {access} access to {shown} isn't granted");
            let value = format!("{path}{suffix}");
            self.suggest(stack, (GrantKind::Bind, &value), problem);
        }
    }

    fn volume_options(&mut self, stack: &Confinement, field: &str, options: &VolumeOptions) {
        let VolumeOptions {
            labels,
            driver_config,
            nocopy: _,
            // The engine keeps a subpath inside the volume.
            subpath: _,
        } = options;
        let labels_field = format!("{field}.Labels");
        self.namespace_label(&labels_field, labels);
        self.reserved_labels(&labels_field, labels);
        let Some(Driver { name, options }) = driver_config else {
            return;
        };
        if !["", "local"].contains(&name.as_str()) {
            let field = format!("{field}.DriverConfig.Name");
            self.require(stack, GrantKind::VolumeDriver, &field, name);
        }
        if !options.is_empty() {
            self.forbid(format!(
                "{field}.DriverConfig.Options: they can mount any host path (ask an administrator \
                 to create the volume on the nodes)"
            ));
        }
    }

    /// A tmpfs counts toward the container's memory limit, so its size needs no rule.
    fn tmpfs_options(&mut self, field: &str, options: &TmpfsOptions) {
        let TmpfsOptions {
            options,
            size_bytes: _,
            mode: _,
        } = options;
        let mut words = options.split(['[', ']', '"', ',']);
        if !words.all(|word| ["", "exec", "noexec"].contains(&word)) {
            self.forbid(format!(
                "{field}.TmpfsOptions.Options: only exec and noexec are allowed"
            ));
        }
    }
}
