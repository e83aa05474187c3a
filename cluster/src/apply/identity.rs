//! Commands for the identity authority.

use std::sync::Arc;

use crate::{
    Refusal, State,
    apply::effect::Effect,
    objects::{RenewIdentities, SetIdentityAuthority},
    state::{meta::Stamp, replay_levels::IDENTITY_LEVEL},
};

impl State {
    pub(in crate::apply) fn set_identity_authority(
        &mut self,
        op: SetIdentityAuthority,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(IDENTITY_LEVEL, "a service identity")?;
        let new = op.authority;
        let new = new.filter(|ca| ca.root.is_some() && ca.jwt_key.is_some());
        let mut new = new.ok_or(Refusal::missing("the identity root or token key"))?;
        let old = self.identity_authority();
        if new.version != old.map_or(0, |old| old.version) {
            return Err(Refusal::Stale);
        }
        if old.is_some_and(|old| old.trust_domain != new.trust_domain)
            && let Some(task) = self.identity_tasks().next()
        {
            let service = &task.service_annotations().name;
            return Err(Refusal::precondition(
                "the trust domain can't change while tasks have identities",
            )
            .hint(format!(
                "remove the `waxseal.identity` labels from service {service} and any others, and \
                 wait for their tasks to be replaced"
            )));
        }
        new.version = stamp.version;
        let seconds = u64::try_from(stamp.time.seconds).unwrap_or_default();
        new.sequence = old.map_or(0, |old| old.sequence + 1).max(seconds);
        self.identity.authority = Some(Arc::new(new));
        Ok(Effect::default())
    }

    pub(in crate::apply) fn renew_identities(
        &mut self,
        op: RenewIdentities,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(IDENTITY_LEVEL, "a service identity")?;
        let id = op.service_id;
        if self.service(&id).is_none() {
            return Err(Refusal::not_found("service", &id));
        }
        // Use the time, because a counter would repeat its values after a restore from a backup.
        let seconds = u64::try_from(stamp.time.seconds).unwrap_or_default();
        let nanos = u64::try_from(stamp.time.nanos).unwrap_or_default();
        let time = seconds.wrapping_mul(1_000_000_000).wrapping_add(nanos);
        let generation = time.max(self.identity_generation(&id).wrapping_add(1));
        self.identity.generations.insert(id, generation);
        Ok(Effect::default())
    }
}
