//! The permissions that routes require, and the roles that have them.

use waxseal_cluster::{access::role_name, objects::Role};

/// What a client needs in order to call a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Only administrators. A change that the route commits is audited when it is applied.
    Admin,
    /// Only administrators, and the request itself is audited under this action. Use it for a route
    /// that reveals a credential, or that changes something without a command.
    Audited(&'static str),
    /// Version negotiation, and the description of the API.
    Connect,
    ReadInfo,
    /// Reading the cluster object. Only administrators get its fields, which include the join
    /// tokens, so only their requests are audited. Ansible calls it to detect a manager.
    ReadSwarm,
    ReadNodes,
    ReadServices,
    ReadTasks,
    ReadNetworks,
    /// Reading secrets and configs. A secret's data is never returned.
    ReadPayloads,
    /// Reading the versions of a secret or config.
    ReadVersions,
    /// Reading the grants of confined stacks.
    ReadStacks,
    /// Reading the trust bundle for services, and which certificates their tasks have.
    ReadIdentities,
    /// Reading the findings about nodes, and about the objects in the client's scope.
    ReadFindings,
    ReadEvents,
    ReadLogs,
    ReadAudit,
    ListContainers,
    InspectContainers,
    ReadContainerStats,
    /// Looking up an image in its registry.
    LookUpImages,
    /// Changing services, secrets, configs, and networks.
    Deploy,
}

impl Permission {
    /// The permission for leaving the cluster.
    pub(crate) const LEAVE: Permission = Permission::Audited("node.leave");

    /// Returns the roles other than `admin` that have this permission.
    fn roles(self) -> &'static [Role] {
        use Role::{Auditor, Deployer, Discovery, Viewer};
        match self {
            Permission::Admin | Permission::Audited(_) => &[],
            Permission::Connect => &[Deployer, Viewer, Discovery, Auditor],
            Permission::ReadInfo
            | Permission::ReadNodes
            | Permission::ReadServices
            | Permission::ReadTasks
            | Permission::ReadNetworks
            | Permission::ReadEvents => &[Deployer, Viewer, Discovery],
            Permission::ReadSwarm
            | Permission::ReadPayloads
            | Permission::ReadVersions
            | Permission::ReadStacks
            | Permission::ReadIdentities
            | Permission::ReadFindings
            | Permission::ReadLogs => &[Deployer, Viewer],
            Permission::ReadAudit => &[Auditor],
            Permission::ListContainers
            | Permission::InspectContainers
            | Permission::ReadContainerStats => &[Discovery],
            Permission::LookUpImages | Permission::Deploy => &[Deployer],
        }
    }

    /// Returns the action under which this role's requests are audited, if they are.
    pub(crate) fn audited_action(self, role: Role) -> Option<&'static str> {
        match self {
            Permission::Audited(action) => Some(action),
            Permission::ReadSwarm if role == Role::Admin => Some("swarm.tokens.read"),
            Permission::ReadLogs => Some("logs.read"),
            _ => None,
        }
    }

    pub(crate) fn is_held_by(self, role: Role) -> bool {
        role == Role::Admin || self.roles().contains(&role)
    }

    /// Returns the names of the roles that have this permission.
    pub(crate) fn role_names(self) -> Vec<&'static str> {
        let roles = self.roles().iter().chain(&[Role::Admin]);
        roles.map(|role| role_name(*role)).collect()
    }

    /// Returns true if the host's engine may serve this role. Deployers and viewers see only the
    /// cluster, so they can't read or change the engine's local networks and events. The engine
    /// doesn't look up their images either, because it would connect to any address.
    pub(crate) fn reaches_engine(self, role: Role) -> bool {
        matches!(role, Role::Admin | Role::Discovery) || self == Permission::Connect
    }
}
