//! Runs a command with a time limit, for `exec` sources and for the daemon's unlock commands.
//!
//! Input and output pass only through pipes, never through arguments or the environment.

use std::{
    io::{self, Write},
    os::fd::OwnedFd,
    pin::pin,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::{
    fs::{Mode, OFlags, open},
    process::{Pid, Signal, kill_process_group},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, ChildStdin, Command},
};
use zeroize::Zeroizing;

use super::{command_line::CommandLine, user::User};

/// Maximum number of bytes to keep from a command's standard error.
const MAX_STDERR_BYTES: usize = 4096;
/// The number of bytes that always fit in an empty pipe.
const MIN_PIPE_BYTES: usize = 4096;
/// Time that the children of a confined program have to finish writing after the program exits.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The input and the limits for one run of a command.
#[derive(Clone, Copy)]
pub struct Run<'a> {
    /// Bytes for the program's standard input.
    pub input: &'a [u8],
    /// Maximum number of bytes to keep from the program's standard output.
    pub max_output_bytes: usize,
    /// Time after which the program and its children are killed.
    pub timeout: Duration,
}

/// The result of a command that was started.
pub struct Outcome {
    /// The exit status, or `None` if the program was killed at the time limit.
    pub status: Option<ExitStatus>,
    /// The first bytes of the program's standard output.
    pub stdout: Zeroizing<Vec<u8>>,
    /// The first bytes of the program's standard error.
    pub stderr: Zeroizing<Vec<u8>>,
}

impl CommandLine {
    /// Runs the program with this process's user and environment. Dropping the future kills the
    /// program and its children, but children may outlive a program that finishes.
    ///
    /// # Errors
    /// Fails if the program can't be started.
    pub async fn run(&self, run: Run<'_>) -> io::Result<Outcome> {
        self.run_tracked(run, |_| ()).await
    }

    /// Like [`CommandLine::run`], and passes the program's process ID to `started`.
    ///
    /// # Errors
    /// Fails if the program can't be started.
    pub async fn run_tracked(
        &self,
        run: Run<'_>,
        started: impl FnOnce(u32),
    ) -> io::Result<Outcome> {
        let mut command = self.command();
        command
            // These variables are meant only for the daemon.
            .env_remove("NOTIFY_SOCKET")
            .env_remove("LISTEN_FDS")
            .env_remove("LISTEN_PID")
            // Use a new process group so that the program's children can be killed too.
            .process_group(0);
        supervise(command, run, false, started).await
    }

    /// Runs the program as `user`, with a clean environment. Its process group is always killed
    /// afterward, and its standard output is closed at the size limit.
    pub(super) async fn run_confined(&self, user: &User, run: Run<'_>) -> io::Result<Outcome> {
        let mut command = self.command();
        user.confine(&mut command);
        supervise(command, run, true, |_| ()).await
    }

    #[expect(unsafe_code, reason = "the OOM score is reset between fork and exec")]
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(&self.arguments)
            .current_dir("/")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let prepare = || {
            // Only root can do this in a copy of the daemon, which isn't dumpable.
            let _ = reset_oom_score();
            Ok(())
        };
        // SAFETY: the closure only makes system calls. It doesn't allocate memory or take locks.
        unsafe { command.pre_exec(prepare) };
        command
    }
}

/// Drops the daemon's protection from the OOM killer, so that the kernel kills a program first.
fn reset_oom_score() -> io::Result<usize> {
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    let file = open(c"/proc/self/oom_score_adj", flags, Mode::empty())?;
    Ok(rustix::io::write(file, b"0")?)
}

/// Writes the first part of the input to the pipe, starts the program, and returns the unwritten
/// input.
///
/// A short input reaches the program even if the daemon dies immediately. Otherwise, a command that
/// saves the unlock key could overwrite the key with empty input.
fn start(mut command: Command, input: &[u8]) -> io::Result<(Child, &[u8])> {
    let (first, rest) = input.split_at(input.len().min(MIN_PIPE_BYTES));
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(first)?;
    let stdin = ChildStdin::from_std(OwnedFd::from(writer).into())?;
    let mut child = command.stdin(reader).spawn()?;
    child.stdin = Some(stdin);
    Ok((child, rest))
}

