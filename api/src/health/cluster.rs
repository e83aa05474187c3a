//! Rules for the cluster as a whole: its CA, backups, recoveries, and changes that are on hold.

use time::Duration;
use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_ca::Verifier;
use waxseal_cluster::{
    SigningCa, State, awaits_own_engine,
    backup::{Protection, describe_unsaved, protection},
    counted, date_time,
    objects::{Cluster, KeyRotation, NodeRole, recovery::Cause},
    plan::{is_rejected_join, is_uncertified, nodes_without_newest_keys},
    trust::{
        admission::{Blocker, blockers},
        ca_change::{is_signer_leaked, verifier_of},
        change_policy,
        future_root::FutureRoot,
        keys, unlock_key,
    },
};

use super::{Inputs, Refine, finding, node_subject, time, urgency::WORK_TIME};
use crate::{
    json::common::{time_text, timestamp_text},
    waxseal::{
        identity::Report,
        root_ca::{has_blocked_nodes, rotation_wait_reason},
    },
};

/// A nightly backup is overdue after this long.
const MAX_BACKUP_AGE: Duration = Duration::hours(26);
/// A client fetches a new unlock key right after the request that created it.
const KEY_FETCH_TIME: Duration = Duration::seconds(2);

pub(super) fn check(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let Some(cluster) = state.cluster() else {
        return;
    };
    findings.extend(cluster.signer_trouble.as_ref().map(|trouble| {
        let (since, error) = (timestamp_text(trouble.since.as_ref()).0, &trouble.error);
        let text = format!("no certificates have been signed since {since}: {error}");
        let found = finding(Code::ExternalCaFailing, text).fix(super::signer_fix(trouble.cause()));
        // A certificate that is about to expire has its own finding.
        let mut joins = (state.nodes()).filter(|it| is_uncertified(it) && !is_rejected_join(it));
        if joins.any(|node| inputs.is_within(node.meta().created_at, WORK_TIME)) {
            found.severity(Severity::Critical)
        } else {
            found
        }
    }));
    findings.extend(rejected_ca(inputs, state, cluster));
    findings.extend(recovery(state, cluster));
    approvals(inputs, state, findings);
    findings.extend(root_rotation(inputs, state, cluster));
    findings.extend(network_keys(inputs, state, cluster));
    findings.extend(takeover(state));
    findings.extend(backups(inputs, state, cluster));
    let leak = exposed_keys(state).or_else(|| {
        let text = "the signing key is marked as compromised, but no rotation is replacing it";
        (cluster.rotation().is_none() && is_signer_leaked(cluster))
            .then(|| finding(Code::NodeCaCompromised, text))
    });
    findings.extend(leak.map(|found| for_production(inputs, found)));
    let text = "`waxseal swarm rotate-keys` hasn't finished, so some old keys are still in use";
    let found = finding(Code::KeyRotationUnfinished, text);
    findings.extend(match keys::unfinished_rotation(state) {
        KeyRotation::None => None,
        // Each step of the command changes the cluster's record.
        KeyRotation::Routine => {
            Some(inputs.unless_overdue(cluster.meta().updated_at, WORK_TIME, found))
        }
        KeyRotation::Compromised => Some(found),
    });
    if !unlock_key::is_on(cluster) {
        findings.push(for_production(inputs, autolock_off(state)));
    }
    if state.is_unlock_key_undelivered() {
        let text = "no client has received the current unlock key, so you may be unable to unlock \
                    a manager after a restart";
        let found = finding(Code::UnlockKeyUndelivered, text);
        findings.push(inputs.unless_overdue(cluster.meta().updated_at, KEY_FETCH_TIME, found));
    }
    if let Some(reports) = &inputs.reports {
        let report = Report::new(state, &reports.identities, inputs.now);
        findings.extend(report.findings(!inputs.local.unlock_methods.is_empty()));
        findings.extend(report.rotation_finding());
    }
}

/// A client can turn off autolock by accident, by leaving the setting out of an update.
fn autolock_off(state: &State) -> Finding {
    const EFFECT: &str = "so a copy of a manager's disk exposes every key and secret";
    if !state.has_lost_autolock() {
        return finding(Code::AutolockOff, format!("autolock is off, {EFFECT}"));
    }
    let mut found = finding(
        Code::AutolockOff,
        format!("autolock was turned off, {EFFECT}"),
    );
    found.fix += "; if you meant to turn it off, confirm that with waxseal swarm update \
                  --autolock=false";
    found.severity(Severity::Warning)
}

/// Reports a CA that nodes reject. It is only a notice if the cluster has no such node.
fn rejected_ca(inputs: &Inputs, state: &State, cluster: &Cluster) -> Option<Finding> {
    let verdict = SigningCa::of(cluster).verdict(inputs.now);
    let mut nodes = state.nodes().filter_map(|node| verifier_of(node));
    let affected = nodes.find(|verifier| verdict.require(*verifier).is_err());
    let verifier = affected.unwrap_or(Verifier::Docker);
    let (name, objection) = (verifier.name(), verdict.require(verifier).err()?);
    let found = finding(
        Code::NodeCaRejected,
        format!("the CA is rejected by {name}: {objection}"),
    );
    Some(match affected {
        Some(_) => found,
        None => found.severity(Severity::Notice),
    })
}

