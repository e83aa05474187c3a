//! Adds the settings that tell one change from another with the same action, as `name=value`.
//!
//! `after` lists the settings that a command adds or changes, and `before` lists those that it
//! replaces or removes. The names and values are part of feature level 15. Nothing that can hold a
//! password belongs here.

use std::{collections::BTreeSet, fmt::Display};

use waxseal_ca::BundleDigest;

use super::{line::Fields, service_details::service};
use crate::{
    State,
    objects::{
        Annotations, Cluster, ExternalCa, IdentityAuthority, NetworkSpec, NodeSpec,
        PeerUnlockPolicy, SecretOrigin, SecretSource, ServiceSpec, VersionChange, command::Op,
        give_back::Step, secret_origin::From as Origin, version_change::Change,
    },
    state::replay_levels::{AUDIT_DETAILS_LEVEL, RELEASE_0_4_LEVEL},
    trust::external_ca::url_without_credentials,
};

/// The text of each setting, and a value that is compared but never recorded.
#[derive(Default)]
pub(super) struct Settings(Vec<(String, String)>);

impl Settings {
    /// Adds a setting, unless it is empty, 0, or `false`.
    pub(super) fn set(&mut self, name: &str, value: impl Display) -> &mut Settings {
        let value = Some(value.to_string());
        self.each(
            name,
            value.filter(|text| !["", "0", "false"].contains(&text.as_str())),
        )
    }

    /// Adds a setting for each value, even for 0 or `false`.
    pub(super) fn each(
        &mut self,
        name: &str,
        values: impl IntoIterator<Item: Display>,
    ) -> &mut Settings {
        self.keys(name, values.into_iter().map(|item| (item, "")))
    }

    /// Adds a setting for each key, without recording its value. If the value changes, the key
    /// appears in both `before` and `after`.
    pub(super) fn keys(
        &mut self,
        name: &str,
        pairs: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) -> &mut Settings {
        let pairs = pairs.into_iter();
        (self.0).extend(pairs.map(|(key, value)| (format!("{name}={key}"), value.to_string())));
        self
    }

    pub(super) fn span(
        &mut self,
        name: &str,
        span: Option<prost_types::Duration>,
    ) -> &mut Settings {
        self.each(
            name,
            span.map(|span| match span.nanos {
                0 => format!("{}s", span.seconds),
                nanos => format!(
                    "{}ns",
                    i128::from(span.seconds) * 1_000_000_000 + i128::from(nanos)
                ),
            }),
        )
    }
}

