//! Fault injection on bare endpoints, of which only one injects faults. Each test runs in memory in virtual
//! time, and again over loopback sockets.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Instant as Clock;

use actix_memberlist::network::faulty::{Everyone, Faults, Faulty, Way};
use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::network::{Connection, Endpoint, Network, SystemNetwork};
use memberlist_tests::campaign::spawn;
use memberlist_tests::loopback::WAIT_LIMIT;
use memberlist_tests::{ms, paused};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

type Stream = Box<dyn Connection>;

/// Runs a test in memory, then over sockets.
fn on_both(test: impl AsyncFn(EndpointPair)) {
    paused(async { test(EndpointPair::on(Arc::new(MemoryNetwork::new(1))).await).await });
    actix::System::new().block_on(async { test(EndpointPair::on(Arc::new(SystemNetwork)).await).await });
}

/// An endpoint with faults, and a peer without.
struct EndpointPair {
    network: Arc<dyn Network>,
    here: Arc<dyn Endpoint>,
    there: Arc<dyn Endpoint>,
    faults: Faults,
}

impl EndpointPair {
    async fn on(network: Arc<dyn Network>) -> Self {
        let faulty = Faulty::new(network.clone(), 7);
        let any = "127.0.0.1:0".parse().unwrap();
        let here = faulty.bind(any).await.unwrap();
        let there = network.bind(any).await.unwrap();
        Self { network, here, there, faults: faulty.faults() }
    }

    /// Returns the faults for traffic to the peer.
    fn outward(&self) -> Way {
        self.faults.to(&self.there.local_addr()).unwrap()
    }

    /// Returns the faults for traffic from the peer.
    fn inward(&self) -> Way {
        self.faults.from(&self.there.local_addr()).unwrap()
    }

    /// Returns the faults for both directions.
    fn both(&self) -> Way {
        self.faults.with(&self.there.local_addr()).unwrap()
    }

    /// Sends the peer a datagram.
    fn send_to_peer(&self, datagram: &[u8]) {
        self.here.try_send(datagram, self.there.local_addr()).unwrap();
    }

    /// Sends a datagram from the peer.
    fn send_from_peer(&self, datagram: &[u8]) {
        self.there.try_send(datagram, self.here.local_addr()).unwrap();
    }

    /// Opens a stream and returns both ends.
    async fn dial(&self) -> (Stream, Stream) {
        let dialled = timeout(WAIT_LIMIT, self.here.dial(self.there.local_addr())).await.unwrap().unwrap();
        let accepting = poll_fn(|cx| self.there.poll_accept(cx));
        let (accepted, _) = timeout(WAIT_LIMIT, accepting).await.unwrap().unwrap();
        (dialled, accepted)
    }
}

