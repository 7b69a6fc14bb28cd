//! The sockets of the [simulated peers](super::cast). One UDP socket and one TCP listener serve all loopback
//! addresses.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant, SystemTime};

use actix::clock::{interval, sleep, timeout};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use memberlist_protocol::gossip::ring::{self, Segment};
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::message::{Ack, Alive, Message, UserBroadcast};
use memberlist_protocol::wire::packet::packing::{Packer, PacketMessages};
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_protocol::wire::relay::RelayMessage;
use memberlist_protocol::wire::state::{Question, State};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, native};
use nix::sys::socket::{self, ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, sockopt};
use rand::RngExt;
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Notify;

use super::Peers;
use super::cast::{SimulatedPeers, decode};
use super::frames::Frames;
use super::subject::{Subject, payload};
use crate::{Error, Options, TIMEOUT};

/// The number of concurrent joins through the node, chosen to exceed the node's capacity.
const JOINERS: usize = 300;

pub(super) struct Simulator {
    cast: RefCell<SimulatedPeers>,
    datagrams: UdpSocket,
    streams: TcpListener,
    codec: RefCell<PacketCodec>,
    /// The probability that a datagram is lost, in each direction.
    loss: f64,
    has_churn: bool,
    /// The ID of the latest broadcast sent to the node, the send time and width of each segment that the node
    /// has relayed for it, and a notification for the first segment.
    broadcast: Cell<u64>,
    parts: RefCell<Vec<(SystemTime, u64)>>,
    relayed: Notify,
}

/// Binds a socket to all loopback addresses and no other interface.
fn bind(kind: Type, port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind, None)?;
    socket.bind_device(Some(b"lo"))?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    Ok(socket)
}

impl Simulator {
    pub(super) fn new(options: &Options) -> Result<Self, Error> {
        let streams = bind(Type::STREAM, 0)?;
        streams.listen(128)?;
        let streams = TcpListener::from_std(streams.into())?;
        let port = streams.local_addr()?.port();
        let datagrams = UdpSocket::from_std(bind(Type::DGRAM, port)?.into())?;
        socket::setsockopt(&datagrams, sockopt::Ipv4PacketInfo, &true)?;
        socket::setsockopt(&datagrams, sockopt::ReceiveTimestampns, &true)?;
        let keys = options.access.key.as_ref().map(std::slice::from_ref);
        Ok(Self {
            cast: RefCell::new(SimulatedPeers::new(&options.config, options.members - 1, options.gone, port)),
            datagrams,
            streams,
            codec: RefCell::new(PacketCodec::new(
                &options.config,
                Labels::new(""),
                keys,
                EncryptionMode::Required,
            )?),
            loss: f64::from(options.loss) / 100.0,
            has_churn: options.churn > 0,
            broadcast: Cell::new(0),
            parts: RefCell::default(),
            relayed: Notify::new(),
        })
    }

    /// Runs the simulation until an error occurs.
    pub(super) async fn play(&self) -> Result<Infallible, Error> {
        let config = self.cast.borrow().config().clone();
        let mut probes = interval(config.probe_interval);
        let mut gossip = interval(config.gossip_round() / config.gossip_nodes as u32);
        let (mut exchanges, mut buf) = (FuturesUnordered::new(), vec![0; 1 << 16]);
        loop {
            tokio::select! {
                received = self.datagrams.async_io(Interest::READABLE, || self.receive(&mut buf)) => {
                    let (len, to, at) = received?;
                    self.answer(&mut buf[..len], to, at)?;
                }
                accepted = self.streams.accept() => exchanges.push(self.serve(accepted?.0)),
                Some(served) = exchanges.next() => served?,
                _ = probes.tick() => {
                    self.cast.borrow_mut().accuse_former();
                    self.send_from_random_member(true)?;
                }
                _ = gossip.tick() => self.send_from_random_member(false)?,
            }
        }
    }

