//! Calls systemd to create a scope for a process, so that its cgroup doesn't belong to the daemon's
//! unit.
//!
//! This is a single call over systemd's private socket, which works without a bus. The call has a
//! header and a body in D-Bus encoding (little endian, each value aligned to its size). Only the
//! type of the response and any error message are parsed.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::net::sockopt::socket_peercred;

/// systemd's private socket, which only root can use.
const SOCKET: &str = "/run/systemd/private";

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

const METHOD_CALL: u8 = 1;
const METHOD_RETURN: u8 = 2;
const ERROR: u8 = 3;

/// The system's service manager.
#[derive(Debug, Clone)]
pub(crate) struct Systemd {
    socket: PathBuf,
}

/// A property of a unit.
enum Property<'a> {
    Text(&'a str),
    Flag(bool),
    Number(u64),
    Pids(&'a [u32]),
}

impl Systemd {
    /// Locates the host's systemd. Returns `None` unless this process is root and in systemd's PID
    /// namespace, because systemd must be able to see the PIDs that we send.
    pub(crate) fn find() -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }
        let stream = UnixStream::connect(SOCKET).ok()?;
        let peer = socket_peercred(&stream).ok()?;
        peer.pid.is_init().then(|| Self::at(Path::new(SOCKET)))
    }

    pub(crate) fn at(socket: &Path) -> Self {
        Self {
            socket: socket.to_owned(),
        }
    }

    /// Creates a scope that contains process `pid` and whose cgroup the caller may subdivide.
    /// systemd may not have moved the process yet when this returns.
    ///
    /// # Errors
    /// Fails if systemd is unreachable or rejects the request.
    pub(crate) fn start_scope(&self, name: &str, description: &str, pid: u32) -> io::Result<()> {
        let properties = [
            ("Description", Property::Text(description)),
            // Use the same slice as services and Docker Engine's containers.
            ("Slice", Property::Text("system.slice")),
            ("PIDs", Property::Pids(&[pid])),
            ("Delegate", Property::Flag(true)),
            // Disable systemd's default PID limit, so that only the task's own limit applies.
            ("TasksMax", Property::Number(u64::MAX)),
            // Remove the scope even if it fails, so that its name can be reused.
            ("CollectMode", Property::Text("inactive-or-failed")),
        ];
        let mut body = Encoder::default();
        body.text(name);
        // Fail if a unit with this name already exists.
        body.text("fail");
        body.array(8, |body| {
            for (name, value) in &properties {
                body.align(8);
                body.text(name);
                body.variant(value);
            }
        });
        // No auxiliary units.
        body.array(8, |_| {});
        self.call("StartTransientUnit", "ssa(sv)a(sa(sv))", &body.0)
    }

    fn call(&self, method: &str, signature: &str, body: &[u8]) -> io::Result<()> {
        let stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let mut responses = BufReader::new(&stream);
        // Authentication takes the UID as a hex-encoded decimal string.
        let uid = rustix::process::geteuid().as_raw().to_string();
        let uid = hex::encode(uid);
        (&stream).write_all(format!("\0AUTH EXTERNAL {uid}\r\n").as_bytes())?;
        let mut line = String::new();
        (&mut responses).take(256).read_line(&mut line)?;
        if !line.starts_with("OK ") {
            return Err(ErrorKind::PermissionDenied.into());
        }
        (&stream).write_all(b"BEGIN\r\n")?;
        (&stream).write_all(&message(method, signature, body))?;
        loop {
            match SystemdReply::read(&mut responses)? {
                SystemdReply::Done => return Ok(()),
                SystemdReply::Refused(text) => return Err(io::Error::other(text)),
                SystemdReply::Signal => {}
            }
        }
    }
}

