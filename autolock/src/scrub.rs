//! Wipes copies of secrets that remain in vector registers and on the stack.

use std::hint::black_box;

/// An upper bound on the bytes that a memory copy holds in registers at one time.
const MAX_COPY_BYTES: usize = 4096;

/// Overwrites this thread's vector registers by copying zero-filled buffers of several lengths.
///
/// Call this before a thread that has handled plaintext goes idle. An idle thread keeps its
/// registers, so a core dump could contain up to 256 bytes of the data that it last copied. This is
/// best effort because the compiler chooses the registers. The lengths match the memory copies that
/// were observed to leave plaintext behind.
pub fn scrub_registers() {
    let zeros = black_box([0u8; MAX_COPY_BYTES]);
    let mut copy = [0u8; MAX_COPY_BYTES];
    for length in [16, 32, 64, 128, 256, 512, 1024, MAX_COPY_BYTES] {
        copy[..length].copy_from_slice(black_box(&zeros[..length]));
        black_box(&mut copy);
    }
}

/// An upper bound on a cipher's stack usage, even in unoptimized builds.
const CIPHER_STACK_BYTES: usize = 16 * 1024;

/// Zeroes the stack below the caller, where the functions it called left their local variables.
///
/// Ciphers copy blocks into their stack frames, and the last blocks stay there until other calls
/// overwrite them. Call this right after sealing or opening, from the same function.
#[inline(never)]
pub fn scrub_stack() {
    let mut frames = [0u8; CIPHER_STACK_BYTES];
    black_box(&mut frames);
}
