//! Runs the web console, and sends it plain HTTP requests.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::{Cli, Running, eventually, stretched};

/// Timeout for the first link, which `waxseal demo` prints only after its tour, and for a response.
const LIMIT: Duration = Duration::from_mins(2);

/// A process that serves the console. It is killed when dropped.
#[derive(Debug)]
pub struct Console {
    /// `127.0.0.1:PORT`.
    pub address: String,
    /// The path that all pages are below, with a slash at both ends.
    pub prefix: String,
    running: Running,
    log: PathBuf,
}

/// The response to an HTTP request.
#[derive(Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Console {
    /// Runs the command in `words`, and waits until it prints a link.
    ///
    /// # Errors
    /// Fails with the command's output if there is no link.
    pub fn start(cli: &Cli, words: &[&str], log: &Path) -> Result<Console> {
        let mut running = cli.start(words, &[], log)?;
        let link = eventually("the console prints a link", LIMIT, || {
            let has_ended = running.ended()?.is_some();
            newest_link(log)
                .map(Some)
                .or_else(|error| if has_ended { Ok(None) } else { Err(error) })
        });
        let link = link
            .with_context(|| running.tail())?
            .with_context(|| running.tail())?;
        let mut parts = link.split('/').skip(2);
        Ok(Console {
            address: parts.next().context("the link has no host")?.to_owned(),
            prefix: format!("/{}/", parts.next().context("the link has no path")?),
            running,
            log: log.to_owned(),
        })
    }

    /// Returns the link that the console printed last.
    ///
    /// # Errors
    /// Fails if the output can't be read.
    pub fn link(&self) -> Result<String> {
        newest_link(&self.log)
    }

    /// Uses the newest link, and returns the `Cookie` header for later requests.
    ///
    /// # Errors
    /// Fails if the console rejects the link.
    pub fn sign_in(&self) -> Result<String> {
        let link = self.link()?;
        let reply = self.get(
            &link[link.find('?').context("the link has no token")?..],
            &[],
        )?;
        let cookie = reply
            .header("set-cookie")
            .context("the response has no cookie")?;
        Ok(format!(
            "Cookie: {}",
            cookie.split(';').next().unwrap_or(cookie)
        ))
    }

    /// Requests a path below the prefix.
    ///
    /// # Errors
    /// Fails if there is no complete response.
    pub fn get(&self, path: &str, headers: &[&str]) -> Result<Reply> {
        let line = format!("GET {}{path}", self.prefix);
        http_request(&self.address, &line, headers, "")
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.running.signal(signal)
    }

    /// Interrupts the process as Ctrl-C does, and expects exit code 0.
    ///
    /// # Errors
    /// Fails if the process keeps running or fails.
    pub fn stop(mut self) -> Result<()> {
        self.running.signal(Signal::INT)?;
        let status = self.running.wait(LIMIT)?;
        ensure!(status.success(), "{status}: {}", self.running.tail());
        Ok(())
    }
}

fn newest_link(log: &Path) -> Result<String> {
    let output = fs::read_to_string(log)?;
    let mut lines = output
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    let link = lines.rfind(|line| line.starts_with("  http://"));
    Ok(link.context("there is no link yet")?.trim().to_owned())
}

impl Reply {
    /// Returns the value of a header.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        let found = headers.find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.trim())
    }
}

/// Sends one request over TCP. `line` is the method and the target. `Host` is added unless
/// `headers` has it.
///
/// # Errors
/// Fails if the response is incomplete or has no length.
pub fn http_request(address: &str, line: &str, headers: &[&str], body: &str) -> Result<Reply> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(stretched(LIMIT)))?;
    let (host, length) = (
        format!("Host: {address}"),
        format!("Content-Length: {}", body.len()),
    );
    let mut headers = [headers, &[&length]].concat();
    if !headers.iter().any(|header| header.starts_with("Host:")) {
        headers.push(&host);
    }
    let request = format!("{line} HTTP/1.1\r\n{}\r\n\r\n{body}", headers.join("\r\n"));
    stream.write_all(request.as_bytes())?;
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        ensure!(
            reader.read_line(&mut head)? > 0,
            "the response ended early: {head}"
        );
    }
    let status = head.split(' ').nth(1).context("no status")?.parse()?;
    let mut reply = Reply {
        status,
        head,
        body: String::new(),
    };
    let length = reply
        .header("content-length")
        .context("no length")?
        .parse()?;
    reader.take(length).read_to_string(&mut reply.body)?;
    Ok(reply)
}
