//! Runs work to completion even if this process is killed in the meantime.

use std::ffi::{c_int, c_void};
use std::io;
use std::mem::MaybeUninit;
use std::ptr;

use rustix::io::Errno;

const STACK_BYTES: usize = 64 * 1024;

struct Job<F, T> {
    work: Option<F>,
    done: Option<T>,
}

/// Runs `work` in a child process that shares this process's memory, and waits for it to exit.
///
/// # Safety
/// `work` runs on a 64 KiB stack without a guard page, so it must need far less than that. It may
/// only make system calls, and must not panic. If this process were killed while one of its other
/// threads was allocating, an allocation in `work` would block forever.
pub(super) unsafe fn survive<F: FnOnce() -> T, T>(work: F) -> io::Result<T> {
    let mut job = Job {
        work: Some(work),
        done: None,
    };
    let mut stack = vec![0_u128; STACK_BYTES / size_of::<u128>()];
    // 1. Block signals, so that a signal sent to the process group does not kill the child.
    let mut all = MaybeUninit::<libc::sigset_t>::uninit();
    let mut former = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: both sets are written before they are read, and outlive the calls.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), former.as_mut_ptr());
    }
    // 2. CLONE_VFORK suspends this thread until the child exits, so nothing else uses `job`, the
    //    stack, or this thread's variables. With no exit signal, nothing else reaps the child
    //    either.
    let flags = libc::CLONE_VM | libc::CLONE_VFORK;
    let top = stack.as_mut_ptr_range().end.cast::<c_void>();
    // SAFETY: the stack is aligned, the caller guarantees that `work` fits on it, and `job` has the
    // type that `run` expects.
    let pid = unsafe { libc::clone(run::<F, T>, top, flags, ptr::from_mut(&mut job).cast()) };
    let started = match pid {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    };
    // SAFETY: the set was initialized above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, former.as_ptr(), ptr::null_mut()) };
    started?;
    // 3. Reap the child, which has exited or is about to.
    // SAFETY: the call takes only integer arguments and a null pointer.
    while unsafe { libc::waitpid(pid, ptr::null_mut(), libc::__WALL) } == -1 {
        let error = io::Error::last_os_error();
        if error.raw_os_error() != Some(Errno::INTR.raw_os_error()) {
            return Err(error);
        }
    }
    job.done
        .ok_or_else(|| io::Error::other("the helper process was killed"))
}

extern "C" fn run<F: FnOnce() -> T, T>(job: *mut c_void) -> c_int {
    // SAFETY: `survive` passes a job of this type and doesn't touch it while this runs.
    let job = unsafe { &mut *job.cast::<Job<F, T>>() };
    job.done = job.work.take().map(|work| work());
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_comes_back_from_another_process() {
        let own = rustix::process::getpid();
        let mut changed = 0;
        let work = || {
            changed = 7;
            rustix::process::getpid()
        };
        // SAFETY: `work` makes one system call.
        let pid = unsafe { survive(work) };
        assert_ne!(pid.ok(), Some(own));
        assert_eq!(changed, 7);
    }
}
