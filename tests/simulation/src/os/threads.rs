//! The scheduler. One thread runs at a time, and the seed picks the next whenever it blocks. If no
//! thread can run, time jumps to the next deadline.

use std::{
    cell::Cell,
    os::fd::RawFd,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use rustix::{
    io::{Errno, Result},
    thread::futex,
};

use super::{Kernel, Process, enter, overrides};

/// The time that a thread is assumed to compute before it blocks.
const SLICE: Duration = Duration::from_micros(5);
/// Number of consecutive switches without an idle moment that counts as a busy loop.
const MAX_BUSY_SWITCHES: u32 = 20_000;
/// `parking_lot` hands a lock to its waiter unless the last handover in the same hash bucket was
/// more recent than this. Buckets depend on memory addresses, which the seed doesn't control, so
/// this much time passes after every such wakeup.
const HANDOVER_INTERVAL: Duration = Duration::from_micros(1_001);

static SWITCHES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static EXIT: ExitGuard = const { ExitGuard };
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ThreadId(u64);

/// What a thread is waiting for, apart from its deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Nothing,
    Timeout,
    Futex(usize),
    /// A futex with a relative timeout, which `parking_lot` uses and the standard library doesn't.
    ParkingLot(usize),
    Epoll(RawFd),
    Exit(ThreadId),
}

#[derive(Default)]
pub(super) struct Threads {
    all: Vec<Thread>,
    /// The running thread's index in `all`.
    current: usize,
    last_id: ThreadId,
    busy_switches: u32,
}

struct Thread {
    id: ThreadId,
    handle: libc::pthread_t,
    process: Process,
    is_paused: bool,
    wait: Wait,
    /// In nanoseconds since the start of the run.
    deadline: u128,
    turn: Turn,
}

/// Holds a thread back until the scheduler picks it.
#[derive(Clone, Default)]
struct Turn(Arc<AtomicU32>);

pub(super) struct NewThread {
    pub(super) id: ThreadId,
    turn: Turn,
}

/// Ends a thread. It's the thread's first thread-local value, so it's the last to be dropped.
struct ExitGuard;

/// Returns how often a thread has blocked. Any thread can call this.
pub(crate) fn switches() -> u64 {
    SWITCHES.load(Ordering::Relaxed)
}

/// Stops simulating the calling thread. No other simulated thread runs afterward.
pub(crate) fn leave() {
    IS_SIMULATED.set(false);
}

pub(super) fn is_simulated() -> bool {
    IS_SIMULATED.get()
}

pub(super) fn without_simulation<T>(call: impl FnOnce() -> T) -> T {
    let before = IS_SIMULATED.replace(false);
    let result = call();
    IS_SIMULATED.set(before);
    result
}

/// Lets other threads run until the wait ends or times out.
pub(super) fn block(wait: Wait, timeout: Option<Duration>) {
    let (own, next) = enter(|kernel| {
        let thread = &mut kernel.threads.all[kernel.threads.current];
        thread.wait = wait;
        thread.deadline = timeout.map_or(u128::MAX, |timeout| {
            kernel.now.as_nanos() + timeout.as_nanos()
        });
        (thread.turn.clone(), kernel.schedule())
    });
    if !Arc::ptr_eq(&own.0, &next.0) {
        next.grant();
        own.wait();
    }
}

/// Implements futex(2). `load` reads the word at `address`.
pub(super) fn futex(
    address: usize,
    operation: i32,
    value: u32,
    load: impl FnOnce() -> u32,
    timeout: impl FnOnce() -> Option<Duration>,
) -> Result<usize> {
    let (wait, timeout) = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return Ok(enter(|kernel| kernel.wake_futex(address, value as usize))),
        libc::FUTEX_WAIT => (Wait::ParkingLot(address), timeout()),
        libc::FUTEX_WAIT_BITSET => {
            let remaining = timeout().map(|deadline| deadline.saturating_sub(super::elapsed()));
            (Wait::Futex(address), remaining)
        }
        other => panic!("futex operation {other} isn't simulated"),
    };
    if load() != value {
        return Err(Errno::AGAIN);
    }
    block(wait, timeout);
    let ended = |kernel: &mut Kernel| {
        let thread = &mut kernel.threads.all[kernel.threads.current];
        std::mem::replace(&mut thread.wait, Wait::Nothing)
    };
    match enter(ended) {
        Wait::Nothing => Ok(0),
        _ => Err(Errno::TIMEDOUT),
    }
}

impl Kernel {
    pub(super) fn add_thread(&mut self, process: Process) -> NewThread {
        self.threads.last_id.0 += 1;
        let (id, turn) = (self.threads.last_id, Turn::default());
        self.threads.all.push(Thread {
            id,
            handle: 0,
            process,
            is_paused: false,
            wait: Wait::Nothing,
            deadline: 0,
            turn: turn.clone(),
        });
        NewThread { id, turn }
    }

    pub(super) fn process_id(&self) -> Process {
        self.threads.all[self.threads.current].process
    }

