//! Which commands a client may send.

use crate::{
    Refusal, State,
    access::{Grant, Owned, owner_of, role_name},
    objects::{Actor, Role, command::Op, names},
    shell_word,
    state::history::kind_of,
};

impl State {
    /// Checks that the actor's role allows a command at `now` (seconds since the Unix epoch). What
    /// a command may contain is decided by the stack's confinement, not here.
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`], or [`Refusal::NotFound`] for an object that the client can't
    /// see.
    pub fn authorize(&self, actor: &Actor, op: &Op, now: i64) -> Result<(), Refusal> {
        let Some(client) = &actor.client else {
            return Ok(());
        };
        let grant = self.grant_for(client, now)?;
        match grant.role {
            Role::Admin => Ok(()),
            Role::Deployer => self.authorize_deployer(&grant, op),
            role => Err(Refusal::denied(format!(
                "the {} role can't change anything",
                role_name(role)
            ))),
        }
    }

    fn authorize_deployer(&self, grant: &Grant, op: &Op) -> Result<(), Refusal> {
        let service = |id: &str| self.check_owned(grant, "service", id, self.service(id));
        let secret = |id: &str| self.check_owned(grant, "secret", id, self.secret(id));
        let config = |id: &str| self.check_owned(grant, "config", id, self.config(id));
        match op {
            Op::CreateService(op) => grant.check_name(
                "service",
                op.service.as_ref().map_or("", names::service_name),
            ),
            Op::UpdateService(op) => service(&op.service_id),
            Op::RemoveService(op) => service(&op.service_id),
            Op::RenewIdentities(op) => service(&op.service_id),
            Op::CreateSecret(op) => {
                grant.check_name("secret", op.secret.as_ref().map_or("", names::secret_name))
            }
            Op::UpdateSecret(op) => secret(&op.secret_id),
            Op::RemoveSecret(op) => secret(&op.secret_id),
            Op::PurgeSecret(op) if op.secret_id.is_empty() => {
                grant.check_name(kind_of(op.is_config).as_str(), &op.name)
            }
            Op::PurgeSecret(op) => secret(&op.secret_id).and(grant.check_name("secret", &op.name)),
            Op::ImportSecrets(op) => {
                let mut created = op.created.iter();
                created.try_for_each(|secret| {
                    grant.check_name("secret", names::secret_name(secret))
                })?;
                let mut updated = op.updated.iter().flat_map(|op| &op.changes);
                updated.try_for_each(|change| secret(&change.object_id))
            }
            Op::CreateConfig(op) => {
                grant.check_name("config", op.config.as_ref().map_or("", names::config_name))
            }
            Op::UpdateConfig(op) => config(&op.config_id),
            Op::RemoveConfig(op) => config(&op.config_id),
            Op::ChangeVersions(op) => op.changes.iter().try_for_each(|change| {
                if change.is_config {
                    config(&change.object_id)
                } else {
                    secret(&change.object_id)
                }
            }),
            Op::CreateNetwork(op) => grant.check_name(
                "network",
                op.network.as_ref().map_or("", names::network_name),
            ),
            Op::RemoveNetwork(op) => self.check_owned(
                grant,
                "network",
                &op.network_id,
                self.network(&op.network_id),
            ),
            _ => Err(
                Refusal::denied(format!("the deployer role doesn't allow {}", op.kind()))
                    .hint("ask an administrator"),
            ),
        }
    }

    fn check_owned<T: Owned>(
        &self,
        grant: &Grant,
        kind: &'static str,
        id: &str,
        object: Option<&std::sync::Arc<T>>,
    ) -> Result<(), Refusal> {
        match object.filter(|object| grant.scope.sees(self, &***object)) {
            Some(object) => grant.check_name(kind, object.owning_name()),
            None => Err(Refusal::not_found(kind, id)),
        }
    }
}

impl Grant {
    /// Checks that the client may create or change an object with this name.
    ///
    /// # Errors
    /// Returns [`Refusal::Denied`], which names the grant that would allow it.
    pub fn check_name(&self, kind: &str, name: &str) -> Result<(), Refusal> {
        if self.scope.owns(name) {
            return Ok(());
        }
        let is_own = |stack: &str| {
            self.unconfined
                .iter()
                .any(|other| other.eq_ignore_ascii_case(stack))
        };
        Err(Refusal::denied(match owner_of(name) {
            Some(stack) if is_own(stack) => format!(
                "stack {stack} isn't confined, so a deployer can't change it; ask an administrator \
                 to run `waxseal stack confine {}`",
                shell_word(stack)
            ),
            Some(stack) => format!(
                "{kind} {name:?} doesn't belong to one of your stacks; ask an administrator to make \
                 this change, or, if {0} is a stack that you should manage, to run `waxseal \
                 user update USER --stack-add {0}`",
                shell_word(stack)
            ),
            None => format!(
                "{kind} {name:?} doesn't belong to one of your stacks; its name must start with \
                 the stack's name and an underscore"
            ),
        }))
    }
}
