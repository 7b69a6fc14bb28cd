//! The sockets of the [cast](super::cast). One for datagrams and one for streams serve all addresses of loopback.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use actix::clock::{interval, sleep, timeout};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use memberlist_protocol::gossip::ring::{self, Segment};
use memberlist_protocol::wire::compression::{BLOCK, BLOCK_HEAD, BlockHead, WORTHWHILE, pack_block};
use memberlist_protocol::wire::message::{Ack, Message, UserBroadcast};
use memberlist_protocol::wire::native;
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::relay::RelayMessage;
use memberlist_protocol::wire::stream::StreamKind;
use nix::sys::socket::{self, ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, sockopt};
use rand::RngExt;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Notify;

use super::Others;
use super::cast::Cast;
use super::subject::{Subject, payload};
use crate::{Error, Options};

/// The parts into which each hop of a broadcast cuts its segment of the ring.
const PARTS: u64 = 4;

pub(super) struct Stage {
    cast: RefCell<Cast>,
    datagrams: UdpSocket,
    streams: TcpListener,
    envelope: Envelope,
    /// The probability that a datagram is lost, in each direction.
    loss: f64,
    has_churn: bool,
    /// The id of the broadcast that was last given to the node, and the signal that it has relayed that.
    broadcast: Cell<u64>,
    relayed: Notify,
}

/// A socket for all addresses of loopback, and for no other.
fn bind(kind: Type, port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind, None)?;
    socket.bind_device(Some(b"lo"))?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    Ok(socket)
}

impl Stage {
    pub(super) fn new(options: &Options) -> Result<Self, Error> {
        let streams = bind(Type::STREAM, 0)?;
        streams.listen(128)?;
        let streams = TcpListener::from_std(streams.into())?;
        let port = streams.local_addr()?.port();
        let datagrams = UdpSocket::from_std(bind(Type::DGRAM, port)?.into())?;
        socket::setsockopt(&datagrams, sockopt::Ipv4PacketInfo, &true)?;
        Ok(Self {
            cast: RefCell::new(Cast::new(&options.config, options.members - 1, port)),
            datagrams,
            streams,
            envelope: Envelope::new("")?,
            loss: f64::from(options.loss) / 100.0,
            has_churn: options.churn > 0,
            broadcast: Cell::new(0),
            relayed: Notify::new(),
        })
    }

    /// Plays until something fails.
    pub(super) async fn play(&self) -> Result<Infallible, Error> {
        let config = self.cast.borrow().config().clone();
        let mut probes = interval(config.probe_interval);
        let mut gossip = interval(config.gossip_round() / config.gossip_nodes as u32);
        let (mut exchanges, mut buf) = (FuturesUnordered::new(), vec![0; 1 << 16]);
        loop {
            tokio::select! {
                received = self.datagrams.async_io(Interest::READABLE, || self.receive(&mut buf)) => {
                    let (len, to) = received?;
                    self.answer(&buf[..len], to)?;
                }
                accepted = self.streams.accept() => exchanges.push(self.serve(accepted?.0)),
                Some(served) = exchanges.next() => served?,
                _ = probes.tick() => self.send_from_anybody(true)?,
                _ = gossip.tick() => self.send_from_anybody(false)?,
            }
        }
    }

    fn is_lost(&self) -> bool {
        self.cast.borrow_mut().rng.random_bool(self.loss)
    }

    /// Reads a datagram, and returns its length and the address that it was sent to.
    fn receive(&self, buf: &mut [u8]) -> io::Result<(usize, IpAddr)> {
        let (mut parts, mut control) = ([IoSliceMut::new(buf)], nix::cmsg_space!(nix::libc::in_pktinfo));
        let fd = self.datagrams.as_raw_fd();
        let read = socket::recvmsg::<SockaddrIn>(fd, &mut parts, Some(&mut control), MsgFlags::empty())?;
        match read.cmsgs()?.next() {
            Some(ControlMessageOwned::Ipv4PacketInfo(info)) => {
                Ok((read.bytes, Ipv4Addr::from_bits(u32::from_be(info.ipi_addr.s_addr)).into()))
            }
            _ => Err(io::Error::other("a datagram without its address")),
        }
    }

