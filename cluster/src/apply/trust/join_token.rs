//! Creates and revokes limited join tokens, and reserves, spends, and releases their uses. Also
//! replaces the manager token after a removal.

use std::{net::IpAddr, sync::Arc};

use waxseal_ca::{BundleDigest, JoinToken};

use super::records::name_of;
use crate::{
    Refusal,
    apply::effect::Effect,
    objects::{
        Actor, Annotations, Certificate, Cluster, CreateJoinToken, LimitedToken, Node, NodeRole,
        Reservation, RevokeJoinToken, cidr::Cidr,
    },
    state::{
        State, certificates::Revoked, change::Change, meta::Stamp, replay_levels::RECORDS_LEVEL,
    },
    trust::{
        join_tokens::{
            Admission, DEAD_TOKEN_SECS, MAX_LIMITED_TOKENS, MAX_TOKEN_CIDRS, MAX_TOKEN_TTL_SECS,
            MAX_TOKEN_USES, is_reservation_expired,
        },
        removal::LostTokens,
    },
    validate::validate_annotations,
};

const DIGEST_BYTES: usize = 32;
/// The cluster's own tokens, which have no limits.
const CLUSTER_TOKENS: [&str; 2] = ["worker", "manager"];

impl State {
    pub(crate) fn create_join_token(
        &mut self,
        op: CreateJoinToken,
        actor: &Actor,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_level(RECORDS_LEVEL, "a limited join token")?;
        let mut token = op.token.ok_or(Refusal::missing("join token"))?;
        let now = stamp.time.seconds;
        check_token(&mut token, now)?;
        if self.join_tokens.contains_key(&token.id) || CLUSTER_TOKENS.contains(&token.id.as_str()) {
            return Err(Refusal::NameTaken {
                kind: "join token",
                name: token.id,
            });
        }
        let live = |token: &&Arc<LimitedToken>| token.dead_since(now).is_none();
        if self.join_tokens.values().filter(live).count() >= MAX_LIMITED_TOKENS {
            return Err(Refusal::precondition(format!(
                "the cluster has reached the limit of {MAX_LIMITED_TOKENS} limited join tokens"
            ))
            .hint("list them with `waxseal join-token ls` and revoke some"));
        }
        token.meta = stamp.created();
        token.created_by = name_of(actor);
        self.prune_dead_tokens(now, MAX_LIMITED_TOKENS - 1);
        self.set_join_token(token);
        Ok(Effect::default())
    }

    /// Revokes a token and undoes any joins in progress. Nodes that have had a session are kept.
    pub(crate) fn revoke_join_token(
        &mut self,
        op: &RevokeJoinToken,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let old = self.join_tokens.get(&op.token_id).cloned();
        let old = old.ok_or_else(|| Refusal::not_found("join token", &op.token_id))?;
        Ok(self.revoke_token(&old, stamp).into())
    }

    /// Revokes the tokens whose roots have become current again. These tokens were already listed
    /// as unusable, so they must not start working again.
    pub(crate) fn revoke_revived_tokens(&mut self, root_hash: &str, stamp: &Stamp) -> Vec<Change> {
        let tokens = self
            .join_tokens
            .values()
            .filter(|token| token.root_hash == root_hash);
        let tokens = Vec::from_iter(tokens.cloned());
        tokens
            .iter()
            .flat_map(|token| self.revoke_token(token, stamp))
            .collect()
    }

    /// Returns the new manager token if the current one is lost.
    pub(crate) fn next_manager_token(
        &self,
        lost: &LostTokens,
        secret: &[u8],
    ) -> Result<Option<JoinToken>, Refusal> {
        let Some(cluster) = self.cluster().filter(|_| lost.manager_token) else {
            return Ok(None);
        };
        let secret = secret.as_array();
        let secret = secret.ok_or(Refusal::missing("secret for a new manager token"))?;
        let digest = BundleDigest::of(&cluster.trusted_roots());
        Ok(Some(JoinToken::generate(digest, secret)))
    }

    /// Revokes the lost limited tokens, and stores the new manager token, if there is one.
    pub(crate) fn invalidate_tokens(
        &mut self,
        lost: &LostTokens,
        manager_token: Option<JoinToken>,
        stamp: &Stamp,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        for id in &lost.limited {
            if let Some(token) = self.join_tokens.get(id).cloned() {
                changes.extend(self.revoke_token(&token, stamp));
            }
        }
        if let Some((token, old)) = manager_token.zip(self.cluster()) {
            let mut new = Cluster::clone(old);
            let root = new.root_ca.get_or_insert_default();
            root.join_tokens.get_or_insert_default().manager = token.expose_text().to_owned();
            new.key_ledger.get_or_insert_default().manager_token_version = stamp.version;
            // A pending update contains the old token, so it must become stale.
            new.meta = stamp.updated(old.meta.as_ref());
            changes.push(self.set_cluster(new));
        }
        changes
    }

