//! Looks up objects by the ID, name, or ID prefix that a user typed.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use crate::{
    objects::{Config, Network, Node, Secret, Service, Task, User, names},
    state::State,
};

/// The result of looking up an object by ID, name, or ID prefix.
#[derive(Clone, Debug)]
pub enum Lookup<T> {
    /// Exactly one object matched.
    Found(Arc<T>),
    /// No object matched.
    NotFound,
    /// This many objects matched.
    Ambiguous(usize),
}

/// Each lookup tries the full ID, then the full name, then an ID prefix, and stops at the first
/// match. A name therefore wins over another object's ID prefix. IDs are case-sensitive, and empty
/// input matches nothing.
impl State {
    /// Finds a node by ID, hostname, or ID prefix.
    pub fn find_node(&self, input: &str) -> Lookup<Node> {
        if let Some(node) = self.nodes.get(input) {
            return Lookup::Found(Arc::clone(node));
        }
        let named = self
            .hostnames
            .get(input)
            .filter_map(|id| self.nodes.get(id))
            .filter(|_| !input.is_empty());
        let found = choose(named).or_else(|| choose(with_prefix(&self.nodes, input)));
        found.unwrap_or(Lookup::NotFound)
    }

    /// Returns the name to use for a node in messages. If another node has the same hostname, the
    /// name includes the node's ID and address.
    pub fn node_label(&self, node: &Node) -> String {
        let mut namesakes = self.hostnames.get(names::hostname(node));
        let (name, id) = (names::node_name(node), &node.id);
        match node.status().addr.as_str() {
            _ if name.is_empty() => id.clone(),
            _ if namesakes.all(|other| other == id) => name.to_owned(),
            "" => format!("{name} ({id})"),
            address => format!("{name} ({id} at {address})"),
        }
    }

    /// Finds a user by ID, case-insensitive name, or ID prefix.
    pub fn find_user(&self, input: &str) -> Lookup<User> {
        let prefixed = with_prefix(&self.access.users, input);
        let named = || self.user_named(input);
        first_match(self.user(input), named, prefixed, &|_| true)
    }

    /// Returns the secret with this name, ignoring case.
    pub fn secret_named(&self, name: &str) -> Option<&Arc<Secret>> {
        self.secret_names.get(name)
    }

    /// Finds a secret by ID, case-insensitive name, or ID prefix.
    pub(crate) fn find_secret_among(
        &self,
        input: &str,
        accept: Accept<'_, Secret>,
    ) -> Lookup<Secret> {
        let named = || self.secret_names.get(input);
        let from = (Bound::Included(input), Bound::Unbounded);
        let prefixed = self.secrets.range::<str, _>(from).map(|it| &it.object);
        let prefixed = prefixed.take_while(|it| !input.is_empty() && it.id.starts_with(input));
        first_match(self.secret(input), named, prefixed, accept)
    }

    /// Finds a config by ID, case-insensitive name, or ID prefix.
    pub(crate) fn find_config_among(
        &self,
        input: &str,
        accept: Accept<'_, Config>,
    ) -> Lookup<Config> {
        let named = || self.config_names.get(input);
        first_match(
            self.config(input),
            named,
            with_prefix(&self.configs, input),
            accept,
        )
    }

    /// Finds a service by ID, exact name, or ID prefix.
    pub fn find_service(&self, input: &str) -> Lookup<Service> {
        self.find_service_among(input, &|_| true)
    }

    pub(crate) fn find_service_among(
        &self,
        input: &str,
        accept: Accept<'_, Service>,
    ) -> Lookup<Service> {
        let named = || {
            self.service_names
                .get(input)
                .filter(|service| names::service_name(service) == input)
        };
        first_match(
            self.service(input),
            named,
            with_prefix(&self.services, input),
            accept,
        )
    }

    /// Finds a network by ID, exact name, or ID prefix.
    pub fn find_network(&self, input: &str) -> Lookup<Network> {
        self.find_network_among(input, &|_| true)
    }

    pub(crate) fn find_network_among(
        &self,
        input: &str,
        accept: Accept<'_, Network>,
    ) -> Lookup<Network> {
        let named = || {
            self.network_names
                .get(input)
                .filter(|network| names::network_name(network) == input)
        };
        let prefixed = with_prefix(&self.networks, input).filter(|network| !network.is_removed);
        first_match(self.network(input), named, prefixed, accept)
    }

    /// Finds a task by ID, generated name, or ID prefix.
    pub fn find_task(&self, input: &str) -> Lookup<Task> {
        self.find_task_among(input, &|_| true)
    }

    pub(crate) fn find_task_among(&self, input: &str, accept: Accept<'_, Task>) -> Lookup<Task> {
        let named = || {
            let (_, id) = input.rsplit_once('.')?;
            self.task(id).filter(|task| names::task_name(task) == input)
        };
        first_match(
            self.task(input),
            named,
            with_prefix(&self.tasks, input),
            accept,
        )
    }
}

/// Decides which objects a lookup may return.
type Accept<'a, T> = &'a dyn Fn(&T) -> bool;

fn first_match<'a, T: 'a>(
    with_id: Option<&'a Arc<T>>,
    named: impl FnOnce() -> Option<&'a Arc<T>>,
    prefixed: impl Iterator<Item = &'a Arc<T>>,
    accept: Accept<'_, T>,
) -> Lookup<T> {
    let accept = |object: &&Arc<T>| accept(object);
    match with_id.filter(accept).or_else(|| named().filter(accept)) {
        Some(object) => Lookup::Found(Arc::clone(object)),
        None => choose(prefixed.filter(accept)).unwrap_or(Lookup::NotFound),
    }
}

