//! Reports how a restored cluster differs from its backup.
//!
//! The report compares the two states, so it describes what the restore actually did. It leaves out
//! the changes that the restore's response has separate fields for: the removed managers, the
//! workers that need approval, and the new root and unlock key.

use std::sync::Arc;

use crate::{
    FEATURE_LEVEL, State,
    objects::{
        Availability, Cluster, ExternalCa, Node, NodeRole, Service,
        nodes::{desired_role, is_manager, is_uncertified},
    },
    service_name,
    trust::unlock_key::name_or_id,
};

/// Maximum number of names in one message. The rest appear as "and N more".
const MAX_NAMES: usize = 10;

/// Returns one message for each difference between a backup and the cluster restored from it.
pub fn restore_changes(backup: &State, restored: &State) -> Vec<String> {
    let (Some(old), Some(new)) = (backup.cluster(), restored.cluster()) else {
        return Vec::new();
    };
    let tokens = backup.join_tokens().map(|token| token.id.as_str());
    let certified = backup.users().filter(|user| !user.certificates.is_empty());
    let sources = |is_acme: bool| {
        let sources = backup
            .sources()
            .filter(move |source| source.acme.is_some() == is_acme);
        sources.map(|source| source.name.as_str())
    };
    // Forcing every secret would order every certificate again.
    let selection = sources(true).next().map_or("--all", |_| "--source NAME");
    let mut changes = vec![
        Some(
            "the join tokens have changed; run `waxseal swarm join-token` to print them".to_owned(),
        ),
        listing("these limited join tokens were removed", tokens),
        listing(
            "all user certificates are invalid, so review `waxseal user ls`, and run `waxseal user \
             context` for each of these users who still needs access",
            certified.map(|user| user.name.as_str()),
        ),
        backup.identity_authority().map(|_| {
            "services use the root and the token key from the backup; if you have rotated them \
             since, approve all workers together, and update the verifiers outside the cluster; if \
             those keys leaked, also run `waxseal identity rotate --compromised`"
                .to_owned()
        }),
        listing(
            &format!(
                "these sources now use the settings and login key from the backup; once the \
                 workers are back, run `waxseal secret refresh {selection} --force` to give tasks \
                 the stores' current values"
            ),
            sources(false),
        ),
        listing(
            "these ACME sources now use the accounts from the backup; if you have replaced an \
             account since, run `waxseal source update NAME --new-account`",
            sources(true),
        ),
    ];
    changes.extend(setting_changes(old, new));
    changes.extend(manager_changes(backup, restored));
    changes.extend(worker_changes(backup, restored));
    changes.into_iter().flatten().collect()
}

fn setting_changes(old: &Cluster, new: &Cluster) -> [Option<String>; 7] {
    let key_epoch = old.unlock_key.as_ref().map(|key| key.epoch);
    let had_shares = old
        .unlock_shares
        .is_some_and(|shares| Some(shares.epoch) == key_epoch);
    let (old_rotation, new_rotation) = (old.rotation(), new.rotation());
    let is_aborted =
        old_rotation.is_some_and(|old| new_rotation.is_none_or(|new| new.ca_cert != old.ca_cert));
    let [had_deadline, has_deadline] = [old, new].map(|cluster| {
        crate::trust::change_policy::running(cluster).map(|it| it.options.deadline.is_some())
    });
    let has_new_target =
        new_rotation.is_some_and(|new| old_rotation.is_none_or(|old| new.ca_cert != old.ca_cert));
    let (old_cas, new_cas) = (external_ca_urls(old), external_ca_urls(new));
    let removed_cas = old_cas.iter().filter(|url| !new_cas.contains(url));
    let outdated_cas = new_cas.iter().filter(|_| has_new_target);
    let has_key = |cluster: &Cluster| cluster.unlock_key.iter().any(|it| !it.key.is_empty());
    [
        (has_key(old) && !has_key(new)).then(|| {
            "the unlock key was removed because the autolock setting is off; turn it on with \
             `docker swarm update --autolock`"
                .to_owned()
        }),
        had_shares.then(|| {
            "the shares of the old unlock key are invalid; create new shares with `waxseal \
             unlock-key split`"
                .to_owned()
        }),
        is_aborted.then(|| {
            "the root rotation that was in progress was canceled; if you were rotating to your \
             own root, start again with `waxseal ca rotate`"
                .to_owned()
        }),
        (had_deadline == Some(true) && has_deadline == Some(false)).then(|| {
            "the rotation no longer has a deadline, so that workers have time to rejoin".to_owned()
        }),
        listing(
            "these external CAs were removed from the settings",
            removed_cas.map(String::as_str),
        ),
        listing(
            "these external CAs are still configured but can't sign for the new root",
            outdated_cas.map(String::as_str),
        ),
        (old.feature_level < FEATURE_LEVEL).then(|| {
            format!(
                "the feature level increases from {} to {FEATURE_LEVEL}, so managers with an \
                 older version of Waxseal can't join",
                old.feature_level
            )
        }),
    ]
}

