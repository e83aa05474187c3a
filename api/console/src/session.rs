//! Decides which requests may use the console.
//!
//! Every local user and every web page can reach a loopback port, and browsers send a host's
//! cookies to all of its ports. A request therefore needs two independent secrets:
//!
//! - A random path prefix. The cookie is limited to this path, so the browser doesn't send it to a
//!   server on another port unless that server already knows the prefix.
//! - The cookie, which a browser gets in exchange for a one-time token. Without it, a URL from the
//!   history or a screenshot is useless.

use std::io;

use http::{Request, header};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

const COOKIE: &str = "waxseal_console";

/// The secrets of one console process.
pub(crate) struct Session {
    port: u16,
    prefix: Zeroizing<String>,
    cookie: Zeroizing<String>,
    /// `None` once the token has been used.
    token: Mutex<Option<Zeroizing<String>>>,
}

/// The decision about one request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission<'a> {
    /// The request names another host, as it does after DNS rebinding.
    WrongHost,
    /// A secret is missing or wrong.
    Denied,
    /// The request used up the token, and gets the cookie.
    SignedIn,
    /// The request may have the resource at this path below the prefix.
    Allowed(&'a str),
}

impl Session {
    pub(crate) fn new(port: u16) -> io::Result<Session> {
        Ok(Session {
            port,
            prefix: random()?,
            cookie: random()?,
            token: Mutex::new(None),
        })
    }

    /// Returns a link with a new token. Any earlier link stops working.
    pub(crate) fn new_link(&self) -> io::Result<Zeroizing<String>> {
        let token = random()?;
        let (port, prefix) = (self.port, &*self.prefix);
        let link = format!("http://127.0.0.1:{port}/{prefix}/?token={}", *token);
        *self.token.lock() = Some(token);
        Ok(Zeroizing::new(link))
    }

    /// Returns the value of the `Set-Cookie` header for a browser that has signed in.
    pub(crate) fn set_cookie(&self) -> String {
        let (cookie, prefix) = (&*self.cookie, &*self.prefix);
        format!("{COOKIE}={cookie}; Path=/{prefix}/; HttpOnly; SameSite=Strict")
    }

    pub(crate) fn admit<'a, B>(&self, request: &'a Request<B>) -> Admission<'a> {
        // 1. Check the host.
        let (uri, headers) = (request.uri(), request.headers());
        let host = headers
            .get(header::HOST)
            .and_then(|value| value.to_str().ok());
        let host = host.unwrap_or_default();
        let (name, port) = host.rsplit_once(':').unwrap_or((host, "80"));
        if !["127.0.0.1", "localhost"].contains(&name) || port.parse() != Ok(self.port) {
            return Admission::WrongHost;
        }
        // 2. Check the prefix.
        let path = uri.path().strip_prefix('/');
        let path = path.and_then(|path| path.split_once('/'));
        let Some((_, path)) = path.filter(|(prefix, _)| is_same(prefix, &self.prefix)) else {
            return Admission::Denied;
        };
        // 3. Exchange the token. This comes before the cookie, so that a link that was opened in a
        //    browser never remains valid.
        if let Some(sent) = uri.query().and_then(|query| query.strip_prefix("token=")) {
            let used = self.token.lock().take_if(|token| is_same(sent, token));
            if used.is_some() {
                return Admission::SignedIn;
            }
        }
        // 4. Check the cookie. Another local server can add cookies with the same name.
        let lines = headers.get_all(header::COOKIE).iter();
        let lines = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let mut cookies =
            lines.filter_map(|line| str::from_utf8(line).ok()?.trim().split_once('='));
        if cookies.any(|(name, value)| name == COOKIE && is_same(value, &self.cookie)) {
            Admission::Allowed(path)
        } else {
            Admission::Denied
        }
    }
}

fn is_same(sent: &str, secret: &str) -> bool {
    sent.as_bytes().ct_eq(secret.as_bytes()).into()
}

/// Returns 128 random bits in hex.
fn random() -> io::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new([0; 16]);
    getrandom::fill(&mut *bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(Zeroizing::new(hex::encode(bytes.as_slice())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "127.0.0.1:7000";

    fn request(host: &str, target: &str, cookie: &str) -> Request<()> {
        let request = Request::get(target).header(header::HOST, host);
        request
            .header(header::COOKIE, cookie.as_bytes())
            .body(())
            .unwrap()
    }

    fn new_target(session: &Session) -> String {
        let link = session.new_link().unwrap();
        link.split_once(HOST).unwrap().1.to_owned()
    }

    #[test]
    fn a_token_works_once_and_only_for_this_host() {
        let session = Session::new(7000).unwrap();
        let (replaced, target) = (new_target(&session), new_target(&session));
        for host in ["", "a.test:7000", "127.0.0.1", "127.0.0.1.a.test:7000"] {
            let request = request(host, &target, "");
            assert_eq!(session.admit(&request), Admission::WrongHost, "{host}");
        }
        let empty = format!("/{}/?token=", *session.prefix);
        for wrong in [&replaced, &empty, &target[..target.len() - 1]] {
            assert_eq!(session.admit(&request(HOST, wrong, "")), Admission::Denied);
        }
        let (request, empty) = (request(HOST, &target, ""), request(HOST, &empty, ""));
        assert_eq!(session.admit(&request), Admission::SignedIn);
        assert_eq!(session.admit(&request), Admission::Denied);
        assert_eq!(session.admit(&empty), Admission::Denied);
    }

    #[test]
    fn a_page_needs_both_the_prefix_and_the_cookie() {
        let session = Session::new(7000).unwrap();
        let page = format!("/{}/nodes", *session.prefix);
        let cookie = format!("{COOKIE}=planted; é=é; {COOKIE}={}", *session.cookie);
        for (target, cookie) in [
            (page.as_str(), ""),
            (&page, "waxseal_console="),
            ("/nodes", &cookie),
            ("//nodes", &cookie),
            ("*", &cookie),
        ] {
            let request = request(HOST, target, cookie);
            assert_eq!(session.admit(&request), Admission::Denied, "{target}");
        }
        let request = request("localhost:7000", &page, &cookie);
        assert_eq!(session.admit(&request), Admission::Allowed("nodes"));
        let limits = format!("Path=/{}/; HttpOnly; SameSite=Strict", *session.prefix);
        assert!(session.set_cookie().ends_with(&limits));
    }
}
