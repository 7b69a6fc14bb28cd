//! In-memory streams: dials, the items in flight in each direction, and the stream handle.
//!
//! A stream has two [`Socket`]s, one at the dialler and one at the acceptor. They send each other [`StreamItem`]s.
//! An item waits in the receiver's `in_flight` queue until its latency has elapsed.
//!
//! A dial imitates the TCP handshake:
//!
//! ```text
//!   dialler                   acceptor
//!      │ ─────── Syn ───────►    │
//!      │ ◄───── SynAck ──────    │     the stream is created, and the dial completes
//!      │ ─────── Open ──────►    │     the stream enters the accept queue
//! ```
//!
//! If the dialling host has a [`Sidecar`], that proxy sends the `SynAck` itself, without contacting the acceptor.
//!
//! A socket can end in several ways, which are independent of each other:
//!
//! - It *sends a FIN* on shutdown. It can then still read.
//! - It is *reset* by its peer or by a fault. Writes fail, and reads fail once the inbox is empty. On a proxied
//!   stream, reads see the end of the stream instead.
//! - It is *orphaned* when its endpoint is unbound while its handle still exists. The handle then fails as after a
//!   reset, but the peer receives a FIN unless data was unread.
//! - It is *dropped* with its handle. The stream is forgotten when both sockets are dropped.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::segments::Flow;
use super::state::{Delivery, MemoryState, Route};
use super::{Firewall, MemoryNetwork, Sidecar};

/// The default for [`MemoryState::window`].
pub(super) const DEFAULT_WINDOW: usize = 64 << 10;

/// Maximum number of streams waiting to be accepted at one endpoint. Matches the backlog of `SystemNetwork`.
const BACKLOG: usize = 4096;

/// The first ephemeral port that the network assigns as the source port of a stream.
pub(super) const FIRST_EPHEMERAL_PORT: u16 = 40_000;

/// The time that a dial to the host's own sidecar takes.
const SIDECAR_LATENCY: Duration = Duration::from_micros(100);

/// The handle to one end of a stream. Dropping it closes both directions.
pub(super) struct MemoryStream {
    network: MemoryNetwork,
    socket: SocketId,
}

impl MemoryStream {
    pub(super) fn new(network: MemoryNetwork, socket: SocketId) -> Self {
        Self { network, socket }
    }
}

impl Drop for MemoryStream {
    fn drop(&mut self) {
        self.network.with_state(|state| state.drop_socket(self.socket));
    }
}

impl AsyncRead for MemoryStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.network.with_state(|state| state.poll_read(self.socket, cx, buf))
    }
}

impl AsyncWrite for MemoryStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.network.with_state(|state| state.poll_write(self.socket, cx, buf))
    }

    /// Writes all buffers as one chunk, as TCP would.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let window = self.network.with_state(|state| state.window);
        let mut chunk = Vec::new();
        for buf in bufs {
            let len = buf.len().min(window - chunk.len());
            chunk.extend_from_slice(&buf[..len]);
        }
        self.poll_write(cx, &chunk)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.with_state(|state| state.poll_shutdown(self.socket, cx))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Dialler,
    Acceptor,
}

/// Identifies one end of a stream.
#[derive(Clone, Copy)]
pub(super) struct SocketId {
    pub(super) stream_id: u64,
    pub(super) side: Side,
}

impl SocketId {
    pub(super) fn dialler(stream_id: u64) -> Self {
        Self { stream_id, side: Side::Dialler }
    }

    pub(super) fn acceptor(stream_id: u64) -> Self {
        Self { stream_id, side: Side::Acceptor }
    }

    /// Returns the other end of the same stream.
    fn peer(self) -> Self {
        match self.side {
            Side::Dialler => Self::acceptor(self.stream_id),
            Side::Acceptor => Self::dialler(self.stream_id),
        }
    }
}

/// Both ends of a stream.
pub(super) struct StreamState {
    pub(super) dialler: Socket,
    pub(super) acceptor: Socket,
}

impl StreamState {
    fn socket(&self, side: Side) -> &Socket {
        match side {
            Side::Dialler => &self.dialler,
            Side::Acceptor => &self.acceptor,
        }
    }

    fn socket_mut(&mut self, side: Side) -> &mut Socket {
        match side {
            Side::Dialler => &mut self.dialler,
            Side::Acceptor => &mut self.acceptor,
        }
    }