/// Suggests `rotate-keys` only if it can replace one of the keys.
fn exposed_keys(state: &State) -> Option<Finding> {
    let mut found = finding(Code::KeysExposed, describe_exposure(state)?);
    let (_, keys) = keys::exposure(state)?;
    let steps: Option<Vec<_>> = keys.iter().map(|key| key.remaining_step(state)).collect();
    if let Some(steps) = steps {
        found = found.fix(steps.join("; ").replace('`', ""));
        found.command.clear();
    }
    Some(found)
}

/// Names the keys that a revoked or forcibly removed manager had, if any are still in use.
pub(crate) fn describe_exposure(state: &State) -> Option<String> {
    let (name, keys) = keys::exposure(state)?;
    let keys = Vec::from_iter(keys.iter().map(|credential| credential.noun)).join(", ");
    Some(format!(
        "manager {name} was revoked or forcibly removed, but its keys are still in use: {keys}"
    ))
}

/// Makes a finding critical if it fails the production checklist, and the client asked for that.
fn for_production(inputs: &Inputs, finding: Finding) -> Finding {
    if inputs.request.production {
        finding.severity(Severity::Critical)
    } else {
        finding
    }
}

fn backups(inputs: &Inputs, state: &State, cluster: &Cluster) -> Vec<Finding> {
    let protection = protection(state);
    let outdated = protection.outdated;
    let outdated = outdated.map(|reason| finding(Code::BackupOutdated, reason.to_string()));
    let unsaved = describe_unsaved(&protection.unsaved);
    let unsaved = unsaved.map(|text| finding(Code::GeneratedValueWithoutBackup, text));
    let due = overdue_backup(inputs, cluster, &protection)
        .into_iter()
        .chain(outdated);
    let found = due
        .map(|found| for_production(inputs, found))
        .chain(unsaved);
    found
        .map(|found| with_backup_command(state, found))
        .collect()
}

/// A new cluster gets one night for its first backup.
fn overdue_backup(inputs: &Inputs, cluster: &Cluster, protection: &Protection) -> Option<Finding> {
    let is_recent = |at| inputs.now - at <= MAX_BACKUP_AGE;
    let created = cluster
        .meta
        .as_ref()?
        .created_at
        .as_ref()
        .and_then(date_time);
    let missing = finding(Code::BackupOverdue, "no backup is recorded");
    match protection.stored_at.as_ref().and_then(date_time) {
        Some(at) if is_recent(at) => None,
        Some(at) => Some(finding(
            Code::BackupOverdue,
            format!("the last backup was created at {}", time(at)),
        )),
        // The other finding explains why the last backup doesn't count.
        None if protection.outdated.is_some() => None,
        None if created.is_some_and(is_recent) => Some(missing.severity(Severity::Notice)),
        None => Some(missing),
    }
}

/// Without an unlock key, the operator has to choose how to encrypt a backup.
fn with_backup_command(state: &State, finding: Finding) -> Finding {
    if state.cluster().is_some_and(|it| unlock_key::is_on(it)) {
        return finding;
    }
    let finding = finding.run(&["backup", "create", "--help"]);
    finding.fix("run waxseal backup create FILE with a recipient or a passphrase")
}

fn approvals(inputs: &Inputs, state: &State, findings: &mut Vec<Finding>) {
    let mut blocked: Vec<_> = (state
        .nodes()
        .map(|node| (node, blockers(state, node, inputs.now))))
    .collect();
    blocked.retain(|(_, blockers)| !blockers.is_empty());
    let restored = blocked
        .iter()
        .filter(|entry| entry.1.contains(&Blocker::Restored));
    let restored = restored.count();
    if restored > 0 {
        let text = format!(
            "{} can't rejoin without approval",
            counted(restored, "node")
        );
        let found = finding(Code::NodesAwaitApproval, text).fix(
            "remove unwanted nodes with waxseal node rm --force, and run waxseal node rejoin on each \
             worker that rejects the managers; then run waxseal node approve --restored",
        );
        findings.push(found);
    }
    for (node, blockers) in blocked {
        let name = state.node_label(node);
        if blockers.contains(&Blocker::UnsavedValues) {
            let text = format!(
                "node {name} is waiting because its tasks have secret or config values that the \
                 managers lost in a recovery"
            );
            let found = finding(Code::TaskHasNewerData, text).about(node_subject(node));
            findings.push(found.fix(
                "save the values, and then approve the node; waxseal node returns shows the commands",
            ));
        }
        if blockers.contains(&Blocker::KeyApproval) {
            let text = format!("node {name} is waiting for approval to rejoin");
            findings.push(finding(Code::NodesAwaitApproval, text).about(node_subject(node)));
        }
    }
}

