//! Commands for users, their certificates, and the access CA.

use std::{collections::BTreeSet, sync::Arc};

use waxseal_ca::{SERIAL_BYTES, canonical_host};

use crate::{
    Refusal, State,
    access::check_role,
    apply::effect::Effect,
    objects::{
        AccessAuthority, CreateUser, IssueUserCertificate, RemoveUser, RevokeUserCertificates,
        Role, RotateAccessAuthority, StartAccessAuthority, UpdateUser, User, UserCertificate,
    },
    shell_word,
    state::{
        meta::{Stamp, check_version_if_given},
        replay_levels::ACCESS_LEVEL,
    },
};

const KIND: &str = "user";
/// Maximum number of users. With the limits below, all users fit in about 30 MB.
const MAX_USERS: usize = 1000;
const MAX_NAME_BYTES: usize = 64;
/// Maximum number of certificate records per user, enough for several devices and their renewals.
const MAX_CERTIFICATES: usize = 64;
/// Maximum number of hosts in the API certificates, which are sent in every handshake.
const MAX_HOSTS: usize = 64;
/// How long an expired certificate's record is kept, so that the error can report the expiration.
const EXPIRED_RETENTION_SECS: i64 = 30 * 24 * 60 * 60;

impl State {
    pub(in crate::apply) fn start_access_authority(
        &mut self,
        op: StartAccessAuthority,
    ) -> Result<Effect, Refusal> {
        self.require_users()?;
        let authority = new_authority(op.authority)?;
        if self.access.authority.is_some() {
            return Err(Refusal::Stale);
        }
        self.access.authority = Some(authority);
        Ok(Effect::default())
    }

    pub(in crate::apply) fn rotate_access_authority(
        &mut self,
        op: RotateAccessAuthority,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_users()?;
        let authority = new_authority(op.authority)?;
        self.discard_access_authority(stamp);
        self.access.authority = Some(authority);
        Ok(Effect::default())
    }

    /// Removes the access CA and all user certificates. Users keep their roles.
    pub(in crate::apply) fn discard_access_authority(&mut self, stamp: &Stamp) {
        self.access.authority = None;
        let users = self.access.users.values_mut();
        for user in users.filter(|user| !user.certificates.is_empty()) {
            let user = Arc::make_mut(user);
            user.certificates.clear();
            user.meta = stamp.updated(user.meta.as_ref());
        }
    }

    pub(in crate::apply) fn create_user(
        &mut self,
        op: CreateUser,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.require_users()?;
        let mut user = op.user.ok_or(Refusal::missing(KIND))?;
        if user.id.is_empty() {
            return Err(Refusal::missing("user ID"));
        }
        check_name(&user.name)?;
        user.stacks = checked_stacks(user.role(), &user.stacks)?;
        if self.user(&user.id).is_some() || self.user_named(&user.name).is_some() {
            return Err(Refusal::NameTaken {
                kind: KIND,
                name: user.name,
            });
        }
        if self.access.users.len() >= MAX_USERS {
            return Err(Refusal::precondition(format!(
                "the cluster has reached the limit of {MAX_USERS} users"
            ))
            .hint("remove some with `waxseal user rm`"));
        }
        user.meta = stamp.created();
        user.certificates.clear();
        self.access.users.insert(user.id.clone(), Arc::new(user));
        Ok(Effect::default())
    }

    pub(in crate::apply) fn update_user(
        &mut self,
        op: UpdateUser,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut user = self.user_to_change(&op.user_id)?;
        check_version_if_given(op.expected_version, user.meta.as_ref())?;
        user.stacks = checked_stacks(op.role(), &op.stacks)?;
        user.role = op.role;
        Ok(self.store_user(user, stamp))
    }

    pub(in crate::apply) fn remove_user(&mut self, op: &RemoveUser) -> Result<Effect, Refusal> {
        self.require_users()?;
        let removed = self.access.users.remove(&op.user_id);
        removed.ok_or_else(|| Refusal::not_found(KIND, &op.user_id))?;
        Ok(Effect::default())
    }

    pub(in crate::apply) fn issue_user_certificate(
        &mut self,
        op: IssueUserCertificate,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut user = self.user_to_change(&op.user_id)?;
        let now = stamp.time.seconds;
        let given = op.certificate.ok_or(Refusal::missing("certificate"))?;
        if given.serial.len() != SERIAL_BYTES || given.not_after.is_none() {
            return Err(Refusal::missing("the certificate's serial or expiration"));
        }
        if user.certificates.iter().any(|it| it.serial == given.serial) {
            return Err(Refusal::Stale);
        }
        let host = canonical_host(&op.host).ok_or_else(|| {
            Refusal::invalid(format!("{:?} is not a valid host for a context", op.host))
                .hint("use the DNS name or IP address that the user connects to")
        })?;
        make_room(&mut user, now)?;
        user.certificates.push(UserCertificate {
            issued_at: Some(stamp.time),
            revoked_at: None,
            host,
            ..given
        });
        let hosts = self.hosts_with(&user, now)?;
        let authority = self.access.authority.as_mut();
        let authority = authority.ok_or(Refusal::missing("the access CA"))?;
        if authority.hosts != hosts {
            Arc::make_mut(authority).hosts = hosts;
        }
        Ok(self.store_user(user, stamp))
    }

