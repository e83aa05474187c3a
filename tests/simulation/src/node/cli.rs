//! Runs the real `waxseal` command as a simulated process.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
    sync::{LazyLock, mpsc},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use waxseal_tests::Output;

use crate::os::{Host, Process};

/// Timeout for one command.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Building the parser takes longer than running most commands.
static PARSER: LazyLock<Mutex<clap::Command>> = LazyLock::new(|| waxseal::command().into());

/// The `waxseal` command on one host.
#[derive(Clone, Debug)]
pub struct Cli {
    host: Host,
    socket: String,
}

impl Cli {
    pub(super) fn new(host: Host, socket: &Path) -> Cli {
        let socket = format!("unix://{}", socket.display());
        Cli { host, socket }
    }

    /// Runs a command with `input` on its standard input, and returns its output and exit code.
    ///
    /// # Errors
    /// Fails if the command times out.
    ///
    /// # Panics
    /// Panics if the command or a flag doesn't exist.
    pub fn run_with_input(&self, words: &[&str], input: &[u8]) -> Result<Output> {
        let prefix = ["waxseal", "-H", &self.socket];
        let line = Vec::from_iter(prefix.iter().chain(words).map(std::ffi::OsString::from));
        let parsed = PARSER.lock().try_get_matches_from_mut(&line);
        let parsed = match parsed {
            Ok(parsed) => parsed,
            Err(help) if !help.use_stderr() => {
                return Ok(Output {
                    code: 0,
                    stdout: help.to_string().into_bytes(),
                    stderr: Vec::new(),
                });
            }
            Err(error) => panic!("{words:?}: {error}"),
        };
        let (sender, exited) = mpsc::channel();
        let process = Process::spawn(self.host, input, None, move || {
            let code = waxseal::run_parsed(parsed, &line);
            // All simulated processes share the standard library's buffers, so leave them empty.
            let _ = io::stdout().flush();
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            let _ = sender.send((0..=u8::MAX).find(|byte| ExitCode::from(*byte) == code));
        });
        let Ok(Some(code)) = exited.recv_timeout(TIMEOUT) else {
            process.kill();
            bail!("`{}` didn't finish within {TIMEOUT:?}", words.join(" "));
        };
        let ([stdout, stderr], code) = (process.take_output(), code.into());
        Ok(Output {
            code,
            stdout,
            stderr,
        })
    }

    /// Runs a command that must succeed, and returns its standard output.
    ///
    /// # Errors
    /// Returns the command's error output if it fails.
    pub fn ok_with_input(&self, words: &[&str], input: &[u8]) -> Result<String> {
        let output = self.run_with_input(words, input)?;
        let name = words[..words.len().min(2)].join(" ");
        ensure!(output.code == 0, "{name}: {}", output.err());
        Ok(output.out())
    }

    /// Like `ok_with_input`, without input.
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

    /// Like `run_with_input`, without input.
    ///
    /// # Errors
    /// Fails if the command times out.
    pub fn run(&self, words: &[&str]) -> Result<Output> {
        self.run_with_input(words, &[])
    }

    /// Runs a command that must fail with exit code 1, and returns its standard error.
    ///
    /// # Errors
    /// Fails if the command exits with any other code.
    pub fn fails(&self, words: &[&str]) -> Result<String> {
        let output = self.run(words)?;
        let (code, out, err) = (output.code, output.out(), output.err());
        ensure!(code == 1, "{words:?} exited with {code}: {out} {err}");
        Ok(err)
    }
}
