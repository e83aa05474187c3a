//! Applies a manager's session messages, which describe this node, the managers, and the CA.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time};
use tonic::{Code, Streaming};
use tracing::{info, warn};
use waxseal_ca::{Checkpoint, IssuerRules, PublicKeyDigest, Role, TrustBundle};
use waxseal_cluster::objects::{Node, NodeRole};
use waxseal_cluster::problem::{Cause, Instruction, Problem};
use waxseal_wire::{ManagerChannel, swarmkit::SessionMessage, waxseal::HelloRequest};

use super::{
    end::SessionEnd,
    managers::{add_fallback, managers_from_peers},
};
use crate::{
    context::AgentContext,
    floor,
    node_certificate::{
        certificate::call_with_timeout,
        history::{Comparison, compare_over},
        renew::{recorded_role, wants_renewal},
    },
    status::SessionStatus,
};

const ROOT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of keys in an issuer list. This is more than a manager ever stores.
const MAX_ISSUERS: usize = 256;

/// Handles session messages about this node, the managers, and the root.
pub(super) async fn follow_messages(
    context: &AgentContext,
    channel: &ManagerChannel,
    first: SessionMessage,
    mut messages: Streaming<SessionMessage>,
    announce: &watch::Sender<floor::Announced>,
) -> Result<!, SessionEnd> {
    let mut message = first;
    loop {
        follow_message(context, channel, &mut message).await;
        let received = loop {
            follow_trust(context, channel, &message).await?;
            announce.send_replace((&message).into());
            let is_ignored = message.checkpoint.is_none()
                && context
                    .status
                    .borrow()
                    .ignored
                    .contains(&ignored(Instruction::Root));
            if is_ignored
                || message.root_ca.is_empty()
                || message.root_ca == context.tls.trust().pem()
            {
                break messages.message().await;
            }
            // The root couldn't be saved, and the manager won't send it again.
            if let Ok(received) = time::timeout(ROOT_RETRY_INTERVAL, messages.message()).await {
                break received;
            }
        };
        message = match received {
            Ok(Some(message)) => message,
            Ok(None) => return Err(SessionEnd::Ended("the session")),
            Err(status) => {
                return Err(SessionEnd::Call {
                    call: "Session",
                    status,
                });
            }
        };
    }
}

async fn follow_message(
    context: &AgentContext,
    channel: &ManagerChannel,
    message: &mut SessionMessage,
) {
    context.kept.lock().retain(&message.kept_values);
    let is_used = context.containers.follow(message);
    set_ignored(context, Instruction::NetworkKeys, !is_used);
    follow_issuers(context, message).await;
    if let Some(node) = message.node.take() {
        follow_role(context, channel, &node).await;
        follow_node(context, node);
    }
    let mut managers = managers_from_peers(&message.managers);
    // A worker may be unable to reach the address that its manager advertises.
    let is_worker = context
        .tls
        .identity()
        .is_some_and(|it| it.role == Role::Worker);
    if let SessionStatus::Registered { manager, .. } = &context.status.borrow().session
        && let Some(server) = channel.server().filter(|_| is_worker)
    {
        add_fallback(&mut managers, &server.node_id, manager);
    }
    // Ignore an empty list, which would leave this node unable to reconnect.
    if !managers.is_empty() && context.status.borrow().managers != managers {
        context.set_managers(managers).await;
    }
}

/// Applies the root and the checkpoint in a message.
async fn follow_trust(
    context: &AgentContext,
    channel: &ManagerChannel,
    message: &SessionMessage,
) -> Result<(), SessionEnd> {
    let is_trusted = || message.root_ca == context.tls.trust().pem();
    let followed = if message.root_ca.is_empty() || is_trusted() {
        set_ignored(context, Instruction::Root, false);
        Ok(())
    } else {
        let followed = follow_root(context, &message.root_ca).await;
        follow_issuers(context, message).await;
        followed
    };
    match message
        .checkpoint
        .clone()
        .filter(|_| !message.root_ca.is_empty())
    {
        // The leader's checkpoint can be older than this node's, such as after a restore. If this
        // node has a floor, only the floor decides which managers it trusts.
        Some(link) if is_trusted() => {
            let checkpoint = Checkpoint::from(&link);
            if let Err(error) = context.store.save_checkpoint(&checkpoint).await {
                warn!(%error, "failed to save this node's position in the trust history");
                context.unsaved.notify_one();
            }
            context.tls.set_checkpoint(checkpoint);
        }
        Some(_) => follow_history(context, channel).await?,
        None => {}
    }
    followed
}

