//! Converts state changes into the events that `docker events` shows.
//!
//! Events are derived from the replicated state, so every manager emits the same events, each with
//! the time of the command that made the change.

use std::collections::BTreeMap;

use time::OffsetDateTime;

use crate::{
    current_version,
    objects::{
        Availability, Node, NodeRole, NodeState, Reachability, Service, VersionHistory, names,
        nodes::node_state, service_spec::Mode, update_status,
    },
    state::change::{Change, ChangeRecord},
};

type Attributes = BTreeMap<String, String>;

/// A cluster event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// `secret`, `config`, `service`, `node`, or `network`.
    pub kind: &'static str,
    /// The kind of change.
    pub action: Action,
    /// The object's ID.
    pub id: String,
    /// The object's name and, for updates, the changed values: `replicas.old`, `replicas.new`, …
    pub attributes: BTreeMap<String, String>,
    /// The time of the command.
    pub time: OffsetDateTime,
}

/// The kind of change to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The object was created.
    Create,
    /// The object was changed.
    Update,
    /// The object was removed.
    Remove,
}

impl Action {
    /// Returns the action's name as it appears in the event.
    pub fn as_str(self) -> &'static str {
        match self {
            Action::Create => "create",
            Action::Update => "update",
            Action::Remove => "remove",
        }
    }
}

impl Event {
    /// Returns the events for all of a command's changes, in order.
    pub fn from_record(record: &ChangeRecord) -> impl Iterator<Item = Event> {
        record
            .changes
            .iter()
            .filter_map(|change| Event::from_change(change, record.time))
    }

    /// Returns the event for a change made at `time`. As with Docker Engine, there are no events
    /// for tasks or for the cluster object.
    pub fn from_change(change: &Change, time: OffsetDateTime) -> Option<Event> {
        let (old_version, new_version) = change.versions();
        let action = match (old_version, new_version) {
            (None, Some(_)) => Action::Create,
            // Only the managers' internal fields changed.
            (Some(old), Some(new)) if old == new && old != 0 => return None,
            (Some(_), Some(_)) => Action::Update,
            (Some(_), None) => Action::Remove,
            (None, None) => return None,
        };
        let mut attributes = BTreeMap::new();
        let name = match change {
            Change::Cluster { .. }
            | Change::Task { .. }
            | Change::Certificate { .. }
            | Change::Erasure => {
                return None;
            }
            Change::Secret { old, new } => {
                if let (Some(old), Some(new)) = (old, new) {
                    compare_versions(&mut attributes, &old.history, &new.history);
                }
                names::secret_name(new.as_ref().or(old.as_ref())?)
            }
            Change::Config { old, new } => {
                if let (Some(old), Some(new)) = (old, new) {
                    compare_versions(&mut attributes, &old.history, &new.history);
                }
                names::config_name(new.as_ref().or(old.as_ref())?)
            }
            Change::Service { old, new } => {
                if let (Some(old), Some(new)) = (old, new) {
                    compare_services(&mut attributes, old, new);
                }
                names::service_name(new.as_ref().or(old.as_ref())?)
            }
            Change::Network { old, new } => names::network_name(new.as_ref().or(old.as_ref())?),
            Change::Node { old, new } => {
                if let (Some(old), Some(new)) = (old, new) {
                    compare_nodes(&mut attributes, old, new);
                }
                names::node_name(new.as_ref().or(old.as_ref())?)
            }
        };
        attributes.insert("name".into(), name.to_owned());
        Some(Event {
            kind: change.kind(),
            action,
            id: change.id().to_owned(),
            attributes,
            time,
        })
    }
}

/// Adds the old and new versions of a secret or config if its data changed.
fn compare_versions(
    attributes: &mut Attributes,
    old: &Option<Box<VersionHistory>>,
    new: &Option<Box<VersionHistory>>,
) {
    let [old, new] = [old, new].map(|history| current_version(history.as_deref()));
    add_if_changed(attributes, "version", old, new);
}

fn compare_services(attributes: &mut Attributes, old: &Service, new: &Service) {
    if let (Some(before), Some(after)) = (replicas(old), replicas(new)) {
        add_if_changed(attributes, "replicas", before, after);
    }
    let [before, after] = [old, new].map(|service| &service.spec().task().container().image);
    add_if_changed(attributes, "image", before, after);
    let (before, after) = (update_state(old), update_state(new));
    if before != after {
        let ends = [("updatestate.old", before), ("updatestate.new", after)];
        for (key, state) in ends {
            if let Some(state) = state {
                attributes.insert(key.into(), state.into());
            }
        }
    }
}

