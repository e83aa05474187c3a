//! Finds what Docker won't keep, by comparing the state with the objects that Docker gets.
//!
//! Each field that disappears produces a notice, unless [`effect`] says that operators won't miss
//! it. A new field therefore can't be left out of the plan by accident.

use std::collections::BTreeSet;

use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};
use waxseal_cluster::{
    State, config_name, counted, current_version, objects::StateSnapshot, secret_name, trust::keys,
};

use super::{findings::Findings, networks, nodes, review, services, wire::encode};
use crate::stock::{Kind, Store};

/// Docker ignores fields with this number or a higher one.
const FIRST_OWN_FIELD: u32 = 100;

/// What it means for an operator that a field disappears.
enum Effect {
    /// The field is bookkeeping, or Docker stores the same information elsewhere.
    None,
    /// The meaning depends on the value, so `export_check` or [`check_values`] reports it.
    Checked,
    /// The code, the problem, and the fix of a notice.
    Lost(&'static str, &'static str, &'static str),
}

/// Adds a notice for everything that `state` has and `after` lacks.
pub(super) fn find(state: &State, after: &Store, findings: &mut Findings) {
    for bytes in state.freeze().pieces() {
        // The export has already decoded these pieces.
        let piece = StateSnapshot::decode(bytes.as_slice()).unwrap_or_default();
        report(None, "", fields(&bytes), findings);
        let mut compare = |kind, id: &str, label: &str, before: &[u8]| {
            let mut kept = fields(after.get(kind, id).unwrap_or_default());
            kept.retain(|field| *field < FIRST_OWN_FIELD);
            report(Some(kind), label, &fields(before) - &kept, findings);
        };
        if let Some(it) = &piece.cluster {
            compare(Kind::Cluster, &it.id, "", &encode(it));
        }
        for it in &piece.nodes {
            compare(Kind::Node, &it.id, &nodes::label(it), &encode(it));
        }
        for it in &piece.services {
            compare(Kind::Service, &it.id, &services::label(it), &encode(it));
        }
        for it in &piece.tasks {
            compare(Kind::Task, &it.id, &review::label(it), &encode(it));
        }
        for it in &piece.networks {
            compare(Kind::Network, &it.id, &networks::label(it), &encode(it));
        }
        for it in &piece.secrets {
            let label = format!("secret {}", secret_name(it));
            compare(Kind::Secret, &it.id, &label, &encode(it));
        }
        for it in &piece.configs {
            let label = format!("config {}", config_name(it));
            compare(Kind::Config, &it.id, &label, &encode(it));
        }
    }
    check_values(state, findings);
}

/// Returns the numbers of the fields that are set in an encoded message.
fn fields(mut message: &[u8]) -> BTreeSet<u32> {
    let next = || {
        let (field, wire_type) = decode_key(&mut message).ok()?;
        skip_field(wire_type, field, &mut message, DecodeContext::default()).ok()?;
        Some(field)
    };
    std::iter::from_fn(next).collect()
}

fn report(kind: Option<Kind>, label: &str, lost: BTreeSet<u32>, findings: &mut Findings) {
    for field in lost {
        match effect(kind, field) {
            Some(Effect::None | Effect::Checked) => {}
            Some(Effect::Lost(code, problem, fix)) => findings.notice(code, label, problem, fix),
            None => {
                let problem = format!("Docker won't keep the data in field {field}");
                let fix = "save it with `waxseal backup create`";
                findings.notice("field-lost", label, &problem, fix);
            }
        }
    }
}

/// Looks up a field of an object in `objects.proto`, or without `kind`, of `StateSnapshot`.
fn effect(kind: Option<Kind>, field: u32) -> Option<Effect> {
    use Kind::{Cluster, Config, Network, Node, Secret, Service, Task};
    Some(match (kind, field) {
        // The counters, the objects that are compared one by one, the bans, the ACME orders, and
        // the homes of removed services.
        (None, 1..=10 | 27 | 28 | 30 | 36 | 40 | 484) => Effect::None,
        (None, 25 | 26 | 29 | 31..=33 | 37..=39) => Effect::Checked,
        (None, 34) => Effect::Lost(
            "audit-lost",
            "Docker has no audit log, so the records can't be read and no new ones are written",
            "save them with `waxseal audit export`",
        ),
        (None, 35) => Effect::Lost(
            "identity-keys-lost",
            "Docker doesn't publish the root and the token keys of service identities, and another \
             takeover generates new ones",
            "remove them from every system that trusts them",
        ),
        (Some(Cluster), 100..=102 | 110 | 111 | 130 | 195 | 200 | 201 | 210 | 220 | 250 | 321) => {
            Effect::None
        }
        (Some(Cluster), 131 | 150 | 170 | 171 | 190 | 340 | 360 | 380) => Effect::Checked,
        (Some(Cluster), 140) => Effect::Lost(
            "return-window",
            "Docker doesn't let nodes rejoin automatically, so the return window is dropped",
            "",
        ),
        (Some(Cluster), 191) => Effect::Lost(
            "peer-unlock",
            "Docker's managers don't unlock each other",
            "run `docker swarm unlock` on a manager after each restart",
        ),
        (Some(Cluster), 310) => Effect::Lost(
            "trust-history",
            "Docker keeps no trust history, so a node whose certificate expires while it is offline \
             must leave and join again",
            "",
        ),
        (Some(Cluster), 320 | 440) => Effect::Lost(
            "safe-rollouts",
            "Docker can't update a secret or config, so the default for safe rollouts is dropped",
            "",
        ),
        (Some(Cluster), 470) => Effect::Lost(
            "kept-values",
            "nodes drop the secret and config values that they have kept since a recovery",
            "save them first; `waxseal node returns` shows how",
        ),
        (Some(Cluster), 371) => Effect::Lost(
            "native-limit",
            "Docker has no native tasks, so the cluster's limit on them is dropped",
            "",
        ),
        // Docker's leader sets each manager's status.
        (Some(Node), 6 | 100..=102 | 110..=112 | 130 | 140 | 143 | 144 | 150 | 170 | 171) => {
            Effect::None
        }
        (Some(Node), 190 | 200 | 230 | 231 | 350 | 351 | 360 | 485 | 486)
        | (Some(Cluster), 350 | 370 | 441 | 442) => Effect::None,
        (Some(Node), 113 | 142 | 180 | 181 | 195 | 320) => Effect::Checked,
        (Some(Node), 141) => Effect::Lost(
            "clone-warning",
            "another host may have a copy of this node's key, and Docker doesn't detect that",
            "remove the node, and join it again",
        ),
        (Some(Secret | Config), 260) => {
            Effect::Lost("policy-lost", "Docker lets any service use it", "")
        }
        (Some(Secret | Config), 280) | (Some(Secret), 320..=322 | 380) => Effect::None,
        (Some(Secret | Config), 190) | (Some(Secret), 300) => Effect::Checked,
        (Some(Service), 200 | 320 | 321 | 332 | 333 | 440..=442) | (Some(Network), 100 | 101) => {
            Effect::None
        }
        // Docker allocates the networks of a task that has no node yet.
        (Some(Task), 11 | 160 | 170 | 190 | 360 | 370 | 440) => Effect::None,
        (Some(Task), 480) | (Some(Service), 481) => Effect::None,
        (Some(Task), 290 | 300) => Effect::Checked,
        _ => return None,
    })
}

/// Reports the losses that need the name or the value of what is lost.
fn check_values(state: &State, findings: &mut Findings) {
    let secrets = state.secrets();
    let secrets = secrets.map(|secret| ("secret", secret_name(secret), secret.history.as_deref()));
    let configs = state.configs();
    let configs = configs.map(|config| ("config", config_name(config), config.history.as_deref()));
    for (kind, name, history) in secrets.chain(configs) {
        if current_version(history) > current_version(None) {
            let problem = "Docker keeps only the current version, and won't update tasks that \
                           still have an earlier one";
            findings.notice("versions-lost", &format!("{kind} {name}"), problem, "");
        }
    }
    if let tokens @ 1.. = state.join_tokens().count() {
        let tokens = counted(tokens, "limited join token");
        let fix = "use the tokens from `docker swarm join-token` instead";
        findings.notice(
            "limited-tokens",
            "",
            &format!("Docker won't accept {tokens}"),
            fix,
        );
    }
    let recovery = state.cluster().and_then(|cluster| cluster.recovery);
    if recovery.is_some_and(|recovery| !recovery.reviewed) {
        let problem = "Docker won't warn that a recovery may have undone revocations";
        let fix = "review the credentials that `waxseal status` lists";
        findings.notice("recovery-warning", "", problem, fix);
    }
    if keys::exposure(state).is_some() {
        let problem = "Docker won't warn that a former manager still has some of the swarm's keys";
        let fix = "run `waxseal swarm rotate-keys --compromised` first";
        findings.notice("keys-exposed", "", problem, fix);
    }
    if let users @ 1.. = state.users().count() {
        let users = counted(users, "user");
        let problem = format!("Docker has no users, so the contexts of {users} will stop working");
        findings.notice("users-lost", "", &problem, "");
    }
    for confinement in state.confinements() {
        let label = format!("stack {}", confinement.stack);
        let problem = "Docker won't keep the stack confined; the constraints and limits from the \
                       stack's rules become each service's own settings";
        findings.notice("confinement-lost", &label, problem, "");
    }
    for source in state.sources() {
        let problem = "Docker has no secret sources, so its settings and grants are dropped";
        let fix = "revoke the cluster's access to that store";
        findings.notice(
            "source-lost",
            &format!("source {}", source.name),
            problem,
            fix,
        );
    }
    // Only a value that was supplied since the takeover can have come from a sealed file.
    let mut supplied = state.secrets().filter(|secret| secret.origin.is_none());
    if state.secret_keys().is_ok()
        && supplied.any(|secret| !secret.created_by.is_empty() || secret.history.is_some())
    {
        let problem = "Docker can't open sealed files, and would store one as the secret's value";
        let fix = "if a stack file uses a sealed file, declare that secret as external";
        findings.notice("sealed-files", "", problem, fix);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROTOS: [&str; 2] = [
        include_str!("../../../proto/objects.proto"),
        include_str!("../../../proto/command.proto"),
    ];

    #[test]
    fn every_field_that_docker_lacks_has_a_known_effect() {
        use Kind::{Cluster, Config, Network, Node, Secret, Service, Task};
        let protos = PROTOS.concat();
        let kinds = [Cluster, Config, Network, Node, Secret, Service, Task].map(Some);
        for kind in kinds.into_iter().chain([None]) {
            let name = kind.map_or("StateSnapshot".to_owned(), |kind| format!("{kind:?}"));
            let (_, body) = protos.split_once(&format!("\nmessage {name} {{")).unwrap();
            let lines = body.split_once("\n}").unwrap().0.lines();
            let fields = lines.filter_map(|line| {
                let number = line.split_once(" = ")?.1.split_once(';')?.0;
                Some((line, number.parse::<u32>().ok()?))
            });
            let own: Vec<_> = fields
                .filter(|field| kind.is_none() || field.1 >= FIRST_OWN_FIELD)
                .collect();
            assert!(!own.is_empty(), "{name}");
            for (line, field) in own {
                assert!(effect(kind, field).is_some(), "{name}:{line}");
            }
        }
    }

    #[test]
    fn a_field_without_a_known_effect_is_reported() {
        let mut findings = Findings::default();
        report(
            Some(Kind::Secret),
            "secret a",
            [280, 999].into(),
            &mut findings,
        );
        let found = findings.into_list();
        assert_eq!(found.len(), 1);
        assert!(found[0].code == "field-lost" && found[0].problem.ends_with("field 999"));
    }
}
