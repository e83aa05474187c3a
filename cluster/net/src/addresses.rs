//! Lists this host's IPv6 addresses that are temporary (RFC 8981) or deprecated.

use std::{io, net::Ipv6Addr};

use crate::netlink::{self, REQUEST_DUMP, attribute};

/// Size of `ifaddrmsg`, whose first byte is the family and whose third byte has the flags.
const INFO_BYTES: usize = 8;
/// From `linux/socket.h`, `linux/rtnetlink.h`, and `linux/if_addr.h`.
const AF_INET6: u8 = 10;
const RTM_NEWADDR: u16 = 20;
const RTM_GETADDR: u16 = 22;
const IFA_ADDRESS: u16 = 1;
const IFA_F_TEMPORARY: u8 = 1;
const IFA_F_DADFAILED: u8 = 0x08;
const IFA_F_DEPRECATED: u8 = 0x20;

/// Whether an address is suitable for long-term use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stability {
    /// An ordinary address.
    Stable,
    /// The kernel generated the address for privacy, and replaces it regularly.
    Temporary,
    /// The kernel avoids the address for new connections. Floating addresses are often deprecated.
    Deprecated,
}

/// Returns the addresses that aren't stable.
///
/// # Errors
/// Fails if the kernel doesn't respond.
pub fn unstable() -> io::Result<Vec<(Ipv6Addr, Stability)>> {
    let mut info = [0; INFO_BYTES];
    info[0] = AF_INET6;
    netlink::call(RTM_GETADDR, REQUEST_DUMP, &info, parse_message)
}

/// Adds the unstable addresses in one part of the dump to `found`. Returns true for the last part.
///
/// # Errors
/// Fails if the part is malformed, or reports an error.
pub fn parse_dump_part(part: &[u8], found: &mut Vec<(Ipv6Addr, Stability)>) -> io::Result<bool> {
    netlink::parse_part(part, parse_message, found)
}

fn parse_message(kind: u16, message: &[u8]) -> Option<(Ipv6Addr, Stability)> {
    let (info, attributes) = message.split_first_chunk::<INFO_BYTES>()?;
    let address = *attribute(attributes, IFA_ADDRESS)?.first_chunk::<16>()?;
    let stability = match info[2] {
        flags if flags & IFA_F_TEMPORARY != 0 => Stability::Temporary,
        flags if flags & (IFA_F_DEPRECATED | IFA_F_DADFAILED) != 0 => Stability::Deprecated,
        _ => return None,
    };
    (kind == RTM_NEWADDR).then(|| (address.into(), stability))
}