fn compare_nodes(attributes: &mut Attributes, old: &Node, new: &Node) {
    add_if_changed(
        attributes,
        "availability",
        availability(old),
        availability(new),
    );
    add_if_changed(attributes, "role", role(old), role(new));
    add_if_changed(attributes, "state", state(old), state(new));
    let before = old.manager_status.as_ref();
    let after = new.manager_status.as_ref();
    if let (Some(before), Some(after)) = (before, after) {
        add_if_changed(attributes, "leader", before.leader, after.leader);
        add_if_changed(
            attributes,
            "reachability",
            reachability(before.reachability()),
            reachability(after.reachability()),
        );
    }
}

fn add_if_changed<T: PartialEq + ToString>(
    attributes: &mut Attributes,
    what: &str,
    old: T,
    new: T,
) {
    if old != new {
        attributes.insert(format!("{what}.old"), old.to_string());
        attributes.insert(format!("{what}.new"), new.to_string());
    }
}

fn replicas(service: &Service) -> Option<u64> {
    match service.spec().mode.as_ref()? {
        Mode::Replicated(replicated) => Some(replicated.replicas),
        _ => None,
    }
}

fn update_state(service: &Service) -> Option<&'static str> {
    use update_status::State;
    match service.update_status.as_ref()?.state() {
        State::Unknown => None,
        State::Updating => Some("updating"),
        State::Paused => Some("paused"),
        State::Completed => Some("completed"),
        State::RollbackStarted => Some("rollback_started"),
        State::RollbackPaused => Some("rollback_paused"),
        State::RollbackCompleted => Some("rollback_completed"),
    }
}

fn availability(node: &Node) -> &'static str {
    match node.spec().availability() {
        Availability::Pause => "pause",
        Availability::Drain => "drain",
        Availability::Active => "active",
    }
}

/// Returns the role in the node's certificate, not the desired role.
fn role(node: &Node) -> &'static str {
    match node.role() {
        NodeRole::Manager => "manager",
        NodeRole::Worker => "worker",
    }
}

fn state(node: &Node) -> &'static str {
    match node_state(node) {
        NodeState::Down => "down",
        NodeState::Ready => "ready",
        NodeState::Disconnected => "disconnected",
        NodeState::Unknown => "unknown",
    }
}

