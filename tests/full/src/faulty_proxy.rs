//! A network with faults between two processes. Each node advertises the address of its door in
//! this proxy, which carries datagrams and streams, holds them back, breaks them in the middle, and
//! delays them.
//!
//! ```text
//! node 0 ──► doors[1] ═══► node 1        traffic to node 1 goes to its door, and reaches node 1 from the door of
//! node 0 ◄═══ doors[0] ◄── node 1        node 0, since datagrams of a member have to come from its address
//! ```

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{broadcast, watch};
use tokio::time::sleep;

use memberlist_tests::loopback::sockets;

/// Probe intervals of a suspicion between two processes, which may both have to wait for a processor.
pub const SUSPICION: u32 = 5;

/// The most bytes that are carried at once. A longer message is always carried in pieces.
const PIECE: usize = 1000;

/// The present state of the network.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Whether streams carry nothing.
    pub stalled: bool,
    /// The delay of bytes from the accepting side of a stream to the dialling one.
    pub late: Duration,
}

/// A fault of all streams that are open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strike {
    /// They are reset on both sides.
    Reset,
    /// They end after so many more bytes, counted both ways.
    Truncate(u64),
    /// The direction from the dialling side ends, and the other one does not.
    CloseWords,
    /// The direction to the dialling side ends, and the other one does not.
    CloseAnswers,
}

struct Shared {
    doors: [SocketAddr; 2],
    /// The addresses to which the nodes are bound.
    nodes: Mutex<[Option<SocketAddr>; 2]>,
    conditions: watch::Sender<Conditions>,
    strikes: broadcast::Sender<Strike>,
    /// Bytes that streams have carried.
    carried: AtomicU64,
    /// Pieces that wait because streams are stalled.
    held: AtomicU64,
}

/// The network between two nodes. It ends with the process.
#[derive(Clone)]
pub struct Proxy(Arc<Shared>);

impl Proxy {
    /// Opens both doors, and carries what comes on a thread of its own.
    ///
    /// # Panics
    ///
    /// If there are no two ports.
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

    /// The address that a node has to advertise.
    pub fn door(&self, node: usize) -> SocketAddr {
        self.0.doors[node]
    }

    /// Sets the address of the node behind a door.
    pub fn lead(&self, node: usize, to: SocketAddr) {
        self.0.nodes.lock().unwrap_or_else(PoisonError::into_inner)[node] = Some(to);
    }

    /// Changes the conditions.
    pub fn conditions(&self, change: impl FnOnce(&mut Conditions)) {
        self.0.conditions.send_modify(change);
    }

    /// Applies a fault to all streams that are open.
    pub fn strike(&self, strike: Strike) {
        let _ = self.0.strikes.send(strike);
    }

    /// Bytes that streams have carried so far.
    pub fn carried(&self) -> u64 {
        self.0.carried.load(Relaxed)
    }

    /// Waits until streams have carried so many bytes in all.
    ///
    /// # Panics
    ///
    /// If that takes longer than `within`.
    pub fn wait_carried(&self, bytes: u64, within: Duration) {
        wait(within, || self.carried() >= bytes, || format!("{} of {bytes} bytes", self.carried()));
    }

    /// Waits until a stalled stream holds something back.
    ///
    /// # Panics
    ///
    /// If that takes longer than `within`.
    pub fn wait_held(&self, within: Duration) {
        wait(within, || self.0.held.load(Relaxed) > 0, || "nothing is held".to_owned());
    }
}

fn wait(within: Duration, done: impl Fn() -> bool, why: impl Fn() -> String) {
    let deadline = Instant::now() + within;
    while !done() {
        assert!(Instant::now() < deadline, "the proxy waits for too long: {}", why());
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
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)[node]
    }

    /// Carries the datagrams to one node.
    async fn datagrams(&self, sockets: [&UdpSocket; 2], node: usize) {
        let mut buf = vec![0; 65_536];
        loop {
            // The socket reports an error if the node of an earlier datagram is gone. That one is
            // lost.
            let Ok((len, _)) = sockets[node].recv_from(&mut buf).await else { continue };
            if let Some(to) = self.node(node) {
                let _ = sockets[1 - node].send_to(&buf[..len], to).await;
            }
        }
    }

    /// Carries the streams to one node.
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

    /// Carries one direction of a stream to its end.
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

/// A piece that waits. It is counted until this is dropped.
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
