//! Tests of the in-memory network. They run in virtual time, so they can assert exact delays.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;

use super::*;
use crate::network::SystemNetwork;
use crate::test_hooks::process::Process;

mod middleboxes;

type Stream = Box<dyn Connection>;

/// Runs a test in an actix system whose clock is paused.
fn simulate<F: Future>(test: F) -> F::Output {
    let paused_runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    actix_rt::System::with_tokio_rt(paused_runtime).block_on(test)
}

fn host(number: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, number)), 7946)
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Spawns `task` as a separate tokio task, so that it is polled only when its own waker is woken.
#[allow(clippy::disallowed_methods)]
fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> tokio::task::JoinHandle<T> {
    actix_rt::spawn(task)
}

/// A waker that counts its wake-ups.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl WakeCounter {
    fn take(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// Returns a link with a constant latency.
fn steady(latency_ms: u64) -> Link {
    Link { latency: ms(latency_ms)..ms(latency_ms), ..Link::default() }
}

async fn bind(network: &impl Network, addr: SocketAddr) -> Arc<dyn Endpoint> {
    network.bind(addr).await.unwrap()
}

/// Binds `host(1)` and `host(2)` on a network with a constant latency.
async fn pair(network: &MemoryNetwork, latency_ms: u64) -> (Arc<dyn Endpoint>, Arc<dyn Endpoint>) {
    network.set_default(steady(latency_ms));
    (bind(network, host(1)).await, bind(network, host(2)).await)
}

async fn receive(endpoint: &Arc<dyn Endpoint>) -> (Vec<u8>, SocketAddr) {
    poll_fn(|cx| endpoint.poll_readable(cx)).await.unwrap();
    let mut buf = [0; 2048];
    let (length, from) = endpoint.try_recv(&mut buf).unwrap();
    (buf[..length].to_vec(), from)
}

async fn received_within(endpoint: &Arc<dyn Endpoint>, timeout_ms: u64) -> Option<Vec<u8>> {
    let (datagram, _from) = timeout(ms(timeout_ms), receive(endpoint)).await.ok()?;
    Some(datagram)
}

/// Returns all datagrams that are queued at an endpoint.
fn drain(endpoint: &Arc<dyn Endpoint>) -> Vec<Vec<u8>> {
    let mut buf = [0; 2048];
    let mut datagrams = Vec::new();
    while let Ok((length, _from)) = endpoint.try_recv(&mut buf) {
        datagrams.push(buf[..length].to_vec());
    }
    datagrams
}

async fn accept(endpoint: &Arc<dyn Endpoint>) -> (Stream, SocketAddr) {
    poll_fn(|cx| endpoint.poll_accept(cx)).await.unwrap()
}

/// Opens a stream from `from` to `to`, and returns both ends.
async fn connect(from: &Arc<dyn Endpoint>, to: &Arc<dyn Endpoint>) -> (Stream, Stream) {
    let dialled = from.dial(to.local_addr()).await.unwrap();
    let (accepted, _source) = accept(to).await;
    (dialled, accepted)
}

fn error_kind<T>(result: io::Result<T>) -> io::ErrorKind {
    result.err().map(|error| error.kind()).unwrap()
}

async fn read_all(stream: &mut Stream) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.unwrap();
    bytes
}

/// Writes until the stream has been blocked for a second. Returns the number of bytes written.
async fn fill(stream: &mut Stream) -> usize {
    let mut total = 0;
    while let Ok(written) = timeout(ms(1000), stream.write(&[7; 5000])).await {
        total += written.unwrap();
    }
    total
}

#[test]
fn a_datagram_takes_the_latency_of_its_link() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 5).await;
        network.set_link(host(2), host(1), steady(70));
        let start = Instant::now();
        a.try_send(b"ping", host(2)).unwrap();
        assert_eq!(receive(&b).await, (b"ping".to_vec(), host(1)));
        assert_eq!(start.elapsed(), ms(5));
        b.try_send(b"ack", host(1)).unwrap();
        assert_eq!(receive(&a).await, (b"ack".to_vec(), host(2)));
        assert_eq!(start.elapsed(), ms(75));
        assert_eq!(network.stats(), Stats { datagrams: 2, bytes: 7, ..Stats::default() });
    });
}

#[test]
fn a_random_latency_stays_within_its_range() {
    simulate(async {
        let network = MemoryNetwork::new(2);
        let (a, b) = pair(&network, 1).await;
        network.set_default(Link { latency: ms(10)..ms(50), ..Link::default() });
        let mut seen = BTreeSet::new();
        for _ in 0..200 {
            let start = Instant::now();
            a.try_send(b"x", host(2)).unwrap();
            receive(&b).await;
            seen.insert(start.elapsed().as_millis());
        }
        assert!(seen.first() >= Some(&10) && seen.last() <= Some(&50), "{seen:?}");
        assert!(seen.len() > 30, "{seen:?}");
    });
}

#[test]
fn datagram_larger_than_the_buffer_is_truncated() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        a.try_send(b"abcdef", host(2)).unwrap();
        poll_fn(|cx| b.poll_readable(cx)).await.unwrap();
        let mut buf = [0; 4];
        assert_eq!(b.try_recv(&mut buf).unwrap(), (4, host(1)));
        assert_eq!(&buf, b"abcd");
        assert_eq!(error_kind(b.try_recv(&mut buf)), io::ErrorKind::WouldBlock);
    });
}

#[test]
fn datagram_above_the_limit_of_udp_is_refused() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, _b) = pair(&network, 1).await;
        a.try_send(&[0; 65_507], host(2)).unwrap();
        let refused = a.try_send(&[0; 65_508], host(2)).unwrap_err();
        assert_eq!(refused.to_string(), "datagram too large: 65508 bytes (max 65507)");
    });
}

#[test]
fn loss_duplication_and_reordering_happen_at_their_set_rates() {
    simulate(async {
        let network = MemoryNetwork::new(3);
        let (a, b) = pair(&network, 10).await;
        let link = Link { loss: 0.25, duplicate: 0.1, reorder: 0.2, reorder_by: ms(400), ..steady(10) };
        network.set_link(host(1), host(2), link);
        for n in 0..4000_u16 {
            a.try_send(&n.to_be_bytes(), host(2)).unwrap();
        }
        tokio::time::sleep(ms(20)).await;
        let on_time = drain(&b);
        tokio::time::sleep(ms(400)).await;
        let late = drain(&b);

        let stats = network.stats();
        assert!((900..1100).contains(&stats.lost), "{stats:?}");
        assert!((240..360).contains(&stats.duplicated), "{stats:?}");
        assert_eq!((on_time.len() + late.len()) as u64, 4000 - stats.lost + stats.duplicated);
        let share = late.len() as f64 / (on_time.len() + late.len()) as f64;
        assert!((0.16..0.23).contains(&share), "{share}");
        let distinct: BTreeSet<_> = on_time.iter().chain(&late).collect();
        assert_eq!(distinct.len() as u64, 4000 - stats.lost);
        assert!(!late.is_sorted(), "reordered datagrams must have different delays");
    });
}

