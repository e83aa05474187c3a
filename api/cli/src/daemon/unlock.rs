//! `--unlock-key-file`, `--unlock-key-command` and `--unlock-key-save-command`.

use std::{ffi::OsString, path::PathBuf};

use waxseal_daemon::{CommandLine, KeyLocation, UnlockSettings};

use super::{
    args::Args,
    file::{FileSettings, text},
};
use crate::failure::Failure;

/// Prefix that selects a systemd credential.
const CREDENTIAL: &str = "credential:";

/// Builds the settings for unlocking this node's manager automatically.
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
            .map(|given| parse_key_location(&given, credentials))
            .transpose()?,
        command: command_line("--unlock-key-command", command)?,
        save_command: command_line("--unlock-key-save-command", save)?,
    };
    let stores_nowhere = settings.save_command.is_some()
        && settings.command.is_none()
        && !matches!(settings.key_file, Some(KeyLocation::Credential { .. }));
    if stores_nowhere {
        return Err(Failure::usage(
            "--unlock-key-save-command requires --unlock-key-command or a systemd credential",
        )
        .hint("remove the flag; the daemon updates the file in --unlock-key-file automatically"));
    }
    Ok(settings)
}

fn parse_key_location(given: &str, credentials: Option<OsString>) -> Result<KeyLocation, Failure> {
    let refused = |why: &str, hint: &str| {
        Failure::usage(format!("--unlock-key-file: {why}")).hint(hint.to_owned())
    };
    if given.starts_with("SWMKEY-") {
        return Err(refused(
            "the value is an unlock key instead of a path, and other users can see it",
            "rotate the key with `waxseal swarm unlock-key --rotate`, and specify a file that \
             contains the new key",
        ));
    }
    match given.strip_prefix(CREDENTIAL) {
        Some(name) if name.is_empty() || name.contains('/') => Err(refused(
            &format!("'{name}' is not a valid systemd credential name"),
            "use credential:NAME, with the name from LoadCredentialEncrypted=NAME:FILE",
        )),
        Some(name) => Ok(KeyLocation::Credential {
            name: name.to_owned(),
            directory: credentials.map(PathBuf::from),
        }),
        None if given.starts_with('/') => Ok(KeyLocation::File(PathBuf::from(given))),
        None => Err(refused(
            &format!("'{given}' is not an absolute path"),
            "use /PATH/TO/FILE or credential:NAME",
        )),
    }
}

fn command_line(flag: &str, given: Option<String>) -> Result<Option<CommandLine>, Failure> {
    let line = given.map(|given| given.parse()).transpose();
    line.map_err(|error: waxseal_daemon::CommandLineError| {
        Failure::usage(format!("{flag}: {error}"))
            .hint("specify the program's absolute path and its arguments, separated by spaces")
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
            ("SWMKEY-1-abc", "", "", "is an unlock key"),
            ("key", "", "", "not an absolute path"),
            ("credential:a/b", "", "", "not a valid systemd credential"),
            ("credential:", "", "", "not a valid systemd credential"),
            ("", "vault get", "", "absolute path of a program"),
            ("", "/bin/cat /k | tail", "", "script"),
            ("", "", "/bin/store", "requires --unlock-key-command"),
            ("/k", "", "/bin/store", "requires --unlock-key-command"),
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
        assert_eq!(
            on.key_file,
            Some(KeyLocation::Credential { name, directory })
        );
        assert_eq!(on.command.unwrap().to_string(), "/bin/get");
    }
}
