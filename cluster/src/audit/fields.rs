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
    compare!(names, old, new, |object| {
        "Labels" => object.annotations.as_ref().map(|annotations| &annotations.labels),
        "Mode" => &object.mode,
        "UpdateConfig" => &object.update,
        "RollbackConfig" => &object.rollback,
        "EndpointSpec" => &object.endpoint,
    });
    compare!(names, old.task(), new.task(), |object| {
        "Resources" => &object.resources,
        "RestartPolicy" => &object.restart,
        "Placement" => &object.placement,
        "LogDriver" => &object.log_driver,
        "Networks" => &object.networks,
        "ForceUpdate" => object.force_update,
    });
    let (old, new) = (old.task().container(), new.task().container());
    // Registry credentials aren't compared, because their handles differ between managers.
    compare!(names, old, new, |object| {
        "Image" => &object.image,
        "ContainerLabels" => &object.labels,
        "Command" => &object.command,
        "Args" => &object.args,
        "Env" => &object.env,
        "Dir" => &object.dir,
        "User" => &object.user,
        "Groups" => &object.groups,
        "Mounts" => &object.mounts,
        "Secrets" => &object.secrets,
        "Configs" => &object.configs,
        "Privileges" => &object.privileges,
        "CapabilityAdd" => &object.capability_add,
        "CapabilityDrop" => &object.capability_drop,
        "Sysctls" => &object.sysctls,
        "Ulimits" => &object.ulimits,
        "PidsLimit" => object.pids_limit,
        "OomScoreAdj" => object.oom_score_adj,
        "Isolation" => object.isolation,
        "Hostname" => &object.hostname,
        "Hosts" => &object.hosts,
        "DNSConfig" => &object.dns_config,
        "Healthcheck" => &object.healthcheck,
        "StopSignal" => &object.stop_signal,
        "StopGracePeriod" => object.stop_grace_period,
        "TTY" => object.tty,
        "OpenStdin" => object.open_stdin,
        "ReadOnly" => object.read_only,
        "Init" => object.init,
    });
    names
}

pub(super) fn of_node(old: &Node, new: &Node) -> Vec<&'static str> {
    let mut names = Vec::new();
    compare!(names, old.spec(), new.spec(), |object| {
        "Name" => &object.annotations().name,
        "Labels" => &object.annotations().labels,
        "Role" => object.desired_role,
        "Availability" => object.availability,
    });
    if old.role != new.role {
        names.push("CertificateRole");
    }
    names
}

pub(super) fn of_cluster(old: &Cluster, new: &Cluster) -> Vec<&'static str> {
    let mut names = Vec::new();
    compare!(names, old.spec.as_ref(), new.spec.as_ref(), |object| {
        "Labels" => object.map(|spec| &spec.annotations),
        "Orchestration" => object.map(|spec| &spec.orchestration),
        "Raft" => object.map(|spec| &spec.raft),
        "Dispatcher" => object.map(|spec| &spec.dispatcher),
        "CAConfig" => object.map(|spec| &spec.ca_config),
        "TaskDefaults" => object.map(|spec| &spec.task_defaults),
        "EncryptionConfig" => object.map(|spec| &spec.encryption_config),
    });
    compare!(names, old.root_ca.as_ref(), new.root_ca.as_ref(), |object| {
        "RootCA" => object.map(|root| &root.ca_cert),
        "RootRotation" => object.map(|root| &root.root_rotation),
        "WorkerToken" => object.and_then(|root| root.join_tokens.as_ref()).map(|tokens| &tokens.worker),
        "ManagerToken" => object.and_then(|root| root.join_tokens.as_ref()).map(|tokens| &tokens.manager),
    });
    compare!(names, old, new, |object| {
        "UnlockKey" => object.unlock_key.as_ref().map(|record| record.epoch),
        "Issuers" => (&object.issuer_chain, &object.past_issuers),
        "PastRoots" => &object.past_roots,
        "FeatureLevel" => object.feature_level,
        "Incarnation" => object.incarnation,
    });
    names
}
