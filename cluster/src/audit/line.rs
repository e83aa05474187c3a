//! Writes the fields of a record as JSON.
//!
//! This doesn't use a JSON library, because a library update could change the bytes. The output is
//! printable ASCII, so a record is safe to print and can't contain a line break.

use std::fmt::Write;

use prost_types::Timestamp;

use crate::{
    access::role_name,
    date_time,
    objects::{Actor, actor::Who, api_client::Credential},
};

/// An upper bound on the length of a record, which follows from the limits below.
pub const MAX_LINE_BYTES: usize = 32 * 1024;
/// Text is cut off at this many bytes of output. Names, images, and denials are shorter.
const MAX_TEXT_BYTES: usize = 512;
/// A list is cut off at this many bytes of output. The longest list of field names is shorter.
const MAX_LIST_BYTES: usize = 2048;
/// The log has a size limit, so rate limits charge one extra record for each block of this size.
const BYTES_PER_COUNT: usize = 512;
/// Marks text or a list that was cut off.
const ELLIPSIS: &str = "...";

/// The members of a JSON object, each preceded by a comma.
#[derive(Clone, Default)]
pub(super) struct Fields(pub(super) String);

impl Fields {
    /// Returns an empty list with space for a typical record's fields.
    pub(super) fn new() -> Fields {
        Fields(String::with_capacity(160))
    }

    /// Returns the number of extra records to charge for the length of these fields.
    pub(super) fn extra_records(&self) -> usize {
        self.0.len() / BYTES_PER_COUNT
    }

    /// Adds a string, unless it is empty.
    pub(super) fn text(&mut self, key: &str, value: &str) -> &mut Fields {
        if !value.is_empty() {
            quote(self.key(key), value);
        }
        self
    }

    pub(super) fn number(&mut self, key: &str, value: u64) -> &mut Fields {
        // Writing to a string can't fail.
        let _ = write!(self.key(key), "{value}");
        self
    }

    /// Adds a serial number in hex, unless it is empty.
    pub(super) fn serial(&mut self, value: &[u8]) -> &mut Fields {
        self.text("serial", &hex::encode(value))
    }

    /// Adds a time, unless it is absent or out of range.
    pub(super) fn time(&mut self, key: &str, value: Option<&Timestamp>) -> &mut Fields {
        if let Some(time) = value.and_then(date_time) {
            let (year, month, day) = time.to_calendar_date();
            let (hour, minute, second, milli) = time.to_hms_milli();
            let month = u8::from(month);
            let _ = write!(
                self.key(key),
                "\"{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z\""
            );
        }
        self
    }

    /// Adds a list of strings, unless it is empty.
    pub(super) fn list(&mut self, key: &str, values: &[impl AsRef<str>]) -> &mut Fields {
        if values.is_empty() {
            return self;
        }
        let out = self.key(key);
        let start = out.len();
        for value in values {
            out.push(if out.len() == start { '[' } else { ',' });
            if out.len() - start > MAX_LIST_BYTES {
                quote(out, ELLIPSIS);
                break;
            }
            quote(out, value.as_ref());
        }
        out.push(']');
        self
    }

    /// Adds the `actor` object.
    pub(super) fn actor(&mut self, actor: &Actor) -> &mut Fields {
        let start = self.key("actor").len();
        let client = actor.client.as_deref();
        let credential = client.and_then(|client| client.credential.as_ref());
        match credential {
            Some(Credential::User(user)) => {
                self.text("user", &user.name).text("user_id", &user.user_id);
                self.serial(&user.serial)
            }
            Some(Credential::Socket(socket)) => {
                self.text("socket", &socket.path);
                self.text("role", role_name(socket.role()))
            }
            Some(Credential::AdminCertificate(digest)) => self.text("admin_certificate", digest),
            None => self,
        };
        match &actor.who {
            Some(Who::SocketUid(uid)) => self.number("uid", (*uid).into()),
            Some(Who::NodeId(node_id)) => self.text("node_id", node_id),
            // With a credential, the component only repeats it for older managers.
            Some(Who::Component(name)) if credential.is_none() => self.text("component", name),
            Some(Who::Component(_)) | None => self,
        };
        if let Some(client) = client {
            self.text("via", &client.node_id);
            self.text("address", &client.address);
        }
        // The brace replaces the comma before the first member.
        self.0
            .replace_range(start..self.0.len().min(start + 1), "{");
        self.0.push('}');
        self
    }

    fn key(&mut self, key: &str) -> &mut String {
        self.0.extend([",\"", key, "\":"]);
        &mut self.0
    }
}

fn quote(out: &mut String, text: &str) {
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
    out.push('"');
    if text.len() <= MAX_TEXT_BYTES && text.bytes().all(is_plain) {
        out.push_str(text);
    } else {
        let start = out.len();
        for character in text.chars() {
            if out.len() - start >= MAX_TEXT_BYTES {
                out.push_str(ELLIPSIS);
                break;
            }
            match character {
                '"' | '\\' => out.extend(['\\', character]),
                ' '..='~' => out.push(character),
                _ => {
                    for unit in character.encode_utf16(&mut [0; 2]) {
                        let _ = write!(out, "\\u{unit:04x}");
                    }
                }
            }
        }
    }
    out.push('"');
}
