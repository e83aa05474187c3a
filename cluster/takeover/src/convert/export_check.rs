//! Finds what prevents giving a cluster to stock managers, and what they can't keep.

use time::OffsetDateTime;
use waxseal_ca::{Problem, Verifier};
use waxseal_cluster::{
    CertificateStatus, SigningCa, State, awaits_approval, config_ids,
    identity::{settings_of, uses_identity},
    is_final, is_waxseal_node,
    objects::{Cluster, Node, NodeRole, Service, ServiceSpec, TaskState},
    observed_state,
    plan::{is_host_image, is_revoked},
    runs_containers, secret_name, service_name, shell_word,
    trust::floor,
    trust::unlock_key,
    variables,
};

use super::{
    Finding, Severity, export,
    findings::Findings,
    losses,
    nodes::{self, is_changing_role, is_ready},
    review, services,
    tasks::is_running,
};

/// Lists what prevents handing this state to stock managers, and what they would lose.
pub fn check_export(state: &State, now: OffsetDateTime) -> Vec<Finding> {
    let mut findings = Findings::default();
    if let Some(cluster) = state.cluster() {
        check_ca(state, cluster, now, &mut findings);
        check_settings(cluster, &mut findings);
    }
    for node in state.nodes() {
        check_node(node, &mut findings);
        check_certificates(state, node, now, &mut findings);
    }
    for node in floor::unreleased_workers(state).filter(|node| !is_ready(node)) {
        let problem =
            "the worker is offline, so it can't learn that it may trust Docker's managers";
        let fix = "start it before you continue. Otherwise, run `waxseal node rejoin` on it later, \
                   with the address and worker token of a Docker manager";
        findings.notice("worker-not-released", &nodes::label(node), problem, fix);
    }
    for service in state.services() {
        check_service(state, service, &mut findings);
    }
    match export(state) {
        Ok(after) => losses::find(state, &after.store, &mut findings),
        Err(it) => findings.block(it.code, &it.object, &it.problem, &it.fix),
    }
    check_origins(state, &mut findings);
    findings.into_list()
}

fn check_origins(state: &State, findings: &mut Findings) {
    for (secret, origin) in state.secrets_with_origin() {
        let label = format!("secret {}", secret_name(secret));
        let problem = match origin.sourced() {
            Some(_) => "Docker keeps the current value, but won't refresh it",
            None => "Docker keeps the generated value, but won't rotate it",
        };
        let fix = "declare the secret as external in its stack file";
        findings.notice("driver-lost", &label, problem, fix);
    }
    for secret in state.secrets().filter(|it| it.has_generated_values()) {
        let label = format!("secret {}", secret_name(secret));
        let problem = "the cluster has the only copy of its generated values. Docker drops the \
                       earlier versions, and erases the current one when the secret is removed";
        let fix = "save all versions with `waxseal backup create` before you continue, so that \
                   `waxseal backup extract` can get them back. Declare the secret as external \
                   before you deploy its stack again, or `docker stack rm` will erase it";
        findings.notice("only-copy", &label, problem, fix);
    }
    for value in state.retained_values().filter(|value| value.is_only_copy) {
        let (kind, name) = (value.kind, shell_word(value.name));
        let problem = format!("Docker can't keep the retained value of a removed {kind}");
        let keep = if value.is_overridden {
            format!("by deploying stack {} again", shell_word(value.stack))
        } else {
            format!("with `waxseal secret create {name} --driver generate`")
        };
        let fix = format!(
            "save it with `waxseal backup create` and then erase it with `waxseal {kind} rm \
             --retained {name}`. If no {kind} has its name, you can instead keep it {keep}"
        );
        findings.block(
            "retained-value",
            &format!("{kind} {}", value.name),
            &problem,
            &fix,
        );
    }
}