    fn is_lost(&self) -> bool {
        self.cast.borrow_mut().rng.random_bool(self.loss)
    }

    /// Reads a datagram, and returns its length, destination address and kernel timestamp.
    fn receive(&self, buf: &mut [u8]) -> io::Result<(usize, Ipv4Addr, SystemTime)> {
        let mut control = nix::cmsg_space!(nix::libc::in_pktinfo, nix::libc::timespec);
        let (mut parts, fd) = ([IoSliceMut::new(buf)], self.datagrams.as_raw_fd());
        let read = socket::recvmsg::<SockaddrIn>(fd, &mut parts, Some(&mut control), MsgFlags::empty())?;
        let (mut to, mut at) = (None, SystemTime::now());
        for message in read.cmsgs()? {
            match message {
                ControlMessageOwned::Ipv4PacketInfo(info) => {
                    to = Some(u32::from_be(info.ipi_addr.s_addr).into());
                }
                ControlMessageOwned::ScmTimestampns(time) => {
                    at = SystemTime::UNIX_EPOCH + Duration::from(time);
                }
                _ => {}
            }
        }
        Ok((read.bytes, to.ok_or(io::Error::other("the datagram has no destination address"))?, at))
    }

    /// Sends the node a packet from a member, with an optional message and piggybacked updates.
    fn send(&self, from: &Member, first: Option<Message>) -> Result<(), Error> {
        self.send_packet(from, |packer, is_lost| {
            if let Some(message) = &first {
                packer.push(message);
            }
            self.cast.borrow_mut().fill(packer, is_lost);
        })
    }

    /// Sends the node a packet built by `fill`. The second argument of `fill` is true if the packet will be
    /// lost.
    fn send_packet(&self, from: &Member, fill: impl FnOnce(&mut Packer<'_>, bool)) -> Result<(), Error> {
        let Some(subject) = self.cast.borrow().subject() else { return Ok(()) };
        let (SocketAddr::V4(to), IpAddr::V4(host)) = (subject.addr, from.addr.ip()) else { return Ok(()) };
        let mut buf = vec![0; self.cast.borrow().config().packet_size() - self.codec.borrow().overhead()];
        let (mut packer, is_lost, mut packet) = (Packer::body(&mut buf), self.is_lost(), Vec::new());
        fill(&mut packer, is_lost);
        let Some(body) = packer.written().filter(|_| !is_lost) else { return Ok(()) };
        self.codec.borrow_mut().wrap(from.id.run(), Some(subject.id.run()), body, &mut packet)?;
        let host = nix::libc::in_addr { s_addr: host.to_bits().to_be() };
        let info = nix::libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: host, ipi_addr: host };
        let (parts, control) = ([IoSlice::new(&packet)], [ControlMessage::Ipv4PacketInfo(&info)]);
        let to = SockaddrIn::from(to);
        socket::sendmsg(self.datagrams.as_raw_fd(), &parts, &control, MsgFlags::empty(), Some(&to))?;
        Ok(())
    }

    fn send_from_random_member(&self, is_ping: bool) -> Result<(), Error> {
        let mut cast = self.cast.borrow_mut();
        let (Some(subject), sender) = (cast.subject(), cast.random_member()) else { return Ok(()) };
        let ping = is_ping.then(|| cast.ping(&sender, &subject));
        drop(cast);
        self.send(&sender, ping)
    }

