//! Nonblocking TCP between hosts, in memory.
//!
//! Each socket has a queue of segments that arrive in order after seeded delays. A segment that
//! can't cross its link is sent again at growing intervals, as in Linux, so it can arrive long after
//! a partition ends. UDP sockets can only be used to look up local addresses.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::RawFd,
    time::Duration,
};

use rustix::io::{Errno, Result};

use super::{Host, Kernel};

/// A sender must wait once its peer has this much left to read.
const WINDOW_BYTES: usize = 256 << 10;
const MIN_LATENCY: Duration = Duration::from_micros(100);
const JITTER: Duration = Duration::from_millis(2);
/// Linux's first retransmission timeout and its number of retries, when connecting and afterward.
const CONNECT_RETRIES: (Duration, u32) = (Duration::from_secs(1), 7);
const DATA_RETRIES: (Duration, u32) = (Duration::from_millis(200), 15);
const MAX_RETRY_INTERVAL: Duration = Duration::from_mins(2);
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
const UNBOUND: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SocketId(usize);

#[derive(Default)]
pub(super) struct Network {
    /// Includes closed sockets, so that IDs stay valid.
    sockets: Vec<Socket>,
    descriptors: BTreeMap<RawFd, SocketId>,
    listeners: Vec<SocketId>,
    /// When each socket's first queued segment is due.
    due: BTreeSet<(Duration, SocketId)>,
    /// The sockets whose readiness has changed, with their epoll descriptors.
    events: Vec<(RawFd, SocketId)>,
    /// Maps duplicate descriptors to their originals. Tokio adds sockets to a duplicate of its epoll
    /// descriptor, but waits on the original.
    pub(super) originals: BTreeMap<RawFd, RawFd>,
    pub(super) hash: u64,
}

pub(super) struct Socket {
    pub(super) local: SocketAddrV4,
    pub(super) remote: SocketAddrV4,
    pub(super) error: Option<Errno>,
    pub(super) has_zero_linger: bool,
    host: Host,
    state: State,
    peer: Option<SocketId>,
    was_accepted: bool,
    backlog: VecDeque<SocketId>,
    received: Vec<u8>,
    has_received_end: bool,
    queue: VecDeque<(Duration, Segment)>,
    /// Bytes that were sent, but that the peer's program hasn't read.
    unread_bytes: usize,
    retries: u32,
    /// The epoll descriptor and the token for this socket's events.
    watcher: Option<(RawFd, u64)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Udp,
    Unconnected,
    Connected,
    Closed,
}

enum Segment {
    Connect,
    Accept,
    Data(Vec<u8>),
    End,
    Reset,
}

impl Network {
    pub(super) fn create(&mut self, fd: RawFd, host: Host, is_udp: bool) {
        let id = self.add(
            host,
            if is_udp {
                State::Udp
            } else {
                State::Unconnected
            },
        );
        self.descriptors.insert(fd, id);
    }

    pub(super) fn find(&self, fd: RawFd) -> Option<SocketId> {
        self.descriptors.get(&fd).copied()
    }

    pub(super) fn socket(&mut self, fd: RawFd) -> Option<&mut Socket> {
        let id = self.find(fd)?;
        Some(&mut self.sockets[id.0])
    }

    pub(super) fn listen(&mut self, id: SocketId) -> Result<()> {
        let socket = &self.sockets[id.0];
        if self.listener(socket.host, socket.local).is_some() {
            return Err(Errno::ADDRINUSE);
        }
        self.listeners.push(id);
        Ok(())
    }

    pub(super) fn accept(
        &mut self,
        fd: RawFd,
        new_fd: impl FnOnce() -> RawFd,
    ) -> Option<Result<RawFd>> {
        let accepted = self.socket(fd)?.backlog.pop_front().ok_or(Errno::AGAIN);
        Some(accepted.map(|id| {
            let fd = new_fd();
            self.descriptors.insert(fd, id);
            fd
        }))
    }

