//! Lists and deletes this host's network interfaces.

use std::io;

use crate::netlink::{self, REQUEST_ACK, REQUEST_DUMP, attribute, u32_at};

/// Size of `ifinfomsg`.
const INFO_BYTES: usize = 16;
/// From `linux/rtnetlink.h` and `linux/if_link.h`.
const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const IFLA_IFNAME: u16 = 3;
const IFLA_MASTER: u16 = 10;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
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
    let mut info = [0; INFO_BYTES];
    info[4..8].copy_from_slice(&index.to_ne_bytes());
    netlink::call(kind, flags, &info, parse_link_message)
}

/// Adds the interfaces in one part of the dump to `links`. Returns true for the last part.
///
/// # Errors
/// Fails if the part is malformed, or reports an error.
pub fn parse_dump_part(part: &[u8], links: &mut Vec<InterfaceInfo>) -> io::Result<bool> {
    netlink::parse_part(part, parse_link_message, links)
}

fn parse_link_message(kind: u16, message: &[u8]) -> Option<InterfaceInfo> {
    let attributes = message.get(INFO_BYTES..).filter(|_| kind == RTM_NEWLINK)?;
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

fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0);
    String::from_utf8_lossy(&bytes[..end.unwrap_or(bytes.len())]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::attribute_of;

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
        netlink::message(RTM_NEWLINK, 0, &content)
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