    pub(super) fn sockets_mut(&mut self) -> [&mut Socket; 2] {
        [&mut self.dialler, &mut self.acceptor]
    }

    /// Returns the socket at `side`, followed by its peer.
    fn socket_and_peer(&mut self, side: Side) -> (&mut Socket, &mut Socket) {
        match side {
            Side::Dialler => (&mut self.dialler, &mut self.acceptor),
            Side::Acceptor => (&mut self.acceptor, &mut self.dialler),
        }
    }

    /// Returns the route of the items that travel towards `receiver`.
    pub(super) fn route_to(&self, receiver: Side) -> Route {
        match receiver {
            Side::Dialler => Route { from: self.acceptor.addr, to: self.dialler.addr },
            Side::Acceptor => Route { from: self.dialler.addr, to: self.acceptor.addr },
        }
    }
}

/// The state of one end of a stream, including the data that is travelling towards that end.
#[allow(clippy::struct_excessive_bools, reason = "independent flags of a socket")]
pub(super) struct Socket {
    /// The bound address of the socket's endpoint.
    pub(super) addr: SocketAddr,
    /// The ID of the endpoint that owns this socket. Unbinding that endpoint closes the stream. On the accepting
    /// side, this is `None` until the stream has entered the accept queue.
    pub(super) owner: Option<u64>,
    /// True if this socket reaches the network through its host's sidecar.
    pub(super) has_sidecar: bool,
    /// When the last item arrived at this socket, or when the stream was created.
    pub(super) last_arrival: Instant,
    /// The items that are travelling towards this socket. They arrive in queue order, regardless of their
    /// individual latencies.
    in_flight: VecDeque<StreamItem>,
    /// The transmission state of `in_flight`.
    flow: Flow,
    /// Data that has arrived but has not been read.
    inbox: VecDeque<Bytes>,
    /// The number of bytes in `in_flight` and `inbox`.
    unread_len: usize,
    has_received_fin: bool,
    pub(super) is_reset: bool,
    /// True if this socket has sent its `Fin` or `Reset`.
    has_sent_close: bool,
    /// True if the socket's [`MemoryStream`] has been dropped, or will never be created.
    is_dropped: bool,
    /// True if the owner of this socket has been unbound. Reads and writes then fail.
    is_orphaned: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn new(addr: SocketAddr, owner: Option<u64>, has_sidecar: bool) -> Self {
        Self {
            addr,
            owner,
            has_sidecar,
            last_arrival: Instant::now(),
            in_flight: VecDeque::new(),
            flow: Flow::default(),
            inbox: VecDeque::new(),
            unread_len: 0,
            has_received_fin: false,
            is_reset: false,
            has_sent_close: false,
            is_dropped: false,
            is_orphaned: false,
            reader: None,
            writer: None,
        }
    }

    /// Returns true unless a [`StreamItem::Open`] is still in flight towards this socket.
    fn is_open(&self) -> bool {
        !matches!(self.in_flight.front(), Some(StreamItem::Open(_)))
    }

    fn accepts_data(&self) -> bool {
        !self.is_dropped && !self.is_orphaned && !self.is_reset
    }

    /// Moves as many bytes as fit from the inbox into `buf`, and returns their number.
    fn read_inbox(&mut self, buf: &mut ReadBuf<'_>) -> usize {
        let mut total_len = 0;
        while let Some(data) = self.inbox.front_mut()
            && buf.remaining() > 0
        {
            let len = data.len().min(buf.remaining());
            buf.put_slice(&data[..len]);
            data.advance(len);
            total_len += len;
            if data.is_empty() {
                self.inbox.pop_front();
            }
        }

        self.unread_len -= total_len;
        total_len
    }

    pub(super) fn take_wakers(&mut self) -> impl Iterator<Item = Waker> + use<> {
        [self.reader.take(), self.writer.take()].into_iter().flatten()
    }
}

/// An item sent over a stream.
enum StreamItem {
    /// The first item of a stream, which adds the stream to the receiver's accept queue. Contains the
    /// stream's source address.
    Open(SocketAddr),
    Data(Bytes),
    Fin,
    Reset,
}