/// Encodes a method call on systemd's manager object.
fn message(method: &str, signature: &str, body: &[u8]) -> Vec<u8> {
    let mut message = Encoder::default();
    message.0.extend([b'l', METHOD_CALL, 0, 1]);
    message.number(u32::try_from(body.len()).unwrap_or(u32::MAX));
    // The serial number is always 1, because each connection makes a single call.
    message.number(1);
    let fields = [
        (1, "o", "/org/freedesktop/systemd1"),
        (2, "s", "org.freedesktop.systemd1.Manager"),
        (3, "s", method),
        (6, "s", "org.freedesktop.systemd1"),
    ];
    message.array(8, |message| {
        for (field, kind, value) in fields {
            message.align(8);
            message.0.push(field);
            message.signature(kind);
            message.text(value);
        }
        message.align(8);
        message.0.push(8);
        message.signature("g");
        message.signature(signature);
    });
    message.align(8);
    message.0.extend(body);
    message.0
}

/// Writes values in D-Bus encoding, aligned relative to the start of the buffer.
#[derive(Default)]
struct Encoder(Vec<u8>);

impl Encoder {
    fn align(&mut self, to: usize) {
        self.0.resize(self.0.len().next_multiple_of(to), 0);
    }

    fn number(&mut self, value: u32) {
        self.align(4);
        self.0.extend(value.to_le_bytes());
    }

    fn text(&mut self, value: &str) {
        self.number(u32::try_from(value.len()).unwrap_or(u32::MAX));
        self.0.extend(value.as_bytes());
        self.0.push(0);
    }

    fn signature(&mut self, value: &str) {
        self.0.push(u8::try_from(value.len()).unwrap_or(u8::MAX));
        self.0.extend(value.as_bytes());
        self.0.push(0);
    }

    /// Writes an array: its length in bytes, excluding the initial padding, and then its elements.
    fn array(&mut self, align: usize, elements: impl FnOnce(&mut Self)) {
        self.number(0);
        let length_at = self.0.len() - 4;
        self.align(align);
        let start = self.0.len();
        elements(self);
        let length = u32::try_from(self.0.len() - start).unwrap_or(u32::MAX);
        self.0[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
    }

    fn variant(&mut self, value: &Property<'_>) {
        match value {
            Property::Text(text) => {
                self.signature("s");
                self.text(text);
            }
            Property::Flag(flag) => {
                self.signature("b");
                self.number(u32::from(*flag));
            }
            Property::Number(number) => {
                self.signature("t");
                self.align(8);
                self.0.extend(number.to_le_bytes());
            }
            Property::Pids(pids) => {
                self.signature("au");
                self.array(4, |body| pids.iter().for_each(|pid| body.number(*pid)));
            }
        }
    }
}

/// A message from systemd.
pub(crate) enum SystemdReply {
    Done,
    Refused(String),
    Signal,
}

impl SystemdReply {
    pub(crate) fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut head = [0; 16];
        from.read_exact(&mut head)?;
        let [order, kind, ..] = head;
        let number = |at: usize| {
            let bytes = [head[at], head[at + 1], head[at + 2], head[at + 3]];
            usize::try_from(u32::from_le_bytes(bytes)).unwrap_or(usize::MAX)
        };
        let (body, fields) = (number(4), number(12));
        if order != b'l' || body > MAX_MESSAGE_BYTES || fields > MAX_MESSAGE_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }
        let fields = fields.next_multiple_of(8);
        let mut rest = vec![0; fields + body];
        from.read_exact(&mut rest)?;
        Ok(match kind {
            METHOD_RETURN => Self::Done,
            ERROR => Self::Refused(error_message(&rest[fields..])),
            _ => Self::Signal,
        })
    }
}