#[test]
fn datagrams_keep_their_order_without_jitter_and_reordering() {
    simulate(async {
        let network = MemoryNetwork::new(3);
        let (a, b) = pair(&network, 10).await;
        for n in 0..1000_u16 {
            a.try_send(&n.to_be_bytes(), host(2)).unwrap();
        }
        tokio::time::sleep(ms(20)).await;
        let all = drain(&b);
        assert!(all.len() == 1000 && all.is_sorted());
    });
}

#[test]
fn a_full_queue_drops_the_newest() {
    simulate(async {
        let network = MemoryNetwork::new(4);
        let (a, b) = pair(&network, 1).await;
        for n in 0..5000_u16 {
            a.try_send(&n.to_be_bytes(), host(2)).unwrap();
        }
        tokio::time::sleep(ms(5)).await;
        let kept = drain(&b);
        assert_eq!(kept.len(), 4096);
        assert_eq!(kept[4095], 4095_u16.to_be_bytes());
        assert_eq!(network.stats().overflowed, 904);
    });
}

#[test]
fn cut_drops_datagrams_in_one_direction_only() {
    simulate(async {
        let network = MemoryNetwork::new(5);
        let (a, b) = pair(&network, 3).await;
        a.try_send(b"on its way", host(2)).unwrap();
        network.cut(host(1), host(2));
        a.try_send(b"into the cut", host(2)).unwrap();
        b.try_send(b"back", host(1)).unwrap();
        assert_eq!(received_within(&a, 10).await.unwrap(), b"back");
        assert_eq!(received_within(&b, 10).await.unwrap(), b"on its way");
        assert_eq!(received_within(&b, 1000).await, None);
        assert_eq!(network.stats().cut, 1);

        network.heal_link(host(1), host(2));
        assert_eq!(received_within(&b, 1000).await, None);
        a.try_send(b"again", host(2)).unwrap();
        assert_eq!(received_within(&b, 10).await.unwrap(), b"again");
    });
}

#[test]
fn partition_blocks_traffic_between_groups_but_not_within_them() {
    simulate(async {
        let network = MemoryNetwork::new(6);
        let mut hosts = Vec::new();
        for n in 0..4 {
            hosts.push(bind(&network, host(n)).await);
        }
        // `Link::cut` has the same effect as a call to `cut`.
        network.set_link(host(0), host(1), Link { cut: true, ..steady(1) });
        network.partition(&[host(0), host(1)], &[host(2), host(3)]);
        let reached = async || {
            let mut reached = Vec::new();
            for (from, endpoint) in hosts.iter().enumerate() {
                for to in 0..4 {
                    endpoint.try_send(&[from as u8, to], host(to)).unwrap();
                }
            }
            tokio::time::sleep(ms(10)).await;
            for endpoint in &hosts {
                reached.extend(drain(endpoint));
            }
            reached.sort();
            reached
        };
        let within = [[0, 0], [1, 0], [1, 1], [2, 2], [2, 3], [3, 2], [3, 3]];
        assert_eq!(reached().await, within);
        network.heal();
        assert_eq!(reached().await.len(), 16);
    });
}

#[test]
fn mend_overrides_a_cut_default_link() {
    simulate(async {
        let network = MemoryNetwork::new(6);
        let (a, b) = pair(&network, 1).await;
        network.set_default(Link { cut: true, ..steady(1) });
        network.heal_link(host(1), host(2));
        a.try_send(b"x", host(2)).unwrap();
        b.try_send(b"x", host(1)).unwrap();
        assert!(received_within(&b, 10).await.is_some());
        assert!(received_within(&a, 10).await.is_none());

        network.cut(host(1), host(2));
        network.set_link(host(1), host(2), steady(1));
        a.try_send(b"x", host(2)).unwrap();
        assert!(received_within(&b, 10).await.is_some(), "a later `set_link` overrides a cut");
    });
}

#[test]
fn port_zero_counts_up_per_host_and_skips_what_is_taken() {
    simulate(async {
        let network = MemoryNetwork::new(7);
        let at = |n: u8, port| SocketAddr::new(host(n).ip(), port);
        let _taken = bind(&network, at(1, 1025)).await;
        let mut ports = Vec::new();
        let mut endpoints = Vec::new();
        for n in [1, 1, 2, 1] {
            let endpoint = bind(&network, at(n, 0)).await;
            ports.push(endpoint.local_addr());
            endpoints.push(endpoint);
        }
        assert_eq!(ports, [at(1, 1024), at(1, 1026), at(2, 1024), at(1, 1027)]);
    });
}

#[test]
fn an_address_is_free_again_once_its_endpoint_is_dropped() {
    simulate(async {
        let network = MemoryNetwork::new(8);
        let (a, b) = pair(&network, 2).await;
        assert_eq!(error_kind(network.bind(host(1)).await), io::ErrorKind::AddrInUse);
        let also_b = b.clone();
        drop(b);
        assert_eq!(error_kind(network.bind(host(2)).await), io::ErrorKind::AddrInUse);
        drop(also_b);
        a.try_send(b"vanishes", host(2)).unwrap();
        tokio::time::sleep(ms(5)).await;

        let b = bind(&network, host(2)).await;
        assert_eq!(received_within(&b, 10).await, None);
        a.try_send(b"arrives", host(2)).unwrap();
        assert_eq!(received_within(&b, 10).await.unwrap(), b"arrives");
    });
}

#[test]
fn a_stream_carries_both_directions_with_latency() {
    simulate(async {
        let network = MemoryNetwork::new(9);
        let (a, b) = pair(&network, 10).await;
        let start = Instant::now();
        let mut dialled = a.dial(host(2)).await.unwrap();
        assert_eq!(start.elapsed(), ms(20), "a dial takes one round trip");
        let (mut accepted, from) = accept(&b).await;
        assert_eq!(from, "10.0.0.1:40000".parse().unwrap());
        assert_eq!(start.elapsed(), ms(30));

        dialled.write_all(b"hello").await.unwrap();
        let mut buf = [0; 5];
        accepted.read_exact(&mut buf).await.unwrap();
        assert_eq!((&buf, start.elapsed()), (b"hello", ms(40)));
        accepted.write_all(b"world").await.unwrap();
        dialled.read_exact(&mut buf).await.unwrap();
        assert_eq!((&buf, start.elapsed()), (b"world", ms(50)));
        let stats = network.stats();
        assert_eq!((stats.dials, stats.chunks, stats.bytes), (1, 2, 10));

        let _second = a.dial(host(2)).await.unwrap();
        assert_eq!(accept(&b).await.1.port(), 40_001);
    });
}

#[test]
fn chunks_arrive_in_order_whatever_their_latencies() {
    simulate(async {
        let network = MemoryNetwork::new(10);
        let (a, b) = pair(&network, 1).await;
        let chaos = Link { latency: ms(1)..ms(300), loss: 0.9, duplicate: 0.9, reorder: 0.9, ..steady(1) };
        network.set_default(chaos);
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        let sent: Vec<u8> = (0..10_000_u32).map(|n| (n % 251) as u8).collect();
        for part in sent.chunks(97) {
            dialled.write_all(part).await.unwrap();
            tokio::time::sleep(ms(1)).await;
        }
        dialled.shutdown().await.unwrap();
        assert!(read_all(&mut accepted).await == sent);
    });
}