    fn revoke_token(&mut self, old: &LimitedToken, stamp: &Stamp) -> Vec<Change> {
        if old.revoked_at.is_some() {
            return Vec::new();
        }
        let mut new = old.clone();
        new.revoked_at = Some(stamp.time);
        new.meta = stamp.updated(old.meta.as_ref());
        let mut changes = Vec::new();
        for reservation in std::mem::take(&mut new.reservations) {
            changes.extend(self.undo_join(&reservation, "its join token was revoked", stamp));
        }
        self.set_join_token(new);
        changes
    }

    /// Releases reservations that weren't used in time.
    pub(crate) fn return_reservations(&mut self, stamp: &Stamp) -> Effect {
        let now = stamp.time.seconds;
        let tokens: Vec<_> = self.join_tokens.values().cloned().collect();
        let mut changes = Vec::new();
        for token in tokens {
            changes.extend(self.release_overdue(&token, stamp));
        }
        self.prune_dead_tokens(now, MAX_LIMITED_TOKENS);
        changes.into()
    }

    /// Reserves a use for a node that is joining with a limited token.
    ///
    /// # Errors
    /// Returns [`Refusal::Precondition`] or [`Refusal::Exhausted`] if the token doesn't admit it.
    pub(crate) fn reserve_use(
        &mut self,
        node: &Node,
        stamp: &Stamp,
    ) -> Result<Vec<Change>, Refusal> {
        let Some(asked) = &node.certificate else {
            return Ok(Vec::new());
        };
        let Some((token_id, address)) = limited_token_source(asked) else {
            return Ok(Vec::new());
        };
        let now = stamp.time.seconds;
        let admission = self.admit_join(token_id, address, now)?;
        let token = self.join_tokens.get(token_id).cloned();
        let token = token.ok_or(Refusal::Stale)?;
        if token.role != node.role {
            return Err(Refusal::Stale);
        }
        // The index in `TakeOver` is still valid, because no reservation has been removed yet.
        let mut changes = Vec::new();
        let mut new = LimitedToken::clone(&token);
        if let Admission::TakeOver(place) = admission {
            let taken = new.reservations.remove(place);
            changes.extend(self.undo_join(&taken, "the join was made again", stamp));
        }
        new.reservations.push(Reservation {
            node_id: node.id.clone(),
            address: address.map_or_else(String::new, |address| address.to_string()),
            serial: asked.serial.clone(),
            reserved_at: Some(stamp.time),
        });
        new.meta = stamp.updated(token.meta.as_ref());
        let new = self.set_join_token(new);
        changes.extend(self.release_overdue(&new, stamp));
        Ok(changes)
    }

    /// Checks that a limited token currently admits a join.
    pub(crate) fn admit_join(
        &self,
        token_id: &str,
        address: Option<IpAddr>,
        now: i64,
    ) -> Result<Admission, Refusal> {
        let token = self.join_tokens.get(token_id);
        let token = token.ok_or_else(|| Refusal::not_found("join token", token_id))?;
        token
            .admits(address, self.root_hash(), now)
            .map_err(Refusal::from)
    }

    /// Allows a node to retry a join with the same key while its token use is still reserved.
    pub(crate) fn admit_repeated_join(
        &mut self,
        node: &Node,
        asked: &Certificate,
        stamp: &Stamp,
    ) -> Result<Vec<Change>, Refusal> {
        let Some((token_id, address)) = limited_token_source(asked) else {
            return Ok(Vec::new());
        };
        let token = self.join_tokens.get(token_id).cloned();
        let token = token.ok_or_else(|| Refusal::not_found("join token", token_id))?;
        let now = stamp.time.seconds;
        let is_own =
            |one: &Reservation| one.node_id == node.id && !is_reservation_expired(one, now);
        let Some(place) = token.reservations.iter().position(is_own) else {
            // This node has no reservation, so return the same error as for a new node.
            self.admit_join(token_id, address, now)?;
            return Err(Refusal::Stale);
        };
        let mut new = LimitedToken::clone(&token);
        new.reservations[place].serial.clone_from(&asked.serial);
        self.set_join_token(new);
        Ok(Vec::new())
    }

    /// Marks a node's reserved use as spent once the node has joined.
    pub(crate) fn spend_use(&mut self, node_id: &str, stamp: &Stamp) {
        let Some(token) = self.token_reserved_for(node_id) else {
            return;
        };
        let mut new = LimitedToken::clone(token);
        new.reservations.retain(|one| one.node_id != node_id);
        new.spent = new.spent.saturating_add(1);
        new.meta = stamp.updated(token.meta.as_ref());
        self.set_join_token(new);
    }

    /// Updates a reservation's serial after an external CA signed with a different serial.
    pub(crate) fn update_reserved_serial(&mut self, node_id: &str, old: &[u8], serial: &[u8]) {
        let Some(token) = self.token_reserved_for(node_id) else {
            return;
        };
        let mut new = LimitedToken::clone(token);
        for one in &mut new.reservations {
            if one.node_id == node_id && one.serial == old {
                one.serial = serial.to_vec();
            }
        }
        self.set_join_token(new);
    }