/// Runs a command that leads its own process group, and collects its output.
async fn supervise(
    command: Command,
    run: Run<'_>,
    is_confined: bool,
    started: impl FnOnce(u32),
) -> io::Result<Outcome> {
    let (mut child, rest) = start(command, run.input)?;
    let mut group = ProcessGroup::from_child(&child);
    if let Some(pid) = child.id() {
        started(pid);
    }
    let mut output = Buffer::new(run.max_output_bytes, is_confined);
    let mut errors = Buffer::new(MAX_STDERR_BYTES, false);
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let working = async {
        let writing = async move {
            if let Some(mut stdin) = stdin {
                // Ignore errors, since a program that needs no input may close the pipe.
                let _ = stdin.write_all(rest).await;
            }
        };
        let mut pipes = pin!(async {
            tokio::join!(writing, output.fill(stdout), errors.fill(stderr));
        });
        tokio::select! {
            () = &mut pipes => {}
            _ = child.wait(), if is_confined => {
                // A child that was left behind can keep the pipes open.
                if tokio::time::timeout(LEFTOVER_TIMEOUT, &mut pipes).await.is_err() {
                    group.kill();
                    pipes.await;
                }
            }
        }
        child.wait().await
    };
    let status = tokio::time::timeout(run.timeout, working).await.ok();
    if status.is_none() {
        group.kill();
        // Reap the killed process to avoid leaving a zombie.
        let _ = child.wait().await;
    } else if !is_confined {
        group.release();
    }
    Ok(Outcome {
        status: status.transpose()?,
        stdout: output.bytes,
        stderr: errors.bytes,
    })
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
struct Buffer {
    bytes: Zeroizing<Vec<u8>>,
    closes_when_full: bool,
}

impl Buffer {
    fn new(limit: usize, closes_when_full: bool) -> Buffer {
        Buffer {
            bytes: Zeroizing::new(Vec::with_capacity(limit)),
            closes_when_full,
        }
    }

    /// Reads until EOF. When the buffer is full, either closes the pipe or discards the rest.
    async fn fill(&mut self, source: Option<impl AsyncRead + Unpin>) {
        let Some(mut source) = source else { return };
        let mut part = Zeroizing::new([0; 4096]);
        while let Ok(read @ 1..) = source.read(&mut part[..]).await {
            let free = self.bytes.capacity() - self.bytes.len();
            self.bytes.extend_from_slice(&part[..read.min(free)]);
            if self.closes_when_full && read >= free {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cat() -> CommandLine {
        "/bin/cat".parse().unwrap()
    }

    #[tokio::test]
    async fn a_short_input_arrives_even_if_nothing_is_written_after_the_start() {
        let (child, _) = start(cat().command(), b"key").unwrap();
        assert_eq!(child.wait_with_output().await.unwrap().stdout, b"key");
    }

    #[tokio::test]
    async fn a_program_does_not_inherit_the_oom_score() {
        // Any user can raise the score, and then lower it again.
        std::fs::write("/proc/self/oom_score_adj", "123").unwrap();
        let program: CommandLine = "/bin/cat /proc/self/oom_score_adj".parse().unwrap();
        let output = program.command().output().await.unwrap();
        assert_eq!(output.stdout, b"0\n");
    }

    #[tokio::test]
    async fn an_input_that_is_larger_than_the_pipe_arrives_in_full() {
        let input: Vec<u8> = (0..=250).cycle().take(200_000).collect();
        let run = Run {
            input: &input,
            max_output_bytes: 2 * input.len(),
            timeout: Duration::from_secs(60),
        };
        assert!(*cat().run(run).await.unwrap().stdout == input);
    }
}
