//! Runs operator-supplied commands that fetch or save the unlock key, for example in a KMS or a
//! password manager.
//!
//! The key is passed only through pipes, never in arguments or the environment.

use std::{io, process::ExitStatus, time::Duration};

use waxseal_autolock::unlock::{
    saved_keys::{MAX_SAVED_KEYS_BYTES, SavedKeys, SavedKeysError},
    unlock_key::UNLOCK_KEY_PREFIX,
};
use waxseal_sources::{CommandLine, Run};
use waxseal_wire::peer_text;
use zeroize::Zeroizing;

use super::running_save::RunningSave;

/// Command timeout. Even a KMS on another continent responds within seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const PROTECTION: &str = "this protects a stolen disk if the thief can't use the command to fetch the key, but not a \
     host that can still run the command";

/// Error from a command that fetches or saves the unlock key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum CommandError {
    #[error("failed to start {program}")]
    Start { program: String, source: io::Error },
    #[error("{program} did not exit within {} s and was killed{said}", limit.as_secs())]
    TimedOut {
        program: String,
        limit: Duration,
        said: String,
    },
    #[error("{program} failed with {status}{said}")]
    Failed {
        program: String,
        status: ExitStatus,
        said: String,
    },
    #[error("invalid output from {program}")]
    Output {
        program: String,
        source: SavedKeysError,
    },
}

/// Runs the program and returns the keys that it prints.
///
/// # Errors
/// Returns a [`CommandError`] that includes the program's standard error.
pub(super) async fn fetch(command: &CommandLine) -> Result<SavedKeys, CommandError> {
    let output = run(command, b"", TIMEOUT, |_| ()).await?;
    SavedKeys::parse(&output).map_err(|source| CommandError::Output {
        program: command.to_string(),
        source,
    })
}

/// Runs the program with the keys on its standard input.
///
/// # Errors
/// Returns a [`CommandError`] that includes the program's standard error.
pub(crate) async fn save(
    command: &CommandLine,
    keys: &str,
    running: &RunningSave,
) -> Result<(), CommandError> {
    let saved = run(command, keys.as_bytes(), TIMEOUT, |pid| running.record(pid)).await;
    running.clear();
    saved.map(|_output| ())
}

async fn run(
    command: &CommandLine,
    input: &[u8],
    timeout: Duration,
    started: impl FnOnce(u32),
) -> Result<Zeroizing<Vec<u8>>, CommandError> {
    let program = command.to_string();
    let run = Run {
        input,
        max_output_bytes: MAX_SAVED_KEYS_BYTES + 1,
        timeout,
    };
    let outcome = match command.run_tracked(run, started).await {
        Ok(outcome) => outcome,
        Err(source) => return Err(CommandError::Start { program, source }),
    };
    let said = error_text(&outcome.stderr);
    match outcome.status {
        Some(status) if status.success() => Ok(outcome.stdout),
        Some(status) => Err(CommandError::Failed {
            program,
            status,
            said,
        }),
        None => Err(CommandError::TimedOut {
            program,
            limit: timeout,
            said,
        }),
    }
}

/// Returns `: TEXT`, escaped, truncated, and with keys redacted. Empty if there was no output.
fn error_text(stderr: &[u8]) -> String {
    match String::from_utf8_lossy(stderr).trim() {
        "" => String::new(),
        text => format!(": {}", peer_text(&redact_keys(text))),
    }
}

/// Redacts unlock keys, because some programs echo their input in error messages.
fn redact_keys(text: &str) -> String {
    let mut parts = text.split(UNLOCK_KEY_PREFIX);
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_key =
            |character: char| character.is_ascii_alphanumeric() || "+/".contains(character);
        shown.push_str(UNLOCK_KEY_PREFIX);
        shown.push_str("...");
        shown.push_str(part.trim_start_matches(is_key));
    }
    shown
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, fs, os::unix::fs::PermissionsExt, path::Path, time::Instant};

    use waxseal_autolock::UnlockKey;

    use super::*;

    fn key() -> UnlockKey {
        UnlockKey::from_slice(&[5; 32]).unwrap()
    }

    fn script(dir: &Path, text: &str) -> CommandLine {
        let path = dir.join("script");
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
        path.to_str().unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn failures_show_what_the_program_said_without_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let text = key().to_text();
        let noisy = format!("printf 'no\\033[2J token {}!' >&2; exit 3", *text);
        let failed = fetch(&script(dir.path(), &noisy)).await.unwrap_err();
        let shown = failed.to_string();
        assert!(
            shown.contains("exit status: 3: no\\u{1b}[2J token SWMKEY-1-...!"),
            "{shown}"
        );
        let endless = script(dir.path(), "yes no | head -c 1000000 >&2; exit 1");
        assert!(fetch(&endless).await.unwrap_err().to_string().len() < 500);
        let silent = fetch(&script(dir.path(), "true")).await.unwrap_err();
        assert_matches!(
            silent,
            CommandError::Output {
                source: SavedKeysError::Empty,
                ..
            }
        );
        let endless = fetch(&script(dir.path(), "yes | head -c 1000000")).await;
        let source = SavedKeysError::TooLong;
        assert_matches!(endless, Err(CommandError::Output { source: found, .. }) if found == source);
        let missing: CommandLine = "/nonexistent/program".parse().unwrap();
        assert_matches!(fetch(&missing).await, Err(CommandError::Start { .. }));
    }

    #[tokio::test]
    async fn a_program_is_killed_with_its_children_at_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let pid = dir.path().join("pid");
        let hangs = format!("sleep 600 & echo $! >{}; wait", pid.display());
        let begun = Instant::now();
        let line = script(dir.path(), &hangs);
        // A busy machine may take a moment to start the shell.
        let killed = run(&line, b"", Duration::from_secs(3), |_| ()).await;
        assert_matches!(killed, Err(CommandError::TimedOut { .. }));
        assert!(begun.elapsed() < Duration::from_secs(60));
        let pid = fs::read_to_string(pid).unwrap();
        let state = || fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        for _ in 0..500 {
            // Without an init process, the dead child remains a zombie.
            if state().is_empty() || state().contains(") Z ") {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the child still runs: {}", state());
    }

    #[tokio::test]
    async fn keys_go_through_pipes() {
        let dir = tempfile::tempdir().unwrap();
        let kept = dir.path().join("kept");
        let store = script(dir.path(), &format!("cat >{}", kept.display()));
        let running = RunningSave::in_dir(dir.path());
        save(&store, &SavedKeys::encode(&[&key()]), &running)
            .await
            .unwrap();
        let load = script(dir.path(), &format!("cat {}", kept.display()));
        assert_eq!(fetch(&load).await.unwrap().keys(), [key()]);
    }
}
