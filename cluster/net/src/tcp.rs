//! TCP connections to a host with multiple addresses, some of which may not respond.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use tokio::{
    net::{TcpStream, lookup_host},
    task::JoinSet,
    time,
};

/// Delay between connection attempts to a host's addresses (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses to try per hostname.
const MAX_ADDRESSES: usize = 16;

/// Connects to `host`, which is a hostname or an IP address, with or without brackets. A link-local
/// address includes its zone, as in `fe80::1%eth0`.
///
/// Resolves the name on every call and tries its addresses in parallel, alternating between IPv6
/// and IPv4. Each attempt gets a short head start, so an unresponsive address doesn't hold up the
/// others (RFC 8305). The caller is responsible for the timeout.
///
/// # Errors
/// Returns the lookup error or a connection error, preferring an error from a routable address.
pub async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses = lookup_host((without_brackets(host), port)).await?;
    first_connected(alternate_families(addresses), TcpStream::connect).await
}

/// Splits an address into its host and port.
///
/// # Errors
/// Fails if the address isn't in the form `HOST:PORT`.
pub fn host_and_port(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.rsplit_once(':');
    parts
        .and_then(|(host, port)| Some((host, port.parse().ok()?)))
        .ok_or_else(|| {
            let text = "the address is not in the form HOST:PORT";
            io::Error::new(io::ErrorKind::InvalidInput, text)
        })
}

/// Returns the local address that connections to `remote` come from, or `None` if there is no route.
pub fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket sends no packets.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

fn without_brackets(host: &str) -> &str {
    let inner = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    inner.unwrap_or(host)
}

/// Keeps the system's order within each family, but alternates IPv6 and IPv4.
fn alternate_families(addresses: impl Iterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut addresses = addresses.take(MAX_ADDRESSES).peekable();
    let is_first_v6 = addresses.peek().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) =
        addresses.partition(|address| address.is_ipv6() == is_first_v6);
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut turns = Vec::with_capacity(first.len() + second.len());
    while first.len() + second.len() > 0 {
        turns.extend(first.next());
        turns.extend(second.next());
    }
    turns
}

/// Returns the first successful connection and cancels the other attempts.
async fn first_connected<T, F>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
{
    let mut waiting = addresses.into_iter();
    let mut attempts = JoinSet::new();
    let mut failure: Option<io::Error> = None;
    loop {
        if let Some(address) = waiting.next() {
            attempts.spawn(connect(address));
        }
        let others_wait = waiting.len() > 0;
        let ended = tokio::select! {
            ended = attempts.join_next() => ended,
            () = time::sleep(ATTEMPT_DELAY), if others_wait => continue,
        };
        let error = match ended {
            Some(Ok(Ok(connected))) => return Ok(connected),
            Some(Ok(Err(error))) => error,
            Some(Err(error)) => io::Error::other(error),
            None => return Err(failure.unwrap_or_else(no_address)),
        };
        // "Connection refused" is more useful than an error about this host lacking IPv6.
        if failure.as_ref().is_none_or(is_unroutable) {
            failure = Some(error);
        }
    }
}

fn is_unroutable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable
    )
}

fn no_address() -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        "the hostname did not resolve to any address",
    )
}

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        net::{IpAddr, Ipv6Addr},
    };

    use tokio::time::Instant;

    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        let parse = |text: &&str| SocketAddr::new(text.parse::<IpAddr>().unwrap(), 1);
        texts.iter().map(parse).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_address_does_not_delay_the_others() {
        let began = Instant::now();
        let found = first_connected(addresses(&["2001:db8::1", "192.0.2.1"]), async |address| {
            if address.is_ipv6() {
                pending().await
            } else {
                Ok(address.ip())
            }
        });
        assert_eq!(found.await.unwrap().to_string(), "192.0.2.1");
        assert_eq!(began.elapsed(), ATTEMPT_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_refusal_the_next_address_is_tried_at_once() {
        let began = Instant::now();
        let found = first_connected(addresses(&["2001:db8::1", "192.0.2.1"]), async |address| {
            if address.is_ipv6() {
                Err(io::ErrorKind::ConnectionRefused.into())
            } else {
                Ok(())
            }
        });
        found.await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn the_error_of_a_reachable_address_is_returned() {
        for first_is_reached in [true, false] {
            let failed = first_connected::<(), _>(
                addresses(&["2001:db8::1", "192.0.2.1"]),
                move |address| async move {
                    if address.is_ipv6() == first_is_reached {
                        Err(io::ErrorKind::ConnectionRefused.into())
                    } else {
                        Err(io::ErrorKind::NetworkUnreachable.into())
                    }
                },
            );
            let error = failed.await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
        let none = first_connected::<(), _>(Vec::new(), async |_| Ok(()));
        assert_eq!(none.await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn address_families_alternate_up_to_the_limit() {
        let given = addresses(&["2001:db8::1", "2001:db8::2", "192.0.2.1", "192.0.2.2"]);
        let turns = addresses(&["2001:db8::1", "192.0.2.1", "2001:db8::2", "192.0.2.2"]);
        assert_eq!(alternate_families(given.into_iter()), turns);
        let many = (0..100).map(|last| {
            let address = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last);
            SocketAddr::new(address.into(), 1)
        });
        assert_eq!(alternate_families(many).len(), MAX_ADDRESSES);
    }

    #[test]
    fn host_and_port_are_split() {
        assert_eq!(host_and_port("manager:2377").unwrap(), ("manager", 2377));
        let (host, port) = host_and_port("[fe80::1%eth0]:7").unwrap();
        assert_eq!((without_brackets(host), port), ("fe80::1%eth0", 7));
        for text in ["manager", "manager:", "manager:x", "manager:70000"] {
            assert!(host_and_port(text).is_err(), "{text}");
        }
    }
}
