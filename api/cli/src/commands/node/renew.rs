//! `waxseal node renew`: requests a renewal from each node and waits for the certificates.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use serde::Serialize;
use tokio::time::Instant;
use waxseal_api_types::certificates::{NodeCertificate, RenewalState};
use waxseal_client::Client;

use super::read;
use crate::{
    failure::Failure,
    output::{self, Format, shown},
    wait::{Wait, WaitFlags},
};

/// Maximum number of concurrent renewals, far fewer than a manager can sign per second.
const MAX_CONCURRENT: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time that one check spends on new requests, so that it ends within its own timeout.
const MAX_SENDING_TIME: Duration = Duration::from_secs(1);

/// Arguments of `waxseal node renew`.
#[derive(Debug, clap::Args)]
// Unlike other commands, this one has always accepted --timeout together with --detach.
#[command(mut_arg("timeout", |arg| {
    arg.help("Maximum time to wait for each node")
        .default_value("1m")
        .conflicts_with(clap::builder::Resettable::<clap::Id>::Reset)
}))]
pub(crate) struct Args {
    /// Renew the certificates of all nodes, a few at a time
    #[arg(long, conflicts_with = "nodes")]
    all: bool,
    #[command(flatten)]
    wait: WaitFlags,
    #[arg(long, value_enum, default_value_t, help = "Output format")]
    format: Format,
    /// Node names, IDs, or ID prefixes, or self for this node
    #[arg(required_unless_present = "all", value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Outcome {
    node_id: String,
    hostname: String,
    renewed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_after: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

impl Outcome {
    fn renewed(node: &NodeCertificate) -> Outcome {
        Outcome {
            not_after: Some(node.not_after.to_string()),
            ..Outcome::with_reason(node, None)
        }
    }

    fn with_reason(node: &NodeCertificate, reason: Option<String>) -> Outcome {
        Outcome {
            node_id: node.node_id.clone(),
            hostname: node.hostname.clone(),
            renewed: reason.is_none(),
            not_after: None,
            reason,
        }
    }

