//! Decides a node's addresses from what the operator asked for, the last result, and the host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use waxseal_api_types::addresses::AddressChange;
use waxseal_engine::EngineAddresses;

use super::{
    AddressError, Purpose,
    binding::{Binding, Place},
    host::{Host, is_private},
    text::{DEFAULT_PORT, split},
};

/// Addresses reserved for documentation, which match only the default route.
const ANY_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 1));
const ANY_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

/// A node's addresses, which are the same for workers and managers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(super) listen: Setting,
    pub(super) advertise: Setting,
    pub(super) data_path: Setting,
    /// The local address that traffic for an external advertised address arrives at. `None` if the
    /// listen address already specifies it, or if the advertised address is local.
    pub(super) private: Option<Binding>,
    /// True if the engine advertises its private address instead of the node's external one. It did
    /// that before an upgrade or a takeover, and its peers may be able to reach only that address.
    pub(super) engine_advertises_private: bool,
}

/// What the operator asked for, and the result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Setting {
    /// The flag's value, which is empty if the operator omitted the flag.
    pub(super) requested: String,
    /// `None` until `requested` has been resolved.
    pub(super) binding: Option<Binding>,
    pub(super) port: u16,
}

/// The addresses that a manager runs with. It has to restart when one of them changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ManagerAddresses {
    pub(crate) listen: SocketAddr,
    pub(crate) advertise: SocketAddr,
    /// The local address that other nodes' traffic arrives at, if that isn't `advertise`.
    pub(crate) private: Option<IpAddr>,
}

impl Setting {
    pub(super) fn ip(&self) -> Option<IpAddr> {
        Some(self.binding.as_ref()?.address)
    }

    pub(super) fn socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip()?, self.port))
    }

    /// Returns the binding unless it's a wildcard.
    pub(super) fn specific(&self) -> Option<&Binding> {
        self.binding.iter().find(|it| !it.address.is_unspecified())
    }

    fn request(&mut self, text: &str) {
        text.clone_into(&mut self.requested);
        self.binding = None;
    }
}

impl Addresses {
    /// Chooses the addresses of a new node.
    pub(crate) fn new(
        listen: &str,
        advertise: &str,
        data_path: &str,
        host: &Host,
    ) -> Result<Addresses, AddressError> {
        let change = AddressChange {
            listen_addr: Some(listen.to_owned()),
            advertise_addr: Some(advertise.to_owned()),
            data_path_addr: Some(data_path.to_owned()),
        };
        Addresses::default().change(&change, host)
    }

    /// Applies an operator's request. The addresses that it omits stay the same, except that an
    /// advertised address that the operator never chose follows the listen address. So does the
    /// advertised port, unless a router forwards it.
    pub(crate) fn change(
        &self,
        change: &AddressChange,
        host: &Host,
    ) -> Result<Addresses, AddressError> {
        if !host.has_engine && change.data_path_addr.iter().any(|text| !text.is_empty()) {
            return Err(AddressError::NoEngine);
        }
        let mut new = self.clone();
        if let Some(text) = &change.listen_addr {
            new.listen.request(text);
            new.choose_listen(host)?;
            new.private = None;
            let asked_port = split(&new.advertise.requested).and_then(|(_, port)| port);
            let is_forwarded = asked_port.is_some() && self.is_external();
            if !is_forwarded && new.advertise.port == self.listen.port {
                new.advertise.port = new.listen.port;
            }
            if new.advertise.requested.is_empty() && new.listen.specific().is_some() {
                new.choose_advertise(host)?;
            }
        }
        if let Some(text) = &change.advertise_addr {
            let port = new.advertise.port;
            new.advertise.request(text);
            new.choose_advertise(host)?;
            let has_port = split(text).is_some_and(|(_, port)| port.is_some());
            if !has_port && self.is_external() && new.advertise.ip() == self.advertise.ip() {
                // The router still forwards the same port.
                new.advertise.port = port;
            }
            new.engine_advertises_private = false;
            if new.advertise.ip() != self.advertise.ip() || new.is_private_lost() {
                new.private = None;
            }
        }
        if let Some(text) = &change.data_path_addr {
            new.data_path.request(text);
            new.choose_data_path(host)?;
        }
        Ok(new.follow(host))
    }