#[test]
fn a_shutdown_ends_one_direction_after_its_latency() {
    simulate(async {
        let network = MemoryNetwork::new(11);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        let start = Instant::now();
        dialled.write_all(b"last").await.unwrap();
        dialled.shutdown().await.unwrap();
        assert_eq!(error_kind(dialled.write(b"more").await), io::ErrorKind::BrokenPipe);
        assert_eq!(read_all(&mut accepted).await, b"last");
        assert_eq!(start.elapsed(), ms(10));
        accepted.write_all(b"answer").await.unwrap();
        drop(accepted);
        assert_eq!(read_all(&mut dialled).await, b"answer");
        assert_eq!(start.elapsed(), ms(20));
    });
}

#[test]
fn dropped_stream_is_an_end_of_file_then_a_reset_for_a_peer_that_writes() {
    simulate(async {
        let network = MemoryNetwork::new(12);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, accepted) = connect(&a, &b).await;
        drop(accepted);
        assert_eq!(read_all(&mut dialled).await, b"");
        dialled.write_all(b"anyone?").await.unwrap();
        tokio::time::sleep(ms(25)).await;
        assert_eq!(error_kind(dialled.write(b"anyone?").await), io::ErrorKind::ConnectionReset);
        assert_eq!(error_kind(dialled.read(&mut [0; 4]).await), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn unbinding_closes_accepted_streams_and_resets_queued_streams() {
    simulate(async {
        let network = MemoryNetwork::new(13);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        let mut waiting = a.dial(host(2)).await.unwrap();
        tokio::time::sleep(ms(10)).await;
        accepted.write_all(b"before").await.unwrap();

        let start = Instant::now();
        drop(b);
        assert_eq!(error_kind(accepted.write(b"x").await), io::ErrorKind::ConnectionReset);
        let mut buf = [0; 6];
        dialled.read_exact(&mut buf).await.unwrap();
        assert_eq!(read_all(&mut dialled).await, b"");
        assert_eq!(error_kind(waiting.read(&mut buf).await), io::ErrorKind::ConnectionReset);
        assert_eq!(start.elapsed(), ms(10));
        dialled.write_all(b"x").await.unwrap();
        tokio::time::sleep(ms(25)).await;
        assert_eq!(error_kind(dialled.write(b"x").await), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn closing_with_unread_data_sends_a_reset() {
    simulate(async {
        let network = MemoryNetwork::new(13);
        let (a, b) = pair(&network, 10).await;
        let (mut first, dropped) = connect(&a, &b).await;
        let (mut second, _orphaned) = connect(&a, &b).await;
        first.write_all(b"unread").await.unwrap();
        second.write_all(b"unread").await.unwrap();
        tokio::time::sleep(ms(15)).await;
        drop(dropped);
        assert_eq!(error_kind(first.read(&mut [0]).await), io::ErrorKind::ConnectionReset);
        drop(b);
        assert_eq!(error_kind(second.read(&mut [0]).await), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn unbinding_wakes_readers_and_writers_on_both_sides() {
    simulate(async {
        let network = MemoryNetwork::new(13);
        let (a, b) = pair(&network, 10).await;
        let (mut near_reader, mut far_reader) = connect(&a, &b).await;
        let (mut near_writer, mut far_writer) = connect(&a, &b).await;
        fill(&mut near_writer).await;
        fill(&mut far_writer).await;
        let start = Instant::now();
        let when = move |result: io::Result<usize>| (error_kind(result), start.elapsed());
        let waiting = [
            spawn(async move { when(near_reader.read_exact(&mut [0]).await) }),
            spawn(async move { when(near_writer.write(b"x").await) }),
            spawn(async move { when(far_reader.read(&mut [0]).await) }),
            spawn(async move { when(far_writer.write(b"x").await) }),
        ];
        tokio::task::yield_now().await;
        drop(b);
        for (each, after) in waiting.into_iter().zip([10, 10, 0, 0]) {
            // The first stream has no unread data, so its reader sees a FIN.
            let (error, elapsed) = each.await.unwrap();
            assert!(matches!(error, io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof));
            assert_eq!(elapsed, ms(after));
        }
    });
}

#[test]
fn a_dial_does_not_outlive_its_endpoint() {
    simulate(async {
        let network = MemoryNetwork::new(14);
        let (a, b) = pair(&network, 10).await;
        let dialling = a.dial(host(2));
        drop(a);
        assert_eq!(error_kind(dialling.await), io::ErrorKind::ConnectionAborted);
        assert!(timeout(ms(1000), accept(&b)).await.is_err());
    });
}

#[test]
fn dial_to_an_unbound_address_is_refused_after_one_latency() {
    simulate(async {
        let network = MemoryNetwork::new(14);
        let (a, b) = pair(&network, 10).await;
        drop(b);
        let start = Instant::now();
        assert_eq!(error_kind(a.dial(host(2)).await), io::ErrorKind::ConnectionRefused);
        assert_eq!(start.elapsed(), ms(10));
        assert_eq!((network.stats().dials, network.stats().refused), (1, 1));
    });
}

#[test]
fn a_host_that_vanishes_during_the_handshake_resets_the_stream() {
    simulate(async {
        let network = MemoryNetwork::new(14);
        let (a, b) = pair(&network, 10).await;
        let (dialled, ()) = tokio::join!(a.dial(host(2)), async {
            tokio::time::sleep(ms(15)).await;
            drop(b);
        });
        assert_eq!(error_kind(dialled.unwrap().read(&mut [0]).await), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn abandoned_dial_opens_no_stream() {
    simulate(async {
        let network = MemoryNetwork::new(14);
        let (a, b) = pair(&network, 10).await;
        assert!(timeout(ms(15), a.dial(host(2))).await.is_err());
        assert!(timeout(ms(1000), accept(&b)).await.is_err());
    });
}

#[test]
fn dials_wait_while_either_direction_is_cut() {
    simulate(async {
        let network = MemoryNetwork::new(15);
        let (a, b) = pair(&network, 10).await;
        network.cut(host(1), host(2));
        assert!(timeout(ms(60_000), a.dial(host(2))).await.is_err());
        assert!(timeout(ms(60_000), b.dial(host(1))).await.is_err());
        for _ in 0..10 {
            assert!(timeout(ms(100), a.dial(host(2))).await.is_err());
        }
        let held =
            network.with_state(|state| state.held.get(&Route { from: host(1), to: host(2) }).unwrap().len());
        assert!(held <= 2, "{held} abandoned dials are still held");
        drop(b);
        assert!(timeout(ms(60_000), a.dial(host(2))).await.is_err(), "a refusal must not cross the cut");

        let b = bind(&network, host(2)).await;
        let (dialled, ()) = tokio::join!(a.dial(host(2)), async {
            tokio::time::sleep(ms(500)).await;
            network.heal_link(host(1), host(2));
        });
        dialled.unwrap().write_all(b"x").await.unwrap();
        assert_eq!(accept(&b).await.1.port(), 40_000, "abandoned dials must not open streams");
        assert!(timeout(ms(1000), accept(&b)).await.is_err());
    });
}

#[test]
fn a_cut_holds_chunks_back_until_it_is_mended() {
    simulate(async {
        let network = MemoryNetwork::new(16);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        dialled.write_all(b"in flight ").await.unwrap();
        network.partition(&[host(1)], &[host(2)]);
        dialled.write_all(b"held ").await.unwrap();
        assert!(timeout(ms(60_000), accepted.read(&mut [0; 4])).await.is_err());
        network.heal_link(host(2), host(1));
        accepted.write_all(b"answer").await.unwrap();
        let mut buf = [0; 6];
        assert!(
            timeout(ms(11), dialled.read_exact(&mut buf)).await.is_ok(),
            "the opposite direction is open"
        );

        let start = Instant::now();
        network.heal();
        dialled.write_all(b"new").await.unwrap();
        drop(dialled);
        assert_eq!(read_all(&mut accepted).await, b"in flight held new");
        assert_eq!(start.elapsed(), ms(10));
    });
}

#[test]
fn stream_buffers_64_kib_of_unread_data() {
    simulate(async {
        let network = MemoryNetwork::new(17);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        assert_eq!(fill(&mut dialled).await, 65_536);
        accepted.read_exact(&mut [0; 1000]).await.unwrap();
        assert_eq!(fill(&mut dialled).await, 1000);
        assert_eq!(fill(&mut accepted).await, 65_536, "each direction has its own window");
    });
}

#[test]
fn a_large_transfer_flows_through_the_window() {
    simulate(async {
        let network = MemoryNetwork::new(18);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 253) as u8).collect();
        let writing = sent.clone();
        spawn(async move { dialled.write_all(&writing).await.unwrap() });
        let reading = spawn(async move { read_all(&mut accepted).await });
        assert!(timeout(ms(1000), reading).await.unwrap().unwrap() == sent);
    });
}

#[test]
fn a_reader_that_is_dropped_frees_a_writer_that_waits() {
    simulate(async {
        let network = MemoryNetwork::new(19);
        let (a, b) = pair(&network, 10).await;
        let (mut dialled, accepted) = connect(&a, &b).await;
        fill(&mut dialled).await;
        let writing = spawn(async move { dialled.write_all(&[0; 1 << 20]).await });
        tokio::task::yield_now().await;
        drop(accepted);
        let written = timeout(ms(1000), writing).await.unwrap().unwrap();
        assert_eq!(error_kind(written), io::ErrorKind::ConnectionReset);
    });
}

#[test]
fn paused_host_receives_nothing_until_it_is_resumed() {
    simulate(async {
        let network = MemoryNetwork::new(20);
        let (a, b) = pair(&network, 1).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        network.pause(host(2));
        a.try_send(b"one", host(2)).unwrap();
        a.try_send(b"two", host(2)).unwrap();
        dialled.write_all(b"chunk").await.unwrap();
        let second = timeout(ms(100), a.dial(host(2))).await;
        assert!(second.unwrap().is_ok(), "the paused host's kernel still completes handshakes");

        let mut buf = [0; 5];
        assert_eq!(received_within(&b, 1000).await, None);
        assert_eq!(error_kind(b.try_recv(&mut buf)), io::ErrorKind::WouldBlock);
        assert!(timeout(ms(1000), accept(&b)).await.is_err());
        assert!(timeout(ms(1000), accepted.read(&mut buf)).await.is_err());

        network.resume(host(2));
        assert_eq!(receive(&b).await.0, b"one");
        assert_eq!(drain(&b), [b"two"]);
        assert_eq!(accept(&b).await.1.port(), 40_001);
        assert_eq!(accepted.read(&mut buf).await.unwrap(), 5);
    });
}

#[test]
fn paused_host_wakes_no_task_for_arrivals_until_it_is_resumed() {
    simulate(async {
        let network = MemoryNetwork::new(20);
        let (a, b) = pair(&network, 1).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        let (mut far_reader, mut full) = connect(&a, &b).await;
        fill(&mut full).await;

        let counts: [Arc<WakeCounter>; 4] = std::array::from_fn(|_| Arc::default());
        let wakers = counts.clone().map(Waker::from);
        let mut wait = || {
            let [datagram, stream, chunk, room] = wakers.each_ref().map(Context::from_waker);
            assert!(b.poll_readable(&mut { datagram }).is_pending());
            assert!(b.poll_accept(&mut { stream }).is_pending());
            let reading = Pin::new(&mut accepted).poll_read(&mut { chunk }, &mut ReadBuf::new(&mut [0]));
            assert!(reading.is_pending());
            assert!(Pin::new(&mut full).poll_write(&mut { room }, b"x").is_pending());
        };
        wait();
        network.pause(host(2));
        a.try_send(b"x", host(2)).unwrap();
        dialled.write_all(b"x").await.unwrap();
        let _second = a.dial(host(2)).await.unwrap();
        far_reader.read_exact(&mut [0; 9]).await.unwrap();
        tokio::time::sleep(ms(100)).await;
        assert_eq!(counts.each_ref().map(|count| count.take()), [0; 4]);
        wait();
        network.resume(host(2));
        assert_eq!(counts.each_ref().map(|count| count.take()), [1; 4]);
    });
}

#[test]
fn paused_host_sends_nothing_until_it_is_resumed() {
    simulate(async {
        let network = MemoryNetwork::new(21);
        let (a, b) = pair(&network, 1).await;
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        network.pause(host(1));
        assert_eq!(error_kind(a.try_send(b"x", host(2))), io::ErrorKind::WouldBlock);
        assert!(timeout(ms(1000), dialled.write(b"x")).await.is_err());
        assert!(timeout(ms(1000), dialled.shutdown()).await.is_err());
        let (written, stream, ()) = tokio::join!(dialled.write_all(b"late"), a.dial(host(2)), async {
            assert!(timeout(ms(1000), accept(&b)).await.is_err());
            assert!(timeout(ms(1000), accepted.read(&mut [0])).await.is_err());
            network.resume(host(1));
        });
        assert!(written.is_ok() && stream.is_ok());
        a.try_send(b"x", host(2)).unwrap();
        assert!(received_within(&b, 10).await.is_some());
        accepted.read_exact(&mut [0; 4]).await.unwrap();
        accept(&b).await;
    });
}

#[test]
fn an_earlier_delivery_is_not_kept_waiting_by_a_later_one() {
    simulate(async {
        let network = MemoryNetwork::new(22);
        let (a, b) = pair(&network, 60_000).await;
        a.try_send(b"slow", host(2)).unwrap();
        tokio::time::sleep(ms(10)).await;
        network.set_default(steady(1));
        a.try_send(b"fast", host(2)).unwrap();
        assert_eq!(received_within(&b, 2).await.unwrap(), b"fast");
        assert_eq!(receive(&b).await.0, b"slow");
    });
}

#[test]
fn network_lives_while_an_endpoint_or_stream_exists() {
    simulate(async {
        let network = MemoryNetwork::new(23);
        let shared = Arc::downgrade(&network.0);
        let driver_wakeup = network.0.driver_wakeup.clone();
        assert_eq!(Arc::strong_count(&driver_wakeup), 2);
        let (a, b) = pair(&network, 1).await;
        drop(network);
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        dialled.write_all(b"x").await.unwrap();
        assert_eq!(accepted.read(&mut [0]).await.unwrap(), 1);
        drop((a, b, dialled));
        assert!(shared.strong_count() > 0);
        drop(accepted);
        tokio::time::sleep(ms(1)).await;
        assert_eq!(
            (shared.strong_count(), Arc::strong_count(&driver_wakeup)),
            (0, 1),
            "the driver has exited"
        );
    });
}

#[test]
fn an_idle_driver_ends_with_its_network() {
    simulate(async {
        let network = MemoryNetwork::new(23);
        let driver_wakeup = network.0.driver_wakeup.clone();
        let endpoints = pair(&network, 1).await;
        tokio::time::sleep(ms(10)).await;
        assert_eq!(Arc::strong_count(&driver_wakeup), 3);
        drop((network, endpoints));
        tokio::time::sleep(ms(1)).await;
        assert_eq!(Arc::strong_count(&driver_wakeup), 1);
    });
}

#[test]
fn closed_streams_leave_nothing_behind() {
    simulate(async {
        let network = MemoryNetwork::new(23);
        let (a, b) = pair(&network, 1).await;
        for n in 0..4 {
            let (mut dialled, accepted) = connect(&a, &b).await;
            dialled.write_all(b"unread").await.unwrap();
            if n % 2 == 0 {
                tokio::time::sleep(ms(5)).await;
            }
            drop(accepted);
        }
        let never_accepted = a.dial(host(2)).await.unwrap();
        tokio::time::sleep(ms(5)).await;
        drop(b);
        assert_eq!(
            network.with_state(|state| state.streams.len()),
            1,
            "only the stream that the dialler still holds remains"
        );
        drop(never_accepted);
        assert_eq!(network.with_state(|state| state.streams.len()), 0);
    });
}

#[test]
fn network_can_be_reused_in_another_runtime() {
    let network = MemoryNetwork::new(24);
    for _ in 0..2 {
        let network = network.clone();
        simulate(async move {
            let (a, b) = pair(&network, 1).await;
            a.try_send(b"x", host(2)).unwrap();
            assert!(received_within(&b, 10).await.is_some());
        });
    }
}

#[test]
fn waker_may_call_back_into_the_network() {
    /// A waker that receives and responds to a datagram inside `wake`.
    struct Eager {
        endpoint: Arc<dyn Endpoint>,
        received: Mutex<Vec<u8>>,
    }

    impl Wake for Eager {
        fn wake(self: Arc<Self>) {
            let mut buf = [0; 8];
            let (length, from) = self.endpoint.try_recv(&mut buf).unwrap();
            self.received.lock().unwrap().extend(&buf[..length]);
            self.endpoint.try_send(b"ack", from).unwrap();
        }
    }

    simulate(async {
        let network = MemoryNetwork::new(25);
        let (a, b) = pair(&network, 1).await;
        let eager = Arc::new(Eager { endpoint: b.clone(), received: Mutex::default() });
        let waker = eager.clone().into();
        assert!(b.poll_readable(&mut Context::from_waker(&waker)).is_pending());
        a.try_send(b"ping", host(2)).unwrap();
        assert_eq!(received_within(&a, 10).await.unwrap(), b"ack");
        assert_eq!(*eager.received.lock().unwrap(), b"ping");
    });
}

/// Generates test traffic. Five hosts forward each datagram to two other hosts until its hop count reaches
/// zero. One stream runs alongside the datagrams.
async fn gossip(network: MemoryNetwork) {
    let chaos = Link { loss: 0.05, duplicate: 0.05, reorder: 0.1, ..Link::default() };
    network.set_default(chaos);
    let mut hosts = Vec::new();
    for n in 0..5 {
        hosts.push(bind(&network, host(n)).await);
    }
    let (mut dialled, mut accepted) = connect(&hosts[0], &hosts[1]).await;
    dialled.write_all(b"state").await.unwrap();
    accepted.shutdown().await.unwrap();

    let local = tokio::task::LocalSet::new();
    let mut tasks = tokio::task::JoinSet::new();
    for (index, endpoint) in hosts.iter().cloned().enumerate() {
        tasks.spawn_local_on(forward_datagrams(index, endpoint), &local);
    }
    hosts[0].try_send(&[9, 0], host(1)).unwrap();
    local.run_until(tokio::time::sleep(Duration::from_secs(2))).await;
}

/// Runs one of the five hosts of [`gossip`]. The destinations depend on all datagrams received so far, so a
/// different order of arrival changes the traffic.
async fn forward_datagrams(index: usize, endpoint: Arc<dyn Endpoint>) {
    let mut checksum = 0_u8;
    loop {
        let (datagram, _from) = receive(&endpoint).await;
        let hops = datagram[0];
        checksum = checksum.wrapping_add(hops);

        let Some(remaining_hops) = hops.checked_sub(1) else { continue };
        for step in [1, 2] {
            let next_index = (index + step + usize::from(checksum)) % 5;
            endpoint.try_send(&[remaining_hops, checksum], host(next_index as u8)).unwrap();
        }
    }
}

fn gossip_trace(seed: u64, hash_order: bool) -> Trace {
    let trace = Trace::keeping(50);
    let network = MemoryNetwork::new(seed).with_trace(trace.clone());
    network.plant_hash_order(hash_order);
    simulate(gossip(network));
    trace
}

#[test]
fn traces_are_equal_for_one_seed_and_differ_for_another() {
    let first = gossip_trace(1, false);
    let second = gossip_trace(1, false);
    let other = gossip_trace(2, false);
    assert!(first.counts()["datagram"] > 300, "{first:?}");
    assert_eq!(first.lines(), second.lines());
    assert_eq!((first.hash(), first.counts()), (second.hash(), second.counts()));
    assert_ne!(first.hash(), other.hash());
}

#[test]
fn a_planted_hash_order_shows_in_the_trace() {
    let plain = gossip_trace(1, false).hash();
    assert!((0..5).any(|_| gossip_trace(1, true).hash() != plain));
}

#[test]
fn trace_records_datagrams_dials_chunks_and_closes() {
    simulate(async {
        let trace = Trace::keeping(10);
        let network = MemoryNetwork::new(26).with_trace(trace.clone());
        let (a, b) = pair(&network, 1).await;
        a.try_send(&[1], host(2)).unwrap();
        network.cut(host(1), host(2));
        a.try_send(&[2], host(2)).unwrap();
        network.heal();
        let (mut dialled, mut accepted) = connect(&a, &b).await;
        let second = connect(&a, &b).await;
        accepted.write_all(&[3, 4]).await.unwrap();
        dialled.shutdown().await.unwrap();
        drop(b);
        tokio::time::sleep(ms(5)).await;
        // Dropping an end that is already closed records nothing.
        drop((accepted, second.1));

        let out = "10.0.0.1:7946->10.0.0.2:7946";
        let back = "10.0.0.2:7946->10.0.0.1:7946";
        let expected = [
            format!("0 datagram {out} 1 01"),
            format!("0 lost {out} 1 02"),
            format!("0 dial {out} 0"),
            format!("3000 dial {out} 0"),
            format!("6000 chunk {back} 2 0304"),
            format!("6000 close {out} 3 66696e"),
            format!("6000 close {back} 3 66696e"),
            format!("6000 close {back} 3 66696e"),
        ];
        assert_eq!(trace.lines(), expected);
    });
}

#[test]
fn system_and_memory_network_agree_on_the_rules_of_a_stream() {
    /// Returns what two endpoints observe during a short exchange.
    async fn conversation(network: impl Network) -> Vec<String> {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let a = bind(&network, loopback).await;
        let b = bind(&network, loopback).await;
        let mut observations = Vec::new();

        a.try_send(b"datagram", b.local_addr()).unwrap();
        let (_datagram, from) = receive(&b).await;
        observations.push(format!("{:?}", from == a.local_addr()));
        observations.push(format!("{:?}", error_kind(b.try_recv(&mut [0; 8]))));

        let (mut dialled, mut accepted) = connect(&a, &b).await;
        dialled.write_all(b"question").await.unwrap();
        dialled.shutdown().await.unwrap();
        observations.push(String::from_utf8(read_all(&mut accepted).await).unwrap());
        accepted.write_all(b"answer").await.unwrap();
        drop(accepted);
        observations.push(String::from_utf8(read_all(&mut dialled).await).unwrap());

        let unbound_addr = b.local_addr();
        drop(b);
        observations.push(format!("{:?}", error_kind(a.dial(unbound_addr).await)));
        observations
    }

    let memory = simulate(conversation(MemoryNetwork::new(27)));
    let system = actix_rt::System::new().block_on(conversation(SystemNetwork));
    assert_eq!(memory, system);
}

/// Sends `count` numbered datagrams 2 ms apart, and returns the datagrams that arrive.
async fn send_numbered(network: &MemoryNetwork, link: Link, count: u8) -> Vec<Vec<u8>> {
    let (a, b) = pair(network, 1).await;
    network.set_link(host(1), host(2), link);

    let mut received = Vec::new();
    for number in 0..count {
        a.try_send(&[number; 40], host(2)).unwrap();
        tokio::time::sleep(ms(2)).await;
        received.extend(drain(&b));
    }
    received
}

#[test]
fn burst_losses_are_consecutive() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let bursts = Some(Bursts { begin: 0.05, end: 0.2, loss: 1.0 });
        let all = send_numbered(&network, Link { bursts, ..steady(1) }, 250).await;
        let lost: Vec<_> = (0..250u8).filter(|i| !all.iter().any(|each| each[0] == *i)).collect();
        assert_eq!(network.stats().lost, lost.len() as u64);
        let runs = 1 + lost.windows(2).filter(|two| two[1] != two[0] + 1).count();
        assert!(lost.len() >= 20 && lost.len() > 2 * runs, "{} lost in {runs} bursts", lost.len());
    });
}

#[test]
fn only_datagrams_above_the_size_limit_are_lost() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        network.set_link(host(1), host(2), Link { largest: 100, ..steady(1) });
        a.try_send(&[1; 101], host(2)).unwrap();
        a.try_send(&[2; 100], host(2)).unwrap();
        assert_eq!(received_within(&b, 10).await, Some(vec![2; 100]));
        assert_eq!(network.stats().too_large, 1);
    });
}

#[test]
fn corruption_keeps_the_length() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let all = send_numbered(&network, Link { corrupt: 1.0, ..steady(1) }, 20).await;
        assert_eq!(all.len(), 20);
        let spoilt = all.iter().zip(0..).filter(|(each, i)| each.len() == 40 && **each != [*i; 40]).count();
        // Flipping the same bit twice leaves a datagram unchanged.
        assert!(spoilt >= 18, "{spoilt}");
    });
}

#[test]
fn truncation_keeps_a_prefix() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let all = send_numbered(&network, Link { truncate: 1.0, ..steady(1) }, 20).await;
        assert!(all.iter().zip(0..).all(|(each, i)| each.len() < 40 && each.iter().all(|byte| *byte == i)));
        assert_eq!((all.len(), network.stats().spoilt), (20, 20));
    });
}

#[test]
fn replayed_datagrams_repeat_earlier_ones_and_replace_none() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let all = send_numbered(&network, Link { replay: 1.0, ..steady(1) }, 20).await;
        let again = network.stats().replayed as usize;
        assert_eq!(
            (all.len(), again),
            (20 + 19, 19),
            "every datagram except the first is followed by a replay"
        );
        let mut newest = 0;
        for each in all {
            assert!(each[0] <= newest + 1 && each[0] + 8 >= newest, "{} after {newest}", each[0]);
            newest = newest.max(each[0]);
        }
    });
}

