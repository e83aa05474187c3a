//! Lists the destinations of this host's IPv4 routes.

use std::{io, net::Ipv4Addr};

use crate::netlink::{self, REQUEST_DUMP, attribute, u32_at};

/// Size of `rtmsg`, which has the family (byte 0), the prefix length (1), the type (7), and the
/// flags (8).
const INFO_BYTES: usize = 12;
/// From `linux/socket.h` and `linux/rtnetlink.h`.
const AF_INET: u8 = 2;
const RTM_NEWROUTE: u16 = 24;
const RTM_GETROUTE: u16 = 26;
const RTA_DST: u16 = 1;
const RTN_UNICAST: u8 = 1;
const RTN_LOCAL: u8 = 2;
const RTM_F_CLONED: u32 = 0x200;

/// Returns the address and prefix length of each route in every table, including the host's own
/// addresses. Omits default routes, cache entries, and routes that lead nowhere.
///
/// # Errors
/// Fails if the kernel doesn't respond.
pub fn list() -> io::Result<Vec<(Ipv4Addr, u8)>> {
    let mut info = [0; INFO_BYTES];
    info[0] = AF_INET;
    netlink::call(RTM_GETROUTE, REQUEST_DUMP, &info, parse_message)
}

/// Adds the routes in one part of the dump to `routes`. Returns true for the last part.
///
/// # Errors
/// Fails if the part is malformed, or reports an error.
pub fn parse_dump_part(part: &[u8], routes: &mut Vec<(Ipv4Addr, u8)>) -> io::Result<bool> {
    netlink::parse_part(part, parse_message, routes)
}

fn parse_message(kind: u16, message: &[u8]) -> Option<(Ipv4Addr, u8)> {
    let (info, attributes) = message.split_first_chunk::<INFO_BYTES>()?;
    let address = *attribute(attributes, RTA_DST)?.first_chunk::<4>()?;
    let is_listed = kind == RTM_NEWROUTE
        && matches!(info[7], RTN_UNICAST | RTN_LOCAL)
        && u32_at(info, 8)? & RTM_F_CLONED == 0;
    is_listed.then(|| (address.into(), info[1]))
}
