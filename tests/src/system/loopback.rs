//! Reserves loopback addresses across all test processes on this machine.

use std::{
    io::ErrorKind,
    net::Ipv4Addr,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::atomic::{AtomicUsize, Ordering},
};

/// Number of addresses that one process can reserve, which must fit in an address's last byte.
const ADDRESSES: usize = 250;

/// A loopback address that no other test uses until this value is dropped.
#[derive(Debug)]
pub(crate) struct LoopbackAddress {
    pub(crate) address: Ipv4Addr,
    /// An abstract socket, which works as a lock for all users and leaves no file behind.
    _lock: UnixDatagram,
}

impl LoopbackAddress {
    /// Reserves the next free address. Addresses are used in turn, so reuse is rare.
    pub(crate) fn reserve() -> LoopbackAddress {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let reserved = (0..ADDRESSES).find_map(|_| {
            let last = NEXT.fetch_add(1, Ordering::Relaxed) % ADDRESSES + 1;
            LoopbackAddress::lock(Ipv4Addr::new(127, high | 0x80, low, last as u8))
        });
        reserved.expect("concurrent scenarios use at most 250 addresses")
    }

    fn lock(address: Ipv4Addr) -> Option<LoopbackAddress> {
        let name = SocketAddr::from_abstract_name(format!("waxseal-tests/{address}"));
        match name.and_then(|name| UnixDatagram::bind_addr(&name)) {
            Ok(lock) => Some(LoopbackAddress {
                address,
                _lock: lock,
            }),
            Err(error) if error.kind() == ErrorKind::AddrInUse => None,
            Err(error) => panic!("failed to reserve {address}: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_address_cannot_be_reserved_again() {
        let reserved = LoopbackAddress::reserve();
        assert!(LoopbackAddress::lock(reserved.address).is_none());
    }
}
