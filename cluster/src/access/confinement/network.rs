//! The rules for creating a confined stack's networks, and for joining networks.

use super::{Check, GrantKind, Rules, grants::quoted};
use crate::{
    access::visibility::belongs_to,
    objects::{
        Confinement, Driver, IpamConfig, IpamOptions, NetworkAttachmentConfig, NetworkSpec,
        names::network_name,
        networks::{OVERLAY, PREDEFINED},
    },
};

/// The predefined network that connects a container to nothing.
const NONE: &str = "none";
/// The predefined network that the engine uses for a container without networks.
const BRIDGE: &str = "bridge";
const FIELD: &str = "TaskTemplate.Networks";

impl<'a> Rules<'a> {
    /// Returns the name of a network in a spec, or `None` if the network doesn't exist.
    fn network_name(self, target: &'a str) -> Option<&'a str> {
        if PREDEFINED.contains(&target) {
            return Some(target);
        }
        self.state.networks.get(target).map(|it| network_name(it))
    }

    /// Returns true if containers outside the stack can be on this network.
    pub(super) fn is_shared(self, stack: &Confinement, target: &'a str) -> bool {
        self.network_name(target).is_some_and(|name| {
            name != NONE && (!belongs_to(name, &stack.stack) || stack.has(GrantKind::Share, name))
        })
    }
}

impl Check<'_> {
    /// Checks a network of any service or standalone container, whether it is confined or not.
    pub(super) fn attachment(&mut self, attachment: &NetworkAttachmentConfig) {
        let NetworkAttachmentConfig {
            target,
            addresses,
            driver_attachment_opts,
            // Overridden on shared networks.
            aliases: _,
        } = attachment;
        let Some(name) = self.rules.network_name(target) else {
            return;
        };
        let is_own = self
            .stack
            .is_some_and(|stack| belongs_to(name, &stack.stack));
        if let Some(owner) = self.rules.owner(name)
            && !is_own
            && !owner.has(GrantKind::Share, name)
        {
            let problem = format!("{FIELD}: {} isn't shared by its stack", quoted(name));
            self.suggest(owner, (GrantKind::Share, name), problem);
        }
        let Some(stack) = self.stack else { return };
        if !is_own && name != NONE {
            self.require(stack, GrantKind::Network, FIELD, name);
        }
        if !addresses.is_empty() || !driver_attachment_opts.is_empty() {
            self.forbid(format!(
                "{FIELD}[{}].DriverOpts: attachment options and fixed addresses aren't allowed",
                quoted(name)
            ));
        }
    }

    pub(super) fn default_bridge(&mut self, stack: &Confinement) {
        if !stack.has(GrantKind::Network, BRIDGE) {
            let problem = format!(
                "{FIELD}: without a network, tasks join the engine's shared bridge (use one of the \
                 stack's networks, or `none`)"
            );
            self.suggest(stack, (GrantKind::Network, BRIDGE), problem);
        }
    }

    pub(super) fn network(&mut self, spec: &NetworkSpec) {
        let NetworkSpec {
            annotations,
            driver_config,
            ipam,
            ingress,
            config_from,
            // Rejected in every stack.
            ipv6_enabled: _,
            // A standalone container can join only if the stack shares the network.
            attachable: _,
            internal: _,
        } = spec;
        self.annotations(annotations.as_ref());
        let Some(stack) = self.stack else { return };
        if let Some(annotations) = annotations {
            self.reserved_labels("Labels", &annotations.labels);
        }
        if let Some(Driver { name, options }) = driver_config {
            if !["", OVERLAY].contains(&name.as_str()) {
                self.forbid(
                    "Driver: a confined stack can own only overlay networks (create the network \
                     outside the stack, and grant it with --network)",
                );
            }
            for option in options.keys().filter(|option| *option != "encrypted") {
                self.require(stack, GrantKind::NetworkOpt, "Options", option);
            }
        }
        if *ingress {
            self.forbid("Ingress: the ingress network serves all stacks");
        }
        if !config_from.is_empty() {
            self.forbid("ConfigFrom: it copies settings that the managers can't check");
        }
        if let Some(ipam) = ipam {
            self.ipam(stack, ipam);
        }
    }

    fn ipam(&mut self, stack: &Confinement, IpamOptions { driver, configs }: &IpamOptions) {
        if let Some(Driver { name, options }) = driver
            && !(["", "default"].contains(&name.as_str()) && options.is_empty())
        {
            self.forbid("IPAM.Driver: only the default driver without options is allowed");
        }
        for config in configs {
            let IpamConfig {
                subnet,
                // These select addresses within the subnet.
                range: _,
                gateway: _,
                reserved: _,
                family: _,
            } = config;
            if !subnet.is_empty() {
                self.require(stack, GrantKind::Subnet, "IPAM.Config.Subnet", subnet);
            }
        }
        if configs.iter().filter(|ipam| ipam.subnet.is_empty()).count() > 1 {
            self.forbid("IPAM.Config: a network can have only one automatic subnet");
        }
    }
}
