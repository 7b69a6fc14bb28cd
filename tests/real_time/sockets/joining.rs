//! Joining over real sockets: source addresses, later wire versions, and very many seeds.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::{Cluster, Config, StartError};
use memberlist_protocol::wire::packet::header::Envelope;
use memberlist_protocol::wire::stream::{OTHER_WIRE, StreamKind};
use memberlist_tests::loopback::{dead_port, local, port, real, started, wait_until};
use memberlist_tests::secs;

fn dropped(node: &Cluster, reason: &str) -> u64 {
    node.metrics().dropped[reason]
}

/// Uses real sockets, because an IPv6 socket reports IPv4 sources as mapped addresses.
#[actix::test]
async fn mapped_source_address_is_checked_as_its_ipv4_address() {
    let start = |nets: &[&str]| {
        let cidrs_allowed = Some(nets.iter().map(|net| net.parse().expect("a network")).collect());
        Cluster::builder("a")
            .config(Config { cidrs_allowed, ..Config::lan() })
            .bind_addr("[::]:0")
            .advertise_addr("127.0.0.1:0")
            .plaintext()
            .start()
    };
    let open = start(&["127.0.0.0/8"]).await.expect("the node should start");
    let at = SocketAddr::from(([127, 0, 0, 1], open.view().local().addr.port()));
    UdpSocket::bind("127.0.0.1:0")
        .and_then(|socket| socket.send_to(b"GET /", at))
        .expect("the send should succeed");
    wait_until("it is counted", || dropped(&open, "foreign") == 1).await;
    assert_eq!(dropped(&open, "not_allowed_packet"), 0);
    TcpStream::connect(at)
        .and_then(|mut stream| stream.write_all(b"GET /"))
        .expect("the send should succeed");
    wait_until("it is counted", || dropped(&open, "foreign") == 2).await;
    assert_eq!(dropped(&open, "not_allowed_stream"), 0);
    open.shutdown().await;

    let shut = start(&["127.0.0.1/32"]).await.expect("the node should start");
    let at = SocketAddr::from(([127, 0, 0, 1], shut.view().local().addr.port()));
    // Not every system has a second loopback address.
    if let Ok(socket) = UdpSocket::bind("127.0.0.2:0") {
        socket.send_to(b"GET /", at).expect("the send should succeed");
        wait_until("it is counted", || dropped(&shut, "not_allowed_packet") == 1).await;
        assert_eq!(dropped(&shut, "foreign"), 0);
    }
    shut.shutdown().await;
}

/// Sends `bytes` on a new stream and returns the whole response.
fn answer(to: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(to).expect("the node should accept the connection");
    stream.set_read_timeout(Some(secs(30))).expect("a limit");
    stream.write_all(bytes).expect("the write should succeed");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).expect("an end");
    answer
}

#[actix::test]
async fn later_wire_version_is_refused_on_streams_and_counted_in_packets() {
    let node = started(local("a")).await;
    let at = node.view().local().addr;
    for (i, first) in [0xB2, 0xBF].into_iter().enumerate() {
        // One input has the length of the response. The other is longer than the node reads.
        for bytes in [vec![first; OTHER_WIRE.len()], vec![first; 100_000]] {
            assert_eq!(answer(at, &bytes), OTHER_WIRE);
        }
        wait_until("it is counted", || dropped(&node, "wire_version") == 2 * (i as u64 + 1)).await;
    }
    UdpSocket::bind("127.0.0.1:0")
        .and_then(|socket| socket.send_to(&[0xB2, 0, 1], at))
        .expect("the send should succeed");
    wait_until("it is counted", || dropped(&node, "wire_version") == 5).await;
    node.shutdown().await;
}

/// Accepts one stream, reads `read_first` bytes, and refuses as a node of a later wire version does.
fn later_wire(listener: TcpListener, read_first: usize) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a stream");
        stream.read_exact(&mut vec![0; read_first]).expect("a stream's beginning");
        stream.write_all(&[0xFF, 0xFF, 0xFF, 0xFF, 0xB2, 0xB4]).expect("the write should succeed");
        // By then the node may have closed the stream.
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    })
}

#[actix::test]
async fn a_join_of_a_node_with_a_later_wire_version_fails_with_that_reason() {
    let node = started(local("a")).await;
    let opening = Envelope::new("").expect("no label").open_stream(StreamKind::PushPull).len();
    for read_first in [1, opening + 4] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let at = listener.local_addr().expect("its address").to_string();
        let later = later_wire(listener, read_first);
        assert_eq!(node.join(&[&at]).await.map(drop), Err(JoinError::Refused(Refusal::Wire)));
        later.join().expect("the thread should not panic");
    }
    assert_eq!(dropped(&node, "wire_version"), 2);
    node.shutdown().await;
}

#[actix::test]
async fn node_listening_off_loopback_needs_a_key_though_it_advertises_loopback() {
    let builder = || Cluster::builder("a").bind_addr("0.0.0.0:0").advertise_addr("127.0.0.1:0");
    let Err(StartError::Config(error)) = builder().start().await else { panic!("it starts") };
    assert_eq!(error.field, "key");
    let node = builder().plaintext().start().await.expect("the node should start");
    assert!(node.view().local().addr.ip().is_loopback());
    node.shutdown().await;
}

#[test]
fn a_thousand_seeds_on_loopback_of_which_half_refuse_are_joined() {
    real(async {
        let (a, b) = (started(local("a")).await, started(local("b")).await);
        let (dead, alive) = (dead_port(), port(&a));
        let seeds: Vec<String> =
            (0..1000).map(|i| format!("127.0.0.1:{}", if i % 2 == 0 { dead } else { alive })).collect();
        let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();
        let joined = b.join(&seeds).await.expect("node a should respond");
        assert_eq!(joined.reached.len(), 1);
        let first = joined.failed.iter().find(|(_, error)| !matches!(error, JoinError::Unreachable(..)));
        assert_eq!((joined.failed.len(), first), (500, None));
    });
}