    /// Returns the addresses to use on this host now. See [`Binding::follow`] for the rules.
    pub(crate) fn follow(&self, host: &Host) -> Addresses {
        let mut new = self.clone();
        let settings = [&mut new.listen, &mut new.advertise, &mut new.data_path];
        let bindings = settings.map(|setting| &mut setting.binding);
        for binding in bindings.into_iter().chain([&mut new.private]).flatten() {
            *binding = binding.follow(host);
        }
        // An older daemon left some requests unresolved. If they still can't be resolved, treat
        // the addresses as missing.
        if new.listen.binding.is_none() {
            let _ = new.choose_listen(host);
        }
        if new.advertise.binding.is_none() {
            let _ = new.choose_advertise(host);
        }
        if new.data_path.binding.is_none() {
            let _ = new.choose_data_path(host);
        }
        match &mut new.advertise.binding {
            Some(advertise) if advertise.may_be_translated() => {
                if advertise.is_lost() {
                    // NAT still forwards an address that was removed from the loopback interface.
                    advertise.place = Place::External;
                }
                let external = advertise.address;
                if new.private.is_none() && new.private_listen().is_none() {
                    new.private = choose_private(external, host);
                }
            }
            _ => (new.private, new.engine_advertises_private) = (None, false),
        }
        new
    }

    /// Lets an engine that already advertises its private address keep doing so.
    pub(crate) fn keep_private_engine(&mut self) {
        self.engine_advertises_private = self.is_external();
    }

    pub(crate) fn listen(&self) -> Option<SocketAddr> {
        self.listen.socket()
    }

    pub(crate) fn advertise(&self) -> Option<SocketAddr> {
        self.advertise.socket()
    }

    /// Returns true if the advertised address may be behind NAT.
    pub(crate) fn is_external(&self) -> bool {
        (self.advertise.binding.iter()).any(Binding::may_be_translated)
    }

    /// Returns the addresses for a worker that becomes a manager. Before 0.5.0, a worker didn't
    /// advertise its listen address by default.
    pub(crate) fn promoted(&self, host: &Host) -> Result<Addresses, AddressError> {
        let mut new = self.clone();
        if self.check(Purpose::NewManager).is_err() && self.advertise.requested.is_empty() {
            new.choose_advertise(host)?;
        }
        new.check(Purpose::NewManager)?;
        Ok(new.follow(host))
    }

    /// Returns true if containers should use the advertised address, but it's only a secondary
    /// address on the interface that has `source`. Their traffic then leaves from `source`.
    pub(crate) fn is_secondary_to(&self, source: IpAddr) -> bool {
        let place = self.advertise.binding.as_ref().map(|it| &it.place);
        self.data_path.requested.is_empty()
            && matches!(place, Some(Place::Present(it)) if it.neighbors.contains(&source))
    }

    /// Returns these addresses with the listen address from `other`.
    pub(crate) fn listening_like(&self, other: &Addresses) -> Addresses {
        Addresses {
            listen: other.listen.clone(),
            ..self.clone()
        }
    }

    /// Returns the addresses for this node's manager, or `None` if one of them isn't known yet.
    pub(crate) fn manager(&self) -> Option<ManagerAddresses> {
        let (listen, advertise) = (self.listen()?, self.advertise()?);
        let local = self.local().map(|binding| binding.address);
        Some(ManagerAddresses {
            listen,
            advertise,
            private: local.filter(|local| *local != advertise.ip()),
        })
    }

    /// Returns the addresses for this node's engine, or `None` if one of them isn't known yet.
    pub(crate) fn engine(&self) -> Option<EngineAddresses> {
        let listen = self.local()?.address;
        let data_path = self.data_path.ip();
        (data_path.is_some() || self.data_path.requested.is_empty()).then_some(EngineAddresses {
            listen,
            advertise: if self.engine_advertises_private {
                listen
            } else {
                self.advertise.ip()?
            },
            data_path,
        })
    }

