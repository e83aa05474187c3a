//! The SELinux labels that let containers use the daemon's files and sockets. On a host without
//! SELinux, or whose policy doesn't define a label, nothing is labeled.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

/// The label of a shared volume. It has no categories, so any container that mounts it can use it.
const FILE_LABEL: &str = "system_u:object_r:container_file_t:s0";
/// A container may connect to a socket of its own type unless the socket has other categories. This
/// label therefore needs no policy rule, and it doesn't expose the daemon's other sockets.
const SOCKET_LABEL: &str = "system_u:system_r:container_t:s0";
/// Holds the label of the sockets that this thread creates.
const SOCKET_ATTRIBUTE: &str = "/proc/thread-self/attr/sockcreate";

/// Returns true if SELinux denies access, instead of only logging it.
pub fn is_enforcing() -> bool {
    fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode == b"1")
}

/// Returns true if the policy has a label for container files, and `path` has a different label.
pub fn lacks_label(path: &Path) -> bool {
    let mut label = [0; FILE_LABEL.len() + 1];
    let length = rustix::fs::getxattr(path, "security.selinux", &mut label[..]);
    is_defined(FILE_LABEL) && !(length.is_ok() && label.starts_with(FILE_LABEL.as_bytes()))
}

/// Calls `listen`, and lets containers connect to the socket that it creates. If that fails, calls
/// it again without the label, because a confined daemon may not be allowed to use the label. In
/// that case, also passes the first error to `unlabeled`.
///
/// # Errors
/// Returns the error from `listen`, or the OS error if this thread's label can't be reset.
pub fn listen_for_containers<T>(
    listen: impl Fn() -> io::Result<T>,
    unlabeled: impl FnOnce(io::Error),
) -> io::Result<T> {
    if !is_defined(SOCKET_LABEL) {
        return listen();
    }
    let labeled = match write(SOCKET_ATTRIBUTE, SOCKET_LABEL) {
        Ok(()) => {
            let labeled = listen();
            write(SOCKET_ATTRIBUTE, "\n")?;
            labeled
        }
        Err(error) => Err(error),
    };
    labeled.or_else(|error| listen().inspect(|_| unlabeled(error)))
}

/// Returns the mount option that labels all files for containers.
pub(crate) fn mount_option() -> Option<String> {
    is_defined(FILE_LABEL).then(|| format!("context={FILE_LABEL}"))
}

fn is_defined(label: &str) -> bool {
    write("/sys/fs/selinux/context", label).is_ok()
}

fn write(path: &str, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(text.as_bytes())
}