#[test]
fn refusing_link_fails_dials_but_passes_datagrams() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        network.set_link(host(1), host(2), Link { refuse: true, ..steady(1) });
        assert_eq!(error_kind(a.dial(host(2)).await), io::ErrorKind::ConnectionRefused);
        a.try_send(b"x", host(2)).unwrap();
        assert_eq!(received_within(&b, 10).await, Some(b"x".to_vec()));
        connect(&b, &a).await;
    });
}

#[test]
fn mute_link_holds_written_bytes_back_until_it_is_no_longer_mute() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        network.set_link(host(1), host(2), Link { mute: true, ..steady(1) });
        let (mut one, mut other) = connect(&a, &b).await;
        one.write_all(b"hello").await.unwrap();
        let mut buf = [0; 5];
        assert!(timeout(ms(5000), other.read_exact(&mut buf)).await.is_err());
        network.set_link(host(1), host(2), steady(1));
        timeout(ms(10), other.read_exact(&mut buf)).await.unwrap().unwrap();
        assert_eq!(&buf, b"hello");
    });
}

#[test]
fn random_reset_breaks_the_stream_on_both_sides() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        let (mut one, mut other) = connect(&a, &b).await;
        network.set_link(host(1), host(2), Link { reset: 1.0, ..steady(1) });
        one.write_all(b"hello").await.unwrap();
        let mut buf = [0; 5];
        assert_eq!(error_kind(other.read_exact(&mut buf).await), io::ErrorKind::ConnectionReset);
        assert_eq!(error_kind(one.read_exact(&mut buf).await), io::ErrorKind::ConnectionReset);
        assert_eq!(network.stats().broken, 1);
    });
}

