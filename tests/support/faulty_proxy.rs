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
use std::thread;
use std::time::{Duration, Instant};

use actix_memberlist::internal::lock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{broadcast, watch};
use tokio::time::sleep;

use crate::loopback::sockets;

/// Maximum number of bytes forwarded in one chunk. Longer messages are always split.
const MAX_CHUNK: usize = 1000;

/// The indexes of the two directions of a stream.
const FROM_DIALLER: usize = 0;
const TO_DIALLER: usize = 1;

/// The value of a stream's `bytes_left` until a [`Strike::Truncate`] sets a limit.
const UNLIMITED: u64 = u64::MAX;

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
                let first = Door::open();
                let second = Door::open();
                let doors = [first.addr, second.addr];
                let shared = Arc::new(Shared {
                    doors,
                    nodes: Mutex::default(),
                    conditions: watch::Sender::default(),
                    strikes: broadcast::Sender::new(100),
                    carried: AtomicU64::new(0),
                    held: AtomicU64::new(0),
                });
                let _ = sender.send(Self(shared.clone()));

                let sockets = [&first.udp, &second.udp];
                tokio::join!(
                    shared.forward_datagrams(sockets, 0),
                    shared.forward_datagrams(sockets, 1),
                    shared.forward_streams(&first.tcp, 0),
                    shared.forward_streams(&second.tcp, 1)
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
    async fn forward_datagrams(&self, sockets: [&UdpSocket; 2], node: usize) {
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
    async fn forward_streams(self: &Arc<Self>, door: &TcpListener, node: usize) {
        loop {
            let Ok((dialled, _)) = door.accept().await else { continue };
            let shared = self.clone();
            let strikes = self.strikes.subscribe();
            tokio::spawn(async move {
                let Some(to) = shared.node(node) else { return };
                if let Ok(accepted) = TcpStream::connect(to).await {
                    shared.relay(dialled, accepted, strikes).await;
                }
            });
        }
    }

    /// Forwards both directions of a stream, and applies the strikes, until the stream ends.
    async fn relay(
        &self,
        mut dialled: TcpStream,
        mut accepted: TcpStream,
        mut strikes: broadcast::Receiver<Strike>,
    ) {
        let _ = dialled.set_nodelay(true);
        let _ = accepted.set_nodelay(true);

        let is_reset = {
            let bytes_left = AtomicU64::new(UNLIMITED);
            let (open, _) = watch::channel([true; 2]);
            let (from_dialler, to_dialler) = dialled.split();
            let (from_acceptor, to_acceptor) = accepted.split();
            let mut both_directions = std::pin::pin!(async {
                tokio::join!(
                    self.carry(from_dialler, to_acceptor, &bytes_left, open.subscribe(), FROM_DIALLER),
                    self.carry(from_acceptor, to_dialler, &bytes_left, open.subscribe(), TO_DIALLER),
                );
            });

            loop {
                tokio::select! {
                    biased;
                    strike = strikes.recv() => match strike {
                        Ok(Strike::Truncate(bytes)) => bytes_left.store(bytes, Relaxed),
                        Ok(Strike::CloseWords) => open.send_modify(|open| open[FROM_DIALLER] = false),
                        Ok(Strike::CloseAnswers) => open.send_modify(|open| open[TO_DIALLER] = false),
                        Ok(Strike::Reset) | Err(_) => break true,
                    },
                    () = &mut both_directions => break false,
                    // The bytes of a `Truncate` are used up.
                    () = spent(&bytes_left) => break false,
                }
            }
        };

        if is_reset {
            let _ = dialled.set_zero_linger();
            let _ = accepted.set_zero_linger();
        }
    }

    /// Forwards one direction of a stream until EOF, an error or a strike, and then closes that direction.
    async fn carry(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        bytes_left: &AtomicU64,
        mut open: watch::Receiver<[bool; 2]>,
        direction: usize,
    ) {
        let mut buf = [0; MAX_CHUNK];
        let mut conditions = self.conditions.subscribe();
        loop {
            let read = tokio::select! {
                biased;
                _ = open.wait_for(|open| !open[direction]) => break,
                read = from.read(&mut buf) => read,
            };
            let len = match read {
                Ok(0) | Err(_) => break,
                Ok(len) => len,
            };

            let delay = conditions.borrow().late;
            if direction == TO_DIALLER && !delay.is_zero() {
                sleep(delay).await;
            }
            if conditions.borrow().stalled {
                let _held = Held::new(&self.held);
                let _ = conditions.wait_for(|conditions| !conditions.stalled).await;
            }

            let limit = bytes_left.load(Relaxed);
            let len = len.min(usize::try_from(limit).unwrap_or(usize::MAX));
            if to.write_all(&buf[..len]).await.is_err() {
                break;
            }
            self.carried.fetch_add(len as u64, Relaxed);
            if limit != UNLIMITED {
                bytes_left.store(limit - len as u64, Relaxed);
            }
        }
        let _ = to.shutdown().await;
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
async fn spent(bytes_left: &AtomicU64) {
    while bytes_left.load(Relaxed) > 0 {
        sleep(Duration::from_millis(1)).await;
    }
}
