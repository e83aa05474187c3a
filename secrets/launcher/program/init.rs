//! Does the job of Docker's own init process, which the launcher replaces.

use crate::{fail, system, value::LAUNCHER_FAILURE};

const SIGCHLD: usize = 17;
const SIGTTIN: usize = 21;
const SIGTTOU: usize = 22;

/// Forks, and returns only in the child. The parent forwards signals to the child, or to the
/// child's process group if `signals_group` is true. The parent also reaps all processes and exits
/// with the child's exit code.
pub fn fork(signals_group: bool) {
    let mask = system::set_signal_mask(u64::MAX);
    let child = match system::fork(SIGCHLD) {
        Ok(0) => {
            system::lead_foreground_group();
            system::set_signal_mask(mask);
            return;
        }
        Ok(child) => child.cast_signed(),
        Err(error) => {
            let reason = error.message().as_bytes();
            fail(LAUNCHER_FAILURE, &[b"can't create a process: ", reason])
        }
    };
    loop {
        match system::wait_for_signal() {
            Ok(SIGCHLD | SIGTTIN | SIGTTOU) | Err(_) => {}
            // The group doesn't exist until the child has created it.
            Ok(signal) if signals_group && system::kill(-child, signal) => {}
            Ok(signal) => _ = system::kill(child, signal),
        }
        while let Some((process, status)) = system::reap() {
            if process == child {
                system::exit(match status & 0x7f {
                    0 => status >> 8 & 0xff,
                    signal => 128 + signal,
                });
            }
        }
    }
}