/// Returns the first string in the body of an error.
fn error_message(body: &[u8]) -> String {
    let text = body.split_first_chunk().and_then(|(length, rest)| {
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        rest.get(..length)
    });
    match text {
        Some(text) => String::from_utf8_lossy(text).into_owned(),
        None => "systemd rejected the request without giving a reason".to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    /// Starts a fake service manager that responds to one call, after passing the full message to
    /// `made`.
    pub(crate) fn responding(
        dir: &Path,
        refusal: Option<&'static str>,
        made: impl FnOnce(&[u8]) + Send + 'static,
    ) -> (Systemd, std::thread::JoinHandle<()>) {
        let socket = dir.join("private");
        let listener = UnixListener::bind(&socket).unwrap();
        let serving = std::thread::spawn(move || {
            let (stream, _) = listener.accept().unwrap();
            let mut input = BufReader::new(&stream);
            let mut line = String::new();
            input.read_line(&mut line).unwrap();
            assert!(line.starts_with("\0AUTH EXTERNAL 3"), "{line}");
            (&stream).write_all(b"OK 0123456789abcdef\r\n").unwrap();
            line.clear();
            input.read_line(&mut line).unwrap();
            assert_eq!(line, "BEGIN\r\n");
            let mut head = [0; 16];
            input.read_exact(&mut head).unwrap();
            let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().unwrap());
            let (body, fields) = (number(4) as usize, number(12) as usize);
            let mut rest = vec![0; fields.next_multiple_of(8) + body];
            input.read_exact(&mut rest).unwrap();
            made(&[&head[..], &rest].concat());
            // Send a signal first, as systemd does for its jobs.
            for (kind, text) in [
                (4, Some("signal")),
                (refusal.map_or(METHOD_RETURN, |_| ERROR), refusal),
            ] {
                let mut body = Encoder::default();
                text.into_iter().for_each(|text| body.text(text));
                let mut response = Encoder::default();
                response.0.extend([b'l', kind, 1, 1]);
                response.number(u32::try_from(body.0.len()).unwrap());
                response.number(7);
                response.array(8, |response| {
                    response.0.push(5);
                    response.signature("u");
                    response.number(1);
                });
                response.align(8);
                response.0.extend(body.0);
                (&stream).write_all(&response.0).unwrap();
            }
        });
        (Systemd::at(&socket), serving)
    }

    #[test]
    fn a_refusal_has_systemds_text() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = "Unit waxseal-t1.scope was already loaded";
        let (systemd, serving) = responding(dir.path(), Some(refusal), |_| {});
        let refused = systemd.start_scope("waxseal-t1.scope", "a task", 7);
        assert_eq!(refused.unwrap_err().to_string(), refusal);
        serving.join().unwrap();
        let gone = Systemd::at(&dir.path().join("nobody"));
        assert!(gone.start_scope("waxseal-t1.scope", "a task", 7).is_err());
    }

    #[test]
    fn invalid_messages_are_errors() {
        for bytes in [
            &b"l\x02\0\x01"[..],
            &[b'B'; 64],
            &[b"l\x02\0\x01".as_slice(), &[0xff; 60]].concat(),
        ] {
            assert!(SystemdReply::read(&mut &*bytes).is_err());
        }
        assert!(error_message(&[9, 0, 0, 0, b'x']).contains("without giving a reason"));
    }

    /// The expected bytes match what `busctl` and systemd's own library write.
    #[test]
    fn values_are_aligned_as_d_bus_requires() {
        let mut body = Encoder::default();
        body.text("ab");
        body.array(8, |body| {
            body.align(8);
            body.text("N");
            body.variant(&Property::Number(1));
            body.align(8);
            body.text("P");
            body.variant(&Property::Pids(&[7]));
        });
        let expected = [
            &[2, 0, 0, 0, b'a', b'b', 0, 0][..],
            // The elements take 44 bytes, and the first one is 8-byte aligned.
            &[44, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, b'N', 0, 1, b't'],
            &[0, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, 0, 0, 0, 0],
            &[1, 0, 0, 0, b'P', 0, 2, b'a'],
            &[b'u', 0, 0, 0, 4, 0, 0, 0],
            &[7, 0, 0, 0],
        ];
        assert_eq!(body.0, expected.concat());
        let message = message("Get", "s", &body.0);
        assert_eq!(message.len() % 8, body.0.len() % 8);
        assert_eq!(message[..4], [b'l', METHOD_CALL, 0, 1]);
    }
}
