//! `/waxseal/v1/managers`: this manager's view of the Raft group.
//!
//! Addresses and voters come from this manager's own log, so the route works without a leader,
//! which is when it is needed most. Errors are problem documents (RFC 9457).

use std::collections::BTreeMap;

use axum::{extract::State, response::Response};
use http::StatusCode;
use waxseal_api_types::{
    Warning,
    docker::Reachability,
    managers::{Manager, Managers, PeerRequest, Quorum},
};
use waxseal_cluster::{hostname, objects::ManagerStatus};

use crate::{
    cluster::{ClusterError, ManagerGroup},
    docker::swarm::normalize_remote_addr,
    http::{
        error::Problem,
        extract::{Json, Params},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::enums::SharedEnum,
};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/managers",
            Permission::Admin,
            doc("List the managers and show the leader and quorum")
                .query(&["probe"])
                .returns::<Managers>(),
            list,
        )
        .post(
            "/waxseal/v1/managers/peer",
            Permission::Audited("manager.contact"),
            doc("Give this manager the address of another manager").accepts(),
            peer,
        )
}

pub(super) fn quorum(group: &ManagerGroup) -> Quorum {
    Quorum::of(group.members.iter().filter(|member| member.voter).count())
}

/// Each manager's hostname and status by node ID, as recorded in the state by the leader.
type RecordedManagers = BTreeMap<String, (String, Option<ManagerStatus>)>;

/// The leader takes a few seconds to notice that a manager is gone. With `probe`, a manager is
/// reachable only if it also accepts a connection now.
async fn list(State(api): State<ApiState>, params: Params) -> Result<Response, Problem> {
    let must_probe = params.flag("probe")?;
    let Some(group) = api.node.managers() else {
        // This node isn't running a manager, so return the same error as other routes.
        api.read(|_| ()).await?;
        return Err(ClusterError::Preparing.into());
    };
    let (mut known, mut probes) = (RecordedManagers::new(), None);
    let mut read = |state: &waxseal_cluster::State| known = recorded_managers(state);
    let is_outdated = group.leader.is_none() || api.read(&mut read).await.is_err();
    if is_outdated {
        // The local state still has the hostnames, but its reachability is outdated.
        probes = api.node.probe_managers().await;
        api.store.with_applied_state(0, &mut read);
        known.values_mut().for_each(|(_, status)| *status = None);
    } else if must_probe {
        probes = api.node.probe_managers().await;
    }
    let own_id = api.node.local().node_id;
    let quorum = quorum(&group);
    let managers = group
        .members
        .into_iter()
        .map(|member| {
            let is_leader = group.leader.as_ref() == Some(&member.node_id);
            let (name, status) = known.get(&member.node_id).cloned().unwrap_or_default();
            let is_self = member.node_id == own_id;
            Manager {
                hostname: name,
                raft_id: format!("{:016x}", member.raft_id),
                voter: member.voter,
                leader: is_leader,
                reachability: match &probes {
                    Some(failed) if failed.contains_key(&member.node_id) => {
                        Reachability::Unreachable
                    }
                    Some(_) if is_outdated => Reachability::Reachable,
                    _ if is_leader || is_self => Reachability::Reachable,
                    _ => status.map_or(Reachability::Unknown, |status| {
                        status.reachability().to_json()
                    }),
                },
                unwritable: !member.writable,
                addr: member.addr,
                node_id: member.node_id,
                is_self,
            }
        })
        .collect();
    let warnings = Vec::from_iter(group.problems.iter().filter_map(crate::health::warning));
    Ok(respond::ok(&Managers {
        leader: group.leader,
        quorum,
        lag: group.lag,
        managers,
        warnings: Warning::messages(&warnings),
        warning_details: warnings,
    })?)
}

fn recorded_managers(state: &waxseal_cluster::State) -> RecordedManagers {
    state
        .nodes()
        .filter(|node| node.ever_manager || node.manager_status.is_some())
        .map(|node| {
            let seen = (hostname(node).to_owned(), node.manager_status.clone());
            (node.id.clone(), seen)
        })
        .collect()
}

/// Adds another manager's address, for when the known addresses no longer work. Returns 202, after
/// which this manager starts connecting to the address.
async fn peer(
    State(api): State<ApiState>,
    Json(body): Json<PeerRequest>,
) -> Result<Response, Problem> {
    let addr = normalize_remote_addr(&body.addr)?;
    api.node.contact_manager(addr).await?;
    Ok(respond::empty(StatusCode::ACCEPTED))
}