    pub(in crate::apply) fn revoke_user_certificates(
        &mut self,
        op: &RevokeUserCertificates,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        let mut user = self.user_to_change(&op.user_id)?;
        let is_chosen = |cert: &UserCertificate| op.serial.is_empty() || cert.serial == op.serial;
        if !op.serial.is_empty() && !user.certificates.iter().any(is_chosen) {
            let serial = hex::encode(&op.serial);
            return Err(Refusal::not_found("certificate", &serial));
        }
        // Include expired certificates, because a manager whose clock is behind still accepts them.
        for certificate in user.certificates.iter_mut().filter(|cert| is_chosen(cert)) {
            certificate.revoked_at.get_or_insert(stamp.time);
        }
        Ok(self.store_user(user, stamp))
    }

    fn require_users(&self) -> Result<(), Refusal> {
        self.require_level(ACCESS_LEVEL, "managing users")
    }

    fn user_to_change(&self, id: &str) -> Result<User, Refusal> {
        self.require_users()?;
        let user = self.user(id).ok_or_else(|| Refusal::not_found(KIND, id))?;
        Ok(User::clone(user))
    }

    fn store_user(&mut self, mut user: User, stamp: &Stamp) -> Effect {
        user.meta = stamp.updated(user.meta.as_ref());
        self.access.users.insert(user.id.clone(), Arc::new(user));
        Effect::default()
    }

    /// Returns the hosts that API certificates must cover once `changed` is stored. If there is
    /// space, this includes the hosts of revoked and expired certificates, so that their users get
    /// an explanation instead of a TLS error.
    fn hosts_with(&self, changed: &User, now: i64) -> Result<Vec<String>, Refusal> {
        for include_invalid in [true, false] {
            let others = self.users().filter(|user| user.id != changed.id);
            let certificates = others.flat_map(|user| &user.certificates);
            let hosts: BTreeSet<&String> = certificates
                .chain(&changed.certificates)
                .filter(|cert| include_invalid || cert.is_valid_at(now))
                .map(|cert| &cert.host)
                .collect();
            if hosts.len() <= MAX_HOSTS {
                return Ok(hosts.into_iter().cloned().collect());
            }
        }
        Err(Refusal::precondition(format!(
            "contexts already use {MAX_HOSTS} different hosts, which is the limit"
        ))
        .hint(
            "use one of those hosts, or revoke the certificates for a host that you no longer need",
        ))
    }
}

fn new_authority(given: Option<AccessAuthority>) -> Result<Arc<AccessAuthority>, Refusal> {
    let given = given.filter(|ca| !ca.cert.is_empty() && !ca.key.is_empty());
    let mut authority = given.ok_or(Refusal::missing("the access CA's certificate or key"))?;
    authority.hosts.clear();
    Ok(Arc::new(authority))
}

fn check_name(name: &str) -> Result<(), Refusal> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    if name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(is_allowed)
    {
        return Ok(());
    }
    Err(Refusal::invalid("the user name is not valid").hint(format!(
        "use up to {MAX_NAME_BYTES} letters, digits, and the characters . _ - @, starting with a \
         letter or digit"
    )))
}

/// Returns the stacks in lowercase, sorted, and without duplicates.
fn checked_stacks(role: Role, stacks: &[String]) -> Result<Vec<String>, Refusal> {
    let stacks: BTreeSet<_> = stacks.iter().map(|it| it.to_ascii_lowercase()).collect();
    let stacks: Vec<_> = stacks.into_iter().collect();
    check_role(role, &stacks)?;
    Ok(stacks)
}

/// Removes old records so that another certificate fits. A certificate without a record is
/// rejected, so removing a record never restores access.
fn make_room(user: &mut User, now: i64) -> Result<(), Refusal> {
    let cutoff = now.saturating_sub(EXPIRED_RETENTION_SECS);
    let certificates = &mut user.certificates;
    certificates.retain(|cert| cert.not_after.is_some_and(|end| end.seconds >= cutoff));
    if certificates.len() < MAX_CERTIFICATES {
        return Ok(());
    }
    let Some(oldest) = certificates.iter().position(|cert| !cert.is_valid_at(now)) else {
        let name = &user.name;
        return Err(Refusal::precondition(format!(
            "user {name} has reached the limit of {MAX_CERTIFICATES} valid certificates"
        ))
        .hint(format!(
            "list them with `waxseal user inspect {}`, and revoke some with `waxseal user revoke`",
            shell_word(name)
        )));
    };
    certificates.remove(oldest);
    Ok(())
}
