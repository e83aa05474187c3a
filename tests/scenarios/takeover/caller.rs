//! A client that calls services continuously, and reports those that fail for too long.
//!
//! Each target has a thread that runs in the network namespace of a container or a host. Starting a
//! process for each call would be too slow to notice an outage of one second.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use waxseal_tests::{eventually, stretched};

use super::SOON;

/// The longest time that calls to a service may fail.
const MAX_OUTAGE: Duration = Duration::from_secs(1);
/// Interval between calls to one target.
const INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for each step of a call. It's short enough that one lost packet isn't an outage.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The DNS server that Docker Engine provides inside each container.
const RESOLVER: &str = "127.0.0.11:53";

/// Something to call over HTTP.
#[derive(Clone, Debug)]
pub(super) enum Target {
    /// A service name that must resolve to this many addresses, each of which must respond.
    Service(String, usize),
    /// A published port.
    Port(SocketAddr),
}

/// The threads that make the calls. They stop when this is dropped.
#[derive(Default)]
pub(super) struct Caller {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<Duration>>>,
}

impl Caller {
    /// Waits until `target` responds in the network namespace of the process `pid`, and then keeps
    /// calling it from there.
    pub(super) fn add(&mut self, pid: u32, target: Target) -> Result<()> {
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
        let (ready, is_ready) = std::sync::mpsc::channel();
        let stop = Arc::clone(&self.stop);
        let thread = thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            let addresses = eventually(format!("{target:?} responds"), SOON, || {
                let addresses = target.addresses()?;
                target.call(&addresses).map(|()| addresses)
            })?;
            ready.send(())?;
            target.watch(&addresses, &stop)
        });
        if is_ready.recv().is_err() {
            return join(thread).map(drop);
        }
        self.threads.push(thread);
        Ok(())
    }

    /// Stops calling, and returns the longest outage. Fails if any outage was too long.
    pub(super) fn finish(mut self) -> Result<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        let (mut longest, mut failures) = (Duration::ZERO, Vec::new());
        for thread in self.threads.drain(..) {
            match join(thread) {
                Ok(outage) => longest = longest.max(outage),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(longest)
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn join(thread: JoinHandle<Result<Duration>>) -> Result<Duration> {
    thread.join().map_err(|_| anyhow!("a caller panicked"))?
}

impl Target {
    /// Calls until `stop` is set, and returns the longest outage. An outage lasts from the start of
    /// a failed call to the start of the next successful one.
    fn watch(&self, addresses: &BTreeSet<SocketAddr>, stop: &AtomicBool) -> Result<Duration> {
        let mut failing: Option<(Instant, anyhow::Error)> = None;
        let (mut longest, mut cause) = (Duration::ZERO, String::new());
        while !stop.load(Ordering::Relaxed) {
            let begin = Instant::now();
            if let Some((since, error)) = &failing
                && begin - *since > longest
            {
                (longest, cause) = (begin - *since, format!("{error:#}"));
            }
            match self.call(addresses) {
                Ok(()) => failing = None,
                Err(error) => failing = failing.or(Some((begin, error))),
            }
            sleep(stretched(INTERVAL).saturating_sub(begin.elapsed()));
        }
        ensure!(
            longest <= stretched(MAX_OUTAGE),
            "{self:?} failed for {longest:.1?}: {cause}"
        );
        Ok(longest)
    }

    /// Checks that the target still has all of `addresses`, and that each one responds.
    fn call(&self, addresses: &BTreeSet<SocketAddr>) -> Result<()> {
        let now = self.addresses()?;
        ensure!(now.is_superset(addresses), "it resolves to {now:?}");
        let mut addresses = addresses.iter();
        addresses.try_for_each(|address| fetch(address).with_context(|| address.to_string()))
    }

    fn addresses(&self) -> Result<BTreeSet<SocketAddr>> {
        match self {
            Target::Port(address) => Ok([*address].into()),
            Target::Service(name, count) => {
                let found = resolve(name).context("DNS")?;
                ensure!(found.len() >= *count, "it resolves to {found:?}");
                Ok(found.into_iter().map(|ip| (ip, 80).into()).collect())
            }
        }
    }
}

fn fetch(address: &SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(address, stretched(TIMEOUT))?;
    stream.set_read_timeout(Some(stretched(TIMEOUT)))?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.contains(" 200 OK"), "{response}");
    Ok(())
}

/// Returns the A records of a name that has a single label (RFC 1035, section 4.1).
fn resolve(name: &str) -> Result<Vec<Ipv4Addr>> {
    /// A header that announces one question.
    const HEADER: [u8; 12] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    /// The type `A` and the class `IN`.
    const A_RECORD: [u8; 4] = [0, 1, 0, 1];
    let length = [u8::try_from(name.len())?];
    let query = [&HEADER[..], &length, name.as_bytes(), &[0], &A_RECORD].concat();
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(stretched(TIMEOUT)))?;
    socket.send_to(&query, RESOLVER)?;
    let mut response = [0; 512];
    let size = socket.recv(&mut response)?;
    let count = usize::from(response[7]);
    let records = response.get(query.len()..size).unwrap_or_default();
    ensure!(count > 0 && records.len() >= count, "the name is unknown");
    // All records have the same size, and each ends with its address.
    let records = records.chunks(records.len() / count);
    let addresses = records.filter_map(<[u8]>::last_chunk::<4>);
    Ok(addresses.map(|octets| Ipv4Addr::from(*octets)).collect())
}
