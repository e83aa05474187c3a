//! The parts of Docker's objects that clients read. Decoding skips everything else.
//!
//! The console reads services, tasks, and secrets only as summaries, so a field that isn't here
//! can't reach a page. Don't add environment variables, command lines, or log options, which can
//! contain credentials.

use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::{
    ConfigReference, Labels, LocalNodeState, SecretReference, Service, ServiceMode, Task, TlsInfo,
    UpdateConfig, Version, null_as_empty,
};
use crate::{Concealed, DateTime};

/// A task without its spec.
pub type TaskSummary = Task<IgnoredAny>;
/// A service with only the parts of its spec that are safe to display.
pub type ServiceSummary = Service<ServiceSpecSummary>;

/// Like `objects`, for structs that are never sent.
macro_rules! summaries {
    ($(
        $(#[$meta:meta])*
        struct $name:ident { $($(#[$field_meta:meta])* $field:ident: $kind:ty,)* }
    )*) => {$(
        $(#[$meta])*
        #[derive(Debug, Default, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name { $($(#[$field_meta])* pub $field: $kind,)* }
    )*};
}

summaries! {
    struct ServiceSpecSummary {
        name: String,
        #[serde(deserialize_with = "null_as_empty")]
        labels: Labels,
        mode: ServiceMode,
        task_template: TaskSpecSummary,
        update_config: Option<UpdateConfig>,
    }

    struct TaskSpecSummary {
        container_spec: ContainerSpecSummary,
    }

    struct ContainerSpecSummary {
        image: String,
        #[serde(rename = "TTY")]
        tty: bool,
        secrets: Vec<SecretReference>,
        configs: Vec<ConfigReference>,
    }

    /// A secret or config, without its data.
    struct PayloadSummary {
        #[serde(rename = "ID")]
        id: String,
        created_at: DateTime,
        updated_at: DateTime,
        spec: PayloadSpecSummary,
    }

    struct PayloadSpecSummary {
        name: String,
        #[serde(deserialize_with = "null_as_empty")]
        labels: Labels,
    }

    /// The response of `GET /info`.
    struct InfoSummary {
        swarm: SwarmInfo,
    }

    /// The local node's swarm state.
    struct SwarmInfo {
        #[serde(rename = "NodeID")]
        node_id: String,
        local_node_state: LocalNodeState,
        control_available: bool,
    }

    /// The response of `GET /swarm`.
    struct SwarmSummary {
        #[serde(rename = "ID")]
        id: String,
        version: Version,
        created_at: DateTime,
        /// The complete spec, because an update sends all of it back.
        spec: Value,
        #[serde(rename = "TLSInfo")]
        tls_info: TlsInfo,
        root_rotation_in_progress: bool,
        join_tokens: JoinTokens,
    }

    struct JoinTokens {
        worker: Concealed,
        manager: Concealed,
    }
}

/// The response of `GET /swarm/unlockkey`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UnlockKeyResponse {
    /// Empty if autolock is off.
    pub unlock_key: Concealed,
    /// True if the manager has no quorum, so that the others may have changed the key.
    #[serde(default)]
    pub may_be_outdated: bool,
}
