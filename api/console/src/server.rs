//! The HTTP server: its limits, its security headers, the assets, and the event stream.

use std::{io, net::Ipv4Addr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use time::OffsetDateTime;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Notify,
    task::JoinSet,
    time::{sleep, timeout},
};
use waxseal_client::{Client, next_body_chunk};
use waxseal_text::escape_for_display;
use zeroize::Zeroizing;

use crate::{
    html::layout,
    pages,
    session::{Admission, Session},
};

/// Maximum number of open connections. A browser uses six.
const MAX_CONNECTIONS: usize = 256;
/// Maximum size of a request's head, which includes the cookies of other local servers.
const MAX_HEAD_BYTES: usize = 64 << 10;
/// A connection is closed if it doesn't send a request for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after a failure to accept a connection, usually because there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval between comments on a quiet event stream, which reveal that the browser has left.
const PING_INTERVAL: Duration = Duration::from_secs(15);

const HTML: &str = "text/html; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";
/// The path, media type, and contents of each embedded file.
const ASSETS: [(&str, &str, &str); 3] = [
    (
        "console.css",
        "text/css",
        include_str!("../assets/console.css"),
    ),
    (
        "console.js",
        "text/javascript",
        include_str!("../assets/console.js"),
    ),
    (
        "icon.svg",
        "image/svg+xml",
        include_str!("../assets/icon.svg"),
    ),
];
/// Headers that every response has.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

type Response = http::Response<UnsyncBoxBody<Bytes, !>>;

/// What a console shows, and how it gets it.
#[derive(Debug)]
pub struct Options {
    /// The client for all requests to the cluster.
    pub client: Client,
    /// The start of every suggested command, such as `waxseal --context prod`. It must select the
    /// same daemon as `client`, and must be quoted for the shell.
    pub command: String,
    /// Returns the current time.
    pub now: fn() -> OffsetDateTime,
}

/// A console that listens on a loopback port.
pub struct Console {
    listener: TcpListener,
    site: Arc<Site>,
}

struct Site {
    options: Options,
    session: Session,
    signed_in: Notify,
}

impl Console {
    /// Listens on `127.0.0.1:port`, or on a free port if `port` is 0.
    ///
    /// # Errors
    /// Fails if the port is in use, or if there are no random bytes.
    pub async fn bind(port: u16, options: Options) -> io::Result<Console> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let site = Arc::new(Site {
            options,
            session: Session::new(listener.local_addr()?.port())?,
            signed_in: Notify::new(),
        });
        Ok(Console { listener, site })
    }

    /// Returns a URL that signs in one browser. It replaces any URL that hasn't been used.
    ///
    /// # Errors
    /// Fails if there are no random bytes.
    pub fn new_link(&self) -> io::Result<Zeroizing<String>> {
        self.site.session.new_link()
    }

    /// Completes when a browser has used the link.
    pub async fn signed_in(&self) {
        self.site.signed_in.notified().await;
    }

    /// Serves requests. Dropping the future closes all connections.
    pub async fn serve(&self) -> ! {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    match accepted {
                        Ok((stream, _)) => {
                            connections.spawn(serve_connection(Arc::clone(&self.site), stream));
                        }
                        Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                    }
                }
            }
        }
    }
}

async fn serve_connection(site: Arc<Site>, stream: TcpStream) {
    let site = &*site;
    let service = service_fn(|request| async move {
        let mut response = site.respond(request).await;
        for (name, value) in HEADERS {
            let value = HeaderValue::from_static(value);
            response.headers_mut().insert(name, value);
        }
        Ok::<_, !>(response)
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    // Browsers drop connections all the time, and nobody needs to know.
    let _ = connection.await;
}

impl Site {
    async fn respond(&self, request: Request<Incoming>) -> Response {
        if request.method() != Method::GET {
            let text = "the console is read-only, so it accepts only GET requests\n";
            let mut response = full(StatusCode::METHOD_NOT_ALLOWED, TEXT, text);
            let allowed = HeaderValue::from_static("GET");
            response.headers_mut().insert(header::ALLOW, allowed);
            return response;
        }
        let path = match self.session.admit(&request) {
            Admission::Allowed(path) => path,
            Admission::SignedIn => return self.sign_in(),
            Admission::WrongHost => {
                let text =
                    "the Host header must be 127.0.0.1 or localhost, with the console's port\n";
                return full(StatusCode::MISDIRECTED_REQUEST, TEXT, text);
            }
            Admission::Denied => return full(StatusCode::FORBIDDEN, HTML, layout::signed_out()),
        };
        if let Some((_, kind, text)) = ASSETS.iter().find(|(name, ..)| *name == path) {
            return full(StatusCode::OK, kind, *text);
        }
        if path == "events" {
            return self.events().await;
        }
        let query = request.uri().query().unwrap_or_default();
        let (status, page) = pages::render(&self.options, path, query).await;
        let page = escape_for_display(&page, &['\n', '\t']).into_owned();
        full(status, HTML, page)
    }

    /// Sets the cookie. A redirect wouldn't work, because the link is opened from a file or another
    /// site, and browsers omit a strict cookie during such a navigation.
    fn sign_in(&self) -> Response {
        let mut response = full(StatusCode::OK, HTML, layout::signing_in());
        let cookie = HeaderValue::try_from(self.session.set_cookie());
        let cookie = cookie.expect("the session's secrets are hexadecimal");
        response.headers_mut().insert(header::SET_COOKIE, cookie);
        self.signed_in.notify_one();
        response
    }

    /// Sends a server-sent event whenever the cluster reports a change. The events carry no data,
    /// because the browser fetches the page again. If the daemon's stream ends or can't be opened,
    /// this stream ends too, and the browser reconnects.
    async fn events(&self) -> Response {
        let request = self.options.client.events();
        let request = request.filters(&[("scope", &["swarm"])]);
        let opened = timeout(IDLE_TIMEOUT, request.stream()).await;
        let events = opened
            .ok()
            .and_then(Result::ok)
            .map(http::Response::into_body);
        // A change can happen between loading the page and opening this stream.
        let first = match events {
            Some(_) => "retry: 2000\ndata: open\n\n",
            None => "retry: 5000\n\n",
        };
        let changes = stream::unfold(events, |events| async move {
            let mut events = events?;
            let next = timeout(PING_INTERVAL, next_body_chunk(&mut events, "events")).await;
            match next {
                Ok(Ok(Some(_))) => Some(("data: change\n\n", Some(events))),
                Ok(_) => None,
                Err(_) => Some((":\n\n", Some(events))),
            }
        });
        let frames = stream::iter([first]).chain(changes).map(data_frame);
        let body = StreamBody::new(frames).boxed_unsync();
        with_type(Response::new(body), "text/event-stream")
    }
}

fn data_frame(text: impl Into<Bytes>) -> Result<Frame<Bytes>, !> {
    Ok(Frame::data(text.into()))
}

fn full(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()).boxed_unsync());
    *response.status_mut() = status;
    with_type(response, kind)
}

fn with_type(mut response: Response, kind: &'static str) -> Response {
    let kind = HeaderValue::from_static(kind);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
