//! Limits on the streams, memory and time that an unknown peer can consume, while other peers are still
//! served.

use std::time::Duration;

use actix::Arbiter;
use actix_memberlist::network::Network;
use actix_memberlist::{Cause, Cluster, Config, NotSent, Until};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::streams::{framed, head, joiner, silent, source, start, state_of};

#[test]
fn source_with_many_streams_does_not_starve_other_sources() {
    Log::of(|log| async move {
        let mut world = World::cluster(43, Config::lan(), 2).await;
        world.start(1).await;
        sleep(secs(10)).await;
        let hostile = source(&world, "10.9.9.9:1").await;
        // Open idle streams continuously, replacing each closed stream.
        for _ in 0..300 {
            let hostile = hostile.clone();
            Arbiter::current().spawn(async move {
                while let Ok(mut stream) = hostile.dial(addr(0)).await {
                    let _ = stream.read(&mut [0; 8]).await;
                    sleep(ms(5)).await;
                }
            });
        }
        sleep(secs(2)).await;
        let metrics = world.nodes[0].metrics();
        let max = Config::lan().max_streams_per_source as u64;
        assert!((max - 2..=max + 1).contains(&metrics.streams_open), "{} are open", metrics.streams_open);
        assert!(metrics.dropped["too_many_streams_of_source"] > 1000, "{:?}", metrics.dropped);
        let asked = Instant::now();
        world.nodes[2].join(&["10.0.0.1:7946"]).await.expect("the join should succeed");
        assert!(asked.elapsed() <= ms(20), "the joiner had to wait for {:?}", asked.elapsed());
        // Push/pull and probes between members are unaffected.
        sleep(secs(60)).await;
        for node in &world.nodes {
            assert_eq!((node.view().alive_count(), node.metrics().suspect_messages), (3, 0));
        }
        let lines = log.with("one address");
        assert!((1..=4).contains(&lines.len()), "{lines:?}");
    });
}

#[test]
fn sixty_nodes_behind_one_address_all_join_at_once() {
    paused(async {
        let mut world = World::new(30, Config::lan());
        world.start(1).await;
        let mut joiners = Vec::new();
        for port in 1..=60 {
            let node =
                start(&world, &format!("j{port}"), &format!("10.7.7.7:{port}"), "", Config::lan()).await;
            joiners.push(node);
        }
        let joins: Vec<_> = joiners.iter().map(|node| node.join(&["10.0.0.1:7946"])).collect();
        let start = Instant::now();
        for joined in futures_util::future::join_all(joins).await {
            joined.expect("the first join attempt should succeed");
        }
        assert!(start.elapsed() < secs(2), "{:?}", start.elapsed());
        assert!(world.nodes[0].ready(Until::Members(61), secs(5)).await.unwrap().is_met());
        assert_eq!(world.nodes[0].metrics().dropped["too_many_streams_of_source"], 0);
    });
}

#[test]
fn source_does_not_hold_all_the_memory_for_incoming_streams() {
    let config = Config { max_state_size: 1 << 20, max_message_size: 1 << 20, ..Config::lan() };
    paused(async {
        let mut world = World::cluster(30, config, 2).await;
        world.start(1).await;
        sleep(secs(10)).await;
        let hostile = source(&world, "10.9.9.9:1").await;
        let claim =
            [&head(StreamKind::PushPull)[..], &(1_u32 << 20).to_le_bytes(), &[0; (1 << 20) - 1]].concat();
        for _ in 0..10 {
            let (hostile, claim) = (hostile.clone(), claim.clone());
            Arbiter::current().spawn(async move {
                let mut stream = hostile.dial(addr(0)).await.expect("the node should be listening");
                let _ = stream.write_all(&claim).await;
                let _ = stream.read(&mut [0; 8]).await;
            });
        }
        sleep(secs(1)).await;
        let asked = Instant::now();
        world.nodes[2].join(&["10.0.0.1:7946"]).await.expect("the join should succeed");
        assert!(asked.elapsed() <= ms(20), "the joiner had to wait for {:?}", asked.elapsed());
        // A long message needs that memory, too.
        let (asked, to) = (Instant::now(), world.nodes[0].view().local().id.clone());
        let sent =
            world.nodes[1].peer(&to).expect("the peer should be known").send_bytes(vec![7; 500_000].into());
        let answer = sent.expect("the send should succeed").await;
        assert_eq!(answer, Err(NotSent::Never(Cause::NoHandler)), "the message should reach the peer");
        assert!(asked.elapsed() <= ms(100), "the sender had to wait for {:?}", asked.elapsed());
    });
}

/// Sends `first`, reads the response if `reads` is set, and then sends `rest` byte by byte, each just within
/// the phase timeout. Returns how long the stream stayed open after `first` or the response.
async fn drip(world: &World, first: &[u8], reads: bool, rest: &[u8]) -> Duration {
    let limit = Config::lan().tcp_timeout;
    let stranger = source(world, "10.9.9.9:0").await;
    let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
    stream.write_all(first).await.expect("the write should succeed");
    if reads {
        let mut answer = vec![0; stream.read_u32_le().await.expect("the node should respond") as usize];
        stream.read_exact(&mut answer).await.expect("the node should respond");
    }
    let start = Instant::now();
    for byte in rest {
        let end = timeout(limit - ms(1), stream.read(&mut [0; 1])).await;
        if end.is_ok() {
            return start.elapsed();
        }
        let _ = stream.write_all(&[*byte]).await;
    }
    panic!("the node read all {} bytes, in {:?}", rest.len(), start.elapsed());
}

