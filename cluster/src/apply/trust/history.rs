//! Adds links to the trust history.

use std::mem;

use crate::{
    Refusal,
    apply::effect::Effect,
    objects::ExtendTrustHistory,
    state::{State, replay_levels::RELEASE_0_4_LEVEL},
    trust::{floor, history},
};

/// Limits the history to about 350 KB, which is decades of weekly changes.
const MAX_LINKS: usize = 2048;

impl State {
    /// Replaces the history's key. Clients can't see the history, so this neither changes the
    /// cluster object's version nor reports a change.
    pub(crate) fn extend_trust_history(
        &mut self,
        op: ExtendTrustHistory,
    ) -> Result<Effect, Refusal> {
        let link = op.link.ok_or(Refusal::missing("link"))?;
        let mut cluster = self.cluster.as_deref().ok_or(Refusal::Stale)?.clone();
        let history = cluster.trust_history.get_or_insert_default();
        if link.number != history.number + 1 {
            return Err(Refusal::Stale);
        }
        let holders: Vec<_> = history::holders(self).cloned().collect();
        if self.feature_level() >= RELEASE_0_4_LEVEL {
            let is_released = floor::must_release(self);
            // A key holder may also have lost trust before the cluster reached this level.
            let has_lost_holder = history.holders.iter().any(|id| !holders.contains(id));
            if mem::take(&mut history.is_floor_due)
                || has_lost_holder
                || history.floor == 0
                || history.is_released != is_released
            {
                history.floor = link.number;
            }
            history.has_former_manager |= has_lost_holder;
            history.is_released = is_released;
        }
        history.number = link.number;
        history.key = op.key;
        history.holders = holders;
        history.links.push(link);
        history
            .links
            .drain(..history.links.len().saturating_sub(MAX_LINKS));
        self.set_cluster(cluster);
        Ok(Effect::default())
    }
}
