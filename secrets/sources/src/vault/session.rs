//! Decides when to log in. Tokens are never renewed, because logging in again always works.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::response::Token;
use crate::error::FetchError;

/// Maximum number of idle subjects whose tokens are kept. Each stack is a subject.
const MAX_SESSIONS: usize = 4096;
/// After a new token is denied too, further denials don't cause a login for this long.
const DENIAL_PAUSE: Duration = Duration::from_secs(10);
/// Pause after the first rejected AppRole login.
const FIRST_REJECTION_PAUSE: Duration = Duration::from_secs(30);
/// Pause after further rejections. By default, Vault locks a role after five failures, and resets
/// the count only after 15 minutes without a failure.
const REJECTION_PAUSE: Duration = Duration::from_mins(16);

/// A session's lock is held during a login, so that concurrent reads wait for its result.
pub(super) type SharedSession = Arc<tokio::sync::Mutex<Session>>;

/// The sessions of one source, by subject.
#[derive(Default)]
pub(super) struct Sessions(Mutex<HashMap<String, SharedSession>>);

/// One subject's token and its recent failures.
#[derive(Default)]
pub(super) struct Session {
    token: Option<(Arc<Token>, Instant)>,
    /// When the login was sent. The token's lifetime can't have started earlier.
    requested_at: Option<Instant>,
    /// The number of reads that the token has been handed out for.
    uses: u64,
    /// The last login's error. It's the result for every read that starts before the given time.
    failure: Option<(FetchError, Instant)>,
    /// True if Vault has rejected an AppRole login since the last successful one.
    was_rejected: bool,
    /// When a token was last denied immediately after its login.
    new_token_denied_at: Option<Instant>,
}

impl Sessions {
    pub(super) fn for_subject(&self, subject: &str) -> SharedSession {
        let mut sessions = self.0.lock();
        if sessions.len() >= MAX_SESSIONS && !sessions.contains_key(subject) {
            sessions.retain(|_, session| Arc::strong_count(session) > 1);
        }
        Arc::clone(sessions.entry(subject.to_owned()).or_default())
    }
}

impl Session {
    /// Returns the token or error for a read that began at `started`, or `None` if it must log in.
    pub(super) fn cached(&mut self, started: Instant) -> Option<Result<Arc<Token>, FetchError>> {
        match (&self.token, &self.failure) {
            // Replace a token shortly before it expires.
            (Some((token, _)), _)
                if self.uses < token.uses
                    && self
                        .requested_at
                        .is_some_and(|at| at.elapsed() < token.lifetime * 9 / 10) =>
            {
                self.uses += 1;
                Some(Ok(Arc::clone(token)))
            }
            (_, Some((error, until))) if started < *until => Some(Err(error.clone())),
            _ => None,
        }
    }

    /// Records the result of a login. If `risks_lockout`, a failure also delays the next login.
    pub(super) fn record_login(
        &mut self,
        requested_at: Instant,
        result: Result<Token, FetchError>,
        risks_lockout: bool,
    ) -> Result<Arc<Token>, FetchError> {
        let now = Instant::now();
        let mut error = match result.map(Arc::new) {
            Ok(token) => {
                self.token = Some((Arc::clone(&token), now));
                (self.failure, self.was_rejected) = (None, false);
                (self.requested_at, self.uses) = (Some(requested_at), 1);
                return Ok(token);
            }
            Err(error) => error,
        };
        let mut pause = Duration::ZERO;
        if risks_lockout && !error.is_unavailable {
            let text;
            (pause, text) = if self.was_rejected {
                (REJECTION_PAUSE, "16 minutes")
            } else {
                (FIRST_REJECTION_PAUSE, "30 seconds")
            };
            self.was_rejected = true;
            error.message += &format!(
                " (to avoid a lockout, logins pause for {text} or until the source is updated)"
            );
        }
        self.failure = Some((error.clone(), now + pause));
        Err(error)
    }

    /// Records that Vault denied `token`, and returns true if another token may work.
    ///
    /// Vault uses status 403 both for an expired token and for a missing permission. Only newer
    /// versions add that the token `is_invalid`.
    pub(super) fn record_denial(
        &mut self,
        token: &Arc<Token>,
        started: Instant,
        is_invalid: bool,
    ) -> bool {
        let current = self.token.as_ref();
        let Some((_, issued)) = current.filter(|(current, _)| Arc::ptr_eq(current, token)) else {
            // Another read has already discarded this token.
            return true;
        };
        if !is_invalid {
            if *issued > started {
                self.new_token_denied_at = Some(Instant::now());
            }
            let denied_at = self.new_token_denied_at;
            if denied_at.is_some_and(|at| at.elapsed() < DENIAL_PAUSE) {
                return false;
            }
        }
        self.token = None;
        true
    }
}