#[test]
fn streams_between_two_hosts_can_be_reset_and_others_stay() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        let c = bind(&network, host(3)).await;
        let (mut one, _other) = connect(&a, &b).await;
        let (mut third, mut fourth) = connect(&a, &c).await;
        network.reset_streams(host(2), host(1));
        let mut buf = [0; 1];
        assert_eq!(error_kind(one.read_exact(&mut buf).await), io::ErrorKind::ConnectionReset);
        third.write_all(b"x").await.unwrap();
        fourth.read_exact(&mut buf).await.unwrap();
    });
}

#[test]
fn host_whose_sends_fail_reports_errors_and_still_receives() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        network.fail_sends(host(1), Some(io::ErrorKind::NetworkUnreachable));
        assert_eq!(error_kind(a.try_send(b"x", host(2))), io::ErrorKind::NetworkUnreachable);
        assert_eq!(error_kind(a.dial(host(2)).await), io::ErrorKind::NetworkUnreachable);
        b.try_send(b"y", host(1)).unwrap();
        assert_eq!(received_within(&a, 10).await, Some(b"y".to_vec()));
        network.fail_sends(host(1), None);
        a.try_send(b"x", host(2)).unwrap();
        assert_eq!(received_within(&b, 10).await, Some(b"x".to_vec()));
        assert_eq!(network.stats().unsent, 1);
    });
}

