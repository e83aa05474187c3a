//! Lists and deletes this host's network interfaces.
//!
//! The data comes from rtnetlink(7), which describes the daemon's own network namespace. `/sys` may
//! be mounted from a different namespace.

use std::{io, time::Duration};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
    sockopt::{Timeout, set_socket_timeout},
};

/// Timeout for the kernel's netlink response, which is normally immediate.
const NETLINK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one datagram in a multipart netlink response.
const PART_BYTES: usize = 32 << 10;
/// Maximum number of parts to read. Each part holds about 20 interfaces.
const MAX_PARTS: usize = 4096;

/// Sizes of `nlmsghdr` and `ifinfomsg`.
const HEADER_BYTES: usize = 16;
const INFO_BYTES: usize = 16;
/// From `linux/netlink.h`, `linux/rtnetlink.h`, and `linux/if_link.h`.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const REQUEST_ACK: u16 = 0x1 | 0x4;
const REQUEST_DUMP: u16 = 0x1 | 0x300;
const IFLA_IFNAME: u16 = 3;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
/// Mask for an attribute's type; the other bits are flags.
const TYPE_MASK: u16 = 0x3fff;
const IFF_UP: u32 = 1;

/// An interface as reported by the kernel.
#[derive(Debug, PartialEq, Eq)]
pub struct InterfaceInfo {
    /// The interface's name.
    pub name: String,
    /// The interface's index.
    pub index: u32,
    /// Index of the bridge or bond that this interface belongs to.
    pub master: Option<u32>,
    /// Driver name for a virtual interface, or `None` for hardware.
    pub kind: Option<String>,
    /// Whether the interface is enabled.
    pub is_up: bool,
}

/// Returns all interfaces.
///
/// # Errors
/// Fails if the kernel doesn't respond.
pub fn list() -> io::Result<Vec<InterfaceInfo>> {
    call(RTM_GETLINK, REQUEST_DUMP, 0)
}

/// Deletes the interface with this index.
///
/// # Errors
/// Fails if there is no such interface, or without `CAP_NET_ADMIN`.
pub fn delete(index: u32) -> io::Result<()> {
    call(RTM_DELLINK, REQUEST_ACK, index).map(drop)
}

