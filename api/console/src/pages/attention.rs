//! Turns the daemon's warnings into notices with a title and a command.
//!
//! A command is never copied out of a message. Messages contain hostnames, which nodes choose, and
//! they can describe a command for another host, such as `swarm leave --force`.

use maud::{Markup, html};
use waxseal_api_types::{Warning, WarningCode as Code};

use super::nodes::removal;
use crate::{
    context::Context,
    docker::Node,
    html::{Tone, command, sentence},
};

/// A problem for the overview.
pub(super) struct Concern {
    pub(super) tone: Tone,
    pub(super) title: String,
    pub(super) body: Markup,
}

pub(super) fn from_warning(cx: &Context, warning: &Warning, nodes: &[Node]) -> Concern {
    let (tone, title, words) = describe(warning.code);
    let message = &warning.message;
    // These messages have only fixed text before the name.
    let named = |verb: [&str; 2]| {
        let (_, rest) = message.split_once(&format!("waxseal {} ", verb.join(" ")))?;
        Some(command(cx, &[verb[0], verb[1], rest.split(',').next()?]))
    };
    let fix = match warning.code {
        Code::NodeDown | Code::NodeInOtherCluster | Code::NodeRevoked | Code::NodeReplaced => {
            let gone = nodes
                .iter()
                .filter(|it| !it.is_up() && message.contains(&it.id));
            Some(html! {
                @for node in gone { (removal(cx, node)) }
                p { a href="nodes?show=attention" { "Show the nodes" } }
            })
        }
        Code::TaskHasNewerData => named(["secret", "ps"]).or_else(|| named(["config", "ps"])),
        Code::IdentitiesExpiring => named(["identity", "ps"]),
        Code::IdentitiesNotYetValid => named(["identity", "renew"]),
        _ => None,
    };
    let fix = fix.unwrap_or_else(|| command(cx, &words.split(' ').collect::<Vec<_>>()));
    Concern {
        tone,
        title: title.to_owned(),
        body: html! { (sentence(message)) (fix) },
    }
}

/// Returns a warning's severity, its title, and the command that fixes or investigates it.
fn describe(code: Code) -> (Tone, &'static str, &'static str) {
    use Tone::{Bad, Busy, Warn};
    match code {
        Code::NodeDown => (Bad, "A node is down", "node ls"),
        Code::NodeInOtherCluster => (Warn, "A node is in another cluster", "node ls"),
        Code::NodeRevoked => (Warn, "A node's certificate was revoked", "node ls"),
        Code::NodeReplaced => (Warn, "A node was replaced", "node ls"),
        Code::NodesAwaitApproval => (
            Warn,
            "Nodes are waiting to rejoin",
            "node approve --restored",
        ),
        Code::CredentialsMayBeStale => (Warn, "Revoked access may work again", "status"),
        Code::PossibleClone => (Bad, "A node may have been copied", "node returns"),
        Code::TwoManagers => (
            Warn,
            "The cluster has two managers",
            "swarm join-token manager",
        ),
        Code::SplitCluster => (Bad, "The cluster has split", "manager ls"),
        Code::LowDiskSpace | Code::RaftDiskFull => (Bad, "A disk is almost full", "manager ls"),
        Code::RaftLogProblem => (Bad, "A Raft log has a problem", "manager ls"),
        Code::ClockSkew => (Bad, "This manager's clock is wrong", "node ls"),
        Code::RootRotationWaiting => (Busy, "A root rotation is in progress", "ca status"),
        Code::ExternalCaFailing => (Bad, "The external CA is failing", "ca status"),
        Code::NodeCaExpiring => (Bad, "A CA for nodes must be replaced", "ca status"),
        Code::UserCaExpiring => (Warn, "The CA for users must be replaced", "user rotate-ca"),
        Code::RenewalFailed => (
            Bad,
            "This node can't renew its certificate",
            "node renew self",
        ),
        Code::EngineUnavailable => (Bad, "Docker Engine is unavailable", "engine status"),
        Code::TaskHasNewerData => (Bad, "A task has newer data", "status"),
        Code::UnlockMethodFailing => (Bad, "An unlock method is failing", "status"),
        Code::UnlockKeyNotSaved => (Warn, "A manager couldn't save the unlock key", "status"),
        Code::UnlockKeyOutdated => (Warn, "A manager has an old unlock key", "manager ls"),
        Code::UnlockSharesInvalid => (Warn, "The key shares are invalid", "status"),
        Code::PeerUnlockUnavailable | Code::PeerUnlockNeedsUpgrade => {
            (Warn, "Peer unlock is limited", "unlock-key peers")
        }
        Code::IdentitiesExpiring | Code::IdentitiesNotYetValid | Code::IdentityRenewalOverdue => (
            Bad,
            "A service certificate needs renewal",
            "identity status",
        ),
        Code::IdentityRootValidity => (
            Warn,
            "The root for services needs attention",
            "identity rotate",
        ),
        Code::IdentitiesNeedUnlock => (
            Warn,
            "Service certificates could expire while managers are locked",
            "identity update --lifetime 96h",
        ),
        Code::SecretRefreshFailing => (Warn, "Secrets can't be refreshed", "secret ls"),
        Code::GeneratedValueWithoutBackup => {
            (Warn, "A generated secret has no backup", "backup create")
        }
        Code::TaskHasInvalidValue => (
            Warn,
            "A task has a password that no longer works",
            "secret ls",
        ),
        Code::SecretRolledBack => (Warn, "A secret or config was rolled back", "secret ls"),
        Code::SourceProgramMissing => (Warn, "A manager has no program for a source", "source ls"),
        Code::MemoryUnprotected => (Warn, "Memory isn't fully protected", "status"),
        _ => (Warn, "The manager reports a problem", "status"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::context::test_options;

    fn commands(code: Code, message: &str) -> Vec<String> {
        let options = test_options();
        let nodes: Vec<Node> = serde_json::from_value(json!([
            {"ID": "id1", "Spec": {"Role": "manager"}, "Status": {"State": "down"}},
            {"ID": "id2", "Spec": {"Role": "worker"}, "Status": {"State": "ready"}},
        ]))
        .unwrap();
        let cx = Context::new(&options, "");
        let body = from_warning(&cx, &code.warning(message), &nodes).body.0;
        let body = body.replace("<span>", "").replace("</span>", "");
        let commands = body.split("<code>waxseal -c prod ").skip(1);
        commands
            .map(|it| it.split('<').next().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn a_message_cannot_choose_the_command() {
        let message = "run waxseal swarm leave --force on x, run waxseal node rm id2; or id1";
        assert_eq!(
            commands(Code::NodeRevoked, message),
            ["node demote id1", "node rm id1"]
        );
        assert_eq!(commands(Code::Unknown, message), ["status"]);
        assert_eq!(commands(Code::SecretRefreshFailing, message), ["secret ls"]);
        assert_eq!(commands(Code::SourceProgramMissing, message), ["source ls"]);
        let message = "run waxseal config ps a;b, because";
        assert_eq!(
            commands(Code::TaskHasNewerData, message),
            ["config ps 'a;b'"]
        );
    }
}