/// Sets the segment loss from `host(1)` to `host(2)`, and in the opposite direction.
fn set_segment_loss(network: &MemoryNetwork, forward_loss: f64, return_loss: f64) {
    network.set_link(host(1), host(2), Link { segment_loss: forward_loss, ..steady(1) });
    network.set_link(host(2), host(1), Link { segment_loss: return_loss, ..steady(1) });
}

/// Makes `count` connection attempts over a link with segment loss. Returns their durations in milliseconds,
/// in ascending order. A failed attempt is represented by `None`.
async fn dial_times(forward_loss: f64, return_loss: f64, count: u64) -> Vec<Option<u128>> {
    let mut times = Vec::new();
    for seed in 0..count {
        let network = MemoryNetwork::new(seed);
        let (a, b) = pair(&network, 1).await;
        set_segment_loss(&network, forward_loss, return_loss);

        let begin = Instant::now();
        match a.dial(b.local_addr()).await {
            Ok(_) => times.push(Some(begin.elapsed().as_millis())),
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::TimedOut);
                times.push(None);
            }
        }
    }
    times.sort_unstable_by_key(|time| time.unwrap_or(u128::MAX));
    times
}

#[test]
fn dial_is_retried_after_one_two_and_four_seconds_if_segments_are_lost() {
    simulate(async {
        let times = dial_times(0.1, 0.1, 200).await;
        let at_once = times.iter().filter(|time| **time == Some(2)).count();
        assert!((140..=180).contains(&at_once), "{at_once} of 200, expected a fraction of 0.9 * 0.9");
        assert!(times.iter().all(|time| time.is_some_and(|time| (time - 2) / 1000 < 15)), "{times:?}");
    });
}