impl StreamItem {
    fn data_len(&self) -> usize {
        match self {
            Self::Data(data) => data.len(),
            Self::Open(_) | Self::Fin | Self::Reset => 0,
        }
    }
}

/// A dial in progress.
pub(super) struct Dial {
    /// The ID of the dialling endpoint.
    owner: u64,
    pub(super) route: Route,
    pub(super) responder: DialResponder,
    /// True if the dialler's own sidecar responds to the dial.
    pub(super) has_sidecar: bool,
    /// The number of retries of the SYN or the SYN-ACK.
    pub(super) retries: u32,
}

/// The channel on which a dial receives its stream or error.
pub(super) type DialResponder = oneshot::Sender<io::Result<MemoryStream>>;

// Looking up sockets.
impl MemoryState {
    pub(super) fn socket(&self, id: SocketId) -> Option<&Socket> {
        let stream = self.streams.get(&id.stream_id)?;
        Some(stream.socket(id.side))
    }

    /// Returns the ID of each socket that matches `predicate`.
    pub(super) fn find_sockets(&self, predicate: impl Fn(&Socket) -> bool) -> Vec<SocketId> {
        let mut ids = Vec::new();
        for (&stream_id, stream) in self.streams.iter() {
            for side in [Side::Dialler, Side::Acceptor] {
                if predicate(stream.socket(side)) {
                    ids.push(SocketId { stream_id, side });
                }
            }
        }
        ids
    }

    /// Returns true unless a [`StreamItem::Open`] is still in flight towards the socket.
    pub(super) fn is_open(&self, id: SocketId) -> bool {
        self.socket(id).is_none_or(Socket::is_open)
    }

    /// Returns the route and the transmission state of the items that travel towards `receiver`.
    pub(super) fn flow(&mut self, receiver: SocketId) -> Option<(Route, &mut Flow)> {
        let stream = self.streams.get_mut(&receiver.stream_id)?;
        let route = stream.route_to(receiver.side);
        Some((route, &mut stream.socket_mut(receiver.side).flow))
    }

    /// Returns the size of the next item in flight towards `receiver`, in bytes.
    pub(super) fn next_item_len(&self, receiver: SocketId) -> usize {
        let next_item = self.socket(receiver).and_then(|socket| socket.in_flight.front());
        next_item.map_or(0, StreamItem::data_len)
    }
}

// Opening streams.
impl MemoryState {
    pub(super) fn dial(&mut self, owner: u64, route: Route, responder: DialResponder) {
        self.stats.dials += 1;
        self.record("dial", route, &[]);
        if let Some(&error) = self.send_errors.get(&route.from) {
            self.fail_dial(responder, error);
            return;
        }

        let has_sidecar = self.middleboxes.sidecar(route.from).is_some();
        let dial = Dial { owner, route, responder, has_sidecar, retries: 0 };
        if has_sidecar {
            self.schedule_after(SIDECAR_LATENCY, Delivery::SynAck(dial, Ok(())));
        } else {
            self.schedule(route, Delivery::Syn(dial));
        }
    }

    pub(super) fn fail_dial(&mut self, responder: DialResponder, error: io::ErrorKind) {
        self.finished_dials.push((responder, Err(error.into())));
    }

    pub(super) fn handle_syn(&mut self, dial: Dial) {
        let route = dial.route;
        if let Some(error) = self.middleboxes.rejection(route) {
            self.stats.rejected += 1;
            self.deliver(Delivery::SynAck(dial, Err(error)));
            return;
        }

        let has_listener =
            self.endpoints.contains_key(&route.to) || self.middleboxes.sidecar(route.to).is_some();
        if has_listener && !self.link(route).refuse {
            self.schedule(route.reversed(), Delivery::SynAck(dial, Ok(())));
        } else {
            // A refusal costs one latency instead of two. A cut in the return direction still holds it back.
            self.stats.refused += 1;
            self.deliver(Delivery::SynAck(dial, Err(io::ErrorKind::ConnectionRefused)));
        }
    }