    /// Handles a packet from the node as the member at address `to`.
    fn answer(&self, packet: &mut [u8], to: Ipv4Addr, at: SystemTime) -> Result<(), Error> {
        let member = self.cast.borrow().at(to).filter(|member| member.state.is_present());
        let Some(member) = member.filter(|_| !self.is_lost()) else { return Ok(()) };
        let body = match self.codec.borrow_mut().unwrap(member.id.run(), packet, |_| {}) {
            // The packet is addressed to a previous instance.
            Err(WireError::Seal) => return Ok(()),
            unwrapped => unwrapped?.body.to_vec(),
        };
        for part in PacketMessages::of(&body)? {
            let part = part?;
            let answer = match native::decode_relay(part).transpose()? {
                Some(RelayMessage::Relay(relay)) => {
                    if relay.broadcast.id == self.broadcast.get() {
                        self.parts
                            .borrow_mut()
                            .push((at, relay.segment.last.wrapping_sub(relay.segment.first)));
                        self.relayed.notify_waiters();
                    }
                    Some(Message::Ack(Ack { seq: relay.seq, payload: Bytes::new(), digest: None }))
                }
                Some(_) => None,
                None => self.hear(&native::decode(part)?),
            };
            if answer.is_some() {
                self.send(&member, answer)?;
            }
        }
        Ok(())
    }

    fn hear(&self, message: &Message) -> Option<Message> {
        let mut cast = self.cast.borrow_mut();
        match message {
            Message::Ping(ping) => cast.ack(ping.seq, &ping.target),
            Message::IndirectPing(ping) => cast.ack(ping.seq, &ping.target),
            update => {
                cast.hear(update);
                None
            }
        }
    }

    /// Serves a connection from the node, which carries a ping or a push/pull.
    async fn serve(&self, stream: TcpStream) -> Result<(), Error> {
        let run = self.cast.borrow().first().id.run();
        // A probe may only check that the host accepts connections.
        let Ok((mut frames, kind)) = Frames::accept(stream, &self.codec, run).await else { return Ok(()) };
        let Ok(frame) = frames.read().await else { return Ok(()) };
        if kind != StreamKind::PushPull {
            if let Some(ack) = native::decode(&frame).ok().and_then(|ping| self.hear(&ping)) {
                // The node may already have received the ack over UDP and closed the connection.
                let _ = frames.write(&native::encoded(&ack, usize::MAX)?).await;
            }
            return Ok(());
        }
        let (state, partner) = (decode(frame)?, self.cast.borrow_mut().partner());
        let answer = self.cast.borrow_mut().answer(&partner, &state)?;
        frames.write(&answer).await?;
        // For each periodic push/pull that the node starts, a peer starts one with the node.
        match state.question() {
            Some(Question::Summary(_)) => {
                let state = decode(frames.read().await?)?;
                let answer = self.cast.borrow_mut().answer(&partner, &state)?;
                frames.write(&answer).await?;
                self.exchange_differences().await
            }
            None if !state.header.join => self.dial(partner.local(), &answer).await.map(drop),
            _ => Ok(()),
        }
    }

    async fn exchange_differences(&self) -> Result<(), Error> {
        let partner = self.cast.borrow_mut().partner();
        let Some((mut frames, compared)) =
            self.dial(partner.local(), &SimulatedPeers::summary(&partner)).await?
        else {
            return Ok(());
        };
        let state = self.cast.borrow_mut().differences(&partner, &decode(compared)?.user)?;
        frames.write(&state).await?;
        // The node may lack the capacity for a large reply.
        drop(frames.read().await);
        Ok(())
    }

    /// Sends a member's state to the node. Returns the stream and the reply, or `None` if the node is at
    /// capacity or has stopped.
    async fn dial(&self, from: &Member, state: &[u8]) -> Result<Option<(Frames, Bytes)>, Error> {
        let to = self.cast.borrow().subject().ok_or("the measured node has not joined")?.addr;
        let socket = TcpSocket::new_v4()?;
        socket.bind((from.addr.ip(), 0).into())?;
        let exchange = async {
            let mut frames = Frames::open(socket.connect(to).await?, &self.codec, from.id.run()).await?;
            frames.write(state).await?;
            frames.read().await.map(|answer| (frames, answer))
        };
        Ok(exchange.await.ok())
    }

