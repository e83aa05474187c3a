//! Who can open a backup: flags, and the files that they name.

use std::{io::IsTerminal, path::PathBuf};

use waxseal_api_types::backup::{BackupRecipient, BackupRequest};
use waxseal_autolock::{
    CollectedShares, EntryKind, SavedKeys, Share, ShareProgress, UnlockKey,
    backup::{
        Identity, PassphraseCost, Recipient, SALT_BYTES, read_identities, read_new_passphrase,
        read_passphrases, read_recipients,
    },
};

use crate::{failure::Failure, input::KeyFile};

const KEYGEN_HINT: &str =
    "`age-keygen -o key.txt` generates a key pair; keep key.txt off this host";

/// Who can open a new backup.
#[derive(Debug, clap::Args)]
pub(super) struct SealFlags {
    /// Seal it for the holder of this public key of age, `age1…`; repeatable
    #[arg(long = "recipient", value_name = "KEY")]
    recipients: Vec<String>,
    /// Seal it for the public keys in a file, one a line
    #[arg(long, value_name = "FILE")]
    recipients_file: Option<PathBuf>,
    /// Encrypt it with the passphrase in a file; lines that start with `# ` are comments
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Seal it for the cluster's present unlock key too; alone this is the default with autolock
    #[arg(long)]
    unlock_key: bool,
}

impl SealFlags {
    /// The body of the request for a backup.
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
            getrandom::fill(&mut salt)
                .map_err(|_| Failure::refused("the system gave no random bytes"))?;
            let cost = PassphraseCost::default();
            recipients.push(Recipient::of_passphrase(&passphrase, salt, cost));
        }
        let is_default = recipients.is_empty();
        let recipients: Vec<_> = recipients
            .iter()
            .map(|one| BackupRecipient {
                words: one.words().to_vec(),
                key: hex(one.key()),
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

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// What opens an existing backup.
#[derive(Debug, clap::Args)]
pub(super) struct OpenFlags {
    /// File with the secret key of a recipient, `AGE-SECRET-KEY-1…`
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// File with the passphrase
    #[arg(long, value_name = "FILE", conflicts_with = "identity")]
    passphrase_file: Option<PathBuf>,
    /// File with the unlock key that the cluster had when the backup was made, or enough shares of it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["identity", "passphrase_file"])]
    unlock_key_file: Option<PathBuf>,
}

impl OpenFlags {
    /// The keys to try. Without a flag, one is asked for on the terminal.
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
                Failure::usage("nothing was given that opens the backup").hint(format!(
                    "it opens with {openers}: name a file with --identity, --passphrase-file or \
                 --unlock-key-file"
                )),
            );
        }
        // A passphrase may look like a key, so the line is tried as both.
        let typed = KeyFile::from_stdin("passphrase or key")?;
        let mut identities = passphrases(&typed)?;
        identities.extend(unlock_keys(&typed).unwrap_or_default());
        identities.extend(read_identities(&typed.bytes, drop).unwrap_or_default());
        Ok(identities)
    }
}

/// The unlock keys in a file, or else the keys that its shares combine to.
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
            "it has only {collected} of the {threshold} required shares"
        ))),
        progress => Ok(progress.map(|_| keys)),
    }
}

fn passphrases(file: &KeyFile) -> Result<Vec<Identity>, Failure> {
    read_passphrases(&file.bytes, |warning| file.warn(warning)).map_err(|error| file.error(error))
}
