//! The addresses that the engine should use, and whether it uses them.
//!
//! The daemon chooses the addresses. A running engine can't change them, so it has to leave the gate
//! and join again, which stops its service tasks.

use std::{net::IpAddr, path::Path, sync::atomic::Ordering};

use crate::{
    Gate,
    adopt::correct_addresses,
    context::{GateContext, Wanted},
    record::GateRecord,
};

/// The addresses that an engine joins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EngineAddresses {
    /// The local address that the engine listens on for gossip. It can't be a wildcard, because the
    /// gate listens on the same port.
    pub listen: IpAddr,
    /// The address at which other hosts reach the engine.
    pub advertise: IpAddr,
    /// The address for container traffic, if that isn't the advertised address.
    pub data_path: Option<IpAddr>,
}

impl Gate {
    /// Returns the addresses that the engine joined with, unless it hasn't joined.
    pub fn joined_addresses(&self) -> Option<EngineAddresses> {
        self.context.read_record(GateRecord::addresses)
    }

    /// Returns the data path address or interface that a daemon before 0.5.0 stored here.
    pub fn stored_data_path(&self) -> String {
        self.context.read_record(|record| record.data_path.clone())
    }

    /// Updates the addresses if the engine is running this node's containers. The engine switches to
    /// them once it has no tasks or restarts, or immediately if `stops_tasks` is set.
    pub fn change_addresses(&self, addresses: Option<EngineAddresses>, stops_tasks: bool) {
        if stops_tasks {
            *self.context.forced_move.lock() = addresses;
        }
        self.context.wanted.send_if_modified(|now| match now {
            Wanted::Member(membership) => {
                std::mem::replace(&mut membership.addresses, addresses) != addresses || stops_tasks
            }
            Wanted::Unknown | Wanted::Nothing => false,
        });
    }

    /// Returns true if the engine joined with addresses that differ from the given ones.
    pub fn uses_other_addresses(&self, addresses: &EngineAddresses) -> bool {
        self.context.has_moved(addresses)
    }

    /// Returns true unless the engine is known to have no tasks.
    pub fn may_have_tasks(&self) -> bool {
        !self.context.has_no_tasks()
    }
}

impl GateRecord {
    pub(crate) fn addresses(&self) -> Option<EngineAddresses> {
        let listen = self.engine_address.parse().ok()?;
        Some(EngineAddresses {
            listen,
            advertise: self.public_address.parse().unwrap_or(listen),
            data_path: self.data_path.parse().ok(),
        })
    }

    pub(crate) fn set_addresses(&mut self, addresses: &EngineAddresses) {
        let text = |address: Option<IpAddr>| address.map(|it| it.to_string()).unwrap_or_default();
        self.engine_address = addresses.listen.to_string();
        self.public_address = text(Some(addresses.advertise).filter(|it| *it != addresses.listen));
        self.data_path = text(addresses.data_path);
    }

    /// Returns true if the engine joined with addresses that differ from the given ones.
    fn differs_from(&self, wanted: &EngineAddresses) -> bool {
        self.addresses().is_some_and(|mut joined| {
            // A daemon before 0.5.0 stored an interface name, but not the address that the engine
            // resolved it to.
            if joined.data_path.is_none() && !self.data_path.is_empty() {
                joined.data_path = wanted.data_path.or(Some(joined.listen));
            }
            joined != *wanted
        })
    }
}

impl GateContext {
    /// Returns true if the engine uses different addresses. An engine that was taken over
    /// didn't join through the gate, so only its advertised address is known.
    pub(crate) fn has_moved(&self, wanted: &EngineAddresses) -> bool {
        let advertised = self.status.borrow().advertised;
        advertised.is_some_and(|advertised| advertised != wanted.advertise)
            || self.read_record(|record| record.differs_from(wanted))
    }

    /// Returns one of the engine's addresses that differs from these.
    pub(crate) fn previous_address(&self, wanted: &EngineAddresses) -> IpAddr {
        let joined = self.read_record(GateRecord::addresses).unwrap_or(*wanted);
        let advertised = self.status.borrow().advertised.unwrap_or(joined.advertise);
        if advertised != wanted.advertise {
            advertised
        } else if joined.listen != wanted.listen {
            joined.listen
        } else {
            joined.data_path.unwrap_or(advertised)
        }
    }

    /// Returns true if the engine has just started, and its addresses have changed since it joined.
    /// The old addresses break overlay networks, and a new engine has no tasks to lose by rejoining.
    pub(crate) fn must_join_again(&self) -> bool {
        let wanted = self.wanted.borrow().addresses();
        let has_moved = |wanted| self.read_record(|record| record.differs_from(&wanted));
        wanted.is_some_and(has_moved) && self.engine_is_new.load(Ordering::Relaxed)
    }

    /// Gives an engine that was taken over the addresses for its next start.
    pub(crate) fn prepare_restart(&self, data_root: &Path, addresses: &EngineAddresses) {
        match correct_addresses(data_root, addresses, &self.manager_address()) {
            Ok(()) => self.change_record(|record| record.set_addresses(addresses)),
            Err(error) => {
                tracing::warn!(%error, "failed to update the Docker Engine's addresses; overlay networks may fail after \
                     it restarts");
            }
        }
    }
}
