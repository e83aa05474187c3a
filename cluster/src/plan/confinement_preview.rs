//! Describes a change to a stack's confinement by comparing the state before and after it.
//!
//! Each state is reduced to facts about what it stores and serves, and the preview lists the facts
//! that differ. The state and its objects are destructured without `..`, so a new field doesn't
//! compile until it has a fact or a reason not to have one.

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;

use super::{homes::volumes::is_local_volume, is_current, unplaceable};
use crate::{
    State,
    access::{
        GrantKind,
        confinement::{constraints_of, limits_of, settings},
    },
    counted,
    objects::{
        Config, Confinement, Role, Secret, SecretOrigin, SecretSource, Service, ServiceSpec,
        SourceGrant, Task, UsePolicy,
        names::{config_name, name_of, network_name, node_name, secret_name, service_name},
        references::is_final,
        tasks::is_wanted,
    },
    state::{access::AccessTables, sources::SourceTables},
};

/// What a command would change.
#[derive(Debug, Default)]
pub struct Preview {
    /// The names of the services whose effective specs change.
    pub updated_services: Vec<String>,
    /// The names of the services that can no longer be rolled back.
    pub services_without_rollback: Vec<String>,
    /// One sentence for each other consequence, sorted by object.
    pub consequences: Vec<String>,
    /// The consequences that restart tasks, or keep them from running as they do now.
    pub disruptions: Vec<String>,
    /// The remaining consequences. Objects with the same consequence share a sentence.
    pub summary: Vec<String>,
}

/// Pairs of an object and a phrase that can follow "will" or "will no longer".
#[derive(Default)]
struct Facts(BTreeSet<(String, String)>);

/// The start of a phrase about something that stays the same. The end of such a fact isn't listed,
/// because other facts describe what changes then.
const KEEP: &str = "keep";
/// Maximum number of objects in one sentence of a summary, which keeps it to a few lines.
const MAX_SUBJECTS: usize = 8;
/// The lowest limits that a Docker Engine accepts, in billionths of a CPU and in bytes.
const MIN_ENGINE_CPUS: i64 = 10_000_000;
const MIN_ENGINE_MEMORY: i64 = 6 << 20;

impl Preview {
    /// Compares two states. The preview also names the ambiguous settings of `stack`'s services.
    pub(crate) fn new(before: &State, after: &State, stack: &str, now: OffsetDateTime) -> Preview {
        let (mut preview, mut notices) = (Preview::default(), Facts::default());
        let mut rollouts = Facts::default();
        for old in before.services() {
            let (name, Some(new)) = (service_name(old), after.service(&old.id)) else {
                continue;
            };
            let [old_task, new_task] =
                [old, new].map(|service| service.spec.as_ref().map(|spec| &spec.task));
            if old_task != new_task {
                preview.updated_services.push(name.to_owned());
                rollouts.rollout(after, (old, new), now);
            }
            if old.previous_spec.is_some() && new.previous_spec.is_none() {
                preview.services_without_rollback.push(name.to_owned());
            }
        }
        for service in before.service_names.in_stack(stack) {
            let request = service.spec.as_ref().and_then(|it| before.request_of(it));
            if let Some(request) = request.filter(|it| !it.ambiguous.is_empty()) {
                let text = format!(
                    "{KEEP} these settings as its own until its next deploy, although confinement \
                     may have added them: {}",
                    request.ambiguous.join(", ")
                );
                notices.add("service", service_name(service), text);
            }
        }
        let [Facts(old), Facts(new)] = [before, after].map(Facts::from_state);
        let lost = old
            .difference(&new)
            .filter(|item| !item.1.starts_with(KEEP));
        let lost = lost.map(|item| (item, "will no longer"));
        let gained = new.difference(&old).chain(&notices.0).chain(&rollouts.0);
        let mut all: Vec<_> = lost.chain(gained.map(|item| (item, "will"))).collect();
        all.sort_by_key(|((object, _), _)| object);
        let mut shared = BTreeMap::<_, Vec<&str>>::new();
        for (fact @ (object, text), verb) in all {
            let sentence = format!("{object} {verb} {text}");
            if rollouts.0.contains(fact) {
                preview.disruptions.push(sentence.clone());
            } else {
                shared.entry((verb, text)).or_default().push(object);
            }
            preview.consequences.push(sentence);
        }
        for ((verb, text), objects) in shared {
            let sentence = |objects: &[&str]| format!("{} {verb} {text}", objects.join(", "));
            preview
                .summary
                .extend(objects.chunks(MAX_SUBJECTS).map(sentence));
        }
        preview.summary.sort();
        preview
    }
}

impl Facts {
    fn add(&mut self, kind: &str, name: &str, text: impl Into<String>) {
        self.0.insert((format!("{kind} {name}"), text.into()));
    }