fn external_ca_urls(cluster: &Cluster) -> Vec<String> {
    let cas = cluster.spec().ca_config().external_cas.iter();
    cas.map(|ca| ExternalCa::masked_url(&ca.url)).collect()
}

/// Describes what the new manager did and didn't inherit from the managers in the backup.
fn manager_changes(backup: &State, restored: &State) -> Vec<Option<String>> {
    let Some(new) = restored.nodes().find(|node| is_manager(node)) else {
        return Vec::new();
    };
    let managers = || backup.nodes().filter(|node| is_manager(node));
    let own_labels = labels(new);
    let mut lost_labels: Vec<_> = managers().flat_map(|node| labels(node)).collect();
    lost_labels.retain(|label| !own_labels.contains(label));
    lost_labels.sort_unstable();
    lost_labels.dedup();
    let own = new.spec().availability();
    let is_mixed = managers().any(|node| node.spec().availability() != own);
    let is_pinned = |service: &&Arc<Service>| {
        let mut constraints = service.spec().task().placement().constraints.iter();
        constraints.any(|text| {
            let value = text.split_once("==").map_or("", |(_, value)| value.trim());
            backup.node(value).is_some() && restored.node(value).is_none()
        })
    };
    let pinned = restored.services().filter(is_pinned);
    vec![
        listing(
            "this manager doesn't have these labels from the previous managers (add them with \
             `docker node update --label-add`)",
            lost_labels.iter().map(String::as_str),
        ),
        (is_mixed || own != Availability::Active).then(|| {
            format!(
                "this manager's availability is {}; change it with `docker node update \
                 --availability`",
                match own {
                    Availability::Active => "active",
                    Availability::Pause => "pause",
                    Availability::Drain => "drain",
                }
            )
        }),
        listing(
            "these services can't run until you update them, because they are constrained to the \
             ID of a removed node",
            pinned.map(|service| service_name(service)),
        ),
    ]
}

fn labels(node: &Node) -> Vec<String> {
    let labels = node.spec().annotations().labels.iter();
    labels
        .map(|(key, value)| format!("{key}={value}"))
        .collect()
}

fn worker_changes(backup: &State, restored: &State) -> [Option<String>; 4] {
    let workers = |message: &str, is_affected: fn(&Node, Option<&Node>) -> bool| {
        let affected = backup.nodes().filter(|old| {
            !is_manager(old) && is_affected(old, restored.node(&old.id).map(|new| &**new))
        });
        let names = affected.map(|node| name_or_id(node));
        listing(message, names)
    };
    [
        workers(
            "these workers were removed and must leave and join again",
            |old, new| new.is_none() && !is_uncertified(old),
        ),
        workers(
            "these nodes were removed because they hadn't finished joining",
            |old, new| new.is_none() && is_uncertified(old),
        ),
        workers(
            "these nodes were being promoted but remain workers",
            |old, new| new.is_some() && desired_role(old) == NodeRole::Manager,
        ),
        workers(
            "these Docker Engines were being adopted, so run `waxseal engine adopt` again",
            |old, new| new.is_some() && old.engine_move.is_some(),
        ),
    ]
}

