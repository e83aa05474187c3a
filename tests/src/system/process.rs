//! Runs child processes, either as commands with a timeout or as daemons that log to a file.

use std::{
    ffi::OsStr,
    fs::{File, OpenOptions},
    io::{Read, Write},
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, kill_process, set_parent_process_death_signal, waitid,
};

use crate::{Output, checks::wait::stretched, system::leftovers};

/// Interval for polling a child process.
const PAUSE: Duration = Duration::from_millis(5);

/// Runs a command to completion, without input.
///
/// # Errors
/// Fails if the command can't be started, or doesn't finish within `limit` and is killed.
pub fn run(command: &mut Command, limit: Duration) -> Result<Output> {
    run_with_input(command, &[], limit)
}

/// Runs a command to completion, with `input` on its standard input.
///
/// # Errors
/// Fails if the command can't be started, or doesn't finish within `limit` and is killed.
pub fn run_with_input(command: &mut Command, input: &[u8], limit: Duration) -> Result<Output> {
    let name = describe(command);
    let limit = stretched(limit);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {name}"))?;
    let begin = Instant::now();
    if let Some(mut stdin) = child.stdin.take() {
        let input = input.to_vec();
        // Ignore write errors, because the child may close the pipe without reading.
        thread::spawn(move || stdin.write_all(&input));
    }
    let stdout = collect(child.stdout.take());
    let stderr = collect(child.stderr.take());
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if begin.elapsed() > limit {
            let _ = child.kill();
            let _ = child.wait();
            let said = String::from_utf8_lossy(&rest(&stderr)).into_owned();
            bail!("{name} did not end within {limit:?}; it was killed; it had said: {said}");
        }
        thread::sleep(PAUSE);
    };
    Ok(Output {
        code: status
            .code()
            .unwrap_or_else(|| 128 + status.signal().unwrap_or(0)),
        stdout: rest(&stdout),
        stderr: rest(&stderr),
    })
}

fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words
        .map(OsStr::to_string_lossy)
        .collect::<Vec<_>>()
        .join(" ")
}

fn collect(pipe: Option<impl Read + Send + 'static>) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            let _ = pipe.read_to_end(&mut bytes);
        }
        sender.send(bytes)
    });
    receiver
}

/// Returns the collected output. Waits only briefly if a grandchild keeps the pipe open.
fn rest(receiver: &mpsc::Receiver<Vec<u8>>) -> Vec<u8> {
    receiver
        .recv_timeout(Duration::from_secs(5))
        .unwrap_or_default()
}

/// A running daemon whose output is appended to a file. It is killed when dropped.
#[derive(Debug)]
pub struct Running {
    child: Child,
    log: PathBuf,
}

impl Running {
    /// Starts the command line in `words`. The process is killed when the thread that started it
    /// exits.
    ///
    /// # Errors
    /// Fails if the process can't be started.
    pub fn start(words: &[String], environment: &[(&str, &str)], log: &Path) -> Result<Running> {
        let (program, arguments) = words.split_first().context("the command is empty")?;
        let mut command = Command::new(program);
        command.args(arguments);
        let die_with_parent = || Ok(set_parent_process_death_signal(Some(Signal::KILL))?);
        #[expect(unsafe_code, reason = "only the child can set its parent death signal")]
        // SAFETY: The closure makes one system call. It doesn't allocate or take a lock.
        unsafe {
            command.pre_exec(die_with_parent);
        }
        command.envs(environment.iter().copied());
        Running::start_command(&mut command, log)
    }

    /// Starts a command without wrapping it.
    ///
    /// # Errors
    /// Fails if the process can't be started.
    pub fn start_command(command: &mut Command, log: &Path) -> Result<Running> {
        Running::spawn(command.stdin(Stdio::null()), log)
    }

    /// Like `start_command`, with `input` on standard input. The input must fit in a pipe.
    pub(crate) fn start_with_input(
        command: &mut Command,
        input: &[u8],
        log: &Path,
    ) -> Result<Running> {
        let (reader, mut writer) = std::io::pipe()?;
        writer.write_all(input)?;
        Running::spawn(command.stdin(reader), log)
    }

    fn spawn(command: &mut Command, log: &Path) -> Result<Running> {
        let output = OpenOptions::new().create(true).append(true).open(log)?;
        let name = describe(command);
        let child = command
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("start {name}"))?;
        Ok(Running {
            child,
            log: log.to_owned(),
        })
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// Fails if the process no longer exists.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).with_context(|| format!("send {signal:?} to {}", self.pid()))
    }

    /// Returns the exit status, or `None` if the process is still running.
    ///
    /// # Errors
    /// Fails if wait(2) fails.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the process is still running after `limit`.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let limit = stretched(limit);
        let begin = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if begin.elapsed() > limit {
                bail!(
                    "process {} still runs after {limit:?}; its log: {}",
                    self.pid(),
                    self.tail()
                );
            }
            thread::sleep(PAUSE);
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    /// Fails if wait(2) fails.
    pub fn kill(&mut self) -> Result<()> {
        let _ = self.child.kill();
        self.child.wait()?;
        Ok(())
    }

    /// Kills the process, and returns the children that it had at that moment.
    pub(crate) fn kill_and_list_children(&mut self) -> Result<Vec<(u32, String)>> {
        if self.ended()?.is_some() {
            return Ok(Vec::new());
        }
        // Pause the process first, so that it can't start another child.
        self.signal(Signal::STOP)?;
        let events = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), events)?;
        let children = leftovers::children(self.pid())?;
        self.kill()?;
        Ok(children)
    }

    /// Returns the tail of the process's log.
    #[must_use]
    pub fn tail(&self) -> String {
        tail(&self.log)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Returns the last lines of a file.
fn tail(path: &Path) -> String {
    const BYTES: usize = 2000;
    let mut bytes = Vec::new();
    if let Ok(mut file) = File::open(path) {
        let _ = file.read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(BYTES)..]).into_owned()
}
