//! The rules for who may see and change what.
//!
//! A client's [`Grant`] comes from its role and stacks. It limits which objects the client sees and
//! which commands it may send. Confinement and use policies belong to stacks and objects, so they
//! apply to every client, including administrators.
//!
//! Commands are checked while they are applied, so a check always sees the rules and the spec that
//! are current. Every replica must reach the same decision, so changing a rule requires a new
//! feature level.

mod commands;
pub(crate) mod confinement;
mod grant;
mod names;
mod policy;
mod visibility;

pub use confinement::{EFFECTIVE_LABEL, GrantKind, LocalRegistries, Review, Violation};
pub use grant::Grant;
pub use names::{check_role, check_stack_name, owner_of, parse_role, role_name, user_actor_name};
pub use visibility::{Owned, Scope};