/// Sends a request about one interface, or about all of them if `index` is 0.
fn call(kind: u16, flags: u16, index: u32) -> io::Result<Vec<InterfaceInfo>> {
    let mut request = [0; HEADER_BYTES + INFO_BYTES];
    let length = request.len() as u32;
    request[..4].copy_from_slice(&length.to_ne_bytes());
    request[4..6].copy_from_slice(&kind.to_ne_bytes());
    request[6..8].copy_from_slice(&flags.to_ne_bytes());
    request[HEADER_BYTES + 4..][..4].copy_from_slice(&index.to_ne_bytes());
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    set_socket_timeout(&socket, Timeout::Recv, Some(NETLINK_TIMEOUT))?;
    send(&socket, &request, SendFlags::empty())?;
    let mut links = Vec::new();
    let mut part = vec![0; PART_BYTES];
    for _ in 0..MAX_PARTS {
        let (_, size) = recv(&socket, part.as_mut_slice(), RecvFlags::empty())?;
        let message = part.get(..size).ok_or(io::ErrorKind::InvalidData)?;
        if parse_dump_part(message, &mut links)? {
            return Ok(links);
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Adds the interfaces in one part of the dump to `links`. Returns true for the last part.
///
/// # Errors
/// Fails if the part is malformed, or reports an error.
pub fn parse_dump_part(mut part: &[u8], links: &mut Vec<InterfaceInfo>) -> io::Result<bool> {
    while !part.is_empty() {
        let (kind, message, rest) = split_message(part).ok_or(io::ErrorKind::InvalidData)?;
        match kind {
            NLMSG_DONE => return Ok(true),
            // An error number of 0 acknowledges the request.
            NLMSG_ERROR => {
                return match u32_at(message, 0).ok_or(io::ErrorKind::InvalidData)? {
                    0 => Ok(true),
                    negated => Err(io::Error::from_raw_os_error(
                        negated.wrapping_neg().cast_signed(),
                    )),
                };
            }
            RTM_NEWLINK => links.extend(parse_link_message(message)),
            _ => {}
        }
        part = rest;
    }
    Ok(false)
}

/// Returns the first message's type and payload, and the remaining bytes.
fn split_message(part: &[u8]) -> Option<(u16, &[u8], &[u8])> {
    let length = usize::try_from(u32_at(part, 0)?).ok()?;
    let message = part.get(HEADER_BYTES..length)?;
    let rest = part.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((u16_at(part, 4)?, message, rest))
}

fn parse_link_message(message: &[u8]) -> Option<InterfaceInfo> {
    let attributes = message.get(INFO_BYTES..)?;
    let kind =
        attribute(attributes, IFLA_LINKINFO).and_then(|info| attribute(info, IFLA_INFO_KIND));
    Some(InterfaceInfo {
        name: text(attribute(attributes, IFLA_IFNAME)?),
        index: u32_at(message, 4)?,
        master: attribute(attributes, IFLA_MASTER).and_then(|master| u32_at(master, 0)),
        kind: kind.map(text),
        is_up: u32_at(message, 8)? & IFF_UP != 0,
    })
}

/// Returns the payload of the first attribute with the given type.
fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let content = attributes.get(4..length)?;
        if u16_at(attributes, 2)? & TYPE_MASK == wanted {
            return Some(content);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0);
    String::from_utf8_lossy(&bytes[..end.unwrap_or(bytes.len())]).into_owned()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u16::from_ne_bytes(*bytes))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_ne_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute_of(kind: u16, content: &[u8]) -> Vec<u8> {
        let length = 4 + content.len() as u16;
        let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
        bytes.extend(content);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn message(index: u32, name: &str, kind: Option<&str>, flags: u32, master: u32) -> Vec<u8> {
        let mut content = vec![0; INFO_BYTES];
        content[4..8].copy_from_slice(&index.to_ne_bytes());
        content[8..12].copy_from_slice(&flags.to_ne_bytes());
        content.extend(attribute_of(IFLA_IFNAME, format!("{name}\0").as_bytes()));
        if master > 0 {
            content.extend(attribute_of(IFLA_MASTER, &master.to_ne_bytes()));
        }
        if let Some(kind) = kind {
            let kind = attribute_of(IFLA_INFO_KIND, format!("{kind}\0").as_bytes());
            content.extend(attribute_of(IFLA_LINKINFO, &kind));
        }
        let length = (HEADER_BYTES + content.len()) as u32;
        let mut message = length.to_ne_bytes().to_vec();
        message.extend(RTM_NEWLINK.to_ne_bytes());
        message.resize(HEADER_BYTES, 0);
        message.extend(content);
        message
    }

    #[test]
    fn truncated_and_endless_messages_are_refused() {
        let whole = message(1, "eth0", Some("veth"), IFF_UP, 0);
        for end in 1..whole.len() {
            assert!(
                parse_dump_part(&whole[..end], &mut Vec::new()).is_err(),
                "{end}"
            );
        }
        // Zero-length attributes and messages must not cause an infinite loop.
        assert_eq!(attribute(&[0; 64], 1), None);
        assert!(parse_dump_part(&[0; 64], &mut Vec::new()).is_err());
    }

    #[test]
    fn an_interface_is_parsed() {
        let mut links = Vec::new();
        let part = message(8, "veth1", Some("veth"), IFF_UP, 7);
        assert!(!parse_dump_part(&part, &mut links).unwrap());
        let expected = InterfaceInfo {
            name: "veth1".to_owned(),
            index: 8,
            master: Some(7),
            kind: Some("veth".to_owned()),
            is_up: true,
        };
        assert_eq!(links, [expected]);
    }

    #[test]
    fn this_host_has_interfaces() {
        assert!(list().unwrap().iter().any(|link| link.name == "lo"));
    }
}
