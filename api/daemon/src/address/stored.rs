//! Saves a node's addresses in `node.pb`, and loads them from the files of every release.

use std::net::IpAddr;

use waxseal_engine::EngineAddresses;

use super::{
    binding::{Binding, Interface, Place},
    choice::{Addresses, Setting},
    host::Host,
    text::{DEFAULT_PORT, split},
};
use crate::files::node_file::{NodeFile, StoredAddresses, StoredBinding};

/// What a daemon before 0.5.0 recorded about its engine.
#[derive(Debug, Default)]
pub(crate) struct OlderEngine {
    pub(crate) joined: Option<EngineAddresses>,
    pub(crate) data_path: String,
}

impl Addresses {
    /// Copies the addresses into `file`, including the fields that older daemons read.
    pub(crate) fn store(&self, file: &mut NodeFile) {
        let text = |setting: &Setting| setting.socket().map(|address| address.to_string());
        file.listen_addr = text(&self.listen).unwrap_or_else(|| self.listen.requested.clone());
        file.advertise_addr = text(&self.advertise).unwrap_or_default();
        file.listen_asked.clone_from(&self.listen.requested);
        file.advertise_asked.clone_from(&self.advertise.requested);
        file.advertise_local = !self.is_external();
        file.addresses = Some(StoredAddresses {
            listen: self.listen.binding.as_ref().map(encode),
            advertise: self.advertise.binding.as_ref().map(encode),
            data_path: self.data_path.binding.as_ref().map(encode),
            private: self.private.as_ref().map(encode),
            data_path_asked: self.data_path.requested.clone(),
            engine_advertises_private: self.engine_advertises_private,
        });
    }

    /// Returns the addresses in `file`, as they apply to this host now.
    pub(crate) fn load(file: &NodeFile, engine: &OlderEngine, host: &Host) -> Addresses {
        let port = |text: &str| split(text).and_then(|(_, port)| port.filter(|port| *port != 0));
        let listen_port = split(&file.listen_addr).and_then(|(_, port)| port);
        let listen_port = listen_port.unwrap_or(DEFAULT_PORT);
        // An older worker stored only the IP address that it advertised.
        let advertise_port = port(&file.advertise_addr).or(port(&file.advertise_asked));
        let setting = |requested: &str, port| Setting {
            requested: requested.to_owned(),
            binding: None,
            port,
        };
        let mut addresses = Addresses {
            listen: match file.listen_asked.as_str() {
                "" => setting(&file.listen_addr, listen_port),
                asked => setting(asked, listen_port),
            },
            advertise: setting(&file.advertise_asked, advertise_port.unwrap_or(listen_port)),
            ..Addresses::default()
        };
        match &file.addresses {
            Some(stored) => {
                addresses.listen.binding = stored.listen.as_ref().and_then(decode);
                addresses.advertise.binding = stored.advertise.as_ref().and_then(decode);
                addresses.data_path.binding = stored.data_path.as_ref().and_then(decode);
                addresses.data_path.requested = stored.data_path_asked.clone();
                addresses.private = stored.private.as_ref().and_then(decode);
                addresses.engine_advertises_private = stored.engine_advertises_private;
            }
            None => addresses.upgrade(file, engine, host),
        }
        addresses.follow(host)
    }

    /// Reads the addresses that a daemon before 0.5.0 used, without changing any of them.
    fn upgrade(&mut self, file: &NodeFile, engine: &OlderEngine, host: &Host) {
        self.data_path.requested.clone_from(&engine.data_path);
        // The interface had one address when the engine joined, and newer ones are listed later.
        let data_path = host
            .addresses
            .iter()
            .find(|it| it.interface == engine.data_path && it.address.is_ipv4());
        self.data_path.binding = data_path.map(|entry| Binding::new(entry.address, host));
        self.listen.binding = ip_of(&file.listen_addr).map(|address| {
            // Only a manager has proved that the address was local, by listening on it.
            if file.manager && !address.is_unspecified() {
                once_local(address, &self.listen.requested)
            } else {
                Binding::at(address, Place::External)
            }
        });
        let Some(advertised) = ip_of(&file.advertise_addr) else {
            return;
        };
        let requested = Some(&file.advertise_asked).filter(|text| !text.is_empty());
        let requested = requested.or(host.default_advertise.as_ref());
        let requested = requested.map_or("", String::as_str);
        // Format 1 didn't record any requests.
        let was_resolved = !file.listen_asked.is_empty() && ip_of(requested).is_none();
        let was_local = file.advertise_local || (!file.manager && was_resolved);
        let binding = match engine.joined {
            joined if host.find(advertised).is_some() => {
                // This applies only if the address is on the loopback interface.
                self.private = joined.map(|joined| once_local(joined.listen, ""));
                self.engine_advertises_private =
                    joined.is_some_and(|it| it.advertise != advertised);
                Binding::at(advertised, Place::External)
            }
            Some(joined) if joined.listen == advertised => once_local(advertised, requested),
            // A worker recorded its address only when it joined, but its engine followed DHCP.
            Some(joined) if was_local && !file.manager => Binding {
                address: joined.listen,
                ..once_local(advertised, requested)
            },
            _ if was_local => once_local(advertised, requested),
            joined => {
                // On a worker, this is either NAT or an address that DHCP replaced long ago.
                self.private = joined.map(|joined| once_local(joined.listen, ""));
                self.engine_advertises_private = match joined {
                    Some(joined) => joined.advertise == joined.listen,
                    None => !file.manager,
                };
                Binding::at(advertised, Place::External)
            }
        };
        self.advertise.binding = Some(binding);
    }
}

/// Returns a binding for an address that the host had. Its interface is known only if the operator
/// asked for that interface.
fn once_local(address: IpAddr, requested: &str) -> Binding {
    let name = split(requested).map(|(name, _)| name);
    let name = name.filter(|name| !name.is_empty() && name.parse::<IpAddr>().is_err());
    let interface = name.map(|name| Interface {
        name: name.to_owned(),
        neighbors: Vec::new(),
    });
    Binding::at(address, Place::Lost(interface))
}

fn ip_of(text: &str) -> Option<IpAddr> {
    Some(split(text)?.0.parse::<IpAddr>().ok()?.to_canonical())
}

fn encode(binding: &Binding) -> StoredBinding {
    let interface = binding.interface();
    let neighbors = interface.iter().flat_map(|it| &it.neighbors);
    StoredBinding {
        address: binding.address.to_string(),
        original: binding.original.to_string(),
        was_local: binding.place != Place::External,
        interface: interface.map(|it| it.name.clone()).unwrap_or_default(),
        neighbors: neighbors.map(IpAddr::to_string).collect(),
    }
}

fn decode(stored: &StoredBinding) -> Option<Binding> {
    let interface = (!stored.interface.is_empty()).then(|| Interface {
        name: stored.interface.clone(),
        neighbors: (stored.neighbors.iter())
            .filter_map(|text| text.parse().ok())
            .collect(),
    });
    Some(Binding {
        address: stored.address.parse().ok()?,
        original: stored.original.parse().ok()?,
        // Only the host can say whether it still has the address.
        place: if stored.was_local {
            Place::Lost(interface)
        } else {
            Place::External
        },
    })
}