fn root_rotation(inputs: &Inputs, state: &State, cluster: &Cluster) -> Option<Finding> {
    let rotation = change_policy::running(cluster)?;
    if let Some(root) = FutureRoot::find(cluster, inputs.now) {
        return Some(future_root(cluster, root));
    }
    let what = match cluster.rotation() {
        Some(_) => "the root rotation",
        None if rotation.options.compromised => "the replacement of a compromised issuer",
        None => return None,
    };
    let wait = rotation_wait_reason(state, inputs.now)?;
    let text = format!("{what} is waiting for {wait}");
    let mut found = finding(Code::RootRotationWaiting, text);
    if has_blocked_nodes(state, inputs.now) {
        found = found.fix("approve each node that is waiting to rejoin");
        found = found.inspect(&["node", "returns"]);
    }
    Some(inputs.unless_overdue(rotation.started_at, WORK_TIME, found))
}

fn future_root(cluster: &Cluster, root: FutureRoot) -> Finding {
    let text = format!(
        "the rotation's new root isn't valid until {}, so no node can join or renew its certificate",
        time_text(root.valid_from).0
    );
    let flag = if is_signer_leaked(cluster) {
        " --compromised"
    } else {
        ""
    };
    finding(Code::RootRotationWaiting, text)
        .severity(Severity::Critical)
        .fix(format!(
            "if this host's clock is behind, correct it; otherwise, run waxseal ca rotate --abort, \
             and then start again with waxseal ca rotate{flag}"
        ))
}

fn network_keys(inputs: &Inputs, state: &State, cluster: &Cluster) -> Option<Finding> {
    let keys = cluster.network_keys.as_ref()?;
    let rotated_at = keys.rotated_at.as_ref().and_then(date_time)?;
    let nodes = nodes_without_newest_keys(state);
    let first = nodes.first()?;
    // A node that has just joined lacks the keys too, but it holds nothing up.
    let is_due = keys.rotations_left() > 0 || inputs.now - rotated_at > Duration::DAY;
    is_due.then(|| {
        let nodes = counted(nodes.len(), "node");
        let text = format!("the next network keys are waiting for {nodes}, such as {first}");
        let found = finding(Code::NetworkKeysWaiting, text);
        let found = found.fix(format!("check the daemon and Docker Engine on {first}"));
        inputs.unless_overdue(keys.rotated_at, WORK_TIME, found)
    })
}

fn takeover(state: &State) -> Option<Finding> {
    let takeover = state.takeover()?;
    let mut moving = state.nodes().filter(|node| {
        node.role() == NodeRole::Manager
            && (node.manager_status.is_none() || awaits_own_engine(node))
    });
    let found = |text: String| finding(Code::TakeoverUnfinished, text);
    Some(if takeover.is_frozen() {
        found("the cluster rejects changes while it is being handed back to Docker".to_owned())
    } else if let Some(node) = moving.next() {
        found(format!(
            "the takeover is waiting for {}",
            state.node_label(node)
        ))
    } else {
        let text = "the managers' disks still hold Docker's copy of the keys and secrets";
        let fix = "if you won't move back to Docker, run waxseal takeover finish";
        found(text.to_owned()).severity(Severity::Notice).fix(fix)
    })
}

/// Lists the kinds of credentials that the cluster has, and how to check or replace each kind.
fn recovery(state: &State, cluster: &Cluster) -> Option<Finding> {
    let recovery = cluster.recovery.filter(|recovery| !recovery.reviewed)?;
    let cause = match recovery.cause() {
        Cause::ForceNewCluster => "was re-created with --force-new-cluster",
        Cause::Copy => "started from a copy of its data or from a shortened Raft log",
        Cause::Import => "was imported from a Docker manager's files",
    };
    let steps = [
        (
            true,
            "remove nodes that you had removed or revoked (`waxseal node ls`)",
        ),
        (
            true,
            "replace both join tokens (`waxseal swarm join-token --rotate ROLE`)",
        ),
        (
            state.join_tokens().next().is_some(),
            "check the limited tokens (`waxseal join-token ls`)",
        ),
        (
            state.users().next().is_some(),
            "check the users (`waxseal user ls`) and invalidate their certificates (`waxseal user \
             rotate-ca`)",
        ),
        (
            state.users().next().is_some() || state.confinements().next().is_some(),
            "check the grants of stacks and secrets (`waxseal stack ls`, `waxseal secret allow NAME`)",
        ),
        (
            state.sources().next().is_some(),
            "check the grants of sources (`waxseal source ls`)",
        ),
        (
            cluster
                .unlock_key
                .as_ref()
                .is_some_and(|record| !record.key.is_empty()),
            "replace the unlock key (`waxseal swarm unlock-key --rotate`)",
        ),
        (true, "repeat any rotation of a compromised root or key"),
    ];
    let steps = steps.iter().filter(|(applies, _)| *applies);
    let steps: Vec<_> = steps.map(|(_, step)| *step).collect();
    let text = format!("the cluster {cause}, and access that you revoked may work again");
    let fix = format!(
        "review the credentials; {}; then run `waxseal swarm dismiss-recovery`",
        steps.join("; ")
    );
    Some(finding(Code::CredentialsMayBeStale, text).fix(fix))
}