    pub(super) fn receive(
        &mut self,
        fd: RawFd,
        limit: usize,
        peeks: bool,
    ) -> Option<Result<Vec<u8>>> {
        let socket = self.socket(fd)?;
        if socket.received.is_empty() && !socket.has_received_end {
            return Some(Err(socket.error.unwrap_or(Errno::AGAIN)));
        }
        let data = socket.received[..limit.min(socket.received.len())].to_vec();
        if let Some(peer) = socket.peer.filter(|_| !peeks) {
            socket.received.drain(..data.len());
            if self.sockets[peer.0].unread_bytes == WINDOW_BYTES {
                self.notify(peer);
            }
            self.sockets[peer.0].unread_bytes -= data.len();
        }
        Some(Ok(data))
    }

    /// Starts or stops edge-triggered events. Returns false if the descriptor isn't simulated.
    pub(super) fn watch(&mut self, fd: RawFd, epoll: RawFd, token: Option<u64>) -> bool {
        let Some(id) = self.find(fd) else {
            return false;
        };
        let epoll = self.originals.get(&epoll).copied().unwrap_or(epoll);
        self.events.retain(|(_, other)| *other != id);
        self.sockets[id.0].watcher = token.map(|token| (epoll, token));
        self.notify(id);
        true
    }

    pub(super) fn ready_epolls(&self) -> impl Iterator<Item = RawFd> {
        self.events.iter().map(|(epoll, _)| *epoll)
    }

    pub(super) fn take_events(&mut self, epoll: RawFd, limit: usize) -> Vec<libc::epoll_event> {
        let taken = self
            .events
            .extract_if(.., |event| event.0 == epoll)
            .take(limit);
        taken
            .filter_map(|(_, id)| self.sockets[id.0].event())
            .collect()
    }

    pub(super) fn reset_all(&mut self, host: Host) {
        for id in self.on_host(host) {
            if let Some(peer) = self.sockets[id.0].peer {
                self.fail(id, Errno::CONNRESET);
                self.fail(peer, Errno::CONNRESET);
            }
        }
    }

    pub(super) fn forget_all(&mut self, host: Host) {
        for id in self.on_host(host) {
            if !self.listeners.contains(&id) {
                self.fail(id, Errno::CONNRESET);
            }
        }
    }

    fn on_host(&self, host: Host) -> Vec<SocketId> {
        let ids = (0..self.sockets.len()).map(SocketId);
        ids.filter(|id| self.sockets[id.0].host == host).collect()
    }

    fn add(&mut self, host: Host, state: State) -> SocketId {
        self.sockets.push(Socket {
            local: UNBOUND,
            remote: UNBOUND,
            error: None,
            has_zero_linger: false,
            host,
            state,
            peer: None,
            was_accepted: false,
            backlog: VecDeque::new(),
            received: Vec::new(),
            has_received_end: false,
            queue: VecDeque::new(),
            unread_bytes: 0,
            retries: 0,
            watcher: None,
        });
        SocketId(self.sockets.len() - 1)
    }

    fn listener(&self, host: Host, address: SocketAddrV4) -> Option<SocketId> {
        self.listeners.iter().copied().find(|id| {
            let Socket {
                local, host: own, ..
            } = &self.sockets[id.0];
            let is_any = local.ip().is_unspecified() || address.ip().is_unspecified();
            *own == host && local.port() == address.port() && (is_any || local.ip() == address.ip())
        })
    }

    fn notify(&mut self, id: SocketId) {
        if let Some((epoll, _)) = self.sockets[id.0].watcher
            && !self.events.contains(&(epoll, id))
        {
            self.events.push((epoll, id));
        }
    }

    /// Closes one side of a connection. That side never sends again.
    fn fail(&mut self, id: SocketId, error: Errno) {
        let socket = &mut self.sockets[id.0];
        socket.error.get_or_insert(error);
        socket.queue.clear();
        self.notify(id);
    }
}

impl Socket {
    fn event(&self) -> Option<libc::epoll_event> {
        use libc::{EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, EPOLLRDHUP};
        let flag = |is_set: bool, flags: i32| if is_set { flags.cast_unsigned() } else { 0 };
        let is_writable = self.state == State::Connected && self.unread_bytes < WINDOW_BYTES;
        let events = flag(
            !self.received.is_empty() || !self.backlog.is_empty(),
            EPOLLIN,
        ) | flag(is_writable, EPOLLOUT)
            | flag(self.has_received_end, EPOLLIN | EPOLLRDHUP)
            | flag(
                self.error.is_some(),
                EPOLLIN | EPOLLOUT | EPOLLERR | EPOLLHUP,
            );
        let (_, token) = self.watcher?;
        (events != 0).then_some(libc::epoll_event { events, u64: token })
    }
}

