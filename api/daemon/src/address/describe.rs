//! Explains a node's addresses to the operator.

use std::net::IpAddr;

use waxseal_api_types::addresses::{AddressInUse, AddressState, NodeAddresses};
use waxseal_cluster::shell_word;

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

    /// Describes the addresses that this node needs but the host lacks, and how to replace them.
    pub(crate) fn missing(&self, is_manager: bool, has_engine: bool) -> Option<String> {
        let own = |it: &Setting| Some(missing_text(it.binding.as_ref()?));
        let missing = |setting: &Setting| own(setting).unwrap_or(Some(setting.requested.clone()));
        let private = match self.local() {
            _ if !has_engine || !self.is_external() => None,
            None => Some("a private address for its Docker Engine".to_owned()),
            Some(local) => missing_text(local),
        };
        let data_path = missing(&self.data_path).filter(|text| has_engine && !text.is_empty());
        let needed = [
            ("--advertise-addr", missing(&self.advertise)),
            (
                "--listen-addr",
                (missing(&self.listen).filter(|_| is_manager)).or(private),
            ),
            ("--data-path-addr", data_path),
        ];
        let (flags, mut addresses): (Vec<_>, Vec<_>) = (needed.into_iter())
            .filter_map(|(flag, text)| Some((format!("{flag} ADDRESS"), text?)))
            .unzip();
        addresses.dedup();
        (!flags.is_empty()).then(|| {
            format!(
                "this node is waiting for {}, which its host doesn't have; if the host has moved, \
                 run `waxseal node address {}` on it",
                addresses.join(" and "),
                flags.join(" ")
            )
        })
    }

    /// Describes a manager that doesn't listen where the operator asked it to. Before 0.5.0, a
    /// manager moved to another network if its interface came up late.
    pub(crate) fn displaced(&self, host: &Host) -> Option<String> {
        let settings = [
            ("--advertise-addr", &self.advertise),
            ("--listen-addr", &self.listen),
        ];
        let flags = settings.into_iter().filter_map(|(flag, setting)| {
            let asked = split(&setting.requested)?.0.parse::<IpAddr>().ok()?;
            let is_displaced = setting.ip()? != asked.to_canonical() && host.find(asked).is_some();
            is_displaced.then(|| format!("{flag} {}", shell_word(&setting.requested)))
        });
        let flags = flags.collect::<Vec<_>>().join(" ");
        let advertise = self.advertise.ip()?;
        (!flags.is_empty()).then(|| {
            format!(
                "an earlier version moved this node to {advertise}, although its host has the \
                 address that you asked for; to move it back, run `waxseal node address {flags}` \
                 on it"
            )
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
