//! Limited join tokens, and the check whether a token allows a join.
//!
//! A use is reserved when a certificate is issued for the token, but is spent only when the node
//! opens its first session, because a node that missed the response retries with a new key. The
//! check runs when commands are applied, so concurrent joins can't exceed the number of uses.

use std::net::IpAddr;

use crate::{
    Refusal, State,
    objects::{LimitedToken, cidr::Cidr},
};

/// Lifetime of a reservation for a node that has not opened a session yet.
pub const RESERVATION_SECS: i64 = 10 * 60;
/// Maximum number of limited tokens per cluster. Each join's token is compared with all of them.
pub const MAX_LIMITED_TOKENS: usize = 1000;
/// Maximum number of uses per token.
pub const MAX_TOKEN_USES: u32 = 10_000;
/// Maximum lifetime of a limited token (one year).
pub const MAX_TOKEN_TTL_SECS: i64 = 366 * 24 * 60 * 60;
/// Maximum number of networks per token.
pub const MAX_TOKEN_CIDRS: usize = 32;
/// How long a token stays listed after it stops allowing joins.
pub(crate) const DEAD_TOKEN_SECS: i64 = 7 * 24 * 60 * 60;

/// The reason why a limited token doesn't allow a join even though its secret is correct.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenRefusal {
    /// An operator revoked the token.
    #[error("the join token {id} was revoked; {CREATE_ANOTHER}")]
    Revoked {
        /// ID of the token.
        id: String,
    },
    /// The token has expired.
    #[error("the join token {id} has expired; {CREATE_ANOTHER}")]
    Expired {
        /// ID of the token.
        id: String,
    },
    /// The address is not in any of the token's networks.
    #[error(
        "the join token {id} does not allow joins from {address}; join from one of its networks \
         ({networks}), or {CREATE_ANOTHER}"
    )]
    Address {
        /// ID of the token.
        id: String,
        /// The address that the join came from.
        address: String,
        /// The networks that the token allows.
        networks: String,
    },
    /// The token is for a root that has been replaced.
    #[error(
        "the join token {id} is for a root certificate that has since been replaced; \
         {CREATE_ANOTHER}"
    )]
    ReplacedRoot {
        /// ID of the token.
        id: String,
    },
    /// The token has no uses left.
    #[error("the join token {id} has no uses left ({uses} of {uses} used); {CREATE_ANOTHER}")]
    Spent {
        /// ID of the token.
        id: String,
        /// The token's total number of uses.
        uses: u32,
    },
    /// All remaining uses are reserved for joins in progress.
    #[error(
        "the join token {id} is reserved by a join in progress from another address; if that join \
         fails, the token becomes available again in {wait_secs} s"
    )]
    Reserved {
        /// ID of the token.
        id: String,
        /// Time until the first reservation expires, in seconds.
        wait_secs: i64,
    },
}

const CREATE_ANOTHER: &str = "create a new token with `waxseal join-token create` on a manager";

/// How a join obtains one of a token's uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// An unreserved use is available.
    Free,
    /// The join takes over the reservation at this index, because it is a retry from the same
    /// address.
    TakeOver(usize),
}

/// The status of a limited token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitedTokenStatus {
    /// The token allows joins.
    Open,
    /// All remaining uses are reserved.
    Reserved,
    /// All uses are spent.
    Spent,
    /// The token has expired.
    Expired,
    /// The token was revoked.
    Revoked,
    /// The token is for a root that has been replaced.
    ReplacedRoot,
}

impl State {
    /// Returns the token's status for a join at `now` (seconds since the Unix epoch).
    pub fn join_token_status(&self, token: &LimitedToken, now: i64) -> LimitedTokenStatus {
        token.status_under(self.root_hash(), now)
    }

    /// Returns the hash of the root that joining nodes see.
    pub(crate) fn root_hash(&self) -> &str {
        self.cluster()
            .map_or("", |cluster| &cluster.root_ca().ca_cert_hash)
    }
}

impl LimitedTokenStatus {
    /// Returns true if the token can allow joins now or in the future.
    pub fn is_live(self) -> bool {
        matches!(
            self,
            LimitedTokenStatus::Open | LimitedTokenStatus::Reserved
        )
    }
}

impl LimitedToken {
    /// Returns the token's status while the root with this hash is current. Joins and lists both
    /// use this result.
    fn status_under(&self, root_hash: &str, now: i64) -> LimitedTokenStatus {
        match self.status_at(now) {
            status if status.is_live() && self.root_hash != root_hash => {
                LimitedTokenStatus::ReplacedRoot
            }
            status => status,
        }
    }

