//! Keeps a member's manager and engine on the addresses that [`Addresses`] chooses.

use std::{net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex as SyncMutex;
use tokio::sync::Mutex;

use waxseal_api_types::addresses::AddressChange;
use waxseal_cluster::{chain_text, objects::AdvertisedAddresses, problem::Problem};

use crate::{
    address::{Addresses, Host},
    context::DaemonContext,
    error::MemberError,
    files::node_file::NodeFileError,
    member::node_runtime::NodeRuntime,
};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive checks that must agree before a change takes effect. An interface can
/// briefly lose its address, or have two addresses, while its DHCP lease is renewed.
const STABLE_POLLS: u32 = 3;

/// A member's current addresses. `node.pb` may lag behind them, such as while the disk is full.
pub(crate) struct CurrentAddresses {
    /// The addresses, and the host as it was at the last check.
    current: SyncMutex<(Addresses, Host)>,
    /// Held from reading the addresses until a change to them has taken effect.
    pub(crate) changing: Mutex<()>,
}

impl CurrentAddresses {
    pub(super) fn load(context: &DaemonContext) -> Result<CurrentAddresses, MemberError> {
        let file = context.storage.node_file()?;
        let host = context.host(&file.other_managers())?;
        let addresses = context.addresses(&file, &host);
        Ok(CurrentAddresses {
            current: SyncMutex::new((addresses, host)),
            changing: Mutex::default(),
        })
    }

    pub(crate) fn get(&self) -> Addresses {
        self.current.lock().0.clone()
    }

    /// See [`Addresses::source_problem`].
    pub(crate) fn source_problem(&self, source: IpAddr) -> Option<Problem> {
        let (addresses, host) = &*self.current.lock();
        addresses.source_problem(source, host)
    }

    pub(crate) fn set(&self, addresses: Addresses, host: &Host) {
        *self.current.lock() = (addresses, host.clone());
    }
}

impl NodeRuntime {
    pub(crate) fn host(&self) -> Result<Host, MemberError> {
        let file = self.context.storage.node_file()?;
        Ok(self.context.host(&file.other_managers())?)
    }

    /// Saves the addresses, and makes them the current ones. The caller holds `changing`.
    pub(crate) fn save_addresses(&self, new: Addresses, host: &Host) -> Result<(), NodeFileError> {
        let storage = &self.context.storage;
        storage.change_node_file(|file| new.store(file))?;
        self.addresses.set(new, host);
        Ok(())
    }

    /// Tells the engine's gate about the current addresses.
    pub(crate) fn move_engine(&self, stops_tasks: bool) {
        if let Some(gate) = &self.context.gate {
            gate.change_addresses(self.addresses.get().engine(), stops_tasks);
        }
    }

    /// Keeps the addresses of an engine that this node is adopting. A manager keeps its own
    /// advertised address, because the other managers look for it there.
    pub(super) async fn adopt_addresses(
        &self,
        advertise: IpAddr,
        data_path: Option<IpAddr>,
    ) -> Result<(), MemberError> {
        let _changing = self.addresses.changing.lock().await;
        let (old, host) = (self.addresses.get(), self.host()?);
        let differs = old.advertise().is_none_or(|own| own.ip() != advertise);
        let change = AddressChange {
            advertise_addr: (differs && !self.is_manager()).then(|| advertise.to_string()),
            data_path_addr: data_path.map(|address| address.to_string()),
            listen_addr: None,
        };
        let mut new = old.change(&change, &host)?;
        if new.engine().is_some_and(|own| own.listen == advertise) {
            new.keep_private_engine();
        }
        self.save_addresses(new, &host)?;
        self.move_engine(false);
        Ok(())
    }

    /// Makes sure that this worker would listen on its advertised address as a manager.
    pub(super) async fn promote_addresses(&self) -> Result<(), MemberError> {
        let _changing = self.addresses.changing.lock().await;
        let host = self.host()?;
        self.save_addresses(self.addresses.get().promoted(&host)?, &host)?;
        self.move_engine(false);
        Ok(())
    }

    /// Returns the addresses to report to the leader.
    pub(crate) fn advertised(&self) -> Option<AdvertisedAddresses> {
        let engine = self.context.gate.as_ref().and_then(|gate| {
            let running = gate.status().borrow().advertised;
            running.or_else(|| Some(gate.joined_addresses()?.advertise))
        });
        Some(AdvertisedAddresses {
            node: self.addresses.get().advertise()?.ip().to_string(),
            engine: engine.map(|it| it.to_string()).unwrap_or_default(),
        })
    }

    /// Describes the addresses that this node is waiting for.
    pub(crate) fn missing_addresses(&self) -> Option<Problem> {
        (self.addresses.get()).missing(self.is_manager(), self.context.gate.is_some())
    }

    pub(crate) fn address_problem(&self) -> Option<Problem> {
        self.missing_addresses().or_else(|| {
            let (addresses, host) = &*self.addresses.current.lock();
            addresses.displaced(host)
        })
    }

    /// Returns the reason that this node's addresses wouldn't work for a manager, if any.
    pub(crate) fn manager_address_problem(&self) -> Option<Problem> {
        let (addresses, host) = &*self.addresses.current.lock();
        let error = addresses.promoted(host).err()?;
        let text = format!("this node can't become a manager: {error}");
        Some(error.obstacle().in_promotion().problem(text))
    }

    /// Follows changes to the host's interfaces until the member stops.
    pub(super) async fn follow_addresses(self: Arc<NodeRuntime>) {
        let mut seen = Debouncer::default();
        loop {
            if let Err(error) = self.check_addresses(&mut seen).await {
                let error = chain_text(&error);
                tracing::warn!(%error, "failed to update this node's addresses; retrying shortly");
            }
            if !self.pause(waxseal_manager::until_tick(POLL_INTERVAL)).await {
                return;
            }
        }
    }

    async fn check_addresses(&self, seen: &mut Debouncer) -> Result<(), MemberError> {
        let _changing = self.addresses.changing.lock().await;
        let mut file = self.context.storage.node_file()?;
        let host = self.context.host(&file.other_managers())?;
        let old = self.addresses.get();
        let new = old.follow(&host);
        let is_waiting = |it: &Addresses| it.missing(true, true).is_some();
        let ends_wait = is_waiting(&old) && !is_waiting(&new);
        let is_due = seen.is_stable(&new) || ends_wait;
        let current = if is_due { new } else { old.clone() };
        self.addresses.set(current.clone(), &host);
        self.move_engine(false);
        if current.manager() != old.manager() || current.engine() != old.engine() {
            let advertise = current.advertise().map(|address| address.ip());
            tracing::info!(?advertise, "this host's addresses have changed");
            self.move_manager().await?;
        }
        let stored = file.clone();
        current.store(&mut file);
        if file != stored {
            self.save_addresses(current, &host)?;
        }
        Ok(())
    }
}

#[derive(Default)]
struct Debouncer {
    last: Addresses,
    times: u32,
}

impl Debouncer {
    /// Records the result of a check. Returns true if enough consecutive checks had that result.
    fn is_stable(&mut self, now: &Addresses) -> bool {
        if self.last != *now {
            (self.last, self.times) = (now.clone(), 0);
        }
        self.times = self.times.saturating_add(1);
        self.times >= STABLE_POLLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_takes_effect_once_it_is_stable() {
        let at = |address| Addresses::new(address, "", "", &Host::empty()).unwrap();
        let (one, other) = (at("10.0.0.1"), at("10.0.0.2"));
        let mut seen = Debouncer::default();
        let checks = [&one, &one, &other, &other, &one, &one, &one, &one];
        let stable = checks.map(|now| seen.is_stable(now));
        assert_eq!(
            stable,
            [false, false, false, false, false, false, true, true]
        );
    }
}