impl Kernel {
    pub(super) fn bind(&mut self, id: SocketId, mut address: SocketAddrV4) -> Result<()> {
        let ip = *address.ip();
        if !ip.is_unspecified() && !ip.is_loopback() && ip != self.host().address {
            return Err(Errno::ADDRNOTAVAIL);
        }
        if address.port() == 0 {
            address.set_port(FIRST_EPHEMERAL_PORT | id.0 as u16);
        }
        self.network.sockets[id.0].local = address;
        Ok(())
    }

    pub(super) fn connect(&mut self, id: SocketId, mut remote: SocketAddrV4) -> Result<()> {
        if remote.ip().is_unspecified() {
            remote.set_ip(Ipv4Addr::LOCALHOST);
        }
        let source = if remote.ip().is_loopback() {
            Ipv4Addr::LOCALHOST
        } else {
            self.host().address
        };
        if let Some(other) = self.host().diverted_to.filter(|_| *remote.ip() != source)
            && !remote.ip().is_loopback()
        {
            remote.set_ip(self.hosts[other.0].address);
        }
        self.bind(id, SocketAddrV4::new(source, 0))?;
        self.network.sockets[id.0].remote = remote;
        if self.network.sockets[id.0].state == State::Udp {
            return Ok(());
        }
        self.enqueue(id, Segment::Connect);
        Err(Errno::INPROGRESS)
    }

    pub(super) fn send(&mut self, id: SocketId, mut data: Vec<u8>) -> Result<usize> {
        let socket = &mut self.network.sockets[id.0];
        socket.error.map_or(Ok(()), Err)?;
        if socket.state != State::Connected || socket.unread_bytes == WINDOW_BYTES {
            return Err(Errno::AGAIN);
        }
        data.truncate(WINDOW_BYTES - socket.unread_bytes);
        let length = data.len();
        socket.unread_bytes += length;
        for word in [
            self.now.as_micros() as u64,
            id.0 as u64,
            crc32fast::hash(&data).into(),
        ] {
            // A step of FNV-1a, rotated so that the high bits affect the low ones.
            let mixed = (self.network.hash ^ word).wrapping_mul(0x100_0000_01b3);
            self.network.hash = mixed.rotate_left(29);
        }
        self.enqueue(id, Segment::Data(data));
        Ok(length)
    }

    pub(super) fn shut_down(&mut self, id: SocketId) -> Result<()> {
        let socket = &self.network.sockets[id.0];
        if socket.error.is_some() || socket.state != State::Connected {
            return Err(Errno::NOTCONN);
        }
        self.enqueue(id, Segment::End);
        Ok(())
    }

    pub(super) fn close_socket(&mut self, fd: RawFd) {
        self.network.originals.remove(&fd);
        self.network.watch(fd, -1, None);
        let Some(id) = self.network.descriptors.remove(&fd) else {
            return;
        };
        self.network.listeners.retain(|other| *other != id);
        let unaccepted = std::mem::take(&mut self.network.sockets[id.0].backlog);
        for id in unaccepted.into_iter().chain([id]) {
            let socket = &mut self.network.sockets[id.0];
            let has_unread = !std::mem::take(&mut socket.received).is_empty();
            let aborts = socket.has_zero_linger || has_unread;
            let was_connected = socket.state == State::Connected;
            socket.state = State::Closed;
            if !was_connected || (aborts && socket.retries > 0) {
                self.network.fail(id, Errno::CONNABORTED);
            } else if socket.error.is_none() {
                self.enqueue(id, if aborts { Segment::Reset } else { Segment::End });
            }
        }
    }

