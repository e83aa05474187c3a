//! Describes service identities, from the cluster's state and the nodes' reports.

use time::OffsetDateTime;
use waxseal_api_types::{
    WarningCode,
    findings::{Finding, Severity},
    identity::{IdentityRoot, IdentityStatus, JwtKey, TaskIdentity},
};
use waxseal_ca::{
    CaKind, CaValidity,
    service::{BACKDATE, CertificateInfo},
};
use waxseal_cluster::{
    State, counted, date_time,
    identity::{Generations, Progress, Reports, RotationStep, uses_identity},
    node_name,
    objects::{IdentityAuthority, NodeState, Task, TaskState},
    observed_state,
    plan::is_wanted,
    task_name,
};

use crate::{
    health::{Refine, finding, retry_severity},
    json::{common::time_text, enums::SharedEnum},
};

/// Maximum number of tasks in [`IdentityStatus::waiting_for`].
const MAX_LISTED: usize = 20;
/// With this lifetime, certificates outlast an outage from Friday evening to Monday morning.
const WEEKEND_LIFETIME_SECS: u64 = 96 * 60 * 60;

pub(crate) struct Report<'a> {
    state: &'a State,
    reports: &'a Reports,
    now: OffsetDateTime,
    authority: IdentityAuthority,
    generations: Generations,
}

