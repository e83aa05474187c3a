//! Processes: groups of threads and descriptors that can be paused or killed together.

use std::{fs::File, io::Write, os::fd::RawFd, thread};

use super::{Host, Kernel, enter, overrides};

/// The size of a real main thread's stack. Unoptimized futures need most of it.
const STACK_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Process(usize);

pub(super) struct ProcessState {
    host: Host,
    input: Vec<u8>,
    /// Standard output and standard error, unless the process has a log.
    output: [Vec<u8>; 2],
    log: Option<File>,
}

impl Process {
    /// The test itself, which keeps the real standard streams.
    const TEST: Process = Process(0);

    pub(crate) fn spawn(
        host: Host,
        input: &[u8],
        log: Option<File>,
        main: impl FnOnce() + Send + 'static,
    ) -> Process {
        let parent = enter(|kernel| {
            let process = kernel.add_process(host);
            let parent = kernel.threads.move_to(process);
            (kernel.process().input, kernel.process().log) = (input.to_vec(), log);
            parent
        });
        // A new thread belongs to its creator's process.
        let spawned = thread::Builder::new().stack_size(STACK_BYTES).spawn(main);
        spawned.expect("a thread can be created");
        enter(|kernel| kernel.threads.move_to(parent))
    }

    /// Has the effect of SIGSTOP or SIGCONT.
    pub(crate) fn set_paused(self, is_paused: bool) {
        enter(|kernel| kernel.threads.set_paused(self, is_paused));
    }

    /// Has the effect of SIGKILL.
    pub(crate) fn kill(self) {
        enter(|kernel| {
            kernel.threads.abandon(self);
            let owned = kernel.owners.iter().filter(|(_, owner)| **owner == self);
            let mut owned: Vec<RawFd> = owned.map(|(fd, _)| *fd).collect();
            // Descriptor numbers depend on what the real process inherited.
            owned.sort_by_key(|fd| kernel.network.find(*fd));
            for fd in owned {
                kernel.release(fd);
                overrides::close_abandoned(fd);
            }
        });
    }

    /// Removes and returns what the process wrote to standard output and standard error.
    pub(crate) fn take_output(self) -> [Vec<u8>; 2] {
        enter(|kernel| std::mem::take(&mut kernel.processes[self.0].output))
    }
}

impl ProcessState {
    pub(super) fn read_input(&mut self, limit: usize) -> Vec<u8> {
        self.input.drain(..limit.min(self.input.len())).collect()
    }
}

impl Kernel {
    pub(super) fn add_process(&mut self, host: Host) -> Process {
        self.processes.push(ProcessState {
            host,
            input: Vec::new(),
            output: Default::default(),
            log: None,
        });
        Process(self.processes.len() - 1)
    }

    pub(super) fn process(&mut self) -> &mut ProcessState {
        let process = self.process_id();
        &mut self.processes[process.0]
    }

    pub(super) fn host_id(&self) -> Host {
        self.processes[self.process_id().0].host
    }

    pub(super) fn own(&mut self, fd: RawFd) {
        assert!(fd >= 0, "out of file descriptors; raise `ulimit -Hn`");
        self.owners.insert(fd, self.process_id());
    }

    /// Prepares for closing a descriptor.
    pub(super) fn release(&mut self, fd: RawFd) {
        self.owners.remove(&fd);
        self.files.forget(fd);
        self.close_socket(fd);
    }

    /// Returns true if the data was for a simulated process's standard output or standard error.
    pub(super) fn capture_output(&mut self, fd: RawFd, data: &[u8]) -> bool {
        if !(1..=2).contains(&fd) || self.process_id() == Process::TEST {
            return false;
        }
        let Some(log) = &mut self.process().log else {
            self.process().output[usize::from(fd == 2)].extend_from_slice(data);
            return true;
        };
        log.write_all(data).expect("the log can be written");
        if self.echoes_logs {
            let (now, text) = (self.now.as_secs_f64(), String::from_utf8_lossy(data));
            print!("{now:9.3}     {} {text}", self.host().name);
        }
        true
    }
}