    /// Delivers the segments that are due, and returns when the next one is.
    pub(super) fn deliver(&mut self) -> Option<Duration> {
        loop {
            let (at, id) = *self.network.due.first()?;
            if at > self.now {
                return Some(at);
            }
            self.network.due.pop_first();
            let destination = self.route(id);
            let socket = &mut self.network.sockets[id.0];
            match (socket.queue.pop_front(), destination) {
                (None, _) => {}
                (Some((_, segment)), None) => self.retry(id, segment),
                (Some((_, segment)), Some(host)) => {
                    socket.retries = 0;
                    self.arrive(id, host, segment);
                }
            }
            if let Some((at, _)) = self.network.sockets[id.0].queue.front() {
                self.network.due.insert((*at, id));
            }
        }
    }

    fn enqueue(&mut self, id: SocketId, segment: Segment) {
        let at = self.now + MIN_LATENCY + self.random.up_to(JITTER);
        let queue = &mut self.network.sockets[id.0].queue;
        if queue.is_empty() {
            self.network.due.insert((at, id));
        }
        queue.push_back((at, segment));
    }

    /// Returns the host that receives a socket's next segment, or `None` if the segment is lost.
    fn route(&self, id: SocketId) -> Option<Host> {
        let socket = &self.network.sockets[id.0];
        let (sender, ip) = (&self.hosts[socket.host.0], *socket.remote.ip());
        if ip.is_loopback() || ip == sender.address {
            return Some(socket.host);
        }
        let mut hosts = self.hosts.iter();
        let host = Host(hosts.position(|state| state.address == ip && state.booted_at.is_some())?);
        let is_lost = match socket.queue.front()? {
            // Connecting takes a round trip, even if it's rejected.
            (_, Segment::Connect) => self.hosts[host.0].cut_to.contains(&socket.host),
            (_, Segment::Data(_)) => socket.was_accepted && sender.loses_responses,
            _ => false,
        };
        let has_moved = *socket.local.ip() != sender.address;
        (!is_lost && !has_moved && !sender.cut_to.contains(&host)).then_some(host)
    }

    fn retry(&mut self, id: SocketId, segment: Segment) {
        let socket = &mut self.network.sockets[id.0];
        let (first, limit) = match segment {
            Segment::Connect | Segment::Accept => CONNECT_RETRIES,
            _ => DATA_RETRIES,
        };
        let interval = MAX_RETRY_INTERVAL.min(first * (1 << socket.retries));
        socket.queue.push_front((self.now + interval, segment));
        socket.retries += 1;
        if socket.retries > limit || matches!(socket.queue.back(), Some((_, Segment::Reset))) {
            self.network.fail(id, Errno::TIMEDOUT);
        }
    }

    fn arrive(&mut self, from: SocketId, host: Host, segment: Segment) {
        let Some(id) = self.network.sockets[from.0].peer else {
            return self.open_connection(from, host);
        };
        let socket = &mut self.network.sockets[id.0];
        match segment {
            Segment::Reset => self.network.fail(id, Errno::CONNRESET),
            // The receiver's reset arrives after the segments that it has already sent.
            _ if socket.state == State::Closed && !socket.queue.is_empty() => {
                self.enqueue(id, Segment::Reset)
            }
            _ if socket.state == State::Closed || socket.error.is_some() => {
                self.network.fail(from, Errno::CONNRESET);
            }
            Segment::Connect | Segment::Accept => socket.state = State::Connected,
            Segment::Data(data) => socket.received.extend_from_slice(&data),
            Segment::End => socket.has_received_end = true,
        }
        self.network.notify(id);
    }

    fn open_connection(&mut self, client: SocketId, host: Host) {
        let network = &mut self.network;
        let Socket { local, remote, .. } = network.sockets[client.0];
        let Some(listener) = network.listener(host, remote) else {
            return network.fail(client, Errno::CONNREFUSED);
        };
        let caller = network.sockets[client.0].host;
        self.hosts[host.0].callers.insert(caller);
        let id = network.add(host, State::Connected);
        let server = &mut network.sockets[id.0];
        (server.local, server.remote) = (remote, local);
        (server.peer, server.was_accepted) = (Some(client), true);
        network.sockets[client.0].peer = Some(id);
        network.sockets[listener.0].backlog.push_back(id);
        network.notify(listener);
        self.enqueue(id, Segment::Accept);
    }
}