/// Appends names to a message. Returns `None` if there are no names.
fn listing<'a>(message: &str, mut names: impl Iterator<Item = &'a str>) -> Option<String> {
    let shown: Vec<_> = names.by_ref().take(MAX_NAMES).collect();
    let rest = match names.count() {
        0 => String::new(),
        count => format!(", and {count} more"),
    };
    (!shown.is_empty()).then(|| format!("{message}: {}{rest}", shown.join(", ")))
}

#[cfg(test)]
mod tests {
    use waxseal_ca::{RootAuthority, authority::rotation::NewRoot};

    use super::*;
    use crate::{
        FirstManager, RestoredRoot,
        backup::{inspect, protection},
        objects::{
            Annotations, ExternalCa, JoinTokens, PeerUnlockPolicy, UnlockKeyRecord, UnlockShares,
        },
        testing::{MANAGER, at, bootstrapped, node},
    };

    fn restore(backup: &State, root: RestoredRoot) -> (State, String) {
        let mut restored = backup.clone();
        let first = FirstManager {
            node: node("new", NodeRole::Manager),
            now: at(5_000),
            backup_at: Some(at(1_000)),
            has_recipients: true,
            tokens: JoinTokens::default(),
            unlock_key: backup.cluster().unwrap().unlock_key.clone(),
            root,
            approves_nodes: false,
        };
        restored.restart_with(first).unwrap();
        let changes = restore_changes(backup, &restored).join("\n");
        (restored, changes)
    }

    fn edit_cluster(state: &mut State, edit: impl FnOnce(&mut Cluster)) {
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        edit(&mut cluster);
        state.set_cluster(cluster);
    }

    fn put_node(state: &mut State, id: &str, role: NodeRole, edit: impl FnOnce(&mut Node)) {
        let mut new = node(id, role);
        new.certified_until = Some(at(9_000));
        edit(&mut new);
        state.set_node(id, Some(new));
    }

    fn drain_with_labels(node: &mut Node, labels: &[(&str, &str)]) {
        let spec = node.spec.as_mut().unwrap();
        spec.set_availability(Availability::Drain);
        let labels = labels.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        spec.annotations = Some(Annotations {
            name: String::new(),
            labels: labels.collect(),
        });
    }

    #[test]
    fn settings_are_reproduced_exactly() {
        let mut backup = bootstrapped();
        edit_cluster(&mut backup, |cluster| {
            // Autolock was turned on and then off again.
            cluster.unlock_key = Some(UnlockKeyRecord {
                key: Vec::new(),
                epoch: 2,
            });
            cluster.network_mtu = 1400;
            cluster.safe_rollouts = true;
            cluster.return_window = Some(prost_types::Duration::default());
            cluster.peer_unlock = Some(PeerUnlockPolicy::default());
            cluster.last_backup_at = Some(at(10));
            cluster.root_ca.as_mut().unwrap().join_tokens = Some(JoinTokens::default());
        });
        assert!(!inspect(&backup, time::OffsetDateTime::UNIX_EPOCH).autolock);
        let (restored, changes) = restore(&backup, RestoredRoot::Kept);
        let old = backup.cluster().unwrap();
        let without_bookkeeping = Cluster {
            meta: old.meta,
            incarnation: old.incarnation,
            restoration: None,
            history_gap: None,
            last_backup_at: old.last_backup_at,
            backup_version: old.backup_version,
            backups: Vec::new(),
            unlock_key_replaced_in: 0,
            ..Cluster::clone(restored.cluster().unwrap())
        };
        assert_eq!(without_bookkeeping, **old);
        assert_eq!(protection(&restored).stored_at, Some(at(1_000)));
        assert_eq!(changes.lines().count(), 1, "{changes}");
    }