    /// Returns the token's status at `now` (seconds since the Unix epoch), ignoring its root.
    pub(crate) fn status_at(&self, now: i64) -> LimitedTokenStatus {
        if self.revoked_at.is_some() {
            LimitedTokenStatus::Revoked
        } else if self.spent >= self.uses {
            LimitedTokenStatus::Spent
        } else if self.has_expired(now) {
            LimitedTokenStatus::Expired
        } else if self.free_uses(now) == 0 {
            LimitedTokenStatus::Reserved
        } else {
            LimitedTokenStatus::Open
        }
    }

    fn has_expired(&self, now: i64) -> bool {
        let end = self.expires_at.as_ref().map(|end| end.seconds);
        end.is_none_or(|end| end <= now)
    }

    fn free_uses(&self, now: i64) -> u32 {
        let reserved = self
            .reservations
            .iter()
            .filter(|one| !is_reservation_expired(one, now));
        let reserved = u32::try_from(reserved.count()).unwrap_or(u32::MAX);
        self.uses
            .saturating_sub(self.spent)
            .saturating_sub(reserved)
    }

    /// Returns when the token stopped allowing joins, or `None` if it is still live.
    pub(crate) fn dead_since(&self, now: i64) -> Option<i64> {
        let updated = self.meta().updated_at;
        match self.status_at(now) {
            LimitedTokenStatus::Open
            | LimitedTokenStatus::Reserved
            | LimitedTokenStatus::ReplacedRoot => None,
            LimitedTokenStatus::Expired => self.expires_at.as_ref().map(|end| end.seconds),
            LimitedTokenStatus::Spent | LimitedTokenStatus::Revoked => updated.map(|at| at.seconds),
        }
    }

    /// Returns true if the token has expired reservations or can be deleted.
    pub(crate) fn is_overdue(&self, now: i64) -> bool {
        let is_old = |since: i64| now.saturating_sub(since) >= DEAD_TOKEN_SECS;
        self.reservations
            .iter()
            .any(|one| is_reservation_expired(one, now))
            || self.dead_since(now).is_some_and(is_old)
    }

    /// Checks whether the token allows a join from an address. `root_hash` is the hash of the root
    /// that joining nodes currently see.
    pub(crate) fn admits(
        &self,
        address: Option<IpAddr>,
        root_hash: &str,
        now: i64,
    ) -> Result<Admission, TokenRefusal> {
        let id = || self.id.clone();
        let is_free = match self.status_under(root_hash, now) {
            LimitedTokenStatus::Open => true,
            LimitedTokenStatus::Reserved => false,
            LimitedTokenStatus::Revoked => return Err(TokenRefusal::Revoked { id: id() }),
            LimitedTokenStatus::Expired => return Err(TokenRefusal::Expired { id: id() }),
            LimitedTokenStatus::ReplacedRoot => {
                return Err(TokenRefusal::ReplacedRoot { id: id() });
            }
            LimitedTokenStatus::Spent => {
                let uses = self.uses;
                return Err(TokenRefusal::Spent { id: id(), uses });
            }
        };
        if !self.allows_address(address) {
            return Err(TokenRefusal::Address {
                id: id(),
                address: address.map_or("an unknown address".to_owned(), |a| a.to_string()),
                networks: self.cidrs.join(", "),
            });
        }
        if is_free {
            return Ok(Admission::Free);
        }
        let held = || {
            let all = self.reservations.iter().enumerate();
            all.filter(|(_, one)| !is_reservation_expired(one, now))
        };
        let of_address =
            held().find(|(_, one)| address.is_some() && one.address.parse().ok() == address);
        if let Some((place, _)) = of_address {
            return Ok(Admission::TakeOver(place));
        }
        let ends = held().map(|(_, one)| reserved_at(one).saturating_add(RESERVATION_SECS));
        Err(TokenRefusal::Reserved {
            id: id(),
            wait_secs: ends.min().map_or(0, |end| end.saturating_sub(now)),
        })
    }

    fn allows_address(&self, address: Option<IpAddr>) -> bool {
        let is_in = |cidr: &String| {
            let cidr = cidr.parse::<Cidr>();
            cidr.is_ok_and(|cidr| address.is_some_and(|address| cidr.contains(address)))
        };
        self.cidrs.is_empty() || self.cidrs.iter().any(is_in)
    }
}

fn reserved_at(reservation: &crate::objects::Reservation) -> i64 {
    let at = reservation.reserved_at.as_ref();
    at.map_or(0, |at| at.seconds)
}

pub(crate) fn is_reservation_expired(reservation: &crate::objects::Reservation, now: i64) -> bool {
    now.saturating_sub(reserved_at(reservation)) >= RESERVATION_SECS
}

impl From<TokenRefusal> for Refusal {
    fn from(refusal: TokenRefusal) -> Refusal {
        let reason = refusal.to_string();
        match refusal {
            TokenRefusal::Reserved { .. } => Refusal::Exhausted { reason },
            _ => Refusal::precondition(reason),
        }
    }
}
