//! A task's namespaces, other than its mount namespace.

use std::fs;
use std::io;
use std::mem;
use std::os::fd::AsRawFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// A user namespace in which this process's UID and GID are 0 and no other IDs are mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserNamespace {
    /// The UID outside the namespace.
    pub uid: u32,
    /// The GID outside the namespace.
    pub gid: u32,
}

impl UserNamespace {
    /// Moves this process into a new user namespace that maps its UID to 0. The process must be
    /// single-threaded and dumpable. It gets every capability inside the namespace and none
    /// outside.
    ///
    /// # Errors
    /// Fails if unprivileged user namespaces are disabled or the process has multiple threads.
    pub fn enter() -> io::Result<Self> {
        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        // SAFETY: the kernel rejects this call in a multithreaded process, and the only thread's
        // credentials change as documented above.
        unsafe { unshare_unsafe(UnshareFlags::NEWUSER) }?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("0 {uid} 1"))?;
        fs::write("/proc/self/gid_map", format!("0 {gid} 1"))?;
        Ok(Self { uid, gid })
    }
}

/// Moves this process into new IPC and UTS namespaces. If `network` is set, also moves it into a
/// network namespace with only a loopback interface.
///
/// # Errors
/// Returns the OS error if a call fails.
pub fn isolate(network: bool) -> io::Result<()> {
    let mut flags = UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    if network {
        flags |= UnshareFlags::NEWNET;
    }
    // SAFETY: these namespaces change how the kernel resolves names and IDs. They don't affect this
    // process's memory or descriptors.
    unsafe { unshare_unsafe(flags) }?;
    if network { loopback_up() } else { Ok(()) }
}

/// Sets the hostname. The process must be in its own UTS namespace.
///
/// # Errors
/// Fails if the name is longer than 64 bytes or the kernel denies the call.
pub fn set_hostname(name: &str) -> io::Result<()> {
    Ok(rustix::system::sethostname(name.as_bytes())?)
}

fn loopback_up() -> io::Result<()> {
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    // SAFETY: `ifreq` holds only a name and integers, so all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo") {
        // `c_char` is signed on x86-64, but not on arm64.
        *to = libc::c_char::from_ne_bytes([*from]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: SIOCSIFFLAGS reads one `ifreq`, which outlives the call.
    let response = unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCSIFFLAGS as _,
            &raw const request,
        )
    };
    if response == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
