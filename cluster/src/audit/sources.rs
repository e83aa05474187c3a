//! The records of sources and of secrets that have an origin. Their fields are part of feature
//! level 13.

use super::{
    commands::{Entries, Object},
    line::Fields,
};
use crate::{
    PayloadId, State,
    objects::{
        Config, ImportSecrets, PurgeSecret, Secret, SecretKeys, SecretOrigin, SecretSource,
        SourceGrant,
    },
    state::history::kind_of,
};

impl Entries {
    pub(super) fn add_new_secret(&mut self, state: &State, secret: Option<&Secret>) {
        let id = secret.map_or("", |secret| &secret.id);
        let fields = self.change(state, "secret.create", Object::Secret, id);
        let is_retained = |secret: &Secret| {
            state.retained_for_secret(secret).is_some()
                || state.retained_certificate(secret).is_some()
        };
        if secret.is_some_and(|secret| state.supersedes_retained(secret)) {
            fields.text("retained_value", "superseded");
        } else if secret.is_some_and(is_retained) {
            fields.text("retained_value", "reused");
        }
    }

    pub(super) fn add_removed_secret(&mut self, state: &State, id: &str) {
        let fields = self.change(state, "secret.remove", Object::Secret, id);
        if state.secret(id).is_some_and(|secret| {
            secret.has_generated_values() || state.certificate_to_retain(secret).is_some()
        }) || state.is_overridden(PayloadId::secret(id))
        {
            fields.text("retained_value", "kept");
        }
    }

    pub(super) fn add_new_config(&mut self, state: &State, config: Option<&Config>) {
        let id = config.map_or("", |config| &config.id);
        let fields = self.change(state, "config.create", Object::Config, id);
        if config.is_some_and(|config| state.retained_for_config(config).is_some()) {
            fields.text("retained_value", "reused");
        }
    }

    pub(super) fn add_removed_config(&mut self, state: &State, id: &str) {
        let fields = self.change(state, "config.remove", Object::Config, id);
        if state.is_overridden(PayloadId::config(id)) {
            fields.text("retained_value", "kept");
        }
    }

    pub(super) fn add_import(&mut self, state: &State, op: &ImportSecrets) {
        op.updated
            .iter()
            .for_each(|op| self.add_versions(state, op));
        (op.created.iter()).for_each(|secret| self.add_new_secret(state, Some(secret)));
    }

    pub(super) fn add_purge(&mut self, op: &PurgeSecret) {
        let action = if op.is_config {
            "config.purge"
        } else {
            "secret.purge"
        };
        self.add(action)
            .text(kind_of(op.is_config).as_str(), &op.name)
            .text("secret_id", &op.secret_id)
            .text("cause", if op.only_if_expired { "expired" } else { "" });
    }

    pub(super) fn add_source(&mut self, state: &State, new: Option<&SecretSource>) {
        let Some(new) = new else { return };
        let old = state.source(&new.name);
        let action = old.map_or("source.create", |_| "source.update");
        let fields = self.add(action).text("source", &new.name);
        fields.text("kind", new.kind());
        if let Some(vault) = &new.vault {
            fields.list("addresses", &vault.addresses);
            fields.text("mount", &vault.mount);
        }
        if let Some(acme) = &new.acme {
            fields.list("addresses", std::slice::from_ref(&acme.directory));
        }
        if let Some(old) = old {
            let changed = [
                (old.vault != new.vault).then_some("Vault"),
                (old.acme != new.acme).then_some("ACME"),
                (old.refresh_secs != new.refresh_secs).then_some("Refresh"),
            ];
            fields.list("fields", &Vec::from_iter(changed.into_iter().flatten()));
        }
        let old = old.map_or(&[][..], |source| &source.grants);
        let only_in = |these: &[SourceGrant], others: &[SourceGrant]| -> Vec<String> {
            let grants = these.iter().filter(|grant| !others.contains(grant));
            grants
                .map(|grant| format!("{}={}", grant.stack, grant.prefix))
                .collect()
        };
        fields.list("added", &only_in(&new.grants, old));
        fields.list("removed", &only_in(old, &new.grants));
    }

    /// The first keys aren't recorded, because they are part of starting the cluster.
    pub(super) fn add_keys(&mut self, state: &State, new: Option<&SecretKeys>) {
        let (Ok(old), Some(new)) = (state.secret_keys(), new) else {
            return;
        };
        let only_in = |these: &SecretKeys, others: &SecretKeys| -> Vec<String> {
            let keys = these.sealing_keys.iter();
            let keys = keys.filter(|key| !others.sealing_keys.contains(key));
            keys.map(|key| key.public_key.clone()).collect()
        };
        let changed = [
            (old.sealing_keys != new.sealing_keys).then_some("SealingKeys"),
            (old.login_key != new.login_key).then_some("LoginKey"),
            (old.next_login_key != new.next_login_key).then_some("NextLoginKey"),
        ];
        self.add("secret.keys")
            .list("fields", &Vec::from_iter(changed.into_iter().flatten()))
            .list("added", &only_in(new, old))
            .list("removed", &only_in(old, new));
    }
}

/// Adds where a secret's data comes from.
pub(super) fn describe_origin(fields: &mut Fields, origin: &SecretOrigin) {
    fields.text("driver", origin.driver_name());
    if let Some(sourced) = origin.sourced() {
        fields.text("ref", &sourced.reference);
        fields.text("field", &sourced.field);
    }
}
