//! Handles changes to the host's address while its manager is running.

use std::{sync::Arc, time::Duration};

use waxseal_agent::KnownManagers;
use waxseal_cluster::chain_text;

use crate::{
    address::manager::{ManagerAddresses, is_local, restart_addresses},
    error::MemberError,
    member::local_manager::LocalManager,
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive checks that must find the same new address before it is used. An interface
/// can briefly lose its address while its DHCP lease is renewed.
const STABLE_POLLS: u32 = 3;

/// Updates the manager's address when the host's address changes.
pub(crate) struct AddressFollower {
    pub(crate) local_manager: Arc<LocalManager>,
    /// The managers known to this node's agent, which is usually connected to the local manager.
    pub(crate) managers: KnownManagers,
}

impl AddressFollower {
    pub(crate) async fn run(self) {
        let home = self
            .local_manager
            .context
            .storage
            .node_file()
            .ok()
            .and_then(|file| {
                Some(ManagerAddresses {
                    listen: file.listen_addr.parse().ok()?,
                    advertise: file.advertise_addr.parse().ok()?,
                })
            });
        let mut seen = AddressDebouncer::default();
        while self.local_manager.pause(POLL_INTERVAL).await {
            let now = self.new_addresses(home);
            let Some(moved) = seen.observe(now) else {
                continue;
            };
            if let Err(error) = self.follow(moved).await {
                let error = chain_text(&error);
                tracing::warn!(%error, "failed to restart the manager at its new address");
            }
        }
    }

    /// Returns the manager's new addresses. Prefers the original address if the host has it again,
    /// such as after a cable is plugged back in. Otherwise uses the host's remaining address.
    fn new_addresses(&self, home: Option<ManagerAddresses>) -> Option<ManagerAddresses> {
        self.local_manager.manager()?;
        let context = &self.local_manager.context;
        let file = context.storage.node_file().ok()?;
        let default = context.config.default_advertise_addr.as_deref();
        let is_back = |home: &ManagerAddresses| {
            home.advertise.to_string() != file.advertise_addr && is_local(&home.advertise)
        };
        home.filter(is_back)
            .or_else(|| restart_addresses(default, &file))
    }

    /// Restarts the manager with its existing log so that it announces its new address.
    async fn follow(&self, moved: ManagerAddresses) -> Result<(), MemberError> {
        tracing::info!(advertise = %moved.advertise, "the host's address has changed; restarting the manager with the new address");
        let prepare = || {
            let context = &self.local_manager.context;
            let storage = &context.storage;
            Ok(storage.change_node_file(|file| moved.record(file))?)
        };
        self.local_manager.restart(prepare).await?;
        if let Some(own) = self.local_manager.own_address() {
            self.managers.add(&own.address);
        }
        Ok(())
    }
}

pub(super) struct AddressDebouncer<T> {
    addresses: Option<T>,
    times: u32,
}

impl<T> Default for AddressDebouncer<T> {
    fn default() -> AddressDebouncer<T> {
        AddressDebouncer {
            addresses: None,
            times: 0,
        }
    }
}

impl<T: Copy + PartialEq> AddressDebouncer<T> {
    /// Returns the address once it has been stable for long enough.
    pub(super) fn observe(&mut self, now: Option<T>) -> Option<T> {
        self.times = if now.is_some() && now == self.addresses {
            self.times + 1
        } else {
            1
        };
        self.addresses = now;
        now.filter(|_| self.times == STABLE_POLLS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_used_once_it_is_stable() {
        let at = |address: &str| {
            let address = address.parse().unwrap();
            Some(ManagerAddresses {
                listen: address,
                advertise: address,
            })
        };
        let (one, other) = (at("10.0.0.1:2377"), at("10.0.0.2:2377"));
        let mut seen = AddressDebouncer::default();
        for (now, response) in [
            (None, None),
            (one, None),
            (one, None),
            (other, None),
            (other, None),
            (None, None),
            (one, None),
            (one, None),
            (one, one),
            (one, None),
        ] {
            assert_eq!(seen.observe(now), response);
        }
    }
}
