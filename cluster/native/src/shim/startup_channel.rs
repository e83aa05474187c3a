//! The channel between the shim and its child, used until the task's program is running.
//!
//! It is a socket pair that preserves message boundaries. The child sends JSON, and the shim
//! replies with one byte when a reply is needed. Executing the program closes the child's end.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::sockopt::set_socket_passcred;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize};

use super::Fault;

/// Maximum message size in bytes, enforced by the sender.
const MAX_MESSAGE_BYTES: usize = 32 << 10;

/// A message from the child.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    /// The kernel won't mount a new `/proc`, so the shim must retry without a PID namespace. The
    /// child exits.
    ProcRefused,
    /// The task can't be started. The child exits.
    Fault(Fault),
    /// Warnings from setting up the task's mounts. Includes a descriptor for the directory of
    /// secrets and configs if they must be locked in memory. The child waits for a reply.
    View { notes: Vec<String> },
    /// The sending process is about to execute the program. The child waits for a reply.
    Armed,
}

/// A message with its ancillary data.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) message: Message,
    pub(super) descriptor: Option<OwnedFd>,
    /// The sender's PID in this process's PID namespace.
    pub(super) pid: Option<u32>,
}

pub(super) fn pair() -> io::Result<(ShimEnd, ChildEnd)> {
    let (ours, theirs) = socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?;
    set_socket_passcred(&ours, true)?;
    Ok((ShimEnd(ours), ChildEnd(theirs)))
}

#[derive(Debug)]
pub(super) struct ShimEnd(OwnedFd);

impl ShimEnd {
    /// Receives the child's next message, or `None` once the child's end is closed.
    pub(super) fn receive(&self) -> io::Result<Option<Received>> {
        let mut bytes = vec![0; MAX_MESSAGE_BYTES];
        let mut space =
            [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1), ScmCredentials(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let flags = RecvFlags::CMSG_CLOEXEC;
        let got = rustix::io::retry_on_intr(|| recvmsg(&self.0, &mut parts, &mut control, flags))?;
        let (mut descriptor, mut pid) = (None, None);
        for message in control.drain() {
            match message {
                RecvAncillaryMessage::ScmRights(mut rights) => descriptor = rights.next(),
                RecvAncillaryMessage::ScmCredentials(sender) => {
                    pid = Some(sender.pid.as_raw_nonzero().get().cast_unsigned());
                }
                _ => {}
            }
        }
        if got.bytes == 0 {
            return Ok(None);
        }
        let message = serde_json::from_slice(&bytes[..got.bytes])?;
        Ok(Some(Received {
            message,
            descriptor,
            pid,
        }))
    }

    /// Lets the child continue.
    pub(super) fn proceed(&self) -> io::Result<()> {
        rustix::net::send(&self.0, b"g", SendFlags::NOSIGNAL)?;
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct ChildEnd(OwnedFd);

impl ChildEnd {
    /// Sends a message that needs no reply. Errors are ignored, since they mean the shim is gone.
    pub(super) fn notify(&self, message: &Message) {
        let _ = self.send(message, None);
    }

    /// Sends a message and waits until the shim lets the child continue. Fails if the shim is gone.
    pub(super) fn ask(
        &self,
        message: &Message,
        descriptor: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        self.send(message, descriptor)?;
        let mut response = [0; 1];
        let got = rustix::io::retry_on_intr(|| {
            rustix::net::recv(&self.0, &mut response, RecvFlags::empty())
        })?;
        if got.0 == 1 {
            Ok(())
        } else {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }

    fn send(&self, message: &Message, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors: Vec<_> = descriptor.into_iter().collect();
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(&descriptors));
        }
        sendmsg(
            self.0.as_fd(),
            &[IoSlice::new(&bytes)],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;
        Ok(())
    }
}