/// Switches to a root that this node's certificate doesn't chain to, if the trust history confirms
/// it. The node then rejoins to get a certificate from that root.
async fn follow_history(
    context: &AgentContext,
    channel: &ManagerChannel,
) -> Result<(), SessionEnd> {
    let cluster_id = context.cluster_id().unwrap_or_default();
    let Comparison::Current(update) = compare_over(&context.tls, &cluster_id, channel).await else {
        return Ok(());
    };
    if let Err(error) = update.adopt(context).await {
        warn!(%error, "failed to save the cluster's new root certificate, keeping the old root");
        return Ok(());
    }
    context.rejoin_needed.notify_one();
    Err(SessionEnd::MissedRoot)
}

/// Applies the issuer rules from the manager. They stay in effect until a manager sends new rules,
/// so missing or invalid rules change nothing. Stock managers send none. A manager also gets rules
/// from its cluster state, so it applies these only if the trust history shows that they're
/// current.
async fn follow_issuers(context: &AgentContext, message: &SessionMessage) {
    let rules = parse_issuer_rules(message);
    if let Err(InvalidRules) = rules
        && !context
            .status
            .borrow()
            .ignored
            .contains(&ignored(Instruction::IssuerRules))
    {
        warn!("the manager sent invalid certificate issuer rules");
    }
    set_ignored(context, Instruction::IssuerRules, rules.is_err());
    let Ok(Some(mut rules)) = rules else {
        return;
    };
    let trust = context.tls.trust();
    if rules.only.is_none() && !message.root_ca.is_empty() && message.root_ca != trust.pem() {
        // The old root needs its allowlist for as long as this node trusts that root.
        rules.only.clone_from(&context.tls.issuer_rules().only);
    }
    // Use the rules even if they can't be saved.
    if let Err(error) = context.store.save_issuers(&rules, &trust).await {
        warn!(%error, "failed to save the certificate issuer rules");
        context.unsaved.notify_one();
    }
    let role = context.tls.identity().map(|identity| identity.role);
    let held = context.tls.checkpoint().map_or(0, |it| it.number);
    let is_current = message
        .checkpoint
        .as_ref()
        .is_some_and(|link| link.number >= held);
    if (role == Some(Role::Worker) || is_current) && *context.tls.issuer_rules() != rules {
        context.tls.set_issuer_rules(rules);
    }
}

/// An issuer list has an invalid key or too many keys.
#[derive(Debug, PartialEq)]
struct InvalidRules;

/// Returns the issuer rules in a message, or `None` if it has none.
fn parse_issuer_rules(message: &SessionMessage) -> Result<Option<IssuerRules>, InvalidRules> {
    if !message.issuer_rules {
        return Ok(None);
    }
    let only = parse_issuer_keys(&message.issuers)?;
    Ok(Some(IssuerRules {
        only: (!only.is_empty()).then_some(only),
        refused: parse_issuer_keys(&message.refused_issuers)?,
    }))
}

fn parse_issuer_keys(keys: &[Vec<u8>]) -> Result<Vec<PublicKeyDigest>, InvalidRules> {
    if keys.len() > MAX_ISSUERS {
        return Err(InvalidRules);
    }
    let key = |bytes: &Vec<u8>| <[u8; 32]>::try_from(bytes.as_slice()).map_err(|_| InvalidRules);
    let keys = keys.iter().map(key);
    keys.map(|key| key.map(PublicKeyDigest::from_bytes))
        .collect()
}

/// Requests a renewal if the role in the node's record differs from its certificate. Promotions in
/// a stock swarm are ignored because Waxseal doesn't support swarmkit's Raft protocol.
async fn follow_role(context: &AgentContext, channel: &ManagerChannel, node: &Node) {
    let Some(identity) = context.tls.identity() else {
        return;
    };
    let recorded = recorded_role(node);
    let promoted = recorded == Role::Manager || node.spec().desired_role() == NodeRole::Manager;
    let refused = promoted && identity.role == Role::Worker && is_stock(channel).await;
    set_ignored(context, Instruction::Promotion, refused);
    if recorded != identity.role && !refused {
        info!(role = recorded.ou(), "this node's role has changed");
        context.renew.notify_one();
    }
}

