//! A DNS server on loopback, over UDP and TCP, with records that a test sets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use actix_memberlist::internal::lock;
use futures_util::{StreamExt, stream};
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::SRV;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::oneshot;

use crate::loopback::sockets;

/// Maximum size of a UDP response, in bytes. Longer responses are truncated and must be requested over TCP.
const MAX_UDP: usize = 512;

/// The TTL of records, in seconds. Tests change records, so a long TTL exposes resolvers that cache.
const TTL: u32 = 3600;

/// A query that the server has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    /// The name, in lower case with a trailing dot.
    pub name: String,
    /// `A`, `AAAA` or `SRV`.
    pub kind: RecordType,
    /// Whether the query arrived over TCP.
    pub tcp: bool,
}

#[derive(Default)]
struct Zone {
    records: BTreeMap<(String, RecordType), Vec<RData>>,
    mute: BTreeSet<(String, RecordType)>,
    asked: Vec<Asked>,
}

/// A server that runs until it is dropped. Names must have a trailing dot.
pub struct DnsServer {
    addr: SocketAddr,
    zone: Arc<Mutex<Zone>>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl DnsServer {
    /// Starts a server without records.
    pub fn start() -> Self {
        let (addr, udp, tcp) = sockets();
        let zone: Arc<Mutex<Zone>> = Arc::default();
        let (stop, stopped) = oneshot::channel();

        let served = zone.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                let udp = UdpSocket::from_std(udp).expect("a socket");
                let tcp = TcpListener::from_std(tcp).expect("a socket");
                tokio::select! {
                    _ = stopped => {}
                    () = serve_udp(&udp, &served) => {}
                    () = serve_tcp(&tcp, &served) => {}
                }
            });
        });
        Self { addr, zone, stop: Some(stop), thread: Some(thread) }
    }

    /// Returns the listen address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Replaces the addresses of a host.
    pub fn host(&self, name: &str, addrs: &[IpAddr]) {
        let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = addrs.iter().partition(|addr| addr.is_ipv4());
        for (kind, addrs) in [(RecordType::A, v4), (RecordType::AAAA, v6)] {
            self.set(name, kind, addrs.into_iter().map(RData::from).collect());
        }
    }

    /// Sets the hosts and ports of a service.
    pub fn service(&self, name: &str, targets: &[(&str, u16)]) {
        let record = |(host, port): &(&str, u16)| {
            RData::SRV(SRV::new(1, 1, *port, Name::from_ascii(host).expect("a name")))
        };
        self.set(name, RecordType::SRV, targets.iter().map(record).collect());
    }

    fn set(&self, name: &str, kind: RecordType, records: Vec<RData>) {
        lock(&self.zone).records.insert((name.to_owned(), kind), records);
    }

    /// Stops responding to this query.
    pub fn mute(&self, name: &str, kind: RecordType) {
        lock(&self.zone).mute.insert((name.to_owned(), kind));
    }

    /// Returns all queries received so far.
    pub fn asked(&self) -> Vec<Asked> {
        lock(&self.zone).asked.clone()
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn serve_udp(udp: &UdpSocket, zone: &Mutex<Zone>) {
    let mut buf = [0; 4096];
    loop {
        // The client may be gone when the answer is sent. The next read reports that as an error.
        let Ok((len, from)) = udp.recv_from(&mut buf).await else { continue };
        if let Some(answer) = answer(&buf[..len], zone, false) {
            let _ = udp.send_to(&answer, from).await;
        }
    }
}

async fn serve_tcp(tcp: &TcpListener, zone: &Mutex<Zone>) {
    let streams = stream::unfold(tcp, |tcp| async move { Some((tcp.accept().await, tcp)) });
    streams
        .for_each_concurrent(None, |accepted| async {
            if let Ok((stream, _)) = accepted {
                let _ = converse(stream, zone).await;
            }
        })
        .await;
}

async fn converse(mut stream: TcpStream, zone: &Mutex<Zone>) -> io::Result<()> {
    loop {
        let len = stream.read_u16().await?;
        let mut question = vec![0; len.into()];
        stream.read_exact(&mut question).await?;
        if let Some(answer) = answer(&question, zone, true) {
            stream.write_u16(answer.len().try_into().map_err(io::Error::other)?).await?;
            stream.write_all(&answer).await?;
        }
    }
}

/// Records a query, and returns the response. Returns `None` if the query is malformed or muted.
fn answer(question: &[u8], zone: &Mutex<Zone>, tcp: bool) -> Option<Vec<u8>> {
    let question = Message::from_vec(question).ok()?;
    let query = question.queries.first()?.clone();
    let name = query.name().to_lowercase().to_string();
    let kind = query.query_type();

    let mut zone = lock(zone);
    zone.asked.push(Asked { name: name.clone(), kind, tcp });
    let key = (name, kind);
    if zone.mute.contains(&key) {
        return None;
    }

    let mut answer = Message::response(question.metadata.id, OpCode::Query);
    answer.metadata.recursion_desired = true;
    answer.metadata.recursion_available = true;
    answer.add_query(query.clone());
    match zone.records.get(&key) {
        Some(records) => {
            for record in records {
                answer.add_answer(Record::from_rdata(query.name().clone(), TTL, record.clone()));
            }
        }
        None => answer.metadata.response_code = ResponseCode::NXDomain,
    }

    let bytes = answer.to_vec().ok()?;
    if tcp || bytes.len() <= MAX_UDP { Some(bytes) } else { answer.truncate().to_vec().ok() }
}
