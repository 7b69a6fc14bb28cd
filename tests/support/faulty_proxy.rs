//! A fault-injecting proxy between two processes. Each node advertises its proxy address ("door"). The proxy
//! forwards datagrams and streams, and can stall, break or delay streams.
//!
//! ```text
//! node 0 ──► doors[1] ═══► node 1
//! node 0 ◄═══ doors[0] ◄── node 1
//! ```
//!
//! Node 1 receives datagrams from the door of node 0, because a member's datagrams must come from its
//! advertised address.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, thread};

use actix_memberlist::internal::lock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{broadcast, watch};
use tokio::time::sleep;

use crate::loopback::sockets;

/// Maximum number of bytes forwarded in one chunk. Longer messages are always split.
const PIECE: usize = 1000;

/// The current network conditions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Whether streams are stalled.
    pub stalled: bool,
    /// The delay of bytes from the accepting side of a stream to the dialling one.
    pub late: Duration,
}

/// A fault that is applied to all open streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strike {
    /// Resets both sides.
    Reset,
    /// Closes the stream after this many more bytes, counted in both directions.
    Truncate(u64),
    /// Closes only the direction from the dialler.
    CloseWords,
    /// Closes only the direction to the dialler.
    CloseAnswers,
}

struct Shared {
    doors: [SocketAddr; 2],
    /// The addresses to which the nodes are bound.
    nodes: Mutex<[Option<SocketAddr>; 2]>,
    conditions: watch::Sender<Conditions>,
    strikes: broadcast::Sender<Strike>,
    /// The number of stream bytes forwarded.
    carried: AtomicU64,
    /// The number of chunks held back by a stall.
    held: AtomicU64,
}

/// The proxy between two nodes. It runs until the process exits.
#[derive(Clone)]
pub struct Proxy(Arc<Shared>);

impl Proxy {
    /// Binds both proxy addresses, and forwards traffic on a dedicated thread.
    ///
    /// # Panics
    ///
    /// Panics if two ports cannot be bound.
    pub fn open() -> Self {
        let (sender, opened) = std::sync::mpsc::channel();
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let [a, b] = [Door::open(), Door::open()];
                let doors = [a.addr, b.addr];
                let shared = Arc::new(Shared {
                    doors,
                    nodes: Mutex::default(),
                    conditions: watch::Sender::default(),
                    strikes: broadcast::Sender::new(100),
                    carried: AtomicU64::new(0),
                    held: AtomicU64::new(0),
                });
                let _ = sender.send(Self(shared.clone()));
                let sockets = [&a.udp, &b.udp];
                tokio::join!(
                    shared.datagrams(sockets, 0),
                    shared.datagrams(sockets, 1),
                    shared.streams(&a.tcp, 0),
                    shared.streams(&b.tcp, 1)
                );
            });
        });
        opened.recv().expect("the proxy opens")
    }

    /// Returns the address that a node must advertise.
    pub fn door(&self, node: usize) -> SocketAddr {
        self.0.doors[node]
    }

    /// Sets the address to which a node's traffic is forwarded.
    pub fn lead(&self, node: usize, to: SocketAddr) {
        lock(&self.0.nodes)[node] = Some(to);
    }

    /// Changes the conditions.
    pub fn conditions(&self, change: impl FnOnce(&mut Conditions)) {
        self.0.conditions.send_modify(change);
    }

    /// Applies a fault to all streams that are open.
    pub fn strike(&self, strike: Strike) {
        let _ = self.0.strikes.send(strike);
    }

    /// Returns the number of stream bytes forwarded so far.
    pub fn carried(&self) -> u64 {
        self.0.carried.load(Relaxed)
    }

    /// Waits until a total of `bytes` stream bytes has been forwarded.
    ///
    /// # Panics
    ///
    /// Panics if that takes longer than `within`.
    pub fn wait_carried(&self, bytes: u64, within: Duration) {
        wait(within, || self.carried() >= bytes, || format!("{} of {bytes} bytes", self.carried()));
    }

    /// Waits until a stalled stream holds data back.
    ///
    /// # Panics
    ///
    /// Panics if that takes longer than `within`.
    pub fn wait_held(&self, within: Duration) {
        wait(within, || self.0.held.load(Relaxed) > 0, || "nothing is held".to_owned());
    }
}

fn wait(within: Duration, done: impl Fn() -> bool, why: impl Fn() -> String) {
    let deadline = Instant::now() + within;
    while !done() {
        assert!(Instant::now() < deadline, "timed out waiting for the proxy: {}", why());
        thread::sleep(Duration::from_millis(2));
    }
}

