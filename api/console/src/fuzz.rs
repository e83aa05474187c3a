//! Entry points for the fuzz targets in `tests/fuzz`. They are not part of this crate's API.

use std::io;

use http::Request;

use crate::{
    Options,
    context::Context,
    html::text,
    pages::logs,
    session::{Admission, Session},
};

/// Returns the HTML for each message in a log stream.
pub fn log_messages(bytes: &[u8], is_tty: bool) -> Vec<String> {
    let lines = logs::parse(bytes, is_tty).0.into_iter();
    lines
        .map(|line| text(&line.message).into_string())
        .collect()
}

/// Starts a session on port 80, and passes its link and its `Set-Cookie` header to `request`.
/// Returns whether that request signs in, and whether it is allowed to see a page.
pub fn admit(request: impl FnOnce(&str, &str) -> Request<()>) -> io::Result<(bool, bool)> {
    let session = Session::new(80)?;
    let request = request(&session.new_link()?, &session.set_cookie());
    let admission = session.admit(&request);
    let is_allowed = matches!(admission, Admission::Allowed(_));
    Ok((admission == Admission::SignedIn, is_allowed))
}

/// Returns the link that reloads a page with this query.
pub fn reload_link(options: &Options, query: &str) -> String {
    Context::new(options, query).link_with(&[])
}
