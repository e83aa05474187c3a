//! Writes a backup to standard output, and finds out whether all of it arrived.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::{FileTypeExt as _, MetadataExt as _},
    },
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The kernel doesn't report when a pipe becomes empty, so the writer has to check.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Where a backup goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    File,
    /// A program or a device, which may lose the backup after it has accepted every byte.
    Pipe,
    Null,
}

/// Standard output, without a buffer that could keep a copy of the data.
pub(super) struct Stdout {
    file: File,
    /// The last byte so far. It is written only after the reader has read the rest, because a
    /// reader such as `head -n 1` can swallow all of a small backup in one read, and then exit.
    held: Option<u8>,
}

impl Stdout {
    pub(super) fn open() -> io::Result<Stdout> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(Stdout { file, held: None })
    }

    pub(super) fn destination(&self) -> io::Result<Destination> {
        let own = self.file.metadata()?;
        Ok(if own.is_file() {
            Destination::File
        } else if own.file_type().is_char_device()
            && own.rdev() == fs::metadata("/dev/null")?.rdev()
        {
            Destination::Null
        } else {
            Destination::Pipe
        })
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some((last, rest)) = bytes.split_last() else {
            return Ok(());
        };
        self.file.write_all(self.held.replace(*last).as_slice())?;
        self.file.write_all(rest)
    }

    /// Writes all of the output, and doesn't wait for the reader.
    pub(super) fn write_unconfirmed(mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)
    }

    /// Waits until the output is on disk, or until the reader has read all of it.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.wait_until_read()?;
        self.file.write_all(self.held.as_slice())?;
        if self.file.metadata()?.is_file() {
            return self.file.sync_all();
        }
        self.wait_until_read()
    }

    fn wait_until_read(&self) -> io::Result<()> {
        let kind = self.file.metadata()?.file_type();
        let interval = Timespec::try_from(POLL_INTERVAL).map_err(io::Error::other)?;
        if kind.is_fifo() {
            let unread = || rustix::io::ioctl_fionread(&self.file);
            while unread()? > 0 {
                if self.is_closed(&interval)? && unread()? > 0 {
                    return Err(io::ErrorKind::BrokenPipe.into());
                }
            }
        } else if kind.is_socket() {
            // Node.js and some shells connect programs with sockets instead of pipes. A reader that
            // closes its socket discards the unread data, which leaves an error on this end.
            while self.unread_in_socket()? > 0 && !self.is_closed(&interval)? {}
            rustix::net::sockopt::socket_error(&self.file)?.or(Err(io::ErrorKind::BrokenPipe))?;
        }
        Ok(())
    }

    /// Waits up to `timeout` for the reader to close its end.
    fn is_closed(&self, timeout: &Timespec) -> io::Result<bool> {
        let mut ends = [PollFd::new(&self.file, PollFlags::empty())];
        Ok(rustix::io::retry_on_intr(|| poll(&mut ends, Some(timeout)))? > 0)
    }

    #[expect(unsafe_code, reason = "rustix has no wrapper for this request")]
    fn unread_in_socket(&self) -> io::Result<libc::c_int> {
        let mut bytes: libc::c_int = 0;
        // SAFETY: The descriptor is open, and this request writes one `int` to the pointer.
        match unsafe { libc::ioctl(self.file.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) } {
            0 => Ok(bytes),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        os::{fd::OwnedFd, unix::net::UnixStream},
        thread,
    };

    use super::*;

    /// Sends a small backup through a pipe and through a socket.
    fn send(read: fn(File)) -> [io::Result<()>; 2] {
        let (pipe, sockets) = (io::pipe().unwrap(), UnixStream::pair().unwrap());
        let ends: [(OwnedFd, OwnedFd); 2] = [
            (pipe.0.into(), pipe.1.into()),
            (sockets.0.into(), sockets.1.into()),
        ];
        ends.map(|(reader, writer)| {
            let reader = thread::spawn(move || read(reader.into()));
            let mut out = Stdout {
                file: writer.into(),
                held: None,
            };
            let parts: [&[u8]; 3] = [b"head\n", b"", b"content"];
            let written = parts.iter().try_for_each(|part| out.write(part));
            let outcome = written.and_then(|()| out.finish());
            reader.join().unwrap();
            outcome
        })
    }

    #[test]
    fn a_reader_that_closes_early_is_an_error() {
        let readers: [fn(File); 3] = [
            drop,
            |mut file| file.read_exact(&mut [0; 3]).unwrap(),
            |mut file| file.read_exact(&mut [0; 11]).unwrap(),
        ];
        for outcome in readers.into_iter().flat_map(send) {
            outcome.unwrap_err();
        }
    }

    #[test]
    fn a_reader_gets_every_byte() {
        let read: fn(File) = |file| assert_eq!(io::read_to_string(file).unwrap(), "head\ncontent");
        let exact: fn(File) = |mut file| file.read_exact(&mut [0; 12]).unwrap();
        for outcome in [read, exact].into_iter().flat_map(send) {
            outcome.unwrap();
        }
    }
}