/// Converts the name of an enum's value to the form that flags use.
pub(super) fn word(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

impl State {
    /// Returns the number of extra records to charge for the length of a command's details.
    #[must_use]
    pub fn extra_records(&self, op: &Op) -> usize {
        if self.feature_level() < AUDIT_DETAILS_LEVEL {
            return 0;
        }
        of_command(self, op).extra_records()
    }
}

/// Describes a command that is about to be applied.
#[rustfmt::skip]
pub(super) fn of_command(state: &State, op: &Op) -> Fields {
    let (mut old, mut new) = (Settings::default(), Settings::default());
    // Describes the object before and after the command, if the command has one.
    macro_rules! both { ($describe:ident, $old:expr, $new:expr) => {
        if let Some(it) = $new {
            $describe(&mut new, it);
            if let Some(it) = $old { $describe(&mut old, it); }
        }
    } }
    // Apply the stack's overrides, because the stored spec includes them.
    let effective = |spec: Option<&ServiceSpec>| spec.cloned().map(|mut spec| {
        state.restrict_spec(&mut spec);
        spec
    });
    match op {
        Op::UpdateCluster(op) => both!(cluster, state.cluster(), &op.cluster),
        Op::CreateService(op) => both!(service, None, &effective(op.service.as_ref().and_then(|service| service.spec.as_ref()))),
        Op::UpdateService(op) if !op.rollback => both!(service, state.service(&op.service_id).and_then(|service| service.spec.as_ref()), &effective(op.spec.as_ref())),
        Op::UpdateService(op) => if let Some(stored) = state.service(&op.service_id) {
            both!(service, &stored.spec, &stored.previous_spec);
        },
        Op::CreateNetwork(op) => both!(network, None, op.network.as_ref().and_then(|network| network.spec.as_ref())),
        Op::CreateSecret(op) => both!(origin, None, op.secret.as_ref().and_then(|secret| secret.origin.as_ref())),
        Op::UpdateSecret(op) => {
            both!(origin, None, op.origin_change.as_ref().and_then(|change| change.origin.as_ref()));
            both!(labels, state.secret(&op.secret_id).and_then(|secret| secret.spec.as_ref()).map(|spec| spec.annotations.as_ref()), op.spec.as_ref().map(|spec| spec.annotations.as_ref()));
        }
        Op::UpdateConfig(op) => both!(labels, state.config(&op.config_id).and_then(|config| config.spec.as_ref()).map(|spec| spec.annotations.as_ref()), op.spec.as_ref().map(|spec| spec.annotations.as_ref())),
        Op::SetSource(op) => both!(source, op.source.as_ref().and_then(|source| state.source(&source.name)), &op.source),
        Op::SetIdentityAuthority(op) => both!(identities, state.identity_authority(), &op.authority),
        Op::UpdateNode(op) => both!(node, state.node(&op.node_id).and_then(|node| node.spec.as_ref()), &op.spec),
        Op::RemoveNode(op) => _ = new.set("force", op.force),
        Op::RevokeCertificates(op) => _ = new.set("reason", &op.reason).set("force", op.force),
        Op::ApproveReturn(op) => _ = new.set("key", hex::encode(&op.public_key_digest)),
        Op::ApproveRestored(_) => _ = new.set("restored", true),
        Op::SetUnsavedValues(_) => _ = new.set("discard-unsaved", true),
        Op::MoveEngine(op) => _ = new.set("host", &op.host_node_id),
        Op::CreateJoinToken(op) => if let Some(token) = &op.token {
            new.set("uses", token.uses).each("cidr", &token.cidrs).each("label", token.labels.keys());
        },
        Op::SetReturnWindow(op) => _ = new.span("return-window", op.window),
        Op::SetSecretRollout(op) => _ = new.each("safe", [op.safe]),
        Op::SetNativeLimit(op) => {
            old.set("native-tasks", state.native_limit());
            new.set("native-tasks", op.limit());
        }
        Op::SetNetworkMtu(op) => _ = new.each("mtu", [op.mtu]),
        Op::SetPeerUnlock(op) => peer_unlock(&mut new, op.policy.as_ref()),
        Op::RetireNetworkKeys(_) => _ = new.set("all-keys", true),
        Op::NoteUnlockShares(op) => _ = new.set("shares", op.shares).set("threshold", op.threshold),
        Op::GiveBack(op) => _ = new.set("force", op.step() == Step::ForceCancel).set("can-start-alone", op.can_start_alone),
        Op::IssueUserCertificate(op) => _ = new.set("host", &op.host),
        Op::SetUsePolicy(op) => _ = new.set("default", op.policy.is_none()),
        _ => {}
    }
    difference(&old, &new)
}

pub(super) fn of_version_change(change: &VersionChange) -> Fields {
    let mut new = Settings::default();
    new.set("safe", change.safe)
        .set("replace", change.replace)
        .set("keep-newer", change.keep_newer);
    match &change.change {
        Some(Change::Keep(count)) => new.each("keep", [count]),
        Some(Change::Pause(_)) => new.set("paused", true),
        Some(Change::Supplied(supplied)) => new.set("force", supplied.force),
        _ => &mut new,
    };
    difference(&Settings::default(), &new)
}

fn difference(old: &Settings, new: &Settings) -> Fields {
    let mut fields = Fields::default();
    for (key, these, others) in [("before", old, new), ("after", new, old)] {
        let others = BTreeSet::from_iter(&others.0);
        let only = these.0.iter().filter(|pair| !others.contains(pair));
        let only = only.map(|(text, _)| text);
        fields.list(key, &Vec::from_iter(only));
    }
    fields
}

pub(super) fn digest(pem: &[u8]) -> Option<String> {
    (!pem.is_empty()).then(|| BundleDigest::of(pem).hex())
}

fn cluster(to: &mut Settings, cluster: &Cluster) {
    to.set("feature-level", cluster.feature_level);
    if let Some(root) = &cluster.root_ca {
        to.each("root", digest(&root.ca_cert));
        if let Some(rotation) = &root.root_rotation {
            to.each("next-root", digest(&rotation.ca_cert));
            to.set("compromised", rotation.compromised)
                .set("pace", rotation.pace);
            to.set("laggards", word(rotation.laggards().as_str_name()));
            to.each("deadline", rotation.deadline.map(|at| at.seconds));
        }
    }
    let Some(spec) = &cluster.spec else { return };
    labels(to, spec.annotations.as_ref());
    to.each(
        "autolock",
        spec.encryption_config
            .map(|config| config.auto_lock_managers),
    );
    to.each(
        "task-history-limit",
        spec.orchestration
            .map(|config| config.task_history_retention_limit),
    );
    to.each(
        "snapshot-interval",
        spec.raft.map(|config| config.snapshot_interval),
    );
    to.each("max-snapshots", spec.raft.map(|it| it.keep_old_snapshots));
    to.span(
        "dispatcher-heartbeat",
        spec.dispatcher.and_then(|config| config.heartbeat_period),
    );
    for driver in spec.task_defaults.iter().flat_map(|it| &it.log_driver) {
        to.set("log-driver", &driver.name)
            .keys("log-opt", &driver.options);
    }
    if let Some(ca) = &spec.ca_config {
        to.span("cert-expiry", ca.node_cert_expiry);
        let mask = match cluster.feature_level {
            RELEASE_0_4_LEVEL.. => ExternalCa::masked_url,
            _ => url_without_credentials,
        };
        let urls = ca.external_cas.iter().map(|ca| mask(&ca.url));
        // A query can hold a token.
        to.each(
            "external-ca",
            urls.filter_map(|url| Some(url.split('?').next()?.to_owned())),
        );
    }
}

fn network(to: &mut Settings, spec: &NetworkSpec) {
    if let Some(driver) = &spec.driver_config {
        to.set("driver", &driver.name)
            .each("opt", driver.options.keys());
    }
    let configs = spec.ipam.iter().flat_map(|options| &options.configs);
    to.each("subnet", configs.map(|ipam| &ipam.subnet));
    to.set("attachable", spec.attachable)
        .set("internal", spec.internal)
        .set("ingress", spec.ingress);
}

fn node(to: &mut Settings, spec: &NodeSpec) {
    to.set("availability", word(spec.availability().as_str_name()));
    if let Some(annotations) = &spec.annotations {
        to.set("name", &annotations.name);
    }
    labels(to, spec.annotations.as_ref());
}

pub(super) fn labels(to: &mut Settings, annotations: Option<&Annotations>) {
    to.keys("label", annotations.iter().flat_map(|it| &it.labels));
}

fn origin(to: &mut Settings, origin: &SecretOrigin) {
    if let Some(Origin::Generated(value)) = &origin.from {
        to.set("format", word(value.format().as_str_name()));
        to.set("length", value.length)
            .set("rotate-secs", value.rotate_secs);
    }
}

fn source(to: &mut Settings, source: &SecretSource) {
    to.set("refresh-secs", source.refresh_secs);
    if let Some(vault) = &source.vault {
        to.set("namespace", &vault.namespace)
            .set("auth-mount", &vault.auth_mount);
        to.set("role", &vault.role)
            .each("ca-cert", digest(vault.ca_cert.as_bytes()));
    }
    if let Some(acme) = &source.acme {
        let [account, next] = [&acme.account, &acme.next_account]
            .map(|account| account.as_ref().map(|account| &account.thumbprint));
        to.each("thumbprint", account).each("next-thumbprint", next);
        to.set("dns-program", &acme.dns_program)
            .set("dns-wait-secs", acme.dns_wait_secs);
        to.each("weekly-limit", Some(acme.weekly_limit).filter(|it| *it > 0));
        to.set("eab-id", &acme.eab_id)
            .each("ca-cert", digest(acme.ca_cert.as_bytes()));
    }
}

fn identities(to: &mut Settings, authority: &IdentityAuthority) {
    to.set("lifetime-secs", authority.lifetime_secs);
    to.set("jwt-lifetime-secs", authority.jwt_lifetime_secs);
    to.set("issuer", &authority.issuer)
        .each("dns-suffix", &authority.dns_suffixes);
    to.set("compromised-keys", authority.compromised_keys.len());
}

fn peer_unlock(to: &mut Settings, policy: Option<&PeerUnlockPolicy>) {
    to.each("peer-unlock", [policy.is_some()]);
    if let Some(policy) = policy {
        to.span("max-absence", policy.max_absence)
            .set("per-day", policy.per_day);
        to.each("cidr", &policy.cidrs);
    }
}
