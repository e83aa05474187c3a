//! Checks that this machine can run the demo, before anything is started.

use std::path::Path;

use crate::failure::Failure;

/// Programs that the demo's task needs.
const PROGRAMS: [&str; 4] = ["sh", "sha256sum", "cut", "sleep"];
/// Kernel settings that prevent users other than root from creating user namespaces.
const RESTRICTIONS: [(&str, &str); 2] = [
    ("/proc/sys/user/max_user_namespaces", "0"),
    ("/proc/sys/kernel/unprivileged_userns_clone", "0"),
];

pub(super) fn this_machine() -> Result<(), Failure> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there = |program: &&str| {
        std::env::split_paths(&path)
            .chain([Path::new("/bin").into(), Path::new("/usr/bin").into()])
            .any(|dir| dir.join(program).is_file())
    };
    let missing: Vec<&str> = PROGRAMS
        .into_iter()
        .filter(|program| !is_there(program))
        .collect();
    if !missing.is_empty() {
        return Err(
            Failure::refused(format!("the demo's task needs {}", missing.join(", ")))
                .hint("install the coreutils package"),
        );
    }
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let forbids = |(file, value): &(&str, &str)| {
        std::fs::read_to_string(file).is_ok_and(|text| text.trim() == *value)
    };
    match RESTRICTIONS.iter().find(|setting| forbids(setting)) {
        None => Ok(()),
        Some((file, _)) => Err(Failure::refused(format!(
            "running tasks without root requires user namespaces, which are disabled in {file}"
        ))
        .hint("run the demo as root, or enable user namespaces with sysctl")),
    }
}

/// Returns the most likely fix for a native task that fails to start.
pub(super) fn namespace_hint() -> &'static str {
    const APPARMOR: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
    let is_restricted = std::fs::read_to_string(APPARMOR).is_ok_and(|text| text.trim() == "1");
    match (rustix::process::geteuid().is_root(), is_restricted) {
        (false, true) => {
            "AppArmor blocks user namespaces for this program; run it as root, or set \
             kernel.apparmor_restrict_unprivileged_userns to 0"
        }
        (false, false) => "if this machine doesn't allow user namespaces, run the demo as root",
        (true, _) => "tasks need CAP_SYS_ADMIN to mount secrets, and containers often lack it",
    }
}