impl<'a> Report<'a> {
    pub(crate) fn new(state: &'a State, reports: &'a Reports, now: OffsetDateTime) -> Report<'a> {
        let authority = state.identity_settings();
        Report {
            state,
            reports,
            now,
            generations: authority.generations(),
            authority,
        }
    }

    /// Describes a service's tasks, ordered by slot and node.
    pub(super) fn tasks(&self, service_id: &str) -> Vec<TaskIdentity> {
        let tasks = self.state.tasks_of_service(service_id);
        let mut tasks: Vec<_> = tasks.filter(|task| uses_identity(task)).collect();
        tasks.sort_by_key(|task| (task.slot, &task.node_id));
        tasks.into_iter().map(|task| self.task(task)).collect()
    }

    fn placed_tasks(&self) -> Vec<&Task> {
        let is_placed =
            |task: &&Task| is_wanted(task) && observed_state(task) >= TaskState::Assigned;
        let tasks = self.state.identity_tasks().map(|task| &**task);
        tasks.filter(is_placed).collect()
    }

    /// Returns the health model's findings about certificates for services.
    pub(crate) fn findings(&self, unlocks_unattended: bool) -> Vec<Finding> {
        let tasks = self.placed_tasks();
        let findings = [
            self.overdue_finding(&tasks),
            self.root_finding(),
            self.clock_finding(&tasks),
            self.outage_finding(&tasks).filter(|_| !unlocks_unattended),
        ];
        findings.into_iter().flatten().collect()
    }

    /// A rotation needs an operator if it is waiting for a task that reports an error.
    pub(crate) fn rotation_finding(&self) -> Option<Finding> {
        let blockers = (self.state).identity_rotation_blockers(self.reports, self.now);
        let tasks = counted(blockers.len(), "task");
        let text = format!("the rotation of the root for services is waiting for {tasks}");
        let found = finding(WarningCode::IdentityRotationWaiting, text);
        if blockers.iter().any(|it| !self.task(it).error.is_empty()) {
            Some(found)
        } else {
            (!blockers.is_empty()).then(|| found.in_progress())
        }
    }

    pub(super) fn status(&self, unlocks_unattended: bool) -> IdentityStatus {
        let authority = &self.authority;
        let tasks = self.placed_tasks();
        let pending = tasks
            .iter()
            .filter(|task| self.progress(task) != Progress::Current);
        let blockers = (self.state).identity_rotation_blockers(self.reports, self.now);
        let roots = authority.roots().filter_map(|(pem, state)| {
            let root = CertificateInfo::from_pem(pem)?;
            Some(IdentityRoot {
                fingerprint: hex::encode(root.sha256),
                not_after: time_text(root.not_after),
                state: state.to_owned().into(),
            })
        });
        let jwt_keys = authority.jwt_keys().map(|(key, state)| JwtKey {
            key_id: key.key_id(),
            algorithm: key.algorithm().to_owned(),
            state: state.to_owned().into(),
        });
        let findings = self.findings(unlocks_unattended);
        let earliest = tasks.iter().filter_map(|task| self.not_after(task)).min();
        IdentityStatus {
            trust_domain: authority.trust_domain.clone(),
            lifetime_secs: authority.lifetime_secs,
            jwt_lifetime_secs: authority.jwt_lifetime_secs,
            issuer: authority.token_issuer(),
            dns_suffixes: authority.dns_suffixes.clone(),
            roots: roots.collect(),
            jwt_keys: jwt_keys.collect(),
            rotation: authority.rotation_step().map(RotationStep::to_json),
            blocking_tasks: blockers.len(),
            waiting_for: (blockers.iter().take(MAX_LISTED).map(|task| self.task(task))).collect(),
            tasks: tasks.len(),
            pending_tasks: pending.count(),
            offline_tasks: (self
                .state
                .identity_tasks()
                .filter(|task| self.is_on_down_node(task)))
            .count(),
            earliest_expiration: earliest.map(time_text),
            warnings: findings.iter().map(Finding::to_warning).collect(),
        }
    }

    fn task(&self, task: &Task) -> TaskIdentity {
        let (held, node) = (self.reports.get(&task.id), self.state.node(&task.node_id));
        let error = match (held, &task.status) {
            _ if self.is_on_down_node(task) => {
                "the node is down; if it's gone, remove it with `waxseal node rm`"
            }
            _ if self.is_from_the_future(task) => {
                "the certificate isn't valid yet; check the managers' clocks, and renew it"
            }
            (Some(held), _) => &held.error,
            (None, status) => status.as_ref().map_or("", |status| &status.err),
        };
        let id = self.authority.spiffe_id_of(task);
        TaskIdentity {
            task_id: task.id.clone(),
            task: task_name(task),
            node_id: task.node_id.clone(),
            node: node.map_or("", |node| node_name(node)).to_owned(),
            spiffe_id: id.map(|id| id.to_string()).unwrap_or_default(),
            dns_names: self.state.identity_names(task),
            serial: held
                .map(|held| hex::encode(&held.serial))
                .unwrap_or_default(),
            not_after: self.not_after(task).map(time_text),
            state: self.progress(task).to_json(),
            error: error.to_owned(),
        }
    }

    fn progress(&self, task: &Task) -> Progress {
        let held = self.reports.get(&task.id);
        (self.state).identity_progress(task, held, self.generations, self.now)
    }

    fn not_after(&self, task: &Task) -> Option<OffsetDateTime> {
        date_time(self.reports.get(&task.id)?.not_after.as_ref()?)
    }

    /// Certificates renew after about a third of their lifetime, so a certificate that is past half
    /// of its lifetime has failed to renew.
    fn overdue_finding(&self, tasks: &[&Task]) -> Option<Finding> {
        // A certificate that ends with its root is shorter than its lifetime suggests.
        let root = CertificateInfo::from_pem(&self.authority.root.as_ref()?.cert)?;
        let overdue = tasks.iter().filter_map(|task| {
            let lifetime =
                time::Duration::seconds(self.authority.lifetime_secs_of(task).try_into().ok()?);
            let not_after = self
                .not_after(task)
                .filter(|end| *end < self.now + lifetime / 2 && *end != root.not_after)?;
            let severity = retry_severity(not_after - self.now, lifetime);
            Some((
                not_after,
                task.service_annotations.as_ref()?.name.as_str(),
                severity,
            ))
        });
        let overdue: Vec<_> = overdue.collect();
        let (not_after, service, _) = overdue.iter().min()?;
        let severity = overdue.iter().map(|(.., severity)| *severity).min()?;
        let text = format!(
            "the renewal of {} is overdue; the earliest, for service {service}, expires at {}",
            counted(overdue.len(), "service certificate"),
            time_text(*not_after).0
        );
        Some(
            finding(WarningCode::IdentitiesExpiring, text)
                .severity(severity)
                .inspect(&["identity", "ps", service]),
        )
    }

    fn root_finding(&self) -> Option<Finding> {
        let newest = self
            .authority
            .next_root
            .as_ref()
            .or(self.authority.root.as_ref());
        let root = CaValidity::all_from_pem(CaKind::Root, &newest?.cert).pop()?;
        let (start, end) = (time_text(root.not_before).0, time_text(root.not_after).0);
        let found = |text: String| finding(WarningCode::IdentityRootValidity, text);
        if root.not_before > self.now {
            let found = found(format!(
                "the newest root for services isn't valid until {start}"
            ));
            let found = found
                .run(&["identity", "status"])
                .severity(Severity::Critical);
            Some(
                found.fix(
                    "correct the managers' clocks, or run waxseal identity rotate --compromised",
                ),
            )
        } else if root.has_expired(self.now) {
            Some(
                found(format!("the root for services expired at {end}"))
                    .severity(Severity::Critical),
            )
        } else {
            (root.needs_replacement(self.now))
                .then(|| found(format!("the root for services expires at {end}")))
        }
    }

    /// Returns true if a task's certificate was signed while the leader's clock was ahead, and
    /// isn't valid yet.
    fn is_from_the_future(&self, task: &Task) -> bool {
        let lifetime = std::time::Duration::from_secs(self.authority.lifetime_secs_of(task));
        self.progress(task) == Progress::Current
            && self.not_after(task) > Some(self.now + lifetime + BACKDATE)
    }

    fn clock_finding(&self, tasks: &[&Task]) -> Option<Finding> {
        let task = tasks.iter().find(|task| self.is_from_the_future(task))?;
        let service = &task.service_annotations.as_ref()?.name;
        let text = format!("service {service} has a certificate that isn't valid yet");
        let found = finding(WarningCode::IdentitiesNotYetValid, text);
        let found = found.run(&["identity", "renew", service]);
        let fix = format!("check the managers' clocks, and then {}", found.fix);
        Some(found.fix(fix))
    }

    fn is_on_down_node(&self, task: &Task) -> bool {
        let node = self.state.node(&task.node_id);
        node.is_some_and(|node| node.status().state() == NodeState::Down)
    }

    /// A lifetime that a service chose for itself doesn't cause this warning.
    fn outage_finding(&self, tasks: &[&Task]) -> Option<Finding> {
        let encryption = self.state.cluster()?.spec().encryption_config();
        let uses_default = |task: &&Task| task.identity.iter().any(|it| it.lifetime_secs == 0);
        let lifetime = self.authority.lifetime_secs;
        let is_at_risk = encryption.auto_lock_managers
            && lifetime < WEEKEND_LIFETIME_SECS
            && tasks.iter().any(uses_default);
        let margin = match lifetime * 2 / 3 / 60 {
            minutes @ ..120 => counted(usize::try_from(minutes).ok()?.max(1), "minute"),
            minutes => counted(usize::try_from(minutes / 60).ok()?, "hour"),
        };
        is_at_risk.then(|| {
            let text = format!(
                "service certificates start to expire if the managers stay locked for about {margin}"
            );
            finding(WarningCode::IdentitiesNeedUnlock, text)
        })
    }
}
