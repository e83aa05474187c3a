//! The names of roles and stacks, and which stack an object's name belongs to.

use crate::{Refusal, objects::Role};

/// An object's name has at most 63 characters, including the underscore and one more character.
const MAX_STACK_NAME_BYTES: usize = 61;
/// Maximum number of stacks for one user or socket. It keeps commands and checks small.
const MAX_STACKS: usize = 64;

const ROLES: [(Role, &str); 5] = [
    (Role::Admin, "admin"),
    (Role::Deployer, "deployer"),
    (Role::Viewer, "viewer"),
    (Role::Discovery, "discovery"),
    (Role::Auditor, "auditor"),
];

/// Returns how a user appears as a command's actor, and in fields such as a token's `created_by`.
pub fn user_actor_name(name_or_id: &str) -> String {
    format!("user {name_or_id}")
}

/// Returns the name that operators use for a role.
pub fn role_name(role: Role) -> &'static str {
    let known = ROLES.iter().find(|(known, _)| *known == role);
    known.map_or("unknown", |(_, name)| name)
}

/// Parses a role's name.
///
/// # Errors
/// Returns [`Refusal::Invalid`], which lists the roles.
pub fn parse_role(name: &str) -> Result<Role, Refusal> {
    let known = ROLES.iter().find(|(_, known)| *known == name);
    known.map(|(role, _)| *role).ok_or_else(|| {
        Refusal::invalid(format!("{name:?} is not a role"))
            .hint("use admin, deployer, viewer, discovery, or auditor")
    })
}

/// Returns the stack that owns a service, secret, config, or network with this name: the part
/// before the first underscore. Compare the result without regard to case.
pub fn owner_of(name: &str) -> Option<&str> {
    name.split_once('_').map(|(stack, _)| stack)
}

/// Checks that a stack with this name can be confined or given to a user.
///
/// # Errors
/// Returns [`Refusal::Invalid`].
pub fn check_stack_name(name: &str) -> Result<(), Refusal> {
    let is_valid = name.len() <= MAX_STACK_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_valid {
        return Ok(());
    }
    Err(
        Refusal::invalid(format!("{name:?} can't be used as a stack name here")).hint(format!(
            "use up to {MAX_STACK_NAME_BYTES} letters, digits, and hyphens. Underscores aren't \
             allowed, because the part of an object's name before the first underscore determines \
             its stack"
        )),
    )
}

/// Checks that a role can be combined with these stacks.
///
/// # Errors
/// Returns [`Refusal::Invalid`].
pub fn check_role(role: Role, stacks: &[String]) -> Result<(), Refusal> {
    match role {
        Role::Unknown => return Err(Refusal::missing("role")),
        Role::Deployer if stacks.is_empty() => {
            return Err(Refusal::invalid(
                "the deployer role needs at least one stack",
            ));
        }
        Role::Admin | Role::Discovery | Role::Auditor if !stacks.is_empty() => {
            return Err(Refusal::invalid(format!(
                "the {} role can't be limited to stacks",
                role_name(role)
            ))
            .hint("only deployers and viewers can"));
        }
        _ => {}
    }
    if stacks.len() > MAX_STACKS {
        return Err(Refusal::invalid(format!(
            "{} stacks were given, but the maximum is {MAX_STACKS}",
            stacks.len()
        )));
    }
    stacks.iter().try_for_each(|name| check_stack_name(name))
}
