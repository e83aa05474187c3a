//! Checks the networks and published ports of a service against those of the cluster.

use crate::{
    Refusal,
    objects::{
        PortConfig, ServiceSpec, names,
        networks::{is_ingress, is_overlay},
        port_config::PublishMode,
        tasks::is_host_image,
    },
    state::{
        State,
        feature_level::{NETWORKS_BESIDE_LEVEL, NETWORKS_LEVEL},
    },
};

/// Networks that every engine has. Services name them by name, not by id.
const PREDEFINED: [&str; 4] = ["host", "none", "bridge", "default"];

impl State {
    /// Checks that all managers know overlay networks.
    ///
    /// # Errors
    /// [`Refusal::Precondition`] that names the managers which do not.
    pub fn check_networks_offered(&self) -> Result<(), Refusal> {
        self.require_level(NETWORKS_LEVEL, "an overlay network")
    }

    /// Returns true if all managers keep [`ServiceSpec::networks_beside_task`].
    pub fn keeps_networks_beside_task(&self) -> bool {
        self.require_level(NETWORKS_BESIDE_LEVEL, "networks beside the task")
            .is_ok()
    }

    /// Checks that a service can have its networks and publish its ports. The managers check this
    /// again when the command is applied, from [`NETWORKS_LEVEL`] on.
    ///
    /// # Errors
    /// [`Refusal`] with the reason for the user.
    pub fn check_service_networks(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let task = spec.task.as_ref();
        let networks = task.map_or(&[][..], |task| &task.networks);
        let ports = spec
            .endpoint
            .as_ref()
            .map_or(&[][..], |endpoint| &endpoint.ports);
        let is_meshed = |port: &PortConfig| port.publish_mode() == PublishMode::Ingress;
        let meshed = ports.iter().find(|port| is_meshed(port));
        let container = task.and_then(|task| task.container.as_ref());
        let is_native = container.is_some_and(|container| is_host_image(&container.image));
        if meshed.is_some()
            || networks
                .iter()
                .any(|of| !PREDEFINED.contains(&of.target.as_str()))
        {
            self.require_level(NETWORKS_LEVEL, "a network or port of the cluster")?;
        }
        for (index, asked) in networks.iter().enumerate() {
            let target = asked.target.as_str();
            if networks[..index].iter().any(|other| other.target == target) {
                let name = self
                    .network(target)
                    .map_or(target, |of| names::network_name(of));
                return Err(Refusal::invalid(format!("network {name} is named twice")));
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
                    "tasks of image host are processes of the node itself and cannot join network \
                     {name}: use --network host, or run another image on Docker Engine workers"
                )));
            }
        }
        let alone = networks
            .iter()
            .find(|of| ["host", "none"].contains(&of.target.as_str()));
        if let Some(alone) = alone.filter(|_| networks.len() > 1) {
            return Err(Refusal::invalid(format!(
                "tasks on network {} can be on no other network: name it alone, or leave it out",
                alone.target
            )));
        }
        let Some(port) = meshed else { return Ok(()) };
        if is_native {
            return Err(Refusal::invalid(format!(
                "tasks of image host are processes of the node itself, which the routing mesh does \
                 not reach: publish port {0} with --publish mode=host,target={0}",
                port.target_port
            )));
        }
        if let Some(alone) = alone {
            return Err(Refusal::invalid(format!(
                "port {0} cannot be published through the routing mesh by a service on network {1}: \
                 use --publish mode=host,target={0}, or an overlay network",
                port.target_port, alone.target
            )));
        }
        match self
            .ingress_network()
            .is_some_and(|network| is_overlay(network))
        {
            true => Ok(()),
            false => Err(Refusal::precondition(
                "service needs ingress network, but no ingress network is present",
            )),
        }
    }
}
