//! Accessors for the parts of an object that are optional only because of protobuf.
//!
//! As in Go, a missing part reads as an empty one. Use the field itself if its absence has a meaning.

use std::sync::LazyLock;

use super::*;

macro_rules! accessors {
    ($($object:ty { $($field:ident: $part:ty),* })*) => {$(
        impl $object {$(
            #[doc = concat!("Returns `", stringify!($field), "`, or an empty value if it isn't set.")]
            pub fn $field(&self) -> &$part {
                static EMPTY: LazyLock<$part> = LazyLock::new(Default::default);
                match &self.$field {
                    Some(part) => part,
                    None => &EMPTY,
                }
            }
        )*}
    )*};
}

accessors! {
    Cluster { meta: Meta, spec: ClusterSpec, root_ca: RootCa }
    ClusterSpec { annotations: Annotations, ca_config: CaConfig, dispatcher: DispatcherConfig }
    ClusterSpec { encryption_config: EncryptionConfig, orchestration: OrchestrationConfig }
    ClusterSpec { raft: RaftConfig, task_defaults: TaskDefaults }
    RootCa { join_tokens: JoinTokens }
    Node { meta: Meta, spec: NodeSpec, status: NodeStatus, description: NodeDescription }
    Node { certificate: Certificate }
    NodeSpec { annotations: Annotations }
    NodeDescription { engine: EngineDescription, platform: Platform, resources: Resources }
    Certificate { status: IssuanceStatus }
    Secret { meta: Meta, spec: SecretSpec, history: VersionHistory }
    SecretSpec { annotations: Annotations }
    Config { meta: Meta, spec: ConfigSpec, history: VersionHistory }
    ConfigSpec { annotations: Annotations }
    Service { meta: Meta, spec: ServiceSpec, endpoint: Endpoint }
    ServiceSpec { annotations: Annotations, task: TaskSpec, endpoint: EndpointSpec }
    Task { meta: Meta, spec: TaskSpec, status: TaskStatus, endpoint: Endpoint }
    Task { annotations: Annotations, service_annotations: Annotations, contents: TaskVersions }
    TaskSpec { container: ContainerSpec, placement: Placement, resources: ResourceRequirements }
    TaskStatus { container: ContainerStatus }
    ResourceRequirements { limits: Resources, reservations: Resources }
    Network { meta: Meta, spec: NetworkSpec }
    NetworkSpec { annotations: Annotations }
    NetworkAttachment { network: Network }
    Meta { version: Version }
    User { meta: Meta }
    LimitedToken { meta: Meta }
    SecretSource { meta: Meta }
    Confinement { meta: Meta }
}
