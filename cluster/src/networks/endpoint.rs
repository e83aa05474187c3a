//! Published ports and virtual IPs of services.

use crate::{
    Refusal,
    objects::{
        Endpoint, EndpointSpec, PortConfig, Service, ServiceSpec, Summary, Task,
        endpoint::VirtualIp, endpoint_spec::ResolutionMode, names, port_config::PublishMode,
        references,
    },
    state::{State, address_book::subnet, change::Change},
};

impl State {
    /// Returns a service's endpoint for this spec, with its ports and a virtual IP in each of its
    /// networks. Existing allocations are kept.
    ///
    /// # Errors
    /// Returns [`Refusal`] if another service already publishes a port, or a network is full.
    pub(crate) fn allocate_endpoint(
        &self,
        service_id: &str,
        spec: &ServiceSpec,
        old: Option<&Endpoint>,
    ) -> Result<Option<Endpoint>, Refusal> {
        let name = &spec.annotations().name;
        let asked = spec.endpoint.clone();
        let old = old.cloned().unwrap_or_default();
        let ports = self.allocate_ports(service_id, name, asked.as_ref(), &old.ports)?;
        let needed = self.networks_with_vip(spec, &ports);
        let mut virtual_ips = old.virtual_ips;
        virtual_ips.retain(|ip| {
            needed.contains(&ip.network_id.as_str()) || self.is_vip_in_use(service_id, ip)
        });
        for id in needed {
            if virtual_ips.iter().any(|ip| ip.network_id == id) {
                continue;
            }
            let Some(network) = self.networks.get(id) else {
                continue;
            };
            let address = self.address_book.next_address(id);
            let address =
                address.ok_or_else(|| Refusal::precondition(self.network_full_message(network)))?;
            virtual_ips.push(VirtualIp {
                network_id: id.to_owned(),
                addr: subnet::with_prefix(&network.summarize(), address),
            });
        }
        if asked.is_none() && virtual_ips.is_empty() {
            return Ok(None);
        }
        Ok(Some(Endpoint {
            spec: asked,
            ports,
            virtual_ips,
        }))
    }

    /// Returns an endpoint's ports, allocating any published ports that the user left unset.
    fn allocate_ports(
        &self,
        service_id: &str,
        service_name: &str,
        asked: Option<&EndpointSpec>,
        old: &[PortConfig],
    ) -> Result<Vec<PortConfig>, Refusal> {
        let asked = asked.map_or(&[][..], |asked| &asked.ports);
        let published = &self.address_book.ports;
        for port in asked.iter().filter(|port| port.published_port != 0) {
            if let Some(conflict) = published.conflict(service_id, port) {
                let other = self.service(conflict.service_id);
                let other = other.map_or("", |service| names::service_name(service));
                if self.is_outsider(service_name, other) {
                    return Err(Refusal::invalid(format!(
                        "port '{}' is already in use outside this stack",
                        port.published_port
                    )));
                }
                return Err(Refusal::invalid(format!(
                    "port '{}' is already in use by service '{}' ({}) as {}",
                    port.published_port,
                    other,
                    conflict.service_id,
                    match conflict.mode {
                        PublishMode::Ingress => "an ingress port",
                        PublishMode::Host => "a host-published port",
                    }
                )));
            }
        }
        let mut ports = asked.to_vec();
        for index in 0..ports.len() {
            let port = &ports[index];
            if port.published_port != 0 || port.publish_mode() == PublishMode::Host {
                continue;
            }
            let had = old.iter().find(|had| {
                had.protocol == port.protocol
                    && had.target_port == port.target_port
                    && had.publish_mode == port.publish_mode
                    && !ports.iter().any(|other| {
                        other.protocol == had.protocol && other.published_port == had.published_port
                    })
            });
            let free = had.map(|had| had.published_port);
            let free = free.or_else(|| published.free(port.protocol(), &ports));
            ports[index].published_port = free.ok_or_else(|| {
                Refusal::precondition(
                    "all ports from 30000 to 32767 are in use; specify a port with --publish",
                )
            })?;
        }
        Ok(ports)
    }

    /// Returns the networks in which a service with this spec has a virtual IP, ingress first.
    fn networks_with_vip<'a>(
        &'a self,
        spec: &'a ServiceSpec,
        ports: &[PortConfig],
    ) -> Vec<&'a str> {
        if spec.endpoint().mode() == ResolutionMode::Dnsrr {
            return Vec::new();
        }
        let task = spec.task.as_ref();
        let networks = task.into_iter().flat_map(|task| self.overlays(task, ports));
        networks.map(|network| network.id.as_str()).collect()
    }

    /// Returns true if tasks from an earlier service spec still receive traffic on a virtual IP.
    fn is_vip_in_use(&self, service_id: &str, ip: &VirtualIp) -> bool {
        let mut tasks = self.tasks_of_service(service_id);
        tasks.any(|task| !references::is_final(task) && uses_vip(task, &ip.network_id))
    }

    /// Releases virtual IPs that the service's spec no longer needs, once no task serves them. The
    /// service's version doesn't change.
    pub(crate) fn release_virtual_ips(&mut self, service_id: &str) -> Option<Change> {
        let service = self.services.get(service_id)?;
        let endpoint = service.endpoint.as_ref()?;
        let shown = self.virtual_ips(service).len();
        if shown == endpoint.virtual_ips.len() {
            return None;
        }
        let needed: Vec<String> = self
            .virtual_ips(service)
            .into_iter()
            .map(|ip| ip.network_id)
            .collect();
        let mut new = Service::clone(service);
        let kept = new
            .endpoint
            .as_mut()
            .map(|endpoint| &mut endpoint.virtual_ips)?;
        let before = kept.len();
        kept.retain(|ip| needed.contains(&ip.network_id) || self.is_vip_in_use(service_id, ip));
        (kept.len() < before).then(|| self.set_service(service_id, Some(new)))
    }

    /// Returns the virtual IPs for a service's current spec.
    pub fn virtual_ips(&self, service: &Service) -> Vec<VirtualIp> {
        let (Some(spec), Some(endpoint)) = (&service.spec, &service.endpoint) else {
            return Vec::new();
        };
        let needed = self.networks_with_vip(spec, &endpoint.ports);
        let ips = endpoint.virtual_ips.iter();
        ips.filter(|ip| needed.contains(&ip.network_id.as_str()))
            .cloned()
            .collect()
    }

    /// Returns a service whose spec uses a network or publishes ports in it.
    pub(crate) fn service_in_network(&self, network_id: &str) -> Option<&Service> {
        let is_ingress = self.address_book.ingress.as_deref() == Some(network_id);
        let uses = |service: &&std::sync::Arc<Service>| {
            let mut networks = service.spec().task().networks.iter();
            let mut ports = service.spec().endpoint().ports.iter();
            networks.any(|network| network.target == network_id)
                || is_ingress && ports.any(|port| port.publish_mode() == PublishMode::Ingress)
        };
        self.services.values().find(uses).map(|service| &**service)
    }
}

/// Returns true if a task is a backend for its service's virtual IP in a network.
pub(super) fn uses_vip(task: &Task, network_id: &str) -> bool {
    let endpoint = task.endpoint().spec.as_ref();
    endpoint.is_none_or(|endpoint| endpoint.mode() == ResolutionMode::Vip)
        && task
            .addresses
            .iter()
            .any(|address| address.network_id == network_id)
}
