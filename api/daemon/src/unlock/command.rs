//! Runs operator-supplied commands that fetch or save the unlock key, for example in a KMS or a
//! password manager.
//!
//! The key is passed only through pipes, never in arguments or the environment.

use std::{
    fmt, io,
    process::{ExitStatus, Stdio},
    str::FromStr,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};
use waxseal_autolock::{MAX_SAVED_KEYS_BYTES, SavedKeys, SavedKeysError, UNLOCK_KEY_PREFIX};
use waxseal_wire::peer_text;
use zeroize::Zeroizing;

/// Command timeout. Even a KMS on another continent responds within seconds.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes to keep from a command's standard error.
const MAX_STDERR_BYTES: usize = 4096;
/// Characters that only have their special meaning in a shell.
const SHELL_CHARACTERS: &[char] = &[
    '\'', '"', '\\', '$', '`', '|', '&', ';', '<', '>', '(', ')', '*', '?', '~', '\n',
];

pub(super) const PROTECTION: &str = "this protects a stolen disk if the thief can't use the command to fetch the key, but not a \
     host that can still run the command";

/// A program and its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandLine {
    program: String,
    arguments: Vec<String>,
}

/// Error for a command line that can't be run without a shell.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandLineError {
    /// The command doesn't start with an absolute path.
    #[error("'{0}' does not start with the absolute path of a program")]
    Path(String),
    /// The command contains a shell metacharacter.
    #[error(
        "the command runs without a shell, so it can't contain '{0}'; put the command in a script"
    )]
    Shell(char),
}

impl FromStr for CommandLine {
    type Err = CommandLineError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(character) = text.trim().chars().find(|it| SHELL_CHARACTERS.contains(it)) {
            return Err(CommandLineError::Shell(character));
        }
        let mut words = text.split_whitespace().map(str::to_owned);
        match words.next() {
            Some(program) if program.starts_with('/') => Ok(Self {
                program,
                arguments: words.collect(),
            }),
            _ => Err(CommandLineError::Path(text.trim().to_owned())),
        }
    }
}

/// Omits the arguments, which may contain account names.
impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.program)
    }
}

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

impl CommandLine {
    /// Runs the program and returns the keys that it prints.
    ///
    /// # Errors
    /// Returns a [`CommandError`] that includes the program's standard error.
    pub(crate) async fn fetch(&self) -> Result<SavedKeys, CommandError> {
        let output = self.run(b"", TIMEOUT).await?;
        SavedKeys::parse(&output).map_err(|source| CommandError::Output {
            program: self.program.clone(),
            source,
        })
    }

    /// Runs the program with the keys on its standard input.
    ///
    /// # Errors
    /// Returns a [`CommandError`] that includes the program's standard error.
    pub(crate) async fn save(&self, keys: &str) -> Result<(), CommandError> {
        self.run(keys.as_bytes(), TIMEOUT).await.map(|_output| ())
    }

    async fn run(
        &self,
        input: &[u8],
        timeout: Duration,
    ) -> Result<Zeroizing<Vec<u8>>, CommandError> {
        let program = || self.program.clone();
        let start = |source| CommandError::Start {
            program: program(),
            source,
        };
        let mut child = Command::new(&self.program)
            .args(&self.arguments)
            // These variables are meant only for the daemon.
            .env_remove("NOTIFY_SOCKET")
            .env_remove("LISTEN_FDS")
            .env_remove("LISTEN_PID")
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Use a new process group so that the program's children can be killed too.
            .process_group(0)
            .spawn()
            .map_err(start)?;
        let mut group = ProcessGroup::from_child(&child);
        let mut output = Buffer::new(MAX_SAVED_KEYS_BYTES + 1);
        let mut errors = Buffer::new(MAX_STDERR_BYTES);
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let working = async {
            let writing = async move {
                if let Some(mut stdin) = stdin {
                    // Ignore errors, since a program that needs no input may close the pipe.
                    let _ = stdin.write_all(input).await;
                }
            };
            let ((), (), ()) = tokio::join!(writing, output.fill(stdout), errors.fill(stderr));
            child.wait().await
        };
        let ended = tokio::time::timeout(timeout, working).await;
        let said = errors.as_text();
        match ended {
            Err(_) => {
                group.kill();
                // Reap the killed process to avoid leaving a zombie.
                let _ = child.wait().await;
                Err(CommandError::TimedOut {
                    program: program(),
                    limit: timeout,
                    said,
                })
            }
            Ok(status) => {
                group.release();
                match status.map_err(start)? {
                    status if status.success() => Ok(output.0),
                    status => Err(CommandError::Failed {
                        program: program(),
                        status,
                        said,
                    }),
                }
            }
        }
    }
}

