//! Escapes request targets.
//!
//! `curl 'http://d/networks?filters={"name":["a"]}'` sends the quotes unescaped. Docker Engine
//! accepts them, but hyper does not, so [`EscapedLine`] escapes the first request line of a
//! connection. If that was necessary, the server closes the connection after the response, so that
//! the client's next request is also the first on its connection.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, ReadBuf};

/// Set if a connection's first request line had to be escaped.
#[derive(Clone, Debug, Default)]
pub(crate) struct EscapedFlag(Arc<AtomicBool>);

impl EscapedFlag {
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A reader that escapes the first line of a client's input.
#[derive(Debug)]
pub(crate) struct EscapedLine<R> {
    stream: R,
    /// True until the first line has ended.
    in_line: bool,
    /// Bytes that didn't fit in the caller's buffer, because escaping lengthens the line.
    pending: Bytes,
    is_escaped: EscapedFlag,
}

impl<R> EscapedLine<R> {
    pub(crate) fn new(stream: R, is_escaped: EscapedFlag) -> EscapedLine<R> {
        EscapedLine {
            stream,
            in_line: true,
            pending: Bytes::new(),
            is_escaped,
        }
    }

    /// Escapes the received bytes. Returns `None` if nothing needs escaping.
    fn escape(&mut self, received: &[u8]) -> Option<Bytes> {
        let end = received.iter().position(|byte| *byte == b'\n');
        self.in_line = end.is_none();
        let (line, rest) = received.split_at(end.unwrap_or(received.len()));
        if !line.iter().any(|byte| needs_url_escape(*byte)) {
            return None;
        }
        self.is_escaped.0.store(true, Ordering::Relaxed);
        let mut escaped = escaped(line);
        escaped.extend_from_slice(rest);
        Some(escaped.into())
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for EscapedLine<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            if !self.in_line {
                return Poll::Ready(Ok(()));
            }
            let Some(escaped) = self.escape(&buffer.filled()[before..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(before);
            self.pending = escaped;
        }
        let length = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending[..length]);
        self.pending.advance(length);
        Poll::Ready(Ok(()))
    }
}

/// Returns true for bytes that should be escaped in a request target but often aren't.
fn needs_url_escape(byte: u8) -> bool {
    matches!(
        byte,
        b'"' | b'#' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}'
    ) || !byte.is_ascii()
}

fn escaped(line: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = Vec::with_capacity(line.len() * 2);
    for byte in line {
        if needs_url_escape(*byte) {
            let digit = |value: u8| DIGITS[usize::from(value & 15)];
            out.extend_from_slice(&[b'%', digit(byte >> 4), digit(*byte)]);
        } else {
            out.push(*byte);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[test]
    fn existing_escapes_are_kept() {
        let line = "GET /a%2F?filters={\"é\":[\"x y\"]}#&b=%22 HTTP/1.1\r\n";
        assert_eq!(
            String::from_utf8(escaped(line.as_bytes())).unwrap(),
            "GET /a%2F?filters=%7B%22%C3%A9%22:[%22x y%22]%7D%23&b=%22 HTTP/1.1\r\n"
        );
    }

    #[tokio::test]
    async fn only_the_first_line_is_escaped_for_any_buffer_size() {
        let sent = "POST /?a={\"b\"} HTTP/1.1\r\nX: \"\r\n\r\n{}GET /\"\" ";
        let seen = "POST /?a=%7B%22b%22%7D HTTP/1.1\r\nX: \"\r\n\r\n{}GET /\"\" ";
        for size in 1..=sent.len() {
            let flag = EscapedFlag::default();
            let mut reader = EscapedLine::new(sent.as_bytes(), flag.clone());
            let mut text = Vec::new();
            let mut piece = vec![0; size];
            loop {
                match reader.read(&mut piece).await.unwrap() {
                    0 => break,
                    read => text.extend_from_slice(&piece[..read]),
                }
            }
            assert_eq!(str::from_utf8(&text).unwrap(), seen, "in pieces of {size}");
            assert!(flag.get());
        }
    }

    #[tokio::test]
    async fn a_line_that_needs_no_escapes_is_not_marked() {
        let flag = EscapedFlag::default();
        let sent = "GET /?a=%7B HTTP/1.1\r\nX: {}\r\n\r\n{}";
        let mut text = String::new();
        let mut reader = EscapedLine::new(sent.as_bytes(), flag.clone());
        reader.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, sent);
        assert!(!flag.get());
    }
}