    fn wake_futex(&mut self, address: usize, limit: usize) -> usize {
        match self.threads.wake(Wait::Futex(address), limit) {
            0 if self.threads.wake(Wait::ParkingLot(address), 1) == 1 => {
                self.now += HANDOVER_INTERVAL;
                1
            }
            woken => woken,
        }
    }

    /// Picks the next thread and makes it the current one.
    fn schedule(&mut self) -> Turn {
        SWITCHES.fetch_add(1, Ordering::Relaxed);
        self.now += SLICE;
        self.threads.wake_real_epolls();
        let mut ready = Vec::new();
        loop {
            let mut next = self.deliver().map_or(u128::MAX, |at| at.as_nanos());
            for epoll in self.network.ready_epolls() {
                self.threads.wake(Wait::Epoll(epoll), 1);
            }
            let now = self.now.as_nanos();
            for (index, thread) in self.threads.all.iter().enumerate() {
                match thread.wait {
                    _ if thread.is_paused => {}
                    Wait::Nothing => ready.push(index),
                    _ if thread.deadline <= now => ready.push(index),
                    _ => next = next.min(thread.deadline),
                }
            }
            if !ready.is_empty() {
                break;
            }
            let next = u64::try_from(next).expect("deadlock: no thread has a deadline");
            self.now = Duration::from_nanos(next);
            self.threads.busy_switches = 0;
        }
        self.threads.current = ready[self.random.below(ready.len())];
        self.threads.busy_switches += 1;
        let is_spinning = self.threads.busy_switches > MAX_BUSY_SWITCHES;
        assert!(!is_spinning, "busy loop on {}", self.host().name);
        self.threads.all[self.threads.current].turn.clone()
    }
}

impl Threads {
    pub(super) fn set_handle(&mut self, id: ThreadId, handle: libc::pthread_t) {
        if let Some(thread) = self.all.iter_mut().find(|thread| thread.id == id) {
            thread.handle = handle;
        }
    }

    pub(super) fn find(&self, handle: libc::pthread_t) -> Option<ThreadId> {
        let thread = self.all.iter().find(|thread| thread.handle == handle);
        thread.map(|thread| thread.id)
    }

    /// Moves the current thread to another process, and returns its previous process.
    pub(super) fn move_to(&mut self, process: Process) -> Process {
        std::mem::replace(&mut self.all[self.current].process, process)
    }

    pub(super) fn set_paused(&mut self, process: Process, is_paused: bool) {
        for thread in self
            .all
            .iter_mut()
            .filter(|thread| thread.process == process)
        {
            thread.is_paused = is_paused;
        }
    }

    /// Forgets a process's threads. They never run again, so they run no destructors.
    pub(super) fn abandon(&mut self, process: Process) {
        let own = self.all[self.current].id;
        self.all.retain(|thread| thread.process != process);
        let position = self.all.iter().position(|thread| thread.id == own);
        self.current = position.expect("a process doesn't kill itself");
    }

    fn wake(&mut self, wait: Wait, limit: usize) -> usize {
        let mut woken = 0;
        for thread in self
            .all
            .iter_mut()
            .filter(|thread| thread.wait == wait)
            .take(limit)
        {
            thread.wait = Wait::Nothing;
            woken += 1;
        }
        woken
    }

    /// Wakes the threads that have events from real descriptors, such as Unix sockets.
    fn wake_real_epolls(&mut self) {
        let mut epolls = Vec::with_capacity(self.all.len());
        for thread in &self.all {
            if let Wait::Epoll(fd) = thread.wait {
                let (events, revents) = (libc::POLLIN, 0);
                epolls.push(libc::pollfd {
                    fd,
                    events,
                    revents,
                });
            }
        }
        overrides::poll(&mut epolls);
        for epoll in epolls.iter().filter(|epoll| epoll.revents != 0) {
            self.wake(Wait::Epoll(epoll.fd), 1);
        }
    }
}

impl NewThread {
    /// Waits for this thread's first turn.
    pub(super) fn start(self) {
        self.turn.wait();
        EXIT.with(|_| ());
        IS_SIMULATED.set(true);
    }

    /// Starts the thread that boots the kernel. It must end the process instead of returning.
    pub(super) fn start_first(self) {
        IS_SIMULATED.set(true);
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if !IS_SIMULATED.replace(false) {
            return;
        }
        let next = enter(|kernel| {
            let own = kernel.threads.all.remove(kernel.threads.current);
            kernel.threads.wake(Wait::Exit(own.id), 1);
            kernel.schedule()
        });
        next.grant();
    }
}

// rustix bypasses the C library, so these calls reach the real kernel.
impl Turn {
    fn grant(&self) {
        self.0.store(1, Ordering::Release);
        futex::wake(&self.0, futex::Flags::PRIVATE, 1).expect("the futex is valid");
    }

    fn wait(&self) {
        while self.0.swap(0, Ordering::Acquire) == 0 {
            // An error means that the value has already changed, or that a signal arrived.
            let _ = futex::wait(&self.0, futex::Flags::PRIVATE, 0, None);
        }
    }
}
