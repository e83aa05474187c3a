//! Tracks the generic resources that nodes offer, either by name or as a count.
//!
//! A task requests a count of each kind. The assigned resources, including their names, are stored
//! in the task so that they survive a leader change. They are released when the task exits.

use std::collections::{BTreeMap, BTreeSet};

use crate::objects::{
    DiscreteGenericResource, GenericResource, NamedGenericResource, Node,
    generic_resource::Resource,
};

/// A node's free generic resources, by kind.
///
/// This is also used when an assignment is applied, so all managers must compute the same results.
/// Any change in behavior is a change to the replicated format.
#[derive(Debug, Default)]
pub(crate) struct GenericResourcePool<'a> {
    kinds: BTreeMap<&'a str, Free<'a>>,
}

#[derive(Debug)]
enum Free<'a> {
    /// All names, in the order that the node advertises them, and the subset that is free.
    Names {
        all: Vec<&'a str>,
        free: BTreeSet<&'a str>,
    },
    /// The number of free units, which is never negative.
    Count(i64),
}

impl Free<'_> {
    fn count(&self) -> i64 {
        match self {
            Free::Names { free, .. } => i64::try_from(free.len()).unwrap_or(i64::MAX),
            Free::Count(count) => *count,
        }
    }
}

impl<'a> GenericResourcePool<'a> {
    /// Collects all resources that a node offers, ignoring duplicate names. If a kind is offered
    /// both by name and as a count, the form that appears first wins.
    pub(crate) fn from_node(node: &'a Node) -> GenericResourcePool<'a> {
        let mut kinds = BTreeMap::new();
        for offered in &node.description().resources().generic {
            match &offered.resource {
                Some(Resource::NamedResourceSpec(named)) => {
                    let left = kinds.entry(named.kind.as_str()).or_insert(Free::Names {
                        all: Vec::new(),
                        free: BTreeSet::new(),
                    });
                    if let Free::Names { all, free } = left
                        && free.insert(&named.value)
                    {
                        all.push(&named.value);
                    }
                }
                Some(Resource::DiscreteResourceSpec(discrete)) => {
                    let left = kinds.entry(discrete.kind.as_str());
                    if let Free::Count(count) = left.or_insert(Free::Count(0)) {
                        *count = count.saturating_add(discrete.value.max(0));
                    }
                }
                None => {}
            }
        }
        GenericResourcePool { kinds }
    }

    /// Marks a task's assigned resources as used, skipping any that aren't free. Returns true if
    /// all of them were free.
    pub(crate) fn take(&mut self, given: &[GenericResource]) -> bool {
        let mut had_all = true;
        for one in given {
            let (kind, had) = match &one.resource {
                Some(Resource::NamedResourceSpec(named)) => (&named.kind, Err(&named.value)),
                Some(Resource::DiscreteResourceSpec(some)) => (&some.kind, Ok(some.value.max(0))),
                None => continue,
            };
            had_all &= match (self.kinds.get_mut(kind.as_str()), had) {
                (Some(Free::Names { free, .. }), Err(value)) => free.remove(value.as_str()),
                (Some(Free::Count(left)), Ok(count)) => {
                    let had = count <= *left;
                    *left = left.saturating_sub(count).max(0);
                    had
                }
                _ => false,
            };
        }
        had_all
    }

    /// Returns true if the requested counts are free. Requests by name always return false.
    pub(crate) fn covers(&self, wanted: &[GenericResource]) -> bool {
        let Some(wanted) = counts(wanted) else {
            return false;
        };
        wanted.iter().all(|(kind, count)| {
            self.kinds
                .get(kind)
                .is_some_and(|left| *count <= left.count())
        })
    }

    /// Picks resources for the requested counts without marking them as used. For named resources,
    /// picks the first free names. Returns `None` if too few are free.
    pub(crate) fn pick(&self, wanted: &[GenericResource]) -> Option<Vec<GenericResource>> {
        if !self.covers(wanted) {
            return None;
        }
        let mut given = Vec::new();
        for (kind, count) in counts(wanted)? {
            match self.kinds.get(kind)? {
                Free::Names { all, free } => {
                    let picked = all.iter().filter(|value| free.contains(**value));
                    let picked = picked.take(usize::try_from(count).unwrap_or(usize::MAX));
                    given.extend(picked.map(|value| named(kind, value)));
                }
                Free::Count(_) if count > 0 => given.push(discrete(kind, count)),
                Free::Count(_) => {}
            }
        }
        Some(given)
    }
}

/// Sums the requested counts by kind. Returns `None` if any request is not a count.
fn counts(wanted: &[GenericResource]) -> Option<BTreeMap<&str, i64>> {
    let mut counts = BTreeMap::new();
    for one in wanted {
        let Some(Resource::DiscreteResourceSpec(wanted)) = &one.resource else {
            return None;
        };
        let count: &mut i64 = counts.entry(wanted.kind.as_str()).or_default();
        *count = count.saturating_add(wanted.value.max(0));
    }
    Some(counts)
}

/// Creates a named resource.
pub fn named(kind: &str, value: &str) -> GenericResource {
    GenericResource {
        resource: Some(Resource::NamedResourceSpec(NamedGenericResource {
            kind: kind.to_owned(),
            value: value.to_owned(),
        })),
    }
}

/// Creates a discrete resource, which is a count of one kind.
pub fn discrete(kind: &str, value: i64) -> GenericResource {
    GenericResource {
        resource: Some(Resource::DiscreteResourceSpec(DiscreteGenericResource {
            kind: kind.to_owned(),
            value,
        })),
    }
}

/// Merges a daemon's resources with its engine's. If both declare the same kind, the engine's are
/// ignored so that they aren't counted twice.
pub fn merge(own: Vec<GenericResource>, of_engine: &[GenericResource]) -> Vec<GenericResource> {
    let is_new =
        |added: &&GenericResource| own.iter().all(|resource| kind(resource) != kind(added));
    let added: Vec<_> = of_engine.iter().filter(is_new).cloned().collect();
    [own, added].concat()
}

fn kind(resource: &GenericResource) -> &str {
    match &resource.resource {
        Some(Resource::NamedResourceSpec(named)) => &named.kind,
        Some(Resource::DiscreteResourceSpec(discrete)) => &discrete.kind,
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{objects::NodeRole, testing::node};

    fn offering(generic: Vec<GenericResource>) -> Node {
        let mut node = node("n1", NodeRole::Worker);
        let description = node.description.get_or_insert_default();
        description.resources.get_or_insert_default().generic = generic;
        node
    }

    #[test]
    fn only_numbers_within_the_free_resources_are_covered() {
        let silent = node("n1", NodeRole::Worker);
        assert!(!GenericResourcePool::from_node(&silent).covers(&[discrete("gpu", 0)]));
        assert!(GenericResourcePool::from_node(&silent).covers(&[]));
        let node = offering(vec![named("gpu", "a"), discrete("fpga", 2)]);
        let stock = GenericResourcePool::from_node(&node);
        for bad in [
            vec![GenericResource::default()],
            vec![named("gpu", "a")],
            vec![discrete("GPU", 1)],
            vec![discrete("gpu", 2)],
            vec![discrete("gpu", 1), discrete("fpga", 3)],
            // Together, these exceed what is available.
            vec![discrete("fpga", 1), discrete("fpga", 2)],
            vec![discrete("fpga", i64::MAX), discrete("fpga", i64::MAX)],
        ] {
            assert!(!stock.covers(&bad), "{bad:?}");
            assert_eq!(stock.pick(&bad), None, "{bad:?}");
        }
        let all = [discrete("gpu", 1), discrete("fpga", 2)];
        let given = [discrete("fpga", 2), named("gpu", "a")];
        assert_eq!(stock.pick(&all).unwrap(), given);
        // A count of zero isn't listed, and a negative count doesn't free anything.
        for none in [0, -1] {
            let none = [discrete("gpu", none), discrete("fpga", none)];
            assert_eq!(stock.pick(&none).unwrap(), []);
        }
    }

    #[test]
    fn taken_resources_are_not_free() {
        let node = offering(["c", "a", "b"].map(|name| named("gpu", name)).to_vec());
        let mut stock = GenericResourcePool::from_node(&node);
        assert!(stock.take(&[named("gpu", "c")]));
        assert!(!stock.take(&[named("gpu", "c")]));
        assert!(!stock.take(&[named("gpu", "x"), named("tpu", "a"), discrete("gpu", 1)]));
        assert!(!stock.covers(&[discrete("gpu", 3)]));
        let left = stock.pick(&[discrete("gpu", 2)]).unwrap();
        assert_eq!(left, [named("gpu", "a"), named("gpu", "b")]);
    }

    #[test]
    fn the_free_number_never_becomes_negative() {
        let node = offering(vec![discrete("fpga", 2), discrete("fpga", i64::MAX)]);
        let mut stock = GenericResourcePool::from_node(&node);
        assert!(stock.take(&[discrete("fpga", i64::MAX)]));
        assert!(!stock.take(&[discrete("fpga", 1)]));
        assert!(stock.take(&[discrete("fpga", -5)]), "which frees none");
        assert!(!stock.covers(&[discrete("fpga", 1)]));
        assert!(stock.covers(&[discrete("fpga", 0)]));
    }

    #[test]
    fn resources_offered_twice_count_once() {
        let node = offering(vec![
            named("gpu", "a"),
            named("gpu", "a"),
            discrete("gpu", 5),
            discrete("fpga", -3),
            named("fpga", "a"),
        ]);
        let stock = GenericResourcePool::from_node(&node);
        assert!(!stock.covers(&[discrete("gpu", 2)]));
        assert!(!stock.covers(&[discrete("fpga", 1)]));
    }
}
