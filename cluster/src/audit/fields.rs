//! Lists the names of the fields that a command changed. The names follow Docker's API.
//!
//! The lists are part of feature level 11. Replicas would diverge if they listed different fields.

use crate::objects::{Cluster, Node, ServiceSpec};

/// Adds each name to `$names` if its expression differs between `$old` and `$new`.
macro_rules! compare {
    ($names:ident, $old:expr, $new:expr, |$it:ident| { $($name:literal => $value:expr,)* }) => {$(
        if ({ let $it = $old; $value }) != ({ let $it = $new; $value }) {
            $names.push($name);
        }
    )*};
}

pub(super) fn of_service(old: &ServiceSpec, new: &ServiceSpec) -> Vec<&'static str> {
    let mut names = Vec::new();
    compare!(names, old, new, |it| {
        "Labels" => it.annotations.as_ref().map(|it| &it.labels),
        "Mode" => &it.mode,
        "UpdateConfig" => &it.update,
        "RollbackConfig" => &it.rollback,
        "EndpointSpec" => &it.endpoint,
    });
    compare!(names, old.task(), new.task(), |it| {
        "Resources" => &it.resources,
        "RestartPolicy" => &it.restart,
        "Placement" => &it.placement,
        "LogDriver" => &it.log_driver,
        "Networks" => &it.networks,
        "ForceUpdate" => it.force_update,
    });
    let (old, new) = (old.task().container(), new.task().container());
    // Registry credentials aren't compared, because their handles differ between managers.
    compare!(names, old, new, |it| {
        "Image" => &it.image,
        "ContainerLabels" => &it.labels,
        "Command" => &it.command,
        "Args" => &it.args,
        "Env" => &it.env,
        "Dir" => &it.dir,
        "User" => &it.user,
        "Groups" => &it.groups,
        "Mounts" => &it.mounts,
        "Secrets" => &it.secrets,
        "Configs" => &it.configs,
        "Privileges" => &it.privileges,
        "CapabilityAdd" => &it.capability_add,
        "CapabilityDrop" => &it.capability_drop,
        "Sysctls" => &it.sysctls,
        "Ulimits" => &it.ulimits,
        "PidsLimit" => it.pids_limit,
        "OomScoreAdj" => it.oom_score_adj,
        "Isolation" => it.isolation,
        "Hostname" => &it.hostname,
        "Hosts" => &it.hosts,
        "DNSConfig" => &it.dns_config,
        "Healthcheck" => &it.healthcheck,
        "StopSignal" => &it.stop_signal,
        "StopGracePeriod" => it.stop_grace_period,
        "TTY" => it.tty,
        "OpenStdin" => it.open_stdin,
        "ReadOnly" => it.read_only,
        "Init" => it.init,
    });
    names
}

pub(super) fn of_node(old: &Node, new: &Node) -> Vec<&'static str> {
    let mut names = Vec::new();
    compare!(names, old.spec(), new.spec(), |it| {
        "Name" => &it.annotations().name,
        "Labels" => &it.annotations().labels,
        "Role" => it.desired_role,
        "Availability" => it.availability,
    });
    if old.role != new.role {
        names.push("CertificateRole");
    }
    names
}

pub(super) fn of_cluster(old: &Cluster, new: &Cluster) -> Vec<&'static str> {
    let mut names = Vec::new();
    compare!(names, old.spec.as_ref(), new.spec.as_ref(), |it| {
        "Labels" => it.map(|it| &it.annotations),
        "Orchestration" => it.map(|it| &it.orchestration),
        "Raft" => it.map(|it| &it.raft),
        "Dispatcher" => it.map(|it| &it.dispatcher),
        "CAConfig" => it.map(|it| &it.ca_config),
        "TaskDefaults" => it.map(|it| &it.task_defaults),
        "EncryptionConfig" => it.map(|it| &it.encryption_config),
    });
    compare!(names, old.root_ca.as_ref(), new.root_ca.as_ref(), |it| {
        "RootCA" => it.map(|it| &it.ca_cert),
        "RootRotation" => it.map(|it| &it.root_rotation),
        "WorkerToken" => it.and_then(|it| it.join_tokens.as_ref()).map(|it| &it.worker),
        "ManagerToken" => it.and_then(|it| it.join_tokens.as_ref()).map(|it| &it.manager),
    });
    compare!(names, old, new, |it| {
        "UnlockKey" => it.unlock_key.as_ref().map(|it| it.epoch),
        "Issuers" => (&it.signing_way, &it.past_issuers),
        "PastRoots" => &it.past_roots,
        "FeatureLevel" => it.feature_level,
        "Incarnation" => it.incarnation,
    });
    names
}