fn choose<'a, T: 'a>(mut matches: impl Iterator<Item = &'a Arc<T>>) -> Option<Lookup<T>> {
    let first = matches.next()?;
    match matches.count() {
        0 => Some(Lookup::Found(Arc::clone(first))),
        more => Some(Lookup::Ambiguous(1 + more)),
    }
}

/// Returns the objects whose ID starts with `prefix`. An empty prefix matches nothing.
fn with_prefix<'a, T>(
    objects: &'a BTreeMap<String, T>,
    prefix: &str,
) -> impl Iterator<Item = &'a T> {
    objects
        .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(id, _)| !prefix.is_empty() && id.starts_with(prefix))
        .map(|(_, object)| object)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        objects::{NodeDescription, NodeObservation, ObserveNodes, command::Op, task_change},
        testing::{
            bootstrapped, change_tasks, create_config, create_secret, create_service,
            create_worker, run, service_spec, task_of,
        },
    };

    /// Returns the ID that was found, or else the number of matches.
    fn outcome<T>(lookup: Lookup<T>, id: impl Fn(&T) -> &str) -> Result<String, usize> {
        match lookup {
            Lookup::Found(object) => Ok(id(&object).to_owned()),
            Lookup::NotFound => Err(0),
            Lookup::Ambiguous(number) => Err(number),
        }
    }

    fn secret(state: &State, input: &str) -> Result<String, usize> {
        outcome(state.find_secret_among(input, &|_| true), |secret| {
            &secret.id
        })
    }

    #[test]
    fn nothing_matches_the_empty_input() {
        let mut state = bootstrapped();
        run(&mut state, create_secret("abc", "db", b"x")).unwrap();
        run(&mut state, create_worker("w1")).unwrap();
        assert_eq!(secret(&state, ""), Err(0));
        assert_eq!(outcome(state.find_node(""), |node| &node.id), Err(0));
        assert_eq!(outcome(state.find_task(""), |task| &task.id), Err(0));
    }

    #[test]
    fn ids_win_over_names_and_names_over_prefixes() {
        let mut state = bootstrapped();
        for (id, name) in [
            ("abc1", "one"),
            ("abc2", "ABC"),
            ("abd3", "abc1"),
            ("xyz", "ab"),
        ] {
            run(&mut state, create_secret(id, name, b"x")).unwrap();
        }
        assert_eq!(secret(&state, "nothing"), Err(0));
        // A full ID takes precedence over another object's name.
        assert_eq!(secret(&state, "abc1"), Ok("abc1".into()));
        // A name takes precedence over ID prefixes, and matches case-insensitively.
        assert_eq!(secret(&state, "abc"), Ok("abc2".into()));
        assert_eq!(secret(&state, "AB"), Ok("xyz".into()));
        assert_eq!(secret(&state, "abd"), Ok("abd3".into()));
        assert_eq!(secret(&state, "a"), Err(3));
        // IDs are case-sensitive.
        assert_eq!(secret(&state, "ABD3"), Err(0));
        assert_eq!(secret(&state, "abc11"), Err(0));
    }

    #[test]
    fn only_names_of_services_are_case_sensitive() {
        let mut state = bootstrapped();
        run(&mut state, create_config("c1", "App", b"x")).unwrap();
        run(
            &mut state,
            create_service("s1", service_spec("cc", &[], &[])),
        )
        .unwrap();
        assert_matches!(state.find_config_among("aPP", &|_| true), Lookup::Found(_));
        assert_matches!(state.find_service("cc"), Lookup::Found(_));
        assert_matches!(state.find_service("s"), Lookup::Found(_));
        assert_matches!(state.find_service("Cc"), Lookup::NotFound);
    }

    #[test]
    fn a_hostname_of_several_nodes_is_ambiguous() {
        let mut state = bootstrapped();
        let named = |id: &str, hostname: &str| NodeObservation {
            node_id: id.into(),
            description: Some(
                NodeDescription {
                    hostname: hostname.into(),
                    ..NodeDescription::default()
                }
                .into(),
            ),
            ..NodeObservation::default()
        };
        for id in ["w1", "w2", "x1"] {
            run(&mut state, create_worker(id)).unwrap();
        }
        let nodes = vec![named("w1", "host"), named("w2", "host"), named("x1", "w")];
        run(&mut state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
        let find = |state: &State, input: &str| outcome(state.find_node(input), |node| &node.id);
        assert_eq!(find(&state, "host"), Err(2));
        assert_eq!(find(&state, "HOST"), Err(0));
        assert_eq!(find(&state, "w"), Ok("x1".into()));
        let nodes = vec![named("w2", "other")];
        run(&mut state, Op::ObserveNodes(ObserveNodes { nodes })).unwrap();
        assert_eq!(find(&state, "host"), Ok("w1".into()));
        assert_eq!(find(&state, "other"), Ok("w2".into()));
    }

    #[test]
    fn tasks_are_found_by_their_generated_name() {
        let mut state = bootstrapped();
        run(&mut state, create_worker("w1")).unwrap();
        run(
            &mut state,
            create_service("s1", service_spec("web", &[], &[])),
        )
        .unwrap();
        let mut global = task_of(&state, "s1", "t2", "w1");
        global.slot = 0;
        let tasks = [task_of(&state, "s1", "t1", "w1"), global];
        run(
            &mut state,
            change_tasks(tasks.map(task_change::Change::Create)),
        )
        .unwrap();
        let find = |input: &str| outcome(state.find_task(input), |task| &task.id);
        assert_eq!(find("web.1.t1"), Ok("t1".into()));
        assert_eq!(find("web.w1.t2"), Ok("t2".into()));
        assert_eq!(find("web.2.t1"), Err(0));
        assert_eq!(find("web.1"), Err(0));
        assert_eq!(find("t"), Err(2));
    }
}
