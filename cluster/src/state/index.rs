//! Indexes over the state, so that commands never have to scan it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Maps unique, case-insensitive names to objects.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Names<T>(BTreeMap<Box<str>, Arc<T>>);

impl<T> Names<T> {
    pub(crate) fn get(&self, name: &str) -> Option<&Arc<T>> {
        self.0.get(name.to_ascii_lowercase().as_str())
    }

    /// Returns the objects whose names start with a lowercase stack name and `_`.
    pub(crate) fn in_stack(&self, stack: &str) -> impl Iterator<Item = &Arc<T>> {
        // The backtick is the character after the underscore.
        let [first, end] = ['_', '`'].map(|next| format!("{stack}{next}").into_boxed_str());
        self.0.range(first..end).map(|(_, object)| object)
    }

    /// Replaces the `old` object with the `new` one.
    pub(crate) fn shift(
        &mut self,
        old: &Option<Arc<T>>,
        new: &Option<Arc<T>>,
        name: fn(&T) -> &str,
    ) {
        if let Some(old) = old {
            self.0.remove(name(old).to_ascii_lowercase().as_str());
        }
        if let Some(new) = new {
            let name = name(new).to_ascii_lowercase();
            self.0.insert(name.into_boxed_str(), Arc::clone(new));
        }
    }
}

/// IDs grouped by a key that many objects can share, such as a hostname.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Groups(BTreeMap<String, BTreeSet<String>>);

impl Groups {
    /// Returns the IDs with this key, in sorted order.
    pub(crate) fn get(&self, key: &str) -> impl Iterator<Item = &str> {
        self.0.get(key).into_iter().flatten().map(String::as_str)
    }

    /// Moves an ID from one key to another. An empty key means no key.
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
    /// ID of a service that refers to the object in its current or previous spec.
    Service(String),
    /// ID of a live task.
    Task(String),
}

/// The users of secrets or configs, by object ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Users(BTreeMap<String, BTreeSet<User>>);

impl Users {
    pub(crate) fn get(&self, id: &str) -> impl Iterator<Item = &User> {
        self.0.get(id).into_iter().flatten()
    }

    /// Changes the set of IDs that `user` refers to from `from` to `to`.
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
