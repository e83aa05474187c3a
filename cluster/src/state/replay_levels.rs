//! The feature levels of the releases before 0.5.0.
//!
//! A cluster can have a snapshot from one of these levels, and the log entries that follow it. So
//! every check that applying a command can reach is part of the stored format, and must never
//! change. Code that plans or proposes changes doesn't check for these levels.

/// Minimum level for certificate records and limited join tokens.
pub(crate) const RECORDS_LEVEL: u32 = 3;

/// Minimum level for root rotation.
pub(crate) const ROTATION_LEVEL: u32 = 3;

/// Minimum level for jobs and for recording when tasks started running.
pub(crate) const SERVICES_LEVEL: u32 = 4;

/// Minimum level for templated secrets and configs. Waxseal nodes at this level expand them, as
/// well as templates in service fields.
pub(crate) const TEMPLATES_LEVEL: u32 = 4;

/// Minimum level for reserving generic resources and recording their assignment to tasks.
pub(crate) const GENERIC_LEVEL: u32 = 5;

/// Minimum level for allocating networks, virtual IPs, and published ports.
pub(crate) const NETWORKS_LEVEL: u32 = 7;

/// Minimum level at which Waxseal nodes with a Docker Engine get overlay network addresses.
pub(crate) const ENGINES_LEVEL: u32 = 8;

/// Minimum level for changing the data of secrets and configs.
pub(crate) const VERSIONS_LEVEL: u32 = 9;

/// Minimum level for recording when specs changed.
pub(crate) const SPEC_CHANGES_LEVEL: u32 = 9;

/// Minimum level for recording how managers are unlocked unattended.
pub(crate) const UNLOCK_LEVEL: u32 = 9;

/// Minimum level at which a container's network attachment can replace an earlier attachment, use a
/// node-local network, or have a fixed address outside the network's IP range.
pub(crate) const ATTACHMENTS_LEVEL: u32 = 10;

/// Minimum level for retiring all network keys with one command.
pub(crate) const RETIRED_KEYS_LEVEL: u32 = 10;

/// Minimum level for recording when each secret or config version was current, which version
/// changes reached each task, and which file `docker stack deploy` last supplied.
pub(crate) const VERSION_HISTORY_LEVEL: u32 = 10;

/// Minimum level for recording the time of the last backup.
pub(crate) const LAST_BACKUP_LEVEL: u32 = 10;

/// Minimum level at which a new unlock key invalidates peer unlock enrollments, and managers report
/// which unlock key they have and that they are still running.
pub(crate) const UNLOCK_ROTATION_LEVEL: u32 = 10;

/// Minimum level for users, confined stacks, use policies, and the audit log.
pub(crate) const ACCESS_LEVEL: u32 = 11;

/// Minimum level for service identities.
pub(crate) const IDENTITY_LEVEL: u32 = 12;

/// Minimum level for generated secrets, sources, sealed files, and imports.
pub(crate) const SOURCES_LEVEL: u32 = 13;

/// Minimum level for the signed trust history.
pub(crate) const TRUST_LEVEL: u32 = 14;

/// Minimum level for safe rollouts, store revisions, and protection of all generated versions.
pub(crate) const SAFE_SECRETS_LEVEL: u32 = 15;

/// Minimum level at which an adopted engine's node keeps all of its settings.
pub(crate) const FULL_ADOPTION_LEVEL: u32 = 15;

/// Minimum level for requesting a subnet by its size alone, as in `0.0.0.0/26`.
pub(crate) const SUBNET_SIZE_LEVEL: u32 = 15;

/// Minimum level for storing what clients asked for apart from what confinement overrides, and for
/// keeping restrictions when a stack is released.
pub(crate) const REQUESTS_LEVEL: u32 = 15;

/// Minimum level for recording recoveries, for settings in audit records, and for limiting a
/// stack's delivery records.
pub(crate) const AUDIT_DETAILS_LEVEL: u32 = 15;

/// Minimum level for secrets in environment variables.
pub(crate) const VARIABLES_LEVEL: u32 = 16;

/// Minimum level for everything that Waxseal 0.4.0 adds to the state or changes in `apply`.
pub(crate) const RELEASE_0_4_LEVEL: u32 = 17;
