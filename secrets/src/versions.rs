//! Decides which versions of a secret or config are kept.

use std::collections::BTreeSet;

/// Number of versions kept even if they are unused. This is enough to roll back, but few enough
/// that daily automatic rotation doesn't pile up old keys.
pub const KEPT_VERSIONS: usize = 10;

/// Maximum number of versions of one secret or config, including those that tasks still use.
pub const MAX_VERSIONS: usize = 100;

/// Returns the versions to drop so that the newest `keep` remain. The current version and versions
/// that tasks still use are never dropped.
pub fn surplus_versions(
    numbers: &BTreeSet<u64>,
    current: u64,
    in_use: &BTreeSet<u64>,
    keep: usize,
) -> Vec<u64> {
    let older = numbers.iter().rev().skip(keep).copied();
    older
        .filter(|number| *number != current && !in_use.contains(number))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn surplus(numbers: std::ops::RangeInclusive<u64>, current: u64, keep: usize) -> Vec<u64> {
        surplus_versions(&numbers.collect(), current, &BTreeSet::from([2]), keep)
    }

    #[test]
    fn the_present_version_and_those_of_tasks_stay() {
        assert_eq!(surplus(1..=5, 5, 0), [4, 3, 1]);
        // After a rollback, the newest version isn't the current one.
        assert_eq!(surplus(1..=5, 3, 1), [4, 1]);
        assert_eq!(surplus(1..=5, 5, 4), [1]);
        assert!(surplus(1..=5, 5, 5).is_empty());
    }
}