    #[test]
    fn a_demoted_manager_stays_a_worker_and_keeps_its_labels_to_itself() {
        let mut backup = bootstrapped();
        put_node(&mut backup, MANAGER, NodeRole::Manager, |node| {
            drain_with_labels(node, &[("zone", "a")]);
        });
        put_node(&mut backup, "demoted", NodeRole::Worker, |node| {
            node.ever_manager = true;
            drain_with_labels(node, &[("zone", "b")]);
        });
        let (restored, changes) = restore(&backup, RestoredRoot::Kept);
        let spec = |state: &State, id: &str| state.node(id).unwrap().spec.clone();
        assert_eq!(spec(&restored, "demoted"), spec(&backup, "demoted"));
        assert!(!restored.is_banned("demoted"));
        assert_eq!(spec(&restored, "new"), spec(&backup, MANAGER));
        assert!(changes.contains("availability is drain"), "{changes}");
    }

    #[test]
    fn changes_to_nodes_are_reported() {
        let mut backup = bootstrapped();
        for (id, zone) in [(MANAGER, "a"), ("second", "b")] {
            put_node(&mut backup, id, NodeRole::Manager, |node| {
                drain_with_labels(node, &[("disk", "ssd"), ("zone", zone)]);
            });
        }
        put_node(&mut backup, "promoted", NodeRole::Worker, |node| {
            let spec = node.spec.as_mut().unwrap();
            spec.set_desired_role(NodeRole::Manager);
        });
        put_node(&mut backup, "joining", NodeRole::Worker, |node| {
            node.certified_until = None;
        });
        let (restored, changes) = restore(&backup, RestoredRoot::Kept);
        assert_eq!(labels(restored.node("new").unwrap()), ["disk=ssd"]);
        let promoted = restored.node("promoted").unwrap();
        assert_eq!(desired_role(promoted), NodeRole::Worker);
        for text in [
            ": zone=a, zone=b",
            "remain workers: promoted",
            "finished joining: joining",
        ] {
            assert!(changes.contains(text), "{text}: {changes}");
        }
    }

    #[test]
    fn changes_to_the_ca_and_the_shares_are_reported() {
        let mut backup = bootstrapped();
        put_node(&mut backup, "w1", NodeRole::Worker, |_| {});
        edit_cluster(&mut backup, |cluster| {
            cluster.unlock_key = Some(UnlockKeyRecord::default());
            cluster.unlock_shares = Some(UnlockShares::default());
            cluster.root_ca.as_mut().unwrap().root_rotation = Some(crate::objects::RootRotation {
                ca_cert: b"operator's root".to_vec(),
                deadline: Some(at(2_000)),
                compromised: true,
                ..crate::objects::RootRotation::default()
            });
            let settings = cluster.spec.as_mut().unwrap().ca_config.as_mut().unwrap();
            settings.external_cas.push(ExternalCa {
                url: "https://jo:hunter2@ca.example".into(),
                ..ExternalCa::default()
            });
        });
        let (_, changes) = restore(&backup, RestoredRoot::Replaced(Box::default()));
        for text in [
            "shares of the old unlock key are invalid",
            "removed from the settings: https://***@ca.example",
            "leave and join again: w1",
        ] {
            assert!(changes.contains(text), "{text}: {changes}");
        }
        let root = RootAuthority::generate(time::macros::datetime!(2027-01-01 00:00 UTC));
        let new = NewRoot::from(&root.unwrap());
        let (restored, changes) = restore(&backup, RestoredRoot::Rotated(Box::new(new)));
        let running = restored.cluster().unwrap().rotation().unwrap();
        assert!(running.compromised && running.deadline.is_none());
        for text in ["was canceled", "no longer has a deadline", "can't sign"] {
            assert!(changes.contains(text), "{text}: {changes}");
        }
    }
}