/// Waits for the next datagram.
async fn next_datagram(endpoint: &Arc<dyn Endpoint>) -> Vec<u8> {
    let mut buf = [0; 2048];
    loop {
        timeout(WAIT_LIMIT, poll_fn(|cx| endpoint.poll_readable(cx)))
            .await
            .expect("timed out waiting for data")
            .unwrap();
        match endpoint.try_recv(&mut buf) {
            Ok((len, _)) => return buf[..len].to_vec(),
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
    }
}

async fn read(stream: &mut Stream, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    timeout(WAIT_LIMIT, stream.read_exact(&mut bytes)).await.expect("timed out waiting for data").unwrap();
    bytes
}

/// Returns the remaining bytes and the error that ended the stream, if any.
async fn rest(stream: &mut Stream) -> (Vec<u8>, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let end =
        timeout(WAIT_LIMIT, stream.read_to_end(&mut bytes)).await.expect("timed out waiting for the end");
    (bytes, end.err().map(|error| error.kind()))
}

/// Asserts that the stream yields neither data nor EOF.
async fn assert_no_data(stream: &mut Stream) {
    let read = timeout(ms(100), stream.read(&mut [0; 100])).await;
    assert!(read.is_err(), "{read:?}");
}

#[test]
fn partition_drops_datagrams_only_in_its_direction() {
    on_both(async |two| {
        two.outward().cut();
        two.send_to_peer(b"lost");
        two.send_from_peer(b"heard");
        assert_eq!(next_datagram(&two.here).await, b"heard");
        two.both().heal();
        two.send_to_peer(b"whole");
        assert_eq!(next_datagram(&two.there).await, b"whole");

        two.inward().cut();
        two.send_from_peer(b"lost");
        two.send_to_peer(b"go on");
        assert_eq!(next_datagram(&two.there).await, b"go on");
        // Wait until the first datagram has been dropped before healing the partition.
        while two.faults.stats().cut < 2 {
            assert!(two.here.try_recv(&mut [0; 100]).is_err());
            sleep(ms(1)).await;
        }
        two.both().heal();
        two.send_from_peer(b"whole");
        assert_eq!(next_datagram(&two.here).await, b"whole");
        assert_eq!(two.faults.stats().cut, 2);
    });
}

#[test]
fn global_fault_applies_to_peers_without_an_override() {
    on_both(async |two| {
        let other = two.network.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        two.faults.cut(&Everyone).unwrap();
        two.faults.heal(&other.local_addr()).unwrap();
        two.send_to_peer(b"lost");
        two.here.try_send(b"an exception", other.local_addr()).unwrap();
        assert_eq!(next_datagram(&other).await, b"an exception");
        two.faults.heal(&Everyone).unwrap();
        two.send_to_peer(b"whole");
        assert_eq!(next_datagram(&two.there).await, b"whole");
        // Healing the global fault removes the exception. Healing a per-peer fault creates no exception.
        two.both().cut();
        two.both().heal();
        two.faults.cut(&Everyone).unwrap();
        two.here.try_send(b"lost", other.local_addr()).unwrap();
        two.send_to_peer(b"lost");
        assert_eq!(two.faults.stats().cut, 3);
    });
}

#[test]
fn datagram_loss_and_duplication_follow_the_rates_and_the_seed() {
    on_both(async |two| {
        let mut runs = Vec::new();
        for _ in 0..2 {
            let two = EndpointPair::on(two.network.clone()).await;
            two.outward().loss(0.3).duplicate(0.2);
            let mut got = Vec::new();
            for n in 0..200_u8 {
                two.send_to_peer(&[n]);
                // Send one datagram at a time, so that a full buffer drops none.
                let stats = two.faults.stats();
                let sent = usize::from(n) + 1 + stats.duplicated as usize - stats.lost as usize;
                while got.len() < sent {
                    got.extend(next_datagram(&two.there).await);
                }
            }
            let stats = two.faults.stats();
            assert!((30..90).contains(&stats.lost) && (10..60).contains(&stats.duplicated), "{stats:?}");
            got.sort_unstable();
            runs.push(got);

            // Incoming datagrams are duplicated, too.
            two.both().heal();
            two.inward().duplicate(1.0);
            two.send_from_peer(b"twice");
            assert_eq!(
                (next_datagram(&two.here).await, next_datagram(&two.here).await),
                (b"twice".into(), b"twice".into())
            );
        }
        assert_eq!(runs[0], runs[1]);
    });
}

#[test]
fn delay_buffers_datagrams_in_both_directions_up_to_a_limit() {
    on_both(async |two| {
        two.both().delay(ms(200)..ms(200));
        let start = Clock::now();
        let virtually = Instant::now();
        two.send_to_peer(b"late");
        // The sender must be polled, because the network spawns no tasks.
        let (_, got) = tokio::join!(timeout(ms(400), next_datagram(&two.here)), next_datagram(&two.there));
        assert_eq!(got, b"late");
        assert!(start.elapsed() >= ms(200) || virtually.elapsed() >= ms(200));
        two.send_from_peer(b"late too");
        let virtually = Instant::now();
        assert_eq!(next_datagram(&two.here).await, b"late too");
        assert!(virtually.elapsed() >= ms(150), "{:?}", virtually.elapsed());

        let before = two.faults.stats().delayed;
        for _ in 0..5000 {
            two.send_to_peer(b"many");
        }
        let stats = two.faults.stats();
        assert_eq!((stats.delayed - before, stats.overflowed), (4096, 904));
    });
}

#[test]
fn partitioned_stream_hides_eof_and_resumes_after_healing() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        a.write_all(b"one").await.unwrap();
        assert_eq!(read(&mut b, 3).await, b"one");

        two.both().cut();
        a.write_all(b"two").await.unwrap();
        a.flush().await.unwrap();
        b.write_all(b"back").await.unwrap();
        assert_no_data(&mut b).await;
        assert_no_data(&mut a).await;
        let late = two.here.dial(two.there.local_addr());
        assert!(timeout(ms(100), late).await.is_err(), "a dial succeeded despite the partition");

        two.both().heal();
        // A read also flushes earlier writes.
        assert_eq!(read(&mut a, 4).await, b"back");
        assert_eq!(read(&mut b, 3).await, b"two");
        let (mut c, mut d) = two.dial().await;

        two.outward().cut();
        a.write_all(b"three").await.unwrap();
        drop(a);
        c.shutdown().await.unwrap();
        assert_no_data(&mut b).await;
        assert_no_data(&mut d).await;
        // The partition also hides the close of a stream that has no unsent bytes, regardless of other
        // faults.
        two.inward().loss(0.1);
        let (e, mut f) = {
            let dialled = two.outward();
            dialled.heal();
            let both = two.dial().await;
            dialled.cut();
            both
        };
        drop(e);
        two.inward().loss(0.2);
        assert_no_data(&mut f).await;
        two.both().heal();
        assert_eq!(rest(&mut f).await, (Vec::new(), None));
        let ended = async { (rest(&mut b).await, read_after(&mut c, &mut d).await) };
        // The endpoint flushes the remaining bytes of a dropped stream.
        let (ended, _) = tokio::join!(ended, timeout(ms(500), next_datagram(&two.here)));
        assert_eq!(ended.0, (b"three".to_vec(), None));
        assert_eq!(ended.1, (Vec::new(), None));
    });
}