/// A program and its children, which are all killed on drop.
struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    fn from_child(child: &Child) -> ProcessGroup {
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        ProcessGroup(pid.and_then(Pid::from_raw))
    }

    fn kill(&mut self) {
        if let Some(group) = self.0.take() {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    fn release(&mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The first bytes of a program's output, kept in a buffer that is never reallocated.
struct Buffer(Zeroizing<Vec<u8>>);

impl Buffer {
    fn new(limit: usize) -> Buffer {
        Buffer(Zeroizing::new(Vec::with_capacity(limit)))
    }

    /// Reads until EOF, discarding anything that doesn't fit.
    async fn fill(&mut self, source: Option<impl AsyncRead + Unpin>) {
        let Some(mut source) = source else { return };
        let mut part = Zeroizing::new([0; 4096]);
        while let Ok(read @ 1..) = source.read(&mut part[..]).await {
            let room = self.0.capacity() - self.0.len();
            self.0.extend_from_slice(&part[..read.min(room)]);
        }
    }

    /// Returns `: TEXT`, escaped, truncated, and with keys redacted. Empty if there was no output.
    fn as_text(&self) -> String {
        let text = String::from_utf8_lossy(&self.0);
        match text.trim() {
            "" => String::new(),
            text => format!(": {}", peer_text(&redact_keys(text))),
        }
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
    use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Instant};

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

    #[test]
    fn only_plain_command_lines_are_accepted() {
        let refused = |text: &str| text.parse::<CommandLine>().unwrap_err();
        assert!(matches!(refused("vault kv get"), CommandLineError::Path(_)));
        assert!(matches!(refused(" "), CommandLineError::Path(_)));
        for shell in ["/bin/cat /k | tail", "/bin/echo $KEY", "/bin/sh -c 'x'"] {
            assert!(
                matches!(refused(shell), CommandLineError::Shell(_)),
                "{shell}"
            );
        }
        let line: CommandLine = "/usr/bin/vault  kv get".parse().unwrap();
        assert_eq!(line.to_string(), "/usr/bin/vault");
        assert_eq!(line.arguments, ["kv", "get"]);
    }

    #[tokio::test]
    async fn failures_show_what_the_program_said_without_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let text = key().to_text();
        let noisy = format!("printf 'no\\033[2J token {}!' >&2; exit 3", &*text);
        let failed = script(dir.path(), &noisy).fetch().await.unwrap_err();
        let shown = failed.to_string();
        assert!(
            shown.contains("exit status: 3: no\\u{1b}[2J token SWMKEY-1-...!"),
            "{shown}"
        );
        let endless = script(dir.path(), "yes no | head -c 1000000 >&2; exit 1");
        assert!(endless.fetch().await.unwrap_err().to_string().len() < 500);
        let silent = script(dir.path(), "true").fetch().await.unwrap_err();
        assert!(matches!(
            silent,
            CommandError::Output {
                source: SavedKeysError::Empty,
                ..
            }
        ));
        let endless = script(dir.path(), "yes | head -c 1000000").fetch().await;
        let source = SavedKeysError::TooLong;
        assert!(
            matches!(endless, Err(CommandError::Output { source: found, .. }) if found == source)
        );
        let missing: CommandLine = "/nonexistent/program".parse().unwrap();
        assert!(matches!(
            missing.fetch().await,
            Err(CommandError::Start { .. })
        ));
    }

    #[tokio::test]
    async fn a_program_is_killed_with_its_children_at_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let pid = dir.path().join("pid");
        let hangs = format!("sleep 600 & echo $! >{}; wait", pid.display());
        let begun = Instant::now();
        let line = script(dir.path(), &hangs);
        // A busy machine may take a moment to start the shell.
        let killed = line.run(b"", Duration::from_secs(3)).await;
        assert!(matches!(killed, Err(CommandError::TimedOut { .. })));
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
        store.save(&SavedKeys::encode(&[&key()])).await.unwrap();
        let fetch = script(dir.path(), &format!("cat {}", kept.display()));
        assert_eq!(fetch.fetch().await.unwrap().keys(), [key()]);
    }
}