#[test]
fn slow_sender_cannot_extend_a_stream_phase_timeout() {
    paused(async {
        let mut world = World::new(43, Config::lan());
        world.start(1).await;
        let limit = Config::lan().tcp_timeout;
        let state = joiner(1);
        let exchange = [head(StreamKind::PushPull), framed(&state)].concat();
        let opening = head(StreamKind::PushPull).len();
        let user = [head(StreamKind::Link), framed(&[0; 300])].concat();
        let ping = [head(StreamKind::Ping), framed(&[0; 300])].concat();
        let cases: [(&str, &[u8], bool, &[u8]); 13] = [
            ("the first byte", &[], false, &exchange),
            ("the stream kind", &exchange[..1], false, &exchange[1..]),
            ("the length of a state", &exchange[..opening], false, &exchange[opening..]),
            ("the rest of that length", &exchange[..opening + 1], false, &exchange[opening + 1..]),
            ("a state", &exchange[..opening + 4], false, &exchange[opening + 4..]),
            ("half a state", &exchange[..opening + 24], false, &exchange[opening + 24..]),
            ("the final confirmation", &exchange, true, &[5, 0, 0, 0, 9]),
            ("the rest of the confirmation", &[&exchange[..], &[200, 0, 0, 0]].concat(), true, &[9; 200]),
            ("the length of a user's bytes", &user[..opening], false, &user[opening..]),
            ("a user's bytes", &user[..opening + 4], false, &user[opening + 4..]),
            ("the length of a ping", &ping[..opening], false, &ping[opening..]),
            ("a ping", &ping[..opening + 4], false, &ping[opening + 4..]),
            // A stream of a later wire version ends after its refusal.
            ("a later wire version", &[0xB2], false, &[0xB2; 100]),
        ];
        for (i, (phase, first, reads, rest)) in cases.into_iter().enumerate() {
            let took = drip(&world, first, reads, rest).await;
            assert!(took <= limit + ms(20), "{phase} timed out after {took:?}");
            sleep(ms(100)).await;
            let metrics = world.nodes[0].metrics();
            assert_eq!(metrics.streams_open, 0, "{phase}");
            let late = metrics.dropped["stream_timeout"];
            assert!(late >= (i as u64).min(11), "{phase}: {late}");
        }
    });
}

#[test]
fn peer_that_does_not_read_its_response_times_out() {
    paused(async {
        let mut world = World::new(29, silent());
        world.start(1).await;
        let stranger = source(&world, "10.9.9.9:0").await;
        // Enough members that their state fills all buffers on the way.
        let said = [head(StreamKind::PushPull), framed(&joiner(5000))].concat();
        let mut held = Vec::new();
        let mut sent = stranger.dial(addr(0)).await.expect("the node should be listening");
        sent.write_all(&said).await.expect("the write should succeed");
        let mut answer = vec![0; sent.read_u32_le().await.expect("the node should respond") as usize];
        sent.read_exact(&mut answer).await.expect("the node should respond");
        sent.write_all(&[0; 4]).await.expect("the node should be listening");
        sleep(secs(1)).await;
        assert!(world.nodes[0].view().all().count() > 4000);
        // The node keeps the stream of a join open for the join check.
        drop(sent);
        for _ in 0..3 {
            let mut stream = stranger.dial(addr(0)).await.expect("the node should be listening");
            // This joiner sends nothing more, so the node waits only until its answer is read.
            let said = [head(StreamKind::PushPull), framed(&state_of(1, false))].concat();
            stream.write_all(&said).await.expect("the write should succeed");
            held.push(stream);
        }
        sleep(secs(1)).await;
        assert_eq!(world.nodes[0].metrics().streams_open, 3);
        sleep(Config::lan().tcp_timeout).await;
        let metrics = world.nodes[0].metrics();
        assert_eq!((metrics.streams_open, metrics.dropped["stream_timeout"]), (0, 3));
        drop(held);
    });
}

/// Returns the number of streams that a node has dropped.
fn ended(node: &Cluster) -> u64 {
    node.metrics().dropped.iter().filter(|(reason, _)| reason.starts_with("stream_")).map(|(_, n)| n).sum()
}

#[test]
fn idle_streams_do_not_block_joins() {
    const STREAMS: usize = 600;
    // All streams come from one address, so raise the per-source limit.
    let config =
        Config { max_streams: 64, max_streams_per_source: STREAMS, tcp_timeout: secs(2), ..Config::lan() };
    paused(async {
        let mut world = World::new(43, config.clone());
        world.start(2).await;
        let stranger = world.network.bind(addr(500)).await.expect("a free address");
        let dials: Vec<_> = (0..STREAMS).map(|_| stranger.dial(addr(0))).collect();
        let held = futures_util::future::join_all(dials).await;
        assert!(held.iter().all(Result::is_ok));
        let (node, start) = (world.nodes[0].clone(), Instant::now());
        let to = seed(0);
        let to = [to.as_str()];
        let join = async {
            // A joiner tries again until it succeeds.
            while world.nodes[1].join(&to).await.is_err() {}
            start.elapsed()
        };
        let sample = async {
            let mut most = 0;
            while start.elapsed() < secs(60) {
                sleep(ms(50)).await;
                most = most.max(node.metrics().streams_accepted.saturating_sub(ended(&node)));
            }
            most
        };
        let (took, most) = tokio::join!(join, sample);
        // Incoming streams get half of the limit, plus possibly the joiner's stream. The rest is reserved for
        // outgoing streams.
        assert!((32..=33).contains(&most), "{most} concurrent streams");
        assert_eq!(ended(&node), STREAMS as u64);
        assert!(took <= config.tcp_timeout + ms(100), "the joiner had to wait for {took:?}");
        drop(held);
    });
}
