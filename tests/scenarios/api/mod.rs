//! The Docker Engine API and the clients that use it.

mod clients;
mod console;
mod events;
mod one_socket;
mod swarm;
pub(crate) mod tcp;