fn check_ca(state: &State, cluster: &Cluster, now: OffsetDateTime, findings: &mut Findings) {
    let Some(root) = &cluster.root_ca else { return };
    let rotate = "run `waxseal ca rotate` and wait for it to finish";
    // Docker's managers also verify clients, so they need a root that allows both usages.
    let mut objections = SigningCa::current(cluster)
        .verdict(now)
        .objections
        .into_iter();
    let objection = objections.find(|objection| {
        objection.is_from(Verifier::Docker) || objection.problem == Problem::ExtendedKeyUsage
    });
    if root.root_rotation.is_some() || cluster.trusted_roots() != root.ca_cert {
        let problem = "a root rotation is in progress";
        findings.block("root-rotation", "", problem, "wait for it to finish");
    } else if SigningCa::current(cluster).is_external(cluster) {
        let problem = "an external CA signs the swarm's certificates";
        findings.block("external-ca", "", problem, rotate);
    } else if !cluster.issuer_chain.is_empty() {
        let problem = "an intermediate CA signs the swarm's certificates";
        let fix = "run `waxseal ca rotate --generate` and wait for it to finish";
        findings.block("intermediate-ca", "", problem, fix);
    } else if let Some(objection) = objection {
        let problem = format!("Docker's managers can't use the swarm's root CA: {objection}");
        findings.block("root-unusable", "", &problem, rotate);
    }
    if waxseal_cluster::trust::ca_change::is_signer_leaked(cluster) {
        let problem = "the CA's key is marked as compromised, and Docker doesn't keep that mark";
        findings.notice("root-compromised", "", problem, rotate);
    }
    let mut workers = state.nodes().filter(|node| node.role() == NodeRole::Worker);
    if cluster.past_issuers.iter().any(|issuer| !issuer.target)
        && workers.any(|node| is_waxseal_node(node))
    {
        let problem = "Waxseal's workers accept only the CAs that have signed so far, so they would \
                       reject Docker's managers after `docker swarm ca --rotate`";
        findings.block("retired-issuers", "", problem, rotate);
    } else if !cluster.past_issuers.is_empty() {
        let problem = "Docker accepts certificates from any CA under the root CA, even CAs that \
                       were retired";
        findings.notice("retired-issuers", "", problem, rotate);
    }
}

fn check_settings(cluster: &Cluster, findings: &mut Findings) {
    let epoch = unlock_key::epoch(cluster);
    if cluster.unlock_shares.is_some_and(|it| it.epoch == epoch) {
        let problem = "Docker can't be unlocked with shares of the unlock key";
        let fix = "save the key that `waxseal swarm unlock-key` prints";
        findings.notice("unlock-shares", "", problem, fix);
    }
    if let mtu @ 1.. = cluster.network_mtu {
        let problem = "Docker has no default MTU for new networks; existing networks keep theirs";
        let fix = format!("create networks with `--opt com.docker.network.driver.mtu={mtu}`");
        findings.notice("network-mtu", "", problem, &fix);
    }
    let keys = cluster.network_keys.as_ref();
    if keys.is_some_and(|keys| keys.rotations_left() > 0) {
        let problem = "the network keys are being replaced, which takes Docker up to 36 hours";
        findings.notice(
            "network-keys",
            "",
            problem,
            "wait for the rotation to finish",
        );
    }
}

fn check_node(node: &Node, findings: &mut Findings) {
    let (label, id) = (nodes::label(node), &node.id);
    let is_manager = node.role() == NodeRole::Manager;
    let demote = format!("run `waxseal node demote {id}`");
    if awaits_approval(node) || node.is_blocked() {
        let problem = "the node was restored from a backup, and Docker would admit it without \
                       approval";
        let fix = format!("run `waxseal node approve {id}` or `waxseal node rm --force {id}`");
        findings.block("node-approval", &label, problem, &fix);
    } else if is_changing_role(node) || is_manager != node.manager_status.is_some() {
        let problem = "the node is being promoted or demoted";
        let fix = format!(
            "wait for the change to finish. If the node is offline, run `waxseal node demote {id}`"
        );
        findings.block("role-change", &label, problem, &fix);
    } else if node.engine_move.is_some() || !node.takes_engine.is_empty() {
        let problem = "Waxseal is still adopting the node's Docker Engine";
        findings.block(
            "engine-adoption",
            &label,
            problem,
            "wait for the move to finish",
        );
    } else if is_manager && !is_ready(node) {
        let fix = format!("start and unlock the manager, or {demote}");
        findings.block(
            "manager-not-ready",
            &label,
            "the manager is not ready",
            &fix,
        );
    } else if is_manager && !runs_containers(node) {
        let problem = "the manager has no Docker Engine that could take its place";
        let fix = format!("run `waxseal engine attach` on its host, or {demote}");
        findings.block("manager-without-engine", &label, problem, &fix);
    }
}

