//! A minimal proxy between a client and a server: one thread that copies bytes.

use std::{
    io::{self, Read, Write},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    thread,
};

use rustix::event::{PollFd, PollFlags, poll};

/// Forwards this many `connections` from `path` to `server`, and exits after the last one. If the
/// relay fails, so do its clients.
pub(crate) fn start(path: &Path, server: &Path, connections: usize) -> io::Result<()> {
    let (listener, server) = (UnixListener::bind(path)?, server.to_owned());
    thread::spawn(move || serve(&listener, &server, connections));
    Ok(())
}

fn serve(listener: &UnixListener, server: &Path, mut left: usize) -> io::Result<()> {
    // The source and destination of each direction that is still open.
    let mut directions: Vec<(UnixStream, UnixStream)> = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    while left > 0 || !directions.is_empty() {
        let sources = directions.iter().map(|(from, _)| from);
        let mut awaited: Vec<_> = sources
            .map(|from| PollFd::new(from, PollFlags::IN))
            .chain([PollFd::new(listener, PollFlags::IN)])
            .collect();
        poll(&mut awaited, None)?;
        let ready = awaited.iter().position(|one| !one.revents().is_empty());
        let index = ready.unwrap_or(directions.len());
        let Some((from, to)) = directions.get_mut(index) else {
            let (client, server) = (listener.accept()?.0, UnixStream::connect(server)?);
            directions.push((client.try_clone()?, server.try_clone()?));
            directions.push((server, client));
            left = left.saturating_sub(1);
            continue;
        };
        match from.read(&mut buffer)? {
            0 => directions.swap_remove(index).1.shutdown(Shutdown::Write)?,
            length => to.write_all(&buffer[..length])?,
        }
    }
    Ok(())
}