    pub(super) fn handle_syn_ack(&mut self, dial: Dial, outcome: Result<(), io::ErrorKind>) {
        let dialler_addr = dial.route.from;
        let is_still_bound =
            self.endpoints.get(&dialler_addr).is_some_and(|endpoint| endpoint.id == dial.owner);
        if !is_still_bound {
            return self.fail_dial(dial.responder, io::ErrorKind::ConnectionAborted);
        }
        if self.middleboxes.sidecar(dialler_addr) == Some(Sidecar::Stopped) {
            self.stats.rejected += 1;
            return self.fail_dial(dial.responder, io::ErrorKind::ConnectionRefused);
        }
        if let Err(error) = outcome {
            return self.fail_dial(dial.responder, error);
        }
        // The caller has abandoned the dial, so no stream is created.
        if dial.responder.is_closed() {
            return;
        }

        let stream_id = self.open_stream(&dial);
        self.finished_dials.push((dial.responder, Ok(stream_id)));
    }

    /// Creates the stream of a successful dial, and sends its first item. Returns the stream's ID.
    fn open_stream(&mut self, dial: &Dial) -> u64 {
        let route = dial.route;
        let stream_id = self.next_id();
        if let Some(tap) = &self.tap {
            tap.record_stream(stream_id, route);
        }

        let acceptor_has_sidecar = self.middleboxes.sidecar(route.to).is_some();
        let acceptor = Socket::new(route.to, None, acceptor_has_sidecar);
        let dialler = Socket::new(route.from, Some(dial.owner), dial.has_sidecar);
        self.streams.insert(stream_id, StreamState { dialler, acceptor });

        let source = SocketAddr::new(self.middleboxes.source_ip(route), self.next_ephemeral_port);
        self.next_ephemeral_port = self.next_ephemeral_port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        self.send_item(SocketId::acceptor(stream_id), StreamItem::Open(source));
        // This schedules the first idle check, if one of the hosts has an idle timeout.
        self.check_idle(stream_id);
        stream_id
    }

    /// Adds a stream to the accept queue of its destination. Resets the stream if that is not possible.
    fn handle_open(&mut self, stream_id: u64, source: SocketAddr) {
        if self.is_open_rejected(stream_id) {
            self.stats.rejected += 1;
            return self.discard_unaccepted(stream_id);
        }
        let Some(StreamState { acceptor, .. }) = self.streams.get_mut(&stream_id) else { return };
        let listener = self.endpoints.get_mut(&acceptor.addr);
        let Some(endpoint) = listener.filter(|endpoint| endpoint.accept_queue.len() < BACKLOG) else {
            return self.discard_unaccepted(stream_id);
        };

        acceptor.owner = Some(endpoint.id);
        endpoint.accept_queue.push_back((stream_id, source));
        if !self.paused.contains(&acceptor.addr) {
            self.tasks_to_wake.extend(endpoint.acceptor.take());
        }
    }

    /// Returns true if a middlebox or the link rejects a stream although its dial has succeeded.
    fn is_open_rejected(&self, stream_id: u64) -> bool {
        let Some(stream) = self.streams.get(&stream_id) else { return false };
        let route = stream.route_to(Side::Acceptor);
        // The dialler's sidecar has accepted the dial, and learns only now whether the destination does.
        let is_sidecar_refused = stream.dialler.has_sidecar && self.link(route).refuse;
        is_sidecar_refused || self.middleboxes.rejection(route).is_some()
    }

    /// Resets a stream that will never be accepted.
    pub(super) fn discard_unaccepted(&mut self, stream_id: u64) {
        let acceptor = SocketId::acceptor(stream_id);
        self.reset(acceptor);
        self.drop_socket(acceptor);
    }

    /// Takes a stream from an endpoint's accept queue, and returns the stream's ID and source address.
    pub(super) fn poll_accept(&mut self, addr: SocketAddr, cx: &Context<'_>) -> Poll<(u64, SocketAddr)> {
        let is_paused = self.paused.contains(&addr);
        let Some(endpoint) = self.endpoints.get_mut(&addr) else { return Poll::Pending };
        if !is_paused && let Some(accepted) = endpoint.accept_queue.pop_front() {
            return Poll::Ready(accepted);
        }
        endpoint.acceptor = Some(cx.waker().clone());
        Poll::Pending
    }
}