    #[rustfmt::skip]
    fn from_state(state: &State) -> Facts {
        let State {
            services, secrets, configs, network_names, access, sources,
            // These change only later, when the leader acts on a new spec. See `Facts::rollout`.
            tasks: _, address_book: _,
            // Confinement neither changes these nor affects how they are served.
            cipher: _, cluster: _, nodes: _, bans: _, certificates: _, join_tokens: _, identity: _,
            earlier_versions: _, former_services: _, usage: _, lifetimes: _,
            // Every command can change these.
            version: _, last_time: _, audit: _, last_uses: _, activity: _,
            // These are derived from objects that have facts.
            versioned: _, networks: _, outgoing_networks: _, removed_networks: _, reserving: _,
            secret_names: _, config_names: _, service_names: _, hostnames: _, node_keys: _,
            task_index: _, secret_users: _, config_users: _,
            credentials: _, with_origin: _,
        } = state;
        let AccessTables { users, confinements, authority: _ } = access;
        let SourceTables { sources, retained, keys: _, orders: _ } = sources;
        let mut facts = Facts::default();
        for service in services.values() {
            let Service {
                spec,
                // `Preview::new` compares these.
                previous_spec: _, previous_spec_version: _, spec_version: _,
                // These identify the service or track its progress.
                id: _, meta: _, endpoint: _, update_status: _, pending_delete: _, job_status: _,
                spec_changed: _, previous_spec_changed: _, known_checks: _, saved_homes: _,
                // Only a deploy sets these.
                former_stack: _, former_stack_until: _, deployed: _, previous_deployed: _,
                deployed_in: _,
            } = &**service;
            spec.iter().for_each(|spec| facts.service(state, spec));
        }
        for secret in secrets.iter().map(|secret| &*secret.object) {
            let Secret {
                policy, origin,
                id: _, meta: _, spec: _, internal: _, history: _, created_by: _, generated_in: _,
                is_generated: _, is_from_source: _, starts_with_placeholder: _,
            } = secret;
            facts.policy(state, "secret", secret_name(secret), policy.as_deref());
            origin.iter().for_each(|origin| facts.origin(state, secret, origin));
        }
        for config in configs.values() {
            let Config { policy, id: _, meta: _, spec: _, history: _, created_by: _ } = &**config;
            facts.policy(state, "config", config_name(config), policy.as_deref());
        }
        for value in retained.values() {
            facts.policy(state, value.noun(), &value.name, value.policy.as_deref());
        }
        for source in sources.values() {
            let SecretSource {
                name, grants, meta: _, refresh_secs: _, vault: _, acme: _,
            } = &**source;
            for SourceGrant { stack, prefix } in grants {
                facts.add("source", name, format!("let stack {stack} read {prefix}"));
            }
        }
        for user in users.values().filter(|user| user.role() == Role::Deployer) {
            for stack in user.stacks.iter().filter(|id| state.confinement(id).is_some()) {
                facts.add("user", &user.name, format!("manage stack {stack}"));
            }
        }
        for confinement in confinements.values() {
            let Confinement { stack, grants, meta: _ } = &**confinement;
            facts.add("stack", stack, "be confined and open to its deployers");
            for grant in grants {
                facts.add("stack", stack, format!("have {}", grant.flag()));
            }
            let names = network_names.in_stack(stack).map(|network| network_name(network));
            for name in names.filter(|name| !confinement.has(GrantKind::Share, name)) {
                facts.add("network", name, "reject other services and standalone containers");
            }
        }
        facts
    }

    fn service(&mut self, state: &State, spec: &ServiceSpec) {
        let (name, Some(task)) = (name_of(spec.annotations.as_ref()), &spec.task) else {
            return;
        };
        let mut add = |text: String| self.add("service", name, text);
        for setting in settings(task) {
            add(format!("have the {setting}"));
        }
        for attachment in &task.networks {
            let network = state.network(&attachment.target);
            let network = network.map_or(&*attachment.target, |network| network_name(network));
            for alias in &attachment.aliases {
                add(format!(
                    "be reachable by the alias {alias} on network {network}"
                ));
            }
        }
        for claim in state.identity_claims(spec) {
            add(format!("get identities with {claim}"));
        }
        if spec.request.is_some() && state.confined_owner(name).is_none() {
            add(format!(
                "{KEEP} the restrictions of its confinement until its next deploy"
            ));
        }
        let (secrets, configs) = (&task.container().secrets, &task.container().configs);
        let secrets = secrets.iter().map(|used| ("secret", &used.secret_name));
        let referenced = secrets.chain(configs.iter().map(|used| ("config", &used.config_name)));
        for (kind, used) in referenced.filter(|(_, used)| state.is_foreign_to(spec, used)) {
            add(format!("be unable to pause or roll back {kind} {used}"));
        }
    }

