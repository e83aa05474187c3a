//! Runs the stock `docker` CLI against one socket.

use std::{
    fs::OpenOptions,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail};

use crate::{Running, run_with_input, scene::Scene, system::machine::NO_DOCKER};

/// Timeout for one command.
const LIMIT: Duration = Duration::from_secs(60);

/// The result of a command.
#[derive(Debug, Clone)]
pub struct Output {
    /// The exit code, or 128 plus the signal number if a signal killed the command.
    pub code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

impl Output {
    /// Returns standard output as text, without trailing whitespace.
    #[must_use]
    pub fn out(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim_end().to_owned()
    }

    /// Returns standard error as text, without trailing whitespace.
    #[must_use]
    pub fn err(&self) -> String {
        String::from_utf8_lossy(&self.stderr).trim_end().to_owned()
    }
}

/// A client program and the daemon that it connects to.
#[derive(Debug, Clone)]
pub struct Cli {
    /// `None` for the `docker` CLI in a local scenario, where every command fails.
    program: Option<PathBuf>,
    host: String,
    /// Directory that contains the files for mutual TLS.
    certificates: Option<PathBuf>,
    /// The Docker context to use instead of `host`.
    context: Option<String>,
    config: PathBuf,
    record: PathBuf,
}

impl Cli {
    pub(crate) fn new(scene: &Scene, program: Option<&Path>, socket: &Path) -> Cli {
        Cli {
            program: program.map(Path::to_owned),
            host: format!("unix://{}", socket.display()),
            certificates: None,
            context: None,
            config: scene.dir().join("cli-config"),
            record: scene.dir().join("commands.log"),
        }
    }

    /// Returns a client that runs a different program against the same daemon.
    #[must_use]
    pub fn by(&self, program: &Path) -> Cli {
        Cli {
            program: Some(program.to_owned()),
            ..self.clone()
        }
    }

    /// Returns the same client for a TCP address. It uses `ca.pem`, `cert.pem`, and `key.pem` from
    /// the `certificates` directory, or no TLS if that is `None`.
    #[must_use]
    pub fn over_tcp(&self, host: &str, certificates: Option<&Path>) -> Cli {
        Cli {
            host: host.to_owned(),
            certificates: certificates.map(Path::to_owned),
            ..self.clone()
        }
    }

    /// Returns the same client for a Docker context that is in its settings directory.
    #[must_use]
    pub fn with_context(&self, name: &str) -> Cli {
        Cli {
            context: Some(name.to_owned()),
            ..self.clone()
        }
    }

    /// Returns the same client with a different directory for settings and credentials.
    #[must_use]
    pub fn with_config(&self, dir: &Path) -> Cli {
        Cli {
            config: dir.to_owned(),
            ..self.clone()
        }
    }

    /// Runs a command and returns its output, whatever its exit code.
    ///
    /// # Errors
    /// Fails if the command can't be started or times out.
    pub fn run(&self, words: &[&str]) -> Result<Output> {
        self.run_with_input(words, &[])
    }

    /// Runs a command with `input` on its standard input.
    ///
    /// # Errors
    /// Fails if the command can't be started or times out.
    pub fn run_with_input(&self, words: &[&str], input: &[u8]) -> Result<Output> {
        let output = run_with_input(&mut self.command(words)?, input, LIMIT)?;
        self.note(words, &output);
        Ok(output)
    }

    /// Starts a command in the background, with `input` on its standard input. Its output is
    /// appended to `log`.
    ///
    /// # Errors
    /// Fails if the command can't be started.
    pub fn start(&self, words: &[&str], input: &[u8], log: &Path) -> Result<Running> {
        Running::start_with_input(&mut self.command(words)?, input, log)
    }

    fn command(&self, words: &[&str]) -> Result<Command> {
        let mut command = Command::new(self.program.as_ref().context(NO_DOCKER)?);
        if let Some(context) = &self.context {
            command.args(["--context", context]);
        }
        command
            .args(words)
            // The waxseal CLI would prefer it to DOCKER_HOST.
            .env_remove("WAXSEAL_HOST")
            .env("DOCKER_HOST", &self.host)
            .env("DOCKER_CONFIG", &self.config)
            .env("DOCKER_CLI_HINTS", "false");
        if let Some(certificates) = &self.certificates {
            command
                .env("DOCKER_TLS_VERIFY", "1")
                .env("DOCKER_CERT_PATH", certificates);
        }
        Ok(command)
    }

    /// Runs a command that must succeed, and returns its standard output.
    ///
    /// # Errors
    /// Returns the command's error output if it fails.
    pub fn ok(&self, words: &[&str]) -> Result<String> {
        self.ok_with_input(words, &[])
    }

    /// Like `ok`, for a command whose arguments are separated by whitespace.
    ///
    /// # Errors
    /// Returns the command's error output if it fails.
    pub fn ok_line(&self, line: &str) -> Result<String> {
        self.ok(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Like `ok`, with `input` on standard input.
    ///
    /// # Errors
    /// Returns the command's error output if it fails.
    pub fn ok_with_input(&self, words: &[&str], input: &[u8]) -> Result<String> {
        let output = self.run_with_input(words, input)?;
        if output.code != 0 {
            bail!(
                "`{}` ended with {}: {}",
                words.join(" "),
                output.code,
                output.err()
            );
        }
        Ok(output.out())
    }

    /// Runs a command that must fail with exit code 1, and returns its standard error.
    ///
    /// # Errors
    /// Fails if the command exits with any other code.
    pub fn fails(&self, words: &[&str]) -> Result<String> {
        self.fails_with_input(words, &[])
    }

    /// Like `fails`, with `input` on standard input.
    ///
    /// # Errors
    /// Fails if the command doesn't exit with code 1.
    pub fn fails_with_input(&self, words: &[&str], input: &[u8]) -> Result<String> {
        let output = self.run_with_input(words, input)?;
        if output.code != 1 {
            bail!(
                "`{}` was to fail with 1, ended with {}: {} {}",
                words.join(" "),
                output.code,
                output.out(),
                output.err()
            );
        }
        Ok(output.err())
    }

    /// Runs a command that must fail with exactly this error from the daemon.
    ///
    /// # Errors
    /// Fails if the exit code or the message is different.
    pub fn refused(&self, words: &[&str], message: &str) -> Result<()> {
        self.refused_with_input(words, &[], message)
    }

    /// Like `refused`, with `input` on standard input.
    ///
    /// # Errors
    /// Fails if the exit code or the message is different.
    pub fn refused_with_input(&self, words: &[&str], input: &[u8], message: &str) -> Result<()> {
        let said = self.fails_with_input(words, input)?;
        let expected = format!("Error response from daemon: {}", message.trim());
        if said.lines().next() != expected.lines().next() || !said.starts_with(&expected) {
            bail!(
                "`{}`\n  said     {said}\n  expected {expected}",
                words.join(" ")
            );
        }
        Ok(())
    }

    /// Logs a command and its output for debugging failures. The input isn't logged.
    fn note(&self, words: &[&str], output: &Output) {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.record);
        if let Ok(mut file) = file {
            let _ = writeln!(
                file,
                "[{}] {}\n-> {}\n{}\n{}",
                self.context.as_ref().unwrap_or(&self.host),
                words.join(" "),
                output.code,
                output.out(),
                output.err()
            );
        }
    }
}
