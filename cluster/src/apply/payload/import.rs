//! Creates and updates several secrets atomically.

use std::collections::BTreeSet;

use prost::Message;

use crate::{
    MAX_COMMAND_BYTES, PayloadId, Refusal, State,
    apply::effect::Effect,
    objects::{ImportSecrets, names::secret_name, version_change::Change},
    state::{meta::Stamp, replay_levels::SOURCES_LEVEL},
};

/// Far more than any `.env` file has. Every secret adds an event and an audit record.
const MAX_SECRETS: usize = 1000;
/// Leaves room for the rest of the command.
const MAX_BYTES: usize = MAX_COMMAND_BYTES - 64 * 1024;

impl State {
    /// Checks an import without applying it. Returns whether each update changes its secret's data.
    ///
    /// # Errors
    /// Returns the [`Refusal`] for the first secret that can't be created or updated.
    pub fn check_import(&self, op: &ImportSecrets) -> Result<Vec<bool>, Refusal> {
        self.require_level(SOURCES_LEVEL, "importing secrets")?;
        let updates = op.updated.iter().flat_map(|op| &op.changes);
        if op.created.len() + updates.clone().count() > MAX_SECRETS || op.encoded_len() > MAX_BYTES
        {
            return Err(Refusal::invalid(format!(
                "an import can have up to {MAX_SECRETS} secrets and {MAX_BYTES} bytes"
            ))
            .hint("split the file"));
        }
        let updated = updates
            .clone()
            .filter_map(|change| self.secret(&change.object_id));
        let mut seen = BTreeSet::new();
        for secret in op.created.iter().chain(updated.map(|secret| &**secret)) {
            let name = secret_name(secret);
            if !seen.insert(name.to_ascii_lowercase()) {
                return Err(Refusal::invalid(format!("secret {name:?} is listed twice"))
                    .hint("names ignore case"));
            }
        }
        for secret in &op.created {
            self.check_new_secret(secret, &secret.spec().data)
                .map_err(|error| naming(secret_name(secret), error))?;
        }
        self.check_new_secret_count(op.created.iter().map(secret_name))?;
        let changes = updates.map(|update| match &update.change {
            Some(Change::Data(data)) if !update.is_config => {
                Ok(!self.is_current_data(PayloadId::secret(&update.object_id), data))
            }
            _ => Err(Refusal::missing("data")),
        });
        changes.collect()
    }

    pub(in crate::apply) fn import_secrets(
        &mut self,
        op: ImportSecrets,
        author: &str,
        stamp: &Stamp,
    ) -> Result<Effect, Refusal> {
        self.check_import(&op)?;
        // The updates are the last step that can fail.
        let mut effect = self.change_versions(op.updated.unwrap_or_default(), author, stamp)?;
        for mut secret in op.created {
            let data = super::take_data(&mut secret);
            let changes = self.store_new_secret(secret, &data, author.to_owned(), stamp);
            effect.changes.extend(changes);
        }
        Ok(effect)
    }
}

/// Adds the name to Docker's messages, which assume that there is only one secret.
fn naming(name: &str, error: Refusal) -> Refusal {
    match error {
        Refusal::Invalid { mut reason } => {
            reason.text = format!("secret {name:?}: {reason}");
            Refusal::Invalid { reason }
        }
        other => other,
    }
}
