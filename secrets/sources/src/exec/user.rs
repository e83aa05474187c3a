//! The unprivileged user that runs the programs of `exec` sources.

use std::{fs, io, os::fd::BorrowedFd};

use rustix::{
    fs::fchown,
    process::{Gid, Uid, getegid, geteuid, setsid},
    thread::{
        clear_ambient_capability_set, set_no_new_privs, set_thread_groups, set_thread_res_gid,
        set_thread_res_uid,
    },
};
use tokio::process::Command;

use crate::error::{SettingsError, quoted};

/// The user that a root daemon runs programs as, unless its configuration names another user.
const DEFAULT_USER: &str = "nobody";
/// The same search path that systemd gives to services.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    home: String,
}

impl User {
    /// Looks up a name, a UID, or `UID:GID`. The default is `nobody` for a root daemon, and the
    /// daemon's own user otherwise.
    pub(super) fn find(wanted: Option<&str>) -> Result<User, SettingsError> {
        let passwd = fs::read("/etc/passwd").unwrap_or_default();
        let passwd = String::from_utf8_lossy(&passwd);
        match wanted {
            Some(wanted) => User::parse(wanted, &passwd),
            None if geteuid().is_root() => User::parse(DEFAULT_USER, &passwd),
            None => Ok(User::from_ids(
                geteuid().as_raw(),
                getegid().as_raw(),
                &passwd,
            )),
        }
    }

    pub(crate) fn parse(wanted: &str, passwd: &str) -> Result<User, SettingsError> {
        let ids = wanted.split_once(':');
        let ids = ids.and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
        let user = match ids {
            Some((uid, gid)) => Some(User::from_ids(uid, gid, passwd)),
            None => entries(passwd)
                .find(|(name, user)| *name == wanted || wanted.parse() == Ok(user.uid))
                .map(|(_, user)| user),
        };
        // To the kernel, the highest ID means "don't change the ID".
        let is_privileged = |id| id == 0 || id == u32::MAX;
        let problem = match user {
            None => "is not in /etc/passwd; create the user, or specify UID:GID",
            Some(user) if is_privileged(user.uid) || is_privileged(user.gid) => {
                "would have root's user or group ID; choose an unprivileged user"
            }
            Some(user) => return Ok(user),
        };
        let wanted = quoted(wanted);
        Err(SettingsError(format!(
            "secret-command-user: the user {wanted} {problem}"
        )))
    }

    fn from_ids(uid: u32, gid: u32, passwd: &str) -> User {
        let listed = entries(passwd).find(|(_, user)| user.uid == uid);
        let home = listed.map_or_else(|| "/".to_owned(), |(_, user)| user.home);
        User { uid, gid, home }
    }

    /// Returns true if this process can start programs as this user.
    pub(super) fn is_reachable(&self) -> bool {
        geteuid().is_root() || geteuid().as_raw() == self.uid
    }

    /// Makes `command` run as this user, in a new session and with a clean environment.
    #[expect(unsafe_code, reason = "privileges are dropped between fork and exec")]
    pub(super) fn confine(&self, command: &mut Command) {
        command
            .env_clear()
            .env("PATH", PATH)
            .env("HOME", &self.home);
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        let drop_privileges = move || -> io::Result<()> {
            // 1. Lead a new process group that can't reach the daemon's terminal.
            setsid()?;
            if geteuid().is_root() {
                // 2. Hand over the pipes, so that a script can open /dev/stdin or /dev/stderr.
                for standard in 0..=2 {
                    // SAFETY: the child's standard streams are open pipes until it exits.
                    let pipe = unsafe { BorrowedFd::borrow_raw(standard) };
                    fchown(pipe, Some(uid), Some(gid))?;
                }
                // 3. Change the groups before the user, because only root can change them.
                set_thread_groups(&[])?;
                set_thread_res_gid(gid, gid, gid)?;
                set_thread_res_uid(uid, uid, uid)?;
            }
            // 4. Don't pass on capabilities, and ignore setuid bits and file capabilities.
            clear_ambient_capability_set()?;
            Ok(set_no_new_privs(true)?)
        };
        // SAFETY: the closure only makes system calls. It doesn't allocate memory or take locks.
        unsafe { command.pre_exec(drop_privileges) };
    }
}

fn entries(passwd: &str) -> impl Iterator<Item = (&str, User)> {
    passwd.lines().filter_map(|line| {
        let fields: Vec<_> = line.split(':').collect();
        let [name, _, uid, gid, _, home, ..] = fields[..] else {
            return None;
        };
        let (uid, gid) = (uid.parse().ok()?, gid.parse().ok()?);
        let home = if home.is_empty() { "/" } else { home }.to_owned();
        Some((name, User { uid, gid, home }))
    })
}
