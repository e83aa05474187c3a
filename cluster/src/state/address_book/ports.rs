//! Published ports of the cluster: one space for each protocol.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::objects::{
    PortConfig,
    port_config::{Protocol, PublishMode},
};

/// Ports for services that leave the choice to the managers (the Docker Engine's range).
const DYNAMIC_PORTS: RangeInclusive<u32> = 30000..=32767;

/// Services by the ports that they publish, on all nodes or on the nodes of their tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishedPorts(BTreeMap<(i32, u32), BTreeMap<String, PublishMode>>);

/// A port that another service publishes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Conflict<'a> {
    pub(crate) service_id: &'a str,
    pub(crate) mode: PublishMode,
}

impl PublishedPorts {
    /// The service that keeps `service_id` from publishing this port. Ports on the nodes of tasks
    /// do not exclude each other, as the scheduler looks for nodes where they are free.
    pub(crate) fn conflict(&self, service_id: &str, port: &PortConfig) -> Option<Conflict<'_>> {
        let publishers = self.0.get(&(port.protocol, port.published_port))?;
        let is_ingress = port.publish_mode() == PublishMode::Ingress;
        publishers
            .iter()
            .filter(|(id, _)| *id != service_id)
            .find(|(_, mode)| is_ingress || **mode == PublishMode::Ingress)
            .map(|(id, mode)| Conflict {
                service_id: id,
                mode: *mode,
            })
    }

    /// A port that nobody publishes, other than those in `taken`.
    pub(crate) fn free(&self, protocol: Protocol, taken: &[PortConfig]) -> Option<u32> {
        let is_taken = |port: u32| {
            let mut others = taken.iter();
            others.any(|other| other.protocol() == protocol && other.published_port == port)
        };
        DYNAMIC_PORTS
            .into_iter()
            .find(|port| !self.0.contains_key(&(protocol as i32, *port)) && !is_taken(*port))
    }

    /// Replaces the ports of a service.
    pub(crate) fn shift(&mut self, service_id: &str, from: &[PortConfig], to: &[PortConfig]) {
        for port in fixed(from) {
            let place = (port.protocol, port.published_port);
            if let Some(publishers) = self.0.get_mut(&place) {
                publishers.remove(service_id);
                if publishers.is_empty() {
                    self.0.remove(&place);
                }
            }
        }
        for port in fixed(to) {
            self.0
                .entry((port.protocol, port.published_port))
                .or_default()
                .insert(service_id.to_owned(), port.publish_mode());
        }
    }
}

/// Ports that are known; nodes choose the others.
fn fixed(ports: &[PortConfig]) -> impl Iterator<Item = &PortConfig> {
    ports.iter().filter(|port| port.published_port != 0)
}