#[test]
fn dial_is_slow_or_times_out_under_heavy_loss_in_either_direction() {
    simulate(async {
        for (forward_loss, return_loss) in [(0.8, 0.0), (0.0, 0.8)] {
            let times = dial_times(forward_loss, return_loss, 200).await;
            let median = times[100].expect("at least half of the dials succeed");
            assert!((3_000..16_000).contains(&median), "{median} ms");
            let failed = times.iter().filter(|time| time.is_none()).count();
            assert!((20..=65).contains(&failed), "{failed} of 200, expected a fraction of 0.8 ^ 7");
        }
        assert!(dial_times(1.0, 0.0, 3).await.iter().all(Option::is_none));
    });
}

/// Sends `count` chunks of `size` bytes over a stream with segment loss, waiting for each chunk to arrive
/// intact. Returns the total time.
async fn transfer_time(forward_loss: f64, return_loss: f64, count: u8, size: usize) -> Duration {
    let network = MemoryNetwork::new(1);
    let (a, b) = pair(&network, 1).await;
    let (mut dialled, mut accepted) = connect(&a, &b).await;
    set_segment_loss(&network, forward_loss, return_loss);

    let begin = Instant::now();
    for number in 0..count {
        let chunk = vec![number; size];
        dialled.write_all(&chunk).await.unwrap();
        let mut received = vec![0; size];
        accepted.read_exact(&mut received).await.unwrap();
        assert_eq!(received, chunk);
    }
    begin.elapsed()
}

#[test]
fn segment_loss_delays_a_stream_without_losing_data() {
    simulate(async {
        assert_eq!(transfer_time(0.0, 0.0, 100, 1000).await, ms(100));
        let little = transfer_time(0.1, 0.1, 100, 1000).await;
        assert!(
            (ms(1_000)..ms(6_000)).contains(&little),
            "{little:?}: one chunk in ten should wait at least 200 ms"
        );
        let much = transfer_time(0.8, 0.0, 100, 1000).await;
        assert!(much > ms(60_000), "{much:?}");
        // A large chunk has enough segments to trigger fast retransmits.
        let long = transfer_time(0.1, 0.1, 1, 60_000).await;
        assert!(long > ms(10) && long < ms(2_000), "{long:?}");
    });
}

#[test]
fn lost_acknowledgements_block_a_stream_after_one_window() {
    simulate(async {
        assert_eq!(transfer_time(0.0, 1.0, 10, 1000).await, ms(10));
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        let (mut one, mut other) = connect(&a, &b).await;
        network.set_link(host(2), host(1), Link { segment_loss: 1.0, ..steady(1) });
        let mut buf = [0; 1];
        for _ in 0..10 {
            one.write_all(b"x").await.unwrap();
            other.read_exact(&mut buf).await.unwrap();
        }
        one.write_all(b"y").await.unwrap();
        assert!(timeout(ms(10_000), other.read_exact(&mut buf)).await.is_err());
        network.set_link(host(2), host(1), steady(1));
        timeout(ms(13_000), other.read_exact(&mut buf)).await.unwrap().unwrap();
        assert_eq!(&buf, b"y");
    });
}

#[test]
fn lost_segment_blocks_later_chunks_and_preserves_order() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        let (mut one, mut other) = connect(&a, &b).await;
        network.set_link(host(1), host(2), Link { segment_loss: 1.0, ..steady(1) });
        one.write_all(b"first").await.unwrap();
        tokio::time::sleep(ms(5)).await;
        network.set_link(host(1), host(2), steady(1));
        one.write_all(b", then the second").await.unwrap();
        one.shutdown().await.unwrap();
        let begin = Instant::now();
        assert_eq!(read_all(&mut other).await, b"first, then the second");
        assert_eq!((begin.elapsed(), network.stats().timeouts), (ms(198), 1));
    });
}

#[test]
fn hosts_that_share_a_slow_processor_receive_sequentially() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        network.share_processor([host(1), host(2)], Work { each: ms(100), byte: ms(1) });
        let mut ends = Vec::new();
        for n in 1..=3 {
            ends.push(network.bind(host(n)).await.unwrap());
        }
        let start = Instant::now();
        for to in [1, 2, 3, 1] {
            assert!(ends[2].try_send(&[0; 10], host(to)).is_ok());
        }
        let mut came = Vec::new();
        let mut buf = [0; 16];
        for to in [3, 1, 2, 1] {
            poll_fn(|cx| ends[to - 1].poll_readable(cx)).await.unwrap();
            assert!(ends[to - 1].try_recv(&mut buf).is_ok());
            came.push((start.elapsed().as_millis() / 10 * 10) as u64);
        }
        assert_eq!(came, [0, 110, 220, 330]);
    });
}