/// Reads `reads` to its end while polling `polled`.
async fn read_after(polled: &mut Stream, reads: &mut Stream) -> (Vec<u8>, Option<ErrorKind>) {
    let mut buf = [0; 10];
    tokio::select! {
        biased;
        read = polled.read(&mut buf) => panic!("{read:?}"),
        rest = rest(reads) => rest,
    }
}

#[test]
fn pause_holds_streams_and_dials_and_lets_datagrams_pass() {
    on_both(async |two| {
        let there = two.there.local_addr();
        let (mut a, mut b) = two.dial().await;
        two.faults.pause(&there).unwrap();
        a.write_all(b"waits").await.unwrap();
        assert_no_data(&mut b).await;
        two.send_to_peer(b"passes");
        assert_eq!(next_datagram(&two.there).await, b"passes");
        let dial = two.here.dial(there);
        let mut dial = std::pin::pin!(dial);
        assert!(timeout(ms(100), &mut dial).await.is_err());
        two.faults.resume(&there).unwrap();
        assert!(timeout(WAIT_LIMIT, dial).await.unwrap().is_ok());
        // The pause also blocks a dial in progress.
        let dial = two.here.dial(there);
        let mut dial = std::pin::pin!(dial);
        assert!(futures_util::poll!(&mut dial).is_pending());
        two.faults.pause(&there).unwrap();
        assert!(timeout(ms(100), &mut dial).await.is_err());
        two.faults.resume(&there).unwrap();
        assert!(timeout(WAIT_LIMIT, dial).await.unwrap().is_ok());
        b.write_all(b"!").await.unwrap();
        assert_eq!(read(&mut a, 1).await, b"!");
        assert_eq!(read(&mut b, 5).await, b"waits");
    });
}

#[test]
fn stalled_stream_fills_its_buffer_while_dials_pass() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        two.outward().stall();
        let mut taken = 0;
        while let Ok(written) = timeout(ms(100), a.write(&[7; 10_000])).await {
            taken += written.unwrap();
            assert!(taken <= 64 << 10, "{taken}");
        }
        assert_eq!(taken, 64 << 10);
        assert_no_data(&mut b).await;
        b.write_all(b"back").await.unwrap();
        assert_eq!(read(&mut a, 4).await, b"back");
        // The stall also applies to streams that are opened later.
        let (mut c, mut d) = two.dial().await;
        c.write_all(b"stays").await.unwrap();
        assert_no_data(&mut d).await;
        two.both().heal();
        let says = async {
            a.write_all(b"end").await.unwrap();
            a.read(&mut [0]).await
        };
        let got = tokio::select! {
            biased;
            read = says => panic!("{read:?}"),
            got = read(&mut b, taken + 3) => got,
        };
        assert!(got.ends_with(b"end"));
    });
}

#[test]
fn reset_breaks_only_open_streams() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        let reader = async { a.read(&mut [0; 10]).await.unwrap_err().kind() };
        let breaker = async {
            tokio::task::yield_now().await;
            assert_eq!(two.both().reset(), 1);
        };
        assert_eq!(
            timeout(WAIT_LIMIT, async { tokio::join!(reader, breaker).0 }).await,
            Ok(ErrorKind::ConnectionReset)
        );
        assert_eq!(a.write(b"x").await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(rest(&mut b).await.0, b"");
        let (mut c, mut d) = two.dial().await;
        c.write_all(b"later").await.unwrap();
        assert_eq!(read(&mut d, 5).await, b"later");
    });
}