/// Returns true for a stock manager, which doesn't implement Waxseal's `Hello`.
pub(crate) async fn is_stock(channel: &ManagerChannel) -> bool {
    let mut hello = channel.hello();
    let response = call_with_timeout(HelloRequest::default(), |request| hello.greet(request)).await;
    matches!(response, Err(status) if status.code() == Code::Unimplemented)
}

fn follow_node(context: &AgentContext, node: Node) {
    if wants_renewal(&node, context.newest_csr().as_deref()) {
        context.renew.notify_one();
    }
    context
        .status
        .send_modify(|status| status.node = Some(Arc::new(node)));
}

/// Switches to a new trust bundle if this node's certificate chains to it.
async fn follow_root(context: &AgentContext, pem: &[u8]) -> Result<(), SessionEnd> {
    let trust = match TrustBundle::from_pem(pem, context.now()) {
        Ok(trust) => trust,
        Err(error) => {
            warn!(%error, "the manager sent a root certificate that cannot be used");
            set_ignored(context, Instruction::Root, true);
            return Ok(());
        }
    };
    if let Err(error) = context.check_own_certificate(&trust) {
        warn!(%error, "the manager sent a root certificate that this node's certificate does not chain to");
        set_ignored(context, Instruction::Root, true);
        return Ok(());
    }
    set_ignored(context, Instruction::Root, false);
    if let Err(error) = context.store.save_trust(&trust).await {
        warn!(%error, "failed to save the cluster's new root certificate, keeping the old root");
        return Ok(());
    }
    info!(digest = %trust.digest(), "the cluster's root certificate changed");
    context.tls.swap_trust(Arc::new(trust));
    Err(SessionEnd::Renewed(
        "the cluster's root certificate changed",
    ))
}

fn set_ignored(context: &AgentContext, instruction: Instruction, is_ignored: bool) {
    let problem = ignored(instruction);
    context.status.send_if_modified(|status| {
        let was_ignored = status.ignored.contains(&problem);
        if is_ignored && !was_ignored {
            status.ignored.push(problem);
        } else if !is_ignored {
            status.ignored.retain(|other| *other != problem);
        }
        is_ignored != was_ignored
    });
}

fn ignored(instruction: Instruction) -> Problem {
    Cause::Ignored(instruction).problem(match instruction {
        Instruction::NetworkKeys => {
            "this node ignores the network keys, because it has no Docker Engine and therefore no \
             overlay networks"
        }
        Instruction::Promotion => {
            "this node ignores its promotion to manager by a Docker Engine and remains a worker, so \
             Docker can't demote it or renew its certificate"
        }
        Instruction::IssuerRules => {
            "this node ignores invalid certificate issuer rules, so the previous rules still apply"
        }
        Instruction::Root => {
            "this node ignores a root certificate that its own certificate does not chain to"
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuer_rules_are_all_valid_or_ignored() {
        let key = |byte: u8| vec![byte; 32];
        let digest = |byte: u8| PublicKeyDigest::from_bytes([byte; 32]);
        let message = |issuers: &[Vec<u8>], refused: &[Vec<u8>]| SessionMessage {
            issuers: issuers.to_vec(),
            refused_issuers: refused.to_vec(),
            issuer_rules: true,
            ..SessionMessage::default()
        };
        for lists in [
            message(&[key(1), vec![1; 31]], &[]),
            message(&[key(1)], &[vec![]]),
            message(&[], &[vec![2; 33]]),
            message(&vec![key(1); MAX_ISSUERS + 1], &[]),
        ] {
            assert_eq!(parse_issuer_rules(&lists), Err(InvalidRules));
        }
        // Without the `issuer_rules` flag, the lists are ignored. That isn't the same as accepting
        // all issuers.
        let silent = SessionMessage {
            issuer_rules: false,
            ..message(&[key(1)], &[])
        };
        assert_eq!(parse_issuer_rules(&silent), Ok(None));
        let open = parse_issuer_rules(&message(&[], &[]));
        assert_eq!(open, Ok(Some(IssuerRules::default())));
        let rules = IssuerRules {
            only: Some(vec![digest(1)]),
            refused: vec![digest(2)],
        };
        assert_eq!(
            parse_issuer_rules(&message(&[key(1)], &[key(2)])),
            Ok(Some(rules))
        );
    }
}
