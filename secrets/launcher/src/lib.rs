//! The launcher, a small static program that sets secrets as environment variables in a container.
//!
//! If a container has an init process, Docker Engine starts it as `/sbin/docker-init -- COMMAND`.
//! Waxseal mounts the launcher at that path. The launcher reads the secrets' files and executes the
//! command. The values therefore never become part of the container's configuration.
//!
//! The program's source is in `program/`. This library only embeds it and describes its input.

// This lets rustfmt find the program.
#[cfg(false)]
#[path = "../program/main.rs"]
mod program;

use waxseal_secrets::variables::LAUNCHER_VARIABLE;

/// The executable file. It's empty if the launcher doesn't support this CPU architecture.
pub const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/launcher"));
/// The launcher's path in a container.
pub const PATH: &str = "/sbin/docker-init";

/// Returns the environment entry that tells the launcher to set each variable from a file. Paths
/// can't contain commas. With `is_init`, the launcher stays to reap processes and forward signals.
pub fn instructions<'a>(
    variables: impl IntoIterator<Item = (&'a str, &'a str)>,
    is_init: bool,
) -> String {
    let variables = variables.into_iter();
    let items = variables.map(|(name, path)| format!("{name}={path}"));
    let items: Vec<String> = items.chain(is_init.then(|| "init".to_owned())).collect();
    format!("{LAUNCHER_VARIABLE}={}", items.join(","))
}
