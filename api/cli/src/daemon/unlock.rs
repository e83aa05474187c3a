//! `--unlock-key-file`, `--unlock-key-command` and `--unlock-key-save-command`.

use std::{ffi::OsString, path::PathBuf};

use waxseal_daemon::{CommandLine, KeyPlace, UnlockSettings};

use super::{
    args::Args,
    file::{FileSettings, text},
};
use crate::failure::Failure;

/// Prefix of the name of a systemd credential.
const CREDENTIAL: &str = "credential:";

/// The ways to unlock this node's manager without a human.
pub(super) fn settings(
    args: &Args,
    file: &FileSettings,
    credentials: Option<OsString>,
) -> Result<UnlockSettings, Failure> {
    let key_file = text(&args.unlock_key_file, &file.unlock_key_file);
    let command = text(&args.unlock_key_command, &file.unlock_key_command);
    let save = text(&args.unlock_key_save_command, &file.unlock_key_save_command);
    let settings = UnlockSettings {
        key_file: key_file
            .map(|given| place(&given, credentials))
            .transpose()?,
        command: command_line("--unlock-key-command", command)?,
        save_command: command_line("--unlock-key-save-command", save)?,
    };
    let stores_nowhere = settings.save_command.is_some()
        && settings.command.is_none()
        && !matches!(settings.key_file, Some(KeyPlace::Credential { .. }));
    if stores_nowhere {
        return Err(Failure::usage(
            "--unlock-key-save-command stores the key for --unlock-key-command or a systemd \
             credential, and neither is given",
        )
        .hint("leave it out; the daemon itself updates the file of --unlock-key-file"));
    }
    Ok(settings)
}

fn place(given: &str, credentials: Option<OsString>) -> Result<KeyPlace, Failure> {
    let refused = |why: &str, hint: &str| {
        Failure::usage(format!("--unlock-key-file: {why}")).hint(hint.to_owned())
    };
    if given.starts_with("SWMKEY-") {
        return Err(refused(
            "this is a key, and every user can see it here",
            "name a file that holds it, and rotate this key: waxseal swarm unlock-key --rotate",
        ));
    }
    match given.strip_prefix(CREDENTIAL) {
        Some(name) if name.is_empty() || name.contains('/') => Err(refused(
            &format!("'{name}' is no name of a systemd credential"),
            "write credential:NAME, with the name from LoadCredentialEncrypted=NAME:FILE",
        )),
        Some(name) => Ok(KeyPlace::Credential {
            name: name.to_owned(),
            directory: credentials.map(PathBuf::from),
        }),
        None if given.starts_with('/') => Ok(KeyPlace::File(PathBuf::from(given))),
        None => Err(refused(
            &format!("'{given}' is no full path"),
            "write /PATH/TO/FILE or credential:NAME",
        )),
    }
}

fn command_line(flag: &str, given: Option<String>) -> Result<Option<CommandLine>, Failure> {
    let line = given.map(|given| given.parse()).transpose();
    line.map_err(|error: waxseal_daemon::NotACommandLine| {
        Failure::usage(format!("{flag}: {error}"))
            .hint("write the full path of a program and its arguments, with spaces between them")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &str, command: &str, save: &str) -> Result<UnlockSettings, Failure> {
        let args = Args {
            unlock_key_file: Some(file.to_owned()),
            unlock_key_command: Some(command.to_owned()),
            unlock_key_save_command: Some(save.to_owned()),
            ..Args::default()
        };
        settings(
            &args,
            &FileSettings::default(),
            Some("/run/credentials/x".into()),
        )
    }

    #[test]
    fn keys_relative_paths_and_shell_text_are_refused() {
        for (file, command, save, why) in [
            ("SWMKEY-1-abc", "", "", "this is a key"),
            ("key", "", "", "no full path"),
            ("credential:a/b", "", "", "no name"),
            ("credential:", "", "", "no name"),
            ("", "vault get", "", "full path of a program"),
            ("", "/bin/cat /k | tail", "", "script"),
            ("", "", "/bin/store", "neither is given"),
            ("/k", "", "/bin/store", "neither is given"),
        ] {
            let failure = read(file, command, save).unwrap_err();
            assert!(failure.message.contains(why), "{}", failure.message);
            assert!(!failure.message.contains("SWMKEY-1-abc"));
            assert!(failure.hint.is_some());
        }
    }

    #[test]
    fn all_ways_are_off_by_default() {
        assert_eq!(read("", "", "").unwrap(), UnlockSettings::default());
        let on = read("credential:key", "/bin/get a", "/bin/store").unwrap();
        let directory = Some(PathBuf::from("/run/credentials/x"));
        let name = "key".to_owned();
        assert_eq!(on.key_file, Some(KeyPlace::Credential { name, directory }));
        assert_eq!(on.command.unwrap().to_string(), "/bin/get");
    }
}
