//! Recognizes attempts on objects that the client may not see.
//!
//! The client gets the same response as for a missing object. Only the audit log shows the denial.

use http::StatusCode;
use waxseal_cluster::{
    State,
    access::{Grant, Scope, role_name},
    versions::STACK_LABEL,
};

use super::{Call, Guard, permission::Permission};
use crate::http::{extract::Params, filters::Filters};

/// Maximum number of filter values that are looked up for one request.
const MAX_FILTER_VALUES: usize = 64;

impl Guard {
    /// Returns the reason to record for a completed request that isn't marked as a denial.
    pub(super) fn hidden_denial(
        &self,
        grant: &Grant,
        (call, permission): (&Call, Option<Permission>),
        status: StatusCode,
    ) -> Option<String> {
        let is_missing = status == StatusCode::NOT_FOUND;
        let is_allowed = permission.is_some_and(|permission| permission.is_held_by(grant.role));
        if is_allowed && grant.scope == Scope::All && !is_missing {
            return None;
        }
        let mut reason = None;
        let mut look = |state: &State| {
            reason = if is_missing && !is_allowed {
                // `docker inspect` tries the engine's objects before it finds the cluster's.
                let name = call.path().split('/').nth(2).unwrap_or_default();
                let role = role_name(grant.role);
                (!grant.scope.sees_any(state, name))
                    .then(|| format!("the {role} role can't see objects of this kind"))
            } else {
                let name = self.policy.object(call.path()).filter(|_| is_missing);
                let object = name.and_then(|name| grant.scope.hidden(state, name));
                let object = object.or_else(|| hidden_in_filters(state, &grant.scope, call));
                object.map(|object| format!("{object} is outside the client's stacks"))
            };
        };
        self.api.store.with_applied_state(0, &mut look);
        // These requests can also name an object in their bodies.
        let is_sensitive = matches!(permission, Some(Permission::Deploy | Permission::ReadLogs));
        let general = "the object doesn't exist or belongs to another stack";
        reason.or_else(|| (is_missing && is_sensitive).then(|| general.to_owned()))
    }
}

/// Commands such as `docker service ps` and `docker stack rm` find their objects in filtered lists.
fn hidden_in_filters(state: &State, scope: &Scope, call: &Call) -> Option<String> {
    let params = Params::parse(call.uri.query()?).ok()?;
    let filters = Filters::parse_any(params.get("filters")?)?;
    let names = ["id", "name", "names", "service"].into_iter();
    let names = names
        .flat_map(|key| filters.values(key))
        .take(MAX_FILTER_VALUES);
    let mut names = names.filter(|name| !scope.sees_any(state, name));
    let labels = filters.values("label").iter().take(MAX_FILTER_VALUES);
    let mut stacks = labels.filter_map(|stack| stack.strip_prefix(STACK_LABEL)?.strip_prefix('='));
    let object = names.find_map(|name| scope.hidden(state, name));
    object.or_else(|| stacks.find_map(|stack| scope.hidden_stack(state, stack)))
}