fn reachability(reachability: Reachability) -> &'static str {
    match reachability {
        Reachability::Unknown => "unknown",
        Reachability::Unreachable => "unreachable",
        Reachability::Reachable => "reachable",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        objects::{
            NodeObservation, NodeSpec, NodeStatus, ObserveNodes, RemoveSecret, ServiceSpec,
            UpdateNode, UpdateService, UpdateStatus, command::Op, container_spec::PullOptions,
            update_status,
        },
        state::State,
        testing::{
            bootstrapped, create_secret, create_service, create_worker, describe, report, run,
            service_spec, with_running_service,
        },
    };

    const TIME: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

    fn events(state: &mut State, op: Op) -> Vec<Event> {
        let record = ChangeRecord {
            time: TIME,
            changes: run(state, op).unwrap().changes,
        };
        Event::from_record(&record).collect()
    }

    fn attributes(state: &mut State, op: Op) -> Vec<(String, String)> {
        let mut events = events(state, op);
        assert_eq!(events.len(), 1);
        events.remove(0).attributes.into_iter().collect()
    }

    fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        expected.iter().map(owned).collect()
    }

    #[test]
    fn tasks_and_the_cluster_have_no_events() {
        let mut state = with_running_service();
        let running = report("w1", "t1", crate::objects::TaskState::Running);
        assert!(events(&mut state, running).is_empty());
        let cluster = Arc::clone(state.cluster().unwrap());
        let change = Change::Cluster {
            old: None,
            new: Some(cluster),
        };
        assert_eq!(Event::from_change(&change, TIME), None);
    }

    #[test]
    fn events_of_secrets_carry_only_the_name() {
        let mut state = bootstrapped();
        let created = events(&mut state, create_secret("s1", "db", b"payload"));
        let expected = Event {
            kind: "secret",
            action: Action::Create,
            id: "s1".into(),
            attributes: [("name".to_owned(), "db".to_owned())].into(),
            time: TIME,
        };
        assert_eq!(created, [expected]);
        let removed = Op::RemoveSecret(RemoveSecret {
            secret_id: "s1".into(),
        });
        assert_eq!(events(&mut state, removed)[0].action.as_str(), "remove");
    }

    #[test]
    fn events_of_services_show_replicas_image_and_progress() {
        let mut state = bootstrapped();
        run(
            &mut state,
            create_service("s1", service_spec("web", &[], &[])),
        )
        .unwrap();
        let update = |change: &dyn Fn(&mut ServiceSpec)| {
            let mut spec = service_spec("web", &[], &[]);
            change(&mut spec);
            Op::UpdateService(UpdateService {
                service_id: "s1".into(),
                spec: Some(spec),
                ..UpdateService::default()
            })
        };
        let scaled = update(&|spec| {
            let replicas = crate::objects::ReplicatedService { replicas: 3 };
            spec.mode = Some(Mode::Replicated(replicas));
        });
        assert_eq!(
            attributes(&mut state, scaled.clone()),
            pairs(&[
                ("name", "web"),
                ("replicas.new", "3"),
                ("replicas.old", "1")
            ])
        );
        assert_eq!(attributes(&mut state, scaled), pairs(&[("name", "web")]));
        let progress = |state_now: update_status::State| {
            Op::UpdateService(UpdateService {
                service_id: "s1".into(),
                update_status: Some(UpdateStatus {
                    state: state_now.into(),
                    ..UpdateStatus::default()
                }),
                ..UpdateService::default()
            })
        };
        assert_eq!(
            attributes(&mut state, progress(update_status::State::Updating)),
            pairs(&[("name", "web"), ("updatestate.new", "updating")])
        );
        assert_eq!(
            attributes(&mut state, progress(update_status::State::Completed)),
            pairs(&[
                ("name", "web"),
                ("updatestate.new", "completed"),
                ("updatestate.old", "updating")
            ])
        );
        let other_image = update(&|spec| {
            let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
            container.image = "bb:2".into();
            container.pull_options = Some(PullOptions {
                registry_auth: "credentials".into(),
            });
        });
        let seen = attributes(&mut state, other_image);
        assert!(
            seen.contains(&("image.new".into(), "bb:2".into())),
            "{seen:?}"
        );
        assert!(!format!("{seen:?}").contains("credentials"));
    }

    #[test]
    fn events_of_nodes_show_availability_role_and_state() {
        let mut state = bootstrapped();
        let created = events(&mut state, create_worker("w1"));
        assert_eq!(created[0].attributes["name"], "");
        let ready = Op::ObserveNodes(ObserveNodes {
            nodes: vec![NodeObservation {
                node_id: "w1".into(),
                description: {
                    let mut node = Node::default();
                    describe(
                        &mut node,
                        &[
                            ("Waxseal", "host"),
                            (
                                "Waxseal",
                                &crate::feature_level_plugin(crate::FEATURE_LEVEL),
                            ),
                        ],
                    );
                    node.description.as_mut().unwrap().hostname = "vm".into();
                    node.description
                },
                status: Some(NodeStatus {
                    state: NodeState::Ready.into(),
                    ..NodeStatus::default()
                }),
                ..NodeObservation::default()
            }],
        });
        assert_eq!(
            attributes(&mut state, ready),
            pairs(&[
                ("name", "vm"),
                ("state.new", "ready"),
                ("state.old", "unknown")
            ])
        );
        let promoted = Op::UpdateNode(UpdateNode {
            node_id: "w1".into(),
            spec: Some(NodeSpec {
                availability: Availability::Drain.into(),
                desired_role: NodeRole::Manager.into(),
                ..NodeSpec::default()
            }),
            role: Some(NodeRole::Manager.into()),
            ..UpdateNode::default()
        });
        assert_eq!(
            attributes(&mut state, promoted),
            pairs(&[
                ("availability.new", "drain"),
                ("availability.old", "active"),
                ("name", "vm"),
                ("role.new", "manager"),
                ("role.old", "worker")
            ])
        );
    }
}