    /// Releases the reservation of a node that is being removed.
    pub(crate) fn free_use(&mut self, node_id: &str) {
        let Some(token) = self.token_reserved_for(node_id) else {
            return;
        };
        let mut new = LimitedToken::clone(token);
        new.reservations.retain(|one| one.node_id != node_id);
        self.set_join_token(new);
    }

    fn token_reserved_for(&self, node_id: &str) -> Option<&Arc<LimitedToken>> {
        self.join_tokens.get(self.reserving.get(node_id)?)
    }

    fn release_overdue(&mut self, token: &Arc<LimitedToken>, stamp: &Stamp) -> Vec<Change> {
        let now = stamp.time.seconds;
        if !token
            .reservations
            .iter()
            .any(|one| is_reservation_expired(one, now))
        {
            return Vec::new();
        }
        let mut new = LimitedToken::clone(token);
        let all = std::mem::take(&mut new.reservations);
        let (over, held) = all
            .into_iter()
            .partition(|one| is_reservation_expired(one, now));
        new.reservations = held;
        new.meta = stamp.updated(token.meta.as_ref());
        self.set_join_token(new);
        let over: Vec<Reservation> = over;
        let undo = |one: &Reservation| self.undo_join(one, "the node never came", stamp);
        over.iter().flat_map(undo).collect()
    }

    /// Undoes the join of a node that has never had a session.
    fn undo_join(&mut self, reservation: &Reservation, reason: &str, stamp: &Stamp) -> Vec<Change> {
        let node_id = reservation.node_id.as_str();
        let is_there = self
            .nodes
            .get(node_id)
            .is_some_and(|node| node.first_session_at.is_some() || node.manager_status.is_some());
        if is_there || !self.nodes.contains_key(node_id) {
            return Vec::new();
        }
        let revoked = Revoked {
            at: stamp.time.seconds,
            by: "join token".to_owned(),
            reason: reason.to_owned(),
        };
        self.forget_requests(node_id);
        let mut changes = self.revoke_all_for_node(node_id, &revoked);
        changes.push(self.set_node(node_id, None));
        changes.extend(self.orphan_tasks(node_id, stamp));
        changes
    }

    fn prune_dead_tokens(&mut self, now: i64, room: usize) {
        let mut dead: Vec<(i64, String)> = self
            .join_tokens
            .values()
            .filter(|token| token.reservations.is_empty())
            .filter_map(|token| Some((token.dead_since(now)?, token.id.clone())))
            .collect();
        dead.sort_unstable();
        for (since, id) in dead {
            let is_old = now.saturating_sub(since) >= DEAD_TOKEN_SECS;
            if is_old || self.join_tokens.len() > room {
                self.join_tokens.remove(&id);
            }
        }
    }
}

/// Returns a request's limited token, if any, and the address that the request came from.
fn limited_token_source(asked: &Certificate) -> Option<(&str, Option<IpAddr>)> {
    let source = asked.source.as_ref()?;
    let token = source.token.as_str();
    let is_limited = !token.is_empty() && !CLUSTER_TOKENS.contains(&token);
    is_limited.then(|| (token, source.address.parse().ok()))
}

fn check_token(token: &mut LimitedToken, now: i64) -> Result<(), Refusal> {
    if token.id.is_empty() {
        return Err(Refusal::missing("join token ID"));
    }
    if NodeRole::try_from(token.role).is_err() {
        return Err(Refusal::invalid("the join token's role is unknown"));
    }
    if token.secret_digest.len() != DIGEST_BYTES {
        return Err(Refusal::missing("digest of the join token's secret"));
    }
    let life = token.expires_at.as_ref().map(|end| end.seconds - now);
    if life.is_none_or(|life| !(1..=MAX_TOKEN_TTL_SECS).contains(&life)) {
        return Err(Refusal::invalid(
            "the lifetime of a limited join token must be between one second and one year",
        ));
    }
    if !(1..=MAX_TOKEN_USES).contains(&token.uses) {
        return Err(Refusal::invalid(format!(
            "a limited join token must allow between 1 and {MAX_TOKEN_USES} uses"
        )));
    }
    if token.cidrs.len() > MAX_TOKEN_CIDRS {
        return Err(Refusal::invalid(format!(
            "a limited join token can list at most {MAX_TOKEN_CIDRS} networks"
        )));
    }
    for cidr in &mut token.cidrs {
        let network: Cidr = cidr
            .parse()
            .map_err(|error| Refusal::invalid(format!("{error}")))?;
        *cidr = network.to_string();
    }
    validate_annotations(Some(&Annotations {
        name: "token".to_owned(),
        labels: token.labels.clone(),
    }))?;
    token.spent = 0;
    token.revoked_at = None;
    token.reservations.clear();
    Ok(())
}

#[cfg(test)]
#[path = "join_token_tests.rs"]
mod tests;