    fn policy(&mut self, state: &State, kind: &str, name: &str, policy: Option<&UsePolicy>) {
        let users = match (policy, state.confined_owner(name)) {
            (None, None) => {
                return self.add(
                    kind,
                    name,
                    "be available to new services that aren't confined",
                );
            }
            (None, Some(stack)) => vec![format!("stack {stack}")],
            (Some(UsePolicy { stacks, services }), _) => {
                self.add(
                    kind,
                    name,
                    "have its own policy, so that its users stay the same",
                );
                let stacks = stacks.iter().map(|stack| format!("stack {stack}"));
                let services = services.iter().map(|service| format!("service {service}"));
                stacks.chain(services).collect()
            }
        };
        self.add(kind, name, format!("be limited to {}", users.join(", ")));
    }

    fn origin(&mut self, state: &State, secret: &Secret, origin: &SecretOrigin) {
        let (name, Some(group)) = (secret_name(secret), state.group_of(secret)) else {
            return;
        };
        let SecretOrigin {
            released_stack,
            needs_grant,
            // This determines the group.
            from: _,
            changed_at: _,
            revision: _,
            certificate: _,
        } = origin;
        let Some(settings) = state.source(&group.driver) else {
            return;
        };
        let (source, subject) = (&group.driver, &group.subject);
        let text = match state.check_origin(name, origin) {
            Ok(()) => format!("be refreshed from source {source} on behalf of {subject}"),
            Err(_) => format!(
                "need a grant to be refreshed: `{}`",
                settings.allow_command(subject, &group.reference)
            ),
        };
        self.add("secret", name, text);
        if !released_stack.is_empty() && state.confined_owner(name).is_none() {
            let text = match needs_grant {
                true => format!("{KEEP} its value, because it has no grant for source {source}"),
                false => format!("{KEEP} its access to source {source} without a grant"),
            };
            self.add("secret", name, text);
        }
    }

    /// Adds the limits that Docker Engines reject when they create a container.
    fn rejected_limits(&mut self, state: &State, name: &str, [cpus, memory, _]: [i64; 3]) {
        if (1..MIN_ENGINE_CPUS).contains(&cpus) || (1..MIN_ENGINE_MEMORY).contains(&memory) {
            let text = "fail to start containers, which need at least 0.01 CPUs and 6m of memory";
            self.add("service", name, text);
        }
        let nodes = state.nodes();
        let small =
            nodes.filter(|node| (1..cpus).contains(&node.description().resources().nano_cpus));
        let small: Vec<_> = small.map(|node| node_name(node)).collect();
        if !small.is_empty() {
            let nodes = small.join(", ");
            let text = format!(
                "fail to start containers on nodes with fewer CPUs than its limit: {nodes}"
            );
            self.add("service", name, text);
        }
    }

    /// Adds the local volumes of a service that a new constraint may move to another node.
    fn stranded_volumes(&mut self, state: &State, old: &Service, new: &Service) {
        let [Some(before), Some(after)] =
            [old, new].map(|service| service.spec.as_ref()?.task.as_deref())
        else {
            return;
        };
        let is_narrower = constraints_of(after)
            .iter()
            .any(|constraint| !constraints_of(before).contains(constraint));
        let mounts = after.container().mounts.iter();
        let local = mounts.filter(|mount| is_local_volume(mount));
        let volumes = Vec::from_iter(local.map(|mount| mount.source.as_str())).join(", ");
        if is_narrower && !volumes.is_empty() && state.tasks_of_service(&new.id).next().is_some() {
            let text = format!(
                "leave the data in these local volumes behind if a task moves to another \
                 node: {volumes}"
            );
            self.add("service", service_name(new), text);
        }
    }

    /// Adds what the leader will do about a service's new spec.
    fn rollout(&mut self, state: &State, (old, new): (&Service, &Service), now: OffsetDateTime) {
        let name = service_name(new);
        let is_outdated = |task: &Task| {
            let node = state.node(&task.node_id).map(|node| &**node);
            is_current(old, task, node) && !is_current(new, task, node)
        };
        let tasks = state.tasks_of_service(&new.id);
        let live = tasks.filter(|task| is_wanted(task) && !is_final(task));
        match live.filter(|task| is_outdated(task)).count() {
            0 => {}
            count => self.add(
                "service",
                name,
                format!("replace {}", counted(count, "task")),
            ),
        }
        self.stranded_volumes(state, old, new);
        // A service that isn't a job starts a task in every slot whose task has an outdated spec.
        let place = |task: &Task| (task.slot, (task.slot == 0).then(|| task.node_id.clone()));
        let tasks = || state.tasks_of_service(&new.id);
        let busy: BTreeSet<_> = tasks()
            .filter(|task| !is_final(task))
            .map(|task| place(task))
            .collect();
        let mut finished = tasks().filter(|task| task.job_iteration.is_none() && is_outdated(task));
        if finished.any(|task| !busy.contains(&place(task))) {
            self.add("service", name, "run its finished tasks again");
        }
        self.rejected_limits(state, name, limits_of(new.spec().task()));
        if let Some(why) = unplaceable(state, new, now) {
            let constraints = constraints_of(new.spec().task()).join(", ");
            let text = format!("have no suitable node with the constraints [{constraints}]: {why}");
            self.add("service", name, text);
        }
    }
}