    /// Sends the node a packet from an address: what `first` puts into it, and updates.
    fn send(&self, from: IpAddr, first: impl FnOnce(&mut Packer<'_>)) -> io::Result<()> {
        let to = self.cast.borrow().subject().map(|subject| subject.addr);
        let (Some(SocketAddr::V4(to)), IpAddr::V4(from)) = (to, from) else { return Ok(()) };
        let mut buf = vec![0; self.cast.borrow().config().packet_size()];
        let mut packer = Packer::new(&self.envelope, &mut buf);
        first(&mut packer);
        self.cast.borrow_mut().fill(&mut packer);
        let Some(packet) = packer.written().filter(|_| !self.is_lost()) else { return Ok(()) };
        let address = |ip: Ipv4Addr| nix::libc::in_addr { s_addr: ip.to_bits().to_be() };
        let info =
            nix::libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address(from), ipi_addr: address(from) };
        let (parts, control) = ([IoSlice::new(packet)], [ControlMessage::Ipv4PacketInfo(&info)]);
        let to = SockaddrIn::from(SocketAddrV4::new(*to.ip(), to.port()));
        socket::sendmsg(self.datagrams.as_raw_fd(), &parts, &control, MsgFlags::empty(), Some(&to))?;
        Ok(())
    }

    fn send_from_anybody(&self, is_ping: bool) -> io::Result<()> {
        let mut cast = self.cast.borrow_mut();
        let (Some(subject), sender) = (cast.subject(), cast.anybody()) else { return Ok(()) };
        let ping = is_ping.then(|| cast.ping(&sender, &subject));
        drop(cast);
        self.send(sender.addr.ip(), |packer| ping.iter().for_each(|ping| _ = packer.push(ping)))
    }

    /// Lets the member at the address `to` answer a packet of the node.
    fn answer(&self, packet: &[u8], to: IpAddr) -> Result<(), Error> {
        if self.is_lost() {
            return Ok(());
        }
        for part in self.envelope.parts(packet)? {
            let part = part?;
            let answer = match native::decode_relay(part).transpose()? {
                Some(RelayMessage::Relay(relay)) => {
                    if relay.broadcast.id == self.broadcast.get() {
                        self.relayed.notify_waiters();
                    }
                    Some(Message::Ack(Ack { seq: relay.seq, payload: Bytes::new(), digest: None }))
                }
                Some(_) => None,
                None => self.hear(&native::decode(part)?),
            };
            if let Some(answer) = answer {
                self.send(to, |packer| _ = packer.push(&answer))?;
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
                cast.apply(update);
                None
            }
        }
    }

    /// Serves a connection of the node: a ping, or an exchange of full states.
    async fn serve(&self, mut stream: TcpStream) -> Result<(), Error> {
        let mut head = self.envelope.open_stream(StreamKind::PushPull);
        // A probe may only ask whether the host takes a connection.
        if stream.read_exact(&mut head).await.is_err() {
            return Ok(());
        }
        let Ok(frame) = read_frame(&mut stream).await else { return Ok(()) };
        if head != self.envelope.open_stream(StreamKind::PushPull) {
            if let Some(ack) = native::decode(&frame).ok().and_then(|ping| self.hear(&ping)) {
                // It may have had its answer in a datagram meanwhile.
                let _ = write_frame(&mut stream, &native::encoded(&ack, usize::MAX)?).await;
            }
            return Ok(());
        }
        let (answer, is_mutual) = self.cast.borrow_mut().exchange(frame)?;
        write_frame(&mut stream, &answer).await?;
        let subject = self.cast.borrow().subject();
        if let Some(subject) = subject.filter(|_| is_mutual) {
            let mut stream = TcpStream::connect(subject.addr).await?;
            stream.write_all(&head).await?;
            write_frame(&mut stream, &answer).await?;
            read_frame(&mut stream).await?;
        }
        Ok(())
    }

