//! Lists this host's temporary IPv6 addresses (RFC 8981).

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

/// Returns the addresses that the kernel generated for privacy, and replaces regularly.
///
/// # Errors
/// Fails if the kernel doesn't respond.
pub fn temporary() -> io::Result<Vec<Ipv6Addr>> {
    let mut info = [0; INFO_BYTES];
    info[0] = AF_INET6;
    netlink::call(RTM_GETADDR, REQUEST_DUMP, &info, parse_message)
}

/// Adds the temporary addresses in one part of the dump to `found`. Returns true for the last part.
///
/// # Errors
/// Fails if the part is malformed, or reports an error.
pub fn parse_dump_part(part: &[u8], found: &mut Vec<Ipv6Addr>) -> io::Result<bool> {
    netlink::parse_part(part, parse_message, found)
}

fn parse_message(kind: u16, message: &[u8]) -> Option<Ipv6Addr> {
    let (info, attributes) = message.split_first_chunk::<INFO_BYTES>()?;
    let address = *attribute(attributes, IFA_ADDRESS)?.first_chunk::<16>()?;
    (kind == RTM_NEWADDR && info[2] & IFA_F_TEMPORARY != 0).then(|| address.into())
}
