//! Explains a node's addresses to the operator.

use std::net::IpAddr;

use waxseal_api_types::addresses::{AddressInUse, AddressState, NodeAddresses};
use waxseal_cluster::problem::{Cause, Problem};

use super::{
    binding::{Binding, Place},
    choice::{Addresses, Setting},
    host::Host,
    text::split,
};

impl Addresses {
    /// Returns what was asked for, what is in use, and why.
    pub(crate) fn describe(&self, has_engine: bool) -> NodeAddresses {
        let with_port = |setting: &Setting| AddressInUse {
            address: (setting.socket().map(|it| it.to_string())).unwrap_or_default(),
            ..describe(&setting.requested, setting.binding.as_ref())
        };
        let data_path = &self.data_path;
        let mut engine = describe("", self.local());
        if self.engine_advertises_private {
            engine.reason += "; the engine also advertises this address, as it did before an \
                              upgrade or takeover, until you pass --advertise-addr";
        }
        NodeAddresses {
            listen: with_port(&self.listen),
            advertise: with_port(&self.advertise),
            data_path: (!data_path.requested.is_empty())
                .then(|| describe(&data_path.requested, data_path.binding.as_ref())),
            engine: has_engine.then_some(engine),
            ..NodeAddresses::default()
        }
    }

    /// Describes the addresses that this node needs but the host lacks.
    pub(crate) fn missing(&self, is_manager: bool, has_engine: bool) -> Option<Problem> {
        let own = |it: &Setting| Some(missing_text(it.binding.as_ref()?));
        let missing = |setting: &Setting| own(setting).unwrap_or(Some(setting.requested.clone()));
        let private = match self.local() {
            _ if !has_engine || !self.is_external() => None,
            None => Some("a private address for its Docker Engine".to_owned()),
            Some(local) => missing_text(local),
        };
        let data_path = missing(&self.data_path).filter(|text| has_engine && !text.is_empty());
        let advertise = missing(&self.advertise);
        let listen = (missing(&self.listen).filter(|_| is_manager)).or(private);
        let cause = Cause::AddressMissing {
            advertise: advertise.is_some(),
            listen: listen.is_some(),
            data_path: data_path.is_some(),
        };
        let mut addresses = Vec::from_iter([advertise, listen, data_path].into_iter().flatten());
        addresses.dedup();
        (!addresses.is_empty()).then(|| {
            cause.problem(format!(
                "this node is waiting for {}, which its host doesn't have",
                addresses.join(" and ")
            ))
        })
    }

    /// Describes container traffic that leaves from `source`, if other hosts drop it.
    pub(crate) fn source_problem(&self, source: IpAddr, host: &Host) -> Option<Problem> {
        let cause = match host.find(source).filter(|it| it.is_temporary()) {
            Some(entry) => Cause::TemporaryOverlaySource {
                interface: entry.interface.clone(),
                stable: host.stable(source),
            },
            None => Cause::OverlaySource { source },
        };
        self.is_secondary_to(source).then(|| {
            cause.problem(format!(
                "this host sends container traffic from {source}, but other hosts accept it only \
                 from its advertised address"
            ))
        })
    }

    /// Describes a manager that doesn't listen where the operator asked it to. Before 0.5.0, a
    /// manager moved to another network if its interface came up late.
    pub(crate) fn displaced(&self, host: &Host) -> Option<Problem> {
        let requested = |setting: &Setting| {
            let asked = split(&setting.requested)?.0.parse::<IpAddr>().ok()?;
            let is_displaced = setting.ip()? != asked.to_canonical() && host.find(asked).is_some();
            is_displaced.then(|| setting.requested.clone())
        };
        let (advertise, listen) = (requested(&self.advertise), requested(&self.listen));
        let current = self.advertise.ip()?;
        (advertise.is_some() || listen.is_some()).then(|| {
            Cause::AddressNotRequested { advertise, listen }.problem(format!(
                "an earlier version moved this node to {current}, although its host has the \
                 address that you asked for"
            ))
        })
    }
}

/// Names an address and its interface, if the host has lost that address.
fn missing_text(binding: &Binding) -> Option<String> {
    binding.is_lost().then(|| match binding.interface() {
        Some(interface) => format!("{} on {}", binding.address, interface.name),
        None => binding.address.to_string(),
    })
}

fn describe(requested: &str, binding: Option<&Binding>) -> AddressInUse {
    let (state, reason) = match binding {
        None => (AddressState::Missing, "waiting for an address".to_owned()),
        Some(binding) => match binding.place {
            Place::External if binding.address.is_unspecified() => {
                (AddressState::Any, "all of this host's addresses".to_owned())
            }
            Place::External => (
                AddressState::External,
                "never assigned to this host, which is normal behind NAT".to_owned(),
            ),
            Place::Lost(_) => (
                AddressState::Missing,
                "waiting for the address to return to this host".to_owned(),
            ),
            Place::Present(_) if binding.address != binding.original => (
                AddressState::Replaced,
                format!(
                    "replaced {}, which this host no longer has",
                    binding.original
                ),
            ),
            Place::Present(_) => (AddressState::Local, "this host has the address".to_owned()),
        },
    };
    let interface = binding.and_then(Binding::interface);
    AddressInUse {
        requested: requested.to_owned(),
        address: (binding.map(|it| it.address.to_string())).unwrap_or_default(),
        interface: interface.map(|it| it.name.clone()).unwrap_or_default(),
        state,
        reason,
    }
}
