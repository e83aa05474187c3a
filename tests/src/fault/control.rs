//! The control socket for setting rules. Each request and each response is a single line.
//!
//! | Request | Response |
//! |---|---|
//! | `set RULE` | `ok` |
//! | `clear` | `ok` |
//! | `hits` | how many times a rule has taken effect since the last `clear` |
//!
//! Any other request gets `error: ` followed by the reason.

use std::{
    io::{self, BufRead, BufReader, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    thread,
};

use super::{FaultyDisk, Rule};

/// Listens on `socket`, replacing any file that an earlier run left there.
///
/// # Errors
/// Fails if the socket can't be created.
pub fn serve(disk: FaultyDisk, socket: &Path) -> io::Result<()> {
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    thread::Builder::new()
        .name("faults".to_owned())
        .spawn(move || {
            for stream in listener.incoming().flatten() {
                // Ignore errors from clients that have already disconnected.
                let _ = respond(&disk, &stream);
            }
        })?;
    Ok(())
}

fn respond(disk: &FaultyDisk, mut stream: &UnixStream) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let said = match line.trim().split_once(' ').unwrap_or((line.trim(), "")) {
        ("set", rule) => match rule.parse::<Rule>() {
            Ok(rule) => {
                disk.add(rule);
                "ok".to_owned()
            }
            Err(error) => format!("error: {error}"),
        },
        ("clear", "") => {
            disk.clear();
            "ok".to_owned()
        }
        ("hits", "") => disk.hits().to_string(),
        _ => "error: say set, clear or hits".to_owned(),
    };
    writeln!(stream, "{said}")
}