struct Door {
    addr: SocketAddr,
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Door {
    fn open() -> Self {
        let (addr, udp, tcp) = sockets();
        let udp = UdpSocket::from_std(udp).expect("a socket");
        Self { addr, udp, tcp: TcpListener::from_std(tcp).expect("a socket") }
    }
}

impl Shared {
    fn node(&self, node: usize) -> Option<SocketAddr> {
        lock(&self.nodes)[node]
    }

    /// Forwards datagrams to one node.
    async fn datagrams(&self, sockets: [&UdpSocket; 2], node: usize) {
        let mut buf = vec![0; 65_536];
        loop {
            // The socket reports an error if the receiver of an earlier datagram is gone. That datagram is
            // lost.
            let Ok((len, _)) = sockets[node].recv_from(&mut buf).await else { continue };
            if let Some(to) = self.node(node) {
                let _ = sockets[1 - node].send_to(&buf[..len], to).await;
            }
        }
    }

    /// Forwards streams to one node.
    #[allow(clippy::disallowed_methods, reason = "no node of the library runs here")]
    async fn streams(self: &Arc<Self>, door: &TcpListener, node: usize) {
        loop {
            let Ok((dialled, _)) = door.accept().await else { continue };
            let (shared, strikes) = (self.clone(), self.strikes.subscribe());
            tokio::spawn(async move {
                let Some(to) = shared.node(node) else { return };
                if let Ok(accepted) = TcpStream::connect(to).await {
                    shared.relay(dialled, accepted, strikes).await;
                }
            });
        }
    }

    async fn relay(
        &self,
        mut dialled: TcpStream,
        mut accepted: TcpStream,
        mut strikes: broadcast::Receiver<Strike>,
    ) {
        let struck = {
            let _ = (dialled.set_nodelay(true), accepted.set_nodelay(true));
            let left = AtomicU64::new(u64::MAX);
            let (open, _) = watch::channel([true; 2]);
            let ((dr, dw), (ar, aw)) = (dialled.split(), accepted.split());
            let both = async {
                let words = self.carry(dr, aw, &left, open.subscribe(), 0);
                tokio::join!(words, self.carry(ar, dw, &left, open.subscribe(), 1));
            };
            let mut both = std::pin::pin!(both);
            loop {
                tokio::select! {
                    biased;
                    strike = strikes.recv() => match strike {
                        Ok(Strike::Truncate(bytes)) => left.store(bytes, Relaxed),
                        Ok(Strike::CloseWords) => open.send_modify(|open| open[0] = false),
                        Ok(Strike::CloseAnswers) => open.send_modify(|open| open[1] = false),
                        Ok(Strike::Reset) | Err(_) => break true,
                    },
                    () = &mut both => break false,
                    // The bytes of a `Truncate` are used up.
                    () = spent(&left) => break false,
                }
            }
        };
        if struck {
            let _ = (dialled.set_zero_linger(), accepted.set_zero_linger());
        }
    }

    /// Forwards one direction of a stream until EOF.
    async fn carry(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        left: &AtomicU64,
        mut open: watch::Receiver<[bool; 2]>,
        direction: usize,
    ) {
        let mut buf = [0; PIECE];
        let mut conditions = self.conditions.subscribe();
        let carried: io::Result<()> = async {
            loop {
                let len = tokio::select! {
                    biased;
                    _ = open.wait_for(|open| !open[direction]) => return Ok(()),
                    len = from.read(&mut buf) => len?,
                };
                if len == 0 {
                    return Ok(());
                }
                let late = conditions.borrow().late;
                if direction == 1 && !late.is_zero() {
                    sleep(late).await;
                }
                if conditions.borrow().stalled {
                    let _held = Held::new(&self.held);
                    let _ = conditions.wait_for(|conditions| !conditions.stalled).await;
                }
                let room = left.load(Relaxed);
                let len = len.min(usize::try_from(room).unwrap_or(usize::MAX));
                to.write_all(&buf[..len]).await?;
                self.carried.fetch_add(len as u64, Relaxed);
                if room < u64::MAX {
                    left.store(room - len as u64, Relaxed);
                }
            }
        }
        .await;
        let _ = (carried, to.shutdown().await);
    }
}

/// A guard that counts a held chunk until it is dropped.
struct Held<'a>(&'a AtomicU64);

impl<'a> Held<'a> {
    fn new(held: &'a AtomicU64) -> Self {
        held.fetch_add(1, Relaxed);
        Self(held)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Waits until no bytes are left to carry.
async fn spent(left: &AtomicU64) {
    while left.load(Relaxed) > 0 {
        sleep(Duration::from_millis(1)).await;
    }
}
