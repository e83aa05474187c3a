//! Linux system calls, without a C library.

use core::{
    arch::asm,
    ffi::{CStr, c_char},
    ptr, slice,
};

use crate::{fail, value::LAUNCHER_FAILURE};

/// A NUL-terminated string that is never freed, or the null pointer that ends a list of them.
#[derive(Clone, Copy, PartialEq)]
#[repr(transparent)]
pub struct Text(*const c_char);

impl Text {
    pub const END: Text = Text(ptr::null());

    pub fn join(parts: &[&[u8]]) -> Text {
        let text = allocate::<u8>(parts.iter().map(|count| count.len()).sum::<usize>() + 1);
        for (slot, byte) in text.iter_mut().zip(parts.iter().copied().flatten()) {
            *slot = *byte;
        }
        Text(text.as_ptr().cast())
    }

    pub fn bytes(self) -> &'static [u8] {
        if self == Text::END {
            return &[];
        }
        // SAFETY: the string comes from the kernel or from `join`, so it ends with a NUL byte.
        unsafe { CStr::from_ptr(self.0) }.to_bytes()
    }
}

#[derive(Clone, Copy, PartialEq)]
pub struct Errno(usize);

impl Errno {
    pub const NO_ENTRY: Errno = Errno(2);
    pub const TOO_BIG: Errno = Errno(7);
    pub const NO_EXEC: Errno = Errno(8);
    pub const ACCESS: Errno = Errno(13);
    pub const NOT_DIRECTORY: Errno = Errno(20);

    pub fn message(self) -> &'static str {
        match self {
            Errno(1) => "operation not permitted",
            Errno::NO_ENTRY | Errno::NOT_DIRECTORY => "no such file or directory",
            Errno::TOO_BIG => {
                "the variables and arguments are too large in total; use fewer or smaller \
                 variables, or raise the stack ulimit"
            }
            Errno::NO_EXEC => "exec format error",
            Errno(11) => "too many processes",
            Errno(12) => "out of memory",
            Errno::ACCESS => "permission denied",
            Errno(21) => "is a directory",
            Errno(24) => "too many open files",
            _ => "the kernel reported an error",
        }
    }
}

/// A system call's number on x86-64 and on arm64.
struct Call(usize, usize);

const CLONE: Call = Call(56, 220);
const CLOSE: Call = Call(3, 57);
const EXECVE: Call = Call(59, 221);
const EXIT_GROUP: Call = Call(231, 94);
const GETPID: Call = Call(39, 172);
const IOCTL: Call = Call(16, 29);
const KILL: Call = Call(62, 129);
const MMAP: Call = Call(9, 222);
const OPENAT: Call = Call(257, 56);
const PRCTL: Call = Call(157, 167);
const READ: Call = Call(0, 63);
const RT_SIGPROCMASK: Call = Call(14, 135);
const RT_SIGTIMEDWAIT: Call = Call(128, 137);
const SETPGID: Call = Call(109, 154);
const WAIT4: Call = Call(61, 260);
const WRITE: Call = Call(1, 64);

/// Makes a system call. Missing arguments are 0.
///
/// # Safety
/// Every address among the arguments must be valid for what the call does with it.
unsafe fn call(Call(x86_64, arm64): Call, arguments: &[usize]) -> Result<usize, Errno> {
    let number = if cfg!(target_arch = "x86_64") {
        x86_64
    } else {
        arm64
    };
    let [a, b, c, d, e, f] = core::array::from_fn(|at| arguments.get(at).copied().unwrap_or(0));
    let result: usize;
    // SAFETY: these are the kernel's calling conventions. The caller vouches for the arguments.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!(
            "syscall", inlateout("rax") number => result,
            in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d, in("r8") e, in("r9") f,
            lateout("rcx") _, lateout("r11") _, options(nostack),
        );
        #[cfg(target_arch = "aarch64")]
        asm!(
            "svc 0", in("x8") number, inlateout("x0") a => result,
            in("x1") b, in("x2") c, in("x3") d, in("x4") e, in("x5") f, options(nostack),
        );
    }
    match result.wrapping_neg() {
        error @ 1..4096 => Err(Errno(error)),
        _ => Ok(result),
    }
}

/// A type for which all zero bytes are a valid value.
pub trait Zeroable {}
impl Zeroable for u8 {}
impl Zeroable for Text {}