fn check_certificates(state: &State, node: &Node, now: OffsetDateTime, findings: &mut Findings) {
    let (label, seconds) = (nodes::label(node), now.unix_timestamp());
    let mut records = state.certificates_of(&node.id);
    let has_revoked = records.any(|record| {
        record.status_at(seconds) == CertificateStatus::Revoked && record.not_after > seconds
    });
    if has_revoked || is_revoked(state, node, now) {
        let problem = "Docker will accept the node's revoked certificates until they expire";
        let fix = format!("remove the node with `waxseal node rm --force {}`", node.id);
        findings.notice("revocation-lost", &label, problem, &fix);
    }
    if node.quarantined_at.is_some() || node.pending_return.is_some() {
        let problem = "the node's certificate is no longer valid, and Docker can't readmit it";
        let fix = "let the node rejoin before the move, or rejoin it with a token afterward";
        findings.notice("node-certificate", &label, problem, fix);
    }
}

fn check_service(state: &State, service: &Service, findings: &mut Findings) {
    let (name, label) = (service_name(service), services::label(service));
    let Some(spec) = &service.spec().task else {
        return;
    };
    for target in spec.networks.iter().map(|network| network.target.as_str()) {
        if ["none", "default"].contains(&target) {
            let problem = format!("Docker's managers can't attach services to network {target}");
            let fix = format!(
                "run `docker service update --network-rm {} {}`",
                shell_word(target),
                shell_word(name)
            );
            findings.block("network-none", &label, &problem, &fix);
        }
    }
    let mut tasks = state.tasks_of_service(&service.id);
    if service.spec.as_ref().and_then(settings_of).is_some()
        || tasks.any(|task| uses_identity(task))
    {
        let problem = "Docker can't issue or renew identities, so the service's TLS would fail";
        let fix = format!(
            "run `docker service update --label-add waxseal.identity=false {}` and wait for \
             its tasks to be replaced, or remove the service",
            shell_word(name)
        );
        findings.block("identity", &label, problem, &fix);
    }
    let mut tasks = state.tasks_of_service(&service.id);
    let has_labels = |spec: &ServiceSpec| !variables::requested(spec).is_empty();
    if service.spec.iter().any(has_labels)
        || tasks.any(|task| !task.variables.is_empty() && !is_final(task))
    {
        let problem =
            "Docker can't set variables from secrets, so new tasks would start without them";
        let fix = format!(
            "give the service its values another way, remove its `waxseal.env` labels with `docker \
             service update --label-rm LABEL {}`, and wait for its tasks to be replaced; or remove \
             the service",
            shell_word(name)
        );
        findings.block("variables", &label, problem, &fix);
    }
    let mut tasks = state.tasks_of_service(&service.id);
    if config_ids(spec).next().is_some()
        && tasks
            .any(|task| (TaskState::Assigned..TaskState::Running).contains(&observed_state(task)))
    {
        let problem = "a task that hasn't started yet may fail, because Docker's managers don't \
                       send the task's own copies of its configs";
        let fix = "wait for the task to start, unless the service restarts failed tasks";
        findings.notice("config-starting", &label, problem, fix);
    }
    if spec.container.iter().any(|it| is_host_image(&it.image)) {
        let problem = "Docker may assign native tasks to Docker Engines, which would try to pull \
                       an image named `host`";
        let fix = "add a constraint that only Waxseal workers satisfy, or remove the service";
        findings.notice("native-service", &label, problem, fix);
    }
    for task in state.tasks_of_service(&service.id) {
        let container = task.spec().container.as_ref();
        let node = state.node(&task.node_id);
        if is_running(task)
            && container.is_some_and(|container| is_host_image(&container.image))
            && node.is_some_and(|node| node.role() == NodeRole::Manager)
        {
            let problem = "the task will stop, because Docker's managers can't run native tasks";
            let label = review::label(task);
            findings.add(Severity::Replaced, "native-task", &label, problem, "");
        }
    }
}
