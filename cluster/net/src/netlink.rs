//! Requests to the kernel over rtnetlink(7).
//!
//! The responses describe the daemon's own network namespace. `/sys` may be mounted from a
//! different namespace.

use std::{io, time::Duration};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
    sockopt::{Timeout, set_socket_timeout},
};

/// Timeout for the kernel's netlink response, which is normally immediate.
const NETLINK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of one datagram in a multipart netlink response.
const PART_BYTES: usize = 32 << 10;
/// Maximum number of parts to read. Each part holds about 20 interfaces or 500 routes.
const MAX_PARTS: usize = 4096;

/// Size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// From `linux/netlink.h`.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
pub(crate) const REQUEST_ACK: u16 = 0x1 | 0x4;
pub(crate) const REQUEST_DUMP: u16 = 0x1 | 0x300;
/// Mask for an attribute's type; the other bits are flags.
const TYPE_MASK: u16 = 0x3fff;

/// Parses a message, given its type and payload. Returns `None` to skip the message.
pub(crate) type Parser<T> = fn(u16, &[u8]) -> Option<T>;

/// Sends a request, and returns the parsed messages of the response.
pub(crate) fn call<T>(
    kind: u16,
    flags: u16,
    payload: &[u8],
    parse: Parser<T>,
) -> io::Result<Vec<T>> {
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        None,
    )?;
    set_socket_timeout(&socket, Timeout::Recv, Some(NETLINK_TIMEOUT))?;
    send(&socket, &message(kind, flags, payload), SendFlags::empty())?;
    let mut items = Vec::new();
    let mut part = vec![0; PART_BYTES];
    for _ in 0..MAX_PARTS {
        let (_, size) = recv(&socket, part.as_mut_slice(), RecvFlags::empty())?;
        let received = part.get(..size).ok_or(io::ErrorKind::InvalidData)?;
        if parse_part(received, parse, &mut items)? {
            return Ok(items);
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

pub(crate) fn message(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let length = (HEADER_BYTES + payload.len()) as u32;
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.resize(HEADER_BYTES, 0);
    message.extend(payload);
    message
}

/// Adds the messages in one part of a response to `items`. Returns true for the last part.
pub(crate) fn parse_part<T>(
    mut part: &[u8],
    parse: Parser<T>,
    items: &mut Vec<T>,
) -> io::Result<bool> {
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
            _ => items.extend(parse(kind, message)),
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

/// Returns the payload of the first attribute with the given type.
pub(crate) fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let content = attributes.get(4..length)?;
        if u16_at(attributes, 2)? & TYPE_MASK == wanted {
            return Some(content);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u16::from_ne_bytes(*bytes))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_ne_bytes(*bytes))
}

#[cfg(test)]
pub(crate) fn attribute_of(kind: u16, content: &[u8]) -> Vec<u8> {
    let length = 4 + content.len() as u16;
    let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend(content);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