    /// Returns the local address that traffic for the advertised address arrives at.
    pub(super) fn local(&self) -> Option<&Binding> {
        let advertise = self.advertise.binding.as_ref()?;
        if advertise.may_be_translated() {
            self.private.as_ref().or(self.private_listen())
        } else {
            Some(advertise)
        }
    }

    /// Returns the listen address if it's one of the host's own, and other hosts could reach it.
    fn private_listen(&self) -> Option<&Binding> {
        let listen = self.listen.specific();
        listen.filter(|it| it.place != Place::External && !it.address.is_loopback())
    }

    fn is_private_lost(&self) -> bool {
        self.private.as_ref().is_some_and(Binding::is_lost)
    }

    fn choose_listen(&mut self, host: &Host) -> Result<(), AddressError> {
        if self.listen.requested.is_empty() {
            return Err(AddressError::EmptyListen);
        }
        let (name, port) = split(&self.listen.requested).ok_or(AddressError::Listen)?;
        let address = host.resolve(name)?.ok_or(AddressError::Listen)?;
        self.listen.binding = Some(Binding::new(address, host));
        self.listen.port = port.unwrap_or(DEFAULT_PORT);
        Ok(())
    }

    /// Uses the first of these: the requested address, the daemon's default, a specific listen
    /// address, the address that routes to the managers, and the host's only address.
    fn choose_advertise(&mut self, host: &Host) -> Result<(), AddressError> {
        let requested = Some(&self.advertise.requested).filter(|text| !text.is_empty());
        let (address, port) = match requested.or(host.default_advertise.as_ref()) {
            Some(text) => {
                let (name, port) = split(text).ok_or(AddressError::Advertise)?;
                let address = host.resolve(name)?.filter(|it| !it.is_unspecified());
                (address.ok_or(AddressError::Advertise)?, port)
            }
            None => {
                let reachable = self.private_listen().map(|listen| listen.address);
                let any = self.listen.specific().map(|listen| listen.address);
                // On a loopback network, the source address doesn't tell the nodes apart.
                let route = host.toward_managers.map(|it| host.stable(it));
                let route = route.filter(|it| !(it.is_loopback() && any.is_some()));
                let known = reachable.or(route).or(any);
                (known.map_or_else(|| host.only_address(), Ok)?, None)
            }
        };
        self.advertise.binding = Some(Binding::new(address, host));
        // Port 0 is unreachable, so use the listen port instead, as Docker Engine does.
        self.advertise.port = port.filter(|port| *port != 0).unwrap_or(self.listen.port);
        Ok(())
    }

    fn choose_data_path(&mut self, host: &Host) -> Result<(), AddressError> {
        if !self.data_path.requested.is_empty() {
            let address = host.resolve(&self.data_path.requested)?;
            let address = address.filter(|address| !address.is_unspecified());
            let address = address.ok_or(AddressError::DataPath)?;
            self.data_path.binding = Some(Binding::new(address, host));
        }
        Ok(())
    }
}

/// Chooses the local address behind an external one: the address that routes to it or to the
/// managers, the default route's address, or else the host's only address.
fn choose_private(external: IpAddr, host: &Host) -> Option<Binding> {
    let candidates = [
        // An address on the loopback interface routes to itself.
        (host.route)(external).filter(|source| *source != external),
        host.toward_managers,
        (host.route)(if external.is_ipv4() { ANY_V4 } else { ANY_V6 }),
        host.only_address().ok(),
    ];
    let mut candidates = candidates.into_iter().flatten().map(|it| host.stable(it));
    let address = candidates.find(|it| !it.is_loopback() && host.find(*it).is_some())?;
    // Nothing translates one public address into another, so the network routes it to this host.
    let is_routed = host.find(external).is_some() && !is_private(address);
    Some(Binding::new(
        if is_routed { external } else { address },
        host,
    ))
}
