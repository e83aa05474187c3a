//! Indices over the state, so that no command has to scan it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Unique names, compared without regard to case, and the ids of their objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Names(BTreeMap<String, String>);

impl Names {
    /// The id of the object with this name, in any case.
    pub(crate) fn id_of(&self, name: &str) -> Option<&str> {
        self.0.get(&name.to_ascii_lowercase()).map(String::as_str)
    }

    /// Replaces the name of the `old` object with the name of the `new` one.
    pub(crate) fn shift<T>(
        &mut self,
        id: &str,
        old: &Option<Arc<T>>,
        new: &Option<Arc<T>>,
        name: fn(&T) -> &str,
    ) {
        if let Some(old) = old {
            self.0.remove(&name(old).to_ascii_lowercase());
        }
        if let Some(new) = new {
            self.0.insert(name(new).to_ascii_lowercase(), id.to_owned());
        }
    }
}

/// Ids grouped by a key that many objects may share, such as a hostname.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Groups(BTreeMap<String, BTreeSet<String>>);

impl Groups {
    /// The ids under this key, in order.
    pub(crate) fn of(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.get(key).into_iter().flatten().map(String::as_str)
    }

    /// Moves an id from one key to another; an empty key stands for no key.
    pub(crate) fn shift(&mut self, id: &str, from: &str, to: &str) {
        if from == to {
            return;
        }
        if let Some(ids) = self.0.get_mut(from) {
            ids.remove(id);
            if ids.is_empty() {
                self.0.remove(from);
            }
        }
        if !to.is_empty() {
            self.0
                .entry(to.to_owned())
                .or_default()
                .insert(id.to_owned());
        }
    }
}

/// A service or task that refers to a secret or config.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum User {
    /// The id of a service that refers to it in its current or previous spec.
    Service(String),
    /// The id of a task that has not ended.
    Task(String),
}

/// The users of secrets or configs, by the object's id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Users(BTreeMap<String, BTreeSet<User>>);

impl Users {
    /// The users of an object.
    pub(crate) fn of(&self, id: &str) -> impl Iterator<Item = &User> {
        self.0.get(id).into_iter().flatten()
    }

    /// Replaces the ids that `user` refers to: those in `from` with those in `to`.
    pub(crate) fn shift(&mut self, user: &User, from: &BTreeSet<&str>, to: &BTreeSet<&str>) {
        for id in from.difference(to) {
            if let Some(users) = self.0.get_mut(*id) {
                users.remove(user);
                if users.is_empty() {
                    self.0.remove(*id);
                }
            }
        }
        for id in to.difference(from) {
            self.0
                .entry((*id).to_owned())
                .or_default()
                .insert(user.clone());
        }
    }
}
