//! `POST /waxseal/v1/nodes/{id}/renew` makes a node renew its certificate immediately, and `GET
//! /waxseal/v1/nodes/certificates` shows each node's progress.
//!
//! The request marks the node's record. The dispatcher sends the mark to the node, which then
//! requests a new certificate. This also works for stock Docker Engines.

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::OffsetDateTime;
use waxseal_api_types::certificates::{NodeCertificate, RenewalState};
use waxseal_cluster::{
    hostname, is_waxseal_node,
    objects::{
        Certificate, IssuanceState, IssuanceStatus, Node, NodeState, RequestCertificate,
        command::Op,
    },
    timestamp,
};

use crate::{
    health::status_message,
    http::{
        error::{ApiError, Code, Problem},
        extract::{Caller, Id},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::common::timestamp_text,
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .post(
            "/waxseal/v1/nodes/{id}/renew",
            Permission::Admin,
            doc("Renew a node's certificate").accepts(),
            renew,
        )
        .get(
            "/waxseal/v1/nodes/certificates",
            Permission::Admin,
            doc("List each node's newest certificate").lists::<NodeCertificate>(),
            list,
        )
}

async fn list(State(api): State<ApiState>) -> Result<Response, Problem> {
    let now = timestamp(api.node.now());
    let listed: Vec<_> = api
        .read(move |state| {
            let standing = |node: &Node| status_message(state, node, &now);
            let (nodes, ca_end) = (state.nodes(), state.node_ca_expiration());
            nodes
                .map(|node| newest(node, standing(node), ca_end))
                .collect::<Vec<_>>()
        })
        .await?;
    Ok(respond::ok(&listed)?)
}

fn newest(
    node: &Node,
    standing: Option<String>,
    ca_end: Option<OffsetDateTime>,
) -> NodeCertificate {
    let certificate = node.certificate();
    let not_after = certificate.not_after.map(|own| {
        let earlier = ca_end.map(timestamp).filter(|at| at.seconds < own.seconds);
        earlier.unwrap_or(own)
    });
    NodeCertificate {
        node_id: node.id.clone(),
        hostname: hostname(node).to_owned(),
        ready: node.status().state() == NodeState::Ready,
        state: match certificate.status().state() {
            IssuanceState::Unknown => RenewalState::None,
            IssuanceState::Renew | IssuanceState::Pending => RenewalState::Requested,
            IssuanceState::Issued => RenewalState::Issued,
            IssuanceState::Failed => RenewalState::Failed,
            IssuanceState::Rotate => RenewalState::Marked,
        },
        serial: hex::encode(&certificate.serial),
        not_after: timestamp_text(not_after.as_ref()),
        in_use: node
            .in_use
            .as_ref()
            .filter(|_| is_waxseal_node(node))
            .map(|in_use| in_use.serial == certificate.serial),
        error: certificate.status().err.clone(),
        standing,
    }
}

/// Requests a renewal. Returns 202, even if a renewal was already in progress.
async fn renew(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let node = api
        .find("node", &id, |state, id| state.find_node(id))
        .await?;
    match node.certificate().status().state() {
        IssuanceState::Renew | IssuanceState::Pending | IssuanceState::Rotate => {}
        IssuanceState::Issued | IssuanceState::Failed => {
            let op = Op::RequestCertificate(RequestCertificate {
                node_id: node.id.clone(),
                certificate: Some(Certificate {
                    status: Some(IssuanceStatus {
                        state: IssuanceState::Rotate.into(),
                        err: String::new(),
                    }),
                    ..Certificate::default()
                }),
            });
            api.propose(actor, op).await?;
        }
        IssuanceState::Unknown => {
            return Err(ApiError::rpc(
                Code::FailedPrecondition,
                format_args!("node {} does not have a certificate to renew yet", node.id),
            )
            .into());
        }
    }
    Ok(respond::empty(StatusCode::ACCEPTED))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::Request;
    use http_body_util::Full;
    use waxseal_cluster::objects::{Actor, StoreCertificate};

    use super::*;
    use crate::{
        Server,
        cluster::{NodeControl, Store},
        testing::FakeCluster,
    };

    async fn ask(cluster: &std::sync::Arc<FakeCluster>, id: &str) -> StatusCode {
        let request = Request::post(format!("/waxseal/v1/nodes/{id}/renew"))
            .body(Full::<Bytes>::default())
            .unwrap();
        let service = Server::new(std::sync::Arc::clone(cluster).into()).service(Some(0));
        service.respond(request).await.status()
    }

    async fn certify(cluster: &FakeCluster, id: &str) {
        let certificate = |state: IssuanceState| Certificate {
            csr: vec![1],
            serial: vec![1],
            certificate: vec![1],
            not_after: Some(waxseal_cluster::timestamp(cluster.now())),
            status: Some(IssuanceStatus {
                state: state.into(),
                err: String::new(),
            }),
            ..Certificate::default()
        };
        let requested = Op::RequestCertificate(RequestCertificate {
            node_id: id.to_owned(),
            certificate: Some(certificate(IssuanceState::Pending)),
        });
        cluster.propose(Actor::default(), requested).await.unwrap();
        let stored = Op::StoreCertificate(StoreCertificate {
            node_id: id.to_owned(),
            certificate: Some(certificate(IssuanceState::Issued)),
        });
        cluster.propose(Actor::default(), stored).await.unwrap();
    }

    #[tokio::test]
    async fn refuses_unknown_nodes_and_those_without_a_certificate() {
        let cluster = FakeCluster::manager().await;
        assert_eq!(ask(&cluster, "nobody").await, StatusCode::NOT_FOUND);
        let id = cluster.add_worker("w", true);
        assert_eq!(ask(&cluster, &id).await, StatusCode::BAD_REQUEST);
    }

    #[tokio::test]
    async fn marks_the_record_once() {
        let cluster = FakeCluster::manager().await;
        let id = cluster.add_worker("w", true);
        certify(&cluster, &id).await;
        for _ in 0..2 {
            assert_eq!(ask(&cluster, "w").await, StatusCode::ACCEPTED);
            let state = cluster.look(|state| {
                state
                    .node(&id)
                    .map(|node| node.certificate().status().state())
            });
            assert_eq!(state, Some(IssuanceState::Rotate));
        }
    }
}
