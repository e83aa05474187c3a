//! A manager's gRPC server, with its services and connection admission.

mod hello;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use futures::future::OptionFuture;
use tokio::{net::TcpListener, sync::watch, time::sleep};
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tower::service_fn;
use waxseal_ca::{ClientCertificates, ListenerTls, TlsOptions};
use waxseal_cluster::{
    objects::Node,
    trust::admission::{Admission, Call},
};
use waxseal_wire::{
    Acceptor, Connections, LEADER_SERVICES, LeaderRoute, Listening, Relay, limits,
    swarmkit::{
        ca_server::CaServer, raft_server::RaftServer as StockRaftServer,
        resource_allocator_server::ResourceAllocatorServer,
    },
    waxseal::{
        control_server::ControlServer, engines_server::EnginesServer, hello_server::HelloServer,
        raft_server::RaftServer, root_path_server::RootPathServer,
    },
};

use self::hello::HelloService;
use crate::{
    ca::{CaService, RootPathService},
    config::ManagerConfig,
    context::Core,
    dispatcher::engine_move,
    engines::{attachments::ResourceAllocator, service::Engines, stock_raft::StockRaft},
    error::StartError,
    forward::{relayed_caller::RelayedCallerVerifier, service::ControlService},
    leader::LeaderTasks,
    membership::service::RaftService,
    replica::trust::Trust,
};

/// Starts the server with all services, each restricted to its authorized callers. The first
/// listener is `listener`, and this host can always reach the last one.
pub(crate) fn serve(
    config: &ManagerConfig,
    leader_tasks: &LeaderTasks,
    route: watch::Receiver<LeaderRoute>,
    tasks: &TaskTracker,
    listener: TcpListener,
) -> Result<Vec<Listening>, StartError> {
    let LeaderTasks {
        core,
        replica,
        connections,
        slot,
        ..
    } = leader_tasks;
    let control = ControlService {
        core: Arc::clone(core),
        replica: replica.clone(),
        slot: slot.clone(),
        unlock_test: config.unlock_test.clone(),
    };
    let raft = RaftService::new(Arc::clone(core), replica.clone(), tasks.clone());
    let ca = CaServer::new(CaService(Arc::clone(core)))
        .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT);
    let hello = HelloServer::new(HelloService(Arc::clone(core)))
        .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT);
    let root_path = RootPathServer::new(RootPathService(Arc::clone(core), replica.clone()))
        .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT);
    let routes = Routes::new(ca)
        .add_service(hello)
        .add_service(root_path)
        .add_service(
            ControlServer::new(control).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT),
        )
        .add_service(
            ResourceAllocatorServer::new(ResourceAllocator(Arc::clone(core)))
                .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT),
        )
        .add_service(
            EnginesServer::new(Engines(Arc::clone(core)))
                .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT),
        )
        .add_service(
            StockRaftServer::new(StockRaft(Arc::clone(core)))
                .max_decoding_message_size(limits::JOIN_MESSAGE_LIMIT),
        )
        .add_service(RaftServer::new(raft).max_decoding_message_size(limits::SERVER_MESSAGE_LIMIT));
    let (slot, leader_core) = (slot.clone(), Arc::clone(core));
    let leader_only = service_fn(move |request| {
        let delay = engine_move::delay_for_stock_manager(&leader_core, &request);
        let slot = slot.clone();
        async move {
            OptionFuture::from(delay.map(sleep)).await;
            slot.serve(request).await
        }
    });
    let mut router = routes.into_axum_router();
    for service in LEADER_SERVICES {
        router = router.route_service(&format!("/{service}/{{*rest}}"), leader_only.clone());
    }
    let options = TlsOptions {
        allow_tls12: config.allow_tls12,
        client_certificates: ClientCertificates::Optional,
    };
    let tls = ListenerTls::for_nodes(&config.tls, options)?;
    if config.allow_tls12 {
        tracing::warn!(address = %config.listen, "TLS 1.2 is accepted on this port");
    }
    let acceptor = Acceptor {
        routes: router.into(),
        tls,
        clock: Arc::clone(&config.clock),
        connections: connections.clone(),
        relay: Relay {
            route,
            verifier: Arc::new(RelayedCallerVerifier {
                core: Arc::clone(core),
                tls: Arc::clone(&config.tls),
            }),
        },
    };
    let serve_all = || {
        let mut all = vec![acceptor.clone().serve(listener)?];
        let address = config.listen.ip();
        if !address.is_unspecified() && !address.is_loopback() {
            // This node's agent must not lose its session when that address's interface is down.
            all.push(acceptor.serve(waxseal_wire::listen((Ipv4Addr::LOCALHOST, 0).into())?)?);
        }
        Ok(all)
    };
    serve_all().map_err(|source| StartError::Listen {
        address: config.listen,
        source,
    })
}

/// Creates the connection tracker. It rejects removed nodes even if their certificates are still
/// valid, and it reserves capacity for known node addresses when other callers flood the port.
pub(crate) fn member_connections(core: &Arc<Core>, trust: Arc<Trust>) -> Connections {
    let known = core.read(|state| {
        let address = |node: &Node| node.status().addr.parse::<IpAddr>().ok();
        let known = state.nodes().map(|node| (node.id.clone(), address(node)));
        known.collect::<Vec<_>>()
    });
    let asked = Arc::clone(core);
    let connections = Connections::admitting(Arc::new(move |identity| {
        // A new node's record may not have replicated to this manager yet. The leader authorizes
        // the node's requests, and removing the node later closes its connections.
        let may_be_new = !asked.leader_client.leads();
        asked.read(|state| trust.admit(state, identity, Call::Connect, may_be_new))
            == Admission::Accept
    }));
    for (node_id, address) in known {
        if let Some(address) = address {
            connections.expect(&node_id, address);
        }
    }
    connections
}