    /// Gives the node a new broadcast for a segment of that width around it, after a change of the members: on a real
    /// way each hop is another node, which has not relayed anything since the last change.
    async fn relay(&self, width: u64) -> Result<Instant, Error> {
        if self.has_churn {
            self.cast.borrow_mut().churn();
        }
        let spread = self.cast.borrow().spread();
        sleep(spread + Duration::from_millis(300)).await;
        let subject = self.cast.borrow().subject();
        let origin = self.cast.borrow_mut().anybody();
        let place = ring::place(&subject.ok_or("it is no member")?.id);
        let segment = Segment { first: place.wrapping_sub(width / 2), last: place.wrapping_add(width / 2) };
        self.broadcast.set(self.broadcast.get() + 1);
        let broadcast = UserBroadcast {
            origin: origin.id.clone(),
            id: self.broadcast.get(),
            kind: "".into(),
            bytes: payload(),
        };
        let (relay, start) = (native::encode_relay(1, segment, &broadcast)?, Instant::now());
        self.send(origin.addr.ip(), |packer| _ = packer.push_encoded(&relay))?;
        Ok(start)
    }
}

/// The bit in a frame's length which says that it goes in compressed blocks.
const PACKED: u32 = 1 << 31;

async fn read_frame(stream: &mut TcpStream) -> io::Result<Bytes> {
    let field = stream.read_u32_le().await?;
    let (len, mut frame) = ((field & !PACKED) as usize, Vec::new());
    if field & PACKED == 0 {
        frame.resize(len, 0);
        stream.read_exact(&mut frame).await?;
    }
    while frame.len() < len {
        let mut head = [0; BLOCK_HEAD];
        stream.read_exact(&mut head).await?;
        let head = BlockHead::read(head, len - frame.len()).map_err(io::Error::other)?;
        let mut block = vec![0; head.packed];
        stream.read_exact(&mut block).await?;
        head.unpack(&block, &mut frame).map_err(io::Error::other)?;
    }
    Ok(frame.into())
}

async fn write_frame(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    let len = frame.len() as u32;
    if frame.len() < WORTHWHILE {
        return stream.write_all(&[&len.to_le_bytes(), frame].concat()).await;
    }
    let mut out = (len | PACKED).to_le_bytes().to_vec();
    frame.chunks(BLOCK).for_each(|block| _ = pack_block(block, &mut out));
    stream.write_all(&out).await
}

impl Others for Stage {
    fn seed(&self) -> String {
        self.cast.borrow().first().addr.to_string()
    }

    async fn churn(&self) -> Result<(), Error> {
        self.cast.borrow_mut().churn();
        Ok(())
    }

    async fn restart(&self, count: usize) -> Result<(), Error> {
        self.cast.borrow_mut().restart(count);
        Ok(())
    }

    /// The node does each hop of the way itself, from the whole ring down to one member. A hop that is lost is repeated,
    /// and only the repetition counts.
    async fn broadcast(&self, subject: &Subject) -> Result<Duration, Error> {
        let (mut time, mut width, members) =
            (Duration::ZERO, u64::MAX - 2, self.cast.borrow().present() as u64);
        let mut tries = 0..40;
        while width > u64::MAX / members * PARTS / 2 && tries.next().is_some() {
            let start = self.relay(width).await?;
            if timeout(Duration::from_secs(1), self.relayed.notified()).await.is_ok() {
                time += start.elapsed();
            } else if width > u64::MAX / members * PARTS * PARTS {
                continue;
            }
            // A narrow segment may have no other member.
            width /= PARTS;
        }
        for _ in tries {
            subject.report().await?;
            self.relay(0).await?;
            if let Ok(last) = timeout(Duration::from_secs(2), subject.heard()).await {
                return Ok(time + last?);
            }
        }
        Err("the node relays no broadcast".into())
    }
}