    fn line(&self) -> String {
        let name = match self.hostname.as_str() {
            "" => shown(&self.node_id),
            hostname => format!("{} ({})", shown(&self.node_id), shown(hostname)),
        };
        match (&self.reason, &self.not_after) {
            (Some(reason), _) => format!("{name}: not renewed: {}", shown(reason)),
            (None, Some(until)) => format!("{name}: renewed, valid until {}", shown(until)),
            (None, None) => format!("{name}: renewal requested"),
        }
    }
}

pub(super) async fn run(client: &Client, args: Args) -> Result<(), Failure> {
    let known = certificates(client).await?;
    let wanted: Vec<NodeCertificate> = if args.all {
        known.into_values().collect()
    } else {
        let mut wanted = Vec::with_capacity(args.nodes.len());
        for node in &args.nodes {
            let id = read(client, node).await?.id;
            wanted.extend(known.get(&id).cloned());
        }
        wanted
    };
    let shows = args.format == Format::Table;
    let mut outcomes = Vec::with_capacity(wanted.len());
    let mut told = |outcome: Outcome| {
        if shows {
            output::line(outcome.line())?;
        }
        outcomes.push(outcome);
        Ok::<_, Failure>(())
    };
    let mut queued = VecDeque::from(wanted);
    let mut under_way: BTreeMap<String, (NodeCertificate, Instant)> = BTreeMap::new();
    let timeout = args.wait.timeout.unwrap_or(Duration::MAX);
    let wait = Wait::new(
        "the new certificates",
        args.wait.timeout.filter(|_| !args.wait.detach),
    )
    .hint("requested renewals continue; run `waxseal cert ls` to see the new certificates")
    .every(POLL_INTERVAL);
    wait.until(async |wait| {
        // 1. Collect the nodes that have renewed or can't renew right now.
        if !under_way.is_empty() {
            let now = certificates(client).await?;
            for (id, (before, since)) in std::mem::take(&mut under_way) {
                let is_over = wait.is_late() || since.elapsed() >= timeout;
                match outcome_of(&before, now.get(&id), is_over) {
                    Some(outcome) => told(outcome)?,
                    None => drop(under_way.insert(id, (before, since))),
                }
            }
        }
        // 2. Start renewals, up to the concurrency limit.
        let began = Instant::now();
        while under_way.len() < MAX_CONCURRENT
            && began.elapsed() < MAX_SENDING_TIME
            && let Some(node) = queued.pop_front()
        {
            match client
                .renew_node(&node.node_id)
                .await
                .map_err(Failure::from)
            {
                Err(failure) if failure.is_transient && !args.wait.detach && !wait.is_late() => {
                    queued.push_front(node);
                    return Err(failure);
                }
                Err(failure) => told(Outcome::with_reason(&node, Some(failure.message)))?,
                Ok(()) if args.wait.detach => told(Outcome::with_reason(&node, None))?,
                Ok(()) => {
                    under_way.insert(node.node_id.clone(), (node, Instant::now()));
                    wait.extend(timeout);
                }
            }
        }
        Ok((under_way.is_empty() && queued.is_empty()).then_some(()))
    })
    .await?;
    summary(&outcomes, args.format)
}

async fn certificates(client: &Client) -> Result<BTreeMap<String, NodeCertificate>, Failure> {
    let listed = client.node_certificates().await?;
    let by_id = listed.into_iter().map(|node| (node.node_id.clone(), node));
    Ok(by_id.collect())
}

/// Returns the outcome for a node, or `None` while its renewal is pending.
fn outcome_of(
    before: &NodeCertificate,
    now: Option<&NodeCertificate>,
    is_over: bool,
) -> Option<Outcome> {
    let Some(now) = now else {
        let reason = "the node was removed from the cluster".to_owned();
        return Some(Outcome::with_reason(before, Some(reason)));
    };
    let is_issued = now.state == RenewalState::Issued && now.serial != before.serial;
    match now.state {
        RenewalState::Issued if is_issued && now.in_use != Some(false) => {
            return Some(Outcome::renewed(now));
        }
        RenewalState::Failed if now.serial != before.serial => {
            return Some(Outcome::with_reason(now, Some(now.error.clone())));
        }
        _ => {}
    }
    let reason = match (&now.standing, now.ready) {
        (Some(standing), false) => standing.clone(),
        (None, false) => "the node is offline and will renew when it reconnects".to_owned(),
        (_, true) if is_over && is_issued => {
            "a certificate was issued, but the node isn't using it and may have failed to save \
             it; run `docker info` on the node to see the cause"
                .to_owned()
        }
        (_, true) if is_over => {
            "the node hasn't responded yet; it will keep trying to renew".to_owned()
        }
        (_, true) => return None,
    };
    Some(Outcome::with_reason(now, Some(reason)))
}

fn summary(outcomes: &[Outcome], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        output::json(outcomes)?;
    }
    let missing = outcomes.iter().filter(|outcome| !outcome.renewed).count();
    match missing {
        0 => Ok(()),
        missing => Err(Failure::refused(format!(
            "{missing} of {} nodes did not renew their certificates",
            outcomes.len()
        ))
        .hint("see the reasons above, and run `waxseal node ls` to check which nodes are ready")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(state: &str, serial: &str, ready: bool) -> NodeCertificate {
        NodeCertificate {
            node_id: "n1".to_owned(),
            hostname: "host".to_owned(),
            state: state.to_owned().into(),
            serial: serial.to_owned(),
            not_after: waxseal_api_types::DateTime("2027-02-18T07:00:00Z".to_owned()),
            in_use: None,
            error: "no signer".to_owned(),
            ready,
            standing: None,
        }
    }

    #[test]
    fn a_requested_renewal_is_not_complete() {
        let before = node("issued", "01", true);
        for state in ["marked", "requested", "issued"] {
            let now = node(state, "01", true);
            assert_eq!(outcome_of(&before, Some(&now), false), None, "{state}");
            let over = outcome_of(&before, Some(&now), true).unwrap();
            assert!(over.reason.unwrap().contains("hasn't responded"));
        }
    }

    #[test]
    fn nodes_that_cannot_renew_have_a_reason() {
        let before = node("issued", "01", true);
        let reason =
            |now: Option<&NodeCertificate>| outcome_of(&before, now, false).unwrap().line();
        assert!(reason(None).contains("removed"));
        assert!(reason(Some(&node("marked", "01", false))).contains("when it reconnects"));
        assert!(reason(Some(&node("failed", "02", true))).contains("no signer"));
        let mut expired = node("marked", "01", false);
        expired.standing = Some("its certificate expired".to_owned());
        assert!(reason(Some(&expired)).contains("its certificate expired"));
    }

    #[test]
    fn a_renewal_ends_when_the_node_uses_the_certificate() {
        let before = node("issued", "01", true);
        let mut now = node("issued", "02", true);
        now.in_use = Some(false);
        assert_eq!(outcome_of(&before, Some(&now), false), None);
        let over = outcome_of(&before, Some(&now), true).unwrap();
        assert!(over.reason.unwrap().contains("docker info"));
        now.in_use = Some(true);
        assert!(outcome_of(&before, Some(&now), false).unwrap().renewed);
    }

    #[test]
    fn a_new_certificate_completes_the_renewal() {
        let (before, now) = (node("issued", "01", true), node("issued", "02", false));
        let outcome = outcome_of(&before, Some(&now), false).unwrap();
        assert_eq!(
            outcome.line(),
            "n1 (host): renewed, valid until 2027-02-18T07:00:00Z"
        );
    }
}
