//! Finds the permission that a request needs.

use std::collections::BTreeMap;

use http::Method;

use super::permission::Permission;
use crate::http::routes::Operation;

/// Paths for GET that aren't in the route table, but that a restricted client may use. The engine
/// serves the container routes, and `/networks/` is an alias.
pub(super) const OTHER_READS: [(&str, Permission); 3] = [
    ("/containers/{id}/json", Permission::InspectContainers),
    ("/containers/{id}/stats", Permission::ReadContainerStats),
    ("/networks/", Permission::ReadNetworks),
];

/// The permissions of all routes. It uses the router's matcher and patterns, so both always choose
/// the same route.
pub(super) struct Policy(matchit::Router<Vec<Rule>>);

struct Rule {
    method: Method,
    permission: Permission,
    has_dry_run: bool,
}

impl Policy {
    pub(super) fn new(operations: &[Operation]) -> Policy {
        let ours = operations.iter().map(|op| {
            (
                op.path,
                op.method.clone(),
                op.permission,
                op.doc.has_dry_run,
            )
        });
        let others = OTHER_READS.map(|(path, permission)| (path, Method::GET, permission, false));
        let mut paths: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (path, method, permission, has_dry_run) in ours.chain(others) {
            paths.entry(path).or_default().push(Rule {
                method,
                permission,
                has_dry_run,
            });
        }
        let mut router = matchit::Router::new();
        for (path, methods) in paths {
            let inserted = router.insert(path, methods);
            inserted.expect("the route table's patterns don't conflict");
        }
        Policy(router)
    }

    /// Returns the name or ID in an unversioned path, if its route has one.
    pub(super) fn object<'a>(&self, path: &'a str) -> Option<&'a str> {
        Some(self.0.at(path).ok()?.params.iter().next()?.1)
    }

    /// Returns the permission for an unversioned path, or `None` if the route isn't listed.
    pub(super) fn permission(&self, method: &Method, path: &str) -> Option<Permission> {
        Some(self.rule(method, path)?.permission)
    }

    /// Returns true if the route for an unversioned path is allowed in a dry run.
    pub(super) fn has_dry_run(&self, method: &Method, path: &str) -> bool {
        self.rule(method, path).is_some_and(|rule| rule.has_dry_run)
    }

    fn rule(&self, method: &Method, path: &str) -> Option<&Rule> {
        let rules = self.0.at(path).ok()?.value;
        rules.iter().find(|rule| rule.method == method)
    }
}
