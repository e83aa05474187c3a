//! Validates a service's networks and published ports against the cluster.

use crate::{
    Refusal,
    objects::{
        PortConfig, ServiceSpec, names,
        networks::{PREDEFINED, is_ingress, is_overlay},
        port_config::PublishMode,
        tasks::is_host_image,
    },
    state::State,
};

impl State {
    /// Checks that a service can use its networks and publish its ports. The managers check this
    /// again when the command is applied.
    ///
    /// # Errors
    /// Returns a [`Refusal`] with a message for the user.
    pub fn check_service_networks(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let (networks, ports) = (&spec.task().networks, &spec.endpoint().ports);
        let is_meshed = |port: &PortConfig| port.publish_mode() == PublishMode::Ingress;
        let meshed = ports.iter().find(|port| is_meshed(port));
        let is_native = is_host_image(&spec.task().container().image);
        for (index, asked) in networks.iter().enumerate() {
            let target = asked.target.as_str();
            if networks[..index].iter().any(|other| other.target == target) {
                let name = self
                    .network(target)
                    .map_or(target, |of| names::network_name(of));
                return Err(Refusal::invalid(format!("network {name} is listed twice")));
            }
            if PREDEFINED.contains(&target) {
                continue;
            }
            let network = self.network(target);
            let network = network.ok_or_else(|| Refusal::not_found("network", target))?;
            let name = names::network_name(network);
            if is_ingress(network) {
                return Err(Refusal::invalid(format!(
                    "Service cannot be explicitly attached to the ingress network \"{name}\""
                )));
            }
            if is_native {
                return Err(Refusal::invalid(format!(
                    "native tasks (image host) run directly on the node and cannot join network \
                     {name}: use --network host, or run another image on Docker Engine workers"
                )));
            }
        }
        let alone = networks
            .iter()
            .find(|of| ["host", "none"].contains(&of.target.as_str()));
        if let Some(alone) = alone.filter(|_| networks.len() > 1) {
            return Err(Refusal::invalid(format!(
                "network {} cannot be combined with other networks: specify only that network, or \
                 omit it",
                alone.target
            )));
        }
        let Some(port) = meshed else { return Ok(()) };
        if is_native {
            return Err(Refusal::invalid(format!(
                "native tasks (image host) run directly on the node, where the routing mesh \
                 cannot reach them: publish port {0} with --publish mode=host,target={0}",
                port.target_port
            )));
        }
        if let Some(alone) = alone {
            return Err(Refusal::invalid(format!(
                "a service on network {1} cannot publish port {0} through the routing mesh: use \
                 --publish mode=host,target={0}, or use an overlay network",
                port.target_port, alone.target
            )));
        }
        if self
            .ingress_network()
            .is_some_and(|network| is_overlay(network))
        {
            Ok(())
        } else {
            Err(Refusal::precondition(
                "service needs ingress network, but no ingress network is present",
            ))
        }
    }
}
