//! gRPC between nodes and managers, for both swarmkit's services and Waxseal's own. This crate has
//! the messages, conversions, client connections, and the server's listener.

/// swarmkit's services and messages. They use the same object types as the cluster state.
#[expect(missing_docs, reason = "the fields are documented in proto/")]
#[allow(clippy::all, unreachable_pub, reason = "generated code")]
pub mod swarmkit {
    pub use crate::grpc::updates::UpdateTaskStatusRequest;

    include!("../generated/docker.swarmkit.v1.rs");
}

/// Waxseal's own services and messages.
pub mod waxseal {
    pub use v1::*;
    pub use waxseal_cluster::objects::HeldIdentity;

    #[expect(missing_docs, reason = "the fields are documented in proto/")]
    #[allow(clippy::all, unreachable_pub, reason = "generated code")]
    mod v1 {
        include!("../generated/waxseal.v1.rs");
    }
}

/// The path under which the generated code expects swarmkit's messages.
mod docker {
    pub(crate) mod swarmkit {
        pub(crate) use crate::swarmkit as v1;
    }
}

mod accept;
pub mod assignments;
mod dial;
#[doc(hidden)]
pub mod fuzz;
mod gossip;
mod grpc;
pub mod limits;
pub mod logs;
mod peer;
mod text;
mod tls;
mod writes;

pub use accept::{
    Acceptor, Admit, CallerVerifier, Connections, LEADER_SERVICES, LeaderRoute, Listening, Relay,
    RelayClaim, RemoteLeader, Retain, listen,
};
pub use dial::{Credentials, DialError, ManagerChannel, Unreachable};
pub use gossip::{GOSSIP_PORT, MAX_INTRODUCTIONS, connect_engine, introduce};
pub use grpc::dispatcher::DispatcherService;
pub use grpc::features::{
    FEATURE_LEVEL, FEATURE_MANAGER, FEATURES, announce_features, announce_time, announced_features,
    announced_time,
};
pub use grpc::status::{
    Reason, engine_text, issuance_status, obstacle_in, problem_text, refusal_status, rejoin_status,
    unknown_node_status, with_advice,
};
pub use grpc::versions::OldManager;
pub use peer::Peer;
pub use text::{PEER_TEXT_LIMIT, clean_name, clean_text, peer_text};
pub use tls::sealing::Sealing;