// Transferring data.
impl MemoryState {
    pub(super) fn poll_write(
        &mut self,
        id: SocketId,
        cx: &Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Some(stream) = self.streams.get_mut(&id.stream_id) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let (socket, peer) = stream.socket_and_peer(id.side);
        let len = buf.len().min(self.window.saturating_sub(peer.unread_len));

        // A paused host sees no errors until it resumes. Otherwise, a closed socket fails even if its window is full.
        let is_window_full = len == 0 && !buf.is_empty();
        let is_writable = !socket.is_reset && !socket.has_sent_close;
        if self.paused.contains(&socket.addr) || (is_window_full && is_writable) {
            socket.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if socket.is_reset || socket.is_orphaned {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if socket.has_sent_close {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if len == 0 {
            return Poll::Ready(Ok(0));
        }

        let chunk = &buf[..len];
        let route = Route { from: socket.addr, to: peer.addr };
        peer.unread_len += len;
        self.record_chunk(id, route, chunk);
        self.send_item(id.peer(), StreamItem::Data(Bytes::copy_from_slice(chunk)));
        Poll::Ready(Ok(len))
    }

    /// Adds a written chunk to the counters, the trace and the tap.
    fn record_chunk(&mut self, writer: SocketId, route: Route, chunk: &[u8]) {
        self.stats.chunks += 1;
        self.stats.bytes += chunk.len() as u64;
        self.record("chunk", route, chunk);
        if let Some(tap) = &self.tap {
            tap.record_chunk(writer, chunk);
        }
    }

    fn send_item(&mut self, receiver: SocketId, item: StreamItem) {
        let Some(stream) = self.streams.get_mut(&receiver.stream_id) else { return };
        let route = stream.route_to(receiver.side);
        let delivery = Delivery::Item { receiver, is_resumption: false, len: item.data_len() };

        stream.socket_mut(receiver.side).in_flight.push_back(item);
        self.schedule(route, delivery);
    }

    /// Delivers the oldest item that is in flight towards `receiver`.
    pub(super) fn deliver_next_item(&mut self, receiver: SocketId) {
        // After a reset, the item is still taken from the queue below, and its data is discarded.
        if self.draw_reset(receiver) {
            self.reset_both(receiver.stream_id);
        }

        let Some(stream) = self.streams.get_mut(&receiver.stream_id) else { return };
        let (socket, peer) = stream.socket_and_peer(receiver.side);
        let Some(item) = socket.in_flight.pop_front() else { return };
        socket.last_arrival = Instant::now();

        match item {
            StreamItem::Open(source) => return self.handle_open(receiver.stream_id, source),
            StreamItem::Data(data) if !socket.accepts_data() => {
                // Discarding the data makes room in the peer's window.
                socket.unread_len -= data.len();
                self.tasks_to_wake.extend(peer.writer.take());
                return self.reset(receiver);
            }
            StreamItem::Data(data) => socket.inbox.push_back(data),
            StreamItem::Fin => socket.has_received_fin = true,
            StreamItem::Reset => socket.is_reset = true,
        }

        if !self.paused.contains(&socket.addr) {
            self.tasks_to_wake.extend(socket.reader.take());
            if socket.is_reset {
                self.tasks_to_wake.extend(socket.writer.take());
            }
        }
    }

    /// Decides whether the next item towards `receiver` resets its stream, because of a firewall or of the link's
    /// random `reset` fault.
    fn draw_reset(&mut self, receiver: SocketId) -> bool {
        let Some(stream) = self.streams.get(&receiver.stream_id) else { return false };
        let socket = stream.socket(receiver.side);
        // The `Open` item is exempt. `handle_open` applies the firewall to that item.
        if !socket.is_open() {
            return false;
        }

        let route = stream.route_to(receiver.side);
        if !socket.is_reset && self.middleboxes.firewall(route) == Some(Firewall::TcpReset) {
            return true;
        }
        let probability = self.link(route).reset;
        self.random.happens(probability)
    }

    pub(super) fn poll_read(
        &mut self,
        id: SocketId,
        cx: &Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(stream) = self.streams.get_mut(&id.stream_id) else { return Poll::Ready(Ok(())) };
        let (socket, peer) = stream.socket_and_peer(id.side);
        if self.paused.contains(&socket.addr) {
            socket.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }

        // Data that has arrived is returned before the end of the stream or an error.
        let len = socket.read_inbox(buf);
        if len > 0 || buf.remaining() == 0 {
            // The read has made room in the peer's window.
            if !self.paused.contains(&peer.addr) {
                self.tasks_to_wake.extend(peer.writer.take());
            }
            return Poll::Ready(Ok(()));
        }

        // A proxy turns a reset into a FIN.
        let is_proxied = socket.has_sidecar || peer.has_sidecar;
        if socket.is_orphaned || (socket.is_reset && !is_proxied) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if socket.has_received_fin || socket.is_reset {
            return Poll::Ready(Ok(()));
        }
        socket.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

// Closing streams.
impl MemoryState {
    pub(super) fn poll_shutdown(&mut self, id: SocketId, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let Some(stream) = self.streams.get_mut(&id.stream_id) else { return Poll::Ready(Ok(())) };
        let socket = stream.socket_mut(id.side);
        if self.paused.contains(&socket.addr) {
            socket.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }

        self.send_fin(id);
        Poll::Ready(Ok(()))
    }

    /// Closes the outgoing direction of a socket, unless it is already closed or reset.
    fn send_fin(&mut self, id: SocketId) {
        let Some(stream) = self.streams.get_mut(&id.stream_id) else { return };
        let (socket, peer) = stream.socket_and_peer(id.side);
        if socket.is_reset || socket.has_sent_close {
            return;
        }
        socket.has_sent_close = true;

        let route = Route { from: socket.addr, to: peer.addr };
        self.record("close", route, b"fin");
        self.send_item(id.peer(), StreamItem::Fin);
    }

    /// Resets a socket, even if it has already sent a FIN. The socket sees the error immediately, and its peer sees
    /// it when the reset arrives.
    pub(super) fn reset(&mut self, id: SocketId) {
        let Some(stream) = self.streams.get_mut(&id.stream_id) else { return };
        let (socket, peer) = stream.socket_and_peer(id.side);
        if socket.is_reset {
            return;
        }
        socket.is_reset = true;
        socket.has_sent_close = true;
        self.tasks_to_wake.extend(socket.take_wakers());

        let route = Route { from: socket.addr, to: peer.addr };
        self.record("close", route, b"reset");
        self.send_item(id.peer(), StreamItem::Reset);
    }

    /// Resets a stream at both ends simultaneously.
    pub(super) fn reset_both(&mut self, stream_id: u64) {
        self.stats.broken += 1;
        self.reset(SocketId::dialler(stream_id));
        self.reset(SocketId::acceptor(stream_id));
    }

    /// Resets every stream between the two addresses of `route`, regardless of which of them has dialled.
    pub(super) fn reset_between(&mut self, route: Route) {
        let mut stream_ids = Vec::new();
        for (&stream_id, stream) in self.streams.iter() {
            let dialled_route = stream.route_to(Side::Acceptor);
            if dialled_route == route || dialled_route == route.reversed() {
                stream_ids.push(stream_id);
            }
        }

        for stream_id in stream_ids {
            self.reset_both(stream_id);
        }
    }

    /// Closes every stream of an endpoint that has been unbound, as a kernel does when a process exits.
    pub(super) fn close_streams_of(&mut self, owner: u64) {
        let owned_sockets = self.find_sockets(|socket| socket.owner == Some(owner) && !socket.is_dropped);
        for id in owned_sockets {
            self.close_socket(id);
            let Some(stream) = self.streams.get_mut(&id.stream_id) else { continue };
            let socket = stream.socket_mut(id.side);
            socket.is_orphaned = true;
            self.tasks_to_wake.extend(socket.take_wakers());
        }
    }

    /// Closes a socket as `close(2)` does: with a reset if data is unread, and with a FIN otherwise. The peer still
    /// receives the data already sent.
    fn close_socket(&mut self, id: SocketId) {
        let has_unread_data = self.socket(id).is_some_and(|socket| !socket.inbox.is_empty());
        if has_unread_data {
            self.reset(id);
        } else {
            self.send_fin(id);
        }
    }

    /// Closes a socket that has no handle any more. Forgets the stream once both of its sockets are dropped.
    fn drop_socket(&mut self, id: SocketId) {
        self.close_socket(id);

        let Some(stream) = self.streams.get_mut(&id.stream_id) else { return };
        let (socket, peer) = stream.socket_and_peer(id.side);
        socket.is_dropped = true;
        if peer.is_dropped {
            self.streams.remove(&id.stream_id);
        }
    }
}
