//! Flags and key files for encrypting and decrypting backups.

use std::{io::IsTerminal, path::PathBuf};

use waxseal_api_types::backup::{BackupRecipient, BackupRequest};
use waxseal_autolock::{
    UnlockKey,
    backup::{
        Identity, PassphraseCost, Recipient, SALT_BYTES, read_identities, read_new_passphrase,
        read_passphrases, read_recipients,
    },
    unlock::{
        saved_keys::SavedKeys,
        saved_text::EntryKind,
        shares::{CollectedShares, Share, ShareProgress},
    },
};

use crate::{failure::Failure, input::KeyFile};

const KEYGEN_HINT: &str =
    "generate a key pair with `age-keygen -o key.txt`, and don't store key.txt on this host";

/// Flags that select who can decrypt a new backup.
#[derive(Debug, clap::Args)]
pub(super) struct SealFlags {
    /// Encrypt the backup to this age public key, `age1…` (repeatable)
    #[arg(long = "recipient", value_name = "KEY")]
    recipients: Vec<String>,
    /// Encrypt the backup to the public keys in this file, one per line
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    /// Encrypt the backup with the passphrase in this file; lines that start with `# ` are comments
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Also encrypt the backup with the cluster's current unlock key (the default if autolock is on
    /// and you specify no other key)
    #[arg(long)]
    unlock_key: bool,
}

impl SealFlags {
    /// Builds the body of the backup request.
    pub(super) fn body(&self) -> Result<BackupRequest, Failure> {
        let mut recipients = Vec::new();
        for text in &self.recipients {
            recipients.push(recipient(text)?);
        }
        if let Some(path) = &self.recipients_file {
            let file = KeyFile::read(path, "public key")?;
            let found = read_recipients(&file.bytes, |warning| file.warn(warning));
            recipients.extend(found.map_err(|error| file.error(error).hint(KEYGEN_HINT))?);
        }
        if let Some(path) = &self.passphrase_file {
            let file = KeyFile::read(path, "passphrase")?;
            let passphrase = read_new_passphrase(&file.bytes, |warning| file.warn(warning))
                .map_err(|error| file.error(error))?;
            let mut salt = [0; SALT_BYTES];
            getrandom::fill(&mut salt).map_err(|_| {
                Failure::refused("failed to get random bytes from the operating system")
            })?;
            let cost = PassphraseCost::default();
            recipients.push(Recipient::of_passphrase(&passphrase, salt, cost));
        }
        let is_default = recipients.is_empty();
        let recipients: Vec<_> = recipients
            .iter()
            .map(|one| BackupRecipient {
                words: one.words().to_vec(),
                key: hex::encode(one.key()),
            })
            .collect();
        Ok(BackupRequest {
            recipients,
            unlock_key: self.unlock_key || is_default,
        })
    }
}

fn recipient(text: &str) -> Result<Recipient, Failure> {
    Recipient::parse(text.trim())
        .map_err(|error| Failure::usage(format!("--recipient: {error}")).hint(KEYGEN_HINT))
}

/// Flags that provide the key to decrypt a backup.
#[derive(Debug, clap::Args)]
pub(super) struct OpenFlags {
    /// File that contains a recipient's secret key, `AGE-SECRET-KEY-1…`
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// File that contains the passphrase
    #[arg(long, value_name = "FILE", conflicts_with = "identity")]
    passphrase_file: Option<PathBuf>,
    /// File that contains the unlock key in use when the backup was created, or enough key shares
    #[arg(long, value_name = "FILE", conflicts_with_all = ["identity", "passphrase_file"])]
    unlock_key_file: Option<PathBuf>,
}

impl OpenFlags {
    /// Returns the keys to try. Prompts on the terminal if no flag is set.
    pub(super) fn identities(&self, openers: &str) -> Result<Vec<Identity>, Failure> {
        if let Some(path) = &self.identity {
            let file = KeyFile::read(path, "secret key")?;
            return read_identities(&file.bytes, |warning| file.warn(warning))
                .map_err(|error| file.error(error));
        }
        if let Some(path) = &self.passphrase_file {
            return passphrases(&KeyFile::read(path, "passphrase")?);
        }
        if let Some(path) = &self.unlock_key_file {
            return unlock_keys(&KeyFile::read(path, "unlock key")?);
        }
        if !std::io::stdin().is_terminal() {
            return Err(
                Failure::usage("a key or passphrase is required to decrypt the backup").hint(format!(
                    "the backup can be decrypted with {openers}; specify a file with --identity, \
                     --passphrase-file, or --unlock-key-file"
                )),
            );
        }
        // A passphrase may look like a key, so try the input as both a passphrase and a key.
        let typed = KeyFile::from_stdin("passphrase or key")?;
        let mut identities = passphrases(&typed)?;
        identities.extend(unlock_keys(&typed).unwrap_or_default());
        identities.extend(read_identities(&typed.bytes, drop).unwrap_or_default());
        Ok(identities)
    }
}

/// Returns the unlock keys in a file. If there are none, combines the file's shares instead.
fn unlock_keys(file: &KeyFile) -> Result<Vec<Identity>, Failure> {
    let keys = match SavedKeys::parse(&file.bytes) {
        Ok(keys) => keys.into_keys(),
        Err(error) => combine_shares(file)?.ok_or_else(|| file.error(error))?,
    };
    Ok(keys.into_iter().map(Identity::UnlockKey).collect())
}

/// Returns `None` if the file has no valid share.
fn combine_shares(file: &KeyFile) -> Result<Option<Vec<UnlockKey>>, Failure> {
    let (mut shares, mut keys) = (CollectedShares::default(), Vec::new());
    let entries = file.entries(EntryKind::Share)?;
    for share in entries.iter().filter_map(|entry| Share::parse(entry).ok()) {
        shares.add(share);
        keys.extend(shares.find(|_| true).map(|(key, _)| key));
    }
    match shares.progress() {
        Some(ShareProgress {
            collected,
            threshold,
        }) if keys.is_empty() => Err(file.error(format!(
            "found only {collected} of the {threshold} required shares"
        ))),
        progress => Ok(progress.map(|_| keys)),
    }
}

fn passphrases(file: &KeyFile) -> Result<Vec<Identity>, Failure> {
    read_passphrases(&file.bytes, |warning| file.warn(warning)).map_err(|error| file.error(error))
}