    /// Sends the node a new broadcast to relay to a ring segment of the given width around the node.
    ///
    /// With churn, the membership changes first. In a real cluster each hop is a different node, which has
    /// not relayed anything since the last change.
    async fn relay(&self, width: u64) -> Result<SystemTime, Error> {
        if self.has_churn {
            self.cast.borrow_mut().churn();
        }
        let spread = self.cast.borrow().spread();
        sleep(spread + Duration::from_millis(300)).await;
        let subject = self.cast.borrow().subject();
        let origin = self.cast.borrow_mut().random_member();
        let place = ring::place(&subject.ok_or("the measured node has not joined")?.id);
        let segment = Segment { first: place.wrapping_sub(width / 2), last: place.wrapping_add(width / 2) };
        self.broadcast.set(self.broadcast.get() + 1);
        let broadcast = UserBroadcast {
            origin: origin.id.clone(),
            id: self.broadcast.get(),
            kind: "".into(),
            bytes: payload(),
        };
        let relay = native::encode_relay(1, segment, &broadcast)?;
        self.parts.take();
        let start = SystemTime::now();
        self.send_packet(&origin, |packer, _| _ = packer.push_encoded(&relay))?;
        Ok(start)
    }
}

impl Peers for Simulator {
    fn seed(&self) -> String {
        self.cast.borrow().first().addr.to_string()
    }

    async fn greet(&self) -> Result<(), Error> {
        let members = (0..)
            .map_while(|i| self.cast.borrow().numbered(i))
            .take_while(|_| self.codec.borrow().seals_out());
        for (i, member) in members.enumerate() {
            self.send_packet(&member, |packer, _| _ = packer.push(&Message::Alive(Alive::of(&member))))?;
            if i % 20 == 0 {
                sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(())
    }

    async fn churn(&self) -> Result<(), Error> {
        self.cast.borrow_mut().churn();
        Ok(())
    }

    async fn restart(&self, count: usize) -> Result<(), Error> {
        self.cast.borrow_mut().restart(count);
        Ok(())
    }

    /// Measures a broadcast by making the node perform every hop, from the whole ring down to one member.
    ///
    /// A hop ends when the node sends its middle subsegment, whose width is used for the next hop. A lost hop
    /// is retried, and only the retry is timed.
    async fn broadcast(&self, subject: &Subject) -> Result<Duration, Error> {
        let (mut time, mut width) = (Duration::ZERO, u64::MAX - 2);
        let gap = u64::MAX / self.cast.borrow().present() as u64;
        let mut tries = 0..40;
        while width > 2 * gap && tries.next().is_some() {
            let start = self.relay(width).await?;
            if timeout(Duration::from_secs(1), self.relayed.notified()).await.is_ok() {
                sleep(Duration::from_millis(30)).await;
                let parts = self.parts.take();
                let (sent, part) = parts[parts.len() / 2];
                (time, width) = (time + sent.duration_since(start)?, part);
            } else if width < 16 * gap {
                // A narrow segment may have no other member.
                break;
            }
        }
        for _ in tries {
            subject.report().await?;
            self.relay(0).await?;
            if let Ok(last) = timeout(Duration::from_secs(2), subject.heard()).await {
                return Ok(time + last?);
            }
        }
        Err("the node did not relay the broadcast".into())
    }

    async fn join(&self, count: usize) -> Result<Option<Duration>, Error> {
        let join = async |i| {
            let (joiner, state) = self.cast.borrow_mut().joiner(i);
            let start = Instant::now();
            // A seed at capacity closes the stream, and the joining node retries.
            while start.elapsed() < 5 * TIMEOUT {
                if let Some((_, answer)) = self.dial(&joiner, &state).await? {
                    return State::begin(answer)?.map(drop).map_err(|refusal| refusal.to_string().into());
                }
                sleep(Duration::from_millis(100)).await;
            }
            Err(Error::from("timed out joining through the node"))
        };
        let start = Instant::now();
        stream::iter(1..=count).map(join).buffer_unordered(JOINERS).try_collect::<()>().await?;
        Ok(Some(start.elapsed()))
    }
}
