//! One chosen address, and how it follows changes to the host's interfaces.

use std::net::IpAddr;

use super::host::{Host, is_private};

/// Maximum number of neighbors to remember, which keeps `node.pb` small. Any others look new, and
/// several new addresses never replace a lost one.
const MAX_NEIGHBORS: usize = 256;

/// An address, and where this host last had it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Binding {
    pub(super) address: IpAddr,
    /// The address that was originally chosen. After a replacement, it isn't the current one.
    pub(super) original: IpAddr,
    pub(super) place: Place,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The host has never had the address, as with NAT or a wildcard.
    External,
    /// The host has the address.
    Present(Interface),
    /// The host has lost the address. Daemons before 0.5.0 didn't record the interface.
    Lost(Option<Interface>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub(super) name: String,
    /// The interface's other addresses, when it last had the chosen one. The operator didn't choose
    /// them, so they never replace it.
    pub(super) neighbors: Vec<IpAddr>,
}

impl Binding {
    pub(super) fn new(address: IpAddr, host: &Host) -> Binding {
        Binding::at(address, Place::External).follow(host)
    }

    pub(super) fn at(address: IpAddr, place: Place) -> Binding {
        Binding {
            address,
            original: address,
            place,
        }
    }

    /// Applies the first rule that fits:
    ///
    /// 1. Use the original address if the host has it, or else the current address.
    /// 2. Keep an address that the host never had.
    /// 3. Replace a lost address with the only new address in the same family on its interface.
    /// 4. Keep the lost address, and wait for it.
    pub(super) fn follow(&self, host: &Host) -> Binding {
        let candidates = [self.original, self.address].into_iter();
        let mut candidates = candidates.chain(self.replacement(host));
        let found = candidates.find_map(|address| Some((address, host.find(address)?)));
        let (address, place) = match found {
            Some((address, entry)) => {
                let mut neighbors = host.on_interface(&entry.interface, address);
                // The stable address replaces a temporary address when the temporary address
                // expires.
                let own = [address, host.stable(address)];
                neighbors.retain(|neighbor| !own.contains(neighbor));
                neighbors.truncate(MAX_NEIGHBORS);
                let name = entry.interface.clone();
                (address, Place::Present(Interface { name, neighbors }))
            }
            None if self.place == Place::External => (self.address, Place::External),
            None => (self.address, Place::Lost(self.interface().cloned())),
        };
        Binding {
            address,
            original: self.original,
            place,
        }
    }

    fn replacement(&self, host: &Host) -> Option<IpAddr> {
        let (name, neighbors) = match &self.place {
            Place::External => return None,
            Place::Present(known) | Place::Lost(Some(known)) => (&*known.name, &*known.neighbors),
            // An interface in the lost address's subnet is on the network that was chosen.
            Place::Lost(None) => (host.interface_for_subnet(self.address)?, &[][..]),
        };
        let mut new = host.on_interface(name, self.address);
        new.retain(|address| !neighbors.contains(address) && host.stable(*address) == *address);
        (new.len() == 1).then(|| new[0])
    }

    pub(super) fn interface(&self) -> Option<&Interface> {
        match &self.place {
            Place::Present(interface) | Place::Lost(Some(interface)) => Some(interface),
            Place::External | Place::Lost(None) => None,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        matches!(self.place, Place::Lost(_))
    }

    /// Returns true for a public address that was added to the loopback interface. Hosts behind NAT
    /// do that to reach themselves.
    fn is_alias(&self) -> bool {
        let is_public = !self.address.is_loopback() && !is_private(self.address);
        is_public && self.interface().is_some_and(|it| it.name == "lo")
    }

    /// Returns true if other hosts' traffic for this address may arrive at a different one.
    pub(super) fn may_be_translated(&self) -> bool {
        self.place == Place::External || self.is_alias()
    }
}