/// Returns zeroed memory that is never freed. Pages that stay unused cost nothing.
pub fn allocate<T: Zeroable>(count: usize) -> &'static mut [T] {
    const READ_WRITE: usize = 0x3;
    const PRIVATE_ANONYMOUS: usize = 0x22;
    let arguments = [
        0,
        count * size_of::<T>(),
        READ_WRITE,
        PRIVATE_ANONYMOUS,
        usize::MAX,
    ];
    // SAFETY: the kernel chooses an unused address.
    let Ok(address) = (unsafe { call(MMAP, &arguments) }) else {
        fail(LAUNCHER_FAILURE, &[b"out of memory"])
    };
    // SAFETY: the new pages are aligned, zeroed, and large enough.
    unsafe { slice::from_raw_parts_mut(address as *mut T, count) }
}

/// Reads until the file ends or the buffer is full.
pub fn read_file(path: Text, buffer: &mut [u8]) -> Result<&[u8], Errno> {
    const WORKING_DIRECTORY: usize = -100_isize as usize;
    let mut length = 0;
    // SAFETY: the path ends with a NUL byte, and each read stays within the buffer.
    unsafe {
        let file = call(OPENAT, &[WORKING_DIRECTORY, path.0 as usize])?;
        loop {
            let rest = &mut buffer[length..];
            match call(READ, &[file, rest.as_mut_ptr() as usize, rest.len()])? {
                0 => break,
                count => length += count,
            }
        }
        call(CLOSE, &[file])?;
    }
    Ok(&buffer[..length])
}

pub fn write_error(text: &[u8]) {
    // SAFETY: the kernel only reads the slice.
    let _ = unsafe { call(WRITE, &[2, text.as_ptr() as usize, text.len()]) };
}

/// Returns only if it fails. Both lists must end with [`Text::END`].
pub fn execute(path: Text, arguments: &[Text], environment: &[Text]) -> Errno {
    let lists = [arguments, environment].map(|list| list.as_ptr() as usize);
    // SAFETY: the kernel only reads the strings, and it checks their addresses.
    let result = unsafe { call(EXECVE, &[path.0 as usize, lists[0], lists[1]]) };
    result.err().unwrap_or(Errno::NO_EXEC)
}

pub fn exit(code: i32) -> ! {
    loop {
        // SAFETY: there are no addresses.
        let _ = unsafe { call(EXIT_GROUP, &[code as usize]) };
    }
}

/// This lasts until the process executes another program.
pub fn forbid_core_dumps() {
    const SET_DUMPABLE: usize = 4;
    // SAFETY: there are no addresses.
    let _ = unsafe { call(PRCTL, &[SET_DUMPABLE, 0]) };
}

pub fn process_id() -> usize {
    // SAFETY: there are no arguments.
    unsafe { call(GETPID, &[]) }.unwrap_or(0)
}

/// Returns the child's PID in the parent, and 0 in the child.
pub fn fork(exit_signal: usize) -> Result<usize, Errno> {
    // SAFETY: without flags, the child gets its own copy of this single-threaded process.
    unsafe { call(CLONE, &[exit_signal]) }
}

/// Starts a process group, and gives it the terminal if there is one.
pub fn lead_foreground_group() {
    const SET_FOREGROUND_GROUP: usize = 0x5410;
    let group = process_id() as i32;
    // SAFETY: the kernel only reads `group`.
    unsafe {
        let _ = call(SETPGID, &[]);
        let _ = call(IOCTL, &[0, SET_FOREGROUND_GROUP, &raw const group as usize]);
    }
}

/// Sets the blocked signals, and returns the previous set.
pub fn set_signal_mask(mask: u64) -> u64 {
    const SET_MASK: usize = 2;
    let mut previous = 0_u64;
    let (new, old) = (&raw const mask as usize, &raw mut previous as usize);
    // SAFETY: both sets have the given size.
    let _ = unsafe { call(RT_SIGPROCMASK, &[SET_MASK, new, old, size_of::<u64>()]) };
    previous
}

pub fn wait_for_signal() -> Result<usize, Errno> {
    let all = u64::MAX;
    // SAFETY: the set has the given size.
    unsafe {
        call(
            RT_SIGTIMEDWAIT,
            &[&raw const all as usize, 0, 0, size_of::<u64>()],
        )
    }
}

/// Returns true if the signal was sent. A negative target is a process group.
pub fn kill(target: isize, signal: usize) -> bool {
    // SAFETY: there are no addresses.
    unsafe { call(KILL, &[target as usize, signal]) }.is_ok()
}

/// Returns the PID and the status of a child that has exited, without waiting.
pub fn reap() -> Option<(isize, i32)> {
    const ANY_CHILD: usize = usize::MAX;
    const NO_HANG: usize = 1;
    let mut status = 0_i32;
    // SAFETY: the kernel writes one integer.
    let process = unsafe { call(WAIT4, &[ANY_CHILD, &raw mut status as usize, NO_HANG]) }.ok()?;
    (process != 0).then_some((process.cast_signed(), status))
}
