//! Decides whether a node can use the addresses that it has chosen.

use waxseal_api_types::addresses::AddressChange;

use super::{AddressError, Addresses, binding::Place};

/// What a node is about to do with its addresses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose<'a> {
    /// Become a manager through an init, a join, a promotion, or an import of a stock manager's
    /// state. As with Docker Engine, the host may forward the advertised port to the listen port.
    NewManager,
    /// Become the only manager of a cluster that is restored from a backup.
    Restore,
    /// Move from the `old` addresses. Only the addresses in `change` are checked, so that a problem
    /// with one address doesn't prevent the repair of another.
    Change {
        old: &'a Addresses,
        change: &'a AddressChange,
        is_manager: bool,
    },
}

impl Addresses {
    /// Checks that other nodes' traffic would reach this node.
    ///
    /// # Errors
    /// Returns [`AddressError::NotListening`] or [`AddressError::ListenNotLocal`].
    pub(crate) fn check(&self, purpose: Purpose<'_>) -> Result<(), AddressError> {
        let (Some(listen), advertise) = (self.listen(), self.advertise()) else {
            return Ok(());
        };
        let is_listening = match purpose {
            Purpose::NewManager => self.listens_on_address(),
            Purpose::Restore => self.listens_on_address() && self.listens_on_port(),
            Purpose::Change { change, .. }
                if change.listen_addr.is_some() && !self.has_listen_address() =>
            {
                return Err(AddressError::ListenNotLocal { listen });
            }
            Purpose::Change {
                old,
                change,
                is_manager,
            } => {
                let is_moved = change.listen_addr.is_some() || change.advertise_addr.is_some();
                // The only evidence that a host forwards a port is that the node already uses it.
                let has_port = self.listens_on_port() || self.ports() == old.ports();
                !(is_manager && is_moved) || self.listens_on_address() && has_port
            }
        };
        match advertise {
            Some(advertise) if !is_listening => {
                Err(AddressError::NotListening { advertise, listen })
            }
            _ => Ok(()),
        }
    }

    /// Returns false if the host has the advertised address, but listens only on another one.
    fn listens_on_address(&self) -> bool {
        let both = self.listen.specific().zip(self.advertise.specific());
        both.is_none_or(|(listen, advertise)| {
            listen.address == advertise.address
                || advertise.is_lost()
                || advertise.may_be_translated()
        })
    }

    /// Returns true if the two ports are the same, or if NAT may translate between them.
    fn listens_on_port(&self) -> bool {
        self.listen.port == self.advertise.port || self.is_external()
    }

    fn ports(&self) -> (u16, u16) {
        (self.listen.port, self.advertise.port)
    }

    /// Returns true if the listen address is a wildcard, or the host has it. Opening the port
    /// doesn't prove that, because the kernel accepts any address with `ip_nonlocal_bind`.
    fn has_listen_address(&self) -> bool {
        (self.listen.specific()).is_none_or(|it| matches!(it.place, Place::Present(_)))
    }
}
