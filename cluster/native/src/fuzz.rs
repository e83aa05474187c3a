//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use std::io;

use crate::{
    LogRecord, TaskFile,
    cgroup::systemd::SystemdReply,
    check::users::Database,
    control::{self, Reply, Request},
    launch_frame, logs,
};

/// Returns the first record in a task's log, and its encoding.
pub fn log_record(bytes: &[u8]) -> Option<(LogRecord, Vec<u8>)> {
    let (record, _) = logs::decode(bytes).ok()??;
    let mut encoded = Vec::new();
    logs::encode(&record, &mut encoded);
    Some((record, encoded))
}

/// Reads a launch frame. Returns the encoding of its head, and its files.
pub fn launch(frame: &[u8]) -> io::Result<(Vec<u8>, Vec<TaskFile>)> {
    let (launch, files) = launch_frame::read(frame)?;
    Ok((launch_frame::head(&launch)?, files))
}

/// Reads a request to a shim or a shim's reply, and encodes it again.
pub fn control_line(line: &[u8]) -> io::Result<Vec<u8>> {
    match serde_json::from_slice::<Request>(line) {
        Ok(request) => control::line(&request),
        Err(_) => control::line(&serde_json::from_slice::<Reply>(line)?),
    }
}

/// Returns a task's user ID, group ID, and supplementary groups.
pub fn identity(user: &str, passwd: &str, group: &str) -> Result<(u32, u32, Vec<u32>), String> {
    let (passwd, group) = (passwd.to_owned(), group.to_owned());
    let identity = Database { passwd, group }.identity(user, &[])?;
    Ok((identity.uid, identity.gid, identity.groups))
}

/// Reads a D-Bus message from systemd, and returns its error message if it has one.
pub fn systemd_error(mut message: &[u8]) -> io::Result<Option<String>> {
    Ok(match SystemdReply::read(&mut message)? {
        SystemdReply::Refused(text) => Some(text),
        SystemdReply::Done | SystemdReply::Signal => None,
    })
}