#[test]
fn links_take_precedence_in_the_order_pair_sender_receiver() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 1).await;
        let c = bind(&network, host(3)).await;
        let takes = async |from: &Arc<dyn Endpoint>, to: &Arc<dyn Endpoint>| {
            let begin = Instant::now();
            from.try_send(b"x", to.local_addr()).unwrap();
            received_within(to, 100).await.map(|_| begin.elapsed().as_millis())
        };
        network.set_inward(host(2), Some(steady(5)));
        assert_eq!(takes(&a, &b).await, Some(5));
        network.set_outward(host(1), Some(steady(7)));
        assert_eq!((takes(&a, &b).await, takes(&c, &b).await), (Some(7), Some(5)));
        network.set_link(host(1), host(2), steady(9));
        assert_eq!((takes(&a, &b).await, takes(&a, &c).await), (Some(9), Some(7)));
        network.unplug(host(2));
        assert_eq!((takes(&a, &b).await, takes(&b, &c).await, takes(&a, &c).await), (None, None, Some(7)));
        network.plug_in(host(2));
        network.set_outward(host(1), None);
        network.set_inward(host(2), None);
        assert_eq!(
            (takes(&a, &b).await, takes(&a, &c).await, takes(&c, &b).await),
            (Some(9), Some(1), Some(1))
        );
    });
}

/// Starts a simulated process that echoes datagrams and streams. The process also sets a 100 ms timer. When
/// the timer fires, the elapsed time in milliseconds is stored in the returned atomic.
async fn serve(network: &MemoryNetwork, addr: SocketAddr) -> Arc<AtomicUsize> {
    let (endpoint, process) = Process::start(async { (bind(network, addr).await, Process::current()) }).await;

    let timer_ms = Arc::new(AtomicUsize::new(0));
    spawn(process.run(measure_timer(timer_ms.clone())));
    spawn(process.run(echo_datagrams(endpoint.clone())));
    spawn(process.run(echo_streams(endpoint)));
    timer_ms
}

async fn measure_timer(elapsed_ms: Arc<AtomicUsize>) {
    let begin = Instant::now();
    tokio::time::sleep(ms(100)).await;
    elapsed_ms.store(begin.elapsed().as_millis() as usize, Ordering::Relaxed);
}

async fn echo_datagrams(endpoint: Arc<dyn Endpoint>) {
    loop {
        let (datagram, from) = receive(&endpoint).await;
        endpoint.try_send(&datagram, from).unwrap();
    }
}

async fn echo_streams(endpoint: Arc<dyn Endpoint>) {
    loop {
        let (mut stream, _source) = accept(&endpoint).await;
        let mut request = [0; 4];
        stream.read_exact(&mut request).await.unwrap();
        stream.write_all(&request).await.unwrap();
    }
}

/// Opens a stream to the echo server at `to`. Returns the time until the stream opened and the time until the
/// echo arrived, in milliseconds. Each step times out after a minute.
async fn request_echo(from: &Arc<dyn Endpoint>, to: SocketAddr) -> (io::Result<u64>, Option<u64>) {
    let begin = Instant::now();
    let elapsed_ms = || begin.elapsed().as_millis() as u64;
    let mut stream = match timeout(ms(60_000), from.dial(to)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(refused)) => return (Err(refused), None),
        Err(_) => return (Err(io::ErrorKind::TimedOut.into()), None),
    };
    let dial_ms = elapsed_ms();

    stream.write_all(b"well").await.unwrap();
    let has_response = timeout(ms(60_000), stream.read_exact(&mut [0; 4])).await.is_ok();
    (Ok(dial_ms), has_response.then(elapsed_ms))
}

#[test]
fn dial_distinguishes_running_stopped_frozen_and_unbound_hosts() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, _) = pair(&network, 10).await;
        let timer = serve(&network, host(3)).await;
        assert!(matches!(request_echo(&a, host(3)).await, (Ok(20), Some(40))));
        network.stop(host(3));
        assert!(matches!(request_echo(&a, host(3)).await, (Ok(20), None)));
        network.continue_process(host(3));
        network.freeze(host(3));
        let frozen = request_echo(&a, host(3)).await;
        assert!(matches!(frozen, (Err(error), None) if error.kind() == io::ErrorKind::TimedOut));
        network.thaw(host(3));
        assert!(matches!(request_echo(&a, host(3)).await, (Ok(20), Some(40))));
        let unbound = request_echo(&a, host(4)).await;
        assert!(matches!(unbound, (Err(error), None) if error.kind() == io::ErrorKind::ConnectionRefused));
        assert!(timer.load(Ordering::Relaxed) > 60_000, "the timer was suspended too");
    });
}

#[test]
fn stopped_process_keeps_datagrams_but_frozen_host_loses_them() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, _) = pair(&network, 10).await;
        for (frozen, responses) in [(false, Some(b"kept".to_vec())), (true, None)] {
            let addr = host(3 + u8::from(frozen));
            let timer = serve(&network, addr).await;
            tokio::time::sleep(ms(50)).await;
            if frozen {
                network.freeze(addr);
            } else {
                network.stop(addr);
            }
            a.try_send(b"kept", addr).unwrap();
            assert_eq!(received_within(&a, 5_000).await, None);
            assert_eq!(timer.load(Ordering::Relaxed), 0);
            if frozen {
                network.thaw(addr);
            } else {
                network.continue_process(addr);
            }
            assert_eq!(received_within(&a, 11).await, responses);
            assert_eq!(timer.load(Ordering::Relaxed), 5_050, "the overdue timer fires immediately on resume");
            a.try_send(b"next", addr).unwrap();
            assert_eq!(received_within(&a, 21).await.unwrap(), b"next");
        }
    });
}

#[test]
fn starved_process_delays_only_reads() {
    simulate(async {
        let network = MemoryNetwork::new(1);
        let (a, b) = pair(&network, 0).await;
        network.starve(host(2), Some(ms(500)..ms(2500)));
        let mut late = Vec::new();
        for n in 0..200_u8 {
            let begin = Instant::now();
            let (mut dialled, ()) = tokio::join!(async { a.dial(host(2)).await.unwrap() }, async {
                a.try_send(&[n], host(2)).unwrap();
                b.try_send(&[n], host(1)).unwrap();
                assert_eq!(received_within(&a, 2).await.unwrap(), [n]);
            });
            dialled.write_all(&[n]).await.unwrap();
            assert!(begin.elapsed() <= ms(4));
            assert_eq!(receive(&b).await.0, [n]);
            late.push(begin.elapsed());
            let mut accepted = accept(&b).await.0;
            assert_eq!(accepted.read_u8().await.unwrap(), n);
            assert!(begin.elapsed() <= ms(2510));
        }
        late.sort_unstable();
        assert!(late[0] >= ms(500) && late[0] < ms(600) && late[199] > ms(2400), "{late:?}");
        network.starve(host(2), None);
        a.try_send(b"soon", host(2)).unwrap();
        assert_eq!(received_within(&b, 2).await.unwrap(), b"soon");
    });
}