#[test]
fn truncated_stream_ends_for_both_sides_after_the_limit() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        assert_eq!(two.outward().truncate(5), 1);
        a.write_all(b"a long message").await.unwrap();
        assert_eq!(rest(&mut b).await, (b"a lon".to_vec(), None));
        assert_eq!(a.write(b"more").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
        assert_eq!(rest(&mut a).await.0, b"");
        drop(a);

        let (mut a, mut b) = two.dial().await;
        assert_eq!(two.inward().truncate(3), 1);
        b.write_all(b"a long answer").await.unwrap();
        assert_eq!(rest(&mut a).await, (b"a l".to_vec(), None));
        assert_eq!(a.write(b"more").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
        assert_eq!(rest(&mut b).await.0, b"");
    });
}

#[test]
fn half_closed_stream_works_in_the_other_direction() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        assert_eq!(two.outward().half_close(), 1);
        // The stream is closed when it is polled the next time.
        b.write_all(b"still").await.unwrap();
        assert_eq!(read(&mut a, 5).await, b"still");
        assert_eq!(rest(&mut b).await, (Vec::new(), None));
        assert_eq!(a.write(b"x").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
        b.write_all(b"here").await.unwrap();
        assert_eq!(read(&mut a, 4).await, b"here");
        drop(a);

        let (mut a, mut b) = two.dial().await;
        assert_eq!(two.inward().half_close(), 1);
        b.write_all(b"unheard").await.unwrap();
        assert_eq!(rest(&mut a).await, (Vec::new(), None));
        a.write_all(b"said").await.unwrap();
        assert_eq!(read(&mut b, 4).await, b"said");
    });
}

#[test]
fn throttle_limits_the_rate_and_delay_preserves_order() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        two.both().throttle(NonZeroU64::new(20_000).unwrap());
        let start = Instant::now();
        a.write_all(&[1; 10_000]).await.unwrap();
        let mut quiet = [0];
        // Waiting for a response also flushes earlier writes.
        let got = tokio::select! {
            biased;
            read = a.read(&mut quiet) => panic!("{read:?}"),
            got = read(&mut b, 10_000) => got,
        };
        assert_eq!(got, [1; 10_000]);
        // The first slice is sent immediately.
        assert!(start.elapsed() >= ms(440), "{:?}", start.elapsed());

        two.both().heal();
        two.both().delay(ms(1)..ms(40));
        let said: Vec<u8> = (0..100).collect();
        let says = async {
            for byte in &said {
                b.write_all(&[*byte]).await.unwrap();
                sleep(ms(2)).await;
            }
            b.shutdown().await.unwrap();
        };
        let (_, got) = tokio::join!(says, rest(&mut a));
        assert_eq!(got, (said, None));
    });
}

#[test]
fn inbound_partition_hides_the_peers_close_from_a_writer() {
    on_both(async |two| {
        let (mut a, b) = two.dial().await;
        two.inward().cut();
        drop(b);
        // A write may still succeed, because the peer's close is in flight.
        for _ in 0..10 {
            match timeout(ms(100), a.write(b"x")).await {
                Err(_) => {}
                Ok(written) => assert_eq!(written.unwrap(), 1),
            }
        }
        assert_no_data(&mut a).await;
        two.both().heal();
        let learns = async { while a.write(b"x").await.is_ok() {} };
        timeout(WAIT_LIMIT, learns).await.unwrap();
    });
}

#[test]
fn fault_change_wakes_pending_streams() {
    on_both(async |two| {
        let (mut a, mut b) = two.dial().await;
        // A separate task makes progress only if it is woken.
        let reads = spawn(async move { (read(&mut a, 3).await, a.read(&mut [0; 10]).await, a) });
        two.both().cut();
        b.write_all(b"one").await.unwrap();
        sleep(ms(50)).await;
        assert!(!reads.is_finished());
        two.both().heal();
        sleep(ms(50)).await;
        assert_eq!(two.both().reset(), 1);
        let (got, broken, _) = timeout(WAIT_LIMIT, reads).await.expect("the task should be woken").unwrap();
        assert_eq!((got, broken.unwrap_err().kind()), (b"one".to_vec(), ErrorKind::ConnectionReset));

        // A pending read also flushes delayed datagrams that are queued later.
        let here = two.here.clone();
        let reads = spawn(async move { next_datagram(&here).await });
        sleep(ms(50)).await;
        two.outward().delay(ms(20)..ms(20));
        sleep(ms(50)).await;
        two.send_to_peer(b"late");
        assert_eq!(next_datagram(&two.there).await, b"late");
        two.send_from_peer(b"end");
        assert_eq!(timeout(WAIT_LIMIT, reads).await.unwrap().unwrap(), b"end");
    });
}
