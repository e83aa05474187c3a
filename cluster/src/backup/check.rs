//! Summarizes a state and checks it for consistency.

use std::collections::BTreeSet;

use time::OffsetDateTime;
use waxseal_ca::{RootAuthorityError, TrustBundle};

use crate::{
    SigningCa, State, hostname, is_final,
    objects::{Cluster, NodeRole, references},
    service_name,
};

/// Maximum number of problems to list.
const MAX_PROBLEMS: usize = 50;

/// A summary of a backup's contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The names of the managers.
    pub managers: Vec<String>,
    /// The names of the workers.
    pub workers: Vec<String>,
    /// The number of objects of each kind.
    pub counts: Vec<(&'static str, usize)>,
    /// Whether managers lock when they restart.
    pub autolock: bool,
    /// True if the backup contains the key that the cluster signs certificates with.
    pub has_root_key: bool,
    /// The earliest expiration in the CA's chain, unless it has passed.
    pub root_expires_at: Option<OffsetDateTime>,
    /// The inconsistencies that were found.
    pub problems: Vec<String>,
}

/// Summarizes a state and checks it for consistency.
pub fn inspect(state: &State, now: OffsetDateTime) -> Contents {
    let names = |role: NodeRole| {
        let nodes = state.nodes().filter(|node| node.role() == role);
        nodes.map(|node| hostname(node).to_owned()).collect()
    };
    let cluster = state.cluster();
    let root = cluster.and_then(|cluster| cluster.root_ca.as_ref());
    let trust = root.and_then(|root| TrustBundle::from_pem_or_expired(&root.ca_cert, now).ok());
    let mut problems = dangling_references(state);
    match cluster {
        None => problems.push("the backup does not contain a cluster".to_owned()),
        // An expired CA doesn't prevent a restore, which replaces it.
        Some(cluster) => {
            let valid_at = state.node_ca_expiration().map_or(now, |end| end.min(now));
            problems.extend(key_problems(cluster, valid_at));
        }
    }
    let more = problems.len().saturating_sub(MAX_PROBLEMS);
    problems.truncate(MAX_PROBLEMS);
    if more > 0 {
        problems.push(format!("and {more} more"));
    }
    Contents {
        managers: names(NodeRole::Manager),
        workers: names(NodeRole::Worker),
        counts: vec![
            ("services", state.services().count()),
            ("tasks", state.tasks().count()),
            ("secrets", state.secrets().count()),
            ("configs", state.configs().count()),
            ("networks", state.networks().count()),
        ],
        autolock: cluster.is_some_and(|cluster| has_autolock(cluster)),
        has_root_key: root.is_some_and(|root| !root.ca_key.is_empty()),
        root_expires_at: trust
            .and(state.node_ca_expiration())
            .filter(|end| now <= *end),
        problems,
    }
}

/// Returns true if the autolock setting is on. The unlock key's record doesn't show this, because
/// it remains after autolock is turned off.
pub fn has_autolock(cluster: &Cluster) -> bool {
    cluster.spec().encryption_config().auto_lock_managers
}

/// Finds references to objects that don't exist.
fn dangling_references(state: &State) -> Vec<String> {
    let mut problems = Vec::new();
    let mut missing = |user: &str, kind: &str, name: &str| {
        problems.push(format!("{user} uses {kind} {name}, which does not exist"));
    };
    for service in state.services() {
        let user = format!("service {}", service_name(service));
        let used = references::payloads_of(service.spec().task());
        for object in used.collect::<BTreeSet<_>>() {
            if state.payload(object).is_none() {
                missing(&user, object.kind.as_str(), object.id);
            }
        }
    }
    // A task may refer to a missing service, because it is still stopping after `service rm`.
    for task in state.tasks().filter(|task| !is_final(task)) {
        let user = format!("task {}", task.id);
        if !task.node_id.is_empty() && state.node(&task.node_id).is_none() {
            missing(&user, "node", &task.node_id);
        }
    }
    problems
}

/// Finds keys that don't match their certificates.
fn key_problems(cluster: &Cluster, now: OffsetDateTime) -> Vec<String> {
    let Some(root) = &cluster.root_ca else {
        return vec!["the backup does not contain a root certificate".to_owned()];
    };
    let mut problems = Vec::new();
    let mut check = |what: &str, checked: Result<(), RootAuthorityError>| {
        if let Err(error) = checked {
            problems.push(format!("{what}: {error}"));
        }
    };
    let current = SigningCa::current(cluster);
    if current.key.is_some() {
        let checked = current.load(now);
        check(
            "the root certificate and the signing key",
            checked.map(drop),
        );
    } else {
        let checked = TrustBundle::from_pem(&root.ca_cert, now);
        check(
            "the root certificate",
            checked.map(drop).map_err(Into::into),
        );
    }
    if let Some(next) = SigningCa::next(cluster).filter(|next| next.key.is_some()) {
        check(
            "the next root certificate and its key",
            next.load(now).map(drop),
        );
    }
    problems
}

#[cfg(test)]
mod tests {
    use waxseal_ca::{Clock, SystemClock};

    use super::*;
    use crate::{
        objects::{RemoveService, RootCa, UpdateCluster, command::Op},
        testing::{bootstrapped, run, with_running_service},
    };

    #[test]
    fn what_does_not_fit_together_is_named() {
        // The test cluster doesn't have a real root certificate.
        let problems = inspect(&bootstrapped(), OffsetDateTime::UNIX_EPOCH).problems;
        assert!(
            problems[0].starts_with("the root certificate"),
            "{problems:?}"
        );
        let mut state = with_running_service();
        state.remove_secret_object("s1");
        let found = inspect(&state, OffsetDateTime::UNIX_EPOCH);
        let is_told = |text: &String| text.contains("uses secret s1, which does not exist");
        assert!(found.problems.iter().any(is_told), "{found:?}");
    }

    #[test]
    fn a_task_may_outlive_its_service() {
        let mut state = with_running_service();
        let service_id = state.services().next().unwrap().id.clone();
        run(
            &mut state,
            Op::RemoveService(RemoveService {
                service_id,
                ..Default::default()
            }),
        )
        .unwrap();
        assert!(state.tasks().any(|task| !is_final(task)));
        let problems = inspect(&state, OffsetDateTime::UNIX_EPOCH).problems;
        assert!(!problems.iter().any(|text| text.starts_with("task ")));
    }

    #[test]
    fn keys_fit_their_certificates() {
        let now = SystemClock.now();
        let authority = || waxseal_ca::RootAuthority::generate(now).unwrap();
        let (own, other) = (authority(), authority());
        for (key, fits) in [(own.key_pem(), true), (other.key_pem(), false)] {
            let mut state = bootstrapped();
            let mut cluster = Cluster::clone(state.cluster().unwrap());
            cluster.root_ca = Some(RootCa {
                ca_cert: own.cert_pem().into(),
                ca_key: key.as_bytes().to_vec(),
                ..RootCa::default()
            });
            let update = UpdateCluster {
                cluster: Some(cluster),
                expected_version: 0,
            };
            run(&mut state, Op::UpdateCluster(Box::new(update))).unwrap();
            assert_eq!(inspect(&state, now).problems.is_empty(), fits);
        }
    }
}
